//! What consumers and workers get of open and aborted transactions (KAFKAFETCH-4).

use std::time::{Duration, Instant};

use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{FetchRequest, ListOffsetsRequest};
use kafka_protocol::records::Record;

use super::producer::{Producer, read_committed};
use super::{READ_COMMITTED, READ_UNCOMMITTED, ends, start_with_topic};
use crate::common::serving::{Node, eventually};
use crate::common::{Scratch, stdout_of};
use crate::kafka::client::{Connection, fetch_request, record, records_in, topic};

fn request_from(offset: i64, isolation_level: i8) -> FetchRequest {
    fetch_request("a", &[offset], 1 << 20).with_isolation_level(isolation_level)
}

/// The offset of each record, and whether it is a marker.
fn offsets_in(partition: &PartitionData) -> Vec<(i64, bool)> {
    assert_eq!(partition.error_code, 0);
    records_in(partition).iter().map(|record| (record.offset, record.control)).collect()
}

/// Checks a partition whose offsets 0 and 1 are aborted, and whose offset 2 is open.
pub(super) fn assert_hole_ends_at_stable_end(node: &Node) {
    let fetch = |version, from| {
        eventually("a fetch", || {
            let mut response =
                Connection::to(node).call(version, request_from(from, READ_COMMITTED));
            let found = response.responses.remove(0).partitions.remove(0);
            if found.last_stable_offset == 2 && found.error_code == 0 {
                Ok(found)
            } else {
                Err(format!("{found:?}"))
            }
        })
    };
    for from in [0, 1] {
        assert_eq!(offsets_in(&fetch(12, from)), [(1, true)]);
        // Old clients would deliver a marker. They get a batch that ends with the hole.
        for version in [4, 10] {
            let found = fetch(version, from);
            assert_eq!(offsets_in(&found), [(from - 1, true)]);
            let last_offset_delta = found.records.unwrap()[26];
            assert_eq!(from - 1 + i64::from(last_offset_delta), 1);
        }
    }
    assert!(offsets_in(&fetch(12, 2)).is_empty());
}

#[test]
fn a_hole_carries_no_reader_into_an_open_transaction() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let [mut aborted, mut open] = ["t", "u"].map(|id| Producer::init(&node, id));
    aborted.send("a", 0, None, "aborted");
    aborted.send("a", 0, None, "aborted");
    open.send("a", 0, None, "open");
    aborted.send("a", 0, None, "aborted");
    aborted.abort();
    assert_eq!(ends(&node), (2, 5));
    assert_hole_ends_at_stable_end(&node);
    let uncommitted = open.kafka.fetch(request_from(0, READ_UNCOMMITTED));
    assert_eq!(offsets_in(&uncommitted[0]), [(2, false), (4, true)]);

    let work = || stdout_of(node.client("work --topic a --consumer w --once").args(["--", "cat"]));
    assert_eq!(work(), b"");
    open.commit();
    assert_eq!(work(), b"open\n");
    assert_eq!(read_committed(&node, "a", 0), ["open"]);
}

#[test]
fn an_old_consumer_gets_markers_only_if_it_ignores_a_span() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    let mut kafka = Connection::to(&node);
    let mut fetch = |from| {
        let response = kafka.call(10, request_from(from, READ_COMMITTED));
        offsets_in(&response.responses[0].partitions[0])
    };
    let mut abort_three = || {
        for _ in 0..3 {
            producer.send("a", 0, None, "aborted");
        }
        producer.abort();
    };

    // Like kafka-go, the consumer first continues after the span.
    abort_three();
    assert_eq!(fetch(0), [(-1, true)]);
    abort_three();
    assert_eq!(fetch(4)[0], (3, true));
    assert_eq!(fetch(5), [(7, true)]);
}

#[test]
fn a_full_response_skips_no_record_of_another_partition() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let [mut aborted, mut open] = ["t", "u"].map(|id| Producer::init(&node, id));
    for partition in [0, 1] {
        aborted.send("a", partition, None, "aborted");
        assert_eq!(open.kafka.produce("a", partition, &record("plain")), (0, 1));
        open.send("a", partition, None, "open");
    }
    aborted.abort();
    let request = fetch_request("a", &[0, 0], 1).with_max_bytes(1);
    let found = open.kafka.fetch(request.with_isolation_level(READ_COMMITTED));
    assert_eq!(found.iter().flat_map(offsets_in).collect::<Vec<_>>(), [(1, false)]);
}

#[test]
fn a_fetch_after_the_stable_end_waits_for_the_outcome() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    let mut kafka = Connection::to(&node);
    for end in [Producer::commit, Producer::abort] {
        let plain = producer.send("a", 0, None, "open") + 1;
        assert_eq!(kafka.produce("a", 0, &record("plain")), (0, plain));
        let request = request_from(plain, READ_COMMITTED).with_min_bytes(1);
        let started = Instant::now();
        assert!(offsets_in(&kafka.fetch(request.clone().with_max_wait_ms(100))[0]).is_empty());
        assert!(started.elapsed() >= Duration::from_millis(100));

        kafka.send(12, &[request.with_max_wait_ms(30_000)]);
        producer.send("a", 0, None, "wakes nobody");
        end(&mut producer);
        let woken = kafka.receive::<FetchRequest>().unwrap();
        assert_eq!(offsets_in(&woken.responses[0].partitions[0])[0], (plain, false));
    }
}

#[test]
fn list_offsets_follows_the_isolation_level() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let [mut aborted, mut open] = ["t", "u"].map(|id| Producer::init(&node, id));
    // The records in transactions have the timestamp 1000.
    assert_eq!(open.kafka.produce("a", 0, &Record { timestamp: 500, ..record("x") }), (0, 0));
    aborted.send("a", 0, None, "aborted");
    open.send("a", 0, None, "open");
    assert_eq!(open.kafka.produce("a", 0, &Record { timestamp: 2000, ..record("x") }), (0, 3));
    aborted.abort();

    let mut kafka = Connection::to(&node);
    // The greatest timestamp, the start, the end, and four times.
    let mut offsets = |isolation_level| {
        [-3, -2, -1, 500, 501, 1001, 2001].map(|time| {
            let partition = ListOffsetsPartition::default().with_timestamp(time);
            let wanted = ListOffsetsTopic::default().with_name(topic("a"));
            let request = ListOffsetsRequest::default()
                .with_isolation_level(isolation_level)
                .with_topics(vec![wanted.with_partitions(vec![partition])]);
            let found = kafka.call(7, request).topics.remove(0).partitions.remove(0);
            assert_eq!(found.error_code, 0, "{time}");
            found.offset
        })
    };
    assert_eq!(offsets(READ_COMMITTED), [0, 0, 2, 0, -1, -1, -1]);
    assert_eq!(offsets(READ_UNCOMMITTED), [3, 0, 5, 0, 2, 3, -1]);
    open.commit();
    assert_eq!(offsets(READ_COMMITTED), [3, 0, 6, 0, 2, 3, -1]);
}
