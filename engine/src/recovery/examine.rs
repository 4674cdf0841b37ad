//! Examines a directory: which segments exist, where the chain of batches ends, and which evidence
//! there is about that place. Only reads, bypassing the page cache.
//!
//! Owns [`examine`]. It takes sealed segments from the engine's checkpoint. Of segments that are
//! not listed there it reads header and footer, and it scans the batches only of those without a
//! valid footer.
//!
//! Bounds: one window of memory; every length is checked before it is used.

mod sealed;
mod search;
mod unreadable;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use unreadable::UnreadableBlocks;

use super::Examined;
use crate::checkpoint::{self, Table};
use crate::directory::files::read_blocks;
use crate::disk::{Access, Disk, DiskFile, Entry, EntryKind};
use crate::error::{if_readable, is_of_the_file};
use crate::format::{
    SegmentHeader, Superblock, TableEntry, Trailer, Watermark, file_name, parse_file_name,
    segment_bytes_are_possible, to_usize,
};
use crate::segment::batches::{ScanEnd, Window};
use crate::segment::packed::PackedFile;
use crate::segment::parity::{Parity, open_segment, rebuilt};
use crate::segment::{Extent, Index, Segment};
use crate::wal::scan::Chain;
use crate::{Corruption, Fault, IoFailure, LogPosition, Lsn, OpenError};

struct Examiner<'a> {
    disk: &'a dyn Disk,
    superblock: &'a Superblock,
    access: Access,
    files: BTreeMap<u64, u64>,
    found: Examined,
    /// A segment that a newer version wrote, and that version.
    newer: Option<(u64, u16)>,
    /// The last file after the end that was started and is not void.
    started: Option<u64>,
    refused: UnreadableBlocks,
    is_only_copy: bool,
}

/// How to examine a directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Examination {
    /// Opens unsealed segments like this.
    pub(crate) access: Access,
    /// Unreadable blocks are damage: a replica can fetch the records from others.
    pub(crate) gives_up: bool,
    /// A missing segment is damage, because no other replica has it.
    pub(crate) is_only_copy: bool,
}

impl Examination {
    /// For readers, which return an error for a missing segment when they reach it.
    pub(crate) const READ: Examination =
        Examination { access: Access::Read, gives_up: false, is_only_copy: false };
}

/// Examines the log that `superblock` describes.
pub(crate) fn examine(
    disk: &dyn Disk,
    superblock: &Superblock,
    watermark: Option<&Watermark>,
    entries: &[Entry],
    Examination { access, gives_up, is_only_copy }: Examination,
) -> Result<Examined, OpenError> {
    let is_odd = |e: &&Entry| e.kind == EntryKind::Other && parse_file_name(&e.name).is_some();
    if let Some(odd) = entries.iter().find(is_odd) {
        return Err(OpenError::NotAFile(odd.name.clone()));
    }
    let files = segment_files(entries);
    let mut table = checkpoint::newest_table(disk, entries, superblock)
        .map_err(|error| IoFailure::new("read", "the checkpoints", error))?;
    let evidence = evidence(superblock, watermark).max(table.evidence_lsn);
    // While records of a cut batch still have to be appended again, everything before the cut
    // counts as durable.
    let kept = if superblock.restore.end_lsn > Lsn::NONE { superblock.cut.lsn } else { Lsn::NONE };
    let evidence = evidence.max(kept);
    let mut found = Examined::nothing(superblock, evidence);
    found.notes = std::mem::take(&mut table.notes);
    let refused = UnreadableBlocks { gives_up, segment: None, error: None };
    let newer = None;
    let started = None;
    let mut examiner =
        Examiner { disk, superblock, access, files, found, newer, started, refused, is_only_copy };
    examiner.run(table)?;
    match examiner.newer {
        Some((segment, version)) => Err(OpenError::Version { file: file_name(segment), version }),
        None => Ok(examiner.found),
    }
}

/// The segment files in a listing, and their lengths.
pub(crate) fn segment_files(entries: &[Entry]) -> BTreeMap<u64, u64> {
    let segment = |entry: &Entry| match entry.kind {
        EntryKind::File(bytes) => parse_file_name(&entry.name).map(|number| (number, bytes)),
        EntryKind::Other => None,
    };
    entries.iter().filter_map(segment).collect()
}

