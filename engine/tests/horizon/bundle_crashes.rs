//! Power cuts while a key is erased from bundles, and while a segment of bundles is packed.

use std::collections::HashSet;
use std::error::Error;
use std::sync::Mutex;

use cairnlog_engine::Config;
use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::{Explorer, PowerCut, Scenario, SimDisk};
use cairnlog_engine::streams::StreamLog;
use cairnlog_format::bundle::samples::{SampleRecord, bundle_of};
use cairnlog_format::bundle::{BundleCodec, NewBundle};

use super::bundles::{Seen, new_log_with, records_of, stored_records};
use super::fixture::{MARKER, assert_intact, assert_unmarked, erase, marked_files};
use crate::common::bundled::{assert_has_bundles, bundle_to};
use crate::common::{Random, config_of, sim};

/// The key of the records with [`MARKER`].
const ERASED_KEY: &[u8] = b"erased";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Erasure,
    Packing,
}

/// Three records. The second one has [`ERASED_KEY`].
fn marked_bundle(codec: BundleCodec) -> NewBundle {
    // Without these, the bundle would be too small a share of its batch to count for packing.
    let mut random = Random(1);
    let numbers: Vec<u64> = (0..80).map(|_| random.next()).collect();
    let record = |timestamp: u64, key: &[u8], text: &str| SampleRecord {
        timestamp,
        key: Some(key.to_vec()),
        value: Some(format!("{text}{numbers:x?}{}", " ".repeat(1500)).into_bytes()),
        headers: Vec::new(),
    };
    let records = [record(1, b"a", "tea"), record(3, ERASED_KEY, MARKER), record(2, b"b", "jam")];
    bundle_of(&records, codec).unwrap()
}

fn has_erased_key(record: &Seen) -> bool {
    record.key.as_deref() == Some(ERASED_KEY)
}

struct Rewrite {
    work: Work,
    config: Config,
    /// Each run starts with a copy of these files.
    source: SimDisk,
    /// The records that the work must leave.
    kept: Vec<Seen>,
    /// The fingerprints of the disks that have passed. Most operations change no file.
    passed: Mutex<HashSet<(u64, bool)>>,
}

impl Rewrite {
    fn new(work: Work) -> Rewrite {
        // Bundles are packed only if that saves much, so their segment is long and mostly padding.
        let mut config = config_of(if work == Work::Packing { 256 << 10 } else { 64 << 10 });
        config.block_bytes = 4096;
        let disk = SimDisk::new(1);
        let log = new_log_with(&disk, &config);
        let bundles = [BundleCodec::Lz4, BundleCodec::Zstd].map(marked_bundle);
        loop {
            for bundle in &bundles {
                log.append_all(&[bundle_to("s", bundle)]).unwrap();
            }
            if work == Work::Erasure || log.log().stats().segments > 1 {
                break;
            }
        }
        assert_has_bundles(log.log());
        assert_eq!(log.log().archive().packed, 0);
        let mut kept = records_of(&log, "s");
        if work == Work::Erasure {
            assert!(!marked_files(&disk).is_empty());
            kept.retain(|record| !has_erased_key(record));
        }
        log.close().unwrap();
        let source = disk.after(PowerCut::KeepingAll);
        Rewrite { work, config, source, kept, passed: Mutex::default() }
    }

    /// Returns whether the work is complete.
    fn rewrite(&self, disk: &SimDisk) -> Result<bool, Box<dyn Error>> {
        if self.work == Work::Erasure {
            let log = StreamLog::open_on(sim(disk), self.config.clone())?;
            return Ok(log.erase_key("s", ERASED_KEY)?.is_complete());
        }
        let (replica, _) = Replica::open_on(sim(disk), self.config.clone())?;
        replica.pack_sealed_segments()?;
        Ok(replica.log().archive().packed > 0)
    }

    fn assert_promises(&self, disk: &SimDisk, is_complete: bool) {
        if self.work == Work::Erasure && is_complete {
            assert_unmarked(disk);
        }
        assert_intact(disk);
        let log = StreamLog::open_on(sim(disk), self.config.clone()).unwrap();
        if self.work == Work::Erasure {
            // Whatever was interrupted, an erasure can finish it.
            if records_of(&log, "s").iter().any(has_erased_key) {
                assert!(!is_complete, "the erased key is back");
                assert!(log.erase_key("s", ERASED_KEY).unwrap().is_complete());
            } else if !is_complete {
                erase(&log);
            }
            assert_eq!(stored_records(&log), self.kept.len());
            assert_unmarked(&disk.after(PowerCut::LosingAll));
        }
        assert!(records_of(&log, "s") == self.kept, "the records differ");
        assert_has_bundles(log.log());
    }
}

impl Scenario for Rewrite {
    /// Whether the work was reported as complete.
    type Evidence = bool;

    fn run(&self, disk: &SimDisk, _: u64) -> bool {
        for name in self.source.files() {
            disk.write_file(&name, &self.source.read_file(&name));
        }
        disk.set_now_ms(self.source.now_ms());
        // The power cut ends the work with an error.
        self.rewrite(disk).unwrap_or(false)
    }

    fn check(&self, disk: &SimDisk, is_complete: &bool) -> Result<(), String> {
        let state = (disk.fingerprint(), *is_complete);
        if !self.passed.lock().unwrap().contains(&state) {
            self.assert_promises(disk, *is_complete);
            self.passed.lock().unwrap().insert(state);
        }
        Ok(())
    }
}

fn explore(work: Work, test: &str) {
    let rewrite = Rewrite::new(work);
    assert!(rewrite.run(&SimDisk::new(1), 1), "the work is incomplete without a power cut");
    let explorer = Explorer::new(&format!("cargo test -p cairnlog-engine --test all {test}"));
    let explored = explorer.outcomes(3).explore(&rewrite);
    println!("{}", explored.unwrap_or_else(|failure| panic!("{failure}")));
}

#[test]
fn a_power_cut_at_every_operation_of_erasing_from_bundles() {
    explore(Work::Erasure, "a_power_cut_at_every_operation_of_erasing_from_bundles");
}

#[test]
fn a_power_cut_at_every_operation_of_packing_bundles() {
    explore(Work::Packing, "a_power_cut_at_every_operation_of_packing_bundles");
}
