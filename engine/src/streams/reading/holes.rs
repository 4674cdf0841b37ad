//! Moves a reader past the holes of its stream: the records that were removed by key or aborted.
//!
//! Invariants
//!  READHOLES-1. The committed holes decide what a reader gets, not the file: one segment may still
//!     have a value while another has lost its tombstone. Tests: `an_open_reader_skips_new_holes`
//!     and `an_uncommitted_hole_hides_nothing`.
//!  READHOLES-2. A batch whose records are all in holes is not read.
//!     Test: `a_replay_costs_what_it_returns`.
//!  READHOLES-3. A reader loads the present holes before it reports an error.
//!     Test: `a_reader_in_another_process_learns_of_new_holes`.
//!  READHOLES-4. A reader of a snapshot skips a newer hole only if the stream has not grown since.
//!     Test: `an_overtaken_reader_never_lacks_a_key_in_silence`.
//!
//! Bounds: a reader copies [`HOLES_AHEAD_MAX`] holes, so a stalled one keeps no old version of all
//! holes alive. One whose table is outdated also holds those of a checkpoint.

use std::collections::VecDeque;
use std::ops::Range;

use super::{ENTRIES_PER_SEARCH, StreamRecords};
use crate::Lsn;
use crate::format::bytes::{to_u64, to_usize};
use crate::streams::error::StreamError;
use crate::streams::shared::Streams;
use crate::streams::table::{Holes, Stream};

const HOLES_AHEAD_MAX: usize = 64;
/// A search of the index does not collect entries beyond the start of a hole of this length.
const LONG_HOLE_RECORDS: u64 = 256;

/// The next holes of a reader.
#[derive(Debug, Default)]
pub(super) struct HolesAhead {
    ranges: VecDeque<Range<u64>>,
    /// The start of the first hole that `ranges` leaves out.
    omitted_sequence: Option<u64>,
    /// The stream in a checkpoint that is newer than the table.
    saved: Option<Box<Stream>>,
}

impl HolesAhead {
    /// Copies the first holes among these sequence numbers.
    fn within(holes: &Holes, sequences: &Range<u64>) -> HolesAhead {
        let mut ahead = holes
            .ranges_from(sequences.start)
            .take_while(|hole| hole.start < sequences.end)
            .map(|hole| hole.start..hole.end.min(sequences.end));
        let ranges = ahead.by_ref().take(HOLES_AHEAD_MAX).collect();
        HolesAhead { ranges, omitted_sequence: ahead.next().map(|hole| hole.start), saved: None }
    }

    /// The start of the next hole, or `u64::MAX` if there is none.
    fn first_sequence(&self) -> u64 {
        self.ranges.front().map(|hole| hole.start).or(self.omitted_sequence).unwrap_or(u64::MAX)
    }

    /// Whether it is unknown if this record is in a hole.
    pub(super) fn omits(&self, sequence: u64) -> bool {
        self.omitted_sequence.is_some_and(|omitted| omitted <= sequence)
    }

    /// The first sequence number from this one on that is in no known hole.
    pub(super) fn next_kept(&self, sequence: u64) -> u64 {
        let hole = self.ranges.iter().find(|hole| hole.contains(&sequence));
        hole.map_or(sequence, |hole| hole.end)
    }

    /// How many index entries a reader at `sequence` should ask for.
    pub(super) fn entries_wanted(&self, sequence: u64) -> usize {
        let long = self.ranges.iter().find(|hole| hole.end - hole.start >= LONG_HOLE_RECORDS);
        let records = long.map_or(u64::MAX, |hole| hole.start.saturating_sub(sequence));
        // The first entry may be that of the batch that was just read.
        to_usize(records.saturating_add(1).min(to_u64(ENTRIES_PER_SEARCH)))
    }
}

impl Streams {
    /// Like [`Streams::stream`], but only with the committed holes (READHOLES-1).
    pub(in crate::streams) fn readable_stream(&self, name: &str) -> Result<Stream, StreamError> {
        let mut stream = self.stream(name)?;
        if stream.revision() > Lsn::NONE
            && let Some(removed) = self.committed_removed(stream.id)
            && removed.revision < stream.revision()
        {
            stream.return_to(&removed);
        }
        Ok(stream)
    }
}

