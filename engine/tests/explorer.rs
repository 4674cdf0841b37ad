//! Crash tests of the engine: random workloads with a power cut at every operation. Many outcomes
//! of each cut are checked for the promises P1 to P4 (see `common`).
//!
//! Each test prints its seeds, their traces and the number of distinct states. A failure names the
//! environment variable that replays it. `CAIRNLOG_STATES` sets the number of states of the longest
//! test. `CAIRNLOG_STRIDE` sets the distance between the cuts of the other tests.

use std::sync::Arc;

use cairnlog_engine::Verdict;
use cairnlog_engine::offline::verify_on;
use cairnlog_engine::sim::{Explorer, OperationKind, Report, Scenario, SimDisk};
use cairnlog_engine::{Config, Log, Lsn, RecoveryReport};
use cairnlog_format::batch::BatchHeader;
use cairnlog_format::packed::PackedHeader;
use cairnlog_format::segment::{SegmentHeader, parse_file_name};
use cairnlog_format::superblock::{COPY_BYTES, Superblock};

use crate::common::{Model, Random, Stopped, config, config_of};

fn explorer(test: &str) -> Explorer {
    let options = if cfg!(debug_assertions) { "" } else { "--release " };
    let command =
        format!("cargo test {options}-p cairnlog-engine --test all {test} -- --include-ignored");
    Explorer::new(&command)
}

fn explore(explorer: &Explorer, scenario: &impl Scenario) -> Report {
    let report = explorer.explore(scenario).unwrap_or_else(|failure| panic!("{failure}"));
    println!("{report}");
    report
}

/// The minimum number of distinct states of the longest test.
fn states_wanted() -> u64 {
    let asked = std::env::var("CAIRNLOG_STATES").ok().and_then(|text| text.parse().ok());
    asked.unwrap_or(if cfg!(debug_assertions) { 600 } else { 5000 })
}

/// The distance between two cuts: 1 in an optimized build, `in_debug` otherwise, unless
/// `CAIRNLOG_STRIDE` is set.
fn stride(in_debug: u64) -> u64 {
    let asked = std::env::var("CAIRNLOG_STRIDE").ok().and_then(|text| text.parse().ok());
    asked.unwrap_or(if cfg!(debug_assertions) { in_debug } else { 1 })
}

/// Whether the test replays one state, so that the number of states means nothing.
fn is_replay() -> bool {
    std::env::var_os(cairnlog_engine::sim::REPLAY_VARIABLE).is_some()
}

/// Checks a disk after a cut: the log opens, keeps its promises, has the format of FORMAT.md, and
/// accepts records. They must survive a failed write followed by a second power cut.
fn check(disk: &SimDisk, model: Model) -> Result<(), String> {
    check_with(&config(), disk, model)
}

fn check_with(config: &Config, disk: &SimDisk, mut model: Model) -> Result<(), String> {
    check_headers(disk)?;
    let (log, report) = model.check_open(disk, config);
    check_roots(disk, &report)?;
    check_cut(disk, &report)?;
    for again in 0..2 {
        let works = |stopped: Stopped| format!("a repaired log takes records: {stopped:?}");
        model.append(&log).map_err(works)?;
        model.submit(&log, 3).map_err(works)?;
        if again == 0 {
            model.check_records(&log);
        }
    }
    disk.fail_nth(OperationKind::Write, 2, std::io::ErrorKind::Other);
    if model.submit_four(&log).is_ok() {
        return Err("a failed write was acknowledged".to_owned());
    }
    disk.restart(disk.fingerprint());
    drop(log);
    let (log, report) = model.check_open(disk, config);
    check_roots(disk, &report)?;
    model.close(log).map_err(|_| "a repaired log closes")?;
    let verified = verify_on(disk, &mut |_, _| {}).map_err(|error| error.to_string())?;
    if verified.is_whole() { Ok(()) } else { Err(format!("{:?}", verified.damage)) }
}

