//! Logs on simulated disks that know what they contain, and the check of a backup against them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairnlog_engine::replica::{LogPosition, Replica};
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamReader, StreamSettings};
use cairnlog_engine::{Config, Lsn};

use crate::store::{MemoryStore, Store};
use crate::{
    BackupErasure, BackupError, Copied, Copier, DirectorySource, Heads, LogStore, Manifest, NewLog,
    OwnedStore, Source, SourceCheckpoint, SourceError, SourceState, Swap, SwapOptions,
    erase_copied, open_history, prune_before, read_manifest, restore_on, verify,
};

/// The simulated clocks begin here, in the past of the real one.
pub(super) const START_MS: u64 = 1_700_000_000_000;

/// The records of each stream.
type Streams = BTreeMap<String, Vec<Vec<u8>>>;

/// An append to a stream, or its deletion.
#[derive(Clone)]
struct Step {
    end_lsn: Lsn,
    stream: String,
    record: Option<Vec<u8>>,
}

/// One log of a cluster.
pub(super) struct Node {
    pub(super) number: u32,
    pub(super) lineage_id: u128,
    pub(super) now_ms: u64,
    disk: SimDisk,
    log: StreamLog,
    steps: Vec<Step>,
}

/// A source that reports another lineage, as a log does after its promotion.
struct Promoted {
    source: DirectorySource,
    lineage_id: u128,
}

impl Source for Promoted {
    fn state(&mut self) -> Result<SourceState, SourceError> {
        Ok(SourceState { lineage_id: self.lineage_id, ..self.source.state()? })
    }

    fn read(&mut self, from: LogPosition, bytes: usize) -> Result<Option<Vec<u8>>, SourceError> {
        self.source.read(from, bytes)
    }

    fn checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        self.source.checkpoint()
    }

    fn horizon_checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        self.source.horizon_checkpoint()
    }
}

/// Short segments let a prune cut a short log. The disk does not compact, so that the backup has
/// something to compact.
fn config() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.fork_reserve_bytes = 0;
    config.parity = false;
    config.compact = Some(false);
    config
}

impl Node {
    /// A new log, in which compaction is on.
    pub(super) fn new(number: u32, lineage_id: u128) -> Node {
        let disk = SimDisk::new(lineage_id.try_into().unwrap());
        let node = Node::on(disk, number, lineage_id, START_MS, Vec::new());
        node.log.append_all(&[StreamAppend::to_log().compacting()]).unwrap();
        node
    }

    fn on(disk: SimDisk, number: u32, lineage_id: u128, now_ms: u64, steps: Vec<Step>) -> Node {
        disk.set_now_ms(now_ms);
        let log = StreamLog::open_on(Arc::new(disk.clone()), config()).unwrap();
        Node { number, lineage_id, now_ms, disk, log, steps }
    }

    /// Another node with the same records, in the same lineage.
    pub(super) fn replica(&self) -> Node {
        let disk = self.disk.after(PowerCut::KeepingAll);
        Node::on(disk, self.number, self.lineage_id, self.now_ms, self.steps.clone())
    }

    /// Like [`Node::replica`], but its disk gives up dead records in an erasure.
    pub(super) fn compacting_replica(&self) -> Node {
        let disk = self.disk.after(PowerCut::KeepingAll);
        disk.set_now_ms(self.now_ms);
        let mut config = config();
        config.compact = Some(true);
        let log = StreamLog::open_on(Arc::new(disk.clone()), config).unwrap();
        Node { disk, log, steps: self.steps.clone(), ..*self }
    }

    pub(super) fn at_level_10(self) -> Node {
        let disk = self.disk.after(PowerCut::KeepingAll);
        let (replica, _) = Replica::open_on(Arc::new(disk.clone()), config()).unwrap();
        replica.raise_to_level_10().unwrap();
        drop(replica);
        Node::on(disk, self.number, self.lineage_id, self.now_ms, self.steps)
    }

    /// This node's records below `end_lsn`, restored from a backup.
    pub(super) fn restored(&self, history: &dyn Store, end_lsn: Lsn) -> Node {
        let disk = SimDisk::new(end_lsn.get());
        disk.set_now_ms(self.now_ms);
        restore_on(&LogStore::new(history, self.number), &disk, end_lsn).unwrap();
        self.restored_on(disk, end_lsn)
    }

    /// Opens a disk to which this node's records below `end_lsn` were restored.
    pub(super) fn restored_on(&self, disk: SimDisk, end_lsn: Lsn) -> Node {
        let steps = self.steps.iter().filter(|step| step.end_lsn <= end_lsn).cloned().collect();
        Node::on(disk, self.number, !self.lineage_id, self.now_ms, steps)
    }

