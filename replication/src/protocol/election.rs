//! What a candidate does: it promises itself an epoch, collects votes, fetches the records that it
//! lacks, and starts the epoch. `failover` or an operator decides when it campaigns.
//!
//! Invariant S1: An epoch starts only after two conditions hold. A vote quorum of each set that may
//! have committed records has promised it. And this log contains, on disk, every record that one of
//! these voters had. Test: `no_promise_is_broken` in `tests/cluster.rs`.

use std::collections::BTreeMap;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::{Lsn, Promise};

use super::action::{Action, Notice, Operation, Reason};
use super::divergence::{Summary, common_place};
use super::failover::is_behind_of;
use super::lease::LeaderLease;
use super::members::{Members, Sets};
use super::message::Message;
use super::node::{Node, PromiseReason, Role, Settings};
use super::node_id::NodeId;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// The candidate's own promise is being written.
    Promising,
    /// The candidate collects votes.
    Collecting,
    /// The candidate fetches records from this voter, up to this position.
    Fetching(NodeId, LogPosition),
    /// The log is complete, but an earlier leader may still hold a lease.
    Waiting,
    /// The first batch of the epoch is being written.
    Beginning,
}

#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) promise: Promise,
    pub(super) sets: Sets,
    step: Step,
    /// The voters' summaries.
    votes: BTreeMap<NodeId, Summary>,
    /// When the lease of each earlier leader ends at the latest; 0 if that leader has voted.
    leases: BTreeMap<Option<NodeId>, u64>,
    /// When the candidate gives up unless it makes progress.
    until_ms: u64,
    /// When to repeat the vote requests. A voter does not answer while it writes another promise.
    ask_ms: u64,
    /// Whether there was progress since `until_ms` was set.
    has_progress: bool,
}

impl Candidate {
    /// Whether the candidate collects votes.
    pub(super) fn asks(&self) -> bool {
        self.step == Step::Collecting
    }

    /// The summary that came with a replica's vote.
    pub(super) fn vote_of(&self, node: NodeId) -> Option<&Summary> {
        self.votes.get(&node)
    }

    pub(super) fn fetches_from(&self, node: NodeId) -> bool {
        matches!(self.step, Step::Fetching(from, _) if from == node)
    }

    fn due_ms(&self) -> u64 {
        match self.step {
            Step::Collecting => self.until_ms.min(self.ask_ms),
            Step::Waiting => self.until_ms.min(self.lease_ms()),
            _ => self.until_ms,
        }
    }

    /// When the last lease of an earlier leader ends. A leader that voted holds no lease.
    fn lease_ms(&self) -> u64 {
        self.leases.values().max().copied().unwrap_or(0)
    }

    /// Notes a vote, and the lease that the voter reports. Its end is a time of this node's clock.
    fn note_lease(&mut self, sealed: NodeId, heard: Option<LeaderLease>) {
        if let Some(LeaderLease { leader, lease_ms }) = heard {
            let until_ms = self.leases.entry(leader).or_insert(lease_ms);
            if *until_ms > 0 {
                *until_ms = lease_ms.max(*until_ms);
            }
        }
        self.leases.insert(Some(sealed), 0);
    }

    fn is_elected(&self) -> bool {
        let promised = self.votes.iter();
        let promised: Vec<_> =
            promised.map(|(node, mine)| (*node, mine.incarnation, mine.end.epoch)).collect();
        self.sets.is_elected_by(&promised)
    }

    fn may_begin(&self, now_ms: u64) -> bool {
        self.step == Step::Waiting && now_ms >= self.lease_ms()
    }

    /// Records progress, so that the candidate does not time out.
    pub(super) fn note_progress(&mut self) {
        self.has_progress = true;
    }
}

impl Node {
    /// Campaigns for a new epoch. Does nothing if the node leads, is a candidate, lacks data, or
    /// does not count.
    pub fn campaign(&mut self, now_ms: u64) {
        if !self.leads() {
            self.campaign_for(now_ms, self.next_epoch(), Sets::of(self.settings.members.clone()));
        }
    }

    /// Campaigns for this epoch with these sets, also as the leader of an earlier epoch. Does
    /// nothing if the node is a candidate, lacks data, or does not count in the new set. The epoch
    /// must be later than all that the node knows.
    pub(crate) fn campaign_for(&mut self, now_ms: u64, epoch: Epoch, mut sets: Sets) {
        let is_free = !matches!(self.role, Role::Candidate(_))
            && self.data_loss.is_none()
            && self.lineage_conflict().is_none();
        let before = self.settings.members.clone();
        if !is_free || epoch < self.next_epoch() {
            return;
        }
        sets.lose(&before);
        if !sets.members.counts(self.settings.node, self.settings.leader.incarnation) {
            return;
        }
        if self.settings.members.merge(&sets.members) {
            self.handle_new_members(&before);
        }
        self.note_epoch(epoch);
        self.start_campaign(now_ms, epoch, sets);
    }

