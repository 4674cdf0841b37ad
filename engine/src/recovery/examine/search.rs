//! Searches the blocks after the end of the log for headers of this log.
//!
//! The headers that it recognizes are the input of the decision table: they show that a write was
//! torn, or that records before them were durable and are now damaged. The search never writes.
//!
//! It also records the leftovers: the blocks that start with such a header. `recovery::cut` zeroes
//! them later.
//!
//! A header is void if it lies after the cut of an unfinished truncation, which discards it, and is
//! not of a later epoch than the cut. The files after the last segment of the log are called
//! unused.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::{ChainEnd, Examiner, read_header, read_trailer};

use crate::disk::DiskFile;
use crate::error::{if_readable, is_file_content_error};
use crate::format::Cut;
use crate::format::batch::HEADER_BYTES;
use crate::format::{BatchHeader, SegmentHeader, Trailer, to_usize};
use crate::recovery::BlockAddress;
use crate::segment::batches::{ScanEnd, Window};
use crate::segment::open_segment;
use crate::wal::scan::Chain;
use crate::{Fault, Lsn};

/// At least this many bytes of a segment without a header are searched for batches.
const SEARCH_BYTES: u64 = 1 << 20;

impl Examiner<'_> {
    /// Collects the facts about the end of the log for the decision table.
    pub(super) fn search_after_end(&mut self, chain_end: &ChainEnd) -> io::Result<()> {
        let end = self.found.end.clone();
        let facts = &mut self.found.facts;
        facts.lsn = end.lsn;
        facts.fault = match chain_end.scan_end {
            Some(ScanEnd::Fault(fault)) => Some(fault),
            Some(ScanEnd::Full) | None => None,
        };

        if let Some(last) = self.found.segments.last() {
            facts.segment = end.segment;
            facts.offset = end.offset;
            if let Some(file) = last.writer() {
                let search_end =
                    end.offset.saturating_add(self.search_range_bytes()).min(end.data_end);
                self.search_blocks(&end, &file, end.offset..search_end, 0)?;
            }
        }
        let recognized_in_last = self.found.facts.recognized;

        let mut distance = 0;
        let mut previous = self.found.end_address();
        let unused: Vec<u64> =
            self.files.range(chain_end.next_segment..).map(|(n, _)| *n).collect();
        for number in unused {
            distance = self.search_unused_file(&end, number, previous, distance)?;
            previous = BlockAddress { segment: number, offset: u64::from(end.block_bytes) };
            self.found.unused.push(number);
        }

        // A preallocated segment starts with a block of zeros, so a header without its magic number
        // is not damage by itself.
        let facts = &mut self.found.facts;
        if let Some(rejected) = chain_end.rejected
            && recognized_in_last == 0
            && (rejected.fault != Fault::Magic || facts.recognized > 0)
        {
            facts.suspect = Some(rejected);
        }
        Ok(())
    }

    /// How far the search reaches after the end of the log: twice the limit on bytes in flight. A
    /// crash can tear writes only within that limit. If the records at the end were durable, a
    /// later batch that proves this starts within twice the limit.
    fn search_range_bytes(&self) -> u64 {
        self.found.facts.inflight_bytes_max.saturating_mul(2)
    }

    /// Searches a segment file after the end of the log.
    ///
    /// `previous` is where the search of the preceding file started, at least `distance` bytes
    /// after the end of the log. Returns the corresponding distance for the first batch of this
    /// file. The distance is a lower bound, because the used length of a segment is known only from
    /// the header of its successor, which may be missing.
    fn search_unused_file(
        &mut self,
        end: &Chain,
        number: u64,
        previous: BlockAddress,
        mut distance: u64,
    ) -> io::Result<u64> {
        let file = open_segment(self.disk, number, self.access)?;
        let own_header = self.read_unused_header(end, number, &*file)?;
        let chain = Chain { segment: number, data_end: file.len()?, ..end.clone() };
        let first_offset = u64::from(end.block_bytes);

        let Some(header) = own_header else {
            let search_end = self.search_bytes_without_header(end, number).min(chain.data_end);
            self.search_blocks(&chain, &file, first_offset..search_end, distance)?;
            return Ok(distance);
        };

        if number == previous.segment + 1 {
            distance += header.prev_end_offset.saturating_sub(previous.offset);
        }
        self.found.leftovers.push(BlockAddress { segment: number, offset: 0 });
        if end.cut.voids(number, 0, header.epoch) {
            // The whole segment is void, and will be removed.
            return Ok(distance);
        }

        self.last_started = self.last_started.max(Some(number));
        self.record_recognized_header(end.lsn, distance);
        if let Some(durable_lsn) = self.sealed_end_lsn_after_damage(&*file, &header)? {
            self.record_recognized_header(durable_lsn, distance);
            return Ok(distance);
        }
        let search_end = self.search_range_bytes().min(chain.data_end);
        self.search_blocks(&chain, &file, first_offset..search_end, distance)?;
        Ok(distance)
    }

    /// The header of a file after the end, if it is the header of this segment of this log. Records
    /// an unreadable header, and records the header of another log as damage.
    fn read_unused_header(
        &mut self,
        end: &Chain,
        number: u64,
        file: &dyn DiskFile,
    ) -> io::Result<Option<SegmentHeader>> {
        let header = match read_header(file, end.block_bytes) {
            Ok(Ok(header)) => header,
            Ok(Err(_)) => return Ok(None),
            Err(error) if is_file_content_error(&error) => {
                self.record_unreadable(BlockAddress { segment: number, offset: 0 }, error);
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        if header.log_id != end.log_id {
            if !self.superblock.is_discarded(number, 0) {
                self.record_damage(number, Fault::ForeignLog);
            }
            return Ok(None);
        }
        Ok((header.segment == number).then_some(header))
    }

    /// How far a file without a valid header is searched.
    ///
    /// If the last segment was nearly full, the writes in flight reach into the next file. Its
    /// header may be lost while its batches are not. They must be found now, or they would be
    /// mistaken for valid batches once the segment is put to use.
    fn search_bytes_without_header(&self, end: &Chain, number: u64) -> u64 {
        if number != end.segment + 1 {
            return SEARCH_BYTES;
        }
        let free_bytes_in_last = end.data_end.saturating_sub(end.offset);
        self.search_range_bytes().saturating_sub(free_bytes_in_last).max(SEARCH_BYTES)
    }

    /// A shortcut for a log that is already known to be damaged: returns the end LSN from this
    /// segment's trailer, so that its blocks need not be searched. Returns `None` if the damage is
    /// not certain yet, or if the segment is not sealed.
    fn sealed_end_lsn_after_damage(
        &self,
        file: &dyn DiskFile,
        header: &SegmentHeader,
    ) -> io::Result<Option<Lsn>> {
        let facts = &self.found.facts;
        // A header beyond the reach of writes in flight rules out a torn tail. Without such a
        // header, damage is not certain.
        if facts.farthest_bytes <= facts.inflight_bytes_max {
            return Ok(None);
        }
        let trailer = read_trailer(file, header.segment_bytes, header.block_bytes);
        let trailer = if_readable(trailer)?.flatten();
        let is_own = |t: &Trailer| {
            t.log_id == header.log_id
                && t.segment == header.segment
                && t.base_lsn == header.base_lsn
                && !self.superblock.cut.voids_trailer(t)
        };
        Ok(trailer.filter(is_own).map(|trailer| trailer.end_lsn))
    }

    /// The LSN below which all records were durable on this disk, according to a batch after the
    /// end. On a replica, only batches that this node wrote as leader prove that, because a batch
    /// states what was durable on its leader's disk. The incarnation is the id of the leader's
    /// directory.
    fn durable_lsn_proven_by(&self, batch: &BatchHeader) -> Lsn {
        let superblock = self.superblock;
        if !superblock.is_replicated() {
            return batch.proven_lsn();
        }
        let was_leader = match self.found.epochs.find(batch.epoch) {
            Some(entry) => entry.start.incarnation == superblock.incarnation,
            None => {
                batch.epoch == superblock.promised_epoch
                    && superblock.promised_to.incarnation == superblock.incarnation
            }
        };
        if was_leader { batch.proven_lsn() } else { Lsn::NONE }
    }

    /// Counts a header found `distance` bytes after the end of the log. The header proves that the
    /// records below `durable_lsn` were durable.
    fn record_recognized_header(&mut self, durable_lsn: Lsn, distance: u64) {
        let facts = &mut self.found.facts;
        facts.recognized += 1;
        facts.evidence_lsn = facts.evidence_lsn.max(durable_lsn);
        facts.farthest_bytes = facts.farthest_bytes.max(distance);
    }

    /// Searches every block in `offsets` for a batch of the chain's segment. `distance` is the
    /// number of bytes from the end of the log to the first of these blocks.
    fn search_blocks(
        &mut self,
        chain: &Chain,
        file: &Arc<dyn DiskFile>,
        offsets: Range<u64>,
        distance: u64,
    ) -> io::Result<()> {
        let mut window = Window::direct(Arc::clone(file));
        // Void batches prove nothing, but they have to be zeroed too.
        let chain_without_cut = Chain { cut: Cut::default(), ..chain.clone() };
        let block_bytes = u64::from(chain.block_bytes);

        let mut offset = offsets.start;
        while offset + block_bytes <= offsets.end {
            let block = BlockAddress { segment: chain.segment, offset };
            match window.get(offset, to_usize(block_bytes)) {
                Ok(bytes) if bytes.len() < HEADER_BYTES => break,
                Ok(bytes) => {
                    if let Some(batch) = chain_without_cut.recognize(bytes, offset) {
                        self.found.leftovers.push(block);
                        if !chain.cut.voids(batch.segment, batch.offset, batch.epoch) {
                            self.last_started = self.last_started.max(Some(chain.segment));
                            let distance = distance + (offset - offsets.start);
                            self.record_recognized_header(
                                self.durable_lsn_proven_by(&batch),
                                distance,
                            );
                        }
                    }
                }
                Err(error) if is_file_content_error(&error) => {
                    self.record_unreadable(block, error);
                    if !self.needs_blocks_after(block) {
                        break;
                    }
                }
                Err(error) => return Err(error),
            }
            offset += block_bytes;
        }
        Ok(())
    }
}
