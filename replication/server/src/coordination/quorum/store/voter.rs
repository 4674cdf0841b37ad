//! Wraps openraft for this node's voter, its member of the Raft group that stores the register:
//! queries its state, reads and changes the register, and changes the group or its leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairnlog_protocol::members::Members;
use cairnlog_protocol::node_id::NodeId;
use openraft::metrics::RaftServerMetrics;
use openraft::raft::AppendEntriesRequest;
use openraft::{Raft, RaftLogId, ServerState};
use tokio::time::timeout;

use crate::coordination::quorum::machine::Machine;
use crate::coordination::quorum::types::{RegisterValue, Types, VoterResponse};
use crate::coordination::quorum::voter_files::first_voter_id;
use crate::coordination::register_from_json;

/// A leader of the voters that has had no response from a majority for this time, or for three
/// heartbeat intervals, is no longer considered a leader.
const LEADER_SILENCE_MAX: Duration = Duration::from_secs(2);

/// The result of [`Voter::hand_over`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Handover {
    /// This voter no longer leads.
    Done,
    /// No other voter has caught up with this voter's Raft log, so nothing was tried.
    NoSuccessor,
    /// No other voter took over in time.
    TimedOut,
}

/// A handle to the running voter of this node. Clones share it.
#[derive(Clone)]
pub(super) struct Voter {
    pub(super) raft: Raft<Types>,
    pub(super) machine: Machine,
    pub(super) voter_id: u64,
    /// Whether the other voters have lost entries that this voter has committed.
    is_abandoned: Arc<AtomicBool>,
}

impl std::fmt::Debug for Voter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Voter").field("id", &self.voter_id).finish_non_exhaustive()
    }
}

/// The node that runs the leader of the voters, according to `metrics`.
pub(super) fn leader(metrics: &RaftServerMetrics<u64, u64>) -> Option<NodeId> {
    let node = metrics.membership_config.membership().get_node(&metrics.current_leader?)?;
    NodeId::new(*node)
}

impl Voter {
    pub(super) fn new(raft: Raft<Types>, machine: Machine, voter_id: u64) -> Voter {
        Voter { raft, machine, voter_id, is_abandoned: Arc::default() }
    }

    pub(super) fn leads(&self) -> bool {
        self.raft.server_metrics().borrow().state == ServerState::Leader
    }

    /// Waits until `node` no longer leads the voters, as far as this voter knows. There may be no
    /// new leader yet. Never returns if this voter stops, because `node` may still lead.
    pub(super) async fn wait_for_another_leader_than(&self, node: NodeId) {
        let mut metrics = self.raft.server_metrics();
        if metrics.wait_for(|metrics| leader(metrics) != Some(node)).await.is_err() {
            std::future::pending().await
        }
    }

    /// Whether the voters have a leader, as far as this voter knows. An isolated leader keeps its
    /// role in openraft, so a leader counts only if a majority has responded to it recently.
    pub(super) fn has_leader(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        if metrics.state != ServerState::Leader {
            return metrics.current_leader.is_some();
        }
        let interval = Duration::from_millis(self.heartbeat_ms());
        let silence_max = LEADER_SILENCE_MAX.max(3 * interval);
        metrics.millis_since_quorum_ack.is_some_and(|ms| Duration::from_millis(ms) < silence_max)
    }

    /// The heartbeat interval with which this voter runs.
    pub(super) fn heartbeat_ms(&self) -> u64 {
        self.raft.config().heartbeat_interval
    }

    /// The lineage (the id of the log's history) for which this voter has voted, in hexadecimal.
    /// `None` if its log is empty.
    pub(super) fn lineage(&self) -> Option<String> {
        let is_new = self.raft.metrics().borrow().last_log_index.is_none();
        let register =
            register_from_json(&self.machine.register_value().register).unwrap_or_default();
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

    /// Maps each current voter id to the number of the node that runs the voter.
    pub(super) fn voters(&self) -> BTreeMap<u64, u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        let node = |voter_id| Some((voter_id, *membership.get_node(&voter_id)?));
        membership.voter_ids().filter_map(node).collect()
    }

