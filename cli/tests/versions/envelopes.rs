//! Release 0.1.0 beside records with keys and headers (format level 5).

use std::process::{Command, Output};

use cairnlog_engine::Config;
use cairnlog_engine::streams::{OptionsChange, StreamAppend, StreamLog, StreamSettings};

use super::lead;
use crate::common::releases::release_of_format_4;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{ANY_PORTS, Node, eventually, text};
use crate::common::{
    Scratch, assert_code, bare, cairnlog, complaint, contents, feed, of_program, stdout_of,
};

const STREAM: [&str; 3] = ["--stream", "orders", "--create"];

fn append_plain(mut append: Command) -> Output {
    feed(append.args(STREAM), b"plain\n")
}

fn append_with_header(mut append: Command) -> Output {
    let line = b"{\"key\":\"k\",\"headers\":[[\"trace\",\"7\"]],\"data\":\"whole\"}\n";
    feed(append.args(STREAM).args(["--input-format", "json"]), line)
}

#[test]
#[ignore = "deep: needs release 0.1.0"]
fn a_header_is_refused_until_the_last_old_node_is_upgraded() {
    let released = release_of_format_4();
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, released.clone());
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let all = [1, 2, 3];

    for leader in [1, 3] {
        lead(&cluster, leader);
        eventually("a plain append", || {
            let output = append_plain(cluster.client("append", &all));
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        });
        let refused = append_with_header(cluster.client("append", &all));
        assert!(!refused.status.success(), "{refused:?}");
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(said.contains("upgrade"), "leader {leader}: {said}");
    }

    cluster.nodes.remove(&3).unwrap().stop();
    cluster.programs.clear();
    cluster.start(3);
    eventually("an append with a header", || {
        let output = append_with_header(cluster.client("append", &all));
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });

    // The old client goes on, and gets bodies.
    let old = |command: &str| of_program(&released, &cluster.client(command, &all));
    assert_code(&append_plain(old("append")), 0);
    cluster.wait_until_equal(cluster.leader());
    let read = text(old("read").args(["--stream", "orders"]).output().unwrap());
    assert_eq!(read, "plain\nplain\nwhole\nplain\n");
    stdout_of(&mut old("stream list"));

    let scratch = Scratch::new();
    let refused = old("backup").arg("--to").arg(scratch.log()).output().unwrap();
    assert!(complaint(&refused).contains("upgrade the program"), "{refused:?}");
}

/// Node 2 has not raised the level itself: it got the level with the batches of node 1.
#[test]
#[ignore = "deep: needs release 0.1.0"]
fn a_promoted_follower_refuses_an_old_node() {
    let released = release_of_format_4();
    let mut cluster = Cluster::manual(Loopback, &[]);
    eventually("an append with a header", || {
        let output = append_with_header(cluster.client("append", &[1]));
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    cluster.wait_until_equal(1);
    cluster.promote(2);

    cluster.nodes.remove(&3).unwrap().stop();
    std::fs::remove_dir_all(cluster.directory(3)).unwrap();
    cluster.programs.insert(3, released);
    cluster.start(3);
    cluster.nodes[&2].wait_for_log(&["peer_too_old"]);
}

#[test]
#[ignore = "deep: needs release 0.1.0"]
fn an_old_release_refuses_a_log_and_a_backup_with_envelopes() {
    let released = release_of_format_4();
    let scratch = Scratch::new();
    let log = scratch.log();
    let backup = scratch.path().join("backup");
    assert_code(&append_plain(cairnlog("append", &log)), 0);
    stdout_of(cairnlog("backup", &log).arg("--to").arg(&backup));
    stdout_of(&mut of_program(&released, &cairnlog("verify", &log)));

    assert_code(&append_with_header(cairnlog("append", &log)), 0);
    stdout_of(cairnlog("backup", &log).arg("--to").arg(&backup));
    let before = contents(&log);
    for command in ["read", "append", "repair"] {
        let refused = of_program(&released, &cairnlog(command, &log)).output().unwrap();
        assert!(!refused.status.success(), "{command}: {refused:?}");
    }
    assert!(contents(&log) == before, "the released program has changed the log");

    let restored = scratch.path().join("restored");
    let mut restore = bare("restore");
    restore.arg("--from").arg(&backup).arg("--dir").arg(&restored);
    let refused = of_program(&released, &restore).arg("--salvage").output().unwrap();
    assert!(!refused.status.success(), "{refused:?}");
    stdout_of(&mut restore);
    let mut read = cairnlog("read", &restored);
    let lines = text(read.args(["--stream", "orders", "--format", "json"]).output().unwrap());
    assert!(lines.contains(r#""headers":[["trace","7"]]"#), "{lines}");
}

#[test]
#[ignore = "deep: needs release 0.1.0"]
fn streams_are_listed_across_versions() {
    let released = release_of_format_4();
    let scratch = Scratch::new();
    let start = |serve: &mut Command| Node::start_ready(serve.args(ANY_PORTS));
    let list = |node: &Node| {
        let mut list = bare("stream");
        list.args(["list", "--server", &node.quic]);
        list
    };

    assert_code(&append_plain(cairnlog("append", &scratch.log())), 0);
    let old_node = start(&mut of_program(&released, &cairnlog("serve", &scratch.log())));
    assert_eq!(stdout_of(&mut list(&old_node)), b"orders 0..1 5\n");
    old_node.stop();

    // In JSON, the notes of these streams take 39 MB, which exceeds a frame.
    let scratch = Scratch::new();
    let log = StreamLog::open(scratch.log(), Config::default()).unwrap();
    let mut notes = OptionsChange::default();
    for number in 0..8 {
        notes = notes.note(number.to_string(), "\u{1}".repeat(4096));
    }
    for number in 0..200 {
        let name = format!("notes/{number}");
        let create = StreamAppend::to(&name).creating(StreamSettings::default());
        log.append_all(&[create.configuring(notes.clone())]).unwrap();
    }
    log.close().unwrap();

    let node = start(&mut cairnlog("serve", &scratch.log()));
    let listed = text(list(&node).output().unwrap());
    assert_eq!(listed.lines().count(), 200);
    assert_eq!(text(of_program(&released, &list(&node)).output().unwrap()), listed);
    node.stop();
}
