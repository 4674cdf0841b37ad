//! A follower whose disk has filled up while the others went on comes back after a deletion.

use std::os::unix::fs::symlink;
use std::time::Duration;

use crate::common::mounted::Mounted;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::Node;
use crate::common::{Scratch, assert_code, bare, feed, stdout_of};

fn append(cluster: &Cluster<Loopback>, stream: &str, lines: &str) {
    let mut command = cluster.client("append", &[1]);
    command.args(["--stream", stream, "--create", "--timeout", "120"]);
    assert_code(&feed(&mut command, lines.as_bytes()), 0);
}

/// Appends the lines `early`, more than the disk of node 3 holds, and a last line. Then restarts
/// the leader, and deletes all but those lines.
fn comes_back(compact: &str, early: &str) {
    let scratch = Scratch::new();
    let disk = Mounted::in_memory(scratch.path(), 12 << 20);
    // Fixed, uncompressed segments fill the small disk predictably. The test chooses the leader.
    // With parity, the speed of the scrub would decide how many segments fit.
    let flags =
        ["--segment-bytes", "1MiB", "--coordination", "manual", "--pack", "off", "--parity", "off"];
    let mut cluster = Cluster::prepared(Loopback, &[&flags[..], &["--compact", compact]].concat());
    std::fs::create_dir(disk.folder().join("log")).unwrap();
    symlink(disk.folder().join("log"), cluster.directory(3)).unwrap();
    cluster.start_all();
    cluster.promote(1);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    if !early.is_empty() {
        append(&cluster, "kept", early);
    }
    append(&cluster, "bulk", &format!("{}\n", "b".repeat(50_000)).repeat(300));
    append(&cluster, "kept", "late\n");
    cluster.nodes[&3].wait_for_log(&["storage_refuses"]);

    cluster.kill(1);
    cluster.start(1);
    cluster.promote(1);
    let mut delete = bare("stream");
    delete.args(["delete", "bulk", "--server", &cluster.addresses[0], "--tls-dir"]);
    stdout_of(delete.arg(cluster.certificates("client")));
    cluster.wait_until_equal_within(1, Duration::from_secs(120));

    let kept = stdout_of(cluster.client("read", &[3]).args(["--stream", "kept"]));
    assert_eq!(String::from_utf8(kept).unwrap(), format!("{early}late\n"));
    let leader = cluster.status(1);
    assert_eq!(leader["first_lsn"], 1, "the leader can still undo the deletion");
    assert_eq!(leader["archive"]["packed"], 0, "{leader}");
}

#[test]
#[ignore = "long: needs root"]
fn a_full_follower_comes_back_without_compaction() {
    comes_back("off", "");
}

#[test]
#[ignore = "needs root"]
fn a_full_follower_comes_back_with_compaction() {
    comes_back("on", "early\n");
}
