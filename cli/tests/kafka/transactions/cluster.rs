//! Transactions on three nodes: followers, changes of the leader, and a second log.

use std::io::Read;
use std::thread;
use std::time::{Duration, Instant};

use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::{
    ApiVersionsRequest, EndTxnRequest, FetchRequest, ListTransactionsRequest,
    TxnOffsetCommitRequest,
};
use rustix::process::Signal;

use super::producer::{HOUR_MS, Producer, init_request, read_committed};
use super::reading::assert_hole_ends_at_stable_end;
use super::recovery::wait_for_values;
use super::{READ_COMMITTED, ends, stable_offset};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};
use crate::common::{assert_code, cairnlog, feed};
use crate::kafka::client::{
    Connection, batch_of, fetch_request, produce_request, record, records_in, text,
};
use crate::kafka::groups::{PATIENT, at_coordinator, expect_code};
use crate::kafka::{KAFKA, create_topic};

const FLAGS: [[&str; 2]; 2] = [KAFKA, PATIENT];

/// Node 1 leads until a test promotes another one.
fn cluster_with_topic() -> Cluster<Loopback> {
    let cluster = Cluster::manual(Loopback, &FLAGS.concat());
    create_topic(&cluster.nodes[&1], "a");
    cluster
}

fn is_retried(code: i16) -> bool {
    let retried = [
        Error::NotCoordinator,
        Error::CoordinatorNotAvailable,
        Error::NotLeaderOrFollower,
        Error::RequestTimedOut,
    ];
    retried.iter().any(|error| error.code() == code)
}

/// Sends a request over new connections to `node`, until its code is final. Returns that code.
fn retry(producer: &mut Producer, node: &Node, request: impl Fn(&mut Producer) -> i16) -> i16 {
    eventually("a final code", || {
        producer.reconnect(node);
        let code = request(producer);
        if is_retried(code) { Err(code.to_string()) } else { Ok(code) }
    })
}

/// Sends the producer's id as a record. Returns the error code.
fn produce(producer: &mut Producer, node: &Node, name: &str) -> i16 {
    let value = producer.id.clone();
    retry(producer, node, |one| one.try_produce(name, 0, None, &value).err().unwrap_or(0))
}

fn begin(leader: &Node, id: &str) -> Producer {
    let mut producer = Producer::init(leader, id);
    assert_eq!(retry(&mut producer, leader, |one| one.try_add("a", 0)), 0);
    producer
}

fn stage(producer: &mut Producer) -> i16 {
    producer.try_stage(producer.stage_request("billing", "a", 0, 1))
}

#[test]
#[ignore = "slow"]
fn a_follower_serves_records_but_does_not_coordinate() {
    let cluster = cluster_with_topic();
    let [leader, follower] = [1, 2].map(|number| &cluster.nodes[&number]);
    let [mut aborted, mut open] = ["aborted", "open"].map(|id| begin(leader, id));
    assert_eq!([(); 2].map(|()| produce(&mut aborted, leader, "a")), [0; 2]);
    assert_eq!(produce(&mut open, leader, "a"), 0);

    open.reconnect(follower);
    let listed = open.kafka.call(0, ListTransactionsRequest::default());
    assert!(listed.transaction_states.is_empty());
    let codes = [
        open.kafka.call(4, init_request("open", HOUR_MS)).error_code,
        open.try_add("a", 0),
        open.try_add_group("billing"),
        stage(&mut open),
        open.try_abort(),
    ];
    assert_eq!(codes, [Error::NotCoordinator.code(); 5]);

    // The follower learns of the abort late.
    follower.signal(Signal::STOP);
    assert_eq!(retry(&mut aborted, leader, Producer::try_abort), 0);
    follower.signal(Signal::CONT);
    assert_hole_ends_at_stable_end(follower);
    assert_eq!(produce(&mut aborted, leader, "a"), Error::InvalidTxnState.code());
    assert_eq!(retry(&mut open, leader, Producer::try_commit), 0);
    assert_eq!(read_committed(follower, "a", 0), ["open"]);
}

