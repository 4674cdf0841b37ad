//! A reader beside a log ends with an error if it cannot show the newest records.

use std::sync::Arc;

use cairnlog_engine::disk::Disk;
use cairnlog_engine::errors::ReadError;
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{Log, LogReader, Lsn};

use crate::common::{config, sim};

/// A log whose last record is proven by nothing but itself, as after a power cut.
fn unproven_log() -> SimDisk {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), config()).expect("a new log");
    log.append(b"acknowledged").expect("nothing fails");
    log.close().expect("nothing fails");
    disk.remove_file("watermark");
    disk
}

fn read(disk: &SimDisk) -> Vec<Result<Lsn, ReadError>> {
    let reader = LogReader::open_on(Arc::new(disk.clone())).expect("there is a log");
    let records = reader.iter(..).expect("it starts there");
    records.map(|record| record.map(|record| record.lsn)).collect()
}

#[test]
fn the_last_record_is_shown() {
    assert!(matches!(read(&unproven_log())[..], [Ok(Lsn::FIRST)]));
}

/// The writer may be recovering the log.
#[test]
fn a_silent_writer_is_an_error() {
    let disk = unproven_log();
    let _lock = disk.lock().expect("there is no writer");
    assert!(matches!(read(&disk)[..], [Err(ReadError::Io(_))]));
}

#[test]
fn a_failed_sync_is_an_error() {
    let disk = unproven_log();
    disk.fail_nth(OperationKind::Sync, 1, std::io::ErrorKind::Other);
    assert!(matches!(read(&disk)[..], [Err(ReadError::Io(_))]));
}
