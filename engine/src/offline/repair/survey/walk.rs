//! Walks over one segment, and divides it into intact and lost regions.
//!
//! A repair copies the intact regions, and replaces each lost region with a lost range: a batch
//! that marks its records as lost.
//!
//! Invariants
//!  WALK-1. The regions of a segment are in order, do not overlap, and cover the segment from its
//!      first LSN to its end. Asserted in `Walk::push_lost`.

use std::io;
use std::ops::Range;

use super::{Loss, Region, Surveyed};
use crate::Lsn;
use crate::format::batch::{BatchHeader, Lost, stated_level};
use crate::format::stream_runs::stream_runs;
use crate::format::version::FormatLevel;
use crate::format::{Cut, SegmentHeader};
use crate::segment::batches::Window;
use crate::segment::rewriter::Sealing;
use crate::wal::scan::Chain;

/// Where a segment ends, according to its trailer, the next segment, or other evidence.
#[derive(Clone, Copy)]
pub(super) struct End {
    pub(super) lsn: Lsn,
    /// The end of the last batch; `None` if the source does not state it.
    pub(super) offset: Option<u64>,
    /// The `prev_checksum` that the next batch must have.
    pub(super) link: u32,
}

/// The state of a walk over one segment: the current position, and the regions found so far.
pub(super) struct Walk {
    chain: Chain,
    regions: Vec<Region>,
    level: FormatLevel,
    horizon_lsn: Lsn,
}

impl Walk {
    pub(super) fn at(header: &SegmentHeader, cut: Cut) -> Walk {
        Walk {
            chain: Chain::at_segment(header, cut),
            regions: Vec::new(),
            level: FormatLevel::PLAIN,
            horizon_lsn: Lsn::NONE,
        }
    }

    /// The position that the walk has reached.
    pub(super) fn chain(&self) -> &Chain {
        &self.chain
    }

    /// The format level that the batches found so far need.
    pub(super) fn level(&self) -> FormatLevel {
        self.level
    }

    /// The LSN of the newest checkpoint by which one of the batches so far was compacted.
    pub(super) fn horizon_lsn(&self) -> Lsn {
        self.horizon_lsn
    }

    pub(super) fn is_empty(&self) -> bool {
        self.regions.is_empty()
    }

    pub(super) fn into_regions(self) -> Vec<Region> {
        self.regions
    }

    /// Follows the chain of batches up to its first fault.
    pub(super) fn follow_chain(&mut self, window: &mut Window) -> io::Result<()> {
        while let Ok((header, batch)) = window.next_batch(&self.chain)? {
            self.level = self.level.join(level_needed(&header, batch));
            self.horizon_lsn = self.horizon_lsn.max(header.horizon_lsn());
            let offset = self.chain.offset;
            self.chain.advance(&header);
            self.push_intact(offset..self.chain.offset);
        }
        Ok(())
    }

    /// Follows the batches up to the last intact one, and marks the damage between them as lost.
    pub(super) fn follow_past_damage(&mut self, window: &mut Window) -> io::Result<()> {
        loop {
            self.follow_chain(window)?;
            let Some(next) = window.next_intact(&self.chain)? else { return Ok(()) };
            self.push_lost(Lost {
                end_lsn: next.base_lsn,
                end_offset: next.offset,
                link: next.prev_checksum,
            });
        }
    }

    /// The chain that the next batch must continue. Its epoch and time are not older than those of
    /// the segment, even if no batch is left.
    pub(super) fn end(&self, header: &SegmentHeader) -> Chain {
        let mut end = self.chain.clone();
        end.epoch = end.epoch.max(header.epoch);
        end.time_ms = end.time_ms.max(header.time_ms);
        end
    }

    /// The result for a segment whose file is missing, so that all of its records are lost.
    pub(super) fn into_segment_without_file(
        self,
        header: SegmentHeader,
        sealing: Sealing,
    ) -> Surveyed {
        Surveyed {
            source: None,
            uses_parity: false,
            has_damaged_ends: true,
            source_has_ends: false,
            sealing,
            end: self.end(&header),
            level: self.level,
            horizon_lsn: self.horizon_lsn,
            regions: self.regions,
            header,
        }
    }

    fn push_intact(&mut self, offsets: Range<u64>) {
        match self.regions.last_mut() {
            Some(Region::Intact(last)) if last.end == offsets.start => last.end = offsets.end,
            _ => self.regions.push(Region::Intact(offsets)),
        }
    }

    fn push_lost(&mut self, lost: Lost) {
        let offset = self.chain.offset;
        let base_lsn = self.chain.lsn;
        assert!(lost.end_offset > offset && lost.end_lsn >= base_lsn, "a walk goes forward");
        self.regions.push(Region::Lost(Loss { offset, base_lsn, lost }));
        self.chain.offset = lost.end_offset;
        self.chain.lsn = lost.end_lsn;
        self.chain.checksum = Some(lost.link);
    }

    /// Adds a lost range that covers no records. The next segment accounts for the lost records,
    /// but readers expect a batch in each segment.
    pub(super) fn push_empty_lost_range(&mut self) {
        let lsn = self.chain.lsn;
        let offset = self.chain.offset;
        let end_offset = offset + u64::from(self.chain.block_bytes);
        let link = self.chain.checksum.unwrap_or_default();
        self.push_lost(Lost { end_lsn: lsn, end_offset, link });
    }

    /// Like [`Walk::mark_lost_until`], for when only the LSN is known.
    pub(super) fn mark_lost_until_lsn(&mut self, lsn: Lsn) -> Result<(), String> {
        self.mark_lost_until(End {
            lsn,
            offset: None,
            link: self.chain.checksum.unwrap_or_default(),
        })
    }

    /// Advances to `end`, where the log continues, and marks everything in between as lost. Fails
    /// with an explanation if `end` lies before the current position, or leaves no space for the
    /// marker.
    pub(super) fn mark_lost_until(&mut self, end: End) -> Result<(), String> {
        let End { lsn, offset, link } = end;
        let chain = &self.chain;
        let is_reached = chain.lsn == lsn
            && offset.is_none_or(|offset| offset == chain.offset)
            && chain.checksum.is_none_or(|checksum| checksum == link);
        if is_reached {
            return Ok(());
        }

        // The batch that marks the loss needs one block.
        let marker_end = chain.offset + u64::from(chain.block_bytes);
        let end_offset = offset.unwrap_or(marker_end);
        let has_space = (marker_end..=chain.data_end).contains(&end_offset);
        if !has_space || lsn < chain.lsn {
            return Err(format!(
                "cannot mark the corrupt range at byte offset {} (LSN {}) as lost: the next valid \
                 data, at LSN {lsn}, overlaps the earlier records or leaves no space for the \
                 marker. Restore the log from a backup or another replica",
                chain.offset, chain.lsn
            ));
        }
        self.push_lost(Lost { end_lsn: lsn, end_offset, link });
        Ok(())
    }
}

/// The lowest format level of a log that contains this batch. The version in a batch does not show
/// whether it uses streams, so its runs are checked too.
fn level_needed(header: &BatchHeader, batch: &[u8]) -> FormatLevel {
    let level = stated_level(batch);
    if stream_runs(header, batch).is_empty() {
        level
    } else {
        level.join(FormatLevel::WITH_STREAMS)
    }
}
