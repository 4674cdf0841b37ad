//! Writes the batches of one partition in a response to Fetch.

use super::super::encode::put_varint;
use super::{
    ATTRIBUTES_AT, CHECKSUM_AT, CODEC_MASK, CONTROL, Codec, HEAD_BYTES, LENGTH_AT, LENGTH_END,
    LOG_APPEND_TIME, MAGIC, MAGIC_AT, RECORDS_MAX, TRANSACTIONAL,
};

/// A batch of this length takes no further record.
const FULL_BATCH_BYTES: usize = 1 << 20;
/// A shorter batch with the server's timestamps is not worth compressing. Such batches are common,
/// because their records must all have the same millisecond.
const SHORT_BATCH_BYTES: usize = 512;
/// A batch may skip offsets, but their differences are signed numbers of 32 bits.
const OFFSET_DELTA_MAX: u32 = i32::MAX.cast_unsigned();
/// The key of a commit marker, the control record that ends a transaction in Kafka: version 0, and
/// type 1 for a commit.
const MARKER_KEY: [u8; 4] = [0, 0, 0, 1];
/// Its value: version 0, and epoch 0 of the coordinator.
const MARKER_VALUE: [u8; 6] = [0; 6];

/// A stored record, without its headers.
#[derive(Clone, Copy, Debug)]
pub struct FetchedRecord<'a> {
    pub offset: u64,
    pub timestamp: u64,
    /// Whether the timestamp is the server's, which Kafka calls LogAppendTime.
    pub is_arrival_time: bool,
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
}

/// The head of a batch whose records are encoded already, and have consecutive offsets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WholeBatch {
    pub(crate) base_offset: u64,
    /// At least 1.
    pub(crate) count: u32,
    pub(crate) base_timestamp: u64,
    pub(crate) greatest_timestamp: u64,
    /// How the records are compressed.
    pub(crate) codec: Option<Codec>,
}

impl WholeBatch {
    pub(crate) const HEAD_BYTES: usize = HEAD_BYTES;
}

/// Joins records of ascending offsets into batches.
#[derive(Debug, Default)]
pub struct BatchWriter {
    bytes: Vec<u8>,
    open: Option<OpenBatch>,
    /// The last batch, if it is a [`WholeBatch`]. It is closed, but `skip_through` may reopen it.
    whole: Option<OpenBatch>,
}

/// The last batch, whose head is still blank.
#[derive(Clone, Copy, Debug)]
struct OpenBatch {
    start: usize,
    attributes: i16,
    base_offset: u64,
    base_timestamp: i64,
    greatest_timestamp: i64,
    last_offset_delta: u32,
    count: u32,
}

impl OpenBatch {
    /// `None` if the batch cannot express this offset.
    fn delta_of(&self, offset: u64) -> Option<u32> {
        let delta = u32::try_from(offset.wrapping_sub(self.base_offset)).ok()?;
        (delta <= OFFSET_DELTA_MAX).then_some(delta)
    }
}

