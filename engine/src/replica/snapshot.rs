//! Installs a snapshot: replaces the whole log with the log of another replica, starting at the
//! first segment that the other replica keeps. If the log is tiered, it may start after the
//! segments that are archived: see [`Replica::archived_start`].
//!
//! The installation takes effect with a single write of the superblock. From then on the log is
//! empty and continues with that segment, its only checkpoint is the one that came with the
//! snapshot, and its old content is invalid. Recovery then removes that content, as after a
//! truncation. The replication crate decides when to install a snapshot.
//!
//! A transfer is the file of a checkpoint that was received from the other replica, and is not
//! installed yet.
//!
//! Invariants, tested by `a_refused_snapshot_changes_nothing` in tests/snapshot_install.rs
//!  REPLICA-SNAPSHOT-1. A snapshot is refused if the log contains its position, or has committed
//!      records after that position.
//!  REPLICA-SNAPSHOT-2. Records that the other log may not have are copied to a fork before any
//!      change.
//!  REPLICA-SNAPSHOT-3. A transfer is renamed into place only after all its bytes are durable, and
//!      were read back. It is used only after the superblock refers to it, because recovery would
//!      otherwise conclude from its LSN that this log has lost durable records.
//!
//! Threads: like a truncation, an installation blocks appends, checkpoints and truncations.
//! Crash: a crash leaves the new log, or the old log and perhaps a transfer. The next open removes
//! that, unless it is long and unfinished: see [`Replica::resume_transfer`].
//! Test: `a_power_cut_at_every_operation_of_an_installation`.

use std::io::{self, Write};

use super::{Replica, WantedCheckpoint};
use crate::checkpoint::{self, CheckpointReader, ChunkWriter};
use crate::directory::file_names::{
    parse_unfinished_transfer, transfer_name, unfinished_transfer_name,
};
use crate::directory::files::{Allocator, read_blocks, remove_if_exists};
use crate::disk::Access;
use crate::error::{ChangeError, IoFailure};
use crate::format::checkpoint::{HEADER_BYTES, Kind};
use crate::format::epoch::EpochEntry;
use crate::format::superblock::StoredLogStart;
use crate::format::{
    COUNT_MAX, CheckpointHeader, CompactionState, Cut, CutKind, Restore, Superblock, Truncations,
    to_u64,
};
use crate::log::Truncated;
use crate::log::maintenance::Maintenance;
use crate::log::shared::LogShared;
use crate::log::space::Purpose;
use crate::log::truncate::LostSectors;
use crate::segment::Segment;
use crate::sync::Arc;
use crate::wal::scan::LogPosition;
use crate::{Epoch, Fault, Lsn, layout};

layout! {
    /// Where a trimmed log starts. Another replica needs this to install the log as a snapshot.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct LogStart {
        /// The position before the first segment kept.
        pub at: LogPosition,
        /// Time of the preceding batch, in milliseconds since 1970. Later batches are not older.
        pub time_ms: u64,
        /// The epoch of the preceding batch.
        pub started: EpochEntry,
    }
}

impl LogStart {
    /// `None` if the log was never trimmed, or if an older version trimmed it.
    pub(crate) fn of(superblock: &Superblock) -> Option<LogStart> {
        let at = LogPosition::before_first_segment(superblock);
        let time_ms = superblock.beginning.time_ms;
        let started = superblock.first_epoch?;
        (started.epoch == at.epoch).then_some(LogStart { at, time_ms, started })
    }

    /// Whether a log with this block size can start here. The values come from another node, so
    /// they are not trusted.
    fn is_valid(&self, block_bytes: u32) -> bool {
        let LogStart { at, time_ms, started } = *self;
        let counters = [
            at.segment,
            at.offset,
            at.lsn.get(),
            at.epoch.get(),
            time_ms,
            started.segment,
            started.offset,
            started.lsn.get(),
        ];
        let epoch_starts_earlier = (started.segment, started.offset) < (at.segment, at.offset);
        counters.into_iter().all(|count| count < COUNT_MAX - 1)
            && at.segment > 0
            && at.offset > 0
            && at.offset.is_multiple_of(u64::from(block_bytes))
            && at.epoch > Epoch::NONE
            && started.epoch == at.epoch
            && (Lsn::FIRST..=at.lsn).contains(&started.lsn)
            && epoch_starts_earlier
    }
}

