//! Tails: readers that wait for new records at the end of the log, in a thread or an async task.
//!
//! Invariants
//!  TAIL-1. A tail returns every durable record before it reports the end or the failure of the
//!     log. Test: `a_tail_gets_the_last_record` in tests/regression.rs.
//!  TAIL-2. The tail of a poisoned log reports an error, and not a normal end.
//!     Test: `a_tail_reports_a_failed_disk` in tests/awaited/failures.rs.
//!  TAIL-3. In a log with threads, a poll never uses the disk. After [`READY_IN_A_ROW_MAX`] ready
//!     polls, the tail yields. Tests: tests/awaited/reading.rs.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;

use super::records::Records;
use super::task_reader::{Reader, TaskReader};
use crate::error::{AppendError, ReadError};
use crate::log::shared::LogShared;
use crate::log::tasks::{READY_IN_A_ROW_MAX, yield_now};
use crate::sync::{Arc, Instant};
use crate::{Lsn, Record};

/// The next record of a reader; `None` if no more will come.
type Next<R> = Result<Option<<R as Reader>::Record>, <R as Reader>::Error>;

/// Wraps a reader and waits for its next record. Shared by the tails of logs and of streams.
#[derive(Debug)]
pub(crate) struct Waiter<R: Reader> {
    shared: Arc<LogShared>,
    /// Identifies this waiter among the tails that the log wakes.
    id: u64,
    records: TaskReader<R>,
    /// The number of consecutive polls that were ready.
    ready_in_a_row: u32,
    /// Whether the waiter has reported its end, or an error.
    has_ended: bool,
}

impl<R: Reader> Waiter<R> {
    pub(crate) fn new(shared: &Arc<LogShared>, records: R) -> Waiter<R> {
        Waiter {
            shared: Arc::clone(shared),
            id: shared.reads.progress().new_tail_id(),
            records: TaskReader::new(records),
            ready_in_a_row: 0,
            has_ended: false,
        }
    }

    pub(crate) fn position(&self) -> u64 {
        self.records.position()
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Like [`Waiter::poll`], as a `Stream`, which ends after its first error.
    pub(crate) fn poll_item(
        &mut self,
        context: &Context<'_>,
    ) -> Poll<Option<Result<R::Record, R::Error>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        self.poll(context).map(Result::transpose)
    }

    pub(crate) fn poll(&mut self, context: &Context<'_>) -> Poll<Next<R>> {
        if self.ready_in_a_row == READY_IN_A_ROW_MAX {
            self.ready_in_a_row = 0;
            return yield_now(context);
        }
        let polled = self.poll_next(context);
        self.ready_in_a_row = if polled.is_ready() { self.ready_in_a_row + 1 } else { 0 };
        self.update_has_ended(&polled);
        polled
    }

    fn poll_next(&mut self, context: &Context<'_>) -> Poll<Next<R>> {
        self.check_process()?;
        if !self.shared.reads.progress().is_truncating()
            && ready!(self.records.poll_next(&self.shared, context))?
        {
            return Poll::Ready(self.records.reader().read());
        }

        // Register for a wake-up, then check again, so that no new record is missed.
        self.shared.reads.progress().register(self.id, context);
        // Sample the log's health before the last check for a record. Otherwise the tail could
        // report a close or a failure, and miss a record that became durable just before (TAIL-1).
        let health = self.shared.health.check_open();
        // A read would block the thread until the truncation ends, so the task waits instead.
        if self.shared.reads.progress().is_truncating() {
            return Poll::Pending;
        }
        if ready!(self.records.poll_next(&self.shared, context))? {
            return Poll::Ready(self.records.reader().read());
        }
        self.wait_or_end(health)
    }

    /// Blocks until there is a next record. Returns `None` at the end, and at the deadline.
    pub(crate) fn wait(&mut self, deadline: Option<Instant>) -> Next<R> {
        let shared = Arc::clone(&self.shared);
        let next = shared.reads.progress().wait(deadline, || {
            let result = self.try_read();
            self.update_has_ended(&result);
            match result {
                Poll::Ready(next) => Some(next),
                Poll::Pending => None,
            }
        });
        next.unwrap_or(Ok(None))
    }

