//! Decides when a replica campaigns without an operator, and for which epoch.
//!
//! A replica that misses the leader asks the others whether they miss it too (PreVote). If enough
//! agree, it requests the next epoch from the register, and campaigns for it. A leader steps down
//! when no quorum answers its heartbeats. It requests a new epoch to change the members.
//!
//! `election` collects the votes, `coordination` stores the register, `handover` replaces a leader
//! whose disk is full or slow, and `timeouts` says how long each step may take.
//!
//! Invariants
//!
//! - L1. A follower campaigns on its own only if a vote quorum, itself included, misses the leader
//!   or will miss it within one heartbeat. So a replica that lost only its own connection does not
//!   disturb the others. Enough members for a commit quorum must be connected: neither half of four
//!   replicas campaigns. Tests: `an_isolated_node_does_not_campaign`,
//!   `half_of_four_do_not_campaign`.
//! - L2. It campaigns only for an epoch that the register granted to it. Test:
//!   `only_a_granted_epoch_is_used`.
//! - L3. A replica that pauses after a failed attempt still agrees to the attempts of others. Test:
//!   `a_pausing_node_agrees_to_others`.
//! - L4. A node that was promised an epoch gets time to become leader. If it fails, the next one
//!   gets more time. Test: `a_candidate_gets_time_to_lead`.
//! - L5. The members change only while the leader's epoch is active in the register. Exception: one
//!   of two replicas continues alone (`alone`). Test: `a_replaced_directory_becomes_a_member`.
//!
//! Times are milliseconds of the node's clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairnlog_engine::Promise;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LogPosition;

use super::handover::Handover;
use super::manual_election::ManualElection;
use super::members::{Members, Sets};
use super::message::Message;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::timeouts::Timeouts;
use super::view::RoleKind;

/// How many heartbeats a replica waits if another one has more records. That one may miss the
/// leader one heartbeat later, and then needs time to ask the others.
const BEHIND_HEARTBEATS: u64 = 3;
/// A replica that lacks at most this much catches up quickly enough to campaign.
const CLOSE_BYTES: u64 = 1 << 20;
/// Pause before the next attempt to mark an epoch as active.
const ACTIVATE_AGAIN_MS: u64 = 1000;
/// Pause before the next change of members, and after an epoch became active.
const CHANGE_AGAIN_MS: u64 = 1000;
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
    /// Requests an epoch from the register. Result: [`Failover::handle_taken`].
    Take {
        /// Number of the request, repeated in its result.
        number: u64,
        /// The request.
        claim: EpochRequest,
    },
    /// Calls [`Node::campaign_for`].
    Stand(Epoch, Sets),
    /// Calls [`Node::step_down`].
    StepDown,
    /// Marks this epoch as active in the register. Result: [`Failover::handle_activated`].
    Activate(Epoch),
}

/// A request for an epoch from the register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EpochRequest {
    /// The greatest epoch that the node knows. The granted epoch is greater.
    pub above: Epoch,
    /// Whether to request an epoch even if the register has granted a later one to another node.
    pub insists: bool,
    /// The newest set that the node knows.
    pub members: Members,
    /// The directories of the new set, if the members change.
    pub wanted: Option<BTreeMap<NodeId, u128>>,
}

/// The register's answer to an [`EpochRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EpochGrant {
    /// The epoch is granted. These sets must vote.
    Yours(Epoch, Sets),
    /// The register has granted this epoch to another node.
    Anothers(Epoch),
    /// No answer in time, or an error. The epoch may have been granted nevertheless.
    Nothing,
}

