//! Runs the `NodeLoop` of a server, and supplies it with the current time and with events from the
//! connections and threads.
//!
//! The loop is a task of the runtime that also serves the connections, so a message and its
//! response cross no thread boundary, except for disk I/O. The loop never blocks on the disk. It
//! leaves that to three threads: `disk_thread`, `catch_up` and `anti_entropy`.

use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use cairnlog_datadir::lineage_file;
use cairnlog_datadir::storage_error::StorageError;
use cairnlog_protocol::lineages::Lineages;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::anti_entropy::spawn_repair;
use super::catch_up::spawn_catch_up;
use super::clock::Clock;
use super::disk_thread::spawn_disk;
use super::event::Event;
use super::handle::Handle;
use super::node_loop::{NodeLoop, Outputs};
use super::register_client::StoreClient;
use super::setup::Setup;
use super::shared_throttle::SharedThrottle;

/// Maximum number of events that the loop handles before it publishes its progress again.
const EVENTS_MAX: usize = 64;

/// Starts a node: its threads, and its event loop as a task of this runtime. The task returns the
/// error that ended the loop, or `Ok` after [`Event::Stop`].
///
/// # Errors
/// A thread cannot be started.
pub(crate) fn start(
    setup: Setup,
    throttle: Arc<SharedThrottle>,
) -> std::io::Result<(Handle, JoinHandle<Result<(), StorageError>>)> {
    let (events, inbox) = unbounded_channel();
    let (operations, disk_requests) = channel();
    let (lookups, catch_up_requests) = channel();
    let (jobs, repair_requests) = channel();
    let directory = setup.directory.clone();
    let lineages = lineage_file::load(&directory);
    spawn_disk(Arc::clone(&setup.storage), disk_requests, events.clone())?;
    let storage = Arc::clone(&setup.storage);
    spawn_catch_up(storage, directory, throttle, catch_up_requests, events.clone())?;
    spawn_repair(Arc::clone(&setup.storage), repair_requests, events.clone())?;
    let register = StoreClient::of(&setup, &events);
    // Each `RandomState` has different, randomly seeded keys, so hashing a constant yields a random
    // number.
    let random = Box::new(|| RandomState::new().hash_one(0));
    // This interval is a multiple of the usual one, so the clock is in phase with both.
    let idle_interval = Duration::from_millis(setup.settings.idle_heartbeat_interval_ms);
    let clock = Clock::start_in_phase(idle_interval);
    let lease_ms = setup.settings.lease_ms;
    let outputs = Outputs { operations, lookups, jobs, events, register, random, notices: None };
    let node_loop = NodeLoop::new(setup, outputs, clock.now_ms());
    let handle = node_loop.create_handle(clock, lease_ms);
    Ok((handle, tokio::spawn(run(node_loop, lineages, inbox, clock))))
}

async fn run(
    mut node_loop: NodeLoop,
    lineages: Lineages,
    mut inbox: UnboundedReceiver<Event>,
    clock: Clock,
) -> Result<(), StorageError> {
    let mut events = Vec::with_capacity(EVENTS_MAX);
    let mut timer = pin!(sleep(Duration::ZERO));
    let mut timer_due_ms = None;
    node_loop.begin(&lineages)?;
    loop {
        if node_loop.take_appended() {
            // Yield before the local write starts, so that the connection tasks send the new
            // records first: a follower's acknowledgement takes longer than this node's own write.
            if node_loop.has_peers() {
                tokio::task::yield_now().await;
            }
            node_loop.storage.replica().start_write();
        }
        // Most events leave the deadline as it is, so the timer stays registered.
        let due_ms = node_loop.poll_timeout();
        if timer_due_ms != Some(due_ms) {
            timer_due_ms = Some(due_ms);
            timer.set(sleep(clock.time_until(due_ms)));
        }
        tokio::select! {
            biased;
            // `recv_many` returns 0 only if all senders are gone.
            count = inbox.recv_many(&mut events, EVENTS_MAX) => if count == 0 { return Ok(()) },
            () = &mut timer => timer_due_ms = None,
        }
        for event in events.drain(..) {
            if matches!(event, Event::Stop) {
                return Ok(());
            }
            node_loop.handle(clock.now_ms(), event)?;
        }
        node_loop.advance(clock.now_ms())?;
    }
}
