//! Explains why no node leads, and what an operator can do.
//!
//! Every error or event about a missing leader includes this explanation, which lists the nodes
//! that are needed and the operator's next step.

use cairnlog_protocol::action::Reason;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::quorum::{commit_quorum, vote_quorum};

use super::node_status::{NodeStatus, list_of};

impl NodeStatus {
    /// The members that are not connected to this node, whose number is `own`.
    pub(crate) fn absent(&self, own: NodeId) -> Vec<NodeId> {
        let members = self.members.iter().copied();
        members.filter(|node| *node != own && !self.connected.contains(node)).collect()
    }

    /// Explains why this node, whose number is `own`, knows no leader, and what to do next.
    /// `unreachable` lists the configured nodes without a connection.
    pub(crate) fn explain_missing_leader(&self, own: NodeId, unreachable: &[NodeId]) -> String {
        if let Some(conflict) = self.conflict {
            return conflict.to_string();
        }
        // The register holds a newer membership that excludes this node.
        if !self.register.newest.is_empty() {
            let nodes = list_of(&self.register.newest);
            return format!(
                "{nodes} continued alone while this node was unavailable, and has records that \
                 this node lacks: start {nodes}"
            );
        }
        let absent = self.absent(own);
        if let Some(explanation) = self.explain_older_copies(&absent) {
            return explanation;
        }

        let members = self.members.len();
        let connected = members - absent.len();
        let needed = self.members_needed();
        if connected < needed {
            let nodes = list_of(&absent);
            return format!(
                "{connected} of {members} members are connected, and {needed} are needed: start \
                 {nodes}. If the missing members are gone for good, stop this node, and run \
                 `cairnlog recover --config FILE`"
            );
        }
        let voters = connected - self.lacking.len();
        if voters < needed {
            return format!(
                "only {voters} of {members} members can vote, and {needed} are needed: the data \
                 directories of {} are new or have lost records. Put the old directories back, or \
                 stop all nodes, and run `cairnlog recover --config FILE` on the one with the most \
                 records",
                list_of(&self.lacking)
            );
        }
        if self.is_manual {
            return match NodeId::new(self.promised_to).filter(|leader| absent.contains(leader)) {
                Some(leader) => format!(
                    "the last leader, node {leader}, is not connected: start it, or `promote` \
                     another node"
                ),
                None => {
                    "coordination is manual, so no leader is elected automatically: `promote` the \
                     node with the most records"
                        .to_owned()
                }
            };
        }
        if let Some(reason) = &self.register.failure {
            let step = match unreachable {
                [] => "check that it is running and reachable".to_owned(),
                nodes => format!("start {}", list_of(nodes)),
            };
            return format!(
                "the epoch store (etcd or the election quorum) is unavailable: {reason}; {step}"
            );
        }
        match &self.election_failure {
            Some(reason) => {
                format!("the last election failed ({reason}); the next one starts soon")
            }
            None => "an election starts soon".to_owned(),
        }
    }

    /// The number of members that must be connected to elect a leader.
    fn members_needed(&self) -> usize {
        match self.members.len() {
            // In a cluster of two, one vote elects a leader.
            2 => 1,
            members if self.is_manual => vote_quorum(members),
            members => commit_quorum(members),
        }
    }

    /// Explains that too many directories were restored from older copies. `None` if enough voters
    /// remain, or the cluster has at most two members.
    fn explain_older_copies(&self, absent: &[NodeId]) -> Option<String> {
        let members = self.members.len();
        // `self.directories` lists only the voters, so it omits the restored directories.
        if members <= 2 || self.directories.len() >= commit_quorum(members) {
            return None;
        }
        let mut older = self.members.clone();
        older.retain(|node| !self.directories.contains_key(node));
        let step = match absent {
            _ if self.is_manual => {
                "Stop all nodes, and run `cairnlog recover --config FILE` on the one with the most \
                 records"
                    .to_owned()
            }
            [] => {
                "No node has all acknowledged records. Restore newer copies of these directories, \
                 or stop all nodes, and run `cairnlog recover --config FILE` on the one with the \
                 most records"
                    .to_owned()
            }
            absent => format!(
                "All members are needed to find the newest records: start {}",
                list_of(absent)
            ),
        };
        Some(format!(
            "the data directories of {} were replaced by older copies. {step}",
            list_of(&older)
        ))
    }
}

