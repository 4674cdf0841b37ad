//! Wakes the event loop when the log has changed. Changes are coalesced: at most one event is
//! pending at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairnlog_engine::replica::LogEvent;
use tokio::sync::mpsc::UnboundedSender;

use super::event::Event;
use super::storage::Storage;

/// Sends [`Event::LogChanged`] to the loop. Further calls do nothing until the loop calls
/// [`LogWakeup::rearm`].
#[derive(Clone)]
pub(crate) struct LogWakeup {
    /// Whether an event was sent that the loop has not handled yet.
    is_pending: Arc<AtomicBool>,
    /// Whether changes of the log wake the loop. Off on a follower: there only the disk thread
    /// changes the log, and its results already wake the loop.
    is_listening: Arc<AtomicBool>,
    events: UnboundedSender<Event>,
}

impl LogWakeup {
    pub(super) fn new(events: UnboundedSender<Event>) -> LogWakeup {
        LogWakeup { is_pending: Arc::default(), is_listening: Arc::new(true.into()), events }
    }

    pub(crate) fn wake(&self) {
        if !self.is_pending.swap(true, Ordering::AcqRel) {
            // The send fails only if the loop has ended. Callers detect that through
            // `Handle::ack_progress`, which is then closed.
            let _ = self.events.send(Event::LogChanged);
        }
    }

    /// Registers a callback with the log, through which its changes wake the loop. A failure of the
    /// log wakes the loop even while it is not listening.
    pub(super) fn listen(&self, storage: &Storage) {
        let wakeup = self.clone();
        storage.replica().notify(Box::new(move |event| {
            if event == LogEvent::Failed || wakeup.is_listening() {
                wakeup.wake();
            }
        }));
    }

    pub(super) fn is_listening(&self) -> bool {
        self.is_listening.load(Ordering::Acquire)
    }

    pub(super) fn set_listening(&self, is_listening: bool) {
        self.is_listening.store(is_listening, Ordering::Release);
    }

    /// Makes the next [`LogWakeup::wake`] send an event again.
    pub(super) fn rearm(&self) {
        self.is_pending.store(false, Ordering::Release);
    }
}
