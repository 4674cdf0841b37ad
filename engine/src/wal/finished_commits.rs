//! Defers wake-ups until the writing thread has released the lock on the writer.

use super::commit::Commit;
use super::progress::PendingWakers;
use super::replication_buffer::{LogEvent, ReplicationBuffer};
use crate::disk::Disk;
use crate::events::report_failure;
use crate::sync::Arc;
use crate::{AppendError, IoFailure};

/// Batches that became durable or failed while the lock was held. Their waiters are notified after
/// the lock is released. Dropping this value also notifies them, so that no thread waits forever if
/// the writing thread panics.
pub(crate) struct FinishedCommits<'a> {
    replication_buffer: &'a ReplicationBuffer,
    disk: &'a dyn Disk,
    outcomes: Vec<Outcome>,
    /// The failures to report as events. That comes last, because a subscriber may block.
    failures: Vec<AppendError>,
    /// The event for readers of the replication buffer, sent after the commits are finished.
    event: Option<LogEvent>,
    wakers: PendingWakers,
}

struct Outcome {
    commit: Arc<Commit>,
    result: Result<(), AppendError>,
}

impl<'a> FinishedCommits<'a> {
    pub(crate) fn new(
        replication_buffer: &'a ReplicationBuffer,
        disk: &'a dyn Disk,
    ) -> FinishedCommits<'a> {
        FinishedCommits {
            replication_buffer,
            disk,
            outcomes: Vec::new(),
            failures: Vec::new(),
            event: None,
            wakers: PendingWakers::default(),
        }
    }

    pub(crate) fn add(&mut self, commit: Arc<Commit>, result: Result<(), AppendError>) {
        self.outcomes.push(Outcome { commit, result });
        self.set_event(LogEvent::Settled);
    }

    /// Sets the event to send after the commits are finished. [`LogEvent::Failed`] is never
    /// overwritten.
    pub(crate) fn set_event(&mut self, event: LogEvent) {
        if self.event != Some(LogEvent::Failed) {
            self.event = Some(event);
        }
    }

    /// Adds the error that has poisoned the log, or with which records were refused.
    pub(crate) fn add_failure(&mut self, error: AppendError) {
        self.failures.push(error);
    }

    /// Adds tasks to wake after the commits are finished.
    pub(crate) fn add_wakers(&mut self, wakers: PendingWakers) {
        self.wakers.append(wakers);
    }

    pub(crate) fn contains(&self, commit: &Arc<Commit>) -> bool {
        self.outcomes.iter().any(|outcome| Arc::ptr_eq(&outcome.commit, commit))
    }

    /// Finishes the commits, then sends the event and wakes the tasks. Call it before the next disk
    /// operation, which may never return: waiting threads must not depend on that operation.
    pub(crate) fn notify_waiters(&mut self) {
        for Outcome { commit, result } in self.outcomes.drain(..) {
            commit.finish(result);
        }
        if let Some(event) = self.event.take() {
            self.replication_buffer.send_event(event);
        }
        // Dropping the wakers wakes their tasks.
        drop(std::mem::take(&mut self.wakers));
        for error in std::mem::take(&mut self.failures) {
            report_failure(self.disk, &error);
        }
    }
}

impl Drop for FinishedCommits<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The batches may not have been written, so none of them may report success.
            let error = std::io::Error::other("a thread of the log panicked");
            let failure = IoFailure::new("end", "a batch", error);
            for outcome in &mut self.outcomes {
                outcome.result = Err(AppendError::Poisoned(failure.clone()));
            }
        }
        self.notify_waiters();
    }
}
