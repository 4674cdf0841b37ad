//! The methods of [`Log`] that append without waiting for the disk, and the sync that follows them.
//! `dropped_records` decides who learns that such records were dropped.

use super::Log;
use super::caller::Caller;
use super::shared::LogShared;
use crate::{AppendError, Lsn};

/// The LSN of a record that is only in memory so far. [`Log::append_buffered`] describes when the
/// log writes it. If the process or the power fails before that, the record is lost.
///
/// This is not an [`Lsn`], so that it cannot be mistaken for a durable one. [`Log::sync`] makes all
/// buffered records durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Buffered(pub(super) Lsn);

impl Buffered {
    /// The LSN of the record if it becomes durable.
    #[must_use]
    pub fn lsn_if_durable(self) -> Lsn {
        self.0
    }
}

impl Log {
    /// Appends a record in memory. It becomes durable with the next durable append, with
    /// [`Log::sync`], when enough records are buffered, or after
    /// [`Config::flush_interval_ms`](crate::Config::flush_interval_ms).
    ///
    /// If the log cannot write buffered records, for example on a full disk, it drops them. All
    /// appends then fail, and store nothing, until [`Log::sync`] has reported the loss. So no
    /// commit follows changes that were dropped. After an error, call `sync`, and repeat the whole
    /// transaction, not only its last call:
    ///
    /// ```
    /// # use cairnlog_engine::errors::AppendError;
    /// # use cairnlog_engine::{Log, Lsn};
    /// fn transfer(log: &Log, id: u64) -> Result<Lsn, AppendError> {
    ///     log.append_buffered(format!("{id}: withdraw 30 from A").as_bytes())?;
    ///     log.append_buffered(format!("{id}: deposit 30 to B").as_bytes())?;
    ///     log.append(format!("{id}: commit").as_bytes())
    /// }
    /// ```
    ///
    /// Give each attempt a new ID, because the first records of a failed one may be in the log.
    ///
    /// If another transaction has called `sync` meanwhile, each thread, task and clone of the log
    /// that lost a record still gets the error once. Transactions that share both their threads and
    /// their handle cannot be told apart. If they overlap, give each its own clone of the log, or
    /// an appender from [`Log::in_order`].
    ///
    /// Blocks in the same cases as [`Log::submit`]. [`Log::try_append_buffered`] and
    /// [`Log::append_buffered_async`] do not.
    ///
    /// # Errors
    /// As for [`Log::append`].
    pub fn append_buffered(&self, record: &[u8]) -> Result<Buffered, AppendError> {
        self.call(|caller| self.shared.buffer(record, caller)).map(Buffered)
    }

    /// Like [`Log::append_buffered`], but never blocks: returns `None`, and stores nothing, if the
    /// log has no capacity at the moment. [`Log::wait_for_room`] waits until a retry can succeed.
    /// A task that calls this needs [a clone for itself](Log::append_buffered_async).
    ///
    /// # Errors
    /// As for [`Log::append_buffered`].
    pub fn try_append_buffered(&self, record: &[u8]) -> Result<Option<Buffered>, AppendError> {
        Ok(self.call(|caller| self.shared.try_buffer(record, caller))?.map(Buffered))
    }

    /// Makes all appended records durable. Every record below the returned LSN is durable.
    ///
    /// ```
    /// # use cairnlog_engine::Log;
    /// # fn example(log: &Log) -> Result<(), Box<dyn std::error::Error>> {
    /// for _ in 0..1000 {
    ///     log.append_buffered(b"one more page view")?;
    /// }
    /// log.sync()?; // all are durable
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`Log::append`]. Fails once if buffered records were dropped, after which appends
    /// work again; see [`Log::append_buffered`].
    pub fn sync(&self) -> Result<Lsn, AppendError> {
        self.shared.sync_for(self.caller())
    }

    /// Identifies a call that the application makes through this handle.
    pub(crate) fn caller(&self) -> Caller<'_> {
        Caller::through(&self.identity)
    }

    /// Runs an append of the application. If it fails, `report_dropped` chooses the error.
    #[inline]
    pub(super) fn call<T>(
        &self,
        append: impl FnOnce(Caller<'_>) -> Result<T, AppendError>,
    ) -> Result<T, AppendError> {
        append(self.caller()).map_err(|error| self.shared.report_dropped(self.caller(), error))
    }

    /// Fails if the log has dropped buffered records of `caller`, and has not told it yet. A close
    /// calls this, because no later append or sync can report the loss.
    pub(super) fn check_none_dropped(&self, caller: Caller<'_>) -> Result<(), AppendError> {
        self.shared.health.check_process().map_err(AppendError::Poisoned)?;
        let report = self.shared.state.lock().dropped.take_report(caller);
        report.map_or(Ok(()), Err)
    }
}

impl LogShared {
    /// Returns the error that `caller` gets for a failed append. If the disk caused the failure,
    /// this error also counts as telling the caller that its buffered records were dropped. Appends
    /// still fail until a sync has reported the loss.
    #[cold]
    pub(crate) fn report_dropped(&self, caller: Caller<'_>, error: AppendError) -> AppendError {
        match error {
            AppendError::Full(_) | AppendError::NoSegment(_) => {
                self.state.lock().dropped.take_report(caller).unwrap_or(error)
            }
            AppendError::InDoubt(_) => {
                // The report must not hide that the record of this call may be stored.
                self.state.lock().dropped.take_report(caller);
                error
            }
            _ => error,
        }
    }
}
