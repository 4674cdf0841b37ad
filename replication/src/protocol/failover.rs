//! Decides when a replica campaigns without an operator, and for which epoch.
//!
//! A replica that misses the leader checks whether the others miss it too (PreVote). If enough
//! agree, it requests the next epoch from the register, and campaigns for it. A leader steps down
//! when no quorum responds to its heartbeats. It requests a new epoch to change the members.
//!
//! `election` collects the votes, `coordination` stores the register, `handover` replaces a leader
//! whose disk is full or slow, and `timeouts` decides how long each step may take.
//!
//! Invariants
//!
//! - FAILOVER-1. A follower campaigns on its own only if a vote quorum, itself included, misses the
//!   leader or will miss it within one heartbeat. So a replica that lost only its own connection
//!   does not disturb the others. Enough members for a commit quorum must be connected: neither
//!   half of four replicas campaigns. Tests: `an_isolated_node_does_not_campaign`,
//!   `half_of_four_do_not_campaign`.
//! - FAILOVER-2. It campaigns only for an epoch that the register granted to it. Test:
//!   `only_a_granted_epoch_is_used`.
//! - FAILOVER-3. A replica that pauses after a failed attempt still agrees to the attempts of
//!   others. Test: `a_pausing_node_agrees_to_others`.
//! - FAILOVER-4. A node that was promised an epoch gets time to become leader. If it fails, the
//!   next one gets more time. Test: `a_candidate_gets_time_to_lead`.
//! - FAILOVER-5. The members change only while the leader's epoch is active in the register.
//!   Exception: one of two replicas continues alone (`alone`). Test:
//!   `a_replaced_directory_becomes_a_member`.
//!
//! Times are milliseconds of the node's clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::Promise;

use super::divergence::lags_far;
use super::handover::Handover;
use super::manual_election::ManualElection;
use super::members::Sets;
use super::message::Message;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::timeouts::Timeouts;
use super::view::{PeerView, RoleKind};

mod leading;

pub use super::grant::{ActivationResult, EpochGrant, EpochRequest};

/// How many heartbeats a replica waits if another one has more records. That one may miss the
/// leader one heartbeat later, and then needs time for its own PreVote round.
const LAGGING_HEARTBEATS: u64 = 3;
/// Pause before the next attempt to mark an epoch as active.
pub(super) const ACTIVATE_AGAIN_MS: u64 = 1000;
/// Pause before the next change of members, and after an epoch became active.
pub(super) const CHANGE_AGAIN_MS: u64 = 1000;
/// Pauses after failed attempts are random, and last up to 2^`FAILURES_MAX` heartbeats.
const FAILURES_MAX: u32 = 4;
/// After each promise that produced no leader, the next node gets twice the time, up to
/// 2^`PROMISES_MAX` times. Promises and epoch starts may be slow because disks are.
const PROMISES_MAX: u32 = 4;

/// A task for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there are few of them at a time")]
pub(crate) enum ElectionTask {
    /// Sends a message.
    Send(NodeId, Message),
    /// Requests an epoch from the register. Result: [`Failover::handle_epoch_response`].
    AcquireEpoch {
        /// Number of the request, repeated in its result.
        number: u64,
        /// The request.
        request: EpochRequest,
    },
    /// Calls [`Node::campaign_for`].
    Campaign(Epoch, Sets),
    /// Calls [`Node::step_down`].
    StepDown,
    /// Marks this epoch as active in the register. Result: [`Failover::handle_activated`].
    Activate(Epoch),
}

/// Whether a request for an epoch defers to other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Insistence {
    /// The node only replaces a missing leader. It yields to a node that got a later epoch, and to
    /// a leader that it hears meanwhile.
    IfLeaderless,
    /// The node campaigns in any case: it leads already, or an operator or the leader chose it.
    Forced,
}

