//! Tests of the pauses between passes, and of the assertions that guard a drop.

use std::sync::Arc;

use super::*;
use crate::Config;
use crate::disk::sim::SimDisk;
use crate::streams::{StreamLog, StreamSettings};

/// The state after a pass that allows dropping the records below LSN 10.
fn state() -> ReclaimState {
    let lsn = Lsn::new(10);
    ReclaimState {
        undo_lsn: lsn,
        needed_lsn: lsn,
        needed_key: NeededKey { checkpoint_lsn: lsn, ..NeededKey::default() },
        scanned_lsn: lsn,
        ..ReclaimState::default()
    }
}

#[test]
fn a_stalled_pass_delays_the_next_one_by_a_minute() {
    let pause_ms = |duration_ms| LastPass { duration_ms, ..LastPass::default() }.pause_ms(false);
    assert_eq!(pause_ms(100), 2000);
    assert_eq!(pause_ms(3_600_000), 60_000);
}

#[test]
fn appends_end_the_pause_of_a_scan() {
    for made_progress in [false, true] {
        let mut config = Config::with_segment_bytes(16 << 20);
        config.undo_seconds = Some(3600);
        let log = StreamLog::open_on(Arc::new(SimDisk::new(1)), config).unwrap();
        log.create("a", StreamSettings::default()).unwrap();
        let streams = log.replica_streams();
        let ended_ms = streams.log.shared().disk.elapsed_ms();
        streams.retention.reclaim.lock().last_pass =
            LastPass { ended_ms, duration_ms: 3000, made_progress, ..LastPass::default() };

        let has_run_after = |mib| {
            for _ in 0..8 * mib {
                log.append("a", &[vec![7_u8; 128 << 10]]).unwrap();
            }
            let _ = streams.drop_dead();
            streams.retention.reclaim.lock().last_pass.batch_bytes > 0
        };
        assert!(!has_run_after(7));
        assert_eq!(has_run_after(2), made_progress);
    }
}

/// RECLAIM-8.
#[test]
fn a_stalled_pass_does_not_delay_the_one_that_frees_the_disk() {
    let disk = SimDisk::new(1);
    let mut config = Config::with_segment_bytes(256 << 10);
    config.undo_seconds = Some(3600);
    let log = StreamLog::open_on(Arc::new(disk.clone()), config).unwrap();
    log.create("a", StreamSettings::default()).unwrap();
    let streams = log.replica_streams();
    let ended_ms = streams.log.shared().disk.elapsed_ms();
    streams.retention.reclaim.lock().last_pass =
        LastPass { ended_ms, duration_ms: 3000, ..LastPass::default() };

    disk.set_free_bytes(Some(0));
    while log.append("a", &[[7_u8; 4000]]).is_ok() {}
    disk.pass_ms(2000);
    let _ = streams.drop_dead();
    assert!(streams.retention.reclaim.lock().last_pass.ended_ms > ended_ms);
}

#[test]
fn dead_records_may_be_dropped() {
    state().assert_may_drop(Lsn::new(10));
}

#[test]
#[should_panic(expected = "RECLAIM-1")]
fn a_drop_within_the_undo_window_is_stopped() {
    ReclaimState { undo_lsn: Lsn::new(9), ..state() }.assert_may_drop(Lsn::new(10));
}

#[test]
#[should_panic(expected = "RECLAIM-2")]
fn a_drop_of_needed_records_is_stopped() {
    ReclaimState { needed_lsn: Lsn::new(9), ..state() }.assert_may_drop(Lsn::new(10));
}

#[test]
#[should_panic(expected = "RECLAIM-3")]
fn a_drop_of_unscanned_records_is_stopped() {
    ReclaimState { scanned_lsn: Lsn::new(9), ..state() }.assert_may_drop(Lsn::new(10));
}
