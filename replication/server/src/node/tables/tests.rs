//! The table of a new leader contains all appends that the log accepted before. Its checkpoints let
//! old segments go.

use std::time::Instant;

use cairnlog_engine::sim::SimDisk;

use super::*;
use crate::admission::ProducerState;
use crate::node::append::tests::{producer_state, start_write};
use crate::server::handle::tests::{log, start_on};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_table_contains_pending_appends() {
    let server = start_on(&SimDisk::new(1));
    let mut writes = Vec::new();
    for producer in 0..50 {
        // Not durable yet, and never settled: its epoch might have ended meanwhile.
        writes.push(start_write(&server, producer).await.expect("the log has capacity"));
        let led = log(&server).run_blocking(move |log| {
            // New tables know of no epoch, so they give the admitter a new table.
            Task::new(log).update_producers(log).expect("the log can be read");
        });
        led.await.expect("no panic");
        let state = producer_state(log(&server), producer);
        assert!(
            matches!(state, Some(ProducerState::Known { next_sequence: 1, .. })),
            "{producer}: {state:?}"
        );
    }
    for write in writes {
        assert!(write.end().await.is_durable);
    }
    server.shutdown().await.expect("a clean shutdown");
}

/// Retention keeps what the oldest checkpoint needs. After the last append, that is only the newest
/// segment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_log_needs_only_its_newest_segment() {
    let server = start_on(&SimDisk::new(1));
    for producer in 0..60 {
        let write = start_write(&server, producer).await.expect("the log has capacity");
        assert!(write.end().await.is_durable);
    }
    let replica = log(&server).replica();
    assert!(replica.log().stats().segments > 3);
    // A checkpoint is followed by a pause that is 20 times as long.
    let deadline = Instant::now() + Duration::from_secs(60);
    while replica.log().checkpoints().last() < Some(&replica.newest_segment_lsn()) {
        if replica.newest_segment_lsn() == replica.log().end_lsn() {
            // The last batch filled its segment. The next checkpoint needs a record in the new one.
            let write = start_write(&server, 60).await.expect("the log has capacity");
            assert!(write.end().await.is_durable);
        }
        assert!(Instant::now() < deadline, "{:?}", replica.log().checkpoints());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    server.shutdown().await.expect("a clean shutdown");
}

#[tokio::test(start_paused = true)]
async fn a_renewed_lease_causes_no_update() {
    let before_update = AckProgress::default();
    let (sender, mut progress) = watch::channel(before_update.clone());
    let due_in = Some(10 * SLOW_INTERVAL);
    let waiting = wait_for_next_update(&mut progress, &before_update, pace::PAUSE_MIN, due_in);
    let mut waiting = std::pin::pin!(waiting);

    sender.send_modify(|progress| progress.confirmed_ms = Some(40));
    assert!(tokio::time::timeout(SLOW_INTERVAL, &mut waiting).await.is_err());

    sender.send_modify(|progress| progress.commit_lsn = progress.commit_lsn.plus(1));
    assert_eq!(tokio::time::timeout(SLOW_INTERVAL, waiting).await, Ok(true));
}
