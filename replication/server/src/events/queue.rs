//! A bounded queue between a server and the thread that prints its events, and a counter for each
//! kind of event.
//!
//! The server never waits for the queue. If the queue is full, new events are dropped, and an
//! `events_lost` event takes their place.
//!
//! Invariants
//!  EVENT-QUEUE-1. Events keep their order. Where events are missing, their number is reported.
//!      Test: `a_slow_reader_learns_how_many_it_missed`.
//!  EVENT-QUEUE-2. Every event is counted, even if no thread reads it.
//!      Test: `everything_is_counted`.
//!
//! Bounds: the maximum number of events is set when the queue is made.
//! Units: milliseconds since 1970, UTC.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnlog_datadir::wall_clock::now_ms;
use parking_lot::{Condvar, Mutex};

use super::kind::{Event, EventKind, KINDS, Level};

/// An event, with its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Milliseconds since 1970, by the system's clock.
    pub time_ms: u64,
    /// The event.
    pub event: Event,
}

#[derive(Debug, Default)]
struct QueueState {
    entries: VecDeque<Entry>,
    /// Number of events that were lost after the last entry.
    lost: u64,
    is_closed: bool,
}

impl QueueState {
    fn pop(&mut self) -> Option<Entry> {
        self.entries.pop_front().or_else(|| self.take_lost())
    }

    /// Returns an `events_lost` event if any events were dropped, and resets their count.
    fn take_lost(&mut self) -> Option<Entry> {
        if self.lost == 0 {
            return None;
        }
        let event = Event::new(EventKind::EventsLost).number("events", self.lost);
        self.lost = 0;
        Some(Entry { time_ms: now_ms(), event })
    }
}

#[derive(Debug)]
struct Queue {
    state: Mutex<QueueState>,
    changed: Condvar,
    events_max: usize,
    least_severe: Level,
}

// A panic under the lock leaves the data intact.
impl std::panic::RefUnwindSafe for Queue {}

impl Queue {
    fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_all();
    }
}

/// Creates a queue for up to `events_max` events (at least 2) of the level `least_severe` or a more
/// severe one.
#[must_use]
pub fn queue(events_max: usize, least_severe: Level) -> (EventSender, EventReceiver) {
    let queue = Arc::new(Queue {
        state: Mutex::default(),
        changed: Condvar::new(),
        // After a loss, the next event needs two entries: `events_lost` and itself.
        events_max: events_max.max(2),
        least_severe,
    });
    let shared = Arc::new(SharedSender { queue: Arc::clone(&queue) });
    (EventSender { shared }, EventReceiver(queue))
}

/// The sending end, for a server; see [`ServerConfig::events`](crate::ServerConfig::events).
#[derive(Clone, Debug)]
pub struct EventSender {
    shared: Arc<SharedSender>,
}

/// Shared by all clones of a sender, so that dropping the last clone closes the queue.
#[derive(Debug)]
struct SharedSender {
    queue: Arc<Queue>,
}

impl Drop for SharedSender {
    fn drop(&mut self) {
        self.queue.close();
    }
}

impl EventSender {
    /// Adds an event to the queue. Drops it if the queue is full or closed, or if the event is less
    /// severe than the queue's level. Never waits.
    pub fn send(&self, event: Event) {
        let queue = &self.shared.queue;
        // Levels are ordered from most to least severe.
        if event.kind.level() > queue.least_severe {
            return;
        }
        let mut state = queue.state.lock();
        if state.is_closed {
            return;
        }

        // After a loss, the event `events_lost` needs an entry, too.
        let entries_needed = if state.lost > 0 { 2 } else { 1 };
        if state.entries.len() + entries_needed > queue.events_max {
            state.lost += 1;
            return;
        }

        let lost = state.take_lost();
        state.entries.extend(lost);
        state.entries.push_back(Entry { time_ms: now_ms(), event });
        drop(state);
        queue.changed.notify_one();
    }

    /// Closes the queue: the receiver gets the remaining events, and then `None`.
    pub fn close(&self) {
        self.shared.queue.close();
    }
}

/// The receiving end.
#[derive(Debug)]
pub struct EventReceiver(Arc<Queue>);

impl EventReceiver {
    /// Waits for the next event. Call it on a thread of its own, because it blocks. Returns `None`
    /// when the queue is empty and every sender is dropped, or one has [closed](EventSender::close)
    /// the queue.
    #[must_use]
    pub fn recv(&self) -> Option<Entry> {
        let mut state = self.0.state.lock();
        loop {
            if let Some(entry) = state.pop() {
                return Some(entry);
            }
            if state.is_closed {
                return None;
            }
            self.0.changed.wait(&mut state);
        }
    }

