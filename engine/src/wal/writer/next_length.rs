//! Chooses the length of the next segment.
//!
//! Each segment has a planned length (`segment_lengths`). It is longer if a batch needs that. A
//! leader shortens it if no quorum can hold it, and a follower takes the length from its leader.

use super::Writer;
use crate::format::segment::data_end;
use crate::format::to_u64;
use crate::wal::space_use::{Reserve, SpaceUse};

/// What a follower knows about the segments of its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaderPlan {
    /// The number of the leader's next segment; 0 if it is unknown.
    pub segment: u64,
    /// The length of that segment, if the leader has chosen one.
    pub bytes: Option<u64>,
    /// Whether the leader cannot commit the segment that it has begun without this replica.
    pub needs_this_replica: bool,
}

/// The segment after the active one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextSegment {
    /// The number of the segment.
    pub number: u64,
    /// The length of its file, if that is prepared.
    pub file_bytes: Option<u64>,
    /// The length with which this replica would begin it as the leader. `None` while that depends
    /// on what fits onto its disk.
    pub chosen_bytes: Option<u64>,
    /// If its file did not fit on the disk: the longest shorter length that is expected to fit, or
    /// 0 if there is none.
    pub offered_bytes: u64,
}

/// What bounds the length of the next segment. It is forgotten when that segment begins.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LengthBounds {
    /// The next segment must be at least this long, to hold records that wait to be accepted.
    needed_bytes: u64,
    /// No quorum can hold a longer file.
    bytes_max: Option<u64>,
    /// See [`NextSegment::offered_bytes`].
    pub(super) offered_bytes: u64,
}

impl Writer {
    /// The length of the next segment, if this writer starts it: the planned length, or more if the
    /// open batch needs that. A prepared segment is used as it is, if its length is acceptable.
    pub(crate) fn next_segment_bytes(&self) -> u64 {
        let bytes_min = self.next_segment_bytes_min();
        let bytes_max = self.length_bounds.bytes_max.unwrap_or(self.config.segment_bytes);
        match &self.next_segment {
            Some(next) if (bytes_min..=bytes_max).contains(&next.bytes) => next.bytes,
            _ => self.planned_bytes().min(bytes_max).max(bytes_min),
        }
    }

    /// The shortest length that this writer accepts for the next segment: that of the log's first
    /// segment, or more if the open batch or waiting records need that.
    pub(crate) fn next_segment_bytes_min(&self) -> u64 {
        let block_bytes = u64::from(self.config.block_bytes);
        // One more block may be needed for an epoch start.
        let batch_bytes = to_u64(self.open_batch_bytes()) + block_bytes;
        let fits_into_active =
            self.segment.as_ref().is_some_and(|active| active.has_space_for(batch_bytes));

        // The batches follow the block of the segment header.
        let end_offset = block_bytes + if fits_into_active { 0 } else { batch_bytes };
        let bytes = self.segment_lengths.shortest_reaching(end_offset, self.config.block_bytes);
        bytes.max(self.length_bounds.needed_bytes)
    }

    fn planned_bytes(&self) -> u64 {
        self.segment_lengths.bytes(self.next_segment_number())
    }

    /// The shortest segment that holds a first batch with this payload, and still has the space at
    /// its end that is reserved for freeing the disk (FULL-3).
    pub(super) fn segment_bytes_holding(&self, payload_bytes: u64, space_use: SpaceUse) -> u64 {
        let block_bytes = u64::from(self.config.block_bytes);
        let shortest = |bytes| {
            // The header of the segment, an epoch start, and the rest of the batch's last block.
            let end_offset = 3 * block_bytes + bytes;
            self.segment_lengths.shortest_reaching(end_offset, self.config.block_bytes)
        };
        let segment_bytes = shortest(payload_bytes);
        shortest(payload_bytes + self.reserved_end_bytes(segment_bytes, space_use))
    }

    /// Whether a first batch with this payload leaves the reserved end of the next segment free.
    /// `segment_bytes_holding` does not guarantee that, because it never returns more than the
    /// configured segment length.
    pub(super) fn keeps_end_of_next_segment(
        &self,
        payload_bytes: u64,
        space_use: SpaceUse,
    ) -> bool {
        let segment_bytes = self.next_segment_bytes();
        let end_offset = 3 * u64::from(self.config.block_bytes) + payload_bytes;
        end_offset + self.reserved_end_bytes(segment_bytes, space_use)
            <= data_end(segment_bytes, self.config.block_bytes)
    }

