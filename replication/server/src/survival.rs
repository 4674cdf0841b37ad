//! Calculates which failures a log survives now: how many nodes may fail, how long appends would
//! then pause, and how many acknowledged records would be lost. No I/O and no clock.
//!
//! Every report of health derives from this calculation, which the leader of the log makes.
//!
//! Invariants
//!  SURVIVAL-1. If a node fails while `spare_nodes` is above 0, no committed record is lost, and
//!      appends pause for at most twice the predicted time, plus a second. Test:
//!      `a_node_may_fail_when_the_status_says_so`.
//!  SURVIVAL-2. A short delay causes no warning. Test: `only_a_lasting_lag_is_a_warning`.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use cairnlog_client::status::report::Survival;
use cairnlog_protocol::members::commit_quorum;
use cairnlog_protocol::node_id::NodeId;

use crate::driver::voters::{Voter, VoterState, Voters};

/// The round trips from an election timeout to the first commit: PreVote, vote, the start of
/// replication to a follower, and its first batch.
const ELECTION_ROUND_TRIPS: u64 = 4;
/// An epoch store that is known to respond grants an epoch within this time, plus
/// `STORE_ROUND_TRIPS`.
const STORE_MS_MAX: u64 = 500;
const STORE_ROUND_TRIPS: u64 = 4;
/// A follower that is late causes a warning only after this time.
const LASTING_MS: u64 = 5000;
/// A follower for which appends would wait longer than this is too far behind.
const CATCH_UP_MS_MAX: u64 = 5000;

/// The store that grants epochs.
#[derive(Clone, Debug)]
pub(crate) enum EpochStore {
    /// An operator chooses the leader, the epoch is new, or the store's voters are changing.
    Unavailable,
    /// The store does not respond.
    Failing,
    /// A store outside of the cluster, in which a change takes this time.
    External { latency_ms: u64 },
    /// A store that the nodes keep themselves.
    OnNodes {
        latency_ms: u64,
        voter_count: usize,
        /// The voters that are connected to the leader of the log, and that leader.
        connected: Vec<NodeId>,
        /// The store's own leader, and the time to replace it.
        leader: Option<NodeId>,
        election_ms: u64,
    },
}

/// The node that votes in the epoch store, and keeps no log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Witness {
    pub(crate) node: NodeId,
    pub(crate) is_connected: bool,
}

/// Two nodes that are connected to the leader, but not to each other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cut {
    pub(crate) first: NodeId,
    pub(crate) second: NodeId,
    /// Whether they have had enough time to connect.
    pub(crate) is_lasting: bool,
}

/// The LSNs of the leader's log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Records {
    /// The oldest record on the leader's disk.
    pub(crate) first_lsn: u64,
    /// The end of the records that were acknowledged at any level.
    pub(crate) acknowledged_lsn: u64,
    /// The end of the records that are not at risk; see `Status::at_risk_records`.
    pub(crate) safe_lsn: u64,
    /// The end of what the backup can restore; 0 without one. `None` if that is unknown.
    pub(crate) backup_lsn: Option<u64>,
}

/// The nodes of a log, as its leader sees them.
#[derive(Clone, Debug)]
pub(crate) struct Cluster<'a> {
    pub(crate) voters: &'a Voters,
    pub(crate) store: EpochStore,
    pub(crate) witness: Option<Witness>,
    pub(crate) cuts: &'a [Cut],
}