    /// Completes a membership change that an earlier leader left in joint consensus. Until then,
    /// decisions need majorities of both the old and the new set.
    pub(super) async fn finish_membership_change(&self) {
        let config = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            metrics.membership_config.membership().get_joint_config().clone()
        };
        // Two or more sets mean a joint consensus, and the last set is the target.
        if let [_, .., last] = &config[..] {
            // If this fails, the next maintenance round retries.
            let _ = self.raft.change_membership(last.clone(), false).await;
        }
    }

    /// Makes the members the first voters. Several nodes may do this at once if they use the same
    /// members.
    pub(super) async fn initialize(&self, members: &Members) {
        let voters: BTreeMap<u64, u64> = members
            .directories
            .iter()
            .map(|(node, incarnation)| (first_voter_id(*incarnation), node.get()))
            .collect();
        // An error can be ignored: either another node initialized the group first, or the next
        // maintenance round retries.
        let _ = self.raft.initialize(voters).await;
    }

    /// Reads the register linearizably, as the leader of the voters.
    pub(super) async fn read(&self) -> VoterResponse {
        if self.raft.ensure_linearizable().await.is_err() {
            return VoterResponse::NotNow;
        }
        // A restarted leader resumes its term, and openraft then allows a read before the log is
        // replayed. So wait until the last entry is applied.
        let last_index = self.raft.metrics().borrow().last_log_index;
        let waiting = self.raft.wait(Some(2 * Duration::from_millis(self.heartbeat_ms())));
        match waiting.applied_index_at_least(last_index, "read").await {
            Ok(_) => VoterResponse::Held(self.machine.register_value()),
            Err(_) => VoterResponse::NotNow,
        }
    }

    /// Changes the register, as the leader of the voters.
    pub(super) async fn change(&self, change: RegisterValue) -> VoterResponse {
        match self.raft.client_write(change).await {
            Ok(written) => VoterResponse::Changed(written.data),
            Err(_) => VoterResponse::NotNow,
        }
    }

    /// Replaces the earlier voters of a node by the voter `voter_id`. Returns false if that fails.
    pub(super) async fn try_add_voter(&self, node: NodeId, voter_id: u64) -> bool {
        let mut voters = self.voters();
        if voters.contains_key(&voter_id) {
            return true;
        }
        if self.raft.add_learner(voter_id, node.get(), false).await.is_err() {
            return false;
        }

        voters.retain(|_, voter_node| *voter_node != node.get());
        let voter_ids: BTreeSet<u64> = voters.into_keys().chain([voter_id]).collect();
        self.raft.change_membership(voter_ids, false).await.is_ok()
    }

    /// Marks the voter as abandoned, and returns true, if the leader's entries conflict with
    /// entries that this voter has committed. That happens only if other voters were restored from
    /// older copies. Raft assumes that it cannot happen, and openraft checks it only in debug
    /// builds.
    pub(super) fn detect_abandonment(&self, rpc: &AppendEntriesRequest<Types>) -> bool {
        let is_outdated = rpc.vote < self.raft.metrics().borrow().vote;
        if is_outdated {
            return false;
        }
        let Some(applied) = self.machine.applied() else { return false };

        let mut sent = rpc.prev_log_id.iter().chain(rpc.entries.iter().map(RaftLogId::get_log_id));
        // Log ids compare by term first. A greater id at an applied index is from a later term, so
        // it would overwrite a committed entry.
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

    /// Hands the leadership of the voters to another voter, so that one failure does not take out
    /// the leaders of both the log and the voters.
    pub(super) async fn hand_over(&self, time_limit: Duration) -> Handover {
        if !self.has_caught_up_follower() {
            return Handover::NoSuccessor;
        }

        // Without heartbeats, the others elect a new leader.
        self.raft.runtime_config().heartbeat(false);
        let mut metrics = self.raft.server_metrics();
        let stepped_down = metrics.wait_for(|metrics| metrics.state != ServerState::Leader);
        let has_timed_out = timeout(time_limit, stepped_down).await.is_err();
        self.raft.runtime_config().heartbeat(true);
        if has_timed_out { Handover::TimedOut } else { Handover::Done }
    }

    /// Whether another voter has replicated this leader's entire Raft log.
    fn has_caught_up_follower(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let Some(replication) = &metrics.replication else { return false };
        replication.iter().any(|(voter_id, matched)| {
            *voter_id != self.voter_id && matched.map(|id| id.index) >= metrics.last_log_index
        })
    }
}
