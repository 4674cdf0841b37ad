//! Sizes of quorums, and the commit rule.
//!
//! Invariant QUORUM-1: every commit quorum of a given membership shares a replica with every vote
//! quorum, and with every other commit quorum. Test: `quorums_overlap`.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LogPosition;

use super::segment_offset::SegmentOffset;

/// How many of `n` replicas must have a record on disk to commit it.
#[must_use]
pub const fn commit_quorum(n: usize) -> usize {
    n / 2 + 1
}

/// How many of `n` replicas must vote for a candidate, so that one of them has every committed
/// record.
#[must_use]
pub const fn vote_quorum(n: usize) -> usize {
    n - n / 2
}

/// The position up to which the log is committed, or `None` if that cannot be decided yet.
///
/// The result is the highest position that a commit quorum has on disk, if the batch before it
/// belongs to the leader's own epoch. A later leader may still replace a batch of an earlier epoch,
/// although a majority has it (Raft, section 5.4.2).
///
/// `durable` contains the acknowledged position of each replica in the set, the leader included.
/// Replicas without an acknowledgement in this epoch have [`LogPosition::START`].
pub(crate) fn commit_position(durable: &[LogPosition], own_epoch: Epoch) -> Option<LogPosition> {
    let mut farthest_first = durable.to_vec();
    farthest_first.sort_by_key(|end| std::cmp::Reverse(SegmentOffset::of(end)));
    let quorum_position = *farthest_first.get(commit_quorum(durable.len()) - 1)?;
    (quorum_position.epoch == own_epoch).then_some(quorum_position)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairnlog_engine::Lsn;

    fn place(offset: u64, epoch: u64) -> LogPosition {
        let lsn = Lsn::new(offset / 512);
        let epoch = Epoch::new(epoch);
        LogPosition { segment: 1, offset, lsn, epoch, link: 0 }
    }

    /// Tests promise P7.
    #[test]
    fn quorums_overlap() {
        for n in 1..=9 {
            let commit = commit_quorum(n);
            let vote = vote_quorum(n);
            assert!(commit + vote > n && 2 * commit > n && vote >= 1);
        }
        assert_eq!(vote_quorum(0), 0);
        let sizes = |n| (commit_quorum(n), vote_quorum(n));
        assert_eq!([1, 2, 3, 4, 5].map(sizes), [(1, 1), (2, 1), (2, 2), (3, 2), (3, 3)]);
    }

    #[test]
    fn a_commit_needs_a_quorum_and_the_own_epoch() {
        let epoch = Epoch::new(2);
        let commit =
            |places: &[LogPosition]| commit_position(places, epoch).map(|place| place.offset);
        let far = place(4096, 2);
        let near = place(1024, 2);
        assert_eq!(commit(&[far]), Some(4096));
        assert_eq!(commit(&[far, near]), Some(1024));
        assert_eq!(commit(&[far, near, far]), Some(4096));
        assert_eq!(commit(&[far, near, LogPosition::START]), Some(1024));
        assert_eq!(commit(&[far, LogPosition::START, LogPosition::START]), None);
        // A quorum has these batches, but they belong to an earlier epoch.
        assert_eq!(commit(&[far, place(2048, 1), place(2048, 1)]), None);
        assert_eq!(commit(&[]), None);
    }
}
