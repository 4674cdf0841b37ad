//! Runs the event loop of a node, which is the one of a server, in simulated time: delivers its
//! events, and does the work of its threads.
//!
//! Every step takes simulated time, so that messages arrive in between, and the disk may be ahead
//! of what the node knows.
//!
//! Times are milliseconds of simulated time.
//!
//! # Configuration
//!
//! The configuration of the simulated logs. Segments are small, so that a short run has many.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use cairnlog_engine::disk::sim::SimDisk;
use cairnlog_engine::{Config, Replica};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::register::{Asked, SimRegister};
use super::{Event, Live, Machine, NodeEvent, Operation, Work, World};
use crate::driver::{
    Done, Link, NodeLoop, Outputs, RegisterClient, Setup, Storage, StorageError, gather, is_final,
};
use crate::events::queue::EventSink;
use crate::protocol::{Job, Lineages, Lookup, Message, NodeId, Notice, RoleKind, Settings};
use crate::sim::Broken;
use crate::sim::random::Random;
use crate::wire::frame::encode;

/// Pause after a failed operation.
const RETRY_PAUSE_MS: u64 = 100;
/// Maximum duration of an operation on a slow disk.
pub(super) const SLOW_MS_MAX: u64 = 2500;
/// Size of the chunks of a checkpoint.
const CHUNK_BYTES: usize = 900;
/// Number of checkpoint installations in 1000 that are interrupted by a power cut.
const BEGINS_WITHOUT_POWER_PER_MILLE: u64 = 200;
/// Number of lookups in 1000 that fail.
const LOOKUP_FAILS_PER_MILLE: u64 = 20;
/// Number of reads in 1000 after which the next part is read ahead.
const READS_AHEAD_PER_MILLE: u64 = 500;

/// A message, its receiver, and the number of the connection.
type Sent = (NodeId, u64, Message);

/// What the loop of a node has requested.
pub(super) struct Requests {
    operations: Receiver<Operation>,
    lookups: Receiver<Lookup>,
    jobs: Receiver<Job>,
    /// Says that the log has changed.
    events: UnboundedReceiver<NodeEvent>,
    asked: Receiver<Asked>,
    notices: Receiver<Notice>,
    sent: (Sender<Sent>, Receiver<Sent>),
}

impl Requests {
    pub(super) fn link(&self, peer: NodeId, number: u64) -> Box<dyn Link> {
        Box::new(SimLink { peer, number, sent: self.sent.0.clone() })
    }
}

struct SimLink {
    peer: NodeId,
    number: u64,
    sent: Sender<Sent>,
}

impl Link for SimLink {
    fn send(&self, message: Message) {
        // The send fails only if the process has ended.
        let _ = self.sent.send((self.peer, self.number, message));
    }

    fn close(&self) {}
}

impl Live {
    /// Takes the next operation, as the disk thread does.
    fn next_operation(&mut self) -> Option<Operation> {
        let first = self.queue.pop_front().expect("it was asked for")?;
        let (operation, next) = gather(first, || {
            self.queue.front()?.as_ref()?;
            self.queue.pop_front()?
        });
        next.into_iter().for_each(|next| self.queue.push_front(Some(next)));
        Some(operation)
    }

    /// Runs an operation, or writes the appended records. If that fails because the disk is full,
    /// only the appends are refused.
    pub(super) fn run(&mut self, operation: Option<Operation>) -> Result<Done, StorageError> {
        let Some(operation) = operation else {
            match self.storage.replica().log().sync() {
                Err(error) if is_final(&error) => return Err(error.into()),
                Err(error) => self.storage.note_refused(&error),
                Ok(_) => {}
            }
            return Ok(Done::Durable(self.storage.replica().durable_place()));
        };
        self.storage.run(operation)
    }

    /// Whether a write of appended records has to start. The commit thread of a server does it.
    fn starts_write(&mut self) -> bool {
        let log = self.storage.replica().log();
        let is_queued = self.queue.iter().skip(1).any(Option::is_none);
        self.node_loop.take_appended() && log.durable_lsn() != log.end_lsn() && !is_queued
    }
}

