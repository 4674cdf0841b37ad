//! Rare cases of a repair: an unfinished truncation, unreadable blocks, and two faults at once.

use super::*;

/// Truncated records are neither damaged nor lost, and the records before the cut stay.
#[test]
fn an_unfinished_truncation_needs_no_repair() {
    let ClosedLog { disk: whole, batches, .. } = closed_log(Parity::Off);
    let batch = batches.iter().find(|b| b.segment == 2 && b.record_count == 2).expect("some");
    let end = batch.base_lsn.next();
    let mut unfinished = 0;
    for cut in 1.. {
        let disk = copy(&whole);
        let (log, _) =
            Log::open_on(Arc::new(disk.clone()), config(Parity::Off)).expect("the log is intact");
        disk.cut_at(disk.operations() + cut);
        let is_done = log.truncate(end).is_ok();
        drop(log);
        disk.restart_keeping_all();
        let report = repair_on(&disk, true).expect("the log can be repaired");
        assert_eq!(report.lost(), [], "cut {cut}: {report:?}");
        let (log, report) =
            Log::open_on(Arc::new(disk.clone()), config(Parity::Off)).expect("the log is intact");
        let kept: Vec<_> = log.iter(Lsn::FIRST..log.end_lsn()).expect("in range").collect();
        assert!(kept.iter().all(Result::is_ok), "cut {cut}: {report:?}");
        unfinished += u64::from(!is_done && log.end_lsn() == end);
        if is_done {
            assert_eq!(log.end_lsn(), end);
            break;
        }
    }
    assert!(unfinished > 0);
}

/// D4: an unreadable block at the end of the log prevents an open. The repair loses no record.
#[test]
fn an_unreadable_block_at_the_end_loses_no_record() {
    let ClosedLog { disk, batches, end } = closed_log(Parity::Off);
    let last = batches.last().expect("some");
    let offset = last.offset + u64::from(last.length);
    disk.make_unreadable(&file_name(last.segment), offset..offset + 1);
    Log::open_on(Arc::new(disk.clone()), config(Parity::Off))
        .expect_err("the block may hold a durable batch");
    let report = repaired(&disk);
    assert_eq!(report.steps, [RepairStep::RewriteSegment { segment: last.segment }]);
    assert_lost_only(&disk, &[], end);
}

#[test]
fn d13_two_segments_in_a_row_are_missing() {
    let ClosedLog { disk: whole, batches, end } = closed_log_of(6, Parity::Off);
    for first in 1..=4 {
        let disk = copy(&whole);
        for name in disk.files().into_iter().filter(|name| name.ends_with(".segments")) {
            disk.remove_file(&name);
        }
        disk.remove_file(&file_name(first));
        disk.remove_file(&file_name(first + 1));
        let in_segments = || batches.iter().filter(|b| (first..=first + 1).contains(&b.segment));
        let start = in_segments().map(|batch| batch.base_lsn).min().expect("some");
        let to = in_segments().map(BatchHeader::end_lsn).max().expect("some");
        let report = repaired(&disk);
        assert_eq!(report.lost(), [start..to], "from {first} on: {report:?}");
        assert_lost_only(&disk, &[start..to], end);
    }
}

/// The footer has more damage than parity can rebuild, but every record is intact.
#[test]
fn a_footer_that_parity_cannot_rebuild_is_rewritten() {
    let disk = SimDisk::new(1);
    let mut config = Config::with_segment_bytes(1 << 20);
    config.block_bytes = 512;
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config.clone()).expect("an empty disk");
    for bytes in [300_000, 800_000, 100] {
        log.append(&vec![7; bytes]).expect("nothing fails");
    }
    log.scrub().expect("nothing fails");
    log.close().expect("nothing fails");
    // Not zeros: the unused part of the segment holds zeros, so that these would be no damage.
    let mut content = disk.read_file(&file_name(1));
    content[400_000..].fill(0xaa);
    disk.write_file(&file_name(1), &content);
    let report = repaired(&disk);
    assert_eq!(report.lost(), []);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).expect("the log is repaired");
    assert_eq!(log.iter(..).expect("in range").filter(Result::is_ok).count(), 3);
    log.close().expect("nothing fails");
    assert!(verify_on(&disk, &mut |_, _| {}).expect("there is a log").is_whole());
}

/// A repair that replaces a segment removes all segment tables, damaged or not.
#[test]
fn a_damaged_table_and_a_damaged_segment() {
    let ClosedLog { disk, batches, end } = closed_log_of(6, Parity::Off);
    let table = disk.files().into_iter().find(|name| name.ends_with(".segments"));
    disk.flip_bit(&table.expect("the engine writes a segment table"), 8 * 20);
    let batch = batches.iter().find(|b| b.segment == 2 && b.record_count > 0).expect("some");
    flip(&disk, 2, batch.offset + 140);
    let lost = batch.base_lsn..batch.end_lsn();
    let report = repaired(&disk);
    assert_eq!(report.lost(), std::slice::from_ref(&lost));
    assert_lost_only(&disk, &[lost], end);
}

/// Without a valid header, the first LSN of a segment comes from its first batch.
#[test]
fn d13_a_missing_segment_before_one_without_a_header() {
    let ClosedLog { disk, batches, end } = closed_log(Parity::Off);
    disk.remove_file(&file_name(2));
    flip(&disk, 3, 70);
    let in_segment = || batches.iter().filter(|batch| batch.segment == 2);
    let first = in_segment().map(|batch| batch.base_lsn).min().expect("some");
    let last = in_segment().map(BatchHeader::end_lsn).max().expect("some");
    let report = repaired(&disk);
    assert_eq!(report.lost(), [first..last], "{report:?}");
    assert_lost_only(&disk, &[first..last], end);
}

/// D16: all records are intact. The operator has to rename the files, so that the repair refuses.
#[test]
fn d16_swapped_segments_are_not_repaired() {
    let ClosedLog { disk: whole, .. } = closed_log(Parity::Off);
    for number in 1..=3 {
        let disk = copy(&whole);
        let one = disk.read_file(&file_name(number));
        let other = disk.read_file(&file_name(number + 1));
        disk.write_file(&file_name(number), &other);
        disk.write_file(&file_name(number + 1), &one);
        let refused = repair_on(&disk, false).expect_err("the files are swapped").to_string();
        let expected =
            format!("the file of segment {number} has the header of segment {}", number + 1);
        assert!(refused.contains(&expected), "{refused}");
    }
}

/// One segment has only its header, and the next one has none. The lost range ends at the first
/// intact batch of the next one.
#[test]
fn d7_an_emptied_segment_before_one_without_a_header() {
    let ClosedLog { disk: whole, batches, end } = closed_log(Parity::Off);
    let of = |segment| batches.iter().filter(move |batch| batch.segment == segment);
    let start = of(2).map(|batch| batch.base_lsn).min().expect("some");
    let first = of(3).next().expect("some");
    for (damaged, to) in [(70, first.base_lsn), (first.offset + 40, first.end_lsn())] {
        let disk = copy(&whole);
        zero(&disk, 2, 512..SEGMENT_BYTES);
        flip(&disk, 3, 70);
        if damaged != 70 {
            flip(&disk, 3, damaged);
        }
        let report = repaired(&disk);
        assert_eq!(report.lost(), [start..to], "byte {damaged}: {report:?}");
        assert_lost_only(&disk, &[start..to], end);
    }
}
