//! Explains why no node leads, and what an operator can do.
//!
//! Every message that reports a missing leader uses this text. It names the nodes that are needed,
//! and the next step.

use super::node_status::{NodeStatus, list_of};
use crate::protocol::node_id::NodeId;
use crate::protocol::quorum::{commit_quorum, vote_quorum};

impl NodeStatus {
    /// The members that are not connected to this node, `own`.
    pub(crate) fn absent(&self, own: NodeId) -> Vec<NodeId> {
        let is_there = |node: &NodeId| *node == own || self.connected.contains(node);
        self.members.iter().copied().filter(|node| !is_there(node)).collect()
    }

    /// Why this node, `own`, knows no leader, and the next step. `unreachable`: the configured
    /// nodes without a connection.
    pub(crate) fn leaderless_because(&self, own: NodeId, unreachable: &[NodeId]) -> String {
        if let Some(conflict) = self.conflict {
            return conflict.to_string();
        }
        let absent = self.absent(own);
        let members = self.members.len();
        if !self.register.newest.is_empty() {
            let nodes = list_of(&self.register.newest);
            return format!(
                "{nodes} continued alone, and has records that this node lacks: start {nodes}"
            );
        }
        if let Some(lacking) = self.older_copies(&absent) {
            return lacking;
        }
        let needed = if self.is_manual { vote_quorum(members) } else { commit_quorum(members) };
        // With a register, one of two replicas can lead.
        let needed = if members == 2 { 1 } else { needed };
        if members - absent.len() < needed {
            let nodes = list_of(&absent);
            return format!(
                "{} of {members} members are connected, and {needed} are needed: start {nodes}. If they are gone for \
                 good, continue with `promote --force`",
                members - absent.len()
            );
        }
        let voters = members - absent.len() - self.lacking.len();
        if voters < needed {
            return format!(
                "the directories of {} are new or have lost records: {voters} of {members} members can vote, and {needed} \
                 are needed. Put the old directories back, or continue with the node that has most (`promote --force`)",
                list_of(&self.lacking)
            );
        }
        if self.is_manual {
            return match NodeId::new(self.promised_to).filter(|leader| absent.contains(leader)) {
                Some(leader) => format!("node {leader} led: start it, or `promote` another node"),
                None => "an operator chooses the leader: `promote` the node with the most records"
                    .to_owned(),
            };
        }
        if let Some(reason) = &self.register.failure {
            let step = match unreachable {
                [] => "check the register of epochs".to_owned(),
                nodes => format!("start {}", list_of(nodes)),
            };
            return format!("the register of epochs does not answer ({reason}): {step}");
        }
        match &self.election_failure {
            Some(reason) => format!("the last election failed, the next one starts soon: {reason}"),
            None => "an election starts soon".to_owned(),
        }
    }

    /// Too many directories were restored from older copies.
    fn older_copies(&self, absent: &[NodeId]) -> Option<String> {
        let members = self.members.len();
        if members <= 2 || self.directories.len() >= commit_quorum(members) {
            return None;
        }
        let is_older = |node: &NodeId| !self.directories.contains_key(node);
        let older: Vec<NodeId> = self.members.iter().copied().filter(is_older).collect();
        let step = match absent {
            _ if self.is_manual => {
                "Continue with the one that has most (`promote --force`)".to_owned()
            }
            [] => "None has all records that were acknowledged. Put back newer copies, or continue with the one that has \
                   most (`promote --force`)"
                .to_owned(),
            absent => format!("All members are needed to find the newest records: start {}", list_of(absent)),
        };
        Some(format!(
            "the directories of {} are older copies of themselves. {step}",
            list_of(&older)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::node_status::RegisterState;
    use crate::protocol::lineages::Conflict;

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
        let because = |status: &NodeStatus| status.leaderless_because(node(1), &[node(3)]);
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
        assert!(because(&silent).ends_with("(late): start node 3"), "{}", because(&silent));
        let manual = NodeStatus { is_manual: true, promised_to: 2, ..status(&[3], &[1, 2, 3]) };
        assert!(because(&manual).contains("node 2 led: start it"), "{}", because(&manual));
        let stopped = NodeStatus { conflict: Some(Conflict::Disputed), ..status(&[], &[1]) };
        assert!(because(&stopped).contains("--keep-members"), "{}", because(&stopped));
    }

    #[test]
    fn older_copies_are_not_given_up() {
        let restored = status(&[2], &[3]).leaderless_because(node(1), &[]);
        assert!(
            restored.contains("nodes 1, 2 are older") && restored.ends_with("start node 3"),
            "{restored}"
        );
        let lacking = status(&[2, 3], &[3]).leaderless_because(node(1), &[]);
        assert!(lacking.contains("promote --force"), "{lacking}");
    }
}
