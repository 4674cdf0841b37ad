//! The read-only first phase of recovery. It finds out which segments exist, where the log ends,
//! and whether there is evidence that the log was once longer. The decision table in `recovery`
//! turns these facts into a verdict. All reads bypass the page cache.
//!
//! [`examine`] loads the sealed segments from the engine's checkpoint (`sealed`). For the other
//! segments it reads the header and the footer (`ends`), and it scans the batches only if there is
//! no valid footer. Then it searches the blocks after the end (`search`, `unreadable`).
//!
//! Data is void if it lies after the cut of an unfinished truncation, which discards it, and is not
//! of a later epoch than the cut. The parent module defines the terms started, unused and
//! leftovers.
//!
//! Invariants, all asserted in `assert_consistent`
//!  EXAMINE-1. The segments have consecutive numbers from the first segment of the superblock on.
//!      The first starts at the log's first LSN, and each later segment where its predecessor ends.
//!  EXAMINE-2. The end of the log is the end of the last segment. Unless damage is certain, the
//!      facts for the decision table describe this position.
//!  EXAMINE-3. Trimmed files precede the log. Unused files, leftovers and unreadable blocks follow
//!      it. So removing or zeroing them never affects a record of the log.
//!
//! Bounds: memory for one read buffer; every length is checked before it is used.

mod ends;
mod sealed;
mod search;
mod unreadable;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use ends::{Ends, HeaderSource};
use unreadable::UnreadableBlocks;

use super::{Examined, RejectedFile};
use crate::checkpoint::{self, Table};
use crate::directory::files::read_blocks;
use crate::directory::superblock::SuperblockStore;
use crate::disk::{Access, Disk, DiskFile, Entry, EntryKind};
use crate::error::is_file_content_error;
use crate::format::{
    SegmentHeader, Superblock, TableEntry, Trailer, Watermark, file_name, parse_file_name, to_usize,
};
use crate::segment::batches::{ScanEnd, Window};
use crate::segment::open_segment;
use crate::segment::packed::PackedFile;
use crate::segment::{Extent, Index, Segment};
use crate::wal::scan::{Chain, LogPosition};
use crate::{Corruption, Fault, IoFailure, Lsn, OpenError};

/// The state of one examination.
struct Examiner<'a> {
    disk: &'a dyn Disk,
    superblock: &'a Superblock,
    access: Access,
    /// See [`Examination::is_only_copy`].
    is_only_copy: bool,
    /// Maps the number of each untrimmed segment to its file length.
    files: BTreeMap<u64, u64>,
    found: Examined,
    /// The highest-numbered segment file after the log's end that was started and is not void.
    last_started: Option<u64>,
    unreadable: UnreadableBlocks,
}

/// Where and why the sequence of valid segments ends.
struct ChainEnd {
    /// The number of the log's last segment, plus one.
    next_segment: u64,
    /// Why the last scan stopped; `None` if no segment was scanned.
    scan_end: Option<ScanEnd>,
    /// The file with the number `next_segment`; `None` if there is none.
    rejected: Option<RejectedFile>,
}

/// What a segment file turned out to be.
enum FileOutcome {
    Sealed,
    Scanned(ScanEnd),
    /// The file is not a segment of this log, or was not started.
    Rejected(Fault),
}

/// The options of [`examine`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Examination {
    /// Whether unsealed segments are opened for reading or for writing.
    pub(crate) access: Access,
    /// Whether unreadable blocks count as damage, rather than as an I/O error. A replica sets this
    /// if it can fetch the records from other replicas.
    pub(crate) unreadable_is_damage: bool,
    /// Whether a missing segment counts as damage, because no other replica has it.
    pub(crate) is_only_copy: bool,
}

impl Examination {
    /// For readers, which return an error for a missing segment when they reach it.
    pub(crate) const READ: Examination =
        Examination { access: Access::Read, unreadable_is_damage: false, is_only_copy: false };
}