/// FORMAT.md, "Superblock": after an open, both copies are equal and have the new epoch.
fn check_roots(disk: &SimDisk, report: &RecoveryReport) -> Result<(), String> {
    let bytes = disk.read_file("superblock");
    let copies: Vec<_> = bytes.chunks(COPY_BYTES).map(Superblock::decode).collect();
    let [Ok(one), Ok(other)] = &copies[..] else { return Err(format!("{copies:?}")) };
    if one != other || one.promised_epoch != report.epoch {
        return Err(format!("{one:?} beside {other:?}"));
    }
    if one.cut.is_pending() { Err(format!("unfinished: {:?}", one.cut)) } else { Ok(()) }
}

/// DURABILITY.md, "Truncate": after a cut, no block starts with an old header of the log. An open
/// that finishes a truncation has appended records there, in its own epoch.
fn check_cut(disk: &SimDisk, report: &RecoveryReport) -> Result<(), String> {
    let Verdict::TornTail { segment, offset, .. } = report.verdict else { return Ok(()) };
    for name in disk.files() {
        let Some(number) = parse_file_name(&name) else { continue };
        let bytes = disk.read_file(&name);
        for (block, at) in bytes.chunks(512).zip((0..).step_by(512)) {
            let batch = BatchHeader::decode(block).ok();
            let batch = batch
                .is_some_and(|b| (b.segment, b.offset) == (number, at) && b.epoch < report.epoch);
            let header = if at == 0 { SegmentHeader::decode(&bytes).ok() } else { None };
            let header = header.is_some_and(|h| h.segment == number && h.epoch < report.epoch);
            if (number, at) >= (segment, offset) && (batch || header) {
                return Err(format!("{name} still has a block of the log at {at}"));
            }
        }
    }
    Ok(())
}

/// DURABILITY.md, "Append": a file gets the name of a segment only after its header block is zero
/// or belongs to that segment.
fn check_headers(disk: &SimDisk) -> Result<(), String> {
    for name in disk.files() {
        let Some(number) = parse_file_name(&name) else { continue };
        let bytes = disk.read_file(&name);
        let Some(block) = bytes.get(..512) else { return Err(format!("{name} is short")) };
        let packed = PackedHeader::decode(&bytes).is_ok_and(|header| header.segment == number);
        let plain = SegmentHeader::decode(&bytes).is_ok_and(|header| header.segment == number);
        let own = plain || packed;
        if !own && block.iter().any(|byte| *byte != 0) {
            return Err(format!("{name} has another segment's header"));
        }
    }
    Ok(())
}

/// Opens and closes the log.
fn open_and_close(disk: &SimDisk) {
    if let Ok((log, _)) = Log::open_on(Arc::new(disk.clone()), config()) {
        let _ = log.close();
    }
}

/// All operations of a log, with order and settings chosen by the seed.
struct AllOperations {
    config: fn(u64) -> Config,
}

impl AllOperations {
    /// Segments of 64, 128 and 256 KiB, with zeros that are written in many steps.
    fn growing_config(seed: u64) -> Config {
        let mut config = config_of(256 << 10);
        config.starts_small = Some(true);
        config.prewrite_bytes = 32 << 10;
        config.fork_reserve_bytes = 128 << 10;
        config.block_bytes = if seed.is_multiple_of(2) { 4096 } else { config.block_bytes };
        config
    }

    fn config(seed: u64) -> Config {
        let mut config = config_of(if seed % 4 == 1 { 128 << 10 } else { 64 << 10 });
        match seed % 4 {
            2 => {
                config.spare_segments_max = 0;
                config.hot_bytes_max = 0;
            }
            3 => {
                config.block_bytes = 4096;
                config.retain_bytes = Some(200 << 10);
            }
            _ => {}
        }
        config
    }

