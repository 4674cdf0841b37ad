//! Which batches of a producer become bundles, and that its responses are the same either way.
#![allow(clippy::big_endian_bytes, reason = "Kafka's protocol is big-endian")]

use std::io::Write;
use std::ops::Range;

use bytes::Bytes;
use cairnlog_server::frontend::now_ms;
use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::records::{Compression, Record};
use lz4_flex::frame::{BlockMode, FrameEncoder, FrameInfo};

use super::batches::{BATCH_RECORDS, batches_with_bundles, content, encoded, fetched, orders};
use super::client::{Connection, fetch_request, produce_request, record};
use super::{KAFKA, create_topic, run, start};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::{NO_PACKING, Scratch, contents};
use crate::server::memory::{SERVER_BYTES_MAX, peak_bytes};

/// The places of the fields of a batch.
const LENGTH: Range<usize> = 8..12;
const CHECKSUM: Range<usize> = 17..21;
const CODEC_AT: usize = 22;
const RECORDS_AT: usize = 61;

/// The records of the batch with this number.
fn records_of(number: i32) -> Vec<Record> {
    orders(number * BATCH_RECORDS..(number + 1) * BATCH_RECORDS)
}

fn plain(number: i32) -> Vec<u8> {
    encoded(&records_of(number), Compression::None)
}

/// Corrects the length and the checksum of a batch that a test has changed.
fn resealed(mut batch: Vec<u8>) -> Vec<u8> {
    let length = u32::try_from(batch.len() - LENGTH.end).unwrap();
    batch[LENGTH].copy_from_slice(&length.to_be_bytes());
    let checksum = crc32c::crc32c(&batch[CHECKSUM.end..]);
    batch[CHECKSUM].copy_from_slice(&checksum.to_be_bytes());
    batch
}

/// Returns the error code and the offset.
fn produce(kafka: &mut Connection, name: &str, partition: i32, batch: Vec<u8>) -> (i16, i64) {
    kafka.send(9, &[produce_request(name, partition, batch)]);
    kafka.produced().unwrap()
}

/// The records of partition 0.
fn stored(kafka: &mut Connection, name: &str) -> Vec<String> {
    let partition = kafka.fetch(fetch_request(name, &[0], 1 << 20)).remove(0);
    fetched(&partition).iter().map(content).collect()
}

fn contents_of(records: &[Record]) -> Vec<String> {
    records.iter().map(content).collect()
}

/// Whether a file of the log has the end of the batch's records, byte for byte.
fn is_stored_as_sent(scratch: &Scratch, batch: &[u8]) -> bool {
    let end = &batch[batch.len() - 200..];
    let has_end = |file: &[u8]| {
        // The files are allocated in advance, and these tests write little.
        file[..file.len().min(256 << 10)].windows(end.len()).any(|window| window == end)
    };
    contents(&scratch.log()).iter().any(|(_, file)| has_end(file))
}

#[test]
fn lz4_is_stored_as_sent_unless_the_topic_has_another_codec() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    let names = ["default", "zstd", "lz4", "gzip", "producer", "uncompressed"];
    assert_eq!(kafka.create(names[0], 2, &[]), 0);
    for name in names.into_iter().skip(1) {
        assert_eq!(kafka.create(name, 2, &[("compression.type", name)]), 0);
    }

    // One request has all topics, and only partition 0 has the setting.
    let batches = [0, 1, 2, 3, 4, 5].map(|number| encoded(&records_of(number), Compression::Lz4));
    let mut request = produce_request(names[0], 1, batches[0].clone());
    for (name, batch) in names.iter().zip(&batches).skip(1) {
        request.topic_data.extend(produce_request(name, 1, batch.clone()).topic_data);
    }
    let responses = kafka.call(9, request).responses;
    assert!(responses.iter().all(|topic| topic.partition_responses[0].error_code == 0));
    let as_sent = batches.map(|batch| is_stored_as_sent(&scratch, &batch));
    assert_eq!(as_sent, [true, false, true, false, true, true]);
}

