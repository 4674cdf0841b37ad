//! The log as one of several replicas: promises, epochs that start on request, and pieces of the
//! log for and from other replicas. The replication crate decides who leads and what is sent.
//!
//! Invariants
//!  A1. A promise is in both copies of the superblock before it is answered, and promised epochs
//!      only increase.
//!                                             tests `a_promise_survives_a_power_cut`,
//!                                             `promised_epochs_only_increase`
//!  A2. Nothing is appended in an epoch that was not promised, by this replica or another.
//!                                                                  test
//!                                                                  `a_follower_accepts_only_the_promised_epoch`
//!  A3. Data of another replica is stored byte for byte at the same place.
//!                                                                  test `replicas_are_identical`
//!
//!
//! A new lineage starts if one replica continues alone, because the others are lost for good, or
//! without the newest records. An operator decides that.
//!
//! Crash: as for any log. An open starts no epoch. The directory has the old lineage and all its
//! records, or the new one.
//!                       tests `a_new_lineage_survives_a_power_cut`,
//!                       `a_power_cut_at_every_operation_of_a_rollback`

mod appending;
mod raw_reader;
mod segment_repair;
mod snapshot;

use std::io::{self, Write};
use std::path::Path;

use crate::disk::Disk;
use crate::format::{EpochStart, Superblock};
use crate::log::Placement;
use crate::log::maintenance::check_cell;
use crate::log::shared::{LogShared, Maintenance};
use crate::sync::Arc;
use crate::sync::atomic::Ordering;
use crate::{
    AppendError, ChangeError, Config, Epoch, EpochEntry, Log, Lsn, OpenError, ReadError,
    RecoveryReport, Truncated, layout,
};

pub use appending::RawError;
pub use raw_reader::{DirectoryReader, Raw, RawReader};
pub use snapshot::{LogStart, TransferWriter};

pub use crate::format::superblock::{LeaderId, Missing};
pub use crate::replica::segment_repair::{
    RepairedSegment, SegmentRepair, SegmentRepairError, Wanted,
};
pub use crate::wal::replication_buffer::{BufferRead, BufferedPiece, LogEvent};
pub use crate::wal::scan::LogPosition;

/// A log that is one of several replicas. For reading, checkpoints, trimming, and appending while
/// it leads, use its [`Log`](Replica::log).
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
    /// A random number of this open.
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
        /// End of the preceding batch as segment and offset; both are 0 at the start of the log. If
        /// that batch was trimmed, the place of the epoch start.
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

