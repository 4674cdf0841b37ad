//! Runs the operations of the node on its log.
//!
//! An operation returns when it is durable. Only the chunks of a checkpoint become durable
//! together, with the last one. The disk thread runs the operations one after the other, but
//! `catch_up` stores the cluster state.
//!
//! - G1. Operations run in the order in which the node requested them, so everything appended
//!   before a promise is durable with it. Test: `no_promise_is_broken` in `tests/cluster.rs`.
//!
//! # Reading
//!
//! Reads the log for the streams to other nodes.
//!
//! Invariant G2: A stream reads the current log, even if the log was truncated since its last read.
//! Test: `a_stream_notices_a_truncation`.

use std::collections::{BTreeMap, VecDeque};
use std::io::{Chain, Cursor, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub(crate) use cairnlog_engine::Raw as Piece;
use cairnlog_engine::{
    AppendError, BufferRead, ChangeError, CheckpointReader, Identity, LogPosition, LogStart, Lsn,
    LsnRange, Missing, Promise, PromiseError, RawError, RawReader, ReadError, Replica,
    TransferWriter, Truncated,
};
use parking_lot::{Mutex, MutexGuard};

use crate::protocol::{
    ClusterState, EPOCHS_MAX, NodeId, Offer, Operation, STATE_BYTES_MAX, SnapshotChunk, Summary,
};

/// Maximum number of [`GivenUp`] values that wait for [`Storage::take_given_up`]. Older ones are
/// dropped.
const GIVEN_UP_MAX: usize = 16;

/// Records that the log discarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GivenUp {
    /// The discarded records.
    pub(crate) lsns: LsnRange,
    /// The fork file that contains them. `None` if there were none.
    pub(crate) fork: Option<String>,
    /// If a checkpoint replaced the log: the LSN of the installed checkpoint.
    pub(crate) state_lsn: Option<Lsn>,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Done {
    /// This promise is durable. It is not the requested one if the log already had a later one.
    Promised(Promise),
    /// Result of the truncation or installation with this number: whether the log now has the
    /// requested end. False if the log refused the change, for example because no batch ends there.
    Cut(u64, bool),
    /// Whether the chunk with this number was written.
    StateTaken(u64, bool),
    /// The log is durable up to this position.
    Durable(LogPosition),
    /// The data does not continue the log, or the log refused it.
    Refused,
    /// The epoch started, and its first batch is durable up to this position.
    Began(Promise, LogPosition),
    /// The epoch did not start: the log has a later promise, or refused the batch.
    NotBegun,
    /// The cluster state is stored.
    Noted,
    /// The log has all its records again.
    Refilled,
}

impl Done {
    /// Whether the log refused the operation. Then the disk pauses for
    /// [`RETRY_PAUSE`](super::event_loop::RETRY_PAUSE).
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self, Done::Refused | Done::Cut(_, false) | Done::StateTaken(_, false))
    }
}

/// An error of the log. After a failed append or change, the outcome of the operation is unknown,
/// and the log must be reopened.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// An append failed.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// A change of the superblock failed.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// A read failed.
    #[error(transparent)]
    Read(#[from] ReadError),
}

impl StorageError {
    /// Whether the disk was full, and nothing was changed.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, StorageError::Change(ChangeError::Full(_)))
    }
}

/// The LSN of a checkpoint, the number of the next byte, and the rest.
type SentCheckpoint = (Lsn, u64, Chain<Cursor<Vec<u8>>, CheckpointReader>);

/// The log of a node.
#[derive(Debug)]
pub(crate) struct Storage {
    replica: Replica,
    identity: Identity,
    /// The checkpoint that is being received, and the bytes received so far.
    received_checkpoint: Mutex<Option<(TransferWriter, u64)>>,
    /// What backups copy in parts, the newest ones first.
    pub(crate) sent_checkpoints: Mutex<VecDeque<SentCheckpoint>>,
    /// Copy of the superblock's content, so that readers don't wait for the disk.
    metadata: Mutex<Metadata>,
    /// The open segment of each peer's stream, so that sequential reads need no lookup.
    readers: Mutex<BTreeMap<NodeId, Reader>>,
    /// Discarded records that were not reported yet, newest first.
    given_up: Mutex<VecDeque<GivenUp>>,
    /// Why the log refused records, until [`Storage::take_refused`] fetches it.
    refused: Mutex<Option<String>>,
    /// Each caller in [`Storage::wait_for_room`] has a clone.
    waiting: Arc<()>,
    /// The oldest segment that the backup lacks; [`u64::MAX`] without a backup.
    backup_segment: AtomicU64,
    /// Whether the process has other logs.
    is_shared: AtomicBool,
}

