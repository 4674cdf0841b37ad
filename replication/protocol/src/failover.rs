//! Decides when a replica campaigns without an operator, and for which epoch.
//!
//! A replica whose election timeout has expired checks whether the others have timed out too
//! (PreVote). If enough agree, it requests the next epoch from the register, the store that grants
//! each epoch to one node, and campaigns for it. A leader steps down when no quorum responds to its
//! heartbeats. To change the members, a leader requests a new epoch.
//!
//! `election` collects the votes, `coordination` stores the register, `handover` replaces a leader
//! whose disk is full or slow, `resignation` one whose last records the full disks of the followers
//! cannot store, and `timeouts` decides how long each step may take. `transfer` runs each planned
//! change of leader. To promise an epoch is to vote for its leader. A node is impaired if it cannot
//! serve clients.
//!
//! Invariants
//!
//! - FAILOVER-1. A follower campaigns on its own only if a vote quorum, itself included, has timed
//!   out or will time out within one heartbeat interval. So a replica that lost only its own
//!   connection does not disturb the others. Enough members for a commit quorum must be connected:
//!   neither half of four replicas campaigns. Tests: `an_isolated_node_does_not_campaign`,
//!   `half_of_four_do_not_campaign`.
//! - FAILOVER-2. A node campaigns only for an epoch that the register granted to it. Test:
//!   `only_a_granted_epoch_is_used`.
//! - FAILOVER-3. A replica that pauses after a failed attempt still agrees to the attempts of
//!   others. Test: `a_pausing_node_agrees_to_others`.
//! - FAILOVER-4. A node that was promised an epoch gets time to become leader. If it fails, the
//!   next candidate gets more time. Test: `a_candidate_gets_time_to_lead`.
//! - FAILOVER-5. The members change only while the leader's epoch is active in the register.
//!   Exceptions: one of two replicas continues alone (`alone`), and full disks prevent the first
//!   commit until a replaced directory is a voter. Tests: `a_replaced_directory_becomes_a_member`,
//!   `a_replaced_directory_takes_the_place_of_a_full_one`.
//! - FAILOVER-6. A node that cannot serve clients votes, and supplies its records, but campaigns
//!   only if no other node has done so in time. Test: `an_impaired_node_campaigns_last`.
//! - FAILOVER-7. A node lets a connected voter with a higher priority go first, unless that voter
//!   is the lost leader or lacks many records. Test: `a_preferred_voter_goes_first`.
//!
//! Times are milliseconds of the node's clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::Promise;

use self::transfer::Promotion;
use super::divergence::is_far_behind;
use super::drain::Drain;
use super::handover::Handover;
use super::manual_election::ManualElection;
use super::members::Sets;
use super::message::Message;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::resignation::Resignation;
use super::timeouts::Timeouts;
use super::view::{PeerView, RoleKind};

mod leading;
mod transfer;

pub use super::grant::{ActivationResult, EpochGrant, EpochRequest};

/// For how many heartbeat intervals a replica defers to a peer that has more records. That peer may
/// time out one interval later, and then needs time for its own PreVote round.
const LAGGING_WAIT_HEARTBEATS: u64 = 3;
/// For how many heartbeat intervals a replica defers to a voter with a higher priority. That voter
/// may time out one interval later.
const PREFERRED_WAIT_HEARTBEATS: u64 = 2;
/// An impaired node defers to the others for this many times as long as a node needs to become
/// leader. That exceeds their longest pause between two attempts.
const IMPAIRED_WAIT_LEAD_TIMES: u64 = 4;
/// Pause before the next attempt to mark an epoch as active.
pub(super) const ACTIVATION_RETRY_MS: u64 = 1000;
/// Minimum time before a membership change, measured from the previous change or from the
/// activation of the epoch.
pub(super) const MEMBER_CHANGE_PAUSE_MS: u64 = 1000;
/// The pause after a failed attempt is random. Its upper bound doubles with each failure, up to
/// 2^`PAUSE_DOUBLINGS_MAX` heartbeat intervals.
const PAUSE_DOUBLINGS_MAX: u32 = 4;
/// After each promise that produced no leader, the next candidate gets twice as long to become
/// leader, with at most this many doublings. The time must grow because a slow disk delays both the
/// promises and the start of the epoch.
const LEAD_TIME_DOUBLINGS_MAX: u32 = 4;