/// The steps of an attempt to lead, in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Step {
    /// A leader is known, or it is too early to miss one.
    #[default]
    Idle,
    /// Collects the responses to the PreVote request with this number.
    PreVoting {
        number: u64,
        until_ms: u64,
        /// The replicas that miss the leader, this one included.
        consents: BTreeSet<NodeId>,
        /// Whether one of these replicas has many more records than this one.
        is_lagging: bool,
    },
    /// Enough replicas agree, but one of them has more records and may go first.
    Waiting { until_ms: u64 },
    /// Waits for the register's response to the request with this number.
    AcquiringEpoch { number: u64, until_ms: u64, insistence: Insistence },
    /// The node campaigns for this epoch, or is about to.
    Campaigning(Epoch),
}

/// The state machine that decides when a node campaigns or steps down.
#[derive(Debug, Default)]
pub(crate) struct Failover {
    /// Set if an operator chooses the leader. Then there is no register: the promises alone make an
    /// epoch exclusive.
    pub(crate) manual: Option<ManualElection>,
    pub(crate) handover: Handover,
    /// Whether another node should lead if possible, and this one waits one heartbeat longer. The
    /// node that keeps the register should not also lead the log, because both would fail together.
    pub(crate) yields: bool,
    /// The time between two heartbeats.
    interval_ms: u64,
    timeouts: Timeouts,
    step: Step,
    /// The leader is not missed before this time.
    quiet_until_ms: u64,
    /// The next attempt does not start before this time. Until then, the node still agrees to the
    /// attempts of others.
    next_attempt_ms: u64,
    /// The node's promise at the last check.
    promised: Promise,
    /// The number of promises in a row that produced no leader.
    failed_promises: u32,
    /// The greatest epoch that the register has granted to another node, as far as this node knows.
    max_granted: Epoch,
    /// The number of the last request to the peers or the register.
    last_number: u64,
    /// The number of failed attempts in a row.
    failures: u32,
    /// The epoch whose activation was requested from the register, and has not failed.
    activation_requested: Epoch,
    /// When a failed activation is retried.
    next_activation_ms: u64,
    /// The epoch of this leader, if the register has granted a later one.
    superseded_epoch: Epoch,
    /// The epoch that is active in the register.
    active_epoch: Epoch,
    /// When the members may change next.
    next_change_ms: u64,
    tasks: VecDeque<ElectionTask>,
}

impl Failover {
    /// Starts without an attempt. If the node has promised an epoch before, the first call of
    /// `check_node` gives the promised leader time to lead.
    pub(crate) fn new(heartbeat_interval_ms: u64, lease_ms: u64, now_ms: u64) -> Failover {
        Failover {
            interval_ms: heartbeat_interval_ms,
            timeouts: Timeouts::new(heartbeat_interval_ms, lease_ms),
            quiet_until_ms: now_ms,
            next_attempt_ms: now_ms,
            ..Failover::default()
        }
    }

    /// Sets the round trip time of the network, with which the timeouts grow.
    pub(crate) fn set_round_trip_ms(&mut self, round_trip_ms: u64) {
        self.timeouts.set_round_trip_ms(round_trip_ms);
    }

    /// The time limit of the next request to the register.
    pub(crate) fn register_ms_max(&self) -> u64 {
        self.timeouts.register_ms()
    }

    /// By how much the election timeout is extended because messages are late.
    pub(crate) fn backoff_ms(&self) -> u64 {
        self.timeouts.backoff_ms()
    }

    /// Measures whether a message from a peer is late. Call it for each message, before the node
    /// handles the message.
    pub(crate) fn note_message(&mut self, now_ms: u64, message: &Message) {
        self.timeouts.note_message(message, now_ms);
    }

    /// The next task for the driver.
    pub(crate) fn poll_task(&mut self) -> Option<ElectionTask> {
        self.tasks.pop_front()
    }

    /// When [`Failover::check_node`] is due, if the node does not change before.
    pub(crate) fn poll_timeout(&self, node: &Node) -> u64 {
        if self.manual.is_some() {
            return u64::MAX;
        }
        match &self.step {
            Step::Idle if node.leads() => self.leader_due_ms(node),
            Step::Idle if node.role() == RoleKind::Follower => self.prevote_from_ms(node),
            Step::Idle | Step::Campaigning(_) => u64::MAX,
            Step::PreVoting { until_ms, .. } | Step::Waiting { until_ms } => *until_ms,
            Step::AcquiringEpoch { until_ms, .. } => (*until_ms).min(self.quorum_until_ms(node)),
        }
    }

