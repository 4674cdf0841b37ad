//! Seals segments that will get no more batches: zeroes the unused space after the last batch, and
//! writes the footer.
//!
//! Invariants
//!  SEAL-1. A segment is sealed only after everything in it is durable.
//!  SEAL-2. A segment is sealed only after the header of the next one is durable. Otherwise a crash
//!          could lose that header, and the log would have to continue in the sealed segment. Test:
//!      `a_segment_is_sealed_after_the_next_header_is_durable`.
//!  SEAL-3. The exception is a follower without space for the next segment, in which its leader has
//!      committed records. No leader continues the last segment then, and only a sealed one can be
//!      compacted. Tests: `a_full_follower_frees_its_last_segment`,
//!      `a_follower_seals_nothing_that_a_leader_may_continue`.

use std::io;

use super::Maintenance;
use crate::disk::{Aligned, DiskFile};
use crate::events::event;
use crate::format::{SegmentHeader, chunks, file_name, to_u64, to_usize};
use crate::log::shared::LogShared;
use crate::recovery::{OldFile, renew};
use crate::segment::{Extent, Segment, footer};
use crate::{IoFailure, is_of_the_medium};

/// The unused space of a segment is cleared with durable writes of this size.
const CLEARED_CHUNK_BYTES: usize = 1 << 20;

impl LogShared {
    /// Seals each segment that will never be appended to again.
    pub(in crate::log) fn seal_finished_segments(
        &self,
        maintenance: &mut Maintenance,
    ) -> Result<(), IoFailure> {
        let unfinished = self.state.lock().writer.first_unfinished_segment();
        for segment in self.reads.segments().unsealed() {
            let number = segment.number();
            // A segment is in the list once its header is durable (SEAL-2).
            let has_successor = self.reads.segments().get(number + 1).is_some();
            if (number < unfinished && has_successor) || end_if_stuck(self, maintenance, &segment) {
                let sealed = self.seal(&segment);
                sealed.map_err(|error| IoFailure::new("seal", &file_name(number), error))?;
                self.pool.prepare_segment_if_missing(maintenance);
            }
        }
        Ok(())
    }

    /// Writes the footer of a segment in which everything is durable.
    fn seal(&self, segment: &Segment) -> io::Result<()> {
        self.health.reset_maintenance_stall_timer();
        // Only an unsealed segment has a write handle, so `None` means that it is already sealed.
        let Some(file) = segment.writer() else { return Ok(()) };
        let header = &segment.header;
        let extent = segment.extent();
        let index = self.reads.segments().index(segment, &*self.disk)?.unwrap_or_default();
        let (footer_bytes, trailer) = footer(header, &extent, &index);

        match write_footer(&*file, header, &extent, &footer_bytes) {
            Ok(()) => {}
            // The write hit bad sectors. They hold no acknowledged data, so copy the segment to a
            // new file, which uses other sectors, and seal the copy.
            Err(error) if is_of_the_medium(&error) => {
                let name = file_name(segment.number());
                let progress = || self.health.reset_maintenance_stall_timer();
                let copy = renew(&*self.disk, segment, file, &name, OldFile::Discard, &progress)?;
                write_footer(&*copy, header, &extent, &footer_bytes)?;
                drop(copy);
                self.health.sync_directory()?;
                segment.handle_replaced();
            }
            Err(error) => return Err(error),
        }
        self.reads.segments().handle_sealed(segment, trailer);
        event!(DEBUG, self.disk, "sealed a segment", segment = segment.number());
        Ok(())
    }
}

/// Takes `segment` from the writer of a follower that has no space for the next one (SEAL-3).
/// Returns whether the segment can be sealed.
fn end_if_stuck(log: &LogShared, maintenance: &Maintenance, segment: &Segment) -> bool {
    // The leader's log has all committed records, and has begun the next segment at the end of this
    // log. So a checkpoint of more records proves that every later leader has that segment too.
    let is_continued_elsewhere = || {
        log.later_checkpoints.usable(log).is_some()
            || log.reads.progress().durable_lsn() < log.horizon.lsn()
    };
    if !log.space.is_full() || !is_continued_elsewhere() {
        return false;
    }
    let end_offset = segment.extent().end_offset;
    let mut state = log.state.lock();
    log.pool.awaited_segment(maintenance, &state.writer).is_some()
        && state.writer.leave_segment(segment.number(), end_offset)
}

/// Writes everything after the last batch: zeros, and then `footer_bytes`, which are the index and
/// the trailer.
fn write_footer(
    file: &dyn DiskFile,
    header: &SegmentHeader,
    extent: &Extent,
    footer_bytes: &[u8],
) -> io::Result<()> {
    // A recycled file has old data after the last batch, and the segment must be the same on every
    // replica.
    for (offset, length) in chunks(extent.end_offset..header.data_end(), CLEARED_CHUNK_BYTES) {
        file.write_durable_at(&Aligned::zeroed(length), offset)?;
    }

    // Write the index first, so that a valid trailer never belongs to a torn index.
    let trailer_start = footer_bytes.len() - to_usize(u64::from(header.block_bytes));
    let (index, trailer) = footer_bytes.split_at(trailer_start);
    file.write_durable_at(index, header.data_end())?;
    file.write_durable_at(trailer, header.data_end() + to_u64(trailer_start))
}
