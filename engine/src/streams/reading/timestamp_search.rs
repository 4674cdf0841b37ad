//! Finds the first record of a stream with a given stream time, by bisection.
//!
//! A record's stream time is its timestamp, corrected by the leader so that it never decreases
//! within the stream. The clients' own timestamps may decrease, so they cannot be bisected.
//!
//! Bounds: reads at most one batch for each halving of the stream, unless it meets damage.

use std::ops::Range;
use std::sync::Arc;

use super::StreamRecords;
use crate::streams::batch::StreamRecord;
use crate::streams::error::StreamError;
use crate::streams::shared::Streams;

/// The sequence number of the first record whose stream time is at least `timestamp`. If there is
/// none, the number after the last committed record. If that record may be damaged, the first
/// such record.
pub(in crate::streams) fn sequence_at_timestamp(
    streams: &Arc<Streams>,
    name: &str,
    timestamp: u64,
) -> Result<u64, StreamError> {
    let mut unsearched = streams.retained(&streams.stream(name)?)?.sequences();
    let mut found = unsearched.end;
    while !unsearched.is_empty() {
        let middle = unsearched.start + (unsearched.end - unsearched.start) / 2;
        let (probed, next) = probe(streams, name, middle..unsearched.end)?;
        match next {
            Some(next) if next.record.stream_time_ms() < timestamp => {
                unsearched.start = next.sequence + 1;
            }
            next => {
                found = next.map_or(probed, |next| next.sequence);
                unsearched.end = probed;
            }
        }
    }
    Ok(found)
}

/// Runs [`first_record_from`] at the start of `sequences`, and after damage at growing distances.
/// Also returns the number at which it has succeeded, or else the start.
fn probe(
    streams: &Arc<Streams>,
    name: &str,
    sequences: Range<u64>,
) -> Result<(u64, Option<StreamRecord>), StreamError> {
    let last = sequences.end - 1;
    let mut sequence = sequences.start;
    loop {
        match first_record_from(streams, name, sequence) {
            Err(StreamError::Read(error)) if error.is_segment_damage() => {}
            result => return Ok((sequence, result?)),
        }
        if sequence == last {
            return Ok((sequences.start, None));
        }
        sequence = last.min(sequence.saturating_add(sequence - sequences.start + 1));
    }
}

/// The first committed record at or after `sequence`. Steps over records that were removed.
fn first_record_from(
    streams: &Arc<Streams>,
    name: &str,
    mut sequence: u64,
) -> Result<Option<StreamRecord>, StreamError> {
    loop {
        let records = StreamRecords::new(streams, name, sequence);
        match records.and_then(|mut records| records.next_record()) {
            Err(StreamError::OutOfRange { range, .. }) if range.start > sequence => {
                sequence = range.start;
            }
            Err(StreamError::OutOfRange { .. }) => return Ok(None),
            result => return result,
        }
    }
}