#[test]
#[ignore = "slow"]
fn a_follower_that_lacks_an_abort_returns_none_of_its_records() {
    let slow = ["--window-bytes", "1MiB", "--catch-up-bytes-per-second", "1MiB"];
    let mut cluster = Cluster::manual(Loopback, &[&FLAGS.concat()[..], &slow].concat());
    create_topic(&cluster.nodes[&1], "a");
    let mut producer = begin(&cluster.nodes[&1], "aborted");
    assert_eq!(produce(&mut producer, &cluster.nodes[&1], "a"), 0);
    cluster.wait_until_equal(1);
    cluster.kill(3);

    // The follower gets the abort only after these records, for which it needs seconds.
    let filler = format!("{}\n", "x".repeat(10_000)).repeat(600);
    let mut append = cluster.client("append --stream filler --create", &[1]);
    assert_code(&feed(&mut append, filler.as_bytes()), 0);
    assert_eq!(retry(&mut producer, &cluster.nodes[&1], Producer::try_abort), 0);
    cluster.start(3);
    assert_eq!(read_committed(&cluster.nodes[&3], "a", 0), [""; 0]);
}

/// COMMITS-1.
#[test]
#[ignore = "slow"]
fn a_read_of_offsets_waits_for_those_that_are_checked_but_not_stored() {
    let cluster = cluster_with_topic();
    let leader = &cluster.nodes[&1];
    create_topic(leader, "b");
    let mut producer = begin(leader, "t");
    assert_eq!(produce(&mut producer, leader, "a"), 0);
    assert_eq!(retry(&mut producer, leader, |one| one.try_add_group("billing")), 0);
    at_coordinator(&cluster, "the offset", stable_offset);
    let mut successor = Connection::to(leader);
    cluster.wait_until_equal(1);

    // The server stores 32 topics at a time, so the last one waits for the stopped followers.
    let mut request = producer.stage_request("billing", "b", 0, 0);
    request.topics = vec![request.topics[0].clone(); 32];
    request.topics.extend(producer.stage_request("billing", "a", 0, 1).topics);
    let end_lsn = cluster.status(1)["end_lsn"].clone();
    let signal_followers = |signal| [2, 3].map(|number| cluster.nodes[&number].signal(signal));
    signal_followers(Signal::STOP);
    producer.kafka.send(3, &[request]);
    let deadline = Instant::now() + Duration::from_secs(5);
    let mut is_checked = false;
    while !is_checked && Instant::now() < deadline {
        is_checked = cluster.status(1)["end_lsn"] != end_lsn;
    }
    let offset = thread::scope(|scope| {
        let reader = scope.spawn(|| stable_offset(&mut successor));
        thread::sleep(Duration::from_millis(200));
        signal_followers(Signal::CONT);
        reader.join().unwrap()
    });

    // A leader that misses its followers for too long refuses the offsets.
    let staged = producer.kafka.receive::<TxnOffsetCommitRequest>();
    let is_stored = staged.is_some_and(|staged| staged.topics[32].partitions[0].error_code == 0);
    assert!(!(is_checked && is_stored && offset.is_ok()), "the successor starts at {offset:?}");
}

