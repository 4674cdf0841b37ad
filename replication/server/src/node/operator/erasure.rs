//! Starts an erasure, and collects from the nodes how far they have come.
//!
//! The leader only appends the operation. Each node acts on it when it is committed, also a node
//! that returns later. Fork files and replaced files, which the log no longer uses, may hold erased
//! records too: [`Copies`] decides whether the node deletes them.
//!
//! Invariants
//!  ERASURE-1. The leader reports on every member and on every standby that it knows, and only
//!      that node's own response counts as "erased". Test: `a_node_that_is_down_erases_later` in
//!      cli/tests/erasure/mod.rs.
//!  ERASURE-2. A node deletes copies only for an erasure that it knows to be committed. Test:
//!      `copies_stay_without_an_erasure` in cli/tests/erasure/mod.rs.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_engine::internals::{AllDue, DueOperation};
use cairnlog_engine::streams::{ReplicaStreams, StreamAppend, StreamError};
use cairnlog_engine::{Epoch, Lsn, OrderedAppender};
use tokio::task::JoinSet;

use crate::backup::{BackupPlace, StoreError};
use crate::node::append::WAIT_MAX;
use crate::node::streams::DueAppend;
use crate::node::{LocalNode, Log, failure};
use crate::protocol::node_id::NodeId;
use crate::traffic::changes::PendingChanges;
use crate::wire::erasure::ErasureState::{Blocked, Waiting};
use crate::wire::erasure::{
    BackupErasure, Copies, ErasureProgress, LogErasure, NAMES_MAX, NodeErasure,
};
use crate::wire::json::JsonRequest;
use crate::wire::request::{Ack, Failure, Outcome, Reason};

/// The result of [`Log::enforce_all_limits`].
pub(super) struct EnforcedLimits {
    /// A commit LSN after all trims and deletions.
    end_lsn: Lsn,
    /// The error of a stream that was left out.
    search_error: Option<StreamError>,
}

impl Log {
    /// The progress of this node. Fails if `node_id` is that of another node.
    pub(crate) async fn erasure_for_client(
        self: &Arc<Self>,
        node_id: Option<u64>,
        end_lsn: Lsn,
        copies: Copies,
    ) -> Result<NodeErasure, Failure> {
        if let Some(node_id) = node_id {
            self.check_node_id(node_id)?;
        }
        self.own_erasure(end_lsn, copies).await
    }

    /// On the leader: the branches that keep this deleted stream, or any deleted stream.
    pub(crate) async fn branches_keeping(
        self: &Arc<Self>,
        stream: Option<String>,
    ) -> Result<Vec<String>, Failure> {
        let names = self.leader_view(move |streams| match &stream {
            Some(stream) => streams.branches_keeping(stream, NAMES_MAX),
            None => streams.branches_keeping_any(NAMES_MAX),
        });
        Ok(names.await?.unwrap_or_default())
    }

    /// Fails if records that are dated ahead may have this age.
    async fn check_age_is_known(self: &Arc<Self>, age: Duration) -> Result<(), Failure> {
        let now_ms = self.context.peers.clocks.now_ms();
        let time_ms = now_ms.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        let search = self.run_blocking(move |log| {
            let noted = log.context.peers.clocks.noted_dates();
            noted.doubt(time_ms, now_ms, |ms| log.engine().lsn_at_time(ms))
        });
        match search.await?.map_err(|error| self.stream_failure(&error.into()))? {
            Some(doubt) => {
                let text = format!("{doubt}. Erase all dead records, without an age");
                Err(failure(Outcome::Final, Reason::Invalid, text))
            }
            None => Ok(()),
        }
    }

