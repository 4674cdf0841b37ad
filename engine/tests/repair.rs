//! Repair of damaged logs: D7, D9, D13 and D15.
//!
//! For each kind of damage, a plan changes nothing. After the repair the log opens, returns all
//! intact records, returns a typed error for the lost ones, and accepts new records.

mod copies;
mod edges;
mod low_space;
mod streams;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use crate::common::Parity;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::{OpenError, ReadError};
use cairnlog_engine::offline::{
    Inspected, RepairError, RepairReport, RepairStep, inspect_on, repair_copy_on, repair_on,
    verify_on,
};
use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::{Config, Log, LogReader, Lsn, Verdict};
use cairnlog_format::batch::BatchHeader;
use cairnlog_format::checkpoint::{Kind, file_name as checkpoint_name};
use cairnlog_format::segment::file_name;

const SEGMENT_BYTES: u64 = 64 << 10;

fn config(parity: Parity) -> Config {
    let mut config = Config::with_segment_bytes(SEGMENT_BYTES);
    config.block_bytes = 512;
    config.parity = parity == Parity::On;
    config
}

fn record(lsn: u64) -> Vec<u8> {
    let bytes = [3000, 0, 40, 900][usize::try_from(lsn % 4).expect("below 4")];
    let mut record = format!("{lsn}:").into_bytes();
    record.resize(record.len() + bytes, u8::try_from(lsn % 251).expect("below 251"));
    record
}

/// A closed log, with the headers of its batches and its end.
struct ClosedLog {
    disk: SimDisk,
    batches: Vec<BatchHeader>,
    end: Lsn,
}

/// A closed log with three sealed segments and an active one.
fn closed_log(parity: Parity) -> ClosedLog {
    closed_log_of(4, parity)
}

/// A closed log with this many segments. With more than four, the engine's checkpoint lists the
/// sealed ones.
fn closed_log_of(segments: u64, parity: Parity) -> ClosedLog {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config(parity)).expect("an empty disk");
    let mut in_active = 0;
    while in_active < 6 {
        let next = log.end_lsn().get();
        log.append_batch(&[record(next), record(next + 1)]).expect("nothing fails");
        in_active += u32::from(log.stats().segments == segments);
    }
    let end = log.end_lsn();
    log.close().expect("nothing fails");
    disk.restart_losing_all();
    let mut batches = Vec::new();
    let mut see = |seen| {
        if let Inspected::Batch { header, .. } = seen {
            batches.push(header);
        }
        std::ops::ControlFlow::Continue(())
    };
    inspect_on(&disk, &mut see).expect("there is a log");
    ClosedLog { disk, batches, end }
}

fn files(disk: &SimDisk) -> BTreeMap<String, Vec<u8>> {
    disk.files().into_iter().map(|name| (name.clone(), disk.read_file(&name))).collect()
}

fn copy(disk: &SimDisk) -> SimDisk {
    let copied = SimDisk::new(2);
    for (name, content) in files(disk) {
        copied.write_file(&name, &content);
    }
    copied
}

fn flip(disk: &SimDisk, segment: u64, offset: u64) {
    disk.flip_bit(&file_name(segment), offset * 8 + 3);
}

fn zero(disk: &SimDisk, segment: u64, range: Range<u64>) {
    let mut content = disk.read_file(&file_name(segment));
    let range =
        usize::try_from(range.start).expect("small")..usize::try_from(range.end).expect("small");
    content[range].fill(0);
    disk.write_file(&file_name(segment), &content);
}

/// Plans and executes a repair. The plan must not change a file.
fn repaired(disk: &SimDisk) -> RepairReport {
    let before = files(disk);
    let plan = repair_on(disk, false).expect("the log can be repaired");
    assert!(!plan.is_done && plan.kept.is_empty());
    assert!(files(disk) == before, "planning changes no file");
    let report = repair_on(disk, true).expect("the log can be repaired");
    assert!(report.is_done);
    assert_eq!(report.steps, plan.steps, "the repair follows the plan");
    report
}

/// Checks that epochs and times of the segment headers never decrease. Retention and searches by
/// time rely on that.
fn check_segment_order(disk: &SimDisk) {
    let mut newest = (Epoch::NONE, 0);
    let mut see = |seen| {
        if let Inspected::Segment { number, header: Ok(header), .. } = seen {
            let epoch = header.epoch;
            let time_ms = header.time_ms;
            assert!(epoch >= newest.0 && time_ms >= newest.1, "segment {number}: {header:?}");
            newest = (epoch, time_ms);
        }
        std::ops::ControlFlow::Continue(())
    };
    inspect_on(disk, &mut see).expect("there is a log");
}

