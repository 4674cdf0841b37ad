//! `verify`, `inspect`, `repair` and the salvage of a compacted log.

use std::io::Read;
use std::ops::ControlFlow;

use cairnlog_engine::offline::{
    Inspected, RepairStep, Salvaged, inspect_on, repair_copy_on, repair_on, salvage_on,
};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::CompactionWait;
use cairnlog_engine::{Log, LogReader, Lsn};

use super::fixture::{
    DOOMED, Fixture, assert_intact, assert_unmarked, config, erase, files_ending, mixed_segment,
    open, positions, verify,
};
use crate::common::sim;

/// The LSNs of the records that a reader of the whole log gets.
fn stored_lsns(disk: &SimDisk) -> Vec<Lsn> {
    let records = LogReader::open_on(sim(disk)).unwrap().iter(..).unwrap().skipping_removed();
    records.map(|record| record.unwrap().lsn).collect()
}

/// The LSNs of the records that a salvage finds, and the number of lost ranges.
fn salvaged(disk: &SimDisk) -> (Vec<Lsn>, usize) {
    let (mut lsns, mut losses) = (Vec::new(), 0);
    for found in salvage_on(disk, Lsn::FIRST).unwrap() {
        match found.unwrap() {
            Salvaged::Record(record) => lsns.push(record.lsn),
            Salvaged::Lost(_) => losses += 1,
        }
    }
    (lsns, losses)
}

#[test]
fn the_tools_show_the_horizon_and_find_no_damage() {
    let disk = &Fixture::erased(1, 3).disk;
    let report = verify(disk);
    let lsns = stored_lsns(disk);
    assert!(report.is_whole() && report.removed_records > 0, "{report:?}");
    assert_eq!(report.records, lsns.len() as u64);
    assert_eq!(report.records + report.removed_records, report.end_lsn.since(report.first_lsn));
    assert_eq!(salvaged(disk), (lsns, 0));
    assert_eq!(repair_on(disk, false).unwrap().steps, []);

    let (mut horizons, mut checkpoints) = (Vec::new(), Vec::new());
    let inspected = inspect_on(disk, &mut |item| {
        match item {
            Inspected::Compaction(state) => horizons.push(state.horizon_lsn),
            Inspected::Checkpoint { name, content: Ok(_) } => checkpoints.push(name),
            Inspected::Damage(damage) => panic!("{damage}"),
            _ => {}
        }
        ControlFlow::Continue(())
    });
    inspected.unwrap();
    assert_eq!(horizons, [report.horizon_lsn]);
    assert!(checkpoints.contains(&files_ending(disk, ".horizon")[0]));
}

#[test]
fn verify_reports_a_batch_with_a_later_horizon_than_its_log() {
    let disk = &Fixture::erased(1, 3).disk;
    let superblock = disk.read_file("superblock");
    let log = open(disk);
    log.delete("kept/a").unwrap();
    erase(&log);
    log.close().unwrap();
    disk.write_file("superblock", &superblock);
    let report = verify(disk);
    assert!(!report.is_whole() && report.notes.concat().contains("horizon is LSN"), "{report:?}");
}

#[test]
fn verify_reports_an_intact_segment_that_lacks_live_records() {
    let [disk, twin] = ["kept/b", "kept/a"].map(|name| {
        let disk = Fixture::erased(1, 3).disk;
        let log = open(&disk);
        log.delete(name).unwrap();
        erase(&log);
        log.close().unwrap();
        disk
    });
    let name = mixed_segment(&disk);
    disk.write_file(&name, &twin.read_file(&name));
    let report = verify(&disk);
    assert!(!report.is_whole() && report.damage.is_empty(), "{report:?}");
    let streams: Vec<_> = report.missing_records.iter().map(|missing| &missing.stream).collect();
    assert_eq!(streams, ["kept/a"]);
}

