//! What Kafka's clients see of a cluster that lacks nodes, or has a node of release 0.1.0.

use kafka_protocol::error::ResponseError as Error;

use super::KAFKA;
use super::client::{Connection, batch_of, fetch_request, produce_request, record, records_in};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::eventually;
use crate::common::{cairnlog, stdout_of};

#[test]
#[ignore = "slow"]
fn acks_1_waits_for_a_majority() {
    let mut cluster = Cluster::manual(Loopback, &KAFKA);
    let mut kafka = Connection::to(&cluster.nodes[&1]);
    eventually("a topic", || match Connection::to(&cluster.nodes[&1]).create("a", 1, &[]) {
        code if code == 0 || code == Error::TopicAlreadyExists.code() => Ok(()),
        code => Err(code.to_string()),
    });
    // The writer of the partition exists, so the next batch needs no lookup at the leader.
    assert_eq!(kafka.produce("a", 0, &record("x")), (0, 0));
    cluster.kill(2);
    cluster.kill(3);
    kafka.send(9, &[produce_request("a", 0, batch_of(&record("y"))).with_acks(1)]);
    let (code, offset) = kafka.produced().unwrap();
    let retried = [Error::RequestTimedOut.code(), Error::NotLeaderOrFollower.code()];
    assert!(retried.contains(&code) && offset == -1, "{code}");
}

#[test]
#[ignore = "slow"]
fn a_producer_retries_until_a_new_cluster_has_a_majority() {
    let mut cluster = Cluster::automatic(Loopback, &KAFKA);
    let leader = cluster.leader();
    let mut kafka = Connection::to(&cluster.nodes[&leader]);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    assert_eq!(kafka.produce("a", 0, &record("old")), (0, 0));
    for number in 1..=3 {
        cluster.kill(number);
    }
    stdout_of(&mut cairnlog("promote --force", &cluster.directory(leader)));
    cluster.start(leader);
    cluster.leader();
    let (code, offset) = Connection::to(&cluster.nodes[&leader]).produce("a", 0, &record("x"));
    let is_retriable = Error::try_from_code(code).is_some_and(|error| error.is_retriable());
    assert!(is_retriable && offset == -1, "{code}");

    let other = leader % 3 + 1;
    std::fs::remove_dir_all(cluster.directory(other)).unwrap();
    cluster.start(other);
    let offset = eventually("a majority", || {
        match Connection::to(&cluster.nodes[&cluster.leader()]).produce("a", 0, &record("x")) {
            (0, offset) => Ok(offset),
            (code, _) => Err(code.to_string()),
        }
    });
    assert_eq!(offset, 1, "the refused record is not stored");
}

#[test]
#[ignore = "slow"]
fn a_degraded_leader_serves_committed_records() {
    let flags = [&KAFKA[..], &["--degrade-after-ms", "300"]].concat();
    let mut cluster = Cluster::manual(Loopback, &flags);
    let mut kafka = Connection::to(&cluster.nodes[&1]);
    eventually("a topic", || match kafka.create("a", 1, &[]) {
        code if code == 0 || code == Error::TopicAlreadyExists.code() => Ok(()),
        code => Err(code.to_string()),
    });
    assert_eq!(kafka.produce("a", 0, &record("old")), (0, 0));
    cluster.wait_until_equal(1);
    cluster.kill(2);
    cluster.kill(3);
    assert_eq!(kafka.produce("a", 0, &record("alone")), (0, 1));
    // A producer can still begin a topic.
    assert_eq!(kafka.create("b", 1, &[]), 0);
    assert_eq!(kafka.produce("b", 0, &record("alone")), (0, 0));

    let fetched = kafka.fetch(fetch_request("a", &[0], 1000)).remove(0);
    assert_eq!((fetched.error_code, fetched.high_watermark), (0, 1));
    assert_eq!(records_in(&fetched).len(), 1);
    assert_eq!(kafka.offset_at("a", -1).0, 1);

    cluster.start(2);
    cluster.wait_until_equal(1);
    assert_eq!(records_in(&kafka.fetch(fetch_request("a", &[1], 1000))[0]).len(), 1);
}

/// A group whose topic seems to have no partitions gives up its assignments.
#[test]
#[ignore = "slow"]
fn a_node_without_a_leader_still_describes_its_topics() {
    let mut cluster = Cluster::manual(Loopback, &KAFKA);
    let mut follower = Connection::to(&cluster.nodes[&2]);
    eventually("a topic", || match follower.create("a", 2, &[]) {
        code if code == 0 || code == Error::TopicAlreadyExists.code() => Ok(()),
        code => Err(code.to_string()),
    });
    assert_eq!(follower.metadata(Some("a")).topics[0].partitions.len(), 2);
    // That response may have come from the leader. The next one needs the follower's own copy.
    cluster.wait_until_equal(1);
    cluster.kill(1);
    let topic = follower.metadata(Some("a")).topics.remove(0);
    let codes: Vec<i16> = topic.partitions.iter().map(|partition| partition.error_code).collect();
    assert_eq!((topic.error_code, codes), (0, vec![0, 0]));
}

/// The node cannot tell whether the others have ended, or have a leader and are out of its reach.
#[test]
#[ignore = "slow"]
fn a_node_without_a_leader_sends_clients_to_the_others() {
    let mut cluster = Cluster::automatic(Loopback, &KAFKA);
    // Node 3 has to be a follower, because only a follower remembers the leader that it has lost.
    cluster.lead(1, 1);
    let mut kafka = Connection::to(&cluster.nodes[&3]);
    let mut wait_for_controller = |what: &str, wanted: &[i32]| {
        eventually(what, || match kafka.metadata(Some("no topic")) {
            found if found.brokers.len() == 3 && wanted.contains(&found.controller_id.0) => Ok(()),
            found => Err(format!("{found:?}")),
        });
    };
    wait_for_controller("three brokers", &[1, 2, 3]);
    cluster.kill(1);
    cluster.kill(2);
    wait_for_controller("a guess besides the last leader", &[2]);
    wait_for_controller("the next guess", &[1]);
}
