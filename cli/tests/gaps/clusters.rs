//! Reads in clusters whose nodes have gaps.

use serde_json::Value;

use crate::common::serving::{Node, eventually};
use crate::common::{Running, SEGMENT, feed};
use crate::replicas::{Cluster, Loopback};

const ROUNDS: usize = 4;

/// Nodes 1 and 2 store the log, and node 3 is a witness.
fn start(flags_of_node_1: &[&str]) -> Cluster<Loopback> {
    let mut cluster = Cluster::prepared(Loopback, &[&SEGMENT[..], &["--witness", "3"]].concat());
    cluster.start_with(1, flags_of_node_1);
    cluster.start(2);
    cluster.start(3);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster
}

/// Stops a replica as soon as the other one can continue without it.
fn stop(cluster: &mut Cluster<Loopback>, node: usize) {
    eventually("a cluster that survives a failure", || {
        let status = cluster.status(cluster.leader());
        if status["failover_ms"].is_u64() { Ok(()) } else { Err(status.to_string()) }
    });
    cluster.nodes.remove(&node).unwrap().stop();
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
        // The command fails if a node is paused.
        let output =
            cluster.client("stream erase --confirm --timeout 1", &[1, 2]).output().unwrap();
        if nodes.iter().all(is_erased) { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

#[test]
fn a_read_continues_at_a_node_with_other_gaps() {
    let mut cluster = start(&["--compact", "off"]);
    // More than a pipe holds, so the readers are in the middle of the log when their node fails.
    write_and_erase(&cluster, &format!("{}\n", "x".repeat(9999)).repeat(20), &[2]);
    assert_eq!(cluster.status(1)["compaction"]["horizon_lsn"], 0);
    let kept = cluster.client("read --stream kept --format json", &[2]).output().unwrap();
    let lsn_of = |line: &str| serde_json::from_str::<Value>(line).unwrap()["lsn"].as_u64().unwrap();
    let kept: Vec<u64> = str::from_utf8(&kept.stdout).unwrap().lines().map(lsn_of).collect();
    assert!(kept.len() >= ROUNDS * 20);

    for failing in [1, 2] {
        // With the other node down, the reader begins at the node that will fail.
        let other = 3 - failing;
        let start = |cluster: &mut Cluster<Loopback>, node| {
            cluster.start_with(node, if node == 1 { &["--compact", "off"] } else { &[] });
            cluster.nodes[&node].wait_until_ready();
        };
        stop(&mut cluster, other);
        let mut read = cluster.client("read --follow --format json", &[1, 2]);
        let mut reader = Running::start(&mut read);
        let mut lsns = vec![lsn_of(&reader.read_line())];
        start(&mut cluster, other);
        stop(&mut cluster, failing);
        let last = format!("without node {failing}");
        run(&cluster, "append", &format!("{last}\n"));

        let lines = std::iter::repeat_with(|| reader.read_line());
        lsns.extend(lines.take_while(|line| !line.contains(&last)).map(|line| lsn_of(&line)));
        assert!(lsns.is_sorted_by(|a, b| a < b), "{lsns:?}");
        lsns.retain(|lsn| kept.contains(lsn));
        assert_eq!(lsns, kept);
        start(&mut cluster, failing);
    }
}

/// A witness fetches the records of a prefix with reads of the whole log.
#[test]
fn a_witness_reads_a_prefix_across_gaps() {
    let cluster = start(&[]);
    write_and_erase(&cluster, "one\ntwo\n", &[1, 2]);
    eventually("all records of the prefix", || {
        let (_, body) = cluster.nodes[&3].get("/v1/log/records?prefix=k")?;
        if body.matches(r#""body":"two""#).count() >= ROUNDS { Ok(()) } else { Err(body) }
    });
}
