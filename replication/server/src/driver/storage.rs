//! The log of a node, as the event loop and its threads share it: the engine's replica, a copy of
//! the superblock's content, and the refusals and discarded records that have not been reported
//! yet.
//!
//! `operations` changes the log, and `reading` reads it for peers.
//!
//! A flow is one transfer of the log from one node to another. A promise is this node's vote: it
//! follows one leader in an epoch, and none in a lower epoch.

mod operations;
pub(crate) mod reading;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use cairnlog_backup::{SentCheckpoints, ServedLog};
use cairnlog_datadir::cluster_state;
use cairnlog_datadir::storage_error::StorageError;
use cairnlog_engine::answers::{CheckpointReader, Epoch, Truncated};
use cairnlog_engine::errors::AppendError;
use cairnlog_engine::replica::{Identity, LogPosition, Missing, Promise, Replica, TransferWriter};
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_protocol::action::Outcome;
use cairnlog_protocol::divergence::{EPOCHS_MAX, Summary};
use cairnlog_protocol::drain::Intake;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::partial_checkpoint::StoredCheckpoint;
use cairnlog_protocol::rollback_detection::ClusterState;
use cairnlog_protocol::snapshot_install::Offer;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::reading::Reader;
use super::weak_acks::WeakAcks;

pub(crate) use self::reading::Slice;

/// Maximum number of [`Discarded`] values that wait for [`Storage::take_discarded`]. Older ones are
/// dropped.
const DISCARDED_MAX: usize = 16;

/// Records that the log discarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Discarded {
    /// The discarded records.
    pub(crate) lsns: LsnRange,
    /// The fork file that contains them. `None` if no records were discarded.
    pub(crate) fork: Option<String>,
    /// How many of them the fork lacks, because they were damaged.
    pub(crate) unsaved_records: u64,
    /// If a checkpoint replaced the log: the LSN of the installed checkpoint.
    pub(crate) state_lsn: Option<Lsn>,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Done {
    /// This promise is durable. It is not the requested one if the log already had a later one.
    Promised(Promise),
    /// Result of the truncation or installation with this number. The log refuses it, for example,
    /// if no batch ends at the requested position.
    Truncated { number: u64, outcome: Outcome },
    /// Result of writing the chunk with this number.
    ChunkWritten { number: u64, outcome: Outcome },
    /// The chunks of an unfinished checkpoint are removed.
    CheckpointDiscarded,
    /// Result of the operation with this number that asks for the horizon: the LSN before which
    /// compaction may have removed records. `None` if the log refused the received checkpoint.
    Horizon { number: u64, lsn: Option<Lsn> },
    /// The log is durable up to this position.
    Durable(LogPosition),
    /// The data does not continue the log, or the log refused it.
    Refused,
    /// The epoch started, and its first batch is durable up to this position.
    Began(Promise, LogPosition),
    /// The epoch did not start: the log has a later promise, or refused the batch.
    NotBegun,
    /// The cluster state is stored.
    StateSaved,
    /// The data-loss flag is cleared, because the lost records were fetched again.
    Refilled,
}

impl Done {
    /// Whether the log refused the operation. Then the disk thread pauses for
    /// [`RETRY_PAUSE`](super::disk_thread::RETRY_PAUSE).
    pub(crate) fn is_refusal(&self) -> bool {
        match self {
            Done::Refused | Done::Horizon { lsn: None, .. } => true,
            Done::Truncated { outcome, .. } | Done::ChunkWritten { outcome, .. } => {
                *outcome == Outcome::Refused
            }
            _ => false,
        }
    }
}

/// A checkpoint that this replica receives in chunks.
#[derive(Debug)]
pub(super) struct ReceivedCheckpoint {
    writer: TransferWriter,
    /// The offset of the next chunk.
    offset: u64,
}

/// The log of a node.
#[derive(Debug)]
pub(crate) struct Storage {
    replica: Replica,
    identity: Identity,
    /// The checkpoint that is being received.
    received_checkpoint: Mutex<Option<ReceivedCheckpoint>>,
    /// The checkpoints that backups are copying.
    sent_checkpoints: SentCheckpoints,
    /// Copy of the superblock's content, so that readers don't wait for the disk.
    metadata: Mutex<Metadata>,
    /// The open segment of each peer's flow, so that sequential reads need not find their position
    /// again.
    readers: Mutex<BTreeMap<NodeId, Reader>>,
    /// Discarded records that were not reported yet, newest first.
    discarded: Mutex<VecDeque<Discarded>>,
    /// Why the log refused records, until [`Storage::take_refused`] fetches it.
    refused: Mutex<Option<String>>,
    /// The promise under which the last flow to this node started. While that promise holds, this
    /// log has not diverged from that of the sender.
    flow_promise: Mutex<Option<Promise>>,
    /// The last epoch in which this process has led, or has followed the leader.
    witnessed_epoch: Mutex<Epoch>,
    /// The promise under which the log last refused a sender that would have truncated committed
    /// records. See `note_first_conflict`.
    conflict_promise: Mutex<Option<Promise>>,
    /// Counts the callers that are blocked in [`Storage::wait_for_room`]: each holds a clone, so a
    /// reference count above 1 means that some caller is waiting.
    waiting: Arc<()>,
    /// The oldest segment that the backup lacks; [`u64::MAX`] without a backup.
    backup_segment: AtomicU64,
    /// See [`Storage::awaits_majority`].
    awaits_majority: AtomicBool,
    /// The peers whose flows a quorum waits for.
    awaited_peers: Mutex<Vec<NodeId>>,
    /// Up to which record this node may have acknowledged appends without a quorum.
    pub(crate) weak_acks: WeakAcks,
    /// Which appends a leader admits. Each append holds a borrow of the value while it is admitted,
    /// and a change waits for those borrows. So after a change, every append that the previous
    /// value allowed is already in the log.
    pub(crate) intake: watch::Sender<Intake>,
}

