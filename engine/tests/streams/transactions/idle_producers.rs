//! A log of level 10 forgets idle Kafka producers, and limits their number.

use std::ops::Range;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::server::{ProducerEpoch, ReplicaStreams, TransactionRequest};
use cairnlog_engine::streams::{LogList, ProducerBatch, StreamAppend, StreamError};

use super::fixture::{Leader, Producer, Writer, init, new_stream};
use crate::common::replicas::{LOG, Node};
use crate::common::{Random, config_of};
use crate::streams::logs::entry;

const MINUTE_MS: u32 = 60_000;
const HOUR_MS: u32 = 60 * MINUTE_MS;
const YEAR_MS: u64 = 365 * 24 * 3_600_000;
const START_MS: u64 = 1_800_000_000_000;
/// The producer that the tests watch in the stream `s`.
const WATCHED: u64 = 1 << 20;

/// One batch of one record for each of these producers.
fn batches(stream: &str, producers: Range<u64>, number: u32) -> StreamAppend<'_> {
    producers.fold(StreamAppend::to(stream), |part, producer| {
        part.record("x").with_batch(ProducerBatch::new(producer, 0, number, 1))
    })
}

fn watched(number: u32) -> StreamAppend<'static> {
    batches("s", WATCHED..WATCHED + 1, number)
}

/// Creates a stream with 100 producers for each of these numbers.
fn add_streams(leader: &Leader, numbers: Range<usize>) {
    let names: Vec<String> = numbers.map(|number| format!("p{number}")).collect();
    leader.run_many(names.iter().flat_map(|name| [new_stream(name), batches(name, 0..100, 0)]));
}

/// Its log has just too many producers to keep them all.
fn leader_of_many() -> Leader {
    let leader = Leader::new();
    leader.node.disk.set_now_ms(START_MS);
    leader.node.replica.raise_to_level_10().unwrap();
    add_streams(&leader, 0..101);
    leader
}

/// Lets the leader note the present end of its log, and then run for so long.
fn run_for(leader: &Leader, ms: u32) {
    leader.pass_ms(MINUTE_MS);
    leader.pass_ms(ms);
}

/// Whether the stream `s` recognizes the retry of a batch.
fn is_remembered(leader: &Leader, number: u32) -> bool {
    let before = leader.info("s").sequences;
    leader.run([watched(number)]);
    leader.info("s").sequences == before
}

fn saved_table(streams: &ReplicaStreams) -> Vec<u8> {
    let mut bytes = Vec::new();
    streams.begin_saving().write(&mut bytes).unwrap();
    bytes
}

#[test]
fn all_replicas_forget_the_producers_that_were_idle_for_a_day() {
    let leader = leader_of_many();
    leader.run([watched(0)]);
    let full_bytes = saved_table(&leader.streams).len();
    run_for(&leader, 23 * HOUR_MS);
    assert_eq!(saved_table(&leader.streams).len(), full_bytes);
    leader.run([watched(1)]);
    leader.pass_ms(HOUR_MS);
    assert!(saved_table(&leader.streams).len() < full_bytes / 10);
    assert!(is_remembered(&leader, 0) && is_remembered(&leader, 1), "it was active since");

    let follower = Node::new(2, LOG);
    follower.promise_to(&leader.node);
    follower.catch_up(&leader.node, &mut Random(1));
    follower.replica.set_commit_lsn(leader.node.log().durable_lsn());
    let followed = ReplicaStreams::open(&follower.replica).unwrap();
    followed.follow().unwrap();
    assert!(saved_table(&followed) == saved_table(&leader.streams));
}

