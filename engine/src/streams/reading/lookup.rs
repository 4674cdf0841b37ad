//! Finds the records of one stream by sequence number, LSN or time. The index points to batches,
//! which are then read to get the records.
//!
//! A blank is a range of the log for which the index has no entries: it is not indexed yet, or
//! cannot be read. A hole is a range of sequence numbers whose records were removed by key or
//! aborted. An extent is a part of a stream that was appended under one stream id; only a branch
//! has several.
//!
//! Invariants
//!  LOOKUP-1. A search never leads past a record that may be in a blank of the index, so no reader
//!     skips it, and retention does not trim it early. Test: `searches_stop_at_damaged_records`.
//!  LOOKUP-2. A computed trim ends directly after a record, so never in a hole or after lost
//!     records. Tests: tests/streams/limits.rs.
//!
//! Threads: any. These calls may read the disk, so the table must not be locked.

use std::collections::VecDeque;
use std::sync::Arc;

use super::missed::MissedRecord;
use super::runs::read_runs;
use crate::cold::ColdBatch;
use crate::error::{ReadError, is_file_content_error};
use crate::format::batch::BatchHeader;
use crate::read::{Records, View};
use crate::record::BatchBytes;
use crate::record::bundles::Expander;
use crate::segment::batches::read_batch;
use crate::streams::batch::{Piece, StreamRecord, for_each_piece, for_each_record};
use crate::streams::error::StreamError;
use crate::streams::index::{BatchAddress, BatchEntry, Blank, BlankCause, Entry, Key, Query};
use crate::streams::shared::Streams;
use crate::streams::shared::indexing::{
    INDEX_WAIT_MS, can_rebuild, has_impatient_readers, index_error, rebuilding_error,
};
use crate::streams::table::Stream;
use crate::{Lsn, LsnRange};

/// The result of [`Streams::search_index`].
pub(in crate::streams) struct Found {
    /// Consecutive batches of the stream: no unindexed one lies between them.
    pub(in crate::streams) entries: Vec<BatchEntry>,
    /// Set if the queried record may be in a batch that cannot be read. `entries` then has at most
    /// the last batch before that record.
    pub(in crate::streams) damage: Option<ReadError>,
    /// Whether the index has reached the end of the query.
    pub(in crate::streams) is_complete: bool,
}

/// What the index has for a query at one moment.
struct Candidates {
    found: Found,
    /// The blanks that may have the queried record, unless the batch before them has it.
    blanks: Vec<Blank>,
}

/// The records of one stream in one batch.
pub(in crate::streams) struct BatchRecords {
    pub(in crate::streams) records: VecDeque<StreamRecord>,
    /// The LSN after the last record of the batch.
    pub(in crate::streams) end_lsn: Lsn,
}

impl BatchRecords {
    pub(in crate::streams) fn of(
        header: &BatchHeader,
        batch: &BatchBytes,
        stream_id: Lsn,
    ) -> Result<BatchRecords, ReadError> {
        let mut records = VecDeque::new();
        for_each_record(
            header,
            batch,
            |id| (id == stream_id).then_some(()),
            |(), record| records.push_back(record),
        )?;
        Ok(BatchRecords { records, end_lsn: header.end_lsn() })
    }
}

/// Like [`BatchRecords`], with the bundles still compressed.
pub(in crate::streams) struct BatchPieces {
    pub(in crate::streams) pieces: VecDeque<Piece>,
    pub(in crate::streams) end_lsn: Lsn,
}

impl BatchPieces {
    pub(in crate::streams) fn expand(
        self,
        expander: &dyn Expander,
    ) -> Result<BatchRecords, ReadError> {
        let mut records = VecDeque::with_capacity(self.pieces.len());
        for piece in self.pieces {
            piece.expand(expander, |record| records.push_back(record))?;
        }
        Ok(BatchRecords { records, end_lsn: self.end_lsn })
    }
}