/// Why a promise was not given, or an epoch not started.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PromiseError {
    /// The promise that stands, which was not changed, does not allow this. A new promise needs a
    /// later epoch and a leader. An epoch is started only if it was promised to this open, and not
    /// started before.
    #[error("the current promise is epoch {} to node {}; a later epoch is needed", .0.epoch, .0.leader.node)]
    Promised(Promise),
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
        Log::open(directory, config).map(|(log, report)| (Replica { log }, report))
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
        Log::open_on(disk, config).map(|(log, report)| (Replica { log }, report))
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
        Log::open_with_threads_on(disk, config).map(|(log, report)| (Replica { log }, report))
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
        Identity::of(shared.lock_maintenance().superblock.current(), shared.nonce)
    }

    /// The latest promise.
    #[must_use]
    pub fn promised(&self) -> Promise {
        promised_in(&self.shared().lock_maintenance())
    }

    /// The latest promised epoch. Does not wait for the disk.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.shared().epoch()
    }

    /// Promises an epoch to a leader, durably. The epoch must be later than all promised ones;
    /// repeating the latest promise changes nothing. Before a new promise is stored, this replica
    /// stops leading, and everything it has accepted becomes durable.
    ///
    /// # Errors
    /// [`PromiseError::Promised`] if another promise stands.
    pub fn promise(&self, promise: Promise) -> Result<(), PromiseError> {
        let shared = self.shared();
        let maintenance = shared.lock_maintenance_in_time().map_err(ChangeError::Poisoned)?;
        let stands = promised_in(&maintenance);
        drop(maintenance);
        if promise == stands {
            return Ok(());
        }
        if promise.epoch <= stands.epoch || promise.leader.node == 0 {
            return Err(PromiseError::Promised(stands));
        }
        self.follow();
        self.log.sync()?;
        let _turn = shared.take_turn();
        let mut maintenance = shared.lock_to_change()?;
        let stands = promised_in(&maintenance);
        if promise.epoch <= stands.epoch && promise != stands {
            return Err(PromiseError::Promised(stands));
        }
        let changed = maintenance.superblock.change(|superblock| {
            superblock.promised_epoch = promise.epoch;
            superblock.promised_to = promise.leader;
        });
        changed.map_err(|failure| shared.not_changed(failure))?;
        shared.set_epoch(promise.epoch);
        Ok(())
    }

    /// Stops accepting records: appends fail with [`AppendError::NotLeading`]. Accepted records are
    /// still written; [`Log::sync`] waits for them.
    pub fn follow(&self) {
        self.shared().lock_state().writer.stop_leading();
    }

    /// Whether this replica leads.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.shared().lock_state().writer.leads()
    }

    /// The durable records that this directory has lost, as found by an open that was allowed to
    /// continue without them; `None` if nothing is missing. This persists until
    /// [`clear_data_loss`](Replica::clear_data_loss). Such a replica may promise, but must not
    /// count for anything else: it may have acknowledged what it lacks.
    #[must_use]
    pub fn missing(&self) -> Option<Missing> {
        let maintenance = self.shared().lock_maintenance();
        Some(maintenance.superblock.current().missing).filter(|m| m.end_lsn > Lsn::NONE)
    }

    /// Records durably that nothing is missing anymore: this replica has fetched everything that it
    /// had acknowledged and that is part of the log.
    ///
    /// # Errors
    /// As for [`Log::set_cell`]. The change may or may not be stored.
    pub fn clear_data_loss(&self) -> Result<(), ChangeError> {
        let _turn = self.shared().take_turn();
        self.shared().change_superblock(|store| store.change(|s| s.missing = Missing::default()))
    }

    /// The end of the log, durable or not.
    #[must_use]
    pub fn end_place(&self) -> LogPosition {
        self.shared().lock_state().writer.end
    }

    /// The durable end of the log. If a repair marked the last records as lost, the position before
    /// them: another replica may have them.
    #[must_use]
    pub fn durable_place(&self) -> LogPosition {
        let place = self.shared().lock_state().writer.durable;
        match self.shared().before_loss {
            Some((end, before)) if end == place => before,
            _ => place,
        }
    }

    /// Records below this LSN are committed, as far as this replica knows, and are never removed.
    /// After an open this is the last stored value, which may be lower than the real one.
    #[must_use]
    pub fn commit_lsn(&self) -> Lsn {
        self.shared().commit_lsn()
    }

    /// Notes that records below this LSN are committed. This is not durable yet when the call
    /// returns. A lower value has no effect.
    pub fn set_commit_lsn(&self, lsn: Lsn) {
        let shared = self.shared();
        let before = shared.commit_lsn.fetch_max(lsn.get(), Ordering::AcqRel);
        if before < lsn.get() {
            shared.lock_state().writer.commit_lsn = Some(lsn);
            shared.progress.notify();
        }
    }

    /// The number of the oldest segment; 0 without one. Does not wait for the disk.
    #[must_use]
    pub fn first_segment(&self) -> u64 {
        self.shared().segments.first().map_or(0, |first| first.number())
    }

    /// The LSN with which the newest segment starts; 0 without one. Does not wait for the disk.
    #[must_use]
    pub fn newest_segment_lsn(&self) -> Lsn {
        self.shared().segments.last().map_or(Lsn::NONE, |last| last.header.base_lsn)
    }

    /// The position before the first segment. Its epoch is 0 at the start of a log, and if it is
    /// unknown.
    #[must_use]
    pub fn front_place(&self) -> LogPosition {
        self.shared().front()
    }

    /// Keeps this segment and later ones for other replicas, as long as that costs at most
    /// `bytes_max` bytes of segments that would otherwise be dropped. Beyond that the oldest ones
    /// go. [`u64::MAX`] keeps nothing; this is the initial state without
    /// [`Config::awaits_retain_from`].
    pub fn retain_from(&self, segment: u64, bytes_max: u64) {
        self.shared().retention.set(segment, bytes_max);
    }

    /// Keeps the dead records of streams from this LSN on, because another replica may need them;
    /// see [`Config::undo_seconds`]. There is no limit in bytes. [`Lsn::MAX`] keeps none; this is
    /// the initial state.
    pub fn retain_dead_from(&self, lsn: Lsn) {
        self.shared().retention.dead_lsn.store(lsn.get(), Ordering::Release);
    }

    /// The pieces after a position (segment and offset), durable or not: at least one, and at most
    /// `bytes_max` bytes if there are several.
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

    /// Whether the next segment is prepared, so that records will find room for a while.
    #[must_use]
    pub fn has_room(&self) -> bool {
        if !self.shared().has_threads {
            // A log with threads tries again to prepare it, also while nothing is appended.
            self.shared().run_maintenance();
        }
        let state = self.shared().lock_state();
        state.writer.has_prepared() && !state.writer.lacks_room()
    }

    /// Checks that the log has not failed.
    ///
    /// # Errors
    /// [`ChangeError::Poisoned`], with the failure.
    pub fn check(&self) -> Result<(), ChangeError> {
        self.shared().check_poison()
    }

    /// Whether the durable part of this log contains a position.
    ///
    /// # Errors
    /// As for [`Replica::read_raw`].
    pub fn holds(&self, place: LogPosition) -> Result<bool, ReadError> {
        self.shared().holds(place)
    }

    /// The digests of sealed segments from number `from` on, oldest first, at most `max`. Only
    /// segments before a committed record are included, and only if the scrub has computed the
    /// digest. Does not wait for the disk.
    #[must_use]
    pub fn digests(&self, from: u64, max: usize) -> Vec<SealedDigest> {
        let shared = self.shared();
        let commit_lsn = shared.commit_lsn();
        let sealed = shared.segments.from(from).into_iter().filter(|segment| segment.is_sealed());
        let committed = sealed.take_while(|segment| segment.extent().end_lsn < commit_lsn);
        let known = committed.filter_map(|segment| {
            let (segment, end_lsn, digest) =
                (segment.number(), segment.extent().end_lsn, segment.digest()?);
            Some(SealedDigest { segment, end_lsn, digest })
        });
        known.take(max).collect()
    }

    /// Damaged sealed segments that this node cannot repair itself, oldest first; see
    /// [`Log::damage`]. Includes segments that are not known to be committed: the leader may have
    /// to say so, and cannot be followed while an epoch start is damaged. Does not wait for the
    /// disk.
    #[must_use]
    pub fn damaged_segments(&self) -> Vec<u64> {
        self.shared().scrub.damage().iter().map(|damage| damage.segment).collect()
    }

    /// Starts the repair of a damaged sealed segment with data of other replicas.
    /// [`SegmentRepair::wanted`] returns the missing range, and [`Replica::read_range`] reads it on
    /// another node. Reads this replica's copy of the segment.
    ///
    /// # Errors
    /// See [`SegmentRepairError`].
    pub fn repair_segment(&self, segment: u64) -> Result<SegmentRepair, SegmentRepairError> {
        SegmentRepair::begin(self.shared(), segment)
    }

    /// The newest `max` epochs of the log, oldest first.
    #[must_use]
    pub fn epochs(&self, max: usize) -> Vec<EpochBoundary> {
        let shared = self.shared();
        let all = self.log.epochs();
        let newest = all.iter().skip(all.len().saturating_sub(max));
        newest.map(|started| begun(shared, started)).collect()
    }

    /// Removes everything after a position and keeps it in a fork. Like [`Log::truncate`], but cuts
    /// at the end of a batch, also if batches without records follow.
    ///
    /// # Errors
    /// As for [`Log::truncate`]; [`ChangeError::NoSuchPlace`] if no batch of this log ends there.
    pub fn truncate_to(&self, place: LogPosition) -> Result<Truncated, ChangeError> {
        self.shared().truncate_to(place)
    }
}

