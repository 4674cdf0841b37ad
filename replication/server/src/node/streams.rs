//! Gives appends, reads and workers access to the table of streams, and redirects a request whose
//! stream belongs to another log.
//!
//! A cluster can have several logs, numbered in the order in which they were added. The list of
//! logs says which of them creates the streams of each prefix. An existing stream stays in its log,
//! even if a newer log has taken over its prefix.
//!
//! Invariants
//!  NODESTREAMS-2. A log creates a stream, or reports it as missing, only if no older log has it.
//!      See `Log::redirect_to_other_log`.

use std::sync::Arc;

use cairnlog_client::boxed::BoxFuture;
use cairnlog_client::wire::messages::Response;
use cairnlog_client::wire::request::{Ack, Failure, Outcome, Reason, Visibility};
use cairnlog_client::wire::streams::StreamRefusal;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::server::{
    ConsumerFilter, DueOperation, Prerequisite, ReplicaStreams,
};
use cairnlog_engine::streams::{CompactionStatus, LogList, StreamAppend, StreamError, StreamInfo};

use super::error::RequestError;
use super::other_nodes::RemoteError;
use super::{ColdReads, CommittedLogs, Log, failure};
use crate::admission::{Append, Content, Rejection};

/// An upper bound for the memory that the append of an operation needs, even of a list of logs.
const OPERATION_BYTES_MAX: usize = 16 << 10;

/// The result of [`Log::append_due`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DueAppend {
    /// The operation is appended, or is no longer needed.
    Done,
    NoCapacity,
    NotLeading,
}

/// The table of streams.
impl Log {
    /// Whether the log has ever had a stream. Its table may not be loaded yet.
    pub(crate) fn has_streams(&self) -> bool {
        ReplicaStreams::are_on(self.replica())
    }

    /// Whether the log has this stream, as far as this node knows.
    pub(crate) fn has_stream(&self, name: &str) -> bool {
        self.streams.get().is_some_and(|streams| streams.has(name))
    }

    /// See [`ReplicaStreams::is_unpartitioned`]. False if the streams are not open.
    pub(crate) fn is_unpartitioned(&self, name: &str) -> bool {
        self.streams.get().is_some_and(|streams| streams.is_unpartitioned(name))
    }

    /// See [`ReplicaStreams::has_transactional_ids`]. True if the streams are not open.
    pub(crate) fn may_have_transactional_ids(&self) -> bool {
        self.streams.get().is_none_or(|streams| streams.has_transactional_ids())
    }

    pub(crate) fn compaction_status(&self) -> CompactionStatus {
        self.streams.get().map(ReplicaStreams::compaction).unwrap_or_default()
    }

    /// The stream as the next append will find it, without its consumers. `None` unless this node
    /// leads and its table is complete, so this never waits for the disk.
    pub(crate) fn peek_at_stream(&self, name: &str) -> Option<StreamInfo> {
        let epoch = self.led()?;
        let streams = self.streams.get().filter(|streams| streams.led() == epoch)?;
        streams.info_with(name, &ConsumerFilter::None).0.ok()
    }

