//! Makes a bundle from the records of a Kafka batch, in two steps. The front end compresses and
//! validates the records, without any lock. The planner then adds the head, which depends on the
//! stream's last record, without decompressing anything.
//!
//! Invariants
//!  BUNDLE-3. The frame of a new bundle has been decompressed, and has given regular records. A
//!      fault in it would reach every replica. Test: `irregular_records_make_no_bundle`.
//!
//! Bounds: twice the length of the records while a bundle is made. A context of up to 600 KiB
//! stays for each compression that has run at the same time as the others.

use std::sync::{Mutex, PoisonError};
use std::{fmt, io};

use zstd::bulk::Compressor;

use super::kafka::{KeptRecord, read_records};
use super::lz4::Frame;
use super::{
    BUNDLE_HEAD_BYTES, Bundle, BundleCodec, BundleHead, ExpandedRecords, RECORDS_MAX,
    RecordEncoder, StreamClock, UNPACKED_BYTES, margin_bytes,
};
use crate::batch::RECORD_PREFIX_BYTES;
use crate::bytes::{to_u32, to_u64};
use crate::envelope::{StreamTime, number_bytes, to_zigzag};
use crate::packed::decompress;
use crate::version::Fault;

/// The level of zstd for new bundles.
const LEVEL: i32 = 1;

/// What a bundle needs from the header of a Kafka batch.
#[derive(Clone, Copy, Debug)]
pub struct KafkaBatch {
    /// The number of records.
    pub record_count: u32,
    /// The timestamps of the records are relative to this one.
    pub base_timestamp: i64,
}

/// Why a Kafka batch has to be stored as ordinary records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotBundled {
    /// The length of its records is outside of [`UNPACKED_BYTES`].
    Size,
    /// Its records or its frame are malformed, or have something that a bundle does not allow.
    Irregular,
    /// It does not shrink to two thirds.
    Incompressible,
}

/// A valid bundle without its head.
#[derive(Clone, PartialEq, Eq)]
pub struct NewBundle {
    /// The frame, and the margin.
    body: Vec<u8>,
    codec: BundleCodec,
    compressed_bytes: usize,
    unpacked_bytes: usize,
    summary: Summary,
}

/// What the planner needs to know about the records of a bundle.
#[derive(Clone, PartialEq, Eq)]
struct Summary {
    base_timestamp: u64,
    /// Never empty.
    records: Vec<RecordSummary>,
    body_bytes: usize,
    record_bytes: usize,
    record_bytes_max: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct RecordSummary {
    timestamp: u64,
    /// The length of the client's envelope, without its own length field.
    envelope_bytes: usize,
}

impl NewBundle {
    /// Keeps a producer's LZ4 frame as it is.
    ///
    /// # Errors
    /// The reason for which the batch has to be stored as ordinary records.
    pub fn from_lz4(frame: &[u8], batch: KafkaBatch) -> Result<NewBundle, NotBundled> {
        let parsed = Frame::parse(frame).ok_or(NotBundled::Irregular)?;
        let unpacked_bytes = parsed.checked_length().ok_or(NotBundled::Irregular)?;
        check_size(unpacked_bytes)?;
        check_ratio(frame.len(), unpacked_bytes)?;
        let unpacked = parsed.unpack(unpacked_bytes).filter(|unpacked| parsed.matches(unpacked));
        let summary = Summary::of(&unpacked.ok_or(NotBundled::Irregular)?, batch)?;
        Ok(NewBundle::new(frame, BundleCodec::Lz4, unpacked_bytes, summary))
    }

    /// Compresses the records of a Kafka batch with zstd.
    ///
    /// # Errors
    /// The reason for which the batch has to be stored as ordinary records.
    pub fn compress(records: &[u8], batch: KafkaBatch) -> Result<NewBundle, NotBundled> {
        check_size(records.len())?;
        let summary = Summary::of(records, batch)?;
        let frame = compress_quickly(records).map_err(|_| NotBundled::Incompressible)?;
        check_ratio(frame.len(), records.len())?;
        if !decompress(&frame, records.len()).is_ok_and(|unpacked| unpacked == records) {
            return Err(NotBundled::Irregular);
        }
        Ok(NewBundle::new(&frame, BundleCodec::Zstd, records.len(), summary))
    }

