//! Producers that are many, that stay for long, or whose node cannot store their batches.

use std::time::{Duration, Instant};

use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::{
    FetchRequest, IncrementalAlterConfigsRequest, InitProducerIdRequest,
};
use kafka_protocol::records::Record;

use super::client::{Connection, batch_of, fetch_request, numbered, produce_request, record, text};
use super::{KAFKA, create_topic, run, start};
use crate::common::mounted::Mounted;
use crate::common::releases::{HELD, released};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{ANY_PORTS, Node, eventually, serve_directory};
use crate::common::{NO_PACKING, Scratch, cairnlog, of_program};

pub(super) fn new_producer(kafka: &mut Connection) -> i64 {
    kafka.call(4, InitProducerIdRequest::default().with_transactional_id(None)).producer_id.0
}

pub(super) fn record_of(producer_id: i64, sequence: i32) -> Record {
    Record { producer_id, ..numbered("x", sequence) }
}

/// Row K12 of FAULTS.md.
#[test]
#[ignore = "long"]
fn a_retry_is_recognized_after_many_producers_and_a_failover() {
    let mut cluster = Cluster::manual(Loopback, &KAFKA);
    create_topic(&cluster.nodes[&1], "a");
    let mut kafka = Connection::to(&cluster.nodes[&2]);
    let quiet = new_producer(&mut kafka);
    assert_eq!(kafka.produce("a", 0, &record_of(quiet, 0)), (0, 0));
    for _ in 0..30 {
        let ids = [(); 50].map(|()| new_producer(&mut kafka));
        kafka.send(9, &ids.map(|id| produce_request("a", 0, batch_of(&record_of(id, 0)))));
        assert_eq!(ids.map(|_| kafka.produced().unwrap().0), [0; 50]);
    }
    cluster.wait_until_equal(1);
    cluster.kill(1);
    cluster.promote(3);

    let mut kafka = Connection::to(&cluster.nodes[&3]);
    let new = new_producer(&mut kafka);
    let out_of_order = (Error::OutOfOrderSequenceNumber.code(), -1);
    assert_eq!(kafka.produce("a", 0, &record_of(quiet, 0)), (0, 0));
    assert_eq!(kafka.produce("a", 0, &record_of(quiet, 2)), out_of_order);
    assert_eq!(kafka.produce("a", 0, &record_of(new, 1)), out_of_order);
    assert_eq!(kafka.produce("a", 0, &record_of(quiet, 1)), (0, 1501));
    assert_eq!(kafka.metadata(None).topics.len(), 1);
}

/// The two versions save producers in different forms. Each stop writes a checkpoint.
#[test]
#[ignore = "needs the last release"]
fn a_retry_is_recognized_after_a_downgrade_and_an_upgrade() {
    let scratch = Scratch::new();
    let node = start(&scratch, &HELD);
    create_topic(&node, "a");
    let mut kafka = Connection::to(&node);
    let id = new_producer(&mut kafka);
    assert_eq!(kafka.produce("a", 0, &record_of(id, 0)), (0, 0));
    node.stop();

    let mut command = of_program(&released(), &cairnlog("serve", &scratch.log()));
    let old = Node::start_ready(command.args(ANY_PORTS).args(KAFKA));
    let mut kafka = Connection::to(&old);
    assert_eq!(kafka.produce("a", 0, &record_of(id, 0)), (0, 0));
    assert_eq!(kafka.produce("a", 0, &record_of(id, 1)), (0, 1));
    old.stop();

    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.produce("a", 0, &record_of(id, 1)), (0, 1));
    assert_eq!(kafka.produce("a", 0, &record_of(id, 2)), (0, 2));
}

#[test]
fn a_busy_producer_learns_of_a_trim_and_of_another_timestamp_type() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    create_topic(&node, "a");
    let mut kafka = Connection::to(&node);
    let mut wait_for = |start: i64, has_time: bool| {
        eventually("a current response", || {
            let response = kafka.call(9, produce_request("a", 0, batch_of(&record("x"))));
            let stored = &response.responses[0].partition_responses[0];
            let found = (stored.log_start_offset, stored.log_append_time_ms > 0);
            if found == (start, has_time) { Ok(()) } else { Err(format!("{stored:?}")) }
        });
    };
    wait_for(0, false);
    run(&node, "stream trim", &["a", "--before", "1"]);
    wait_for(1, false);
    let config = AlterableConfig::default().with_name(text("message.timestamp.type"));
    let resource = AlterConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(text("a"))
        .with_configs(vec![config.with_value(Some(text("LogAppendTime")))]);
    let alter = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
    assert_eq!(Connection::to(&node).call(1, alter).responses[0].error_code, 0);
    wait_for(1, true);
}

