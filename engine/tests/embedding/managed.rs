//! The log under a `StreamLog` refuses the calls that would break the streams.

use std::io::Write;
use std::sync::Arc;

use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::offline::ForkReader;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamLog, StreamSettings};
use cairnlog_engine::{Config, Log};

fn open(disk: &SimDisk) -> StreamLog {
    StreamLog::open_on(Arc::new(disk.clone()), Config::with_segment_bytes(256 << 10)).unwrap()
}

#[test]
fn the_log_of_streams_refuses_checkpoints_and_truncations() {
    let disk = SimDisk::new(1);
    let streams = open(&disk);
    // Also before the first stream, because the next open would not find its table.
    let empty = streams.log().checkpoint(streams.log().durable_lsn(), |_| Ok(()));
    assert!(matches!(empty, Err(ChangeError::Managed { .. })), "{empty:?}");

    streams.create("visits", StreamSettings::default()).unwrap();
    let middle = streams.log().durable_lsn();
    streams.append("visits", &["one", "two"]).unwrap();
    let save = |out: &mut dyn Write| out.write_all(b"a counter");
    for log in [streams.log(), &streams.log().clone()] {
        let end = log.durable_lsn();
        let results = [
            log.checkpoint(end, save),
            log.checkpoint_unless_taken(end, save),
            log.truncate(middle).map(drop),
        ];
        for result in results {
            assert!(matches!(result, Err(ChangeError::Managed { .. })), "{result:?}");
        }
        log.append(b"of no stream").unwrap();
        log.set_cell(b"a counter").unwrap();
    }
    streams.append("visits", &["three"]).unwrap();
    streams.checkpoint().unwrap();
    assert!(!streams.log().checkpoints().is_empty());

    disk.restart_losing_all();
    drop(streams);
    assert_eq!(open(&disk).info("visits").unwrap().sequences, 0..3);
}

#[test]
fn the_log_of_streams_refuses_the_records_of_a_fork() {
    let disk = SimDisk::new(1);
    let streams = open(&disk);
    streams.create("visits", StreamSettings::default()).unwrap();
    let cut_lsn = streams.log().durable_lsn();
    streams.append("visits", &["removed"]).unwrap();
    streams.close().unwrap();
    let config = Config::with_segment_bytes(256 << 10);
    let (plain, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
    plain.truncate(cut_lsn).unwrap();
    plain.close().unwrap();

    let streams = open(&disk);
    let (lsn, epoch) = ForkReader::list_on(&disk).unwrap()[0];
    let mut fork = ForkReader::open_on(&disk, lsn, epoch).unwrap();
    let error = fork.append_to(streams.log()).unwrap_err();
    assert!(error.to_string().contains("under a `StreamLog`"), "{error}");
    assert_eq!(streams.log().end_lsn(), cut_lsn);
}