/// ENDING-3.
#[test]
#[ignore = "slow"]
fn the_next_leader_inherits_a_transaction_but_no_late_request() {
    let cluster = cluster_with_topic();
    let [old, new] = [1, 2].map(|number| &cluster.nodes[&number]);
    let mut producer = begin(old, "t");
    assert_eq!(produce(&mut producer, old, "a"), 0);
    assert_eq!(retry(&mut producer, old, stage), 0);
    let [mut at_old, mut before_term] = [old, new].map(|node| {
        let mut kafka = Connection::to(node);
        kafka.metadata(Some("a"));
        kafka
    });

    cluster.wait_until_equal(1);
    old.signal(Signal::STOP);
    cluster.promote(2);
    at_old.send(3, &[producer.stage_request("billing", "a", 0, 0)]);
    old.signal(Signal::CONT);
    // A node that knows no leader closes the connection instead.
    let staged = at_old.receive::<TxnOffsetCommitRequest>();
    assert!(staged.is_none_or(|staged| is_retried(staged.topics[0].partitions[0].error_code)));
    let late_abort = producer.commit_request().with_committed(false);
    assert!(is_retried(before_term.call(3, late_abort).error_code));
    assert_eq!(ends(new), (0, 1));

    assert_eq!(retry(&mut producer, new, |one| one.try_add("a", 0)), 0);
    assert_eq!(produce(&mut producer, new, "a"), 0);
    assert_eq!(retry(&mut producer, new, Producer::try_commit), 0);
    assert_eq!(read_committed(new, "a", 0), ["t", "t"]);
    assert_eq!(at_coordinator(&cluster, "the offset", stable_offset), 1);
}

/// FORWARD-2.
#[test]
#[ignore = "slow"]
fn a_deposed_leader_forwards_no_batch() {
    let cluster = cluster_with_topic();
    let [old, new] = [1, 2].map(|number| &cluster.nodes[&number]);
    let mut producer = begin(old, "t");
    assert_eq!(produce(&mut producer, old, "a"), 0);
    let mut at_old = Connection::to(old);
    at_old.metadata(Some("a"));
    cluster.wait_until_equal(1);
    old.signal(Signal::STOP);
    cluster.promote(2);
    at_old.send(9, &[producer.produce_request("a", 0, None, "given up")]);
    assert_eq!(retry(&mut producer, new, Producer::try_abort), 0);
    assert_eq!(retry(&mut producer, new, |one| one.try_add("a", 0)), 0);

    old.signal(Signal::CONT);
    assert!(at_old.produced().is_none_or(|(code, _)| is_retried(code)));
    cluster.wait_until_equal(2);
    producer.reconnect(&cluster.nodes[&3]);
    let refused = producer.try_produce("a", 0, None, "at a follower");
    assert_eq!(refused, Err(Error::NotLeaderOrFollower.code()));
    assert_eq!(produce(&mut producer, new, "a"), 0);
    assert_eq!(retry(&mut producer, new, Producer::try_commit), 0);
    assert_eq!(read_committed(new, "a", 0), ["t"]);
}

#[test]
#[ignore = "slow"]
fn a_stable_read_of_a_directory_gets_no_commit_that_a_majority_lacks() {
    let mut cluster = cluster_with_topic();
    let directory = cluster.directory(1);
    let read = |flags: &str| {
        let output = feed(&mut cairnlog(&format!("read {flags}"), &directory), b"");
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap())
    };
    let wait_for = |flags: &str, expected: &str| {
        eventually(flags, || {
            let [found, _] = read(flags);
            if found == expected { Ok(()) } else { Err(found) }
        });
    };
    let [mut first, mut second] = ["first", "second"].map(|id| begin(&cluster.nodes[&1], id));
    assert_eq!(produce(&mut first, &cluster.nodes[&1], "a"), 0);
    assert_eq!(retry(&mut first, &cluster.nodes[&1], Producer::try_commit), 0);
    assert_eq!(produce(&mut second, &cluster.nodes[&1], "a"), 0);
    wait_for("--stream a", "first\n");

    cluster.kill(2);
    cluster.kill(3);
    let request = second.commit_request();
    second.kafka.send(3, &[request]);
    eventually("the commit in the directory", || {
        let [records, _] = read("--stream a --format json --visibility durable");
        if records.lines().count() == 4 { Ok(()) } else { Err(records) }
    });
    cluster.kill(1);
    for place in ["--stream a", "--stream a --last 1", "--topic a"] {
        let [records, warning] = read(place);
        assert_eq!(records, "first\n", "{place}");
        assert!(warning.contains("a majority"), "{warning}");
    }

    cluster.start_all();
    cluster.promote(1);
    wait_for("--stream a", "first\nsecond\n");
}