/// A task for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there are few of them at a time")]
pub enum ElectionTask {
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
    /// Calls [`Node::stop_leading`].
    StepDown,
    /// Marks this epoch as active in the register. Result: [`Failover::handle_activated`].
    Activate(Epoch),
    /// Reports that an operator's promotion of this node has failed: the leader has not handed over
    /// in time.
    AbandonPromotion,
}

/// Whether a request for an epoch defers to other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CampaignMode {
    /// The node only replaces a missing leader. It yields to a node that got a later epoch, and to
    /// a leader whose heartbeat arrives meanwhile.
    IfLeaderless,
    /// The node campaigns in any case: it is already the leader, or was chosen by an operator or by
    /// the current leader.
    Forced,
}

/// The steps of an attempt to lead, in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Step {
    /// No attempt is in progress.
    #[default]
    Idle,
    /// Collects the responses to the PreVote request with this number.
    PreVoting {
        number: u64,
        until_ms: u64,
        /// The replicas that have timed out, this one included.
        consents: BTreeSet<NodeId>,
        /// Whether one of these replicas has many more records than this one.
        is_lagging: bool,
        /// The voters that should lead rather than this one (FAILOVER-7).
        preferred: BTreeSet<NodeId>,
    },
    /// Enough replicas agree, but this node lets another one go first: that one has more records or
    /// a higher priority, or this node cannot serve clients.
    Waiting { until_ms: u64 },
    /// Waits for the register's response to the request with this number.
    AcquiringEpoch { number: u64, until_ms: u64, mode: CampaignMode },
    /// The node campaigns for this epoch, or is about to.
    Campaigning(Epoch),
}

/// The state machine that decides when a node campaigns or steps down.
#[derive(Debug, Default)]
pub struct Failover {
    /// Set if an operator chooses the leader. Then there is no register: the promises alone make an
    /// epoch exclusive.
    pub manual: Option<ManualElection>,
    /// Decides when the leader passes leadership to another node.
    pub handover: Handover,
    /// Decides when the leader gives up leadership.
    pub resignation: Resignation,
    /// Holds back appends before a planned change of leader.
    pub drain: Drain,
    /// Set while this node, promoted by an operator, waits for its leader to hand over.
    promotion: Option<Promotion>,
    /// This leader makes no offer of the leadership before this time.
    next_offer_ms: u64,
    /// Whether this node waits one heartbeat interval longer before it campaigns, so that another
    /// node probably wins. Set on the node that hosts the register: if that node also led the log,
    /// both would fail together. A node with a higher priority than some other does not wait, and
    /// gives the register away later.
    pub yields: bool,
    /// Whether the full disks of followers leave no quorum that can store the end of the log.
    pub is_ahead_of_capacity: bool,
    /// The time between two heartbeats.
    interval_ms: u64,
    timeouts: Timeouts,
    step: Step,
    /// The election timeout does not expire before this time.
    quiet_until_ms: u64,
    /// The next attempt does not start before this time. Until then, the node still agrees to the
    /// attempts of others.
    next_attempt_ms: u64,
    /// The node's promise at the last check.
    promised: Promise,
    /// The number of promises in a row that produced no leader.
    failed_promises: u32,
    /// The highest epoch that the register has granted to another node, as far as this node knows.
    max_granted_epoch: Epoch,
    /// The sequence number of the last request to the peers or the register.
    last_number: u64,
    /// The number of failed attempts in a row.
    failures: u32,
    /// The epoch whose activation was requested from the register, and has not failed.
    activation_requested: Epoch,
    /// When a failed activation is retried.
    next_activation_ms: u64,
    /// This leader's epoch, once the register is known to have granted a later epoch.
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
    pub fn new(heartbeat_interval_ms: u64, lease_ms: u64, now_ms: u64) -> Failover {
        Failover {
            interval_ms: heartbeat_interval_ms,
            timeouts: Timeouts::new(heartbeat_interval_ms, lease_ms),
            quiet_until_ms: now_ms,
            next_attempt_ms: now_ms,
            ..Failover::default()
        }
    }

