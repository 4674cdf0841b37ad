//! The membership of a cluster: which nodes vote, each with one particular data directory.
//!
//! A set is one version of the membership. It is valid from some epoch on. A directory is
//! identified by its incarnation, a random id. A member counts for quorums unless it has a *lost
//! directory*, which was restored from an older copy.
//!
//! Invariants
//!
//! - MEMBERS-1. Nodes that learn of the same sets in different order end with the same set. Test:
//!   `sets_merge_in_any_order`.
//! - MEMBERS-2. A directory that has lost promises or records does not count before a later set
//!   readmits it. Tests: `a_lost_directory_does_not_count`, `a_readmitted_directory_counts`.
//!
//! The name of a directory in a set is its incarnation, plus a counter in the highest 8 bits that
//! grows each time a lost directory is readmitted. So a stale report of a loss, which uses the old
//! name, does not affect a readmitted directory.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_engine::answers::Epoch;

use super::node_id::NodeId;
use crate::layout::{UpTo, layout};

pub use super::quorum::{commit_quorum, vote_quorum};

/// Maximum number of nodes in a cluster. The limit comes from the size of the log's metadata, in
/// which a node stores the members.
pub const MEMBERS_MAX: usize = 12;
/// The minimum number of members after a removal. With only two, the failure of either would leave
/// no majority.
pub const MEMBERS_MIN: usize = 3;

/// Added to the name of a directory each time it is readmitted.
const READMISSION_INCREMENT: u128 = 1 << 120;

/// Stands in a set for the directory of a node that has not joined yet (see `growth`). Incarnations
/// are random, so no directory has this name. It is stored and sent, and must not change.
pub(super) const PLACEHOLDER: u128 = 0x0061_7761_6974_6564_2072_6570_6c69_6361;

/// Whether `name`, an entry of a set, refers to the directory with this incarnation.
#[must_use]
pub fn is_same_directory(name: u128, incarnation: u128) -> bool {
    // The XOR is a multiple of `READMISSION_INCREMENT` exactly if the lower 120 bits are equal. The
    // bits above them hold the count of readmissions.
    (name ^ incarnation).is_multiple_of(READMISSION_INCREMENT)
}

/// A set: one version of the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Members {
    /// The epoch in which the set took effect; [`Epoch::NONE`] for the first set of a cluster.
    pub since: Epoch,
    /// The name of each node's directory. Empty before the cluster is created.
    pub directories: BTreeMap<NodeId, u128>,
    /// Nodes that do not count, because their directory was restored from an older copy.
    pub lost: BTreeSet<NodeId>,
}

impl Members {
    /// The number of members, from which quorum sizes are derived. It includes the members in
    /// `lost`.
    #[must_use]
    pub fn len(&self) -> usize {
        self.directories.len()
    }

    /// The member that owns the directory with this incarnation.
    #[must_use]
    pub fn node_of(&self, incarnation: u128) -> Option<NodeId> {
        self.directories.keys().copied().find(|node| self.has(*node, incarnation))
    }

    /// Whether the set is unknown, because the cluster is not created yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.directories.is_empty()
    }

    /// Whether the node can be removed. At least `MEMBERS_MIN` members must remain, so that any one
    /// of them may fail. A node in `lost` cannot be removed, because the removal would erase the
    /// record of its loss.
    #[must_use]
    pub fn can_spare(&self, node: NodeId) -> bool {
        let is_intact = self.directories.contains_key(&node) && !self.lost.contains(&node);
        is_intact && self.len() > MEMBERS_MIN
    }

    /// Whether the votes and acknowledgements of this directory count.
    #[must_use]
    pub fn counts(&self, node: NodeId, incarnation: u128) -> bool {
        self.has(node, incarnation) && !self.lost.contains(&node)
    }

    /// Whether this directory is in the set, even if it is lost. See also [`Members::counts`].
    #[must_use]
    pub fn has(&self, node: NodeId, incarnation: u128) -> bool {
        self.directories.get(&node).is_some_and(|name| is_same_directory(*name, incarnation))
    }

    /// Whether the node is in the set with a directory of its own, and not with a placeholder.
    pub fn has_joined(&self, node: NodeId) -> bool {
        self.directories.get(&node).is_some_and(|name| *name != PLACEHOLDER)
    }

    /// Whether the node counts for the size of quorums, but has not joined yet.
    pub fn has_placeholder(&self, node: NodeId) -> bool {
        self.directories.get(&node) == Some(&PLACEHOLDER)
    }

    /// The name that a later set must give this directory to make it a voter: the incarnation of a
    /// new directory, or the old name with a higher counter for a lost one. `None` if the directory
    /// counts already.
    pub(super) fn admitted(&self, node: NodeId, incarnation: u128) -> Option<u128> {
        match self.directories.get(&node) {
            Some(name) if is_same_directory(*name, incarnation) => {
                self.lost.contains(&node).then(|| name.wrapping_add(READMISSION_INCREMENT))
            }
            _ => Some(incarnation),
        }
    }

    /// The voters, each with the name of its directory.
    pub fn counting(&self) -> impl Iterator<Item = (NodeId, u128)> {
        self.directories
            .iter()
            .filter(|(node, _)| !self.lost.contains(node))
            .map(|(node, name)| (*node, *name))
    }

    /// Marks as lost each directory that is lost in `other`, and has the same name in both sets.
    pub(crate) fn adopt_losses(&mut self, other: &Members) {
        for node in &other.lost {
            if let Some(name) = self.directories.get(node)
                && other.directories.get(node) == Some(name)
            {
                self.lost.insert(*node);
            }
        }
    }

    /// Merges a set that another node knows. Returns whether this set changed.
    pub(super) fn merge(&mut self, other: &Members) -> bool {
        if self.is_empty() || other.is_empty() {
            return false;
        }

        let is_other_newer = other.since > self.since;
        let mut merged = if is_other_newer { other.clone() } else { self.clone() };
        let older = if is_other_newer { &*self } else { other };
        merged.adopt_losses(older);

        let has_changed = merged != *self;
        *self = merged;
        has_changed
    }
}