impl Replica {
    /// The start of a trimmed log, for installing a snapshot on another replica. `None` if the log
    /// was never trimmed, or if an older version trimmed it.
    #[must_use]
    pub fn beginning(&self) -> Option<LogStart> {
        LogStart::of(self.shared().maintenance.lock().superblock.current())
    }

    /// Where a snapshot with the checkpoint at `state_lsn` starts: after the archived segments if
    /// it may, and else at the start of this log. `None` if there is no such snapshot.
    #[must_use]
    pub fn snapshot_start(&self, state_lsn: Lsn) -> Option<LogStart> {
        if state_lsn < self.offered_lsn_min() {
            return None;
        }
        self.archived_start(state_lsn).or_else(|| self.beginning())
    }

    /// The end of the last archived segment that the checkpoint at `state_lsn` covers. `None` if
    /// there is no such segment, if this replica may not drop archived segments, or if the
    /// checkpoint does not say that the log is tiered. Does not wait for the disk.
    #[must_use]
    pub fn archived_start(&self, state_lsn: Lsn) -> Option<LogStart> {
        let tiering = self.log().tiering()?;
        let archived = self.log().archived();
        if !archived.may_drop || state_lsn <= tiering.lsn {
            return None;
        }
        let shared = self.shared();
        let lsn_max = archived.end_lsn.min(state_lsn);
        let commit_lsn = shared.reads.commit_lsn();
        let is_omitted = |segment: &Segment| {
            let end_lsn = segment.extent().end_lsn;
            // The backup may lack a segment without records that begins at the archived end.
            let is_covered = segment.header.base_lsn < lsn_max && end_lsn <= lsn_max;
            // Only a committed record after it proves that no later leader continues the segment.
            segment.is_sealed() && is_covered && end_lsn < commit_lsn
        };
        let first_sent = shared.reads.segments().first_after(is_omitted)?;
        let last_omitted = shared.reads.segments().get(first_sent.number() - 1)?;

        let extent = last_omitted.extent();
        let at = LogPosition {
            segment: last_omitted.number(),
            offset: extent.end_offset,
            lsn: extent.end_lsn,
            epoch: extent.last_epoch,
            link: extent.checksum,
        };
        let started = shared.epochs.lock().find(extent.last_epoch).copied()?;
        let start = LogStart { at, time_ms: extent.last_time_ms, started };
        start.is_valid(shared.config.block_bytes).then_some(start)
    }

    /// The LSN of the oldest checkpoint that another replica may get; 0 without cold records. With
    /// a checkpoint from before the operation `tier`, it would take those for deleted.
    #[must_use]
    pub fn offered_lsn_min(&self) -> Lsn {
        match self.log().tiering() {
            Some(tiering) if !self.log().cold_lsns().is_empty() => tiering.lsn.next(),
            _ => Lsn::NONE,
        }
    }

    /// Like [`Replica::checkpoint_for`], but none from before the operation `tier` if this replica
    /// has cold records, or the other one may have some.
    #[must_use]
    pub fn offered_checkpoint(&self, wanted: WantedCheckpoint) -> Option<CheckpointReader> {
        let mut lsn_min = wanted.lsn_min.max(self.offered_lsn_min());
        if let Some(tiering) = self.log().tiering()
            && !wanted.must_be_horizon
            && wanted.lsn_min > tiering.oldest_lsn
        {
            // The other replica may have lost all checkpoints, and its log may start at that LSN.
            lsn_min = lsn_min.max(tiering.lsn.next());
        }
        self.checkpoint_for(WantedCheckpoint { lsn_min, ..wanted })
    }

    /// The LSN of the last checkpoint that came from another replica; 0 without one. The log may
    /// not have reached it yet.
    #[must_use]
    pub fn state_lsn(&self) -> Lsn {
        self.shared().maintenance.lock().superblock.current().beginning.state_lsn
    }

