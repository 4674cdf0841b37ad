//! Reads the records of one stream in order, in this process or another.
//!
//! A reader skips holes: sequence numbers whose records were removed by key or aborted. It goes
//! through the stream's extents, each of which was appended under one stream id. A branch has those
//! that it inherits from other streams, and then its own.
//!
//! Invariants
//!  STREAMRECORDS-1. A reader returns no record after its deletion or trim was acknowledged, even
//!     if the record is in memory. Test: `an_open_read_stops_at_a_removal`.
//!
//! Bounds: memory for [`ENTRIES_PER_SEARCH`] index entries, one batch, and one expanded bundle.

mod cold;
mod counting;
mod holes;
pub(super) mod lookup;
mod merged;
mod missed;
mod replays;
mod retained;
mod runs;
mod tail;
pub(super) mod timestamp_search;

use std::collections::VecDeque;
use std::sync::Arc;

use self::holes::HolesAhead;
use self::lookup::BatchPieces;
use self::missed::MissedRecord;
use self::replays::ReplayMeter;
use super::batch::{Piece, StreamRecord};
use super::error::StreamError;
use super::index::{BatchEntry, Entry, Key, Query};
use super::shared::Streams;
use super::table::{Extent, Stream};
use crate::log::shared::LogShared;
use crate::read::View;
use crate::{Lsn, ReadError};

pub use merged::{MergeStep, MergeVisitor, read_merged, read_merged_batches};
pub use tail::StreamTail;

/// One search of the index returns at most this many entries.
const ENTRIES_PER_SEARCH: usize = 64;

/// The records of a stream in order, up to the newest durable one. Records that were removed by
/// key or aborted are skipped, so sequence numbers may not be consecutive.
#[derive(Debug)]
pub struct StreamRecords {
    streams: Arc<Streams>,
    /// The log, if this process writes it. Its commit LSN can be read without a lock.
    live_log: Option<Arc<LogShared>>,
    name: Arc<str>,
    stream_id: Lsn,
    /// A branch has several extents. Any other stream has one.
    extents: Vec<Extent>,
    next_sequence: u64,
    /// The read ends before this sequence number.
    end_sequence: u64,
    /// Whether the read stops before the first record in an open transaction.
    is_stable: bool,
    /// That record, as of `checked_lsn`. `u64::MAX` if there is none, or the read passes it.
    open_sequence: u64,
    /// Whether the read also returns the records in holes that the files still have.
    includes_holes: bool,
    holes: HolesAhead,
    /// Neither a hole nor the end of the read comes before this sequence number.
    stop_sequence: u64,
    /// A lower bound for the LSN of the next record.
    next_lsn_min: Lsn,
    /// The next search of the index begins at this LSN.
    from_lsn: Lsn,
    /// The last record that was searched for without the index.
    missed_sequence: Option<u64>,
    /// The end of the last batch that was read for the current extent.
    last_batch_end: Lsn,
    /// The committed end of the log when an async reader last found no next record.
    searched_lsn: Lsn,
    /// No operation before this LSN has removed the next record.
    checked_lsn: Lsn,
    /// The index entries of the next batches to read.
    entries: VecDeque<BatchEntry>,
    /// Records and bundles that were read but not returned. The first ones may precede
    /// `next_sequence`.
    buffer: VecDeque<Piece>,
    has_failed: bool,
    /// `None` for background work, and between the turns of a reader in a merge.
    meter: Option<ReplayMeter>,
}

/// The end of a stream that has unread records.
#[derive(Clone, Copy)]
struct StreamEnd {
    /// The LSN after the newest record.
    lsn: Lsn,
    /// The sequence number after the newest record.
    sequence: u64,
}

impl StreamRecords {
    pub(super) fn new(
        streams: &Arc<Streams>,
        name: &str,
        sequence: u64,
    ) -> Result<StreamRecords, StreamError> {
        let view = streams.view();
        let reader = streams.inspect_if_retained(name, view.oldest_lsn(), |stream| {
            // Any other stream may have holes that are not committed.
            let is_readable = stream.revision() == Lsn::NONE;
            is_readable.then(|| StreamRecords::of(streams, &view, stream, sequence))
        });
        reader.unwrap_or_else(|| {
            let stream = streams.retained(&streams.readable_stream(name)?)?;
            StreamRecords::of(streams, &view, &stream, sequence)
        })
    }

