//! Finds the position where two logs diverge, from the summaries of their replicas.
//!
//! All batches of an epoch come from one process of one leader. So within an epoch, one log is a
//! prefix of the other. The logs diverge in the last epoch that both contain, where the shorter one
//! ends. The checksum at that position confirms that the bytes before it are equal.
//!
//! Invariant DIVERGENCE-3: all batches that only one of the logs has are after the returned
//! position. Test: `logs_diverge_in_their_last_common_epoch`.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{EpochBoundary, LogPosition, Missing, Promise};

use super::members::{MEMBERS_MAX, Members};
use super::node_id::NodeId;
use super::rollback_detection::MemberHistory;
use super::segment_offset::SegmentOffset;
use crate::layout::{Newest, UpTo, layout};

/// Maximum number of epochs in a summary.
pub const EPOCHS_MAX: usize = 1024;

/// The encoding of [`Summary::missing`], in which zeros stand for no data loss.
struct OrZeros;

layout! {
    impl Layout<Option<Missing>> for OrZeros as Missing {
        |missing| missing.unwrap_or_default(),
        |missing| Ok(Some(missing).filter(|missing| *missing != Missing::default()))
    }

    /// What a replica reports about itself and its log.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Summary {
        /// The id of the log.
        pub log_id: u128,
        /// The id of the log's lineage.
        pub lineage_id: u128,
        /// The id of the directory.
        pub incarnation: u128,
        /// How often the directory was opened for writing.
        pub start_counter: u64,
        /// A random id of the process that has the directory open.
        pub nonce: u128,
        /// The newest promise: the replica's stored vote, which binds an epoch to one leader.
        pub promised: Promise,
        /// The end of the durable log.
        pub end: LogPosition,
        /// The oldest record in the log.
        pub first_lsn: Lsn,
        /// The `commit_lsn` that the replica knows.
        pub commit_lsn: Lsn,
        /// Durable records that the replica has lost. The replica is not a voter until it has
        /// fetched them again.
        pub missing: Option<Missing> as OrZeros,
        /// The newest epochs of the log, oldest first.
        pub epochs: Vec<EpochBoundary> as Newest<EPOCHS_MAX>,
        /// The newest membership that the replica knows. The node fills this in when it sends the
        /// summary.
        pub members: Members,
        /// What the replica knows of the members' directories. The node fills this in when it sends
        /// the summary.
        pub histories: BTreeMap<NodeId, MemberHistory> as UpTo<MEMBERS_MAX>,
    }
}

/// Orders logs by completeness: the epoch of the last batch decides, then the end of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    // The derived order compares the fields from the first to the last.
    epoch: Epoch,
    lsn: Lsn,
    end: SegmentOffset,
}

impl Summary {
    /// The summary of an empty log with arbitrary ids, for the tests of this and other crates.
    pub fn empty(incarnation: u128) -> Summary {
        Summary {
            log_id: 1,
            lineage_id: 2,
            incarnation,
            start_counter: 1,
            nonce: 7,
            promised: Promise::default(),
            epochs: Vec::new(),
            end: LogPosition::START,
            first_lsn: Lsn::FIRST,
            commit_lsn: Lsn::NONE,
            missing: None,
            members: Members::default(),
            histories: BTreeMap::new(),
        }
    }

    /// Where the epoch with this index in `epochs` ends.
    fn end_of_epoch(&self, index: usize) -> SegmentOffset {
        match self.epochs.get(index + 1) {
            Some(next) => next.after.into(),
            None => SegmentOffset::of(&self.end),
        }
    }

    /// Whether `epochs` goes back to the start of the log.
    fn has_first_epoch(&self) -> bool {
        let Some(oldest) = self.epochs.first() else { return false };
        SegmentOffset::from(oldest.after) == SegmentOffset::START
    }

    /// Whether the log has no batch. It may contain a segment header nevertheless.
    fn has_no_batches(&self) -> bool {
        self.end.epoch == Epoch::NONE
    }

    /// How complete the log is, compared with other logs.
    #[must_use]
    pub fn rank(&self) -> Rank {
        Rank { epoch: self.end.epoch, lsn: self.end.lsn, end: SegmentOffset::of(&self.end) }
    }
}