fn promised_in(maintenance: &Maintenance) -> Promise {
    let superblock = maintenance.superblock.current();
    Promise { epoch: superblock.promised_epoch, leader: superblock.promised_to }
}

fn begun(shared: &LogShared, started: &EpochEntry) -> EpochBoundary {
    let EpochEntry { epoch, start, segment, offset, .. } = *started;
    let block_bytes = u64::from(shared.config.block_bytes);
    let after = match (segment, shared.segments.get(segment)) {
        _ if offset > block_bytes => (segment, offset),
        (1, _) => (0, 0),
        (_, Some(kept)) => (segment - 1, kept.header.prev_end_offset),
        (_, None) => (segment, offset),
    };
    EpochBoundary { epoch, start, after }
}

/// The new ids of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewLineage {
    /// The lineage. Replicas of different lineages never sync.
    pub lineage_id: u128,
    /// The id of the directory. Promises that it gave under its old id no longer bind it.
    pub incarnation: u128,
}

impl Replica {
    /// Makes this replica the first one of a new lineage, with `cell` as its user cell, in one
    /// durable change. Nothing counts as missing anymore ([`Replica::missing`]). A state of another
    /// replica ([`Replica::state_lsn`]) that is ahead of this log is removed, because its records
    /// are lost.
    ///
    /// The open log keeps its old ids: close it and open it again.
    ///
    /// # Errors
    /// As for [`Log::set_cell`](crate::Log::set_cell), and for [`Replica::truncate_to`] if a state
    /// is removed.
    pub fn begin_lineage(&self, new: NewLineage, cell: &[u8]) -> Result<(), ChangeError> {
        self.change_lineage(change_to(new, cell)?)
    }

