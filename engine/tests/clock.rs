//! D17: jumps of the wall clock do not reorder, lose or trim records. Retention by age works with a
//! normal clock.

use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use cairnlog_engine::answers::DropReason;
use cairnlog_engine::disk::Disk;
use cairnlog_engine::sim::{JobControl, SimDisk};
use cairnlog_engine::{Config, Log, Lsn};

const HOUR_MS: u64 = 3600 * 1000;
const DAY_MS: u64 = 24 * HOUR_MS;
const YEAR_MS: u64 = 365 * DAY_MS;

fn config() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.block_bytes = 512;
    config.retain_seconds = Some(7 * DAY_MS / 1000);
    config
}

fn open(disk: &SimDisk) -> Log {
    Log::open_on(Arc::new(disk.clone()), config()).expect("nothing is damaged").0
}

/// Appends three segments.
fn append_some(log: &Log) {
    let goal = log.stats().segments + 3;
    while log.stats().segments < goal {
        log.append(&[7; 9000]).expect("nothing fails");
    }
}

#[test]
fn old_segments_are_dropped() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    for _ in 0..10 {
        append_some(&log);
        disk.pass_ms(DAY_MS);
    }
    log.append(b"now").expect("nothing fails");
    let first = log.first_lsn();
    let oldest = log.read(first).expect("it is kept").time_ms;
    let newest = log.read(log.durable_lsn().get().checked_sub(1).map_or(Lsn::FIRST, Lsn::new));
    let age = newest.expect("it is kept").time_ms - oldest;
    assert!(first > Lsn::FIRST && age < 8 * DAY_MS, "{first}, {} days", age / DAY_MS);
    let dropped = log.take_dropped();
    assert_eq!((dropped[0].lsns.clone(), dropped.len()), (Lsn::FIRST..first, 1), "{dropped:?}");
    assert_eq!(dropped[0].reason, DropReason::RetainSeconds);
    assert!(dropped[0].first_time_ms < dropped[0].last_time_ms);
    assert!(dropped[0].last_time_ms <= oldest);
    assert_eq!(log.take_dropped(), []);
    let trimmed = log.trim(log.durable_lsn()).expect("nothing fails");
    let dropped = log.take_dropped();
    assert_eq!((dropped[0].lsns.clone(), dropped[0].reason), (first..trimmed, DropReason::Trim));
}

/// The log stays open, and nothing is appended. The newest segment stays.
#[test]
fn old_segments_are_dropped_while_nothing_is_appended() {
    let disk = SimDisk::new(1);
    let mut config = config();
    // The clock jumps by days while threads use the disk.
    config.stall_deadline_ms = 0;
    let opened = Log::open_with_threads_on(Arc::new(disk.clone()), config);
    let log = opened.expect("an empty disk opens").0;
    append_some(&log);
    disk.pass_ms(6 * DAY_MS);
    JobControl::of(&log).wait_idle();
    assert_eq!(log.first_lsn(), Lsn::FIRST, "the records are six days old");
    disk.pass_ms(DAY_MS + HOUR_MS);
    let mut polls = 0;
    while log.stats().segments > 1 {
        polls += 1;
        assert!(polls < 5000, "{:?}", log.stats());
        sleep(Duration::from_millis(1));
    }
    assert!(log.first_lsn() < log.end_lsn());
}

/// The log is never closed: its process is killed once a day.
#[test]
fn old_segments_are_dropped_if_the_log_is_never_closed() {
    let disk = SimDisk::new(1);
    for _ in 0..20 {
        let log = open(&disk);
        append_some(&log);
        disk.pass_ms(DAY_MS);
        append_some(&log);
        disk.kill_process();
    }
    let log = open(&disk);
    let oldest = log.read(log.first_lsn()).expect("it is kept").time_ms;
    let newest = log.read(Lsn::new(log.durable_lsn().get() - 1)).expect("it is kept").time_ms;
    assert!(newest - oldest < 9 * DAY_MS, "{} days", (newest - oldest) / DAY_MS);
}

/// The first limit comes while the log is open. It counts the time since the records were appended.
#[test]
fn limits_change_while_the_log_is_open() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.retain_seconds = None;
    let log = Log::open_on(Arc::new(disk.clone()), config).expect("an empty disk opens").0;
    let append_a_few = || {
        for _ in 0..20 {
            log.append(&[7; 9000]).expect("nothing fails");
        }
    };
    let oldest_ms = || log.read(log.first_lsn()).expect("it is kept").time_ms;
    for _ in 0..6 {
        append_some(&log);
        disk.pass_ms(DAY_MS);
    }
    assert_eq!(log.first_lsn(), Lsn::FIRST);
    log.set_retention(None, Some(0)).expect_err("no limit");
    log.set_retention(None, Some(3 * DAY_MS / 1000)).expect("a limit");
    append_a_few();
    let age_ms = disk.now_ms() - oldest_ms();
    // The oldest segment may begin a day before its newest record.
    assert!((2 * DAY_MS..5 * DAY_MS).contains(&age_ms), "{} hours", age_ms / HOUR_MS);
    log.set_retention(Some(4 * (64 << 10)), None).expect("a limit");
    append_a_few();
    assert!(log.stats().segments <= 5, "{:?}", log.stats());
    log.set_retention(None, None).expect("no limits");
    append_a_few();
    append_a_few();
    assert!(log.stats().segments > 6, "{:?}", log.stats());
}

