//! Truncation: the discarded records never come back, and are kept in a fork.
//!
//! On the simulated disk: at every LSN, with a power cut at every operation, and on a full disk.

use std::sync::Arc;

use cairnlog_engine::disk::{Access, Aligned, Disk};
use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::offline::{Inspected, inspect_on, verify_on};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log, LogReader, Lsn, Verdict};
use cairnlog_format::batch::BatchHeader;
use cairnlog_format::fork::{ForkHeader, HEADER_BYTES};
use cairnlog_format::segment::file_name;
use cairnlog_format::superblock::{COPY_BYTES, Superblock};

mod beside;
mod cost;

use crate::common::{Model, Stopped, config};

/// A log with three segments, and batches of one and several records, written in two opens.
fn filled(model: &mut Model, disk: &SimDisk, config: &Config) -> Result<Log, Stopped> {
    let log = model.open(disk, config)?;
    model.append_some(&log)?;
    model.append_large(&log, 6)?;
    model.append_some(&log)?;
    model.close(log)?;
    let log = model.open(disk, config)?;
    model.append_some(&log)?;
    model.append_large(&log, 4)?;
    model.append_some(&log)?;
    model.sync(&log)?;
    Ok(log)
}

/// An open log with records, its disk, and the model of its content.
struct FilledLog {
    disk: SimDisk,
    model: Model,
    log: Log,
}

fn new_log(config: &Config) -> FilledLog {
    let disk = SimDisk::new(1);
    let mut model = Model::default();
    let log = filled(&mut model, &disk, config).expect("nothing fails");
    FilledLog { disk, model, log }
}

/// The header of a fork, and the LSNs of the records in its batches.
fn read_fork(disk: &SimDisk, name: &str) -> (ForkHeader, Vec<u64>) {
    let file = disk.open(name, Access::Read).expect("the fork exists");
    let bytes = usize::try_from(file.len().expect("a file")).expect("a small file");
    let mut bytes = Aligned::zeroed(bytes.next_multiple_of(4096));
    file.read_direct_at(&mut bytes, 0).expect("the fork is readable");
    let header = ForkHeader::decode(&bytes[..HEADER_BYTES]).expect("a header");
    let mut lsns = Vec::new();
    let mut at = HEADER_BYTES;
    let end = HEADER_BYTES + usize::try_from(header.content_bytes).expect("a small file");
    while at < end {
        let batch = BatchHeader::decode(&bytes[at..]).expect("a batch");
        let next = at + batch.length as usize;
        assert!(batch.body_is_whole(&bytes[at..next]));
        lsns.extend(batch.base_lsn.get()..batch.end_lsn().get());
        at = next;
    }
    (header, lsns)
}

#[test]
fn every_lsn_can_be_truncated() {
    let config = config();
    let end = new_log(&config).log.end_lsn().get();
    let mut in_the_middle = 0;
    for lsn in 1..=end {
        let FilledLog { disk, mut model, log } = new_log(&config);
        let lsn = Lsn::new(lsn);
        let fork = model.truncate(&log, lsn).expect("nothing fails");
        model.check_records(&log);
        assert_eq!(fork.is_some(), lsn.get() < end);
        if let Some(fork) = fork {
            let (header, lsns) = read_fork(&disk, &fork);
            assert_eq!((header.lsn, header.end_lsn), (lsn, Lsn::new(end)));
            let first = *lsns.first().expect("a batch");
            assert!(
                lsns.iter().copied().eq(first..end),
                "the fork has every discarded record, in order"
            );
            assert!(first <= lsn.get());
            in_the_middle += u32::from(first < lsn.get());
        }
        model.append_some(&log).expect("a truncated log takes records");
        model.check_records(&log);
        let verified = verify_on(&disk, &mut |_, _| {}).expect("a log");
        assert!(verified.is_whole(), "{verified:?}");
        model.close(log).expect("the log closes");
        model.check(&disk, &config);
    }
    assert!(in_the_middle > 5, "cuts in the middle of a batch: {in_the_middle}");
}

