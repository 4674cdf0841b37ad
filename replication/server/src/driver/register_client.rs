//! Sends requests to the register that the nodes share, and reports when the register stops or
//! resumes responding.
//!
//! Limits: one pending request of each kind, with a time limit. Times are milliseconds of the
//! loop's clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, Promise};
use cairnlog_protocol::grant::{ActivationResult, EpochGrant, EpochRequest};
use cairnlog_protocol::members::Members;
use cairnlog_protocol::node::Node;
use cairnlog_protocol::timeouts::register_ms_for;
use cairnlog_protocol::view::RoleKind;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

use super::event::Event;
use super::node_status::RegisterState;
use super::setup::Setup;
use crate::coordination::{ConfigStore, StoreError, acquire, activate, check_register};
use crate::events;
use crate::events::EventKind;
use crate::events::queue::EventSink;

/// The time between two checks of the register.
const CHECK_INTERVAL_MS: u64 = 10_000;
/// The time between two checks after a request to the register has failed.
const CHECK_RETRY_MS: u64 = 2000;

/// After this many failures in a row, an event reports that the register does not respond. A
/// register that the nodes host themselves may fail briefly while it elects its own leader.
const FAILURES_BEFORE_REPORT: u32 = 3;

/// A client of the register that grants epochs. Never blocks: results arrive as events.
pub(crate) trait RegisterClient: Send {
    /// Reports changes of the node's role and members to the register's store, and starts a
    /// periodic check if one is due. Returns whether this node hosts the register, in which case
    /// another node should lead the log.
    fn observe_node(&mut self, node: &Node, now_ms: u64) -> bool;

    /// Requests an epoch. Result: [`Event::EpochResponse`].
    fn acquire_epoch(&self, number: u64, request: EpochRequest, promised: Promise, limit: Duration);

    /// Marks an epoch as active. Result: [`Event::Activated`].
    fn activate(&self, epoch: Epoch, limit: Duration);

    /// The state of the register according to the last requests, and the milliseconds that the last
    /// activation of an epoch took. That time is `None` before the first activation, and while the
    /// register does not respond.
    fn state(&self) -> (RegisterState, Option<u64>);
}

/// The client for a register in a [`ConfigStore`]. Each request is a task of the runtime.
pub(super) struct StoreClient {
    store: Arc<dyn ConfigStore>,
    lineage_id: u128,
    leader: LeaderId,
    events: UnboundedSender<Event>,
    health: Arc<RegisterHealth>,
    /// Time of the next check of the register.
    next_check_ms: u64,
    /// Time limit of a check. It does not back off, so that operators learn of an outage early.
    check_timeout: Duration,
    /// Whether the node leads, as it was last reported to the store.
    leads: bool,
    /// The members, as they were last reported to the store.
    members: Members,
}

/// The value of [`RegisterHealth::activation_ms`] before the first activation.
const UNKNOWN_MS: u64 = u64::MAX;

/// Counts failures of the register, and reports when it stops or resumes responding.
struct RegisterHealth {
    event_sink: Arc<EventSink>,
    /// Failures in a row.
    failures: AtomicU32,
    /// How long the register took to mark an epoch as active, in milliseconds. [`UNKNOWN_MS`]
    /// before the first activation.
    activation_ms: AtomicU64,
    /// Whether a periodic check is in flight.
    is_checking: AtomicBool,
    state: Mutex<RegisterState>,
}

impl RegisterHealth {
    /// Waits for the register's response, up to the time limit. Counts failures, and reports when
    /// the register stops or resumes responding.
    async fn await_response<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let response = match tokio::time::timeout(limit, request).await {
            Ok(response) => response,
            Err(_) => Err(StoreError(format!("no response within {limit:?}"))),
        };
        match &response {
            Ok(_) => {
                self.state.lock().failure = None;
                if self.failures.swap(0, Ordering::Relaxed) >= FAILURES_BEFORE_REPORT {
                    self.event_sink.emit(events::Event::new(EventKind::RegisterAnswers));
                }
            }
            Err(StoreError(reason)) => {
                self.state.lock().failure = Some(reason.clone());
                // `fetch_add` returns the previous count.
                if self.failures.fetch_add(1, Ordering::Relaxed) + 1 == FAILURES_BEFORE_REPORT {
                    let event = events::Event::new(EventKind::RegisterSilent);
                    self.event_sink.emit(event.text("reason", reason));
                }
            }
        }
        response
    }
}

