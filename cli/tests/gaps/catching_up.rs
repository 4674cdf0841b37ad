//! Reads at a node that has stopped in the middle of a catch-up across compacted segments.

use std::fmt::Write as _;
use std::path::Path;

use cairnlog_engine::Config;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::server::ReplicaStreams;
use serde_json::{Value, json};

use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{eventually, text};
use crate::common::{SEGMENT, assert_code, cairnlog, feed};

const KEYS: usize = 40;

fn run(cluster: &Cluster<Loopback>, command: &str, input: &str) -> String {
    eventually(command, || {
        let output = feed(&mut cluster.client(command, &[1, 2]), input.as_bytes());
        if output.status.success() { Ok(text(output)) } else { Err(format!("{output:?}")) }
    })
}

/// Appends this many values for each key of the stream `state`.
fn update(cluster: &Cluster<Loopback>, rounds: usize) {
    let mut lines = String::new();
    for number in 0..rounds * KEYS {
        let record = json!({"key": (number % KEYS).to_string(), "data": "v".repeat(200)});
        writeln!(lines, "{record}").unwrap();
    }
    run(cluster, "append --stream state --input-format json", &lines);
}

/// Waits until nodes 1 and 2 have removed the superseded records from their files.
fn clean_and_compact(cluster: &Cluster<Loopback>) {
    eventually("a pass", || {
        let info = run(cluster, "stream info state --format json", "");
        let removed = serde_json::from_str::<Value>(&info).unwrap()["removed_records"].as_u64();
        if removed > Some(0) { Ok(()) } else { Err(info) }
    });
    let is_erased = |node| cluster.status(node)["compaction"]["erased_lsn"].as_u64() > Some(0);
    eventually("an erasure", || {
        // It also waits for node 3, and so it fails.
        let mut erase = cluster.client("stream erase --confirm --timeout 1", &[1, 2]);
        let output = erase.output().unwrap();
        if is_erased(1) && is_erased(2) { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Gives a stopped node the checkpoint of another one, as the first step of a catch-up does.
fn send_checkpoint(sender: &Path, receiver: &Path) {
    let open = |directory| Replica::open(directory, Config::with_segment_bytes(64 << 10)).unwrap();
    let (sender, _) = open(sender);
    let (receiver, _) = open(receiver);
    receiver.promise(sender.promised()).unwrap();
    let mut checkpoint = sender.horizon_checkpoint().unwrap();
    let mut transfer = receiver.take_transfer(checkpoint.lsn()).unwrap();
    std::io::copy(&mut checkpoint, &mut transfer).unwrap();
    transfer.finish().unwrap();
    ReplicaStreams::install_checkpoint(&receiver, checkpoint.lsn()).unwrap();
    receiver.close().unwrap();
    sender.close().unwrap();
}

/// VISIBLE-4.
#[test]
#[ignore = "long"]
fn a_node_that_lacks_last_values_returns_no_state() {
    // Node 3 must fall behind by several segments.
    let mut cluster = Cluster::automatic(Loopback, &[&SEGMENT[..], &["--compact", "on"]].concat());
    // A record of this stream keeps the oldest segment, so that node 3 can keep its log.
    run(&cluster, "append --stream oldest --create", "one\n");
    run(&cluster, "stream create state --keep-last-per-key --key-lag 0", "");
    update(&cluster, 1);
    eventually("compaction", || {
        let status = cluster.status(3);
        if status["compaction"]["on"] == true { Ok(()) } else { Err(status.to_string()) }
    });
    cluster.wait_until_equal(cluster.leader());
    cluster.kill(3);
    update(&cluster, 30);
    clean_and_compact(&cluster);
    cluster.kill(1);
    cluster.kill(2);
    send_checkpoint(&cluster.directory(1), &cluster.directory(3));

    let mut read = cairnlog("read", &cluster.directory(3));
    let output = read.args(["--stream", "state"]).output().unwrap();
    assert_code(&output, 1);
    assert!(String::from_utf8_lossy(&output.stderr).contains("has not caught up"), "{output:?}");
    cluster.start(3);
    let output = cluster.client("read --stream state", &[3]).output().unwrap();
    // The client's time ends after a refusal of the node (1), or while it waits for one (2).
    assert!(matches!(output.status.code(), Some(1 | 2)) && output.stdout.is_empty(), "{output:?}");

    cluster.start(1);
    cluster.start(2);
    cluster.wait_until_equal(cluster.leader());
    let values = text(cluster.client("read --stream state", &[3]).output().unwrap());
    assert!(values.lines().count() >= KEYS, "{values}");
}