#[test]
fn a_log_can_be_truncated_repeatedly() {
    let FilledLog { disk, mut model, log } = new_log(&config());
    for round in 0..6 {
        let end = log.end_lsn().get();
        let back = [9, 1, 3, 17, 2, 5][round];
        model.truncate(&log, Lsn::new(end - back)).expect("nothing fails");
        model.append_some(&log).expect("the log accepts records");
        model.append_large(&log, 2).expect("the log accepts records");
        model.sync(&log).expect("nothing fails");
        model.check_records(&log);
    }
    assert_eq!(verify_on(&disk, &mut |_, _| {}).expect("a log").forks, 6);
    drop(log);
    model.check(&disk, &config());
}

/// Cuts the power at every operation of a truncation: between batches, in the middle of one, and
/// across segments. Every second time it also cuts the power during recovery.
#[test]
#[ignore = "long"]
fn a_power_cut_at_every_operation_of_a_truncation() {
    let config = config();
    let FilledLog { disk, log, .. } = new_log(&config);
    // Sealed segments have parity, which must not restore discarded records.
    log.scrub().expect("nothing fails");
    let start = disk.operations();
    let end = log.end_lsn().get();
    let mut undone = 0;
    let mut done = 0;
    for lsn in [end - 1, end - 4, end / 2, 7, 1] {
        let mut operation = start + 1;
        loop {
            let mut was_cut = false;
            for outcome in 0..6_u64 {
                let FilledLog { disk, mut model, log } = new_log(&config);
                log.scrub().expect("nothing fails");
                disk.cut_at(operation);
                let truncated = model.truncate(&log, Lsn::new(lsn));
                was_cut = truncated.is_err();
                drop(log);
                match outcome {
                    0 => disk.restart_losing_all(),
                    1 => disk.restart_keeping_all(),
                    _ => disk.restart(outcome * 7919 + operation),
                }
                if outcome % 2 == 1 {
                    // Cut the power during recovery too.
                    disk.cut_at(disk.operations() + operation % 40);
                    drop(Log::open_on(Arc::new(disk.clone()), config.clone()));
                    disk.restart(outcome + operation);
                }
                let report = model.check(&disk, &config);
                assert!(report.end_lsn == Lsn::new(lsn) || report.end_lsn == Lsn::new(end));
                if report.end_lsn < Lsn::new(end) {
                    done += 1
                } else {
                    undone += 1
                }
                let verified = verify_on(&disk, &mut |_, _| {}).expect("a log");
                assert!(verified.is_whole(), "{verified:?}");
            }
            if !was_cut {
                break;
            }
            operation += 1;
        }
    }
    println!("{undone} truncations undone, {done} done");
    assert!(undone > 50 && done > 50);
}

/// Parity written before the truncation must not restore discarded records.
#[test]
fn parity_restores_no_discarded_records() {
    for lsn in [5_u64, 12, 20] {
        let FilledLog { disk, mut model, log } = new_log(&config());
        log.scrub().expect("nothing fails");
        model.truncate(&log, Lsn::new(lsn)).expect("nothing fails");
        model.append_large(&log, 12).expect("the log accepts records");
        log.scrub().expect("nothing fails");
        model.check_records(&log);
        model.close(log).expect("the log closes");
        model.check(&disk, &config());
        assert!(verify_on(&disk, &mut |_, _| {}).expect("a log").is_whole());
    }
}

#[test]
fn a_producer_continues_after_a_truncation() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config()).expect("an empty disk");
    let batch = |first: u64, count: usize| {
        let records = vec![b"record".to_vec(); count];
        log.submit_batch_as(7, first, &records).expect("space").wait().expect("nothing fails")
    };
    assert_eq!(batch(0, 10), Lsn::new(1));
    assert_eq!(batch(10, 10), Lsn::new(11));
    let time_of = |lsn| log.read(Lsn::new(lsn)).expect("it is there").time_ms;
    let times = (time_of(1), time_of(14));
    disk.pass_ms(5000);
    log.truncate(Lsn::new(15)).expect("nothing fails");
    assert_eq!((time_of(1), time_of(14)), times, "records keep their dates");
    assert_eq!(log.next_sequence(7).expect("the log is intact"), Some(14));
    log.truncate(Lsn::new(11)).expect("nothing fails");
    assert_eq!(log.next_sequence(7).expect("the log is intact"), Some(10));
    log.truncate(Lsn::FIRST).expect("nothing fails");
    assert_eq!(log.next_sequence(7).expect("the log is intact"), None);
}

