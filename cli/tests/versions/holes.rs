//! Nodes and readers of the last release meet compaction by key.

use std::process::Output;

use serde_json::{Value, json};

use super::lead;
use crate::common::releases::released;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};
use crate::common::{assert_code, feed, of_program};

/// Enough records for a pass.
const RECORDS: usize = 1203;
const KEPT: [usize; 4] = [0, 1, 1200, 1202];
const READ: &str = "read --stream prices --format json";

/// Appends records whose bodies are their offsets.
fn fill(cluster: &Cluster<Loopback>) {
    let append = || cluster.client("append --create --input-format json", &[1, 2]);
    eventually("a record with a key", || {
        let output = feed(append().args(["--stream", "other"]), br#"{"key":"k","data":"v"}"#);
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    let mut lines = String::new();
    for offset in 0..RECORDS {
        let key = if KEPT.contains(&offset) { offset } else { RECORDS - 1 };
        lines += &json!({"key": key.to_string(), "data": offset.to_string()}).to_string();
        lines.push('\n');
    }
    assert_code(&feed(append().args(["--stream", "prices"]), lines.as_bytes()), 0);
}

fn set_option(cluster: &Cluster<Loopback>) -> Result<(), String> {
    let mut set = cluster.client("stream set prices --keep-last-per-key --key-lag 0s", &[1, 2]);
    let output = set.output().unwrap();
    if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
}

/// The printed offsets, each of which must be the true one.
fn offsets(output: &Output) -> Vec<usize> {
    let mut offsets = Vec::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let record: Value = serde_json::from_str(line).unwrap();
        let offset: usize = record["data"].as_str().unwrap().parse().unwrap();
        assert_eq!(record["sequence"], offset, "{line}");
        offsets.push(offset);
    }
    offsets
}

fn wait_for_records(cluster: &Cluster<Loopback>, count: usize) {
    for number in 1..=3 {
        eventually("the expected records", || {
            let found = offsets(&cluster.client(READ, &[number]).output().unwrap()).len();
            if found == count { Ok(()) } else { Err(format!("{found} records")) }
        });
    }
}

#[test]
#[ignore = "needs the last release"]
fn the_last_release_makes_holes_and_reads_across_them() {
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, released());
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    lead(&cluster, 3);
    fill(&cluster);
    eventually("the option", || set_option(&cluster));
    wait_for_records(&cluster, KEPT.len());

    lead(&cluster, 1);
    eventually("the kept records", || {
        let read = of_program(&released(), &cluster.client(READ, &[1])).output().unwrap();
        if read.status.success() && offsets(&read) == KEPT {
            Ok(())
        } else {
            Err(format!("{read:?}"))
        }
    });
}
