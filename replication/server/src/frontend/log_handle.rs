//! [`LogHandle`]: the state that all operations of a front end share for one log: the local node,
//! the concurrency limits, and the latest commit LSN received from the leader.
//!
//! Invariants
//!  HANDLE-1. A node that stops finishes the operations that hold a request permit, and starts no
//!      new operations. Test: `a_stopping_node_finishes_appends` in tests/node_streams.rs.
//!  HANDLE-2. A read uses a commit LSN only if the request for it was sent after the read began.
//!      Test: `every_node_has_what_was_acknowledged` in tests/node_streams.rs.
//!
//! Bounds: one request for the commit LSN at a time, which serves all reads that wait for it.
//! At most [`READS_MAX`] concurrent reads of the log, each with one batch in memory.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::handle::Client;
use cairnlog_client::wire::json::JsonRequest;
use cairnlog_client::wire::request::Visibility;
use cairnlog_client::wire::streams::Committed;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::StreamInfo;
use cairnlog_engine::streams::server::StreamUse;
use cairnlog_protocol::history::History;
use cairnlog_protocol::node_id::NodeId;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::known_ends::KnownEnds;
use super::log_limits::{AppendState, WaitingWorkers};
use super::route::{Need, Route, route};
use crate::node::read::watch::{PrefixWatch, StreamWatch, StreamWatches};
use crate::node::{LocalNode, Log};

/// The maximum number of concurrent reads of one log.
const READS_MAX: usize = 16;
/// The maximum number of concurrent scans of one log on other nodes.
const REMOTE_SCANS_MAX: usize = 4;
/// The pause before a follower subscribes to the commits of its leader again.
const RESUBSCRIBE_DELAY: Duration = Duration::from_millis(200);

/// A front end's access to one log, shared by all of its operations.
#[derive(Debug)]
pub(super) struct LogHandle {
    /// Weak, so that the server can close the log.
    node: Weak<LocalNode>,
    /// A clone of the node's client. It lets a request run without holding an `Arc<LocalNode>`,
    /// which would keep the log open.
    pub(super) client: Client,
    pub(super) appends: AppendState,
    /// One permit for each read of the log.
    pub(super) read_permits: Arc<Semaphore>,
    /// One permit for each scan of a prefix on another node, which must not delay local reads.
    pub(super) remote_scan_permits: Semaphore,
    /// The only permit for a scan of all streams, which competes with appends for their table.
    pub(super) scan_permit: Arc<Semaphore>,
    pub(super) workers: WaitingWorkers,
    pub(super) known_ends: Mutex<KnownEnds>,
    pub(super) leader_history: Mutex<Option<LeaderHistory>>,
    pending_reads: Mutex<PendingReads>,
    /// Locked while a request for the commit LSN is in flight.
    last_response: tokio::sync::Mutex<Option<CommitResponse>>,
    watches: Arc<StreamWatches>,
    /// Caches the digest of the lineage, which cannot change while the log is open.
    lineage_digest: OnceLock<u32>,
    /// Runs [`subscribe_to_commits`] until the handle is dropped.
    _commit_task: JoinSet<()>,
}

/// The reads on a follower that need the commit LSN of the leader.
#[derive(Debug, Default)]
struct PendingReads {
    /// The uses of streams that the next request reports to the leader.
    uses: Vec<(String, StreamUse)>,
    /// Reads are numbered from 1 in the order of their arrival. This is the highest number so far.
    newest_read: u64,
}

/// The response of the leader to a request for its commit LSN.
#[derive(Debug)]
struct CommitResponse {
    /// The number of the newest read that had begun when the request was sent.
    newest_read: u64,
    result: Result<Committed, ClientError>,
}

/// The history that a leader has reported last.
#[derive(Clone, Debug)]
pub(super) struct LeaderHistory {
    pub(super) history: Arc<History>,
    /// [`Client::lineage_changes`] at that time.
    pub(super) lineage_changes: u64,
}