    /// Like [`Replica::begin_lineage`], and makes this log one without other replicas:
    /// [`Log::open`](crate::Log::open) accepts it from then on.
    ///
    /// # Errors
    /// As for [`Replica::begin_lineage`].
    pub fn leave_replicas(&self, new: NewLineage, cell: &[u8]) -> Result<(), ChangeError> {
        let change = change_to(new, cell)?;
        self.change_lineage(|superblock| {
            change(superblock);
            superblock.promised_to = LeaderId::default();
        })
    }

    fn change_lineage(&self, change: impl FnOnce(&mut Superblock)) -> Result<(), ChangeError> {
        let shared = self.shared();
        if self.state_lsn() > self.durable_place().lsn {
            return shared.give_up_state(change);
        }
        let _turn = shared.take_turn();
        shared.change_superblock(|store| store.change(change))
    }

    /// Like [`Replica::begin_lineage`], and removes every record from `lsn` on, committed or not,
    /// in the same durable change. The removed records are kept in a fork, as by
    /// [`Log::truncate`](crate::Log::truncate).
    ///
    /// # Errors
    /// As for [`Log::truncate`](crate::Log::truncate). After [`ChangeError::BeforeCheckpoints`],
    /// make a checkpoint there with [`Replica::checkpoint_earlier`].
    pub fn roll_back(
        &self,
        lsn: Lsn,
        new: NewLineage,
        cell: &[u8],
    ) -> Result<Truncated, ChangeError> {
        let shared = self.shared();
        if lsn == self.log().durable_lsn() {
            return self.begin_lineage(new, cell).map(|()| Truncated::nothing(lsn));
        }
        let change = change_to(new, cell)?;
        shared.truncate_with(lsn, true, |superblock| {
            shared.commit_lsn.fetch_min(lsn.get(), Ordering::AcqRel);
            if superblock.beginning.state_lsn > lsn {
                // This state of another replica has removed records.
                superblock.beginning.state_lsn = Lsn::NONE;
            }
            change(superblock);
        })
    }

    /// Takes a checkpoint of a state before the newest checkpoint. [`Replica::roll_back`] to `lsn`
    /// then keeps it. The next regular checkpoint may remove it.
    ///
    /// # Errors
    /// As for [`Log::checkpoint`](crate::Log::checkpoint), except [`ChangeError::Outdated`].
    pub fn checkpoint_earlier(
        &self,
        lsn: Lsn,
        mut save: impl FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), ChangeError> {
        self.shared().checkpoint(lsn, Placement::Earlier, &mut save)
    }
}

/// The change of the superblock that starts a lineage.
fn change_to(new: NewLineage, cell: &[u8]) -> Result<impl FnOnce(&mut Superblock), ChangeError> {
    check_cell(cell)?;
    Ok(move |superblock: &mut Superblock| {
        superblock.lineage_id = new.lineage_id;
        superblock.incarnation = new.incarnation;
        superblock.missing = Missing::default();
        superblock.cell = cell.to_vec();
    })
}

#[doc(hidden)]
#[allow(missing_docs, clippy::missing_errors_doc)]
impl Replica {
    #[deprecated = "use `install_snapshot`"]
    pub fn begin_anew(
        &self,
        beginning: &LogStart,
        kept_lsn: Lsn,
        state_lsn: Lsn,
    ) -> Result<Truncated, ChangeError> {
        self.install_snapshot(beginning, kept_lsn, state_lsn)
    }

    #[deprecated = "use `clear_data_loss`"]
    pub fn refilled(&self) -> Result<(), ChangeError> {
        self.clear_data_loss()
    }

    #[deprecated = "use `read_buffer`"]
    #[must_use]
    pub fn read_feed(&self, from: (u64, u64), bytes_max: usize) -> BufferRead {
        self.read_buffer(from, bytes_max)
    }

    #[deprecated = "use `repair_segment`"]
    pub fn splice(&self, segment: u64) -> Result<SegmentRepair, SegmentRepairError> {
        self.repair_segment(segment)
    }
}