impl StoreClient {
    /// The client of a node. `None` if an operator chooses the leader, so that there is no
    /// register.
    pub(super) fn of(
        setup: &Setup,
        events: &UnboundedSender<Event>,
    ) -> Option<Box<dyn RegisterClient>> {
        let timeout_ms = register_ms_for(setup.round_trip_ms);
        let client = StoreClient {
            store: Arc::clone(setup.store.as_ref()?),
            lineage_id: setup.storage.identity().lineage_id,
            leader: setup.settings.leader,
            events: events.clone(),
            health: Arc::new(RegisterHealth {
                event_sink: Arc::clone(&setup.event_sink),
                failures: AtomicU32::new(0),
                activation_ms: AtomicU64::new(UNKNOWN_MS),
                is_checking: AtomicBool::new(false),
                state: Mutex::default(),
            }),
            next_check_ms: 0,
            check_timeout: Duration::from_millis(timeout_ms),
            leads: false,
            members: Members::default(),
        };
        Some(Box::new(client))
    }

    /// Checks the register periodically, so that a problem with it is reported before the next
    /// election depends on it.
    fn check_register(&mut self, node: &Node, now_ms: u64) {
        // A learner cannot reach a register that the members host, and does not need it.
        let is_due = now_ms >= self.next_check_ms && node.role() != RoleKind::Learner;
        if !is_due || self.health.is_checking.swap(true, Ordering::Relaxed) {
            return;
        }
        let is_failing = self.health.failures.load(Ordering::Relaxed) > 0;
        self.next_check_ms = now_ms + if is_failing { CHECK_RETRY_MS } else { CHECK_INTERVAL_MS };

        let store = Arc::clone(&self.store);
        let lineage_id = self.lineage_id;
        let health = Arc::clone(&self.health);
        let promised = node.promised();
        let led = node.led_epoch();
        let events = self.events.clone();
        let known_since = node.settings.members.since;
        let leader = self.leader;
        let own = node.own();
        let limit = self.check_timeout;
        tokio::spawn(async move {
            let checked =
                health.await_response(limit, check_register(&*store, lineage_id, promised)).await;
            health.is_checking.store(false, Ordering::Relaxed);
            if let Ok(members) = &checked {
                // Detect a newer membership in which this node is not a voter. The status uses it
                // to explain why this node has no leader.
                let is_excluded =
                    members.since > known_since && !members.counts(own, leader.incarnation);
                health.state.lock().newest = if is_excluded {
                    members.directories.keys().copied().collect()
                } else {
                    Vec::new()
                };
            }
            // The register may have been lost, or restored from a backup. Reporting an unknown
            // result makes the leader activate its epoch again, and request a new epoch if the
            // register no longer knows this one. The send fails only if the loop has ended.
            if checked.is_err()
                && let Some(epoch) = led
            {
                let _ = events.send(Event::Activated { epoch, result: ActivationResult::Unknown });
            }
        });
    }
}

impl RegisterClient for StoreClient {
    fn observe_node(&mut self, node: &Node, now_ms: u64) -> bool {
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

    fn acquire_epoch(
        &self,
        number: u64,
        request: EpochRequest,
        promised: Promise,
        limit: Duration,
    ) {
        let store = Arc::clone(&self.store);
        let lineage_id = self.lineage_id;
        let leader = self.leader;
        let events = self.events.clone();
        let health = Arc::clone(&self.health);
        tokio::spawn(async move {
            let acquisition = acquire(&*store, lineage_id, &request, leader, promised);
            let grant =
                health.await_response(limit, acquisition).await.unwrap_or(EpochGrant::NoResponse);
            // The send fails only if the loop has ended.
            let _ = events.send(Event::EpochResponse { number, grant });
        });
    }

    fn activate(&self, epoch: Epoch, limit: Duration) {
        let store = Arc::clone(&self.store);
        let lineage_id = self.lineage_id;
        let leader = self.leader;
        let events = self.events.clone();
        let health = Arc::clone(&self.health);
        tokio::spawn(async move {
            let started = Instant::now();
            let activation = activate(&*store, lineage_id, epoch, leader);
            let result =
                health.await_response(limit, activation).await.unwrap_or(ActivationResult::Unknown);
            if result == ActivationResult::Active {
                let ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
                health.activation_ms.store(ms, Ordering::Relaxed);
            }
            // The send fails only if the loop has ended.
            let _ = events.send(Event::Activated { epoch, result });
        });
    }

    fn state(&self) -> (RegisterState, Option<u64>) {
        let health = &self.health;
        let is_responding = health.failures.load(Ordering::Relaxed) < FAILURES_BEFORE_REPORT;
        let activation_ms = health.activation_ms.load(Ordering::Relaxed);
        let is_known = is_responding && activation_ms != UNKNOWN_MS;
        (health.state.lock().clone(), is_known.then_some(activation_ms))
    }
}