#[test]
fn a_rebuilt_superblock_has_the_horizon() {
    for keeps_copy in [true, false] {
        let fixture = Fixture::erased(1, 3);
        let disk = &fixture.disk;
        let horizon_lsn = verify(disk).horizon_lsn;
        disk.remove_file("superblock");
        if !keeps_copy {
            disk.remove_file(&files_ending(disk, ".horizon")[0]);
        }
        assert_eq!(repair_on(disk, true).unwrap().steps, [RepairStep::RebuildSuperblock]);
        assert_eq!(verify(disk).horizon_lsn, horizon_lsn);
        assert_intact(disk);
        fixture.assert_live();
        let (log, _) = Log::open_on(sim(disk), config()).unwrap();
        log.truncate(Lsn::new(horizon_lsn.get() - 1)).expect_err("it is before the horizon");
    }
}

#[test]
fn a_repair_rebuilds_a_compacted_segment_from_parity() {
    let fixture = Fixture::erased(1, 3);
    let disk = &fixture.disk;
    disk.flip_bit(&mixed_segment(disk), 8 * 4200);
    disk.flip_bit(&files_ending(disk, ".checkpoint")[0], 8 * 4100);
    let steps = repair_on(disk, true).unwrap().steps;
    assert!(
        matches!(steps[..], [RepairStep::MendSegment { .. }, RepairStep::RebuildCheckpoint { .. }]),
        "{steps:?}"
    );
    assert_intact(disk);
    fixture.assert_live();
    open(disk).log().scrub().unwrap();
    assert_intact(disk);
    assert_unmarked(disk);
}

#[test]
fn a_repair_marks_lost_records_between_gaps() {
    let fixture = Fixture::erased(1, 3);
    let disk = &fixture.disk;
    let name = mixed_segment(disk);
    let mut lsns = stored_lsns(disk);
    // The first repair makes the file plain, so that one batch can be damaged alone.
    disk.flip_bit(&name, 8 * 4200);
    repair_on(disk, true).unwrap();
    let offset = positions(&disk.read_file(&name), b"living ").nth(4).unwrap();
    disk.flip_bit(&name, 8 * offset as u64);
    repair_copy_on(disk, false, true).expect_err("the log cannot end before its horizon");

    let before_repair = salvaged(disk);
    let [lost] = repair_on(disk, true).unwrap().lost().try_into().unwrap();
    lsns.retain(|lsn| !lost.contains(lsn));
    assert_eq!((before_repair, salvaged(disk)), ((lsns.clone(), 1), (lsns, 1)));
    let report = verify(disk);
    assert!(report.is_whole() && report.lost == [lost], "{report:?}");

    let log = open(disk);
    log.log().scrub().unwrap();
    assert_eq!(log.log().damage(), []);
    assert!(log.info(DOOMED).is_err());
}

/// Renames a stream in the newest checkpoint, as a flipped bit in memory would.
fn falsify_newest_checkpoint(disk: &SimDisk) {
    let (log, _) = Log::open_on(sim(disk), config()).unwrap();
    let mut checkpoint = log.newest_checkpoint().unwrap().unwrap();
    let mut content = Vec::new();
    checkpoint.read_to_end(&mut content).unwrap();
    let start = positions(&content, b"kept/trimmed").next().unwrap();
    content[start + 6] ^= 1;
    log.checkpoint(checkpoint.lsn(), |out| out.write_all(&content)).unwrap();
    log.close().unwrap();
}

#[test]
fn a_repair_discards_the_checkpoints_that_compaction_refuses() {
    let mut fixture = Fixture::erased(1, 3);
    let disk = &fixture.disk;
    open(disk).delete("kept/a").unwrap();
    fixture.live.remove("kept/a");
    falsify_newest_checkpoint(disk);
    let log = open(disk);
    let waits_for = log.erase().unwrap().status.waits_for;
    assert!(matches!(waits_for, Some(CompactionWait::TableDiffers(_))), "{waits_for:?}");
    log.close().unwrap();

    let mut later = files_ending(disk, ".checkpoint").split_off(1);
    later.reverse();
    let steps: Vec<_> =
        later.into_iter().map(|name| RepairStep::DiscardCheckpoint { name }).collect();
    assert_eq!((steps.len(), repair_on(disk, true).unwrap().steps), (2, steps));
    fixture.assert_live();
    let log = open(disk);
    assert!(log.delete_copies(&log.erase().unwrap()).unwrap().is_complete());
}