/// The register's answer to a request to mark an epoch as active.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActivationResult {
    /// The epoch is active.
    Noted,
    /// The register has granted a later epoch. Its owner may be this node, if an answer was lost.
    Passed,
    /// No answer in time, or an error.
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Step {
    /// A leader is known, or it is too early to miss one.
    #[default]
    Idle,
    /// Collects PreVote responses.
    PreVoting { number: u64, until_ms: u64, consents: BTreeSet<NodeId>, is_behind: bool },
    /// Enough replicas agree, but one of them has more records and may go first.
    Waiting { until_ms: u64 },
    /// Waits for an epoch from the register.
    AcquiringEpoch { number: u64, until_ms: u64, is_forced: bool },
    /// The node campaigns for this epoch, or is about to.
    Campaigning(Epoch),
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Failover {
    /// Set if an operator chooses the leader. Then no register is asked: the promises alone make an
    /// epoch exclusive.
    pub(crate) manual: Option<ManualElection>,
    interval_ms: u64,
    timeouts: Timeouts,
    step: Step,
    /// Whether another node should lead if possible, and this one waits one heartbeat longer. The
    /// node that keeps the register should not also lead the log, because both would fail together.
    pub(crate) yields: bool,
    /// The leader is not missed before this time.
    quiet_ms: u64,
    /// The next attempt does not start before this time. Until then, the node still agrees to the
    /// attempts of others.
    again_ms: u64,
    /// The promise at the last check, and the number of promises since the last leader.
    promised: Promise,
    promises: u32,
    /// The greatest epoch that the register has granted to another node, as far as this node knows.
    max_granted: Epoch,
    last_number: u64,
    /// Number of failed attempts in a row.
    failures: u32,
    /// The epoch that the register was asked to mark as active, and when to ask again.
    activated: Epoch,
    activate_ms: u64,
    /// The epoch of this leader, if the register has granted a later one.
    passed: Epoch,
    /// The epoch that is active in the register, and when the members may change next.
    active: Epoch,
    change_ms: u64,
    pub(crate) handover: Handover,
    tasks: VecDeque<ElectionTask>,
}

impl Failover {
    /// Starts without an attempt. If the node has promised an epoch before, the first call of
    /// `check_node` gives the promised leader time to lead.
    pub(crate) fn new(heartbeat_interval_ms: u64, lease_ms: u64, now_ms: u64) -> Failover {
        Failover {
            interval_ms: heartbeat_interval_ms,
            timeouts: Timeouts::new(heartbeat_interval_ms, lease_ms),
            quiet_ms: now_ms,
            again_ms: now_ms,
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

    /// When this leader steps down because no quorum answers.
    fn quorum_until_ms(&self, node: &Node) -> u64 {
        // A heartbeat can wait for a stalled follower, and its response for the stalled leader.
        let delays_ms = self.timeouts.round_trip_ms().saturating_add(self.timeouts.backoff_ms());
        node.quorum_until_ms().saturating_add(delays_ms)
    }

    /// The next task for the driver.
    pub(crate) fn poll_task(&mut self) -> Option<ElectionTask> {
        self.tasks.pop_front()
    }

    /// When [`Failover::check_node`] is due, if the node does not change before.
    pub(crate) fn poll_timeout(&self, node: &Node) -> u64 {
        match &self.step {
            _ if self.manual.is_some() => u64::MAX,
            Step::Idle if node.leads() => {
                let is_due = self.inactive_epoch(node).is_some();
                let activate_ms = if is_due { self.activate_ms } else { u64::MAX };
                let changes = self.wanted_directories(node).is_some();
                let change_ms = if changes { self.change_ms } else { u64::MAX };
                let alone_ms = self.alone_from_ms(node);
                self.quorum_until_ms(node).min(activate_ms).min(change_ms).min(alone_ms)
            }
            Step::Idle if node.role() == RoleKind::Follower => self.asks_from_ms(node),
            Step::Idle | Step::Campaigning(_) => u64::MAX,
            Step::PreVoting { until_ms, .. } | Step::Waiting { until_ms } => *until_ms,
            Step::AcquiringEpoch { until_ms, .. } => (*until_ms).min(self.quorum_until_ms(node)),
        }
    }

    /// When this node starts to miss the leader.
    fn missed_from_ms(&self, node: &Node) -> u64 {
        let backoff_ms = self.timeouts.backoff_ms();
        node.heard.map_or(0, |heard| heard.lease_ms + backoff_ms).max(self.quiet_ms)
    }

    /// When this node starts to ask the others. It may agree to the attempts of others before.
    fn asks_from_ms(&self, node: &Node) -> u64 {
        let yields_ms = if self.yields { self.interval_ms } else { 0 };
        (self.missed_from_ms(node) + yields_ms).max(self.again_ms)
    }

    fn misses(&self, now_ms: u64, node: &Node) -> bool {
        node.role() == RoleKind::Follower && now_ms >= self.missed_from_ms(node)
    }

    /// Whether the node waits for an epoch, or campaigns for one.
    pub(crate) fn is_taking(&self) -> bool {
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
        if self.promised != node.promised() {
            let is_first = self.promised == Promise::default();
            self.promised = node.promised();
            self.quiet_ms = self.quiet_ms.max(now_ms + self.timeouts.lead_time_ms(self.promises));
            self.promises = if is_first { 0 } else { (self.promises + 1).min(PROMISES_MAX) };
        }
        if node.leader().is_some() {
            self.failures = 0;
        }
        if node.leads() {
            self.promises = 0;
        }
        let is_heard = |leader| {
            node.heard.is_some_and(|heard| heard.leader == Some(leader) && heard.lease_ms > now_ms)
        };
        if node.promising.is_none()
            && let Some((epoch, leader)) = node.led()
            && epoch >= self.max_granted
            && is_heard(leader)
        {
            // The node that got the promise leads. From now on, followers miss it as soon as its
            // lease ends.
            self.quiet_ms = self.quiet_ms.min(now_ms);
            self.promises = 0;
        }
        match &self.step {
            Step::Idle | Step::AcquiringEpoch { .. } if now_ms >= self.quorum_until_ms(node) => {
                self.again_ms = now_ms + self.timeouts.lead_time_ms(0);
                self.step = Step::Idle;
                self.tasks.push_back(ElectionTask::StepDown);
            }
            Step::Idle if node.leads() => self.check_leader(now_ms, node),
            Step::Idle if self.misses(now_ms, node) && now_ms >= self.asks_from_ms(node) => {
                self.request_prevotes(now_ms, node);
            }
            Step::PreVoting { .. } | Step::Waiting { .. } if !self.misses(now_ms, node) => {
                self.step = Step::Idle;
            }
            Step::PreVoting { until_ms, .. } if now_ms >= *until_ms => {
                self.back_off(now_ms, random());
            }
            Step::Waiting { until_ms } if now_ms >= *until_ms => {
                self.acquire_epoch(now_ms, node, false, None)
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
            Role::Follower { leader: Some(_) } if !self.misses(now_ms, node) => {
                self.timeouts.reset_register_timeout();
            }
            Role::Follower { .. } | Role::Candidate(_) => {}
        }
    }

    fn check_leader(&mut self, now_ms: u64, node: &Node) {
        if let Some(successor) = self.handover.successor(now_ms, node) {
            self.tasks.push_back(ElectionTask::Send(successor, Message::HandOver));
        }
        if let Some(epoch) = self.inactive_epoch(node)
            && now_ms >= self.activate_ms
        {
            self.activated = epoch;
            self.tasks.push_back(ElectionTask::Activate(epoch));
        }
        if now_ms >= self.alone_from_ms(node) {
            self.acquire_epoch(now_ms, node, true, Some(node.own_directory()));
        } else if now_ms >= self.change_ms
            && let Some(wanted) = self.wanted_directories(node)
        {
            self.change_ms = now_ms + CHANGE_AGAIN_MS;
            self.acquire_epoch(now_ms, node, true, Some(wanted));
        }
    }

    /// When this leader requests an epoch in which it counts alone. Its present epoch need not be
    /// active, because that takes both replicas.
    fn alone_from_ms(&self, node: &Node) -> u64 {
        node.alone_from_ms().max(self.again_ms).max(self.quiet_ms)
    }

    /// The next set, if L5 allows a change.
    fn wanted_directories(&self, node: &Node) -> Option<BTreeMap<NodeId, u128>> {
        node.led_epoch().filter(|epoch| *epoch == self.active)?;
        node.wanted_directories()
    }

    /// The epoch of this leader, if it should be marked as active: it has a committed batch.
    fn inactive_epoch(&self, node: &Node) -> Option<Epoch> {
        let led = node.led_epoch().filter(|_| node.has_committed());
        led.filter(|epoch| *epoch != self.activated)
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn request_prevotes(&mut self, now_ms: u64, node: &Node) {
        if let Some(directories) = node.restored_directories() {
            // No other node can lead, so there is no need to ask.
            self.acquire_epoch(now_ms, node, false, Some(directories));
            return;
        }
        let number = self.next_number();
        let consents = BTreeSet::from([node.own()]);
        let until_ms = now_ms + self.timeouts.prevote_ms();
        self.timeouts.note_prevote_sent(number, now_ms);
        self.step = Step::PreVoting { number, until_ms, consents, is_behind: false };
        for peer in node.peers().into_iter().filter(|peer| peer.counts == Some(true)) {
            self.tasks.push_back(ElectionTask::Send(peer.node, Message::PreVote { number }));
        }
        self.count_prevotes(now_ms, node);
    }

    /// Requests an epoch if enough replicas miss the leader. If one of them has many more records,
    /// this node waits first.
    fn count_prevotes(&mut self, now_ms: u64, node: &Node) {
        let Step::PreVoting { consents, is_behind, .. } = &self.step else { return };
        if !node.is_working_quorum(consents.len()) {
            return;
        }
        if *is_behind {
            self.step = Step::Waiting { until_ms: now_ms + BEHIND_HEARTBEATS * self.interval_ms };
        } else {
            self.acquire_epoch(now_ms, node, false, None);
        }
    }

    fn acquire_epoch(
        &mut self,
        now_ms: u64,
        node: &Node,
        is_forced: bool,
        wanted: Option<BTreeMap<NodeId, u128>>,
    ) {
        if self.manual.is_some() {
            let sets = Sets::of(node.settings.members.clone());
            self.tasks.push_back(ElectionTask::Stand(node.next_epoch(), sets));
            return;
        }
        let number = self.next_number();
        let until_ms = now_ms + self.timeouts.register_ms();
        self.step = Step::AcquiringEpoch { number, until_ms, is_forced };
        let above = node.max_known_epoch.max(node.promised().epoch).max(self.max_granted);
        let members = node.settings.members.clone();
        let claim = EpochRequest { above, insists: is_forced, members, wanted };
        self.tasks.push_back(ElectionTask::Take { number, claim });
    }

    /// Schedules the next attempt after a random pause, which grows with each failure.
    fn back_off(&mut self, now_ms: u64, random: u64) {
        self.failures = (self.failures + 1).min(FAILURES_MAX);
        let pause_ms = self.interval_ms * (1 + random % (1 << self.failures));
        self.again_ms = now_ms + pause_ms;
        self.step = Step::Idle;
        // The register may have granted an epoch without the node learning of it. The next request
        // to mark its epoch as active shows that.
        self.activated = Epoch::NONE;
    }

    /// Requests an epoch and campaigns for it, even if another node leads. An operator or the
    /// present leader asks for this. Does nothing if this node leads, is a candidate, does not
    /// count, or already waits for an epoch.
    pub(crate) fn campaign(&mut self, now_ms: u64, node: &Node) {
        if !self.is_taking() && node.role() == RoleKind::Follower {
            self.acquire_epoch(now_ms, node, true, None);
        }
    }

    /// This node is about to stop. If it leads, it asks other replicas to take over.
    pub(crate) fn prepare_stop(&mut self, now_ms: u64, node: &Node) {
        if self.manual.is_none() {
            let lead_time_ms = self.timeouts.handover_ms();
            self.handover.prepare_stop(now_ms, lead_time_ms, node);
        }
    }

    /// Handles a message of [`Message::is_of_failover`].
    pub(crate) fn handle_message(
        &mut self,
        now_ms: u64,
        from: NodeId,
        message: &Message,
        node: &Node,
    ) {
        match message {
            _ if self.manual.is_some() => {}
            Message::PreVote { number } => {
                // The last heartbeat of a dead leader may have reached only some replicas. This
                // lets them agree.
                let number = *number;
                let misses = self.misses(now_ms + self.interval_ms, node);
                let answer = Message::PreVoteAnswer { number, misses, end: node.durable };
                self.tasks.push_back(ElectionTask::Send(from, answer));
            }
            Message::PreVoteAnswer { number: answered, misses: true, end } => {
                if let Step::PreVoting { number, consents, is_behind, .. } = &mut self.step
                    && number == answered
                    && node.counts(from)
                {
                    consents.insert(from);
                    *is_behind |= is_behind_of(&node.durable, end);
                    self.count_prevotes(now_ms, node);
                }
            }
            Message::HandOver if node.leader() == Some(from) && self.handover.accepts(now_ms) => {
                self.campaign(now_ms, node);
            }
            _ => {}
        }
    }

    /// Result of [`ElectionTask::Take`]. If another node got an epoch, it gets the time to become
    /// leader.
    pub(crate) fn handle_taken(
        &mut self,
        (now_ms, random): (u64, u64),
        number: u64,
        given: EpochGrant,
        node: &Node,
    ) {
        let Step::AcquiringEpoch { number: asked, until_ms, is_forced } = self.step else { return };
        if asked != number {
            return;
        }
        match given {
            EpochGrant::Yours(epoch, sets) if is_forced || self.misses(now_ms, node) => {
                self.step = Step::Campaigning(epoch);
                self.tasks.push_back(ElectionTask::Stand(epoch, sets));
            }
            // A leader was heard in the meantime, so the epoch stays unused.
            EpochGrant::Yours(..) => self.step = Step::Idle,
            EpochGrant::Anothers(epoch) => {
                self.max_granted = self.max_granted.max(epoch);
                self.quiet_ms = self.quiet_ms.max(now_ms + self.timeouts.lead_time_ms(0));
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

    /// Result of [`ElectionTask::Activate`]. If a later epoch was granted, its owner gets the time
    /// to become leader. If that does not happen, this leader requests a new epoch, because the
    /// members can change only in an active one.
    pub(crate) fn handle_activated(
        &mut self,
        now_ms: u64,
        epoch: Epoch,
        active: ActivationResult,
        node: &Node,
    ) {
        if epoch != self.activated {
            return;
        }
        if active == ActivationResult::Noted {
            self.timeouts.reset_register_timeout();
            self.active = epoch;
            self.change_ms = now_ms + CHANGE_AGAIN_MS;
            return;
        }
        self.activated = Epoch::NONE;
        self.activate_ms = now_ms + ACTIVATE_AGAIN_MS;
        if active == ActivationResult::Unknown {
            self.timeouts.note_register_timeout();
        }
        if active == ActivationResult::Passed {
            let is_alone = std::mem::replace(&mut self.passed, epoch) == epoch;
            if is_alone && self.step == Step::Idle && node.led_epoch() == Some(epoch) {
                self.acquire_epoch(now_ms, node, true, None);
            }
        }
    }
}

/// Whether a log lacks so many records of another one that fetching them takes long.
pub(super) fn is_behind_of(own: &LogPosition, other: &LogPosition) -> bool {
    let segment = |end: &LogPosition| (end.epoch, end.segment);
    segment(other) > segment(own)
        || segment(other) == segment(own) && other.offset > own.offset + CLOSE_BYTES
}

#[cfg(test)]
mod tests;