impl World {
    /// The loop of a node, with queues in place of the threads and connections of a server.
    pub(super) fn node_loop(
        &mut self,
        settings: Settings,
        storage: &Arc<Storage>,
    ) -> (NodeLoop, Requests) {
        let (operations, disk) = channel();
        let (lookups, catch_up) = channel();
        let (jobs, mender) = channel();
        let (to_register, asked) = channel();
        let (notices, noticed) = channel();
        let (events, received) = unbounded_channel();
        let mut random = Random::new(self.random.number());
        let register = SimRegister { leader: settings.leader, asked: to_register };
        let register =
            self.register.as_ref().map(|_| Box::new(register) as Box<dyn RegisterClient>);
        let outputs = Outputs {
            operations,
            lookups,
            jobs,
            events,
            register,
            random: Box::new(move || random.number()),
            notices: Some(notices),
        };
        let setup = Setup {
            settings,
            storage: Arc::clone(storage),
            directory: PathBuf::new(),
            configured: self.machines.keys().copied().collect(),
            segment_bytes: SEGMENT_BYTES,
            retain_for_followers_bytes: self.kept.retain_for_followers_bytes,
            out_of_service_ms: u64::MAX,
            degrade_after_ms: None,
            round_trip_ms: 0,
            store: None,
            teller: Arc::new(EventSink::new(None)),
        };
        let requests = Requests {
            operations: disk,
            lookups: catch_up,
            jobs: mender,
            events: received,
            asked,
            notices: noticed,
            sent: channel(),
        };
        (NodeLoop::new(setup, outputs, self.now_ms), requests)
    }

    /// Passes an event to the loop of a node, if that runs.
    pub(super) fn tell(&mut self, id: NodeId, event: NodeEvent) -> Result<(), Broken> {
        let life = self.live(id).map_or(0, |live| live.life);
        self.work(id, life, Work::Tell(Box::new(event)))
    }

    /// Runs the loop of a node with the events that it has received, or because a timeout is due.
    pub(super) fn run_loop(&mut self, id: NodeId) -> Result<(), Broken> {
        let now_ms = self.now_ms;
        let Some(live) = self.live(id) else { return Ok(()) };
        // An earlier call may have handled everything.
        let is_due = live.due_ms.take_if(|due_ms| *due_ms <= now_ms).is_some();
        if live.inbox.is_empty() && !is_due {
            return Ok(());
        }
        let Live { inbox, node_loop, .. } = live;
        let handled = inbox.drain(..).try_for_each(|event| node_loop.handle(now_ms, event));
        let handled = handled.and_then(|()| node_loop.advance(now_ms));
        handled.map_err(|error| Broken(format!("node {id}: {error}")))?;
        self.act(id)?;
        self.check_leases()
    }

    /// Carries out what the loop of a node has requested, and checks what it has published.
    pub(super) fn act(&mut self, id: NodeId) -> Result<(), Broken> {
        let Some(live) = self.live(id) else { return Ok(()) };
        let requests = &mut live.requests;
        let sent: Vec<_> = requests.sent.1.try_iter().collect();
        let operations: Vec<_> = requests.operations.try_iter().collect();
        let lookups: Vec<_> = requests.lookups.try_iter().collect();
        let jobs: Vec<_> = requests.jobs.try_iter().collect();
        let asked: Vec<_> = requests.asked.try_iter().collect();
        let notices: Vec<_> = requests.notices.try_iter().collect();
        let life = live.life;
        let has_moved = requests.events.try_recv().is_ok();
        for (to, number, message) in sent {
            self.send(id, (to, number), &message)?;
        }
        for operation in operations {
            let begins_anew = matches!(operation, Operation::InstallSnapshot { .. });
            self.queue(id, Some(operation));
            if begins_anew
                && !self.is_healed()
                && self.random.per_mille(BEGINS_WITHOUT_POWER_PER_MILLE)
            {
                self.at(self.now_ms, Event::CutPower { node: id });
            }
        }
        if self.live(id).is_some_and(Live::starts_write) {
            self.queue(id, None);
        }
        lookups.into_iter().for_each(|lookup| self.look_up(id, lookup));
        jobs.into_iter().for_each(|job| self.repair(id, job));
        asked.into_iter().for_each(|asked| self.ask(id, life, asked));
        if has_moved {
            let soon = self.now_ms + self.random.below(2);
            self.plan(id, soon, Work::Tell(Box::new(NodeEvent::Moved)));
        }
        self.note_members(id);
        notices.into_iter().try_for_each(|notice| self.notice(id, notice))?;
        self.check_committed(id)?;
        self.check_digests(id)?;
        self.answer(id)?;
        self.schedule_timeout(id);
        Ok(())
    }