    /// Campaigns as a leader to replace a member's directory, if one can be replaced. This is for
    /// clusters without a register. The old set votes, and the new one counts when the epoch
    /// starts. Only then does this log have all that any quorum of the old set had. Returns whether
    /// the node campaigns.
    pub(crate) fn campaign_with_replaced(&mut self, now_ms: u64) -> bool {
        let Some((node, directory)) = self.replaced_directory(now_ms) else { return false };
        let epoch = self.next_epoch();
        let before = self.settings.members.clone();
        let mut directories = before.directories.clone();
        directories.insert(node, directory);
        let mut members = Members { since: epoch, directories, ..Members::default() };
        members.lose(&before);
        self.note_epoch(epoch);
        self.start_campaign(now_ms, epoch, Sets { members, earlier: vec![before] });
        true
    }

    pub(super) fn next_epoch(&self) -> Epoch {
        self.max_known_epoch.max(self.promised().epoch).next()
    }

    fn start_campaign(&mut self, now_ms: u64, epoch: Epoch, sets: Sets) {
        let promise = Promise { epoch, leader: self.settings.leader };
        let heard = self.heard;
        self.start_promise(promise, PromiseReason::Campaign);
        let until_ms = now_ms + self.settings.standing_ms_max;
        let ask_ms = now_ms + self.settings.heartbeat_interval_ms;
        let step = Step::Promising;
        let votes = BTreeMap::new();
        let leases = BTreeMap::new();
        let mut candidate =
            Candidate { promise, sets, step, votes, leases, until_ms, ask_ms, has_progress: false };
        candidate.note_lease(self.settings.node, heard);
        self.role = Role::Candidate(candidate);
    }

    pub(super) fn handle_own_promise(&mut self, mine: &Summary) {
        let own = self.settings.node;
        let Role::Candidate(candidate) = &mut self.role else { return };
        candidate.step = Step::Collecting;
        candidate.votes.insert(own, mine.clone());
        if self.settings.members.since > Epoch::NONE {
            // A member that does not know the newest set might refuse to vote.
            self.broadcast_summary(mine, false);
        }
        self.request_votes();
        self.fetch_or_begin(mine);
    }

    /// Requests the votes that are still missing.
    fn request_votes(&mut self) {
        let Role::Candidate(candidate) = &self.role else { return };
        let promise = candidate.promise;
        let asked = self.peers.keys().filter(|peer| !candidate.votes.contains_key(peer));
        let asked: Vec<NodeId> = asked.copied().collect();
        for peer in asked {
            self.send(peer, Message::RequestVote(promise));
        }
    }

    /// Forgets the vote of a disconnected peer. If the candidate was fetching from that peer, it
    /// continues with the remaining votes.
    ///
    /// The candidate may have truncated records since its own vote. They were not committed: the
    /// most complete log of a vote quorum lacked them.
    pub(super) fn fetch_elsewhere(&mut self, gone: NodeId, mine: &Summary) {
        let own = self.settings.node;
        let Role::Candidate(candidate) = &mut self.role else { return };
        candidate.votes.remove(&gone);
        if candidate.fetches_from(gone) {
            candidate.step = Step::Collecting;
            candidate.votes.insert(own, mine.clone());
            self.fetch_or_begin(mine);
        }
    }

    pub(super) fn handle_vote(
        &mut self,
        now_ms: u64,
        from: NodeId,
        promised: Promise,
        (summary, heard): (Summary, Option<LeaderLease>),
        mine: &Summary,
    ) {
        self.check_summary(from, &summary, mine);
        let is_whole = summary.missing.is_none() && !self.is_suspected(from);
        let Role::Candidate(candidate) = &mut self.role else { return };
        if self.settings.members.since > candidate.sets.members.since {
            self.abort_campaign(Reason::OldMembers);
            return;
        }
        let counts = candidate.sets.iter().any(|set| set.counts(from, summary.incarnation));
        if promised != candidate.promise {
            if promised.epoch >= candidate.promise.epoch {
                self.abort_campaign(Reason::Fenced(promised));
            }
            return;
        }
        if !counts || !is_whole {
            return;
        }
        // The lease ends no later than this, because the voter measured it before it sent the vote.
        let until = |heard: LeaderLease| LeaderLease {
            lease_ms: now_ms.saturating_add(heard.lease_ms),
            ..heard
        };
        candidate.note_lease(from, heard.map(until));
        // The old leader may vote last. Its last records may be acknowledged at `local`, so they
        // stay in the log if there are few.
        let is_late = candidate.step == Step::Waiting && !is_behind_of(&mine.end, &summary.end);
        if candidate.step == Step::Collecting || is_late {
            candidate.votes.insert(from, summary);
            candidate.note_progress();
            self.fetch_or_begin(mine);
        }
    }

