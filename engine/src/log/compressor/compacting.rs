//! Compacts one sealed segment of an open log: replaces its file by one without the dead records.
//! `streams::compaction` decides which segments, and when. The horizon is the LSN of the
//! checkpoint that says which records are dead.
//!
//! Invariants
//!  COMPACTING-1. The horizon is in the superblock before a record is removed by it. Otherwise a
//!      rollback could revive a stream without its records.
//!  COMPACTING-2. A segment with known damage is not compacted.
//!
//! Crash: leaves the old or the new file, and possibly files that the next open removes.

use std::io;

use super::Compressor;
use crate::format::living::{LiveRange, LivingRecords};
use crate::log::rate_limiter::interrupted;
use crate::log::space::Purpose;
use crate::segment::Segment;
use crate::segment::compacting::{Compacted, Estimate, estimate, write_compacted};
use crate::sync::Arc;

impl Compressor {
    /// Predicts what compacting a sealed segment would achieve.
    pub(crate) fn estimate_compaction(
        &self,
        segment: &Arc<Segment>,
        live: &LivingRecords,
    ) -> io::Result<Estimate> {
        let _lock = self.scrub_lock.lock_after_others().map_err(io::Error::other)?;
        let file = self.scrubber.open_privately(segment)?;
        let paced = self.rate_limiter.paced(segment, &*file);
        estimate(segment, Arc::clone(&file), live, &|bytes| paced.report(bytes))
    }

    /// Removes the dead records of a sealed segment. The records are checked against the digest of
    /// the segment or, if it has none yet, against the digest in `estimate`. Returns the
    /// bundles that keep dead records.
    ///
    /// # Errors
    /// `Interrupted` if the log stops, or has dropped the segment.
    pub(crate) fn compact_segment(
        &self,
        segment: &Arc<Segment>,
        live: &LivingRecords,
        estimate: &Estimate,
    ) -> io::Result<Vec<LiveRange>> {
        let _lock = self.scrub_lock.lock_after_others().map_err(io::Error::other)?;
        let is_damaged = self.damage.fault_of(segment.number()).is_some();
        let known_digest =
            segment.digest().or(estimate.digest).filter(|_| !is_damaged).ok_or_else(interrupted)?;
        // The claim ends after `file` is closed, so that the reserve gets the space of that file.
        let claim = self.space.claim(Purpose::Rewrite, estimate.new_file_bytes);
        let file = self.scrubber.open_privately(segment)?;
        let paced = self.rate_limiter.paced(segment, &*file);
        let progress = |bytes| paced.report(bytes);
        let source = Arc::clone(&file);
        let Compacted { file: rewritten, digest, unremoved } =
            write_compacted(claim.target(), segment, source, known_digest, live, &progress)?;
        let mut maintenance = self.maintenance.lock_with_timeout().map_err(io::Error::other)?;
        // COMPACTING-1.
        if self.horizon.lsn() < live.horizon_lsn() {
            return Err(interrupted());
        }
        // Meanwhile, this replica has received a checkpoint that is ahead of its log. It must not
        // remove records until it has caught up with that checkpoint (CATCH-UP-2).
        if self.horizon.has_rollback_limit() {
            return Err(interrupted());
        }
        if !self.scrubber.install_file(&mut maintenance, segment, rewritten)? {
            return Err(interrupted());
        }
        self.reads.segments().handle_protected(segment, digest, false);
        // Readers and other replicas must not get erased records from memory.
        self.reads.tail_cache().evict_before(segment.extent().end_lsn);
        self.replication_buffer.evict_through(segment.number());
        Ok(unremoved)
    }
}
