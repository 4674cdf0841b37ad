//! Appends batches in an order that also holds when the disk is full.
//!
//! A refused batch is not in the log, but a later batch, submitted before the refusal was known,
//! could be. [`OrderedAppender`] refuses those.
//!
//! Invariant: the log holds the records of one handle up to some point, without a gap. Threads: use
//! a handle from one thread at a time to keep its order.

use std::sync::{Arc, OnceLock};

use super::committer::{check_open, check_refusals};
use super::shared::LogShared;
use super::{Buffered, Log, Ticket, run_of};
use crate::format::ProducerRun;
use crate::{AppendError, Lsn};

/// Appends records that depend on earlier ones; see [`Log::in_order`]. A clone has the errors so
/// far.
/// Later, records that the log refuses end both handles; any other error ends only the handle whose
/// call failed.
#[derive(Clone, Debug)]
pub struct OrderedAppender {
    shared: Arc<LogShared>,
    refusals: u64,
    /// The first error of a call.
    ended: OnceLock<AppendError>,
}

impl Log {
    /// Returns a handle for submitting several batches in order, or for buffering records. After an
    /// error, or after the log refused records (for example because the disk was full), the handle
    /// refuses everything with the same error. So the log never holds a later batch without an
    /// earlier one. To continue, take a new handle and start with the first refused record.
    #[must_use]
    pub fn in_order(&self) -> OrderedAppender {
        let refusals = self.shared.lock_state().refusals;
        OrderedAppender { shared: Arc::clone(&self.shared), refusals, ended: OnceLock::new() }
    }
}

impl OrderedAppender {
    /// Like [`Log::submit_batch`].
    ///
    /// # Errors
    /// The same; after the first error, always that one.
    pub fn submit_batch<R: AsRef<[u8]>>(&self, records: &[R]) -> Result<Ticket, AppendError> {
        self.submit(records, &[])
    }

    /// Like [`Log::submit_batch_as`].
    ///
    /// # Errors
    /// As for [`OrderedAppender::submit_batch`].
    pub fn submit_batch_as<R: AsRef<[u8]>>(
        &self,
        producer_id: u128,
        first_sequence: u64,
        records: &[R],
    ) -> Result<Ticket, AppendError> {
        self.submit(records, &[run_of(producer_id, first_sequence, records.len())?])
    }

    /// Like [`OrderedAppender::submit_batch`], but never blocks: returns `None` if the log has no
    /// room until the disk has answered, or if a truncation is in progress. Wait with
    /// [`Log::wait_for_room`] in another thread, then try again.
    ///
    /// # Errors
    /// As for [`OrderedAppender::submit_batch`].
    pub fn try_submit_batch<R: AsRef<[u8]>>(
        &self,
        records: &[R],
    ) -> Result<Option<Ticket>, AppendError> {
        self.try_submit(records, &[])
    }

    /// Like [`OrderedAppender::submit_batch_as`], but never blocks; see
    /// [`OrderedAppender::try_submit_batch`].
    ///
    /// # Errors
    /// As for [`OrderedAppender::submit_batch`].
    pub fn try_submit_batch_as<R: AsRef<[u8]>>(
        &self,
        producer_id: u128,
        first_sequence: u64,
        records: &[R],
    ) -> Result<Option<Ticket>, AppendError> {
        self.try_submit(records, &[run_of(producer_id, first_sequence, records.len())?])
    }

    /// Like [`OrderedAppender::submit_batch`], for async code: waits only for room, and returns a
    /// ticket that can be awaited. Await this before the next submission, which keeps the order.
    ///
    /// ```
    /// # use cairnlog_engine::{AppendError, Log};
    /// async fn import(log: &Log, lines: &[String]) -> Result<(), AppendError> {
    ///     let appender = log.in_order();
    ///     let mut tickets = Vec::new();
    ///     for line in lines {
    ///         tickets.push(appender.submit_batch_async(&[line]).await?);
    ///     }
    ///     for ticket in tickets {
    ///         ticket.await?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// As for [`OrderedAppender::submit_batch`].
    pub async fn submit_batch_async<R: AsRef<[u8]>>(
        &self,
        records: &[R],
    ) -> Result<Ticket, AppendError> {
        self.shared.yield_sometimes().await;
        self.check_ended()?;
        let submitted = self.shared.submit_in_task(records, &[], Some(self.refusals)).await;
        Ok(Ticket::new(&self.shared, self.note_error(submitted)?, records.len()))
    }