/// Examines the log that `superblock` describes.
pub(crate) fn examine(
    disk: &dyn Disk,
    superblock: &Superblock,
    watermark: Option<&Watermark>,
    entries: &[Entry],
    examination: Examination,
) -> Result<Examined, OpenError> {
    for entry in entries {
        if entry.kind == EntryKind::Other && parse_file_name(&entry.name).is_some() {
            return Err(OpenError::NotAFile(entry.name.clone()));
        }
    }
    let mut table = checkpoint::newest_table(disk, entries, superblock)
        .map_err(|error| IoFailure::new("read", "the checkpoints", error))?;

    let mut evidence_lsn = evidence(superblock, watermark).max(table.evidence_lsn);
    if !superblock.is_replicated() && !superblock.cut.is_pending() {
        // Compaction works only on durable records. So its horizon, the LSN of the checkpoint that
        // it used, is evidence even if that checkpoint is lost.
        let compaction = SuperblockStore::read_compaction(disk)
            .map_err(|error| IoFailure::new("read", "the superblock", error))?;
        evidence_lsn = evidence_lsn.max(compaction.horizon_lsn);
    }
    if superblock.restore.end_lsn > Lsn::NONE {
        // A truncation has split a batch, and the records that it keeps have not been appended
        // again yet. Until then, everything before the cut counts as durable.
        evidence_lsn = evidence_lsn.max(superblock.cut.lsn);
    }

    let mut older_files = segment_files(entries);
    let files = older_files.split_off(&superblock.first_segment);
    let mut found = Examined::new(superblock, evidence_lsn);
    found.trimmed = older_files.into_keys().collect();
    found.notes = std::mem::take(&mut table.notes);

    let mut examiner = Examiner {
        disk,
        superblock,
        access: examination.access,
        is_only_copy: examination.is_only_copy,
        files,
        found,
        last_started: None,
        unreadable: UnreadableBlocks::new(examination),
    };
    examiner.run(table)?;
    assert_consistent(&examiner.found, superblock);
    Ok(examiner.found)
}

/// Asserts the invariants of the result. They hold whatever the files contain, because a
/// segment is added only after `Examiner::continues_in` has accepted its header, and because the
/// search starts at the end of the last segment that was added.
fn assert_consistent(found: &Examined, superblock: &Superblock) {
    let mut next_segment = superblock.first_segment;
    let mut next_lsn = superblock.first_lsn;
    for segment in &found.segments {
        assert!(
            segment.number() == next_segment && segment.header.base_lsn == next_lsn,
            "EXAMINE-1: each segment continues its predecessor"
        );
        next_segment += 1;
        next_lsn = segment.extent().end_lsn;
    }

    let end = &found.end;
    assert!(
        end.segment + 1 == next_segment
            && end.lsn == next_lsn
            && found.segments.last().is_none_or(|last| last.extent().end_offset == end.offset),
        "EXAMINE-2: the log ends with its last segment"
    );
    assert!(
        found.corruption.is_some() || found.facts.lsn == end.lsn,
        "EXAMINE-2: the decision table judges the end of the log"
    );

    assert!(
        found.trimmed.iter().all(|number| *number < superblock.first_segment)
            && found.unused.iter().all(|number| *number >= next_segment),
        "EXAMINE-3: no segment of the log counts as trimmed or unused"
    );
    assert!(
        found.leftovers.iter().chain(&found.unreadable).all(|block| *block >= found.end_address()),
        "EXAMINE-3: leftovers and unreadable blocks follow the end of the log"
    );
}

/// Maps segment numbers to file lengths, for the segment files in a directory listing.
pub(crate) fn segment_files(entries: &[Entry]) -> BTreeMap<u64, u64> {
    let segment = |entry: &Entry| match entry.kind {
        EntryKind::File(bytes) => parse_file_name(&entry.name).map(|number| (number, bytes)),
        EntryKind::Other => None,
    };
    entries.iter().filter_map(segment).collect()
}

/// The LSN below which all records were durable, according to the watermark. If a cut makes the
/// watermark void, this is the LSN of the cut.
pub(crate) fn evidence(superblock: &Superblock, watermark: Option<&Watermark>) -> Lsn {
    let Some(watermark) = watermark.filter(|w| w.log_id == superblock.log_id) else {
        return Lsn::NONE;
    };
    let cut = superblock.cut;
    if cut.voids_state(watermark.durable_lsn, watermark.epoch) {
        cut.lsn
    } else {
        watermark.durable_lsn
    }
}

