//! Partitions in both directions or one, and dead or paused nodes (rows N5, N6, N9, N10, K3, K7):
//! which appends are acknowledged meanwhile, and how the nodes recover.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use crate::common::replicas::Cluster;
use crate::common::serving::{TIMEOUT, text, within};
use crate::common::{SEGMENT, assert_code, cairnlog, feed};
use crate::netns::network::{
    Fault, HEALED, Host, LEADER, Network, both_ways, one_way, three_nodes,
};
use crate::netns::producer::{Producer, agreed_leader, compare};

const LONG: Duration = Duration::from_secs(10);
const FOLLOWERS: [Host; 2] = [Host::Node(2), Host::Node(3)];

/// The number of followers that are connected to the leader, from its status.
fn connected(cluster: &Cluster<Network>, leader: usize) -> usize {
    let status = cluster.status(leader);
    let followers = status["followers"].as_array().unwrap().iter();
    followers.filter(|follower| follower["connected"] == true).count()
}

fn wait_until_connected(cluster: &Cluster<Network>, leader: usize, followers: usize) {
    within(HEALED, "connections", || match connected(cluster, leader) {
        found if found == followers => Ok(()),
        found => Err(format!("node {leader} has {found} of {followers}")),
    });
}

fn wait_until_it_follows(cluster: &Cluster<Network>, number: usize, leader: usize) {
    within(HEALED, "an old leader that follows", || {
        let status = cluster.status(number);
        let follows = status["role"] == "follower" && status["leader"] == leader;
        if follows { Ok(()) } else { Err(status.to_string()) }
    });
}

/// The response of a node to `/readyz`.
fn readiness(cluster: &Cluster<Network>, number: usize) -> (u16, String) {
    cluster.placement.at(Host::Node(number), || cluster.nodes[&number].get("/readyz")).unwrap()
}

/// Appends lines at the level `local` to a leader without a majority, from one host.
fn append_locally(cluster: &Cluster<Network>, host: Host, number: usize, lines: &str) {
    let mut command = cluster.client("append", &[number]);
    command.args(["--ack", "local", "--timeout", "10"]);
    let output = cluster.placement.at(host, || feed(&mut command, lines.as_bytes()));
    assert_code(&output, 1);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("although acknowledged"),
        "{output:?}"
    );
}