    fn new(frame: &[u8], codec: BundleCodec, unpacked_bytes: usize, summary: Summary) -> NewBundle {
        let length = frame.len() + margin_bytes(frame.len(), to_u32(summary.records.len()));
        let mut body = Vec::with_capacity(length);
        body.extend_from_slice(frame);
        body.resize(length, 0);
        NewBundle { body, codec, compressed_bytes: frame.len(), unpacked_bytes, summary }
    }

    /// The number of records.
    #[must_use]
    pub fn record_count(&self) -> u32 {
        to_u32(self.summary.records.len())
    }

    /// The length of Kafka's uncompressed records.
    #[must_use]
    pub fn unpacked_bytes(&self) -> usize {
        self.unpacked_bytes
    }

    /// The timestamp of each record.
    pub fn timestamps(&self) -> impl Iterator<Item = u64> {
        self.summary.records.iter().map(|record| record.timestamp)
    }

    /// The length of the bodies of all records.
    #[must_use]
    pub fn body_bytes(&self) -> usize {
        self.summary.body_bytes
    }

    /// The length of the bodies and the envelopes, before these get their stream times.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        self.summary.record_bytes
    }

    /// The most that one record adds to [`NewBundle::record_bytes`].
    #[must_use]
    pub fn record_bytes_max(&self) -> usize {
        self.summary.record_bytes_max
    }

    /// The memory that this value keeps.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of::<NewBundle>() + self.body.len() + size_of_val(&self.summary.records[..])
    }

    /// The bytes that follow the head in a batch.
    #[must_use]
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// The head for a stream that caps timestamps at `clock_ms`, and whose last record has the
    /// stream time `previous`.
    #[must_use]
    pub fn stamp(&self, clock_ms: u64, previous: StreamTime) -> BundleHead {
        let mut clock = StreamClock { cap_ms: clock_ms, time: previous };
        let mut greatest_timestamp = 0;
        let mut expanded_bytes = self.summary.record_bytes;
        for record in &self.summary.records {
            greatest_timestamp = greatest_timestamp.max(record.timestamp);
            let time = clock.advance(record.timestamp, 0);
            expanded_bytes += RECORD_PREFIX_BYTES + record.correction_bytes(time);
        }
        BundleHead {
            record_count: self.record_count(),
            kept_count: self.record_count(),
            unpacked_bytes: to_u32(self.unpacked_bytes),
            expanded_bytes: to_u32(expanded_bytes),
            compressed_bytes: to_u32(self.compressed_bytes),
            codec: self.codec,
            has_floor: previous.has_floor,
            base_timestamp: self.summary.base_timestamp,
            greatest_timestamp,
            clock_ms,
            previous_ms: previous.explicit_ms,
        }
    }

    /// The stream time that [`NewBundle::stamp`] gives the first record.
    #[must_use]
    pub fn first_time(&self, clock_ms: u64, previous: StreamTime) -> StreamTime {
        let mut clock = StreamClock { cap_ms: clock_ms, time: previous };
        clock.advance(self.summary.records[0].timestamp, 0)
    }

    /// The records as the client has sent them: their envelopes have no correction.
    ///
    /// # Errors
    /// [`Fault::Bundle`] if the frame has changed in memory.
    pub fn to_records(&self) -> Result<ExpandedRecords, Fault> {
        let bundle = Bundle {
            head: self.stamp(u64::MAX, StreamTime::exactly(0)),
            compressed: &self.body[..self.compressed_bytes],
            stored_bytes: BUNDLE_HEAD_BYTES + self.body.len(),
        };
        let mut bytes = Vec::with_capacity(bundle.head.expanded_bytes as usize);
        let mut places = Vec::with_capacity(self.summary.records.len());
        let mut encoder = RecordEncoder::default();
        bundle.read_records(&bundle.unpack()?, |record| {
            places.push(encoder.put(record, StreamTime::exactly(record.timestamp), &mut bytes));
        })?;
        Ok(ExpandedRecords { bytes, places })
    }
}

