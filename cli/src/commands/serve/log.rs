//! Writes the events of the server to standard error, one per line.
//!
//! A separate thread writes the events, so a blocked terminal does not stop the server. If events
//! are lost, an event reports how many.
//!
//! Text: `TIME LEVEL NAME: WORDS: FIELD=VALUE …`. JSON: one object with `time`, `level`, `event`,
//! `text`, and the fields. The last field is `node_id`, the node that writes the line. It differs
//! from the field `node`, which many events use for the peer that they concern.
//!
//! The time is in UTC: `2026-01-31T23:59:59.999Z`. It is written even though the journal of systemd
//! adds a time of its own, so that copied lines keep their time.
//!
//! Invariants
//!  EVENTLOG-1. Every line of `serve` begins with its time, and contains the id of its node.
//!              Test: `every_line_has_a_time_and_a_node` in tests/server/mod.rs.
//!
//! Bounds: at most [`QUEUED_EVENTS_MAX`] events are queued for the writer thread.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use cairnlog_datadir::wall_clock::{now_ms, utc};
use cairnlog_replication::NodeId;
use cairnlog_server::events::queue::queue;
use cairnlog_server::events::{Entry, Event, EventKind, EventSender, Level, Value};
use parking_lot::Mutex;
use serde_json::json;

use crate::args::Format;
use crate::output::escape_for_terminal;

/// Large enough for bursts, because a terminal consumes events faster than even a flapping server
/// produces them.
const QUEUED_EVENTS_MAX: usize = 1024;
/// The number of events that the web UI shows.
const RECENT_EVENTS_MAX: usize = 100;
/// Time limit for writing the remaining events when the server ends.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The handle of the thread that writes events.
pub(super) struct EventLog {
    format: Format,
    /// The least severe level that is written.
    level: Level,
    node: NodeId,
    sender: EventSender,
    recent_events: RecentEvents,
    /// Never receives a message. It disconnects when the thread exits, which allows a timed join.
    thread_ended: Receiver<()>,
}

impl EventLog {
    /// Starts the thread.
    pub(super) fn start(format: Format, level: Level, node: NodeId) -> io::Result<EventLog> {
        let (sender, receiver) = queue(QUEUED_EVENTS_MAX, level);
        let (thread_alive, thread_ended) = channel();
        let recent_events = RecentEvents::default();

        let thread_recent_events = recent_events.clone();
        std::thread::Builder::new().name("cairnlog-log".to_owned()).spawn(move || {
            let _thread_alive = thread_alive;
            while let Some(entry) = receiver.recv() {
                thread_recent_events.push(&entry);
                let event = with_node(entry.event, node);
                print(&format_line(&Entry { event, ..entry }, format));
            }
        })?;
        Ok(EventLog { format, level, node, sender, recent_events, thread_ended })
    }

    pub(super) fn sender(&self) -> EventSender {
        self.sender.clone()
    }

    pub(super) fn recent_events(&self) -> RecentEvents {
        self.recent_events.clone()
    }

    /// Logs a lifecycle event of the process, such as its start or a failure. In the text format
    /// such an event is written at every `--log-level`, because scripts read the addresses from it.
    pub(super) fn announce(&self, event: Event) {
        // A higher level is less severe.
        let is_filtered_out = event.kind.level() > self.level;
        if self.format == Format::Text && is_filtered_out {
            print_directly(with_node(event, self.node));
        } else {
            self.sender.send(event);
        }
    }

    /// Writes the remaining events, and stops the thread.
    pub(super) fn end(self) {
        self.sender.close();
        // The result does not matter: either the thread has exited or the timeout has expired.
        let _ = self.thread_ended.recv_timeout(DRAIN_TIMEOUT);
    }
}

/// The newest events, as JSON for the web UI. Clones share the events.
#[derive(Clone, Default)]
pub(super) struct RecentEvents(Arc<Mutex<VecDeque<serde_json::Value>>>);

impl RecentEvents {
    /// Returns the events, oldest first.
    pub(super) fn to_vec(&self) -> Vec<serde_json::Value> {
        self.0.lock().iter().cloned().collect()
    }

    fn push(&self, entry: &Entry) {
        let name = entry.event.kind.name();
        let level = entry.event.kind.level().name();
        let description = describe(&entry.event);
        let text = description.strip_prefix(&format!("{name}: ")).unwrap_or(&description);
        let object = json!({"time_ms": entry.time_ms, "level": level, "event": name, "text": text});

        let mut events = self.0.lock();
        if events.len() == RECENT_EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(object);
    }
}