    /// When this node starts to miss the leader.
    fn missed_from_ms(&self, node: &Node) -> u64 {
        let Some(lease) = node.leader_lease else { return self.quiet_until_ms };
        self.quiet_until_ms.max(lease.lease_ms + self.timeouts.backoff_ms())
    }

    /// When this node starts a PreVote round. It may agree to the attempts of others before.
    fn prevote_from_ms(&self, node: &Node) -> u64 {
        let yields_ms = if self.yields { self.interval_ms } else { 0 };
        (self.missed_from_ms(node) + yields_ms).max(self.next_attempt_ms)
    }

    fn misses_leader(&self, now_ms: u64, node: &Node) -> bool {
        node.role() == RoleKind::Follower && now_ms >= self.missed_from_ms(node)
    }

    /// Whether the node waits for an epoch, or campaigns for one.
    pub(crate) fn is_acquiring_epoch(&self) -> bool {
        matches!(self.step, Step::AcquiringEpoch { .. } | Step::Campaigning(_))
    }

    /// Checks what to do after the node has changed, or when [`Failover::poll_timeout`] is due.
    /// `random` returns a random number.
    pub(crate) fn check_node(&mut self, now_ms: u64, random: impl FnOnce() -> u64, node: &Node) {
        if !self.tasks.is_empty() {
            // The pending tasks will change the role of the node.
            return;
        }
        if let Some(manual) = &mut self.manual {
            if manual.should_campaign(node, now_ms) {
                self.campaign(now_ms, node);
            }
            return;
        }

        self.update_timeouts(now_ms, node);
        self.observe_promise(now_ms, node);
        self.observe_leader(now_ms, node);
        self.advance_step(now_ms, random, node);
    }

    /// Gives the receiver of a new promise the time to become leader (FAILOVER-4).
    fn observe_promise(&mut self, now_ms: u64, node: &Node) {
        if self.promised == node.promised() {
            return;
        }
        let is_first = self.promised == Promise::default();
        self.promised = node.promised();
        self.stay_quiet(now_ms, self.failed_promises);
        self.failed_promises =
            if is_first { 0 } else { (self.failed_promises + 1).min(PROMISES_MAX) };
    }

    /// Misses no leader for the time that another node needs to become leader.
    fn stay_quiet(&mut self, now_ms: u64, failed_promises: u32) {
        let until_ms = now_ms + self.timeouts.lead_time_ms(failed_promises);
        self.quiet_until_ms = self.quiet_until_ms.max(until_ms);
    }

    /// Ends the backoff of failed attempts and promises when a node leads.
    fn observe_leader(&mut self, now_ms: u64, node: &Node) {
        if node.leader().is_some() {
            self.failures = 0;
        }
        if node.leads() {
            self.failed_promises = 0;
        }

        if node.settled_promise().is_some()
            && let Some((epoch, leader)) = node.led()
            && epoch >= self.max_granted
            && let Some(lease) = node.leader_lease
            && lease.leader == Some(leader)
            && lease.lease_ms > now_ms
        {
            // The node that got the promise leads. From now on, followers miss it as soon as its
            // lease ends.
            self.quiet_until_ms = self.quiet_until_ms.min(now_ms);
            self.failed_promises = 0;
        }
    }

