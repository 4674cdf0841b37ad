//! Builds Kafka's records and bundles of them, for the tests of all crates.

use std::io::Write;

use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};

use super::{BundleCodec, KafkaBatch, NewBundle, NotBundled};
use crate::bytes::{put_varint, to_u32, to_u64};
use crate::envelope::to_zigzag;

/// A record of a Kafka producer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SampleRecord {
    /// The timestamp.
    pub timestamp: u64,
    /// The key.
    pub key: Option<Vec<u8>>,
    /// The value. A tombstone has none.
    pub value: Option<Vec<u8>>,
    /// The names and values of the headers.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
}

/// Encodes records as they follow the header of an uncompressed Kafka batch.
#[must_use]
pub fn kafka_records(records: &[SampleRecord], base_timestamp: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut fields = Vec::new();
    for (offset_delta, record) in (0..).zip(records) {
        let attributes = 0;
        fields.clear();
        fields.push(attributes);
        put_varint(to_zigzag(record.timestamp.wrapping_sub(base_timestamp)), &mut fields);
        put_varint(to_zigzag(offset_delta), &mut fields);
        put_field(record.key.as_deref(), &mut fields);
        put_field(record.value.as_deref(), &mut fields);
        put_varint(to_zigzag(to_u64(record.headers.len())), &mut fields);
        for (name, value) in &record.headers {
            put_field(Some(name.as_bytes()), &mut fields);
            put_field(value.as_deref(), &mut fields);
        }
        put_field(Some(&fields), &mut bytes);
    }
    bytes
}

/// Compresses bytes as Kafka's Java producer does with lz4.
#[must_use]
pub fn lz4_frame(plain: &[u8]) -> Vec<u8> {
    let info = FrameInfo::new().block_size(BlockSize::Max64KB);
    let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
    encoder.write_all(plain).expect("a vector accepts all bytes");
    encoder.finish().expect("a vector accepts all bytes")
}

/// Makes a bundle whose base timestamp is that of the first record.
///
/// # Errors
/// As for [`NewBundle::compress`].
pub fn bundle_of(records: &[SampleRecord], codec: BundleCodec) -> Result<NewBundle, NotBundled> {
    let base_timestamp = records.first().map_or(0, |record| record.timestamp);
    let unpacked = kafka_records(records, base_timestamp);
    let batch = KafkaBatch {
        record_count: to_u32(records.len()),
        base_timestamp: base_timestamp.cast_signed(),
    };
    match codec {
        BundleCodec::Lz4 => NewBundle::from_lz4(&lz4_frame(&unpacked), batch),
        BundleCodec::Zstd => NewBundle::compress(&unpacked, batch),
    }
}

/// Records whose zstd bundle grows by more than 4 bytes for each record if it loses a few. They
/// have the keys `k00` to `k99` in turn.
///
/// The timestamps are random, and the last value repeats Kafka's encoding of all records. A
/// complete bundle compresses that away, but a partial one encodes timestamps differently.
#[must_use]
pub fn records_that_resist_removal(count: u64) -> Vec<SampleRecord> {
    let timestamp_of = |index: u64| {
        let hash = blake3::hash(&index.to_le_bytes());
        u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes")) >> 24
    };
    let record = |index: u64| SampleRecord {
        timestamp: timestamp_of(index),
        key: Some(format!("k{:02}", index % 100).into_bytes()),
        value: Some(b"v".to_vec()),
        headers: Vec::new(),
    };
    let mut records: Vec<SampleRecord> = (0..count).map(record).collect();
    let encoded = kafka_records(&records, timestamp_of(0));
    if let Some(last) = records.last_mut() {
        last.value = Some(encoded);
    }
    records
}

fn put_field(field: Option<&[u8]>, out: &mut Vec<u8>) {
    // Null has the length -1.
    put_varint(to_zigzag(field.map_or(u64::MAX, |field| to_u64(field.len()))), out);
    out.extend_from_slice(field.unwrap_or_default());
}