impl From<BatchRecords> for BatchPieces {
    fn from(batch: BatchRecords) -> BatchPieces {
        let pieces = batch.records.into_iter().map(Piece::Record).collect();
        BatchPieces { pieces, end_lsn: batch.end_lsn }
    }
}

impl Streams {
    /// Finds the batch that may have the queried record, and the following ones of its stream.
    /// Rebuilds the blanks that may have the queried record, and no others.
    pub(in crate::streams) fn search_index(&self, query: &Query) -> Result<Found, StreamError> {
        let view = self.view();
        if view.is_tiered() {
            self.search_tiered(&view, query)
        } else {
            self.search_local(&view, query)
        }
    }

    /// [`Streams::search_index`] without the cold records.
    pub(super) fn search_local(&self, view: &View, query: &Query) -> Result<Found, StreamError> {
        let mut bad_files = Vec::new();
        let mut deadline_ms = None;
        // This search has already tried to read the batches of the blanks before this LSN.
        let mut tried_lsn = Lsn::NONE;
        loop {
            let Candidates { mut found, blanks } = self.candidates(view, query, &mut bad_files)?;
            if blanks.is_empty() {
                return Ok(found);
            }
            if found.entries.first().is_some_and(|entry| self.has_queried_record(entry, query)) {
                found.entries.truncate(1);
                return Ok(found);
            }

            let untried = blanks.iter().find(|blank| match blank.cause {
                BlankCause::NoFile | BlankCause::Pending => true,
                _ if blank.lsns.start < tried_lsn => false,
                // A reader that needs the record does not rely on an earlier failure.
                _ => matches!(query.key, Key::Sequence(_)) || can_rebuild(view, blank),
            });
            let Some(blank) = untried else {
                found.damage = blanks.into_iter().find_map(|blank| match blank.cause {
                    BlankCause::Damaged(error) => Some(error),
                    _ => None,
                });
                if found.damage.is_some() {
                    found.entries.retain(|entry| !query.key.is_before(entry));
                }
                return Ok(found);
            };

            let now_ms = view.disk().elapsed_ms();
            let is_late = now_ms > *deadline_ms.get_or_insert(now_ms + INDEX_WAIT_MS);
            if !is_late || !has_impatient_readers(view) {
                let start_lsn = blank.lsns.start.max(view.first_lsn());
                tried_lsn = tried_lsn.max(self.rebuild_step(view, start_lsn)?);
            } else if can_rebuild(view, blank) {
                return Err(rebuilding_error());
            } else {
                tried_lsn = Lsn::MAX;
            }
        }
    }

    /// Searches the index once. Discards damaged files, and adds their names to `bad_files`.
    fn candidates(
        &self,
        view: &View,
        query: &Query,
        bad_files: &mut Vec<String>,
    ) -> Result<Candidates, StreamError> {
        self.index_up_to(view, query.lsns.end)?;
        let (lookup, mut entries) = loop {
            let mut lookup = self.index.lock().look_up(query);
            let bad = match lookup.take_entries() {
                Ok(entries) => break (lookup, entries),
                Err(bad) => bad,
            };
            // A file that is damaged again after its rebuild would be rebuilt without end.
            if !is_file_content_error(&bad.error) || bad_files.contains(&bad.file.name) {
                return Err(index_error(bad.error));
            }
            bad_files.push(bad.file.name.clone());
            self.index.lock().discard(view.disk(), &bad.file, &bad.error);
        };

        // The record lies between the last entry at or before it, and the next entry.
        let mut lsns = query.lsns.start.max(view.first_lsn())..query.lsns.end;
        if let Some(entry) = entries.first().filter(|entry| !query.key.is_before(entry)) {
            lsns.start = lsns.start.max(Lsn::new(entry.lsn));
        }
        if let Key::Lsn(lsn) = query.key {
            lsns.start = lsns.start.max(lsn);
        }
        if let Some(later) = entries.iter().find(|entry| query.key.is_before(entry)) {
            let later_lsn = Lsn::new(later.lsn);
            lsns.end = lsns.end.min(later_lsn);
            // The search that continues after these entries examines the next blank.
            if let Some(blank) = lookup.blanks_in(&(later_lsn..Lsn::MAX)).first() {
                entries.retain(|entry| entry.lsn <= blank.lsns.start.max(later_lsn).get());
            }
        }
        let found = Found { entries, damage: None, is_complete: lookup.end_lsn >= query.lsns.end };
        Ok(Candidates { found, blanks: lookup.blanks_in(&lsns).to_vec() })
    }

