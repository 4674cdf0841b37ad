//! Bundles: the records of one Kafka batch, stored as one compressed entry of a batch.
//!
//! Layout: FORMAT.md, "Bundles". This file has the head of a bundle, and expands a bundle to
//! ordinary records. `new` makes bundles, and `partial` removes records from them. `entries` finds
//! the bundles in a batch. No I/O.
//!
//! Invariants
//!  BUNDLE-1. A bundle expands to exactly the bytes that its records have in a log without bundles.
//!      Test: `a_bundle_expands_to_the_records_of_level_9`.
//!  BUNDLE-2. No input causes a panic, or an allocation above twice [`EXPANDED_BYTES_MAX`].
//!      Test: `damaged_bundles_cause_no_panic`.

mod kafka;
mod lz4;
mod new;
mod partial;
pub mod samples;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;

use self::kafka::KeptRecord;
pub use self::new::{KafkaBatch, NewBundle, NotBundled};
use crate::batch::{RECORD_PREFIX_BYTES, RecordPlace};
use crate::bytes::to_u64;
use crate::envelope::{BodyKind, Fields, StreamTime, put_header};
use crate::layout;
use crate::layout::{Decoder, Layout, encode};
use crate::packed::decompress_into;
use crate::version::Fault;

/// The length of the head of a bundle.
pub const BUNDLE_HEAD_BYTES: usize = BundleHead::BYTES_MIN;
/// The lengths of Kafka's uncompressed records from which a bundle is made.
pub const UNPACKED_BYTES: RangeInclusive<usize> = (8 << 10)..=(4 << 20);
/// The limit for each length in the head of a stored bundle.
pub const EXPANDED_BYTES_MAX: u32 = 8 << 20;
/// The most records of a bundle.
pub const RECORDS_MAX: u32 = 65_536;

layout! {
    /// How a bundle is compressed. Both are single frames, as in a Kafka batch.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum BundleCodec: u8 {
        /// An LZ4 frame with independent blocks.
        3 => Lz4,
        /// A zstd frame.
        4 => Zstd,
    }

    /// What is known about a bundle without decompressing it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct BundleHead {
        /// The number of records, including removed ones. Each takes one LSN.
        pub record_count: u32,
        /// The number of records that compaction has not removed.
        pub kept_count: u32,
        /// The length of the content of the frame.
        pub unpacked_bytes: u32,
        /// The length of the expanded records, with their length prefixes.
        pub expanded_bytes: u32,
        /// The length of the frame.
        pub compressed_bytes: u32,
        /// The kind of the frame.
        pub codec: BundleCodec,
        /// Whether the stream times of all records are at least the time of the batch.
        pub has_floor: bool,
        /// The timestamps of the records are relative to this one.
        pub base_timestamp: u64,
        /// The greatest timestamp of a kept record.
        pub greatest_timestamp: u64,
        /// The leader's clock, at which the timestamps are capped to get stream times.
        pub clock_ms: u64,
        /// The stream time of the record before the bundle.
        pub previous_ms: u64,
    }
}

impl BundleHead {
    /// The bytes of the head in a batch.
    #[must_use]
    pub fn encode(&self) -> [u8; BUNDLE_HEAD_BYTES] {
        encode(self)
    }

    /// Whether no record was removed. Only then does the frame contain Kafka's records.
    #[must_use]
    #[inline]
    pub fn is_complete(&self) -> bool {
        self.kept_count == self.record_count
    }

    /// The stream time of the last record of a complete bundle.
    #[must_use]
    pub fn last_time(&self) -> StreamTime {
        self.clock().advance(self.greatest_timestamp, 0)
    }

    /// The length of the envelopes and bodies of the expanded records.
    #[must_use]
    pub fn record_bytes(&self) -> u64 {
        u64::from(self.expanded_bytes).saturating_sub(self.prefix_bytes())
    }

    fn prefix_bytes(&self) -> u64 {
        u64::from(self.record_count) * to_u64(RECORD_PREFIX_BYTES)
    }

