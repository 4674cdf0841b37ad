//! Scrubs one sealed segment: checks it against its parity and repairs it, or computes its digest
//! and parity if they are missing.
//!
//! Parity finds and rebuilds damage in units of 4 KiB. Up to 1024 units form a slab, which has its
//! own parity. The digest is a hash of the records.
//!
//! The caller holds the scrub lock. The invariants are listed in `scrubber`.

use std::io;

use super::{Outcome, RETRY_PAUSE, Scrubber};
use crate::directory::file_names::SCRUB_SUFFIX;
use crate::directory::files::NewFile;
use crate::disk::{Aligned, DiskFile};
use crate::error::{is_full, none_if_missing_or_damaged};
use crate::events::event;
use crate::format::parity::{self, Layout, UNIT_BYTES};
use crate::format::{Digest, chunks, file_name, to_u64};
use crate::log::rate_limiter::{CHUNK_BYTES, PacedFile};
use crate::log::space::Purpose;
use crate::segment::batches::Assembler;
use crate::segment::parity::{Parity, ParityWriter, SLAB_BYTES, rebuilt};
use crate::segment::{Segment, Summary, check_header_and_footer, footer, read_summary};
use crate::sync::Arc;
use crate::{Corruption, Fault};

/// The result of reading all batches of a segment.
enum Scan {
    /// All batches are intact, and their records have this digest.
    Intact(Digest),
    Damaged(Corruption),
    Interrupted,
}

/// The result of comparing a segment with the checksums in its parity.
enum Comparison {
    /// Parity can rebuild all damaged units. `damaged_units` is 0 if the segment is intact.
    Repairable {
        damaged_units: u64,
    },
    Unrepairable,
    Interrupted,
}

impl Scrubber {
    /// Checks a segment against its parity, or protects it if it has no usable parity.
    pub(super) fn check_or_protect(&self, segment: &Arc<Segment>) -> io::Result<Outcome> {
        let may_be_compacted = segment.extent().end_lsn <= self.horizon.lsn();
        // Take the digest from the files if possible, without reading the batches. That does not
        // prove that known damage is gone, so a damaged segment is still checked.
        if may_be_compacted
            && segment.digest().is_none()
            && self.load_own_summary(segment)?
            && self.damage.fault_of(segment.number()).is_none()
        {
            return Ok(Outcome::Intact);
        }
        match self.verify_and_repair_with_parity(segment)? {
            Some(outcome) => Ok(outcome),
            None => self.protect(segment),
        }
    }

    /// Compares a segment with its parity, and repairs the segment. Returns `None` if new parity
    /// has to be written, because there is none or it is damaged.
    fn verify_and_repair_with_parity(&self, segment: &Arc<Segment>) -> io::Result<Option<Outcome>> {
        if !segment.has_parity() {
            return Ok(None);
        }
        let Some(parity) = none_if_missing_or_damaged(segment.parity(&*self.disk))? else {
            return Ok(None);
        };
        let file = self.open_privately(segment)?;
        let paced = self.rate_limiter.paced(segment, parity.protected_file(&*file));
        let damaged_units = match compare_with_parity(&paced, &*file, &parity) {
            Comparison::Repairable { damaged_units } => damaged_units,
            Comparison::Unrepairable => {
                return self.diagnose_parity_mismatch(segment, &file, &parity);
            }
            Comparison::Interrupted => return Ok(Some(Outcome::Interrupted)),
        };

        if parity.is_embedded() && (damaged_units > 0 || !parity.is_intact()) {
            return self.repair_packed(segment, rebuilt(file, parity), damaged_units).map(Some);
        }
        if damaged_units > 0 {
            if !self.is_still_in_log(segment)? {
                return Ok(Some(Outcome::Interrupted));
            }
            self.counters.lock().units_damaged += damaged_units;
            self.replace_damaged(segment, &file, &parity)?;
            self.counters.lock().units_mended += damaged_units;
            event!(WARN, self.disk, "repaired corruption from parity", segment = segment.number());
        }

        if !parity.is_intact() {
            return Ok(None);
        }
        self.reads.segments().handle_protected(segment, parity.header.digest, true);
        Ok(Some(Outcome::Intact))
    }

    /// Handles a segment that differs too much from its parity to be rebuilt. Verifies the batches,
    /// to find out whether the segment or the parity is wrong. Returns `None` if the segment is
    /// intact and needs new parity.
    fn diagnose_parity_mismatch(
        &self,
        segment: &Arc<Segment>,
        file: &Arc<dyn DiskFile>,
        parity: &Parity,
    ) -> io::Result<Option<Outcome>> {
        Ok(match self.scan_segment(segment, file, None)? {
            // The records are unchanged, so the parity is stale and must be rewritten.
            Scan::Intact(digest) if digest == parity.header.digest => None,
            // The records have changed although their checksums are valid. Keep the parity, because
            // it is the only evidence of the change.
            Scan::Intact(_) => Some(digest_mismatch(segment)),
            Scan::Damaged(corruption) => Some(Outcome::Damaged(corruption)),
            Scan::Interrupted => Some(Outcome::Interrupted),
        })
    }

