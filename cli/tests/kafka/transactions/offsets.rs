//! The offsets of groups in transactions, and the members that may send them.

use std::io::Read;

use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::OffsetFetchRequest;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;

use super::producer::Producer;
use super::{stable_offset, start_with_topic};
use crate::common::Scratch;
use crate::kafka::client::text;
use crate::kafka::groups::{join, join_without_sync};
use crate::kafka::{run, start};

/// Returns the error code.
fn stage_as(producer: &mut Producer, (member, generation): (&str, i32), offset: i64) -> i16 {
    assert_eq!(producer.try_add_group("billing"), 0);
    let request = producer.stage_request("billing", "a", 0, offset);
    producer.try_stage(request.with_member_id(text(member)).with_generation_id(generation))
}

/// COMMITS-4.
#[test]
fn a_pending_offset_is_unstable() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    let unstable = Error::UnstableOffsetCommit.code();
    producer.send("a", 0, None, "x");
    producer.stage("billing", "a", 1, 0);
    producer.stage("other", "a", 0, 0);
    assert_eq!(stable_offset(&mut producer.kafka), Ok(-1));
    producer.stage("billing", "a", 0, 1);
    assert_eq!(stable_offset(&mut producer.kafka), Err(unstable));
    let listed = run(&node, "transaction list", &[]);
    assert!(listed.contains("billing"), "the group waits: {listed}");
    producer.commit();
    assert_eq!(stable_offset(&mut producer.kafka), Ok(1));

    producer.stage("billing", "a", 0, 2);
    assert_eq!(producer.kafka.committed("a").unwrap().0, 1);
    let group = OffsetFetchRequestGroup::default().with_group_id(text("billing").into());
    let all = OffsetFetchRequest::default().with_groups(vec![group.with_topics(None)]);
    let found = producer.kafka.call(8, all.with_require_stable(true)).groups.remove(0);
    let codes: Vec<i16> = found.topics[0].partitions.iter().map(|one| one.error_code).collect();
    assert_eq!((found.error_code, codes), (0, vec![unstable, 0]));
    producer.abort();
    assert_eq!(stable_offset(&mut producer.kafka), Ok(1));

    // The last offset counts, even if the group has it already.
    producer.stage("billing", "a", 0, 2);
    producer.stage("billing", "a", 0, 1);
    producer.commit();
    assert_eq!(stable_offset(&mut producer.kafka), Ok(1));
}

#[test]
fn a_plain_commit_overtakes_a_pending_offset() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    // In the second round, the group has that offset already.
    for _ in 0..2 {
        producer.send("a", 0, None, "x");
        producer.stage("billing", "a", 0, 0);
        assert_eq!(producer.kafka.commit(("", -1), "a", 1), 0);
        producer.commit();
        assert_eq!(producer.kafka.committed("a"), Ok((1, "note".to_owned())));
    }
}

#[test]
fn a_stale_member_adds_no_offset() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    let (id, old) = join(&mut producer.kafka, "").unwrap();
    let (_, new) = join_without_sync(&mut producer.kafka, &id).unwrap();
    assert_eq!(stage_as(&mut producer, (&id, old), 1), Error::IllegalGeneration.code());
    assert_eq!(stage_as(&mut producer, ("stranger", new), 1), Error::UnknownMemberId.code());
    assert_eq!(stable_offset(&mut producer.kafka), Ok(-1));

    let without_member = producer.kafka.call(2, producer.stage_request("billing", "a", 0, 2));
    assert_eq!(without_member.topics[0].partitions[0].error_code, 0);
    assert_eq!(stage_as(&mut producer, (&id, new), 3), 0, "a rebalance is no obstacle");
    producer.commit();
    assert_eq!(stable_offset(&mut producer.kafka), Ok(3));
}

#[test]
fn a_restored_member_adds_offsets_but_an_adopted_one_does_not() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    let (id, generation) = join(&mut producer.kafka, "").unwrap();
    node.kill();
    let node = start(&scratch, &[]);
    producer.reconnect(&node);
    assert_eq!(stage_as(&mut producer, (&id, generation), 1), 0);
    producer.commit();

    // A group in a rebalance is not stored.
    let (_, generation) = join_without_sync(&mut producer.kafka, &id).unwrap();
    node.kill();
    let node = start(&scratch, &[]);
    producer.reconnect(&node);
    assert_eq!(stage_as(&mut producer, (&id, generation), 2), Error::UnknownMemberId.code());
    assert_eq!(stable_offset(&mut producer.kafka), Ok(1));
}

/// librdkafka looks for the coordinator of its group only when a connection begins or ends.
#[test]
#[ignore = "slow"]
fn a_librdkafka_that_sends_no_offsets_is_woken() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    assert_eq!(producer.kafka.call(0, producer.add_group_request("billing")).error_code, 0);
    assert_eq!(producer.try_add("a", 0), 0);
    assert_eq!(producer.kafka.socket.read(&mut [0]).unwrap(), 0);

    producer.reconnect(&node);
    producer.commit();
}
