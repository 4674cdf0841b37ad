//! Describes streams, from committed records only.
//!
//! The table of streams of a leader includes records that are not committed yet, so a leader waits
//! for their commit before it responds. A follower may lack a stream or a record that the leader
//! has, so only the leader returns refusals. Other nodes redirect the client to the leader.
//!
//! If followers with full disks cannot store the newest records (`is_ahead_of_capacity`), the
//! leader does not wait, but leaves these records out. No client has an acknowledgement at `quorum`
//! for them. A leader in degraded mode, which acknowledges without a quorum, leaves out records
//! too: see `degraded`.
//!
//! Invariants
//!  VIEW-1. A response is based on committed records only. See `Log::leader_view`.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::boxed::BoxFuture;
use cairnlog_client::wire::request::{Ack, Failure, Outcome, Reason};
use cairnlog_client::wire::streams::Committed;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::{ConsumerFilter, ReplicaStreams, StreamUse};
use cairnlog_engine::streams::{StreamError, StreamInfo};
use tokio::time::timeout;

use super::degraded::hide_uncommitted;
use crate::admission::AckTarget;
use crate::node::error::RequestError;
use crate::node::{Log, failure};

/// A new leader commits a record of its own within this time.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The records that a description includes. They differ only in degraded mode.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    Committed,
    Acknowledged,
}

