//! D13: the directory of an open log, or a file that it writes, is removed, moved or replaced.
//! Writes still succeed, but the next open would not find them.

use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use cairnlog_engine::errors::{AppendError, Fault};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log, Lsn};
use cairnlog_format::segment::file_name;

/// The log checks its names once in this time.
const INTERVAL_MS: u64 = 1000;

fn config() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.stall_deadline_ms = 0;
    config
}

fn replace(disk: &SimDisk, name: &str) {
    disk.write_file(name, &disk.read_file(name));
}

/// A loss, and the name that the error has.
type Loss = (fn(&SimDisk), &'static str);

const LOSSES: [Loss; 5] = [
    (|disk| disk.set_moved(true), "sim: the directory"),
    (|disk| disk.remove_file(&file_name(1)), "0001.seg: the file"),
    (|disk| replace(disk, &file_name(1)), "0001.seg: the file"),
    (|disk| disk.remove_file(&file_name(2)), "0002.seg: the file"),
    (|disk| disk.remove_file("superblock"), "sim/superblock: the file"),
];

#[test]
fn nothing_is_acknowledged_without_its_names() {
    for (lose, expected) in LOSSES {
        let disk = SimDisk::new(1);
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config()).expect("an empty disk opens");
        log.append(b"kept").expect("nothing fails");
        lose(&disk);
        disk.pass_ms(INTERVAL_MS);
        // A log without threads checks after an append.
        let _in_doubt = log.append(b"in doubt");
        let error = log.append(b"refused").expect_err(expected);
        assert!(matches!(error, AppendError::Poisoned(_)), "{error}");
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(log.read(Lsn::FIRST).expect("reads continue").bytes(), b"kept");
    }
}

#[test]
fn an_idle_log_notices_that_its_directory_is_gone() {
    let disk = SimDisk::new(1);
    let opened = Log::open_with_threads_on(Arc::new(disk.clone()), config());
    let (log, _) = opened.expect("an empty disk opens");
    log.append(b"kept").expect("nothing fails");
    disk.set_moved(true);
    disk.pass_ms(INTERVAL_MS);
    let mut polls = 0;
    while log.sync().is_ok() {
        polls += 1;
        assert!(polls < 5000, "it is still healthy");
        sleep(Duration::from_millis(1));
    }
}

/// A job that removes old files does not stop the log, but the log reports them before anyone reads
/// them.
#[test]
fn a_removed_segment_is_reported() {
    let disk = SimDisk::new(1);
    let opened = Log::open_with_threads_on(Arc::new(disk.clone()), config());
    let (log, _) = opened.expect("an empty disk opens");
    while log.stats().segments < 4 {
        log.append(&[7; 9000]).expect("nothing fails");
    }
    disk.remove_file(&file_name(2));
    disk.pass_ms(10_000);
    let mut polls = 0;
    while log.damage().is_empty() {
        polls += 1;
        assert!(polls < 5000, "{:?}", log.stats());
        sleep(Duration::from_millis(1));
    }
    assert_eq!((log.damage()[0].segment, log.damage()[0].fault), (2, Fault::Missing));
    log.append(b"goes on").expect("only old records are missing");
}

/// The directory is back before the next check.
#[test]
fn a_directory_that_is_put_back_at_once_is_no_loss() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config()).expect("an empty disk opens");
    disk.set_moved(true);
    disk.set_moved(false);
    for _ in 0..3 {
        disk.pass_ms(INTERVAL_MS);
        log.append(b"kept").expect("nothing is lost");
    }
}
