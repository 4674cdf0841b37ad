//! Reads in clusters whose nodes have gaps.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, sync_channel};

use serde_json::Value;

use super::lsns_of;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, TIMEOUT, eventually, text};
use crate::common::{SEGMENT, feed};

const ROUNDS: usize = 4;

/// Nodes 1 and 2 store the log, and node 3 is a witness.
fn start() -> Cluster<Loopback> {
    let cluster = Cluster::automatic(Loopback, &["--witness", "3"]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster
}

fn run(cluster: &Cluster<Loopback>, command: &str, input: &str) {
    eventually(command, || {
        let output = feed(&mut cluster.client(command, &[1, 2]), input.as_bytes());
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Appends `lines` to the streams `kept` and `gone` in turns, and erases `gone` on these nodes.
fn write_and_erase(cluster: &Cluster<Loopback>, lines: &str, nodes: &[usize]) {
    for _ in 0..ROUNDS {
        run(cluster, "append --stream kept --create", lines);
        run(cluster, "append --stream gone --create", lines);
    }
    run(cluster, "stream delete gone", "");
    let is_erased = |node: &usize| {
        let compaction = &cluster.status(*node)["compaction"];
        compaction["erased_lsn"].as_u64() > Some(0)
    };
    eventually("an erasure", || {
        let output =
            cluster.client("stream erase --confirm --timeout 1", &[1, 2]).output().unwrap();
        if nodes.iter().all(is_erased) { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// A witness fetches the records of a prefix with reads of the whole log.
#[test]
#[ignore = "slow"]
fn a_witness_reads_a_prefix_across_gaps() {
    let cluster = start();
    write_and_erase(&cluster, "one\ntwo\n", &[1, 2]);
    eventually("all records of the prefix", || {
        let (_, body) = cluster.nodes[&3].get("/v1/log/records?prefix=k")?;
        if body.matches(r#""body":"two""#).count() >= ROUNDS { Ok(()) } else { Err(body) }
    });
}

/// A `read --follow` whose output is taken only on request, so that the command blocks meanwhile.
struct Follower {
    child: Child,
    lines: Receiver<String>,
}

impl Follower {
    fn start(read: &mut Command) -> Follower {
        let mut child = read.args(["--follow", "--format", "json"]).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = sync_channel(0);
        std::thread::spawn(move || {
            stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Follower { child, lines }
    }

    fn next_lsn(&self) -> u64 {
        let line = self.lines.recv_timeout(TIMEOUT).expect("another record");
        serde_json::from_str::<Value>(&line).unwrap()["lsn"].as_u64().unwrap()
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Any two of the three nodes are a quorum, so no step depends on a change of the membership.
#[test]
#[ignore = "long"]
fn a_read_continues_at_a_node_with_other_gaps() {
    // With short segments, a read takes many batches, and gaps cover whole segments.
    let mut cluster = Cluster::prepared(Loopback, &SEGMENT);
    let start = |cluster: &mut Cluster<Loopback>, node| {
        cluster.start_with(node, if node == 1 { &["--compact", "off"] } else { &[] });
    };
    (1..=3).for_each(|node| start(&mut cluster, node));
    cluster.nodes.values().for_each(Node::wait_until_ready);
    // More than a pipe holds, so the readers are in the middle of the log when their node fails.
    write_and_erase(&cluster, &format!("{}\n", "x".repeat(9999)).repeat(20), &[2]);
    assert_eq!(cluster.status(1)["compaction"]["horizon_lsn"], 0);
    let kept = lsns_of(&mut cluster.client("read --stream kept", &[2]));
    assert!(kept.len() >= ROUNDS * 20);
    let kill = |cluster: &mut Cluster<Loopback>, node| {
        cluster.wait_until_equal(cluster.leader());
        eventually("a cluster that survives a failure", || {
            let status = cluster.status(cluster.leader());
            if status["failover_ms"].is_u64() { Ok(()) } else { Err(status.to_string()) }
        });
        cluster.kill(node);
    };

    for (failing, other) in [(1, 2), (2, 1)] {
        // With the other node down, the reader begins at the node that will fail.
        kill(&mut cluster, other);
        let follower = Follower::start(&mut cluster.client("read", &[1, 2]));
        let mut lsns = vec![follower.next_lsn()];
        start(&mut cluster, other);
        kill(&mut cluster, failing);
        cluster.leader();
        let appended = text(feed(&mut cluster.client("append --print-lsn", &[other, 3]), b"last"));
        let last_lsn: u64 = appended.trim().parse().unwrap();

        while lsns.last() < Some(&last_lsn) {
            lsns.push(follower.next_lsn());
        }
        assert!(lsns.is_sorted_by(|a, b| a < b), "{lsns:?}");
        lsns.retain(|lsn| kept.contains(lsn));
        assert_eq!(lsns, kept);
        start(&mut cluster, failing);
    }
}
