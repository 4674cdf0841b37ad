//! The storage side of replication. A [`Replica`] is a log that persists promises, starts an epoch
//! only when told to lead, and stores the leader's writes: segment headers and batches, byte for
//! byte as on the leader's disk. The replication crate decides who leads and what is sent.
//!
//! An epoch corresponds to a term in Raft, and a [`Promise`] to a vote. Replicas exchange records
//! only within one history of the log, which a [`NewLineage`] ends. `FORMAT.md`
//! describes the files, such as the superblock and forks.
//!
//! This module follows the needs of `cairnlog-replication`, and may change in any release.
//!
//! Invariants
//!  REPLICA-1. A promise is in both copies of the superblock before it is acknowledged, and
//!     promised epochs only increase.
//!     Tests: `a_promise_survives_a_power_cut`, `promised_epochs_only_increase`.
//!  REPLICA-2. Nothing is appended in an epoch that was not promised, by this replica or another.
//!     Test: `a_follower_accepts_only_the_promised_epoch`.
//!  REPLICA-3. Data of another replica is stored byte for byte at the same position.
//!     Test: `replicas_are_identical`.
//!
//! Crash: recovery is the same as for a standalone log, except that it does not start a new epoch.

mod appending;
mod capacity;
mod checkpoint_repair;
mod directory_reader;
mod level;
mod lineage;
mod packing;
pub(crate) mod raw_reader;
mod segment_repair;
mod snapshot;

use std::path::Path;

use crate::disk::Disk;
use crate::error::{AppendError, ChangeError, OpenError, ReadError};
use crate::format::epoch::EpochEntry;
use crate::format::{EpochStart, Superblock};
use crate::log::Truncated;
use crate::log::maintenance::Maintenance;
use crate::log::shared::LogShared;
use crate::log::truncate::LastSegment;
use crate::sync::Arc;
use crate::{Config, Epoch, Log, Lsn, RecoveryReport, layout};

pub use appending::RawError;
pub use checkpoint_repair::{CheckpointRepair, WantedCheckpoint};
pub use directory_reader::DirectoryReader;
pub use lineage::NewLineage;
pub use raw_reader::{Raw, RawReader};
pub use snapshot::{LogStart, TransferWriter};

pub use crate::checkpoint::CheckpointSchedule;
pub use crate::format::superblock::{LeaderId, Missing};
pub use crate::jobs::{Job, Jobs};
pub use crate::log::CompactionHolds;
pub use crate::replica::segment_repair::{SegmentRepair, SegmentRepairError, Wanted};
pub use crate::segment::packed::PackedPart;
pub use crate::segment_lengths::{SegmentLengths, segment_bytes_reaching};
pub use crate::stats::{Backlogs, JobBacklog};
pub use crate::wal::replication_buffer::{BufferRead, BufferedPiece, LogEvent};
pub use crate::wal::scan::LogPosition;
pub use crate::wal::writer::{LeaderPlan, NextSegment};

/// A log that is one of several replicas. Use its [`Log`](Replica::log) to read, checkpoint and
/// trim, and to append while this replica is the leader.
#[derive(Debug)]
pub struct Replica {
    log: Log,
}

layout! {
    /// A promise of a replica: it accepts nothing from leaders of earlier epochs.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Promise {
        /// The promised epoch; 0 without a promise.
        pub epoch: Epoch as PromisedEpoch,
        /// The leader it was promised to.
        pub leader: LeaderId,
    }
}

/// The ids of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity {
    /// The id of the log, the same on every node.
    pub log_id: u128,
    /// The id of the lineage; see [`Replica::begin_lineage`].
    pub lineage_id: u128,
    /// The id of this directory.
    pub incarnation: u128,
    /// A random number that is generated each time the log is opened.
    pub nonce: u128,
    /// Number of times that the log was opened for writing.
    pub start_counter: u64,
}

impl Identity {
    fn of(superblock: &Superblock, nonce: u128) -> Identity {
        let Superblock { log_id, lineage_id, incarnation, start_counter, .. } = *superblock;
        Identity { log_id, lineage_id, incarnation, nonce, start_counter }
    }
}

