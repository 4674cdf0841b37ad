//! Finds the live records that a log, or a copy of it, lacks because it begins after them. The
//! batches can come from a log or from a backup.
//!
//! The table of streams has only a lower bound for the LSN of a stream's oldest record. So the
//! search reads the first batches, until it has met each stream that may begin before them.
//!
//! A branch begins with records of other streams. So a stream consists of extents: ranges of its
//! records that were all appended under one stream id.
//!
//! Bounds: a copy of those streams, and [`SCAN_BYTES_MAX`] of batches. Beyond that, the counts are
//! upper bounds.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::sync::Arc;

use super::replayed_table::ReplayedTable;
use crate::checkpoint::newest;
use crate::format::batch::BatchHeader;
use crate::format::checkpoint::Kind;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::read::{LogItem, LogReader, Records, View};
use crate::streams::error::StreamError;
use crate::streams::replay::StoredTable;
use crate::streams::table::{Stream, StreamTable};
use crate::{Lsn, ReadError};

/// Four segments of the default size.
const SCAN_BYTES_MAX: u64 = 256 << 20;

/// A stream whose oldest live records are missing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LackingStream {
    /// The LSN of the record that created the stream.
    pub id: Lsn,
    /// Its name.
    pub name: String,
    /// The number of missing records.
    pub records: u64,
    /// The records from this sequence number on are present.
    pub end_sequence: u64,
    /// Whether the stream keeps the last record of each key.
    pub has_keys: bool,
    /// If false, `records` and `end_sequence` are upper bounds.
    pub is_exact: bool,
}

/// A search in the batches from the first LSN on.
#[derive(Debug)]
pub struct LackingSearch {
    first_lsn: Lsn,
    /// The streams that may begin before `first_lsn`.
    streams: Vec<Stream>,
    /// The ids under which their records were appended, and that no batch has had yet.
    unseen: BTreeSet<Lsn>,
    /// For each id, the records from this sequence number on are present.
    first_sequences: BTreeMap<Lsn, u64>,
    scanned_bytes: u64,
}

impl LackingSearch {
    /// Whether a stream in the content of a checkpoint may begin before `first_lsn`.
    ///
    /// # Errors
    /// `checkpoint` fails, or its table of streams is damaged.
    pub fn is_needed(checkpoint: &mut dyn Read, first_lsn: Lsn) -> io::Result<bool> {
        let mut is_needed = false;
        StreamTable::read_with(checkpoint, |_, stream| {
            is_needed |= may_begin_before(&stream, first_lsn);
            Ok(())
        })?;
        Ok(is_needed)
    }

    /// Searches for the records before `first_lsn` that live in `table`. A tiered log lacks none.
    #[must_use]
    pub fn new(table: &ReplayedTable, first_lsn: Lsn) -> LackingSearch {
        let is_tiered = table.is_tiered();
        let streams =
            table.streams().filter(|stream| !is_tiered && may_begin_before(stream, first_lsn));
        let streams: Vec<Stream> = streams.cloned().collect();
        let continued = streams.iter().filter(|stream| stream.records_end() > first_lsn);
        let ids = continued.flat_map(Stream::extents).map(|extent| extent.stream_id);
        let unseen = ids.filter(|id| *id < first_lsn).collect();
        let first_sequences = BTreeMap::new();
        LackingSearch { first_lsn, streams, unseen, first_sequences, scanned_bytes: 0 }
    }

    /// Whether the search needs the next batch.
    #[must_use]
    pub fn wants_batches(&self) -> bool {
        !self.unseen.is_empty() && self.scanned_bytes < SCAN_BYTES_MAX
    }

    /// Takes the next intact batch.
    pub fn add(&mut self, header: &BatchHeader, batch: &[u8]) {
        self.scanned_bytes += u64::from(header.length);
        if header.is_lost_range() {
            return;
        }
        for run in stream_runs(header, batch) {
            if let Some(StreamRun::Records { stream_id, first_sequence }) = StreamRun::of(&run)
                && self.unseen.remove(&stream_id)
            {
                self.first_sequences.insert(stream_id, first_sequence);
            }
        }
    }