/// The clock jumps forward by years, the log is reopened, and the clock jumps back.
#[test]
fn d17_a_jump_forward_drops_nothing() {
    for years in [1, 12, 1000] {
        let disk = SimDisk::new(1);
        let log = open(&disk);
        append_some(&log);
        let now = log.read(Lsn::FIRST).expect("it is kept").time_ms;
        disk.set_now_ms(now + years * YEAR_MS);
        append_some(&log);
        assert_eq!(log.first_lsn(), Lsn::FIRST, "{years} years");
        log.close().expect("nothing fails");
        let log = open(&disk);
        append_some(&log);
        assert_eq!(log.first_lsn(), Lsn::FIRST, "{years} years, after a reopen");
        disk.set_now_ms(now);
        append_some(&log);
        log.close().expect("nothing fails");
        let log = open(&disk);
        append_some(&log);
        assert_eq!(log.first_lsn(), Lsn::FIRST, "{years} years, and back");
        // Time also passes by the monotonic clock, so retention trusts the wall clock.
        disk.pass_ms(8 * DAY_MS);
        append_some(&log);
        append_some(&log);
        assert!(years > 1 || log.first_lsn() > Lsn::FIRST);
    }
}

/// The time of records never decreases, and their order depends only on the LSN.
#[test]
fn d17_clock_jumps_reorder_and_lose_nothing() {
    let disk = SimDisk::new(1);
    let mut expected = Vec::new();
    let jumps = [0, 1, u64::from(u32::MAX) * 1000, 5, u64::MAX, 1 << 31, u64::MAX - 1, 0];
    for (number, now_ms) in jumps.into_iter().enumerate() {
        disk.set_now_ms(now_ms);
        let log = open(&disk);
        for sequence in 0..3 {
            let record = format!("{number}/{sequence}");
            log.append(record.as_bytes()).expect("nothing fails");
            expected.push(record);
        }
        let records: Result<Vec<_>, _> = log.iter(..).expect("in range").collect();
        let records = records.expect("all whole");
        assert!(records.is_sorted_by_key(|record| record.time_ms));
        let texts: Vec<&[u8]> = records.iter().map(|record| record.bytes()).collect();
        assert_eq!(texts, expected.iter().map(String::as_bytes).collect::<Vec<_>>());
        log.lsn_at_time(now_ms).expect("any time can be asked for");
        log.close().expect("nothing fails");
    }
}

/// The clock was 400 days ahead for a moment, so all later records have that date.
#[test]
fn records_that_are_dated_ahead_are_dropped() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.append(b"now").expect("nothing fails");
    let now = log.read(Lsn::FIRST).expect("it is durable").time_ms;
    disk.set_now_ms(now + 400 * DAY_MS);
    append_some(&log);
    disk.set_now_ms(now);
    append_some(&log);
    let end = log.durable_lsn();
    disk.pass_ms(6 * DAY_MS);
    append_some(&log);
    assert_eq!(log.first_lsn(), Lsn::FIRST, "they are younger than 7 days");
    disk.pass_ms(2 * DAY_MS);
    append_some(&log);
    let first = log.first_lsn();
    assert!(Lsn::FIRST < first && first <= end, "{first} of {end}");
}

/// Replicas compare their clocks, so that of this machine may not count.
#[test]
fn another_clock_dates_records() {
    let log = open(&SimDisk::new(1));
    log.set_wall_clock(|| 100 * YEAR_MS);
    log.append(b"one").expect("nothing fails");
    let time_ms = log.read(Lsn::FIRST).expect("it is durable").time_ms;
    assert_eq!((time_ms, log.newest_time_ms()), (100 * YEAR_MS, 100 * YEAR_MS));
}

fn open_with(disk: &SimDisk, change: impl FnOnce(&mut Config)) -> Log {
    let mut config = config();
    config.retain_seconds = None;
    change(&mut config);
    Log::open_on(Arc::new(disk.clone()), config).expect("nothing is damaged").0
}

/// An erasure by age must neither follow a wrong clock, nor leave out old records in silence.
#[test]
fn no_age_is_known_after_a_jump_of_a_guarded_clock() {
    let disk = SimDisk::new(1);
    let log = open_with(&disk, |config| config.guards_time = true);
    log.append(b"old").expect("nothing fails");
    disk.set_now_ms(disk.now_ms() + 30 * DAY_MS);
    log.append(b"new").expect("nothing fails");
    let at_age = |days| log.lsn_at_age(Duration::from_millis(days * DAY_MS)).expect("it reads");
    assert!(log.trusted_time_ms() + 29 * DAY_MS < disk.now_ms());
    assert_eq!((at_age(25), at_age(40)), (None, Some(Lsn::FIRST)));
    disk.pass_ms(30 * DAY_MS);
    assert_eq!(at_age(40), Some(Lsn::new(2)));
}

/// Only the first open has a setting that depends on the age of records.
#[test]
fn a_time_that_is_no_longer_stored_does_not_count() {
    for undo_seconds in [None, Some(u64::MAX)] {
        let disk = SimDisk::new(1);
        let log = open(&disk);
        log.append(b"old").expect("nothing fails");
        log.close().expect("nothing fails");
        disk.pass_ms(30 * DAY_MS);
        let log = open_with(&disk, |config| config.undo_seconds = undo_seconds);
        log.append(b"new").expect("nothing fails");
        let lsn = log.lsn_at_age(Duration::from_millis(25 * DAY_MS)).expect("it reads");
        assert_eq!(lsn, Some(Lsn::new(2)));
    }
}