    /// The next event, if there is one. Does not wait.
    #[must_use]
    pub fn try_recv(&self) -> Option<Entry> {
        self.0.state.lock().pop()
    }
}

/// Receives all events of a server: counts them, and sends them to the queue if there is one.
#[derive(Debug)]
pub struct EventSink {
    counts: [AtomicU64; KINDS],
    sender: Option<EventSender>,
    /// The log number to add to each event, on a server with several logs. `None` for log 1.
    log: Option<u32>,
}

impl EventSink {
    /// Creates a sink with all counts at 0.
    #[must_use]
    pub fn new(sender: Option<EventSender>) -> EventSink {
        EventSink { counts: std::array::from_fn(|_| AtomicU64::new(0)), sender, log: None }
    }

    /// Creates a sink for the events of a log other than log 1.
    pub(crate) fn of_log(sender: Option<EventSender>, log: u32) -> EventSink {
        EventSink { log: Some(log), ..EventSink::new(sender) }
    }

    /// Counts an event and sends it.
    pub fn emit(&self, event: Event) {
        self.count(event.kind);
        self.say(event);
    }

    /// Counts an event without sending it, for kinds that occur too often to print.
    pub fn count(&self, kind: EventKind) {
        self.counts[kind as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Sends an event without counting it. The caller has already called [`EventSink::count`].
    pub fn say(&self, event: Event) {
        if let Some(sender) = &self.sender {
            sender.send(match self.log {
                Some(log) => event.number("log", log.into()),
                None => event,
            });
        }
    }

    /// The number of events of each kind since this process started, without `events_lost`.
    #[must_use]
    pub fn counts(&self) -> Vec<(&'static str, u64)> {
        let kinds = EventKind::all().filter(|kind| *kind != EventKind::EventsLost);
        kinds
            .map(|kind| (kind.name(), self.counts[kind as usize].load(Ordering::Relaxed)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(number: u64) -> Event {
        Event::new(EventKind::Leads).number("epoch", number)
    }

    fn next(receiver: &EventReceiver) -> String {
        receiver.try_recv().map(|entry| entry.event.to_string()).unwrap_or_default()
    }

    /// EVENT-QUEUE-1.
    #[test]
    fn a_slow_reader_learns_how_many_it_missed() {
        let (sender, receiver) = queue(3, Level::Info);
        for number in 1..=5 {
            sender.send(event(number));
        }
        assert!(next(&receiver).ends_with("epoch=1"));
        sender.send(event(6));
        // Needs two free places: one for `events_lost`, one for the event.
        assert!(next(&receiver).ends_with("epoch=2"));
        sender.send(event(7));
        assert!(next(&receiver).ends_with("epoch=3"));
        assert!(next(&receiver).ends_with("events=3"), "events 4, 5 and 6 are lost");
        assert!(next(&receiver).ends_with("epoch=7"));
        assert_eq!(receiver.try_recv(), None);
        for number in 8..=11 {
            sender.send(event(number));
        }
        let left: Vec<String> = (0..4).map(|_| next(&receiver)).collect();
        assert!(left[2].ends_with("epoch=10") && left[3].ends_with("events=1"), "{left:?}");
    }

    #[test]
    fn less_severe_events_take_no_capacity() {
        let (sender, receiver) = queue(2, Level::Warn);
        for _ in 0..9 {
            sender.send(event(1));
        }
        sender.send(Event::new(EventKind::LeaderLost));
        assert!(next(&receiver).starts_with("leader_lost"));
        assert_eq!(receiver.try_recv(), None);
    }

    /// EVENT-QUEUE-2.
    #[test]
    fn everything_is_counted() {
        let (sender, receiver) = queue(2, Level::Error);
        let event_sink = EventSink::new(Some(sender));
        for number in 0..5 {
            event_sink.emit(event(number));
        }
        event_sink.count(EventKind::ConnectionLost);
        event_sink.say(Event::new(EventKind::ConnectionLost));
        assert_eq!(receiver.try_recv(), None);
        let counts = event_sink.counts();
        let count = |name: &str| counts.iter().find(|(n, _)| *n == name).map(|(_, count)| *count);
        assert_eq!((count("leads"), count("connection_lost")), (Some(5), Some(1)));
        assert_eq!((count("follows"), count("events_lost")), (Some(0), None));
    }

    #[test]
    fn remaining_events_come_before_the_end() {
        let (sender, receiver) = queue(4, Level::Info);
        let other = sender.clone();
        let reading = std::thread::spawn(move || {
            std::iter::from_fn(|| receiver.recv()).map(|entry| entry.event).collect::<Vec<_>>()
        });
        sender.send(event(1));
        drop(sender);
        other.send(event(2));
        other.close();
        other.send(event(3));
        assert_eq!(reading.join().expect("no panic"), [event(1), event(2)]);
    }
}