#[test]
fn other_codecs_and_linked_blocks_are_compressed_anew() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    create_topic(&node, "a");
    let mut kafka = Connection::to(&node);
    let mut head = plain(2);
    let records = head.split_off(RECORDS_AT);
    head[CODEC_AT] = 3;
    let linked_blocks = FrameInfo::new().block_mode(BlockMode::Linked);
    let mut encoder = FrameEncoder::with_frame_info(linked_blocks, head);
    encoder.write_all(&records).unwrap();
    let linked = resealed(encoder.finish().unwrap());

    let gzip = encoded(&records_of(0), Compression::Gzip);
    for batch in [gzip, encoded(&records_of(1), Compression::Zstd), linked, plain(3)] {
        assert_eq!(produce(&mut kafka, "a", 0, batch.clone()).0, 0);
        assert!(!is_stored_as_sent(&scratch, &batch));
    }
    assert_eq!(batches_with_bundles(&scratch.log()), 4);
    assert_eq!(stored(&mut kafka, "a"), contents_of(&orders(0..4 * BATCH_RECORDS)));
}

#[test]
fn without_packing_the_leader_compresses_nothing() {
    let scratch = Scratch::new();
    let node = start(&scratch, &NO_PACKING);
    create_topic(&node, "a");
    let mut kafka = Connection::to(&node);
    for batch in [plain(0), encoded(&records_of(1), Compression::Zstd)] {
        assert_eq!(produce(&mut kafka, "a", 0, batch).0, 0);
    }
    assert_eq!(batches_with_bundles(&scratch.log()), 0);
    assert_eq!(produce(&mut kafka, "a", 0, encoded(&records_of(2), Compression::Lz4)).0, 0);
    assert_eq!(batches_with_bundles(&scratch.log()), 1);
}

#[test]
fn random_records_pause_the_compression_of_their_connection() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    create_topic(&node, "a");
    let mut kafka = Connection::to(&node);
    let noise = (0..3000_u32).flat_map(|number| {
        crc32c::crc32c(&number.wrapping_pow(3).to_be_bytes()).wrapping_mul(number).to_be_bytes()
    });
    let random = Record { value: Some(noise.collect::<Bytes>()), ..record("") };
    assert_eq!(kafka.produce("a", 0, &random).0, 0);
    kafka.send(9, &vec![produce_request("a", 0, plain(0)); 32]);
    assert!((0..32).all(|_| kafka.produced().unwrap().0 == 0));
    assert_eq!(batches_with_bundles(&scratch.log()), 0);

    assert_eq!(produce(&mut kafka, "a", 0, plain(0)).0, 0);
    assert_eq!(batches_with_bundles(&scratch.log()), 1);
}

/// BUNDLING-1.
#[test]
fn unusual_batches_are_stored_as_records() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    create_topic(&node, "a");
    // A new connection skips no attempt.
    let send = |name: &str, batch| produce(&mut Connection::to(&node), name, 0, batch).0;
    let mut without_time = records_of(0);
    without_time[7].timestamp = -1;
    assert_eq!(send("a", encoded(&without_time, Compression::Lz4)), 0);
    assert_eq!(send("a", encoded(&orders(0..5), Compression::Lz4)), 0);

    // The first record has two bytes for its length, and then its attributes.
    let mut with_attributes = plain(0);
    with_attributes[RECORDS_AT + 2] = 1;
    assert_eq!(send("a", resealed(with_attributes)), 0);
    let mut with_remainder = plain(0);
    with_remainder.push(0);
    assert_eq!(send("a", resealed(with_remainder)), Error::InvalidRecord.code());
    let mut cut_off = encoded(&records_of(0), Compression::Lz4);
    cut_off.truncate(cut_off.len() - 20);
    assert_eq!(send("a", resealed(cut_off)), Error::InvalidRecord.code());

    let arrival = [("message.timestamp.type", "LogAppendTime")];
    assert_eq!(Connection::to(&node).create("arrival", 1, &arrival), 0);
    assert_eq!(send("arrival", plain(0)), 0);
    run(&node, "stream create json --content-type application/json", &[]);
    assert_eq!(send("json", plain(0)), Error::InvalidRecord.code());
    assert_eq!(send("missing", plain(0)), Error::UnknownTopicOrPartition.code());
    assert_eq!(batches_with_bundles(&scratch.log()), 0);
}