/// FORGETTING-1.
#[test]
fn a_forgotten_producer_continues() {
    let leader = leader_of_many();
    // The clock of the node that issues this id is a day ahead, so it looks new afterwards.
    let id = ProducerBatch::producer_id(START_MS + u64::from(24 * HOUR_MS), 1, 7);
    leader.run([batches("s", id..id + 1, 0)]);
    run_for(&leader, 24 * HOUR_MS);

    let snapshot = leader.streams.begin_saving();
    leader.node.log().checkpoint_unless_taken(snapshot.lsn(), |out| snapshot.write(out)).unwrap();
    drop(snapshot);
    let Leader { node, streams } = leader;
    drop(streams);
    let leader = Leader { streams: ReplicaStreams::open(&node.replica).unwrap(), node };
    leader.streams.lead(Epoch::new(1)).unwrap();

    leader.run([batches("s", id..id + 1, 7), batches("s", id..id + 1, 7)]);
    assert_eq!(leader.info("s").sequences, 0..2, "it is remembered again");
    for (producer, expected) in [(id, 8), (id + 1, 0)] {
        let gap = leader.attempt(batches("s", producer..producer + 1, 9));
        assert!(matches!(gap, Err(StreamError::Number { expected: next, .. }) if next == expected));
    }
}

/// IDLE-PRODUCERS-1.
#[test]
fn only_the_time_of_one_leader_counts() {
    let leader = leader_of_many();
    leader.run([batches("t", 0..1, 0)]);
    run_for(&leader, 23 * HOUR_MS);
    leader.node.disk.set_now_ms(START_MS - YEAR_MS);
    leader.run([watched(0)]);
    leader.node.disk.set_now_ms(START_MS + YEAR_MS);
    run_for(&leader, 2 * HOUR_MS);
    assert!(is_remembered(&leader, 0), "its batch looks two years old");
    leader.run([batches("t", 0..1, 5)]);

    add_streams(&leader, 101..202);
    leader.node.disk.pass_ms(YEAR_MS);
    leader.lead_again();
    run_for(&leader, 23 * HOUR_MS);
    assert!(is_remembered(&leader, 0), "no producer could retry during the outage");
    leader.node.disk.set_now_ms(START_MS);
    leader.pass_ms(HOUR_MS);
    leader.run([batches("p101", 0..1, 5)]);
}

#[test]
fn the_operation_fits_into_a_short_record() {
    let mut config = config_of(1 << 20);
    config.record_bytes_max = 1024;
    let leader = Leader::with(config);
    leader.node.replica.raise_to_level_10().unwrap();
    let first = ProducerBatch::producer_id(START_MS, 1, 0);
    leader.run([batches("s", first..first + 100, 0)]);
    add_streams(&leader, 0..101);
    run_for(&leader, 24 * HOUR_MS);
    leader.run([batches("s", first..first + 1, 7)]);
}

#[test]
fn few_producers_and_those_of_level_9_stay() {
    let leader = Leader::new();
    leader.run([watched(0)]);
    add_streams(&leader, 0..101);
    run_for(&leader, 48 * HOUR_MS);
    assert!(is_remembered(&leader, 0), "release 0.1.5 cannot apply the operation");

    leader.run(["p0", "p1"].map(|name| StreamAppend::to(name).deleting()));
    leader.node.replica.raise_to_level_10().unwrap();
    run_for(&leader, 48 * HOUR_MS);
    assert!(is_remembered(&leader, 0));
}

#[test]
fn a_stream_that_has_forgotten_producers_still_finds_the_evicted_ones() {
    let leader = leader_of_many();
    leader.run([batches("s", 0..100, 0)]);
    leader.pass_ms(MINUTE_MS);
    leader.node.disk.pass_ms((24 * HOUR_MS - MINUTE_MS).into());
    // The earlier time makes this producer the first to be evicted.
    leader.node.disk.set_now_ms(START_MS - 1000);
    leader.run([watched(0)]);
    leader.node.disk.set_now_ms(START_MS - 500);
    leader.run_many((1..10).map(|hundred| batches("s", hundred * 100..hundred * 100 + 100, 0)));
    leader.pass_ms(MINUTE_MS);
    leader.run([batches("s", 0..1, 5)]);
    assert!(is_remembered(&leader, 0));
}

