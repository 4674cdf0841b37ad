//! Walks over one segment, and divides it into intact and lost pieces.
//!
//! Invariants
//!  WALK-1. The pieces of a segment are in order, do not overlap, and cover it from its first LSN to
//!      its end. Asserted in `Walk::push_lost`.

use std::io;

use super::{Piece, Surveyed};
use crate::Lsn;
use crate::format::batch::Lost;
use crate::format::{BatchHeader, Cut, SegmentHeader};
use crate::segment::batches::Window;
use crate::wal::scan::Chain;

/// Where a segment ends, according to one source.
#[derive(Clone, Copy)]
pub(super) struct End {
    pub(super) lsn: Lsn,
    pub(super) offset: Option<u64>,
    pub(super) link: u32,
}

/// The walk over one segment.
pub(super) struct Walk {
    pub(super) chain: Chain,
    pub(super) pieces: Vec<Piece>,
}

impl Walk {
    pub(super) fn at(header: &SegmentHeader, cut: Cut) -> Walk {
        Walk { chain: Chain::at_segment(header, cut), pieces: Vec::new() }
    }

    pub(super) fn run(&mut self, window: &mut Window, passes_damage: bool) -> io::Result<()> {
        loop {
            while let Ok((header, _)) = window.next_batch(&self.chain)? {
                let from = self.chain.offset;
                self.chain.advance(&header);
                self.push_whole(from, self.chain.offset);
            }
            if !passes_damage {
                return Ok(());
            }
            let Some(header) = window.next_whole(&self.chain)? else { return Ok(()) };
            let BatchHeader { base_lsn: end_lsn, offset: end_offset, prev_checksum: link, .. } =
                header;
            self.push_lost(Lost { end_lsn, end_offset, link });
        }
    }

    /// What the next batch must be like. It is not older than the segment, even if no batch is
    /// left.
    pub(super) fn end(&self, header: &SegmentHeader) -> Chain {
        let mut end = self.chain.clone();
        (end.epoch, end.time_ms) = (end.epoch.max(header.epoch), end.time_ms.max(header.time_ms));
        end
    }

    /// A segment that has no file, so all of it is lost.
    pub(super) fn without_file(self, header: SegmentHeader, is_sealed: bool) -> Surveyed {
        Surveyed {
            source: None,
            is_mended: false,
            has_damaged_ends: true,
            source_has_ends: false,
            is_sealed,
            end: self.end(&header),
            pieces: self.pieces,
            header,
        }
    }

    fn push_whole(&mut self, from: u64, to: u64) {
        match self.pieces.last_mut() {
            Some(Piece::Whole { to: end, .. }) if *end == from => *end = to,
            _ => self.pieces.push(Piece::Whole { from, to }),
        }
    }

    fn push_lost(&mut self, lost: Lost) {
        let from = self.chain.offset;
        let base_lsn = self.chain.lsn;
        assert!(lost.end_offset > from && lost.end_lsn >= base_lsn, "a walk goes forward");
        self.pieces.push(Piece::Lost { from, base_lsn, lost });
        self.chain.offset = lost.end_offset;
        self.chain.lsn = lost.end_lsn;
        self.chain.checksum = Some(lost.link);
    }

    /// Marks an empty range. The next segment accounts for the lost records, but readers expect a
    /// batch in each segment.
    pub(super) fn push_empty(&mut self) {
        let lsn = self.chain.lsn;
        let offset = self.chain.offset;
        let end_offset = offset + u64::from(self.chain.block_bytes);
        let link = self.chain.checksum.unwrap_or_default();
        self.push_lost(Lost { end_lsn: lsn, end_offset, link });
    }

    /// As `reach`, if only the LSN is known.
    pub(super) fn reach_lsn(&mut self, lsn: Lsn) -> Result<(), String> {
        self.reach(End { lsn, offset: None, link: self.chain.checksum.unwrap_or_default() })
    }

    /// Moves to the place where the log continues, and marks everything before it as lost.
    pub(super) fn reach(&mut self, End { lsn, offset, link }: End) -> Result<(), String> {
        let chain = &self.chain;
        let is_there = chain.lsn == lsn
            && offset.is_none_or(|offset| offset == chain.offset)
            && chain.checksum.is_none_or(|checksum| checksum == link);
        if is_there {
            return Ok(());
        }
        let end_offset = offset.unwrap_or(chain.offset + u64::from(chain.block_bytes));
        let has_room = end_offset >= chain.offset + u64::from(chain.block_bytes)
            && chain.offset + u64::from(chain.block_bytes) <= chain.data_end
            && end_offset <= chain.data_end;
        if !has_room || lsn < chain.lsn {
            return Err(format!(
                "its valid part ends at offset {} with LSN {}, and cannot continue with LSN {lsn}",
                chain.offset, chain.lsn
            ));
        }
        self.push_lost(Lost { end_lsn: lsn, end_offset, link });
        Ok(())
    }
}
