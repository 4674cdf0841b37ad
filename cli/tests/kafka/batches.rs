//! Batches of Kafka that are large enough to become bundles, in the codecs that Rust tests have.

use std::io::{Read, Write};
use std::ops::Range;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::records::{
    Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions,
};
use serde_json::Value;

use super::client::{record, text};
use crate::common::{cairnlog, stdout_of};

/// This many [`orders`] exceed the 8 KiB that a bundle needs.
pub(crate) const BATCH_RECORDS: i32 = 40;
/// The timestamps of [`orders`] begin here, in 2020.
pub(crate) const FIRST_TIMESTAMP: i64 = 1_600_000_000_000;

/// Records of every shape, whose offset and sequence are their number. Their timestamps rise, but
/// not in order.
pub(crate) fn orders(numbers: Range<i32>) -> Vec<Record> {
    numbers.map(order).collect()
}

fn order(number: i32) -> Record {
    let mut order = Record {
        offset: number.into(),
        sequence: number,
        timestamp: FIRST_TIMESTAMP + i64::from(10 * number + number * 37 % 101),
        key: (number % 9 != 3).then(|| Bytes::from(format!("customer-{}", number % 7))),
        ..record(&format!("order {number} {}", "of a plum ".repeat(28)))
    };
    match number % 13 {
        4 => order.value = None,
        5 => order.value = Some(Bytes::new()),
        _ => {}
    }
    if number % 2 == 1 {
        order.headers.insert(text("trace"), Some(Bytes::from(number.to_string())));
        order.headers.insert(text("flag"), None);
    }
    order
}

/// One batch. The offsets and sequences of the records must be consecutive.
pub(crate) fn encoded(records: &[Record], compression: Compression) -> Vec<u8> {
    let mut batch = BytesMut::new();
    let options = RecordEncodeOptions { version: 2, compression };
    let compressor = |plain: &mut BytesMut, output: &mut BytesMut, codec| {
        output.extend_from_slice(&compress(plain, codec));
        Ok(())
    };
    RecordBatchEncoder::encode_with_custom_compression(
        &mut batch,
        records,
        &options,
        Some(compressor),
    )
    .unwrap();
    batch.into()
}

fn compress(plain: &[u8], codec: Compression) -> Vec<u8> {
    match codec {
        Compression::None => plain.to_vec(),
        Compression::Gzip => {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
            encoder.write_all(plain).unwrap();
            encoder.finish().unwrap()
        }
        Compression::Lz4 => {
            let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
            encoder.write_all(plain).unwrap();
            encoder.finish().unwrap()
        }
        Compression::Zstd => zstd::encode_all(plain, 3).unwrap(),
        Compression::Snappy => panic!("only the outside clients have snappy"),
    }
}

fn decompress(packed: &[u8], codec: Compression) -> Vec<u8> {
    let mut decoder: Box<dyn Read + '_> = match codec {
        Compression::None => Box::new(packed),
        Compression::Gzip => Box::new(flate2::read::GzDecoder::new(packed)),
        Compression::Lz4 => Box::new(lz4_flex::frame::FrameDecoder::new(packed)),
        Compression::Zstd => Box::new(zstd::Decoder::new(packed).unwrap()),
        Compression::Snappy => panic!("only the outside clients have snappy"),
    };
    let mut plain = Vec::new();
    decoder.read_to_end(&mut plain).unwrap();
    plain
}

/// The records of a partition in the response to a Fetch.
pub(crate) fn fetched(partition: &PartitionData) -> Vec<Record> {
    let decompressor = |packed: &mut Bytes, codec| Ok(Bytes::from(decompress(packed, codec)));
    let mut batches = partition.records.clone().unwrap_or_default();
    let mut records = Vec::new();
    while !batches.is_empty() {
        let batch =
            RecordBatchDecoder::decode_with_custom_compression(&mut batches, Some(decompressor));
        records.extend(batch.unwrap().records);
    }
    records
}

/// What a consumer gets of a record. The other fields depend on the division into batches.
pub(crate) fn content(record: &Record) -> String {
    let Record { offset, timestamp, key, value, headers, .. } = record;
    format!("{offset} {timestamp} {key:?} {value:?} {headers:?}")
}

/// How many of the log's own batches contain a bundle.
pub(crate) fn batches_with_bundles(directory: &Path) -> usize {
    let inspected = stdout_of(&mut cairnlog("inspect --format json", directory));
    let items = serde_json::Deserializer::from_slice(&inspected).into_iter::<Value>();
    items.map(Result::unwrap).filter(|item| item["has_bundles"] == true).count()
}