/// Checks that the log opens, has lost only these records, and accepts new ones.
fn assert_lost_only(disk: &SimDisk, lost: &[Range<Lsn>], end: Lsn) {
    check_segment_order(disk);
    let (log, report) =
        Log::open_on(Arc::new(disk.clone()), config(Parity::On)).expect("the log is repaired");
    assert_eq!(report.end_lsn, end, "{report:?}");
    let mut next = log.first_lsn();
    let mut found_lost = Vec::new();
    while next < end {
        for found in log.iter(next..).expect("in range") {
            match found {
                Ok(found) => {
                    assert_eq!((found.lsn, found.bytes()), (next, &record(next.get())[..]));
                    next = next.next();
                }
                Err(ReadError::Lost { range }) => {
                    assert_eq!(range.start, next);
                    assert!(matches!(log.read(next), Err(ReadError::Lost { .. })));
                    next = range.end;
                    found_lost.push(range);
                }
                Err(other) => panic!("{other:?}"),
            }
        }
    }
    assert_eq!(found_lost, lost);
    assert_eq!(log.append(&record(end.get())).expect("the log accepts records"), end);
    assert_eq!(log.read(end).expect("it is durable").bytes(), record(end.get()));
    log.scrub().expect("nothing fails");
    assert_eq!(log.damage(), [], "lost records no longer count as damage");
    log.close().expect("nothing fails");
    let verified = verify_on(disk, &mut |_, _| {}).expect("there is a log");
    assert!(verified.is_whole(), "{verified:?}");
    let reader = LogReader::open_on(Arc::new(disk.clone())).expect("there is a log");
    assert_eq!(reader.range().end, end.next());
    let again = repair_on(disk, false).expect("the log can be read");
    assert_eq!(again.steps, [], "nothing is left to repair");
}

#[test]
fn an_intact_log_needs_no_repair() {
    for parity in [Parity::Off, Parity::On] {
        let ClosedLog { disk, end, .. } = closed_log(parity);
        let before = files(&disk);
        let report = repaired(&disk);
        assert_eq!((report.steps, report.kept), (Vec::new(), Vec::new()));
        assert!(files(&disk) == before);
        assert_lost_only(&disk, &[], end);
    }
}

/// D6 and D7: any damaged batch, in a sealed segment or in the active one.
#[test]
#[ignore = "slow"]
fn lost_records_are_an_error_and_the_rest_is_served() {
    let ClosedLog { disk: whole, batches, end } = closed_log(Parity::Off);
    for (number, batch) in batches.iter().enumerate() {
        let is_last = number + 1 == batches.len();
        for at in [40, 140] {
            // Without its header, only the watermark shows that the last batch existed.
            let disk = copy(&whole);
            flip(&disk, batch.segment, batch.offset + at);
            let report = repaired(&disk);
            let lsns = batch.base_lsn..batch.end_lsn();
            let offset = batch.offset;
            let step = RepairStep::GiveUp { segment: batch.segment, offset, lsns: lsns.clone() };
            let lost: Vec<_> = Some(lsns).filter(|lsns| !lsns.is_empty()).into_iter().collect();
            assert_eq!(report.steps, [step], "batch {number}, byte {at}, last: {is_last}");
            assert_eq!(report.lost(), lost);
            assert_lost_only(&disk, &lost, end);
        }
    }
}

#[test]
fn what_is_replaced_is_kept() {
    let ClosedLog { disk, batches, .. } = closed_log(Parity::Off);
    let batch = batches.iter().find(|b| b.segment == 2 && b.record_count > 0).expect("some");
    flip(&disk, 2, batch.offset + 140);
    let damaged = disk.read_file(&file_name(2));
    let report = repaired(&disk);
    let [kept] = &report.kept[..] else { panic!("{report:?}") };
    assert!(disk.read_file(kept) == damaged);
    let (log, report) =
        Log::open_on(Arc::new(disk.clone()), config(Parity::Off)).expect("repaired");
    assert!(report.foreign.is_empty(), "{report:?}");
    log.trim(log.durable_lsn()).expect("it is durable");
    log.close().expect("nothing fails");
    assert!(disk.read_file(kept) == damaged, "the engine never removes it");
}

