//! The voter of this node, as openraft runs it.
//!
//! # Campaigns
//!
//! Decides when this node's voter may campaign. openraft would otherwise campaign without end, and
//! each attempt is a write.
//!
//! - E1. A voter that cannot be elected stops campaigning, because each attempt adds log entries
//!   that cannot be trimmed. Tests: `an_isolated_voter_stops_campaigning` in `tests/quorum.rs`,
//!   `a_voter_behind_a_cut_link_stops_campaigning`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::metrics::RaftServerMetrics;
use openraft::raft::AppendEntriesRequest;
use openraft::{Raft, RaftLogId, ServerState};
use tokio::time::{Instant, timeout};

use super::Shared;
use crate::coordination::Register;
use crate::coordination::quorum::exchange::RequestError;
use crate::coordination::quorum::machine::Machine;
use crate::coordination::quorum::types::{Answer, Held, Question, Types};
use crate::coordination::quorum::voter_config::first_number;
use crate::protocol::{Members, NodeId};

/// A leader of the voters that no majority has answered for this time, or for three heartbeat
/// intervals, no longer counts as one.
const LEADER_SILENCE_MAX: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct Voter {
    pub(super) raft: Raft<Types>,
    pub(super) machine: Machine,
    pub(super) voter_id: u64,
    /// Whether the other voters continue without what this one has committed.
    pub(super) is_abandoned: Arc<AtomicBool>,
}

impl std::fmt::Debug for Voter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Voter").field("id", &self.voter_id).finish_non_exhaustive()
    }
}

/// The node whose voter leads the others, as far as this one knows.
pub(super) fn leader(metrics: &RaftServerMetrics<u64, u64>) -> Option<NodeId> {
    let node = metrics.membership_config.membership().get_node(&metrics.current_leader?)?;
    NodeId::new(*node)
}

impl Voter {
    pub(super) fn leads(&self) -> bool {
        self.raft.server_metrics().borrow().state == ServerState::Leader
    }

    /// Waits until `node` no longer leads the voters, as far as this one knows. There may be no new
    /// leader yet. Waits forever if this voter ends, because that says nothing about the others.
    pub(super) async fn wait_for_another_leader_than(&self, node: NodeId) {
        let mut metrics = self.raft.server_metrics();
        if metrics.wait_for(|metrics| leader(metrics) != Some(node)).await.is_err() {
            std::future::pending().await
        }
    }

    /// Whether the voters have a leader, as far as this one knows. An isolated leader keeps its
    /// role in openraft, so the last response of a majority must be recent.
    pub(super) fn has_leader(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let heard_ms = metrics.millis_since_quorum_ack;
        match metrics.state {
            ServerState::Leader => {
                let interval = Duration::from_millis(self.heartbeat_ms());
                let silence_max = LEADER_SILENCE_MAX.max(3 * interval);
                heard_ms.is_some_and(|ms| Duration::from_millis(ms) < silence_max)
            }
            _ => metrics.current_leader.is_some(),
        }
    }

    /// The heartbeat interval with which this voter runs.
    pub(super) fn heartbeat_ms(&self) -> u64 {
        self.raft.config().heartbeat_interval
    }

    /// The lineage in which this voter has voted. `None` if its log is empty.
    pub(super) fn lineage(&self) -> Option<String> {
        let is_new = self.raft.metrics().borrow().last_log_index.is_none();
        let register = Register::from_json(&self.machine.held().register).unwrap_or_default();
        (!is_new).then(|| format!("{:x}", register.lineage_id))
    }

    /// Whether the current set of voters is committed, and no change of it is in progress.
    pub(super) fn is_membership_committed(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let config = &metrics.membership_config;
        let applied = &metrics.last_applied;
        config.membership().get_joint_config().len() == 1 && config.log_id() <= applied
    }

    /// The current voters and their nodes.
    pub(super) fn voters(&self) -> BTreeMap<u64, u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        let node = |voter_id| Some((voter_id, *membership.get_node(&voter_id)?));
        membership.voter_ids().filter_map(node).collect()
    }

    /// Completes a change of the voters that an earlier leader left unfinished. Until then,
    /// decisions need majorities of both sets.
    pub(super) async fn finish_change(&self) {
        let config = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            metrics.membership_config.membership().get_joint_config().clone()
        };
        if let [_, .., last] = &config[..] {
            // The next maintenance tries again.
            let _done = self.raft.change_membership(last.clone(), false).await;
        }
    }

    /// Makes the members the first voters. Several nodes may do this at once if they use the same
    /// members.
    pub(super) async fn initialize(&self, members: &Members) {
        let voter_ids = members.directories.iter();
        let voter_ids = voter_ids.map(|(node, directory)| (first_number(*directory), node.get()));
        let voter_ids: BTreeMap<u64, u64> = voter_ids.collect();
        // An error means that another node was faster, or the next maintenance tries again.
        let _done = self.raft.initialize(voter_ids).await;
    }

    pub(super) async fn read(&self) -> Answer {
        if self.raft.ensure_linearizable().await.is_err() {
            return Answer::NotNow;
        }
        // A leader that has restarted resumes its term, and openraft then lets it read before it
        // has applied its last change again.
        let last_index = self.raft.metrics().borrow().last_log_index;
        let waiting = self.raft.wait(Some(2 * Duration::from_millis(self.heartbeat_ms())));
        match waiting.applied_index_at_least(last_index, "read").await {
            Ok(_) => Answer::Held(self.machine.held()),
            Err(_) => Answer::NotNow,
        }
    }

    pub(super) async fn change(&self, change: Held) -> Answer {
        match self.raft.client_write(change).await {
            Ok(written) => Answer::Changed(written.data),
            Err(_) => Answer::NotNow,
        }
    }

    /// Replaces the earlier voters of a node by this one. `None` if that fails.
    pub(super) async fn add_voter(&self, node: NodeId, voter_id: u64) -> Option<()> {
        let voters = self.voters();
        if !voters.contains_key(&voter_id) {
            self.raft.add_learner(voter_id, node.get(), false).await.ok()?;
            let others = voters.iter().filter(|(_, its)| **its != node.get());
            let voter_ids: BTreeSet<u64> =
                others.map(|(voter_id, _)| *voter_id).chain([voter_id]).collect();
            self.raft.change_membership(voter_ids, false).await.ok()?;
        }
        Some(())
    }

    /// Notes whether a leader sends other entries in the place of those that this voter has
    /// committed. Raft excludes that, and openraft checks it only in debug builds.
    pub(super) fn is_abandoned_by(&self, rpc: &AppendEntriesRequest<Types>) -> bool {
        let is_outdated = rpc.vote < self.raft.metrics().borrow().vote;
        let Some(applied) = self.machine.applied().filter(|_| !is_outdated) else { return false };
        let mut sent = rpc.prev_log_id.iter().chain(rpc.entries.iter().map(RaftLogId::get_log_id));
        let is_abandoned = sent.any(|sent| sent.index <= applied.index && *sent > applied);
        self.is_abandoned.fetch_or(is_abandoned, Ordering::Relaxed);
        is_abandoned
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }

    /// Whether the voter follows a leader.
    pub(super) fn follows(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        metrics.state == ServerState::Follower && metrics.current_leader.is_some()
    }
}

