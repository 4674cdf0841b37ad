//! Records from several slices, and the timer for buffered records.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_engine::errors::AppendError;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log, Lsn};

use super::open;

#[test]
fn slices_form_one_record() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    assert_eq!(log.append_vectored(&[b"head", b"", b" body"]).unwrap(), Lsn::new(1));
    assert_eq!(log.append_vectored(&[]).unwrap(), Lsn::new(2));
    log.submit_vectored(&[&[1; 5000], &[2]]).unwrap().wait().unwrap();

    let half: &[u8] = &[0; 40 << 10];
    let refused = log.append_vectored(&[half, half]);
    assert!(matches!(refused, Err(AppendError::RecordTooLarge { bytes: 81_920, .. })));

    drop(log);
    let log = open(&disk);
    let records: Vec<_> =
        log.iter(..).unwrap().map(|read| read.unwrap().bytes().to_vec()).collect();
    assert_eq!(records, [b"head body".to_vec(), Vec::new(), [&[1; 5000][..], &[2]].concat()]);
}

fn open_with_flush_interval(flush_interval_ms: Option<u32>, stall_deadline_ms: u32) -> Log {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.flush_interval_ms = flush_interval_ms;
    config.stall_deadline_ms = stall_deadline_ms;
    Log::open_with_threads_on(Arc::new(SimDisk::new(1)), config).unwrap().0
}

#[test]
fn buffered_records_become_durable_without_a_sync() {
    for (flush_interval_ms, stall_deadline_ms) in [(0, 30_000), (20, 30_000), (20, 0)] {
        let log = open_with_flush_interval(Some(flush_interval_ms), stall_deadline_ms);
        // The timer has to start again for each record.
        for _ in 0..3 {
            let lsn = log.append_buffered(b"view").unwrap().lsn_if_durable();
            let deadline = Instant::now() + Duration::from_secs(60);
            while log.durable_lsn() <= lsn {
                assert!(Instant::now() < deadline, "the record at {lsn} was not written");
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }
}

#[test]
fn buffered_records_wait_for_their_interval_but_a_close_does_not() {
    for flush_interval_ms in [None, Some(u32::MAX)] {
        let log = open_with_flush_interval(flush_interval_ms, 30_000);
        // The commit thread writes what it finds when it starts, which may be late.
        let written_early = (0..8).filter(|_| {
            let lsn = log.append_buffered(b"view").unwrap().lsn_if_durable();
            std::thread::sleep(Duration::from_millis(100));
            log.durable_lsn() > lsn
        });
        let written_early: Vec<u32> = written_early.collect();
        assert!(written_early.len() <= 1, "{written_early:?}");

        log.clone().close().unwrap();
        assert_eq!(log.durable_lsn(), log.end_lsn());
    }
}
