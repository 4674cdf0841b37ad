//! Overwrites *stale bytes* with zeros: whatever a plain segment file has outside its batches and
//! its footer. They come from the dropped segment that used the file before, or from torn and
//! refused writes.
//!
//! The reserve, the file that holds space for a full disk, can have them too: a job renames it and
//! fills it with records, and a power cut may keep those records and lose the rename.
//!
//! Invariants
//!  STALE-1. Zeros never overwrite a batch: no write is in flight or starts while they are written.
//!      Test: `an_erasure_beside_appends_keeps_every_record`.
//!  STALE-2. The parity of a segment is durably removed before a byte of the segment changes.
//!      Otherwise the scrub would restore the stale bytes.
//!
//! Bounds: reads every unused byte once, and writes only chunks that are not zeros yet. Appends
//! wait for one chunk at a time.

use std::io;
use std::ops::Range;

use crate::directory::file_names::{Name, classify};
use crate::directory::files::{is_all_zeros, read_blocks, remove_if_exists};
use crate::disk::{ALIGNMENT, Access, Aligned, DiskFile};
use crate::error::if_readable;
use crate::format::{Cut, chunks, file_name, parity, to_u64, to_usize};
use crate::log::health::POLL_PAUSE;
use crate::log::shared::LogShared;
use crate::segment::batches::Window;
use crate::segment::{Segment, open_segment};
use crate::sync::{Arc, pause};
use crate::wal::scan::{Chain, LogPosition};

/// Files are checked and overwritten in chunks of this size.
const CHUNK_BYTES: usize = 256 << 10;

/// How long to wait for the writes in flight.
const DRAIN_MS_MAX: u64 = 10_000;

/// While this exists, no write of the log is in flight.
struct HeldWrites<'a>(&'a LogShared);

impl Drop for HeldWrites<'_> {
    fn drop(&mut self) {
        self.0.state.lock().writer.hold_writes(false);
        self.0.state.notify_resumed();
    }
}

impl LogShared {
    /// Clears the reserve, the prepared segment, and the active one after the end of the log.
    pub(super) fn clear_after_end(&self) -> io::Result<()> {
        // This lock keeps the files from being sealed, truncated or replaced.
        let mut maintenance = self.maintenance.lock_for_change().map_err(io::Error::other)?;
        let sealed_end = self.reads.segments().sealed_end();
        let reserve = self.space.lock_reserve();
        for name in self.disk.names()? {
            match classify(&name) {
                Name::Reserve => self.clear_unwritten(&name, u64::MAX)?,
                Name::Segment(number) if number >= sealed_end => {
                    self.clear_unwritten(&name, number)?;
                }
                _ => {}
            }
        }
        drop(reserve);
        // Sealing clears the rest of the segments that the log has left meanwhile.
        self.seal_finished_segments(&mut maintenance).map_err(io::Error::other)
    }

    /// Zeroes the part of a file that the log has not reached. `number` is the segment of the file,
    /// or `u64::MAX` for the reserve, which is cleared entirely.
    fn clear_unwritten(&self, name: &str, number: u64) -> io::Result<()> {
        let unwritten_offset = |end: LogPosition| match end.segment.cmp(&number) {
            std::cmp::Ordering::Less => 0,
            std::cmp::Ordering::Equal => end.offset,
            std::cmp::Ordering::Greater => u64::MAX,
        };
        let file = self.disk.open(name, Access::Write)?;
        let (held, end) = self.hold_writes()?;
        // The zeros that were written ahead of the appends are not durable yet. No batch is in
        // flight, so this sync cannot consume the error of one.
        file.sync()?;
        drop(held);

        // After a power cut, the reserve can have the length of any file that a job made of it.
        let file_bytes = file.len()?.next_multiple_of(to_u64(ALIGNMENT));
        let start = unwritten_offset(end).min(file_bytes);
        for (offset, length) in chunks(start..file_bytes, CHUNK_BYTES) {
            self.health.reset_maintenance_stall_timer();
            let chunk = offset..offset + to_u64(length);
            if !is_clear(&*file, &chunk)? {
                let (_held, end) = self.hold_writes()?;
                write_zeros(&*file, unwritten_offset(end).max(chunk.start)..chunk.end)?;
            }
        }
        Ok(())
    }

    /// Clears the gaps between the batches of all plain segments, and the rest of the sealed ones.
    pub(super) fn clear_between_batches(&self) -> io::Result<()> {
        let is_replicated = self.maintenance.lock().superblock.current().is_replicated();
        let numbers: Vec<u64> =
            self.reads.segments().all().iter().map(|one| one.number()).collect();
        // A repair or a truncation may replace later segments meanwhile.
        for segment in numbers.into_iter().filter_map(|number| self.reads.segments().get(number)) {
            // A compacted batch leaves a gap before the next one. So does a batch that stands for
            // lost records, which a replica may have received into any segment.
            let may_have_gaps = is_replicated || segment.extent().is_compacted();
            let cleared = self.clear_segment(&segment, may_have_gaps);
            if let Err(error) = cleared
                && self.reads.segments().get(segment.number()).is_some()
            {
                // The segment may have damage that parity can repair.
                self.scrubber.scrub_segment(&segment);
                return Err(io::Error::other(format!("segment {}: {error}", segment.number())));
            }
            self.scrubber.protect_sealed_segments();
        }
        Ok(())
    }

