//! Searches the blocks after the end of the log for headers of this log.
//!
//! The headers that it recognizes are the input of the decision table: they show that a write was
//! torn, or that records before them were durable and are now damaged. Only reads.

use std::io;
use std::sync::Arc;

use super::{Examiner, read_header, read_trailer};

use crate::disk::DiskFile;
use crate::error::{if_readable, is_of_the_file};
use crate::format::batch::HEADER_BYTES;
use crate::format::{BatchHeader, SegmentHeader, Trailer, to_usize};
use crate::segment::batches::{ScanEnd, Window};
use crate::segment::parity::open_segment;
use crate::wal::scan::Chain;
use crate::{Fault, Lsn};

/// The least that is searched for batches in a segment without a header.
const SEARCH_BYTES: u64 = 1 << 20;

impl Examiner<'_> {
    /// Collects the facts about the end for the decision table. `next` is the first file that was
    /// not taken as a segment.
    pub(super) fn search_after_end(
        &mut self,
        next: u64,
        end: Option<ScanEnd>,
        stopped: Option<(u64, Fault)>,
    ) -> io::Result<()> {
        let chain = self.found.end.clone();
        let facts = &mut self.found.facts;
        facts.lsn = chain.lsn;
        facts.fault = match end {
            Some(ScanEnd::Fault(fault)) => Some(fault),
            _ => None,
        };
        if let Some(last) = self.found.segments.last() {
            facts.segment = chain.segment;
            facts.offset = chain.offset;
            if let Some(file) = last.writer() {
                // Twice the window: writes in flight span one, and a batch that proves the end
                // durable starts in the second.
                let window = facts.inflight_bytes_max.saturating_mul(2);
                let to = chain.offset.saturating_add(window).min(chain.data_end);
                self.search(&chain, &file, chain.offset, to, 0)?;
            }
        }
        let recognized_here = self.found.facts.recognized;
        let mut before = 0;
        let mut previous = (chain.segment, chain.offset);
        for number in self.files.range(next..).map(|(n, _)| *n).collect::<Vec<_>>() {
            before = self.search_unused(&chain, number, before, previous)?;
            previous = (number, u64::from(chain.block_bytes));
            self.found.unused.push(number);
        }
        // A prepared segment starts with a block of zeros, so a header without its magic number is
        // no damage by itself.
        let facts = &mut self.found.facts;
        let suspect = |(_, why): &(u64, Fault)| *why != Fault::Magic || facts.recognized > 0;
        facts.suspect = stopped.filter(|s| recognized_here == 0 && suspect(s));
        Ok(())
    }

    /// Searches a segment file after the end. `before` is the least number of bytes between the end
    /// and `previous`, a place in an earlier segment. Returns the least number of bytes to this
    /// segment. Only the header of the next segment says how far a segment was used.
    fn search_unused(
        &mut self,
        end: &Chain,
        number: u64,
        before: u64,
        previous: (u64, u64),
    ) -> io::Result<u64> {
        let file = open_segment(self.disk, number, self.access)?;
        let header = match read_header(&*file, end.block_bytes) {
            Err(error) if is_of_the_file(&error) => {
                self.note_unreadable(number, 0, error);
                None
            }
            other => other?.ok(),
        };
        let is_foreign = header.as_ref().is_some_and(|header| header.log_id != end.log_id);
        if is_foreign && !self.superblock.is_discarded(number, 0) {
            self.damaged(number, Fault::ForeignLog);
        }
        let own = header.filter(|h| h.log_id == end.log_id && h.segment == number);
        let mut chain = Chain { segment: number, ..end.clone() };
        chain.data_end = file.len()?;
        // If the segment before this one was nearly full, the writes in flight reach into this one.
        // Its header may be lost and its batches not. They must be found now, or they look valid
        // once the segment is started.
        let window = self.found.facts.inflight_bytes_max.saturating_mul(2);
        let is_next = number == end.segment + 1;
        let on_its_way = if is_next {
            window.saturating_sub(end.data_end.saturating_sub(end.offset))
        } else {
            0
        };
        let mut limit = chain.data_end.min(on_its_way.max(SEARCH_BYTES));
        let mut before = before;
        if let Some(header) = own {
            limit = window.min(chain.data_end);
            if number == previous.0 + 1 {
                before += header.prev_end_offset.saturating_sub(previous.1);
            }
            self.found.remains.push((number, 0));
            if end.cut.voids(number, 0, header.epoch) {
                // The whole segment is void, and will be removed.
                return Ok(before);
            }
            self.started = self.started.max(Some(number));
            self.recognize(end.lsn, before);
            if let Some(durable_lsn) = self.sealed_after_damage(&*file, &header)? {
                self.recognize(durable_lsn, before);
                return Ok(before);
            }
        }
        self.search(&chain, &file, u64::from(end.block_bytes), limit, before)?;
        Ok(before)
    }

    /// The end LSN of a sealed segment, if there is certainly damage before it. Nothing else in the
    /// segment matters then, so a long log is not searched.
    fn sealed_after_damage(
        &self,
        file: &dyn DiskFile,
        header: &SegmentHeader,
    ) -> io::Result<Option<Lsn>> {
        let facts = &self.found.facts;
        if facts.farthest_bytes <= facts.inflight_bytes_max {
            return Ok(None);
        }
        let trailer = read_trailer(file, header.segment_bytes, header.block_bytes);
        let trailer = if_readable(trailer)?.flatten();
        let is_own = |t: &Trailer| {
            (t.log_id, t.segment, t.base_lsn) == (header.log_id, header.segment, header.base_lsn)
                && !self.superblock.cut.voids_trailer(t)
        };
        Ok(trailer.filter(is_own).map(|trailer| trailer.end_lsn))
    }

    /// Records below this LSN were durable on this disk, according to a batch after the end. On a
    /// replica, only batches that this directory wrote as leader prove that.
    fn evidence_of(&self, batch: &BatchHeader) -> Lsn {
        let superblock = self.superblock;
        if superblock.promised_to.node == 0 {
            return batch.durable_lsn;
        }
        let leads = match self.found.epochs.find(batch.epoch) {
            Some(started) => started.start.incarnation == superblock.incarnation,
            None => {
                batch.epoch == superblock.promised_epoch
                    && superblock.promised_to.incarnation == superblock.incarnation
            }
        };
        if leads { batch.durable_lsn } else { Lsn::NONE }
    }

    fn recognize(&mut self, durable_lsn: Lsn, distance: u64) {
        let facts = &mut self.found.facts;
        facts.recognized += 1;
        facts.evidence_lsn = facts.evidence_lsn.max(durable_lsn);
        facts.farthest_bytes = facts.farthest_bytes.max(distance);
    }

    /// Searches every block from `from` to `to` for a batch of this segment. `before` is the number
    /// of bytes from the end of the log to `from`.
    fn search(
        &mut self,
        chain: &Chain,
        file: &Arc<dyn DiskFile>,
        from: u64,
        to: u64,
        before: u64,
    ) -> io::Result<()> {
        let mut window = Window::new(Arc::clone(file), true);
        let uncut = Chain { cut: Default::default(), ..chain.clone() };
        let step = u64::from(chain.block_bytes);
        let mut offset = from;
        while offset + step <= to {
            let bytes = match window.get(offset, to_usize(step)) {
                Err(error) if is_of_the_file(&error) => {
                    if !self.note_unreadable(chain.segment, offset, error) {
                        break;
                    }
                    offset += step;
                    continue;
                }
                other => other?,
            };
            if bytes.len() < HEADER_BYTES {
                break;
            }
            if let Some(batch) = uncut.recognize(bytes, offset) {
                self.found.remains.push((chain.segment, offset));
                if !chain.cut.voids(batch.segment, batch.offset, batch.epoch) {
                    self.started = self.started.max(Some(chain.segment));
                    self.recognize(self.evidence_of(&batch), before + (offset - from));
                }
            }
            offset += step;
        }
        Ok(())
    }
}