impl fmt::Debug for NewBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NewBundle({} records in {} bytes)", self.record_count(), self.body.len())
    }
}

impl Summary {
    /// Validates and measures Kafka's records.
    fn of(records: &[u8], batch: KafkaBatch) -> Result<Summary, NotBundled> {
        let KafkaBatch { record_count, base_timestamp } = batch;
        let base_timestamp = u64::try_from(base_timestamp).map_err(|_| NotBundled::Irregular)?;
        if !(1..=RECORDS_MAX).contains(&record_count) {
            return Err(NotBundled::Irregular);
        }
        let mut summary = Summary {
            base_timestamp,
            records: Vec::with_capacity(record_count as usize),
            body_bytes: 0,
            record_bytes: 0,
            record_bytes_max: 0,
        };
        read_records(records, record_count, base_timestamp, |record| summary.add(record))
            .ok_or(NotBundled::Irregular)?;
        Ok(summary)
    }

    #[inline]
    fn add(&mut self, record: &KeptRecord<'_>) {
        let content = &record.content;
        // The first byte has the flags.
        let mut envelope_bytes = 1 + number_bytes(record.timestamp);
        envelope_bytes += content.key.map_or(0, |key| with_length(key.len()));
        for header in content.headers() {
            let value_bytes = header.value.map_or(0, <[u8]>::len);
            let value_number = header.value.map_or(0, |value| to_u64(value.len()) + 1);
            envelope_bytes += with_length(header.name.len());
            envelope_bytes += number_bytes(value_number) + value_bytes;
        }
        let body_bytes = content.value.map_or(0, <[u8]>::len);
        let record_bytes = with_length(envelope_bytes) + body_bytes;

        self.records.push(RecordSummary { timestamp: record.timestamp, envelope_bytes });
        self.body_bytes += body_bytes;
        self.record_bytes += record_bytes;
        self.record_bytes_max = self.record_bytes_max.max(record_bytes);
    }
}

impl RecordSummary {
    /// By how much the envelope grows when it gets this stream time.
    #[inline]
    fn correction_bytes(&self, time: StreamTime) -> usize {
        let shift = time.explicit_ms.wrapping_sub(self.timestamp);
        if shift == 0 {
            return 0;
        }
        let corrected_bytes = self.envelope_bytes + number_bytes(to_zigzag(shift));
        with_length(corrected_bytes) - with_length(self.envelope_bytes)
    }
}

/// The length of so many bytes in an envelope, with the length field before them.
#[inline]
fn with_length(bytes: usize) -> usize {
    number_bytes(to_u64(bytes)) + bytes
}

fn check_size(unpacked_bytes: usize) -> Result<(), NotBundled> {
    if UNPACKED_BYTES.contains(&unpacked_bytes) { Ok(()) } else { Err(NotBundled::Size) }
}

fn check_ratio(compressed_bytes: usize, unpacked_bytes: usize) -> Result<(), NotBundled> {
    let has_shrunk = 3 * compressed_bytes <= 2 * unpacked_bytes;
    if has_shrunk { Ok(()) } else { Err(NotBundled::Incompressible) }
}

/// Compresses with an idle context, because a new one would take longer than a small batch. Threads
/// share the contexts, so that their number does not follow the size of a thread pool.
fn compress_quickly(plain: &[u8]) -> io::Result<Vec<u8>> {
    static IDLE: Mutex<Vec<Compressor<'static>>> = Mutex::new(Vec::new());
    let idle = || IDLE.lock().unwrap_or_else(PoisonError::into_inner);
    let reused = idle().pop();
    let mut context = match reused {
        Some(context) => context,
        None => Compressor::new(LEVEL)?,
    };
    let frame = context.compress(plain)?;
    idle().push(context);
    Ok(frame)
}