/// D5. A truncation uses reserved disk space if the disk is full.
#[test]
fn a_full_disk_is_truncated_from_the_reserve() {
    let mut config = config();
    config.fork_reserve_bytes = 64 << 10;
    let FilledLog { disk, mut model, log } = new_log(&config);
    disk.set_free_bytes(Some(0));
    let fork = model
        .truncate(&log, Lsn::new(log.end_lsn().get() - 6))
        .expect("the fork fits into the reserve");
    assert!(fork.is_some());
    model.append(&log).expect("the segment has space");
    // The reserve is used up. Another truncation is refused and changes nothing.
    let before = log.end_lsn();
    let refused = log.truncate(Lsn::new(2)).expect_err("the disk is full");
    assert!(matches!(refused, ChangeError::NotTruncated(_)), "{refused:?}");
    assert_eq!(log.end_lsn(), before);
    model.check_records(&log);
    disk.set_free_bytes(None);
    model.truncate(&log, Lsn::new(2)).expect("the disk has space");
    model.append_some(&log).expect("the log accepts records");
    model.close(log).expect("the log closes");
    model.check(&disk, &config);
}

/// After an open the reserve has the configured length.
#[test]
fn the_reserve_is_as_long_as_configured() {
    let mut config = config();
    config.fork_reserve_bytes = 64 << 10;
    let FilledLog { disk, mut model, log } = new_log(&config);
    model.close(log).expect("the log closes");
    for bytes in [64 << 10, 1 << 20, 0] {
        config.fork_reserve_bytes = bytes;
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config.clone()).expect("the log opens");
        model.append_some(&log).expect("the log accepts records");
        model.close(log).expect("the log closes");
        let exists = disk.files().iter().any(|name| name == "fork.reserve");
        let length = if exists { disk.read_file("fork.reserve").len() as u64 } else { 0 };
        assert_eq!(length, bytes);
    }
}

#[test]
fn a_refused_truncation_changes_nothing() {
    let mut config = config();
    config.fork_bytes_max = 4096;
    let FilledLog { disk: _disk, mut model, log } = new_log(&config);
    let end = log.end_lsn();
    assert!(matches!(log.truncate(end.next()), Err(ChangeError::OutOfRange { .. })));
    assert!(matches!(log.truncate(Lsn::NONE), Err(ChangeError::Trimmed { .. })));
    assert!(matches!(log.truncate(Lsn::new(2)), Err(ChangeError::ForkTooLarge { .. })));
    assert_eq!(log.truncate(end).expect("nothing to do").fork, None);
    model.checkpoint(&log).expect("nothing fails");
    let first = log.trim(Lsn::new(end.get() / 2)).expect("nothing fails");
    assert!(first > Lsn::FIRST, "a segment was dropped");
    assert!(matches!(log.truncate(Lsn::new(first.get() - 1)), Err(ChangeError::Trimmed { .. })));
    let before = Lsn::new(end.get() - 1);
    assert!(matches!(log.truncate(before), Err(ChangeError::BeforeCheckpoints { .. })));
    assert_eq!(log.end_lsn(), end);
    log.append(b"more").expect("the log accepts records");
}

/// Checkpoints after the cut are removed, those before it stay.
#[test]
fn checkpoints_after_the_cut_are_removed() {
    let FilledLog { disk, mut model, log } = new_log(&config());
    let save = |lsn: u64| log.checkpoint(Lsn::new(lsn), |out| out.write_all(b"state"));
    save(4).and_then(|()| save(12)).expect("nothing fails");
    assert_eq!(log.checkpoints(), [Lsn::new(12), Lsn::new(4)]);
    model.truncate(&log, Lsn::new(11)).expect("nothing fails");
    assert_eq!(log.checkpoints(), [Lsn::new(4)]);
    model.append_some(&log).expect("the log accepts records");
    drop(log);
    let (log, report) = Log::open_on(Arc::new(disk), config()).expect("a log");
    assert_eq!(report.verdict, Verdict::Clean);
    assert_eq!(log.checkpoints(), [Lsn::new(4)]);
}

