//! When a Fetch sends a bundle, a batch that the log stores compressed, as a whole. The records
//! of consecutive bundles share a batch only if they were encoded anew.
#![allow(clippy::big_endian_bytes, reason = "Kafka's protocol is big-endian")]

use std::ops::Range;

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::records::{Compression, Record, TimestampType};
use serde_json::json;

use super::batches::{batches_with_bundles, content, encoded, fetched, orders};
use super::client::{Connection, fetch_request, produce_request, record, text};
use super::topics::replace_settings;
use super::transactions::producer::Producer;
use super::{KAFKA, create_topic, run, start};
use crate::common::Scratch;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};
use crate::http::s2::ask;

/// The numbers of the codecs in a batch.
const PLAIN: u8 = 0;
const GZIP: u8 = 1;
const LZ4: u8 = 3;
const ZSTD: u8 = 4;
const IN_LZ4: (&str, &str) = ("compression.type", "lz4");
const HEAD_BYTES: usize = 61;
const GREATEST_TIMESTAMP: Range<usize> = 35..43;

/// The offsets and the codec of each batch.
fn batches_in(partition: &PartitionData) -> Vec<(Range<i32>, u8)> {
    assert_eq!(partition.error_code, 0);
    let mut rest = &partition.records.as_ref().unwrap()[..];
    let mut batches = Vec::new();
    while !rest.is_empty() {
        let number_at = |at: usize| i32::from_be_bytes(rest[at..at + 4].try_into().unwrap());
        let [base_offset, length, last_offset_delta] = [4, 8, 23].map(number_at);
        batches.push((base_offset..base_offset + last_offset_delta + 1, rest[22] & 7));
        rest = &rest[12 + usize::try_from(length).unwrap()..];
    }
    batches
}

/// Checks that the application gets exactly the orders with these numbers.
#[track_caller]
fn assert_orders(partition: &PartitionData, numbers: impl IntoIterator<Item = i32>) {
    let expected = numbers.into_iter().flat_map(|number| orders(number..number + 1));
    let expected: Vec<String> = expected.map(|order| content(&order)).collect();
    let got: Vec<String> =
        fetched(partition).iter().filter(|one| !one.control).map(content).collect();
    assert_eq!(got, expected);
}

/// Sends the orders that get their numbers as offsets.
fn produce(kafka: &mut Connection, name: &str, numbers: Range<i32>, codec: Compression) {
    kafka.send(9, &[produce_request(name, 0, encoded(&orders(numbers.clone()), codec))]);
    assert_eq!(kafka.produced(), Some((0, numbers.start.into())));
}

fn request_from(offset: i32) -> FetchRequest {
    fetch_request("a", &[offset.into()], 1 << 20)
}

/// Starts a server whose topic `a` has three bundles of 40 orders, which were sent in this codec.
fn start_with_bundles(scratch: &Scratch, codec: Compression) -> Node {
    let node = start(scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 2, &[]), 0);
    for numbers in [0..40, 40..80, 80..120] {
        produce(&mut kafka, "a", numbers, codec);
    }
    assert_eq!(batches_with_bundles(&scratch.log()), 3);
    node
}

/// KAFKABUNDLES-1.
#[test]
fn a_bundle_has_the_codec_of_its_topic() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    produce(&mut kafka, "a", 0..40, Compression::Lz4);
    produce(&mut kafka, "a", 40..41, Compression::Lz4);
    produce(&mut kafka, "a", 41..81, Compression::None);
    assert_eq!(batches_with_bundles(&scratch.log()), 2);

    for (setting, version, codecs) in [
        ("producer", 12, [PLAIN; 3]),
        ("uncompressed", 12, [PLAIN; 3]),
        ("gzip", 12, [GZIP; 3]),
        ("lz4", 4, [LZ4; 3]),
        ("zstd", 10, [ZSTD; 3]),
        ("zstd", 9, [PLAIN; 3]),
    ] {
        replace_settings(&mut kafka, "a", &[("compression.type", setting)]);
        let partition = &kafka.call(version, request_from(0)).responses[0].partitions[0];
        let expected: Vec<_> = [0..40, 40..41, 41..81].into_iter().zip(codecs).collect();
        assert_eq!(batches_in(partition), expected, "{setting} in version {version}");
        assert_orders(partition, 0..81);
    }
}