#[derive(Debug)]
struct Metadata {
    promised: Promise,
    missing: Option<Missing>,
    cluster_state: Option<ClusterState>,
}

impl Storage {
    /// Wraps an open replica.
    pub(crate) fn new(replica: Replica) -> Storage {
        let identity = replica.identity();
        let cluster_state = super::cluster_state::decode(&replica.log().cell());
        let promised = replica.promised();
        let missing = replica.missing();
        let metadata = Mutex::new(Metadata { promised, missing, cluster_state });
        Storage {
            replica,
            identity,
            received_checkpoint: Mutex::default(),
            sent_checkpoints: Mutex::default(),
            metadata,
            readers: Mutex::default(),
            given_up: Mutex::default(),
            refused: Mutex::default(),
            waiting: Arc::default(),
            backup_segment: AtomicU64::new(u64::MAX),
            is_shared: AtomicBool::new(false),
        }
    }

    /// The oldest segment that the backup lacks; [`u64::MAX`] without a backup.
    pub(crate) fn backup_segment(&self) -> u64 {
        self.backup_segment.load(Ordering::Relaxed)
    }

    /// Notes which segment the backup needs next. Retention waits for it.
    pub(crate) fn set_backup_segment(&self, segment: u64) {
        self.backup_segment.store(segment, Ordering::Relaxed);
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.is_shared.load(Ordering::Relaxed)
    }

    /// The process has other logs, which need their part of the disk and the network.
    pub(crate) fn share(&self) {
        self.is_shared.store(true, Ordering::Relaxed);
    }

    /// Waits until the log accepts records again, like [`Log::wait_for_room`].
    ///
    /// # Errors
    /// Those of [`Log::wait_for_room`]. If the log was full, [`Storage::take_refused`] returns the
    /// error too.
    ///
    /// [`Log::wait_for_room`]: cairnlog_engine::Log::wait_for_room
    pub(crate) async fn wait_for_room(&self) -> Result<(), AppendError> {
        let _waiting = Arc::clone(&self.waiting);
        let waited = self.replica.log().wait_for_room_async().await;
        waited.inspect_err(|error| self.note_refused(error))
    }

    /// Whether a caller waits in [`Storage::wait_for_room`].
    pub(crate) fn is_waited_for(&self) -> bool {
        Arc::strong_count(&self.waiting) > 1
    }

    /// Keeps the error for [`Storage::take_refused`] if the log was full or could not create a
    /// segment. Other errors are ignored.
    pub(crate) fn note_refused(&self, error: &AppendError) {
        if matches!(error, AppendError::Full(_) | AppendError::NoSegment(_)) {
            *self.refused.lock() = Some(error.to_string());
        }
    }

    /// Returns the error if the log must be reopened. Otherwise keeps it for
    /// [`Storage::take_refused`], because an operator must act. Ignores it if the log only lacks
    /// the requested position.
    fn note_change_error(&self, error: ChangeError) -> Result<(), StorageError> {
        match error {
            ChangeError::Poisoned(_) | ChangeError::Closed => return Err(error.into()),
            // The node compares both logs again.
            ChangeError::NoSuchPlace { .. } | ChangeError::OutOfRange { .. } => {}
            _ => *self.refused.lock() = Some(error.to_string()),
        }
        Ok(())
    }

    /// Why the log refused records since the last call, if it did.
    pub(crate) fn take_refused(&self) -> Option<String> {
        self.refused.lock().take()
    }

    fn note_given_up(&self, truncated: Truncated, state_lsn: Option<Lsn>) {
        let mut all = self.given_up.lock();
        all.truncate(GIVEN_UP_MAX - 1);
        all.push_front(GivenUp { lsns: truncated.given_up, fork: truncated.fork, state_lsn });
    }

