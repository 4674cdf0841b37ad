//! What waits for a node that is down: a member, a standby, or a node that was removed.

use std::process::Output;

use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, text};
use crate::common::{assert_code, bare, feed, stdout_of};

/// Repeats a command until it succeeds.
fn succeed(cluster: &Cluster<Loopback>, command: &str) {
    eventually(command, || {
        let output = cluster.client(command, &[1, 3]).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

fn new_cluster() -> Cluster<Loopback> {
    let cluster = Cluster::automatic(Loopback, &[]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    succeed(&cluster, "stream create invoices");
    cluster
}

fn stop_all(cluster: &mut Cluster<Loopback>) {
    for node in std::mem::take(&mut cluster.nodes).into_values() {
        node.stop();
    }
}

/// Starts these nodes, and lets node 1 lead.
fn start(cluster: &mut Cluster<Loopback>, numbers: &[usize], flags: &[&str]) {
    for number in numbers {
        cluster.start_with(*number, flags);
    }
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster.lead(1, 1);
}

/// Starts node 4 as a standby. The nodes that start later have it in `peer`.
fn start_fourth(cluster: &mut Cluster<Loopback>) {
    stdout_of(bare("cert").args(["create", "--nodes", "4", "--out"]).arg(cluster.certificates("")));
    cluster.addresses.push(cluster.addresses[0].replace(".1:", ".4:"));
    cluster.start(4);
    cluster.nodes[&4].wait_until_ready();
}

fn append_with_key(cluster: &Cluster<Loopback>) -> Output {
    let mut append = cluster.client("append --stream invoices --input-format json", &[1, 3]);
    feed(&mut append, br#"{"key": "k", "data": "paid"}"#)
}

fn unfinished_erasure(cluster: &Cluster<Loopback>) -> String {
    let output = cluster.client("stream erase --confirm --timeout 1", &[1, 3]).output().unwrap();
    assert_code(&output, 1);
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "slow"]
fn a_member_that_is_down_blocks_only_an_erasure() {
    let mut cluster = new_cluster();
    stop_all(&mut cluster);
    // Node 3 replaces what node 1 has lost.
    std::fs::write(cluster.directory(1).join("roster"), "damaged").unwrap();
    start(&mut cluster, &[1, 3], &[]);
    text(append_with_key(&cluster));
    stdout_of(&mut cluster.client("topic create prices --set cleanup.policy=compact", &[1]));
    let info = text(cluster.client("stream info prices --format json", &[1]).output().unwrap());
    assert!(info.contains("tombstone_seconds"), "{info}");
    let lines = unfinished_erasure(&cluster);
    assert!(lines.contains("node 2   waiting: not connected\n"), "{lines}");

    cluster.start(2);
    // A leader that was stopped may have a fork.
    succeed(&cluster, "stream erase --confirm --delete-copies");
}

#[test]
#[ignore = "long"]
fn a_removed_node_blocks_nothing() {
    let mut cluster = new_cluster();
    cluster.kill(2);
    start_fourth(&mut cluster);
    eventually("the lag that `member add` follows", || {
        let status = cluster.status(cluster.leader());
        if status["learners_behind_bytes"]["4"].is_u64() { Ok(()) } else { Err(status.to_string()) }
    });
    succeed(&cluster, "member add 4");
    succeed(&cluster, "member remove 2");
    stop_all(&mut cluster);
    cluster.start(4);
    // The first nodes keep their original `peer`.
    cluster.addresses.pop();
    start(&mut cluster, &[1, 3], &[]);

    text(append_with_key(&cluster));
    cluster.add_log(2, "archive/");
    text(feed(&mut cluster.client("append --stream archive/a --create", &[1]), b"one\n"));
    let all_erased = "node 1   erased\nnode 3   erased\nnode 4   erased\n";
    let mut erase = cluster.client("stream erase --confirm --delete-copies", &[1, 3]);
    assert_eq!(text(erase.output().unwrap()), all_erased);

    // Log 2 now starts with the original `peer` too, and never had node 2 as a member.
    cluster.kill(1);
    start(&mut cluster, &[1], &[]);
    cluster.lead(2, 1);
    assert_eq!(text(erase.output().unwrap()), all_erased);
}

#[test]
#[ignore = "slow"]
fn an_erasure_waits_for_a_configured_standby() {
    let mut cluster = new_cluster();
    start_fourth(&mut cluster);
    stop_all(&mut cluster);
    start(&mut cluster, &[1, 2, 3], &[]);
    let lines = unfinished_erasure(&cluster);
    assert!(lines.contains("node 4   waiting: not connected, and not a member"), "{lines}");
}

#[test]
#[ignore = "slow"]
fn adding_a_node_that_is_down_ends_at_the_timeout() {
    let mut cluster = Cluster::automatic(Loopback, &[]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    start_fourth(&mut cluster);
    stop_all(&mut cluster);
    start(&mut cluster, &[1, 2, 3], &[]);
    let output = eventually("a leader that accepts the request", || {
        let output = cluster.client("member add 4 --timeout 2", &[1]).output().unwrap();
        let is_pending = String::from_utf8_lossy(&output.stderr).contains("outcome unknown");
        if is_pending { Ok(output) } else { Err(format!("{output:?}")) }
    });
    assert_code(&output, 2);
    // The leader sends this only after 15 s.
    assert!(!String::from_utf8_lossy(&output.stderr).contains("has not finished yet"));
}