/// Why a campaign has failed, for events and for the operator who requested the promotion. `absent`
/// lists the members that are not connected.
pub(super) fn explain_failed_campaign(reason: Reason, absent: &[NodeId]) -> String {
    match reason {
        Reason::TooFewPromises if absent.is_empty() => "too few replicas voted in time".to_owned(),
        Reason::TooFewPromises => {
            format!("too few replicas voted in time: start {}", list_of(absent))
        }
        Reason::TooFarBehind(node) => {
            format!(
                "node {node} has newer records that this node cannot fetch: make node {node} the \
                 leader"
            )
        }
        Reason::Fenced(promise) => {
            format!(
                "the vote for epoch {} has already gone to node {}",
                promise.epoch, promise.leader.node
            )
        }
        Reason::NoMember => {
            "this node is not a voter: it is not a member of the cluster, or its data directory \
             has lost records"
                .to_owned()
        }
        Reason::Lineage => {
            "this log now continues in another cluster, after a forced promotion, rollback or \
             restore"
                .to_owned()
        }
        Reason::OldMembers => "the membership changed during the election".to_owned(),
        Reason::NotBegun => {
            "the new epoch could not be written to the log: check whether the disk is full"
                .to_owned()
        }
        Reason::NotFetched => {
            "this node could not fetch its missing records from another replica in time".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_protocol::lineages::Conflict;

    use super::*;
    use crate::driver::node_status::RegisterState;

    fn node(number: u64) -> NodeId {
        NodeId::new(number).expect("not 0")
    }

    fn status(connected: &[u64], counting: &[u64]) -> NodeStatus {
        NodeStatus {
            members: [1, 2, 3].map(node).to_vec(),
            connected: connected.iter().copied().map(node).collect(),
            directories: counting.iter().map(|number| (node(*number), 7)).collect(),
            ..NodeStatus::default()
        }
    }

    #[test]
    fn missing_nodes_and_the_next_step_are_named() {
        let because = |status: &NodeStatus| status.explain_missing_leader(node(1), &[node(3)]);
        let all = status(&[2, 3], &[1, 2, 3]);
        assert_eq!(because(&all), "an election starts soon");
        let alone = because(&status(&[], &[1, 2, 3]));
        assert!(alone.contains("1 of 3 members") && alone.contains("start nodes 2, 3"), "{alone}");
        let newest = vec![node(2)];
        let behind =
            NodeStatus { register: RegisterState { newest, failure: None }, ..all.clone() };
        assert!(because(&behind).ends_with("start node 2"), "{}", because(&behind));
        let silent = RegisterState { failure: Some("late".to_owned()), newest: Vec::new() };
        let silent = NodeStatus { register: silent, ..all.clone() };
        assert!(because(&silent).ends_with(": late; start node 3"), "{}", because(&silent));
        let manual = NodeStatus { is_manual: true, promised_to: 2, ..status(&[3], &[1, 2, 3]) };
        assert!(
            because(&manual).contains("node 2, is not connected: start it"),
            "{}",
            because(&manual)
        );
        let stopped = NodeStatus { conflict: Some(Conflict::Disputed), ..status(&[], &[1]) };
        assert!(because(&stopped).contains("--keep-members"), "{}", because(&stopped));
    }

    #[test]
    fn older_copies_are_not_given_up() {
        let restored = status(&[2], &[3]).explain_missing_leader(node(1), &[]);
        assert!(
            restored.contains("nodes 1, 2 were replaced by older")
                && restored.ends_with("start node 3"),
            "{restored}"
        );
        let lacking = status(&[2, 3], &[3]).explain_missing_leader(node(1), &[]);
        assert!(lacking.contains("cairnlog recover"), "{lacking}");
    }
}
