//! Tasks that append: a stalled disk blocks none of them, and they yield.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{Log, Lsn, StateLogOptions};

use super::watched::yields;
use super::{CutsPowerOnPanic, Numbers, RECORD_BYTES, block_on, config, open};

const RECORD: [u8; RECORD_BYTES] = [5; RECORD_BYTES];

#[test]
fn buffering_does_not_block_on_a_stalled_disk() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    let ordered = log.in_order();
    let _power = CutsPowerOnPanic(&disk);
    disk.hang_nth(OperationKind::Write, 1);
    disk.hang_nth(OperationKind::Create, 1);
    let mut context = Context::from_waker(Waker::noop());
    let mut accepted = 0;
    // Together, these are several times `inflight_bytes_max`.
    for _ in 0..200 {
        let were_accepted = [
            log.try_append_buffered(&RECORD).unwrap().is_some(),
            ordered.try_append_buffered(&RECORD).unwrap().is_some(),
            pin!(log.append_buffered_async(RECORD)).poll(&mut context).is_ready(),
            pin!(ordered.append_buffered_async(RECORD)).poll(&mut context).is_ready(),
        ];
        accepted += were_accepted.into_iter().map(u64::from).sum::<u64>();
    }
    assert!((1..200).contains(&accepted), "{accepted}");
    assert_eq!(log.end_lsn(), Lsn::FIRST.plus(accepted), "a refused call stores nothing");
    disk.restart_losing_all();
}

#[test]
fn buffered_records_of_a_task_become_durable() {
    let log = open(&SimDisk::new(1));
    block_on(async {
        for lsn in 1..=400 {
            let buffered = log.append_buffered_async(RECORD).await.unwrap();
            assert_eq!(buffered.lsn_if_durable(), Lsn::new(lsn));
        }
        assert_eq!(log.sync_async().await.unwrap(), Lsn::new(401));
    });
    assert_eq!(log.durable_lsn(), Lsn::new(401));
}

/// ASYNC-1. In a log without threads, no call ever has to wait.
#[test]
fn loops_of_calls_yield() {
    async fn check(what: &str, call: impl AsyncFn() -> bool) {
        yields(what, async {
            for _ in 0..130 {
                assert!(call().await, "{what} has failed");
            }
        })
        .await;
    }
    let (log, _) = Log::open_on(Arc::new(SimDisk::new(1)), config()).unwrap();
    let ordered = log.in_order();
    let options = StateLogOptions::new().config(config());
    let (state, _) = options.open_on(Arc::new(SimDisk::new(1)), Numbers::default()).unwrap();
    block_on(async {
        check("append", async || log.append_async("a").await.is_ok()).await;
        check("append_batch", async || log.append_batch_async(&["a"]).await.is_ok()).await;
        check("submit_batch", async || log.submit_batch_async(&["a"]).await.is_ok()).await;
        check("append_buffered", async || log.append_buffered_async("a").await.is_ok()).await;
        check("sync", async || log.sync_async().await.is_ok()).await;
        check("wait_for_room", async || log.wait_for_room_async().await.is_ok()).await;
        check("in_order", async || ordered.submit_batch_async(&["a"]).await.is_ok()).await;
        check("a state", async || state.append_async("a").await.is_ok()).await;
    });
}