/// Release 0.1.5 keeps the producers that have ended, so a log can reach level 10 above its limit.
#[test]
fn a_new_leader_refuses_no_producer_before_it_could_forget_some() {
    let mut config = config_of(1 << 20);
    config.kafka_producers_max = 100;
    let leader = Leader::with(config);
    leader.run([batches("s", 0..100, 0)]);
    leader.node.replica.raise_to_level_10().unwrap();
    leader.run([batches("t", 0..1, 0)]);

    leader.node.disk.pass_ms((20 * MINUTE_MS).into());
    let refused = Err(StreamError::TooManyBatchProducers(100));
    assert_eq!(leader.attempt(batches("t", 1..2, 0)), refused);
    leader.lead_again();
    leader.run([batches("t", 1..2, 0)]);
    assert_eq!(leader.info("t").sequences, 0..2);
}

/// It has led for so long that it enforces this limit, in a cluster with 4 logs.
fn leader_with_limit(producers_max: usize) -> Leader {
    let mut config = config_of(1 << 20);
    config.kafka_producers_max = producers_max;
    let leader = Leader::with(config);
    leader.node.replica.raise_to_level_10().unwrap();
    leader.node.disk.pass_ms((20 * MINUTE_MS).into());
    let logs = (2..=4).map(|number| entry(number, "other/", 2, 3)).collect();
    leader.run([StreamAppend::set_logs(1, &LogList { version: 1, logs })]);
    leader
}

#[test]
fn new_producers_wait_at_the_limit_of_the_node() {
    let leader = leader_with_limit(320);
    leader.streams.set_other_producer_count(20);
    leader.run([watched(0)]);
    leader.run_many((0..299).map(|id| batches("s", id..id + 1, 0)));
    let refused = Err(StreamError::TooManyBatchProducers(320));
    assert_eq!(leader.attempt(batches("t", 0..1, 0)), refused);
    leader.run([watched(1), StreamAppend::to("t").record("without a producer")]);

    run_for(&leader, 14 * MINUTE_MS);
    assert_eq!(leader.attempt(batches("t", 0..1, 0)), refused);
    assert!(is_remembered(&leader, 1));
    leader.pass_ms(MINUTE_MS);
    leader.run([batches("t", 0..1, 0), watched(2)]);
}

#[test]
fn a_log_keeps_a_few_places_when_the_others_fill_the_node() {
    let leader = leader_with_limit(320);
    leader.streams.set_other_producer_count(320);
    leader.run((0..10).map(|id| batches("s", id..id + 1, 0)));
    let refused = Err(StreamError::TooManyBatchProducers(320));
    assert_eq!(leader.attempt(batches("s", 10..11, 0)), refused);

    run_for(&leader, 15 * MINUTE_MS);
    assert_eq!(leader.streams.producer_count(), 0, "the other logs count as crowding too");
}

#[test]
fn transactional_ids_that_came_and_went_lock_no_new_ones_out() {
    let leader = leader_with_limit(20);
    for wave in 0..5 {
        for id in wave * 20..wave * 20 + 20 {
            let name = format!("id {id}");
            let producer = Producer::with(&name, ProducerEpoch { producer: id, epoch: 0 });
            let part = batches("s", id..id + 1, 0).in_transaction(&producer.transaction);
            leader.run([init(&name, id), producer.begin(), part, producer.abort()]);
        }
        assert_eq!(leader.streams.producer_count(), 20);
        run_for(&leader, 15 * MINUTE_MS);
    }
}

/// IDLE-PRODUCERS-2.
#[test]
fn an_open_transaction_keeps_its_producer() {
    let leader = leader_with_limit(20);
    let request =
        TransactionRequest::Init { timeout_ms: HOUR_MS, new_producer: WATCHED, known: None };
    let producer = Producer::with("slow", ProducerEpoch { producer: WATCHED, epoch: 0 });
    let batch = || watched(0).in_transaction(&producer.transaction);
    leader.run([StreamAppend::to_transactional_id("slow", request), producer.begin(), batch()]);
    leader.run((0..19).map(|id| batches("s", id..id + 1, 0)));

    run_for(&leader, 15 * MINUTE_MS);
    assert_eq!(leader.streams.producer_count(), 1);
    leader.run([batch()]);
    assert_eq!(leader.info("s").sequences, 0..20, "the retry is recognized");
    leader.run([producer.commit()]);
}
