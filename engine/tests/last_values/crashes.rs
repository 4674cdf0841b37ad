//! Power cuts during passes, the compaction after them, and the erasure of a key.
//!
//! `CAIRNLOG_STATES` sets how many distinct states the slow test checks at least.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex};

use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::offline::verify_on;
use cairnlog_engine::sim::{Explorer, PowerCut, Scenario, SimDisk};
use cairnlog_engine::streams::{
    KeyOptions, OptionsChange, StreamAppend, StreamError, StreamLog, StreamSettings,
};

use super::oracle::{Content, Oracle, key_text, submit};
use super::{WAIT_SECONDS_MAX, clean_completely, files_with_key, number_in, small_limits};
use crate::common::{Random, config_of, sim};

const STREAM: &str = "prices";
const UNDO_SECONDS: u64 = 100;
/// The keys below this one are updated and deleted at random.
const KEYS: u64 = 4;
const DELETED_KEY: u64 = KEYS;
const ERASED_KEY: u64 = KEYS + 1;
/// One state of this many is also verified, and has its interrupted work finished.
const STATES_PER_THOROUGH_CHECK: u64 = 16;

/// The work that the power cut has interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Phase {
    FirstPasses,
    PassForTombstones,
    Compaction,
    Erasure,
    Close,
}

/// What the log has acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Evidence {
    seed: u64,
    phase: Phase,
    removed_records: u64,
    segments_compacted: u64,
}

/// A closed log that was never cleaned.
struct Fixture {
    seed: u64,
    disk: SimDisk,
    oracle: Oracle,
}

fn open(disk: &SimDisk) -> Result<StreamLog, StreamError> {
    let mut config = config_of(128 << 10);
    config.undo_seconds = Some(UNDO_SECONDS);
    config.parity = false;
    config.fork_reserve_bytes = 0;
    let log = StreamLog::open_on(sim(disk), config)?;
    log.set_cleaning_limits(small_limits());
    Ok(log)
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        let disk = SimDisk::new(seed);
        let log = open(&disk).unwrap();
        let options =
            KeyOptions::default().lag_seconds(WAIT_SECONDS_MAX).tombstone_seconds(WAIT_SECONDS_MAX);
        let part = StreamAppend::to(STREAM).creating_new(StreamSettings::default());
        log.append_all(&[part.configuring(OptionsChange::default().keys(options))]).unwrap();
        log.resume_expiry().unwrap();

        let mut oracle = Oracle::new(options);
        let mut append = |contents: &[Content], padding_bytes: usize| {
            for content in contents {
                oracle.append(*content, disk.now_ms());
            }
            submit(&log, STREAM, contents, padding_bytes).unwrap().wait().unwrap();
        };
        let value = |key, number| Content::Value { key, number };
        // The record without a key keeps the first segment, so only compaction frees it.
        append(&[Content::Keyless { number: 0 }, value(DELETED_KEY, 1), value(ERASED_KEY, 2)], 0);
        let mut random = Random(seed);
        for number in 10..18 {
            append(&[value(0, number)], 19_000);
            let key = random.below(KEYS);
            append(&[Content::Tombstone { key }, value(random.below(KEYS), 10 * number)], 0);
        }
        append(&[Content::Tombstone { key: DELETED_KEY }], 0);

        // The last records are within the lag of the first passes.
        disk.pass_ms((WAIT_SECONDS_MAX + 1) * 1000);
        append(&[value(ERASED_KEY, 3), value(1, 4), value(ERASED_KEY, 5)], 0);
        // Otherwise the erasure needs a marker.
        if seed.is_multiple_of(2) {
            append(&[value(2, 6)], 0);
        }
        log.close().unwrap();
        Fixture { seed, disk, oracle }
    }
}

#[derive(Default)]
struct Cleaning {
    /// The log of the latest seed. Each run starts with a copy of its files.
    fixture: Mutex<Option<Arc<Fixture>>>,
    /// The fingerprints of the disks that have passed. Most operations change no file.
    passed: Mutex<HashSet<(u64, Evidence)>>,
}

impl Cleaning {
    fn fixture(&self, seed: u64) -> Arc<Fixture> {
        let mut latest = self.fixture.lock().unwrap();
        latest.take_if(|fixture| fixture.seed != seed);
        Arc::clone(latest.get_or_insert_with(|| Arc::new(Fixture::new(seed))))
    }

    /// Returns the open log, and its oracle.
    fn assert_promises(&self, disk: &SimDisk, evidence: &Evidence) -> (StreamLog, Oracle) {
        if evidence.phase > Phase::Erasure {
            assert_eq!(files_with_key(disk, ERASED_KEY), Vec::<String>::new());
        }
        let log = open(disk).unwrap();
        let mut oracle = self.fixture(evidence.seed).oracle.clone();
        if evidence.phase >= Phase::Erasure {
            oracle.accept_marker(&log, STREAM, disk.now_ms());
            // An interrupted erasure leaves the last value or nothing, never an earlier value.
            let mut records = log.read(STREAM, 0).unwrap();
            if !records.any(|record| Content::of(&record.unwrap()).key() == Some(ERASED_KEY)) {
                oracle.erase(ERASED_KEY);
            }
        }
        oracle.check(&log, STREAM, disk.now_ms());
        let info = log.info(STREAM).unwrap();
        assert!(info.removed_records >= evidence.removed_records, "a pass was undone: {info:?}");
        (log, oracle)
    }
}