    /// Starts, continues or ends an attempt, if the node or the time requires that.
    fn advance_step(&mut self, now_ms: u64, random: impl FnOnce() -> u64, node: &Node) {
        match &self.step {
            Step::Idle | Step::AcquiringEpoch { .. } if now_ms >= self.quorum_until_ms(node) => {
                self.next_attempt_ms = now_ms + self.timeouts.lead_time_ms(0);
                self.step = Step::Idle;
                self.tasks.push_back(ElectionTask::StepDown);
            }
            Step::Idle if node.leads() => self.check_leader(now_ms, node),
            Step::Idle
                if self.misses_leader(now_ms, node) && now_ms >= self.prevote_from_ms(node) =>
            {
                self.request_prevotes(now_ms, node);
            }
            Step::PreVoting { .. } | Step::Waiting { .. } if !self.misses_leader(now_ms, node) => {
                self.step = Step::Idle;
            }
            Step::PreVoting { until_ms, .. } if now_ms >= *until_ms => {
                self.back_off(now_ms, random());
            }
            Step::Waiting { until_ms } if now_ms >= *until_ms => {
                self.acquire_epoch(now_ms, node, Insistence::IfLeaderless, None);
            }
            Step::AcquiringEpoch { until_ms, .. } if now_ms >= *until_ms => {
                self.timeouts.note_register_timeout();
                self.back_off(now_ms, random());
            }
            Step::Campaigning(epoch) if node.led_epoch() == Some(*epoch) => self.step = Step::Idle,
            Step::Campaigning(_) if node.role() != RoleKind::Candidate => {
                self.back_off(now_ms, random());
            }
            _ => {}
        }
    }

