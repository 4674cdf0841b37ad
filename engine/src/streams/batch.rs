//! Finds the records of streams inside one batch. Performs no I/O.
//!
//! A run is an entry of the batch that labels consecutive records, for example with their stream
//! and first sequence number. The place of a record is the range of its bytes in the batch.
//!
//! A bundle is several records that are stored as one compressed entry. A piece is a record or a
//! bundle.

mod pieces;
mod places;

use std::ops::{Deref, Range};

pub use self::pieces::StreamBundle;
pub(super) use self::pieces::{LocatedRun, Piece};
pub(super) use self::places::{Places, Stretch};
use crate::Lsn;
use crate::error::{Corruption, ReadError};
use crate::format::batch::{
    BatchHeader, HEADER_BYTES, ProducerRun, RECORD_PREFIX_BYTES, RecordPlace, record_places,
};
use crate::format::bytes::to_u64;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::format::version::Fault;
use crate::record::bundles::Uncached;
use crate::record::{BatchBytes, Record};

/// A record of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamRecord<R = Record> {
    /// The sequence number of the record in its stream.
    pub sequence: u64,
    /// The record of the log.
    pub record: R,
}

/// # For servers
///
/// These methods may change in any release.
impl<R> StreamRecord<R> {
    /// Gives a record its sequence number.
    #[must_use]
    pub fn new(sequence: u64, record: R) -> StreamRecord<R> {
        StreamRecord { sequence, record }
    }
}

impl<R: AsRef<[u8]>> Deref for StreamRecord<R> {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.record.as_ref()
    }
}

impl<R: AsRef<[u8]>> AsRef<[u8]> for StreamRecord<R> {
    fn as_ref(&self) -> &[u8] {
        self.record.as_ref()
    }
}

/// The place of each record in a batch. Fails if the batch has a bundle.
pub(super) fn places_in(header: &BatchHeader, batch: &[u8]) -> Result<Vec<RecordPlace>, ReadError> {
    record_places(header, batch).map_err(|fault| malformed_records(header, fault))
}

/// The error for a batch whose records cannot be decoded.
pub(super) fn malformed_records(header: &BatchHeader, fault: Fault) -> ReadError {
    ReadError::from(Corruption {
        segment: header.segment,
        offset: header.offset + HEADER_BYTES as u64,
        lsn: header.base_lsn,
        fault,
    })
}

/// The indexes of the records of a run in its batch.
pub(super) fn records_of(run: &ProducerRun) -> Range<u32> {
    run.first_record..run.first_record + run.record_count
}

/// The record of an operation on streams.
pub(super) struct StoredOperation<'a> {
    /// The index of the record in its batch.
    pub(super) index: u32,
    /// Empty if compaction has removed the record.
    pub(super) bytes: &'a [u8],
}

/// The operations in a batch, in the order of the log. Expands no bundle.
pub(super) fn operations_in<'a>(
    header: &BatchHeader,
    batch: &'a [u8],
) -> Result<Vec<StoredOperation<'a>>, ReadError> {
    let mut runs = stream_runs(header, batch);
    runs.retain(|run| StreamRun::of(run) == Some(StreamRun::Operations));
    if runs.is_empty() {
        return Ok(Vec::new());
    }

    let places = Places::of(header, batch).map_err(|fault| malformed_records(header, fault))?;
    let mut operations = Vec::new();
    for stretch in runs.iter().flat_map(|run| places.stretches(records_of(run))) {
        let Stretch::Records { first_record, places } = stretch else {
            return Err(malformed_records(header, Fault::Bundle));
        };
        for (index, place) in (first_record..).zip(places) {
            operations.push(StoredOperation { index, bytes: &batch[place.body()] });
        }
    }
    Ok(operations)
}

/// The bytes of the records in a batch that belong to streams, with expanded bundles. Operations do
/// not count.
pub(super) fn stream_bytes(header: &BatchHeader, batch: &[u8], runs: &[ProducerRun]) -> u64 {
    let record_runs =
        runs.iter().filter(|run| matches!(StreamRun::of(run), Some(StreamRun::Records { .. })));
    let count: u64 = record_runs.clone().map(|run| u64::from(run.record_count)).sum();
    if count == 0 {
        return 0;
    }
    if count == u64::from(header.record_count) && !header.has_bundles {
        // All records count, so the total follows from the header: the payload without the length
        // prefixes and the runs.
        let prefix_bytes = count * to_u64(RECORD_PREFIX_BYTES);
        let run_bytes = u64::from(header.producer_run_count) * to_u64(ProducerRun::BYTES);
        return u64::from(header.payload_bytes).saturating_sub(prefix_bytes + run_bytes);
    }

    // If the lengths are invalid, the batch counts as empty. Its readers report the corruption.
    let Ok(places) = Places::by_lengths(header, batch) else { return 0 };
    let stretches = record_runs.flat_map(|run| places.stretches(records_of(run)));
    stretches.map(|stretch| stretch.record_bytes()).sum()
}

/// Visits the records of selected streams in a batch, in the order of the log.
///
/// `select` is called with a stream id, and returns `None` to skip that stream. If it returns
/// `Some(value)`, `visit` is called with `value` for each record of the stream.
pub(super) fn for_each_record<T: Clone>(
    header: &BatchHeader,
    batch: &BatchBytes,
    select: impl Fn(Lsn) -> Option<T>,
    mut visit: impl FnMut(T, StreamRecord),
) -> Result<(), ReadError> {
    for_each_piece(header, batch, select, |selection, piece| {
        piece.expand(&Uncached, |record| visit(selection.clone(), record))
    })
}

/// Like [`for_each_record`], but leaves the bundles compressed.
pub(super) fn for_each_piece<T>(
    header: &BatchHeader,
    batch: &BatchBytes,
    select: impl Fn(Lsn) -> Option<T>,
    mut visit: impl FnMut(&T, Piece) -> Result<(), ReadError>,
) -> Result<(), ReadError> {
    // The places are decoded lazily, so a batch without a selected stream costs nothing.
    let mut decoded = None;
    for run in stream_runs(header, batch) {
        let Some(StreamRun::Records { stream_id, first_sequence }) = StreamRun::of(&run) else {
            continue;
        };
        let Some(selection) = select(stream_id) else {
            continue;
        };
        let places = decoded.get_or_insert_with(|| Places::of(header, batch));
        let places = places.as_ref().map_err(|fault| malformed_records(header, *fault))?;

        let first_lsn = header.base_lsn.plus(run.first_record.into());
        let located = LocatedRun { records: records_of(&run), first_lsn, first_sequence };
        located.for_each_piece(header, batch, places, |piece| visit(&selection, piece))?;
    }
    Ok(())
}
