//! Finds everything valid in a damaged log.
//!
//! Owns the walk over segments that continues after damage. Valid batches keep their place, and
//! each damaged part becomes a lost range. Only reads, bypassing the page cache, with the help of
//! parity. `repair::rebuild` writes the result.
//!
//! Invariants
//!  U1. The pieces of a segment are in order, do not overlap, and cover it from its first LSN to
//!      its end.
//!                                                        asserted in `Walk::push_lost`
//!
//! Bounds: one window, and one entry for each damaged place.

mod walk;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use self::walk::{End, Walk};
use super::RepairError;
use crate::directory::files::{LenientFile, are_blank, read_blocks};
use crate::disk::{Access, Disk, DiskFile};
use crate::format::batch::{HEADER_BYTES, Lost};
use crate::format::{
    BatchHeader, SegmentHeader, Superblock, Trailer, file_name, segment_bytes_are_possible,
    to_usize,
};
use crate::recovery::{read_header, read_trailer};
use crate::segment::batches::Window;
use crate::segment::parity::{Parity, open_segment, rebuilt};
use crate::segment::read_index;
use crate::wal::scan::Chain;
use crate::{Config, Epoch, LogPosition, Lsn};

/// A part of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Piece {
    /// Valid batches between two offsets.
    Whole { from: u64, to: u64 },
    /// Records from `base_lsn` on are lost. The batch that marks them starts at `from`.
    Lost { from: u64, base_lsn: Lsn, lost: Lost },
}

/// What is left of a segment.
#[derive(Debug)]
pub(crate) struct Surveyed {
    pub(crate) header: SegmentHeader,
    /// The file, read with the help of parity; `None` if it is missing or belongs to another
    /// segment.
    pub(crate) source: Option<Arc<dyn DiskFile>>,
    /// Whether the file is damaged according to its parity. The source returns rebuilt blocks where
    /// that is possible.
    pub(crate) is_mended: bool,
    /// Whether header or footer in the file are damaged, or the log cannot continue in the file.
    pub(crate) has_damaged_ends: bool,
    /// Whether the source has a valid header and, if the segment is sealed, a valid footer,
    /// possibly rebuilt from parity.
    pub(crate) source_has_ends: bool,
    pub(crate) is_sealed: bool,
    pub(crate) pieces: Vec<Piece>,
    /// What the next batch must be like.
    pub(crate) end: Chain,
}

impl Surveyed {
    pub(crate) fn lost(&self) -> impl Iterator<Item = (&u64, &Lsn, &Lost)> {
        self.pieces.iter().filter_map(|piece| match piece {
            Piece::Lost { from, base_lsn, lost } => Some((from, base_lsn, lost)),
            Piece::Whole { .. } => None,
        })
    }
}

/// One segment file, opened for a survey.
struct Opened {
    source: Arc<dyn DiskFile>,
    header: Option<SegmentHeader>,
    /// Only a sealed segment has one.
    trailer: Option<Trailer>,
    is_mended: bool,
    has_damaged_ends: bool,
    index_is_whole: bool,
}

/// The input of a survey.
pub(crate) struct Survey<'a> {
    pub(crate) disk: &'a dyn Disk,
    pub(crate) superblock: &'a Superblock,
    /// Segment files and their lengths.
    pub(crate) files: &'a BTreeMap<u64, u64>,
    /// Records below it were durable.
    pub(crate) evidence_lsn: Lsn,
    /// Whether to search after the first fault of the last segment. A torn tail is not searched,
    /// because the next open removes it.
    pub(crate) searches_the_tail: bool,
    /// Whether recovery calls the tail damaged. Then all records up to the last header after its
    /// end count as lost.
    pub(crate) is_damaged: bool,
}

