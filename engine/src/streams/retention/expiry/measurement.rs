//! Finds where a size limit trims a stream, by reading the lengths of its stored records. That is
//! needed if the table's running totals (`table::size_samples`) cannot tell: they miss the records
//! that are older than the limit (see [`LateLimit`]), and still count those removed by key.
//!
//! Those totals are the "samples" below. A hole is a range of sequence numbers whose records were
//! removed by key or aborted.
//!
//! The leader reads the stream backwards, until it has seen as many bytes as the limit. It keeps
//! the result until further records are removed by key, or the samples suffice. So each pass of the
//! cleaner costs at most one more read of the kept records. A new leader reads them again.
//!
//! Invariant EXPIRY-7. A trim by size leaves more bytes than the limit: no estimate decides it.
//! Tests: `a_new_size_limit_applies_to_stored_records`, and tests/streams/limits.rs.
//!
//! Bounds: as many samples for each such stream as the table has, and one batch.

use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::shared::Streams;
use crate::streams::table::{LateLimit, Stream, sample_interval_bytes};

/// A size limit that needs a measurement, with all that the result depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MeasuredLimit {
    pub(super) bytes_max: u64,
    late: Option<LateLimit>,
    revision: Lsn,
}

impl MeasuredLimit {
    /// `None` if the stream has no size limit, or its samples count exactly its records.
    fn of(stream: &Stream) -> Option<MeasuredLimit> {
        let bytes_max = stream.settings()?.retain_bytes?;
        let late = stream.late_limit();
        let limit = MeasuredLimit { bytes_max, late, revision: stream.key_revision() };
        (late.is_some() || end_of_uncounted(stream) > 0).then_some(limit)
    }

    /// Like [`MeasuredLimit::of`], but also `None` if the table shows that no trim is due.
    pub(super) fn if_in_doubt(stream: &Stream) -> Option<MeasuredLimit> {
        let limit = MeasuredLimit::of(stream)?;
        let may_be_due = limit.late.is_some() || stream.size_trim_point().is_some();
        (may_be_due && stream.may_exceed(limit.bytes_max)).then_some(limit)
    }
}

/// The trim point of the size samples, if no hole follows it. Then it needs no measurement.
pub(super) fn sampled_trim_point(stream: &Stream) -> Option<u64> {
    stream.size_trim_point().filter(|sequence| end_of_uncounted(stream) <= *sequence)
}

/// The sequence number before which the samples overstate the stream's size: the end of its last
/// hole. 0 if all holes come from aborts: these count toward the limit, so that transactions cause
/// no measurement.
fn end_of_uncounted(stream: &Stream) -> u64 {
    if stream.key_revision() == Lsn::NONE { 0 } else { stream.holes().span().end }
}

/// The records from `sequence` up to where the stream ended when the measurement began.
#[derive(Clone, Copy, Debug)]
struct Suffix {
    sequence: u64,
    bytes: u64,
}

/// What the leader has read of one stream.
#[derive(Debug)]
pub(super) struct Measurement {
    limit: MeasuredLimit,
    /// [`Stream::sampled_bytes`] at the start. The table counts the later records.
    sampled_bytes: u64,
    read: Suffix,
    /// Where the stream can be trimmed, newest first.
    samples: Vec<Suffix>,
    is_complete: bool,
}

impl Measurement {
    /// Begins at the end of a stream, all of whose records are committed.
    pub(super) fn new(stream: &Stream, limit: MeasuredLimit) -> Measurement {
        Measurement {
            limit,
            sampled_bytes: stream.sampled_bytes(),
            read: Suffix { sequence: stream.next_sequence, bytes: 0 },
            samples: Vec::new(),
            is_complete: false,
        }
    }