impl Log {
    /// On the leader: describes a stream, and records this use of it, which postpones the expiry of
    /// an idle stream. For [`StreamUse::Append`], the description includes the records that were
    /// acknowledged in degraded mode.
    pub(crate) fn describe_stream<'a>(
        self: &'a Arc<Self>,
        stream: &'a str,
        kind: StreamUse,
        consumers: ConsumerFilter,
    ) -> BoxFuture<'a, Result<StreamInfo, RequestError>> {
        let extent =
            if kind == StreamUse::Append { Extent::Acknowledged } else { Extent::Committed };
        self.describe_up_to(extent, stream, kind, consumers)
    }

    /// On the leader: describes a stream with all acknowledged records, even uncommitted ones. That
    /// is the state on which a conditional append or a deletion acts.
    pub(crate) fn describe_acknowledged<'a>(
        self: &'a Arc<Self>,
        stream: &'a str,
    ) -> BoxFuture<'a, Result<StreamInfo, RequestError>> {
        self.describe_up_to(Extent::Acknowledged, stream, StreamUse::Look, ConsumerFilter::All)
    }

    #[inline(never)]
    fn describe_up_to<'a>(
        self: &'a Arc<Self>,
        extent: Extent,
        stream: &'a str,
        kind: StreamUse,
        consumers: ConsumerFilter,
    ) -> BoxFuture<'a, Result<StreamInfo, RequestError>> {
        Box::pin(async move {
            if self.has_streams() {
                self.record_stream_uses(&[(stream.to_owned(), kind)]).await?;
            }
            let name = stream.to_owned();
            let is_ahead = self.handle.is_ahead_of_capacity();
            let described = self.leader_view(move |streams| {
                let (info, lsn) = if is_ahead {
                    streams.committed_info(&name, &consumers)
                } else {
                    streams.info_with(&name, &consumers)
                };
                (info.map(|info| (info, lsn)), lsn)
            });
            let error = match described.await? {
                Some(Ok((info, lsn)))
                    if extent == Extent::Committed && self.must_hide_uncommitted(lsn) =>
                {
                    return self.with_streams(move |streams| hide_uncommitted(streams, info)).await;
                }
                Some(Ok((info, _))) => return Ok(info),
                Some(Err(error)) => error,
                None => StreamError::Unknown(stream.to_owned()),
            };
            Err(self.request_error(self.refusal_or_redirect(error).await?))
        })
    }

    /// On the leader: records uses of streams. Returns whether doing so appended records to the
    /// log.
    async fn record_stream_uses(&self, uses: &[(String, StreamUse)]) -> Result<bool, Failure> {
        let (epoch, streams) = self.wait_for_leader_streams().await?;
        let mut has_appended = false;
        for (stream, kind) in uses {
            let noted = streams.note_use(epoch, stream, *kind);
            has_appended |= noted.map_err(|error| self.stream_failure(&error))?;
        }
        if has_appended {
            self.handle.notify_appended();
        }
        Ok(has_appended)
    }

    /// [`Log::confirmed_commit`] for a follower, whose readers then wait for the records before it.
    pub(crate) async fn commit_for_follower(
        self: &Arc<Self>,
        uses: &[(String, StreamUse)],
    ) -> Result<Committed, Failure> {
        self.report_readers_at_follower();
        self.confirmed_commit(uses).await
    }

    /// On the leader: records the uses of streams that a follower reports, and returns a commit LSN
    /// after all records that any node has acknowledged at `quorum` so far.
    pub(crate) async fn confirmed_commit(
        self: &Arc<Self>,
        uses: &[(String, StreamUse)],
    ) -> Result<Committed, Failure> {
        let epoch = self.led().ok_or_else(|| self.not_leading())?;
        if self.has_streams() && self.record_stream_uses(uses).await? {
            // The appended records may mark a stream as expired, and the commit LSN must include
            // them.
            self.wait_for_committed_changes().await?;
        }

        self.wait_for_first_commit().await?;
        let lsn = self.committed_lsn();
        self.confirm_leadership().await?;
        Ok(Committed { node: self.context.config.node.get(), epoch: epoch.get(), lsn })
    }

    /// Until a new leader has committed a record of its own, its commit LSN may not include all
    /// records of the previous leader.
    async fn wait_for_first_commit(&self) -> Result<(), Failure> {
        let mut progress = self.ack_progress();
        let first_commit =
            progress.wait_for(|progress| progress.led.is_none() || progress.has_committed);
        if timeout(FIRST_COMMIT_TIMEOUT, first_commit).await.is_ok() {
            return Ok(());
        }
        if let Some(reason) = self.handle.quorum_refusal() {
            return Err(failure(Outcome::Retryable, Reason::Storage, reason));
        }
        let text = "cannot serve the read yet: the new leader is still waiting for a quorum to \
                    confirm its log. Try again";
        Err(failure(Outcome::Retryable, Reason::Busy, text))
    }

    /// On the leader: a linearizable read of the table of streams. `view` returns a result, and the
    /// LSN after the last record on which that result depends. This function waits until those
    /// records are committed, or in degraded mode durable. `None` if the log has no streams.
    pub(crate) async fn leader_view<T: Send + 'static>(
        self: &Arc<Self>,
        view: impl FnOnce(&ReplicaStreams) -> (T, Lsn) + Send + 'static,
    ) -> Result<Option<T>, Failure> {
        if !self.has_streams() {
            self.confirm_unless_degraded().await?;
            return Ok(None);
        }
        if self.handle.quorum_refusal().is_some() {
            // The wait for the commit would end with a timeout, which does not name the cause.
            self.wait_for_first_commit().await?;
        }
        let (epoch, _) = self.wait_for_leader_streams().await?;
        let viewed = self.with_streams(move |streams| {
            // Update the table. This also undoes the changes of records whose write has failed.
            streams.follow()?;
            Ok(view(streams))
        });
        let (result, lsn) = viewed.await?;

        let target = AckTarget::records_before(lsn, Ack::Quorum, epoch);
        if let Err(failure) = self.wait_for_level(&target).await {
            // A read stores nothing, so it is always safe to retry.
            return Err(Failure { outcome: Outcome::Retryable, ..failure });
        }
        self.confirm_unless_degraded().await?;
        Ok(Some(result))
    }

    /// A leader in degraded mode has no quorum that could confirm its leadership.
    async fn confirm_unless_degraded(&self) -> Result<(), Failure> {
        if self.ack_progress().borrow().degraded {
            return Ok(());
        }
        self.confirm_leadership().await
    }

    /// On the leader: waits until all changes of streams so far are committed.
    async fn wait_for_committed_changes(self: &Arc<Self>) -> Result<(), Failure> {
        let committed = self.leader_view(|streams| {
            // Only the LSN that comes with the result is needed here.
            let (_, changed_lsn) = streams.expires();
            ((), changed_lsn)
        });
        committed.await.map(drop)
    }

    /// On the leader: waits until all records so far are committed, and returns the commit LSN. No
    /// append that was acknowledged before the call has a record at or after that LSN.
    pub(crate) async fn wait_until_all_committed(self: &Arc<Self>) -> Result<Lsn, Failure> {
        self.leader_view(|streams| ((), streams.table_lsn())).await?;
        Ok(self.committed_lsn())
    }

    /// On the leader: the LSN up to which a read that begins now must include the records.
    pub(crate) async fn read_lsn(self: &Arc<Self>) -> Result<Lsn, Failure> {
        if self.handle.is_ahead_of_capacity() {
            return Ok(self.confirmed_commit(&[]).await?.lsn);
        }
        self.wait_until_all_committed().await
    }

    /// Like [`Log::leader_view`], for a `view` that depends only on the metadata of the table: the
    /// list of logs, and whether expiry is paused.
    pub(crate) async fn metadata_view<T: Send + 'static>(
        self: &Arc<Self>,
        view: impl FnOnce(&ReplicaStreams) -> T + Send + 'static,
    ) -> Result<Option<T>, Failure> {
        let is_ahead = self.handle.is_ahead_of_capacity();
        let viewed = self.leader_view(move |streams| {
            let result = view(streams);
            (result, if is_ahead { streams.metadata_end_lsn() } else { streams.table_lsn() })
        });
        viewed.await
    }

    /// Like [`Log::committed_view`], for a `view` that itself returns only committed records. So it
    /// also works on a leader that cannot commit, where it waits only for deletions and trims.
    pub(super) async fn records_view<T: Send + 'static>(
        self: &Arc<Self>,
        view: impl FnOnce(&ReplicaStreams) -> Result<T, StreamError> + Send + 'static,
    ) -> Result<Option<T>, RequestError> {
        if !self.handle.is_ahead_of_capacity() && !self.lacks_quorum() {
            return self.committed_view(view).await;
        }
        let viewed = self.leader_view(|streams| (view(streams), streams.removals_end_lsn()));
        viewed.await?.transpose().map_err(|error| self.request_error(error))
    }

    /// Like [`Log::committed_view`], but also works on a leader that cannot commit. There `view`
    /// gets the commit LSN, and must leave out the changes from that LSN on, except deletions and
    /// trims. Elsewhere it gets `Lsn::MAX`.
    pub(crate) async fn view_before<T: Send + 'static>(
        self: &Arc<Self>,
        view: impl FnOnce(&ReplicaStreams, Lsn) -> Result<T, StreamError> + Send + 'static,
    ) -> Result<Option<T>, RequestError> {
        if !self.handle.is_ahead_of_capacity() && !self.lacks_quorum() {
            return self.committed_view(|streams| view(streams, Lsn::MAX)).await;
        }
        let viewed = self.leader_view(|streams| {
            let table_lsn = streams.table_lsn();
            let result = view(streams, streams.committed_lsn());
            // If appends have resumed meanwhile, the result may include them.
            let has_resumed = streams.table_lsn() != table_lsn;
            (result, if has_resumed { streams.table_lsn() } else { streams.removals_end_lsn() })
        });
        viewed.await?.transpose().map_err(|error| self.request_error(error))
    }

    /// On any node: reads the table with `view`, if the table contains no uncommitted changes.
    /// `None` if the replica has no streams, if this node has begun or stopped leading meanwhile,
    /// or if it leads and cannot commit.
    pub(crate) async fn committed_view<T: Send + 'static>(
        self: &Arc<Self>,
        view: impl FnOnce(&ReplicaStreams) -> Result<T, StreamError> + Send + 'static,
    ) -> Result<Option<T>, RequestError> {
        if self.handle.is_ahead_of_capacity() {
            return Ok(None);
        }
        let result = if self.leads() {
            let viewed = self.leader_view(|streams| {
                let result = view(streams);
                let lsn = streams.table_lsn();
                ((result, lsn), lsn)
            });
            match viewed.await {
                // This node lost the leadership while it waited.
                Err(_) if !self.leads() => None,
                Ok(Some((_, lsn))) if self.must_hide_uncommitted(lsn) => None,
                viewed => viewed?.map(|(result, _)| result),
            }
        } else if self.has_streams() {
            let viewed = self.with_streams(|streams| {
                streams.follow()?;
                let result = view(streams);
                let is_committed = streams.table_lsn() <= streams.committed_lsn();
                Ok(is_committed.then_some(result))
            });
            viewed.await?
        } else {
            None
        };
        result.transpose().map_err(|error| self.request_error(error))
    }

    /// The error for a read that a stream refuses on this node. The leader returns the refusal when
    /// its cause is committed. Other nodes direct the reader to the leader.
    pub(crate) async fn committed_refusal(self: &Arc<Self>, refusal: StreamError) -> RequestError {
        if let Some(redirect) = self.redirect_at_standby(&refusal) {
            return RequestError::Refused(redirect);
        }
        if let Err(failure) = self.wait_for_committed_changes().await {
            return RequestError::Failed(failure);
        }
        match self.refusal_or_redirect(refusal).await {
            Ok(refusal) => RequestError::Refused(refusal),
            Err(failure) => RequestError::Failed(failure),
        }
    }
}
