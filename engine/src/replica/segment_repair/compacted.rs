//! Repairs a segment that this replica or the supplier of its batches has compacted.
//!
//! Replicas compact independently, so the result need not equal the old file. All batches are
//! fetched, and only their chain and the bounds of the segment are checked.
//!
//! The horizon of a log or of a batch is the LSN of the checkpoint by which it was compacted.
//!
//! Invariants
//!  COMPACTED-REPAIR-1. A compacted batch is accepted only if the horizon of this log is at or
//!     after that of the batch, and the log has reached it. Otherwise a rollback could revive a
//!     stream without its records. Test: `the_horizon_rises_before_a_compacted_batch_is_accepted`.
//!  COMPACTED-REPAIR-2. A repair does not bring back what this replica has removed, although the
//!     supplier may still have it. Test: `erased_records_do_not_come_back_from_a_slower_replica`.
//!  COMPACTED-REPAIR-3. A repair that has to wait for the horizon still reveals the epochs that the
//!     damage hides. Without them the replica cannot follow a leader, and so would never reach
//!     that horizon. Test: `a_repair_that_waits_for_the_horizon_reveals_the_epochs`.
//!  COMPACTED-REPAIR-4. In a segment that an erasure covers, a repair fails if it cannot remove the
//!     dead records from a bundle. Test: `a_repair_refuses_a_bundle_that_keeps_erased_records`.

use std::io;

use super::{SegmentRepair, SegmentRepairError, back_up_once, map_segment_error};
use crate::Lsn;
use crate::directory::files::Target;
use crate::format::version::Fault;
use crate::format::{Cut, Digest, DigestWriter, SegmentHeader, TableEntry, file_name};
use crate::log::shared::LogShared;
use crate::segment::compacting::write_compacted;
use crate::segment::rewriter::{Rewriter, Rewritten, Sealing, Storage, rewrite};
use crate::segment::{Segment, footer};
use crate::sync::Arc;

impl LogShared {
    /// Whether this replica may have compacted a segment. After an open, that is certain only once
    /// the segment has its digest.
    pub(in crate::replica) fn may_have_compacted(&self, segment: &Segment) -> bool {
        let is_unknown = segment.digest().is_none() && segment.header.base_lsn < self.horizon.lsn();
        is_unknown || segment.extent().is_compacted()
    }
}

impl SegmentRepair {
    /// Checks that this log may store batches that were compacted with the horizon `lsn`: its own
    /// horizon must be at least `lsn`, and its durable records must reach that horizon
    /// (COMPACTED-REPAIR-1).
    ///
    /// If not, this attempt fails, and requests a checkpoint from another replica. That checkpoint
    /// raises the horizon (`checkpoint_repair`), so that a later attempt succeeds.
    pub(super) fn require_horizon(&self, lsn: Lsn) -> Result<(), SegmentRepairError> {
        let horizon_lsn = self.shared.horizon.lsn();
        if (lsn..=self.shared.reads.progress().durable_lsn()).contains(&horizon_lsn) {
            return Ok(());
        }
        self.shared.horizon.request(self.segment.number(), lsn);
        Err(SegmentRepairError::NeedsCheckpoint(lsn.max(horizon_lsn)))
    }

    /// Stops using the local file, because a compacted batch has arrived: the result will not have
    /// the sealed digest, so nothing could confirm the local batches. Returns true if the repair
    /// has to begin again at the first batch.
    pub(super) fn discard_local_batches(&mut self) -> bool {
        if self.local.take().is_none() || self.rewriter.extent.batch_count == 0 {
            return false;
        }
        let file = Arc::clone(&self.rewriter.file);
        self.rewriter = Rewriter::new(file, &self.segment.header, Cut::default());
        self.digest = DigestWriter::new();
        true
    }

