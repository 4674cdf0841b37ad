//! Keeps a sequence of appends free of gaps, even when the disk is full.
//!
//! On a full disk the log refuses batches that it had already accepted, and their tickets fail. A
//! later batch, submitted before the caller saw that error, could still succeed and leave a gap.
//! [`OrderedAppender`] prevents the gap by rejecting all later batches.
//!
//! Invariant: the log contains a prefix of the records submitted through a handle.
//!
//! Threads: use a handle from one thread at a time to keep its order.

use std::sync::{Arc, OnceLock};

use super::caller::{Caller, Identity};
use super::shared::LogShared;
use super::state::RefusalCount;
use super::{Buffered, Log, Ticket, producer_run_for};
use crate::format::ProducerRun;
use crate::wal::space_use::SpaceUse;
use crate::{AppendError, Lsn};

/// Appends records that depend on earlier ones; see [`Log::in_order`].
///
/// A clone of a failed handle has also failed. Otherwise clones fail independently, with one
/// exception: if the log refuses records, all clones fail.
#[derive(Clone, Debug)]
pub struct OrderedAppender {
    shared: Arc<LogShared>,
    identity: Identity,
    /// The log's refusal count when this handle was created. Any later refusal makes the handle
    /// fail.
    known_refusals: RefusalCount,
    /// The error of the first call that failed. All later calls return it.
    first_error: OnceLock<AppendError>,
}

impl Log {
    /// Returns a handle for submitting several batches in order, or for buffering records. After an
    /// error, or after the log refused records (for example because the disk was full), the handle
    /// refuses everything with the same error. So the log never holds a later batch without an
    /// earlier one. To continue, create a new handle and start with the first refused record.
    #[must_use]
    pub fn in_order(&self) -> OrderedAppender {
        let known_refusals = self.shared.state.lock().refusal_count();
        OrderedAppender {
            shared: Arc::clone(&self.shared),
            identity: self.identity.share(),
            known_refusals,
            first_error: OnceLock::new(),
        }
    }
}

impl OrderedAppender {
    /// Like [`Log::submit_batch`].
    ///
    /// # Errors
    /// As for [`Log::submit_batch`]. After an error, every later call returns that error.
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
        self.submit(records, &[producer_run_for(producer_id, first_sequence, records.len())?])
    }

    /// Like [`OrderedAppender::submit_batch`], but never blocks: returns `None` if the log has no
    /// capacity until a write completes, or if a truncation is in progress. Wait with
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
        self.try_submit(records, &[producer_run_for(producer_id, first_sequence, records.len())?])
    }

    /// Like [`OrderedAppender::submit_batch`], for async code: waits only for capacity, and returns
    /// a ticket that can be awaited. To keep the order, await this call before the next one.
    ///
    /// ```
    /// # use cairnlog_engine::errors::AppendError;
    /// # use cairnlog_engine::Log;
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
        self.shared.yield_periodically().await;
        self.check_no_error()?;
        let caller = self.caller().in_task().await;
        let submitted = self.shared.submit_in_task(records, &[], caller).await;
        Ok(Ticket::new(&self.shared, self.remember_first_error(caller, submitted)?, records.len()))
    }

    /// Waits until [`OrderedAppender::try_submit_batch`] is worth another try. An error makes the
    /// handle fail, as a failed submission does.
    #[cfg(any(feature = "openraft", feature = "openraft-0-10"))]
    pub(crate) async fn wait_for_room_async(&self) -> Result<(), AppendError> {
        let waited = self.shared.wait_for_capacity_in_task().await;
        self.remember_first_error(Caller::default(), waited)
    }

    /// Checks that the handle still accepts records: the log is neither closed nor poisoned, no
    /// call has failed, and the log has refused no records since the handle was created.
    ///
    /// # Errors
    /// The error that the next submission would return.
    pub fn check(&self) -> Result<(), AppendError> {
        self.check_no_error()?;
        self.shared.health.check_process().map_err(AppendError::Poisoned)?;
        let state = self.shared.state.lock();
        state.check_open()?;
        state.check_refusals(self.known_refusals)
    }

    fn caller(&self) -> Caller<'_> {
        Caller::in_order(&self.identity, self.known_refusals)
    }

    fn check_no_error(&self) -> Result<(), AppendError> {
        match self.first_error.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Like [`Log::append_buffered`].
    ///
    /// # Errors
    /// As for [`OrderedAppender::submit_batch`].
    pub fn append_buffered(&self, record: &[u8]) -> Result<Buffered, AppendError> {
        self.run_if_no_error(|| self.shared.buffer(record, self.caller())).map(Buffered)
    }

    /// Like [`Log::try_append_buffered`].
    ///
    /// # Errors
    /// As for [`OrderedAppender::submit_batch`].
    pub fn try_append_buffered(&self, record: &[u8]) -> Result<Option<Buffered>, AppendError> {
        let lsn = self.run_if_no_error(|| self.shared.try_buffer(record, self.caller()))?;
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
        self.check_no_error()?;
        let caller = self.caller().in_task().await;
        let buffered = self.shared.buffer_in_task(record.as_ref(), caller).await;
        self.remember_first_error(caller, buffered).map(Buffered)
    }

    /// Like [`Log::sync`]. All records buffered through this handle are in the log afterwards.
    ///
    /// # Errors
    /// As for [`OrderedAppender::submit_batch`].
    pub fn sync(&self) -> Result<Lsn, AppendError> {
        self.run_if_no_error(|| self.shared.sync_for(self.caller()))
    }

    fn submit<R: AsRef<[u8]>>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
    ) -> Result<Ticket, AppendError> {
        let submitted =
            self.run_if_no_error(|| self.shared.submit(records, runs, self.caller()))?;
        Ok(Ticket::new(&self.shared, submitted, records.len()))
    }

    fn try_submit<R: AsRef<[u8]>>(
        &self,
        records: &[R],
        runs: &[ProducerRun],
    ) -> Result<Option<Ticket>, AppendError> {
        let submitted = self.run_if_no_error(|| {
            self.shared.try_submit(records, runs, SpaceUse::Takes, self.caller())
        })?;
        Ok(submitted.map(|submitted| Ticket::new(&self.shared, submitted, records.len())))
    }

    /// Runs a call unless an earlier one has failed, and stores its error.
    fn run_if_no_error<T>(
        &self,
        call: impl FnOnce() -> Result<T, AppendError>,
    ) -> Result<T, AppendError> {
        self.check_no_error()?;
        self.remember_first_error(self.caller(), call())
    }

    /// Stores the error of `result`, if it is the first one, and returns `result`.
    fn remember_first_error<T>(
        &self,
        caller: Caller<'_>,
        result: Result<T, AppendError>,
    ) -> Result<T, AppendError> {
        let result = result.map_err(|error| self.shared.report_dropped(caller, error));
        if let Err(error) = &result {
            // If another thread has already stored an error, that error is kept.
            let _ = self.first_error.set(error.clone());
        }
        result
    }
}

/// # For servers
///
/// These methods may change in any release.
impl OrderedAppender {
    /// Like [`OrderedAppender::check`], but a closed or poisoned log is not an error: records that
    /// were durable before that stay in the log.
    ///
    /// # Errors
    /// Why records were refused.
    pub fn check_refusals(&self) -> Result<(), AppendError> {
        self.check_no_error()?;
        self.shared.state.lock().check_refusals(self.known_refusals)
    }
}