#[test]
fn d13_a_missing_segment_becomes_a_lost_range() {
    let ClosedLog { disk: whole, batches, end } = closed_log(Parity::Off);
    for segment in 1..=4 {
        let disk = copy(&whole);
        disk.remove_file(&file_name(segment));
        let in_segment = || batches.iter().filter(|batch| batch.segment == segment);
        let first = in_segment().map(|batch| batch.base_lsn).min().expect("some");
        let last = in_segment().map(BatchHeader::end_lsn).max().expect("some");
        let report = repaired(&disk);
        assert_eq!(report.lost(), [first..last], "segment {segment}: {report:?}");
        assert_lost_only(&disk, &[first..last], end);
    }
}

/// Only superblock and watermark are left.
#[test]
fn d13_every_segment_is_missing() {
    let ClosedLog { disk, end, .. } = closed_log(Parity::Off);
    for segment in 1..=5 {
        disk.remove_file(&file_name(segment));
    }
    let report = repaired(&disk);
    assert_eq!(report.lost(), [Lsn::FIRST..end]);
    assert_lost_only(&disk, &[Lsn::FIRST..end], end);
}

#[test]
fn d15_a_truncated_segment_keeps_its_intact_records() {
    let ClosedLog { disk: whole, end, .. } = closed_log(Parity::Off);
    for segment in 1..=4 {
        for bytes in [0, 512, 5000, 30_000, SEGMENT_BYTES - 512] {
            let disk = copy(&whole);
            disk.truncate_file(&file_name(segment), bytes);
            let report = repaired(&disk);
            assert!(report.lost().len() < 2, "{report:?}");
            assert_lost_only(&disk, &report.lost(), end);
        }
    }
}

/// With parity nothing is lost, even if the end of the file is missing.
#[test]
fn d15_a_truncated_segment_is_rebuilt_from_parity() {
    let ClosedLog { disk: whole, end, .. } = closed_log(Parity::On);
    for segment in 1..=3 {
        let disk = copy(&whole);
        disk.truncate_file(&file_name(segment), SEGMENT_BYTES - 8192);
        let report = repaired(&disk);
        assert_eq!(report.steps, [RepairStep::MendSegment { segment }]);
        assert!(disk.read_file(&file_name(segment)) == whole.read_file(&file_name(segment)));
        assert_lost_only(&disk, &[], end);
    }
}

#[test]
fn damaged_headers_and_footers_are_rewritten() {
    let ClosedLog { disk: whole, end, .. } = closed_log(Parity::Off);
    for segment in 1..=3 {
        for ends in [vec![70], vec![70, SEGMENT_BYTES - 400], vec![SEGMENT_BYTES - 400]] {
            let disk = copy(&whole);
            for offset in &ends {
                flip(&disk, segment, *offset);
            }
            let report = repaired(&disk);
            assert_eq!(report.steps, [RepairStep::RewriteSegment { segment }], "{ends:?}");
            assert_lost_only(&disk, &[], end);
        }
    }
}

#[test]
fn several_damaged_batches_are_repaired_at_once() {
    let ClosedLog { disk, batches, end } = closed_log(Parity::Off);
    let damaged: Vec<&BatchHeader> =
        batches.iter().filter(|batch| batch.record_count > 0).step_by(7).collect();
    assert!(damaged.len() > 5);
    for batch in &damaged {
        flip(&disk, batch.segment, batch.offset + 140);
    }
    let report = repaired(&disk);
    let lost: Vec<Range<Lsn>> =
        damaged.iter().map(|batch| batch.base_lsn..batch.end_lsn()).collect();
    assert_eq!(report.lost(), lost);
    assert_lost_only(&disk, &lost, end);
}

/// D9: every segment contains the identity of the log.
#[test]
fn d9_both_superblock_copies_damaged() {
    let ClosedLog { disk, batches, end } = closed_log(Parity::On);
    let newest = batches.iter().map(|batch| batch.epoch).max().expect("some");
    for damage in 0..3 {
        match damage {
            0 => [40, 4096 + 40].into_iter().for_each(|at| disk.flip_bit("superblock", at * 8)),
            1 => disk.make_unreadable("superblock", 0..8192),
            _ => disk.remove_file("superblock"),
        }
        let report = repaired(&disk);
        assert_eq!(report.steps, [RepairStep::RebuildSuperblock]);
        let (log, report) =
            Log::open_on(Arc::new(disk.clone()), config(Parity::On)).expect("repaired");
        assert!(report.epoch > newest, "the epoch increases: {report:?}");
        drop(log);
        disk.restart_losing_all();
    }
    assert_lost_only(&disk, &[], end);
}