impl BatchWriter {
    /// Allocates memory for this many further bytes.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve_exact(bytes);
    }

    /// Appends a record. Invalid UTF-8 in a header's name is replaced, and a timestamp above
    /// `i64::MAX` is lowered to that, because either would stop a consumer.
    pub fn push<'h>(
        &mut self,
        record: FetchedRecord<'_>,
        headers: impl Iterator<Item = (&'h [u8], Option<&'h [u8]>)> + Clone,
    ) {
        self.push_with(if record.is_arrival_time { LOG_APPEND_TIME } else { 0 }, record, headers);
    }

    /// Appends a batch, whose records `put_records` appends to its argument. Appends nothing if
    /// that fails.
    pub(crate) fn push_whole<E>(
        &mut self,
        head: WholeBatch,
        put_records: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.close();
        let start = self.bytes.len();
        self.bytes.resize(start + HEAD_BYTES, 0);
        put_records(&mut self.bytes).inspect_err(|_| self.bytes.truncate(start))?;
        let batch = OpenBatch {
            start,
            attributes: head.codec.map_or(0, |codec| codec as i16),
            base_offset: head.base_offset,
            base_timestamp: signed_timestamp(head.base_timestamp),
            greatest_timestamp: signed_timestamp(head.greatest_timestamp),
            last_offset_delta: head.count - 1,
            count: head.count,
        };
        // The checksum is computed now, while the records are in the processor's cache.
        self.open = Some(batch);
        self.close();
        self.whole = Some(batch);
        Ok(())
    }

    /// Fills an offset with a commit marker, which clients hide and step past.
    pub fn push_marker(&mut self, offset: u64, timestamp: u64) {
        self.open_marker(offset, timestamp);
        self.close();
    }

    /// Moves the client past offsets without records: extends the last batch through `offset`, as
    /// if compaction had removed its last records.
    ///
    /// If no batch is open, one without any record would send kafka-go back to offset 1. So the new
    /// batch gets a marker before the offset `from` that the client has asked for, where clients
    /// discard it.
    pub(crate) fn skip_through(&mut self, offset: u64, timestamp: u64, from: u64) {
        self.open = self.open.or(self.whole.take());
        if self.open.is_none() {
            // Offsets are signed on the wire, so -1 precedes 0.
            self.open_marker(from.wrapping_sub(1), timestamp);
        }
        let batch = self.open.as_mut().expect("a batch is open");
        batch.last_offset_delta = batch.delta_of(offset).unwrap_or(OFFSET_DELTA_MAX);
    }

    fn open_marker(&mut self, offset: u64, timestamp: u64) {
        let (key, value) = (Some(&MARKER_KEY[..]), Some(&MARKER_VALUE[..]));
        let marker = FetchedRecord { offset, timestamp, is_arrival_time: false, key, value };
        self.push_with(CONTROL | TRANSACTIONAL, marker, std::iter::empty());
    }

    /// The length of what [`Self::finish`] would return.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub fn finish(mut self) -> Vec<u8> {
        self.close();
        self.bytes.shrink_to_fit();
        self.bytes
    }

    fn push_with<'h>(
        &mut self,
        attributes: i16,
        record: FetchedRecord<'_>,
        headers: impl Iterator<Item = (&'h [u8], Option<&'h [u8]>)> + Clone,
    ) {
        let timestamp = signed_timestamp(record.timestamp);
        let batch = self.batch_for(attributes, record.offset, timestamp);
        let timestamp_delta = zigzag(timestamp - batch.base_timestamp);
        batch.last_offset_delta = batch.delta_of(record.offset).expect("the record fits its batch");
        let offset_delta = zigzag(batch.last_offset_delta.into());
        batch.greatest_timestamp = batch.greatest_timestamp.max(timestamp);
        batch.count += 1;

        let mut length = 1 + varint_len(timestamp_delta) + varint_len(offset_delta);
        length += field_len(record.key) + field_len(record.value);
        let mut header_count = 0;
        for (name, value) in headers.clone() {
            length += field_len(Some(String::from_utf8_lossy(name).as_bytes())) + field_len(value);
            header_count += 1;
        }
        length += varint_len(zigzag_length(header_count));

        let bytes = &mut self.bytes;
        put_varint(bytes, zigzag_length(length));
        // A record's own attributes are unused.
        bytes.push(0);
        put_varint(bytes, timestamp_delta);
        put_varint(bytes, offset_delta);
        put_field(bytes, record.key);
        put_field(bytes, record.value);
        put_varint(bytes, zigzag_length(header_count));
        for (name, value) in headers {
            put_field(bytes, Some(String::from_utf8_lossy(name).as_bytes()));
            put_field(bytes, value);
        }
    }

    /// The open batch if it can take such a record, and otherwise a new one.
    fn batch_for(&mut self, attributes: i16, offset: u64, timestamp: i64) -> &mut OpenBatch {
        let fits = self.open.as_ref().is_some_and(|batch| {
            batch.attributes == attributes
                // With this bit, clients give all records the timestamp of the batch.
                && (attributes != LOG_APPEND_TIME || batch.base_timestamp == timestamp)
                && batch.delta_of(offset).is_some_and(|delta| delta > batch.last_offset_delta)
                && batch.count < RECORDS_MAX
                && self.bytes.len() - batch.start < FULL_BATCH_BYTES
        });
        if !fits {
            self.close();
        }
        self.open.get_or_insert_with(|| {
            let start = self.bytes.len();
            self.bytes.resize(start + HEAD_BYTES, 0);
            OpenBatch {
                start,
                attributes,
                base_offset: offset,
                base_timestamp: timestamp,
                greatest_timestamp: timestamp,
                last_offset_delta: 0,
                count: 0,
            }
        })
    }

    /// Fills in the head of the open batch.
    fn close(&mut self) {
        self.whole = None;
        let Some(batch) = self.open.take() else { return };
        let bytes = &mut self.bytes[batch.start..];
        let length = i32::try_from(bytes.len() - LENGTH_END).unwrap_or(i32::MAX);
        let producer: i16 = if batch.attributes & CONTROL == 0 { -1 } else { 0 };
        let (leader_epoch, base_sequence) = (-1_i32, -1_i32);
        let blank_checksum = [0; 4];
        let fields: [&[u8]; 13] = [
            &batch.base_offset.to_be_bytes(),
            &length.to_be_bytes(),
            &leader_epoch.to_be_bytes(),
            &[MAGIC],
            &blank_checksum,
            &batch.attributes.to_be_bytes(),
            &batch.last_offset_delta.to_be_bytes(),
            &batch.base_timestamp.to_be_bytes(),
            &batch.greatest_timestamp.to_be_bytes(),
            // The producer's id, and then its epoch.
            &i64::from(producer).to_be_bytes(),
            &producer.to_be_bytes(),
            &base_sequence.to_be_bytes(),
            &batch.count.to_be_bytes(),
        ];
        let mut at = 0;
        for field in fields {
            bytes[at..at + field.len()].copy_from_slice(field);
            at += field.len();
        }
        put_checksum(bytes);
    }
}

