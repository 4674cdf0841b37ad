//! [`Erasure`]: starts an erasure, and collects from the nodes how far they have come. An erasure
//! removes dead (deleted, trimmed or expired) records from all files, without the undo window.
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

use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::{BackupPlace, StoreError};
use cairnlog_client::wire::erasure::ErasureState::{Blocked, Waiting};
use cairnlog_client::wire::erasure::{
    BackupErasure, Copies, ErasureProgress, LogErasure, NodeErasure,
};
use cairnlog_client::wire::json::JsonRequest;
use cairnlog_client::wire::request::{Ack, Failure, Outcome, Reason};
use cairnlog_engine::Lsn;
use cairnlog_engine::cold::{ColdAccess, with_cold_access};
use cairnlog_engine::streams::{StreamAppend, StreamError};
use cairnlog_protocol::node_id::NodeId;
use tokio::task::JoinSet;

use super::asking::Survey;
use super::due::DueAppender;
use crate::node::{LocalNode, Log, NodeContext, failure};
use crate::traffic::changes::PendingChanges;

/// An operator's request to erase what was dead at `end_lsn`. Each task that asks a node has a
/// clone.
#[derive(Clone)]
pub(crate) struct Erasure {
    log: Arc<Log>,
    end_lsn: Lsn,
    copies: Copies,
}

impl Erasure {
    /// `end_lsn` is the result of [`Erasure::start`].
    pub(crate) fn new(log: &Arc<Log>, end_lsn: Lsn, copies: Copies) -> Erasure {
        Erasure { log: Arc::clone(log), end_lsn, copies }
    }

