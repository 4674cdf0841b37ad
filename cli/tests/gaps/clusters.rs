//! Reads in clusters whose nodes have gaps.

use crate::common::serving::{Node, eventually};
use crate::common::{SEGMENT, feed};
use crate::replicas::{Cluster, Loopback};

const ROUNDS: usize = 4;

/// Nodes 1 and 2 store the log, and node 3 is a witness.
fn start() -> Cluster<Loopback> {
    let cluster = Cluster::automatic(Loopback, &[&SEGMENT[..], &["--witness", "3"]].concat());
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
fn a_witness_reads_a_prefix_across_gaps() {
    let cluster = start();
    write_and_erase(&cluster, "one\ntwo\n", &[1, 2]);
    eventually("all records of the prefix", || {
        let (_, body) = cluster.nodes[&3].get("/v1/log/records?prefix=k")?;
        if body.matches(r#""body":"two""#).count() >= ROUNDS { Ok(()) } else { Err(body) }
    });
}