    fn run_process(
        model: &mut Model,
        disk: &SimDisk,
        config: &Config,
        random: &mut Random,
    ) -> Result<(), Stopped> {
        disk.set_queue_depth([1, 2, 4, 8][usize::try_from(random.below(4)).expect("below 4")]);
        if random.below(3) == 0 {
            disk.kill_at(disk.operations() + 1 + random.below(60));
        }
        let log = model.open(disk, config)?;
        for _ in 0..4 + random.below(4) {
            match random.below(10) {
                0 => model.append(&log)?,
                1 => model.append_batch(&log)?,
                2 | 3 => model.submit(&log, 2 + random.below(6))?,
                4 => {
                    model.append_buffered(&log)?;
                    model.append_buffered(&log)?;
                }
                5 => model.sync(&log)?,
                6 => model.trim(&log, 3 + random.below(6))?,
                7 => model.checkpoint(&log)?,
                8 => model.truncate_somewhere(&log, random)?,
                _ => model.set_cell(&log)?,
            }
        }
        match random.below(3) {
            0 => model.close(log),
            1 => {
                disk.kill_process();
                drop(log);
                Ok(())
            }
            _ => {
                kill_during_writes(model, disk, &log, random);
                Ok(())
            }
        }
    }
}

/// Kills the process after one of several writes in flight has failed, which leaves a torn tail.
fn kill_during_writes(model: &mut Model, disk: &SimDisk, log: &Log, random: &mut Random) {
    disk.fail_nth(OperationKind::Write, 1 + random.below(3), std::io::ErrorKind::Other);
    // The fault can also occur later, in the next process.
    let _ = model.submit_four(log);
    disk.kill_process();
}

/// What a run has written, and with which configuration.
struct Written {
    config: Config,
    model: Model,
}

impl Scenario for AllOperations {
    type Evidence = Written;

    fn run(&self, disk: &SimDisk, seed: u64) -> Written {
        let mut model = Model::default();
        let mut random = Random(seed);
        let config = (self.config)(seed);
        model.retains = config.retain_bytes.is_some();
        // The same for all processes, because it is a property of the file system.
        disk.set_direct_reads(random.below(4) > 0);
        for _ in 0..4 {
            if AllOperations::run_process(&mut model, disk, &config, &mut random).is_err() {
                // The next process continues after a kill or a poisoned log. Without power, its
                // open fails too.
                disk.kill_process();
            }
        }
        Written { config, model }
    }

    fn recover(&self, disk: &SimDisk) {
        open_and_close(disk);
    }

    fn check(&self, disk: &SimDisk, evidence: &Written) -> Result<(), String> {
        check_with(&evidence.config, disk, evidence.model.clone())
    }
}

/// C3. C2.
#[test]
fn all_operations_with_a_cut_at_each() {
    let explorer = explorer("all_operations_with_a_cut_at_each").seeds(1..10_000).outcomes(20);
    let explorer = explorer.second_cuts(2).states_wanted(states_wanted());
    // A short test spreads its cuts over several seeds.
    let spread = if states_wanted() < 50_000 { 7 } else { 1 };
    let scenario = AllOperations { config: AllOperations::config };
    let report = explore(&explorer.cut_every(spread), &scenario);
    assert!(report.distinct_states >= states_wanted() || is_replay());
}

/// PREWRITE-1.
#[test]
#[ignore = "slow"]
fn a_growing_log_with_a_cut_at_each_operation() {
    let explorer = explorer("a_growing_log_with_a_cut_at_each_operation").seeds(1..10_000);
    let explorer = explorer.outcomes(10).second_cuts(1).states_wanted(states_wanted());
    let spread = if states_wanted() < 50_000 { 7 } else { 1 };
    let scenario = AllOperations { config: AllOperations::growing_config };
    let report = explore(&explorer.cut_every(spread), &scenario);
    assert!(report.distinct_states >= states_wanted() || is_replay());
}

#[test]
fn the_same_seed_leaves_the_same_trace() {
    let explorer = explorer("the_same_seed_leaves_the_same_trace");
    let explorer = explorer.seeds(1..4).cut_every(40).outcomes(2);
    let one = explore(&explorer, &AllOperations { config: AllOperations::config });
    let other = explore(&explorer.threads(1), &AllOperations { config: AllOperations::config });
    assert_eq!(one, other);
    assert!(one.seeds.iter().all(|s| s.trace != one.seeds[0].trace || s.seed == 1) || is_replay());
}

/// Each process leaves a torn tail after that of the previous one.
struct TornTails;