/// Logs a failure of `serve` that occurs before the [`EventLog`] exists.
pub(crate) fn print_failure(reason: &str) {
    print_directly(Event::new(EventKind::Failed).text("reason", reason));
}

/// Adds the id of the node that writes the event.
fn with_node(event: Event, node: NodeId) -> Event {
    event.number("node_id", node.get())
}

/// Writes an event as text from the calling thread, bypassing the queue.
fn print_directly(event: Event) {
    print(&format_line(&Entry { time_ms: now_ms(), event }, Format::Text));
}

fn print(line: &str) {
    // Events contain names that clients chose, and a file of events is read on a terminal too.
    let line = escape_for_terminal(line);
    // An error on standard error cannot be reported anywhere.
    let _ = writeln!(io::stderr(), "{line}");
}

fn format_line(entry: &Entry, format: Format) -> String {
    let time = utc(entry.time_ms);
    let event = &entry.event;
    let level = event.kind.level().name();
    match format {
        Format::Text => format!("{time} {level} {}", describe(event)),
        Format::Json => {
            let name = event.kind.name();
            let text = event.kind.text();
            let mut object = json!({"time": time, "level": level, "event": name, "text": text});
            for (name, value) in &event.fields {
                object[*name] = match value {
                    Value::Number(number) => json!(number),
                    Value::Text(text) => json!(text),
                };
            }
            object.to_string()
        }
    }
}

/// The event as text, without time and level. Lifecycle events have a fixed wording, because
/// scripts parse them for the server's addresses.
fn describe(event: &Event) -> String {
    let name = event.kind.name();
    match event.kind {
        EventKind::Starting => {
            let version = field_text(event, "version");
            let node = field_text(event, "node");
            let directory = field_text(event, "directory");
            format!("{name}: cairnlog {version}, node {node}, log in {directory}")
        }
        EventKind::Serving => {
            let node = field_text(event, "node");
            let quic = field_text(event, "quic");
            let http = field_text(event, "http");
            let kafka = field_text(event, "kafka");
            let label = if kafka.is_empty() { "" } else { ", Kafka " };
            format!("{name}: node {node}, QUIC {quic}, HTTP http://{http}{label}{kafka}")
        }
        EventKind::Warning | EventKind::Failed => {
            let reason = format!("{name}: {}", field_text(event, "reason"));
            // The id of the node is unknown if the settings could not be read.
            let node = field_text(event, "node_id");
            if node.is_empty() { reason } else { format!("{reason}: node_id={node}") }
        }
        _ => event.to_string(),
    }
}

/// The value of a field on one line. Empty if the event has no such field.
fn field_text(event: &Event, name: &str) -> String {
    match event.fields.iter().find(|(field, _)| *field == name) {
        Some((_, Value::Text(text))) => text.replace('\n', " "),
        Some((_, value)) => value.to_string(),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sentences_stay_on_one_line() {
        let line = |event| format_line(&Entry { time_ms: 0, event }, Format::Text);
        let serving = Event::new(EventKind::Serving).number("node", 2).text("quic", "a:1");
        let expected = "1970-01-01T00:00:00.000Z info serving: node 2, QUIC a:1, HTTP http://b:2";
        assert_eq!(line(serving.text("http", "b:2")), expected);
        let failed = line(Event::new(EventKind::Failed).text("reason", "a \"b\"\nc"));
        assert_eq!(failed, "1970-01-01T00:00:00.000Z error failed: a \"b\" c");
        let node = NodeId::new(3).unwrap();
        let warning = Event::new(EventKind::Warning).text("reason", "a");
        assert!(line(with_node(warning, node)).ends_with(" warn warning: a: node_id=3"));
        let stopping = with_node(Event::new(EventKind::Stopping), node);
        assert!(line(stopping).ends_with(": node_id=3"));
    }

    #[test]
    fn a_line_has_time_level_and_fields() {
        let event =
            Event::new(EventKind::PromotionFailed).number("epoch", 3).text("reason", "a\nb");
        let entry = Entry { time_ms: 1_735_689_600_007, event };
        assert_eq!(
            format_line(&entry, Format::Text),
            "2025-01-01T00:00:00.007Z warn promotion_failed: this node did not become the leader: \
             epoch=3 reason=\"a\\nb\""
        );
        let line = format_line(&entry, Format::Json);
        assert!(!line.contains('\n'));
        let parsed: serde_json::Value = serde_json::from_str(&line).unwrap();
        let expected = json!({
            "time": "2025-01-01T00:00:00.007Z",
            "level": "warn",
            "event": "promotion_failed",
            "text": "this node did not become the leader",
            "epoch": 3,
            "reason": "a\nb",
        });
        assert_eq!(parsed, expected);
    }
}