#[test]
fn the_limits_of_a_topic_and_of_a_request_apply_to_bundles() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[("max.message.bytes", "5000")]), 0);
    assert_eq!(produce(&mut kafka, "a", 0, plain(0)).0, Error::MessageTooLarge.code());
    let mut ahead = records_of(0);
    ahead[9].timestamp = now_ms().cast_signed() + 1_000_000_000_000;
    let ahead = encoded(&ahead, Compression::Lz4);
    assert_eq!(produce(&mut kafka, "a", 0, ahead).0, Error::InvalidTimestamp.code());
    assert_eq!(produce(&mut kafka, "a", 0, encoded(&records_of(0), Compression::Lz4)), (0, 0));

    // The topic refuses each of these batches, and the request has no bytes left for the 18th.
    let long = encoded(&[record(&"x".repeat(4_000_000))], Compression::Lz4);
    let mut request = produce_request("a", 0, long);
    let partitions = &mut request.topic_data[0].partition_data;
    partitions.resize(18, partitions[0].clone());
    let refused = kafka.call(9, request).responses.remove(0).partition_responses;
    let message = |index: usize| refused[index].error_message.as_ref().unwrap().to_string();
    assert!(message(16).contains("max.message.bytes"), "{}", message(16));
    assert!(message(17).contains("more than 64 MiB"), "{}", message(17));
}

#[test]
fn bundles_and_short_batches_keep_their_order_and_are_stored_once() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    create_topic(&node, "a");
    let mut all = orders(0..165);
    for record in &mut all {
        (record.producer_id, record.producer_epoch) = (7, 0);
    }
    let batches = [
        (0..40, Compression::None),
        (40..80, Compression::Lz4),
        (80..85, Compression::None),
        (85..125, Compression::Zstd),
        (125..165, Compression::Lz4),
    ];
    let requests =
        batches.map(|(range, codec)| produce_request("a", 0, encoded(&all[range], codec)));
    let expected = [0, 40, 80, 85, 125].map(|offset| (0, offset));
    let send_all = |kafka: &mut Connection| {
        kafka.send(9, &requests);
        assert_eq!([(); 5].map(|()| kafka.produced().unwrap()), expected);
        assert_eq!(stored(kafka, "a"), contents_of(&all));
    };
    send_all(&mut Connection::to(&node));
    send_all(&mut Connection::to(&node));
    node.kill();
    let node = start(&scratch, &[]);
    send_all(&mut Connection::to(&node));

    // The bundles beside the short batch are not expanded.
    assert!(!is_stored_as_sent(&scratch, &encoded(&all[85..125], Compression::None)));
    assert!(is_stored_as_sent(&scratch, &encoded(&all[40..80], Compression::Lz4)));
}

#[test]
#[ignore = "slow"]
fn a_follower_forwards_records_and_the_leader_recognizes_their_retry() {
    let cluster = Cluster::manual(Loopback, &KAFKA);
    create_topic(&cluster.nodes[&1], "a");
    let idempotent = |number| {
        let mut records = records_of(number);
        for record in &mut records {
            (record.producer_id, record.producer_epoch) = (7, 0);
        }
        encoded(&records, Compression::Lz4)
    };
    let mut leader = Connection::to(&cluster.nodes[&1]);
    let mut follower = Connection::to(&cluster.nodes[&2]);
    assert_eq!(produce(&mut follower, "a", 0, idempotent(0)), (0, 0));
    assert_eq!(produce(&mut leader, "a", 0, idempotent(0)), (0, 0));
    assert_eq!(batches_with_bundles(&cluster.directory(1)), 0);
    assert_eq!(produce(&mut leader, "a", 0, idempotent(1)), (0, 40));
    assert_eq!(produce(&mut follower, "a", 0, idempotent(1)), (0, 40));
    assert_eq!(stored(&mut follower, "a"), contents_of(&orders(0..80)));
}

/// Together, these batches unpack to more than the memory for requests. Compressing all of them at
/// once would need three times as much.
#[test]
#[ignore = "slow"]
fn many_producers_of_bundles_stay_within_the_memory() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    create_topic(&node, "a");
    let long = [record(&"x".repeat(4_000_000))];
    let codecs = [Compression::None, Compression::Lz4, Compression::Zstd, Compression::Zstd];
    let batches = codecs.map(|codec| encoded(&long, codec));
    let connections: Vec<_> = (0..48).map(|_| Connection::to(&node)).collect();
    std::thread::scope(|scope| {
        for (mut kafka, batch) in connections.into_iter().zip(batches.iter().cycle()) {
            scope.spawn(move || assert_eq!(produce(&mut kafka, "a", 0, batch.clone()).0, 0));
        }
    });
    let peak = peak_bytes(&node);
    assert!(peak < SERVER_BYTES_MAX / 2, "{} MiB", peak >> 20);
}
