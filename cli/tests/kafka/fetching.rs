//! How a Fetch divides its response among partitions, and compresses it.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use cairnlog_kafka::wire::{Batch, UNPACKED_BYTES_MAX};
use kafka_protocol::messages::FetchRequest;
use serde_json::Value;

use super::client::{Connection, fetch_request, record, records_in, text};
use super::{Error, run, start};
use crate::common::Scratch;
use crate::common::serving::Node;

/// The byte of a batch that has the number of its codec.
const CODEC_AT: usize = 22;

#[test]
fn a_backlog_leaves_capacity_for_a_new_record() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 13, &[]), 0);
    for number in 0..48 {
        assert_eq!(kafka.produce("a", number / 4, &record(&"x".repeat(1000))).0, 0);
    }
    assert_eq!(kafka.produce("a", 12, &record("alert")).0, 0);

    let partitions = kafka.fetch(fetch_request("a", &[0; 13], 1 << 20).with_max_bytes(20_000));
    assert_eq!(records_in(&partitions[12]).len(), 1);
    let bytes: usize = partitions.iter().map(|one| one.records.as_ref().unwrap().len()).sum();
    assert!((15_000..=20_000).contains(&bytes), "{bytes}");
}

/// KAFKAFETCH-3, with records above the limit of the response, or of their partition.
#[test]
fn partitions_take_turns() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 3, &[]), 0);
    for number in 0..9 {
        assert_eq!(kafka.produce("a", number / 3, &record("a plum")).0, 0);
    }
    for (bytes_max, partition_bytes) in [(1, 1 << 20), (1 << 20, 1)] {
        let mut kafka = Connection::to(&node);
        let mut offsets = [0_i64; 3];
        for _ in 0..6 {
            let request = fetch_request("a", &offsets, partition_bytes).with_max_bytes(bytes_max);
            for (next, partition) in offsets.iter_mut().zip(kafka.fetch(request)) {
                for found in records_in(&partition) {
                    assert_eq!(found.offset, *next);
                    *next += 1;
                }
            }
        }
        assert_eq!(offsets, [2; 3]);
    }
}

#[test]
fn a_fetch_has_the_codec_of_its_topic() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    let value = "a plum ".repeat(1000);
    for (codec, name) in (0_u8..).zip(["producer", "gzip", "snappy", "lz4", "zstd"]) {
        assert_eq!(kafka.create(name, 2, &[("compression.type", name)]), 0);
        assert_eq!(kafka.produce(name, 1, &record(&value)).0, 0);
        // The setting is stored with partition 0, which this consumer does not ask for.
        let mut request = fetch_request(name, &[0, 0], 1 << 20);
        request.topics[0].partitions.remove(0);
        let bytes = kafka.fetch(request).remove(0).records.unwrap();
        assert_eq!(bytes[CODEC_AT], codec);
        let batch = Batch::parse(&bytes).unwrap();
        let unpacked = batch.unpack(UNPACKED_BYTES_MAX).unwrap();
        let records = batch.records(unpacked.into_owned().into(), |_| ()).unwrap();
        assert_eq!(records.iter().next().unwrap().value, Some(value.as_bytes()));
    }

    let before_zstd = kafka.call(9, fetch_request("zstd", &[0, 0], 1 << 20));
    assert_eq!(before_zstd.responses[0].partitions[1].records.as_ref().unwrap()[CODEC_AT], 0);
}

/// DESCRIPTIONS-2.
#[test]
fn a_connection_sees_each_change_of_its_partitions() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    let mut consumer = Connection::to(&node);
    let mut look = |offsets: &[i64]| {
        let request = fetch_request("a", offsets, 1 << 20).with_max_wait_ms(0);
        let last = consumer.fetch(request).pop().unwrap();
        (last.error_code, last.log_start_offset, last.high_watermark)
    };
    assert_eq!(kafka.create("a", 2, &[]), 0);
    assert_eq!(look(&[0, 0]), (0, 0, 0));
    assert_eq!(kafka.produce("a", 1, &record("a plum")).0, 0);
    assert_eq!(look(&[0]), (0, 0, 0), "this request leaves the changed partition out");
    assert_eq!(look(&[0, 0]), (0, 0, 1));
    run(&node, "topic trim a --before end", &[]);
    assert_eq!(look(&[0, 1]), (0, 1, 1));
    assert_eq!(look(&[0, 0]), (Error::OffsetOutOfRange.code(), -1, -1));

    run(&node, "topic delete a", &[]);
    assert_eq!(kafka.create("a", 2, &[]), 0);
    assert_eq!(look(&[0, 0]), (0, 0, 0));
    assert_eq!(kafka.produce("a", 1, &record("a pear")).0, 0);
    assert_eq!(look(&[0, 0]), (0, 0, 1));
    run(&node, "topic delete a", &[]);
    assert_eq!(look(&[0, 0]).0, Error::UnknownTopicOrPartition.code());
}