    pub(super) fn tiered(self) -> Node {
        let node = self.at_level_10();
        node.log.append_all(&[StreamAppend::to_log().tiering(Lsn::FIRST)]).unwrap();
        node
    }

    pub(super) fn end_lsn(&self) -> Lsn {
        self.log.log().end_lsn()
    }

    pub(super) fn set_time(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        self.disk.set_now_ms(self.now_ms);
    }

    /// Appends records that begin with the stream's name and the lineage. Seven fill a segment.
    pub(super) fn fill(&mut self, stream: &str, count: usize) {
        for _ in 0..count {
            self.set_time(self.now_ms + 10);
            let mut record =
                format!("{stream} {} {}", self.lineage_id, self.end_lsn()).into_bytes();
            record.resize(5000, b'.');
            let append = StreamAppend::to(stream).creating(StreamSettings::default());
            self.log.append_all(&[append.record(&record)]).unwrap();
            let end_lsn = self.end_lsn();
            self.steps.push(Step { end_lsn, stream: stream.to_owned(), record: Some(record) });
        }
    }

    pub(super) fn delete(&mut self, stream: &str) {
        if self.streams_at(Lsn::MAX).contains_key(stream) {
            self.log.delete(stream).unwrap();
            let end_lsn = self.end_lsn();
            self.steps.push(Step { end_lsn, stream: stream.to_owned(), record: None });
        }
    }

    pub(super) fn checkpoint(&mut self) {
        self.set_time(self.now_ms + 10);
        self.log.checkpoint().unwrap();
    }

    /// Deletes all streams but one, and the segments before its first record.
    pub(super) fn trim_to(&mut self, stream: &str) {
        // The log keeps the records after the older of its two checkpoints.
        self.checkpoint();
        for other in self.streams_at(Lsn::MAX).into_keys().filter(|other| other != stream) {
            self.delete(&other);
        }
        self.checkpoint();
        let steps = self.steps.iter().rev().filter(|step| step.stream == stream);
        let oldest = steps.take_while(|step| step.record.is_some()).last();
        // The creation of the stream precedes its first record.
        let first_lsn = oldest.map_or(self.end_lsn(), |step| Lsn::new(step.end_lsn.get() - 2));
        self.log.log().trim(first_lsn).unwrap();
    }

    /// Erases the dead records on the disk, and returns the end of the erasure.
    pub(super) fn erase_on_disk(&mut self) -> Lsn {
        let end_lsn = self.log.erase().unwrap().end_lsn;
        self.fill("kept", 1);
        self.checkpoint();
        end_lsn
    }

    pub(super) fn source(&self) -> Box<dyn Source> {
        let source = DirectorySource::open_on(Arc::new(self.disk.clone())).unwrap();
        Box::new(Promoted { source, lineage_id: self.lineage_id })
    }

    pub(super) fn new_log(&self, lineage_id: u128) -> NewLog<'static> {
        NewLog {
            log: self.number,
            lineage_id,
            end_lsn: self.end_lsn(),
            has_cold_records: false,
            source: self.source(),
        }
    }

    pub(super) fn copy(&self, store: Arc<dyn Store>) -> Result<Copied, BackupError> {
        self.copier(store).copy(&mut *self.source(), true, &mut |_| ())
    }

    pub(super) fn copier(&self, store: Arc<dyn Store>) -> Copier {
        let copier = Copier::new(Arc::new(LogStore::new(Arc::clone(&store), self.number)));
        // A prune would seldom gain enough from a compressed object to compact it.
        let copier = copier.with_packing(false);
        match self.number {
            1 => copier,
            // The inverse of `lineage_of`.
            _ => copier.with_owner(store, self.lineage_id % 1000),
        }
    }

    /// Appends records, takes a checkpoint, and copies both.
    pub(super) fn grow(&mut self, store: &Arc<MemoryStore>, stream: &str, count: usize) {
        self.fill(stream, count);
        self.checkpoint();
        self.copy(store.clone()).unwrap();
    }

    pub(super) fn prune(&self, store: &dyn Store, since_ms: u64) -> Result<(), BackupError> {
        let store = LogStore::new(store, self.number);
        let store = OwnedStore::new(&store, self.lineage_id);
        prune_before(&store, since_ms, &mut |_| Ok(())).map(|left| assert!(left.is_none()))
    }

    pub(super) fn erase(&self, store: &dyn Store, end_lsn: Lsn) -> Result<(), BackupError> {
        let store = LogStore::new(store, self.number);
        let store = OwnedStore::new(&store, self.lineage_id);
        let erasure = erase_copied(&store, end_lsn, &mut |_| Ok(()))?;
        assert_ne!(erasure, BackupErasure::NeedsCheckpoint);
        Ok(())
    }

    fn streams_at(&self, end_lsn: Lsn) -> Streams {
        let mut streams = Streams::new();
        for step in self.steps.iter().take_while(|step| step.end_lsn <= end_lsn) {
            match &step.record {
                Some(record) => {
                    streams.entry(step.stream.clone()).or_default().push(record.clone())
                }
                None => _ = streams.remove(&step.stream),
            }
        }
        streams
    }

    /// Checks that the history of an owner is intact, and restores the records of this node at its
    /// first and at its last point. Returns its end.
    #[track_caller]
    pub(super) fn assert_restored(&self, store: &Arc<MemoryStore>, owner_id: u128) -> Lsn {
        let history = history_of(store, owner_id);
        let history = LogStore::new(&*history, self.number);
        let manifest = read_manifest(&history).unwrap();
        assert_eq!(manifest.lineage_id, self.lineage_id);
        let ranges = manifest.spans.iter().flat_map(|span| manifest.restorable_ranges(span));
        let points = BTreeSet::from_iter(ranges.flat_map(|range| [range.start, range.end]));
        for end_lsn in points.iter().filter(|lsn| **lsn > Lsn::FIRST) {
            let disk = SimDisk::new(0);
            restore_on(&history, &disk, *end_lsn).unwrap();
            let is_equal = streams_on(&disk) == self.streams_at(*end_lsn);
            assert!(is_equal, "owner {owner_id} has other records at LSN {end_lsn}");
        }
        points.last().copied().unwrap_or(Lsn::NONE)
    }
}