    fn clock(&self) -> StreamClock {
        let time = StreamTime { explicit_ms: self.previous_ms, has_floor: self.has_floor };
        StreamClock { cap_ms: self.clock_ms, time }
    }

    fn is_valid(&self) -> bool {
        let lengths = [self.unpacked_bytes, self.expanded_bytes, self.compressed_bytes];
        (1..=RECORDS_MAX).contains(&self.record_count)
            && self.kept_count <= self.record_count
            && lengths.iter().all(|length| *length <= EXPANDED_BYTES_MAX)
            && self.prefix_bytes() <= self.expanded_bytes.into()
    }
}

/// Derives the stream times of consecutive records from their timestamps.
#[derive(Clone, Copy, Debug)]
struct StreamClock {
    cap_ms: u64,
    /// The stream time of the last record.
    time: StreamTime,
}

impl StreamClock {
    /// The stream time of the next record. Removed records before it have added `raise_ms`.
    #[inline]
    fn advance(&mut self, timestamp: u64, raise_ms: u64) -> StreamTime {
        let own_ms = timestamp.min(self.cap_ms).max(self.time.explicit_ms);
        self.time.explicit_ms = own_ms.saturating_add(raise_ms);
        self.time
    }
}

/// The records of one bundle, as a batch without bundles has them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpandedRecords {
    /// The records, each with its length prefix.
    pub bytes: Vec<u8>,
    /// The place of each record in `bytes`, also of the removed ones.
    pub places: Vec<RecordPlace>,
}

/// A stored bundle whose head is valid. Its frame is checked when it is decompressed.
#[derive(Clone, Copy, Debug)]
pub struct Bundle<'a> {
    /// The head.
    pub head: BundleHead,
    compressed: &'a [u8],
    /// The length of the head, the frame and the margin.
    stored_bytes: usize,
}

impl<'a> Bundle<'a> {
    /// Decodes the head. `stored` is the entry without its length prefix.
    ///
    /// # Errors
    /// [`Fault::Bundle`] if the head is invalid.
    pub fn decode(stored: &'a [u8]) -> Result<Bundle<'a>, Fault> {
        let mut decoder = Decoder::new(stored);
        let head = decoder.take().ok().filter(BundleHead::is_valid).ok_or(Fault::Bundle)?;
        let compressed =
            decoder.bytes(head.compressed_bytes as usize).map_err(|_| Fault::Bundle)?;
        Ok(Bundle { head, compressed, stored_bytes: stored.len() })
    }

    /// The frame.
    #[must_use]
    pub fn compressed(&self) -> &'a [u8] {
        self.compressed
    }

    /// The content of the frame: Kafka's records, if the bundle is complete.
    ///
    /// # Errors
    /// [`Fault::Bundle`] if the frame is malformed, or has another length than the head says.
    pub fn unpack(&self) -> Result<Vec<u8>, Fault> {
        let mut unpacked = Vec::new();
        self.unpack_into(&mut unpacked)?;
        Ok(unpacked)
    }

    /// Appends the bytes of [`Bundle::unpack`] to `out`.
    ///
    /// # Errors
    /// As for [`Bundle::unpack`]. `out` may then have grown.
    pub fn unpack_into(&self, out: &mut Vec<u8>) -> Result<(), Fault> {
        if self.head.kept_count == 0 {
            return Ok(());
        }
        let unpacked_bytes = self.head.unpacked_bytes as usize;
        out.reserve(unpacked_bytes);
        let appended_bytes = match self.head.codec {
            BundleCodec::Lz4 => {
                let start = out.len();
                out.resize(start + unpacked_bytes, 0);
                lz4::unpack_into(self.compressed, &mut out[start..])
            }
            BundleCodec::Zstd => decompress_into(self.compressed, out).ok(),
        };
        if appended_bytes == Some(unpacked_bytes) { Ok(()) } else { Err(Fault::Bundle) }
    }