    /// See [`ReplicaStreams::with_changed_start_or_mode`]. `None` if the streams are not open.
    pub(crate) fn with_changed_start_or_mode<'a>(
        &self,
        infos: &[&'a StreamInfo],
    ) -> Option<Vec<&'a StreamInfo>> {
        Some(self.streams.get()?.with_changed_start_or_mode(infos))
    }

    /// Appends a trim, deletion or removal that retention, the key cleaner or an erasure has found
    /// to be due while this node led `epoch`. Does not wait for capacity or for the commit.
    pub(super) fn append_due(
        &self,
        streams: &ReplicaStreams,
        epoch: Epoch,
        due: &DueOperation,
    ) -> Result<DueAppend, StreamError> {
        // The record must not come between the check of a client's expected LSN and its append.
        let _paused = self.appends.pause();
        if self.led() != Some(epoch) {
            return Ok(DueAppend::NotLeading);
        }
        if !streams.try_submit_due(epoch, due)? {
            return Ok(DueAppend::NoCapacity);
        }
        self.handle.notify_appended();
        Ok(DueAppend::Done)
    }

    /// Waits until the table is loaded. That happens soon after the log is open, or gets its first
    /// stream.
    pub(super) async fn wait_for_stream_table(&self) -> Result<&ReplicaStreams, Failure> {
        self.wait_until(|| Ok(self.streams.get())).await
    }

    /// The epoch and the table of this leader. Waits until the table of a new leader has reached
    /// the end of the log.
    pub(super) async fn wait_for_leader_streams(
        &self,
    ) -> Result<(Epoch, &ReplicaStreams), Failure> {
        let epoch = self.led().ok_or_else(|| self.not_leading())?;
        let complete = self.wait_until(|| {
            if self.led() != Some(epoch) {
                return Err(self.not_leading());
            }
            Ok(self.streams.get().filter(|streams| streams.led() == epoch))
        });
        Ok((epoch, complete.await?))
    }

    /// Runs `work` with the table, in a thread that may wait for the disk.
    pub(crate) async fn with_streams<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&ReplicaStreams) -> Result<T, StreamError> + Send + 'static,
    ) -> Result<T, RequestError> {
        self.wait_for_stream_table().await?;
        let result = self.run_blocking(|log| work(log.streams.get().expect("the table is loaded")));
        result.await?.map_err(|error| self.request_error(error))
    }

    /// Completes appends that need data from the disk before they can be admitted. The lookups run
    /// in a blocking thread.
    pub(super) async fn prepare<'a>(
        self: &Arc<Self>,
        appends: &[StreamAppend<'a>],
    ) -> Result<Vec<StreamAppend<'a>>, Failure> {
        // The thread cannot borrow the records, so it gets copies of the appends without them.
        let mut copies: Vec<StreamAppend<'static>> = Vec::with_capacity(appends.len());
        for append in appends {
            let copy = StreamAppend::described(&append.description());
            copies.push(copy.map_err(|text| failure(Outcome::Final, Reason::Invalid, text))?);
        }
        let copies = ColdReads::search(self, move |streams| {
            streams.prepare(&mut copies)?;
            Ok(copies)
        });
        let mut prepared: Vec<StreamAppend<'a>> = Vec::with_capacity(appends.len());
        for (copy, append) in copies.await?.into_iter().zip(appends) {
            let part: StreamAppend<'a> = copy;
            prepared.push(part.with_records_of(append));
        }
        Ok(prepared)
    }

    /// Does what the table of streams needs before it can accept an append.
    pub(super) async fn fulfill(
        self: &Arc<Self>,
        prerequisite: Prerequisite,
    ) -> Result<(), Failure> {
        Ok(ColdReads::search(self, move |streams| streams.fulfill(prerequisite)).await?)
    }

    /// Separates the refusals of streams from the failures of this node.
    pub(super) fn request_error(&self, error: StreamError) -> RequestError {
        if error.is_refusal() {
            RequestError::Refused(error)
        } else {
            RequestError::Failed(self.stream_failure(&error))
        }
    }

    /// The failure for an error that is not the fault of the request.
    pub(crate) fn stream_failure(&self, error: &StreamError) -> Failure {
        self.failure_of(&Rejection::from_stream_table_error(error.clone()))
    }

    /// Prepares the log for an append that may create streams. Returns the refusal of the append if
    /// an older log has one of them.
    pub(super) async fn prepare_stream_creation(
        self: &Arc<Self>,
        content: Content<'_>,
    ) -> Result<Option<StreamError>, Failure> {
        let Content::Streams(appends) = content else { return Ok(None) };
        for append in appends {
            if !append.may_begin_streams() {
                continue;
            }
            if !self.leads() {
                return Err(self.not_leading());
            }
            self.enable_streams().await?;
            // No log is older than log 1.
            if self.number() > 1
                && let Some(name) = append.stream_name()
                && let Some(redirect) = self.redirect_to_other_log(name).await?
            {
                return Ok(Some(self.redirect_by_first_stream(content, redirect).await?));
            }
        }
        Ok(None)
    }

    /// Enables streams in the log. From then on, versions without streams can neither open it nor
    /// join its cluster.
    async fn enable_streams(self: &Arc<Self>) -> Result<(), Failure> {
        if self.has_streams() {
            return Ok(());
        }
        let switched = self.run_blocking(|log| ReplicaStreams::switch_on(log.replica())).await?;
        switched
            .map_err(|error| failure(Outcome::Retryable, Reason::Storage, error.to_string()))?;
        self.streams_enabled.notify_one();
        Ok(())
    }
}

