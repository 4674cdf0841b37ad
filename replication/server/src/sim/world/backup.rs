//! A backup of a cluster that compacts. It is copied from any node at times, and is pruned, erased
//! and restored. No node waits for it, so it often has to be copied through gaps.
//!
//! Invariants
//!  SIM-BACKUP-1. Every LSN that the manifest offers can be restored, also after a failure of the
//!      store. The restored log has the streams of that LSN, with all their records.
//!  SIM-BACKUP-2. No object of a backup that reports an erasure as complete has an erased record.
//!  SIM-BACKUP-3. Once the faults have ended, the backup reaches the end of the log, and erases.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::{
    BackupError, CachedRawReader, Copier, Kept, Manifest, MemoryStore, Restorable, Source,
    SourceCheckpoint, SourceError, SourceState, erase_copied, prune, read_manifest, restore_on,
    server_source_state,
};
use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_format::packed::{unpack_object, unpacked_bytes};
use cairnlog_protocol::node_id::NodeId;

use super::tiering::TieredRun;
use super::{Recovery, World};
use crate::driver::storage::Storage;
use crate::sim::Broken;
use crate::sim::check::DiskState;
use crate::sim::record::numbers_in_streams;

/// The pause between two rounds is below one of these times.
const PAUSE_MS_MAX: [u64; 3] = [500, 2000, 6000];
/// The share of rounds in which the store may fail, and within how many changes.
const FAILURE_PER_MILLE: u64 = 300;
const FAILURE_CHANGES_MAX: u64 = 20;
/// The node compacts during a copy, after fewer than this many reads.
const READS_BEFORE_COMPACTION_MAX: u64 = 12;
const PRUNE_PER_MILLE: u64 = 500;
const KEPT_CHECKPOINTS: [usize; 3] = [1, 1, 3];
const RESTORE_PER_MILLE: u64 = 350;
/// The share of restores that end before the end of the backup.
const EARLIER_POINT_PER_MILLE: u64 = 500;
/// The longest atomic append creates a stream, adds a record, and commits a position.
const APPEND_RECORDS_MAX: u64 = 3;
/// With keys, it creates two streams, configures one, adds a record to each, and enables expiry.
const KEYED_APPEND_RECORDS_MAX: u64 = 6;
/// The end of a transaction has the outcome, two markers, and a position or the next epoch.
const TRANSACTIONAL_APPEND_RECORDS_MAX: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct Backup {
    store: Arc<MemoryStore>,
    next_round_ms: u64,
    /// The backup has erased what was dead at this LSN.
    erased_lsn: Lsn,
    /// See [`World::run_with_tiering`].
    pub(super) tiered: Option<TieredRun>,
}

/// The log of a running node, as a server offers it to its copier.
struct NodeSource<'a> {
    storage: &'a Storage,
    reader: CachedRawReader,
    streams: Option<&'a ReplicaStreams>,
    /// The node does the compaction that is due when this many more reads have happened.
    reads_before_compaction: Option<u64>,
}

impl Source for NodeSource<'_> {
    fn state(&mut self) -> Result<SourceState, SourceError> {
        // No restore to a time is simulated, so the time is of no use.
        Ok(server_source_state(self.storage.served(), 0))
    }

    fn read(
        &mut self,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, SourceError> {
        if let (Some(streams), Some(0)) = (self.streams, self.reads_before_compaction) {
            // On a full or damaged disk this may fail.
            let _ = streams.drop_dead();
        }
        self.reads_before_compaction =
            self.reads_before_compaction.and_then(|reads| reads.checked_sub(1));
        self.reader.read(from, bytes_max, || self.storage.replica().read_raw(from))
    }

    fn checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        Ok(self.storage.replica().log().newest_checkpoint()?.map(SourceCheckpoint::from))
    }
}

impl World {
    /// Adds a backup to a run of [`World::compacting`].
    #[must_use]
    pub fn with_backup(mut self) -> World {
        self.backup = Some(Backup::default());
        self
    }

    pub(super) fn backup_mut(&mut self) -> &mut Backup {
        self.backup.as_mut().expect("the run has a backup")
    }

    pub(super) fn store(&self) -> Arc<MemoryStore> {
        Arc::clone(&self.backup.as_ref().expect("the run has a backup").store)
    }

    /// `None` until the first copy has stored the manifest.
    pub(super) fn manifest(&self) -> Option<Manifest> {
        read_manifest(&*self.store()).ok()
    }

    /// Whether a compacted object of the backup begins in this range.
    fn has_gaps_in(&self, lsns: Range<Lsn>) -> bool {
        let spans = self.manifest().map(|manifest| manifest.spans).unwrap_or_default();
        let mut objects = spans.iter().flat_map(|span| &span.objects);
        objects.any(|object| lsns.contains(&object.start.lsn) && object.is_compacted())
    }

