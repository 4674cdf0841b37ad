//! Decides which lineage a node with `serve --adopt` joins. No I/O.
//!
//! A lineage is one history of a log: a restore, a rollback or a forced promotion starts a new one,
//! and gives up the old ones. An *open lineage* is one that no operator has given up.

use std::collections::BTreeMap;

use cairnlog_protocol::divergence::Summary;
use cairnlog_protocol::lineages::Lineages;
use cairnlog_protocol::node_id::NodeId;

/// Finds the lineage that a node with `serve --adopt` joins.
#[derive(Debug)]
pub struct Adoption {
    own_lineage: u128,
    /// All lineages that this node knows, and whether they are given up.
    pub lineages: Lineages,
    /// The lineages of the connected nodes.
    nodes: BTreeMap<NodeId, u128>,
}

/// What the node does next, given what the other nodes have reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Choice {
    /// Join this lineage.
    Join(u128),
    /// This node's lineage and another lineage are both open, and this node yields. The value marks
    /// this node's lineage as given up. Send it to the nodes in the other lineage for confirmation.
    GiveWay(Lineages),
    /// Keep the current lineage, because all other nodes are in it too.
    Stay,
    /// Wait for other nodes.
    Wait,
}

impl Adoption {
    /// `stored` is the content of the node's lineage file.
    pub fn new(own_log: &Summary, stored: &Lineages) -> Adoption {
        let own_lineage = own_log.lineage_id;
        let mut lineages = Lineages::of(own_log);
        lineages.merge(own_lineage, stored);
        let last_lineage =
            own_log.epochs.last().map_or(own_lineage, |boundary| boundary.start.lineage_id);
        if last_lineage != own_lineage && !stored.known.contains_key(&own_lineage) {
            // A repair has rebuilt the superblock with a new lineage id. The node really belongs to
            // the lineage of its last epoch, so mark the new id as given up and that lineage as
            // open.
            lineages.note(own_lineage, true);
            lineages.note(last_lineage, false);
        }
        Adoption { own_lineage, lineages, nodes: BTreeMap::new() }
    }

    /// Notes that the connection to a node has ended.
    pub fn handle_disconnected(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Handles a report from `node`: its own `lineage_id`, and all lineages that it knows.
    pub fn handle_lineages(&mut self, node: NodeId, lineage_id: u128, reported: &Lineages) {
        // Ignore a node that has given up its own lineage: it cannot be joined, and may itself be
        // looking for a lineage.
        if !reported.is_given_up(lineage_id) {
            self.lineages.merge(self.own_lineage, reported);
            self.nodes.insert(node, lineage_id);
        }
    }

    /// Whether `node` has reported a lineage that differs from this node's lineage.
    pub fn is_foreign(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|lineage_id| *lineage_id != self.own_lineage)
    }

    /// Decides the node's next step. `others` are the other nodes in the configuration.
    pub fn choose(&self, mut others: impl Iterator<Item = NodeId>) -> Choice {
        // `known` maps each lineage to whether it is given up.
        let is_other_open_lineage = |lineage_id: &&u128| {
            **lineage_id != self.own_lineage && self.lineages.known.get(lineage_id) == Some(&false)
        };
        match self.nodes.values().find(is_other_open_lineage) {
            Some(lineage_id) if self.lineages.is_given_up(self.own_lineage) => {
                Choice::Join(*lineage_id)
            }
            Some(_) => {
                let mut lineages = self.lineages.clone();
                lineages.note(self.own_lineage, true);
                Choice::GiveWay(lineages)
            }
            None if others.all(|node| self.nodes.get(&node) == Some(&self.own_lineage)) => {
                Choice::Stay
            }
            None => Choice::Wait,
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::answers::Epoch;
    use cairnlog_engine::replica::EpochBoundary;
    use cairnlog_format::batch::EpochStart;

    use super::*;

    fn node(number: u64) -> NodeId {
        NodeId::new(number).expect("not 0")
    }

    /// The last lineage is open, those before it are given up.
    fn known(lineages: &[u128]) -> Lineages {
        let last_lineage = lineages.last();
        let known =
            lineages.iter().map(|lineage| (*lineage, Some(lineage) != last_lineage)).collect();
        Lineages { log_id: 1, known }
    }

    /// The choice of a node of the last of `own_log`, when node 2 of the last of `reported` is
    /// connected.
    fn choice(own_log: &[u128], reported: &Lineages, lineage_id: u128) -> Choice {
        let own_lineage = *own_log.last().expect("it has one");
        let summary = Summary { lineage_id: own_lineage, ..Summary::empty(1) };
        let mut adoption = Adoption::new(&summary, &known(own_log));
        adoption.handle_lineages(node(2), lineage_id, reported);
        adoption.choose([node(2)].into_iter())
    }

    #[test]
    fn only_a_lineage_that_continues_this_log_is_joined() {
        assert_eq!(choice(&[1], &known(&[1]), 1), Choice::Stay);
        assert_eq!(choice(&[1], &known(&[1, 2]), 2), Choice::Join(2));
        assert_eq!(choice(&[1, 2], &known(&[1]), 1), Choice::Wait, "the other log is older");
        assert_eq!(choice(&[1], &known(&[3]), 3), Choice::Wait, "they have nothing in common");
        let other = Lineages { log_id: 9, ..known(&[1, 2]) };
        assert_eq!(choice(&[1], &other, 2), Choice::Wait, "another log");
    }

    #[test]
    fn a_node_with_a_new_superblock_returns() {
        let start = EpochStart { lineage_id: 1, incarnation: 5, nonce: 5 };
        let boundary = EpochBoundary { epoch: Epoch::new(1), start, after: (0, 0) };
        let summary = Summary { lineage_id: 9, epochs: vec![boundary], ..Summary::empty(1) };
        let mut adoption = Adoption::new(&summary, &Lineages::default());
        adoption.handle_lineages(node(2), 1, &known(&[1]));
        assert_eq!(adoption.choose([node(2)].into_iter()), Choice::Join(1));
    }

    #[test]
    fn one_of_two_new_lineages_gives_way() {
        let Choice::GiveWay(proposal) = choice(&[1, 2], &known(&[1, 3]), 3) else {
            panic!("disputed")
        };
        assert_eq!(
            proposal,
            Lineages { log_id: 1, known: [(1, true), (2, true), (3, false)].into() }
        );
        // Node 2 confirms it.
        assert_eq!(choice(&[1, 2], &proposal, 3), Choice::Join(3));
        // If both nodes want to join the other one, neither does.
        assert_eq!(choice(&[1, 3], &proposal, 2), Choice::Wait);
    }
}
