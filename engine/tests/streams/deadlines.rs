//! Streams that expire, after the wall clock has jumped ahead or the machine was suspended.

use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamLog, StreamSettings};

use super::{create, open};

const MINUTE: u64 = 60_000;
const DAY: u64 = 24 * 60 * MINUTE;

/// Lets time pass, and returns the streams that are left.
fn left_after(disk: &SimDisk, log: &StreamLog, time_ms: u64) -> Vec<String> {
    for step_ms in [time_ms, 2000] {
        disk.pass_ms(step_ms);
        log.append("clock", &["tick"]).unwrap();
    }
    let names = log.list("", None, 9).unwrap().into_iter().map(|info| info.name);
    names.filter(|name| name != "clock").collect()
}

fn ending_in(disk: &SimDisk, time_ms: u64) -> StreamSettings {
    StreamSettings::default().expire_at_ms(disk.now_ms() + time_ms)
}

#[test]
fn a_clock_that_jumps_deletes_no_stream_early() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock"]);
    log.create("month", ending_in(&disk, 30 * DAY)).unwrap();
    let later = ending_in(&disk, 91 * DAY);
    log.create("later", later.clone()).unwrap();
    assert_eq!(left_after(&disk, &log, MINUTE), ["later", "month"]);
    disk.set_now_ms(disk.now_ms() + 90 * DAY);
    assert_eq!(left_after(&disk, &log, MINUTE), ["later", "month"]);
    // Another setting leaves the deadline as old as it is.
    log.set("later", later.retain_bytes(1 << 20)).unwrap();
    assert_eq!(left_after(&disk, &log, 14 * DAY), ["later", "month"]);
    // The new time may be the right one, so the log catches up with it.
    assert_eq!(left_after(&disk, &log, 2 * DAY), ["later"]);
    assert!(left_after(&disk, &log, 30 * DAY).is_empty());
}

/// The monotonic clock stands still while a machine is suspended.
#[test]
fn leases_end_on_time_after_a_suspension() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock"]);
    log.create("before", ending_in(&disk, 10 * MINUTE)).unwrap();
    log.create("renewed", ending_in(&disk, 2 * DAY)).unwrap();
    assert_eq!(left_after(&disk, &log, MINUTE), ["before", "renewed"]);
    disk.set_now_ms(disk.now_ms() + 5 * DAY);
    log.set("renewed", ending_in(&disk, 5 * MINUTE)).unwrap();
    log.create("after", ending_in(&disk, 5 * MINUTE)).unwrap();
    log.create("idle", StreamSettings::default().expire_idle_seconds(300)).unwrap();
    assert_eq!(left_after(&disk, &log, 4 * MINUTE), ["after", "idle", "renewed"]);
    assert_eq!(left_after(&disk, &log, 2 * MINUTE), [""; 0]);
}