/// After a power cut, the kept records of a batch may exist only in the fork. If the fork is
/// damaged, the log does not open, and nothing is changed.
#[test]
#[ignore = "slow"]
fn a_log_that_needs_a_damaged_fork_does_not_open() {
    let config = config();
    let mut refusals = 0;
    for cut in 1..80 {
        let FilledLog { disk, mut model, log } = new_log(&config);
        model.append_batch(&log).expect("nothing fails");
        let lsn = Lsn::new(log.end_lsn().get() - 1);
        disk.cut_at(disk.operations() + cut);
        let was_cut = model.truncate(&log, lsn).is_err();
        drop(log);
        disk.restart_losing_all();
        let forks: Vec<String> =
            disk.files().into_iter().filter(|name| name.ends_with(".fork")).collect();
        if !was_cut || forks.is_empty() {
            continue;
        }
        disk.flip_bit(&forks[0], 8 * 4200);
        let before: Vec<_> = disk.files().iter().map(|name| disk.read_file(name)).collect();
        let opened = Log::open_on(Arc::new(disk.clone()), config.clone());
        let Err(error) = opened else { continue };
        refusals += 1;
        assert!(error.to_string().contains(".fork"), "{error}");
        let after: Vec<_> = disk.files().iter().map(|name| disk.read_file(name)).collect();
        assert_eq!(before, after, "no file was changed");
        disk.flip_bit(&forks[0], 8 * 4200);
        let report = model.check(&disk, &config);
        assert_eq!(report.end_lsn, lsn);
    }
    assert!(refusals > 2, "few logs needed the fork: {refusals}");
}

/// The kept records of a batch are restored even if they exceed the limits of the current
/// configuration.
#[test]
fn kept_records_are_restored_beyond_the_limits() {
    let mut restored = 0;
    for cut in 1..60 {
        let FilledLog { disk, mut model, log } = new_log(&config());
        let batch = [13_000, 600, 90].map(|bytes| model.record_of(bytes));
        let lsns = log.append_batch(&batch).expect("nothing fails");
        let lsn = Lsn::new(lsns.end.get() - 1);
        disk.cut_at(disk.operations() + cut);
        let was_cut = model.truncate(&log, lsn).is_err();
        drop(log);
        disk.restart_losing_all();
        let mut smaller = config();
        smaller.record_bytes_max = 100;
        smaller.batch_bytes_max = 104;
        let (log, report) = Log::open_on(Arc::new(disk.clone()), smaller).expect("the log opens");
        restored += u64::from(was_cut && report.end_lsn == lsn);
        assert!(report.end_lsn == lsn || report.end_lsn == lsns.end, "{report:?}");
        assert_eq!(log.read(lsns.start).expect("the record was kept").bytes(), &*batch[0]);
    }
    assert!(restored > 2, "few logs restored records: {restored}");
}

/// A torn tail is zeroed only after the cut was recorded. When the log is open, the superblock
/// contains no cut.
#[test]
#[ignore = "long"]
fn the_cut_of_a_torn_tail_is_recorded_first() {
    let config = config();
    let torn = |seed: u64| {
        let FilledLog { disk, mut model, log } = new_log(&config);
        disk.cut_at(disk.operations() + 3);
        assert!(model.submit_four(&log).is_err());
        drop(log);
        disk.restart(seed);
        disk
    };
    let cut_of = |disk: &SimDisk| {
        let bytes = disk.read_file("superblock");
        Superblock::decode(&bytes[..COPY_BYTES]).expect("the copy is valid").cut
    };
    let segments = |disk: &SimDisk| -> Vec<Vec<u8>> {
        let names = disk.files().into_iter().filter(|name| name.ends_with(".seg"));
        names.map(|name| disk.read_file(&name)).collect()
    };
    let mut zeroed = 0;
    let mut tails = 0;
    for seed in 0..30 {
        let reader = LogReader::open_on(Arc::new(torn(seed))).expect("a log");
        if !matches!(reader.verdict(), Verdict::TornTail { .. }) {
            continue;
        }
        tails += 1;
        for operation in 1..30 {
            let disk = torn(seed);
            let before = segments(&disk);
            disk.cut_at(disk.operations() + operation);
            let opened = Log::open_on(Arc::new(disk.clone()), config.clone());
            let Err(_) = opened else {
                assert!(!cut_of(&disk).is_pending(), "the cut is finished");
                break;
            };
            disk.restart_keeping_all();
            if segments(&disk).iter().zip(&before).any(|(now, before)| now != before) {
                let bytes = disk.read_file("superblock");
                let copy = Superblock::decode(&bytes[..COPY_BYTES]).expect("the copy is valid");
                assert!(copy.cut.is_pending() || copy.start_counter > 2, "{copy:?}");
                zeroed += 1;
            }
        }
    }
    assert!(tails > 2 && zeroed > 2, "{tails} torn tails, {zeroed} partly zeroed");
}