/// PRODUCE-1.
/// Row D23 of FAULTS.md.
#[test]
#[ignore = "needs root"]
fn a_producer_waits_for_a_full_disk() {
    let scratch = Scratch::new();
    let mounted = Mounted::in_memory(scratch.path(), 24 << 20);
    let filler = mounted.folder().join("filler");
    std::fs::write(&filler, vec![1; 12 << 20]).unwrap();
    // Fixed, uncompressed segments fill the small disk predictably.
    let flags = [KAFKA, ["--segment-bytes", "2MiB"], NO_PACKING].concat();
    let node = serve_directory(&mounted.folder().join("log"), &flags);
    create_topic(&node, "a");
    let long = record(&"x".repeat(200_000));
    let fill = || {
        let mut kafka = Connection::to(&node);
        let code = (0..200).map(|_| kafka.produce("a", 0, &long).0).find(|code| *code != 0);
        assert_eq!(code, Some(Error::KafkaStorageError.code()));
        kafka
    };
    let mut patient = fill();
    let mut hasty = fill();
    node.wait_for_log(&["a Kafka client cannot write"]);

    std::fs::remove_file(&filler).unwrap();
    eventually("the retry", || match patient.produce("a", 0, &long) {
        (0, _) => Ok(()),
        refused => Err(format!("{refused:?}")),
    });
    assert_eq!(patient.produce("a", 0, &record("next")).0, 0);
    assert_eq!(hasty.produce("a", 0, &record("next")).0, Error::NotLeaderOrFollower.code());
}

/// To a node, the end of both others looks like being cut off from them.
/// Row N11 of FAULTS.md.
#[test]
#[ignore = "alone: asserts a time of 10 s"]
fn a_node_that_is_cut_off_holds_no_request() {
    let mut cluster = Cluster::automatic(Loopback, &KAFKA);
    cluster.lead(1, 1);
    create_topic(&cluster.nodes[&1], "a");
    let [mut producer, mut consumer, mut member] =
        [(); 3].map(|()| Connection::to(&cluster.nodes[&1]));
    eventually("three brokers", || match member.metadata(Some("a")).brokers.len() {
        3 => Ok(()),
        count => Err(count.to_string()),
    });
    assert_eq!(producer.produce("a", 0, &numbered("x", 0)), (0, 0));
    let fetch = fetch_request("a", &[1], 1000).with_min_bytes(1).with_max_wait_ms(30_000);
    consumer.send(12, &[fetch]);

    cluster.kill(2);
    cluster.kill(3);
    let cut = Instant::now();
    assert_ne!(producer.produce("a", 0, &numbered("x", 1)).0, 0);
    let fetched = consumer.receive::<FetchRequest>();
    assert!(fetched.is_none_or(|fetched| fetched.responses[0].partitions[0].error_code != 0));
    assert_eq!(member.commit(("member", 1), "a", 1), Error::NotCoordinator.code());
    assert_ne!(member.metadata(Some("a")).topics[0].partitions[0].leader_id.0, 1);
    assert!(cut.elapsed() < Duration::from_secs(10), "{:?}", cut.elapsed());
}

/// The batches need several rounds, and one refusal splits the first of them.
#[test]
fn many_batches_of_one_partition_keep_their_order() {
    const BATCHES: i32 = 2500;
    const REFUSED: usize = 2040;
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    let id = new_producer(&mut kafka);
    let part = |sequence| produce_request("a", 0, batch_of(&record_of(id, sequence)));
    let mut sequences: Vec<i32> = (1..BATCHES).collect();
    sequences.insert(REFUSED - 1, 2 * BATCHES);
    let mut request = part(0);
    for sequence in sequences {
        let data = part(sequence).topic_data.remove(0).partition_data;
        request.topic_data[0].partition_data.extend(data);
    }

    let partitions = kafka.call(9, request).responses.remove(0).partition_responses;
    let results: Vec<_> = partitions.iter().map(|one| (one.error_code, one.base_offset)).collect();
    let mut expected: Vec<_> = (0..BATCHES).map(|offset| (0, offset.into())).collect();
    expected.insert(REFUSED, (Error::OutOfOrderSequenceNumber.code(), -1));
    assert!(results == expected, "{:?}", &results[REFUSED - 2..REFUSED + 10]);
}

/// PRODUCE-2.
#[test]
fn a_wide_request_is_one_append() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 300, &[]), 0);
    let id = new_producer(&mut kafka);
    let mut produce = |sequence_in: &dyn Fn(i32) -> i32| {
        let part =
            |index| produce_request("a", index, batch_of(&record_of(id, sequence_in(index))));
        let mut request = part(0);
        for index in 1..300 {
            let data = part(index).topic_data.remove(0).partition_data;
            request.topic_data[0].partition_data.extend(data);
        }
        let partitions = kafka.call(9, request).responses.remove(0).partition_responses;
        partitions.iter().map(|one| (one.error_code, one.base_offset)).collect::<Vec<_>>()
    };
    let batch_count = || {
        let (_, metrics) = node.get("/metrics").unwrap();
        let line = metrics.lines().find_map(|line| line.strip_prefix("cairnlog_batches_total "));
        line.unwrap().parse::<u64>().unwrap()
    };

    assert_eq!(produce(&|_| 0), [(0, 0); 300]);
    let before = batch_count();
    assert_eq!(produce(&|_| 1), [(0, 1); 300]);
    assert_eq!(batch_count(), before + 1);

    // A retry, the next batch and one after a gap each get their own result.
    let expected = [(0, 1), (0, 2), (Error::OutOfOrderSequenceNumber.code(), -1)];
    assert_eq!(produce(&|index| 1 + index % 3), expected.repeat(100));
    assert_eq!(produce(&|_| 2), [(0, 2); 300]);
}
