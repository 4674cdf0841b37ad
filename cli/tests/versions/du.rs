//! `du` in a cluster with a node of release 0.1.2, which cannot measure its disk.

use serde_json::Value;

use super::lead;
use crate::common::feed;
use crate::common::releases::released;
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

#[test]
#[ignore = "needs the last release"]
fn du_leaves_out_an_old_leader_and_says_why() {
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, released());
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    lead(&cluster, 3);
    eventually("a stream", || {
        let mut append = cluster.client("append", &[1, 2, 3]);
        let output = feed(append.args(["--stream", "orders", "--create"]), b"one\n");
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });

    let code = eventually("a report", || {
        let output = cluster.client("du", &[3]).args(["--format", "json"]).output().unwrap();
        check_report(&output.stdout).map(|()| output.status.code())
    });
    assert_eq!(code, Some(2));
    eventually("the web UI", || {
        check_report(cluster.nodes[&1].get("/page/api/disk")?.1.as_bytes())
    });
}
