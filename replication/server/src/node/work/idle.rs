//! Lets workers sleep until their streams may have work. One of the waiting workers examines the
//! new commits for all of them, and the next one takes over when it leaves.
//!
//! Invariant IDLE-WORKERS-1. Each round checks whether streams are queued for a worker now, not
//! what has changed since the last round, so no worker misses work. Test:
//! `an_idle_worker_learns_of_records_and_expired_claims`.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::wire::streams::ClaimOptions;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

use super::{ATTEMPT_PAUSE, WorkQueues};
use crate::node::Log;

/// A round runs after this time even without a commit, because claims expire or are released.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// The workers that wait for work in one log.
#[derive(Debug, Default)]
pub(super) struct IdleWorkers {
    sleeping: Mutex<Vec<IdleWorker>>,
    /// Held by the worker that examines the commits.
    examining: tokio::sync::Mutex<()>,
    /// Requests a round for a new worker, whose work may have come since its last attempt.
    arrived: Notify,
}

#[derive(Debug)]
struct IdleWorker {
    wanted: Arc<ClaimOptions>,
    /// Dropping it wakes the worker.
    waker: oneshot::Sender<()>,
}

impl WorkQueues {
    /// Sleeps until this worker should try again: its streams may have work, or this node can no
    /// longer grant claims, which the attempt then reports.
    pub(super) async fn wait_for_work(
        self: &Arc<Self>,
        log: &Arc<Log>,
        wanted: &Arc<ClaimOptions>,
    ) {
        let (waker, woken) = oneshot::channel();
        self.idle_workers.sleeping.lock().push(IdleWorker { wanted: Arc::clone(wanted), waker });
        self.idle_workers.arrived.notify_one();
        tokio::select! {
            biased;
            _ = woken => {}
            () = self.wake_idle_workers(log) => {}
        }
    }

    /// Wakes the workers that may have work. Wakes all, and returns, when this node can grant none.
    async fn wake_idle_workers(self: &Arc<Self>, log: &Arc<Log>) {
        let _examining = self.idle_workers.examining.lock().await;
        let mut progress = self.handle.ack_progress();
        loop {
            self.idle_workers.sleeping.lock().retain(|worker| !worker.waker.is_closed());
            let round_lsn = log.committed_lsn();
            let queues = Arc::clone(self);
            let round = self.with_claims(log, move |claims, _, _| {
                let mut sleeping = queues.idle_workers.sleeping.lock();
                sleeping.retain(|worker| !claims.may_have_work(&worker.wanted));
                Ok(())
            });
            if round.await.is_err() || self.context.is_shutting_down() {
                self.idle_workers.sleeping.lock().clear();
                return;
            }
            sleep(ATTEMPT_PAUSE).await;
            let next_commit = progress
                .wait_for(|progress| progress.led.is_none() || log.committed_lsn() > round_lsn);
            tokio::select! {
                _ = next_commit => {}
                () = self.idle_workers.arrived.notified() => {}
                () = sleep(ROUND_INTERVAL) => {}
            }
        }
    }
}
