//! No limit removes more than it says, also if a stream has holes or lost records.

use cairnlog_engine::offline::repair_on;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{
    KeyOptions, NewRecord, OptionsChange, StreamAppend, StreamLog, StreamSettings,
};
use cairnlog_engine::{Config, Log, Lsn};
use cairnlog_format::segment::parse_file_name;

use super::{configure, create, open, remove_checkpoints_and_index};
use crate::common::{config, sim};

const HOUR_SECONDS: u64 = 3600;

/// Lets time pass. A log without threads does its background work in an append.
fn pass_seconds(log: &StreamLog, disk: &SimDisk, seconds: u64) {
    for _ in 0..10 {
        disk.pass_ms(seconds * 100);
        log.append("clock", &["tick"]).expect("the disk works");
    }
}

/// A log with the keyed stream `s`.
fn open_keyed(disk: &SimDisk, bytes_max: Option<u64>) -> StreamLog {
    let log = open(disk);
    create(&log, &["clock"]);
    log.create("s", StreamSettings::default().retain_bytes(bytes_max)).expect("it is new");
    let keys = OptionsChange::default().keys(KeyOptions::default().lag_seconds(0));
    configure(&log, "s", keys).expect("the disk works");
    log
}

fn put(log: &StreamLog, key: &str, bytes: usize) {
    let body = vec![b'v'; bytes];
    let part = StreamAppend::to("s").whole(NewRecord::new(&body).key(key));
    log.append_all(&[part]).expect("the disk works");
}

/// The offsets that a reader of `s` gets.
fn kept(log: &StreamLog) -> Vec<u64> {
    let records = log.read("s", first_sequence(log)).expect("it exists");
    records.map(|record| record.expect("it is readable").sequence).collect()
}

fn first_sequence(log: &StreamLog) -> u64 {
    log.info("s").expect("it exists").sequences.start
}

/// EXPIRY-7.
#[test]
fn a_size_limit_counts_what_a_pass_has_kept() {
    let disk = SimDisk::new(1);
    disk.stop_clocks();
    let mut log = open_keyed(&disk, Some(4000));
    // After a trim, the table only estimates the size of the stream.
    put(&log, "trimmed", 1);
    log.trim("s", 1).unwrap();
    put(&log, "quiet", 500);
    // The stream gets more size samples than the table keeps.
    for round in 0..60 {
        for _ in 0..10 {
            put(&log, "busy", 260);
        }
        log.clean("s").unwrap();
        pass_seconds(&log, &disk, 2);
        assert_eq!(kept(&log), [1, 11 + 10 * round]);
        if round % 25 == 0 {
            log.close().unwrap();
            log = open(&disk);
        }
    }

    // Four of these exceed the limit.
    for key in ["a", "b", "c", "d", "e"] {
        put(&log, key, 1100);
    }
    pass_seconds(&log, &disk, 2);
    assert_eq!(kept(&log), [603, 604, 605, 606]);
}

/// LOOKUP-2.
#[test]
fn a_trim_by_size_stops_at_the_start_of_a_hole() {
    for is_set_first in [true, false] {
        let disk = SimDisk::new(1);
        disk.stop_clocks();
        let log = open_keyed(&disk, is_set_first.then_some(3000));
        put(&log, "oldest", 1000);
        for _ in 0..20 {
            put(&log, "busy", 1000);
        }
        put(&log, "a", 1000);
        put(&log, "b", 1000);
        log.clean("s").unwrap();
        log.set("s", StreamSettings::default().retain_bytes(3000)).unwrap();
        pass_seconds(&log, &disk, 5);
        assert_eq!((first_sequence(&log), kept(&log)), (1, vec![20, 21, 22]));
    }
}

fn without_parity() -> Config {
    let mut config = config();
    config.parity = false;
    config
}

/// Damages the record that is filled with `byte`, and lets a repair discard it.
fn lose(disk: &SimDisk, byte: u8) {
    for name in disk.files().iter().filter(|name| parse_file_name(name).is_some()) {
        if let Some(at) = disk.read_file(name).windows(64).position(|bytes| bytes == [byte; 64]) {
            disk.flip_bit(name, (at as u64 + 100) * 8);
        }
    }
    assert_eq!(repair_on(disk, true).expect("the disk works").lost().len(), 1);
}