/// What the superblock contains.
#[derive(Debug)]
struct Metadata {
    promised: Promise,
    missing: Option<Missing>,
    /// `None` if the superblock's area for user data contains no valid cluster state.
    cluster_state: Option<ClusterState>,
}

impl Storage {
    /// Wraps an open replica. Reads the checkpoint that it was receiving, if there is one.
    pub(crate) fn new(replica: Replica) -> Storage {
        let identity = replica.identity();
        let cluster_state = cluster_state::decode(&replica.log().cell());
        let promised = replica.promised();
        let missing = replica.missing();
        let metadata = Mutex::new(Metadata { promised, missing, cluster_state });
        let received_checkpoint = replica
            .resume_transfer()
            .map(|writer| ReceivedCheckpoint { offset: writer.received_bytes(), writer });
        Storage {
            replica,
            identity,
            received_checkpoint: Mutex::new(received_checkpoint),
            sent_checkpoints: SentCheckpoints::default(),
            metadata,
            readers: Mutex::default(),
            discarded: Mutex::default(),
            refused: Mutex::default(),
            flow_promise: Mutex::new(None),
            witnessed_epoch: Mutex::new(Epoch::NONE),
            conflict_promise: Mutex::new(None),
            waiting: Arc::default(),
            backup_segment: AtomicU64::new(u64::MAX),
            awaits_majority: AtomicBool::new(false),
            awaited_peers: Mutex::default(),
            weak_acks: WeakAcks::default(),
            intake: watch::Sender::new(Intake::Open),
        }
    }

    /// The oldest segment that the backup lacks; [`u64::MAX`] without a backup.
    pub(crate) fn backup_segment(&self) -> u64 {
        self.backup_segment.load(Ordering::Relaxed)
    }

    /// Sets the segment that the backup needs next. Retention keeps that segment and all later
    /// ones.
    pub(crate) fn set_backup_segment(&self, segment: u64) {
        self.backup_segment.store(segment, Ordering::Relaxed);
    }

    /// Whether this node has begun a new lineage, whose other replicas have yet to become members.
    pub(crate) fn awaits_majority(&self) -> bool {
        self.awaits_majority.load(Ordering::Relaxed)
    }

    pub(crate) fn set_awaits_majority(&self, awaits_majority: bool) {
        self.awaits_majority.store(awaits_majority, Ordering::Relaxed);
    }

    /// The part of a checkpoint that this replica has received, if there is one.
    pub(super) fn stored_checkpoint(&self) -> Option<StoredCheckpoint> {
        self.received_checkpoint.lock().as_ref().map(|received| StoredCheckpoint {
            epoch: received.writer.epoch(),
            state_lsn: received.writer.lsn(),
            received_bytes: received.offset,
        })
    }

    /// Whether a quorum waits for the flow to this peer, which must then not be throttled.
    pub(super) fn is_awaited(&self, peer: NodeId) -> bool {
        self.awaited_peers.lock().contains(&peer)
    }

    pub(super) fn set_awaited_peers(&self, peers: Vec<NodeId>) {
        *self.awaited_peers.lock() = peers;
    }

    /// Waits until the log accepts records again, like [`Log::wait_for_room`].
    ///
    /// # Errors
    /// The errors of [`Log::wait_for_room`]. If the log was full, [`Storage::take_refused`] returns
    /// the error too.
    ///
    /// [`Log::wait_for_room`]: cairnlog_engine::Log::wait_for_room
    pub(crate) async fn wait_for_room(&self) -> Result<(), AppendError> {
        // Held during the wait, so that `are_appends_blocked` sees this caller.
        let _waiting = Arc::clone(&self.waiting);
        let waited = self.replica.log().wait_for_room_async().await;
        waited.inspect_err(|error| self.record_refusal(error))
    }

    /// Whether a caller waits in [`Storage::wait_for_room`].
    pub(crate) fn are_appends_blocked(&self) -> bool {
        Arc::strong_count(&self.waiting) > 1
    }