    /// The oldest intact checkpoint at or after the horizon of compaction. Another replica needs it
    /// before it accepts the compacted batches of this log.
    #[must_use]
    pub fn horizon_checkpoint(&self) -> Option<CheckpointReader> {
        let any =
            WantedCheckpoint { lsn_min: Lsn::NONE, lsn_max: Lsn::MAX, must_be_horizon: false };
        self.checkpoint_for(any)
    }

    /// Receives a checkpoint of another replica. It becomes a checkpoint of this log with
    /// [`Replica::install_snapshot`] or `ReplicaStreams::install_checkpoint`. Until it is
    /// installed, the next transfer discards it. So does the next open, unless the transfer can be
    /// [resumed](Replica::resume_transfer).
    ///
    /// # Errors
    /// [`ChangeError::NotTaken`] if it cannot be written.
    pub fn take_transfer(&self, lsn: Lsn) -> Result<TransferWriter, ChangeError> {
        TransferWriter::new(self.shared(), lsn)
    }

    /// Continues the transfer that was unfinished when the log was opened, after its intact bytes.
    /// `None` if there is none, or it cannot be read. Call it before [`Replica::take_transfer`].
    #[must_use]
    pub fn resume_transfer(&self) -> Option<TransferWriter> {
        let shared = self.shared();
        let names = shared.disk.names().ok()?;
        let lsn = names.iter().find_map(|name| parse_unfinished_transfer(name))?;
        TransferWriter::resume(shared, lsn).inspect_err(|_| remove_unfinished(shared, lsn)).ok()
    }

    /// Replaces this log by the trimmed log of another replica: it becomes empty and starts at
    /// `beginning`. Its records from `kept_lsn` on are first copied to a fork; the other log must
    /// contain the records before `kept_lsn`. `state_lsn` is the LSN of the checkpoint that was
    /// received with [`Replica::take_transfer`], or 0 if there is none. A log that may have
    /// streams needs `ReplicaStreams::install_snapshot` instead, which also enables them.
    ///
    /// # Errors
    /// Nothing was changed, except after [`ChangeError::Poisoned`]. [`ChangeError::Committed`] if
    /// this log has committed records after the start. [`ChangeError::NoSuchPlace`] if this log
    /// already contains the start, this replica is the leader, the start is invalid, or no
    /// checkpoint was received for `state_lsn`. Others as for
    /// [`Log::truncate`](crate::Log::truncate).
    pub fn install_snapshot(
        &self,
        beginning: &LogStart,
        kept_lsn: Lsn,
        state_lsn: Lsn,
    ) -> Result<Truncated, ChangeError> {
        self.install_snapshot_with(beginning, kept_lsn, state_lsn, CompactionState::default())
    }

    /// Like [`Replica::install_snapshot`], and stores `compaction` in the same write.
    pub(crate) fn install_snapshot_with(
        &self,
        beginning: &LogStart,
        kept_lsn: Lsn,
        state_lsn: Lsn,
        compaction: CompactionState,
    ) -> Result<Truncated, ChangeError> {
        let shared = self.shared();
        let _changes_stopped = shared.stop_changes()?;
        let mut maintenance = shared.lock_maintenance_when_idle()?;
        self.check_snapshot(&maintenance, beginning, state_lsn)?;

        let start_lsn = beginning.at.lsn;
        let end_lsn = shared.reads.progress().durable_lsn();
        let first_lsn = maintenance.superblock.current().first_lsn;
        // The fork begins at the horizon of compaction at the earliest. The records before it are
        // committed, and a fork cannot begin among batches that compaction has removed.
        let kept_lsn = kept_lsn.max(first_lsn).max(shared.horizon.lsn()).min(end_lsn);
        let truncated = if kept_lsn < end_lsn {
            let mut cut_point = shared.find_cut_point(kept_lsn).map_err(ChangeError::Unreadable)?;
            cut_point.restore = Restore::default();
            shared.write_fork(&maintenance, &cut_point, kept_lsn..end_lsn, LostSectors::Accept)?
        } else {
            Truncated::nothing(end_lsn)
        };
        shared.health.check_changes_allowed()?;

        let epoch = shared.superblock.epoch();
        let result = maintenance.superblock.change_with_compaction(|superblock, state| {
            *state = compaction;
            reset_to_empty_log(superblock, beginning, epoch, state_lsn);
            let count = superblock.truncations.count + 1;
            superblock.truncations = Truncations { count, last_lsn: kept_lsn };
        });
        result.map_err(|failure| shared.health.handle_superblock_failure(failure))?;
        let _truncating = shared.reads.progress().begin_truncation();
        shared.reads.tail_cache().truncate(Lsn::NONE);
        shared
            .reload_from_disk(&mut maintenance)
            .map_err(|error| shared.handle_unfinished_truncation(error))?;
        drop(maintenance);
        shared.reads.raise_commit_lsn(start_lsn);
        // This comes last, so that readers of the durable LSN find the new log with its checkpoint.
        shared.reads.progress().truncate(kept_lsn, start_lsn);
        shared.threads.background.wake();
        Ok(truncated)
    }

