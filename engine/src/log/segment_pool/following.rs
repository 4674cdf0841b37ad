//! Makes the file of a follower's next segment, whose length the leader chooses.
//!
//! The leader first *announces* the length of its next segment, so that followers can create the
//! file early. Once it has written the header, it has *begun* the segment, and a follower cannot
//! store any further batch without that file.
//!
//! Invariants
//!  LEADER-FILE-1. A file of another length is deleted first. Test:
//!      `a_file_of_another_length_makes_space_for_that_of_the_leader`.
//!  LEADER-FILE-2. A segment takes space of the reserve only if the leader cannot commit without
//!      it. Half of the reserve stays, for the checkpoint and the rewrite that free the disk. Test:
//!      `a_follower_that_the_leader_needs_uses_half_of_its_reserve`.
//!
//! Crash: may leave no file for the next segment, and a short reserve. Maintenance creates
//! both as soon as they fit.

use std::io;

use super::{SegmentPool, UnusedSegment};
use crate::directory::files::remove_if_exists;
use crate::error::is_full;
use crate::format::file_name;
use crate::log::maintenance::Maintenance;
use crate::log::space::Purpose;
use crate::segment_lengths::SegmentLengths;
use crate::wal::steps::PreparedSegment;

impl SegmentPool {
    /// Makes the file with the length that the leader has chosen. An unused file of that segment
    /// with another length is deleted first, to free its space (LEADER-FILE-1).
    pub(super) fn make_announced_segment(
        &self,
        maintenance: &mut Maintenance,
        wanted: UnusedSegment,
    ) -> io::Result<PreparedSegment> {
        let is_useless = |unused: &mut UnusedSegment| {
            unused.number == wanted.number && unused.bytes != wanted.bytes
        };
        if maintenance.pool.prepared.take_if(is_useless).is_some() {
            remove_if_exists(&*self.disk, &file_name(wanted.number))?;
        }
        self.make_segment_in_place_of_spares(maintenance, wanted)
    }

    /// Makes the file of a segment that the leader has begun. On a full disk, it may use the
    /// reserve if the leader cannot commit without this follower (LEADER-FILE-2).
    ///
    /// That attempt has `Purpose::Deletion`, which may borrow half of the reserve: the segment may
    /// hold the deletion that frees this disk.
    pub(super) fn make_begun_segment(
        &self,
        maintenance: &mut Maintenance,
        wanted: UnusedSegment,
    ) -> io::Result<PreparedSegment> {
        maintenance.pool.leader_segment = Some(wanted);
        let made = self.make_announced_segment(maintenance, wanted);
        if made.as_ref().is_err_and(is_full) && self.state.lock().writer.is_needed_by_leader() {
            return self.allocate_segment(maintenance, wanted, Purpose::Deletion);
        }
        made
    }

    /// `wanted` does not fit on the disk. Returns the longest shorter length that this replica
    /// expects to fit, or 0 if there is none. The node reports it to the other nodes, so that the
    /// leader can shorten its next segment to what a quorum can hold.
    pub(super) fn offer_instead_of(&self, wanted: UnusedSegment) -> u64 {
        if !self.config.is_replica {
            return 0;
        }
        let lengths = SegmentLengths::of(&self.config);
        let bytes_max = self.space.bytes_for_short_segment().min(wanted.bytes - 1);
        let bytes = lengths.longest_within(wanted.number, bytes_max);
        let is_allowed = || bytes == lengths.bytes(wanted.number) || self.may_shorten_to(bytes);
        if bytes <= bytes_max && is_allowed() { bytes } else { 0 }
    }
}
