//! Waits for new records, in a thread or a task.
//!
//! Invariants
//!  T1. A tail returns every durable record before it reports the end or the failure of the log.
//!                                       test `a_tail_gets_the_last_record` in tests/regression.rs
//!  T2. A poisoned log does not look like a closed one.
//!                          test `a_tail_reports_a_failed_disk` in tests/awaited/failures.rs
//!  T3. In a log with threads, a poll never uses the disk. Polls that are ready yield now and then.
//!                                                                 tests in
//!                                                                 tests/awaited/reading.rs

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;

use super::records::Records;
use super::task_reader::{Reader, TaskReader};
use crate::log::shared::LogShared;
use crate::log::tasks::{READY_IN_A_ROW_MAX, yield_now};
use crate::sync::{Arc, Instant};
use crate::{AppendError, Lsn, ReadError, Record};

/// The next record of a reader; `None` if no more will come.
type Next<R> = Result<Option<<R as Reader>::Record>, <R as Reader>::Error>;

/// Waits for the next record of a reader.
#[derive(Debug)]
pub(crate) struct Waiter<R: Reader> {
    shared: Arc<LogShared>,
    /// Identifies it among those that wait.
    number: u64,
    records: TaskReader<R>,
    ready_in_a_row: u32,
    /// It has reported its end, or an error.
    has_ended: bool,
}

impl<R: Reader> Waiter<R> {
    pub(crate) fn new(shared: &Arc<LogShared>, records: R) -> Waiter<R> {
        Waiter {
            shared: Arc::clone(shared),
            number: shared.progress.new_tail(),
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
        self.note_end(&polled);
        polled
    }

    fn poll_next(&mut self, context: &Context<'_>) -> Poll<Next<R>> {
        self.check_process()?;
        if !self.shared.progress.is_truncating()
            && ready!(self.records.poll_next(&self.shared, context))?
        {
            return Poll::Ready(self.records.reader().read());
        }
        self.shared.progress.register(self.number, context);
        // Before the last look for a record (T1).
        let health = self.shared.health();
        // The task waits for a truncation to end, not its thread.
        if self.shared.progress.is_truncating() {
            return Poll::Pending;
        }
        if ready!(self.records.poll_next(&self.shared, context))? {
            return Poll::Ready(self.records.reader().read());
        }
        self.without_record(health)
    }

    /// Blocks until the next record is there. `None` also at the deadline.
    pub(crate) fn wait(&mut self, deadline: Option<Instant>) -> Next<R> {
        let shared = Arc::clone(&self.shared);
        let ended = shared.progress.wait(deadline, || {
            let looked = self.look();
            self.note_end(&looked);
            match looked {
                Poll::Ready(next) => Some(next),
                Poll::Pending => None,
            }
        });
        ended.unwrap_or(Ok(None))
    }

    fn look(&mut self) -> Poll<Next<R>> {
        // Before the look for a record (T1).
        let health = self.shared.health();
        self.check_process()?;
        if self.shared.progress.is_truncating() {
            return Poll::Pending;
        }
        self.records.take_back()?;
        match self.records.reader().read()? {
            Some(record) => Poll::Ready(Ok(Some(record))),
            None => self.without_record(health),
        }
    }

    /// Whether the tail waits or ends, when the reader has no record.
    fn without_record(&mut self, health: Result<(), AppendError>) -> Poll<Next<R>> {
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

    fn note_end(&mut self, next: &Poll<Next<R>>) {
        self.has_ended |= matches!(next, Poll::Ready(Ok(None) | Err(_)));
    }

    /// In a forked child, no thread would ever end a wait.
    fn check_process(&self) -> Result<(), ReadError> {
        self.shared.check_process().map_err(ReadError::Poisoned)
    }
}

impl<R: Reader> Drop for Waiter<R> {
    fn drop(&mut self) {
        if self.shared.process.is_current() {
            self.shared.progress.forget(self.number);
        }
    }
}

/// Records from an LSN on. Waits for new ones without polling.
///
/// In async code, a worker thread of the log reads what is not in memory, about 1 MiB at a time,
/// and the tail yields to other tasks after every 128 records.
#[derive(Debug)]
pub struct Tail(pub(super) Waiter<Records>);

impl Tail {
    /// LSN of the next record.
    #[must_use]
    pub fn next_lsn(&self) -> Lsn {
        Lsn::new(self.0.position())
    }

    /// Whether the tail has reported an error, or that the log was closed. Tells the `None` of a
    /// closed log from that of a timeout.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.has_ended()
    }

    /// Waits for the next record. `None` if the log was closed, and after an error of reading.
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

    /// Polls for the next record. The task is woken when it may be there. `None` follows an error.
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