layout! {
    /// The encoded form of one member of a set.
    struct StoredMember {
        directory: u128,
        is_lost: bool,
    }

    /// The encoded form of a set.
    struct Stored {
        since: Epoch as PromisedEpoch,
        members: BTreeMap<NodeId, StoredMember> as UpTo<MEMBERS_MAX>,
    }

    impl Layout<Members> for Members as Stored {
        Stored::of,
        |stored| Ok(Stored::into_members(stored))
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

impl Stored {
    fn of(set: &Members) -> Stored {
        let mut members = BTreeMap::new();
        for (&node, &directory) in &set.directories {
            members.insert(node, StoredMember { directory, is_lost: set.lost.contains(&node) });
        }
        Stored { since: set.since, members }
    }

    fn into_members(self) -> Members {
        let mut set = Members { since: self.since, ..Members::default() };
        for (node, member) in self.members {
            set.directories.insert(node, member.directory);
            if member.is_lost {
                set.lost.insert(node);
            }
        }
        set
    }
}

/// The sets that must vote for an epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Sets {
    /// The set whose acknowledgements count in the epoch.
    pub members: Members,
    /// The other sets since the last epoch that is known to have committed a batch. Each of them
    /// may have committed records.
    pub earlier: Vec<Members>,
}

impl Sets {
    /// The sets of an epoch that does not change the members.
    #[must_use]
    pub fn of(members: Members) -> Sets {
        Sets { members, earlier: Vec::new() }
    }

    /// Whether these votes elect a leader. Each vote consists of the voter, its incarnation, and
    /// the epoch of its last durable batch.
    ///
    /// A vote quorum of each set is needed. Exception: a set is skipped if some voter holds a batch
    /// that was written after a newer set took effect. The leader that wrote this batch already had
    /// every record that the older set committed.
    ///
    /// If too many directories of a set have lost data, all of its directories must vote, including
    /// the lost ones. Then the most complete remaining replica is among the voters.
    #[must_use]
    pub fn is_elected_by(&self, votes: &[(NodeId, u128, Epoch)]) -> bool {
        let newest_batch_epoch = votes.iter().map(|(_, _, epoch)| *epoch).max();
        for set in self.iter() {
            if newest_batch_epoch.is_some_and(|epoch| self.is_superseded(set, epoch)) {
                continue;
            }

            let valid_votes =
                votes.iter().filter(|(node, incarnation, _)| set.counts(*node, *incarnation));
            let have_all_voted = set.directories.keys().all(|member| {
                votes
                    .iter()
                    .any(|(node, incarnation, _)| node == member && set.has(*node, *incarnation))
            });
            if valid_votes.count() < vote_quorum(set.len()) && !have_all_voted {
                return false;
            }
        }
        true
    }

    /// Whether a set newer than `set` was already in effect in `batch_epoch`.
    fn is_superseded(&self, set: &Members, batch_epoch: Epoch) -> bool {
        self.iter().any(|later| later.since > set.since && later.since <= batch_epoch)
    }

    /// All sets that must vote, the newest first.
    pub fn iter(&self) -> impl Iterator<Item = &Members> {
        std::iter::once(&self.members).chain(&self.earlier)
    }

    /// Adopts, in each set, the entries of `other.lost` that concern the same directories.
    pub(crate) fn adopt_losses(&mut self, other: &Members) {
        self.members.adopt_losses(other);
        for set in &mut self.earlier {
            set.adopt_losses(other);
        }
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
    use crate::common_tests::node_id as node;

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
                let mut merged = all[first].clone();
                for theirs in order {
                    merged.merge(theirs);
                }
                assert_eq!(merged, expected, "from {first} by {step}");
                assert!(!merged.merge(&expected));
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
