//! A tiered log: an operator turns tiering on, each node finds out what the backup has archived,
//! and drops that. Clients read the cold records on every node, also while the store is down.
//!
//! Invariants
//!  SIM-TIERING-1. Each node can read every live record. A cold read fails only with
//!      `ReadError::Cold`, and only while the store is down, or is compacted beyond that
//!      node's table.
//!  SIM-TIERING-2. The backup has one span, which reaches the local start of every node.
//!  SIM-TIERING-3. A snapshot omits only archived segments, and only while its sender may drop
//!      them. Its receiver knows at once that the omitted records exist.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairnlog_backup::{
    ArchiveReading, Archiver, BackupError, ColdCache, ColdReader, MemoryStore, Replaced, Span,
    Store, StoreError, Version,
};
use cairnlog_engine::cold::{Archived, ColdAccess, with_cold_access};
use cairnlog_engine::errors::ReadError;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::{Config, Lsn, LsnRange};
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::snapshot_install::Offer;

use super::World;
use super::machine::LOG_ID;
use super::request::{Change, JOBS};
use crate::sim::record::RecordHeader;
use crate::sim::{Broken, CompactionReport, TieringReport};

/// The operator turns tiering on before this time, or as soon as possible after it.
const TIERING_MS_MAX: u64 = 6000;
/// The share of rounds in which an outage of the store begins, and its longest duration.
const OUTAGE_PER_MILLE: u64 = 15;
const OUTAGE_MS_MAX: u64 = 2500;
/// The share of rounds after which a node may not drop, as if it had found the backup damaged.
const OBSTACLE_PER_MILLE: u64 = 100;
/// The share of rounds in which a node drops all that it may is one of these.
const TRIM_PER_MILLE: [u64; 3] = [15, 60, 500];
/// Three segments, so that a node with this limit always wants to drop.
const RETAIN_DISK_BYTES: u64 = 384 << 10;
/// A cache has room for about two objects.
const CACHE_BYTES: usize = 256 << 10;
/// A node archives at most this many segments in a round.
const ARCHIVED_SEGMENTS_MAX: usize = 16;
/// The share of rounds in which a client reads, and how many records it reads.
const READ_PER_MILLE: u64 = 400;
const READ_RECORDS: usize = 40;

/// The state of a run with a tiered log.
#[derive(Debug)]
pub(super) struct TieredRun {
    store: Arc<UnreliableStore>,
    tiering_ms: u64,
    outage_end_ms: u64,
    trim_per_mille: u64,
    /// The starts of the short snapshots that were offered.
    short_starts: BTreeSet<Lsn>,
    report: TieringReport,
}

/// The store of the backup, as the nodes reach it.
#[derive(Debug)]
struct UnreliableStore {
    store: Arc<MemoryStore>,
    is_down: AtomicBool,
}

impl UnreliableStore {
    fn reach(&self, operation: &'static str, name: &str) -> Result<&MemoryStore, StoreError> {
        if self.is_down.load(Ordering::Relaxed) {
            let reason = "the simulated store is down".to_owned();
            return Err(StoreError { operation, name: name.to_owned(), reason });
        }
        Ok(&self.store)
    }
}

impl Store for UnreliableStore {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
        self.reach("read", name)?.get(name)
    }

    fn head(&self, name: &str) -> Result<Option<(u64, Version)>, StoreError> {
        self.reach("find", name)?.head(name)
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        self.reach("write", name)?.put(name, bytes)
    }

    fn replace(&self, name: &str, bytes: Vec<u8>, version: Option<&Version>) -> Replaced {
        self.reach("write", name)?.replace(name, bytes, version)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.reach("delete", name)?.delete(name)
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        self.reach("list", folder)?.list(folder)
    }
}

/// Why a read has ended early.
enum ReadFailure {
    /// The client would try again.
    Cold(String),
    /// The client gets a wrong result, or gives up.
    Wrong(String),
}

impl From<ReadError> for ReadFailure {
    fn from(error: ReadError) -> ReadFailure {
        let text = error.to_string();
        if error.is_cold() { ReadFailure::Cold(text) } else { ReadFailure::Wrong(text) }
    }
}

impl From<StreamError> for ReadFailure {
    fn from(error: StreamError) -> ReadFailure {
        let text = error.to_string();
        if error.is_cold() { ReadFailure::Cold(text) } else { ReadFailure::Wrong(text) }
    }
}