impl TornTails {
    fn run_process(model: &mut Model, disk: &SimDisk, random: &mut Random) -> Result<(), Stopped> {
        disk.set_queue_depth(4);
        let log = model.open(disk, &config())?;
        model.append(&log)?;
        kill_during_writes(model, disk, &log, random);
        Ok(())
    }
}

impl Scenario for TornTails {
    type Evidence = Model;

    fn run(&self, disk: &SimDisk, seed: u64) -> Model {
        let mut model = Model::default();
        let mut random = Random(seed);
        for _ in 0..5 {
            let _ = TornTails::run_process(&mut model, disk, &mut random);
            disk.kill_process();
        }
        model
    }

    fn recover(&self, disk: &SimDisk) {
        open_and_close(disk);
    }

    fn check(&self, disk: &SimDisk, model: &Model) -> Result<(), String> {
        check(disk, model.clone())
    }
}

/// C4.
#[test]
fn torn_tails_at_every_operation() {
    let seeds = if cfg!(debug_assertions) { 1..3 } else { 1..9 };
    let explorer = explorer("torn_tails_at_every_operation").seeds(seeds).outcomes(6);
    explore(&explorer.second_cuts(2).cut_every(stride(4)), &TornTails);
}

/// A sync fails once: of a tail that an earlier process left, or of the directory. Its later
/// success must not be trusted.
struct FailedSyncs;

impl FailedSyncs {
    fn of_a_tail(model: &mut Model, disk: &SimDisk, seed: u64) -> Result<(), Stopped> {
        let mut random = Random(seed);
        let log = model.open(disk, &config())?;
        model.append(&log)?;
        kill_during_writes(model, disk, &log, &mut random);
        drop(log);
        disk.fail_nth(OperationKind::Sync, 1 + random.below(2), std::io::ErrorKind::Other);
        let log = match model.open(disk, &config()) {
            Ok(log) => log,
            // Recovery must report bytes that could not be synced and are lost at the power cut.
            Err(Stopped) => {
                disk.restart(seed);
                model.open(disk, &config())?
            }
        };
        model.append_batch(&log)?;
        model.close(log)
    }

    /// A later process cannot detect this failure, so the power is cut.
    fn of_the_directory(model: &mut Model, disk: &SimDisk, seed: u64) -> Result<(), Stopped> {
        let log = model.open(disk, &config())?;
        disk.fail_nth(OperationKind::SyncDirectory, 1 + seed % 4, std::io::ErrorKind::Other);
        model.append_large(&log, 20)?;
        model.close(log)
    }
}

impl Scenario for FailedSyncs {
    type Evidence = Model;

    fn run(&self, disk: &SimDisk, seed: u64) -> Model {
        let mut model = Model::default();
        let _ = if seed.is_multiple_of(2) {
            FailedSyncs::of_a_tail(&mut model, disk, seed / 2)
        } else {
            FailedSyncs::of_the_directory(&mut model, disk, seed / 2)
        };
        model
    }

    fn check(&self, disk: &SimDisk, model: &Model) -> Result<(), String> {
        check(disk, model.clone())
    }
}

#[test]
#[ignore = "slow"]
fn failed_syncs_at_every_operation() {
    let explorer = explorer("failed_syncs_at_every_operation").seeds(1..17).outcomes(4);
    explore(&explorer.cut_every(stride(8)), &FailedSyncs);
}

/// A process that is killed after an operation chosen by the seed, and the next process.
struct Killed;

impl Killed {
    fn append(model: &mut Model, disk: &SimDisk, count: u64) -> Result<(), Stopped> {
        let log = model.open(disk, &config())?;
        model.append_large(&log, count)?;
        model.close(log)
    }
}

impl Scenario for Killed {
    type Evidence = Model;

    fn run(&self, disk: &SimDisk, seed: u64) -> Model {
        let mut model = Model::default();
        disk.kill_at(seed);
        let _ = Killed::append(&mut model, disk, 7);
        disk.kill_process();
        let _ = Killed::append(&mut model, disk, 9);
        model
    }

    fn check(&self, disk: &SimDisk, model: &Model) -> Result<(), String> {
        check(disk, model.clone())
    }
}

