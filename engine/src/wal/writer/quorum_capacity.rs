//! Keeps a leader from writing further than a quorum of replicas can follow.
//!
//! Replicas store the same bytes in the same segments, and preallocate each segment. So the
//! capacity of a quorum is the number of the last segment that it can store. Normally that is the
//! last one which it has allocated. An *extension* adds one for which it only has free space. The
//! length of the next segment is chosen in `next_length`.
//!
//! Invariants
//!  QUORUM-CAPACITY-1. The last segment of the quorum has the same reserves as the last one of a
//!      full disk (FULL-3). Test: `a_leader_stays_within_the_capacity_of_its_quorum`.
//!  QUORUM-CAPACITY-2. Free space counts only on request, because another program can take it at
//!      any time. Test: `free_space_of_the_quorum_counts_only_on_request`.
//!  QUORUM-CAPACITY-3. The last segment of the quorum begins only with the length that the quorum
//!      holds. Tests: `a_segment_begins_with_the_length_of_the_quorum`,
//!      `a_large_batch_waits_for_a_longer_segment_of_the_quorum`.

use super::Writer;
use crate::format::to_u64;
use crate::wal::space_use::SpaceUse;

/// How far a quorum of replicas can store the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct QuorumCapacity {
    /// The limit in force: what a quorum has allocated, or an extension.
    last_segment: u64,
    /// The last segment for which a quorum has free space.
    expected_segment: u64,
    /// The last segment to which the limit was extended.
    extended_segment: u64,
    /// The length of the next segment that was assumed when the capacity was computed.
    next_bytes: u64,
    /// Whether records were turned away since `last_segment` or `next_bytes` has changed.
    is_used_up: bool,
}

impl QuorumCapacity {
    pub(super) const UNLIMITED: QuorumCapacity = QuorumCapacity {
        last_segment: u64::MAX,
        expected_segment: u64::MAX,
        extended_segment: 0,
        next_bytes: 0,
        is_used_up: false,
    };

    fn set_limit(&mut self, last_segment: u64) {
        if self.last_segment != last_segment {
            self.last_segment = last_segment;
            self.is_used_up = false;
        }
    }
}

impl Writer {
    /// Sets the last segment that a quorum has allocated, and the last one for which it has free
    /// space, if the next segment has `next_bytes`. An extension lasts while that space is free.
    pub(crate) fn set_quorum_room(
        &mut self,
        allocated_segment: u64,
        expected_segment: u64,
        next_bytes: u64,
    ) {
        let capacity = &mut self.quorum_capacity;
        capacity.is_used_up &= capacity.next_bytes == next_bytes;
        capacity.next_bytes = next_bytes;
        capacity.expected_segment = expected_segment;
        capacity.set_limit(capacity.extended_segment.min(expected_segment).max(allocated_segment));
    }

    /// Raises the limit by one segment that a quorum has not allocated yet (an extension). Returns
    /// false if the quorum has no free space for that segment.
    pub(crate) fn extend_quorum_room(&mut self) -> bool {
        let capacity = &mut self.quorum_capacity;
        if capacity.last_segment >= capacity.expected_segment {
            return false;
        }
        capacity.extended_segment = capacity.last_segment + 1;
        capacity.set_limit(capacity.extended_segment);
        true
    }

    /// Whether a quorum has capacity for the segment after the active one.
    pub(crate) fn quorum_can_roll(&self) -> bool {
        let counted_bytes = self.quorum_capacity.next_bytes;
        let has_other_length =
            self.next_segment.as_ref().is_some_and(|next| next.bytes != counted_bytes);
        self.end.segment < self.quorum_capacity.last_segment
            && !(has_other_length && self.relies_on_files_of_quorum())
    }

    /// Whether no quorum has capacity for the active segment.
    pub(super) fn is_ahead_of_quorum(&self) -> bool {
        self.end.segment > self.quorum_capacity.last_segment
    }

    /// Whether records have to pass [`Writer::check_quorum_capacity`].
    #[inline]
    pub(crate) fn is_near_quorum_limit(&self) -> bool {
        self.next_segment_number() >= self.quorum_capacity.last_segment
    }

    /// Whether the quorum has capacity for the next segment only in the files that it has
    /// allocated.
    fn relies_on_files_of_quorum(&self) -> bool {
        let capacity = &self.quorum_capacity;
        let number = self.next_segment_number();
        number == capacity.last_segment && capacity.extended_segment < number
    }

    /// Whether records were turned away, and the capacity of the quorum has not changed since.
    pub(crate) fn is_quorum_room_used_up(&self) -> bool {
        self.quorum_capacity.is_used_up
    }

    /// Whether these records may be appended now, as far as the quorum is concerned. If the quorum
    /// lacks capacity, `is_quorum_room_used_up` becomes true. Any other false result means that
    /// they wait for a longer file of this replica, or for the open batch to close.
    pub(crate) fn check_quorum_capacity(
        &mut self,
        payload_bytes: usize,
        space_use: SpaceUse,
    ) -> bool {
        let Some(active) = &self.segment else { return true };
        let bytes = to_u64(self.buffer.open_bytes() + payload_bytes);
        // Beyond the last segment, even a deletion would wait for ever for its commit.
        if active.number <= self.quorum_capacity.last_segment
            && active.has_space_for(bytes + self.reserve_of(active).denied_bytes(space_use))
        {
            return true;
        }

        let needed_bytes = self.segment_bytes_holding(to_u64(payload_bytes), space_use);
        if !self.quorum_can_roll() {
            self.quorum_capacity.is_used_up = true;
            // Keep the next segment from shrinking below what these records need. Do not lengthen
            // it: the quorum cannot even begin it with its present length.
            if needed_bytes <= self.next_segment_bytes() {
                self.need_next_segment_bytes(needed_bytes);
            }
            return false;
        }
        self.quorum_capacity.is_used_up = false;
        if !self.relies_on_files_of_quorum() {
            return true;
        }
        let is_alone = self.buffer.open_bytes() == 0;
        // While a batch is open, the length must stay: that batch was accepted for the files that
        // the quorum has, and may still begin the next segment.
        if is_alone {
            self.need_next_segment_bytes(needed_bytes);
        }
        // Only records that are alone in their batch may be too long for the reserved end.
        self.can_roll()
            && self.segment_bytes_holding(bytes, space_use) <= self.next_segment_bytes()
            && (is_alone || self.keeps_end_of_next_segment(bytes, space_use))
    }

    /// The last segment whose file exists.
    pub(crate) fn last_allocated_segment(&self) -> u64 {
        self.end.segment + u64::from(self.has_prepared_segment())
    }
}