/// What the operator and the nodes do.
impl World {
    /// Runs a cluster of [`World::compacting`] to the end, with level 10, a backup and a tiered
    /// log. The run must not have a disaster.
    ///
    /// # Errors
    /// Returns the first guarantee that was violated.
    pub fn run_with_tiering(self) -> Result<TieringReport, Broken> {
        let mut world = self.with_bundles().with_backup();
        let store = UnreliableStore { store: world.store(), is_down: AtomicBool::new(false) };
        let tiered = TieredRun {
            store: Arc::new(store),
            tiering_ms: world.random.below(TIERING_MS_MAX),
            outage_end_ms: 0,
            trim_per_mille: world.random.pick(&TRIM_PER_MILLE),
            short_starts: BTreeSet::new(),
            report: TieringReport::default(),
        };
        world.backup_mut().tiered = Some(tiered);
        world.run_to_end()?;

        let report = world.tiered_mut().report.clone();
        let compaction = CompactionReport { cluster: world.report, ..world.compaction_report };
        Ok(TieringReport { compaction, ..report })
    }

    fn tiered(&self) -> Option<&TieredRun> {
        self.backup.as_ref()?.tiered.as_ref()
    }

    fn tiered_mut(&mut self) -> &mut TieredRun {
        self.backup_mut().tiered.as_mut().expect("the run has a tiered log")
    }

    pub(super) fn is_tiered_run(&self) -> bool {
        self.tiered().is_some()
    }

    pub(super) fn is_store_down(&self) -> bool {
        self.tiered().is_some_and(|tiered| tiered.store.is_down.load(Ordering::Relaxed))
    }

    /// Limits the disk of a node that starts. Before the log is tiered, the limit would delete
    /// records. So only a directory that has already dropped a segment gets it.
    pub(super) fn limit_disk_of_tiered_log(&self, id: NodeId, config: &mut Config) {
        if self.is_tiered_run() && self.machines[&id].first_segment > 1 {
            config.retain_disk_bytes = Some(RETAIN_DISK_BYTES);
            // As in a server, the log then drops nothing before it knows whether it is tiered.
            config.awaits_retain_from = true;
        }
    }

    /// Lets a log read its cold records, in a run with a tiered log.
    pub(super) fn attach_cold_store(&self, replica: &Replica) {
        let Some(tiered) = self.tiered() else { return };
        let store = Arc::clone(&tiered.store);
        let cache = ColdCache::without_threads(CACHE_BYTES);
        let reader = ColdReader::new(cache, store, LOG_ID, self.log_settings.lineage_id);
        replica.log().set_cold_store(Arc::new(reader));
    }

    /// Runs a round of tiering on a node. The checker must have read its committed records.
    pub(super) fn run_tiering(&mut self, id: NodeId) -> Result<(), Broken> {
        if !self.is_tiered_run() {
            return Ok(());
        }
        self.begin_or_end_outage();
        self.check_backup_reaches(id)?;
        let storage = Arc::clone(&self.running(id).storage);
        let replica = storage.replica();
        let log = replica.log();
        if log.tiering().is_none() {
            let is_due = self.now_ms >= self.tiered_mut().tiering_ms;
            if is_due && replica.has_level_10() && self.manifest().is_some() {
                self.send_change(id, Change::Tier(log.oldest_lsn()))?;
            }
            return Ok(());
        }

        self.archive(id)?;
        let trim_per_mille = self.tiered_mut().trim_per_mille;
        if log.archived().may_drop && self.random.per_mille(trim_per_mille) {
            // On a full disk this may fail.
            let trimmed = log.trim(log.durable_lsn());
            self.trace(id, || format!("has dropped what is archived: {trimmed:?}"));
        }
        if self.random.per_mille(READ_PER_MILLE) {
            self.read_cold_records(id)?;
        }
        Ok(())
    }

    fn begin_or_end_outage(&mut self) {
        let now_ms = self.now_ms;
        if self.random.per_mille(OUTAGE_PER_MILLE) {
            let duration_ms = self.random.below(OUTAGE_MS_MAX);
            self.tiered_mut().outage_end_ms = now_ms + duration_ms;
        }
        let is_down = !self.is_healed() && now_ms < self.tiered_mut().outage_end_ms;
        self.tiered_mut().store.is_down.store(is_down, Ordering::Relaxed);
    }