    fn of(
        streams: &Arc<Streams>,
        view: &View,
        stream: &Stream,
        sequence: u64,
    ) -> Result<StreamRecords, StreamError> {
        let range = stream.sequences();
        if sequence < range.start || sequence > range.end {
            return Err(StreamError::out_of_range(&stream.name, sequence, range));
        }
        Ok(StreamRecords {
            streams: Arc::clone(streams),
            live_log: match view {
                View::Live(shared) => Some(Arc::clone(shared)),
                View::Snapshot(_) => None,
            },
            name: Arc::clone(&stream.name),
            stream_id: stream.id,
            extents: stream.extents().collect(),
            next_sequence: sequence,
            end_sequence: u64::MAX,
            is_stable: false,
            open_sequence: u64::MAX,
            includes_holes: false,
            holes: HolesAhead::default(),
            stop_sequence: u64::MAX,
            next_lsn_min: stream.first_lsn,
            from_lsn: stream.first_lsn,
            missed_sequence: None,
            last_batch_end: Lsn::NONE,
            searched_lsn: Lsn::NONE,
            checked_lsn: Lsn::NONE,
            entries: VecDeque::new(),
            buffer: VecDeque::new(),
            has_failed: false,
            meter: Some(ReplayMeter::default()),
        })
    }

    /// Keeps this read from slowing background work down, as a long read of old records does.
    pub(super) fn unmetered(mut self) -> StreamRecords {
        self.meter = None;
        self
    }

    /// Makes a new reader of a snapshot stop before the first record in an open transaction.
    pub(super) fn stable(mut self) -> StreamRecords {
        self.is_stable = true;
        self
    }

    /// Makes a new reader also return the records in holes that the files still have.
    pub(super) fn including_holes(mut self) -> StreamRecords {
        self.includes_holes = true;
        self
    }

    pub(super) fn stream_id(&self) -> Lsn {
        self.stream_id
    }

    /// Ends the read before this sequence number. A later call can move the end.
    pub fn end_before(&mut self, sequence: u64) {
        self.end_sequence = sequence;
        self.stop_sequence = self.stop_sequence.min(sequence);
    }

    /// The first record in an open Kafka transaction, if the read has stopped before it. See
    /// [`StreamReader::read`](super::StreamReader::read).
    #[must_use]
    pub fn open_transaction(&self) -> Option<u64> {
        let has_stopped = (self.open_sequence..self.end_sequence).contains(&self.next_sequence);
        has_stopped.then_some(self.open_sequence)
    }

    /// The number of the next record, or of an earlier one that was removed by key or aborted.
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// The next record; `None` at the end.
    ///
    /// # Errors
    /// [`StreamError::Deleted`] or [`StreamError::OutOfRange`] if the record was removed meanwhile,
    /// [`StreamError::Superseded`] if another process writes the log, or [`StreamError::Read`],
    /// also at the end of a damaged directory. No record follows after an error.
    pub fn next_record(&mut self) -> Result<Option<StreamRecord>, StreamError> {
        if self.has_failed {
            return Ok(None);
        }
        let next = self.read_next_record();
        self.has_failed = next.is_err();
        next
    }

    fn read_next_record(&mut self) -> Result<Option<StreamRecord>, StreamError> {
        self.check_not_removed()?;
        if !self.load_next()? || self.next_sequence >= self.open_sequence {
            return self.check_end_is_known().map(|()| None);
        }
        let Some(Piece::Record(record)) = self.buffer.pop_front() else {
            unreachable!("the next record was loaded");
        };
        self.next_lsn_min = record.record.lsn.next();
        self.advance_to(self.next_sequence + 1);
        Ok(Some(record))
    }

    /// Fails if the directory ends at damage, behind which the stream may continue.
    fn check_end_is_known(&self) -> Result<(), StreamError> {
        if self.live_log.is_some() || self.next_sequence >= self.end_sequence {
            return Ok(());
        }
        let View::Snapshot(snapshot) = self.streams.view() else { return Ok(()) };
        let Some(damage) = snapshot.verdict.damage() else { return Ok(()) };
        if self.ended_at().is_some() { Ok(()) } else { Err(ReadError::Corrupt(damage).into()) }
    }

