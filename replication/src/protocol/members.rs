//! The set of replicas whose votes and acknowledgements count: one directory for each node, from
//! some epoch on.
//!
//! Invariants
//!
//! - M1. Nodes that learn of the same sets in different order end with the same set. Test:
//!   `sets_merge_in_any_order`.
//! - M2. A directory that has lost promises or records does not count before a later set readmits
//!   it. Tests: `a_lost_directory_does_not_count`, `a_readmitted_directory_counts`.
//!
//! A set names a directory by its incarnation. The highest 8 bits also count how often the
//! directory was readmitted. So nodes can tell whether a loss was before or after that.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_engine::answers::Epoch;

use super::node_id::NodeId;
use crate::layout::{UpTo, layout};

pub use super::quorum::{commit_quorum, vote_quorum};

// Deprecated names.
#[doc(hidden)]
pub use self::MembershipChange as Wish;

/// Most nodes of a cluster, which is what a node can store beside its log.
pub const MEMBERS_MAX: usize = 12;
/// Members that must remain after a removal. Two would be too few: they have no majority without
/// each other.
pub(crate) const MEMBERS_MIN: usize = 3;

/// Added to the name of a directory each time it is readmitted.
const READMITTED: u128 = 1 << 120;

/// Whether this name in a set is that of the directory.
#[must_use]
pub fn is_same_directory(named: u128, incarnation: u128) -> bool {
    (named ^ incarnation).is_multiple_of(READMITTED)
}

/// A set of replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Members {
    /// The epoch for which the set was named; [`Epoch::NONE`] for the first set of a cluster.
    pub since: Epoch,
    /// The name of each node's directory. Empty before the cluster is created.
    pub directories: BTreeMap<NodeId, u128>,
    /// Nodes whose directory is an older copy of itself, so it does not count.
    pub lost: BTreeSet<NodeId>,
}

impl Members {
    /// Number of replicas for quorums. It includes the members in `lost`.
    #[must_use]
    pub fn len(&self) -> usize {
        self.directories.len()
    }

    /// The node that has this directory.
    #[must_use]
    pub fn node_of(&self, incarnation: u128) -> Option<NodeId> {
        let has_it = |(_, named): &(&NodeId, &u128)| is_same_directory(**named, incarnation);
        self.directories.iter().find(has_it).map(|(node, _)| *node)
    }

    /// Whether the set is unknown, because the cluster is not created yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.directories.is_empty()
    }

    /// Whether the node can be removed. At least `MEMBERS_MIN` members must remain, so that any one
    /// of them may fail. The directory must not be in `lost`, because that would be forgotten.
    #[must_use]
    pub fn can_spare(&self, node: NodeId) -> bool {
        let is_whole = self.directories.contains_key(&node) && !self.lost.contains(&node);
        is_whole && self.len() > MEMBERS_MIN
    }

    /// Whether the votes and acknowledgements of this directory count.
    #[must_use]
    pub fn counts(&self, node: NodeId, incarnation: u128) -> bool {
        self.has(node, incarnation) && !self.lost.contains(&node)
    }

    /// Whether this directory is in the set. It does not count if it has lost data.
    #[must_use]
    pub fn has(&self, node: NodeId, incarnation: u128) -> bool {
        self.directories.get(&node).is_some_and(|named| is_same_directory(*named, incarnation))
    }

    /// The name of this directory in a later set in which it counts. `None` if it counts already.
    pub(super) fn admitted(&self, node: NodeId, incarnation: u128) -> Option<u128> {
        match self.directories.get(&node) {
            Some(named) if is_same_directory(*named, incarnation) => {
                self.lost.contains(&node).then(|| named.wrapping_add(READMITTED))
            }
            _ => Some(incarnation),
        }
    }

    /// The directories that count.
    pub fn counting(&self) -> impl Iterator<Item = (NodeId, u128)> {
        let all = self.directories.iter().map(|(node, directory)| (*node, *directory));
        all.filter(|(node, _)| !self.lost.contains(node))
    }

    /// Adopts the entries of `lost` that concern the same directories.
    pub(crate) fn lose(&mut self, theirs: &Members) {
        let lost = theirs.lost.iter().filter(|node| {
            self.directories.get(node).is_some_and(|own| theirs.directories.get(node) == Some(own))
        });
        self.lost.extend(lost.copied().collect::<Vec<_>>());
    }

    /// Merges a set that another node knows. Returns whether this set changed.
    pub(super) fn merge(&mut self, theirs: &Members) -> bool {
        if self.is_empty() || theirs.is_empty() {
            return false;
        }
        let (newer, older) =
            if theirs.since > self.since { (theirs, &*self) } else { (&*self, theirs) };
        let mut heard = newer.clone();
        heard.lose(older);
        let is_news = heard != *self;
        *self = heard;
        is_news
    }
}

layout! {
    /// The bytes of a set: for each member its directory, and whether that is lost.
    struct Stored {
        since: Epoch as PromisedEpoch,
        members: BTreeMap<NodeId, (u128, bool)> as UpTo<MEMBERS_MAX>,
    }

    impl Layout<Members> for Members as Stored {
        |set| {
            let member = |(node, directory): (&NodeId, &u128)| (*node, (*directory, set.lost.contains(node)));
            Stored { since: set.since, members: set.directories.iter().map(member).collect() }
        },
        |Stored { since, members }| {
            let lost = members.iter().filter(|(_, (_, is_lost))| *is_lost).map(|(node, _)| *node).collect();
            let directories = members.into_iter().map(|(node, (directory, _))| (node, directory)).collect();
            Ok(Members { since, directories, lost })
        }
    }

    /// A change of the members that an operator requests.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct MembershipChange {
        /// The node to add or remove.
        pub node: NodeId,
        /// True to add the node, false to remove it.
        pub counts: bool,
    }
}