    /// Does what the archiving thread of a server does. Dropping continues during an outage.
    fn archive(&mut self, id: NodeId) -> Result<(), Broken> {
        let reading = if self.running(id).node().leads() {
            ArchiveReading::DownloadAndIndex
        } else {
            self.random.pick(&[ArchiveReading::IndexOnly, ArchiveReading::Download])
        };
        let has_obstacle = self.random.per_mille(OBSTACLE_PER_MILLE);
        let store = Arc::clone(&self.tiered_mut().store);
        let log = self.running(id).storage.replica().log();
        let start_lsn = log.archived().end_lsn.max(log.first_lsn());
        let ends = log.segment_ends(start_lsn, ARCHIVED_SEGMENTS_MAX);
        let lineage_id = self.log_settings.lineage_id;
        match Archiver::default().advance(&*store, lineage_id, start_lsn, &ends, reading) {
            Ok(end_lsn) => {
                let is_tiered = self.manifest().is_some_and(|manifest| manifest.is_tiered());
                log.set_archived(Archived { end_lsn, may_drop: is_tiered && !has_obstacle });
                Ok(())
            }
            Err(BackupError::Store(_)) if self.is_store_down() => Ok(()),
            Err(error) => Err(Broken(format!("node {id} cannot archive: {error}"))),
        }
    }
}

/// The checks.
impl World {
    /// Whether a log that continues alone can read all its records now. After a snapshot, it must
    /// have reached the checkpoint.
    pub(super) fn has_all_records(&self, replica: &Replica) -> bool {
        let log = replica.log();
        if !self.is_tiered_run() || log.first_lsn() <= Lsn::FIRST {
            return true;
        }
        let end_lsn = replica.commit_lsn().min(log.durable_lsn());
        let needed_lsn = self.backup_horizon_lsn().max(replica.horizon_lsn());
        !self.is_store_down() && end_lsn >= needed_lsn.max(replica.state_lsn())
    }

    fn backup_horizon_lsn(&self) -> Lsn {
        let spans = self.manifest().map(|manifest| manifest.spans).unwrap_or_default();
        spans.iter().map(Span::horizon_lsn).max().unwrap_or(Lsn::NONE)
    }

    fn backup_end_lsn(&self) -> Lsn {
        self.manifest().and_then(|manifest| manifest.end_place()).map_or(Lsn::FIRST, |end| end.lsn)
    }

    /// SIM-TIERING-2.
    fn check_backup_reaches(&self, id: NodeId) -> Result<(), Broken> {
        if self.manifest().is_some_and(|manifest| manifest.spans.len() > 1) {
            return Err(Broken("the backup has a second span".to_owned()));
        }
        let log = self.running(id).storage.replica().log();
        let needed_lsn = log.first_lsn().max(log.archived().end_lsn);
        let end_lsn = self.backup_end_lsn();
        if end_lsn < needed_lsn {
            return Err(Broken(format!(
                "node {id} relies on the backup up to LSN {needed_lsn}, but it ends at {end_lsn}"
            )));
        }
        Ok(())
    }

    /// SIM-TIERING-3, for the sender.
    pub(super) fn check_offer(&mut self, id: NodeId, offer: &Offer) -> Result<(), Broken> {
        let log = self.running(id).storage.replica().log();
        let start_lsn = offer.beginning.at.lsn;
        if !self.is_tiered_run() || start_lsn <= log.first_lsn() {
            return Ok(());
        }
        let archived = log.archived();
        if !archived.may_drop || start_lsn > archived.end_lsn.min(offer.state_lsn) {
            return Err(Broken(format!("node {id} offers {offer:?} with {archived:?}")));
        }
        self.tiered_mut().short_starts.insert(start_lsn);
        Ok(())
    }

    /// SIM-TIERING-3, for the receiver.
    pub(super) fn check_installed_snapshot(&mut self, id: NodeId) -> Result<(), Broken> {
        let Some(tiered) = self.tiered() else { return Ok(()) };
        let log = self.running(id).storage.replica().log();
        if log.oldest_lsn() > Lsn::FIRST {
            return Err(Broken(format!("node {id} takes what its snapshot omits for deleted")));
        }
        let is_short = tiered.short_starts.contains(&log.first_lsn());
        self.tiered_mut().report.short_snapshots += u64::from(is_short);
        Ok(())
    }

