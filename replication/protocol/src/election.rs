//! What a candidate does: it promises itself an epoch, collects votes, fetches the records that it
//! lacks, and starts the epoch. The `failover` module or an operator decides when a node campaigns.
//!
//! To promise an epoch is to vote for its leader, and to refuse all earlier epochs. A set is one
//! version of the membership. After a change of members, several sets may have to vote. A vote
//! carries a summary, which describes the voter's log. A lease is a period in which a leader is
//! sure that no other node leads, so a candidate waits for it to end.
//!
//! Invariant ELECTION-1: an epoch starts only after two conditions hold. A vote quorum of each set
//! that may have committed records has promised the epoch. And this log contains, on disk, every
//! record that one of these voters had. Test: `no_promise_is_broken` in `tests/cluster.rs`.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LogPosition, Promise};

use super::action::{Action, Notice, Operation, Reason};
use super::divergence::{Summary, common_position, is_far_behind};
use super::lease::LeaderLease;
use super::members::{Members, Sets};
use super::message::Message;
use super::node::{Node, PromiseReason, Role, Settings};
use super::node_id::NodeId;
use super::segment_offset::SegmentOffset;

/// The steps of a campaign, in their order.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// The candidate's own promise is being written.
    Promising,
    /// The candidate collects votes.
    Collecting,
    /// The candidate fetches records from a voter, up to the end of that voter's log.
    Fetching { voter: NodeId, end: LogPosition },
    /// The log is complete, but an earlier leader may still hold a lease.
    Waiting,
    /// The first batch of the epoch is being written.
    Beginning,
}

/// The content of a [`Message::Vote`].
pub(super) struct Vote {
    pub(super) promised: Promise,
    pub(super) summary: Summary,
    pub(super) leader_lease: Option<LeaderLease>,
}

/// Stands in for the expiry time of a lease that was released. A leader releases its lease by
/// voting for the candidate.
const LEASE_RELEASED: u64 = 0;

/// The state of a campaign.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) promise: Promise,
    /// The sets whose votes the candidate needs.
    pub(super) sets: Sets,
    step: Step,
    /// The voters' summaries.
    votes: BTreeMap<NodeId, Summary>,
    /// When the lease of each earlier leader ends at the latest, or [`LEASE_RELEASED`]. The key
    /// `None` stands for an unknown leader.
    leases: BTreeMap<Option<NodeId>, u64>,
    /// When the candidate gives up unless it makes progress.
    deadline_ms: u64,
    /// When to retry the vote requests. A voter does not respond while it writes another promise.
    next_retry_ms: u64,
    /// Whether a vote or fetched data has arrived since `deadline_ms` was set.
    has_progress: bool,
}

impl Candidate {
    /// Whether the candidate collects votes.
    pub(super) fn is_collecting_votes(&self) -> bool {
        self.step == Step::Collecting
    }

    /// The summary that came with a replica's vote.
    pub(super) fn vote_of(&self, node: NodeId) -> Option<&Summary> {
        self.votes.get(&node)
    }

    pub(super) fn fetches_from(&self, node: NodeId) -> bool {
        matches!(self.step, Step::Fetching { voter, .. } if voter == node)
    }

    fn due_ms(&self) -> u64 {
        match self.step {
            Step::Collecting => self.deadline_ms.min(self.next_retry_ms),
            Step::Waiting => self.deadline_ms.min(self.leases_end_ms()),
            _ => self.deadline_ms,
        }
    }

    /// When the last lease of any earlier leader expires. [`LEASE_RELEASED`] if there is no lease
    /// to wait for.
    fn leases_end_ms(&self) -> u64 {
        self.leases.values().max().copied().unwrap_or(LEASE_RELEASED)
    }

    /// Records the earlier leader's lease that a voter reports, and marks the voter's own lease as
    /// released. `reported.lease_ms` must be the end of the lease on this node's clock.
    fn record_lease(&mut self, voter: NodeId, reported: Option<LeaderLease>) {
        if let Some(LeaderLease { leader, lease_ms }) = reported {
            let end_ms = self.leases.entry(leader).or_insert(lease_ms);
            // If that leader has voted already, an older report must not revive its lease.
            if *end_ms != LEASE_RELEASED {
                *end_ms = lease_ms.max(*end_ms);
            }
        }
        self.leases.insert(Some(voter), LEASE_RELEASED);
    }

    fn is_elected(&self) -> bool {
        let mut votes = Vec::new();
        for (voter, summary) in &self.votes {
            votes.push((*voter, summary.incarnation, summary.end.epoch));
        }
        self.sets.is_elected_by(&votes)
    }

