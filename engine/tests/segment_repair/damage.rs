//! Damaged, missing and truncated segment files, found by readers and by the scrub.

use std::sync::Arc;

use cairnlog_engine::errors::{Fault, OpenError, ReadError};
use cairnlog_engine::offline::repair_on;
use cairnlog_engine::replica::{LogPosition, Replica};
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::{Log, Lsn, Verdict};
use cairnlog_format::segment::file_name;

use super::pair::{Node, SEALED, SEGMENT_BYTES, assert_mended, mend, pair};
use crate::common::{Parity, config};

/// D6: a flipped bit in any sector: in batches, between them, in the header or in the footer.
#[test]
#[ignore = "slow"]
fn d6_damage_without_parity_is_repaired_from_another_replica() {
    let [node, other] = pair(Parity::Off);
    let mut found = 0;
    for segment in 1..=SEALED {
        for sector in 0..SEGMENT_BYTES / 512 {
            node.flip(segment, sector * 512 + sector % 512);
            node.scrub();
            let [damage] = &node.log().damage()[..] else { panic!("{:?}", node.log().damage()) };
            assert_eq!((damage.segment, node.replica.damaged_segments()), (segment, vec![segment]));
            found += 1;
            mend(&node, &other, segment).expect("the other one has it");
            assert!(node.segment(segment) == other.segment(segment), "{segment}, {sector}");
            assert!(node.log().damage().is_empty());
        }
    }
    assert_mended(&node, &other);
    let stats = node.log().stats();
    assert_eq!((stats.damage_found, stats.segments_spliced), (found, found));
    assert!(
        stats.spliced_bytes < found * 20_000,
        "only the damaged ranges are fetched, not whole segments"
    );
    node.append(50, 0);
    assert!(node.reads_all(), "the log accepts records");
}

/// D6: with parity, only the batches that it cannot rebuild are fetched.
#[test]
fn d6_damage_beyond_parity_is_repaired_from_another_replica() {
    let [node, other] = pair(Parity::On);
    for units in [3, 5, 16] {
        for unit in 0..units {
            node.flip(2, unit * SEGMENT_BYTES / units + 700);
        }
        node.scrub();
        assert_eq!(node.replica.damaged_segments(), [2]);
        mend(&node, &other, 2).expect("the other one has it");
        assert_mended(&node, &other);
        assert_eq!(node.log().stats().units_damaged, 0, "the segment matches its parity again");
    }
}

/// D15: a missing or truncated file is fetched, also if it was damaged before the log was opened.
#[test]
fn d15_a_missing_segment_is_fetched_from_another_replica() {
    for (kind, is_reopened) in [
        (FileDamage::Removed, false),
        (FileDamage::Truncated, false),
        (FileDamage::Removed, true),
        (FileDamage::Truncated, true),
    ] {
        let [mut node, other] = pair(Parity::Off);
        let replaced = if is_reopened {
            node.replica.close().expect("nothing fails");
            let disk = node.disk;
            let config = node.config;
            damage(&disk, kind);
            node = Node::open(disk, &config);
            node.lead(3);
            node.append(4, 0);
            node.disk.files()
        } else {
            damage(&node.disk, kind);
            node.disk.files()
        };
        let base = Lsn::new(node.log().durable_lsn().get() / 2);
        let failed = (1..base.get()).filter(|lsn| node.log().read(Lsn::new(*lsn)).is_err()).count();
        assert!(failed > 0 || !is_reopened, "records of the segment are unreadable");
        node.scrub();
        assert_eq!(node.replica.damaged_segments(), [2], "{:?}", node.log().damage());
        assert!(node.log().read(Lsn::FIRST).is_ok(), "records of other segments are readable");
        mend(&node, &other, 2).expect("the other one has it");
        assert_mended(&node, &other);
        let kept = node.disk.files().len() - replaced.len();
        assert_eq!(kept, 1, "the damaged file was copied, or the missing one created");
    }
}

#[derive(Clone, Copy)]
enum FileDamage {
    Removed,
    Truncated,
}

/// Damages the file of segment 2.
fn damage(disk: &SimDisk, kind: FileDamage) {
    match kind {
        FileDamage::Removed => disk.remove_file(&file_name(2)),
        FileDamage::Truncated => disk.truncate_file(&file_name(2), SEGMENT_BYTES as u64 / 2),
    }
}

/// A log that is not replicated cannot fetch the segment.
#[test]
fn d15_a_missing_segment_without_replicas_is_damage() {
    let disk = SimDisk::new(3);
    let mut config = config();
    config.parity = false;
    let (log, _) =
        Log::open_on(Arc::new(disk.clone()), config.clone()).expect("an empty disk opens");
    while log.stats().segments < 24 {
        log.append(&[7; 9000]).expect("nothing fails");
    }
    log.close().expect("nothing fails");
    disk.remove_file(&file_name(2));
    let opened = Log::open_on(Arc::new(disk.clone()), config);
    assert!(matches!(opened, Err(OpenError::Damaged { .. })), "{opened:?}");
}