    /// Checks that a snapshot that starts at `beginning` may replace this log (REPLICA-SNAPSHOT-1).
    fn check_snapshot(
        &self,
        maintenance: &Maintenance,
        beginning: &LogStart,
        state_lsn: Lsn,
    ) -> Result<(), ChangeError> {
        let shared = self.shared();
        let start = beginning.at;
        let no_such_position =
            ChangeError::NoSuchPlace { segment: start.segment, offset: start.offset };

        let state = shared.state.lock();
        let durable_lsn = state.writer.durable_end().lsn;
        let leads = state.writer.leads();
        drop(state);

        let is_valid_state_lsn =
            state_lsn == Lsn::NONE || (start.lsn..Lsn::new(COUNT_MAX)).contains(&state_lsn);
        let is_valid = beginning.is_valid(shared.config.block_bytes) && is_valid_state_lsn;
        if leads || !is_valid || start.epoch > shared.superblock.epoch() {
            return Err(no_such_position);
        }

        let first_lsn = maintenance.superblock.current().first_lsn;
        if start.lsn < first_lsn {
            return Err(ChangeError::Trimmed { lsn: start.lsn, first_lsn });
        }
        let commit_lsn = shared.reads.commit_lsn();
        if start.lsn < commit_lsn.min(durable_lsn) {
            return Err(ChangeError::Committed { lsn: start.lsn, commit_lsn });
        }
        if shared.holds(start).map_err(ChangeError::Unreadable)? {
            // This log has all records before the position, so it needs no snapshot.
            return Err(no_such_position);
        }

        if state_lsn > Lsn::NONE {
            let has_transfer =
                checkpoint::transfer_exists(&*shared.disk, state_lsn).map_err(|error| {
                    ChangeError::NotTruncated(IoFailure::new(
                        "find",
                        &transfer_name(state_lsn),
                        error,
                    ))
                })?;
            if !has_transfer {
                return Err(no_such_position);
            }
        }
        Ok(())
    }
}

/// Changes a superblock so that the log is empty and starts at `beginning`. `epoch` is the promised
/// epoch, and `state_lsn` the LSN of the checkpoint that came with the snapshot.
fn reset_to_empty_log(
    superblock: &mut Superblock,
    beginning: &LogStart,
    epoch: Epoch,
    state_lsn: Lsn,
) {
    let start = beginning.at;
    let first_segment = start.segment + 1;
    superblock.first_lsn = start.lsn;
    superblock.first_segment = first_segment;
    superblock.first_epoch = Some(beginning.started);
    superblock.beginning = StoredLogStart {
        offset: start.offset,
        epoch: start.epoch,
        link: start.link,
        time_ms: beginning.time_ms,
        state_lsn,
    };
    superblock.cut =
        Cut { lsn: start.lsn, segment: first_segment, offset: 0, epoch, kind: CutKind::BeginsAnew };
    superblock.restore = Restore::default();
}

/// Writes the content of a checkpoint of another replica. If this is dropped before `finish`, the
/// checkpoint is ignored, and the next transfer removes its file.
#[derive(Debug)]
pub struct TransferWriter {
    shared: Arc<LogShared>,
    header: CheckpointHeader,
    writer: ChunkWriter,
}