    /// Keeps the error for [`Storage::take_refused`] if the log was full or could not create a
    /// segment. Other errors are ignored.
    pub(crate) fn record_refusal(&self, error: &AppendError) {
        if matches!(error, AppendError::Full(_) | AppendError::NoSegment(_)) {
            *self.refused.lock() = Some(error.to_string());
        }
    }

    /// Why the log refused records since the last call, if it did.
    pub(crate) fn take_refused(&self) -> Option<String> {
        self.refused.lock().take()
    }

    fn record_discarded(&self, truncated: Truncated, state_lsn: Option<Lsn>) {
        let mut discarded = self.discarded.lock();
        // Drop the oldest entry if the queue is full.
        discarded.truncate(DISCARDED_MAX - 1);
        discarded.push_front(Discarded {
            lsns: truncated.given_up,
            fork: truncated.fork,
            unsaved_records: truncated.unsaved.iter().map(|lsns| lsns.end.since(lsns.start)).sum(),
            state_lsn,
        });
    }

    /// The records discarded since the last call, oldest first.
    pub(crate) fn take_discarded(&self) -> Vec<Discarded> {
        let discarded = std::mem::take(&mut *self.discarded.lock());
        discarded.into_iter().rev().collect()
    }

    /// The engine's replica.
    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// The identity of the directory when the log was opened. Does not wait for the disk.
    pub(crate) fn identity(&self) -> Identity {
        self.identity
    }

    /// The log as a backup copies it.
    pub(crate) fn served(&self) -> ServedLog<'_> {
        ServedLog {
            replica: &self.replica,
            identity: self.identity,
            sent_checkpoints: &self.sent_checkpoints,
        }
    }

    /// Summarizes this replica for its peers. Does not wait for the disk.
    pub(crate) fn summary(&self) -> Summary {
        let identity = self.identity;
        // Read the end before the epochs. Otherwise the end could lie in an epoch that the list
        // lacks.
        let end = self.replica.durable_place();
        let metadata = self.metadata.lock();
        let promised = metadata.promised;
        let missing = metadata.missing;
        let members = metadata.cluster_state.as_ref().map(|state| state.members.clone());
        drop(metadata);

        Summary {
            log_id: identity.log_id,
            lineage_id: identity.lineage_id,
            incarnation: identity.incarnation,
            start_counter: identity.start_counter,
            nonce: identity.nonce,
            promised,
            epochs: self.replica.epochs(EPOCHS_MAX),
            end,
            first_lsn: self.replica.log().first_lsn(),
            commit_lsn: self.replica.commit_lsn(),
            missing,
            members: members.unwrap_or_default(),
            // The node fills in the histories when it sends the summary.
            histories: BTreeMap::new(),
        }
    }

    /// Like [`Storage::summary`], with all epochs of the log and not only the newest
    /// [`EPOCHS_MAX`].
    pub(crate) fn summary_with_all_epochs(&self) -> Summary {
        let summary = self.summary();
        Summary { epochs: self.replica.epochs(usize::MAX), ..summary }
    }

    /// The stored cluster state; the default before the cluster exists. `None` if the superblock
    /// contains other data in its place.
    pub(crate) fn cluster_state(&self) -> Option<ClusterState> {
        self.metadata.lock().cluster_state.clone()
    }

    /// Stores the cluster state in the superblock.
    ///
    /// # Errors
    /// The disk failed; see [`StorageError`].
    pub(crate) fn save_cluster_state(&self, state: &ClusterState) -> Result<Done, StorageError> {
        self.replica.log().set_cell(&cluster_state::encode(state))?;
        self.metadata.lock().cluster_state = Some(state.clone());
        Ok(Done::StateSaved)
    }

    /// The snapshot for a peer that needs trimmed records: the newest checkpoint, and the start
    /// that goes with it. `None` if either is missing, or if the checkpoint is older than the start
    /// or than the one that compaction has used.
    ///
    /// # Errors
    /// The checkpoints cannot be read.
    pub(crate) fn beginning(&self) -> Result<Option<(Offer, CheckpointReader)>, StorageError> {
        let Some(reader) = self.replica.log().newest_checkpoint()? else { return Ok(None) };
        let state_lsn = reader.lsn();
        let state_bytes = reader.content_bytes();
        let Some(beginning) = self.replica.snapshot_start(state_lsn) else { return Ok(None) };
        if state_lsn < beginning.at.lsn.max(self.replica.horizon_lsn()) {
            return Ok(None);
        }
        Ok(Some((Offer { beginning, state_lsn, state_bytes }, reader)))
    }

    /// Checks that the log still works.
    ///
    /// # Errors
    /// The log has failed; see [`StorageError`].
    pub(crate) fn check(&self) -> Result<(), StorageError> {
        Ok(self.replica.check()?)
    }

    /// Makes all appended records durable, and closes the log.
    ///
    /// # Errors
    /// The disk failed. The last records may be lost.
    pub(crate) fn close(self) -> Result<(), AppendError> {
        self.close_readers();
        self.replica.close()
    }
}

#[cfg(test)]
pub(super) mod tests;
