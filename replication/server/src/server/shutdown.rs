//! Shuts a server down gracefully: hands leadership over, finishes the requests in flight, closes
//! the connections, completes the backup, and syncs and closes the logs.
//!
//! Bounds: every wait for clients, a disk or the backup has a time limit, because each may hang.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_client::boxed::SyncBoxFuture;
use cairnlog_datadir::storage_error::StorageError;
use cairnlog_engine::Lsn;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{timeout, timeout_at};

use super::handle::{LANES_MAX, Server};
use super::logs::NodeSlot;
use crate::driver::storage::Storage;
use crate::events::{Event, EventKind};
use crate::node::LastCopies;
use crate::node::ServerError;

/// Longest wait for log 1 to close.
const FIRST_LOG_CLOSE_TIMEOUT: Duration = Duration::from_secs(40);
/// Longest wait for the other logs, after log 1 has closed.
const OTHER_LOGS_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of each of three waits: for the requests in flight, for the registers to close, and
/// for the last references to a log to be dropped.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// A node whose event loop was told to stop.
struct StoppingNode {
    /// `None` if the node has no log.
    storage: Option<Arc<Storage>>,
    event_loop: Option<JoinHandle<Result<(), StorageError>>>,
}

impl Server {
    /// Hands leadership over if this node leads and the other nodes can continue without it, and
    /// passes the claims of workers to the next leader. Then finishes the requests in flight, which
    /// takes 3 s at most. A leader copies its last records to the backup, for 8 s at most. Finally
    /// syncs the log and closes it. Drop all other clones of this `Server` first: the directory
    /// stays locked until the last clone is gone.
    ///
    /// # Errors
    /// [`ServerError::Storage`] if the last records could not be made durable.
    pub async fn shutdown(self) -> Result<(), ServerError> {
        self.shutdown_boxed().await.map(drop)
    }

    /// Like [`shutdown`](Self::shutdown), but returns false if the event `backup_fails` has
    /// reported that a backup lacks records.
    ///
    /// # Errors
    /// As for [`shutdown`](Self::shutdown).
    pub async fn shutdown_and_check_backup(self) -> Result<bool, ServerError> {
        self.shutdown_boxed().await
    }

    #[inline(never)]
    fn shutdown_boxed(self) -> SyncBoxFuture<'static, Result<bool, ServerError>> {
        Box::pin(async move {
            let context = Arc::clone(&self.process.node.context);
            let event_sink = Arc::clone(&context.event_sink);
            event_sink.emit(Event::new(EventKind::Stopping));

            let logs = self.node_slots().into_iter().filter_map(|slot| slot.node.log().cloned());
            let last_copies = LastCopies::plan(logs);
            self.hand_over_leadership().await;
            self.wait_for_claim_transfers().await;

            // From now on, no further log is opened.
            context.ending.send_replace(true);
            let slots = self.node_slots();
            for slot in &slots {
                slot.node.context.ending.send_replace(true);
            }
            // Acquiring all permits waits for every request to finish. This needs a timeout,
            // because readers that follow the log, and appends without a quorum, never finish.
            drop(timeout(GRACE_PERIOD, context.request_permits.acquire_many(LANES_MAX)).await);
            self.process.change_log.report_omitted();

            // Stop the event loops before closing the connections. Otherwise a node of a
            // two-replica cluster would see its peer disappear, and try to continue alone.
            let mut stopping = Vec::new();
            for slot in &slots {
                stopping.push(stop_event_loop(slot));
            }
            context.endpoint.close().await;
            close_registers(&slots).await;
            // No client gets an acknowledgement any more.
            let is_backup_complete = last_copies.make().await;

            // A log closes only when nothing refers to it any more.
            self.process.logs.drop_nodes();
            drop(slots);
            drop(context);
            drop(self);
            let end_lsn = close_logs(stopping).await?;

            let event = Event::new(EventKind::Stopped);
            event_sink.emit(match end_lsn {
                Some(end_lsn) => event.number("end_lsn", end_lsn.get()),
                None => event,
            });
            Ok(is_backup_complete)
        })
    }

    /// Waits until each log that this node leads has tried to hand over. Reads continue
    /// meanwhile, and appends wait.
    async fn hand_over_leadership(&self) {
        let mut handovers = Vec::new();
        for slot in self.node_slots() {
            let Some(log) = slot.node.log() else { continue };
            handovers.push(log.begin_handover());
        }
        for handover in handovers {
            // The event loop reports the end of a handover by dropping the sender.
            let _ = handover.await;
        }
    }

    async fn wait_for_claim_transfers(&self) {
        let mut tasks = JoinSet::new();
        for slot in self.node_slots() {
            if let Some(log) = slot.node.log().cloned() {
                tasks.spawn(async move { log.work_queues.wait_until_claims_are_passed().await });
            }
        }
        tasks.join_all().await;
    }
}