    /// The voter to fetch from next, and the end of its log: one whose vote arrived during the
    /// fetch, and who has a few more records of the same epoch than the voter just fetched from.
    fn voter_with_last_records(&self) -> Option<(NodeId, LogPosition)> {
        let Step::Fetching { voter: source, .. } = self.step else { return None };
        let fetched = self.votes.get(&source)?;
        let longer = self.votes.iter().filter(|(_, vote)| {
            vote.epochs.last() == fetched.epochs.last()
                && vote.end.epoch == fetched.end.epoch
                && vote.end.lsn > fetched.end.lsn
                && !is_far_behind(&fetched.end, &vote.end)
        });
        let (voter, vote) = longer.max_by_key(|(_, vote)| vote.end.lsn)?;
        Some((*voter, vote.end))
    }

    fn may_begin(&self, now_ms: u64) -> bool {
        self.step == Step::Waiting && now_ms >= self.leases_end_ms()
    }

    /// Records progress, so that the candidate does not time out.
    pub(super) fn record_progress(&mut self) {
        self.has_progress = true;
    }
}

impl Node {
    /// Campaigns for a new epoch. Does nothing if the node leads, is a candidate, lacks data, or is
    /// not a voter.
    pub fn campaign(&mut self, now_ms: u64) {
        if !self.leads() {
            self.campaign_for(now_ms, self.next_epoch(), Sets::of(self.settings.members.clone()));
        }
    }

    /// Campaigns for `epoch` with `sets`, even if this node is the leader of an earlier epoch. Does
    /// nothing if the node is a candidate, lacks data, or does not count in the new set. The epoch
    /// must be later than every epoch that the node knows.
    pub fn campaign_for(&mut self, now_ms: u64, epoch: Epoch, mut sets: Sets) {
        let may_campaign = !matches!(self.role, Role::Candidate(_))
            && self.data_loss.is_none()
            && self.lineage_conflict().is_none();
        if !may_campaign || epoch < self.next_epoch() {
            return;
        }

        let previous_members = self.settings.members.clone();
        // The caller may not know that some of these directories were restored from older copies.
        sets.adopt_losses(&previous_members);
        if !sets.members.counts(self.settings.node, self.settings.leader.incarnation) {
            return;
        }
        if self.settings.members.merge(&sets.members) {
            self.handle_new_members(&previous_members);
        }

        self.raise_max_known_epoch(epoch);
        self.start_campaign(now_ms, epoch, sets);
    }

    /// If a member has rejoined with a new data directory and has caught up, starts a campaign for
    /// an epoch in which the new directory is a voter. Returns whether a campaign started. Only
    /// leaders without a register (the service that grants epochs) use this.
    ///
    /// The old set votes. The new set takes effect only when the epoch starts, because only then is
    /// this log known to contain every record that a quorum of the old set had.
    pub fn campaign_to_admit_directory(&mut self, now_ms: u64) -> bool {
        let Some((node, directory)) = self.directory_to_admit(now_ms) else { return false };

        let epoch = self.next_epoch();
        let previous_members = self.settings.members.clone();
        let mut directories = previous_members.directories.clone();
        directories.insert(node, directory);
        let mut members = Members { since: epoch, directories, ..Members::default() };
        members.adopt_losses(&previous_members);

        self.raise_max_known_epoch(epoch);
        self.start_campaign(now_ms, epoch, Sets { members, earlier: vec![previous_members] });
        true
    }

    /// The successor of the highest epoch that this node knows.
    pub(super) fn next_epoch(&self) -> Epoch {
        self.max_known_epoch.max(self.promised().epoch).next()
    }

    fn start_campaign(&mut self, now_ms: u64, epoch: Epoch, sets: Sets) {
        self.assert_may_lead();
        let promise = Promise { epoch, leader: self.settings.leader };
        self.start_promise(promise, PromiseReason::Campaign);

        let mut candidate = Candidate {
            promise,
            sets,
            step: Step::Promising,
            votes: BTreeMap::new(),
            leases: BTreeMap::new(),
            deadline_ms: now_ms + self.settings.campaign_ms_max,
            next_retry_ms: now_ms + self.settings.heartbeat_interval_ms,
            has_progress: false,
        };
        candidate.record_lease(self.settings.node, self.leader_lease);
        self.role = Role::Candidate(candidate);
    }

    /// The candidate's promise to itself is durable. That promise is the first vote.
    pub(super) fn handle_own_promise(&mut self, own_summary: &Summary) {
        let own = self.settings.node;
        let Role::Candidate(candidate) = &mut self.role else { return };
        candidate.step = Step::Collecting;
        candidate.votes.insert(own, own_summary.clone());
        if self.settings.members.since > Epoch::NONE {
            // A member that does not know the newest set might refuse to vote.
            self.broadcast_summary(own_summary);
        }
        self.request_votes();
        self.fetch_or_begin(own_summary);
    }