    /// Runs a round of the backup with this node as its source, if one is due. The checker must
    /// have read the node's committed records.
    pub(super) fn run_backup(&mut self, id: NodeId) -> Result<(), Broken> {
        let is_due = self.backup.as_ref().is_some_and(|backup| self.now_ms >= backup.next_round_ms);
        if !is_due || self.is_store_down() {
            return Ok(());
        }
        let pause_ms_max = self.random.pick(&PAUSE_MS_MAX);
        self.backup_mut().next_round_ms = self.now_ms + self.random.below(pause_ms_max);
        let store = self.store();
        let may_fail = self.random.per_mille(FAILURE_PER_MILLE);
        store.fail_after(may_fail.then(|| self.random.below(FAILURE_CHANGES_MAX)));
        let reads_before_compaction = self.random.below(READS_BEFORE_COMPACTION_MAX);
        self.copy_to_backup(id, Some(reads_before_compaction))?;

        if self.manifest().is_some() {
            if self.random.per_mille(PRUNE_PER_MILLE) {
                self.prune_backup(id)?;
            }
            self.erase_in_backup(id)?;
        }
        store.fail_after(None);

        let Some(lsns) = self.restorable_lsns() else { return Ok(()) };
        if self.due_recovery(id) == Some(Recovery::Restore) {
            let disk = self.restore_backup(id, lsns.end)?;
            return self.start_new_cluster(id, disk, lsns.end);
        }
        if self.random.per_mille(RESTORE_PER_MILLE) {
            let is_earlier = self.random.per_mille(EARLIER_POINT_PER_MILLE);
            let earlier_lsn = lsns.start.plus(self.random.below(lsns.end.since(lsns.start) + 1));
            self.restore_backup(id, if is_earlier { earlier_lsn } else { lsns.end })?;
        }
        Ok(())
    }

    fn copy_to_backup(
        &mut self,
        id: NodeId,
        reads_before_compaction: Option<u64>,
    ) -> Result<(), Broken> {
        let end_before = self.manifest().and_then(|manifest| manifest.end_place());
        let end_lsn = end_before.map_or(Lsn::FIRST, |end| end.lsn);
        let process = self.running(id);
        let replica = process.storage.replica();
        let is_behind = replica.commit_lsn().min(replica.log().durable_lsn()) <= end_lsn;
        let mut source = NodeSource {
            storage: &process.storage,
            reader: CachedRawReader::default(),
            streams: process.tables.streams(),
            reads_before_compaction,
        };
        // A copier that is used again would decide by the real clock when it saves its manifest.
        // A prune would seldom gain enough from a compressed object to compact it.
        let mut copier = Copier::new(self.store()).with_packing(false);
        let result = copier.copy(&mut source, true, &mut |_| ());
        self.trace(id, || format!("is backed up from LSN {end_lsn}: {result:?}"));

        self.compaction_report.copied_with_gaps += u64::from(self.has_gaps_in(end_lsn..Lsn::MAX));
        match result {
            // The node is catching up, or another one has a later horizon.
            Err(BackupError::NoCheckpoint(_)) => Ok(()),
            // The node may have records that a later leader has replaced.
            Err(BackupError::Diverged(_)) if is_behind => Ok(()),
            Err(BackupError::Source(_)) if self.disk_state(id) == DiskState::Damaged => Ok(()),
            result => self.unless_interrupted("copy", result).map(drop),
        }
    }