/// The sets that must vote for an epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Sets {
    /// The set whose acknowledgements count in the epoch.
    pub members: Members,
    /// Other sets since the last active epoch, that one's included. Each of them may have committed
    /// records.
    pub earlier: Vec<Members>,
}

impl Sets {
    /// The sets of an epoch that does not change the members.
    #[must_use]
    pub fn of(members: Members) -> Sets {
        Sets { members, earlier: Vec::new() }
    }

    /// Whether these votes elect a leader. Each vote has a node, its directory, and the epoch of
    /// its last durable batch.
    ///
    /// A vote quorum of each set is needed. Exception: a set does not matter if a voter has a batch
    /// of a later set's first epoch, or of an epoch after it. The leader of that epoch had every
    /// record committed before.
    ///
    /// If too many directories of a set have lost data, all of them must vote, these included. Then
    /// no copy of the log is left out.
    #[must_use]
    pub fn is_elected_by(&self, promised: &[(NodeId, u128, Epoch)]) -> bool {
        let begun = promised.iter().map(|(.., epoch)| *epoch).max();
        let is_replaced = |set: &&Members| {
            self.iter().any(|next| next.since > set.since && Some(next.since) <= begun)
        };
        self.iter().filter(|set| !is_replaced(set)).all(|set| {
            let counts =
                promised.iter().filter(|(node, directory, _)| set.counts(*node, *directory));
            let has_voted = |(node, named): (&NodeId, &u128)| {
                promised.iter().any(|(of, its, _)| of == node && is_same_directory(*named, *its))
            };
            counts.count() >= vote_quorum(set.len()) || set.directories.iter().all(has_voted)
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Members> {
        std::iter::once(&self.members).chain(&self.earlier)
    }

    pub(crate) fn lose(&mut self, theirs: &Members) {
        self.members.lose(theirs);
        self.earlier.iter_mut().for_each(|set| set.lose(theirs));
    }
}

impl FromIterator<(NodeId, u128)> for Members {
    fn from_iter<T: IntoIterator<Item = (NodeId, u128)>>(directories: T) -> Members {
        Members { directories: directories.into_iter().collect(), ..Members::default() }
    }
}

impl<const N: usize> From<[(NodeId, u128); N]> for Members {
    fn from(directories: [(NodeId, u128); N]) -> Members {
        directories.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::common_tests::node_id as node;

    fn members(since: u64, third: u128, lost: &[u64]) -> Members {
        let set: Members = [(node(1), 11), (node(2), 12), (node(3), third)].into();
        Members { since: Epoch::new(since), lost: lost.iter().copied().map(node).collect(), ..set }
    }

    #[test]
    fn sets_merge_in_any_order() {
        let all =
            [members(0, 13, &[]), members(0, 13, &[3]), members(4, 23, &[2]), members(4, 23, &[1])];
        let expected = members(4, 23, &[1, 2]);
        for first in 0..all.len() {
            for step in [1, 3] {
                let order = (0..all.len()).map(|nth| &all[(first + nth * step) % all.len()]);
                let mut heard = all[first].clone();
                for theirs in order {
                    heard.merge(theirs);
                }
                assert_eq!(heard, expected, "from {first} by {step}");
                assert!(!heard.merge(&expected));
            }
        }
        let mut nothing = Members::default();
        assert!(!nothing.merge(&expected), "a node without members cannot merge");
    }

    #[test]
    fn a_lost_directory_does_not_count() {
        let mut known = members(0, 13, &[3]);
        assert!(!known.counts(node(3), 13) && known.counts(node(1), 11));
        // The node that named this set did not know of the loss.
        assert!(known.merge(&members(4, 13, &[])));
        assert!(!known.counts(node(3), 13));
        assert!(known.merge(&members(5, 23, &[])));
        assert!(known.counts(node(3), 23) && !known.counts(node(3), 13));
        assert!(!known.counts(node(4), 0));
    }

    #[test]
    fn a_readmitted_directory_counts() {
        let lost = members(4, 13, &[2, 3]);
        assert_eq!((lost.admitted(node(1), 11), lost.admitted(node(1), 77)), (None, Some(77)));
        let mut later = members(5, lost.admitted(node(3), 13).expect("it was lost"), &[]);
        // Node 2 was lost before, and was not readmitted.
        for _ in 0..2 {
            later.merge(&lost);
            assert!(later.counts(node(3), 13) && !later.counts(node(2), 12));
        }
        assert_eq!((later.node_of(13), later.admitted(node(3), 13)), (Some(node(3)), None));
        // It can be lost and readmitted again.
        later.lost.insert(node(3));
        let again = members(6, later.admitted(node(3), 13).expect("it was lost"), &[]);
        assert!(later.merge(&again) && later.counts(node(3), 13));
    }

    /// Too many directories are older copies of themselves.
    #[test]
    fn all_directories_vote_if_too_few_are_whole() {
        let sets = Sets::of(members(4, 13, &[1, 2]));
        let vote = |number, directory| (node(number), directory, Epoch::new(4));
        assert!(!sets.is_elected_by(&[vote(2, 12), vote(3, 13)]));
        assert!(!sets.is_elected_by(&[vote(1, 99), vote(2, 12), vote(3, 13)]), "another directory");
        assert!(sets.is_elected_by(&[vote(1, 11), vote(2, 12), vote(3, 13)]));
    }
}