    /// Fails if a deletion, a trim or retention has removed the next record since it was located.
    /// Locks the table only if the log has grown since the last check.
    fn check_not_removed(&mut self) -> Result<(), StreamError> {
        let committed_lsn = match &self.live_log {
            Some(shared) => shared.reads.commit_lsn(),
            None => self.streams.committed_lsn(),
        };
        if committed_lsn <= self.checked_lsn {
            return Ok(());
        }
        // This comes first, because the log may drop a record for a hole that is not loaded yet.
        let first_lsn = self.streams.view().oldest_lsn();
        let has_unread = self.unread_end()?.is_some();
        if has_unread && self.seek_in_buffer() && self.buffer[0].lsns().start < first_lsn {
            return Err(self.gap_error(self.next_sequence));
        }
        Ok(())
    }

    /// Discards buffered records before `next_sequence`, and returns whether the next record is
    /// then at the front of the buffer, alone or in a bundle.
    fn seek_in_buffer(&mut self) -> bool {
        while self.buffer.front().is_some_and(|piece| piece.sequences().end <= self.next_sequence) {
            self.buffer.pop_front();
        }
        self.buffer.front().is_some_and(|piece| piece.sequences().start <= self.next_sequence)
    }

    /// Reads batches until the next record is in memory. Returns false if there is none.
    fn load_next(&mut self) -> Result<bool, StreamError> {
        while self.load_piece()? {
            let Some(Piece::Bundle(bundle)) = self.buffer.front() else { return Ok(true) };
            let view = self.streams.view();
            let records = bundle.records_from(self.next_sequence, view.segments().cache())?;
            self.buffer.pop_front();
            self.buffer.reserve(records.len());
            for record in records.into_iter().rev() {
                self.buffer.push_front(Piece::Record(record));
            }
        }
        Ok(false)
    }

    /// Like `load_next`, but the next record may still be in a bundle.
    #[inline]
    fn load_piece(&mut self) -> Result<bool, StreamError> {
        while self.skip_holes()? {
            if self.seek_in_buffer() {
                return Ok(true);
            }
            match self.load_batch() {
                Ok(true) => {}
                Err(_) if self.skip_new_hole()? => {}
                result => return result,
            }
        }
        Ok(false)
    }

    /// Replaces a buffer that lacks the next record. Returns false if there is no further batch.
    fn load_batch(&mut self) -> Result<bool, StreamError> {
        let Some(later) = self.buffer.front() else { return self.read_next_batch() };
        let later_sequence = later.sequences().start;
        if !self.search_without_index(later.lsns().start)? {
            return Err(self.gap_error(later_sequence));
        }
        Ok(true)
    }

    /// Handles a next record that is before `end_lsn`, but that the index has not led to. Returns
    /// whether it is in the buffer now. See [`Streams::find_missed`].
    fn search_without_index(&mut self, end_lsn: Lsn) -> Result<bool, StreamError> {
        if self.missed_sequence.replace(self.next_sequence) == Some(self.next_sequence) {
            return Ok(false);
        }
        let found = self.streams.find_missed(&MissedRecord {
            name: &self.name,
            stream_id: self.stream_id,
            origin_id: self.current_extent().stream_id,
            sequence: self.next_sequence,
            lsns: self.next_lsn_min..end_lsn,
        })?;
        let Some(batch) = found else { return Ok(false) };
        self.entries.clear();
        self.fill_buffer(batch.into());
        Ok(true)
    }

    fn fill_buffer(&mut self, batch: BatchPieces) {
        self.buffer = batch.pieces;
        self.last_batch_end = batch.end_lsn;
        self.from_lsn = batch.end_lsn;
    }

    /// The extent that has the next record.
    fn current_extent(&self) -> Extent {
        let extent = self.extents.iter().find(|extent| self.next_sequence < extent.end_sequence);
        *extent.expect("the last extent has no end")
    }