impl StreamRecords {
    /// Moves the position to the next kept record. Returns false at the end of the read.
    #[inline]
    pub(super) fn skip_holes(&mut self) -> Result<bool, StreamError> {
        if self.next_sequence < self.stop_sequence {
            return Ok(true);
        }
        self.skip_known_holes();
        if self.holes.omits(self.next_sequence) {
            self.unread_end()?;
        }
        Ok(self.next_sequence < self.end_sequence)
    }

    /// Copies the next committed holes from the table again, and skips one at the position.
    /// `stream_end` is the sequence number after the stream's newest record.
    pub(super) fn load_holes(&mut self, stream_end: u64) -> Result<(), StreamError> {
        let Some(removed) = self.streams.committed_removed(self.stream_id) else {
            return Err(StreamError::Deleted(self.name.to_string()));
        };
        if self.next_sequence < removed.first_sequence {
            let range = removed.first_sequence..stream_end.max(removed.first_sequence);
            return Err(StreamError::out_of_range(&self.name, self.next_sequence, range));
        }
        let saved = self.holes.saved.take().filter(|saved| saved.revision() > removed.revision);
        let holes = saved.as_deref().map_or(&removed.holes, Stream::holes);
        // The holes may be newer than `stream_end`, and so may the records of the next batch.
        let end = if saved.is_some() { stream_end } else { u64::MAX };
        self.holes = HolesAhead::within(holes, &(self.next_sequence..end));
        self.holes.saved = saved;
        self.skip_known_holes();
        Ok(())
    }

    /// Whether the reader uses the holes of a checkpoint that is newer than the table.
    pub(super) fn has_saved_holes(&self) -> bool {
        self.holes.saved.is_some()
    }

    /// Handles a next record that cannot be read. Returns whether it is in a hole by now, which the
    /// reader has then skipped (READHOLES-3).
    #[cold]
    pub(super) fn skip_new_hole(&mut self) -> Result<bool, StreamError> {
        let sequence = self.next_sequence;
        // The failed read has used up an entry, whose batch may also have the next kept record.
        self.entries.clear();
        let Ok(end) = self.unread_end() else { return Ok(false) };
        if self.next_sequence == sequence
            && let Some(saved) = self.streams.newer_saved_stream(self.stream_id)
            && saved.holes().contains(sequence)
        {
            let has_grown = end.is_some_and(|end| end.sequence < saved.next_sequence);
            if has_grown && self.live_log.is_none() {
                // The read would end without any value for this record's key (READHOLES-4).
                return Err(StreamError::Superseded { name: self.name.to_string(), sequence });
            }
            self.holes.saved = Some(Box::new(saved));
            return Ok(self.unread_end().is_ok() && self.next_sequence > sequence);
        }
        Ok(self.next_sequence > sequence)
    }

    /// Moves the position past the copied holes that cover it, and updates `stop_sequence`.
    fn skip_known_holes(&mut self) {
        while self.next_sequence < self.end_sequence
            && let Some(hole) = self.holes.ranges.front().cloned()
            && hole.start <= self.next_sequence
        {
            if hole.end <= self.end_sequence {
                self.holes.ranges.pop_front();
            }
            self.advance_to(hole.end.min(self.end_sequence));
            self.drop_entries_before(self.next_sequence);
        }
        self.stop_sequence = self.holes.first_sequence().min(self.end_sequence);
    }

    /// Drops the entries of the batches that end before this kept record (READHOLES-2).
    pub(super) fn drop_entries_before(&mut self, sequence: u64) {
        while let Some(entry) = self.entries.front().filter(|entry| entry.sequence < sequence) {
            let end = entry.end_sequence().or(self.entries.get(1).map(|next| next.sequence));
            // If the end of the last entry is unknown, a new search is cheaper than its batch.
            if end.is_some_and(|end| end > sequence) {
                return;
            }
            self.entries.pop_front();
        }
    }
}

#[cfg(not(shuttle))]
#[cfg(test)]
mod tests;