impl Cluster<'_> {
    /// Finds how many nodes may fail at once (`spare_nodes`), the longest pause of appends that
    /// this causes, and the records that would be lost with the leader or with all nodes.
    pub(crate) fn survival(&self, records: Records) -> Survival {
        let mut nodes = vec![self.voters.leader];
        nodes.extend(self.voters.others.keys());
        let voters = nodes.len();
        nodes.extend(self.witness.map(|witness| witness.node));

        let mut spare_nodes = 0;
        let mut pause_ms = None;
        // This ends, because nothing survives the failure of all nodes.
        while let Some(longest_ms) = self.longest_pause_ms(&nodes, spare_nodes + 1, &[]) {
            spare_nodes += 1;
            pause_ms = Some(longest_ms);
        }

        let acknowledged_after =
            |lsn: u64| records.acknowledged_lsn.saturating_sub(lsn.max(records.first_lsn));
        Survival {
            voters,
            spare_nodes,
            pause_ms,
            // The only voter is its own majority, but nothing outlasts it.
            lost_with_leader: acknowledged_after(if voters > 1 { records.safe_lsn } else { 0 }),
            lost_with_cluster: records.backup_lsn.map(acknowledged_after),
            without: nodes.iter().map(|node| (node.get(), self.pause_ms(&[*node]))).collect(),
            critical_zones: Vec::new(),
            warning: self.warning(),
        }
    }

    /// The zones with several voters, without which the others are no majority. Empty unless the
    /// voters are in several zones. The present state of the voters does not matter here, so that a
    /// node that is down is not also reported as a fault of the layout.
    pub(crate) fn critical_zones(&self, zones: &BTreeMap<NodeId, String>) -> Vec<String> {
        let mut nodes = vec![self.voters.leader];
        nodes.extend(self.voters.others.keys());
        nodes.extend(self.witness.map(|witness| witness.node));
        let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
        for zone in nodes.iter().filter_map(|node| zones.get(node)) {
            *counts.entry(zone).or_default() += 1;
        }
        if counts.len() < 2 {
            return Vec::new();
        }
        counts.retain(|_, count| *count > 1 && nodes.len() - *count < commit_quorum(nodes.len()));
        counts.into_keys().cloned().collect()
    }

    /// The longest pause if `failed` and any `count` of the `candidates` fail. `None` if appends
    /// would not resume after some choice.
    fn longest_pause_ms(
        &self,
        candidates: &[NodeId],
        count: usize,
        failed: &[NodeId],
    ) -> Option<u64> {
        if count == 0 {
            return self.pause_ms(failed);
        }
        let mut longest_ms = 0;
        for (index, node) in candidates.iter().enumerate() {
            let failed = [failed, &[*node]].concat();
            let pause_ms = self.longest_pause_ms(&candidates[index + 1..], count - 1, &failed)?;
            longest_ms = longest_ms.max(pause_ms);
        }
        Some(longest_ms)
    }

    /// How long appends would pause if these nodes failed. `None` if they would not resume.
    fn pause_ms(&self, failed: &[NodeId]) -> Option<u64> {
        if failed.contains(&self.voters.leader) {
            self.pause_without_leader_ms(failed)
        } else {
            self.pause_with_leader_ms(failed)
        }
    }

    /// The pause if the leader survives: until a quorum has caught up, or else until the leader
    /// continues alone in a new epoch. Degraded mode (`degrade_after_ms`) does not end the pause,
    /// because what the leader then acknowledges is not committed.
    fn pause_with_leader_ms(&self, failed: &[NodeId]) -> Option<u64> {
        let followers_needed = commit_quorum(self.voters.member_count) - 1;
        self.wait_for_followers_ms(followers_needed, 0, failed).or_else(|| {
            let alone_after_ms = self.voters.alone_after_ms?;
            Some(alone_after_ms.saturating_add(self.new_epoch_ms(failed)?))
        })
    }

    /// The pause if the leader fails: the shortest failover to any possible successor. The nodes
    /// that a successor cannot reach count as failed too.
    fn pause_without_leader_ms(&self, failed: &[NodeId]) -> Option<u64> {
        if self.cuts.is_empty() {
            return self.failover_ms(failed);
        }
        let mut pauses_ms = Vec::new();
        for (successor, voter) in &self.voters.others {
            if failed.contains(successor) || !matches!(voter.state, VoterState::Counts { .. }) {
                continue;
            }
            let mut missing = failed.to_vec();
            for cut in self.cuts {
                if cut.first == *successor {
                    missing.push(cut.second);
                } else if cut.second == *successor {
                    missing.push(cut.first);
                }
            }
            pauses_ms.extend(self.failover_ms(&missing));
        }
        pauses_ms.into_iter().min()
    }

    /// The time to notice the leader's failure, get a new epoch, and bring enough followers up to
    /// date. Their links to the new leader are assumed to be as fast as those to this one.
    fn failover_ms(&self, failed: &[NodeId]) -> Option<u64> {
        let followers_needed = match self.voters.alone_after_ms {
            Some(_) => 1,
            None => commit_quorum(self.voters.member_count),
        };
        let steps_ms = [
            self.voters.election_timeout_ms,
            self.new_epoch_ms(failed)?,
            self.wait_for_followers_ms(followers_needed, ELECTION_ROUND_TRIPS, failed)?,
            self.voters.alone_after_ms.unwrap_or(0),
        ];
        Some(steps_ms.into_iter().fold(0, u64::saturating_add))
    }

    /// The time until `count` of the remaining followers have made `round_trips`, and have the end
    /// of the log. `None` if too few would.
    fn wait_for_followers_ms(
        &self,
        count: usize,
        round_trips: u64,
        failed: &[NodeId],
    ) -> Option<u64> {
        let Some(last_index) = count.checked_sub(1) else { return Some(0) };
        let mut times_ms = Vec::new();
        for (node, voter) in &self.voters.others {
            if let VoterState::Counts { drain_ms } = voter.state
                && !failed.contains(node)
            {
                times_ms.push(drain_ms.saturating_add(round_trips * voter.round_trip_ms));
            }
        }
        times_ms.sort_unstable();
        times_ms.get(last_index).copied()
    }

    /// How long the epoch store would take to grant an epoch. `None` if it could not.
    fn new_epoch_ms(&self, failed: &[NodeId]) -> Option<u64> {
        // The latency was measured at the last election, whose delays may have ended long ago.
        let round_trips_ms = self.voters.others.values().map(|voter| voter.round_trip_ms);
        let latency_ms_max = STORE_MS_MAX + STORE_ROUND_TRIPS * round_trips_ms.max().unwrap_or(0);
        match &self.store {
            EpochStore::Unavailable | EpochStore::Failing => None,
            EpochStore::External { latency_ms } => Some(latency_ms_max.min(*latency_ms)),
            EpochStore::OnNodes { latency_ms, voter_count, connected, leader, election_ms } => {
                let remains = |node: &NodeId| {
                    let state = self.voters.others.get(node).map(|voter| voter.state);
                    !failed.contains(node) && state != Some(VoterState::Silent)
                };
                let remaining = connected.iter().filter(|node| remains(node)).count();
                if remaining < commit_quorum(*voter_count) {
                    return None;
                }
                let keeps_leader = leader.as_ref().is_some_and(remains);
                let election_ms = if keeps_leader { 0 } else { *election_ms };
                Some(latency_ms_max.min(*latency_ms) + election_ms)
            }
        }
    }

    /// A lasting cause that makes the log survive less than it was set up for. Causes that no
    /// other problem reports come first.
    fn warning(&self) -> Option<String> {
        let mut causes = Vec::new();
        if matches!(self.store, EpochStore::Failing) && !self.voters.others.is_empty() {
            causes.push("the epoch store does not respond".to_owned());
        }
        if let Some(Witness { node, is_connected: false }) = self.witness {
            causes.push(format!("the witness, node {node}, is not connected"));
        }
        let votes = |node: NodeId| {
            self.voters.others.contains_key(&node)
                || self.witness.is_some_and(|witness| witness.node == node)
        };
        for &Cut { first, second, is_lasting } in self.cuts {
            if is_lasting && votes(first) && votes(second) {
                causes.push(format!(
                    "nodes {first} and {second} are not connected to each other. Check the \
                     network between them, and their setting `peer`"
                ));
            }
        }
        let mut others: Vec<_> = self.voters.others.iter().collect();
        others.sort_by_key(|(_, voter)| {
            matches!(voter.state, VoterState::Disconnected | VoterState::OutOfService)
        });
        for (node, voter) in others {
            causes.extend(lasting_defect(voter).map(|defect| format!("node {node} {defect}")));
        }
        causes.first().map(|cause| format!("a failure could stop appends: {cause}"))
    }
}

/// What has kept a quorum from counting on this voter for some time (SURVIVAL-2).
fn lasting_defect(voter: &Voter) -> Option<String> {
    let defect = match voter.state {
        VoterState::Disconnected => "is not connected",
        VoterState::OutOfService => "is lagging behind the leader",
        VoterState::Full => "has a full disk",
        VoterState::Learner => "is not a voter until it has copied the log",
        _ if voter.late_ms < LASTING_MS => return None,
        VoterState::Silent => "does not respond to heartbeats",
        VoterState::Unmeasured => "stores no records. Check its network and its disk",
        VoterState::Counts { drain_ms } if drain_ms > CATCH_UP_MS_MAX => {
            let seconds = drain_ms / 1000;
            return Some(format!(
                "would first need {seconds} s to catch up. Check its network and its disk, or \
                 lower the load"
            ));
        }
        VoterState::Counts { .. } => return None,
    };
    Some(defect.to_owned())
}
