//! Power cuts and failing operations during a compaction and an erasure.
//!
//! `CAIRNLOG_STATES` sets how many distinct states each of the two explorations checks at least.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex};

use cairnlog_engine::disk::Disk;
use cairnlog_engine::sim::{Explorer, OperationKind, PowerCut, Scenario, SimDisk};
use cairnlog_engine::streams::{StreamError, StreamLog, StreamSettings};

use super::fixture::{
    DOOMED, Fixture, assert_intact, assert_unmarked, compact_later, config, content_of, erase, open,
};
use crate::common::sim;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    Compaction,
    Erasure,
}

/// What the log has acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Evidence {
    seed: u64,
    is_deleted: bool,
    is_erased: bool,
    segments_compacted: u64,
}

/// Deletes a stream, and removes its records.
struct Removal {
    work: Work,
    /// The log of the latest seed. Each run starts with a copy of its files.
    fixture: Mutex<Option<(u64, Arc<Fixture>)>>,
    /// The fingerprints of the disks that have passed. Most operations change no file.
    passed: Mutex<HashSet<(u64, Evidence)>>,
}

impl Removal {
    fn new(work: Work) -> Removal {
        Removal { work, fixture: Mutex::default(), passed: Mutex::default() }
    }

    /// With an even seed, the log was compacted before.
    fn fixture(&self, seed: u64) -> Arc<Fixture> {
        let mut latest = self.fixture.lock().unwrap();
        latest.take_if(|(known, _)| *known != seed);
        let build = || {
            let fixture = Fixture::new(seed, 2 + seed / 2 % 3);
            if seed.is_multiple_of(2) {
                let log = open(&fixture.disk);
                log.create("earlier", StreamSettings::default()).unwrap();
                log.delete("earlier").unwrap();
                erase(&log);
                log.close().unwrap();
            }
            (seed, Arc::new(fixture))
        };
        Arc::clone(&latest.get_or_insert_with(build).1)
    }

    fn copy_fixture(&self, disk: &SimDisk, seed: u64) {
        let source = self.fixture(seed).disk.after(PowerCut::KeepingAll);
        for name in source.files() {
            disk.write_file(&name, &source.read_file(&name));
        }
        disk.set_now_ms(source.now_ms());
    }

    fn remove(&self, disk: &SimDisk, evidence: &mut Evidence) -> Result<(), StreamError> {
        let log = StreamLog::open_on(sim(disk), config())?;
        log.delete(DOOMED)?;
        evidence.is_deleted = true;
        match self.work {
            Work::Compaction => compact_later(disk, &log)?,
            Work::Erasure => evidence.is_erased = log.erase()?.is_complete(),
        }
        evidence.segments_compacted = log.compaction().segments_compacted;
        log.close()
    }

    fn assert_promises(&self, disk: &SimDisk, evidence: &Evidence) {
        let fixture = self.fixture(evidence.seed);
        if evidence.is_erased {
            assert_unmarked(disk);
        }
        assert_intact(disk);

        let log = open(disk);
        let content = content_of(&log).unwrap();
        if content.contains_key(DOOMED) {
            assert!(!evidence.is_deleted, "the deleted stream is back");
            assert!(content == fixture.content, "the streams differ before the deletion");
            return;
        }
        assert!(content == fixture.live, "the living streams differ");

        // Whatever was interrupted, an erasure can finish it.
        erase(&log);
        assert!(content_of(&log).unwrap() == fixture.live, "the next erasure lost records");
        assert_eq!(log.log().damage(), []);
        let later = disk.after(PowerCut::LosingAll);
        assert_unmarked(&later);
        assert_intact(&later);
    }
}

impl Scenario for Removal {
    type Evidence = Evidence;

    fn run(&self, disk: &SimDisk, seed: u64) -> Evidence {
        self.copy_fixture(disk, seed);
        let mut evidence = Evidence { seed, ..Evidence::default() };
        // The power cut ends the work with an error.
        let _ = self.remove(disk, &mut evidence);
        evidence
    }

    fn check(&self, disk: &SimDisk, evidence: &Evidence) -> Result<(), String> {
        let state = (disk.fingerprint(), *evidence);
        if !self.passed.lock().unwrap().contains(&state) {
            self.assert_promises(disk, evidence);
            self.passed.lock().unwrap().insert(state);
        }
        Ok(())
    }
}

fn explore(work: Work, test: &str) {
    let removal = Removal::new(work);
    let uncut = removal.run(&SimDisk::new(1), 1);
    assert!(
        uncut.segments_compacted > 0 && uncut.is_erased == (work == Work::Erasure),
        "{uncut:?}"
    );

    let explorer = Explorer::new(&format!(
        "cargo test -p cairnlog-engine --test all {test} -- --include-ignored"
    ));
    let explorer = match std::env::var("CAIRNLOG_STATES").ok().and_then(|text| text.parse().ok()) {
        Some(states) => explorer.seeds(1..u64::MAX).states_wanted(states).outcomes(12),
        None => explorer.seeds(1..3).outcomes(3),
    };
    let report = explorer.explore(&removal).unwrap_or_else(|failure| panic!("{failure}"));
    let (seeds, distinct) = (report.seeds.len(), report.distinct_states);
    println!(
        "{work:?}: {seeds} seeds, {} power cuts, {} states, {distinct} distinct",
        report.cuts, report.states
    );
}

/// Row C12 of FAULTS.md.
#[test]
#[ignore = "slow"]
fn a_power_cut_at_every_operation_of_a_compaction() {
    explore(Work::Compaction, "a_power_cut_at_every_operation_of_a_compaction");
}

/// ERASING-2.
/// Row C12 of FAULTS.md.
#[test]
#[ignore = "slow"]
fn a_power_cut_at_every_operation_of_an_erasure() {
    explore(Work::Erasure, "a_power_cut_at_every_operation_of_an_erasure");
}

#[test]
fn a_few_power_cuts_during_compaction_and_erasure() {
    let command = "cargo test -p cairnlog-engine --test all horizon::crashes::a_few_power_cuts";
    let explorer = Explorer::new(command).seeds(1..2).outcomes(3).cut_every(7);
    for work in [Work::Compaction, Work::Erasure] {
        let explored = explorer.explore(&Removal::new(work));
        let report = explored.unwrap_or_else(|failure| panic!("{work:?}: {failure}"));
        println!("{work:?}: {report}");
    }
}

/// Each operation fails in one run. The process goes on as far as it can, and then loses power.
#[test]
#[ignore = "slow"]
fn each_change_of_the_disk_fails_once_during_an_erasure() {
    use OperationKind::{Create, Remove, Rename, Sync, SyncDirectory, Write};
    let removal = Removal::new(Work::Erasure);
    let seed = 1;

    let mut failures = 0;
    for kind in [Create, Write, Sync, Rename, Remove, SyncDirectory] {
        for nth in 1.. {
            let disk = SimDisk::new(seed);
            let is_full = matches!(kind, Create | Write) && nth % 2 == 0;
            disk.fail_nth(
                kind,
                nth,
                if is_full { ErrorKind::StorageFull } else { ErrorKind::Other },
            );
            let evidence = removal.run(&disk, seed);
            if disk.has_pending_faults() {
                break;
            }
            println!("{kind:?} {nth}");
            removal.check(&disk.after(PowerCut::Seeded(nth)), &evidence).unwrap();
            failures += 1;
        }
    }
    assert!(failures > 50, "{failures}");
}