layout! {
    /// An epoch and the position where it began. Replicas compare these to find where their logs
    /// diverge.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct EpochBoundary {
        /// The epoch.
        pub epoch: Epoch,
        /// The leader of the epoch.
        pub start: EpochStart,
        /// The end of the preceding batch, as `(segment, offset)`. It is `(0, 0)` at the start of
        /// the log, and the position of the epoch's first batch if the preceding batch was trimmed.
        pub after: (u64, u64),
    }
}

layout! {
    /// The digest of the records in a sealed segment. It is the same on every replica.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct SealedDigest {
        /// The number of the segment.
        pub segment: u64,
        /// The LSN after its last record.
        pub end_lsn: Lsn,
        /// BLAKE3; see FORMAT.md, "Digest and parity".
        pub digest: [u8; 32],
    }
}

/// Why a promise was refused, or an epoch could not be started.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PromiseError {
    /// The current promise does not allow the request, and was not changed. A new promise needs a
    /// later epoch and a leader. An epoch is started only if this replica promised it to itself
    /// since the log was opened, and only once.
    #[error("cannot accept the requested epoch: this replica has already accepted epoch {} with \
             node {} as its leader. Use a later epoch", .0.epoch, .0.leader.node)]
    Promised(Promise),
    /// The log has not reached the checkpoint that it received, so it lacks committed records.
    #[error(
        "cannot lead: the log ends at LSN {end_lsn}, and has to catch up to LSN {horizon_lsn} first"
    )]
    CatchingUp {
        /// The end of the log.
        end_lsn: Lsn,
        /// The LSN of the checkpoint.
        horizon_lsn: Lsn,
    },
    /// The disk failed; see [`AppendError::Poisoned`].
    #[error(transparent)]
    Append(#[from] AppendError),
    /// The superblock could not be written; see [`ChangeError`].
    #[error(transparent)]
    Change(#[from] ChangeError),
}

impl Replica {
    /// Opens the log in a directory as a replica. Like [`Log::open`], but starts no epoch.
    ///
    /// # Errors
    /// As for [`Log::open`].
    pub fn open(
        directory: impl AsRef<Path>,
        mut config: Config,
    ) -> Result<(Replica, RecoveryReport), OpenError> {
        config.is_replica = true;
        let (log, report) = Log::open(directory, config)?;
        Ok((Replica { log }, report))
    }

    /// Like [`Replica::open`], on any disk and without threads; see [`Log::open_on`].
    ///
    /// # Errors
    /// As for [`Log::open`].
    pub fn open_on(
        disk: Arc<dyn Disk>,
        mut config: Config,
    ) -> Result<(Replica, RecoveryReport), OpenError> {
        config.is_replica = true;
        let (log, report) = Log::open_on(disk, config)?;
        Ok((Replica { log }, report))
    }

    /// Like [`Replica::open`], on any disk; see [`Log::open_with_threads_on`].
    ///
    /// # Errors
    /// As for [`Log::open`].
    pub fn open_with_threads_on(
        disk: Arc<dyn Disk>,
        mut config: Config,
    ) -> Result<(Replica, RecoveryReport), OpenError> {
        config.is_replica = true;
        let (log, report) = Log::open_with_threads_on(disk, config)?;
        Ok((Replica { log }, report))
    }

    /// Makes all appended records durable and closes the log.
    ///
    /// # Errors
    /// As for [`Log::close`].
    pub fn close(self) -> Result<(), AppendError> {
        self.log.close()
    }

    /// The log, for everything that is not specific to replicas.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    fn shared(&self) -> &Arc<LogShared> {
        self.log.shared()
    }

    /// The ids of this replica.
    #[must_use]
    pub fn identity(&self) -> Identity {
        let shared = self.shared();
        Identity::of(shared.maintenance.lock().superblock.current(), shared.nonce)
    }

    /// The latest promise.
    #[must_use]
    pub fn promised(&self) -> Promise {
        stored_promise(&self.shared().maintenance.lock())
    }

    /// The latest promised epoch. Does not wait for the disk.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.shared().superblock.epoch()
    }

    /// Promises an epoch to a leader, durably. The epoch must be later than all promised ones;
    /// repeating the latest promise changes nothing. Before a new promise is stored, this replica
    /// stops leading, and everything it has accepted becomes durable.
    ///
    /// # Errors
    /// [`PromiseError::Promised`] if the current promise does not allow it.
    pub fn promise(&self, promise: Promise) -> Result<(), PromiseError> {
        let shared = self.shared();
        let maintenance = shared.maintenance.lock_with_timeout().map_err(ChangeError::Poisoned)?;
        let current = stored_promise(&maintenance);
        drop(maintenance);
        if promise == current {
            return Ok(());
        }
        // Node id 0 means "no leader".
        if promise.epoch <= current.epoch || promise.leader.node == 0 {
            return Err(PromiseError::Promised(current));
        }

        self.follow();
        self.log.sync()?;

        // Another promise may have been stored during the sync.
        let _guard = shared.lock_calls();
        let mut maintenance = shared.maintenance.lock_for_change()?;
        let current = stored_promise(&maintenance);
        if promise.epoch <= current.epoch && promise != current {
            return Err(PromiseError::Promised(current));
        }
        let result = maintenance.superblock.change(|superblock| {
            superblock.promised_epoch = promise.epoch;
            superblock.promised_to = promise.leader;
        });
        result.map_err(|failure| shared.health.handle_superblock_failure(failure))?;
        shared.superblock.set_epoch(promise.epoch);
        shared.pool.forget_leader(&mut maintenance);
        Ok(())
    }

    /// Stops accepting records: appends fail with [`AppendError::NotLeading`]. Accepted records are
    /// still written; [`Log::sync`] waits for them.
    pub fn follow(&self) {
        self.shared().state.lock().writer.stop_leading();
    }

    /// Whether this replica leads.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.shared().state.lock().writer.leads()
    }

    /// The durable records that this directory has lost, or `None` if there are none. An open with
    /// [`Config::gives_up_damage`] records such a loss, and it persists until
    /// [`clear_data_loss`](Replica::clear_data_loss). Such a replica may promise, but must not
    /// count toward any other quorum, because it may have acknowledged records that it now lacks.
    #[must_use]
    pub fn missing(&self) -> Option<Missing> {
        let missing = self.shared().maintenance.lock().superblock.current().missing;
        (missing.end_lsn > Lsn::NONE).then_some(missing)
    }

    /// Records durably that nothing is missing anymore: this replica has fetched everything that it
    /// had acknowledged and that is part of the log.
    ///
    /// # Errors
    /// As for [`Log::set_cell`]. The change may or may not be stored.
    pub fn clear_data_loss(&self) -> Result<(), ChangeError> {
        let _guard = self.shared().lock_calls();
        self.shared().maintenance.change_superblock(|store| {
            store.change(|superblock| superblock.missing = Missing::default())
        })
    }

    /// The end of the log, durable or not.
    #[must_use]
    pub fn end_place(&self) -> LogPosition {
        self.shared().state.lock().writer.assigned_end()
    }

    /// The durable end of the log. If a repair marked the last records as lost, the position before
    /// those records, because another replica may still have them.
    #[must_use]
    pub fn durable_place(&self) -> LogPosition {
        let durable_end = self.shared().state.lock().writer.durable_end();
        match self.shared().before_loss {
            Some((loss_end, before_loss)) if loss_end == durable_end => before_loss,
            _ => durable_end,
        }
    }

    /// Records below this LSN are committed, as far as this replica knows, and are never removed.
    /// After an open this is the last stored value, which may be lower than the real one.
    #[must_use]
    pub fn commit_lsn(&self) -> Lsn {
        self.shared().reads.commit_lsn()
    }

    /// Marks the records below this LSN as committed. The new value is persisted later, in the
    /// background. A lower value has no effect.
    pub fn set_commit_lsn(&self, lsn: Lsn) {
        let shared = self.shared();
        let previous = shared.reads.raise_commit_lsn(lsn);
        if previous < lsn {
            shared.state.lock().writer.set_commit_lsn(lsn);
            shared.reads.progress().notify();
        }
    }

    /// The number of the oldest segment; 0 without one. Does not wait for the disk.
    #[must_use]
    pub fn first_segment(&self) -> u64 {
        self.shared().reads.segments().first().map_or(0, |first| first.number())
    }

    /// The LSN with which the newest segment starts; 0 without one. Does not wait for the disk.
    #[must_use]
    pub fn newest_segment_lsn(&self) -> Lsn {
        self.shared().reads.segments().last().map_or(Lsn::NONE, |last| last.header.base_lsn)
    }

    /// The position just before the oldest retained segment. Its epoch is 0 if the log was never
    /// trimmed, or if the epoch is unknown.
    #[must_use]
    pub fn front_place(&self) -> LogPosition {
        self.shared().superblock.front()
    }

    /// Retains this segment and later ones for lagging replicas. At most `bytes_max` bytes are
    /// retained for this reason alone; beyond that, the oldest segments are dropped. A `segment` of
    /// [`u64::MAX`] retains nothing; this is the initial state without
    /// [`Config::awaits_retain_from`].
    pub fn retain_from(&self, segment: u64, bytes_max: u64) {
        self.shared().retention.followers().set(segment, bytes_max);
    }

    /// Keeps the dead (deleted, expired or trimmed) records of streams from this LSN on, because
    /// another replica may need them; see [`Config::undo_seconds`]. There is no limit in bytes.
    /// [`Lsn::MAX`] keeps none; this is the initial state.
    pub fn retain_dead_from(&self, lsn: Lsn) {
        self.shared().retention.followers().keep_dead_from(lsn);
    }

    /// Reports that all other replicas have dropped the records before this LSN. A damaged segment
    /// of dead records before it can then be dropped, since no replica could repair it anymore.
    /// [`Lsn::NONE`] if that is unknown, as at first.
    pub fn set_first_lsn_of_others(&self, lsn: Lsn) {
        self.shared().retention.followers().set_first_lsn_of_others(lsn);
    }

    /// Says which segments compaction has to leave as they are. With
    /// [`Config::awaits_retain_from`], it leaves all until the first call.
    pub fn hold_compaction(&self, holds: CompactionHolds) {
        *self.shared().compaction.holds.lock() = Some(holds);
    }

    /// The LSN before which records may have been removed by compaction; 0 if none can have been.
    /// Does not wait for the disk.
    #[must_use]
    pub fn horizon_lsn(&self) -> Lsn {
        self.shared().horizon.lsn()
    }

    /// Reads the writes after `from`, a `(segment, offset)` pair, from the in-memory replication
    /// buffer. They may not be durable yet. Only the first write may exceed `bytes_max`.
    #[must_use]
    pub fn read_buffer(&self, from: (u64, u64), bytes_max: usize) -> BufferRead {
        self.shared().replication_buffer.read(from, bytes_max)
    }

    /// Sets a callback for [`LogEvent`]s. Appending threads and threads of the log call it: it must
    /// be quick and must not call the log. One call may stand for several events. Returns false if
    /// a callback was set before.
    pub fn notify(&self, notify: Box<dyn Fn(LogEvent) + Send + Sync>) -> bool {
        self.shared().replication_buffer.set_notify(notify)
    }

    /// Whether the next segment is prepared, so that the log has capacity for further records.
    #[must_use]
    pub fn has_room(&self) -> bool {
        if !self.shared().has_threads {
            // There is no background thread to retry a failed preparation, so retry it here.
            self.shared().run_maintenance();
        }
        let state = self.shared().state.lock();
        state.writer.has_prepared_segment() && !state.writer.is_blocked_by_full_disk()
    }

    /// Checks that the log has not failed.
    ///
    /// # Errors
    /// [`ChangeError::Poisoned`], with the failure.
    pub fn check(&self) -> Result<(), ChangeError> {
        self.shared().health.check_changes_allowed()
    }

    /// Whether the durable part of this log contains a position.
    ///
    /// # Errors
    /// As for [`Replica::read_raw`].
    pub fn holds(&self, position: LogPosition) -> Result<bool, ReadError> {
        self.shared().holds(position)
    }

    /// The digests of sealed segments from number `from` on, oldest first, at most `max`. Only
    /// segments that are followed by a committed record are included, and only if the scrub has
    /// computed the digest. Compacted segments are left out. Does not wait for the disk.
    #[must_use]
    pub fn digests(&self, from: u64, max: usize) -> Vec<SealedDigest> {
        let shared = self.shared();
        let commit_lsn = shared.reads.commit_lsn();
        let mut digests = Vec::new();
        for segment in shared.reads.segments().iter_from(from).filter(|segment| segment.is_sealed())
        {
            let end_lsn = segment.extent().end_lsn;
            if digests.len() == max || end_lsn >= commit_lsn {
                break;
            }
            let is_loading = segment.digest().is_none()
                && shared.may_have_compacted(&segment)
                && shared.damage.fault_of(segment.number()).is_none();
            if is_loading {
                // It is not known yet whether this segment is compacted. If the list skipped it, a
                // peer would assume that it is, and never compare it.
                break;
            }
            // Replicas compact independently, so their compacted segments differ.
            if let Some(digest) = segment.digest()
                && !segment.extent().is_compacted()
            {
                digests.push(SealedDigest { segment: segment.number(), end_lsn, digest });
            }
        }
        digests
    }

    /// Whether records are known to have been removed from a segment. Does not wait for the disk.
    #[must_use]
    pub fn has_compacted(&self, segment: u64) -> bool {
        self.shared()
            .reads
            .segments()
            .get(segment)
            .is_some_and(|segment| segment.extent().is_compacted())
    }

    /// Damaged sealed segments that this node cannot repair itself, oldest first; see
    /// [`Log::damage`]. Segments that are not known to be committed are included, to avoid a
    /// deadlock: the commit LSN comes from the leader, but this replica cannot follow the leader
    /// while the first batch of an epoch is damaged. Does not wait for the disk.
    #[must_use]
    pub fn damaged_segments(&self) -> Vec<u64> {
        self.shared().damage.all().iter().map(|damage| damage.segment).collect()
    }

    /// Starts the repair of a damaged sealed segment with data of other replicas.
    /// [`SegmentRepair::wanted`] returns the missing range, and [`Replica::read_range`] reads it on
    /// another node. Reads this replica's file of the segment.
    ///
    /// # Errors
    /// See [`SegmentRepairError`].
    pub fn repair_segment(&self, segment: u64) -> Result<SegmentRepair, SegmentRepairError> {
        SegmentRepair::begin(self.shared(), segment)
    }

    /// The last of [`Log::epochs`], without a copy of the others.
    #[must_use]
    pub fn newest_epoch(&self) -> Option<EpochEntry> {
        self.shared().epochs.lock().newest().copied()
    }

    /// The newest `max` epochs of the log, oldest first.
    #[must_use]
    pub fn epochs(&self, max: usize) -> Vec<EpochBoundary> {
        let shared = self.shared();
        let entries = self.log.epochs();
        let newest = &entries[entries.len().saturating_sub(max)..];
        newest.iter().map(|entry| epoch_boundary(shared, entry)).collect()
    }

    /// Removes everything after a position and keeps it in a fork. Unlike [`Log::truncate`], it
    /// cuts at a byte position, so it can also remove batches that contain no records.
    ///
    /// # Errors
    /// As for [`Log::truncate`]; [`ChangeError::NoSuchPlace`] if no batch of this log ends there.
    pub fn truncate_to(&self, position: LogPosition) -> Result<Truncated, ChangeError> {
        self.shared().truncate_to(position, LastSegment::Keep)
    }
}

fn stored_promise(maintenance: &Maintenance) -> Promise {
    let superblock = maintenance.superblock.current();
    Promise { epoch: superblock.promised_epoch, leader: superblock.promised_to }
}

/// Finds the end of the batch that precedes an epoch start.
fn epoch_boundary(shared: &LogShared, entry: &EpochEntry) -> EpochBoundary {
    let EpochEntry { epoch, start, segment, offset, .. } = *entry;
    let is_first_batch_of_segment = offset <= u64::from(shared.config.block_bytes);
    let after = if !is_first_batch_of_segment {
        (segment, offset)
    } else if segment == 1 {
        // Nothing precedes the first batch of the log.
        (0, 0)
    } else if let Some(epoch_segment) = shared.reads.segments().get(segment) {
        (segment - 1, epoch_segment.header.prev_end_offset)
    } else {
        // The segment was trimmed.
        (segment, offset)
    };
    EpochBoundary { epoch, start, after }
}
