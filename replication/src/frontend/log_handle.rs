//! [`LogHandle`]: the state that all operations of a front end share for one log: the local node,
//! the concurrency limits, and the latest commit LSN received from the leader.
//!
//! Terms
//! - *Front end*: code in the process of a node that serves streams to clients, such as the HTTP
//!   server.
//! - *Copy*: the replica of a log that is stored on this node.
//! - *Lineage*: one history of a log. A restore, a rollback or a forced promotion starts a new
//!   lineage, which may have other records at the same LSNs.
//! - *Use of a stream*: a read or other access, which postpones the expiry of an idle stream.
//! - *Witness*: a node that votes in elections, but stores no log.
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

/// The maximum number of concurrent reads of one log.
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
    /// Caches the digest of the lineage, which cannot change while the log is open.
    lineage: OnceLock<u32>,
    /// Runs [`follow_commits`] until the handle is dropped.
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
        upgrade_if_running(&self.node).ok_or_else(shutting_down)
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

    /// Requests the commit LSN from the leader, and waits up to 1 s for the local copy to reach
    /// that LSN. The leader also learns of `stream_use`, because it decides which streams expire.
    pub(super) async fn catch_up(
        &self,
        node: &Arc<LocalNode>,
        copy: &Log,
        stream_use: Option<(&str, StreamUse)>,
    ) -> Result<CatchUp, ClientError> {
        let committed = self.request_commit_lsn(node, stream_use).await?;
        report_leader_commit(copy, committed);
        let is_complete = copy.wait_until_visible(committed.lsn, Visibility::Committed).await;
        Ok(CatchUp { committed, is_complete })
    }

    /// Returns a commit LSN that the leader reported after this call began. Concurrent calls share
    /// one request.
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
        let result = node.client().request_about_streams(&StreamRequest::CommitLsn { uses }).await;
        // Remove the uses only after the response, so that the next request reports them if this
        // read is cancelled.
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

/// The node, unless it was dropped or is shutting down.
fn upgrade_if_running(node: &Weak<LocalNode>) -> Option<Arc<LocalNode>> {
    node.upgrade().filter(|node| !node.site.is_shutting_down())
}

fn report_leader_commit(copy: &Log, committed: Committed) {
    if let Some(leader) = NodeId::new(committed.node) {
        copy.report_leader_commit(leader, Epoch::new(committed.epoch), committed.lsn);
    }
}

/// Lets a follower learn of each commit at once, as long as readers wait for records. The
/// heartbeats of the leader would report a commit up to 40 ms later.
async fn follow_commits(node: Weak<LocalNode>, mut has_readers: watch::Receiver<bool>) {
    while has_readers.wait_for(|has_readers| *has_readers).await.is_ok() {
        // The subscription is long-lived, so it must not keep a strong reference to the node.
        let leader = {
            let Some(node) = upgrade_if_running(&node) else { return };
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
                    report_leader_commit(copy, committed);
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