    /// Requests the votes that are still missing.
    fn request_votes(&mut self) {
        let Role::Candidate(candidate) = &self.role else { return };
        let promise = candidate.promise;
        let mut missing_voters: Vec<NodeId> = self.peers.keys().copied().collect();
        missing_voters.retain(|peer| !candidate.votes.contains_key(peer));
        for peer in missing_voters {
            self.send(peer, Message::RequestVote(promise));
        }
    }

    /// Forgets the vote of a disconnected peer. If the candidate was fetching from that peer, it
    /// continues with the remaining votes.
    ///
    /// The candidate may have truncated records since its own vote, so its own summary is
    /// refreshed. The truncated records were not committed, because the most complete log in a vote
    /// quorum lacked them.
    pub(super) fn forget_voter(&mut self, disconnected: NodeId, own_summary: &Summary) {
        let own = self.settings.node;
        let Role::Candidate(candidate) = &mut self.role else { return };
        candidate.votes.remove(&disconnected);
        if candidate.fetches_from(disconnected) {
            candidate.step = Step::Collecting;
            candidate.votes.insert(own, own_summary.clone());
            self.fetch_or_begin(own_summary);
        }
    }

    /// Handles a response to a vote request. Counts it, or aborts the campaign if the voter knows
    /// newer members, or has promised this epoch to another node, or a later epoch.
    pub(super) fn handle_vote(
        &mut self,
        now_ms: u64,
        from: NodeId,
        vote: Vote,
        own_summary: &Summary,
    ) {
        let Vote { promised, summary, leader_lease } = vote;
        self.check_summary(from, &summary, own_summary);
        // A suspected voter may have been restored from an older copy (`rollback_detection`).
        let is_intact = summary.missing.is_none() && !self.is_suspected(from);
        let Role::Candidate(candidate) = &mut self.role else { return };

        if self.settings.members.since > candidate.sets.members.since {
            self.abort_campaign(Reason::OldMembers);
            return;
        }
        // Not a vote for this campaign: either a rejection, or a stale response to an earlier one.
        if promised != candidate.promise {
            if promised.epoch >= candidate.promise.epoch {
                self.abort_campaign(Reason::Fenced(promised));
            }
            return;
        }
        let counts = candidate.sets.iter().any(|set| set.counts(from, summary.incarnation));
        if !counts || !is_intact {
            return;
        }

        // The vote carries the remaining time of the lease. The voter measured that time before it
        // sent the vote, so the lease ends no later than computed here.
        let lease = leader_lease.map(|remaining| LeaderLease {
            leader: remaining.leader,
            lease_ms: now_ms.saturating_add(remaining.lease_ms),
        });
        candidate.record_lease(from, lease);

        // The old leader's vote may arrive after the quorum is complete. That leader may have
        // acknowledged its last records to clients after storing them only on its own disk (level
        // `local`). If there are only a few such records, fetch them instead of discarding them.
        let is_useful_late_vote =
            candidate.step == Step::Waiting && !is_far_behind(&own_summary.end, &summary.end);
        if candidate.step == Step::Collecting || is_useful_late_vote {
            candidate.votes.insert(from, summary);
            candidate.record_progress();
            self.fetch_or_begin(own_summary);
        } else if matches!(candidate.step, Step::Fetching { .. }) {
            // `Candidate::voter_with_last_records` looks at this vote after the fetch.
            candidate.votes.entry(from).or_insert(summary);
        }
    }

    /// With enough votes, fetches from the voter with the most complete log. Starts the epoch if no
    /// voter's log is more complete than this one.
    fn fetch_or_begin(&mut self, own_summary: &Summary) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        if !candidate.is_elected() {
            return;
        }

        let best = candidate.votes.iter().max_by_key(|(_, summary)| summary.rank());
        let (&voter, best_summary) = best.expect("the candidate has voted for itself");
        if best_summary.rank() <= own_summary.rank() {
            self.begin_after_leases();
            return;
        }

