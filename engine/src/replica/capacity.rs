//! The methods of `Replica` about disk space: how far this replica can store the log, and how far
//! it may write as the leader.
//!
//! Replicas preallocate the same segments, so capacity (*room* in names) is counted in segment
//! numbers. `wal::writer::quorum_capacity` keeps a leader within that of its quorum.

use std::ops::RangeInclusive;

use super::{LeaderPlan, NextSegment, Replica};
use crate::disk::DiskSpace;

impl Replica {
    /// The space of the file system, about a second ago at most. Does not wait for the disk.
    #[must_use]
    pub fn disk_space(&self) -> Option<DiskSpace> {
        self.shared().space.last_measurement().disk
    }

    /// The free space that new segments may use: what the reserves, checkpoints and rewrites of all
    /// logs on the file system leave. As old as [`Replica::disk_space`].
    #[must_use]
    pub fn headroom_bytes(&self) -> Option<u64> {
        let space = &self.shared().space;
        space.usable_bytes(space.last_measurement())
    }

    /// Advice for the operator, if the disk is too small to be freed once it is full. Waits for
    /// the disk.
    #[must_use]
    pub fn small_disk_warning(&self) -> Option<String> {
        self.shared().space.small_disk().map(|disk| disk.to_string())
    }

    /// What the operator of a full follower can do, if that is known from the checkpoint of another
    /// replica. Does not wait for the disk.
    #[must_use]
    pub fn full_follower_advice(&self) -> Option<String> {
        let shared = self.shared();
        let checkpoint = shared.later_checkpoints.usable(shared)?;
        let size_advice = shared.space.advice_for_live_records(checkpoint.live_bytes);
        if size_advice.is_some() || checkpoint.content.is_some() {
            return size_advice;
        }
        Some("To free the space of deleted records, run `cairnlog compact --confirm`".to_owned())
    }

    /// Asks the other logs on the file system to give up their next segments, if `is_wanted` and
    /// this disk has no space for a segment that the leader has begun. The request lasts until the
    /// next call.
    pub fn claim_missing_segment(&self, is_wanted: bool) {
        let shared = self.shared();
        let missing = || {
            let maintenance = shared.maintenance.lock_for_change().ok()?;
            shared.pool.awaited_segment(&maintenance, &shared.state.lock().writer)
        };
        let segment = if is_wanted && self.is_in_last_segment() { missing() } else { None };
        shared.space.set_missing_segment_bytes(segment.map_or(0, |segment| segment.bytes));
    }

    /// Whether this replica and a quorum have capacity for the next segment.
    #[must_use]
    pub fn can_end_segment(&self) -> bool {
        self.has_room() && self.shared().state.lock().writer.quorum_can_roll()
    }

    /// Whether the active segment is the last one that fits: the disk has no space for the next.
    #[must_use]
    pub fn is_in_last_segment(&self) -> bool {
        self.shared().space.is_full() && !self.has_room()
    }

    /// Whether only appends that free space are accepted, because this replica or its quorum has no
    /// capacity for another segment.
    #[must_use]
    pub fn has_only_reserve(&self) -> bool {
        self.shared().has_only_reserve()
    }

    /// Prepares a short segment if the log has just refused a remedy: an append that frees disk
    /// space, such as a large deletion. Uses the space of the reserve file if there is no other.
    /// Call this when an append has found no capacity. Returns whether the append should be
    /// repeated.
    #[must_use]
    pub fn make_room_for_remedy(&self) -> bool {
        let shared = self.shared();
        if !shared.state.lock().writer.take_refused_remedy() {
            return false;
        }
        let _guard = shared.health.poison_on_panic();
        shared.pool.make_space_for_election();
        shared.state.lock().writer.has_election_segment()
    }

    /// From the last segment that this replica has allocated, to the last one that it expects to
    /// have capacity for. Both are `u64::MAX` if it knows of no limit. Does not wait for the disk.
    #[must_use]
    pub fn segments_with_room(&self) -> RangeInclusive<u64> {
        let shared = self.shared();
        let lacks_space = self.is_in_last_segment();
        let allocated = shared.state.lock().writer.last_allocated_segment();
        if lacks_space {
            return allocated..=allocated;
        }
        match shared.space.affordable_segment() {
            u64::MAX => u64::MAX..=u64::MAX,
            affordable => allocated..=allocated.max(affordable),
        }
    }

    /// Describes the next segment. Does not wait for the disk.
    #[must_use]
    pub fn next_segment(&self) -> NextSegment {
        let shared = self.shared();
        shared.state.lock().writer.describe_next_segment(shared.space.is_full())
    }

    /// Makes a follower prepare its next segment as its leader plans it.
    pub fn follow_next_segment(&self, plan: LeaderPlan) {
        let has_changed = self.shared().state.lock().writer.set_leader_plan(plan);
        if has_changed && plan != LeaderPlan::default() {
            self.start_preparing();
        }
    }

    /// Tells a leader that no quorum can hold more than `bytes_max` bytes of the segment `number`.
    /// The leader then prepares a shorter file. If waiting records need a longer segment, the
    /// length stays until the next call, so that these records are refused first.
    pub fn shorten_next_segment(&self, number: u64, bytes_max: u64) {
        let is_shorter = self.shared().state.lock().writer.shorten_next_segment(number, bytes_max);
        if is_shorter {
            self.start_preparing();
        }
    }

    fn start_preparing(&self) {
        let shared = self.shared();
        if shared.has_threads {
            shared.threads.background.wake();
        } else {
            shared.run_maintenance();
        }
    }

    /// Sets the last segment that a quorum has allocated, and the last one for which it has free
    /// space. Non-blocking submissions find no capacity beyond `allocated_segment`. Both numbers
    /// assume that this replica's next segment has `next_bytes`.
    pub fn set_quorum_room(&self, allocated_segment: u64, expected_segment: u64, next_bytes: u64) {
        let mut state = self.shared().state.lock();
        state.writer.set_quorum_room(allocated_segment, expected_segment, next_bytes);
    }

    /// Raises the limit of [`Replica::set_quorum_room`] by one segment, for records that must not
    /// wait until other replicas have allocated it. Returns false if no quorum has free space for
    /// it.
    #[must_use]
    pub fn extend_quorum_room(&self) -> bool {
        self.shared().state.lock().writer.extend_quorum_room()
    }

    /// Whether a submission has found no capacity because of [`Replica::set_quorum_room`], and that
    /// limit still holds.
    #[must_use]
    pub fn is_quorum_room_used_up(&self) -> bool {
        self.shared().state.lock().writer.is_quorum_room_used_up()
    }
}
