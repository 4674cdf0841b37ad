//! Nodes, readers and workers of earlier releases meet compaction by key.

use std::process::Output;

use serde_json::{Value, json};

use super::lead;
use crate::common::releases::{release_of_format_7, released};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};
use crate::common::{assert_code, cairnlog, feed, of_program, stdout_of};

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

#[test]
#[ignore = "deep: needs release 0.1.2"]
fn an_old_node_prevents_holes_and_an_old_client_prints_no_wrong_offset() {
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, release_of_format_7());
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    fill(&cluster);
    for (leader, advice) in [(1, "Start or upgrade node 3"), (3, "upgrade it")] {
        eventually("a refusal by this leader", || {
            lead(&cluster, leader);
            let said = set_option(&cluster).unwrap_err();
            let is_clear = said.contains("compaction by key") && said.contains(advice);
            if is_clear { Ok(()) } else { Err(said) }
        });
        for number in [1, 3] {
            eventually("the refusal to erase a key", || {
                let mut erase = cluster.client("stream erase prices --key 1 --confirm", &[number]);
                let output = erase.output().unwrap();
                assert!(!output.status.success(), "{output:?}");
                let said = String::from_utf8_lossy(&output.stderr).into_owned();
                if said.contains("upgrade") { Ok(()) } else { Err(said) }
            });
        }
    }
    // The old node knows no end offset.
    assert_eq!(stdout_of(&mut cluster.client("read --stream prices --to 2", &[3])), b"0\n1\n");

    cluster.nodes.remove(&3).unwrap().stop();
    cluster.programs.clear();
    cluster.start(3);
    wait_for_records(&cluster, RECORDS);
    assert_eq!(cluster.status(3)["format_level"], 5);

    eventually("the option", || set_option(&cluster));
    wait_for_records(&cluster, KEPT.len());
    check_clients(&cluster);

    cluster.nodes.remove(&3).unwrap().stop();
    let mut read = cairnlog("read --stream prices --to 7", &cluster.directory(3));
    assert_eq!(stdout_of(&mut read), b"0\n1\n");
    std::fs::remove_dir_all(cluster.directory(3)).unwrap();
    cluster.programs.insert(3, release_of_format_7());
    cluster.start(3);
    cluster.nodes[&1].wait_for_log(&["peer_too_old"]);
}

fn check_clients(cluster: &Cluster<Loopback>) {
    let client = |command: &str| cluster.client(command, &[1, 2, 3]);
    assert_eq!(offsets(&client(READ).output().unwrap()), KEPT);
    assert_eq!(stdout_of(&mut client("read --stream prices --to 7")), b"0\n1\n");

    let old = of_program(&release_of_format_7(), &client(READ)).output().unwrap();
    assert_eq!(offsets(&old), [0, 1]);
    let names_next_offset = String::from_utf8_lossy(&old.stderr).contains("from 1200");
    assert!(!old.status.success() && names_next_offset, "{old:?}");

    for consumer in ["old", "new"] {
        let mut work = client("work --once --stream prices --format json");
        work.args(["--consumer", consumer, "--", "cat"]);
        if consumer == "old" {
            work = of_program(&release_of_format_7(), &work);
        }
        let output = work.output().unwrap();
        assert_code(&output, 0);
        assert_eq!(offsets(&output), KEPT);
        let warns = String::from_utf8_lossy(&output.stderr).contains("were deleted");
        assert_eq!(warns, consumer == "old", "{output:?}");
    }
}
