//! Tests of the explorer: it finds a planted bug, names it and replays it.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{Explorer, Failure, Report, SECTOR_BYTES, Scenario, SimDisk};
use crate::disk::{Access, Aligned, Disk};

/// Writes the numbers from 1 on into the sectors of a file, and acknowledges each after its write.
struct Numbers {
    /// Whether a number is durable before it is acknowledged.
    durable: bool,
    /// Whether the check panics instead of returning an error.
    panics: bool,
    extra_syncs: Option<AtomicU64>,
}

const CORRECT: Numbers = Numbers { durable: true, panics: false, extra_syncs: None };
const TOO_EARLY: Numbers = Numbers { durable: false, ..CORRECT };

const NUMBERS: u8 = 5;

impl Numbers {
    fn append_all(&self, disk: &SimDisk, acknowledged: &mut u8) -> io::Result<()> {
        let file = disk.create("numbers", 8 * 512)?;
        file.sync()?;
        disk.sync_directory()?;
        let extra =
            self.extra_syncs.as_ref().map_or(0, |count| count.fetch_add(1, Ordering::Relaxed));
        for number in 1..=NUMBERS {
            let mut sector = Aligned::zeroed(SECTOR_BYTES);
            sector.fill(number);
            let offset = 512 * u64::from(number - 1);
            if self.durable {
                file.write_durable_at(&sector, offset)?;
            } else {
                file.write_at(&sector, offset)?;
            }
            *acknowledged = number;
        }
        for _ in 0..extra {
            file.sync()?;
        }
        Ok(())
    }
}

impl Scenario for Numbers {
    type Evidence = u8;

    fn run(&self, disk: &SimDisk, _seed: u64) -> u8 {
        let mut acknowledged = 0;
        let _ = self.append_all(disk, &mut acknowledged);
        acknowledged
    }

    fn recover(&self, disk: &SimDisk) {
        if let Ok(file) = disk.open("numbers", Access::Write) {
            let _ = file.sync();
            let _ = disk.sync_directory();
        }
    }

    fn check(&self, disk: &SimDisk, acknowledged: &u8) -> Result<(), String> {
        for number in 1..=*acknowledged {
            let at = usize::from(number - 1) * SECTOR_BYTES;
            let is_stored =
                disk.read_file("numbers")[at..at + SECTOR_BYTES].iter().all(|b| *b == number);
            assert!(is_stored || !self.panics, "{number} is missing");
            if !is_stored {
                return Err(format!("{number} is missing"));
            }
        }
        Ok(())
    }
}

fn explorer() -> Explorer {
    Explorer::new("the command").seeds(1..3)
}

fn explored(explorer: &Explorer, scenario: &Numbers) -> Report {
    explorer.explore(scenario).unwrap_or_else(|failure| panic!("{failure}"))
}

fn failed(explorer: &Explorer, scenario: &Numbers) -> Failure {
    explorer.explore(scenario).expect_err("a planted bug")
}

#[test]
fn a_correct_scenario_passes() {
    let report = explored(&explorer().second_cuts(1), &CORRECT);
    assert_eq!(report.seeds.len(), 2);
    let operations = report.seeds[0].operations;
    assert_eq!(operations, 3 + u64::from(NUMBERS));
    assert!(report.cuts > 2 * (operations + 1), "{report}");
    assert!(report.states >= 8 * 2 * (operations + 1), "{report}");
    assert!(report.distinct_states >= 6 && report.distinct_states < report.states, "{report}");
    let text = report.to_string();
    assert!(text.contains("seed 2: 8 operations, trace "), "{text}");
}

#[test]
fn second_cuts_need_a_recovery() {
    struct WithoutRecovery;

    impl Scenario for WithoutRecovery {
        type Evidence = u8;

        fn run(&self, disk: &SimDisk, seed: u64) -> u8 {
            CORRECT.run(disk, seed)
        }

        fn check(&self, disk: &SimDisk, acknowledged: &u8) -> Result<(), String> {
            CORRECT.check(disk, acknowledged)
        }
    }

    explorer().explore(&WithoutRecovery).expect("the scenario is correct");
    let failure = explorer().second_cuts(2).explore(&WithoutRecovery).expect_err("nothing is cut");
    assert!(failure.message.contains("Scenario::recover"), "{failure}");
}

#[test]
fn a_planted_bug_is_found_and_named() {
    let failure = failed(&explorer(), &TOO_EARLY);
    assert_eq!(failure.message, "1 is missing");
    let text = failure.to_string();
    let line = format!("replay with: CAIRNLOG_REPLAY={} the command", failure.replay);
    assert!(text.ends_with(&line), "{text}");
}

#[test]
fn a_failure_is_replayed_exactly() {
    let explorer = explorer();
    for found in
        [failed(&explorer, &TOO_EARLY), failed(&explorer.clone().every_outcome(100), &TOO_EARLY)]
    {
        let replayed = explorer.replay(&TOO_EARLY, &found.replay).expect_err("the same state");
        assert_eq!(replayed, found);
        let right = explorer.replay(&CORRECT, &found.replay).expect("no bug, no failure");
        assert_eq!(right.states, 1);
    }
}

#[test]
fn a_cut_in_recovery_is_replayed() {
    let report = explorer().replay(&CORRECT, "1:5:3:1:0").expect("it recovers");
    assert_eq!(report.states, 1);
    assert!(explorer().replay(&TOO_EARLY, "1:6:0:1:0").is_err());
}

#[test]
fn all_outcomes_of_a_cut_are_checked() {
    let report = explored(&explorer().every_outcome(1000), &CORRECT);
    assert_eq!((report.cuts_exhausted, report.cuts_over_bound), (report.cuts, 0), "{report}");
    let report = explored(&explorer().every_outcome(4), &CORRECT);
    assert!(report.cuts_exhausted > 0 && report.cuts_over_bound > 0, "{report}");
    assert!(report.to_string().contains("had too many"), "{report}");
}

#[test]
fn the_number_of_threads_changes_no_result() {
    let one = explorer().threads(1);
    let four = explorer().threads(4);
    assert_eq!(explored(&one, &CORRECT), explored(&four, &CORRECT));
    assert_eq!(failed(&one, &TOO_EARLY), failed(&four, &TOO_EARLY));
}

#[test]
fn cut_every_and_states_wanted_limit_the_search() {
    let all = explored(&explorer(), &CORRECT);
    let some = explored(&explorer().cut_every(3), &CORRECT);
    assert!(some.cuts <= all.cuts / 3 + 2 && some.cuts > 0);
    let enough = explored(&explorer().seeds(1..100).states_wanted(8), &CORRECT);
    assert!(enough.seeds.len() < 99 && enough.distinct_states >= 8);
}

#[test]
fn a_panic_is_a_failure() {
    let failure = failed(&explorer(), &Numbers { panics: true, ..TOO_EARLY });
    assert!(failure.message.contains("1 is missing"), "{failure}");
}

#[test]
fn a_nondeterministic_scenario_is_refused() {
    let failure = failed(&explorer(), &Numbers { extra_syncs: Some(AtomicU64::new(0)), ..CORRECT });
    assert!(failure.message.contains("is not deterministic"), "{failure}");
}

#[test]
fn an_invalid_replay_name_is_refused() {
    for text in ["", "1", "1:2", "1:2:x", "1:2:3:4", "a:1:1", "1:1:1:1:1:1", "1:99999:x4000000"] {
        assert!(explorer().replay(&CORRECT, text).is_err(), "{text}");
    }
}
