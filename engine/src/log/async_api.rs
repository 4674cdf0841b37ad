//! The methods of [`Log`] for async code. They work in any runtime, because the log's
//! own threads write and wake the tasks.
//!
//! Invariants
//!  ASYNC-1. A loop of async calls lets other tasks run, even if each call completes immediately.
//!           Test: `loops_of_calls_yield`.

use super::{Buffered, DropReason, Log, Ticket};
use crate::sync::Arc;
use crate::{AppendError, ChangeError, Lsn, LsnRange};

impl Log {
    /// Appends a record, and returns its LSN when it is durable. If the future is dropped before
    /// that, the record may or may not be stored.
    ///
    /// ```
    /// # use cairnlog_engine::errors::AppendError;
    /// # use cairnlog_engine::{Log, Lsn};
    /// async fn deposit(log: &Log, amount: u64) -> Result<Lsn, AppendError> {
    ///     log.append_async(format!("deposit {amount}")).await
    /// }
    /// ```
    ///
    /// # Errors
    /// As for [`Log::append`].
    pub async fn append_async(&self, record: impl AsRef<[u8]>) -> Result<Lsn, AppendError> {
        Ok(self.append_batch_async(&[record]).await?.start)
    }

    /// Like [`Log::append_batch`], for async code: the records are stored atomically.
    ///
    /// # Errors
    /// As for [`Log::append_batch`].
    pub async fn append_batch_async<R: AsRef<[u8]>>(
        &self,
        records: &[R],
    ) -> Result<LsnRange, AppendError> {
        let ticket = self.submit_in_order_of_polls(records).await?;
        let lsns = ticket.lsns_if_durable();
        let caller = self.caller().in_task().await;
        ticket.await.map_err(|error| self.shared.report_dropped(caller, error))?;
        self.shared.yield_periodically().await;
        Ok(lsns)
    }

    /// Submits without yielding first, so that several append futures of one task enter the log in
    /// the order in which they are first polled, as long as the log has capacity. The caller yields
    /// later.
    pub(crate) async fn submit_in_order_of_polls<R: AsRef<[u8]>>(
        &self,
        records: &[R],
    ) -> Result<Ticket, AppendError> {
        let caller = self.caller().in_task().await;
        let submitted = self.shared.submit_in_task(records, &[], caller).await;
        let submitted = submitted.map_err(|error| self.shared.report_dropped(caller, error))?;
        Ok(Ticket::new(&self.shared, submitted, records.len()))
    }

    /// Like [`Log::submit_batch`], for async code: waits only for capacity, and returns a ticket
    /// that can be awaited. Use it to have several appends in flight from one task. If the future
    /// is dropped, nothing is stored.
    ///
    /// # Errors
    /// As for [`Log::submit_batch`].
    pub async fn submit_batch_async<R: AsRef<[u8]>>(
        &self,
        records: &[R],
    ) -> Result<Ticket, AppendError> {
        self.shared.yield_periodically().await;
        self.submit_in_order_of_polls(records).await
    }

    /// Like [`Log::append_buffered`], for async code: waits for capacity without blocking the
    /// thread. If the future is dropped, nothing is stored.
    ///
    /// If the log drops the record, the next async append or sync of the same task fails, on
    /// whichever thread it runs, even if another task has called `sync` meanwhile. So does the next
    /// call on each thread on which the task has buffered a dropped record, so one loss may cost
    /// several retries.
    ///
    /// The log recognizes a task by its waker. A task needs a clone of the log for itself if it
    /// also uses calls that are not async, such as [`Log::try_append_buffered`].
    ///
    /// # Errors
    /// As for [`Log::append_buffered`].
    pub async fn append_buffered_async(
        &self,
        record: impl AsRef<[u8]>,
    ) -> Result<Buffered, AppendError> {
        let caller = self.caller().in_task().await;
        let buffered = self.shared.buffer_in_task(record.as_ref(), caller).await;
        buffered.map(Buffered).map_err(|error| self.shared.report_dropped(caller, error))
    }

    /// Makes all appended records durable; see [`Log::sync`].
    ///
    /// ```
    /// # use cairnlog_engine::errors::AppendError;
    /// # use cairnlog_engine::Log;
    /// async fn count_views(log: &Log) -> Result<(), AppendError> {
    ///     for _ in 0..1000 {
    ///         log.append_buffered_async(b"one more view").await?;
    ///     }
    ///     log.sync_async().await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// As for [`Log::sync`].
    pub async fn sync_async(&self) -> Result<Lsn, AppendError> {
        let caller = self.caller().in_task().await;
        self.shared.sync_in_task(caller).await
    }

    /// Waits until the log accepts records again; see [`Log::wait_for_room`].
    ///
    /// # Errors
    /// As for [`Log::wait_for_room`].
    pub async fn wait_for_room_async(&self) -> Result<(), AppendError> {
        self.shared.yield_periodically().await;
        self.shared.wait_for_capacity_in_task().await
    }

    /// Like [`Log::trim`], for async code. If the future is dropped after its first poll, the trim
    /// still happens.
    ///
    /// # Errors
    /// As for [`Log::trim`].
    pub async fn trim_async(&self, lsn: Lsn) -> Result<Lsn, ChangeError> {
        let shared = Arc::clone(&self.shared);
        self.shared
            .offload(move || shared.retention.trim(&shared, lsn, DropReason::Trim))
            .finish()
            .await
    }

    /// Like [`Log::close`], for async code. If the future is dropped after its first poll, the log
    /// is still closed, and its directory stays locked until then.
    ///
    /// # Errors
    /// As for [`Log::close`].
    pub async fn close_async(self) -> Result<(), AppendError> {
        // The close runs on another thread, and in no task.
        let none_dropped = self.check_none_dropped(self.caller().in_task().await);
        let shared = Arc::clone(&self.shared);
        shared.close_in_task(move || self.close()).await.and(none_dropped)
    }
}