/// The last position that two logs have in common.
///
/// `None` if the logs are different, or diverged before the oldest epoch in a summary. For replicas
/// of the same log, the result is always `Some` if both summaries list all their epochs, or if
/// either replica is empty.
pub(crate) fn common_position(left: &Summary, right: &Summary) -> Option<SegmentOffset> {
    if left.log_id != right.log_id {
        return None;
    }
    if left.has_no_batches() || right.has_no_batches() {
        return Some(SegmentOffset::START);
    }

    for (left_index, boundary) in left.epochs.iter().enumerate().rev() {
        // `boundary.after`, the position before the epoch, is not compared: it is unknown if the
        // preceding batch was trimmed.
        let right_index = right
            .epochs
            .iter()
            .rposition(|other| other.epoch == boundary.epoch && other.start == boundary.start);
        if let Some(right_index) = right_index {
            return Some(left.end_of_epoch(left_index).min(right.end_of_epoch(right_index)));
        }
    }

    let have_common_start = left.has_first_epoch() && right.has_first_epoch();
    have_common_start.then_some(SegmentOffset::START)
}

/// A replica that lacks at most this many bytes catches up quickly enough to campaign.
const SMALL_LAG_BYTES_MAX: u64 = 1 << 20;

/// Whether the log that ends at `own` lags so far behind the log that ends at `other` that catching
/// up may take long. Across epochs or segments the distance is unknown, so any lag is treated as
/// far.
pub(super) fn is_far_behind(own: &LogPosition, other: &LogPosition) -> bool {
    if own.epoch != other.epoch {
        return own.epoch < other.epoch;
    }
    if own.segment != other.segment {
        return own.segment < other.segment;
    }
    own.offset + SMALL_LAG_BYTES_MAX < other.offset
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairnlog_format::batch::EpochStart;

    /// A log with these epochs: number, leader, length in blocks.
    fn log(epochs: &[(u64, u128, u64)]) -> Summary {
        let mut summary = Summary::empty(3);
        for (epoch, leader, blocks) in epochs {
            let start = EpochStart { lineage_id: 2, incarnation: *leader, nonce: 9 };
            let epoch = Epoch::new(*epoch);
            summary.epochs.push(EpochBoundary {
                epoch,
                start,
                after: SegmentOffset::of(&summary.end).into(),
            });
            let offset = summary.end.offset.max(512) + blocks * 512;
            summary.end = LogPosition { segment: 1, offset, lsn: Lsn::new(offset), epoch, link: 1 };
        }
        summary
    }

    fn common(one: &Summary, other: &Summary) -> Option<u64> {
        let place = common_position(one, other);
        assert_eq!(place, common_position(other, one), "the comparison is symmetric");
        place.map(|at| at.offset)
    }

    #[test]
    fn logs_diverge_in_their_last_common_epoch() {
        let whole = log(&[(1, 7, 4), (2, 8, 2), (5, 7, 3)]);
        assert_eq!(common(&whole, &whole), Some(whole.end.offset));
        assert_eq!(common(&whole, &log(&[(1, 7, 4), (2, 8, 2)])), Some(512 * 7));
        assert_eq!(common(&whole, &log(&[(1, 7, 4), (2, 8, 1)])), Some(512 * 6));
        assert_eq!(common(&whole, &log(&[(1, 7, 1)])), Some(512 * 2));
        assert_eq!(common(&whole, &log(&[])), Some(0));
        let mut header = log(&[]);
        header.end.segment = 1;
        header.end.offset = 512;
        assert_eq!(common(&whole, &header), Some(0), "a header without batches");
        // Another node led in between, or the same leader has written more.
        assert_eq!(common(&whole, &log(&[(1, 7, 4), (3, 9, 50)])), Some(512 * 5));
        assert_eq!(common(&whole, &log(&[(1, 7, 9)])), Some(512 * 5));
        assert_eq!(common(&whole, &log(&[(1, 7, 4), (2, 8, 1), (4, 9, 1)])), Some(512 * 6));
        // The same epoch with another leader.
        assert_eq!(common(&whole, &log(&[(1, 7, 4), (2, 9, 2)])), Some(512 * 5));
        assert_eq!(common(&whole, &log(&[(1, 9, 4)])), Some(0));
        // One log is trimmed.
        let mut trimmed = whole.clone();
        trimmed.epochs.remove(0);
        assert_eq!(common(&trimmed, &log(&[(1, 7, 4), (2, 8, 1)])), Some(512 * 6));
        assert_eq!(common(&trimmed, &log(&[(1, 7, 4)])), None);
        let other = Summary { log_id: 2, ..whole.clone() };
        assert_eq!(common(&whole, &other), None);
    }

    /// The length alone does not decide.
    #[test]
    fn a_later_epoch_ranks_higher() {
        let long = log(&[(1, 7, 90)]);
        let late = log(&[(1, 7, 1), (2, 8, 1)]);
        assert!(late.rank() > long.rank());
        assert!(log(&[(1, 7, 3)]).rank() > log(&[(1, 7, 2)]).rank());
    }
}
