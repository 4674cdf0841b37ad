//! Finds everything valid in a damaged log.
//!
//! The *survey* is one pass over all segments that continues after damage. Valid batches keep their
//! positions, and each damaged part becomes a lost range (`walk`): a batch that marks its records
//! as lost. The survey only reads. It bypasses the page cache, and rebuilds what it can from
//! parity. `repair::rebuild` writes the result.
//!
//! Bounds: one read buffer, and one entry for each damaged range.

mod walk;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use self::walk::{End, Walk};
use super::RepairError;
use crate::directory::files::{LenientFile, is_all_zeros, read_blocks};
use crate::disk::{Access, Disk, DiskFile};
use crate::format::batch::{HEADER_BYTES, Lost};
use crate::format::version::FormatLevel;
use crate::format::{
    BatchHeader, SegmentHeader, Superblock, Trailer, file_name, segment_bytes_are_possible,
    to_usize,
};
use crate::recovery::{read_header, read_trailer};
use crate::segment::batches::Window;
use crate::segment::parity::{Parity, rebuilt};
use crate::segment::rewriter::Sealing;
use crate::segment::{open_segment, read_index};
use crate::segment_lengths::segment_bytes_reaching;
use crate::wal::scan::{Chain, LogPosition};
use crate::{Config, Epoch, Lsn, LsnRange};

/// A part of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Region {
    /// Valid batches at these offsets.
    Intact(Range<u64>),
    Lost(Loss),
}

/// A damaged part of a segment, which a lost range will replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    /// The offset at which the damage starts. The marker batch will be written there.
    pub(crate) offset: u64,
    /// The first lost record.
    pub(crate) base_lsn: Lsn,
    /// Where the log continues.
    pub(crate) lost: Lost,
}

impl Loss {
    /// The lost records.
    pub(crate) fn lsns(&self) -> LsnRange {
        self.base_lsn..self.lost.end_lsn
    }
}

/// The survey's result for one segment: what is intact, and what is lost.
#[derive(Debug)]
pub(crate) struct Surveyed {
    pub(crate) header: SegmentHeader,
    /// The file, read with the help of parity; `None` if it is missing or belongs to another
    /// segment.
    pub(crate) source: Option<Arc<dyn DiskFile>>,
    /// Whether the file differs from its parity, so that `source` rebuilds blocks where it can.
    pub(crate) uses_parity: bool,
    /// Whether header or footer in the file are damaged, or the log cannot continue in the file.
    pub(crate) has_damaged_ends: bool,
    /// Whether `source` has both ends of a segment: a valid header and, if the segment is sealed, a
    /// valid footer, possibly rebuilt from parity.
    pub(crate) source_has_ends: bool,
    pub(crate) sealing: Sealing,
    pub(crate) regions: Vec<Region>,
    /// The end of the segment, which the next batch must continue.
    pub(crate) end: Chain,
    /// The format level that the intact batches need.
    pub(crate) level: FormatLevel,
    /// The LSN of the newest checkpoint by which an intact batch was compacted; 0 if there is none.
    pub(crate) horizon_lsn: Lsn,
}

impl Surveyed {
    /// The damaged parts, in order.
    pub(crate) fn lost(&self) -> impl Iterator<Item = &Loss> {
        self.regions.iter().filter_map(|region| match region {
            Region::Lost(loss) => Some(loss),
            Region::Intact(_) => None,
        })
    }

    pub(crate) fn has_losses(&self) -> bool {
        self.lost().next().is_some()
    }
}

/// One segment file, opened for a survey.
struct Opened {
    source: Arc<dyn DiskFile>,
    header: Option<SegmentHeader>,
    /// `None` if the segment is not sealed, or if its trailer is damaged.
    trailer: Option<Trailer>,
    uses_parity: bool,
    has_damaged_ends: bool,
    is_index_intact: bool,
}

/// What is known about a segment from its neighbours.
#[derive(Clone, Copy)]
struct Neighbours<'a> {
    /// `None` for the oldest segment.
    previous: Option<&'a Surveyed>,
    /// Where the segment ends according to the next one, if that is known.
    next_start: Option<End>,
    /// Whether this is the last segment file that contains data of this log.
    is_last: bool,
}