/// Hands the leadership of the voters to another one, so that one failure does not stop the leaders
/// of both the log and the voters. False if no other voter took over in time. If no other voter has
/// the whole log of the voters, it does nothing and returns true.
pub(super) async fn hand_over(voter: &Voter, handover_max: Duration) -> bool {
    let can_lead = {
        let metrics = voter.raft.metrics();
        let metrics = metrics.borrow();
        let last = metrics.last_log_index;
        let others = metrics
            .replication
            .iter()
            .flatten()
            .filter(|(voter_id, _)| **voter_id != voter.voter_id);
        let mut has_all = others.map(|(_, matching)| matching.map(|id| id.index) >= last);
        has_all.any(|has_all| has_all)
    };
    if !can_lead {
        return true;
    }
    // Without heartbeats, the others elect a new leader.
    voter.raft.runtime_config().heartbeat(false);
    let mut metrics = voter.raft.server_metrics();
    let handed_over = async { metrics.wait_for(|m| m.state != ServerState::Leader).await.is_ok() };
    let handed_over = timeout(handover_max, handed_over).await;
    voter.raft.runtime_config().heartbeat(true);
    handed_over.is_ok()
}

/// After this time without a leader, the voter campaigns only if enough others could vote for it.
const UNLED: Duration = Duration::from_secs(10);
/// How often this is checked again.
const CHECK_AGAIN: Duration = Duration::from_secs(2);

/// Whether this node's voter may campaign.
#[derive(Debug)]
pub(super) struct Candidacy {
    check_at: Instant,
}

impl Default for Candidacy {
    fn default() -> Candidacy {
        Candidacy { check_at: Instant::now() + UNLED }
    }
}

impl Candidacy {
    /// Allows or forbids the voter to campaign. `may_vote`: this node should have a vote.
    pub(super) async fn update(
        &mut self,
        shared: &Shared,
        voter: &Voter,
        known: &Members,
        may_vote: bool,
    ) {
        // A removed voter does not notice that its leader is gone.
        let has_vote = voter.voters().contains_key(&voter.voter_id);
        if !has_vote || (may_vote && voter.has_leader()) {
            self.check_at = Instant::now() + UNLED;
            voter.raft.runtime_config().elect(may_vote);
        } else if Instant::now() >= self.check_at {
            self.check_at = Instant::now() + CHECK_AGAIN;
            // A removed voter may still be needed if the others have no leader either.
            let may_campaign = may_vote || !shared.others_have_a_leader().await;
            let campaigns = may_campaign && shared.may_be_elected(known).await;
            voter.raft.runtime_config().elect(campaigns);
        }
    }
}

impl Shared {
    /// Whether a majority of the voters responds and follows no leader, so that this voter could be
    /// elected.
    pub(super) async fn may_be_elected(&self, members: &Members) -> bool {
        let electors = self.voter_config.electors(members);
        let mut votes = 0;
        for elector in &electors {
            let can_vote = *elector == self.voter_config.node || {
                let asked = self.exchange.ask(*elector, &Question::Read, self.request_max());
                // A voter that follows a leader votes for no other.
                !matches!(
                    asked.await,
                    Ok(Answer::Led) | Err(RequestError::Disconnected | RequestError::Late)
                )
            };
            votes += usize::from(can_vote);
        }
        votes > electors.len() / 2
    }

    /// Whether the other voters have a leader. Then they can work without this node's voter, and
    /// accept a new one.
    pub(super) async fn others_have_a_leader(&self) -> bool {
        let electors = self.voter_config.electors(&self.members.borrow());
        for other in electors.into_iter().filter(|other| *other != self.voter_config.node) {
            let read = self.exchange.ask(other, &Question::Read, 5 * self.request_max());
            if matches!(read.await, Ok(Answer::Held(_))) {
                return true;
            }
        }
        false
    }
}