fn work(disk: &SimDisk, evidence: &mut Evidence) -> Result<(), StreamError> {
    let log = open(disk)?;
    evidence.removed_records += log.clean(STREAM)?;

    // Without these passes, the erasure finds several values of its key.
    if !evidence.seed.is_multiple_of(3) {
        evidence.phase = Phase::PassForTombstones;
        for _ in 0..2 {
            disk.pass_ms((WAIT_SECONDS_MAX + 1) * 1000);
            evidence.removed_records += log.clean(STREAM)?;
        }
    }

    evidence.phase = Phase::Compaction;
    log.checkpoint()?;
    disk.pass_ms(2 * UNDO_SECONDS * 1000);
    evidence.segments_compacted = log.compact()?.segments_compacted;

    evidence.phase = Phase::Erasure;
    if log.erase_key(STREAM, key_text(ERASED_KEY).as_bytes())?.is_complete() {
        evidence.phase = Phase::Close;
    }
    log.close()
}

/// Whatever was interrupted, later passes and another erasure finish it.
fn finish(disk: &SimDisk, log: &StreamLog, oracle: &mut Oracle) {
    clean_completely(disk, log, STREAM, oracle);
    let erasure = if oracle.values.contains_key(&ERASED_KEY) {
        log.erase_key(STREAM, key_text(ERASED_KEY).as_bytes()).unwrap()
    } else {
        log.erase().unwrap()
    };
    assert!(erasure.is_complete(), "{erasure:?}");
    oracle.erase(ERASED_KEY);
    oracle.check(log, STREAM, disk.now_ms());
    assert_eq!(log.log().damage(), []);

    let later = disk.after(PowerCut::LosingAll);
    for key in [DELETED_KEY, ERASED_KEY] {
        assert_eq!(files_with_key(&later, key), Vec::<String>::new(), "key {key}");
    }
    assert_intact(&later);
}

fn assert_intact(disk: &SimDisk) {
    let report = verify_on(disk, &mut |_, _| ()).unwrap();
    assert!(report.is_whole() && report.lost.is_empty(), "{report:?}");
}

impl Scenario for Cleaning {
    type Evidence = Evidence;

    fn run(&self, disk: &SimDisk, seed: u64) -> Evidence {
        let source = self.fixture(seed).disk.after(PowerCut::KeepingAll);
        for name in source.files() {
            disk.write_file(&name, &source.read_file(&name));
        }
        disk.set_now_ms(source.now_ms());
        let mut evidence =
            Evidence { seed, phase: Phase::FirstPasses, removed_records: 0, segments_compacted: 0 };
        // The power cut ends the work with an error.
        let _ = work(disk, &mut evidence);
        evidence
    }

    fn check(&self, disk: &SimDisk, evidence: &Evidence) -> Result<(), String> {
        let fingerprint = disk.fingerprint();
        if self.passed.lock().unwrap().contains(&(fingerprint, *evidence)) {
            return Ok(());
        }
        let is_thorough = fingerprint.is_multiple_of(STATES_PER_THOROUGH_CHECK);
        if is_thorough {
            assert_intact(disk);
        }
        let (log, mut oracle) = self.assert_promises(disk, evidence);
        if is_thorough {
            finish(disk, &log, &mut oracle);
        }
        // The log need not write its last checkpoint.
        disk.cut_at(0);
        self.passed.lock().unwrap().insert((fingerprint, *evidence));
        Ok(())
    }
}

/// Returns the number of checked states in each phase.
fn explore(explorer: &Explorer) -> BTreeMap<Phase, u64> {
    let cleaning = Cleaning::default();
    let disk = SimDisk::new(1);
    assert!(!files_with_key(&cleaning.fixture(1).disk, ERASED_KEY).is_empty());
    let uncut = cleaning.run(&disk, 1);
    assert!(uncut.phase == Phase::Close && uncut.segments_compacted > 0, "{uncut:?}");
    assert_eq!(files_with_key(&disk, DELETED_KEY), Vec::<String>::new());

    let report = explorer.explore(&cleaning).unwrap_or_else(|failure| panic!("{failure}"));
    let mut phases = BTreeMap::new();
    for (_, evidence) in cleaning.passed.into_inner().unwrap() {
        *phases.entry(evidence.phase).or_default() += 1;
    }
    let (seeds, distinct) = (report.seeds.len(), report.distinct_states);
    println!("{seeds} seeds, {} power cuts, {distinct} distinct states: {phases:?}", report.cuts);
    phases
}

#[test]
fn a_few_power_cuts_keep_the_last_values() {
    let command = "cargo test -p cairnlog-engine --test all last_values::crashes::a_few";
    explore(&Explorer::new(command).outcomes(3).cut_every(7));
}

/// Row C12 of FAULTS.md.
#[test]
#[ignore = "slow"]
fn a_power_cut_at_every_operation_keeps_the_last_values() {
    let explorer = Explorer::new(
        "cargo test -p cairnlog-engine --test all last_values::crashes::a_power -- --ignored",
    );
    let explorer = match number_in("CAIRNLOG_STATES") {
        Some(states) => explorer.seeds(1..u64::MAX).states_wanted(states).outcomes(32),
        None => explorer.seeds(2..4).outcomes(3),
    };
    let phases = explore(&explorer);
    for phase in [Phase::FirstPasses, Phase::PassForTombstones, Phase::Compaction, Phase::Erasure] {
        assert!(phases.get(&phase).is_some_and(|states| *states > 1), "{phase:?} in {phases:?}");
    }
}
