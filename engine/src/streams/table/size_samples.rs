//! Tracks where to trim a stream that has `retain_bytes`, without storing each record's length. A
//! *sample* is a sequence number, with the number of bytes appended before it. The stream
//! is trimmed only at samples, so it may exceed its limit by the distance between two samples.
//!
//! Samples also count records that were removed by key, so before a hole they give only an upper
//! bound, and the leader measures what is kept.
//!
//! Bounds: about [`SAMPLES_PER_LIMIT`] samples for each stream. A stream with holes may never be
//! trimmed, and has up to [`SAMPLES_MAX`] after each `remove`.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The distance between two samples is the size limit divided by this number.
const SAMPLES_PER_LIMIT: u64 = 16;
/// Beyond this many samples, `thin_out` drops some. A leader of an older version, which does not
/// thin out, trims a stream long before that. So all tables stay equal while it leads.
const SAMPLES_MAX: usize = 32 * 16;

/// The distance between two samples of a stream with this size limit.
pub(in crate::streams) fn sample_interval_bytes(bytes_max: u64) -> u64 {
    (bytes_max / SAMPLES_PER_LIMIT).max(1)
}

/// A record at which the stream can be trimmed. Checkpoints store it as a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u64; 2]", into = "[u64; 2]")]
struct SizeSample {
    sequence: u64,
    /// The value of [`SizeSamples::bytes`] before this record was appended.
    bytes_before: u64,
}

impl From<[u64; 2]> for SizeSample {
    fn from([sequence, bytes_before]: [u64; 2]) -> SizeSample {
        SizeSample { sequence, bytes_before }
    }
}

impl From<SizeSample> for [u64; 2] {
    fn from(sample: SizeSample) -> [u64; 2] {
        [sample.sequence, sample.bytes_before]
    }
}

/// The trim points of one stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SizeSamples {
    /// The bytes of all records that were appended since the limit was set.
    bytes: u64,
    /// Oldest first.
    #[serde(rename = "marks")]
    samples: VecDeque<SizeSample>,
}

impl SizeSamples {
    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0 && self.samples.is_empty()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Accounts for an appended record of size `bytes`, and adds a sample if one is due.
    /// `bytes_max` is the stream's size limit.
    pub(super) fn add(&mut self, sequence: u64, bytes: u64, bytes_max: u64) {
        if self.is_due_after(0, bytes_max) {
            self.samples.push_back(SizeSample { sequence, bytes_before: self.bytes });
        }
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// Whether a sample is due once `bytes` more are appended.
    pub(super) fn is_due_after(&self, bytes: u64, bytes_max: u64) -> bool {
        let Some(newest) = self.samples.back() else { return true };
        self.bytes_from(newest).saturating_add(bytes) >= sample_interval_bytes(bytes_max)
    }

    /// Drops the samples before `first_sequence`.
    pub(super) fn trim(&mut self, first_sequence: u64) {
        let trimmed = self.samples.partition_point(|sample| sample.sequence < first_sequence);
        self.samples.drain(..trimmed);
    }

    /// If there are too many samples, drops those between the oldest one and the trim point. That
    /// does not change the trim point.
    pub(super) fn thin_out(&mut self, bytes_max: u64) {
        let over_limit = self.count_over(bytes_max);
        if self.samples.len() > SAMPLES_MAX && over_limit > 2 {
            self.samples.drain(1..over_limit - 1);
        }
    }

    /// The number of samples from which on the stream has more than `bytes_max` bytes.
    fn count_over(&self, bytes_max: u64) -> usize {
        self.samples.partition_point(|sample| self.bytes_from(sample) > bytes_max)
    }

    /// The first sequence number to keep: the newest sample at which a trim still leaves more than
    /// `bytes_max` bytes. `None` if there is no such sample, or if it is the oldest sample, where a
    /// trim is not due yet.
    pub(super) fn trim_point(&self, bytes_max: u64) -> Option<u64> {
        let samples_over_limit = self.count_over(bytes_max);
        if samples_over_limit <= 1 {
            return None;
        }
        Some(self.samples[samples_over_limit - 1].sequence)
    }

    /// The bytes of the records from this sample on.
    fn bytes_from(&self, sample: &SizeSample) -> u64 {
        // A checkpoint may have any numbers.
        self.bytes.saturating_sub(sample.bytes_before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thinning_bounds_the_samples_and_keeps_the_trim_point() {
        let mut all = SizeSamples::default();
        let mut thinned = SizeSamples::default();
        for sequence in 0..5000 {
            all.add(sequence, 70, 1000);
            thinned.add(sequence, 70, 1000);
            thinned.thin_out(1000);
            assert_eq!(thinned.trim_point(1000), all.trim_point(1000));
            assert!(thinned.samples.len() <= SAMPLES_MAX);
            assert_eq!(thinned == all, all.samples.len() <= SAMPLES_MAX);
        }
    }
}
