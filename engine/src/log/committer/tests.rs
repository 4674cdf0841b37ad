//! Tests of the committer: panics on the append path, and the end of a segment.

use std::sync::mpsc;
use std::time::Duration;

use crate::disk::{Appendable, sim::SimDisk};
use crate::error::AppendError;
use crate::log::Log;
use crate::sync::Arc;
use crate::wal::tail_cache::CachedBatch;
use crate::{Config, Lsn};

/// If the writing thread panics while it publishes the new durable LSN, all threads that wait for
/// this batch or the next get an error.
#[test]
fn a_panic_poisons_the_log_for_all_waiters() {
    for round in 0..3 {
        let mut config = Config::with_segment_bytes(1 << 20);
        // Put all records into one batch.
        config.commit_delay_us = 50_000;
        let disk: Arc<dyn crate::disk::Disk> = Arc::new(SimDisk::new(round));
        let (log, _) = Log::open_with_threads_on(disk, config).expect("an empty disk");
        log.append(b"all is well").expect("nothing fails");
        let mut buffer = Appendable::alone(512);
        buffer.pad_to(512);
        let base_lsn = Lsn::new(2);
        let end_lsn = Lsn::new(900);
        let bytes = buffer.freeze();
        // The next batch does not continue this one, so publishing it panics.
        log.shared.reads.tail_cache().push(CachedBatch { base_lsn, end_lsn, bytes });
        let log = Arc::new(log);
        let (send, receive) = mpsc::channel();
        for _ in 0..4 {
            let log = Arc::clone(&log);
            let send = send.clone();
            std::thread::spawn(move || {
                let appended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                    log.append(b"the writer panics")
                }));
                let _ = send.send(appended.ok());
            });
        }
        let mut panics = 0;
        for _ in 0..4 {
            let response = receive
                .recv_timeout(Duration::from_secs(20))
                .expect("every waiter gets a response");
            panics += u32::from(response.is_none());
            let ended = matches!(
                response,
                None | Some(Err(AppendError::Poisoned(_) | AppendError::Closed))
            );
            assert!(ended, "{response:?}");
        }
        assert!(panics > 0, "one thread panicked");
    }
}

/// Until the header of the next segment is durable, it can be lost, and the log then continues in
/// this one.
#[test]
fn a_segment_is_sealed_after_the_next_header_is_durable() {
    let disk: Arc<dyn crate::disk::Disk> = Arc::new(SimDisk::new(1));
    let (log, _) = Log::open_on(disk, Config::with_segment_bytes(1 << 20)).expect("an empty disk");
    let record = vec![7; 600 << 10];
    log.append(&record).expect("nothing fails");
    let unsealed = || -> Vec<u64> {
        log.shared.run_maintenance();
        log.shared.reads.segments().unsealed().iter().map(|segment| segment.number()).collect()
    };
    let ticket = log.submit(&record).expect("there is space");
    log.shared.pool.prepare_segment().expect("nothing fails");
    log.shared.state.lock().writer.close(0).expect("there is a segment");
    assert_eq!(unsealed(), [1], "the header of the next one is in flight");
    ticket.wait().expect("nothing fails");
    assert_eq!(unsealed(), [2]);
}

/// A leader can use longer segments. The segment that is prepared for one of them is kept until its
/// header arrives.
#[test]
fn a_prepared_segment_of_another_length_is_kept() {
    let disk: Arc<dyn crate::disk::Disk> = Arc::new(SimDisk::new(1));
    let (log, _) = Log::open_on(disk, Config::with_segment_bytes(1 << 20)).expect("an empty disk");
    log.append(b"one").expect("nothing fails");
    for bytes in [1 << 21, 1 << 20, 1 << 21] {
        log.shared.pool.prepare_segment_with_length(bytes).expect("nothing fails");
        log.shared.run_maintenance();
        assert!(log.shared.state.lock().writer.has_next_segment(bytes));
    }
}
