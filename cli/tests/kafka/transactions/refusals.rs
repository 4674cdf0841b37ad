//! Bad input and limits: each gets Kafka's code and a warning, and loses nothing.

use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::FindCoordinatorRequest;
use kafka_protocol::records::Record;

use super::producer::{HOUR_MS, Producer, init_request, read_committed};
use super::start_with_topic;
use crate::common::Scratch;
use crate::common::serving::{Node, eventually};
use crate::kafka::client::{Connection, numbered, text};
use crate::kafka::start;

fn code_of_init(node: &Node, id: &str, timeout_ms: i32) -> i16 {
    Connection::to(node).call(4, init_request(id, timeout_ms)).error_code
}

#[test]
fn an_invalid_id_or_timeout_is_refused() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let invalid = Error::InvalidRequest.code();
    for id in [&"x".repeat(32_000), &"x".repeat(1001), "", "a\nb"] {
        assert_eq!(code_of_init(&node, id, HOUR_MS), invalid);
    }
    assert!(node.wait_for_log(&["invalid transactional id"]).len() < 4096);
    for timeout_ms in [-1, 0, HOUR_MS + 1] {
        assert_eq!(code_of_init(&node, "t", timeout_ms), Error::InvalidTransactionTimeout.code());
    }
    node.wait_for_log(&["is 3600001", "--kafka-transaction-timeout-max"]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.call(4, init_request("t", 1).with_producer_epoch(0)).error_code, invalid);
    node.wait_for_log(&["lacks a producer or epoch"]);
    let find = FindCoordinatorRequest::default().with_key(text("t"));
    let codes = [1, 2].map(|kind| kafka.call(3, find.clone().with_key_type(kind)).error_code);
    assert_eq!(codes, [0, invalid]);

    for id in [&"x".repeat(1000), "/", "../a//b/", " Sink: größe~1 -> \"*\" "] {
        assert_eq!(code_of_init(&node, id, HOUR_MS), 0, "{id}");
    }
}

#[test]
fn a_flag_limits_the_timeout() {
    let scratch = Scratch::new();
    let node = start(&scratch, &["--kafka-transaction-timeout-max", "2h"]);
    assert_eq!(code_of_init(&node, "t", 2 * HOUR_MS + 1), Error::InvalidTransactionTimeout.code());
    assert_eq!(code_of_init(&node, "t", 2 * HOUR_MS), 0);
}

/// HOLELIMIT-1.
#[test]
fn the_limit_for_holes_is_reported_and_can_be_raised() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &["--abort-hole-bytes-max", "16"]);
    let mut producer = Producer::init(&node, "t");
    for _ in 0..9 {
        producer.send("a", 0, None, "kept");
        producer.commit();
        producer.send("a", 0, None, "aborted");
        producer.abort();
    }
    assert_eq!(producer.try_add("a", 0), 0);
    assert_eq!(producer.try_produce("a", 0, None, "x"), Err(Error::PolicyViolation.code()));
    node.wait_for_log(&["limit of 16 bytes", "abort_hole_bytes_max"]);
    producer.abort();
    eventually("the problem", || {
        let output = node.client("status").output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if text.contains("112%") { Ok(()) } else { Err(text) }
    });
    node.stop();

    let node = start(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    producer.send("a", 0, None, "kept");
    producer.commit();
    assert_eq!(read_committed(&node, "a", 0), ["kept"; 10]);
}

/// An id that has made room for others is as unknown as that of another server.
#[test]
fn an_unknown_id_is_fenced_only_at_the_end() {
    let [earlier, scratch] = [(); 2].map(|()| Scratch::new());
    let mut producer = Producer::init(&start(&earlier, &[]), "t");
    let node = start(&scratch, &[]);
    producer.reconnect(&node);
    let fenced = Error::ProducerFenced.code();
    assert_eq!(producer.try_commit(), fenced, "in a log without streams");

    assert_eq!(producer.kafka.create("a", 1, &[]), 0);
    let unknown = Error::InvalidProducerIdMapping.code();
    assert_eq!([producer.try_add("a", 0), producer.try_add_group("billing")], [unknown; 2]);
    assert_eq!(producer.try_produce("a", 0, None, "x"), Err(unknown));
    assert_eq!(producer.try_stage(producer.stage_request("billing", "a", 0, 0)), unknown);
    assert_eq!(producer.try_commit(), fenced);
    node.wait_for_log(&["transactional id \"t\"", "the producer is unknown"]);

    // The id begins at epoch 0 again, with another producer.
    assert_eq!(Producer::init(&node, "t").epoch, producer.epoch);
    assert_eq!([producer.try_add("a", 0), producer.try_commit()], [unknown, fenced]);
}

#[test]
fn a_bad_request_leaves_the_transaction_intact() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    producer.send("a", 0, None, "before");

    let missing = Error::UnknownTopicOrPartition.code();
    let added = producer.kafka.call(3, producer.add_request("a", &[1, 2, -1]));
    let results = &added.results_by_topic_v3_and_below[0].results_by_partition;
    let codes: Vec<i16> = results.iter().map(|one| one.partition_error_code).collect();
    assert_eq!(codes, [Error::OperationNotAttempted.code(), missing, missing]);
    assert_eq!(producer.try_stage(producer.stage_request("billing", "b", 0, 0)), missing);
    let no_group = producer.stage_request("", "a", 0, 0);
    assert_eq!(producer.try_stage(no_group), Error::InvalidGroupId.code());

    let without_id = Record { transactional: true, ..numbered("x", 0) };
    let denied = Error::TransactionalIdAuthorizationFailed.code();
    assert_eq!(producer.kafka.produce("a", 0, &without_id), (denied, -1));
    node.wait_for_log(&["its request has no transactional id"]);
    let marker = Record { control: true, ..without_id };
    assert_eq!(producer.kafka.produce("a", 0, &marker), (Error::InvalidRecord.code(), -1));
    let no_epoch = producer.commit_request().with_producer_epoch(-1);
    assert_eq!(producer.kafka.call(3, no_epoch).error_code, Error::InvalidProducerIdMapping.code());
    node.wait_for_log(&["lacks a producer or epoch"]);

    producer.send("a", 0, None, "after");
    producer.commit();
    assert_eq!(read_committed(&node, "a", 0), ["before", "after"]);
}

/// STAGING-2.
#[test]
fn a_transaction_at_its_limit_still_commits() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    producer.stage("billing", "a", 0, 0);
    let mut codes = (0..100).map(|group| {
        let mut request = producer.stage_request(&format!("g{group}"), "a", 0, 0);
        request.topics[0].partitions[0].committed_metadata = Some(text(&"\u{1}".repeat(4096)));
        producer.try_stage(request)
    });
    assert_eq!(codes.find(|code| *code != 0), Some(Error::PolicyViolation.code()));
    node.wait_for_log(&["transactional id \"t\"", "exceed the limit"]);
    producer.commit();
    assert_eq!(producer.kafka.committed("a").unwrap().0, 0);
}