/// The list of logs, and the streams of other logs.
impl Log {
    /// The committed list of logs in this log. `None` while the table of streams is not loaded.
    pub(crate) fn logs(&self) -> Option<Arc<LogList>> {
        self.streams.get().map(ReplicaStreams::logs)
    }

    /// On the leader: the committed list of logs.
    pub(crate) async fn newest_logs(self: &Arc<Self>) -> Result<CommittedLogs, Failure> {
        let is_newest = self.metadata_view(ReplicaStreams::has_newest_logs);
        let Some(is_newest) = is_newest.await? else { return Ok(CommittedLogs::of_single_log()) };
        // The list is read only after the wait. By then any pending list is committed, even one
        // that the previous leader wrote. That matters to callers, because a change based on an
        // older list would be refused.
        let list = self.logs().unwrap_or_default();
        Ok(CommittedLogs { list, is_newest })
    }

    /// As [`Log::newest_logs`], but a new leader first waits for its first commit. Until then it
    /// may not know that the newest list is committed.
    pub(crate) async fn committed_logs(self: &Arc<Self>) -> Result<CommittedLogs, Failure> {
        if !self.has_committed() {
            self.wait_until_all_committed().await?;
        }
        self.newest_logs().await
    }

    /// Whether this log must store `list` before it creates more streams, because its own list is
    /// stale.
    pub(crate) fn needs_logs(&self, list: &LogList) -> bool {
        let own = self.context.logs.borrow();
        !own.is_newest || own.list.version < list.version
    }

    /// Stores the list of logs in this log.
    pub(crate) async fn set_logs(self: &Arc<Self>, list: &LogList) -> Result<(), Failure> {
        // The only voter of a new lineage refuses `quorum`, but needs the list to create streams.
        // It commits a record as soon as that is durable.
        let ack = if self.handle.lacks_majority() { Ack::Local } else { Ack::Quorum };
        self.append_operation(StreamAppend::set_logs(self.number(), list), ack).await
    }

    /// Appends an operation of this node's own, which concerns the whole log.
    pub(super) async fn append_operation(
        self: &Arc<Self>,
        operation: StreamAppend<'_>,
        ack: Ack,
    ) -> Result<(), Failure> {
        let parts = [operation];
        let append = Append {
            ack,
            sequence: None,
            content: Content::Streams(&parts),
            bytes: OPERATION_BYTES_MAX,
        };
        match self.append(self.responder(), append).await.response {
            Response::Failed(failure) => Err(failure),
            Response::StreamRefused(json) => {
                let refusal = serde_json::from_str::<StreamRefusal>(&json);
                let text = refusal.map_or(json, |refusal| refusal.message);
                Err(failure(Outcome::Final, Reason::Invalid, text))
            }
            _ => Ok(()),
        }
    }

    /// The error that a client gets for a refusal. If this log lacks the stream but another log has
    /// it, the refusal is replaced by a redirect to that log.
    pub(super) async fn refusal_or_redirect(
        self: &Arc<Self>,
        refusal: StreamError,
    ) -> Result<StreamError, Failure> {
        use StreamError::{Deleted, Expired, Unknown};
        let (Unknown(name) | Deleted(name) | Expired(name)) = &refusal else { return Ok(refusal) };
        Ok(self.redirect_to_other_log(name).await?.unwrap_or(refusal))
    }