/// Records below this LSN were durable, according to the watermark. A cut that voids the watermark
/// limits it.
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
    fn run(&mut self, table: Table) -> Result<(), IoFailure> {
        let first = self.superblock.first_segment;
        let kept = self.files.split_off(&first);
        self.found.trimmed = std::mem::replace(&mut self.files, kept).into_keys().collect();
        let mut number = first;
        let mut fault = None;
        let mut stopped = None;
        self.take_table(table);
        number += self.found.segments.len() as u64;
        while let Some(file_bytes) = self.files.get(&number).copied() {
            match self.take_segment(number, file_bytes) {
                Ok(Taken::Sealed) => {}
                Ok(Taken::Scanned(end)) => fault = Some(end),
                Ok(Taken::NotStarted(why)) => {
                    stopped = Some((number, why));
                    break;
                }
                Err(error) => match self.end_at(number, 0, error) {
                    Ok(_) => {
                        stopped = Some((number, Fault::Unreadable));
                        break;
                    }
                    Err(error) => return self.unreadable(number, error),
                },
            }
            number += 1;
        }
        self.newer = match (stopped, fault) {
            (Some((segment, Fault::Version(version))), _) => Some((segment, version)),
            (_, Some(ScanEnd::Fault(Fault::Version(version)))) => {
                Some((self.found.end.segment, version))
            }
            _ => None,
        };
        if let Err(error) = self.search_after_end(number, fault, stopped) {
            self.unreadable(self.found.end.segment, error)?;
        }
        self.check_unreadable()?;
        let missing = !self.files.contains_key(&number) && !self.found.unused.is_empty();
        let started = self.started > Some(number);
        let evidence = self.found.facts.evidence_lsn > self.found.end.lsn;
        if missing && (started || evidence) && self.found.corruption.is_none() {
            self.damaged(number, Fault::Missing);
        }
        Ok(())
    }

    /// An open for writing fails with this error. A reader reports damage instead, if the error is
    /// about the file.
    fn unreadable(&mut self, segment: u64, error: io::Error) -> Result<(), IoFailure> {
        if self.access == Access::Write || !is_of_the_file(&error) {
            return Err(IoFailure::new("read", &file_name(segment), error));
        }
        self.damaged(segment, Fault::Unreadable);
        Ok(())
    }

    /// Records damage that is certain without the decision table.
    fn damaged(&mut self, segment: u64, fault: Fault) {
        let end = &self.found.end;
        let offset = if segment == end.segment { end.offset } else { 0 };
        self.found.corruption = Some(Corruption { segment, offset, lsn: end.lsn, fault });
    }

    fn take_segment(&mut self, number: u64, file_bytes: u64) -> io::Result<Taken> {
        let file = open_segment(self.disk, number, self.access)?;
        let bytes = if PackedFile::of(&*file).is_some() { file.len()? } else { file_bytes };
        // The trailer replaces a damaged header, and parity replaces both.
        let mut unreadable = None;
        let mut header = match read_header(&*file, self.superblock.block_bytes) {
            Err(error) if is_of_the_file(&error) => {
                unreadable = Some(error);
                Err(Fault::Unreadable)
            }
            other => other?,
        };
        let trailer = read_trailer(&*file, bytes, self.superblock.block_bytes);
        let mut trailer = if_readable(trailer)?.flatten();
        if (header.is_err() || trailer.is_none())
            && let Some(rebuilt) = self.rebuilt(number, bytes, &file)
        {
            header = read_header(&*rebuilt, self.superblock.block_bytes)?;
            trailer = read_trailer(&*rebuilt, bytes, self.superblock.block_bytes)?;
            self.found.notes.push(format!("segment {number}: damaged, rebuilt from parity"));
        }
        let log_id = self.superblock.log_id;
        let trailer = trailer.filter(|t| {
            t.log_id == log_id && t.segment == number && !self.superblock.cut.voids_trailer(t)
        });
        let header = match header {
            Ok(header) if header.log_id != log_id => Err(Fault::ForeignLog),
            Ok(header) if header.segment != number => Err(Fault::Misplaced),
            Ok(header) if header.segment_bytes != bytes => Err(Fault::Short),
            other => other,
        };
        let possible = segment_bytes_are_possible(bytes, self.superblock.block_bytes);
        let (header, noted) = match (header, &trailer) {
            (Ok(header), _) => (header, None),
            (Err(fault @ Fault::Version(_)), _) => return Ok(Taken::NotStarted(fault)),
            (Err(_), Some(trailer)) if possible => {
                let (header, is_sure) = self.header_from(trailer, bytes, &*file)?;
                (header, Some(is_sure))
            }
            (Err(fault), Some(_)) => return Ok(Taken::NotStarted(fault)),
            // If the header is unreadable, the block of the first batch shows whether the segment
            // was started.
            (Err(fault), None) => match unreadable {
                Some(error) if !self.is_blank(&*file, self.superblock.block_bytes.into()) => {
                    return Err(error);
                }
                _ => return Ok(Taken::NotStarted(fault)),
            },
        };
        if !self.continues_in(&header) {
            return Ok(Taken::NotStarted(Fault::Chain));
        }
        // So nothing was written to an unreadable block before it.
        self.refused.segment = None;
        if noted.is_some() {
            let note = format!("segment {number}: damaged header, derived from the footer");
            self.found.notes.push(note);
        }
        let trailer = trailer.filter(|t| t.base_lsn == header.base_lsn);
        if let Some(trailer) = trailer {
            self.find_epochs(&header, &Extent::sealed(&trailer));
            self.take_sealed(TableEntry { header, trailer, digest: None }, file_bytes);
            if let Some(taken) = self.found.segments.last_mut() {
                taken.header_is_derived = noted == Some(false);
            }
            Ok(Taken::Sealed)
        } else {
            self.scan(header, file).map(Taken::Scanned)
        }
    }

    /// Finds the epochs that start in a sealed segment.
    fn find_epochs(&mut self, header: &SegmentHeader, extent: &Extent) {
        if !self.found.epochs.read(self.disk, (header, extent), &|| ()) {
            let note = format!("segment {}: unreadable epoch starts", header.segment);
            self.found.notes.push(note);
        }
    }

    /// The segment as parity rebuilds it. Only sealed segments have parity.
    fn rebuilt(
        &self,
        number: u64,
        bytes: u64,
        file: &Arc<dyn DiskFile>,
    ) -> Option<Arc<dyn DiskFile>> {
        let parity = Parity::open(self.disk, self.superblock.log_id, number, bytes);
        let rebuilt = rebuilt(Arc::clone(file), parity.ok()?);
        let trailer = read_trailer(&*rebuilt, bytes, self.superblock.block_bytes).ok()??;
        let is_ours = trailer.segment == number && trailer.log_id == self.superblock.log_id;
        (is_ours && !self.superblock.cut.voids_trailer(&trailer)).then_some(rebuilt)
    }

    /// Whether a segment continues the log. Of the oldest one only the LSN is known.
    fn continues_in(&self, header: &SegmentHeader) -> bool {
        if self.found.segments.is_empty() {
            return header.base_lsn == self.superblock.first_lsn
                && !self.superblock.cut.voids(header.segment, 0, header.epoch);
        }
        self.found.end.continues_in(header)
    }

    fn take_sealed(&mut self, entry: TableEntry, file_bytes: u64) {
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

    fn scan(&mut self, header: SegmentHeader, file: Arc<dyn DiskFile>) -> io::Result<ScanEnd> {
        let before = &self.found.end;
        let mut chain = Chain::at_segment(&header, self.superblock.cut);
        chain.epoch = before.epoch;
        chain.time_ms = before.time_ms;
        let mut extent = Extent::empty(&header);
        let mut index = Index::default();
        let mut window = Window::new(Arc::clone(&file), true);
        let mut newest = self.found.newest_durable_lsn;
        let mut before_loss = self.found.before_loss;
        let mut place = before_loss.unwrap_or_else(|| before.place());
        let epochs = &mut self.found.epochs;
        let end = window.scan(&mut chain, |batch, bytes| {
            newest = newest.max(batch.durable_lsn);
            index.add(batch);
            epochs.note(batch, bytes);
            extent.extend(batch);
            before_loss = batch.lost.map(|_| place);
            if batch.lost.is_none() {
                place = LogPosition::after(batch);
            }
        });
        let end = end.or_else(|error| self.end_at(chain.segment, chain.offset, error))?;
        self.found.newest_durable_lsn = newest;
        self.found.before_loss = before_loss;
        self.found.segments_scanned += 1;
        self.found.batches_scanned += extent.batch_count;
        self.found.end = chain;
        self.found.segments.push(Segment::unsealed(header, file, extent, index));
        Ok(end)
    }
}

enum Taken {
    Sealed,
    Scanned(ScanEnd),
    /// The file is not a segment of this log, or was not started.
    NotStarted(Fault),
}

/// Reads the header of a segment, bypassing the page cache.
pub(crate) fn read_header(
    file: &dyn DiskFile,
    block_bytes: u32,
) -> io::Result<Result<SegmentHeader, Fault>> {
    Ok(SegmentHeader::decode(&read_blocks(file, 0, to_usize(u64::from(block_bytes)))?))
}

/// Reads the trailer of a segment file of `bytes` bytes, bypassing the page cache. `None` if it is
/// not valid.
pub(crate) fn read_trailer(
    file: &dyn DiskFile,
    bytes: u64,
    block_bytes: u32,
) -> io::Result<Option<Trailer>> {
    let block_bytes = u64::from(block_bytes);
    if bytes < block_bytes || !bytes.is_multiple_of(block_bytes) {
        return Ok(None);
    }
    let block = read_blocks(file, bytes - block_bytes, to_usize(block_bytes))?;
    Ok(Trailer::decode(&block).ok().filter(|t| t.end_offset <= bytes))
}

#[cfg(test)]
mod tests;