    /// Sets the round trip time of the network, with which the timeouts grow.
    pub fn set_round_trip_ms(&mut self, round_trip_ms: u64) {
        self.timeouts.set_round_trip_ms(round_trip_ms);
    }

    /// The time limit of the next request to the register.
    pub fn register_ms_max(&self) -> u64 {
        self.timeouts.register_ms()
    }

    /// By how much the election timeout is extended because messages are late.
    pub fn backoff_ms(&self) -> u64 {
        self.timeouts.backoff_ms()
    }

    /// Measures whether a message from a peer is late. Call it for each message, before the node
    /// handles the message.
    pub fn measure_lateness(&mut self, now_ms: u64, message: &Message) {
        self.timeouts.measure_lateness(message, now_ms);
    }

    /// The next task for the driver.
    pub fn poll_task(&mut self) -> Option<ElectionTask> {
        self.tasks.pop_front()
    }

    /// When [`Failover::check_node`] is next due, unless the node's state changes earlier.
    /// [`u64::MAX`] if no timer is running.
    pub fn poll_timeout(&self, node: &Node) -> u64 {
        if self.manual.is_some() {
            return u64::MAX;
        }
        match &self.step {
            Step::Idle if node.leads() => self.leader_due_ms(node),
            Step::Idle if node.role() == RoleKind::Follower => self.prevote_at_ms(node),
            Step::Idle | Step::Campaigning(_) => u64::MAX,
            Step::PreVoting { until_ms, .. } | Step::Waiting { until_ms } => *until_ms,
            Step::AcquiringEpoch { until_ms, .. } => (*until_ms).min(self.step_down_at_ms(node)),
        }
    }

    /// When the election timeout expires: at the end of the leader's lease plus the backoff and the
    /// pause of an idle log, but not before `quiet_until_ms`.
    fn election_timeout_at_ms(&self, node: &Node) -> u64 {
        let Some(lease) = node.leader_lease else { return self.quiet_until_ms };
        self.quiet_until_ms
            .max(lease.lease_ms + self.timeouts.backoff_ms() + node.heartbeat_pause_ms())
    }

    /// When this node starts a PreVote round. It may agree to the attempts of others earlier than
    /// that.
    fn prevote_at_ms(&self, node: &Node) -> u64 {
        let yields = self.yields && !self.handover.priorities.prefers_to_any(node.own());
        let extra_wait_ms = if yields { self.interval_ms } else { 0 };
        let earliest_ms = self.next_attempt_ms.max(self.resignation.abstains_until_ms());
        (self.election_timeout_at_ms(node) + extra_wait_ms).max(earliest_ms)
    }

    fn has_timed_out(&self, now_ms: u64, node: &Node) -> bool {
        node.role() == RoleKind::Follower && now_ms >= self.election_timeout_at_ms(node)
    }

    /// Whether the node waits for an epoch, or campaigns for one.
    pub fn is_acquiring_epoch(&self) -> bool {
        matches!(self.step, Step::AcquiringEpoch { .. } | Step::Campaigning(_))
    }

    /// Advances the state machine, and queues the resulting tasks. Call it after the node has
    /// changed, and when [`Failover::poll_timeout`] is due. `random` returns a random number.
    pub fn check_node(&mut self, now_ms: u64, random: impl FnOnce() -> u64, node: &Node) {
        self.drain.expire(now_ms, node);
        if !self.tasks.is_empty() {
            // The pending tasks will change the role of the node.
            return;
        }
        if let Some(manual) = &mut self.manual {
            if manual.poll_campaign(node, now_ms) {
                self.campaign(now_ms, node);
            } else {
                self.advance_promotion(now_ms, node);
            }
            return;
        }

        self.update_timeouts(now_ms, node);
        self.observe_promise(now_ms, node);
        self.observe_leader(now_ms, node);
        self.advance_promotion(now_ms, node);
        if self.resignation.check(now_ms, self.is_ahead_of_capacity, node) {
            self.step = Step::Idle;
            self.tasks.push_back(ElectionTask::StepDown);
            return;
        }
        self.advance_step(now_ms, random, node);
    }

