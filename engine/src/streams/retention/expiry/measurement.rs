//! Finds where to trim a stream with a [`LateLimit`], from the lengths of its stored records.
//!
//! The leader reads the stream backwards, until it has seen as many bytes as the limit. It keeps
//! the result until all records from before the limit are gone. A new leader reads them again.
//!
//! Invariant EXPIRY-7. A trim by size leaves more bytes than the limit: no estimate decides it.
//! Test: `a_new_size_limit_applies_to_stored_records`.
//!
//! Bounds: as many samples for each such stream as the table has, and one batch.

use crate::streams::error::StreamError;
use crate::streams::shared::Streams;
use crate::streams::table::{LateLimit, Stream, sample_interval_bytes};

/// The records from `sequence` up to where the stream ended when the measurement began.
#[derive(Clone, Copy, Debug)]
struct Suffix {
    sequence: u64,
    bytes: u64,
}

/// What the leader has read of one stream.
#[derive(Debug)]
pub(super) struct Measurement {
    limit: LateLimit,
    /// [`Stream::sampled_bytes`] at the start. The table counts the later records.
    sampled_bytes: u64,
    read: Suffix,
    /// Where the stream can be trimmed, newest first.
    samples: Vec<Suffix>,
    is_complete: bool,
}

impl Measurement {
    /// Begins at the end of a stream, all of whose records are committed.
    pub(super) fn new(stream: &Stream, limit: LateLimit) -> Measurement {
        Measurement {
            limit,
            sampled_bytes: stream.sampled_bytes(),
            read: Suffix { sequence: stream.next_sequence, bytes: 0 },
            samples: Vec::new(),
            is_complete: false,
        }
    }

    /// Whether the stream still has the limit for which it was measured.
    pub(super) fn is_current(&self, stream: &Stream) -> bool {
        stream.late_limit() == Some(self.limit)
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
        let sample = self
            .samples
            .iter()
            .find(|sample| sample.bytes.saturating_add(later_bytes) > self.limit.bytes_max)?;
        (sample.sequence > stream.first_sequence).then_some(sample.sequence)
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

        let mut measurement = Measurement::new(&current(), current().late_limit().unwrap());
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