    /// Whether the segment is still part of the log. If not, its file may have been recycled, and
    /// the bytes that were read mean nothing. Takes the maintenance lock, because a truncation
    /// writes to files before it changes the list of segments.
    fn is_still_in_log(&self, segment: &Arc<Segment>) -> io::Result<bool> {
        let _maintenance = self.maintenance.lock_with_timeout().map_err(io::Error::other)?;
        Ok(self.reads.segments().has(segment))
    }

    /// Reads a segment once: verifies its batches, computes its digest, and writes its parity.
    fn protect(&self, segment: &Arc<Segment>) -> io::Result<Outcome> {
        // On a full disk, the remaining space is left to checkpoints: without a checkpoint,
        // nothing can be trimmed.
        let has_free_space = !self.space.is_full();
        let file = self.open_privately(segment)?;
        let bytes = segment.header.segment_bytes;
        let is_packed = segment.packed_bytes().is_some();

        // Packing and compaction free space, and require the digest.
        let will_shrink = self.needs_digests_to_shrink() || self.compaction.due_job().is_some();
        let parity_file = if self.config.parity && !is_packed && has_free_space {
            let name = parity::file_name(segment.number());
            let parity_bytes = Layout::of(bytes).file_bytes();
            let claimed = self.space.try_claim(Purpose::Parity, parity_bytes);
            match claimed.and_then(|_| NewFile::create(&*self.disk, &name, parity_bytes)) {
                // The disk can be full although the next segment is prepared.
                Err(error) if is_full(&error) && will_shrink && segment.digest().is_none() => None,
                created => Some(created?),
            }
        } else {
            None
        };
        let writes_parity = parity_file.is_some();
        let mut writer =
            parity_file.as_ref().map(|file| ParityWriter::new(Arc::clone(file), 0, bytes));

        let digest = match self.scan_segment(segment, &file, writer.as_mut())? {
            Scan::Intact(digest) => digest,
            Scan::Damaged(corruption) => return Ok(Outcome::Damaged(corruption)),
            Scan::Interrupted => return Ok(Outcome::Interrupted),
        };
        if segment.digest().is_some_and(|known| known != digest) {
            return Ok(digest_mismatch(segment));
        }
        if !has_free_space && (is_packed || !will_shrink) {
            return Ok(Outcome::Interrupted);
        }
        if is_packed {
            // A packed file embeds its parity, so rewrite the file, with 0 units counted as
            // damaged.
            return self.repair_packed(segment, file, 0);
        }

        if let Some(writer) = writer
            && let Some(parity_file) = parity_file
        {
            writer.finish(&segment.header, segment.extent().end_lsn, digest)?;
            let _maintenance = self.maintenance.lock_with_timeout().map_err(io::Error::other)?;
            if !self.reads.segments().has(segment) {
                // The segment was dropped or truncated meanwhile.
                return Ok(Outcome::Interrupted);
            }
            parity_file.rename()?;
            self.health.sync_directory()?;
        }
        self.reads.segments().handle_protected(segment, digest, writes_parity);
        self.counters.lock().segments_protected += 1;
        Ok(Outcome::Intact)
    }

    /// Reads a segment from start to end, verifies its batches, and surveys it. Passes the bytes to
    /// `writer`.
    fn scan_segment(
        &self,
        segment: &Arc<Segment>,
        file: &Arc<dyn DiskFile>,
        mut writer: Option<&mut ParityWriter>,
    ) -> io::Result<Scan> {
        let mut assembler = Assembler::new(segment);
        let layout = Layout::of(segment.header.segment_bytes);
        let paced = self.rate_limiter.paced(segment, &**file);
        let chunk_bytes = self.rate_limiter.chunk_bytes_for(segment);
        let mut chunk = Aligned::zeroed(chunk_bytes);
        let chunks_of = |slab| slab_chunks(layout, slab, chunk_bytes);
        for (offset, bytes) in (0..layout.slabs()).flat_map(chunks_of) {
            if paced.read(&mut chunk, offset).is_err() {
                // Retry once: the path to the disk may be failing over.
                self.disk.pause(RETRY_PAUSE);
                if paced.read(&mut chunk, offset).is_err() {
                    return Ok(Scan::Damaged(assembler.damage(Fault::Unreadable)));
                }
            }
            assembler.add(&chunk[..bytes]);
            if let Some(writer) = &mut writer {
                writer.add(&chunk[..bytes])?;
            }
            if !paced.should_continue() {
                return Ok(Scan::Interrupted);
            }
        }
        let assembled = match assembler.finish() {
            Ok(assembled) => assembled,
            Err(corruption) => return Ok(Scan::Damaged(corruption)),
        };

        if assembled.extent.is_compacted() {
            // The footer that was known may be from before the compaction.
            let (_, trailer) = footer(&segment.header, &assembled.extent, &assembled.index);
            self.reads
                .segments()
                .handle_summary(segment, Summary { trailer, extent: assembled.extent });
        }
        // Only a replica reports a damaged header or footer, because it can fetch them again.
        if self.config.is_replica {
            if segment.header_is_derived {
                return Ok(Scan::Damaged(segment.damage(0, Fault::Checksum)));
            }
            let index = Some(&assembled.index);
            if let Some((offset, fault)) =
                check_header_and_footer(&**file, &segment.header, &segment.extent(), index)?
            {
                return Ok(Scan::Damaged(segment.damage(offset, fault)));
            }
        }
        if segment.digest().is_none_or(|known| known == assembled.digest) {
            segment.set_survey(match segment.packed_bytes() {
                Some(_) => assembled.surveyor.finish_packed(),
                None => assembled.surveyor.finish_plain(segment.header.segment_bytes),
            });
        }
        Ok(Scan::Intact(assembled.digest))
    }

