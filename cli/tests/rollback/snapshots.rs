//! Readers whose servers return to a copy of their directories, which keeps the lineage. A restart
//! and a failover must not look like that.

use std::path::Path;
use std::process::{Command, Stdio};

use super::readers::{Positions, append, get, last_field, words};
use crate::common::http::exchange;
use crate::common::releases::HELD;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve};
use crate::common::{Running, Scratch, stdout_of};

fn copy(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    stdout_of(Command::new("cp").arg("-a").arg(from).arg(to));
}

#[test]
fn http_readers_notice_a_return_to_a_snapshot() {
    let scratch = Scratch::new();
    let snapshot = scratch.path().join("snapshot");
    let node = serve(&scratch, &HELD);
    append(&node, &["kept!"]);
    let of_level_9 = Positions::at_end(&node);
    node.stop();
    let node = serve(&scratch, &[]);
    let kept = Positions::at_end(&node);
    node.stop();
    copy(&scratch.log(), &snapshot);
    let node = serve(&scratch, &[]);
    append(&node, &["lost!"]);
    let lost = Positions::at_end(&node);
    node.stop();

    copy(&snapshot, &scratch.log());
    let node = serve(&scratch, &[]);
    append(&node, &["new!", "newer!"]);
    for response in [of_level_9.resume(&node), kept.resume(&node)].iter().flatten() {
        assert_eq!(words(response), ["new!", "newer!"]);
    }
    lost.assert_resume_with(&node, &["kept!", "new!", "newer!"]);
    node.stop();
}

/// Starts readers that follow the whole log and the stream `a` at node 2.
fn start_followers(cluster: &Cluster<Loopback>) -> [Running; 2] {
    ["read --follow", "read --follow --stream a"]
        .map(|read| Running::start(cluster.client(read, &[2]).stdout(Stdio::piped())))
}

/// The next record of the test that a reader prints. `None` if it has ended.
fn next_word(follower: &mut Running) -> Option<String> {
    loop {
        let line = follower.read_line();
        if line.is_empty() {
            return None;
        }
        if line.ends_with("!\n") {
            return Some(line.trim_end().to_owned());
        }
    }
}

/// Node 3 is the witness, which reads through the leader.
fn cluster_with_witness() -> Cluster<Loopback> {
    let cluster = Cluster::automatic(Loopback, &["--witness", "3"]);
    for number in [1, 2] {
        eventually("level 10", || match cluster.status(number)["format_level"].as_u64() {
            Some(10) => Ok(()),
            level => Err(format!("{level:?}")),
        });
    }
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster
}

/// Appends to the stream `a` at this node, and returns the offset in the response.
fn post(node: &Node, body: &str) -> String {
    let headers = "Content-Type: application/octet-stream\r\n";
    let response = exchange(&node.http, "POST /v1/stream/a", headers, body).unwrap();
    assert_eq!(response.status, 204, "{response:?}");
    last_field(&response.head, "stream-next-offset:")
}

/// POSITION-1.
#[test]
#[ignore = "slow"]
fn a_failover_rejects_no_position() {
    let mut cluster = cluster_with_witness();
    append(&cluster.nodes[&1], &["kept!"]);
    let mut followers = start_followers(&cluster);
    let mut positions = Vec::new();
    let mut offsets = Vec::new();
    for leader in [1, 2, 1] {
        cluster.lead(1, leader);
        for node in cluster.nodes.values() {
            offsets.push(post(node, "kept!"));
            positions.push(Positions::at_end(node));
        }
    }
    for follower in &mut followers {
        assert!((0..10).all(|_| next_word(follower).as_deref() == Some("kept!")));
    }

    cluster.nodes.remove(&2).unwrap().stop();
    cluster.start(2);
    cluster.nodes[&2].wait_until_ready();
    append(&cluster.nodes[&1], &["new!"]);
    for follower in &mut followers {
        assert_eq!(next_word(follower).as_deref(), Some("new!"));
    }
    for node in cluster.nodes.values() {
        for response in positions.iter().flat_map(|positions| positions.resume(node)) {
            assert!(words(&response).contains(&"new!"), "{response:?}");
        }
        for offset in &offsets {
            assert!(words(&get(node, &format!("stream/a?offset={offset}"), "")).contains(&"new!"));
        }
    }
}

/// The readers keep their lanes through a failover, and so meet the lost epoch only in a record.
#[test]
#[ignore = "slow"]
fn all_readers_notice_that_a_cluster_has_returned_to_snapshots() {
    let mut cluster = cluster_with_witness();
    let scratch = Scratch::new();
    let snapshot = |number: usize| scratch.path().join(number.to_string());
    let stop_all =
        |cluster: &mut Cluster<Loopback>| (1..=3).for_each(|number| cluster.kill(number));
    let start_all = |cluster: &mut Cluster<Loopback>| {
        cluster.start_all();
        cluster.nodes.values().for_each(Node::wait_until_ready);
    };
    append(&cluster.nodes[&1], &["kept!"]);
    stop_all(&mut cluster);
    (1..=3).for_each(|number| copy(&cluster.directory(number), &snapshot(number)));

    start_all(&mut cluster);
    cluster.lead(1, 1);
    let mut followers = start_followers(&cluster);
    for follower in &mut followers {
        assert_eq!(next_word(follower).as_deref(), Some("kept!"));
    }
    cluster.lead(1, 2);
    append(&cluster.nodes[&1], &["lost!"]);
    for follower in &mut followers {
        assert_eq!(next_word(follower).as_deref(), Some("lost!"));
    }
    let lost: Vec<Positions> = cluster.nodes.values().map(Positions::at_end).collect();
    stop_all(&mut cluster);

    (1..=3).for_each(|number| copy(&snapshot(number), &cluster.directory(number)));
    start_all(&mut cluster);
    append(&cluster.nodes[&1], &["new!", "newer!"]);
    for mut follower in followers {
        assert_eq!(next_word(&mut follower), None);
        assert_eq!(follower.end(), Some(1));
    }
    for node in cluster.nodes.values() {
        for positions in &lost {
            positions.assert_resume_with(node, &["kept!", "new!", "newer!"]);
        }
    }
}
