//! [`ReadState`] owns what readers see of an open log: its segments, its durable end, its newest
//! batches, and which records are committed.
//!
//! The append path updates it when a write is durable. It calls nothing, and never waits for the
//! disk.
//!
//! Threads: any.

use crate::cold::ColdState;
use crate::segment::Segments;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::wal::progress::Progress;
use crate::wal::tail_cache::TailCache;
use crate::{Config, Lsn};

/// The records that can be read.
pub(crate) struct ReadState {
    progress: Progress,
    segments: Segments,
    tail_cache: TailCache,
    cold: ColdState,
    /// Records below this LSN are committed, as far as this replica knows.
    replica_commit_lsn: AtomicU64,
    is_replica: bool,
}

impl ReadState {
    pub(super) fn new(
        config: &Config,
        segments: Segments,
        durable_lsn: Lsn,
        commit_lsn: Lsn,
    ) -> ReadState {
        ReadState {
            progress: Progress::new(durable_lsn),
            segments,
            tail_cache: TailCache::new(config.hot_bytes_max),
            cold: ColdState::default(),
            replica_commit_lsn: AtomicU64::new(commit_lsn.get()),
            is_replica: config.is_replica,
        }
    }

    #[inline]
    pub(crate) fn progress(&self) -> &Progress {
        &self.progress
    }

    #[inline]
    pub(crate) fn segments(&self) -> &Segments {
        &self.segments
    }

    #[inline]
    pub(crate) fn tail_cache(&self) -> &TailCache {
        &self.tail_cache
    }

    #[inline]
    pub(crate) fn cold(&self) -> &ColdState {
        &self.cold
    }

    /// Records below this LSN are committed. Without replication, that is every durable record.
    pub(crate) fn commit_lsn(&self) -> Lsn {
        if self.is_replica {
            Lsn::new(self.replica_commit_lsn.load(Ordering::Acquire))
        } else {
            self.progress.durable_lsn()
        }
    }

    /// Raises the commit LSN of a replica. Returns the previous one.
    pub(crate) fn raise_commit_lsn(&self, lsn: Lsn) -> Lsn {
        Lsn::new(self.replica_commit_lsn.fetch_max(lsn.get(), Ordering::AcqRel))
    }

    /// Lowers the commit LSN of a replica whose committed records are rolled back.
    pub(crate) fn lower_commit_lsn(&self, lsn: Lsn) {
        self.replica_commit_lsn.fetch_min(lsn.get(), Ordering::AcqRel);
    }

    /// The length of all segment files.
    pub(crate) fn segment_file_bytes(&self) -> u64 {
        let totals = self.segments.totals();
        totals.bytes - totals.packed_plain_bytes + totals.packed_file_bytes
    }
}
