//! What it costs to read a period from a backup. The tests of `cairnlog read --backup` check what
//! it returns.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::{
    Copier, DirectorySource, LogBackup, MemoryStore, Replaced, Store, StoreError, Target, Version,
};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::Config;
use cairnlog_engine::streams::{StreamLog, StreamSettings};
use parking_lot::Mutex;

/// Counts the reads of each object of batches, and allows no change.
#[derive(Debug)]
struct ReadOnly {
    objects: Arc<MemoryStore>,
    reads: Mutex<BTreeMap<String, u32>>,
}

impl Store for ReadOnly {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
        if name.starts_with("segments/") {
            *self.reads.lock().entry(name.to_owned()).or_default() += 1;
        }
        self.objects.get(name)
    }

    fn head(&self, name: &str) -> Result<Option<(u64, Version)>, StoreError> {
        self.objects.head(name)
    }

    fn put(&self, name: &str, _: Vec<u8>) -> Result<(), StoreError> {
        panic!("{name} is written")
    }

    fn replace(&self, name: &str, _: Vec<u8>, _: Option<&Version>) -> Replaced {
        panic!("{name} is replaced")
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        panic!("{name} is deleted")
    }
}

/// Appends a record that fills a third of a segment for each offset. Returns a time after them.
fn fill(log: &StreamLog, offsets: Range<u64>) -> u64 {
    for _ in offsets {
        log.append("s", &[vec![7_u8; 16_000]]).unwrap();
    }
    std::thread::sleep(Duration::from_millis(2));
    let time_ms = now_ms();
    std::thread::sleep(Duration::from_millis(2));
    time_ms
}

/// PERIOD-3. The backup has neither a checkpoint before the period, nor the creation near it.
#[test]
fn a_period_costs_only_its_objects() {
    let directory = tempfile::tempdir().unwrap();
    // An object has at most one segment.
    let log = StreamLog::open(directory.path(), Config::with_segment_bytes(64 << 10)).unwrap();
    log.create("s", StreamSettings::default()).unwrap();
    let times_ms = fill(&log, 0..30)..fill(&log, 30..34);
    fill(&log, 34..60);
    log.close().unwrap();
    let objects = Arc::new(MemoryStore::default());
    let mut source = DirectorySource::open(directory.path()).unwrap();
    Copier::new(objects.clone()).copy(&mut source, true, &mut |_| ()).unwrap();

    let store = ReadOnly { objects, reads: Mutex::default() };
    let backup = LogBackup::all(&store, false).unwrap().remove(0);
    let is_watched = |name: &str| name == "s";
    let newest = backup.history_near(Target::End, is_watched).unwrap();
    let period = backup.search_period(&times_ms, &newest, is_watched, &mut |_| ()).unwrap();
    let mut offsets = Vec::new();
    let lacks = period.read(
        &mut |records| {
            offsets.extend(records.iter().map(|(_, record)| record.sequence));
            ControlFlow::Continue(())
        },
        &mut |_| (),
    );
    assert_eq!((offsets, lacks.unwrap()), (vec![30, 31, 32, 33], Vec::new()));
    let reads = store.reads.lock();
    assert!(reads.len() <= 3 && reads.values().all(|count| *count <= 2), "{reads:?}");
}
