//! Runs the `NodeLoop` of a server: feeds it the events of the connections and threads, and the
//! time.
//!
//! The loop is a task of the runtime that also serves the connections, so a message needs no other
//! thread on its way to the log and back, except for the disk. The loop never waits for the disk.
//! Its threads do: the disk thread, `catch_up`, and that of `anti_entropy`.
//!
//! # The disk thread
//!
//! The thread that runs the operations on the log in their order, and reports their results as
//! events. It ends with the loop.
//!
//! Limit: one append combines at most `GATHER_BYTES` and one more part.
//!
//! # The clock
//!
//! The clock of a node: milliseconds since the node started.
//!
//! It uses CLOCK_BOOTTIME, which continues while the machine is suspended. So the lease of a
//! suspended leader has expired when the machine resumes.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;

use super::{
    Done, Event, Handle, NodeLoop, Outputs, Setup, Storage, StorageError, StoreClient,
    lineage_file, spawn_catch_up, spawn_mend,
};
use crate::protocol::{Lineages, Operation};

/// Maximum number of events between two publications.
const EVENTS_MAX: usize = 64;

/// Starts a node: its threads, and its event loop as a task of this runtime. The task returns the
/// error that ended the loop, or `Ok` after [`Event::Stop`].
///
/// # Errors
/// A thread cannot be started.
pub(crate) fn start(
    setup: Setup,
) -> std::io::Result<(Handle, JoinHandle<Result<(), StorageError>>)> {
    let (events, received) = unbounded_channel();
    let (operations, disk_requests) = channel();
    let (lookups, catch_up_requests) = channel();
    let (jobs, mend_requests) = channel();
    let storage = || Arc::clone(&setup.storage);
    let directory = setup.directory.clone();
    let lineages = lineage_file::load(&directory);
    spawn_disk(storage(), disk_requests, events.clone())?;
    spawn_catch_up(storage(), directory, catch_up_requests, events.clone())?;
    spawn_mend(storage(), mend_requests, events.clone())?;
    let register = StoreClient::of(&setup, &events);
    // The standard library draws random keys for hash tables.
    let random = Box::new(|| RandomState::new().hash_one(0));
    let clock = Clock::start();
    let lease_ms = setup.settings.lease_ms;
    let outputs = Outputs { operations, lookups, jobs, events, register, random, notices: None };
    let node_loop = NodeLoop::new(setup, outputs, clock.now_ms());
    let handle = node_loop.handle_for(clock, lease_ms);
    Ok((handle, tokio::spawn(run(node_loop, lineages, received, clock))))
}

async fn run(
    mut node_loop: NodeLoop,
    lineages: Lineages,
    mut received: UnboundedReceiver<Event>,
    clock: Clock,
) -> Result<(), StorageError> {
    let mut events = Vec::with_capacity(EVENTS_MAX);
    node_loop.begin(&lineages)?;
    loop {
        let wait_ms = node_loop.poll_timeout().saturating_sub(clock.now_ms());
        if node_loop.take_appended() {
            // The tasks of the connections first send the records: an answer of a follower takes
            // longer than the own disk.
            if node_loop.has_peers() {
                tokio::task::yield_now().await;
            }
            node_loop.storage.replica().start_write();
        }
        let received = received.recv_many(&mut events, EVENTS_MAX);
        let received = tokio::time::timeout(Duration::from_millis(wait_ms), received).await;
        for event in events.drain(..) {
            if matches!(event, Event::Stop) {
                return Ok(());
            }
            node_loop.handle(clock.now_ms(), event)?;
        }
        // `recv_many` returns 0 only if all senders are gone. A timeout is no end.
        if received == Ok(0) {
            return Ok(());
        }
        node_loop.advance(clock.now_ms())?;
    }
}

/// Waiting parts of a leader's log are combined into one write up to this size.
const GATHER_BYTES: usize = 1 << 20;
/// Pause after a failed operation, so that retries do not load the disk.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) fn spawn_disk(
    storage: Arc<Storage>,
    operations: Receiver<Operation>,
    events: UnboundedSender<Event>,
) -> std::io::Result<()> {
    let thread = std::thread::Builder::new().name("cairnlog-disk".to_owned());
    thread.spawn(move || {
        let mut next = None;
        while let Some(first) = next.take().or_else(|| operations.recv().ok()) {
            let operation;
            (operation, next) = gather(first, || operations.try_recv().ok());
            let result = run_with_room(&storage, operation, &events);
            let failed = result.is_err();
            if result.as_ref().is_ok_and(Done::is_refusal) {
                std::thread::sleep(RETRY_PAUSE);
            }
            if events.send(Event::Ended(result)).is_err() || failed {
                return;
            }
        }
    })?;
    Ok(())
}

/// Runs an operation. If the superblock cannot be changed because the disk is full, repeats it
/// until there is room or the loop has ended.
fn run_with_room(
    storage: &Storage,
    operation: Operation,
    events: &UnboundedSender<Event>,
) -> Result<Done, StorageError> {
    if !matches!(operation, Operation::Promise(_) | Operation::Refilled) {
        return storage.run(operation);
    }
    loop {
        match storage.run(operation.clone()) {
            Err(error) if error.is_full() && !events.is_closed() => {
                std::thread::sleep(RETRY_PAUSE);
            }
            result => return result,
        }
    }
}

/// Combines an append with those that arrived during the last write. `next` takes the next waiting
/// operation. Returns the operation to run, and the one that follows if that was taken too.
pub(crate) fn gather(
    first: Operation,
    mut next: impl FnMut() -> Option<Operation>,
) -> (Operation, Option<Operation>) {
    let Operation::Append(mut bytes) = first else { return (first, None) };
    while bytes.len() < GATHER_BYTES {
        match next() {
            Some(Operation::Append(more)) => bytes.extend_from_slice(&more),
            other => return (Operation::Append(bytes), other),
        }
    }
    (Operation::Append(bytes), None)
}

/// The clock of a node. Copies show the same time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    started: Duration,
}

impl Clock {
    /// Starts a clock at 0.
    pub(crate) fn start() -> Clock {
        Clock { started: since_boot() }
    }

    /// Milliseconds since the clock was started.
    pub(crate) fn now_ms(&self) -> u64 {
        let since = since_boot().saturating_sub(self.started);
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }
}

fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or(0))
}