    /// The records, with their envelopes and stream times (BUNDLE-1).
    ///
    /// # Errors
    /// [`Fault::Bundle`] if the frame or a record is malformed.
    pub fn expand(&self) -> Result<ExpandedRecords, Fault> {
        let mut bytes = Vec::new();
        let mut places = Vec::with_capacity(self.head.record_count as usize);
        self.expand_with(&mut bytes, |place| places.push(place))?;
        Ok(ExpandedRecords { bytes, places })
    }

    /// Appends the bytes of [`Bundle::expand`] to `out`.
    ///
    /// # Errors
    /// As for [`Bundle::expand`]. `out` may then have some of the records.
    pub fn expand_into(&self, out: &mut Vec<u8>) -> Result<(), Fault> {
        self.expand_with(out, |_| ())
    }

    fn expand_with(
        &self,
        out: &mut Vec<u8>,
        mut add_place: impl FnMut(RecordPlace),
    ) -> Result<(), Fault> {
        let unpacked = self.unpack()?;
        let end = out.len() + self.head.expanded_bytes as usize;
        out.reserve_exact(end - out.len());
        let mut encoder = RecordEncoder::default();
        let mut clock = self.head.clock();
        let mut next_index = 0;
        self.read_records(&unpacked, |record| {
            put_removed(record.index - next_index, out, &mut add_place);
            let time = clock.advance(record.timestamp, record.raise_ms);
            add_place(encoder.put(record, time, out));
            next_index = record.index + 1;
        })?;
        put_removed(self.head.record_count - next_index, out, &mut add_place);
        if out.len() == end { Ok(()) } else { Err(Fault::Bundle) }
    }

    /// Shows the kept records to `visit`, in order. `unpacked` is from [`Bundle::unpack`].
    #[inline]
    fn read_records<'u>(
        &self,
        unpacked: &'u [u8],
        visit: impl FnMut(&KeptRecord<'u>),
    ) -> Result<(), Fault> {
        let head = &self.head;
        let outcome = if head.is_complete() {
            kafka::read_records(unpacked, head.record_count, head.base_timestamp, visit)
        } else {
            partial::read_records(unpacked, head, visit)
        };
        outcome.ok_or(Fault::Bundle)
    }
}

#[inline]
fn put_removed(count: u32, out: &mut Vec<u8>, add_place: &mut impl FnMut(RecordPlace)) {
    for _ in 0..count {
        out.extend_from_slice(&RecordPlace::REMOVED.prefix());
        add_place(RecordPlace::REMOVED);
    }
}

/// Encodes the records of a bundle as ordinary ones.
#[derive(Default)]
struct RecordEncoder {
    /// The headers of the last record. The next one reuses the memory.
    headers: Vec<u8>,
}

impl RecordEncoder {
    /// Appends the length prefix, the envelope and the body of a record with this stream time.
    #[inline]
    fn put(&mut self, record: &KeptRecord<'_>, time: StreamTime, out: &mut Vec<u8>) -> RecordPlace {
        let content = &record.content;
        self.headers.clear();
        for header in content.headers() {
            put_header(header.name, header.value, &mut self.headers);
        }
        let kind = if content.value.is_some() { BodyKind::Bytes } else { BodyKind::Tombstone };
        let fields = Fields::of_client(Some(record.timestamp), content.key, kind, &self.headers);

        out.extend_from_slice(&[0; RECORD_PREFIX_BYTES]);
        let start = out.len();
        fields.corrected_to(time).put(out);
        let body_start = out.len();
        out.extend_from_slice(content.value.unwrap_or_default());
        let place = RecordPlace::new(start..body_start, out.len());
        out[start - RECORD_PREFIX_BYTES..start].copy_from_slice(&place.prefix());
        place
    }
}

/// The zeros after a frame, which let it grow when records are removed.
fn margin_bytes(compressed_bytes: usize, record_count: u32) -> usize {
    64 + compressed_bytes / 32 + record_count as usize / 4
}
