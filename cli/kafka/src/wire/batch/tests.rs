//! Compares batches with `kafka-protocol`, and tests each codec and each limit.

use std::io::Write;

use bytes::Bytes;
use kafka_protocol::records::{self as theirs, RecordBatchDecoder, RecordBatchEncoder};

use super::*;

fn record(offset: u64, timestamp: u64, value: &[u8]) -> FetchedRecord<'_> {
    FetchedRecord { offset, timestamp, is_arrival_time: false, key: None, value: Some(value) }
}

fn batch_of(count: u64, value: &[u8]) -> Vec<u8> {
    let mut writer = BatchWriter::default();
    for offset in 0..count {
        writer.push(record(offset, 5, value), [(&b"name"[..], None)].into_iter());
    }
    writer.finish()
}

/// Overwrites a field, and corrects the length and the checksum.
fn changed(mut batch: Vec<u8>, at: usize, field: &[u8]) -> Vec<u8> {
    batch[at..at + field.len()].copy_from_slice(field);
    let length = u32::try_from(batch.len() - LENGTH_END).unwrap();
    batch[8..LENGTH_END].copy_from_slice(&length.to_be_bytes());
    let checksum = crc32c::crc32c(&batch[ATTRIBUTES_AT..]);
    batch[CHECKSUM_AT..ATTRIBUTES_AT].copy_from_slice(&checksum.to_be_bytes());
    batch
}

fn repacked(batch: &[u8], codec: u8, packed: &[u8]) -> Vec<u8> {
    changed([&batch[..HEAD_BYTES], packed].concat(), ATTRIBUTES_AT, &[0, codec])
}

fn records_in(bytes: &[u8]) -> Result<Records, BatchError> {
    let batch = Batch::parse(bytes)?;
    batch.records(batch.unpack(UNPACKED_BYTES_MAX)?.into_owned().into(), |_| ())
}

fn count_records(bytes: &[u8]) -> Result<usize, BatchError> {
    Ok(records_in(bytes)?.iter().count())
}

/// The bytes in each codec, with its number.
fn packings(plain: &[u8]) -> [(u8, Vec<u8>); 6] {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(plain).unwrap();
    let snappy = |block| snap::raw::Encoder::new().compress_vec(block).unwrap();
    let mut xerial = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01".to_vec();
    for block in plain.chunks(32 << 10).map(snappy) {
        xerial.extend(u32::try_from(block.len()).unwrap().to_be_bytes());
        xerial.extend(block);
    }
    let mut lz4 = lz4_flex::frame::FrameEncoder::new(Vec::new());
    lz4.write_all(plain).unwrap();
    [
        (0, plain.to_vec()),
        (1, gzip.finish().unwrap()),
        (2, snappy(plain)),
        (2, xerial),
        (3, lz4.finish().unwrap()),
        (4, zstd::encode_all(plain, 3).unwrap()),
    ]
}

fn their_batches(writer: BatchWriter) -> Vec<Vec<theirs::Record>> {
    let length = writer.len();
    let mut bytes = Bytes::from(writer.finish());
    assert_eq!(bytes.len(), length);
    RecordBatchDecoder::decode_all(&mut bytes).unwrap().into_iter().map(|set| set.records).collect()
}

#[test]
fn a_batch_of_another_encoder_is_read() {
    let sent = [(0, 900), (1, -1), (2, 1 << 30)].map(|(index, timestamp)| theirs::Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id: 77,
        producer_epoch: 3,
        timestamp_type: theirs::TimestampType::Creation,
        offset: index.into(),
        sequence: 40 + index,
        timestamp,
        key: (index != 0).then(Bytes::new),
        value: (index != 1).then(|| vec![7; 300].into()),
        headers: [("b".into(), None), ("a".into(), Some("x".into()))].into_iter().collect(),
    });
    let mut bytes = Vec::new();
    let options =
        theirs::RecordEncodeOptions { version: 2, compression: theirs::Compression::None };
    RecordBatchEncoder::encode(&mut bytes, &sent, &options).unwrap();

    let batch = Batch::parse(&bytes).unwrap();
    assert_eq!((batch.producer_id, batch.producer_epoch), (77, 3));
    assert_eq!((batch.base_sequence, batch.record_count), (40, 3));
    for (read, sent) in records_in(&bytes).unwrap().iter().zip(sent) {
        assert_eq!(read.timestamp, sent.timestamp);
        assert_eq!((read.key, read.value), (sent.key.as_deref(), sent.value.as_deref()));
        assert!(read.headers.eq([(&b"b"[..], None), (b"a", Some(&b"x"[..]))]));
    }
}