    /// If this node has made a new promise, gives the promised node time to become leader
    /// (FAILOVER-4).
    fn observe_promise(&mut self, now_ms: u64, node: &Node) {
        if self.promised == node.promised() {
            return;
        }
        let is_first = self.promised == Promise::default();
        self.promised = node.promised();
        self.postpone_timeout(now_ms, self.failed_promises);
        // The new promise is treated as failed until `observe_leader` sees a leader. The first
        // promise that this process observes may date from before its start, and is not counted.
        self.failed_promises =
            if is_first { 0 } else { (self.failed_promises + 1).min(LEAD_TIME_DOUBLINGS_MAX) };
    }

    /// Postpones the election timeout for as long as another node needs to become leader.
    fn postpone_timeout(&mut self, now_ms: u64, failed_promises: u32) {
        let until_ms = now_ms + self.timeouts.lead_time_ms(failed_promises);
        self.quiet_until_ms = self.quiet_until_ms.max(until_ms);
    }

    /// Resets the backoff after failed attempts and failed promises, once some node leads.
    fn observe_leader(&mut self, now_ms: u64, node: &Node) {
        if node.leader().is_some() {
            self.failures = 0;
        }
        if node.leads() {
            self.failed_promises = 0;
        }

        if node.settled_promise().is_some()
            && let Some((epoch, leader)) = node.epoch_and_leader()
            && epoch >= self.max_granted_epoch
            && let Some(lease) = node.leader_lease
            && lease.leader == Some(leader)
            && lease.lease_ms > now_ms
        {
            // The candidate that this node voted for has become the leader. From now on, this node
            // times out as soon as that leader's lease ends.
            self.quiet_until_ms = self.quiet_until_ms.min(now_ms);
            self.failed_promises = 0;
        }
    }

    /// Starts, continues or ends an attempt, depending on the node's state and on expired timers.
    fn advance_step(&mut self, now_ms: u64, random: impl FnOnce() -> u64, node: &Node) {
        match &self.step {
            // This node leads, and no quorum has responded to its heartbeats for too long.
            Step::Idle | Step::AcquiringEpoch { .. } if now_ms >= self.step_down_at_ms(node) => {
                self.next_attempt_ms = now_ms + self.timeouts.lead_time_ms(0);
                self.step = Step::Idle;
                self.tasks.push_back(ElectionTask::StepDown);
            }
            Step::Idle if node.leads() => self.check_leader(now_ms, node),
            Step::Idle
                if self.has_timed_out(now_ms, node) && now_ms >= self.prevote_at_ms(node) =>
            {
                self.request_prevotes(now_ms, node);
            }
            // The timeout no longer applies, for example because a heartbeat has arrived.
            Step::PreVoting { .. } | Step::Waiting { .. } if !self.has_timed_out(now_ms, node) => {
                self.step = Step::Idle;
            }
            Step::PreVoting { until_ms, .. } if now_ms >= *until_ms => {
                self.back_off(now_ms, random());
            }
            Step::Waiting { until_ms } if now_ms >= *until_ms => {
                self.acquire_epoch(now_ms, node, CampaignMode::IfLeaderless, None);
            }
            Step::AcquiringEpoch { until_ms, .. } if now_ms >= *until_ms => {
                self.timeouts.double_register_timeout();
                self.back_off(now_ms, random());
            }
            // The campaign has ended: the node has won (this arm), or has lost (the next arm).
            Step::Campaigning(epoch) if node.led_epoch() == Some(*epoch) => self.step = Step::Idle,
            Step::Campaigning(_) if node.role() != RoleKind::Candidate => {
                self.back_off(now_ms, random());
            }
            _ => {}
        }
    }