impl Survey<'_> {
    /// Every segment of the log, oldest first. The error is a [`RepairError`] if the log cannot be
    /// repaired.
    pub(crate) fn run(&self) -> io::Result<Vec<Surveyed>> {
        let first = self.superblock.first_segment;
        // The segment files with data of this log.
        let mut opened = BTreeMap::new();
        for (number, _) in self.files.range(first..) {
            opened.extend(self.open(*number)?.map(|opened| (*number, opened)));
        }
        let last = opened.keys().next_back().copied().unwrap_or(first - 1);
        let mut surveyed: Vec<Surveyed> = Vec::new();
        for number in first..=last {
            let before = surveyed.last();
            let follows = self.follows(number, &opened)?;
            let segment = match opened.get(&number) {
                Some(opened) => self.survey(number, opened, before, number == last, follows)?,
                None => self.gap(number, before, &opened, follows)?,
            };
            surveyed.push(segment);
        }
        let end_lsn = surveyed.last().map_or(self.superblock.first_lsn, |before| before.end.lsn);
        if self.evidence_lsn > end_lsn {
            for (number, _) in self.files.range(last + 1..) {
                self.check_name(*number)?;
            }
            surveyed.push(self.lost_at_the_end(last + 1, surveyed.last())?);
        }
        Ok(surveyed)
    }

    /// Where this segment ends according to the next one: its header or, without an offset, its
    /// first batch.
    fn follows(&self, number: u64, opened: &BTreeMap<u64, Opened>) -> io::Result<Option<End>> {
        let Some(next) = opened.get(&(number + 1)) else { return Ok(None) };
        if let Some(header) = &next.header {
            let offset = Some(header.prev_end_offset);
            return Ok(Some(End { lsn: header.base_lsn, offset, link: header.prev_checksum }));
        }
        let batch = self.first_batch(number + 1, &next.source)?;
        let end = |batch: BatchHeader| End {
            lsn: batch.base_lsn,
            offset: None,
            link: batch.prev_checksum,
        };
        Ok(batch.map(end))
    }

    /// A missing segment: all records up to the start of the next one are lost. If the next one is
    /// missing too, that one accounts for them.
    fn gap(
        &self,
        number: u64,
        before: Option<&Surveyed>,
        opened: &BTreeMap<u64, Opened>,
        follows: Option<End>,
    ) -> io::Result<Surveyed> {
        let later = opened.range(number..).next().map(|(_, later)| later);
        let bytes = later.and_then(|later| Some(later.header.as_ref()?.segment_bytes));
        let bytes = bytes.or(before.map(|before| before.header.segment_bytes));
        if follows.is_none() {
            self.check_name(number)?;
        }
        // Without any length, none is possible.
        let header = self.derived_header(number, before, bytes.unwrap_or(0))?;
        let mut walk = Walk::at(&header, self.superblock.cut);
        match follows {
            Some(end) => walk.reach(end).map_err(impossible)?,
            None => walk.push_empty(),
        }
        Ok(walk.without_file(header, true))
    }

    /// Files after segment `last` in which the log cannot continue: the damaged one, and those of
    /// other logs.
    pub(crate) fn unusable_files(&self, last: u64, damaged: u64) -> io::Result<Vec<String>> {
        let Superblock { log_id, block_bytes, .. } = *self.superblock;
        let mut strange = Vec::new();
        for (number, _) in self.files.range(last + 1..) {
            let number = *number;
            let is_foreign = || -> io::Result<bool> {
                let header = self.header_in(number, block_bytes)?;
                Ok(header.is_some_and(|header| header.log_id != log_id))
            };
            if number == damaged || is_foreign()? {
                strange.push(file_name(number));
            }
        }
        Ok(strange)
    }

    /// The header in a file, whichever segment it names.
    fn header_in(&self, number: u64, block_bytes: u32) -> io::Result<Option<SegmentHeader>> {
        let file = open_segment(self.disk, number, Access::Read)?;
        let source = LenientFile::new(file, to_usize(u64::from(block_bytes)));
        Ok(read_header(&source, block_bytes)?.ok())
    }

    /// A segment for records that were durable after everything that is left.
    fn lost_at_the_end(&self, number: u64, before: Option<&Surveyed>) -> io::Result<Surveyed> {
        let block_bytes = self.superblock.block_bytes;
        let possible = |bytes: &u64| segment_bytes_are_possible(*bytes, block_bytes);
        let like_others = self.files.values().copied().filter(possible).max();
        let bytes = before.map(|before| before.header.segment_bytes).or(like_others);
        let bytes = bytes.unwrap_or(Config::default().segment_bytes);
        let header = self.derived_header(number, before, bytes)?;
        let mut walk = Walk::at(&header, self.superblock.cut);
        walk.reach_lsn(self.evidence_lsn).map_err(impossible)?;
        Ok(walk.without_file(header, false))
    }

    fn open(&self, number: u64) -> io::Result<Option<Opened>> {
        let Superblock { log_id, block_bytes, cut, .. } = *self.superblock;
        let file = open_segment(self.disk, number, Access::Read)?;
        let bytes = file.len()?;
        let length = to_usize(u64::from(block_bytes));
        let mut source: Arc<dyn DiskFile> = Arc::new(LenientFile::new(file, length));
        // The next open removes what an unfinished cut discarded.
        let is_own = |header: &SegmentHeader| {
            (header.log_id, header.segment) == (log_id, number)
                && !cut.voids(number, 0, header.epoch)
        };
        let header_of = |source: &dyn DiskFile| -> io::Result<Option<SegmentHeader>> {
            Ok(read_header(source, block_bytes)?.ok().filter(is_own))
        };
        let raw_header = header_of(&*source)?;
        let segment_bytes = raw_header.as_ref().map_or(bytes, |header| header.segment_bytes);
        let mut is_mended = false;
        if let Ok(parity) = Parity::open(self.disk, log_id, number, segment_bytes) {
            is_mended = !parity.matches(&*source, &|| ());
            if is_mended {
                // It keeps its file open, and 4 MiB in memory.
                source = rebuilt(source, parity);
            }
        }
        let header = header_of(&*source)?;
        let trailer = read_trailer(&*source, segment_bytes, block_bytes)?;
        let trailer =
            trailer.filter(|t| t.log_id == log_id && t.segment == number && !cut.voids_trailer(t));
        let is_started = header.is_some() || trailer.is_some();
        if !is_started && !self.holds_batches(number, &source)? {
            return Ok(None);
        }
        let index_is_whole = match (&header, &trailer) {
            (Some(header), Some(trailer)) => read_index(&*source, header, trailer)?.is_some(),
            _ => true,
        };
        let has_damaged_ends = raw_header.is_none() || bytes != segment_bytes || !index_is_whole;
        Ok(Some(Opened { source, header, trailer, is_mended, has_damaged_ends, index_is_whole }))
    }

    /// Whether sealing was not started: the place of the trailer is blank, or has one of a segment
    /// that used the file before.
    fn has_no_footer(&self, number: u64) -> io::Result<bool> {
        let block_bytes = self.superblock.block_bytes;
        let file = open_segment(self.disk, number, Access::Read)?;
        let bytes = file.len()?;
        let length = u64::from(block_bytes);
        let last = read_blocks(&*file, bytes.saturating_sub(length), to_usize(length));
        let Ok(last) = last else { return Ok(false) };
        Ok(are_blank(&last) || read_trailer(&*file, bytes, block_bytes)?.is_some())
    }

    /// Whether a file without header and trailer holds a batch of this segment.
    fn holds_batches(&self, number: u64, source: &Arc<dyn DiskFile>) -> io::Result<bool> {
        let chain = self.chain_without_header(number, source.len()?);
        Ok(Window::new(Arc::clone(source), true).next_whole(&chain)?.is_some())
    }

    fn chain_without_header(&self, number: u64, data_end: u64) -> Chain {
        let front = Chain::in_front_of(self.superblock);
        Chain { segment: number, offset: 0, data_end, checksum: None, ..front }
    }

    fn survey(
        &self,
        number: u64,
        opened: &Opened,
        before: Option<&Surveyed>,
        is_last: bool,
        follows: Option<End>,
    ) -> io::Result<Surveyed> {
        let header = match &opened.header {
            Some(header) => header.clone(),
            None => {
                let mut header = self.derived_header(number, before, opened.source.len()?)?;
                if before.is_none() {
                    // Of the oldest segment, only the first batch knows the checksum before it.
                    let first = self.first_batch(number, &opened.source)?;
                    header.prev_checksum = first.map_or(0, |first| first.prev_checksum);
                }
                header
            }
        };
        let mut walk = Walk::at(&header, self.superblock.cut);
        let mut window = Window::new(Arc::clone(&opened.source), true);
        walk.run(&mut window, !is_last || self.searches_the_tail)?;
        // The header of the next segment says where this one ends. Without it, the trailer says
        // more than the next batch.
        let own_end = |trailer: &Trailer| End {
            lsn: trailer.end_lsn,
            offset: Some(trailer.end_offset),
            link: trailer.last_checksum,
        };
        let end = follows
            .filter(|end| end.offset.is_some())
            .or(opened.trailer.as_ref().map(own_end))
            .or(follows);
        if let Some(end) = end {
            let reached = walk.reach(end);
            reached.map_err(|reason| impossible(format!("segment {number}: {reason}")))?;
        } else if is_last {
            let lost_lsn = self.evidence_lsn.max(self.started_after(&walk.chain, &mut window)?);
            if lost_lsn > walk.chain.lsn {
                // Without room here, a new segment stands for them.
                let _ = walk.reach_lsn(lost_lsn);
            }
        }
        if !is_last && walk.pieces.is_empty() && end.and_then(|end| end.offset).is_none() {
            walk.push_empty();
        }
        let is_sealed = !is_last || opened.trailer.is_some();
        // The next open handles a footer that is missing after a crash, and a missing header at the
        // end.
        let has_damaged_ends = match &opened.trailer {
            Some(_) => opened.has_damaged_ends,
            None if is_last => opened.has_damaged_ends && self.searches_the_tail,
            None => opened.has_damaged_ends || !self.has_no_footer(number)?,
        };
        let has_trailer = opened.trailer.is_some() && opened.index_is_whole;
        Ok(Surveyed {
            source: Some(Arc::clone(&opened.source)),
            is_mended: opened.is_mended,
            has_damaged_ends,
            source_has_ends: opened.header.is_some() && (has_trailer || !is_sealed),
            is_sealed,
            end: walk.end(&header),
            pieces: walk.pieces,
            header,
        })
    }

    /// How far records were durable, according to headers after the last valid batch. If the tail
    /// is damaged, also the LSN at which the last of these batches starts.
    fn started_after(&self, end: &Chain, window: &mut Window) -> io::Result<Lsn> {
        let mut lsn = Lsn::NONE;
        let mut offset = end.offset;
        while self.searches_the_tail
            && let Some(header) = window.recognize(end, offset, end.data_end)?
        {
            let base_lsn = if self.is_damaged { header.base_lsn } else { Lsn::NONE };
            lsn = lsn.max(header.durable_lsn).max(base_lsn);
            offset = header.offset + u64::from(end.block_bytes);
        }
        Ok(lsn)
    }

    fn first_batch(
        &self,
        number: u64,
        source: &Arc<dyn DiskFile>,
    ) -> io::Result<Option<BatchHeader>> {
        let block_bytes = u64::from(self.superblock.block_bytes);
        let mut window = Window::new(Arc::clone(source), true);
        let chain = self.chain_without_header(number, source.len()?);
        Ok(chain.recognize(window.get(block_bytes, HEADER_BYTES)?, block_bytes))
    }

    /// Checks that a file does not hold another segment of this log than its name says. Then
    /// perhaps nothing is lost.
    fn check_name(&self, number: u64) -> io::Result<()> {
        if self.files.contains_key(&number)
            && let Some(header) = self.header_in(number, self.superblock.block_bytes)?
            && header.log_id == self.superblock.log_id
            && header.segment != number
        {
            let other = header.segment;
            let reason = format!("segment {number}: its file is that of segment {other}");
            return Err(impossible(reason));
        }
        Ok(())
    }

    /// The header that a segment must have, derived from the segment before it.
    fn derived_header(
        &self,
        number: u64,
        before: Option<&Surveyed>,
        segment_bytes: u64,
    ) -> io::Result<SegmentHeader> {
        let Superblock { log_id, block_bytes, first_lsn: lsn, .. } = *self.superblock;
        let segment = number - 1;
        let epoch = Epoch::new(1);
        let front = LogPosition { segment, lsn, epoch, ..LogPosition::START };
        let front = Chain::behind(front, 0, log_id, block_bytes);
        let chain = before.map_or(&front, |before| &before.end);
        if chain.checksum.is_some() && segment_bytes_are_possible(segment_bytes, block_bytes) {
            return Ok(chain.segment_header(segment_bytes));
        }
        Err(impossible(format!("segment {number}: its place in the log is unknown")))
    }
}

/// The error of a survey that shows that the log cannot be repaired.
fn impossible(reason: String) -> io::Error {
    io::Error::other(RepairError::Impossible(reason))
}
