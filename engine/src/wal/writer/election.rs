//! Keeps space for elections when there is no space for another segment.
//!
//! Each election appends an epoch start, and a log that cannot store one has no leader. If the last
//! segment is nearly used up, the new leader begins an *election segment*: a short one, for which
//! every replica gives up a part of its reserve file (`log::segment_pool::election`). A leader also
//! begins one for a *remedy*, if a large batch has left no space for it. A remedy is an append of
//! the kinds that free the most space: `SpaceUse::Frees` or `SpaceUse::Compacts`.
//!
//! Invariant ELECTION-CAPACITY-1. Until the next ordinary segment is available, an election segment
//! takes only epoch starts and remedies. Test: `elections_outlast_the_reserve`.

use super::Writer;
use crate::format::to_u64;
use crate::wal::space_use::{Reserve, SpaceUse, election_segment_bytes};
use crate::wal::steps::ActiveSegment;

impl Writer {
    /// The length of an election segment; `None` if this log has none.
    pub(crate) fn election_segment_bytes(&self) -> Option<u64> {
        election_segment_bytes(self.config.segment_bytes, self.config.block_bytes)
    }

    pub(crate) fn is_in_election_segment(&self) -> bool {
        self.segment.as_ref().is_some_and(|active| self.reserve_of(active).is_election_segment)
    }

    /// The calculator of how much space at the end of `active` each kind of append must leave free.
    /// It is unrelated to the reserve file.
    pub(super) fn reserve_of(&self, active: &ActiveSegment) -> Reserve {
        Reserve {
            segment_bytes: active.bytes,
            block_bytes: self.config.block_bytes.into(),
            is_election_segment: self.election_segment_bytes() == Some(active.bytes),
            unused_bytes: active.data_end.saturating_sub(active.offset),
            transaction_bytes: self.disk_full.transaction_bytes,
        }
    }

    /// Whether the active segment can hold an epoch start, and after it some appends that free the
    /// disk.
    pub(crate) fn has_space_for_election(&self) -> bool {
        let Some(active) = &self.segment else {
            // Only a new log passes: it has no reserve file yet to make an election segment from.
            return self.end.segment == 0;
        };
        let reserve = self.reserve_of(active);
        active.has_space_for(reserve.block_bytes + reserve.bytes_after_election())
    }

    /// Begins an election segment for an append that does not fit into the active segment, if that
    /// append is a remedy. Returns whether it has begun one. The caller must then push the append,
    /// because the header of a segment is written only with its first batch.
    #[cold]
    pub(crate) fn roll_for_remedy(
        &mut self,
        payload_bytes: usize,
        space_use: SpaceUse,
        now_ms: u64,
    ) -> bool {
        let fits =
            self.election_segment_bytes().is_some_and(|bytes| to_u64(payload_bytes) <= bytes / 2);
        let may_roll = space_use >= SpaceUse::Frees
            && fits
            && self.buffer.open_bytes() == 0
            && !self.has_space_for_election()
            && !self.is_ahead_of_quorum();
        if !may_roll {
            return false;
        }
        let segment = self.end.segment;
        self.roll_for_election(now_ms);
        self.has_refused_remedy = self.end.segment == segment;
        !self.has_refused_remedy
    }

    /// Whether a remedy was refused since the last call, because no election segment was prepared.
    pub(crate) fn take_refused_remedy(&mut self) -> bool {
        std::mem::take(&mut self.has_refused_remedy)
    }

    /// Whether the next segment is prepared, and is an election segment.
    pub(crate) fn has_election_segment(&self) -> bool {
        self.election_segment_bytes().is_some_and(|bytes| self.has_next_segment(bytes))
    }

    /// Begins the prepared segment, if it is an election segment.
    pub(super) fn roll_for_election(&mut self, now_ms: u64) {
        let Some(bytes) = self.election_segment_bytes() else { return };
        if let Some(next) = self.take_next_segment(bytes) {
            self.time_ms = self.time_ms.max(now_ms);
            self.roll_own(next);
        }
    }
}