#[test]
#[ignore = "needs root and network namespaces"]
fn n5_a_leader_without_followers_acknowledges_nothing_until_they_return() {
    let cluster = three_nodes(&SEGMENT);
    let producer = Producer::start(&cluster, "a", Host::Client);
    producer.wait_for(300, HEALED);
    cluster.placement.set(&both_ways(&[LEADER], &FOLLOWERS, Fault::Cut));
    wait_until_connected(&cluster, 1, 0);
    let acknowledged = producer.acknowledged();
    let committed = cluster.status(1)["commit_lsn"].clone();
    // Clients get an error that says the outcome is unknown. They do not wait forever.
    producer.wait_for_doubt();
    append_locally(&cluster, Host::Client, 1, "of the leader alone\n");
    producer.wait_for_doubt();
    let (code, reason) = readiness(&cluster, 1);
    assert_eq!(code, 503, "{reason}");
    assert_eq!(producer.acknowledged(), acknowledged);
    assert_eq!(cluster.status(1)["commit_lsn"], committed);
    // No other node took over: with manual coordination only an operator names a leader.
    for follower in [2, 3] {
        assert_eq!(cluster.status(follower)["role"], "follower");
        assert_eq!(
            readiness(&cluster, follower).0,
            503,
            "a follower without heartbeats is not ready"
        );
    }
    cluster.placement.heal();
    producer.wait_for(300, HEALED);
    wait_until_connected(&cluster, 1, 2);
    let known = producer.end();
    compare(cluster, 1, &[&known], &["of the leader alone"]);
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn n5_an_isolated_follower_delays_no_append() {
    let cluster = three_nodes(&SEGMENT);
    let producer = Producer::start(&cluster, "a", Host::Client);
    producer.wait_for(300, HEALED);
    let lonely = [Host::Node(3)];
    cluster.placement.set(&both_ways(&lonely, &[LEADER, Host::Node(2)], Fault::Cut));
    wait_until_connected(&cluster, 1, 1);
    producer.wait_for(1000, TIMEOUT);
    let behind = cluster.status(3);
    assert!(behind["end_lsn"].as_u64() < cluster.status(1)["commit_lsn"].as_u64(), "{behind}");
    assert_eq!(readiness(&cluster, 3).0, 503);
    within(HEALED, "a leader that is ready", || match readiness(&cluster, 1) {
        (200, _) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    // After this time the nodes try to reconnect only rarely.
    let start = Instant::now();
    while start.elapsed() < LONG {
        producer.wait_for(100, HEALED);
    }
    // The follower shows the records that it has, and they are a prefix of the leader's.
    let some = cluster.read(3);
    let all = cluster.read(1);
    assert!(!some.is_empty() && all.starts_with(&some), "a prefix");
    cluster.placement.heal();
    wait_until_connected(&cluster, 1, 2);
    let known = producer.end();
    compare(cluster, 1, &[&known], &[]);
}

#[test]
#[ignore = "needs root and network namespaces"]
fn n5_k7_the_majority_side_of_a_partition_gets_a_new_leader() {
    let cluster = three_nodes(&SEGMENT);
    let old = Producer::start(&cluster, "old", Host::Client);
    let new = Producer::start(&cluster, "new", Host::Other);
    old.wait_for(300, HEALED);
    new.wait_for(300, HEALED);
    let sides = ([LEADER, Host::Client], [Host::Node(2), Host::Node(3), Host::Other]);
    cluster.placement.set(&both_ways(&sides.0, &sides.1, Fault::Cut));
    wait_until_connected(&cluster, 1, 0);
    let acknowledged = old.acknowledged();
    let committed = cluster.status(1)["commit_lsn"].clone();
    cluster.promote(2);
    new.wait_for(1000, TIMEOUT);
    append_locally(&cluster, Host::Client, 1, "alone 1\nalone 2\n");
    old.wait_for_doubt();
    // The old leader does not show the records that only it has.
    let some = cluster.read(1);
    let all = cluster.read(2);
    assert!(!some.contains("alone") && !some.is_empty() && all.starts_with(&some), "a prefix");
    // Both nodes lead, but only one of them commits.
    let first = cluster.status(1);
    let second = cluster.status(2);
    assert_eq!((&first["role"], &second["role"]), (&"leader".into(), &"leader".into()));
    assert!(first["epoch"].as_u64() < second["epoch"].as_u64(), "{first} {second}");
    assert_eq!(first["commit_lsn"], committed);
    assert_eq!(old.acknowledged(), acknowledged);
    cluster.placement.heal();
    wait_until_it_follows(&cluster, 1, 2);
    old.wait_for(300, HEALED);
    let old = old.end();
    let new = new.end();
    cluster.wait_until_equal_within(2, HEALED);
    let forked = forked(&cluster, 1);
    for alone in ["alone 1", "alone 2"] {
        assert!(forked.lines().any(|line| line == alone), "{alone} is in a fork: {forked}");
    }
    compare(cluster, 2, &[&old, &new], &[]);
}

/// The forks of a node, and their records.
fn forked(cluster: &Cluster<Network>, number: usize) -> String {
    let directory = cluster.directory(number);
    let mut told = text(cairnlog("fork", &directory).args(["--format", "json"]).output().unwrap());
    let forks: Vec<Value> = told.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for fork in forks {
        // Several forks may begin at one LSN.
        let lsn = fork["lsn"].to_string();
        let epoch = fork["epoch"].to_string();
        let mut show = cairnlog("fork", &directory);
        told += &text(show.args(["--lsn", &lsn, "--epoch", &epoch]).output().unwrap());
    }
    told
}

/// Cuts one direction between the leader and its followers.
fn one_way_partition(from: &[Host], to: &[Host]) {
    let cluster = three_nodes(&SEGMENT);
    let producer = Producer::start(&cluster, "a", Host::Client);
    producer.wait_for(300, HEALED);
    let epoch = cluster.status(1)["epoch"].clone();
    cluster.placement.set(&one_way(from, to, Fault::Cut));
    // Acknowledgements in flight still arrive in the open direction.
    wait_until_connected(&cluster, 1, 0);
    let acknowledged = producer.acknowledged();
    let committed = cluster.status(1)["commit_lsn"].clone();
    producer.wait_for_doubt();
    producer.wait_for_doubt();
    assert_eq!(producer.acknowledged(), acknowledged);
    assert_eq!(cluster.status(1)["commit_lsn"], committed);
    cluster.placement.heal();
    producer.wait_for(300, HEALED);
    wait_until_connected(&cluster, 1, 2);
    assert_eq!(cluster.status(1)["epoch"], epoch, "the leader did not change");
    let known = producer.end();
    compare(cluster, 1, &[&known], &[]);
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn n6_n9_a_leader_that_cannot_send() {
    one_way_partition(&[LEADER], &FOLLOWERS);
}

#[test]
#[ignore = "needs root and network namespaces"]
fn n6_n9_a_leader_that_cannot_receive() {
    one_way_partition(&FOLLOWERS, &[LEADER]);
}

#[test]
#[ignore = "needs root and network namespaces"]
fn k3_two_followers_die_and_come_back() {
    let mut cluster = three_nodes(&SEGMENT);
    let producer = Producer::start(&cluster, "a", Host::Client);
    producer.wait_for(300, HEALED);
    cluster.kill(2);
    cluster.kill(3);
    wait_until_connected(&cluster, 1, 0);
    let acknowledged = producer.acknowledged();
    let committed = cluster.status(1)["commit_lsn"].clone();
    producer.wait_for_doubt();
    producer.wait_for_doubt();
    assert_eq!(producer.acknowledged(), acknowledged);
    // Committed records can still be read, and no others.
    let shown = cluster.read(1).lines().count();
    assert_eq!(committed, shown as u64 + 1);
    cluster.start(3);
    producer.wait_for(300, HEALED);
    cluster.start(2);
    let known = producer.end();
    compare(cluster, 1, &[&known], &[]);
}

#[test]
#[ignore = "needs root and network namespaces"]
fn n10_a_paused_leader_becomes_a_follower() {
    let cluster = three_nodes(&SEGMENT);
    let producer = Producer::start(&cluster, "a", Host::Client);
    producer.wait_for(300, HEALED);
    cluster.nodes[&1].signal(Signal::STOP);
    // Requests that arrive during the pause are the first ones after it.
    producer.wait_for_doubt();
    cluster.promote(2);
    producer.wait_for(300, HEALED);
    cluster.nodes[&1].signal(Signal::CONT);
    wait_until_it_follows(&cluster, 1, 2);
    producer.wait_for(300, HEALED);
    let known = producer.end();
    compare(cluster, 2, &[&known], &[]);
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn n5_an_isolated_node_cannot_be_promoted() {
    let cluster = three_nodes(&SEGMENT);
    let producer = Producer::start(&cluster, "a", Host::Client);
    producer.wait_for(300, HEALED);
    let lonely = [Host::Node(3)];
    cluster.placement.set(&both_ways(&lonely, &[LEADER, Host::Node(2)], Fault::Cut));
    wait_until_connected(&cluster, 1, 1);
    let mut promote = cluster.client("promote", &[3]);
    let output = cluster.placement.at(Host::Node(3), || promote.output()).unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let talk = String::from_utf8(output.stderr).unwrap();
    assert!(talk.contains("too few replicas voted"), "{talk}");
    producer.wait_for(300, HEALED);
    cluster.placement.heal();
    // The operator was told that this node does not lead.
    producer.wait_for(300, HEALED);
    let leader = within(HEALED, "one leader", || agreed_leader(&cluster));
    assert_eq!(leader, 1);
    let known = producer.end();
    compare(cluster, leader, &[&known], &[]);
}
