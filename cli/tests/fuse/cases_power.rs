//! Killed processes and power cuts: at random moments, during recovery, and directly after an
//! acknowledgement.

use std::time::Duration;

use cairnlog_engine::Log;
use cairnlog_engine::disk::DurableWrite;

use crate::common::Random;
use crate::fuse::backend::Backend;
use crate::fuse::faults::{Effect, Operation};
use crate::fuse::filesystem::Way;
use crate::fuse::mount::{Mount, under_each_driver};
use crate::fuse::program::{Writer, line, lines_in};
use crate::fuse::store::{Lost, Store};
use crate::fuse::workload::{Model, config};

const ROUNDS: u64 = 9;

/// The expected content of a log that the binary writes to in several rounds.
struct Known {
    /// The lines after the last round.
    lines: Vec<String>,
    /// The number of acknowledged lines.
    acknowledged: usize,
}

impl Known {
    /// Compares the log with the expected content: all acknowledged lines, possibly some
    /// unacknowledged ones, and then the lines of this round, from the first one.
    fn look(&mut self, mount: &Mount, round: u64, printed: &[usize]) {
        if !mount.log().join("superblock").exists() {
            assert_eq!((printed, self.acknowledged), (&[][..], 0), "the log is gone");
            return;
        }
        let lines = lines_in(&mount.log());
        let of_round = format!("{round} ");
        let start = lines.iter().position(|line| line.starts_with(&of_round));
        let start = start.unwrap_or(lines.len());
        assert!(start >= self.acknowledged, "round {round}: an acknowledged line is lost");
        assert_eq!(lines[..start], self.lines[..start], "round {round}: an old line has changed");
        for (number, shown) in (0..).zip(&lines[start..]) {
            assert_eq!(*shown, line(round, number), "round {round}: not what was appended");
        }
        let end = start + printed.len();
        assert_eq!(printed, (start + 1..=end).collect::<Vec<_>>(), "LSNs are dense");
        assert!(lines.len() >= end, "round {round}: {end} is lost, there are {}", lines.len());
        if !printed.is_empty() {
            self.acknowledged = end;
        }
        self.lines = lines;
    }
}

/// Each round appends until the process is killed. If `cut` returns a value, the power is cut too.
fn rounds(backend: Backend, cut: fn(u64) -> Option<Lost>) {
    let mut random = Random::new();
    let mut mount = Mount::new(Store::default(), Way::Cached);
    let mut known = Known { lines: Vec::new(), acknowledged: 0 };
    let mut acknowledged_rounds = 0;
    let early_round = random.below(4);
    for round in 0..ROUNDS {
        let writer = Writer::start(&mount.log(), backend, round, 1 + random.below(100));
        // Every fourth round can end while the process opens the log, the others end while it
        // appends.
        if round % 4 != early_round {
            writer.wait_for_first_lsn();
        }
        std::thread::sleep(Duration::from_micros(random.below(40_000)));
        let lost = cut(round);
        if lost.is_some() {
            mount.device.cut();
        }
        let printed = writer.kill();
        if let Some(lost) = lost {
            mount = mount.after_power_cut(lost, &mut random);
        }
        known.look(&mount, round, &printed);
        acknowledged_rounds += u32::from(!printed.is_empty());
    }
    assert!(acknowledged_rounds > 2, "{acknowledged_rounds} rounds printed an LSN");
}

#[test]
#[ignore = "needs root and FUSE"]
fn c1_kill_9_loses_nothing_acknowledged() {
    under_each_driver(|backend| rounds(backend, |_| None));
}

#[test]
#[ignore = "needs root and FUSE"]
fn c2_power_cut_loses_only_what_was_not_acknowledged() {
    under_each_driver(|backend| rounds(backend, |_| Some(Lost::All)));
}

#[test]
#[ignore = "needs root and FUSE"]
fn c3_power_cut_keeps_any_sectors_and_kills_come_between() {
    under_each_driver(|backend| {
        rounds(backend, |round| (!round.is_multiple_of(3)).then_some(Lost::Some));
    });
}

/// Row D1. The disk ignores `RWF_DSYNC` without saying so. The self-test of the log must notice it.
#[test]
#[ignore = "needs root and FUSE"]
fn d1_records_are_synced_if_the_disk_ignores_dsync() {
    under_each_driver(|backend| {
        let mount = Mount::new(Store::default(), Way::Direct);
        mount.device.ignore_dsync();
        let mut config = config(backend, DurableWrite::Dsync);
        config.durable_write = None;
        let (log, _) = Log::open(mount.log(), config.clone()).unwrap();
        let mut model = Model::default();
        for _ in 0..30 {
            model.append(&log).unwrap();
        }
        let left = mount.device.left(Lost::All, &mut Random::new());
        let left = Mount::new(left, Way::Direct);
        let (log, _) = Log::open(left.log(), config.clone()).unwrap();
        model.check_open(&log);
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn c7_directory_sync_before_ack() {
    under_each_driver(|backend| {
        for way in [Way::Cached, Way::Direct] {
            let mut random = Random::new();
            let mount = Mount::new(Store::default(), way);
            if way == Way::Direct {
                // Another program makes the directory, and does not sync it.
                std::fs::create_dir(mount.log()).unwrap();
            }
            let config = config(backend, DurableWrite::Dsync);
            let (log, _) = Log::open(mount.log(), config.clone()).unwrap();
            let mut model = Model::default();
            let mut segments = 0;
            for _ in 0..30 {
                model.append(&log).unwrap();
                if std::mem::replace(&mut segments, log.stats().segments) == segments {
                    continue;
                }
                // This acknowledgement is the first one that depends on the file name of the
                // segment.
                let left = Mount::new(mount.device.left(Lost::All, &mut random), way);
                let (log, _) = Log::open(left.log(), config.clone()).unwrap();
                model.check_open(&log);
            }
            assert!(segments > 2, "{segments} segments");
        }
    });
}

/// Cuts the power in the middle of a write.
fn torn(backend: Backend, nth: u64, random: &mut Random, model: &mut Model) -> Mount {
    let mount = Mount::new(Store::default(), Way::Cached);
    mount.device.faults(|f| f.arm(Operation::Write, "", nth, Effect::PowerOff));
    let ended = model.run(&mount.log(), &config(backend, DurableWrite::WriteThenSync));
    assert!(ended.is_err());
    mount.after_power_cut(Lost::Some, random)
}

#[test]
#[ignore = "needs root and FUSE"]
fn c8_power_cuts_during_recovery() {
    under_each_driver(|backend| {
        let mut random = Random::new();
        let config = config(backend, DurableWrite::WriteThenSync);
        for (turn, operation) in
            [Operation::Write, Operation::Sync, Operation::SyncDirectory, Operation::Unlink]
                .into_iter()
                .enumerate()
        {
            let mut model = Model::default();
            let nth = [15, 25, 35, 45][turn];
            let mut mount = torn(backend, nth, &mut random, &mut model);
            // The power goes one operation later in each recovery.
            for nth in 1.. {
                mount.device.faults(|f| f.arm(operation, "", nth, Effect::PowerOff));
                let opened = Log::open(mount.log(), config.clone());
                let struck = mount.device.faults(|faults| faults.hits() > 0);
                assert!(struck || opened.is_ok(), "{opened:?}");
                drop(opened);
                let lost = if nth % 2 == 0 { Lost::All } else { Lost::Some };
                mount = mount.after_power_cut(lost, &mut random);
                if !struck {
                    break;
                }
            }
            model.check(&mount.log(), &config);
        }
    });
}