    /// SIM-TIERING-1: a client reads from a random cold LSN, and another one from a random job.
    fn read_cold_records(&mut self, id: NodeId) -> Result<(), Broken> {
        let storage = Arc::clone(&self.running(id).storage);
        let replica = storage.replica();
        let local_lsn = replica.log().first_lsn();
        if local_lsn <= Lsn::FIRST {
            return Ok(());
        }
        let start_lsn = Lsn::FIRST.plus(self.random.below(local_lsn.since(Lsn::FIRST)));
        let lsns = start_lsn..start_lsn.plus(READ_RECORDS as u64).min(local_lsn);
        let draw = self.random.number();

        // `begin_saving` would cancel a checkpoint that waits.
        let tables = &self.running(id).tables;
        let streams = tables.streams().filter(|_| !tables.awaits_commit());
        let result = with_cold_access(ColdAccess::Wait, || -> Result<u64, ReadFailure> {
            let count = self.read_lsns(replica, lsns)?;
            if let Some(streams) = streams {
                self.read_jobs(streams, draw)?;
            }
            Ok(count)
        });
        let table_lsn = streams.map_or(Lsn::NONE, |streams| streams.begin_saving().lsn());
        let known_lsn = table_lsn.min(replica.commit_lsn()).min(replica.log().durable_lsn());
        match result {
            Ok(count) => self.tiered_mut().report.cold_reads += count,
            Err(ReadFailure::Cold(_)) if self.is_store_down() => {
                self.tiered_mut().report.reads_in_outages += 1;
            }
            Err(ReadFailure::Cold(_)) if known_lsn < self.backup_horizon_lsn() => {}
            Err(ReadFailure::Cold(text) | ReadFailure::Wrong(text)) => {
                return Err(Broken(format!("node {id} reads cold records: {text}")));
            }
        }
        Ok(())
    }

    /// Compares committed records with the history. Returns how many the log has.
    fn read_lsns(&self, replica: &Replica, lsns: LsnRange) -> Result<u64, ReadFailure> {
        let mut next_lsn = lsns.start;
        let mut count = 0;
        for result in replica.log().iter(lsns.clone())?.skipping_removed() {
            let record = result?;
            if record.lsn < next_lsn || self.checker.committed(record.lsn) != Some(record.bytes()) {
                return Err(ReadFailure::Wrong(format!("LSN {} has another record", record.lsn)));
            }
            self.check_none_lives(next_lsn..record.lsn)?;
            next_lsn = record.lsn.next();
            count += 1;
        }
        self.check_none_lives(next_lsn..lsns.end)?;
        Ok(count)
    }

    /// Checks records that a read has skipped. The backup compacts by the newest node's checkpoint.
    fn check_none_lives(&self, lsns: LsnRange) -> Result<(), ReadFailure> {
        let deaths = self.checker.history().deaths();
        for lsn in (lsns.start.get()..lsns.end.get()).map(Lsn::new) {
            let is_from_client =
                self.checker.committed(lsn).and_then(RecordHeader::decode).is_some();
            if is_from_client && !deaths.was_dead_at(lsn, Lsn::MAX) {
                return Err(ReadFailure::Wrong(format!("the live record {lsn} is missing")));
            }
        }
        Ok(())
    }

    /// Reads some jobs, from one that `draw` selects. Clients never delete that stream.
    fn read_jobs(&self, streams: &ReplicaStreams, draw: u64) -> Result<(), ReadFailure> {
        // The table of a leader has uncommitted records, and that of a snapshot has future ones.
        let is_readable = streams.begin_saving().lsn() == streams.committed_lsn();
        if !is_readable || !streams.has(JOBS) {
            return Ok(());
        }
        let job_count = streams.info(JOBS).0?.sequences.end;
        let first_job = draw % job_count.max(1);
        let mut records = streams.read(JOBS, first_job)?;
        for job in (first_job..job_count).take(READ_RECORDS) {
            let Some(found) = records.next().transpose()? else {
                return Err(ReadFailure::Wrong(format!("the jobs end at {job} of {job_count}")));
            };
            let committed = self.checker.committed(found.record.lsn);
            if found.sequence != job || committed != Some(found.record.bytes()) {
                return Err(ReadFailure::Wrong(format!("job {job} has another record")));
            }
        }
        Ok(())
    }

    /// SIM-TIERING-1 and SIM-TIERING-2, if the log is tiered. All nodes have recovered.
    pub(super) fn check_final_cold_records(&mut self) -> Result<(), Broken> {
        if !self.is_tiered_run() {
            return Ok(());
        }
        for id in self.node_ids() {
            self.check_backup_reaches(id)?;
            let replica = self.running(id).storage.replica();
            let lsns = Lsn::FIRST..replica.log().first_lsn();
            let result = with_cold_access(ColdAccess::Wait, || self.read_lsns(replica, lsns));
            if let Err(ReadFailure::Cold(text) | ReadFailure::Wrong(text)) = result {
                return Err(Broken(format!("in the end node {id} reads cold records: {text}")));
            }
            let dropped_segments = replica.first_segment().saturating_sub(1);
            self.tiered_mut().report.dropped_segments += dropped_segments;
        }
        Ok(())
    }
}
