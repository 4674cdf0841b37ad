//! A node of release 0.1.2 keeps a log from format level 8.

use super::lead;
use crate::common::releases::release_of_format_7;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, text};
use crate::common::{Scratch, cairnlog, complaint, feed, of_program, stdout_of};

#[test]
#[ignore = "deep: needs release 0.1.2"]
fn kept_offsets_wait_until_the_last_old_node_is_upgraded() {
    let scratch = Scratch::new();
    let url = scratch.path().join("backup");
    for stream in ["whole", "trimmed"] {
        let mut append = cairnlog("append", &scratch.log());
        text(feed(append.args(["--create", "--stream", stream]), b"one\ntwo\n"));
    }
    stdout_of(&mut cairnlog("stream trim trimmed --before 1", &scratch.log()));
    stdout_of(cairnlog("backup", &scratch.log()).arg("--to").arg(&url));

    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, release_of_format_7());
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let restore = |cluster: &Cluster<Loopback>, stream: &str| {
        let mut restore = cluster.client("restore --keep-offsets --confirm", &[1, 2]);
        restore.args(["--stream", stream, "--from"]).arg(&url);
        let output = restore.arg("--dir").arg(scratch.path().join("restored")).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    };
    for (leader, reason) in [(1, "Start or upgrade node 3"), (3, "cannot begin a stream")] {
        eventually("a refusal by this leader", || {
            lead(&cluster, leader);
            let said = restore(&cluster, "trimmed").unwrap_err();
            if said.contains(reason) { Ok(()) } else { Err(said) }
        });
    }
    eventually("a copy that begins at 0", || restore(&cluster, "whole"));
    assert_eq!(cluster.status(cluster.leader())["format_level"], 3);

    cluster.nodes.remove(&3).unwrap().stop();
    cluster.programs.clear();
    cluster.start(3);
    // Node 3 has reported its version to both others, and is away while the level rises.
    for leader in [3, 2, 3, 1] {
        lead(&cluster, leader);
    }
    cluster.nodes.remove(&3).unwrap().stop();
    eventually("a copy that begins at 1", || restore(&cluster, "trimmed"));
    cluster.start(3);
    eventually("the record on node 3", || {
        let read = cluster.client("read --stream trimmed --from 1", &[3]).output().unwrap();
        let has_level = cluster.status(3)["format_level"] == 8;
        if has_level && read.stdout == b"two\n" { Ok(()) } else { Err(format!("{read:?}")) }
    });
    let mut backup = of_program(&release_of_format_7(), &cluster.client("backup", &[3]));
    let refused = backup.arg("--to").arg(scratch.path().join("old")).output().unwrap();
    assert!(complaint(&refused).contains("(format level 8)"), "{refused:?}");
}