    /// Waits until [`OrderedAppender::try_submit_batch`] is worth another try. An error ends the
    /// handle, as that of a submission does.
    #[cfg(any(feature = "openraft", feature = "openraft-0-10"))]
    pub(crate) async fn wait_for_room_async(&self) -> Result<(), AppendError> {
        self.note_error(self.shared.wait_for_room_in_task().await)
    }

    /// Checks that the handle still accepts records: the log is neither closed nor poisoned, no
    /// call has failed, and the log has refused no records since the handle was taken.
    ///
    /// # Errors
    /// The error that the next submission would return.
    pub fn check(&self) -> Result<(), AppendError> {
        self.check_ended()?;
        self.shared.check_process().map_err(AppendError::Poisoned)?;
        let state = self.shared.lock_state();
        check_open(&state)?;
        check_refusals(&state, self.refusals)
    }

    /// Like [`OrderedAppender::check`], but a closed or poisoned log is no error: records that
    /// were durable before that stay in the log.
    ///
    /// # Errors
    /// Why records were refused.
    #[doc(hidden)]
    pub fn check_refusals(&self) -> Result<(), AppendError> {
        self.check_ended()?;
        check_refusals(&self.shared.lock_state(), self.refusals)
    }

    fn check_ended(&self) -> Result<(), AppendError> {
        self.ended.get().cloned().map_or(Ok(()), Err)
    }

    /// Like [`Log::append_buffered`].
    ///
    /// # Errors
    /// As for [`OrderedAppender::submit_batch`].
    pub fn append_buffered(&self, record: &[u8]) -> Result<Buffered, AppendError> {
        self.unless_ended(|| self.shared.buffer(record, Some(self.refusals))).map(Buffered)
    }

    /// Like [`Log::try_append_buffered`].
    ///
    /// # Errors
    /// As for [`OrderedAppender::submit_batch`].
    pub fn try_append_buffered(&self, record: &[u8]) -> Result<Option<Buffered>, AppendError> {
        let lsn = self.unless_ended(|| self.shared.try_buffer(record, Some(self.refusals)))?;
        Ok(lsn.map(Buffered))
    }

    /// Like [`Log::append_buffered_async`].
    ///
    /// # Errors
    /// As for [`OrderedAppender::submit_batch`].
    pub async fn append_buffered_async(
        &self,
        record: impl AsRef<[u8]>,
    ) -> Result<Buffered, AppendError> {
        self.check_ended()?;
        let buffered = self.shared.buffer_in_task(record.as_ref(), Some(self.refusals)).await;
        self.note_error(buffered).map(Buffered)
    }

    /// Like [`Log::sync`]. All records buffered through this handle are in the log afterwards.
    ///
    /// # Errors
    /// As for [`OrderedAppender::submit_batch`].
    pub fn sync(&self) -> Result<Lsn, AppendError> {
        self.unless_ended(|| self.shared.sync(Some(self.refusals)))
    }

    fn submit<R: AsRef<[u8]>>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
    ) -> Result<Ticket, AppendError> {
        let submit = || self.shared.submit(records, runs, Some(self.refusals));
        Ok(Ticket::new(&self.shared, self.unless_ended(submit)?, records.len()))
    }

    fn try_submit<R: AsRef<[u8]>>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
    ) -> Result<Option<Ticket>, AppendError> {
        let submit = || self.shared.try_submit(records, runs, Some(self.refusals));
        let submitted = self.unless_ended(submit)?;
        Ok(submitted.map(|submitted| Ticket::new(&self.shared, submitted, records.len())))
    }

    /// Runs a call unless an earlier one has failed, and stores its error.
    fn unless_ended<T>(
        &self,
        submit: impl FnOnce() -> Result<T, AppendError>,
    ) -> Result<T, AppendError> {
        self.check_ended()?;
        self.note_error(submit())
    }

    fn note_error<T>(&self, result: Result<T, AppendError>) -> Result<T, AppendError> {
        result.inspect_err(|error| {
            // If another thread has set it, that is an error too.
            let _ = self.ended.set(error.clone());
        })
    }
}
