//! What the operations of a front end share for one log: its node, their limits, and the commit LSN
//! of the leader.
//!
//! Invariants
//!  HANDLE-1. A node that stops finishes the operations that hold a request permit, and begins no
//!      others. Test: `a_stopping_node_finishes_appends` in tests/node_streams.rs.
//!  HANDLE-2. A read uses a commit LSN only if the request for it was sent after the read began.
//!      Test: `every_node_has_what_was_acknowledged` in tests/node_streams.rs.
//!
//! Bounds: one request for the commit LSN at a time, which serves all reads that wait for it.
//! [`READS_MAX`] reads of the log, each with one batch in memory.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use cairnlog_engine::Epoch;
use cairnlog_engine::streams::{StreamInfo, StreamUse};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::append::AppendState;
use super::claims::WaitingWorkers;
use super::route::{Need, Route, route};
use crate::client::error::ClientError;
use crate::client::handle::Client;
use crate::node::read::watch::{StreamWatch, StreamWatches};
use crate::node::{LocalNode, Log};
use crate::protocol::node_id::NodeId;
use crate::wire::request::Visibility;
use crate::wire::streams::{Committed, StreamRequest};

/// The most reads of one log at a time.
const READS_MAX: usize = 16;
/// The pause before a follower subscribes to the commits of its leader again.
const SUBSCRIBE_PAUSE: Duration = Duration::from_millis(200);

/// One log, as the operations of a front end reach it.
#[derive(Debug)]
pub(super) struct LogHandle {
    /// Weak, so that the server can close the log.
    node: Weak<LocalNode>,
    /// The client of the node, for requests that must not keep the node from closing its log.
    pub(super) client: Client,
    pub(super) appends: AppendState,
    /// One permit for each read of the log.
    pub(super) read_permits: Arc<Semaphore>,
    pub(super) workers: WaitingWorkers,
    pending_reads: Mutex<PendingReads>,
    /// Locked while a request for the commit LSN is in flight.
    last_response: tokio::sync::Mutex<Option<CommitResponse>>,
    watches: Arc<StreamWatches>,
    /// A log keeps its lineage while it is open.
    lineage: OnceLock<u32>,
    /// Runs [`follow_commits`] until the handle is dropped.
    _commit_task: JoinSet<()>,
}

/// The reads on a follower that need the commit LSN of the leader.
#[derive(Debug, Default)]
struct PendingReads {
    /// The uses of streams that the next request reports to the leader.
    uses: Vec<(String, StreamUse)>,
    /// The number of the newest read. The first one has number 1.
    newest_read: u64,
}

/// The response of the leader to a request for its commit LSN.
#[derive(Debug)]
struct CommitResponse {
    /// The number of the newest read that had begun when the request was sent.
    newest_read: u64,
    result: Result<Committed, ClientError>,
}

/// How far a follower has caught up with its leader.
pub(super) struct CatchUp {
    /// What the leader had committed after the read began.
    pub(super) committed: Committed,
    /// Whether the copy of this node has all of these records.
    pub(super) is_complete: bool,
}

impl LogHandle {
    /// Creates the handle, and starts its tasks in the current runtime.
    pub(super) fn start(node: &Arc<LocalNode>) -> Arc<LogHandle> {
        let watches = StreamWatches::spawn(node);
        let mut commit_task = JoinSet::new();
        if !node.site.config.is_witness() {
            commit_task.spawn(follow_commits(Arc::downgrade(node), watches.has_readers()));
        }
        Arc::new(LogHandle {
            node: Arc::downgrade(node),
            client: node.client().clone(),
            appends: AppendState::new(),
            read_permits: Arc::new(Semaphore::new(READS_MAX)),
            workers: WaitingWorkers::new(),
            pending_reads: Mutex::default(),
            last_response: tokio::sync::Mutex::default(),
            watches,
            lineage: OnceLock::new(),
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
        running(&self.node).ok_or_else(shutting_down)
    }

    /// The node, for the rest of an operation that has begun.
    pub(super) fn node_even_if_stopping(&self) -> Result<Arc<LocalNode>, ClientError> {
        self.node.upgrade().ok_or_else(shutting_down)
    }

    pub(super) fn watch(&self, info: &StreamInfo) -> StreamWatch {
        self.watches.watch(info)
    }

    /// A digest of the lineage of the log. 0 if this node has no copy.
    pub(super) fn lineage(&self) -> u32 {
        if let Some(lineage) = self.lineage.get() {
            return *lineage;
        }
        let Some(node) = self.node.upgrade() else { return 0 };
        let Some(log) = node.log() else { return 0 };
        *self.lineage.get_or_init(|| log.lineage())
    }

    /// Requests the commit LSN from the leader, and gives the copy of this follower 1 s to reach
    /// it. The leader also learns of `stream_use`, because it decides which streams expire.
    pub(super) async fn catch_up(
        &self,
        node: &Arc<LocalNode>,
        copy: &Log,
        stream_use: Option<(&str, StreamUse)>,
    ) -> Result<CatchUp, ClientError> {
        let committed = self.request_commit_lsn(node, stream_use).await?;
        note_committed(copy, committed);
        let is_complete = copy.wait_until_visible(committed.lsn, Visibility::Committed).await;
        Ok(CatchUp { committed, is_complete })
    }

    async fn request_commit_lsn(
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
        let result = node.client().request_about_streams(&StreamRequest::CommitLsn { uses }).await;
        // Removed only now: if this read is cancelled, the next request reports the uses.
        self.pending_reads.lock().uses.drain(..use_count);
        *last_response = Some(CommitResponse { newest_read, result: result.clone() });
        result
    }
}

/// Counts an operation as in flight, so that a shutdown waits for it.
pub(super) fn request_permit(node: &LocalNode) -> Result<SemaphorePermit<'_>, ClientError> {
    node.site.request_permits.try_acquire().map_err(|_| shutting_down())
}

pub(super) fn shutting_down() -> ClientError {
    ClientError::retryable("this node is shutting down")
}

fn running(node: &Weak<LocalNode>) -> Option<Arc<LocalNode>> {
    node.upgrade().filter(|node| !node.site.is_ending())
}

fn note_committed(copy: &Log, committed: Committed) {
    if let Some(leader) = NodeId::new(committed.node) {
        copy.note_committed(leader, Epoch::new(committed.epoch), committed.lsn);
    }
}

/// Lets a follower learn of each commit at once, as long as readers wait for records. The
/// heartbeats of the leader would report a commit up to 40 ms later.
async fn follow_commits(node: Weak<LocalNode>, mut has_readers: watch::Receiver<bool>) {
    while has_readers.wait_for(|has_readers| *has_readers).await.is_ok() {
        // The subscription lasts long, so it must not hold the node.
        let leader = {
            let Some(node) = running(&node) else { return };
            match route(&node, Need::Leadership) {
                Route::Remote(client) if node.log().is_some() => Some(client.clone()),
                _ => None,
            }
        };
        if let Some(leader) = leader {
            let subscription = leader.watch_commits(|committed| {
                if let Some(node) = node.upgrade()
                    && let Some(copy) = node.log()
                {
                    note_committed(copy, committed);
                }
            });
            tokio::select! {
                // The subscription ends when another node leads.
                _ = subscription => {}
                _ = has_readers.wait_for(|has_readers| !*has_readers) => {}
            }
        }
        sleep(SUBSCRIBE_PAUSE).await;
    }
}