        let from = match common_position(own_summary, best_summary) {
            Some(common) => common,
            // The voter has trimmed the position where both logs diverge, so it will send its
            // checkpoint (a snapshot) instead.
            None if best_summary.first_lsn > Lsn::FIRST => SegmentOffset::START,
            None => {
                self.abort_campaign(Reason::TooFarBehind(voter));
                return;
            }
        };
        candidate.step = Step::Fetching { voter, end: best_summary.end };
        let promised = candidate.promise;
        self.send(voter, Message::Fetch { promised, from });
    }

    /// Handles progress of a candidate's fetch, and starts the epoch if the fetch is complete. The
    /// fetched records are durable up to `durable`, and this log ends at `log_end`.
    pub(super) fn handle_fetch_progress(&mut self, durable: LogPosition, log_end: LogPosition) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        candidate.record_progress();
        if !matches!(candidate.step, Step::Fetching { end, .. } if end == durable) {
            return;
        }
        if log_end != durable {
            // The voter sent more records than it had reported in its vote.
            self.abort_campaign(Reason::NotFetched);
            return;
        }
        self.inbound = None;
        let Some((voter, end)) = candidate.voter_with_last_records() else {
            return self.begin_after_leases();
        };
        candidate.step = Step::Fetching { voter, end };
        let promised = candidate.promise;
        self.send(voter, Message::Fetch { promised, from: SegmentOffset::of(&durable) });
    }

    /// Starts the epoch at once if no earlier leader can hold a lease. Otherwise
    /// [`Node::handle_timeout`] starts the epoch after the leases have expired.
    fn begin_after_leases(&mut self) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        if candidate.leases_end_ms() != LEASE_RELEASED {
            candidate.step = Step::Waiting;
        } else {
            self.begin();
        }
    }

    /// Writes the first batch of the epoch.
    fn begin(&mut self) {
        self.assert_may_lead();
        let Role::Candidate(candidate) = &mut self.role else { return };
        assert!(
            !matches!(candidate.step, Step::Promising | Step::Beginning),
            "ELECTION-1: an epoch starts once, and after the votes were collected"
        );
        assert!(
            candidate.step == Step::Waiting || candidate.leases_end_ms() == LEASE_RELEASED,
            "LEASE-1: a candidate waits for the leases of earlier leaders"
        );

        candidate.step = Step::Beginning;
        let promise = candidate.promise;
        assert_eq!(Some(promise), self.settled_promise(), "ELECTION-1: the own vote is durable");
        self.act(Action::Run(Operation::Begin(promise)));
    }

    /// Result of [`Operation::Begin`]: the log did not start the epoch.
    pub fn handle_not_begun(&mut self) {
        if let Role::Candidate(Candidate { step: Step::Beginning, .. }) = self.role {
            self.abort_campaign(Reason::NotBegun);
        }
    }

    /// Aborts the campaign, if there is one. Whatever its role was, this node becomes a follower
    /// without a leader.
    pub(super) fn abort_campaign(&mut self, reason: Reason) {
        if let Role::Candidate(candidate) = &self.role {
            let epoch = candidate.promise.epoch;
            self.act(Action::StopLeading);
            self.act(Action::Notice(Notice::DidNotLead(epoch, reason)));
        }
        self.role = Role::Follower { leader: None };
        self.inbound = None;
    }

    /// Fires the timers that have expired at `now_ms`: persists the members' histories, sends
    /// heartbeats, or advances the campaign.
    pub fn handle_timeout(&mut self, now_ms: u64) {
        self.save_history_if_due(now_ms);
        self.release_held_records_if_due(now_ms);
        match &self.role {
            Role::Leader(leader) if leader.is_campaign_due(now_ms) => {
                let sets = Sets::of(self.settings.members.clone());
                self.start_campaign(now_ms, self.next_epoch(), sets);
            }
            Role::Leader(leader) if now_ms >= leader.due_ms() => self.send_heartbeats(now_ms),
            Role::Candidate(candidate) if candidate.may_begin(now_ms) => self.begin(),
            Role::Candidate(candidate)
                if now_ms >= candidate.deadline_ms && !candidate.has_progress =>
            {
                let reason = match candidate.step {
                    Step::Promising | Step::Collecting => Reason::TooFewPromises,
                    Step::Fetching { .. } | Step::Waiting | Step::Beginning => Reason::NotFetched,
                };
                self.abort_campaign(reason);
            }
            Role::Candidate(_) => self.continue_campaign(now_ms),
            _ => {}
        }
    }

    /// Extends the deadline of a campaign that has made progress, and retries the vote requests.
    fn continue_campaign(&mut self, now_ms: u64) {
        let Settings { campaign_ms_max, heartbeat_interval_ms, .. } = self.settings;
        let Role::Candidate(candidate) = &mut self.role else { return };
        if now_ms >= candidate.deadline_ms {
            candidate.has_progress = false;
            candidate.deadline_ms = now_ms + campaign_ms_max;
        }
        if candidate.is_collecting_votes() && now_ms >= candidate.next_retry_ms {
            candidate.next_retry_ms = now_ms + heartbeat_interval_ms;
            self.request_votes();
        }
    }

    /// When [`Node::handle_timeout`] is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<u64> {
        let role_due_ms = match &self.role {
            Role::Leader(leader) => Some(leader.next_timeout_ms()),
            Role::Candidate(candidate) => Some(candidate.due_ms()),
            Role::Follower { .. } => None,
        };
        role_due_ms.into_iter().chain(self.store_due_ms()).min()
    }
}

#[cfg(test)]
mod tests;