/// LOOKUP-2.
#[test]
fn lost_records_are_trimmed_only_with_a_later_one() {
    for (old_records, is_after_other_records) in [(0, false), (2, false), (0, true), (2, true)] {
        let disk = SimDisk::new(1);
        let log = StreamLog::open_on(sim(&disk), without_parity()).unwrap();
        create(&log, &["clock", "s"]);
        for _ in 0..old_records {
            log.append("s", &["old"]).unwrap();
        }
        disk.pass_ms(2 * HOUR_SECONDS * 1000);
        if is_after_other_records {
            log.append("clock", &["young"]).unwrap();
        }
        for byte in 17..40_u8 {
            log.append("s", &[[byte; 9000]]).unwrap();
        }
        log.close().unwrap();
        lose(&disk, 17);
        remove_checkpoints_and_index(&disk);

        let log = StreamLog::open_on(sim(&disk), without_parity()).unwrap();
        log.accept_loss().unwrap();
        log.set("s", StreamSettings::default().retain_seconds(HOUR_SECONDS)).unwrap();
        log.resume_expiry().unwrap();
        pass_seconds(&log, &disk, 20);
        assert_eq!(first_sequence(&log), old_records, "{is_after_other_records}");
        pass_seconds(&log, &disk, 2 * HOUR_SECONDS);
        assert_eq!(first_sequence(&log), old_records + 23);
    }
}

#[test]
fn a_lost_use_keeps_an_idle_stream() {
    let disk = SimDisk::new(1);
    let log = StreamLog::open_on(sim(&disk), without_parity()).unwrap();
    create(&log, &["clock"]);
    log.create("s", StreamSettings::default().expire_idle_seconds(HOUR_SECONDS)).unwrap();
    log.resume_expiry().unwrap();
    disk.pass_ms(HOUR_SECONDS * 900);
    log.append("s", &[[17_u8; 9000]]).unwrap();
    log.append("clock", &["young"]).unwrap();
    log.checkpoint().unwrap();
    for _ in 0..20 {
        log.append("clock", &[[1_u8; 9000]]).unwrap();
    }
    log.close().unwrap();
    lose(&disk, 17);

    let log = StreamLog::open_on(sim(&disk), without_parity()).unwrap();
    log.resume_expiry().unwrap();
    pass_seconds(&log, &disk, HOUR_SECONDS / 2);
    assert_eq!(log.info("s").unwrap().sequences, 0..1);
}

/// AGE-3.
#[test]
fn a_segment_that_ends_with_a_loss_expires_with_the_next_one() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), without_parity()).unwrap();
    // Three such records fill a segment.
    let append = |log: &Log, byte: u8| log.append(&[byte; 18_000]).unwrap();
    let first_lsn = append(&log, 1);
    append(&log, 2);
    disk.pass_ms(HOUR_SECONDS * 900);
    for byte in 3..12 {
        append(&log, byte);
    }
    log.close().unwrap();
    lose(&disk, 3);

    let mut config = without_parity();
    config.retain_seconds = Some(HOUR_SECONDS);
    let (log, _) = Log::open_on(sim(&disk), config).unwrap();
    for is_expired in [false, true] {
        disk.pass_ms(HOUR_SECONDS * 600);
        for _ in 0..7 {
            append(&log, 20);
        }
        assert_eq!(log.first_lsn() > first_lsn, is_expired);
    }
}

#[test]
fn an_expired_segment_that_has_to_stay_is_read_once() {
    let disk = SimDisk::new(1);
    let mut config = without_parity();
    config.retain_seconds = Some(HOUR_SECONDS);
    config.trim_needs_checkpoint = true;
    config.scrub_bytes_per_second = 0;
    let (log, _) = Log::open_on(sim(&disk), config).unwrap();
    // Three such records fill a segment.
    let append = |count: usize| {
        for _ in 0..count {
            log.append(&[7; 18_000]).unwrap();
        }
    };
    for _ in 0..3 {
        append(6);
        disk.pass_ms(HOUR_SECONDS * 600);
    }
    append(6);

    let read_bytes = disk.bytes_read();
    append(12);
    assert_eq!(disk.bytes_read(), read_bytes);
    assert_eq!(log.first_lsn(), Lsn::FIRST);
}