/// The next open would truncate a torn tail. A repair reports no loss for it, even if the next
/// segment was started. Released versions started it while the last batches were written.
#[test]
#[ignore = "slow"]
fn a_torn_tail_is_no_loss() {
    let run = |cut: Option<u64>| {
        let disk = SimDisk::new(1);
        disk.set_queue_depth(8);
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config(Parity::Off)).expect("empty");
        cut.iter().for_each(|cut| disk.cut_at(disk.operations() + cut));
        let tickets: Vec<_> = (0..100).map_while(|_| log.submit(&[7; 3000]).ok()).collect();
        tickets.into_iter().for_each(|ticket| _ = ticket.wait());
        disk
    };
    let whole = run(None);
    let mut torn = 0;
    for cut in 1..60 {
        for seed in 0..8 {
            let disk = run(Some(cut));
            disk.restart(31 * cut + seed);
            let plan = repair_on(&disk, false).expect("there is a log");
            assert_eq!(plan.steps, [], "cut {cut}, seed {seed}: {plan:?}");
            let Some(Verdict::TornTail { segment, .. }) = plan.verdict else { continue };
            let next = file_name(segment + 1);
            let mut started = whole.read_file(&next);
            started[512..].fill(0);
            disk.write_file(&next, &started);
            let plan = repair_on(&disk, false).expect("there is a log");
            assert_eq!(plan.steps, [], "started, cut {cut}, seed {seed}: {plan:?}");
            torn += 1;
        }
    }
    assert!(torn > 10, "{torn}");
}

/// D9 and D7: the repair does not take the first segment for a trimmed one.
#[test]
fn d9_the_superblock_and_the_first_header_are_damaged() {
    for parity in [Parity::On, Parity::Off] {
        let ClosedLog { disk, end, .. } = closed_log(parity);
        disk.remove_file("superblock");
        zero(&disk, 1, 0..512);
        assert_eq!(repaired(&disk).steps[0], RepairStep::RebuildSuperblock);
        let reader = LogReader::open_on(Arc::new(disk.clone())).expect("the log is repaired");
        assert_eq!(reader.range().start, Lsn::FIRST);
        assert_lost_only(&disk, &[], end);
    }
}

/// D7: only the headers of the last batches are intact, and they are the only evidence of the lost
/// records.
#[test]
fn d7_only_the_headers_of_the_last_batches_are_left() {
    for without_superblock in [false, true] {
        let ClosedLog { disk, batches, .. } = closed_log(Parity::Off);
        let [.., first, second, third] = &batches[..] else { panic!("the log has more batches") };
        for batch in [first, second, third] {
            flip(&disk, batch.segment, batch.offset + 200);
        }
        let names = disk.files().into_iter();
        names.filter(|name| name == "watermark" || name.ends_with(".segments")).for_each(|name| {
            disk.remove_file(&name);
        });
        if without_superblock {
            disk.remove_file("superblock");
        }
        let report = repaired(&disk);
        // The third batch was written when the first two were durable.
        let lost = first.base_lsn..third.base_lsn;
        assert_eq!(third.durable_lsn, third.base_lsn);
        assert_eq!(report.lost(), std::slice::from_ref(&lost));
        assert_lost_only(&disk, &[lost], third.base_lsn);
    }
}

#[test]
fn an_impossible_repair_returns_an_error() {
    let disk = SimDisk::new(1);
    assert!(matches!(repair_on(&disk, true), Err(RepairError::Open(OpenError::NotFound(_)))));
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config(Parity::On)).expect("an empty disk");
    for confirmed in [false, true] {
        let error = repair_on(&disk, confirmed).expect_err("a writer has the log open");
        assert!(matches!(error, RepairError::Open(OpenError::Locked(_))), "{error:?}");
    }
    log.close().expect("nothing fails");
    disk.write_file("superblock", &[0; 8192]);
    let error = repair_on(&disk, true).expect_err("no file contains the identity of the log");
    assert!(matches!(error, RepairError::Impossible(_)), "{error:?}");
}