    /// The space at the end of an empty segment of this length that this kind of append may not
    /// use.
    fn reserved_end_bytes(&self, segment_bytes: u64, space_use: SpaceUse) -> u64 {
        let reserve = Reserve {
            segment_bytes,
            block_bytes: self.config.block_bytes.into(),
            is_election_segment: false,
            unused_bytes: segment_bytes,
            transaction_bytes: self.disk_full.transaction_bytes,
        };
        reserve.denied_bytes(space_use)
    }

    /// Makes the next segment at least this long, for records that are not admitted yet.
    pub(super) fn need_next_segment_bytes(&mut self, bytes: u64) {
        let bounds = &mut self.length_bounds;
        bounds.needed_bytes = bounds.needed_bytes.max(bytes);
        bounds.bytes_max = bounds.bytes_max.map(|bytes_max| bytes_max.max(bytes));
    }

    /// Call this when no quorum can hold more than `bytes_max` bytes of the segment `number`.
    /// Returns whether that segment needs a shorter file now.
    pub(crate) fn shorten_next_segment(&mut self, number: u64, bytes_max: u64) -> bool {
        if !self.leads || number != self.next_segment_number() {
            return false;
        }
        if self.length_bounds.needed_bytes > bytes_max {
            // The length stays until the next call, so that the waiting records are refused.
            self.length_bounds.needed_bytes = 0;
            return false;
        }
        let earlier_bytes = self.next_segment_bytes();
        let shorter_bytes = self.segment_lengths.longest_within(number, bytes_max);
        // If no length fits, fall back to the planned one, without extra space for a large batch.
        let bytes = if shorter_bytes <= bytes_max { shorter_bytes } else { self.planned_bytes() };
        if bytes >= earlier_bytes {
            return false;
        }
        self.length_bounds.bytes_max = Some(bytes.max(self.length_bounds.needed_bytes));
        self.next_segment_bytes() < earlier_bytes
    }

    /// Whether this leader has shortened the next segment, and has prepared neither a file of the
    /// new length nor an election segment (see `election`).
    pub(crate) fn awaits_shorter_segment(&self) -> bool {
        self.length_bounds.bytes_max.is_some() && !self.can_roll() && !self.has_election_segment()
    }

    /// Call this when the file of the next segment could not be made. Forgets the length that
    /// waiting records need, so that they do not keep other records from getting a shorter segment.
    pub(crate) fn handle_not_prepared(&mut self, offered_bytes: u64) {
        self.length_bounds.needed_bytes = 0;
        self.length_bounds.offered_bytes = offered_bytes;
    }

    /// Stores what the leader has announced. Returns whether that has changed.
    pub(crate) fn set_leader_plan(&mut self, plan: LeaderPlan) -> bool {
        std::mem::replace(&mut self.leader_plan, plan) != plan
    }

    /// The length that the leader has announced for the next segment of this follower.
    pub(crate) fn announced_bytes(&self) -> Option<u64> {
        let is_next = self.leader_plan.segment == self.next_segment_number();
        self.leader_plan.bytes.filter(|_| is_next && !self.leads)
    }

    /// See [`LeaderPlan::needs_this_replica`].
    pub(crate) fn is_needed_by_leader(&self) -> bool {
        self.leader_plan.needs_this_replica
    }

    /// Describes the next segment. `lacks_space` is whether the last attempt to prepare its file
    /// has failed because the disk was full, or the log has given up that file for another log.
    pub(crate) fn describe_next_segment(&self, lacks_space: bool) -> NextSegment {
        let is_chosen = self.can_roll() || (self.awaits_shorter_segment() && !lacks_space);
        NextSegment {
            number: self.next_segment_number(),
            file_bytes: self.next_segment.as_ref().map(|next| next.bytes),
            chosen_bytes: is_chosen.then(|| self.next_segment_bytes()),
            offered_bytes: self.length_bounds.offered_bytes,
        }
    }
}