#[test]
fn a_bundle_has_its_producers_bytes_and_the_head_of_other_batches() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[IN_LZ4]), 0);
    let mut records = orders(0..40);
    for record in &mut records {
        (record.producer_id, record.producer_epoch) = (7, 0);
    }
    let sent = encoded(&records, Compression::Lz4);
    kafka.send(9, &[produce_request("a", 0, sent.clone())]);
    assert_eq!(kafka.produced(), Some((0, 0)));

    let whole = kafka.fetch(request_from(0)).remove(0);
    let bytes = whole.records.as_ref().unwrap();
    assert_eq!(bytes[HEAD_BYTES..], sent[HEAD_BYTES..]);
    assert_eq!(bytes[GREATEST_TIMESTAMP], sent[GREATEST_TIMESTAMP]);

    let head_of = |partition: &PartitionData| {
        let one = fetched(partition).remove(0);
        assert_eq!(one.timestamp_type, TimestampType::Creation);
        let producer = (one.producer_id, one.producer_epoch, one.sequence);
        (producer, one.transactional, one.partition_leader_epoch)
    };
    let rewritten = kafka.fetch(request_from(1)).remove(0);
    assert_eq!(batches_in(&rewritten), [(1..40, LZ4)]);
    assert_eq!(head_of(&whole), head_of(&rewritten));
}

#[test]
fn a_fetch_begins_inside_a_bundle_also_after_a_trim() {
    let scratch = Scratch::new();
    let node = start_with_bundles(&scratch, Compression::Lz4);
    let mut kafka = Connection::to(&node);
    let whole = kafka.fetch(request_from(40)).remove(0);
    assert_eq!(batches_in(&whole), [(40..80, PLAIN), (80..120, PLAIN)]);
    assert_orders(&whole, 40..120);

    run(&node, "stream trim a~0 --before 41", &[]);
    for from in [41, 79] {
        let partition = kafka.fetch(request_from(from)).remove(0);
        assert_eq!(batches_in(&partition), [(from..80, PLAIN), (80..120, PLAIN)]);
        assert_orders(&partition, from..120);
    }
    let trimmed = kafka.fetch(request_from(40)).remove(0);
    assert_eq!(trimmed.error_code, super::Error::OffsetOutOfRange.code());
    assert_orders(&trimmed, []);
}

/// KAFKAFETCH-1.
#[test]
fn a_response_ends_before_a_bundle_that_does_not_fit() {
    for (setting, codec) in [("lz4", LZ4), ("producer", PLAIN)] {
        let scratch = Scratch::new();
        let node = start_with_bundles(&scratch, Compression::Lz4);
        let mut kafka = Connection::to(&node);
        replace_settings(&mut kafka, "a", &[("compression.type", setting)]);
        let length_of = |partition: &PartitionData| {
            i32::try_from(partition.records.as_ref().unwrap().len()).unwrap()
        };
        let all_bytes = length_of(&kafka.fetch(request_from(0))[0]);
        for (bytes_max, count) in [(all_bytes, 3), (all_bytes - 1, 2)] {
            let expected = [0..40, 40..80, 80..120].map(|offsets| (offsets, codec));
            for request in
                [fetch_request("a", &[0], bytes_max), request_from(0).with_max_bytes(bytes_max)]
            {
                assert_eq!(batches_in(&kafka.fetch(request)[0]), expected[..count]);
            }
        }

        // The first bundle may exceed the limit of its partition, but not that of the response.
        assert_eq!(batches_in(&kafka.fetch(fetch_request("a", &[80], 1))[0]), [(80..120, codec)]);
        let split = kafka.fetch(request_from(0).with_max_bytes(500)).remove(0);
        assert_orders(&split, [0]);
        assert_orders(&kafka.fetch(request_from(0).with_max_bytes(1))[0], [0]);
    }
}