#[test]
fn each_codec_unpacks_up_to_exactly_the_limit() {
    let plain = batch_of(3, &[0; 50_000]);
    let records = &plain[HEAD_BYTES..];
    for (codec, packed) in packings(records) {
        let bytes = repacked(&plain, codec, &packed);
        let batch = Batch::parse(&bytes).unwrap();
        assert_eq!(batch.is_compressed(), codec != 0);
        assert_eq!(batch.unpack(usize::MAX).unwrap(), records);
        assert!(batch.unpack(records.len()).unwrap().into_owned().capacity() <= records.len() + 1);
        for bytes_max in [0, 16 << 10, records.len() - 1] {
            let error = batch.unpack(bytes_max).unwrap_err();
            assert!(error.is_too_large() && error.to_string().contains(&bytes_max.to_string()));
        }
    }
}

#[test]
fn truncations_are_refused() {
    let plain = batch_of(3, b"a plum");
    for (codec, packed) in packings(&plain[HEAD_BYTES..]) {
        let bytes = repacked(&plain, codec, &packed);
        assert_eq!(count_records(&bytes), Ok(3));
        for end in 0..bytes.len() {
            assert_eq!(count_records(&bytes[..end]), Err(BatchError::Length));
        }
        // The decoder of LZ4 does not insist on the four bytes that end a frame.
        for end in 0..packed.len() - if codec == 3 { 4 } else { 0 } {
            assert!(count_records(&repacked(&plain, codec, &packed[..end])).is_err());
        }
    }
}

#[test]
fn invalid_batches_are_refused() {
    let plain = batch_of(2, b"a plum");
    let with = |at, field: &[u8]| count_records(&changed(plain.clone(), at, field));
    let with_count = |count: i32| {
        let bytes = changed(plain.clone(), 23, &(count - 1).to_be_bytes());
        count_records(&changed(bytes, 57, &count.to_be_bytes()))
    };
    assert_eq!(count_records(&plain.repeat(2)), Err(BatchError::Length));
    assert_eq!(with(MAGIC_AT, &[1]), Err(BatchError::Magic(1)));
    assert!(with(22, &[0x10]).is_ok(), "a batch may be transactional");
    assert_eq!(with(22, &[0x20]), Err(BatchError::Control));
    assert_eq!(with(22, &[5]).unwrap_err().code(), ErrorCode::UNSUPPORTED_COMPRESSION_TYPE);
    assert_eq!(with(26, &[2]), Err(BatchError::Count));
    assert_eq!(with_count(0), Err(BatchError::Count));
    assert_eq!(with_count(1), Err(BatchError::Records));
    assert_eq!(with_count(65_536), Err(BatchError::Records));
    assert_eq!(with_count(65_537).unwrap_err().code(), ErrorCode::MESSAGE_TOO_LARGE);
    let mut damaged = plain.clone();
    damaged[HEAD_BYTES] ^= 1;
    assert_eq!(count_records(&damaged).unwrap_err().code(), ErrorCode::CORRUPT_MESSAGE);
}

#[test]
fn a_large_window_or_a_claimed_length_gets_no_memory() {
    let plain = batch_of(1, b"a plum");
    for window_log in [23, 25, 27] {
        let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
        encoder.window_log(window_log).unwrap();
        encoder.write_all(&plain[HEAD_BYTES..]).unwrap();
        assert_eq!(count_records(&repacked(&plain, 4, &encoder.finish().unwrap())), Ok(1));
    }
    let claim = repacked(&plain, 2, &[0xff, 0xff, 0xff, 0x7f, 0]);
    assert_eq!(count_records(&claim), Err(BatchError::Compression));
}

#[test]
fn headers_keep_their_repeats_and_get_valid_names() {
    let mut writer = BatchWriter::default();
    let one = Some(&b"1"[..]);
    writer.push(record(0, 0, b""), [(&b"a"[..], one), (b"\xff", None), (b"a", None)].into_iter());
    let bytes = writer.finish();
    let records = records_in(&bytes).unwrap();
    let expected = [(&b"a"[..], one), ("\u{fffd}".as_bytes(), None), (b"a", None)];
    assert!(records.iter().next().unwrap().headers.eq(expected));
}