#[test]
#[ignore = "slow"]
fn a_successor_of_a_killed_process_at_every_operation() {
    let explorer = explorer("a_successor_of_a_killed_process_at_every_operation");
    explore(&explorer.seeds(1..60).outcomes(2).cut_every(stride(12)), &Killed);
}

/// A log with few files, which are soon recycled.
struct Recycled;

impl Recycled {
    fn config() -> Config {
        config_of(128 << 10)
    }

    fn run_process(model: &mut Model, disk: &SimDisk) -> Result<(), Stopped> {
        let log = model.open(disk, &Recycled::config())?;
        for _ in 0..2 {
            model.append_large(&log, 21)?;
            model.trim(&log, 8)?;
        }
        assert!(log.stats().segments_recycled > 0, "a dropped file was used again");
        model.append(&log)?;
        model.close(log)
    }
}

impl Scenario for Recycled {
    type Evidence = Model;

    fn run(&self, disk: &SimDisk, _seed: u64) -> Model {
        let mut model = Model::default();
        for _ in 0..2 {
            let _ = Recycled::run_process(&mut model, disk);
        }
        model
    }

    fn recover(&self, disk: &SimDisk) {
        if let Ok((log, _)) = Log::open_on(Arc::new(disk.clone()), Recycled::config()) {
            let _ = log.close();
        }
    }

    fn check(&self, disk: &SimDisk, model: &Model) -> Result<(), String> {
        check_with(&Recycled::config(), disk, model.clone())
    }
}

/// C11.
#[test]
#[ignore = "slow"]
fn recycled_files_at_every_operation() {
    let explorer = explorer("recycled_files_at_every_operation").outcomes(8).second_cuts(1);
    explore(&explorer.seeds(1..3).cut_every(stride(12)), &Recycled);
}

/// A log whose trims keep its segments short, and whose working set grows and shrinks.
struct ShortFiles;

impl ShortFiles {
    fn run_process(
        model: &mut Model,
        disk: &SimDisk,
        config: &Config,
        random: &mut Random,
    ) -> Result<(), Stopped> {
        let log = model.open(disk, config)?;
        let is_new = log.end_lsn() == Lsn::FIRST;
        for _ in 0..5 {
            model.append_large(&log, 3)?;
            model.trim(&log, 8)?;
        }
        assert!(!is_new || log.stats().segments_recycled > 0, "a short file was used again");

        for _ in 0..2 + random.below(4) {
            match random.below(6) {
                0 => model.append_large(&log, 1 + random.below(24))?,
                1 => model.submit(&log, 2 + random.below(6))?,
                2 => model.truncate_somewhere(&log, random)?,
                _ => model.trim(&log, 4 + random.below(5))?,
            }
        }
        if random.below(2) == 0 {
            return model.close(log);
        }
        kill_during_writes(model, disk, &log, random);
        Ok(())
    }
}

impl Scenario for ShortFiles {
    type Evidence = Written;

    fn run(&self, disk: &SimDisk, seed: u64) -> Written {
        let mut model = Model::default();
        let mut random = Random(seed);
        let config = AllOperations::growing_config(seed);
        disk.set_queue_depth(4);
        for _ in 0..3 {
            if ShortFiles::run_process(&mut model, disk, &config, &mut random).is_err() {
                disk.kill_process();
            }
        }
        Written { config, model }
    }

    fn recover(&self, disk: &SimDisk) {
        if let Ok((log, _)) = Log::open_on(Arc::new(disk.clone()), AllOperations::growing_config(1))
        {
            let _ = log.close();
        }
    }

    fn check(&self, disk: &SimDisk, evidence: &Written) -> Result<(), String> {
        check_with(&evidence.config, disk, evidence.model.clone())
    }
}

/// C11, WORKING-SET-1.
#[test]
#[ignore = "slow"]
fn short_reused_files_with_a_cut_at_each_operation() {
    let states = states_wanted() / 2;
    let explorer = explorer("short_reused_files_with_a_cut_at_each_operation").seeds(1..10_000);
    let explorer = explorer.outcomes(6).second_cuts(1).states_wanted(states);
    let spread = if states < 25_000 { 7 } else { 1 };
    let report = explore(&explorer.cut_every(spread), &ShortFiles);
    assert!(report.distinct_states >= states || is_replay());
}