impl TransferWriter {
    pub(crate) fn new(shared: &Arc<LogShared>, lsn: Lsn) -> Result<TransferWriter, ChangeError> {
        shared.health.check_changes_allowed()?;
        let header = shared.checkpoints.new_header(Kind::State, lsn);
        shared.horizon.discard_transfers(shared).map_err(|error| write_error(lsn, error))?;
        // Take the space as a checkpoint does, because the snapshot may be what frees a full disk.
        // The claim is for 0 bytes, because the length is not known yet.
        let claim = shared.space.claim(Purpose::Checkpoint, 0);
        let file = claim
            .create(&unfinished_transfer_name(lsn), to_u64(HEADER_BYTES))
            .map_err(|error| write_error(lsn, error))?;
        let writer = ChunkWriter::new(file, &header);
        // `resume` needs the header to verify the chunks.
        writer.write_header(&header).map_err(|error| write_error(lsn, error))?;
        // After a power cut, an earlier transfer must not return and be resumed in place of this.
        sync_directory(shared)?;
        Ok(TransferWriter { shared: Arc::clone(shared), header, writer })
    }

    fn resume(shared: &Arc<LogShared>, lsn: Lsn) -> io::Result<TransferWriter> {
        let file = shared.disk.open(&unfinished_transfer_name(lsn), Access::Write)?;
        let header = CheckpointHeader::decode(&read_blocks(&*file, 0, HEADER_BYTES)?)?;
        if header.log_id != shared.log_id || header.lsn != lsn {
            return Err(Fault::Misplaced.into());
        }
        let writer = ChunkWriter::resume(file, &header)?;
        Ok(TransferWriter { shared: Arc::clone(shared), header, writer })
    }

    /// The LSN of the checkpoint.
    #[must_use]
    pub fn lsn(&self) -> Lsn {
        self.header.lsn
    }

    /// The epoch that this replica had promised when the transfer began.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.header.epoch
    }

    /// How many bytes of the checkpoint the transfer has.
    #[must_use]
    pub fn received_bytes(&self) -> u64 {
        self.writer.accepted_bytes()
    }

    /// Makes the transfer durable, and verifies the whole file. It becomes a checkpoint of this log
    /// when the snapshot is installed.
    ///
    /// # Errors
    /// [`ChangeError::NotTaken`] if it could not be written or read back,
    /// [`ChangeError::Poisoned`] if the directory could not be synced.
    pub fn finish(self) -> Result<(), ChangeError> {
        let TransferWriter { shared, mut header, writer } = self;
        let shared = &*shared;
        let disk = &*shared.disk;
        let lsn = header.lsn;
        let name = unfinished_transfer_name(lsn);
        let finished = writer
            .finish(&mut header, shared.checkpoints.protection())
            .and_then(|()| {
                CheckpointReader::open_file(disk, &name, Kind::State, lsn, shared.log_id)
            })
            .and_then(|mut written| written.check(&|| ()))
            .and_then(|()| disk.rename(&name, &transfer_name(lsn)));
        if let Err(error) = finished {
            let error = write_error(lsn, error);
            remove_unfinished(shared, lsn);
            return Err(error);
        }
        sync_directory(shared)
    }

    /// Gives up the transfer, and removes its file.
    pub fn discard(self) {
        let TransferWriter { shared, header, writer } = self;
        drop(writer);
        remove_unfinished(&shared, header.lsn);
    }
}

impl Write for TransferWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.writer.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn sync_directory(shared: &LogShared) -> Result<(), ChangeError> {
    shared.health.sync_directory().map_err(|error| {
        shared.health.poison_with(IoFailure::new("sync", &shared.disk.describe(), error))
    })
}

/// Best effort: the next transfer removes what is left.
fn remove_unfinished(shared: &LogShared, lsn: Lsn) {
    // The directory of a closed log may belong to another process.
    if shared.health.check_changes_allowed().is_ok() {
        let _ = remove_if_exists(&*shared.disk, &unfinished_transfer_name(lsn));
    }
}

fn write_error(lsn: Lsn, error: io::Error) -> ChangeError {
    ChangeError::NotTaken(IoFailure::new("write", &transfer_name(lsn), error))
}