    /// The records discarded since the last call, oldest first.
    pub(crate) fn take_given_up(&self) -> Vec<GivenUp> {
        let all = std::mem::take(&mut *self.given_up.lock());
        all.into_iter().rev().collect()
    }

    /// The engine's replica.
    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// The identity of the directory when the log was opened. Does not wait for the disk.
    pub(crate) fn identity(&self) -> Identity {
        self.identity
    }

    /// Summarizes this replica for its peers. Does not wait for the disk.
    pub(crate) fn summary(&self) -> Summary {
        let identity = self.identity;
        // Read the end before the epochs. Otherwise the end could lie in an epoch that the list
        // lacks.
        let end = self.replica.durable_place();
        let (promised, missing, members) = {
            let metadata = self.metadata.lock();
            let members = metadata.cluster_state.as_ref().map(|state| state.members.clone());
            (metadata.promised, metadata.missing, members)
        };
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
            shown: BTreeMap::new(),
        }
    }

    /// Like [`Storage::summary`], with all epochs of the log and not only the newest
    /// [`EPOCHS_MAX`].
    pub(crate) fn whole_summary(&self) -> Summary {
        let summary = self.summary();
        Summary { epochs: self.replica.epochs(usize::MAX), ..summary }
    }

    /// The stored cluster state; the default before the cluster exists. `None` if the superblock's
    /// cell contains something else.
    pub(crate) fn notes(&self) -> Option<ClusterState> {
        self.metadata.lock().cluster_state.clone()
    }

    /// Stores the cluster state in the superblock.
    ///
    /// # Errors
    /// The disk failed; see [`StorageError`].
    pub(crate) fn note(&self, state: &ClusterState) -> Result<Done, StorageError> {
        self.replica.log().set_cell(&super::cluster_state::encode(state))?;
        self.metadata.lock().cluster_state = Some(state.clone());
        Ok(Done::Noted)
    }

    /// Runs an operation.
    ///
    /// # Errors
    /// The disk failed; see [`StorageError`].
    pub(crate) fn run(&self, operation: Operation) -> Result<Done, StorageError> {
        match operation {
            Operation::Promise(promise) => match self.promise(promise) {
                Ok(()) => Ok(Done::Promised(promise)),
                // The node requests only increasing promises, so the log already has this one or a
                // later one.
                Err(PromiseError::Promised(current)) => Ok(Done::Promised(current)),
                Err(PromiseError::Append(error)) => Err(error.into()),
                Err(PromiseError::Change(error)) => Err(error.into()),
                Err(_) => Ok(Done::NotBegun),
            },
            Operation::Cut { number, at } => match self.replica.truncate_to(at) {
                Ok(truncated) => {
                    self.note_given_up(truncated, None);
                    Ok(Done::Cut(number, true))
                }
                Err(error) => self.note_change_error(error).map(|()| Done::Cut(number, false)),
            },
            Operation::TakeState(chunk) => match self.write_chunk(&chunk) {
                Ok(done) => Ok(Done::StateTaken(chunk.number, done)),
                Err(error) => {
                    self.note_change_error(error).map(|()| Done::StateTaken(chunk.number, false))
                }
            },
            Operation::InstallSnapshot { number, beginning, kept, state_lsn } => {
                match self.install_snapshot(&beginning, kept, state_lsn) {
                    Ok(()) => Ok(Done::Cut(number, true)),
                    Err(error) => self.note_change_error(error).map(|()| Done::Cut(number, false)),
                }
            }
            Operation::Append(bytes) => match self.replica.append_raw(&bytes) {
                Ok(()) => Ok(Done::Durable(self.replica.durable_place())),
                Err(RawError::Append(error)) if is_final(&error) => Err(error.into()),
                Err(error) => {
                    if let RawError::Append(error) = &error {
                        self.note_refused(error);
                    }
                    Ok(Done::Refused)
                }
            },
            Operation::Begin(promise) => self.start_epoch(promise),
            Operation::Refilled => {
                self.replica.clear_data_loss()?;
                self.metadata.lock().missing = None;
                Ok(Done::Refilled)
            }
        }
    }

    /// Writes a chunk of a checkpoint. False if it does not continue the previous one, makes the
    /// checkpoint too large, or cannot be written.
    fn write_chunk(&self, chunk: &SnapshotChunk) -> Result<bool, ChangeError> {
        let mut received = self.received_checkpoint.lock();
        if chunk.offset == 0 {
            *received = None;
            *received = Some((self.replica.take_transfer(chunk.state_lsn)?, 0));
        }
        let bytes = chunk.bytes.len() as u64;
        let continues = |received: &mut (TransferWriter, u64)| received.1 == chunk.offset;
        let fits = chunk.offset.saturating_add(bytes) <= STATE_BYTES_MAX;
        let Some((mut writer, at)) = received.take_if(continues).filter(|_| fits) else {
            return Ok(false);
        };
        if let Err(error) = writer.write_all(&chunk.bytes) {
            let text = format!("cannot store the leader's checkpoint: {error}");
            *self.refused.lock() = Some(text);
            return Ok(false);
        }
        if chunk.is_last {
            writer.finish()?;
        } else {
            *received = Some((writer, at + bytes));
        }
        Ok(true)
    }

    /// Installs the received checkpoint and starts the log anew. Records that the other log may
    /// lack go to a fork file: those after the position where both logs diverge or, if that is
    /// unknown, those above `commit_lsn`.
    fn install_snapshot(
        &self,
        beginning: &LogStart,
        kept: Option<(u64, u64)>,
        state_lsn: Lsn,
    ) -> Result<(), ChangeError> {
        let kept = kept.map(|at| self.replica.place_at(at)).transpose();
        let kept = kept.map_err(ChangeError::Unreadable)?.flatten();
        let kept_lsn = kept.map_or_else(|| self.replica.commit_lsn(), |place| place.lsn);
        let truncated = self.replica.install_snapshot(beginning, kept_lsn, state_lsn)?;
        self.note_given_up(truncated, Some(state_lsn));
        Ok(())
    }

    /// The start of this log, and its newest checkpoint. `None` if there is no checkpoint that
    /// covers the start, or it is too large to send.
    ///
    /// # Errors
    /// The checkpoints cannot be read.
    pub(crate) fn beginning(&self) -> Result<Option<(Offer, CheckpointReader)>, StorageError> {
        let Some(beginning) = self.replica.beginning() else { return Ok(None) };
        let Some(reader) = self.replica.log().newest_checkpoint()? else { return Ok(None) };
        let state_lsn = reader.lsn();
        let state_bytes = reader.content_bytes();
        let is_behind = state_lsn >= beginning.at.lsn && state_bytes <= STATE_BYTES_MAX;
        let offer = Offer { beginning, state_lsn, state_bytes };
        Ok(is_behind.then_some((offer, reader)))
    }

    /// Makes a promise durable. The first attempt may return an earlier append error, for example
    /// of a full disk. That is no reason to refuse the promise, so there is a second attempt.
    fn promise(&self, promise: Promise) -> Result<(), PromiseError> {
        match self.replica.promise(promise) {
            Err(PromiseError::Append(error)) if !is_final(&error) => {
                self.replica.promise(promise)?
            }
            promised => promised?,
        }
        self.metadata.lock().promised = promise;
        Ok(())
    }

    fn start_epoch(&self, promise: Promise) -> Result<Done, StorageError> {
        if self.replica.promised() != promise {
            return Ok(Done::NotBegun);
        }
        match self.replica.lead() {
            Ok(ticket) => match ticket.wait() {
                Ok(_) => Ok(Done::Began(promise, self.replica.durable_place())),
                Err(error) if is_final(&error) => Err(error.into()),
                Err(_) => Ok(Done::NotBegun),
            },
            Err(PromiseError::Append(error)) if is_final(&error) => Err(error.into()),
            Err(PromiseError::Change(error)) => Err(error.into()),
            Err(error) => {
                if let PromiseError::Append(error) = &error {
                    self.note_refused(error);
                }
                Ok(Done::NotBegun)
            }
        }
    }

    /// Checks that the log still works.
    ///
    /// # Errors
    /// Why it does not; see [`StorageError`].
    pub(crate) fn check(&self) -> Result<(), StorageError> {
        Ok(self.replica.check()?)
    }

    /// Makes all appended records durable, and closes the log.
    ///
    /// # Errors
    /// The disk failed. The last records may be lost.
    pub(crate) fn close(self) -> Result<(), AppendError> {
        self.forget_readers();
        self.replica.close()
    }
}

