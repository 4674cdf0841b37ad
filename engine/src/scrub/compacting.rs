//! Compacts one sealed segment of an open log: replaces its file by one without the dead records.
//! `streams::compaction` decides which segments, and when.
//!
//! Invariants
//!  COMPACTING-1. The horizon is in the superblock before a record is removed by it. Otherwise a
//!      rollback could revive a stream without its records.
//!  COMPACTING-2. A segment with known damage is not compacted.
//!
//! Crash: leaves the old or the new file, and possibly files that the next open removes.

use std::io;

use super::replacing::interrupted;
use crate::format::Digest;
use crate::format::living::LivingRecords;
use crate::log::shared::LogShared;
use crate::segment::compacting::{Estimate, estimate, write_compacted};
use crate::segment::{Segment, read_summary};
use crate::sync::Arc;

impl LogShared {
    /// Whether compaction is about to look at a segment. Its new file would be packed and have
    /// parity, so that work would be wasted on the old one.
    pub(super) fn is_left_to_compaction(&self, segment: &Segment) -> bool {
        self.scrub.compaction_backlog.lock().numbers.contains(&segment.number())
    }

    /// Predicts what compacting a sealed segment would achieve.
    pub(crate) fn estimate_compaction(
        &self,
        segment: &Arc<Segment>,
        living: &LivingRecords,
    ) -> io::Result<Estimate> {
        let _turn = self.take_turn_after_others().map_err(io::Error::other)?;
        let file = self.open_for_scrub(segment)?;
        let paced = self.paced(segment, &*file);
        estimate(segment, Arc::clone(&file), living, &|bytes| paced.report(bytes))
    }

    /// The digest of a sealed segment, which is computed now if it is not known yet. `None` if the
    /// segment is damaged (COMPACTING-2).
    pub(crate) fn digest_of_intact(&self, segment: &Arc<Segment>) -> Option<Digest> {
        let is_damaged = || self.scrub.fault_of(segment.number()).is_some();
        if segment.digest().is_none() && !is_damaged() {
            self.scrub_segment(segment);
        }
        segment.digest().filter(|_| !is_damaged())
    }

    /// Removes the dead records of a sealed segment. If the segment has no digest yet, its records
    /// must have that of `estimate`.
    ///
    /// # Errors
    /// `Interrupted` if the log stops, or has dropped the segment.
    pub(crate) fn compact_segment(
        &self,
        segment: &Arc<Segment>,
        living: &LivingRecords,
        estimate: &Estimate,
    ) -> io::Result<()> {
        let _turn = self.take_turn_after_others().map_err(io::Error::other)?;
        let is_damaged = self.scrub.fault_of(segment.number()).is_some();
        let known_digest =
            segment.digest().or(estimate.digest).filter(|_| !is_damaged).ok_or_else(interrupted)?;
        let file = self.open_for_scrub(segment)?;
        let paced = self.paced(segment, &*file);
        let progress = |bytes| paced.report(bytes);
        self.with_reserve_if_full(|| {
            let source = Arc::clone(&file);
            let (rewritten, digest) =
                write_compacted(&*self.disk, segment, source, known_digest, living, &progress)?;
            let mut maintenance = self.maintenance.lock_with_timeout().map_err(io::Error::other)?;
            // COMPACTING-1.
            if self.horizon.lsn() < living.horizon_lsn() {
                return Err(interrupted());
            }
            // A received checkpoint has become the horizon during this round (CATCH-UP-2).
            if self.horizon.has_way_back() {
                return Err(interrupted());
            }
            if !self.install_file(&mut maintenance, segment, rewritten)? {
                return Err(interrupted());
            }
            self.reads.segments().handle_protected(segment, digest, false);
            // Readers and other replicas must not get erased records from memory.
            self.reads.tail_cache().evict_before(segment.extent().end_lsn);
            self.replication_buffer.evict_through(segment.number());
            Ok(())
        })
    }

    /// Takes the digest and the footer of a segment before the horizon from its file, because the
    /// segment table may be older. Returns false if the file has to be checked instead.
    pub(super) fn load_own_summary(&self, segment: &Arc<Segment>) -> io::Result<bool> {
        let file = self.open_for_scrub(segment)?;
        let Some(summary) = read_summary(&*file, &segment.header, &segment.extent())? else {
            return Ok(false);
        };
        self.reads.segments().handle_summary(segment, summary);
        let has_parity = segment.has_parity();
        if let Some(digest) = segment.listed_digest
            && segment.packed_bytes().is_none()
            && !segment.extent().is_compacted()
            && (has_parity || !self.config.parity)
        {
            // No repair turns a compacted segment back into such a file, so it has never changed.
            self.reads.segments().handle_protected(segment, digest, has_parity);
            return Ok(true);
        }
        let Some(digest) = segment.digest_in_parity(&*self.disk)? else { return Ok(false) };
        self.reads.segments().handle_protected(segment, digest, segment.packed_bytes().is_none());
        Ok(true)
    }
}