fn stop_event_loop(slot: &NodeSlot) -> StoppingNode {
    let mut storage = None;
    if let Some(log) = slot.node.log() {
        log.stop();
        storage = Some(Arc::clone(log.storage()));
    }
    StoppingNode { storage, event_loop: slot.task.lock().take() }
}

async fn close_registers(slots: &[NodeSlot]) {
    let mut tasks = JoinSet::new();
    for slot in slots {
        if let Some(register) = slot.node.context.quorum_store().cloned() {
            tasks.spawn(async move { register.close().await });
        }
    }
    drop(timeout(GRACE_PERIOD, tasks.join_all()).await);
}

/// Closes all logs at the same time. Returns the end LSN of log 1, which is the first of `nodes`.
async fn close_logs(nodes: Vec<StoppingNode>) -> Result<Option<Lsn>, ServerError> {
    let mut tasks = Vec::new();
    for node in nodes {
        tasks.push(tokio::spawn(close_after_event_loop(node)));
    }
    let mut tasks = tasks.into_iter();

    let first = tasks.next().expect("every server has log 1");
    let Ok(joined) = timeout(FIRST_LOG_CLOSE_TIMEOUT, first).await else {
        return Err(io::Error::from(io::ErrorKind::TimedOut).into());
    };
    let end_lsn = joined.map_err(io::Error::other)??;

    let deadline = tokio::time::Instant::now() + OTHER_LOGS_CLOSE_TIMEOUT;
    for task in tasks {
        // The disk of another log may hang for longer. That log is then not closed cleanly, and its
        // next start takes longer.
        if let Ok(joined) = timeout_at(deadline, task).await {
            joined.map_err(io::Error::other)??;
        }
    }
    Ok(end_lsn)
}

/// Waits for the event loop of a node, and closes its log. Returns the log's end LSN.
async fn close_after_event_loop(node: StoppingNode) -> Result<Option<Lsn>, ServerError> {
    let StoppingNode { storage, event_loop } = node;
    if let Some(event_loop) = event_loop {
        event_loop.await.map_err(io::Error::other)??;
    }
    let closing = tokio::task::spawn_blocking(move || storage.map(close_log).transpose());
    Ok(closing.await.map_err(io::Error::other)??)
}

/// Syncs the log, and closes it when no task uses it any more. Returns the log's end LSN.
fn close_log(mut storage: Arc<Storage>) -> Result<Lsn, StorageError> {
    // Leave the leader role, so that no more appends are accepted.
    storage.replica().follow();
    storage.replica().log().sync()?;
    let end_lsn = storage.replica().log().end_lsn();

    let deadline = Instant::now() + GRACE_PERIOD;
    loop {
        match Arc::try_unwrap(storage) {
            Ok(storage) => {
                storage.close()?;
                return Ok(end_lsn);
            }
            // Stop waiting. The log is synced, and closes when its last user drops it.
            Err(_) if Instant::now() > deadline => return Ok(end_lsn),
            Err(shared) => storage = shared,
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}
