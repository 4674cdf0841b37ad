//! Release 0.1.2 refuses a paged backup, so one of its nodes keeps a cluster from paging.

use super::lead;
use crate::common::releases::release_of_format_7;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{eventually, text};
use crate::common::{SEGMENT, Scratch, append, assert_code, cairnlog, feed, of_program, stdout_of};

#[test]
#[ignore = "deep: needs release 0.1.2"]
fn an_old_release_refuses_a_paged_backup() {
    let released = release_of_format_7();
    let scratch = Scratch::new();
    let url = scratch.path().join("backup");
    append(&scratch.log(), "one\n");
    stdout_of(cairnlog("backup", &scratch.log()).args(["--paged", "--to"]).arg(&url));
    let manifest = std::fs::read(url.join("manifest.json")).unwrap();

    let mut copy = cairnlog("backup", &scratch.log());
    copy.arg("--to").arg(&url);
    let mut salvage = cairnlog("restore", &scratch.path().join("restored"));
    salvage.args(["--salvage", "--from"]).arg(&url);
    for command in [copy, salvage] {
        let refused = of_program(&released, &command).output().unwrap();
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(!refused.status.success() && said.contains("format version 5"), "{refused:?}");
    }
    assert_eq!(std::fs::read(url.join("manifest.json")).unwrap(), manifest);
}

#[test]
#[ignore = "deep: needs release 0.1.2"]
fn paging_waits_until_the_last_old_node_is_upgraded() {
    let scratch = Scratch::new();
    let url = scratch.path().join("backup");
    let flags = ["--backup-to", url.to_str().unwrap(), "--backup-interval-seconds", "1"];
    // This version creates the log, so only the old node prevents paging.
    // Only a manifest with many segments is paged.
    let mut cluster = Cluster::manual(Loopback, &[&SEGMENT[..], &flags[..]].concat());
    cluster.nodes.remove(&3).unwrap().stop();
    cluster.programs.insert(3, release_of_format_7());
    cluster.start(3);
    for number in [1, 2] {
        wait_for_backup(&cluster, number, |backup| backup["paging_supported"] == false);
    }

    let all = [1, 2, 3];
    // The last copy begins when the manifest is already large.
    for count in [1500, 1] {
        lead(&cluster, 1);
        let lines = format!("{}\n", "x".repeat(3999)).repeat(count);
        text(feed(&mut cluster.client("append", &all), lines.as_bytes()));
        let end_lsn = cluster.status(cluster.leader())["end_lsn"].as_u64();
        wait_for_backup(&cluster, 1, |backup| backup["end_lsn"].as_u64() >= end_lsn);
    }
    let refused = cluster.client("backup --paged", &all).arg("--to").arg(&url).output().unwrap();
    assert_code(&refused, 2);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("cannot page"), "{refused:?}");
    assert!(!url.join("pages").exists());

    cluster.nodes.remove(&3).unwrap().stop();
    cluster.programs.clear();
    cluster.start(3);
    wait_for_backup(&cluster, 1, |backup| backup["paged"] == true);
}

fn wait_for_backup(
    cluster: &Cluster<Loopback>,
    number: usize,
    is_expected: impl Fn(&serde_json::Value) -> bool,
) {
    eventually("the expected state of the backup", || {
        let status = cluster.status(number);
        if is_expected(&status["backup"]) { Ok(()) } else { Err(status.to_string()) }
    });
}