/// Whether the segment, or a copy of it, has this content.
fn is_kept(disk: &SimDisk, segment: u64, before: &[u8]) -> bool {
    let name = file_name(segment);
    let copies = format!("{name}.replaced-");
    // A temporary file is removed by the next open.
    let is_copy = |file: &String| file.starts_with(&copies) && !file.ends_with(".tmp");
    let mut kept = disk.files().into_iter().filter(|file| *file == name || is_copy(file));
    kept.any(|file| disk.read_file(&file) == before)
}

/// C9: cuts the power at every operation of a repair.
fn cut_at_every_operation(damaged: &SimDisk, segments: &[u64], lost: &[Range<Lsn>], end: Lsn) {
    for cut in 1.. {
        let mut is_done = false;
        for seed in 0..4 {
            let disk = copy(damaged);
            disk.cut_at(disk.operations() + cut);
            let repaired = repair_on(&disk, true);
            for outcome in 0..8 {
                let disk = disk.after(PowerCut::Seeded(cut * 31 + outcome));
                for segment in segments {
                    let before = damaged.read_file(&file_name(*segment));
                    assert!(is_kept(&disk, *segment, &before), "cut {cut}: segment {segment}");
                }
            }
            match seed {
                0 => disk.restart_losing_all(),
                seed => disk.restart(cut * 7 + seed),
            }
            is_done |= repaired.is_ok();
            let report = repair_on(&disk, true).expect("a second repair finishes the first");
            assert!(
                repaired.is_err() || report.steps.is_empty(),
                "cut {cut}: the repair had returned successfully"
            );
            assert!(report.lost().is_empty() || report.lost() == lost, "cut {cut}");
            assert_lost_only(&disk, lost, end);
        }
        if is_done {
            assert!(cut > 12, "the repair has more than 12 operations: {cut}");
            return;
        }
    }
}

/// A damaged log, with the records that a repair loses and its end.
struct DamagedLog {
    disk: SimDisk,
    lost: Range<Lsn>,
    end: Lsn,
}

/// One batch of segment 2 is damaged, and the header of segment 3.
fn damaged_twice() -> DamagedLog {
    let ClosedLog { disk, batches, end } = closed_log(Parity::Off);
    let batch = batches.iter().find(|b| b.segment == 2 && b.record_count > 0).expect("some");
    flip(&disk, 2, batch.offset + 140);
    zero(&disk, 3, 0..512);
    DamagedLog { disk, lost: batch.base_lsn..batch.end_lsn(), end }
}

#[test]
#[ignore = "slow"]
fn a_power_cut_during_a_repair() {
    let DamagedLog { disk: damaged, lost, end } = damaged_twice();
    cut_at_every_operation(&damaged, &[2, 3], &[lost], end);
}

#[test]
#[ignore = "long"]
fn a_power_cut_during_a_repair_from_parity() {
    let ClosedLog { disk: damaged, end, .. } = closed_log(Parity::On);
    for segment in [2, 3] {
        flip(&damaged, segment, 9000);
        flip(&damaged, segment, 31_000);
    }
    cut_at_every_operation(&damaged, &[2, 3], &[], end);
}

/// C9: parity can rebuild one part of a segment, but not another. A power cut during the repair
/// loses no further records.
#[test]
#[ignore = "long"]
fn a_power_cut_during_a_partial_repair_from_parity() {
    let mut config = config(Parity::On);
    config.segment_bytes = 8 << 20;
    let damaged = SimDisk::new(1);
    let (log, _) = Log::open_on(Arc::new(damaged.clone()), config).expect("an empty disk");
    while log.stats().segments < 3 {
        log.append(&[7; 40_000]).expect("nothing fails");
    }
    log.close().expect("nothing fails");
    damaged.restart_losing_all();
    zero(&damaged, 1, 1 << 20..5 << 18);
    flip(&damaged, 1, 6 << 20);
    let disk = copy(&damaged);
    let before = disk.operations();
    let lost = repair_on(&disk, true).expect("the log can be repaired").lost();
    assert_eq!(lost.len(), 1);
    // The last operations rename the files.
    for cut in disk.operations() - before - 8.. {
        let disk = copy(&damaged);
        disk.cut_at(disk.operations() + cut);
        let is_done = repair_on(&disk, true).is_ok();
        disk.restart_losing_all();
        let report = repair_on(&disk, true).expect("a second repair finishes the first");
        assert!(report.lost().is_empty() || report.lost() == lost, "cut {cut}: {report:?}");
        assert!(verify_on(&disk, &mut |_, _| {}).expect("there is a log").is_whole());
        if is_done {
            break;
        }
    }
}

