//! Nodes that need the checkpoint of a peer to repair their compacted log.

use std::fs;
use std::path::Path;

use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, text};
use crate::common::{NO_PACKING, SEGMENT, feed};

/// The number of rounds in which both streams get records. Together they fill several segments.
const ROUNDS: usize = 4;

fn lines() -> String {
    (0..40).map(|line| format!("{line} {}\n", "y".repeat(900))).collect()
}

fn remove_checkpoints(directory: &Path) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|suffix| suffix == "checkpoint" || suffix == "horizon") {
            fs::remove_file(path).unwrap();
        }
    }
}

fn wait_until_erased(cluster: &Cluster<Loopback>, number: usize) {
    eventually("an erasure", || {
        let mut erase = cluster.client("stream erase --confirm --timeout 1", &[1]);
        let output = erase.output().unwrap();
        let is_erased = cluster.status(number)["compaction"]["erased_lsn"].as_u64() > Some(0);
        if is_erased { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Node 2 loses all checkpoints of its compacted log. Node 3 has not compacted, and loses its
/// checkpoints and a segment that the others have compacted, so it cannot replay its own log.
#[test]
#[ignore = "long"]
fn nodes_without_a_usable_checkpoint_fetch_one() {
    // The test overwrites fixed offsets of a sealed segment. Node 1 must lead while it is alone.
    let mut cluster = Cluster::manual(Loopback, &[SEGMENT, NO_PACKING].concat());
    for _ in 0..ROUNDS {
        for command in ["append --stream kept --create", "append --stream gone --create"] {
            text(feed(&mut cluster.client(command, &[1]), lines().as_bytes()));
        }
    }
    text(cluster.client("stream delete gone", &[1]).output().unwrap());
    cluster.wait_until_equal(1);
    cluster.nodes.remove(&3).unwrap().stop();
    wait_until_erased(&cluster, 1);
    wait_until_erased(&cluster, 2);
    cluster.nodes.remove(&2).unwrap().stop();

    remove_checkpoints(&cluster.directory(2));
    remove_checkpoints(&cluster.directory(3));
    let segment = cluster.directory(3).join(format!("{:020}.seg", 2));
    let mut bytes = fs::read(&segment).unwrap();
    bytes[8192..50_000].fill(0xee);
    fs::write(&segment, bytes).unwrap();

    cluster.start(2);
    cluster.start(3);
    let expected = lines().repeat(ROUNDS);
    for number in [2, 3] {
        eventually("the live records", || {
            let status = cluster.status(number);
            let read = cluster.client("read --stream kept", &[number]).output().unwrap();
            let is_repaired = status["damaged_segments"].as_array().is_some_and(Vec::is_empty)
                && status["compaction"]["on"] == true;
            assert!(expected.as_bytes().starts_with(&read.stdout), "node {number}: other records");
            let is_read = read.stdout == expected.as_bytes();
            if is_repaired && is_read { Ok(()) } else { Err(status.to_string()) }
        });
    }
    cluster.nodes[&3].wait_for_log(&[" info segment_mended: ", " segment=2"]);
    std::mem::take(&mut cluster.nodes).into_values().for_each(Node::stop);
    for number in [2, 3] {
        let mut read = crate::common::cairnlog("read", &cluster.directory(number));
        assert_eq!(text(read.args(["--stream", "kept"]).output().unwrap()), expected);
    }
}