    /// On the leader: appends the operation that erases what has been dead for `dead_for`, and
    /// returns its `end_lsn`. That LSN is committed, so it means the same under later leaders.
    /// `None` if no record is that old. `begin_change` lets the caller log the change.
    pub(crate) async fn start(
        log: &Arc<Log>,
        dead_for: Duration,
        begin_change: impl FnOnce() -> PendingChanges,
    ) -> Result<Option<Lsn>, Failure> {
        let mut end_lsn = log.wait_until_all_committed().await?;
        let mut search_error = None;
        if dead_for.is_zero() && log.has_streams() {
            let enforced = DueAppender::enforce_all_limits(log).await?;
            end_lsn = enforced.end_lsn;
            search_error = enforced.search_error;
        }
        if !dead_for.is_zero() {
            check_age_is_known(log, dead_for).await?;
            let search = log
                .run_blocking(move |log| {
                    with_cold_access(ColdAccess::Wait, || log.engine().lsn_at_age(dead_for))
                })
                .await?;
            let Some(lsn) = search.map_err(|error| log.stream_failure(&error.into()))? else {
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
        change.finish(log.append_operation(erasure, Ack::Quorum).await)?;
        if let Some(error) = search_error {
            let text = format!(
                "the erasure has started, but misses the expired records of a stream that cannot \
                 be searched: {error}"
            );
            return Err(failure(Outcome::Final, Reason::Storage, text));
        }
        Ok(Some(end_lsn))
    }

    /// On the leader: the progress of all nodes and of the backup.
    pub(crate) async fn progress_of_all(self, own: &Arc<LocalNode>) -> Result<LogErasure, Failure> {
        let log = &self.log;
        let end_lsn = self.end_lsn;
        // A deposed leader may not know all members.
        log.confirm_leadership().await?;
        let awaits_segment =
            self.is_committed_here() && log.replica().newest_segment_lsn() < end_lsn;
        // On a full disk, each attempt would only use up the space for deletions.
        if awaits_segment && log.replica().can_end_segment() {
            // The operation could not end the segment, because no next one was prepared. If this
            // attempt fails too, the nodes report that they wait for the segment.
            let again = StreamAppend::to_log().erasing(end_lsn);
            let _ = log.append_operation(again, Ack::Local).await;
        }

        let survey = Survey::new(log, own);
        let asked = survey.nodes_with_records();
        let removed = log.context.config.replicas().filter(|node| !asked.contains(node));
        let removed_nodes = removed.map(NodeId::get).collect();
        let mut responses = JoinSet::new();
        for node_id in asked {
            let erasure = self.clone();
            let survey = survey.clone();
            responses.spawn(async move {
                let response = erasure.progress_of(&survey, node_id).await;
                response.unwrap_or_else(|why| NodeErasure {
                    node_id: node_id.get(),
                    progress: ErasureProgress::because(Waiting, why),
                    backups: Vec::new(),
                    reports_backups: false,
                })
            });
        }
        let mut nodes = responses.join_all().await;
        nodes.sort_unstable_by_key(|node| node.node_id);
        let backup = if self.is_committed_here() {
            log.backup.erase(end_lsn)
        } else {
            // A request alone must not destroy restore points (ERASURE-2).
            log.context.config.backup.as_ref().map(|url| BackupErasure {
                url: url.to_string(),
                progress: ErasureProgress::because(Waiting, "the erasure is not committed yet"),
                restorable_from_lsn: None,
            })
        };
        Ok(LogErasure { nodes, backup, removed_nodes })
    }

    /// The progress of any node, or why it is unknown.
    async fn progress_of(&self, survey: &Survey, node: NodeId) -> Result<NodeErasure, String> {
        if node == self.log.context.config.node {
            return self.own_response().await.map_err(|failure| failure.text);
        }
        let Erasure { end_lsn, copies, .. } = *self;
        let request = JsonRequest::NodeErasure { node_id: Some(node.get()), end_lsn, copies };
        survey.ask(node, request).await
    }

    /// The progress of this node. Fails if `node_id` is that of another node.
    pub(crate) async fn respond_as(self, node_id: Option<u64>) -> Result<NodeErasure, Failure> {
        if let Some(node_id) = node_id {
            self.log.context.check_node_id(node_id)?;
        }
        self.own_response().await
    }

    async fn own_response(&self) -> Result<NodeErasure, Failure> {
        let node_id = self.log.context.config.node.get();
        let progress = self.own_progress().await?;
        match self.log.run_blocking(|log| remembered_backups(&log.context)).await? {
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

    /// The progress of this node. Each call looks for copies again.
    async fn own_progress(&self) -> Result<ErasureProgress, Failure> {
        let log = &self.log;
        let Erasure { end_lsn, copies, .. } = *self;
        if !self.is_committed_here() {
            return Ok(ErasureProgress {
                done: log.committed_lsn().min(end_lsn).get(),
                total: end_lsn.get(),
                ..ErasureProgress::because(Waiting, "it has not received the erasure yet")
            });
        }
        let erasure = log.with_streams(move |streams| -> Result<_, StreamError> {
            if copies == Copies::Delete {
                streams.delete_copies(end_lsn)?;
            }
            streams.erasure(end_lsn)
        });
        Ok(erasure.await?.into())
    }

    /// Whether this node has a committed erasure that covers `end_lsn`.
    fn is_committed_here(&self) -> bool {
        let erase_lsn = self.log.streams.get().map(|streams| streams.compaction().erase_lsn);
        self.end_lsn > Lsn::NONE && erase_lsn >= Some(self.end_lsn)
    }
}

/// Fails if a clock that was ahead has dated records in the future, so that the dates cannot tell
/// which records are older than `age`.
async fn check_age_is_known(log: &Arc<Log>, age: Duration) -> Result<(), Failure> {
    let now_ms = log.context.peers.clocks.now_ms();
    let time_ms = now_ms.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
    let search = log.run_blocking(move |log| {
        let noted = log.context.peers.clocks.noted_dates();
        let lsn_at_time = |ms| with_cold_access(ColdAccess::Wait, || log.engine().lsn_at_time(ms));
        noted.doubt(time_ms, now_ms, lsn_at_time)
    });
    match search.await?.map_err(|error| log.stream_failure(&error.into()))? {
        Some(doubt) => {
            let text = format!("{doubt}. Erase all dead records, without an age");
            Err(failure(Outcome::Final, Reason::Invalid, text))
        }
        None => Ok(()),
    }
}

/// The backups that may have this log. Those of log 1 count too, because all logs share a URL.
fn remembered_backups(context: &NodeContext) -> Result<Vec<String>, StoreError> {
    let mut urls = BackupPlace::all_urls_in(&context.config.directory)?;
    if let Some(first) = context.sibling(1) {
        urls.extend(BackupPlace::all_urls_in(&first.context.config.directory)?);
    }
    Ok(urls.into_iter().collect())
}