    /// Reads the next record in the calling thread. `Pending` means that the caller has to wait.
    fn try_read(&mut self) -> Poll<Next<R>> {
        // Sample the log's health first, for the same reason as in `poll_next` (TAIL-1).
        let health = self.shared.health.check_open();
        self.check_process()?;
        if self.shared.reads.progress().is_truncating() {
            return Poll::Pending;
        }
        self.records.wait_for_worker()?;
        match self.records.reader().read()? {
            Some(record) => Poll::Ready(Ok(Some(record))),
            None => self.wait_or_end(health),
        }
    }

    /// Decides whether the tail waits or ends, when the reader has no record.
    fn wait_or_end(&mut self, health: Result<(), AppendError>) -> Poll<Next<R>> {
        if self.records.reader().is_over() {
            return Poll::Ready(Ok(None));
        }
        match health {
            Ok(()) => Poll::Pending,
            Err(AppendError::Poisoned(failure)) => {
                Poll::Ready(Err(ReadError::Poisoned(failure).into()))
            }
            Err(_closed) => Poll::Ready(Ok(None)),
        }
    }

    fn update_has_ended(&mut self, next: &Poll<Next<R>>) {
        if matches!(next, Poll::Ready(Ok(None) | Err(_))) {
            self.has_ended = true;
        }
    }

    /// Fails in a child process after `fork()`. The log's threads do not exist there, so a waiter
    /// would never be woken.
    fn check_process(&self) -> Result<(), ReadError> {
        self.shared.health.check_process().map_err(ReadError::Poisoned)
    }
}

impl<R: Reader> Drop for Waiter<R> {
    fn drop(&mut self) {
        if self.shared.process.is_current() {
            self.shared.reads.progress().forget(self.id);
        }
    }
}

/// Reads the records from an LSN on, and waits to be woken when new ones are durable.
///
/// In async code, a worker thread of the log reads what is not in memory, about 1 MiB at a time,
/// and the tail yields to other tasks after every 128 records.
#[derive(Debug)]
pub struct Tail(pub(super) Waiter<Records>);

impl Tail {
    /// Skips the records that compaction has removed, as [`Records::skipping_removed`] does.
    #[must_use]
    pub fn skipping_removed(mut self) -> Tail {
        self.0.records.change(Records::skip_removed);
        self
    }

    /// LSN of the next record.
    #[must_use]
    pub fn next_lsn(&self) -> Lsn {
        Lsn::new(self.0.position())
    }

    /// Whether the tail has ended, because of an error or because the log was closed. Use it to
    /// distinguish the end from a timeout, which both return `None`.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.has_ended()
    }

    /// Waits for the next record. `None` if the log was closed, and after a read error.
    ///
    /// # Errors
    /// As for [`Records::next_record`]. If the log has failed, every call after the last durable
    /// record returns [`ReadError::Poisoned`].
    pub fn next_record(&mut self) -> Result<Option<Record>, ReadError> {
        self.0.wait(None)
    }

    /// Waits for the next record for at most `timeout`. `None` after that time, or if no more will
    /// come: see [`Tail::has_ended`].
    ///
    /// # Errors
    /// As for [`Tail::next_record`].
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Record>, ReadError> {
        self.0.wait(Instant::now().checked_add(timeout))
    }

    /// Like [`Tail::next_record`], for async code. Dropping the future loses no record. A tail is
    /// also a `Stream`, of the crate `futures-core`.
    ///
    /// # Errors
    /// As for [`Tail::next_record`].
    pub async fn next_record_async(&mut self) -> Result<Option<Record>, ReadError> {
        poll_fn(|context| self.0.poll(context)).await
    }

    /// Polls for the next record. The task is woken when a record may be available. After an error,
    /// the result is `None`.
    pub fn poll_next(&mut self, context: &Context<'_>) -> Poll<Option<Result<Record, ReadError>>> {
        self.0.poll_item(context)
    }
}

impl Stream for Tail {
    type Item = Result<Record, ReadError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Tail::poll_next(self.get_mut(), context)
    }
}
