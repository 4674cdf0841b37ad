//! Reading from the newest record to the oldest.

use std::sync::Arc;

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::offline::repair_on;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log, LogReader, Lsn, Record, ReverseRecords};

use super::open;

const FIRST_SEGMENT: &str = "00000000000000000001.seg";
/// That segment has its header and an epoch start, and then one block for each small batch.
const BIT_IN_THIRD_BATCH: u64 = 8 * (4 * 4096 + 20);

fn lsns(records: ReverseRecords) -> Vec<u64> {
    records.map(|record| record.unwrap().lsn.get()).collect()
}

/// Appends 600 records of many lengths, in batches of 1 to 7, to several segments.
fn fill(log: &Log) {
    let records: Vec<Vec<u8>> =
        (0..600_usize).map(|number| number.to_le_bytes().repeat(number * 7 % 90)).collect();
    let mut rest = &records[..];
    while !rest.is_empty() {
        let (batch, later) = rest.split_at(rest.len().min(1 + rest.len() % 7));
        log.append_batch(batch).unwrap();
        rest = later;
    }
}

#[test]
fn each_range_is_the_reverse_of_its_forward_read() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    assert!(log.last_record().unwrap().is_none());
    fill(&log);
    assert_eq!(log.last_record().unwrap().unwrap().lsn, Lsn::new(600));
    log.close().unwrap();

    let log = open(&disk);
    let reader = LogReader::open_on(Arc::new(disk.clone())).unwrap();
    let content = |record: Result<Record, ReadError>| {
        let record = record.unwrap();
        (record.lsn, record.bytes().to_vec())
    };
    for (start, end) in [(1, 601), (0, 9999), (1, 2), (77, 78), (13, 400), (600, 601), (50, 20)] {
        let range = Lsn::new(start)..Lsn::new(end);
        let mut expected: Vec<_> = log.iter(range.clone()).unwrap().map(content).collect();
        expected.reverse();
        for records in [log.iter_rev(range.clone()), reader.iter_rev(range.clone())] {
            assert!(records.unwrap().map(content).eq(expected.clone()), "{range:?}");
        }
    }
    assert!(matches!(log.iter_rev(Lsn::new(602)..), Err(ReadError::OutOfRange { .. })));
}

#[test]
fn large_records_before_small_ones_are_read_in_small_windows() {
    let disk = SimDisk::new(1);
    let mut config = Config::with_segment_bytes(4 << 20);
    config.hot_bytes_max = 0;
    config.scrub_bytes_per_second = 0;
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
    for _ in 0..40 {
        log.append(&vec![1; 1 << 20]).unwrap();
    }
    log.append_batch(&[[2_u8]; 63]).unwrap();

    let mut records = log.iter_rev(..).unwrap();
    assert_eq!(records.by_ref().take(63).count(), 63);
    let read_before = disk.bytes_read();
    assert_eq!(records.next().unwrap().unwrap().len(), 1 << 20);
    // The next window would have had all 40. Each attempt ends after a few of them.
    assert!(disk.bytes_read() - read_before < 40 << 20);
    assert_eq!(records.count(), 39);
}

#[test]
fn a_trim_ends_only_a_range_without_a_start() {
    let log = open(&SimDisk::new(1));
    fill(&log);
    let open_ended = log.iter_rev(..).unwrap();
    let mut bounded = log.iter_rev(Lsn::FIRST..).unwrap();
    let first_lsn = log.trim(Lsn::new(400)).unwrap().get();
    assert!(first_lsn > 1);
    log.append(b"later").unwrap();

    let kept: Vec<u64> = (first_lsn..=600).rev().collect();
    assert_eq!(lsns(open_ended), kept);
    assert!(bounded.by_ref().take(kept.len()).all(|record| record.is_ok()));
    assert!(matches!(bounded.next(), Some(Err(ReadError::OutOfRange { .. }))));
    assert!(bounded.next().is_none());
}

#[test]
fn records_from_before_and_after_a_truncation_are_never_mixed() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    for _ in 0..12 {
        log.append(b"old").unwrap();
    }
    let reader = LogReader::open_on(Arc::new(disk.clone())).unwrap();
    let cut = Lsn::new(8);
    let mut affected = [log.iter_rev(..).unwrap(), reader.iter_rev(..).unwrap()];
    let unaffected = [log.iter_rev(..cut).unwrap(), reader.iter_rev(..cut).unwrap()];
    for records in &mut affected {
        records.next().unwrap().unwrap();
    }
    log.truncate(cut).unwrap();
    for _ in 0..5 {
        log.append(b"new").unwrap();
    }

    for mut records in affected {
        assert!(matches!(records.next(), Some(Err(ReadError::Truncated { .. }))));
    }
    assert_eq!(unaffected.map(|records| lsns(records).len()), [7, 7]);
}

#[test]
fn a_lost_range_is_reported_whole() {
    let disk = SimDisk::new(1);
    let mut config = Config::with_segment_bytes(64 << 10);
    config.parity = false;
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config.clone()).unwrap();
    for _ in 0..40 {
        log.append_batch(&["record"; 10]).unwrap();
    }
    log.close().unwrap();
    disk.flip_bit(FIRST_SEGMENT, BIT_IN_THIRD_BATCH);
    repair_on(&disk, true).unwrap();

    let (log, _) = Log::open_on(Arc::new(disk), config).unwrap();
    let last = log.iter_rev(..).unwrap().last().unwrap();
    let Err(ReadError::Lost { range }) = last else { panic!("{last:?}") };
    assert_eq!(range, Lsn::new(21)..Lsn::new(31));
    assert_eq!(lsns(log.iter_rev(..range.start).unwrap()).len(), 20);
}

#[test]
fn damage_hides_no_record_after_it() {
    let disk = SimDisk::new(1);
    let mut config = Config::with_segment_bytes(64 << 10);
    config.parity = false;
    config.hot_bytes_max = 0;
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
    for _ in 0..60 {
        log.append(b"one block").unwrap();
    }
    disk.flip_bit(FIRST_SEGMENT, BIT_IN_THIRD_BATCH);

    let mut results: Vec<_> = log.iter_rev(..).unwrap().collect();
    assert!(matches!(results.pop(), Some(Err(ReadError::Corrupt(_)))));
    let read: Vec<u64> = results.into_iter().map(|record| record.unwrap().lsn.get()).collect();
    assert_eq!(read, (4..=60).rev().collect::<Vec<_>>());
}