    /// On the leader: appends the operation, and returns its `end_lsn`. That LSN is committed, so
    /// it means the same under later leaders.
    pub(crate) async fn start_erasure(
        self: &Arc<Self>,
        dead_for: Duration,
        begin_change: impl FnOnce() -> PendingChanges,
    ) -> Result<Option<Lsn>, Failure> {
        let mut end_lsn = self.wait_until_all_committed().await?;
        let mut search_error = None;
        if dead_for.is_zero() && self.has_streams() {
            let enforced = self.enforce_all_limits().await?;
            end_lsn = enforced.end_lsn;
            search_error = enforced.search_error;
        }
        if !dead_for.is_zero() {
            self.check_age_is_known(dead_for).await?;
            let search = self.run_blocking(move |log| log.engine().lsn_at_age(dead_for)).await?;
            let Some(lsn) = search.map_err(|error| self.stream_failure(&error.into()))? else {
                let text = "cannot tell what has been dead for that long: the leader was down, or \
                            its clock has jumped ahead. Try again after the same time has passed, \
                            or erase all dead records";
                return Err(failure(Outcome::Final, Reason::Invalid, text.to_owned()));
            };
            end_lsn = end_lsn.min(lsn);
            if end_lsn <= Lsn::FIRST {
                return Ok(None);
            }
        }
        let change = begin_change();
        let erasure = StreamAppend::to_log().erasing(end_lsn);
        change.finish(self.append_operation(erasure, Ack::Quorum).await)?;
        if let Some(error) = search_error {
            let text = format!(
                "the erasure has started, but misses the expired records of a stream that cannot \
                 be searched: {error}"
            );
            return Err(failure(Outcome::Final, Reason::Storage, text));
        }
        Ok(Some(end_lsn))
    }

    /// On the leader: appends all trims and deletions that are due, and waits for their commit.
    pub(super) async fn enforce_all_limits(self: &Arc<Self>) -> Result<EnforcedLimits, Failure> {
        let (epoch, _) = self.wait_for_leader_streams().await?;
        let lane = self.new_lane();
        let search = self.with_streams(|streams| Ok::<_, StreamError>(streams.all_due()));
        let AllDue { operations, search_error } = search.await?;
        let end_lsn = self.commit_due(epoch, &lane, operations).await?;
        Ok(EnforcedLimits { end_lsn, search_error })
    }

    /// Appends the operations that are not obsolete, and returns a commit LSN after them. Fails if
    /// the log has discarded records since `lane` was made.
    pub(super) async fn commit_due(
        self: &Arc<Self>,
        epoch: Epoch,
        lane: &OrderedAppender,
        operations: Vec<DueOperation>,
    ) -> Result<Lsn, Failure> {
        let mut pending = VecDeque::from(operations);
        let mut deadline = Instant::now() + WAIT_MAX;
        loop {
            let count_before = pending.len();
            let log = Arc::clone(self);
            let left = self.with_streams(move |streams| log.submit_some(streams, epoch, pending));
            pending = left.await?;
            let end_lsn = self.wait_until_all_committed().await?;
            if self.led() != Some(epoch) {
                // Another leader may have discarded the operations.
                return Err(self.not_leading());
            }
            // A failed write discards them too.
            lane.check_refusals().map_err(|error| self.stream_failure(&error.into()))?;
            if pending.is_empty() {
                return Ok(end_lsn);
            }
            if pending.len() < count_before {
                deadline = Instant::now() + WAIT_MAX;
            } else if self.replica().is_quorum_room_used_up() {
                self.wait_for_quorum_capacity(deadline).await?;
            } else {
                // This fails if a full disk has no space left for the operations.
                let waited = self.storage.wait_for_room().await;
                waited.map_err(|error| self.stream_failure(&error.into()))?;
            }
        }
    }

    /// Appends operations until the log has no capacity, and returns the rest.
    fn submit_some(
        &self,
        streams: &ReplicaStreams,
        epoch: Epoch,
        mut pending: VecDeque<DueOperation>,
    ) -> Result<VecDeque<DueOperation>, StreamError> {
        while let Some(due) = pending.front() {
            if self.append_due(streams, epoch, due)? != DueAppend::Done {
                break;
            }
            pending.pop_front();
        }
        Ok(pending)
    }

