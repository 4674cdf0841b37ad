//! Asks the register that the nodes share, and reports when it stops or resumes answering.
//!
//! Limits: one pending request of each kind, with a time limit. Times are milliseconds of the
//! loop's clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairnlog_engine::Promise;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LeaderId;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

use super::event::Event;
use super::node_status::RegisterState;
use super::setup::Setup;
use crate::coordination::{ConfigStore, StoreError, acquire, activate, check_register};
use crate::events;
use crate::events::EventKind;
use crate::events::queue::EventSink;
use crate::protocol::failover::{ActivationResult, EpochGrant, EpochRequest};
use crate::protocol::members::Members;
use crate::protocol::node::Node;
use crate::protocol::node_id::NodeId;
use crate::protocol::timeouts::{REGISTER_MS_MIN, REGISTER_ROUND_TRIPS};
use crate::protocol::view::RoleKind;

/// Milliseconds between two checks of the register, and the same after a request to it has failed.
const CHECK_MS: u64 = 10_000;
const CHECK_AGAIN_MS: u64 = 2000;

/// After this many failures in a row, an event reports that the register does not answer. A
/// register that the nodes keep themselves may fail briefly while it elects its own leader.
const FAILURES_REPORTED: u32 = 3;

/// Asks the register that grants epochs. Never blocks: results arrive as events.
pub(crate) trait RegisterClient: Send {
    /// Takes the current state of the node. Returns whether the register is kept on this node, so
    /// that another one should lead.
    fn note_node(&mut self, node: &Node, now_ms: u64) -> bool;

    /// Requests an epoch. Result: [`Event::Taken`](super::handle::Event::Taken).
    fn acquire_epoch(&self, number: u64, claim: EpochRequest, promised: Promise, limit: Duration);

    /// Marks an epoch as active. Result: [`Event::Activated`](super::handle::Event::Activated).
    fn activate(&self, epoch: Epoch, limit: Duration);

    /// What the register said last, and how long it took to mark an epoch as active the last time,
    /// in milliseconds. `None` if it has not done so yet, or does not answer.
    fn state(&self) -> (RegisterState, Option<u64>);
}

/// Uses a [`ConfigStore`]. Each request is a task of the runtime.
pub(super) struct StoreClient {
    store: Arc<dyn ConfigStore>,
    lineage_id: u128,
    leader: LeaderId,
    events: UnboundedSender<Event>,
    health: Arc<RegisterHealth>,
    /// Time of the next check of the register.
    check_ms: u64,
    /// Time limit of a check. It does not back off, so that operators learn of an outage early.
    check_limit: Duration,
    /// Whether the node leads, as the store was told last.
    leads: bool,
    members: Members,
}
/// Counts failures of the register, and reports when it stops or resumes answering.
struct RegisterHealth {
    event_sink: Arc<EventSink>,
    /// Failures in a row.
    failures: AtomicU32,
    /// How long the register took to mark an epoch as active, in milliseconds. [`u64::MAX`] if
    /// unknown.
    change_ms: AtomicU64,
    is_checking: AtomicBool,
    /// What it said last.
    state: Mutex<RegisterState>,
}

impl RegisterHealth {
    /// Waits for the register's answer, up to the time limit. Counts failures, and reports when the
    /// register stops or resumes answering.
    async fn wait<T>(
        &self,
        limit: Duration,
        asked: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let late = |_| Err(StoreError(format!("no answer within {limit:?}")));
        let answered = tokio::time::timeout(limit, asked).await.unwrap_or_else(late);
        match &answered {
            Ok(_) => {
                self.state.lock().failure = None;
                if self.failures.swap(0, Ordering::Relaxed) >= FAILURES_REPORTED {
                    self.event_sink.emit(events::Event::new(EventKind::RegisterAnswers));
                }
            }
            Err(StoreError(reason)) => {
                self.state.lock().failure = Some(reason.clone());
                if self.failures.fetch_add(1, Ordering::Relaxed) + 1 == FAILURES_REPORTED {
                    let event = events::Event::new(EventKind::RegisterSilent);
                    self.event_sink.emit(event.text("reason", reason));
                }
            }
        }
        answered
    }
}