/// D11: if the disk loses a write of the new segment, the old one is not replaced.
#[test]
fn d11_a_lost_write_during_a_repair() {
    let DamagedLog { disk: damaged, lost, end } = damaged_twice();
    let mut refused = 0;
    for nth in 1..30 {
        let disk = copy(&damaged);
        disk.lose_nth_write(nth);
        refused += u32::from(repair_on(&disk, true).is_err());
        disk.restart_losing_all();
        repair_on(&disk, true).expect("no fault is left");
        assert_lost_only(&disk, std::slice::from_ref(&lost), end);
    }
    assert!(refused > 5, "{refused} lost writes were detected");
}

/// D6: more damage than parity can rebuild. Parity and digest of the old segment are dropped.
#[test]
fn a_partial_repair_drops_parity_and_digest() {
    for parity in [Parity::On, Parity::Off] {
        let ClosedLog { disk, batches, end } = closed_log_of(7, parity);
        let listed = disk.files().iter().any(|name| name.ends_with(".segments"));
        assert!(listed, "the engine's checkpoint lists the damaged segment");
        let in_segment = batches.iter().filter(|b| b.segment == 2 && b.record_count > 0);
        for batch in in_segment.step_by(2).take(4) {
            flip(&disk, 2, batch.offset + 140);
        }
        let report = repaired(&disk);
        assert_eq!(report.lost().len(), 4, "{report:?}");
        let verified = verify_on(&disk, &mut |_, _| {}).expect("there is a log");
        assert!(verified.is_whole(), "{verified:?}");
        assert_lost_only(&disk, &report.lost(), end);
    }
}

/// D8: the damaged checkpoint is renamed, and the one before it is used.
#[test]
fn d8_a_damaged_checkpoint_is_put_aside() {
    let ClosedLog { disk, end, .. } = closed_log(Parity::On);
    let (log, _) =
        Log::open_on(Arc::new(disk.clone()), config(Parity::On)).expect("the log is intact");
    for lsn in [Lsn::new(5), end] {
        log.checkpoint(lsn, |out| out.write_all(b"state")).expect("nothing fails");
    }
    log.close().expect("nothing fails");
    let name = checkpoint_name(Kind::State, end);
    disk.flip_bit(&name, 8 * 4100);
    let damaged = disk.read_file(&name);
    let report = repaired(&disk);
    disk.restart_losing_all();
    assert_eq!(report.steps, [RepairStep::SetAside { name: name.clone() }]);
    let [kept] = &report.kept[..] else { panic!("{report:?}") };
    assert!(!disk.files().contains(&name) && disk.read_file(kept) == damaged);
    let (log, report) = Log::open_on(Arc::new(disk.clone()), config(Parity::On)).expect("repaired");
    assert!(report.foreign.is_empty(), "{report:?}");
    let newest = log.newest_checkpoint().expect("a checkpoint is intact").expect("there is one");
    assert_eq!((newest.lsn(), newest.passed_over().len()), (Lsn::new(5), 0));
}

/// D9: the new superblock promises an epoch greater than one that only a checkpoint contains.
#[test]
fn d9_an_epoch_that_only_a_checkpoint_contains() {
    let ClosedLog { disk, end, .. } = closed_log(Parity::On);
    let mut promised = Epoch::NONE;
    for open in 0..4 {
        let (log, report) =
            Log::open_on(Arc::new(disk.clone()), config(Parity::On)).expect("whole");
        if open == 3 {
            log.checkpoint(end, |out| out.write_all(b"state")).expect("nothing fails");
        }
        promised = report.epoch;
        log.close().expect("nothing fails");
    }
    disk.remove_file("superblock");
    disk.remove_file("watermark");
    assert_eq!(repaired(&disk).steps, [RepairStep::RebuildSuperblock]);
    let (_, report) = Log::open_on(Arc::new(disk.clone()), config(Parity::On)).expect("repaired");
    assert!(report.epoch > promised, "{:?} was promised before {:?}", promised, report.epoch);
}