/// What recovery has found at the end of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tail {
    /// The tail is clean or torn. It is not searched, because the next open removes a torn tail.
    TornAtWorst,
    /// The tail is searched for further batch headers, and all records before the last header found
    /// count as lost.
    Damaged,
    /// Recovery has no verdict, because the superblock is damaged. The tail is searched.
    Unknown,
}

/// The input of a survey.
pub(crate) struct Survey<'a> {
    pub(crate) disk: &'a dyn Disk,
    pub(crate) superblock: &'a Superblock,
    /// Segment files and their lengths.
    pub(crate) files: &'a BTreeMap<u64, u64>,
    /// Records below this LSN were durable.
    pub(crate) evidence_lsn: Lsn,
    pub(crate) tail: Tail,
}

impl Survey<'_> {
    /// Surveys every segment of the log, oldest first. The error wraps a [`RepairError`] if the log
    /// cannot be repaired.
    pub(crate) fn run(&self) -> io::Result<Vec<Surveyed>> {
        let first = self.superblock.first_segment;
        // The segment files with data of this log.
        let mut opened = BTreeMap::new();
        for (number, _) in self.files.range(first..) {
            if let Some(file) = self.open(*number)? {
                opened.insert(*number, file);
            }
        }

        // If no file has data, `first - 1` makes the range below empty.
        let last = opened.keys().next_back().copied().unwrap_or(first - 1);
        let mut surveyed: Vec<Surveyed> = Vec::new();
        for number in first..=last {
            let neighbours = Neighbours {
                previous: surveyed.last(),
                next_start: self.next_segment_start(number, &opened)?,
                is_last: number == last,
            };
            let segment = match opened.get(&number) {
                Some(file) => self.survey(number, file, neighbours)?,
                None => self.survey_missing_segment(number, &opened, neighbours)?,
            };
            surveyed.push(segment);
        }

        let end_lsn = surveyed.last().map_or(self.superblock.first_lsn, |last| last.end.lsn);
        if self.evidence_lsn > end_lsn {
            for (number, _) in self.files.range(last + 1..) {
                self.check_not_renamed(*number)?;
            }
            surveyed.push(self.segment_for_lost_tail(last + 1, surveyed.last())?);
        }
        Ok(surveyed)
    }

    /// Whether the last segment is searched after its first fault.
    fn searches_tail(&self) -> bool {
        self.tail != Tail::TornAtWorst
    }

    /// Where the segment `number` ends according to the next one. The next segment's header gives
    /// both the LSN and the offset. If that header is damaged, the first batch gives only the LSN.
    fn next_segment_start(
        &self,
        number: u64,
        opened: &BTreeMap<u64, Opened>,
    ) -> io::Result<Option<End>> {
        let Some(next) = opened.get(&(number + 1)) else { return Ok(None) };
        if let Some(header) = &next.header {
            let offset = Some(header.prev_end_offset);
            return Ok(Some(End { lsn: header.base_lsn, offset, link: header.prev_checksum }));
        }
        let Some(batch) = self.first_batch(number + 1, &next.source)? else { return Ok(None) };
        Ok(Some(End { lsn: batch.base_lsn, offset: None, link: batch.prev_checksum }))
    }

    /// Surveys a segment whose file is missing: all records up to the start of the next segment are
    /// lost. If the next segment is missing too, the loss is attributed to that segment instead.
    fn survey_missing_segment(
        &self,
        number: u64,
        opened: &BTreeMap<u64, Opened>,
        neighbours: Neighbours<'_>,
    ) -> io::Result<Surveyed> {
        let Neighbours { previous, next_start, .. } = neighbours;
        if next_start.is_none() {
            self.check_not_renamed(number)?;
        }

        // Use the length of a neighbouring segment. If there is none, the length is 0, and
        // `derived_header` returns an error.
        let later_header = opened.range(number..).next().and_then(|(_, file)| file.header.as_ref());
        let neighbour = later_header.or(previous.map(|previous| &previous.header));
        let mut segment_bytes = neighbour.map_or(0, |header| header.segment_bytes);
        if let Some(End { offset: Some(end_offset), .. }) = next_start {
            // The missing segment may have been longer than its neighbours.
            let block_bytes = self.superblock.block_bytes;
            segment_bytes = segment_bytes_reaching(end_offset, segment_bytes, block_bytes)
                .unwrap_or(segment_bytes);
        }
        let header = self.derived_header(number, previous, segment_bytes)?;

        let mut walk = Walk::at(&header, self.superblock.cut);
        match next_start {
            Some(end) => walk.mark_lost_until(end).map_err(unrepairable_error)?,
            None => walk.push_empty_lost_range(),
        }
        Ok(walk.into_segment_without_file(header, Sealing::Sealed))
    }

    /// The files after segment `last` that must be set aside before the log can continue: the
    /// segment `damaged`, and segments that belong to other logs.
    pub(crate) fn unusable_files(&self, last: u64, damaged: u64) -> io::Result<Vec<String>> {
        let Superblock { log_id, block_bytes, .. } = *self.superblock;
        let mut unusable = Vec::new();
        for (number, _) in self.files.range(last + 1..) {
            if *number == damaged
                || self
                    .read_any_header(*number, block_bytes)?
                    .is_some_and(|header| header.log_id != log_id)
            {
                unusable.push(file_name(*number));
            }
        }
        Ok(unusable)
    }

    /// The header in a file, even if it belongs to another segment or log.
    fn read_any_header(&self, number: u64, block_bytes: u32) -> io::Result<Option<SegmentHeader>> {
        let file = open_segment(self.disk, number, Access::Read)?;
        let source = LenientFile::new(file, to_usize(u64::from(block_bytes)));
        Ok(read_header(&source, block_bytes)?.ok())
    }

    /// Plans an extra segment, whose lost range covers the records that were durable but are
    /// missing from the end of the log.
    fn segment_for_lost_tail(
        &self,
        number: u64,
        previous: Option<&Surveyed>,
    ) -> io::Result<Surveyed> {
        let block_bytes = self.superblock.block_bytes;
        let is_valid_length = |bytes: &u64| segment_bytes_are_possible(*bytes, block_bytes);
        let longest_file = self.files.values().copied().filter(is_valid_length).max();
        let bytes = previous.map(|previous| previous.header.segment_bytes).or(longest_file);
        let bytes = bytes.unwrap_or(Config::default().segment_bytes);
        let header = self.derived_header(number, previous, bytes)?;
        let mut walk = Walk::at(&header, self.superblock.cut);
        walk.mark_lost_until_lsn(self.evidence_lsn).map_err(unrepairable_error)?;
        Ok(walk.into_segment_without_file(header, Sealing::Unsealed))
    }

    /// Opens a segment file; `None` if it holds no data of this segment.
    fn open(&self, number: u64) -> io::Result<Option<Opened>> {
        let Superblock { log_id, block_bytes, cut, .. } = *self.superblock;
        let file = open_segment(self.disk, number, Access::Read)?;
        let bytes = file.len()?;
        let block_length = to_usize(u64::from(block_bytes));
        let mut source: Arc<dyn DiskFile> = Arc::new(LenientFile::new(file, block_length));

        // Ignore a segment that an unfinished cut discarded: the next open removes it.
        let is_own = |header: &SegmentHeader| {
            header.log_id == log_id
                && header.segment == number
                && !cut.voids(number, 0, header.epoch)
        };
        let header_of = |source: &dyn DiskFile| -> io::Result<Option<SegmentHeader>> {
            Ok(read_header(source, block_bytes)?.ok().filter(is_own))
        };
        let stored_header = header_of(&*source)?;
        let segment_bytes = stored_header.as_ref().map_or(bytes, |header| header.segment_bytes);

        let mut uses_parity = false;
        if let Ok(parity) = Parity::open(self.disk, log_id, number, segment_bytes) {
            uses_parity = !parity.matches(&*source, &|| ());
            if uses_parity {
                // Use this view only if needed, because it keeps the parity file open, and 4 MiB in
                // memory.
                source = rebuilt(source, parity);
            }
        }

        let header = header_of(&*source)?;
        let trailer = read_trailer(&*source, segment_bytes, block_bytes)?;
        let trailer =
            trailer.filter(|t| t.log_id == log_id && t.segment == number && !cut.voids_trailer(t));
        let has_header_or_trailer = header.is_some() || trailer.is_some();
        if !has_header_or_trailer && !self.contains_batches(number, &source)? {
            return Ok(None);
        }

        let is_index_intact = match (&header, &trailer) {
            (Some(header), Some(trailer)) => read_index(&*source, header, trailer)?.is_some(),
            _ => true,
        };
        let has_damaged_ends =
            stored_header.is_none() || bytes != segment_bytes || !is_index_intact;
        Ok(Some(Opened { source, header, trailer, uses_parity, has_damaged_ends, is_index_intact }))
    }

    /// Whether sealing was never started: the last block has only zeros, or the trailer of a
    /// segment that used the file earlier.
    fn has_no_footer(&self, number: u64) -> io::Result<bool> {
        let block_bytes = self.superblock.block_bytes;
        let file = open_segment(self.disk, number, Access::Read)?;
        let bytes = file.len()?;
        let block_length = u64::from(block_bytes);
        let last = read_blocks(&*file, bytes.saturating_sub(block_length), to_usize(block_length));
        let Ok(last) = last else { return Ok(false) };
        Ok(is_all_zeros(&last) || read_trailer(&*file, bytes, block_bytes)?.is_some())
    }

    /// Whether a file without header and trailer holds a batch of this segment.
    fn contains_batches(&self, number: u64, source: &Arc<dyn DiskFile>) -> io::Result<bool> {
        let chain = self.chain_without_header(number, source.len()?);
        Ok(Window::direct(Arc::clone(source)).next_intact(&chain)?.is_some())
    }

    /// A scan position (`Chain`) that recognizes the batches of a segment whose header is lost.
    fn chain_without_header(&self, number: u64, data_end: u64) -> Chain {
        let log_start = Chain::before_first_segment(self.superblock);
        Chain { segment: number, offset: 0, data_end, checksum: None, ..log_start }
    }

    /// Surveys a segment that has a file.
    fn survey(
        &self,
        number: u64,
        opened: &Opened,
        neighbours: Neighbours<'_>,
    ) -> io::Result<Surveyed> {
        let is_last = neighbours.is_last;
        let header = self.stored_or_derived_header(number, opened, neighbours.previous)?;
        let mut walk = Walk::at(&header, self.superblock.cut);
        let mut window = Window::direct(Arc::clone(&opened.source));
        if is_last && !self.searches_tail() {
            walk.follow_chain(&mut window)?;
        } else {
            walk.follow_past_damage(&mut window)?;
        }

        let end = known_end(opened, neighbours.next_start);
        if let Some(end) = end {
            walk.mark_lost_until(end)
                .map_err(|reason| unrepairable_error(format!("segment {number}: {reason}")))?;
        } else if is_last {
            let lost_lsn = self.evidence_lsn.max(self.evidence_after(walk.chain(), &mut window)?);
            if lost_lsn > walk.chain().lsn {
                // If this segment has no space for the lost range, `run` adds another segment.
                let _ = walk.mark_lost_until_lsn(lost_lsn);
            }
        }
        // Readers expect at least one batch in each sealed segment.
        if !is_last && walk.is_empty() && end.is_none_or(|end| end.offset.is_none()) {
            walk.push_empty_lost_range();
        }

        // The next open handles a footer that is missing after a crash, and a missing header at the
        // end of the log.
        let has_damaged_ends = match &opened.trailer {
            Some(_) => opened.has_damaged_ends,
            None if is_last => opened.has_damaged_ends && self.searches_tail(),
            None => opened.has_damaged_ends || !self.has_no_footer(number)?,
        };
        let is_sealed = !is_last || opened.trailer.is_some();
        let has_footer = opened.trailer.is_some() && opened.is_index_intact;
        Ok(Surveyed {
            source: Some(Arc::clone(&opened.source)),
            uses_parity: opened.uses_parity,
            has_damaged_ends,
            source_has_ends: opened.header.is_some() && (has_footer || !is_sealed),
            sealing: if is_sealed { Sealing::Sealed } else { Sealing::Unsealed },
            end: walk.end(&header),
            level: walk.level(),
            horizon_lsn: walk.horizon_lsn(),
            regions: walk.into_regions(),
            header,
        })
    }

    fn stored_or_derived_header(
        &self,
        number: u64,
        opened: &Opened,
        previous: Option<&Surveyed>,
    ) -> io::Result<SegmentHeader> {
        if let Some(header) = &opened.header {
            return Ok(header.clone());
        }
        let mut header = self.derived_header(number, previous, opened.source.len()?)?;
        if previous.is_none() {
            // For the oldest segment, only the first batch has the previous checksum.
            let first = self.first_batch(number, &opened.source)?;
            header.prev_checksum = first.map_or(0, |first| first.prev_checksum);
        }
        Ok(header)
    }

    /// The LSN below which records were durable, according to the headers after the last valid
    /// batch. If the tail is damaged, the records before the last of these headers count too.
    fn evidence_after(&self, end: &Chain, window: &mut Window) -> io::Result<Lsn> {
        let mut lsn = Lsn::NONE;
        let mut offset = end.offset;
        while self.searches_tail()
            && let Some(header) = window.recognize(end, offset, end.data_end)?
        {
            lsn = lsn.max(header.proven_lsn());
            if self.tail == Tail::Damaged {
                lsn = lsn.max(header.base_lsn);
            }
            offset = header.offset + u64::from(end.block_bytes);
        }
        Ok(lsn)
    }

    /// The header of the first batch of a segment, if it is valid.
    fn first_batch(
        &self,
        number: u64,
        source: &Arc<dyn DiskFile>,
    ) -> io::Result<Option<BatchHeader>> {
        let block_bytes = u64::from(self.superblock.block_bytes);
        let mut window = Window::direct(Arc::clone(source));
        let chain = self.chain_without_header(number, source.len()?);
        Ok(chain.recognize(window.get(block_bytes, HEADER_BYTES)?, block_bytes))
    }

    /// Fails if the file of the segment `number` holds another segment of this log. Someone has
    /// probably renamed the file, so its records should not be declared lost.
    fn check_not_renamed(&self, number: u64) -> io::Result<()> {
        if self.files.contains_key(&number)
            && let Some(header) = self.read_any_header(number, self.superblock.block_bytes)?
            && header.log_id == self.superblock.log_id
            && header.segment != number
        {
            let other = header.segment;
            let reason = format!(
                "the file of segment {number} has the header of segment {other}: if the file was \
                 renamed, restore its original name"
            );
            return Err(unrepairable_error(reason));
        }
        Ok(())
    }

    /// The header that a segment must have, derived from the segment before it.
    fn derived_header(
        &self,
        number: u64,
        previous: Option<&Surveyed>,
        segment_bytes: u64,
    ) -> io::Result<SegmentHeader> {
        // The oldest segment has no predecessor, so derive its header from the log's start
        // position.
        let Superblock { log_id, block_bytes, first_lsn: lsn, .. } = *self.superblock;
        let log_start =
            LogPosition { segment: number - 1, lsn, epoch: Epoch::new(1), ..LogPosition::START };
        let log_start = Chain::after(log_start, 0, log_id, block_bytes);
        let chain = previous.map_or(&log_start, |previous| &previous.end);
        if chain.checksum.is_some() && segment_bytes_are_possible(segment_bytes, block_bytes) {
            return Ok(chain.segment_header(segment_bytes));
        }
        Err(unrepairable_error(format!(
            "segment {number} has no usable header, and its position in the log cannot be derived"
        )))
    }
}

/// Where a segment ends, according to the best source: the header of the next segment, then its own
/// trailer, then the first batch of the next segment.
fn known_end(opened: &Opened, next_start: Option<End>) -> Option<End> {
    let has_next_header = next_start.is_some_and(|end| end.offset.is_some());
    match &opened.trailer {
        Some(trailer) if !has_next_header => Some(End {
            lsn: trailer.end_lsn,
            offset: Some(trailer.end_offset),
            link: trailer.last_checksum,
        }),
        _ => next_start,
    }
}

/// The error that the survey returns if the log cannot be repaired.
fn unrepairable_error(reason: String) -> io::Error {
    io::Error::other(RepairError::Impossible(reason))
}