/// librdkafka refuses a zstd batch that unpacks to more than it accepts as a response.
#[test]
fn no_zstd_batch_unpacks_beyond_the_limit_of_the_response() {
    let scratch = Scratch::new();
    let node = start_with_bundles(&scratch, Compression::None);
    let mut kafka = Connection::to(&node);
    replace_settings(&mut kafka, "a", &[("compression.type", "zstd")]);
    let whole = kafka.fetch(request_from(80)).remove(0);
    assert_eq!(batches_in(&whole), [(80..120, ZSTD)]);

    let stored_bytes = i32::try_from(whole.records.unwrap().len()).unwrap();
    let split = kafka.fetch(request_from(80).with_max_bytes(stored_bytes)).remove(0);
    let end = batches_in(&split)[0].0.end;
    assert!(end < 120);
    assert_orders(&split, 80..end);
}

#[test]
fn bundles_above_the_limit_of_their_partitions_share_a_response() {
    let scratch = Scratch::new();
    let node = start_with_bundles(&scratch, Compression::None);
    let mut kafka = Connection::to(&node);
    kafka.send(9, &[produce_request("a", 1, encoded(&orders(0..40), Compression::None))]);
    assert_eq!(kafka.produced(), Some((0, 0)));

    let partitions = kafka.fetch(fetch_request("a", &[0, 0], 1000));
    assert_orders(&partitions[0], 0..40);
    assert_orders(&partitions[1], 0..2);

    // The consumer must not be moved past the last bundle of a partition that had no space for it.
    let partitions = kafka.fetch(fetch_request("a", &[80, 0], 1 << 20).with_max_bytes(15_000));
    assert_eq!(batches_in(&partitions[0]), [(80..120, PLAIN)]);
    assert_eq!(batches_in(&partitions[1]), []);
}

#[test]
#[ignore = "slow"]
fn a_response_unpacks_to_a_bounded_length() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[IN_LZ4]), 0);
    let long = record(&"x".repeat(1_000_000));
    let records =
        [0, 1, 2, 3].map(|sequence| Record { offset: sequence.into(), sequence, ..long.clone() });
    let request = produce_request("a", 0, encoded(&records, Compression::Lz4));
    for number in 0..9 {
        kafka.send(9, std::slice::from_ref(&request));
        assert_eq!(kafka.produced(), Some((0, 4 * number)));
    }
    assert_eq!(batches_in(&kafka.fetch(request_from(0))[0]).last(), Some(&(28..32, LZ4)));
    assert_eq!(batches_in(&kafka.fetch(request_from(32))[0]), [(32..36, LZ4)]);
}

/// Sends orders in the producer's transaction. They get their numbers as offsets.
fn transact(producer: &mut Producer, numbers: Range<i32>, first_sequence: i32) {
    let mut records = orders(numbers.clone());
    for (sequence, record) in (first_sequence..).zip(&mut records) {
        record.sequence = sequence;
        record.transactional = true;
        (record.producer_id, record.producer_epoch) = (producer.producer_id, producer.epoch);
    }
    assert_eq!(producer.try_add("a", 0), 0);
    let request = produce_request("a", 0, encoded(&records, Compression::Lz4));
    producer.kafka.send(9, &[request.with_transactional_id(Some(text(&producer.id).into()))]);
    assert_eq!(producer.kafka.produced(), Some((0, numbers.start.into())));
}