#[test]
fn batches_end_at_markers_and_at_new_arrival_times() {
    let mut writer = BatchWriter::default();
    assert!(writer.is_empty());
    let times = [(u64::MAX, false), (0, false), (8, true), (8, true), (9, true), (9, false)];
    for (offset, (timestamp, is_arrival_time)) in (10..).zip(times) {
        let record = FetchedRecord { is_arrival_time, ..record(offset, timestamp, b"v") };
        writer.push(record, std::iter::empty());
    }
    writer.push_marker(16, 9);
    writer.push_marker(17, 9);
    writer.push(record(18, 9, b"v"), std::iter::empty());

    let batches = their_batches(writer);
    assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), [2, 2, 1, 1, 1, 1, 1]);
    let records = batches.concat();
    assert!(records.iter().map(|record| record.offset).eq(10..19));
    assert!(records.iter().map(|record| record.timestamp).eq([i64::MAX, 0, 8, 8, 9, 9, 9, 9, 9]));
    for record in &records {
        let is_marker = (16..18).contains(&record.offset);
        assert_eq!((record.control, record.transactional), (is_marker, is_marker));
        assert_eq!(record.producer_id, if is_marker { 0 } else { -1 });
        assert_eq!(record.key.as_deref(), is_marker.then_some(&[0, 0, 0, 1][..]));
        assert_eq!(record.partition_leader_epoch, -1);
        let is_arrival_time = record.timestamp_type == theirs::TimestampType::LogAppend;
        assert_eq!(is_arrival_time, (12..15).contains(&record.offset));
    }
}

#[test]
fn a_batch_skips_offsets_as_far_as_its_deltas_reach() {
    let offsets = [5, 6, 90, 4 + (1 << 31), 5 + (1 << 31), 6 + (1 << 31) + (1 << 32)];
    let written = || {
        let mut writer = BatchWriter::default();
        for offset in offsets {
            writer.push(record(offset, 0, b"v"), std::iter::empty());
        }
        writer
    };
    // Clients continue after the last offset delta.
    assert_eq!(written().finish()[23..27], i32::MAX.to_be_bytes());
    let batches = their_batches(written());
    assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), [4, 1, 1]);
    assert!(batches.concat().iter().map(|record| record.offset.cast_unsigned()).eq(offsets));
}

#[test]
fn a_batch_ends_after_one_mebibyte() {
    let mut writer = BatchWriter::default();
    for offset in 0..5 {
        writer.push(record(offset, 0, &vec![0; 400 << 10]), std::iter::empty());
    }
    assert_eq!(their_batches(writer).iter().map(Vec::len).collect::<Vec<_>>(), [3, 2]);
}

#[test]
fn records_are_compressed_but_markers_are_not() {
    let plain = batch_of(1, &vec![7; 3 << 20]);
    let mut writer = BatchWriter::default();
    writer.push_marker(1, 5);
    let marker = writer.finish();
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let bytes = compress_batches(&plain, codec).unwrap();
        assert!(bytes.len() < plain.len() / 10, "{codec:?}");
        let batch = Batch::parse(&bytes).unwrap();
        assert_eq!(batch.codec, Some(codec));
        assert!(batch.unpack(UNPACKED_BYTES_MAX).unwrap()[..] == plain[HEAD_BYTES..], "{codec:?}");

        let both = compress_batches(&[&marker[..], &plain[..]].concat(), codec).unwrap();
        assert_eq!(both, [&marker[..], &bytes[..]].concat());
    }
}

#[test]
fn a_whole_batch_equals_one_that_is_written_record_by_record() {
    let expected = batch_of(3, b"a plum");
    let head = WholeBatch {
        base_offset: 0,
        count: 3,
        base_timestamp: 5,
        greatest_timestamp: 5,
        codec: None,
    };
    let mut writer = BatchWriter::default();
    for result in [Ok(()), Err("corrupt"), Ok(())] {
        let pushed = writer.push_whole(head, |bytes| {
            bytes.extend_from_slice(&expected[HEAD_BYTES..]);
            result
        });
        assert_eq!(pushed, result);
    }
    assert_eq!(writer.finish(), expected.repeat(2));
}