/// Whether the log accepts no more appends until it is reopened.
pub(crate) fn is_final(error: &AppendError) -> bool {
    matches!(error, AppendError::Poisoned(_) | AppendError::Closed)
}

/// A stream that reads a segment sequentially.
#[derive(Debug)]
pub(super) struct Reader {
    stream: u64,
    reader: RawReader,
    /// The next part, if it was read ahead, and the position before it.
    ahead: Option<(LogPosition, Piece)>,
}

impl Reader {
    /// Whether the next part of this stream starts at this position, and the segment was not
    /// truncated or trimmed since.
    fn continues_at(&self, stream: u64, from: LogPosition) -> bool {
        let at = self.ahead.as_ref().map_or(self.reader.place(), |(before, _)| *before);
        self.stream == stream && at == from && self.reader.is_current()
    }
}

impl Storage {
    /// Reads the log after a position from memory. `Some(None)` at the end of the log; `None` if
    /// that part is only on disk.
    pub(crate) fn read_memory(&self, from: LogPosition, bytes_max: usize) -> Option<Option<Piece>> {
        match self.replica.read_buffer((from.segment, from.offset), bytes_max) {
            BufferRead::AtEnd => Some(None),
            BufferRead::Pieces(pieces) => {
                let end = pieces.last().map_or(from, |piece| piece.end);
                let length = pieces.iter().map(|piece| piece.bytes.len()).sum();
                let mut bytes = Vec::with_capacity(length);
                for piece in &pieces {
                    bytes.extend_from_slice(&piece.bytes);
                }
                Some(Some(Piece { end, bytes }))
            }
            BufferRead::Gone => None,
        }
    }