    /// Runs the next operation of a disk.
    pub(super) fn finish(&mut self, id: NodeId) -> Result<(), Broken> {
        let now_ms = self.now_ms;
        let Some(live) = self.live(id) else { return Ok(()) };
        let operation = live.next_operation();
        let syncs = operation.is_none();
        let begins_anew = matches!(operation, Some(Operation::InstallSnapshot { .. }));
        let done = live.run(operation);
        let done = done.map_err(|error| Broken(format!("node {id}: {error}")))?;
        let mut heard_ms = now_ms;
        if done.is_refusal() {
            heard_ms += RETRY_PAUSE_MS;
            live.disk_free_ms = heard_ms;
        }
        if begins_anew && matches!(done, Done::Cut(_, true)) {
            let campaigns = live.node().role() == RoleKind::Candidate;
            self.report.begun_anew += 1;
            self.report.begun_anew_to_lead += u64::from(campaigns);
            self.keep_state(id)?;
        }
        if let Done::Began(promise, _) = &done {
            self.checker.handle_began(promise.epoch, promise.leader.incarnation);
        }
        if done == Done::Refilled {
            self.handle_refilled(id);
        }
        self.log_line(id, || format!("ends {done:?}"));
        let live = self.live(id).expect("it is awake");
        let more = !live.queue.is_empty();
        if syncs {
            // The log itself reports what became durable.
            live.settle();
        } else {
            let heard_ms = heard_ms + self.random.below(3);
            self.plan(id, heard_ms, Work::Tell(Box::new(NodeEvent::Ended(Ok(done)))));
        }
        if more {
            self.schedule_disk(id);
        }
        self.act(id)
    }

    fn schedule_disk(&mut self, id: NodeId) {
        let usual_ms = 1 + self.random.below(8);
        let slow_ms = 50 + self.random.below(SLOW_MS_MAX);
        let now_ms = self.now_ms;
        let Some(live) = self.live(id) else { return };
        let takes_ms = if live.slow_ms > now_ms { slow_ms } else { usual_ms };
        let from_ms = live.disk_free_ms.max(now_ms);
        self.plan(id, from_ms + takes_ms, Work::Finish);
    }

    fn queue(&mut self, id: NodeId, operation: Option<Operation>) {
        let Some(live) = self.live(id) else { return };
        live.queue.push_back(operation);
        if live.queue.len() == 1 {
            self.schedule_disk(id);
        }
    }

    fn look_up(&mut self, id: NodeId, lookup: Lookup) {
        let Some(live) = self.live(id) else { return };
        live.lookups.push_back(lookup);
        if live.lookups.len() == 1 {
            self.schedule_lookup(id, 0);
        }
    }

    fn schedule_lookup(&mut self, id: NodeId, pause_ms: u64) {
        // Most lookups are served from the page cache.
        let takes_ms = if self.random.per_mille(900) { 3 } else { 400 };
        let later = self.now_ms + pause_ms + self.random.below(takes_ms);
        self.plan(id, later, Work::LookUp);
    }

    /// Runs the next lookup. It may fail.
    pub(super) fn answer_lookup(&mut self, id: NodeId) -> Result<(), Broken> {
        let fails = !self.is_healed() && self.random.per_mille(LOOKUP_FAILS_PER_MILLE);
        let reads_ahead = self.random.per_mille(READS_AHEAD_PER_MILLE);
        let Some(live) = self.live(id) else { return Ok(()) };
        let lookup = live.lookups.pop_front().expect("it was asked for");
        let failed = lookup.failed().filter(|_| fails);
        let is_fault = failed.is_some();
        let found = failed.or_else(|| lookup.run(&live.storage, &mut live.snapshots, CHUNK_BYTES));
        if let Lookup::Read(asked) = &lookup
            && reads_ahead
        {
            live.storage.read_ahead(asked.peer, CHUNK_BYTES);
        }
        let more = !live.lookups.is_empty();
        let has_failed = matches!(found, Some(NodeEvent::Unread(..)));
        self.report.faults += u64::from(is_fault);
        self.log_line(id, || format!("has looked up {lookup:?}, fails: {has_failed}"));
        if let Lookup::SaveLineages(lineages) = lookup {
            self.machines.get_mut(&id).expect("it is awake").lineages = lineages;
        }
        if more {
            self.schedule_lookup(id, if has_failed { RETRY_PAUSE_MS } else { 0 });
        }
        found.map_or(Ok(()), |found| self.tell(id, found))
    }

