//! Keeps segments that retention or a trim would drop, as long as a lagging follower needs them.

use crate::Lsn;
use crate::segment::Segment;
use crate::sync::atomic::{AtomicU64, Ordering};

/// The first segment that a follower needs, and how many bytes may be kept for followers beyond
/// retention and trims.
#[derive(Debug)]
pub(crate) struct FollowerRetention {
    /// The number of the first segment that a follower needs.
    segment: AtomicU64,
    /// The most bytes that may be retained only for followers.
    bytes_max: AtomicU64,
    /// Dead records (deleted, expired or trimmed in their streams) from this LSN on are retained,
    /// because the leader still stores them.
    dead_lsn: AtomicU64,
    /// All other replicas have dropped the records before this LSN.
    first_lsn_of_others: AtomicU64,
}

impl FollowerRetention {
    /// Keeps all segments until [`FollowerRetention::set`] is called.
    pub(super) fn keeping_all() -> FollowerRetention {
        FollowerRetention::new(0, u64::MAX)
    }

    /// Keeps no segment until [`FollowerRetention::set`] is called.
    pub(super) fn keeping_none() -> FollowerRetention {
        FollowerRetention::new(u64::MAX, 0)
    }

    fn new(segment: u64, bytes_max: u64) -> FollowerRetention {
        FollowerRetention {
            segment: AtomicU64::new(segment),
            bytes_max: AtomicU64::new(bytes_max),
            dead_lsn: AtomicU64::new(u64::MAX),
            first_lsn_of_others: AtomicU64::new(0),
        }
    }

    /// Keeps the segments from `segment` on, while at most `bytes_max` bytes are due to be dropped.
    pub(crate) fn set(&self, segment: u64, bytes_max: u64) {
        self.bytes_max.store(bytes_max, Ordering::Release);
        self.segment.store(segment, Ordering::Release);
    }

    /// Keeps the dead records from `lsn` on.
    pub(crate) fn keep_dead_from(&self, lsn: Lsn) {
        self.dead_lsn.store(lsn.get(), Ordering::Release);
    }

    pub(crate) fn set_first_lsn_of_others(&self, lsn: Lsn) {
        self.first_lsn_of_others.store(lsn.get(), Ordering::Release);
    }

    /// All other replicas have dropped the records before this LSN, so none can repair damage
    /// there. 0 if that is unknown.
    pub(crate) fn first_lsn_of_others(&self) -> Lsn {
        Lsn::new(self.first_lsn_of_others.load(Ordering::Acquire))
    }

    /// Whether `segment` must be kept for a follower. `due_bytes` is the total that retention wants
    /// to drop, including this segment. If it exceeds `bytes_max`, the follower is too far behind
    /// to wait for.
    pub(super) fn keeps(&self, segment: u64, due_bytes: u64) -> bool {
        segment >= self.segment.load(Ordering::Acquire)
            && due_bytes <= self.bytes_max.load(Ordering::Acquire)
    }

    /// Like [`FollowerRetention::keeps`], for a segment whose records were all deleted, expired or
    /// trimmed in their streams. It is also kept while the leader still stores it. `bytes_max` does
    /// not apply to that, because the leader applies its own limit.
    pub(crate) fn keeps_dead_segment(&self, segment: &Segment, due_bytes: u64) -> bool {
        self.keeps(segment.number(), due_bytes)
            || segment.extent().end_lsn.get() > self.dead_lsn.load(Ordering::Acquire)
    }
}