    /// Whether the stream still has the limit and the holes with which it was measured.
    pub(super) fn is_current(&self, stream: &Stream) -> bool {
        MeasuredLimit::of(stream) == Some(self.limit)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Whether there is nothing to read, and nothing to trim.
    pub(super) fn is_idle(&self, stream: &Stream) -> bool {
        self.is_complete && self.is_current(stream) && self.trim_point(stream).is_none()
    }

    /// Reads one more batch, and further ones while `has_time` is true.
    pub(super) fn advance(
        &mut self,
        streams: &Streams,
        stream: &Stream,
        has_time: impl Fn() -> bool,
    ) -> Result<(), StreamError> {
        while !self.is_complete {
            let Some(records) = streams.records_before(stream, self.read.sequence)? else { break };
            self.is_complete = records.is_empty();
            for record in records.iter().rev() {
                self.add(record.sequence, record.record.stored_bytes() as u64);
                if self.is_complete {
                    break;
                }
            }
            if !has_time() {
                break;
            }
        }
        Ok(())
    }

    /// Counts the next older record, and notes it as a possible trim point if one is due.
    fn add(&mut self, sequence: u64, bytes: u64) {
        self.read = Suffix { sequence, bytes: self.read.bytes.saturating_add(bytes) };
        self.is_complete = self.read.bytes > self.limit.bytes_max;
        let interval_bytes = sample_interval_bytes(self.limit.bytes_max);
        let is_due =
            self.samples.last().is_none_or(|last| self.read.bytes - last.bytes >= interval_bytes);
        if is_due || self.is_complete {
            self.samples.push(self.read);
        }
    }

    /// The first sequence number to keep, if a trim is known to be due (EXPIRY-7).
    pub(super) fn trim_point(&self, stream: &Stream) -> Option<u64> {
        let later_bytes = stream.sampled_bytes().saturating_sub(self.sampled_bytes);
        if later_bytes > self.limit.bytes_max
            && stream.abort_lsn().is_some()
            && let Some(sequence) = stream.size_trim_point()
            && self.samples.first().is_none_or(|newest| newest.sequence < sequence)
        {
            // The limit has passed the measured records, and aborts begin no new measurement.
            return (stream.before_hole(sequence) > stream.first_sequence).then_some(sequence);
        }
        let sample = self
            .samples
            .iter()
            .find(|sample| sample.bytes.saturating_add(later_bytes) > self.limit.bytes_max)?;
        // Without a `LateLimit`, the limit may have been set by an older version, and then does not
        // apply to earlier records. So trim no further than the table's samples do.
        let sequence = match self.limit.late {
            Some(_) => sample.sequence,
            None => sample.sequence.min(stream.size_trim_point()?),
        };
        (stream.before_hole(sequence) > stream.first_sequence).then_some(sequence)
    }
}

#[cfg(not(shuttle))]
#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::Config;
    use crate::disk::sim::SimDisk;
    use crate::streams::{StreamLog, StreamSettings};

    #[test]
    fn a_measurement_continues_while_the_stream_grows() {
        let disk = SimDisk::new(1);
        // The log runs no scan of its own.
        disk.stop_clocks();
        let log = StreamLog::open_on(Arc::new(disk), Config::with_segment_bytes(1 << 20)).unwrap();
        log.create("a", StreamSettings::default()).unwrap();
        for _ in 0..10 {
            log.append("a", &[[7_u8; 100]]).unwrap();
        }
        log.set("a", StreamSettings::default().retain_bytes(550)).unwrap();
        let replica = log.replica_streams();
        let current = || {
            replica.follow().unwrap();
            replica.streams.lock().table.find("a").unwrap().clone()
        };

        let mut measurement = Measurement::new(&current(), MeasuredLimit::of(&current()).unwrap());
        // Each step reads one old record, and finds a new one. Six exceed the limit.
        for expected in [None, None, Some(7), Some(8), Some(9)] {
            log.append("a", &[[7_u8; 100]]).unwrap();
            let stream = current();
            assert!(measurement.is_current(&stream) && !measurement.is_idle(&stream));
            measurement.advance(&replica.streams, &stream, || false).unwrap();
            assert_eq!(measurement.trim_point(&stream), expected);
        }
    }
}
