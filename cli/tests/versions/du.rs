//! `du` in a cluster whose leader runs the last release.

use std::path::PathBuf;

use serde_json::Value;

use super::lead;
use crate::common::feed;
use crate::common::releases::released;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};

/// A cluster with one stream. Node 3 runs this program, and leads.
fn cluster_led_by(released: PathBuf) -> Cluster<Loopback> {
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, released);
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    lead(&cluster, 3);
    eventually("a stream", || {
        let mut append = cluster.client("append", &[1, 2, 3]);
        let output = feed(append.args(["--stream", "orders", "--create"]), b"one\n");
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    cluster
}

#[test]
#[ignore = "needs the last release"]
fn du_includes_a_leader_of_the_last_release() {
    let cluster = cluster_led_by(released());
    eventually("a report of all nodes", || {
        let output = cluster.client("du", &[1]).args(["--format", "json"]).output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let is_complete = output.status.success()
            && report["entries"][0]["name"] == "orders"
            && report["replicas"].as_array().is_some_and(|replicas| replicas.len() == 3);
        if is_complete { Ok(()) } else { Err(format!("{output:?}")) }
    });
}