impl Examiner<'_> {
    /// Accepts the segments of the log, those in `table` first, and then examines what follows
    /// them.
    fn run(&mut self, table: Table) -> Result<(), OpenError> {
        self.accept_table(table);
        let Some(chain_end) = self.accept_unlisted_segments()? else { return Ok(()) };

        if let Err(error) = self.search_after_end(&chain_end) {
            self.fail_or_record_damage(self.found.end.segment, error)?;
        }
        self.check_unreadable()?;
        self.detect_missing_segment(chain_end.next_segment);
        self.check_version(&chain_end)
    }

    /// Adds the segments that follow those in the checkpoint, as long as they continue the log.
    /// Returns `None` if a read error has ended the examination, and was recorded as damage.
    fn accept_unlisted_segments(&mut self) -> Result<Option<ChainEnd>, IoFailure> {
        let mut number = self.superblock.first_segment + self.found.segments_listed;
        let mut scan_end = None;
        let mut rejected = None;
        while let Some(file_bytes) = self.files.get(&number).copied() {
            match self.accept_file(number, file_bytes) {
                Ok(FileOutcome::Sealed) => {}
                Ok(FileOutcome::Scanned(end)) => scan_end = Some(end),
                Ok(FileOutcome::Rejected(fault)) => {
                    rejected = Some(RejectedFile { segment: number, fault });
                    break;
                }
                Err(error) => {
                    // The log may legitimately end before an unreadable file. If it cannot,
                    // `end_before_unreadable` returns the error.
                    if let Err(error) = self.end_before_unreadable(number, 0, error) {
                        self.fail_or_record_damage(number, error)?;
                        return Ok(None);
                    }
                    rejected = Some(RejectedFile { segment: number, fault: Fault::Unreadable });
                    break;
                }
            }
            number += 1;
        }
        Ok(Some(ChainEnd { next_segment: number, scan_end, rejected }))
    }

    /// Records damage if the file of the next segment is missing, although later files exist and
    /// the log is known to have continued.
    fn detect_missing_segment(&mut self, next_segment: u64) {
        let has_gap = !self.files.contains_key(&next_segment) && !self.found.unused.is_empty();
        let later_file_is_started = self.last_started.is_some_and(|number| number > next_segment);
        let has_evidence = self.found.facts.evidence_lsn > self.found.end.lsn;
        if has_gap && (later_file_is_started || has_evidence) && self.found.corruption.is_none() {
            self.record_damage(next_segment, Fault::Missing);
        }
    }

    /// Fails if the chain ends at a segment or a batch that a newer version wrote.
    fn check_version(&self, chain_end: &ChainEnd) -> Result<(), OpenError> {
        if let Some(RejectedFile { segment, fault: Fault::Version(version) }) = chain_end.rejected {
            return Err(OpenError::Version { file: file_name(segment), version });
        }
        if let Some(ScanEnd::Fault(Fault::Version(version))) = chain_end.scan_end {
            return Err(OpenError::Version { file: file_name(self.found.end.segment), version });
        }
        Ok(())
    }

    /// Handles a failed read of a segment. An open for writing fails with the error. A reader
    /// reports damage instead, if the error is specific to the file (as opposed to, say, a lack of
    /// memory).
    fn fail_or_record_damage(&mut self, segment: u64, error: io::Error) -> Result<(), IoFailure> {
        if self.access == Access::Write || !is_file_content_error(&error) {
            return Err(IoFailure::new("read", &file_name(segment), error));
        }
        self.record_damage(segment, Fault::Unreadable);
        Ok(())
    }

    /// Records definite corruption, which makes the verdict `Damaged` without the decision table.
    fn record_damage(&mut self, segment: u64, fault: Fault) {
        let end = &self.found.end;
        let offset = if segment == end.segment { end.offset } else { 0 };
        self.found.corruption = Some(Corruption { segment, offset, lsn: end.lsn, fault });
    }

    /// Examines a segment file, and adds the segment if it continues the log.
    fn accept_file(&mut self, number: u64, file_bytes: u64) -> io::Result<FileOutcome> {
        let file = open_segment(self.disk, number, self.access)?;
        let plain_bytes = if PackedFile::of(&*file).is_some() { file.len()? } else { file_bytes };
        let Ends { header, header_source, trailer } =
            match self.read_ends(number, plain_bytes, &file)? {
                Ok(ends) => ends,
                Err(fault) => return Ok(FileOutcome::Rejected(fault)),
            };
        if !self.continues_in(&header) {
            return Ok(FileOutcome::Rejected(Fault::Chain));
        }

        // This segment continues the chain, so nothing was written to an unreadable block at the
        // end of the previous one.
        self.unreadable.segment_at_end = None;
        if header_source != HeaderSource::Stored {
            let note = format!(
                "segment {number}: the header is corrupt, so its values were taken from the footer"
            );
            self.found.notes.push(note);
        }

        let Some(trailer) = trailer.filter(|t| t.base_lsn == header.base_lsn) else {
            return self.scan(header, file).map(FileOutcome::Scanned);
        };
        self.load_epochs(&header, &Extent::sealed(&trailer));
        self.accept_sealed(TableEntry { header, trailer, digest: None }, file_bytes);
        if let Some(segment) = self.found.segments.last_mut() {
            segment.header_is_derived = header_source == HeaderSource::Estimated;
        }
        Ok(FileOutcome::Sealed)
    }

    /// Adds the epochs that start in a sealed segment to the history, or adds a note if they are
    /// unreadable.
    fn load_epochs(&mut self, header: &SegmentHeader, extent: &Extent) {
        if !self.found.epochs.read_segment(self.disk, header, extent, &|| ()) {
            let note = format!(
                "segment {}: cannot read the segment's list of leader changes (epochs)",
                header.segment
            );
            self.found.notes.push(note);
        }
    }

    /// Whether a segment continues the log. The oldest segment has no predecessor, so only its
    /// first LSN can be compared.
    fn continues_in(&self, header: &SegmentHeader) -> bool {
        if self.found.segments.is_empty() {
            return header.base_lsn == self.superblock.first_lsn
                && !self.superblock.cut.voids(header.segment, 0, header.epoch);
        }
        self.found.end.continues_in(header)
    }

    /// Adds a sealed segment that continues the log.
    fn accept_sealed(&mut self, entry: TableEntry, file_bytes: u64) {
        let end = &mut self.found.end;
        let trailer = &entry.trailer;
        *end = Chain::at_segment(&entry.header, self.superblock.cut);
        end.offset = trailer.end_offset;
        end.lsn = trailer.end_lsn;
        end.checksum = Some(trailer.last_checksum);
        end.epoch = trailer.last_epoch;
        end.time_ms = trailer.last_time_ms;
        self.found.before_loss = None;

        // Everything in a sealed segment is durable.
        self.found.newest_durable_lsn = trailer.end_lsn;

        let segment = Segment::sealed(entry);
        segment.set_file_bytes(file_bytes);
        self.found.segments.push(segment);
    }

    /// Adds an unsealed segment that continues the log, with the batches that continue the chain.
    fn scan(&mut self, header: SegmentHeader, file: Arc<dyn DiskFile>) -> io::Result<ScanEnd> {
        let previous_end = &self.found.end;
        let mut chain = Chain::at_segment(&header, self.superblock.cut);
        chain.epoch = previous_end.epoch;
        chain.time_ms = previous_end.time_ms;

        let mut extent = Extent::empty(&header);
        let mut index = Index::default();
        let mut durable_lsn = self.found.newest_durable_lsn;
        let mut before_loss = self.found.before_loss;
        // The end of the last batch that is not a lost range (a repair's marker for lost records).
        let mut intact_end = before_loss.unwrap_or_else(|| previous_end.position());
        let epochs = &mut self.found.epochs;
        let scanned = Window::direct(Arc::clone(&file)).scan(&mut chain, |batch, bytes| {
            durable_lsn = durable_lsn.max(batch.proven_lsn());
            index.add(batch);
            epochs.note(batch, bytes);
            extent.extend(batch);
            if batch.is_lost_range() {
                before_loss = Some(intact_end);
            } else {
                before_loss = None;
                intact_end = LogPosition::after(batch);
            }
        });
        let scan_end = match scanned {
            Ok(scan_end) => scan_end,
            Err(error) => {
                self.end_before_unreadable(chain.segment, chain.offset, error)?;
                ScanEnd::Fault(Fault::Unreadable)
            }
        };

        self.found.newest_durable_lsn = durable_lsn;
        self.found.before_loss = before_loss;
        self.found.segments_scanned += 1;
        self.found.batches_scanned += extent.batch_count;
        self.found.end = chain;
        self.found.segments.push(Segment::unsealed(header, file, extent, index));
        Ok(scan_end)
    }
}

/// Reads the header of a segment, bypassing the page cache.
pub(crate) fn read_header(
    file: &dyn DiskFile,
    block_bytes: u32,
) -> io::Result<Result<SegmentHeader, Fault>> {
    Ok(SegmentHeader::decode(&read_blocks(file, 0, to_usize(u64::from(block_bytes)))?))
}

/// Reads the trailer of a segment file of this length, bypassing the page cache. Returns `None` if
/// the trailer is not valid.
pub(crate) fn read_trailer(
    file: &dyn DiskFile,
    file_bytes: u64,
    block_bytes: u32,
) -> io::Result<Option<Trailer>> {
    let block_bytes = u64::from(block_bytes);
    if file_bytes < block_bytes || !file_bytes.is_multiple_of(block_bytes) {
        return Ok(None);
    }
    let block = read_blocks(file, file_bytes - block_bytes, to_usize(block_bytes))?;
    Ok(Trailer::decode(&block).ok().filter(|t| t.end_offset <= file_bytes))
}

#[cfg(test)]
mod tests;