    /// Moves the position past the record that is being returned, or past a hole.
    #[inline]
    fn advance_to(&mut self, sequence: u64) {
        let extent = self.current_extent();
        self.next_sequence = sequence;
        if self.next_sequence >= extent.end_sequence {
            // The next extent belongs to another stream, so the search starts over. That stream's
            // id is the LSN of its creation, and thus a lower bound for its records.
            self.buffer.clear();
            self.entries.clear();
            self.from_lsn = self.current_extent().stream_id;
            self.last_batch_end = Lsn::NONE;
        }
    }

    /// The error for when the next record has been removed. `first_available` is a lower bound for
    /// the oldest sequence number that remains.
    fn gap_error(&self, first_available: u64) -> StreamError {
        let stream = self.streams.stream(&self.name);
        let range = match stream.and_then(|stream| self.streams.retained(&stream)) {
            Ok(stream) => {
                let is_retained = stream.first_sequence <= self.next_sequence
                    && !stream.holes().contains(self.next_sequence);
                if is_retained && self.next_sequence < first_available {
                    self.streams.warn(format!(
                        "a reader of stream {:?} has reached the offsets {}..{first_available}, \
                         which a repair has marked as lost: move the reader to offset \
                         {first_available}",
                        self.name, self.next_sequence
                    ));
                }
                first_available.max(stream.first_sequence)..stream.next_sequence
            }
            Err(_) => first_available..first_available,
        };
        StreamError::out_of_range(&self.name, self.next_sequence, range)
    }

    /// Fills the buffer from the batch with the next record. Returns false if there is none.
    fn read_next_batch(&mut self) -> Result<bool, StreamError> {
        let committed_lsn = self.streams.committed_lsn();
        if self.entries.is_empty() {
            let sequence = self.next_sequence;
            let Some(end) = self.unread_end()? else {
                return Ok(false);
            };
            if self.next_sequence > sequence {
                // The record after a new hole may be newer than `committed_lsn`, so start over.
                return Ok(true);
            }
            if end.lsn <= self.streams.view().oldest_lsn() {
                // Retention has dropped all records, and the index may have forgotten them.
                return Err(self.gap_error(self.next_sequence));
            }
            let is_complete = self.search_entries(end)?;
            if self.entries.is_empty() && end.lsn <= committed_lsn && is_complete {
                if self.search_without_index(end.lsn)? {
                    return Ok(true);
                }
                // The last records are lost. That must not look like the end of the stream.
                return Err(self.gap_error(end.sequence.min(self.current_extent().end_sequence)));
            }
        }

        let Some(entry) = self.pop_entry_before(committed_lsn) else {
            return Ok(false);
        };
        let batch = match self.streams.read_pieces(self.current_extent().stream_id, &entry) {
            Ok(batch) => batch,
            // Retention has dropped the batch since the search.
            Err(_) if entry.lsn < self.streams.view().oldest_lsn().get() => {
                return Err(self.gap_error(self.next_sequence));
            }
            Err(error) => return Err(error.into()),
        };
        self.fill_buffer_from(&entry, batch);
        Ok(true)
    }

    /// Like `fill_buffer`, and counts the records toward the detection of a replay (`replays`).
    fn fill_buffer_from(&mut self, entry: &Entry, batch: BatchPieces) {
        if let Some(meter) = &mut self.meter {
            meter.add(&self.streams, entry, &batch.pieces);
        }
        self.fill_buffer(batch);
    }

    /// Looks up the next committed batches of the current extent. Returns whether the index has
    /// covered all of them.
    fn search_entries(&mut self, end: StreamEnd) -> Result<bool, StreamError> {
        let is_in_flight = end.lsn > self.streams.committed_lsn();
        if is_in_flight && self.would_search_files_in_vain(end) {
            return Ok(false);
        }
        let found = match self.streams.search_index(&self.query(end)) {
            // A reader of new records does not wait for the backup.
            Err(error) if error.is_cold() && self.is_next_uncommitted() => return Ok(false),
            found => found?,
        };
        if let Some(damage) = found.damage {
            // A record that is not committed is absent from the index for another reason.
            if self.is_next_uncommitted() {
                return Ok(false);
            }
            return Err(damage.into());
        }
        self.entries = found.entries.into();
        // The search may return the batch that was just read. Skip that entry.
        self.entries.retain(|entry| entry.lsn >= self.last_batch_end.get());
        if is_in_flight {
            // If the next record is not committed, the search has returned the batch before it.
            let sequence = self.next_sequence;
            self.entries.retain(|entry| entry.end_sequence().is_none_or(|after| sequence < after));
        }
        Ok(found.is_complete)
    }