    /// Whether the batch of an entry is known to have the record that a query asks for.
    fn has_queried_record(&self, entry: &BatchEntry, query: &Query) -> bool {
        if query.key.is_before(entry) {
            return false;
        }
        let last_record = || self.read_records(query.stream_id, entry).ok()?.records.pop_back();
        match query.key {
            Key::Sequence(sequence) => {
                sequence == entry.sequence
                    || last_record().is_some_and(|last| last.sequence >= sequence)
            }
            Key::Lsn(lsn) => {
                lsn.get() == entry.lsn || last_record().is_some_and(|last| last.record.lsn >= lsn)
            }
        }
    }

    /// Reports something that a reader has found to the operator.
    pub(in crate::streams) fn warn(&self, text: String) {
        let view = self.view();
        self.index.lock().warnings.add(view.disk(), text);
    }

    /// The sequence number of the first record of a stream at or after `lsn`. If there is none,
    /// the number that the next record gets.
    ///
    /// If damage hides where the records around `lsn` are, the result is the first hidden record.
    /// So all kept records before the result are before `lsn`.
    pub(in crate::streams) fn sequence_at(
        &self,
        stream: &Stream,
        lsn: Lsn,
    ) -> Result<u64, StreamError> {
        // Entries before the first kept record may point to segments that were dropped.
        let lsn = if stream.holes().is_empty() { lsn } else { lsn.max(stream.first_lsn) };
        let mut sequence = self.indexed_sequence_at(stream, lsn)?;
        // The index has no records that are in flight. They follow the committed ones.
        if sequence == stream.next_sequence
            && stream.last_lsn >= lsn
            && let Some(committed) = self.committed_streams(&[stream.id]).pop()
        {
            let committed_sequence = self.indexed_sequence_at(&committed, lsn)?;
            sequence = committed_sequence.min(sequence).max(stream.first_sequence);
        }
        // Nodes differ in which records of a hole their files still have.
        Ok(stream.holes().next_kept(sequence))
    }

    /// Like [`Streams::sequence_at`], but overlooks records that are not committed.
    fn indexed_sequence_at(&self, stream: &Stream, lsn: Lsn) -> Result<u64, StreamError> {
        let mut extent_start = stream.first_sequence;
        for extent in stream.extents() {
            // The record is in the last batch that begins at or before the LSN, or in the next one.
            let Found { entries, damage, .. } = self.search_index(&Query {
                stream_id: extent.stream_id,
                key: Key::Lsn(lsn),
                lsns: self.committed_range(stream),
                entries_max: 2,
            })?;
            if damage.is_some() {
                let hidden = entries.first().map_or(0, |entry| self.sequence_after(entry, lsn));
                let hidden = hidden.max(extent_start);
                if hidden < extent.end_sequence {
                    return Ok(hidden.min(stream.next_sequence));
                }
            }
            extent_start = extent_start.max(extent.end_sequence);

            // The index may point to segments that retention has dropped.
            let first_lsn = self.view().oldest_lsn().get();
            for entry in entries.iter().filter(|entry| entry.lsn >= first_lsn) {
                let Some(sequence) = self.first_sequence_from(entry, lsn)? else {
                    continue;
                };
                if sequence < extent.end_sequence {
                    return Ok(sequence.max(stream.first_sequence));
                }
                // The stream has branched off before this record, so try its next extent.
                break;
            }
        }
        Ok(stream.next_sequence)
    }