    fn update_timeouts(&mut self, now_ms: u64, node: &Node) {
        self.timeouts.expire(now_ms);
        match &node.role {
            Role::Leader(leader) => {
                self.timeouts.note_leading(leader.promise.epoch, leader.heard_ms());
            }
            Role::Follower { leader: Some(_) } if !self.misses_leader(now_ms, node) => {
                self.timeouts.reset_register_timeout();
            }
            Role::Follower { .. } | Role::Candidate(_) => {}
        }
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn request_prevotes(&mut self, now_ms: u64, node: &Node) {
        if let Some(directories) = node.restored_directories() {
            // No other node can lead, so a PreVote round is not needed.
            self.acquire_epoch(now_ms, node, Insistence::IfLeaderless, Some(directories));
            return;
        }
        let number = self.next_number();
        let consents = BTreeSet::from([node.own()]);
        let until_ms = now_ms + self.timeouts.prevote_ms();
        self.timeouts.note_prevote_sent(number, now_ms);
        self.step = Step::PreVoting { number, until_ms, consents, is_lagging: false };
        for peer in node.peers().into_iter().filter(PeerView::is_voter) {
            self.tasks.push_back(ElectionTask::Send(peer.node, Message::PreVote { number }));
        }
        self.count_prevotes(now_ms, node);
    }

    /// Requests an epoch if enough replicas miss the leader. If one of them has many more records,
    /// this node waits first.
    fn count_prevotes(&mut self, now_ms: u64, node: &Node) {
        let Step::PreVoting { consents, is_lagging, .. } = &self.step else { return };
        if !node.is_working_quorum(consents.len()) {
            return;
        }
        if *is_lagging {
            self.step = Step::Waiting { until_ms: now_ms + LAGGING_HEARTBEATS * self.interval_ms };
        } else {
            self.acquire_epoch(now_ms, node, Insistence::IfLeaderless, None);
        }
    }

    /// Requests the next epoch from the register. `wanted` is the next set, if the members change.
    /// Without a register, the node campaigns at once.
    fn acquire_epoch(
        &mut self,
        now_ms: u64,
        node: &Node,
        insistence: Insistence,
        wanted: Option<BTreeMap<NodeId, u128>>,
    ) {
        if self.manual.is_some() {
            let sets = Sets::of(node.settings.members.clone());
            self.tasks.push_back(ElectionTask::Campaign(node.next_epoch(), sets));
            return;
        }

        let number = self.next_number();
        let until_ms = now_ms + self.timeouts.register_ms();
        self.step = Step::AcquiringEpoch { number, until_ms, insistence };

        let request = EpochRequest {
            above: node.max_known_epoch.max(node.promised().epoch).max(self.max_granted),
            insists: insistence == Insistence::Forced,
            members: node.settings.members.clone(),
            wanted,
        };
        self.tasks.push_back(ElectionTask::AcquireEpoch { number, request });
    }

    /// Schedules the next attempt after a random pause, which grows with each failure.
    fn back_off(&mut self, now_ms: u64, random: u64) {
        self.failures = (self.failures + 1).min(FAILURES_MAX);
        let pause_ms = self.interval_ms * (1 + random % (1 << self.failures));
        self.next_attempt_ms = now_ms + pause_ms;
        self.step = Step::Idle;
        // The register may have granted an epoch without the node learning of it. The next request
        // to mark its epoch as active shows that.
        self.activation_requested = Epoch::NONE;
    }

    /// Requests an epoch and campaigns for it, even if another node leads. An operator or the
    /// present leader requests this. Does nothing if this node leads, is a candidate, does not
    /// count, or already waits for an epoch.
    pub(crate) fn campaign(&mut self, now_ms: u64, node: &Node) {
        if !self.is_acquiring_epoch() && node.role() == RoleKind::Follower {
            self.acquire_epoch(now_ms, node, Insistence::Forced, None);
        }
    }

    /// This node is about to stop. If it leads, it hands over to another replica.
    pub(crate) fn prepare_stop(&mut self, now_ms: u64, node: &Node) {
        if self.manual.is_none() {
            let lead_time_ms = self.timeouts.handover_ms();
            self.handover.prepare_stop(now_ms, lead_time_ms, node);
        }
    }

    /// Handles a message of [`Message::is_for_failover`].
    pub(crate) fn handle_message(
        &mut self,
        now_ms: u64,
        from: NodeId,
        message: &Message,
        node: &Node,
    ) {
        if self.manual.is_some() {
            return;
        }
        match *message {
            Message::PreVote { number } => {
                // The last heartbeat of a dead leader may have reached only some replicas. They
                // agree nevertheless, because they look one heartbeat ahead.
                let misses = self.misses_leader(now_ms + self.interval_ms, node);
                let response = Message::PreVoteAnswer { number, misses, end: node.durable };
                self.tasks.push_back(ElectionTask::Send(from, response));
            }
            Message::PreVoteAnswer { number: response_number, misses: true, end } => {
                if let Step::PreVoting { number, consents, is_lagging, .. } = &mut self.step
                    && *number == response_number
                    && node.counts(from)
                {
                    consents.insert(from);
                    *is_lagging |= lags_far(&node.durable, &end);
                    self.count_prevotes(now_ms, node);
                }
            }
            Message::HandOver if node.leader() == Some(from) && self.handover.accepts(now_ms) => {
                self.campaign(now_ms, node);
            }
            _ => {}
        }
    }

    /// Result of [`ElectionTask::AcquireEpoch`]. If another node got an epoch, that node gets the
    /// time to become leader. `random` is a random number.
    pub(crate) fn handle_epoch_response(
        &mut self,
        now_ms: u64,
        random: u64,
        response_number: u64,
        grant: EpochGrant,
        node: &Node,
    ) {
        let Step::AcquiringEpoch { number, until_ms, insistence } = self.step else { return };
        if number != response_number {
            return;
        }

        let is_needed = insistence == Insistence::Forced || self.misses_leader(now_ms, node);
        match grant {
            EpochGrant::Yours(epoch, sets) if is_needed => {
                self.step = Step::Campaigning(epoch);
                self.tasks.push_back(ElectionTask::Campaign(epoch, sets));
            }
            // A leader was heard in the meantime, so the epoch stays unused.
            EpochGrant::Yours(..) => self.step = Step::Idle,
            EpochGrant::Anothers(epoch) => {
                self.max_granted = self.max_granted.max(epoch);
                self.stay_quiet(now_ms, 0);
                self.step = Step::Idle;
            }
            EpochGrant::Nothing => {
                if now_ms >= until_ms {
                    self.timeouts.note_register_timeout();
                }
                self.back_off(now_ms, random);
            }
        }
    }
}

#[cfg(test)]
mod tests;