impl StoreClient {
    /// `None` without a store.
    pub(super) fn of(
        setup: &Setup,
        events: &UnboundedSender<Event>,
    ) -> Option<Box<dyn RegisterClient>> {
        let limit_ms =
            setup.round_trip_ms.saturating_mul(REGISTER_ROUND_TRIPS).max(REGISTER_MS_MIN);
        let client = StoreClient {
            store: Arc::clone(setup.store.as_ref()?),
            lineage_id: setup.storage.identity().lineage_id,
            leader: setup.settings.leader,
            events: events.clone(),
            health: Arc::new(RegisterHealth {
                event_sink: Arc::clone(&setup.teller),
                failures: AtomicU32::new(0),
                change_ms: AtomicU64::new(u64::MAX),
                is_checking: AtomicBool::new(false),
                state: Mutex::default(),
            }),
            check_ms: 0,
            check_limit: Duration::from_millis(limit_ms),
            leads: false,
            members: Members::default(),
        };
        Some(Box::new(client))
    }

    /// Checks the register periodically, so that a lost, full or wrong one is reported before the
    /// next election needs it.
    fn check_register(&mut self, node: &Node, now_ms: u64) {
        // A learner cannot reach a register that the members keep, and does not need it.
        let is_due = now_ms >= self.check_ms && node.role() != RoleKind::Learner;
        if !is_due || self.health.is_checking.swap(true, Ordering::Relaxed) {
            return;
        }
        let fails = self.health.failures.load(Ordering::Relaxed) > 0;
        self.check_ms = now_ms + if fails { CHECK_AGAIN_MS } else { CHECK_MS };
        let store = Arc::clone(&self.store);
        let lineage_id = self.lineage_id;
        let health = Arc::clone(&self.health);
        let promised = node.promised();
        let led = node.led_epoch();
        let events = self.events.clone();
        let known = node.settings.members.since;
        let leader = self.leader;
        let limit = self.check_limit;
        tokio::spawn(async move {
            let checked = health.wait(limit, check_register(&*store, lineage_id, promised)).await;
            health.is_checking.store(false, Ordering::Relaxed);
            if let Ok(members) = &checked {
                let own = NodeId::new(leader.node);
                let is_left_out = members.since > known
                    && own.is_some_and(|own| !members.counts(own, leader.incarnation));
                let newest = members.directories.keys().copied().filter(|_| is_left_out);
                health.state.lock().newest = newest.collect();
            }
            // The register may be lost or restored from a backup. So the leader marks its epoch as
            // active again. It requests a new epoch if the register no longer knows this one.
            if let (Err(_), Some(epoch)) = (checked, led) {
                let _ = events.send(Event::Activated(epoch, ActivationResult::Unknown));
            }
        });
    }
}

impl RegisterClient for StoreClient {
    fn note_node(&mut self, node: &Node, now_ms: u64) -> bool {
        if self.leads != node.leads() {
            self.leads = node.leads();
            self.store.note_leading(self.leads);
        }
        if self.members != node.settings.members {
            self.members.clone_from(&node.settings.members);
            self.store.note_members(&self.members);
        }
        self.check_register(node, now_ms);
        self.store.is_kept_here()
    }

    fn acquire_epoch(&self, number: u64, claim: EpochRequest, promised: Promise, limit: Duration) {
        let store = Arc::clone(&self.store);
        let lineage_id = self.lineage_id;
        let leader = self.leader;
        let events = self.events.clone();
        let health = Arc::clone(&self.health);
        tokio::spawn(async move {
            let taken =
                health.wait(limit, acquire(&*store, lineage_id, &claim, leader, promised)).await;
            // The send fails only if the loop has ended.
            let _ = events.send(Event::Taken(number, taken.unwrap_or(EpochGrant::Nothing)));
        });
    }

    fn activate(&self, epoch: Epoch, limit: Duration) {
        let store = Arc::clone(&self.store);
        let lineage_id = self.lineage_id;
        let leader = self.leader;
        let events = self.events.clone();
        let health = Arc::clone(&self.health);
        tokio::spawn(async move {
            let asked = Instant::now();
            let active = health.wait(limit, activate(&*store, lineage_id, epoch, leader)).await;
            let active = active.unwrap_or(ActivationResult::Unknown);
            if active == ActivationResult::Noted {
                let ms = u64::try_from(asked.elapsed().as_millis()).unwrap_or(u64::MAX);
                health.change_ms.store(ms, Ordering::Relaxed);
            }
            let _ = events.send(Event::Activated(epoch, active));
        });
    }

    fn state(&self) -> (RegisterState, Option<u64>) {
        let health = &self.health;
        let is_answering = health.failures.load(Ordering::Relaxed) < FAILURES_REPORTED;
        let change_ms = Some(health.change_ms.load(Ordering::Relaxed));
        let change_ms = change_ms.filter(|ms| is_answering && *ms < u64::MAX);
        (health.state.lock().clone(), change_ms)
    }
}