    fn is_next_uncommitted(&self) -> bool {
        let committed = self.streams.committed_stream(&self.name);
        committed.is_some_and(|stream| stream.next_sequence <= self.next_sequence)
    }

    fn query(&self, end: StreamEnd) -> Query {
        Query {
            stream_id: self.current_extent().stream_id,
            key: Key::Sequence(self.next_sequence),
            lsns: self.from_lsn..self.streams.committed_lsn().min(end.lsn),
            entries_max: self.holes.entries_wanted(self.next_sequence),
        }
    }

    /// Whether a search would read index files or the backup only to find nothing, because the next
    /// record is not committed yet.
    fn would_search_files_in_vain(&self, end: StreamEnd) -> bool {
        let query = Query { entries_max: 1, ..self.query(end) };
        let may_be_cold = self.streams.view().is_cold(query.lsns.start);
        if !may_be_cold && !self.streams.index.lock().look_up(&query).needs_files() {
            return false;
        }
        let committed = self.streams.committed_streams(&[self.stream_id]).pop();
        committed.is_some_and(|stream| stream.next_sequence <= self.next_sequence)
    }

    /// Removes and returns the next index entry, if its batch begins before `end_lsn`.
    fn pop_entry_before(&mut self, end_lsn: Lsn) -> Option<BatchEntry> {
        if self.entries.front()?.lsn >= end_lsn.get() {
            return None;
        }
        self.entries.pop_front()
    }

    /// The end of the stream. `None` if all wanted records were read. Also loads the holes, and
    /// skips the one at the position.
    fn unread_end(&mut self) -> Result<Option<StreamEnd>, StreamError> {
        let committed_lsn = self.streams.committed_lsn();
        let live = self.streams.lock();
        let stream = match live.table.find_by_id(self.stream_id) {
            Some(stream) if !stream.is_left_to_branches() => stream,
            _ => return Err(StreamError::Deleted(self.name.to_string())),
        };
        let range = stream.sequences();
        if self.next_sequence < range.start {
            return Err(StreamError::out_of_range(&self.name, self.next_sequence, range));
        }
        self.checked_lsn = committed_lsn.min(live.table.end_lsn());
        let end = StreamEnd { lsn: stream.records_end(), sequence: range.end };
        let has_holes =
            !self.includes_holes && (!stream.holes().is_empty() || self.has_saved_holes());
        if self.is_stable {
            self.open_sequence = stream.first_open_sequence().unwrap_or(u64::MAX);
        }
        drop(live);

        if has_holes {
            self.load_holes(range.end)?;
        }
        if self.next_sequence >= range.end {
            // The next record comes later, so earlier damage does not concern this reader.
            self.from_lsn = self.from_lsn.max(self.checked_lsn);
            return Ok(None);
        }
        Ok((self.next_sequence < self.end_sequence).then_some(end))
    }
}

/// # For servers
///
/// These methods may change in any release.
impl StreamRecords {
    /// The first record in an open transaction, or else the end of the stream, by the committed
    /// records. 0 if that is not known.
    #[must_use]
    pub fn stable_end(&self) -> u64 {
        self.streams.stable_end(self.stream_id)
    }

    /// If the stream is closed and all its records were read, returns an LSN. The end of the stream
    /// is final once all records below that LSN are committed.
    #[must_use]
    pub fn ended_at(&self) -> Option<Lsn> {
        let live = self.streams.lock();
        let stream = live.table.find_by_id(self.stream_id)?;
        let is_at_end = stream.is_closed && stream.next_sequence == self.next_sequence;
        is_at_end.then_some(live.table.end_lsn())
    }
}

impl Iterator for StreamRecords {
    type Item = Result<StreamRecord, StreamError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_record().transpose()
    }
}