    /// On the leader: the progress of all nodes and of the backup.
    pub(crate) async fn log_erasure(
        self: &Arc<Self>,
        node: &Arc<LocalNode>,
        end_lsn: Lsn,
        copies: Copies,
    ) -> Result<LogErasure, Failure> {
        // A deposed leader may not know all members.
        self.confirm_leadership().await?;
        let awaits_segment =
            self.knows_erasure(end_lsn) && self.replica().newest_segment_lsn() < end_lsn;
        // On a full disk, each attempt would only use up the space for deletions.
        if awaits_segment && self.replica().can_end_segment() {
            // The operation could not end the segment, because no next one was prepared. If this
            // attempt fails too, the nodes report that they wait for the segment.
            let again = StreamAppend::to_log().erasing(end_lsn);
            let _ = self.append_operation(again, Ack::Local).await;
        }

        let asked = self.nodes_with_records();
        let removed = self.context.config.replicas().filter(|node| !asked.contains(node));
        let removed_nodes = removed.map(NodeId::get).collect();
        let mut responses = JoinSet::new();
        for node_id in asked {
            let log = Arc::clone(self);
            let node = Arc::clone(node);
            responses.spawn(async move {
                let erasure = log.erasure_of(&node, node_id, end_lsn, copies).await;
                erasure.unwrap_or_else(|why| NodeErasure {
                    node_id: node_id.get(),
                    progress: ErasureProgress::because(Waiting, why),
                    backups: Vec::new(),
                    reports_backups: false,
                })
            });
        }
        let mut nodes = responses.join_all().await;
        nodes.sort_unstable_by_key(|node| node.node_id);
        let backup = if self.knows_erasure(end_lsn) {
            self.backup_erasure(end_lsn)
        } else {
            // A request alone must not destroy restore points (ERASURE-2).
            self.context.config.backup.as_ref().map(|url| BackupErasure {
                url: url.to_string(),
                progress: ErasureProgress::because(Waiting, "the erasure is not committed yet"),
                restorable_from_lsn: None,
            })
        };
        Ok(LogErasure { nodes, backup, removed_nodes })
    }

    /// The progress of any node, or why it is unknown.
    async fn erasure_of(
        self: &Arc<Self>,
        own: &Arc<LocalNode>,
        node: NodeId,
        end_lsn: Lsn,
        copies: Copies,
    ) -> Result<NodeErasure, String> {
        if node == self.context.config.node {
            return self.own_erasure(end_lsn, copies).await.map_err(|failure| failure.text);
        }
        let request = JsonRequest::NodeErasure { node_id: Some(node.get()), end_lsn, copies };
        self.ask_node(own, node, request).await
    }

    /// The response of this node.
    async fn own_erasure(
        self: &Arc<Self>,
        end_lsn: Lsn,
        copies: Copies,
    ) -> Result<NodeErasure, Failure> {
        let node_id = self.context.config.node.get();
        let progress = self.own_progress(end_lsn, copies).await?;
        match self.run_blocking(Log::remembered_backups).await? {
            Ok(backups) => Ok(NodeErasure { node_id, progress, backups, reports_backups: true }),
            Err(error) => {
                let reason = format!(
                    "its backups are unknown: {error}. Delete that file, and erase in each backup \
                     explicitly"
                );
                let progress = ErasureProgress::because(Blocked, reason);
                Ok(NodeErasure { node_id, progress, backups: Vec::new(), reports_backups: false })
            }
        }
    }

    /// The backups that may have this log. Those of log 1 count too, because all logs share a URL.
    fn remembered_backups(&self) -> Result<Vec<String>, StoreError> {
        let mut urls = BackupPlace::all_urls_in(&self.context.config.directory)?;
        if let Some(first) = self.context.sibling(1) {
            urls.extend(BackupPlace::all_urls_in(&first.context.config.directory)?);
        }
        Ok(urls.into_iter().collect())
    }

    /// The progress of this node. Each call looks for copies again.
    async fn own_progress(
        self: &Arc<Self>,
        end_lsn: Lsn,
        copies: Copies,
    ) -> Result<ErasureProgress, Failure> {
        if !self.knows_erasure(end_lsn) {
            return Ok(ErasureProgress {
                done: self.committed_lsn().min(end_lsn).get(),
                total: end_lsn.get(),
                ..ErasureProgress::because(Waiting, "it has not received the erasure yet")
            });
        }
        let erasure = self.with_streams(move |streams| -> Result<_, StreamError> {
            if copies == Copies::Delete {
                streams.delete_copies(end_lsn)?;
            }
            streams.erasure(end_lsn)
        });
        Ok(erasure.await?.into())
    }

    /// Whether this node has a committed erasure that covers `end_lsn`.
    fn knows_erasure(&self, end_lsn: Lsn) -> bool {
        let erase_lsn = self.streams.get().map(|streams| streams.compaction().erase_lsn);
        end_lsn > Lsn::NONE && erase_lsn >= Some(end_lsn)
    }
}