/// KAFKAFETCH-4.
#[test]
fn only_bundles_of_committed_transactions_are_stable() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[IN_LZ4]), 0);
    let mut producer = Producer::init(&node, "shop");
    // The marker that ends a transaction takes an offset.
    transact(&mut producer, 0..40, 0);
    producer.commit();
    transact(&mut producer, 41..81, 40);
    producer.abort();
    transact(&mut producer, 82..122, 80);
    let mut fetch = |from, isolation_level| {
        kafka.fetch(request_from(from).with_isolation_level(isolation_level)).remove(0)
    };
    let bundles_in = |partition: &PartitionData| {
        let batches = batches_in(partition).into_iter();
        Vec::from_iter(batches.filter(|(_, codec)| *codec == LZ4).map(|(offsets, _)| offsets))
    };

    assert_eq!(bundles_in(&fetch(0, 0)), [0..40, 82..122]);
    assert_orders(&fetch(0, 1), 0..40);
    assert_orders(&fetch(41, 1), []);
    assert_eq!(batches_in(&fetch(82, 1)), []);

    producer.commit();
    let stable = fetch(0, 1);
    assert_eq!(bundles_in(&stable), [0..40, 82..122]);
    assert_orders(&stable, (0..40).chain(82..122));
    let mut data = fetched(&stable).into_iter().filter(|one| !one.control);
    assert!(data.all(|one| !one.transactional && one.producer_id == -1));
}

#[test]
fn a_bundle_with_an_erased_record_is_encoded_anew() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    let mut records = orders(0..40);
    records[20].key = Some("ann".into());
    kafka.send(9, &[produce_request("a", 0, encoded(&records, Compression::Lz4))]);
    assert_eq!(kafka.produced(), Some((0, 0)));
    produce(&mut kafka, "a", 40..80, Compression::Lz4);

    run(&node, "topic erase a --key ann --confirm --timeout 120", &[]);
    let partition = kafka.fetch(request_from(0)).remove(0);
    assert_eq!(batches_in(&partition)[..2], [(0..40, PLAIN), (40..80, PLAIN)]);
    assert_orders(&partition, (0..20).chain(21..80));
}

#[test]
fn an_old_consumer_steps_past_a_command_after_a_bundle() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[IN_LZ4]), 0);
    produce(&mut kafka, "a", 0..40, Compression::Lz4);
    let fence = json!({"records": [{"headers": [["", "fence"]], "body": "token"}]});
    assert_eq!(ask(&node, "POST", "streams/a/records", fence).0, 200);
    produce(&mut kafka, "a", 41..42, Compression::None);

    let partition = &kafka.call(10, request_from(0)).responses[0].partitions[0];
    assert_eq!(batches_in(partition), [(0..41, LZ4), (41..42, LZ4)]);
    assert_orders(partition, (0..40).chain([41]));
}

#[test]
#[ignore = "slow"]
fn a_follower_sends_a_bundle_whole_to_a_waiting_consumer() {
    let flags = [&KAFKA[..], &["--coordination", "manual"]].concat();
    let mut cluster = Cluster::prepared(Loopback, &flags);
    for id in 1..=3 {
        cluster.start(id);
    }
    cluster.promote(1);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    create_topic(&cluster.nodes[&1], "a");
    let mut producer = Connection::to(&cluster.nodes[&1]);
    replace_settings(&mut producer, "a", &[IN_LZ4]);
    let mut consumer = Connection::to(&cluster.nodes[&2]);

    // The log may still rise to the level that has bundles, and a follower that lags asks the
    // leader for records. Those are joined into one batch, whereas bundles stay apart.
    let mut from = 0;
    eventually("two bundles from a follower", || {
        let waiting = request_from(from).with_min_bytes(20_000).with_max_wait_ms(5000);
        consumer.send(12, &[waiting]);
        let halves = [from..from + 40, from + 40..from + 80];
        for numbers in halves.clone() {
            produce(&mut producer, "a", numbers, Compression::Lz4);
        }
        let partition = &consumer.receive::<FetchRequest>().unwrap().responses[0].partitions[0];
        from += 80;
        if partition.error_code != 0 || batches_in(partition) != halves.map(|half| (half, LZ4)) {
            return Err(format!("{partition:?}"));
        }
        assert_orders(partition, from - 80..from);
        Ok(())
    });
}