    /// Reads the log after a position for a peer's stream, from memory or disk. `None` at the end
    /// of the log.
    ///
    /// The segment stays open, and keeps its disk space even if it is trimmed, until the stream
    /// reads elsewhere or [`Storage::forget_readers`] is called.
    ///
    /// # Errors
    /// The log cannot be read, or the position was trimmed or truncated.
    pub(crate) fn read(
        &self,
        (peer, stream): (NodeId, u64),
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<Option<Piece>, StorageError> {
        if let Some(piece) = self.read_memory(from, bytes_max) {
            return Ok(piece);
        }
        let kept = self.readers().remove(&peer).filter(|kept| kept.continues_at(stream, from));
        let (mut reader, ahead) = match kept {
            Some(kept) => (kept.reader, kept.ahead),
            None => {
                let gone = ReadError::Missing { segment: from.segment, lsn: from.lsn };
                (self.replica.read_raw(from)?.ok_or(gone)?, None)
            }
        };
        let piece = match ahead {
            Some((_, piece)) => Some(piece),
            None => reader.next(bytes_max)?,
        };
        if piece.is_some() && reader.is_current() {
            self.readers().insert(peer, Reader { stream, reader, ahead: None });
        }
        Ok(piece)
    }

    /// Reads the next part of a peer's stream ahead, if the stream reads a segment sequentially.
    /// Keeps at most one part.
    pub(crate) fn read_ahead(&self, peer: NodeId, bytes_max: usize) {
        // The reader is absent from the map during the read. Only the catch-up thread uses it.
        let Some(mut kept) = self.readers().remove(&peer) else { return };
        if kept.ahead.is_none() && kept.reader.is_current() {
            let from = kept.reader.place();
            // Ignore the error: the next read opens a new reader, and returns the error if it
            // persists.
            let Ok(Some(piece)) = kept.reader.next(bytes_max) else { return };
            kept.ahead = Some((from, piece));
        }
        self.readers().insert(peer, kept);
    }

    /// Closes all open segments.
    pub(crate) fn forget_readers(&self) {
        self.readers().clear();
    }

    pub(super) fn readers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Reader>> {
        self.readers.lock()
    }
}

#[cfg(test)]
mod tests;