    /// Zeroes the stale bytes of a segment that is not packed, after removing its parity (STALE-2).
    /// Fails if the segment is damaged, or was replaced meanwhile.
    fn clear_segment(&self, segment: &Arc<Segment>, may_have_gaps: bool) -> io::Result<()> {
        if segment.packed_bytes().is_some() {
            return Ok(());
        }
        let stale = self.stale_chunks(segment, may_have_gaps)?;
        if stale.is_empty() {
            return Ok(());
        }
        if segment.is_sealed() {
            // The last chance to repair the batches from the old parity.
            self.scrubber.scrub_segment(segment);
        }
        let _lock = self.scrub_lock.lock_first().map_err(io::Error::other)?;
        if let Some(fault) = self.damage.fault_of(segment.number()) {
            return Err(fault.into());
        }
        let _maintenance = self.maintenance.lock_for_change().map_err(io::Error::other)?;
        if !self.reads.segments().has(segment) {
            return Err(io::Error::other("the segment was replaced during the erasure"));
        }
        if segment.packed_bytes().is_some() {
            return Ok(());
        }

        // STALE-2.
        remove_if_exists(&*self.disk, &parity::file_name(segment.number()))?;
        self.reads.segments().handle_parity_removed(segment);
        self.health.sync_directory()?;
        let file = self.disk.open(&file_name(segment.number()), Access::Write)?;
        for chunk in stale {
            self.health.reset_maintenance_stall_timer();
            let _held = self.hold_writes()?;
            write_zeros(&*file, chunk)?;
        }
        Ok(())
    }

    /// The chunks of a segment that have stale bytes, except after the end of the log.
    fn stale_chunks(&self, segment: &Segment, may_have_gaps: bool) -> io::Result<Vec<Range<u64>>> {
        let file = open_segment(&*self.disk, segment.number(), Access::Read)?;
        // The extent of a sealed segment is final, so the order of these two lines matters.
        let is_sealed = segment.is_sealed();
        let end_offset = segment.extent().end_offset;
        let pace = self.rate_limiter.pace();
        let mut stale = Vec::new();
        let mut check = |unused: Range<u64>| {
            for (offset, length) in chunks(unused, CHUNK_BYTES) {
                let chunk = offset..offset + to_u64(length);
                if !is_clear(&*file, &chunk)? {
                    stale.push(chunk);
                }
                pace.report(to_u64(length))?;
            }
            io::Result::Ok(())
        };

        let mut window = Window::direct(Arc::clone(&file));
        let mut chain = Chain::at_segment(&segment.header, Cut::default());
        while may_have_gaps && chain.offset < end_offset {
            let (header, _) = window.next_batch(&chain)?.map_err(|end| end.into_fault())?;
            check(header.bytes_end()..header.end_offset())?;
            pace.report(header.length.into())?;
            chain.advance(&header);
        }
        if is_sealed {
            check(end_offset..segment.header.data_end())?;
        }
        Ok(stale)
    }

    /// Keeps further writes from starting, and waits for those in flight (STALE-1). Also returns
    /// the end of the log on the disk. The caller holds the lock of maintenance.
    fn hold_writes(&self) -> io::Result<(HeldWrites<'_>, LogPosition)> {
        self.state.lock().writer.hold_writes(true);
        let held = HeldWrites(self);
        let deadline_ms = self.disk.running_ms() + DRAIN_MS_MAX;
        loop {
            self.health.check_changes_allowed().map_err(io::Error::other)?;
            let state = self.state.lock();
            if let Some(error) = state.writer.disk_full_error() {
                return Err(io::Error::other(error));
            }
            if state.writer.writes_in_flight() == 0 {
                return Ok((held, state.writer.durable_end()));
            }
            drop(state);
            if self.disk.running_ms() > deadline_ms {
                let message = format!("the writes in flight did not end within {DRAIN_MS_MAX} ms");
                return Err(io::Error::new(io::ErrorKind::TimedOut, message));
            }
            pause(POLL_PAUSE);
        }
    }
}

/// Whether a chunk reads as zeros. An unreadable chunk counts as not clear, because its old content
/// may become readable again.
fn is_clear(file: &dyn DiskFile, chunk: &Range<u64>) -> io::Result<bool> {
    let bytes = if_readable(read_blocks(file, chunk.start, to_usize(chunk.end - chunk.start)))?;
    Ok(bytes.is_some_and(|bytes| is_all_zeros(&bytes)))
}

/// Durably fills a chunk with zeros. An empty or reversed range is left alone.
fn write_zeros(file: &dyn DiskFile, chunk: Range<u64>) -> io::Result<()> {
    if chunk.is_empty() {
        return Ok(());
    }
    file.write_durable_at(&Aligned::zeroed(to_usize(chunk.end - chunk.start)), chunk.start)
}