/// FENCING-1.
#[test]
#[ignore = "slow"]
fn a_return_from_snapshots_fences_once_whichever_node_leads() {
    let mut cluster = cluster_with_topic();
    let mut old = begin(&cluster.nodes[&1], "old");
    assert_eq!(produce(&mut old, &cluster.nodes[&1], "a"), 0);
    cluster.wait_until_equal(1);
    (1..=3).for_each(|number| cluster.kill(number));
    (1..=3).for_each(|number| cluster.start_with(number, &["--from-snapshot"]));
    cluster.promote(2);
    let fenced = Error::ProducerFenced.code();
    assert_eq!(retry(&mut old, &cluster.nodes[&2], Producer::try_commit), fenced);
    let mut new = begin(&cluster.nodes[&2], "new");
    assert_eq!(produce(&mut new, &cluster.nodes[&2], "a"), 0);

    // The flag is left in the settings of a node that restarts alone.
    cluster.kill(3);
    cluster.start_with(3, &["--from-snapshot"]);
    eventually("the end of all requests", || {
        let left = (1..=3).find(|number| cluster.directory(*number).join("fence").exists());
        left.map_or(Ok(()), |number| Err(format!("node {number}")))
    });
    cluster.promote(3);
    let leader = &cluster.nodes[&3];
    assert_eq!(retry(&mut old, leader, Producer::try_commit), fenced);
    assert_eq!(retry(&mut new, leader, Producer::try_commit), 0);
    wait_for_values(leader, &["new"]);
}

fn greet(node: &Node, software_name: &str) -> Connection {
    let mut kafka = Connection::to(node);
    let request = ApiVersionsRequest::default().with_client_software_name(text(software_name));
    assert_eq!(kafka.call(3, request.with_client_software_version(text("1"))).error_code, 0);
    kafka
}

/// librdkafka looks for the coordinator of its group only when a connection begins or ends.
#[test]
#[ignore = "slow"]
fn a_silent_librdkafka_is_woken_after_a_failover() {
    let cluster = cluster_with_topic();
    let [old, new] = [1, 2].map(|number| &cluster.nodes[&number]);
    let mut producer = begin(old, "t");
    let silent = greet(new, "librdkafka");
    let mut with_metadata = greet(new, "confluent-kafka-python");
    with_metadata.metadata(Some("a"));
    let mut working = greet(new, "librdkafka");
    working.offset_at("a", -1);
    let other_client = greet(new, "apache-kafka-java");
    let at_follower = greet(&cluster.nodes[&3], "librdkafka");

    cluster.wait_until_equal(1);
    old.signal(Signal::STOP);
    cluster.promote(2);
    old.signal(Signal::CONT);
    for mut closed in [silent, with_metadata] {
        assert_eq!(closed.socket.read(&mut [0]).unwrap(), 0);
    }

    assert_eq!(retry(&mut producer, new, |one| one.try_add("a", 0)), 0);
    assert_eq!(retry(&mut producer, new, Producer::try_commit), 0);
    let without_transaction = greet(new, "librdkafka");
    thread::sleep(Duration::from_secs(4));
    for mut kept in [working, other_client, at_follower, without_transaction] {
        assert_eq!(kept.call(3, ApiVersionsRequest::default()).error_code, 0);
    }
}

/// kafkajs does not retry a commit that is refused because of the age of its connection.
#[test]
#[ignore = "slow"]
fn an_old_producer_reconnects_before_it_ends_an_inherited_transaction() {
    let cluster = cluster_with_topic();
    let [old, new] = [1, 2].map(|number| &cluster.nodes[&number]);
    let greet_like_kafkajs = || {
        let mut kafka = Connection::to(new);
        assert_eq!(kafka.call(2, ApiVersionsRequest::default()).error_code, 0);
        kafka
    };
    let producer = begin(old, "t");
    let [mut idle, mut consumer, mut plain] = [(); 3].map(|()| greet_like_kafkajs());
    consumer.call(10, fetch_request("a", &[0], 1 << 20));
    plain.call(7, produce_request("a", 0, batch_of(&record("plain"))));
    let other_client = greet(new, "apache-kafka-java");

    cluster.wait_until_equal(1);
    cluster.promote(2);
    assert_eq!(idle.socket.read(&mut [0]).unwrap(), 0);
    let mut reconnected = greet_like_kafkajs();
    eventually("the commit", || {
        let ended = reconnected.call(1, producer.commit_request());
        expect_code(ended.error_code, 0).map_err(|code| code.to_string())
    });
    for mut kept in [consumer, plain, other_client] {
        assert_eq!(kept.call(2, ApiVersionsRequest::default()).error_code, 0);
    }
}

