//! The table of a new leader contains all appends that the log accepted before. Its checkpoints let
//! old segments go.

use cairnlog_engine::disk::sim::SimDisk;

use super::*;
use crate::producers::Verdict;
use crate::server::handle::tests::{begin_submit, log, start_on};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_table_contains_pending_appends() {
    let server = start_on(&SimDisk::new(1));
    let mut tickets = Vec::new();
    for producer in 0..50 {
        // Not durable yet, and never settled: its epoch might have ended meanwhile.
        tickets.push(begin_submit(&server, producer).await.expect("the log has room").1);
        let led = log(&server).in_thread(move |log| {
            let mut tables = Tables::new();
            tables.follow_committed(log).expect("the log can be read");
            tables.lead(log, log.led()).expect("the log can be read");
        });
        led.await.expect("no panic");
        let verdict = log(&server).end.lock().verdict(producer.into(), 0, 1);
        assert!(matches!(verdict, Some(Verdict::Duplicate(_))), "{producer}: {verdict:?}");
    }
    for ticket in tickets {
        ticket.await.expect("the log has room");
    }
    server.shutdown().await.expect("a clean shutdown");
}

/// Retention keeps what the oldest checkpoint needs. After the last append, that is only the newest
/// segment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_log_needs_only_its_newest_segment() {
    let server = start_on(&SimDisk::new(1));
    for producer in 0..60 {
        let (_, ticket) = begin_submit(&server, producer).await.expect("the log has room");
        ticket.await.expect("the log has room");
    }
    let replica = log(&server).storage.replica();
    assert!(replica.log().stats().segments > 3);
    // A checkpoint is followed by a pause that is 20 times as long.
    let deadline = Instant::now() + Duration::from_secs(60);
    while replica.log().checkpoints().last() < Some(&replica.newest_segment_lsn()) {
        if replica.newest_segment_lsn() == replica.log().end_lsn() {
            // The last batch filled its segment. The next checkpoint needs a record in the new one.
            let (_, ticket) = begin_submit(&server, 60).await.expect("the log has room");
            ticket.await.expect("the log has room");
        }
        assert!(Instant::now() < deadline, "{:?}", replica.log().checkpoints());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    server.shutdown().await.expect("a clean shutdown");
}
