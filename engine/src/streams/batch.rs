//! Finds the records of streams inside one batch. Performs no I/O.
//!
//! A run is an entry of the batch that labels consecutive records, for example with their stream
//! and first sequence number. The place of a record is the range of its bytes in the batch.

use std::ops::Deref;

use crate::Lsn;
use crate::error::{Corruption, ReadError};
use crate::format::batch::{
    BatchHeader, HEADER_BYTES, ProducerRun, RECORD_PREFIX_BYTES, RecordPlace, places_by_lengths,
    record_places,
};
use crate::format::bytes::to_u64;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::format::version::Fault;
use crate::record::{BatchBytes, KeptBytes, Record};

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

/// The place of each record in a batch.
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

/// The bytes of the records in a batch that belong to streams. Operations do not count.
pub(super) fn stream_bytes(header: &BatchHeader, batch: &[u8], runs: &[ProducerRun]) -> u64 {
    let record_runs =
        runs.iter().filter(|run| matches!(StreamRun::of(run), Some(StreamRun::Records { .. })));
    let count: u64 = record_runs.clone().map(|run| u64::from(run.record_count)).sum();
    if count == 0 {
        return 0;
    }
    if count == u64::from(header.record_count) {
        // All records count, so the total follows from the header: the payload without the length
        // prefixes and the runs.
        let prefix_bytes = count * to_u64(RECORD_PREFIX_BYTES);
        let run_bytes = u64::from(header.producer_run_count) * to_u64(ProducerRun::BYTES);
        return u64::from(header.payload_bytes).saturating_sub(prefix_bytes + run_bytes);
    }

    // If the lengths are invalid, the batch counts as empty. Its readers report the corruption.
    let places = places_by_lengths(header, batch).unwrap_or_default();
    let mut bytes = 0;
    for run in record_runs {
        let records = places.iter().skip(run.first_record as usize).take(run.record_count as usize);
        bytes += to_u64(records.map(|place| place.stored().len()).sum());
    }
    bytes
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
    // The places are decoded lazily, so a batch without a selected stream costs nothing.
    let mut places = Vec::new();
    for run in stream_runs(header, batch) {
        let Some(StreamRun::Records { stream_id, first_sequence }) = StreamRun::of(&run) else {
            continue;
        };
        let Some(selection) = select(stream_id) else {
            continue;
        };
        if places.is_empty() {
            places = places_in(header, batch)?;
        }

        let run_places = &places[run.first_record as usize..][..run.record_count as usize];
        let is_stored = |place: &&RecordPlace| !place.is_removed();
        let first = run_places.iter().find(is_stored);
        let (Some(first), Some(last)) = (first, run_places.iter().rfind(is_stored)) else {
            continue;
        };
        let bytes = KeptBytes::of(batch, first.stored().start..last.stored().end);
        let first_lsn = header.base_lsn.plus(run.first_record.into());
        for (index, place) in (0..).zip(run_places).filter(|(_, place)| is_stored(place)) {
            let record = bytes.record(header, first_lsn.plus(index), *place);
            visit(selection.clone(), StreamRecord { sequence: first_sequence + index, record });
        }
    }
    Ok(())
}