/// COORDINATION-1.
#[test]
#[ignore = "slow"]
fn a_commit_without_a_majority_is_neither_reported_nor_refused() {
    let mut cluster = cluster_with_topic();
    let mut producer = begin(&cluster.nodes[&1], "t");
    assert_eq!(produce(&mut producer, &cluster.nodes[&1], "a"), 0);
    let mut attempts = [(); 2].map(|()| Connection::to(&cluster.nodes[&1]));
    cluster.wait_until_equal(1);
    cluster.kill(2);
    cluster.kill(3);
    for kafka in &mut attempts {
        kafka.send(3, &[producer.commit_request()]);
    }
    let fetch = fetch_request("a", &[0], 1 << 20).with_isolation_level(READ_COMMITTED);
    producer.kafka.send(12, &[fetch.with_min_bytes(1).with_max_wait_ms(500)]);
    for mut kafka in attempts {
        let ended = kafka.receive::<EndTxnRequest>();
        assert!(ended.as_ref().is_none_or(|ended| is_retried(ended.error_code)), "{ended:?}");
    }
    let fetched = producer.kafka.receive::<FetchRequest>();
    assert!(fetched.is_none_or(|found| records_in(&found.responses[0].partitions[0]).is_empty()));

    // The next leader has never seen that commit.
    cluster.kill(1);
    cluster.start(2);
    cluster.start(3);
    cluster.promote(2);
    let leader = &cluster.nodes[&2];
    assert_eq!(ends(leader), (0, 1));
    assert_eq!(retry(&mut producer, leader, Producer::try_commit), 0);
    assert_eq!(read_committed(leader, "a", 0), ["t"]);
}

#[test]
#[ignore = "slow"]
fn a_topic_in_another_log_cannot_take_part() {
    let cluster = Cluster::automatic(Loopback, &FLAGS.concat());
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster.add_log(2, "orders/");
    let node = &cluster.nodes[&2];
    create_topic(node, "a");
    create_topic(node, "orders.eu");
    let mut producer = eventually("a producer", || {
        let kafka = Connection::to(&cluster.nodes[&cluster.leader()]);
        Producer::try_init(kafka, "t", HOUR_MS).map_err(|code| code.to_string())
    });
    let invalid = Error::InvalidTopicException.code();
    for (name, expected) in [("a", 0), ("orders.eu", invalid)] {
        at_coordinator(&cluster, "the partition", |kafka| {
            let added = kafka.call(3, producer.add_request(name, &[0]));
            let results = &added.results_by_topic_v3_and_below[0].results_by_partition;
            expect_code(results[0].partition_error_code, expected)
        });
        at_coordinator(&cluster, "the offset", |kafka| {
            let staged = kafka.call(3, producer.stage_request("billing", name, 0, 0));
            expect_code(staged.topics[0].partitions[0].error_code, expected)
        });
        assert_eq!(produce(&mut producer, &cluster.nodes[&cluster.leader()], name), expected);
    }
    assert_eq!(produce(&mut producer, node, "orders.eu"), invalid);
    node.wait_for_log(&["\"orders/eu\"", "it is in log 2"]);
    at_coordinator(&cluster, "the commit", |kafka| {
        expect_code(kafka.call(3, producer.commit_request()).error_code, 0)
    });
    assert_eq!(read_committed(node, "a", 0), ["t"]);
    assert!(read_committed(node, "orders.eu", 0).is_empty());
}