    /// Replaces the refusal of an append to several streams by a redirect for its first stream, if
    /// that stream is in another log. A client routes an append by its first stream, and gives up
    /// on a refusal of any other, although all of them may be together in that other log.
    pub(super) async fn redirect_by_first_stream(
        self: &Arc<Self>,
        content: Content<'_>,
        refusal: StreamError,
    ) -> Result<StreamError, Failure> {
        let Content::Streams(appends) = content else { return Ok(refusal) };
        let mut names = appends.iter().filter_map(StreamAppend::stream_name);
        let Some(first) = names.next() else { return Ok(refusal) };
        let ends_search = match &refusal {
            StreamError::InLog { name, .. } => name != first,
            StreamError::SeveralLogs(_) => true,
            _ => false,
        };
        if !ends_search || names.all(|name| name == first) {
            return Ok(refusal);
        }
        if let Some(redirect) = self.redirect_to_other_log(first).await? {
            return Ok(redirect);
        }
        let log = self.context.logs.borrow().list.log_of(first);
        if log > self.number() && !self.has_stream(first) {
            return Ok(StreamError::InLog { name: first.to_owned(), log });
        }
        Ok(refusal)
    }

    /// The error that directs a client to the older log that has a stream, or that would create it.
    /// `None` if this log is responsible for the name.
    #[inline(never)]
    fn redirect_to_other_log<'a>(
        self: &'a Arc<Self>,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<StreamError>, Failure>> {
        Box::pin(async move {
            if !self.has_streams() {
                if self.number() == 1 {
                    return Ok(None);
                }
                // A new log gets the list soon. Until then, an older log may have the stream.
                return Err(self.stream_failure(&StreamError::OldList));
            }
            // The complete table also has the list of logs.
            self.wait_for_leader_streams().await?;
            if self.has_stream(name) {
                return Ok(None);
            }
            let CommittedLogs { list, is_newest } = self.context.logs.borrow().clone();
            if !is_newest {
                return Err(self.stream_failure(&StreamError::OldList));
            }

            let creating_log = list.log_of(name);
            if creating_log < self.number() {
                return Ok(Some(StreamError::InLog { name: name.to_owned(), log: creating_log }));
            }
            if creating_log > self.number() {
                // No redirect is needed here. The table of streams itself redirects to the newer
                // log, unless it recognizes the append as one that it already contains.
                return Ok(None);
            }
            // The first entry is this log. The others are the logs that owned the name earlier.
            for older_log in list.logs_with(name).into_iter().skip(1) {
                if self.is_stream_in_older_log(older_log, name).await? {
                    return Ok(Some(StreamError::InLog { name: name.to_owned(), log: older_log }));
                }
            }
            Ok(None)
        })
    }

    /// Whether the older log with this number contains the stream `name`.
    async fn is_stream_in_older_log(&self, number: u32, name: &str) -> Result<bool, Failure> {
        let Some(older) = self.context.sibling(number) else {
            return Err(self.stream_failure(&StreamError::OldList));
        };
        if let Some(replica) = older.log()
            && replica.has_streams()
            && replica.proves_name_moved_to_newer_log(name).await
        {
            return Ok(false);
        }

        let error = match older.other_nodes().find_stream(&older, name).await {
            Ok(()) => return Ok(true),
            Err(RemoteError::Refused(StreamError::InLog { log, .. })) if log > number => {
                return Ok(false);
            }
            Err(RemoteError::Refused(refusal)) if !is_missing(&refusal) => return Ok(true),
            Err(error) => error,
        };
        let text =
            format!("cannot check yet whether the stream {name:?} exists in log {number}: {error}");
        Err(failure(Outcome::Retryable, Reason::Busy, text))
    }

    /// Whether this replica proves that its log lacks a stream and will never create it, because a
    /// committed list of logs gives the name to a newer log.
    async fn proves_name_moved_to_newer_log(self: &Arc<Self>, name: &str) -> bool {
        let name = name.to_owned();
        let led_before = self.led();
        let lookup = self.with_streams(move |streams| {
            streams.follow()?;
            Ok(streams.info(&name))
        });
        let Ok((Err(StreamError::InLog { log, .. }), lsn)) = lookup.await else { return false };
        log > self.number()
            && self.wait_until_visible(lsn, Visibility::Committed).await
            && self.led() == led_before
    }
}

/// Whether this error reports that a log does not have a stream.
fn is_missing(error: &StreamError) -> bool {
    use StreamError::{Deleted, Expired, InLog, Unknown};
    matches!(error, Unknown(_) | Deleted(_) | Expired(_) | InLog { .. })
}