    /// Tells `timeouts` the node's current role, and lets it forget old delays.
    fn update_timeouts(&mut self, now_ms: u64, node: &Node) {
        self.timeouts.expire(now_ms);
        match &node.role {
            Role::Leader(leader) => {
                self.timeouts.record_leadership(leader.promise.epoch, leader.unanswered_since_ms());
            }
            Role::Follower { leader: Some(_) } if !self.has_timed_out(now_ms, node) => {
                self.timeouts.reset_register_timeout();
                self.timeouts.expect_pause(node.heartbeat_pause_ms());
            }
            Role::Follower { .. } | Role::Candidate(_) => {}
        }
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Starts a PreVote round: asks the connected voters whether they have timed out too.
    fn request_prevotes(&mut self, now_ms: u64, node: &Node) {
        if let Some(directories) = node.restored_directories() {
            // Too many members were restored from older copies. No other node can lead, so a
            // PreVote round is not needed.
            self.acquire_epoch(now_ms, node, CampaignMode::IfLeaderless, Some(directories));
            return;
        }
        let number = self.next_number();
        let consents = BTreeSet::from([node.own()]);
        let until_ms = now_ms + self.timeouts.prevote_ms();
        self.timeouts.record_prevote_sent(number, now_ms);
        let mut preferred = BTreeSet::new();
        for peer in node.peers().into_iter().filter(PeerView::is_voter) {
            self.tasks.push_back(ElectionTask::Send(peer.node, Message::PreVote { number }));
            // The connection to a dead leader outlasts the election timeout.
            let is_lost_leader = peer.node.get() == node.promised().leader.node;
            if !is_lost_leader && self.handover.priorities.prefers(peer.node, node.own()) {
                preferred.insert(peer.node);
            }
        }
        self.step = Step::PreVoting { number, until_ms, consents, is_lagging: false, preferred };
        self.count_prevotes(now_ms, node);
    }

    /// Requests an epoch if enough replicas have timed out. If one of them has many more records,
    /// this node is impaired (FAILOVER-6), or another is preferred (FAILOVER-7), it waits first.
    fn count_prevotes(&mut self, now_ms: u64, node: &Node) {
        let Step::PreVoting { consents, is_lagging, preferred, .. } = &self.step else { return };
        if !node.can_elect_and_commit(consents.len()) {
            return;
        }
        if self.handover.is_impaired() && node.connected_voters() > 0 {
            let wait_ms = IMPAIRED_WAIT_LEAD_TIMES * self.timeouts.lead_time_ms(0);
            self.step = Step::Waiting { until_ms: now_ms + wait_ms };
        } else if *is_lagging {
            self.step =
                Step::Waiting { until_ms: now_ms + LAGGING_WAIT_HEARTBEATS * self.interval_ms };
        } else if !preferred.is_empty() {
            self.step =
                Step::Waiting { until_ms: now_ms + PREFERRED_WAIT_HEARTBEATS * self.interval_ms };
        } else {
            self.acquire_epoch(now_ms, node, CampaignMode::IfLeaderless, None);
        }
    }

    /// Requests the next epoch from the register. `wanted` has the next members and their
    /// directories, if they change. Without a register, the node campaigns at once.
    fn acquire_epoch(
        &mut self,
        now_ms: u64,
        node: &Node,
        mode: CampaignMode,
        wanted: Option<BTreeMap<NodeId, u128>>,
    ) {
        if self.manual.is_some() {
            let sets = Sets::of(node.settings.members.clone());
            self.tasks.push_back(ElectionTask::Campaign(node.next_epoch(), sets));
            return;
        }

        let number = self.next_number();
        let until_ms = now_ms + self.timeouts.register_ms();
        self.step = Step::AcquiringEpoch { number, until_ms, mode };

        let request = EpochRequest {
            above: node.max_known_epoch.max(node.promised().epoch).max(self.max_granted_epoch),
            insists: mode == CampaignMode::Forced,
            members: node.settings.members.clone(),
            wanted,
        };
        self.tasks.push_back(ElectionTask::AcquireEpoch { number, request });
    }

    /// Schedules the next attempt after a random pause, which grows with each failure.
    fn back_off(&mut self, now_ms: u64, random: u64) {
        self.failures = (self.failures + 1).min(PAUSE_DOUBLINGS_MAX);
        let pause_ms = self.interval_ms * (1 + random % (1 << self.failures));
        self.next_attempt_ms = now_ms + pause_ms;
        self.step = Step::Idle;
        // The register may have granted an epoch without the node learning of it. A leader finds
        // out by activating its own epoch again, which fails if a later epoch exists.
        self.activation_requested = Epoch::NONE;
    }

    /// Requests an epoch and campaigns for it, even if another node leads. Called on behalf of an
    /// operator or the current leader. Does nothing if this node leads, is a candidate, does not
    /// count, or already waits for an epoch.
    pub fn campaign(&mut self, now_ms: u64, node: &Node) {
        if !self.is_acquiring_epoch() && node.role() == RoleKind::Follower {
            self.acquire_epoch(now_ms, node, CampaignMode::Forced, None);
        }
    }

    /// Handles a message for which [`Message::is_for_failover`] is true.
    pub fn handle_message(&mut self, now_ms: u64, from: NodeId, message: &Message, node: &Node) {
        match *message {
            Message::HandOver => self.handle_handover(now_ms, from, node),
            _ if self.manual.is_some() => {}
            Message::PreVote { number } => {
                // The last heartbeat of a dead leader may have reached this replica but not the
                // requester. This replica would then time out one interval later, so it also agrees
                // if its timeout is at most one interval away.
                let misses = self.has_timed_out(now_ms + self.interval_ms, node);
                let response = Message::PreVoteAnswer { number, misses, end: node.durable };
                self.tasks.push_back(ElectionTask::Send(from, response));
            }
            Message::PreVoteAnswer { number: response_number, misses: true, end } => {
                if let Step::PreVoting { number, consents, is_lagging, preferred, .. } =
                    &mut self.step
                    && *number == response_number
                    && node.counts(from)
                {
                    consents.insert(from);
                    *is_lagging |= is_far_behind(&node.durable, &end);
                    if is_far_behind(&end, &node.durable) {
                        preferred.remove(&from);
                    } else if self.handover.priorities.prefers(from, node.own()) {
                        preferred.insert(from);
                    }
                    self.count_prevotes(now_ms, node);
                }
            }
            _ => {}
        }
    }

    /// Result of [`ElectionTask::AcquireEpoch`]. If the epoch was granted to another node, this
    /// node postpones its own timeout to let that node become leader. `random` is a random number.
    pub fn handle_epoch_response(
        &mut self,
        now_ms: u64,
        random: u64,
        response_number: u64,
        grant: EpochGrant,
        node: &Node,
    ) {
        let Step::AcquiringEpoch { number, until_ms, mode } = self.step else { return };
        if number != response_number {
            return;
        }

        let should_campaign_now = mode == CampaignMode::Forced || self.has_timed_out(now_ms, node);
        match grant {
            EpochGrant::Granted(epoch, sets) if should_campaign_now => {
                self.step = Step::Campaigning(epoch);
                self.tasks.push_back(ElectionTask::Campaign(epoch, sets));
            }
            // A leader's heartbeat has arrived in the meantime, so the epoch stays unused.
            EpochGrant::Granted(..) => self.step = Step::Idle,
            EpochGrant::Denied(epoch) => {
                self.max_granted_epoch = self.max_granted_epoch.max(epoch);
                self.postpone_timeout(now_ms, 0);
                if node.leads() {
                    // A leader has no election timeout that would pace its requests.
                    self.next_attempt_ms = now_ms + self.timeouts.lead_time_ms(0);
                }
                self.step = Step::Idle;
            }
            EpochGrant::NoResponse => {
                if now_ms >= until_ms {
                    self.timeouts.double_register_timeout();
                }
                self.back_off(now_ms, random);
            }
        }
    }
}

#[cfg(test)]
mod tests;