    /// Replaces a damaged segment with a file that was rebuilt from parity.
    fn replace_damaged(
        &self,
        segment: &Arc<Segment>,
        damaged: &Arc<dyn DiskFile>,
        parity: &Parity,
    ) -> io::Result<()> {
        let name = file_name(segment.number());
        let bytes = segment.header.segment_bytes;
        let file = NewFile::create_with_suffix(&*self.disk, &name, SCRUB_SUFFIX, bytes)?;
        parity.restore(&**damaged, &**file, &|| self.scrub_lock.report_progress())?;
        let _maintenance = self.maintenance.lock_with_timeout().map_err(io::Error::other)?;
        if !self.reads.segments().has(segment) {
            // The segment was dropped or truncated meanwhile, so discard the rebuilt file.
            return Ok(());
        }
        file.rename()?;
        self.health.sync_directory()?;
        segment.handle_replaced();
        Ok(())
    }

    /// Loads the summary (what the footer says about the batches) and the digest of a segment that
    /// compaction may have rewritten. The segment table may be older than such a file. Returns
    /// false if either is not available, so that the batches have to be read instead.
    fn load_own_summary(&self, segment: &Arc<Segment>) -> io::Result<bool> {
        let file = self.open_privately(segment)?;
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
            // The file is neither compacted nor packed, and no repair turns a compacted segment
            // back into such a file. So the digest in the segment table still holds.
            self.reads.segments().handle_protected(segment, digest, has_parity);
            return Ok(true);
        }
        let Some(digest) = segment.digest_in_parity(&*self.disk)? else { return Ok(false) };
        self.reads.segments().handle_protected(segment, digest, segment.packed_bytes().is_none());
        Ok(true)
    }
}

/// Compares a segment with the checksums in its parity, slab by slab. `paced` reads the bytes that
/// the parity protects.
fn compare_with_parity(
    paced: &PacedFile<'_>,
    segment: &dyn DiskFile,
    parity: &Parity,
) -> Comparison {
    let mut damaged_units = 0;
    let mut chunk = Aligned::zeroed(CHUNK_BYTES);
    for slab in 0..parity.layout.slabs() {
        let mut is_intact = true;
        for (offset, bytes) in slab_chunks(parity.layout, slab, CHUNK_BYTES) {
            let read = paced.read(&mut chunk, offset);
            is_intact &= read.is_ok() && parity.matches_at(offset, &chunk[..bytes]);
            if !paced.should_continue() {
                return Comparison::Interrupted;
            }
        }
        if !is_intact {
            let Ok(rebuilt) = parity.rebuilt_slab(segment, slab) else {
                return Comparison::Unrepairable;
            };
            damaged_units += rebuilt.damaged_count();
        }
    }
    Comparison::Repairable { damaged_units }
}

/// Offset and length of each chunk of a slab. Each chunk consists of complete units.
fn slab_chunks(
    layout: Layout,
    slab: usize,
    chunk_bytes: usize,
) -> impl Iterator<Item = (u64, usize)> {
    let start = to_u64(slab * SLAB_BYTES);
    chunks(start..start + to_u64(layout.data_units(slab) * UNIT_BYTES), chunk_bytes)
}

/// The outcome for a segment whose records are valid, but are not those that were sealed.
fn digest_mismatch(segment: &Segment) -> Outcome {
    Outcome::Damaged(segment.damage(0, Fault::Digest))
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::sync::atomic::Ordering;
    use crate::{Config, Log};

    #[test]
    fn compaction_gets_a_digest_without_space_for_parity() {
        let disk = SimDisk::new(1);
        let mut config = Config::with_segment_bytes(256 << 10);
        config.scrub_bytes_per_second = 0;
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
        while log.stats().segments < 4 {
            log.append(&[7; 4000]).unwrap();
        }
        disk.set_free_bytes(Some(0));
        let segment = log.shared.reads.segments().first().unwrap();
        for compacts in [false, true] {
            log.shared.compaction.is_on.store(compacts, Ordering::Release);
            assert_eq!(log.shared.scrubber.digest_of_intact(&segment).is_some(), compacts);
        }
        assert!(!segment.has_parity());
    }
}