/// D13: the replica of a lone server has no others to fetch from. Any of its files may be missing.
#[test]
fn d13_the_only_copy_needs_every_segment() {
    let [node, _] = pair(Parity::Off);
    let mut config = node.config.clone();
    config.is_only_copy = true;
    let end_lsn = node.log().end_lsn();
    node.replica.close().expect("nothing fails");
    let whole = node.disk;
    assert!(whole.files().iter().any(|name| name.ends_with(".segments")));
    for first in 1..=SEALED + 1 {
        for last in first..=SEALED + 1 {
            let disk = whole.after(PowerCut::KeepingAll);
            (first..=last).for_each(|segment| disk.remove_file(&file_name(segment)));
            let before = disk.files();
            match Replica::open_on(Arc::new(disk.clone()), config.clone()) {
                Err(OpenError::Damaged { report, .. }) => match report.verdict {
                    Verdict::Damaged(damage) => {
                        assert_eq!((damage.segment, damage.fault), (first, Fault::Missing));
                    }
                    other => assert!(last > SEALED, "{first} to {last}: {other:?}"),
                },
                other => panic!("{first} to {last}: {other:?}"),
            }
            assert_eq!(disk.files(), before, "nothing is changed");
            repair_on(&disk, true).expect("the rest can be kept");
            let opened = Replica::open_on(Arc::new(disk.clone()), config.clone());
            let (replica, report) = opened.expect("the log is repaired");
            assert_eq!(report.end_lsn, end_lsn, "no LSN is used again");
            let lost = replica.log().iter(..).expect("in range").find_map(Result::err);
            assert!(matches!(lost, Some(ReadError::Lost { .. })), "{lost:?}");
        }
    }
}

/// A repair marks the last records of a replica as lost. Then another replica returns that has
/// them.
#[test]
fn records_marked_as_lost_at_the_end_are_fetched() {
    let [leader, node] = pair(Parity::Off);
    let last = *node.batches(SEALED + 1).last().expect("it has a batch");
    node.replica.close().expect("nothing fails");
    node.disk.flip_bit(&file_name(SEALED + 1), last as u64 * 8 + 1200);
    let report = repair_on(&node.disk, true).expect("the rest can be kept");
    assert_eq!(report.lost().len(), 1, "{report:?}");
    let opened = Replica::open_on(Arc::new(node.disk.clone()), node.config.clone());
    let replica = opened.expect("the log is repaired").0;
    let place = replica.durable_place();
    assert_eq!(place.lsn, report.lost()[0].start);
    replica.truncate_to(place).expect("the lost records are not committed here");
    let reader = leader.replica.read_raw(place).expect("readable");
    let mut reader = reader.expect("the leader has the same records up to there");
    while let Some(raw) = reader.next(60_000).expect("readable") {
        replica.append_raw(&raw.bytes).expect("the batches continue the log");
    }
    assert_eq!(replica.durable_place(), leader.replica.durable_place());
    assert!(replica.log().iter(..).expect("in range").all(|record| record.is_ok()));
}

/// Damage found by a reader is reported without a scrub.
#[test]
fn damage_found_by_a_reader_is_reported() {
    let [node, other] = pair(Parity::Off);
    // The reopened log has no records in memory.
    let node = node.reopened();
    let batch = other.batches(2)[3];
    node.flip(2, batch + 140);
    assert!(node.log().damage().is_empty());
    assert!(!node.reads_all());
    let [damage] = &node.log().damage()[..] else { panic!("{:?}", node.log().damage()) };
    assert_eq!((damage.segment, damage.offset), (2, batch as u64));
    mend(&node, &other, 2).expect("the other one has it");
    node.disk.remove_file(&file_name(1));
    let reader = node.replica.read_raw(LogPosition::START).expect("the log starts there");
    let error = reader.expect("the log is intact").next(1000).expect_err("the file is missing");
    assert!(matches!(error, ReadError::Missing { segment: 1, .. }), "{error}");
    assert_eq!(node.replica.damaged_segments(), [1]);
    mend(&node, &other, 1).expect("the other one has it");
    assert_mended(&node, &other);
}

/// A reader that has the file open can read on, but the next open would not find the file.
#[test]
fn d15_a_segment_removed_during_a_read_is_missing() {
    let [node, other] = pair(Parity::On);
    let node = node.reopened();
    let mut records = node.log().iter(..).expect("the log starts there");
    records.next_record().expect("the log is intact").expect("the log has a record");
    node.disk.remove_file(&file_name(1));
    node.scrub();
    assert_eq!(node.replica.damaged_segments(), [1]);
    mend(&node, &other, 1).expect("the other one has it");
    assert!(records.all(|record| record.is_ok()));
    node.scrub();
    assert_mended(&node, &other);
}

/// If all of the segment is readable, its file is not replaced.
#[test]
fn an_intact_segment_is_not_replaced() {
    let [node, other] = pair(Parity::Off);
    let before = (node.disk.files(), node.segment(2));
    mend(&node, &other, 2).expect("the segment is intact");
    assert_eq!((node.disk.files(), node.segment(2)), before);
    assert_eq!(node.log().stats().segments_spliced, 0);
}
