//! The standbys in the roster: the nodes that copy the log without being members.
//!
//! Each node has a counter, which is odd while the node is a standby. Counters only grow, and a
//! merge keeps the higher one. So a node that was down cannot bring back a removed standby.

use std::collections::BTreeMap;

use cairnlog_protocol::layout::{Decoder, Layout, Malformed, Sink, UpTo};
use cairnlog_protocol::node_id::NodeId;

use super::NODES_MAX;
use crate::node::peers::facts::Facts;

/// The key of the facts. Each value is a list of `NODE:COUNTER`.
const STANDBYS: &str = "standbys";
/// This many entries fit in the 256 bytes of a fact.
const ENTRIES_PER_FACT: usize = 8;

/// The nodes that are or were standbys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Standbys {
    counters: BTreeMap<NodeId, u32>,
}

impl Standbys {
    pub(super) fn current(&self) -> impl Iterator<Item = NodeId> {
        self.counters.iter().filter(|(_, counter)| *counter % 2 == 1).map(|(node, _)| *node)
    }

    pub(super) fn add(&mut self, node: NodeId) {
        let counter = self.counters.get(&node).copied().unwrap_or(0);
        self.raise(node, counter | 1);
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        if let Some(counter) = self.counters.get_mut(&node) {
            *counter = counter.saturating_add(*counter % 2);
        }
    }

    pub(super) fn merge(&mut self, other: Standbys) {
        for (node, counter) in other.counters {
            self.raise(node, counter);
        }
    }

    fn raise(&mut self, node: NodeId, counter: u32) {
        if self.counters.len() < NODES_MAX || self.counters.contains_key(&node) {
            let known = self.counters.entry(node).or_default();
            *known = counter.max(*known);
        }
    }

    pub(super) fn facts(&self) -> Facts {
        let entries: Vec<String> =
            self.counters.iter().map(|(node, counter)| format!("{node}:{counter}")).collect();
        let values = entries.chunks(ENTRIES_PER_FACT).map(|entries| entries.join(","));
        values.map(|value| (STANDBYS.to_owned(), value)).collect()
    }

    pub(super) fn of(facts: &Facts) -> Standbys {
        let values = facts.iter().filter(|(key, _)| key == STANDBYS).map(|(_, value)| value);
        let mut standbys = Standbys::default();
        for (node, counter) in values.flat_map(|value| value.split(',')).filter_map(parse_entry) {
            standbys.raise(node, counter);
        }
        standbys
    }
}

fn parse_entry(entry: &str) -> Option<(NodeId, u32)> {
    let (node, counter) = entry.split_once(':')?;
    Some((NodeId::new(node.parse().ok()?)?, counter.parse().ok()?))
}

/// The last field of the file. Release 0.1.5 ignores it, and writes none.
impl Layout for Standbys {
    const BYTES_MIN: usize = 0;

    fn put(standbys: &Standbys, out: &mut impl Sink) {
        <UpTo<NODES_MAX> as Layout<BTreeMap<NodeId, u32>>>::put(&standbys.counters, out);
    }

    fn take(from: &mut Decoder<'_>) -> Result<Standbys, Malformed> {
        if from.left() == 0 {
            return Ok(Standbys::default());
        }
        let counters = <UpTo<NODES_MAX> as Layout<BTreeMap<NodeId, u32>>>::take(from)?;
        Ok(Standbys { counters })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outdated_peer_neither_brings_back_nor_removes_a_standby() {
        let node = NodeId::FIRST;
        let mut standbys = Standbys::default();
        standbys.add(node);
        let before_removal = standbys.facts();
        standbys.remove(node);
        standbys.remove(node);
        standbys.merge(Standbys::of(&before_removal));
        assert_eq!(standbys.current().count(), 0);

        let before_return = standbys.facts();
        standbys.add(node);
        standbys.add(node);
        standbys.merge(Standbys::of(&before_return));
        assert_eq!(Vec::from_iter(standbys.current()), [node]);
    }

    #[test]
    fn the_longest_entries_fit_in_their_facts() {
        let mut standbys = Standbys::default();
        for node in (u64::MAX - 200..u64::MAX).filter_map(NodeId::new) {
            standbys.raise(node, u32::MAX);
        }
        let facts = standbys.facts();
        assert_eq!(facts.len(), 8);
        assert!(facts.iter().all(|(_, entries)| entries.len() <= 256));
        assert_eq!(Standbys::of(&facts), standbys);
    }

    #[test]
    fn a_file_without_the_field_has_no_standbys() {
        assert_eq!(Decoder::new(&[]).take::<Standbys>().ok(), Some(Standbys::default()));
    }
}
