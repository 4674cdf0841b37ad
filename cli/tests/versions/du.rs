//! `du` in a cluster whose leader runs an earlier release.

use std::path::PathBuf;

use serde_json::Value;

use super::lead;
use crate::common::feed;
use crate::common::releases::{release_of_format_7, released};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};

/// Checks that a report has the stream and both new nodes, and says why the third is missing.
fn check_report(body: &[u8]) -> Result<(), String> {
    let report: Value = serde_json::from_slice(body).unwrap_or_default();
    let is_complete = report["entries"][0]["name"] == "orders"
        && report["replicas"].as_array().is_some_and(|replicas| replicas.len() == 2)
        && report["missing"].to_string().contains("upgrade it");
    if is_complete { Ok(()) } else { Err(report.to_string()) }
}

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

/// Release 0.1.2 cannot measure its disk.
#[test]
#[ignore = "deep: needs release 0.1.2"]
fn du_leaves_out_an_old_leader_and_says_why() {
    let cluster = cluster_led_by(release_of_format_7());
    let code = eventually("a report", || {
        let output = cluster.client("du", &[3]).args(["--format", "json"]).output().unwrap();
        check_report(&output.stdout).map(|()| output.status.code())
    });
    assert_eq!(code, Some(2));
    eventually("the web UI", || {
        check_report(cluster.nodes[&1].get("/page/api/disk")?.1.as_bytes())
    });
}