/// The cut removes so little of a sealed segment that parity could restore it: the last record and
/// the footer, in one unit.
#[test]
fn parity_restores_no_records_after_a_power_cut() {
    let config = config();
    let new_log = || {
        let disk = SimDisk::new(1);
        let mut model = Model::default();
        let log = model.open(&disk, &config).expect("an empty disk");
        model.append_large(&log, 4).expect("nothing fails");
        while log.stats().segments < 2 {
            let record = model.record_of(90);
            model.acknowledged = log.append(&record).expect("nothing fails").get();
        }
        log.scrub().expect("nothing fails");
        let last = Lsn::new(log.end_lsn().get() - 2);
        (disk, model, log, last)
    };
    for operation in 1.. {
        let (disk, mut model, log, lsn) = new_log();
        disk.cut_at(disk.operations() + operation);
        let was_cut = model.truncate(&log, lsn).is_err();
        drop(log);
        disk.restart_keeping_all();
        model.check(&disk, &config);
        assert!(verify_on(&disk, &mut |_, _| {}).expect("a log").is_whole());
        if !was_cut {
            break;
        }
    }
}

/// A truncation makes the parity of its segment invalid. Damage is therefore repaired first, or the
/// truncation is refused.
#[test]
fn damage_near_the_cut_is_repaired_first() {
    let places = |disk: &SimDisk, lsn: u64| {
        let mut batches = Vec::new();
        let mut see = |seen| {
            if let Inspected::Batch { header, .. } = seen {
                batches.push(header);
            }
            std::ops::ControlFlow::Continue(())
        };
        inspect_on(disk, &mut see).expect("a log");
        let holds = |b: &&BatchHeader| (b.base_lsn.get()..b.end_lsn().get()).contains(&lsn);
        let around = batches.iter().find(holds).expect("the LSN is in the log").clone();
        let first = batches[0].offset;
        let second = batches[1].offset;
        assert_eq!(around.segment, 1);
        [0, first, second, around.offset].map(|offset| offset + 150)
    };
    for parity in [true, false] {
        for place in 0..4 {
            let mut config = config();
            config.parity = parity;
            let disk = SimDisk::new(1);
            let mut model = Model::default();
            let log = model.open(&disk, &config).expect("an empty disk");
            for _ in 0..4 {
                model.append_batch(&log).expect("nothing fails");
            }
            let lsn = log.end_lsn().get() - 1;
            model.append_large(&log, 6).expect("nothing fails");
            log.scrub().expect("nothing fails");
            disk.flip_bit(&file_name(1), places(&disk, lsn)[place] * 8);
            if parity {
                model.truncate(&log, Lsn::new(lsn)).expect("the damage is repaired");
                model.append_some(&log).expect("the log accepts records");
                drop(log);
                model.check(&disk, &config);
            } else {
                let end = log.end_lsn();
                let refused = log.truncate(Lsn::new(lsn)).expect_err("the segment is damaged");
                assert!(matches!(refused, ChangeError::Unreadable(_)), "{refused:?}");
                assert_eq!(log.end_lsn(), end);
                log.append(b"more").expect("the log accepts records");
            }
        }
    }
}