    /// Ends the search with the content of a checkpoint at or after the first LSN, instead of
    /// reading the batches after it. A stream that no batch has had so far lacks all records up to
    /// its end in that checkpoint.
    ///
    /// # Errors
    /// As for [`LackingSearch::is_needed`].
    pub fn end_with(&mut self, checkpoint: &mut dyn Read) -> io::Result<()> {
        if !self.unseen.is_empty() {
            StreamTable::read_with(checkpoint, |_, stream| {
                if self.unseen.contains(&stream.id) {
                    self.first_sequences.insert(stream.id, stream.next_sequence);
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// The streams that lack records, in name order.
    #[must_use]
    pub fn finish(self) -> Vec<LackingStream> {
        let lacking = self.streams.iter().map(|stream| self.describe(stream));
        lacking.filter(|lacking| lacking.records > 0).collect()
    }

    /// Counts the missing records at the start of a stream, up to the first one that is present.
    fn describe(&self, stream: &Stream) -> LackingStream {
        let mut end_sequence = stream.first_sequence;
        let mut is_exact = true;
        for extent in stream.extents().take_while(|extent| extent.stream_id < self.first_lsn) {
            let present = self.first_sequences.get(&extent.stream_id).copied().unwrap_or(u64::MAX);
            end_sequence = end_sequence.max(present.min(extent.end_sequence));
            is_exact &=
                self.scanned_bytes < SCAN_BYTES_MAX || !self.unseen.contains(&extent.stream_id);
            if present < extent.end_sequence {
                break;
            }
        }
        let missing = stream.first_sequence..end_sequence.min(stream.next_sequence);
        let count = missing.end.saturating_sub(missing.start);
        LackingStream {
            id: stream.id,
            name: stream.name.to_string(),
            records: count.saturating_sub(stream.holes().count_in(&missing)),
            end_sequence: missing.end,
            has_keys: stream.options().keys.is_some(),
            is_exact,
        }
    }

    /// The records that lived when the log ended at `end_lsn`, and that it has dropped.
    ///
    /// # Errors
    /// The log cannot be read, or has no checkpoint at or before `end_lsn`.
    pub fn in_log(reader: &LogReader, end_lsn: Lsn) -> Result<Vec<LackingStream>, StreamError> {
        let snapshot = reader.snapshot();
        let view = View::Snapshot(Arc::clone(snapshot));
        if view.first_lsn() == Lsn::FIRST || !reader.has_streams() {
            return Ok(Vec::new());
        }
        let mut lsns = reader.checkpoints()?;
        lsns.retain(|lsn| *lsn <= end_lsn);
        let log_id = snapshot.superblock.log_id;
        let (checkpoint, _) = newest(&*snapshot.disk, Kind::State, &lsns, log_id, &|| ());
        let stored = StoredTable { checkpoint, has_streams: true }.load(&view)?;
        let mut table = ReplayedTable::new(stored, end_lsn);
        if table.end_lsn() < end_lsn {
            read_while(&view, table.end_lsn(), |item| {
                match item {
                    LogItem::Batch { header, bytes } => table.add(header, bytes)?,
                    LogItem::Lost(lost) => table.add_loss(lost),
                }
                Ok(table.end_lsn() < end_lsn)
            })?;
        }

        let mut search = LackingSearch::new(&table, view.first_lsn());
        if search.wants_batches() {
            read_while(&view, view.first_lsn(), |item| {
                if let LogItem::Batch { header, bytes } = item {
                    search.add(header, bytes);
                }
                Ok(search.wants_batches())
            })?;
        }
        Ok(search.finish())
    }
}

fn may_begin_before(stream: &Stream, first_lsn: Lsn) -> bool {
    stream.needed_lsn_from(Lsn::NONE).is_some_and(|needed_lsn| needed_lsn < first_lsn)
}

/// Visits the batches and lost ranges from `start_lsn` on, as long as `visit` returns true.
fn read_while(
    view: &View,
    start_lsn: Lsn,
    mut visit: impl FnMut(LogItem<'_>) -> Result<bool, StreamError>,
) -> Result<(), StreamError> {
    let mut records = Records::new(view.clone(), start_lsn..Lsn::MAX)?;
    loop {
        let continues = match records.next_batch() {
            Ok(Some((header, bytes))) => visit(LogItem::Batch { header: &header, bytes: &bytes })?,
            Ok(None) => false,
            Err(ReadError::Lost { range }) => {
                // An error ends a reader.
                records = Records::new(view.clone(), range.end..Lsn::MAX)?;
                visit(LogItem::Lost(range))?
            }
            Err(error) => return Err(error.into()),
        };
        if !continues {
            return Ok(());
        }
    }
}