    /// A lower bound for the number that follows the records of an entry that are before `lsn`.
    fn sequence_after(&self, entry: &BatchEntry, lsn: Lsn) -> u64 {
        let Ok(batch) = self.read_records(Lsn::new(entry.stream_id), entry) else {
            return entry.sequence;
        };
        let last = batch.records.iter().rfind(|record| record.record.lsn < lsn);
        last.map_or(entry.sequence, |record| record.sequence + 1)
    }

    /// Whether the batch of an entry is known to end at or before `lsn`, without reading it.
    fn ends_before(&self, entry: &Entry, lsn: Lsn) -> bool {
        let view = self.view();
        // No batch spans two segments.
        if view
            .segments()
            .find(lsn)
            .is_some_and(|segment| entry.lsn < segment.header.base_lsn.get())
        {
            return true;
        }
        match Records::new(view, lsn..Lsn::MAX).and_then(|mut records| records.next_batch()) {
            Ok(Some((header, _))) => entry.lsn < header.base_lsn.get(),
            Ok(None) => true,
            Err(_) => false,
        }
    }

    /// Whether a stream is known to have no record in `lsns`, a range of whole batches that need
    /// not be readable.
    pub(in crate::streams) fn has_no_record_in(
        &self,
        stream: &Stream,
        lsns: &LsnRange,
    ) -> Result<bool, StreamError> {
        let sequence = self.sequence_at(stream, lsns.start)?;
        if sequence >= stream.next_sequence {
            return Ok(true);
        }
        let found = self.search_record(stream, sequence)?;
        Ok(found.entries.first().is_some_and(|entry| entry.lsn >= lsns.end.get()))
    }

    /// The number of the first record at or after `lsn` among those that an entry points to.
    fn first_sequence_from(&self, entry: &BatchEntry, lsn: Lsn) -> Result<Option<u64>, ReadError> {
        if entry.lsn >= lsn.get() {
            // The batch would not tell: compaction may have removed the record.
            return Ok(Some(entry.sequence));
        }
        if entry.end_lsn().is_some_and(|end_lsn| end_lsn <= lsn.get()) {
            return Ok(None);
        }
        let records = match self.read_records(Lsn::new(entry.stream_id), entry) {
            Ok(batch) => batch.records,
            Err(error) if error.is_segment_damage() => {
                return Ok((!self.ends_before(entry, lsn)).then_some(entry.sequence));
            }
            Err(error) => return Err(error),
        };
        Ok(records.iter().find(|record| record.record.lsn >= lsn).map(|record| record.sequence))
    }

    /// Like [`Streams::sequence_at`], for a time in milliseconds since 1970.
    pub(in crate::streams) fn sequence_at_time(
        self: &Arc<Self>,
        name: &str,
        time_ms: u64,
    ) -> Result<u64, StreamError> {
        let stream = self.readable_stream(name)?;
        let view = self.view();
        let lsn = view.lsn_at_time_or_damage(time_ms)?;
        let found = self.sequence_at(&stream, lsn)?;
        let sequence = stream.before_hole(found);
        if sequence > stream.first_sequence && lsn < view.horizon_lsn()? {
            // The search has stepped over any record that compaction has wrongly removed.
            self.check_not_missing(name, sequence - 1)?;
        }
        Ok(found)
    }