/// How far a follower has caught up with its leader.
pub(super) struct CatchUp {
    /// What the leader had committed after the read began.
    pub(super) committed: Committed,
    /// Whether the local replica follows the leader that has responded.
    pub(super) is_follower: bool,
    /// Whether the local replica has caught up with `committed`.
    pub(super) is_complete: bool,
}

impl LogHandle {
    /// Creates the handle, and starts its tasks in the current runtime.
    pub(super) fn start(node: &Arc<LocalNode>) -> Arc<LogHandle> {
        let watches = StreamWatches::spawn(node);
        let mut commit_task = JoinSet::new();
        if !node.context.config.is_witness() {
            commit_task.spawn(subscribe_to_commits(Arc::downgrade(node), watches.has_readers()));
        }
        Arc::new(LogHandle {
            node: Arc::downgrade(node),
            client: node.client().clone(),
            appends: AppendState::new(),
            read_permits: Arc::new(Semaphore::new(READS_MAX)),
            remote_scan_permits: Semaphore::new(REMOTE_SCANS_MAX),
            scan_permit: Arc::new(Semaphore::new(1)),
            workers: WaitingWorkers::new(),
            known_ends: Mutex::default(),
            leader_history: Mutex::default(),
            pending_reads: Mutex::default(),
            last_response: tokio::sync::Mutex::default(),
            watches,
            lineage_digest: OnceLock::new(),
            _commit_task: commit_task,
        })
    }

    pub(super) fn belongs_to(&self, node: &Arc<LocalNode>) -> bool {
        self.node.as_ptr() == Arc::as_ptr(node)
    }

    /// The node, for a new operation.
    ///
    /// # Errors
    /// The node is shutting down.
    pub(super) fn node(&self) -> Result<Arc<LocalNode>, ClientError> {
        upgrade_if_running(&self.node).ok_or_else(shutting_down)
    }

    /// The node, for the rest of an operation that has begun.
    pub(super) fn node_even_if_stopping(&self) -> Result<Arc<LocalNode>, ClientError> {
        self.node.upgrade().ok_or_else(shutting_down)
    }

    /// Waits until the log may have one more read.
    pub(super) async fn read_permit(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed.
        Arc::clone(&self.read_permits).acquire_owned().await.ok()
    }

    pub(super) fn watch(&self, info: &StreamInfo) -> StreamWatch {
        self.watches.watch(info)
    }

    pub(super) fn watch_prefix(&self, prefix: &str) -> PrefixWatch {
        self.watches.watch_prefix(prefix)
    }

    /// A digest of the log's lineage. Returns 0 if no digest is cached and the log is unavailable:
    /// this node has no replica, or has shut down.
    pub(super) fn lineage_digest(&self) -> u32 {
        if let Some(digest) = self.lineage_digest.get() {
            return *digest;
        }
        let Some(node) = self.node.upgrade() else { return 0 };
        let Some(log) = node.log() else { return 0 };
        *self.lineage_digest.get_or_init(|| log.history_cache.lineage())
    }

    /// Requests the commit LSN from the leader, and waits for the local replica to reach that LSN,
    /// until [`Log::wait_until_visible`] times out. The request also reports `stream_use`, because
    /// the leader decides which streams expire.
    pub(super) async fn catch_up(
        &self,
        node: &Arc<LocalNode>,
        replica: &Log,
        stream_use: Option<(&str, StreamUse)>,
    ) -> Result<CatchUp, ClientError> {
        let committed = self.request_commit_lsn(node, stream_use).await?;
        report_leader_commit(replica, committed);
        let is_complete = replica.wait_until_visible(committed.lsn, Visibility::Committed).await;
        // A node that a rollback or a forced promotion has left behind follows no such leader. Its
        // replica may be longer than the leader's log, with other records.
        let leader = NodeId::new(committed.node).map(|node| (Epoch::new(committed.epoch), node));
        let is_follower = leader.is_some() && replica.known_leader() == leader;
        Ok(CatchUp { committed, is_follower, is_complete: is_complete && is_follower })
    }

