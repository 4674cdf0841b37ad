//! Tests when a large table of streams is saved.

use std::sync::Arc;

use crate::Config;
use crate::disk::sim::SimDisk;
use crate::streams::{StreamLog, StreamSettings};

fn open(disk: &SimDisk) -> StreamLog {
    let mut config = Config::with_segment_bytes(4 << 20);
    config.block_bytes = 512;
    config.record_bytes_max = 256 << 10;
    config.undo_seconds = Some(24);
    // Compaction would be turned on with the second segment, which takes one more checkpoint.
    config.compact = Some(false);
    StreamLog::open_on(Arc::new(disk.clone()), config).unwrap()
}

/// A log of one segment, with a checkpoint of more than 1 MiB.
fn with_large_table(disk: &SimDisk) -> StreamLog {
    let log = open(disk);
    log.create("busy", StreamSettings::default()).unwrap();
    log.append("busy", &["keeps the first segment"]).unwrap();
    log.create("old", StreamSettings::default()).unwrap();
    for number in 0..1100 {
        log.create(&format!("{number:01000}"), StreamSettings::default()).unwrap();
    }
    log.checkpoint().unwrap();
    log
}

/// Appends a record after all timers have run out.
fn append_later(disk: &SimDisk, log: &StreamLog, bytes: usize) {
    disk.pass_ms(60_000);
    log.append("busy", &[vec![7_u8; bytes]]).unwrap();
}

/// SPACING-1.
#[test]
#[ignore = "slow"]
fn a_large_table_is_saved_when_the_log_has_grown() {
    let disk = SimDisk::new(1);
    let log = with_large_table(&disk);
    let saved = log.log().checkpoints();
    let content_bytes = log.log().newest_checkpoint().unwrap().unwrap().content_bytes();
    let tenth = usize::try_from(content_bytes / 10).unwrap();
    append_later(&disk, &log, 1);
    log.close().unwrap();

    let log = open(&disk);
    for _ in 0..45 {
        append_later(&disk, &log, tenth);
    }
    assert_eq!(log.log().checkpoints(), saved);
    for _ in 0..15 {
        append_later(&disk, &log, tenth);
    }
    assert_ne!(log.log().checkpoints(), saved);
}

#[test]
#[ignore = "slow"]
fn a_deletion_in_a_large_table_is_saved_once() {
    let disk = SimDisk::new(1);
    let log = with_large_table(&disk);
    log.delete("old").unwrap();
    let deleted_lsn = log.log().end_lsn();
    append_later(&disk, &log, 1);
    let saved = log.log().checkpoints();
    assert!(saved[0] >= deleted_lsn);

    append_later(&disk, &log, 1);
    append_later(&disk, &log, 1);
    assert_eq!(log.log().checkpoints(), saved);
}