    /// With enough votes, fetches from the most complete log, or starts the epoch if that is this
    /// one.
    fn fetch_or_begin(&mut self, mine: &Summary) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        if !candidate.is_elected() {
            return;
        }
        let promise = candidate.promise;
        let best = candidate.votes.iter().max_by_key(|(_, summary)| summary.rank());
        let (best, theirs) = best.expect("the candidate has voted for itself");
        if theirs.rank() <= mine.rank() {
            self.begin_after_leases();
            return;
        }
        let best = *best;
        let end = theirs.end;
        // If the voter has trimmed the position where both logs diverge, it sends its checkpoint
        // instead.
        let is_trimmed = theirs.first_lsn > Lsn::FIRST;
        match common_place(mine, theirs).or_else(|| is_trimmed.then_some((0, 0))) {
            Some(from) => {
                candidate.step = Step::Fetching(best, end);
                self.send(best, Message::Fetch { promised: promise, from });
            }
            None => {
                self.abort_campaign(Reason::TooFarBehind(best));
            }
        }
    }

    /// Fetched records are durable up to `durable`; the log ends at `end_of_log`.
    pub(super) fn handle_fetched(&mut self, durable: LogPosition, end_of_log: LogPosition) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        candidate.note_progress();
        if matches!(candidate.step, Step::Fetching(_, end) if end == durable) {
            if end_of_log != durable {
                // The peer sent more records than it had when it voted.
                self.abort_campaign(Reason::NotFetched);
                return;
            }
            self.inbound = None;
            self.begin_after_leases();
        }
    }

    /// Starts the epoch when no other leader can hold a lease.
    fn begin_after_leases(&mut self) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        if candidate.lease_ms() > 0 {
            candidate.step = Step::Waiting;
        } else {
            self.begin();
        }
    }

    fn begin(&mut self) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        candidate.step = Step::Beginning;
        let promise = candidate.promise;
        self.act(Action::Run(Operation::Begin(promise)));
    }

    /// Result of [`Operation::Begin`]: the log did not start the epoch.
    pub fn handle_not_begun(&mut self) {
        if let Role::Candidate(Candidate { step: Step::Beginning, .. }) = self.role {
            self.abort_campaign(Reason::NotBegun);
        }
    }

    /// Refuses a stream. A candidate that was fetching gives up, because the same stream would be
    /// refused again, and other candidates should get their chance.
    pub(super) fn refuse_stream(&mut self, from: NodeId, stream: u64) {
        self.inbound = None;
        self.send(from, Message::Unready { stream });
        if matches!(&self.role, Role::Candidate(candidate) if candidate.fetches_from(from)) {
            self.abort_campaign(Reason::NotFetched);
        }
    }

    /// Ends the campaign, if there is one, without success. In any case, this node is then a
    /// follower without a leader.
    pub(super) fn abort_campaign(&mut self, reason: Reason) {
        if let Role::Candidate(candidate) = &self.role {
            let epoch = candidate.promise.epoch;
            self.act(Action::StopLeading);
            self.act(Action::Notice(Notice::DidNotLead(epoch, reason)));
        }
        self.role = Role::Follower { leader: None };
        self.inbound = None;
    }

    /// Does what is due at `now_ms`.
    pub fn handle_timeout(&mut self, now_ms: u64) {
        self.store_when_due(now_ms);
        match &self.role {
            Role::Leader(leader) if leader.is_campaign_due(now_ms) => {
                let sets = Sets::of(self.settings.members.clone());
                self.start_campaign(now_ms, self.next_epoch(), sets);
            }
            Role::Leader(leader) if now_ms >= leader.due_ms() => self.send_heartbeats(now_ms),
            Role::Candidate(candidate) if candidate.may_begin(now_ms) => self.begin(),
            Role::Candidate(candidate)
                if now_ms >= candidate.until_ms && !candidate.has_progress =>
            {
                let reason = match candidate.step {
                    Step::Promising | Step::Collecting => Reason::TooFewPromises,
                    Step::Fetching(..) | Step::Waiting | Step::Beginning => Reason::NotFetched,
                };
                self.abort_campaign(reason);
            }
            Role::Candidate(_) => self.continue_campaign(now_ms),
            _ => {}
        }
    }

    fn continue_campaign(&mut self, now_ms: u64) {
        let Settings { standing_ms_max, heartbeat_interval_ms, .. } = self.settings;
        let Role::Candidate(candidate) = &mut self.role else { return };
        if now_ms >= candidate.until_ms {
            candidate.has_progress = false;
            candidate.until_ms = now_ms + standing_ms_max;
        }
        if candidate.asks() && now_ms >= candidate.ask_ms {
            candidate.ask_ms = now_ms + heartbeat_interval_ms;
            self.request_votes();
        }
    }

    /// When [`Node::handle_timeout`] is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<u64> {
        let of_role = match &self.role {
            Role::Leader(leader) => Some(leader.due_ms()),
            Role::Candidate(candidate) => Some(candidate.due_ms()),
            Role::Follower { .. } => None,
        };
        of_role.into_iter().chain(self.store_due_ms()).min()
    }
}

#[cfg(test)]
mod tests;