    /// The result of a step; `None` if the store has failed. Any other error is a violation.
    fn unless_interrupted<T>(
        &mut self,
        step: &str,
        result: Result<T, BackupError>,
    ) -> Result<Option<T>, Broken> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(BackupError::Store(_)) => {
                self.compaction_report.interrupted_backups += 1;
                Ok(None)
            }
            Err(error) => Err(Broken(format!("cannot {step} the backup: {error}"))),
        }
    }

    fn prune_backup(&mut self, id: NodeId) -> Result<(), Broken> {
        // Simulated times lie in the past, so only the number of checkpoints limits the prune.
        let checkpoints = self.random.pick(&KEPT_CHECKPOINTS);
        let kept = Kept { checkpoints, time: Some(Duration::ZERO) };
        let result = prune(&*self.store(), kept, true, &mut |_| ());
        let result = result.map(|pruned| pruned.compacted_objects);
        self.trace(id, || format!("has pruned the backup, and compacted objects: {result:?}"));
        let compacted = self.unless_interrupted("prune", result)?;
        self.compaction_report.compacted_by_prunes += compacted.unwrap_or(0);
        Ok(())
    }

    /// The `end_lsn` of the last erasure that a node has finished, and that is therefore committed.
    fn erased_lsn_of(&self, id: NodeId) -> Lsn {
        self.running(id)
            .tables
            .streams()
            .map_or(Lsn::NONE, |streams| streams.compaction().erased_lsn)
    }

    /// Erases in the backup what this node has erased (SIM-BACKUP-2).
    fn erase_in_backup(&mut self, id: NodeId) -> Result<(), Broken> {
        let end_lsn = self.erased_lsn_of(id);
        if end_lsn <= self.backup_mut().erased_lsn {
            return Ok(());
        }
        let result = erase_copied(&*self.store(), end_lsn, &mut |_| Ok(()));
        self.trace(id, || format!("has erased the backup up to LSN {end_lsn}: {result:?}"));
        let erasure = self.unless_interrupted("erase", result)?;
        if erasure.is_none_or(|erasure| erasure.restorable_from_lsn().is_none()) {
            return Ok(());
        }
        self.backup_mut().erased_lsn = end_lsn;

        let erased = self.numbers_of_dead_records(end_lsn);
        for (name, stored) in self.store().objects() {
            let unpacked = unpacked_bytes(&stored).map(|bytes| unpack_object(&stored, bytes));
            let unpacked =
                unpacked.transpose().map_err(|fault| Broken(format!("{name}: {fault}")))?;
            let numbers = numbers_in_streams(unpacked.as_ref().unwrap_or(&stored));
            if let Some(number) = numbers.iter().find(|found| erased.contains(found)) {
                return Err(Broken(format!(
                    "the backup has erased up to LSN {end_lsn}, but {name} has record {number}"
                )));
            }
        }
        self.compaction_report.erased_in_backups += erased.len() as u64;
        Ok(())
    }

    /// The newest range of LSNs at which a restored log can end, unless it would be empty.
    fn restorable_lsns(&self) -> Option<Restorable> {
        let manifest = self.manifest()?;
        manifest.restorable(manifest.spans.last()?).filter(|lsns| lsns.end > Lsn::FIRST)
    }

    /// Restores the backup as the directory of this node in a new cluster (SIM-BACKUP-1).
    fn restore_backup(&mut self, id: NodeId, end_lsn: Lsn) -> Result<SimDisk, Broken> {
        self.trace(id, || format!("restores the backup to LSN {end_lsn}"));
        let failure = |text| Broken(format!("the backup, restored to LSN {end_lsn}: {text}"));
        let disk = SimDisk::new(self.random.number());
        disk.pass_ms(self.now_ms);
        restore_on(&*self.store(), &disk, end_lsn).map_err(|error| failure(error.to_string()))?;
        self.continue_with(id, &disk, None).map_err(failure)?;

        self.verify_survivor(id, &disk, end_lsn).map_err(failure)?;
        let recoveries_before = self.keyed.report.recoveries_with_holes;
        let restored_lsn = self.check_survivor(&disk, end_lsn).map_err(failure)?;
        let report = &mut self.keyed.report;
        report.restores_with_holes += report.recoveries_with_holes - recoveries_before;
        // A restore drops an atomic append that `end_lsn` would split.
        let is_at_end = self.restorable_lsns().is_some_and(|lsns| lsns.end == end_lsn);
        let records_max = if self.keyed.is_on {
            KEYED_APPEND_RECORDS_MAX
        } else if self.transactional.is_on {
            TRANSACTIONAL_APPEND_RECORDS_MAX
        } else {
            APPEND_RECORDS_MAX
        };
        let dropped_max = if is_at_end { 0 } else { records_max - 1 };
        if !(restored_lsn..=restored_lsn.plus(dropped_max)).contains(&end_lsn) {
            return Err(failure(format!("it ends at LSN {restored_lsn}")));
        }
        self.compaction_report.restores += u64::from(self.has_gaps_in(Lsn::NONE..end_lsn));
        Ok(disk)
    }

    /// SIM-BACKUP-3, if the run has a backup. All nodes have recovered.
    pub(super) fn check_final_backup(&mut self) -> Result<(), Broken> {
        if self.backup.is_none() {
            return Ok(());
        }
        // Only some of the nodes may have a checkpoint at the horizon of the backup.
        let ids = self.node_ids();
        for id in &ids {
            self.copy_to_backup(*id, None)?;
        }
        self.erase_in_backup(ids[0])?;
        let erased_lsn = self.erased_lsn_of(ids[0]);
        if self.backup_mut().erased_lsn < erased_lsn {
            return Err(Broken(format!("in the end the backup has not erased up to {erased_lsn}")));
        }
        self.restore_backup(ids[0], self.checker.history().end_lsn()).map(drop)
    }
}