fn streams_on(disk: &SimDisk) -> Streams {
    let reader = StreamReader::open_on(Arc::new(disk.clone())).unwrap();
    let mut streams = Streams::new();
    for info in reader.list("", None, 1000).unwrap() {
        let records = reader.read(&info.name, 0).unwrap();
        let records = records.map(|read| read.unwrap().record.bytes().to_vec());
        streams.insert(info.name.clone(), records.collect());
    }
    streams
}

pub(super) fn heads_of(store: &MemoryStore) -> Heads {
    Heads::read(store).unwrap()
}

pub(super) fn history_of(store: &Arc<MemoryStore>, owner_id: u128) -> Arc<dyn Store> {
    open_history(store.clone(), &heads_of(store), owner_id).unwrap()
}

pub(super) fn manifest_of(store: &Arc<MemoryStore>, owner_id: u128) -> Manifest {
    read_manifest(&*history_of(store, owner_id)).unwrap()
}

/// Checks that every history has all its objects.
#[track_caller]
pub(super) fn assert_intact(store: &Arc<MemoryStore>) {
    let heads = heads_of(store);
    for owner in heads.owners().iter().filter(|owner| heads.has_history(owner.id)) {
        let history = history_of(store, owner.id);
        for (log, _) in heads.logs.iter().filter(|(_, head)| head.has_log_of(owner.id)) {
            let history = LogStore::new(&*history, *log);
            for (name, ..) in read_manifest(&history).unwrap().all() {
                assert!(history.head(&name).unwrap().is_some(), "{} lacks {name}", owner.id);
            }
        }
    }
}

#[track_caller]
pub(super) fn assert_verified(store: &Arc<MemoryStore>, owner_id: u128) {
    let verified = verify(&*history_of(store, owner_id), true, &mut |_| ()).unwrap();
    assert_eq!((verified.damaged, verified.unlisted_objects), (Vec::new(), 0));
}

/// The lineage that a recovery gives to a log.
pub(super) fn lineage_of(owner_id: u128, log: u32) -> u128 {
    owner_id + 1000 * u128::from(log - 1)
}

pub(super) fn prepare(
    store: Arc<dyn Store>,
    nodes: &[&Node],
    owner_id: u128,
) -> Result<Swap<'static>, BackupError> {
    let heads = Heads::read(&*store)?;
    let logs = nodes.iter().map(|node| node.new_log(lineage_of(owner_id, node.number))).collect();
    let options = SwapOptions { now_ms: nodes[0].now_ms + 1, packs: false };
    Swap::prepare(store, &heads, logs, options, &mut |_| ())
}

pub(super) fn swap(
    store: Arc<dyn Store>,
    nodes: &[&Node],
    owner_id: u128,
) -> Result<(), BackupError> {
    let mut swap = prepare(store, nodes, owner_id)?;
    swap.commit_first_log()?;
    swap.commit_other_logs()
}

/// Recovers a cluster of one log from this node, and returns the node in its new lineage.
pub(super) fn recover(store: &Arc<MemoryStore>, mut node: Node, owner_id: u128) -> Node {
    swap(store.clone(), &[&node], owner_id).unwrap();
    node.lineage_id = owner_id;
    node.set_time(node.now_ms + 2);
    node
}