    /// The LSN of a committed record. `None` if the stream does not have the record.
    pub(in crate::streams) fn lsn_of_record(
        &self,
        stream: &Stream,
        sequence: u64,
    ) -> Result<Option<Lsn>, StreamError> {
        if sequence.checked_add(1) == Some(stream.next_sequence) {
            // This is the newest record, whose LSN the table stores, so no index lookup is needed.
            return Ok((stream.last_lsn > Lsn::NONE).then_some(stream.last_lsn));
        }
        if !stream.sequences().contains(&sequence) || stream.holes().contains(sequence) {
            return Ok(None);
        }

        let first_lsn = self.view().oldest_lsn().get();
        let origin_id = stream.origin_id_of(sequence);
        let lsn_in = |batch: BatchRecords| {
            let record = batch.records.iter().find(|record| record.sequence == sequence);
            record.map(|record| record.record.lsn)
        };
        let is_committed = stream.records_end() <= self.committed_lsn();
        let found = self.search_record(stream, sequence)?;
        if let Some(damage) = found.damage {
            return Err(damage.into());
        }
        let lsn = match found.entries.first() {
            Some(entry) if entry.lsn < first_lsn => return Ok(None),
            Some(entry) => lsn_in(self.read_records(origin_id, entry)?),
            None => None,
        };
        if lsn.is_some() || !is_committed {
            return Ok(lsn);
        }

        let (name, lsns) = (&*stream.name, stream.first_lsn..stream.records_end());
        let missed = MissedRecord { name, stream_id: stream.id, origin_id, sequence, lsns };
        match self.find_missed(&missed) {
            // The record was trimmed or deleted meanwhile.
            Err(error) if error.is_refusal() => Ok(None),
            found => Ok(found?.and_then(lsn_in)),
        }
    }

    /// A lower bound for the LSN of a record: the start of its batch if the index has an entry for
    /// it, and otherwise the start of an earlier batch or of the stream. In a hole, the record is
    /// the next kept one.
    pub(in crate::streams) fn batch_lsn_of(
        &self,
        stream: &Stream,
        sequence: u64,
    ) -> Result<Lsn, StreamError> {
        let found = self.search_record(stream, stream.holes().next_kept(sequence))?;
        Ok(found.entries.first().map_or(stream.first_lsn, |entry| Lsn::new(entry.lsn)))
    }

    /// Lowers the end of a trim from `sequence` to directly after the last stored record before it
    /// (LOOKUP-2). Trimming a hole would fail a reader in it, who has missed nothing. Records that
    /// a repair has discarded there may be as young as the record at `sequence`.
    pub(in crate::streams) fn trim_point_before(
        &self,
        stream: &Stream,
        sequence: u64,
    ) -> Result<u64, StreamError> {
        let end = stream.before_hole(sequence.min(stream.next_sequence));
        if end <= stream.first_sequence {
            return Ok(stream.first_sequence);
        }
        let found = self.search_record(stream, end - 1)?;
        // The searches stop before damaged records that may be young (LOOKUP-1).
        if found.damage.is_some() || !found.is_complete {
            return Ok(end);
        }

        let log_start = self.view().oldest_lsn();
        let is_stored = |entry: &&BatchEntry| entry.sequence < end && entry.lsn >= log_start.get();
        let Some(entry) = found.entries.first().filter(is_stored) else {
            let may_be_dropped = stream.first_lsn < log_start;
            return Ok(if may_be_dropped { end } else { stream.first_sequence });
        };
        let batch_end = match entry.end_sequence() {
            Some(batch_end) => batch_end,
            None => match self.read_records(Lsn::new(entry.stream_id), entry) {
                Ok(batch) => batch.records.back().map_or(entry.sequence, |last| last.sequence + 1),
                Err(error) if error.is_segment_damage() => end,
                Err(error) => return Err(error.into()),
            },
        };
        Ok(stream.before_hole(batch_end.clamp(stream.first_sequence, end)))
    }

    /// The records of a stream before `end_sequence`, from the newest batch that has any. Empty if
    /// the log has none, and `None` if the index cannot tell yet.
    pub(in crate::streams) fn records_before(
        &self,
        stream: &Stream,
        end_sequence: u64,
    ) -> Result<Option<VecDeque<StreamRecord>>, StreamError> {
        let end_sequence = stream.before_hole(end_sequence);
        let sequences = stream.first_sequence..end_sequence;
        if sequences.is_empty() {
            return Ok(Some(VecDeque::new()));
        }
        let Found { entries, damage, is_complete } =
            self.search_record(stream, end_sequence - 1)?;
        if let Some(error) = damage {
            return Err(error.into());
        }
        if !is_complete {
            return Ok(None);
        }
        let log_start = self.view().oldest_lsn().get();
        let Some(entry) = entries.first().filter(|entry| entry.lsn >= log_start) else {
            return Ok(Some(VecDeque::new()));
        };
        let mut records = self.read_records(Lsn::new(entry.stream_id), entry)?.records;
        records.retain(|record| {
            sequences.contains(&record.sequence) && !stream.holes().contains(record.sequence)
        });
        Ok(Some(records))
    }