    fn schedule_timeout(&mut self, id: NodeId) {
        let now_ms = self.now_ms;
        let Some(live) = self.live(id) else { return };
        let due_ms = live.node_loop.poll_timeout();
        if live.due_ms.is_some_and(|scheduled| scheduled <= due_ms) {
            return;
        }
        live.due_ms = Some(due_ms);
        self.plan(id, due_ms.max(now_ms), Work::Run);
    }

    fn send(
        &mut self,
        from: NodeId,
        (to, number): (NodeId, u64),
        message: &Message,
    ) -> Result<(), Broken> {
        if matches!(message, Message::Vote { .. }) && !self.was_member(from) {
            return Err(Broken(format!("node {from} promises, and its directory is a new one")));
        }
        if self.network.is_over(from, to, number) {
            return Ok(());
        }
        self.report.handed_over += u64::from(*message == Message::HandOver);
        let arrivals = self.network.send(self.now_ms, (from, to), message, &mut self.random);
        if self.network.is_stale(from, to) {
            self.schedule_disconnect(from, to);
        }
        let frame = encode(message);
        for (time_ms, number) in arrivals {
            let frame = frame.clone();
            self.at(time_ms, Event::Deliver { from, to, number, frame });
        }
        Ok(())
    }
}

/// The id of the cluster's log.
const LOG_ID: u128 = 0xca1;

pub(super) const SEGMENT_BYTES: u64 = 64 << 10;

/// How much of their logs the nodes keep.
#[derive(Clone, Copy, Debug)]
pub(super) struct Kept {
    pub(super) retain_bytes: Option<u64>,
    pub(super) retain_for_followers_bytes: u64,
    /// Whether sealed segments have parity.
    pub(super) has_parity: bool,
    /// Whether a scrub packs old segments.
    pub(super) packs: bool,
}

impl Kept {
    /// Half of the runs keep the whole log.
    pub(super) fn pick(random: &mut Random) -> Kept {
        let segments = random.pick(&[None, None, Some(2), Some(4)]);
        Kept {
            retain_bytes: segments.map(|segments| segments * SEGMENT_BYTES),
            retain_for_followers_bytes: random.pick(&[0, 2, 8]) * SEGMENT_BYTES,
            has_parity: random.per_mille(500),
            packs: false,
        }
    }
}

pub(super) fn config(kept: Kept) -> Config {
    let mut config = Config::with_segment_bytes(SEGMENT_BYTES);
    config.retain_bytes = kept.retain_bytes;
    config.trim_needs_checkpoint = true;
    config.block_bytes = 512;
    config.record_bytes_max = 20 << 10;
    config.batch_bytes_max = 4 << 10;
    config.inflight_bytes_max = 512 << 10;
    config.feed_bytes_max = 32 << 10;
    config.scrub_bytes_per_second = 0;
    config.fork_reserve_bytes = 0;
    config.parity = kept.has_parity;
    config.pack = kept.packs;
    config.log_id = Some(LOG_ID);
    config.lineage_id = Some(LOG_ID);
    config
}

impl Machine {
    /// A disk with a new directory.
    pub(super) fn new(seed: u64, kept: Kept) -> Machine {
        let disk = SimDisk::new(seed);
        let (replica, _) =
            Replica::open_on(Arc::new(disk.clone()), config(kept)).expect("it is new");
        let incarnation = replica.identity().incarnation;
        let lineages = Lineages::default();
        Machine {
            disk,
            incarnation,
            is_full: false,
            lineages,
            first_segment: 0,
            older: None,
            live: None,
        }
    }
}