/// Compresses the records in what [`BatchWriter::finish`] has returned, unless they are compressed
/// already. `None` if the codec fails.
pub(crate) fn compress_batches(mut batches: &[u8], codec: Codec) -> Option<Vec<u8>> {
    let mut output = Vec::new();
    while !batches.is_empty() {
        let length = u32::from_be_bytes(*batches[LENGTH_AT..].first_chunk()?);
        let plain = batches.split_off(..LENGTH_END + length as usize)?;
        let attributes = i16::from_be_bytes(*plain[ATTRIBUTES_AT..].first_chunk()?);
        let is_short = attributes == LOG_APPEND_TIME && plain.len() < SHORT_BATCH_BYTES;
        if is_short || attributes & (CONTROL | CODEC_MASK) != 0 {
            output.extend_from_slice(plain);
            continue;
        }

        let start = output.len();
        output.extend_from_slice(&plain[..HEAD_BYTES]);
        codec.compress(&plain[HEAD_BYTES..], &mut output).ok()?;
        let batch = &mut output[start..];
        let length = i32::try_from(batch.len() - LENGTH_END).ok()?;
        let attributes = attributes | codec as i16;
        batch[LENGTH_AT..LENGTH_END].copy_from_slice(&length.to_be_bytes());
        batch[ATTRIBUTES_AT..ATTRIBUTES_AT + 2].copy_from_slice(&attributes.to_be_bytes());
        put_checksum(batch);
    }
    output.shrink_to_fit();
    Some(output)
}

/// Sets the leader epoch of finished batches. Their checksums do not cover it.
pub(crate) fn set_leader_epoch(mut batches: &mut [u8], epoch: i32) {
    while let Some(length) = batches.get(LENGTH_AT..).and_then(<[u8]>::first_chunk) {
        let end = LENGTH_END + u32::from_be_bytes(*length) as usize;
        batches[LENGTH_END..MAGIC_AT].copy_from_slice(&epoch.to_be_bytes());
        batches = &mut batches[end..];
    }
}

fn put_checksum(batch: &mut [u8]) {
    let checksum = crc32c::crc32c(&batch[ATTRIBUTES_AT..]);
    batch[CHECKSUM_AT..ATTRIBUTES_AT].copy_from_slice(&checksum.to_be_bytes());
}

fn signed_timestamp(timestamp: u64) -> i64 {
    i64::try_from(timestamp).unwrap_or(i64::MAX)
}

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}

fn zigzag_length(length: usize) -> u64 {
    (length as u64) << 1
}

fn varint_len(value: u64) -> usize {
    (value | 1).ilog2() as usize / 7 + 1
}

/// The number of bytes that [`put_field`] appends.
fn field_len(field: Option<&[u8]>) -> usize {
    field.map_or(1, |field| varint_len(zigzag_length(field.len())) + field.len())
}

fn put_field(bytes: &mut Vec<u8>, field: Option<&[u8]>) {
    put_varint(bytes, field.map_or(zigzag(-1), |field| zigzag_length(field.len())));
    bytes.extend_from_slice(field.unwrap_or_default());
}