    /// Reads the records of a stream in the batch that an index entry points to.
    pub(in crate::streams) fn read_records(
        &self,
        stream_id: Lsn,
        entry: &BatchEntry,
    ) -> Result<BatchRecords, ReadError> {
        self.read_pieces(stream_id, entry)?.expand(self.view().segments().cache())
    }

    /// Like [`Streams::read_records`], but expands no bundle.
    pub(in crate::streams) fn read_pieces(
        &self,
        stream_id: Lsn,
        entry: &BatchEntry,
    ) -> Result<BatchPieces, ReadError> {
        if entry.stream_id == stream_id.get()
            && let Some(pieces) = read_runs(&self.view(), entry)
        {
            return Ok(pieces);
        }
        let (header, batch) = self.read_batch(BatchAddress::from(&entry.entry))?;
        let mut pieces = VecDeque::new();
        let select = |id| (id == stream_id).then_some(());
        for_each_piece(&header, &batch, select, |(), piece| {
            pieces.push_back(piece);
            Ok(())
        })?;
        Ok(BatchPieces { pieces, end_lsn: header.end_lsn() })
    }

    /// Searches for the batch that contains the record `sequence`.
    fn search_record(&self, stream: &Stream, sequence: u64) -> Result<Found, StreamError> {
        self.search_index(&Query {
            stream_id: stream.origin_id_of(sequence),
            key: Key::Sequence(sequence),
            lsns: self.committed_range(stream),
            // The second entry limits the blanks that may have the record.
            entries_max: 2,
        })
    }

    /// The LSN range that contains the stream's committed records.
    fn committed_range(&self, stream: &Stream) -> LsnRange {
        stream.first_lsn..self.committed_lsn().min(stream.records_end())
    }

    /// Reads a batch from the cache of the newest batches, or else from its segment or the backup.
    pub(in crate::streams) fn read_batch(
        &self,
        address: BatchAddress,
    ) -> Result<(BatchHeader, BatchBytes), ReadError> {
        let view = self.view();
        let lsn = address.lsn;
        if let View::Live(shared) = &view
            && let Some(cached) = shared.reads.tail_cache().find(lsn)
        {
            let header = BatchHeader::decode(&cached.bytes).expect("a cached batch was verified");
            return Ok((header, BatchBytes::Hot(cached.bytes)));
        }

        let result = read_from_segment(&view, address);
        if result.is_err() && view.is_cold(lsn) {
            let ColdBatch { header, bytes } = view.cold()?.batch_at(lsn)?;
            return Ok((header, BatchBytes::Read(bytes)));
        }
        result
    }
}

fn read_from_segment(
    view: &View,
    BatchAddress { lsn, offset }: BatchAddress,
) -> Result<(BatchHeader, BatchBytes), ReadError> {
    let segments = view.segments();
    let Some(segment) = segments.find(lsn) else {
        return Err(ReadError::OutOfRange { lsn, range: view.range() });
    };
    let load_index = || segments.index(&segment, view.disk()).ok().flatten();
    let result = read_batch(view.disk(), &segment, view.read_mode(), load_index, lsn, offset);
    if let Err(error) = &result
        && let View::Live(shared) = view
        && segments.has(&segment)
    {
        // This reports the damage, and starts its repair.
        shared.scrubber.record_read_error(lsn, error);
    }
    result
}

#[cfg(test)]
mod tests;