#[test]
fn long_and_short_records_share_a_response() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 3, &[]), 0);
    let values = ["x".repeat(100_000), "short".to_owned(), "y".repeat(900_000)];
    for (partition, value) in (0..).zip(&values) {
        assert_eq!(kafka.produce("a", partition, &record(value)).0, 0);
    }
    for version in [11, 12] {
        let response = kafka.call(version, fetch_request("a", &[0; 3], 1 << 20));
        let records = response.responses[0].partitions.iter().flat_map(records_in);
        assert!(records.map(|found| found.value.unwrap()).eq(values.clone()));
    }
}

/// KAFKAAHEAD-1. The server has prepared the third of three consecutive responses.
#[test]
fn a_replay_notices_seeks_and_removals() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 2, &[]), 0);
    let value = |partition: i32, offset: i64| format!("{partition}{offset}").repeat(80_000);
    for offset in 0..6 {
        for partition in 0..2 {
            assert_eq!(kafka.produce("a", partition, &record(&value(partition, offset))).0, 0);
        }
    }
    for (turn, offset) in [0, 1, 2, 3, 0, 1, 2].into_iter().enumerate() {
        let mut request = fetch_request("a", &[offset; 2], 200_000).with_max_bytes(1 << 20);
        request.topics[0].partitions.rotate_left(turn % 2);
        for partition in kafka.fetch(request) {
            let values = records_in(&partition).into_iter().map(|found| found.value.unwrap());
            assert!(values.eq([value(partition.partition_index, offset)]), "turn {turn}");
        }
    }
    run(&node, "topic trim a --before 4", &[]);
    for partition in kafka.fetch(fetch_request("a", &[3; 2], 200_000).with_max_bytes(1 << 20)) {
        assert_eq!(partition.error_code, Error::OffsetOutOfRange.code());
    }
}

#[test]
#[ignore = "slow"]
fn a_slow_consumer_gets_shorter_responses_and_is_named() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    for _ in 0..90 {
        assert_eq!(kafka.produce("a", 0, &record(&"x".repeat(100_000))).0, 0);
    }
    let request = || fetch_request("a", &[0], 16 << 20).with_max_bytes(16 << 20);

    let mut slow = Connection::to(&node);
    slow.client_id = text("snail");
    slow.send(12, &[request()]);
    slow.socket.peek(&mut [0]).unwrap();
    // It is named while its first response still waits.
    node.wait_for_log(&["takes its responses slowly"]);
    assert_eq!(slow_responses_of(&node, "snail"), 1);
    let first = slow.receive::<FetchRequest>().unwrap().responses.remove(0).partitions;
    assert!(records_in(&first[0]).len() > 80);
    assert!((1..=10).contains(&records_in(&slow.fetch(request())[0]).len()));
    assert!(records_in(&kafka.fetch(request())[0]).len() > 80, "others are not affected");
}

#[test]
#[ignore = "slow"]
fn a_slow_http_client_is_named() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    for _ in 0..90 {
        assert_eq!(kafka.produce("a", 0, &record(&"x".repeat(100_000))).0, 0);
    }
    let mut socket = TcpStream::connect(&node.http).unwrap();
    let request = "GET /v1/streams/a/records?seq_num=0&count=90 HTTP/1.0\r\n\
                   Accept: text/event-stream\r\nUser-Agent: slug\r\n\r\n";
    socket.write_all(request.as_bytes()).unwrap();
    socket.peek(&mut [0]).unwrap();
    std::thread::sleep(Duration::from_secs(3));
    assert!(socket.read_to_end(&mut Vec::new()).unwrap() > 9_000_000);
    assert!(slow_responses_of(&node, "slug") >= 1);
}

fn slow_responses_of(node: &Node, client_id: &str) -> u64 {
    let list: Value = serde_json::from_str(&run(node, "clients", &["--format", "json"])).unwrap();
    let mut clients = list["clients"].as_array().unwrap().iter();
    let client = clients.find(|one| one["client_id"] == client_id).unwrap();
    client["slow_responses"].as_u64().unwrap()
}