    /// Replaces the damaged file by a packed one with the fetched batches, which have `digest`.
    pub(super) fn finish_compacted(
        &mut self,
        header: SegmentHeader,
        digest: Digest,
    ) -> Result<(), SegmentRepairError> {
        let number = self.segment.number();
        let extent = self.rewriter.extent;
        if !extent.has_bounds_of(&self.segment.extent()) {
            return Err(SegmentRepairError::Refused(Fault::Chain));
        }
        let written = self.rewriter.finish(&header, Sealing::Sealed, &|_| ());
        written.map_err(map_segment_error("make a copy of", number))?;
        // COMPACTED-REPAIR-3.
        self.shared.find_older_epochs(&*self.shared.maintenance.lock_with_timeout()?, Some(self));
        self.require_horizon(extent.horizon_lsn)?;
        let (_, trailer) = footer(&header, &extent, &self.rewriter.index);
        let fetched = Segment::sealed(TableEntry { header, trailer, digest: Some(digest) });

        let shared = &*self.shared;
        let backup = back_up_once(shared, &file_name(number));
        backup.map_err(map_segment_error("keep a copy of", number))?;
        // Neither the scrub nor compaction replaces the segment meanwhile.
        let _lock = shared.scrub_lock.lock_first()?;
        let (rewritten, digest) =
            self.write_packed(&fetched, digest).map_err(map_segment_error("pack", number))?;
        self.install(rewritten, fetched.header, digest)?;
        Ok(())
    }

    /// Copies the fetched batches to a packed file. Returns it with its digest.
    fn write_packed(
        &self,
        fetched: &Segment,
        digest: Digest,
    ) -> io::Result<(Rewritten<'_>, Digest)> {
        let shared = &*self.shared;
        let source = Arc::clone(&self.rewriter.file);
        let progress = |_| shared.scrubber.report_rewrite_progress();
        // The fetched batches may have records that this replica has compacted or erased, so remove
        // the dead ones again (COMPACTED-REPAIR-2). An unfinished erasure would not do that: it
        // never returns to a segment that it has passed.
        let is_erased = self.segment.header.base_lsn < shared.compaction.erased_lsn();
        if is_erased || self.segment.extent().is_compacted() {
            let live = shared.horizon.live_records(shared, self.segment.number())?;
            let target = Target::free_space(&*shared.disk);
            let compacted = write_compacted(target, fetched, source, digest, &live, &progress)?;
            let is_covered = self.segment.header.base_lsn < shared.compaction.requested_erase_lsn();
            if is_covered && let Some(bundle) = compacted.unremoved.first() {
                return Err(io::Error::other(format!(
                    "a compressed batch of the other replica may have erased records, and would be \
                     too long without them: trim the stream with the id {} before offset {}, and \
                     erase again",
                    bundle.stream_id, bundle.end_sequence
                )));
            }
            return Ok((compacted.file, compacted.digest));
        }
        Ok((
            rewrite(
                Target::free_space(&*shared.disk),
                fetched,
                source,
                Storage::Packed,
                &progress,
            )?,
            digest,
        ))
    }

    /// Renames the packed file over the old one, and updates the open log.
    fn install(
        &self,
        rewritten: Rewritten<'_>,
        header: SegmentHeader,
        digest: Digest,
    ) -> Result<(), SegmentRepairError> {
        let shared = &*self.shared;
        let number = self.segment.number();
        let summary = rewritten.summary.clone();
        let mut maintenance = shared.maintenance.lock_with_timeout()?;
        let installed = shared.scrubber.install_file(&mut maintenance, &self.segment, rewritten);
        if !installed.map_err(map_segment_error("replace", number))? {
            return Err(SegmentRepairError::NoSuchSegment(number));
        }
        if self.segment.header_is_derived {
            let entry = TableEntry { header, trailer: summary.trailer.clone(), digest: None };
            shared.reads.segments().replace(&self.segment, entry);
        }
        if let Some(segment) = shared.reads.segments().get(number) {
            segment.set_summary(summary);
            shared.reads.segments().handle_new_file(&segment, self.segment.file_bytes());
            shared.reads.segments().handle_protected(&segment, digest, false);
        }
        self.handle_published(&maintenance);
        Ok(())
    }
}