    /// Returns a commit LSN that the leader reported after this call began. Concurrent calls share
    /// one request.
    pub(super) async fn request_commit_lsn(
        &self,
        node: &Arc<LocalNode>,
        stream_use: Option<(&str, StreamUse)>,
    ) -> Result<Committed, ClientError> {
        let this_read = {
            let mut pending = self.pending_reads.lock();
            if let Some((stream, kind)) = stream_use {
                pending.uses.push((stream.to_owned(), kind));
            }
            pending.newest_read += 1;
            pending.newest_read
        };

        let mut last_response = self.last_response.lock().await;
        // While this read waited for the lock, another read may have sent a request. Its response
        // is valid here if the request was sent after this read began (HANDLE-2).
        if let Some(response) = &*last_response
            && response.newest_read >= this_read
        {
            return response.result.clone();
        }

        let (newest_read, uses) = {
            let pending = self.pending_reads.lock();
            (pending.newest_read, pending.uses.clone())
        };
        let use_count = uses.len();
        let result = node.client().request_about_streams(&JsonRequest::CommitLsn { uses }).await;
        // Remove the uses only after the response, so that the next request reports them if this
        // read is cancelled. They are removed after an error too: the client has already retried,
        // and the reads that they belong to receive that error.
        self.pending_reads.lock().uses.drain(..use_count);
        *last_response = Some(CommitResponse { newest_read, result: result.clone() });
        result
    }
}

/// Counts an operation as in flight, so that a shutdown waits for it.
pub(super) fn request_permit(node: &LocalNode) -> Result<SemaphorePermit<'_>, ClientError> {
    // A shutdown acquires all permits, and then waits for those in use. The same error is returned
    // if requests in flight hold every permit; it is retryable in both cases.
    node.context.request_permits.try_acquire().map_err(|_| shutting_down())
}

pub(super) fn shutting_down() -> ClientError {
    ClientError::retryable("this node is shutting down")
}

/// The node, unless it was dropped or is shutting down.
fn upgrade_if_running(node: &Weak<LocalNode>) -> Option<Arc<LocalNode>> {
    node.upgrade().filter(|node| !node.context.is_shutting_down())
}

fn report_leader_commit(replica: &Log, committed: Committed) {
    // The node id comes from the wire as a plain integer. Ignore a report with an invalid id.
    if let Some(leader) = NodeId::new(committed.node) {
        replica.following.report_leader_commit(leader, Epoch::new(committed.epoch), committed.lsn);
    }
}

/// Lets a follower learn of each commit at once, as long as readers wait for records. Otherwise
/// the follower might only learn of a commit from the leader's next heartbeat.
async fn subscribe_to_commits(node: Weak<LocalNode>, mut has_readers: watch::Receiver<bool>) {
    while has_readers.wait_for(|has_readers| *has_readers).await.is_ok() {
        // The subscription is long-lived, so it must not keep a strong reference to the node.
        let leader = {
            let Some(node) = upgrade_if_running(&node) else { return };
            // Only a follower with a replica subscribes. The route is remote unless this node
            // leads.
            match route(&node, Need::Leadership) {
                Route::Remote(client) if node.log().is_some() => Some(client.clone()),
                _ => None,
            }
        };
        if let Some(leader) = leader {
            let subscription = leader.watch_commits(|committed| {
                if let Some(node) = node.upgrade()
                    && let Some(replica) = node.log()
                {
                    report_leader_commit(replica, committed);
                }
            });
            tokio::select! {
                // The subscription ends when another node leads.
                _ = subscription => {}
                _ = has_readers.wait_for(|has_readers| !*has_readers) => {}
            }
        }
        sleep(RESUBSCRIBE_DELAY).await;
    }
}
