//! Puts a rewritten file in the place of a sealed segment, for packing and for compaction.
//!
//! A packed segment contains its parity, whereas a plain one has a separate parity file.
//!
//! Threads: the holder of the scrub lock. The invariants are listed in `compressor`.

use std::io;

use super::{Outcome, Scrubber};
use crate::directory::files::{Target, remove_if_exists};
use crate::disk::DiskFile;
use crate::format::parity;
use crate::log::maintenance::Maintenance;
use crate::segment::Segment;
use crate::segment::rewriter::{Rewritten, Storage, rewrite};
use crate::sync::Arc;

impl Scrubber {
    /// Renames the new file of a segment into place. Returns false, and changes nothing, if the log
    /// is closed or has dropped the segment.
    pub(crate) fn install_file(
        &self,
        maintenance: &mut Maintenance,
        segment: &Arc<Segment>,
        rewritten: Rewritten<'_>,
    ) -> io::Result<bool> {
        let Rewritten { file, summary, survey } = rewritten;
        let bytes = file.len()?;
        // The directory of a closed log may belong to another process.
        if self.state.lock().closed || !self.reads.segments().has(segment) {
            return Ok(false);
        }
        // PACKING-1.
        let flag_result = maintenance.superblock.allow_packing();
        flag_result
            .map_err(|failure| io::Error::other(self.health.handle_superblock_failure(failure)))?;
        // The old file is not recycled, because a program that copies the directory may still read
        // it. If the new file is gone, a truncation has removed it.
        file.rename().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => io::ErrorKind::Interrupted.into(),
            _ => error,
        })?;
        self.health.sync_directory()?;
        segment.set_summary(summary);
        if let Some(survey) = survey {
            segment.set_survey(survey);
        }
        segment.handle_replaced();
        self.reads.segments().handle_new_file(segment, bytes);
        if segment.packed_bytes().is_some() {
            remove_if_exists(&*self.disk, &parity::file_name(segment.number()))?;
            segment.set_has_parity(false);
        }
        Ok(true)
    }

    /// Marks a segment that was just packed as protected, with the digest from its new file.
    /// Packing has verified the batches, so they need no scrub (SCRUB-1). Does nothing if the
    /// segment has stayed plain.
    pub(in crate::log) fn adopt_packed_digest(&self, segment: &Arc<Segment>) -> io::Result<()> {
        if segment.packed_bytes().is_some()
            && let Some(digest) = segment.digest_in_parity(&*self.disk)?
        {
            self.reads.segments().handle_protected(segment, digest, false);
            self.counters.lock().segments_protected += 1;
        }
        Ok(())
    }

    /// Rewrites a packed segment from `rebuilt`, a view of its file in which parity replaces the
    /// damaged units (blocks of 4 KiB). `damaged_units` is only for the statistics.
    pub(super) fn repair_packed(
        &self,
        segment: &Arc<Segment>,
        rebuilt: Arc<dyn DiskFile>,
        damaged_units: u64,
    ) -> io::Result<Outcome> {
        self.counters.lock().units_damaged += damaged_units;
        self.replace_file(
            Target::free_space(&*self.disk),
            segment,
            rebuilt,
            Storage::Packed,
            &|_| self.report_rewrite_progress(),
        )?;
        self.counters.lock().units_mended += damaged_units;
        Ok(Outcome::Intact)
    }

    /// The progress callback of a rewrite that is not paced, and is never interrupted.
    pub(crate) fn report_rewrite_progress(&self) -> io::Result<()> {
        self.scrub_lock.report_progress();
        Ok(())
    }

    /// Rewrites a sealed segment to a new file, packed or plain, and renames that file into place.
    /// Does nothing if the log drops the segment meanwhile. The caller holds the scrub lock.
    pub(in crate::log) fn replace_file(
        &self,
        target: Target<'_>,
        segment: &Arc<Segment>,
        source: Arc<dyn DiskFile>,
        storage: Storage,
        progress: &dyn Fn(u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let is_packed = storage == Storage::Packed;
        let rewritten = rewrite(target, segment, source, storage, progress)?;
        let bytes = rewritten.file.len()?;
        let saves_too_little =
            bytes > segment.header.segment_bytes / 10 * 9 && !segment.extent().is_compacted();
        if is_packed && segment.packed_bytes().is_none() && saves_too_little {
            self.reads.segments().exclude_from_packing(segment);
            return Ok(());
        }

        let mut maintenance = self.maintenance.lock_with_timeout().map_err(io::Error::other)?;
        self.install_file(&mut maintenance, segment, rewritten).map(drop)
    }
}