/// Processes with and without packing, which also trim, truncate, reuse files and find the disk
/// full.
struct Packing;

impl Packing {
    fn run_process(model: &mut Model, disk: &SimDisk, random: &mut Random) -> Result<(), Stopped> {
        let mut config = config();
        config.pack = random.below(4) > 0;
        // Only packing may need space: appends would be refused, and so would a new log.
        let free_bytes = (random.below(3) == 0).then(|| random.below(90) << 10);
        let has_log = disk.files().iter().any(|name| name == "watermark");
        disk.set_free_bytes(free_bytes.filter(|_| has_log));
        let opened = model.open(disk, &config);
        disk.set_free_bytes(None);
        let log = opened?;
        for _ in 0..3 + random.below(4) {
            match random.below(6) {
                0..3 => model.append_large(&log, 2 + random.below(9))?,
                3 => model.trim(&log, random.below(6))?,
                4 => model.truncate_somewhere(&log, random)?,
                _ => model.set_cell(&log)?,
            }
        }
        if random.below(2) == 0 { model.close(log) } else { Err(Stopped) }
    }
}

impl Scenario for Packing {
    type Evidence = Model;

    fn run(&self, disk: &SimDisk, seed: u64) -> Model {
        let mut model = Model::default();
        let mut random = Random(seed);
        for _ in 0..4 {
            if Packing::run_process(&mut model, disk, &mut random).is_err() {
                disk.kill_process();
            }
        }
        model
    }

    fn recover(&self, disk: &SimDisk) {
        open_and_close(disk);
    }

    fn check(&self, disk: &SimDisk, model: &Model) -> Result<(), String> {
        let mut config = config();
        config.pack = disk.fingerprint().is_multiple_of(2);
        check_with(&config, disk, model.clone())
    }
}

/// C3.
#[test]
#[ignore = "long"]
fn packing_with_a_cut_at_each_operation() {
    let explorer = explorer("packing_with_a_cut_at_each_operation").seeds(1..10_000).outcomes(8);
    let explorer = explorer.second_cuts(1).states_wanted(states_wanted());
    let spread = if states_wanted() < 50_000 { 17 } else { 1 };
    let report = explore(&explorer.cut_every(spread), &Packing);
    assert!(report.distinct_states >= states_wanted() || is_replay());
}

#[test]
fn packing_with_a_few_cuts() {
    let explorer = explorer("packing_with_a_few_cuts").seeds(1..2).outcomes(2);
    explore(&explorer.cut_every(17), &Packing);
}

/// Only two batches in flight, so that every possible outcome can be checked.
struct TwoTickets;

impl Scenario for TwoTickets {
    type Evidence = Model;

    fn run(&self, disk: &SimDisk, _seed: u64) -> Model {
        let mut model = Model::default();
        disk.set_queue_depth(2);
        let _ = TwoTickets::work(&mut model, disk);
        model
    }

    fn check(&self, disk: &SimDisk, model: &Model) -> Result<(), String> {
        check(disk, model.clone())
    }
}

impl TwoTickets {
    fn work(model: &mut Model, disk: &SimDisk) -> Result<(), Stopped> {
        let mut config = config();
        // Without the reserve, one name fewer can survive or be lost.
        config.fork_reserve_bytes = 0;
        let log = model.open(disk, &config)?;
        model.submit_two(&log)?;
        model.set_cell(&log)?;
        model.close(log)
    }
}

#[test]
#[ignore = "slow"]
fn every_outcome_of_two_tickets() {
    let bound = if cfg!(debug_assertions) { 40 } else { 20_000 };
    let explorer = explorer("every_outcome_of_two_tickets").every_outcome(bound).outcomes(4);
    let report = explore(&explorer, &TwoTickets);
    assert!(report.cuts_exhausted > report.cuts_over_bound || is_replay());
}
