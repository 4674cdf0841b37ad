//! Two of three nodes are lost for good: the third one continues as a new cluster. When the lost
//! nodes return after all, they join that cluster.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::Stdio;

use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve_directory, text};
use crate::common::{Running, Scratch, assert_code, bare, cairnlog, feed, stdout_of};
use serde_json::Value;

fn append(cluster: &Cluster<Loopback>, numbers: &[usize], lines: &str) {
    text(feed(cluster.client("append", numbers).args(["--ack", "quorum"]), lines.as_bytes()));
}

/// The only voter of a new cluster accepts no higher level.
fn append_to_survivor(cluster: &Cluster<Loopback>, numbers: &[usize], lines: &str) {
    text(feed(cluster.client("append", numbers).args(["--ack", "local"]), lines.as_bytes()));
}

#[test]
#[ignore = "long"]
fn a_survivor_continues_and_old_nodes_join_it() {
    let mut cluster = Cluster::automatic(Loopback, &[]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let leader = cluster.leader();
    append(&cluster, &[1, 2, 3], "one\ntwo\n");
    cluster.wait_until_equal(leader);
    for number in 1..=3 {
        cluster.kill(number);
    }
    let directory = cluster.directory(2);
    let scratch = Scratch::new();
    stdout_of(std::process::Command::new("cp").arg("-r").arg(&directory).arg(scratch.log()));
    let mut promote = cairnlog("promote", &directory);
    assert_code(&promote.output().unwrap(), 2);
    promote.args(["--force", "--format", "json"]);
    let left: Value = serde_json::from_slice(&stdout_of(&mut promote)).unwrap();
    assert_eq!((&left["node_id"], &left["end_lsn"]), (&2.into(), &3.into()));
    let commit_lsn = left["commit_lsn"].as_u64().unwrap();
    assert!((1..=3).contains(&commit_lsn), "{left}");
    assert!(left["warning"].as_str().unwrap().contains(&format!("LSN {commit_lsn} on")));
    cluster.start(2);
    assert_eq!(cluster.leader(), 2);
    append_to_survivor(&cluster, &[2], "three\n");
    // The old nodes return, and would be a majority of the old cluster. They stop.
    for number in [1, 3] {
        cluster.start(number);
    }
    for number in [1, 3] {
        cluster.nodes[&number].wait_for_log(&[" error peer_is_strange: ", " node=2"]);
        let node = format!(" node={number}");
        cluster.nodes[&2].wait_for_log(&[" error peer_is_strange: ", &node]);
        cluster.nodes[&number].wait_for_log(&[" error lineage_stopped: ", "`serve --adopt`"]);
        let status = cluster.status(number);
        assert!(status["end_lsn"] == 3 && status["ready"] == false, "{status}");
    }
    append_to_survivor(&cluster, &[1, 3, 2], "four\n");
    // They know it also after a restart without the new cluster.
    cluster.kill(2);
    cluster.kill(1);
    cluster.start(1);
    cluster.nodes[&1].wait_for_log(&[" error lineage_stopped: "]);
    assert_eq!(
        (&cluster.status(1)["leader"], &cluster.status(3)["leader"]),
        (&Value::Null, &Value::Null)
    );
    cluster.start(2);
    assert_eq!(cluster.leader(), 2);
    cluster.kill(1);
    cluster.kill(3);
    for (number, members) in [(1, "[1,2]"), (3, "[1,2,3]")] {
        cluster.start_with(number, &["--adopt"]);
        cluster.nodes[&number].wait_for_log(&[" warn set_aside: ", "log-"]);
        cluster.wait_until_equal(2);
        let add = ["add", &number.to_string(), "--format", "json"];
        eventually("it counts", || {
            let output = cluster.client("member", &[1, 2, 3][..]).args(add).output().unwrap();
            let said = String::from_utf8_lossy(&output.stdout).into_owned();
            if said.contains(members) { Ok(()) } else { Err(format!("{output:?}")) }
        });
    }
    cluster.nodes.values().for_each(Node::wait_until_ready);
    // The new cluster survives the loss of its leader.
    cluster.kill(cluster.leader());
    append(&cluster, &[1, 2, 3], "five\n");
    cluster.wait_until_equal(cluster.leader());
    let records = cluster.read(cluster.leader());
    let lines: Vec<String> = crate::common::replicas::by_lsn(&records).into_values().collect();
    assert_eq!(lines, ["one", "two", "three", "four", "five"]);
    another_cluster_is_given_up(cluster, &scratch.log());
}

/// Another operator has continued a copy of the log. Both clusters stop when a client knows both.
/// Then one of them goes on, with all its nodes and records.
fn another_cluster_is_given_up(mut cluster: Cluster<Loopback>, copy: &Path) {
    stdout_of(cairnlog("promote", copy).arg("--force"));
    let mut serve = cairnlog("serve", copy);
    serve.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--node-id", "2"]);
    let other = Node::start_ready(serve.arg("--tls-dir").arg(cluster.certificates("node-2")));
    let gone = (1..=3).find(|number| !cluster.nodes.contains_key(number)).unwrap();
    cluster.start(gone);
    let addresses = cluster.addresses.join(",");
    let certificates = cluster.certificates("client");
    let append_to_both = |other: &Node| {
        let mut appending = bare("append");
        appending.args(["--server", &format!("{addresses},{}", other.quic), "--tls-dir"]);
        let mut client = Running::start(appending.arg(&certificates));
        client.write("six\n");
        client
    };
    let client = append_to_both(&other);
    let command = "`cairnlog promote --force --dir DIR --keep-members`";
    for node in cluster.nodes.values().chain([&other]) {
        node.wait_for_log(&[" error lineage_stopped: ", command]);
    }
    assert!(cluster.nodes[&1].get("/readyz").unwrap().1.contains(command));
    // They stay so without the other one, and after a restart.
    drop(client);
    other.stop();
    cluster.kill(3);
    let mut promote = cairnlog("promote", &cluster.directory(3));
    promote.args(["--force", "--keep-members"]);
    assert!(text(promote.output().unwrap()).contains("can join this cluster with `serve --adopt`"));
    cluster.start(3);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    append(&cluster, &[1, 2, 3], "seven\n");
    cluster.wait_until_equal(cluster.leader());
    let lines: Vec<String> =
        crate::common::replicas::by_lsn(&cluster.read(1)).into_values().collect();
    assert!(lines.starts_with(&["one", "two", "three", "four", "five"].map(str::to_owned)));
    assert_eq!(lines.last().unwrap(), "seven");
    // The other one returns, and is refused.
    let other = Node::start(&mut serve);
    let _client = append_to_both(&other);
    other.wait_for_log(&[" error lineage_stopped: ", "excludes this node"]);
    append(&cluster, &[1, 2, 3], "eight\n");
    other.stop();
    promote = cairnlog("promote", copy);
    assert_code(&promote.args(["--force", "--keep-members"]).output().unwrap(), 2);
}

/// An appender gets an error when acknowledged records are lost, and appends nothing after the gap.
#[test]
fn an_appender_learns_of_lost_records() {
    let mut cluster = Cluster::automatic(Loopback, &[]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let mut command = cluster.client("append", &[1, 2, 3]);
    command.args(["--ack", "quorum", "--print-lsn"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut appending = command.spawn().unwrap();
    let mut lines = appending.stdin.take().unwrap();
    let mut lsns = BufReader::new(appending.stdout.take().unwrap()).lines();
    lines.write_all(b"one\n").unwrap();
    assert_eq!(lsns.next().unwrap().unwrap(), "1");
    cluster.wait_until_equal(cluster.leader());
    cluster.kill(3);
    lines.write_all(b"two\n").unwrap();
    assert_eq!(lsns.next().unwrap().unwrap(), "2");
    cluster.kill(1);
    cluster.kill(2);
    let directory = cluster.directory(3);
    let left = stdout_of(cairnlog("promote", &directory).args(["--force", "--format", "json"]));
    let left: Value = serde_json::from_slice(&left).unwrap();
    assert_eq!(left["end_lsn"], 2);
    assert!(left["commit_lsn"].as_u64().unwrap() <= 2, "{left}");
    std::fs::remove_dir_all(cluster.directory(2)).unwrap();
    cluster.start(3);
    cluster.start(2);
    lines.write_all(b"three\n").unwrap();
    drop(lines);
    assert_eq!(appending.wait().unwrap().code(), Some(1));
    let mut said = String::new();
    appending.stderr.take().unwrap().read_to_string(&mut said).unwrap();
    assert!(said.contains("sequence numbers: the log expects 1 next"), "{said}");
    append(&cluster, &[3], "four\n");
    let lines: Vec<String> =
        crate::common::replicas::by_lsn(&cluster.read(3)).into_values().collect();
    assert_eq!(lines, ["one", "four"]);
}

/// Until an operator resumes it, each start, the status and a metric say that nothing expires.
#[test]
fn a_continued_log_says_that_streams_do_not_expire() {
    let scratch = Scratch::new();
    let stream = |node: &Node, args: &[&str]| {
        stdout_of(bare("stream").args(args).args(["--server", &node.quic]));
    };
    let paused = |node: &Node| {
        let status: Value = serde_json::from_str(&node.status()).unwrap();
        status["streams"]["expiry_paused_because"].clone()
    };
    let node = serve_directory(&scratch.log(), &[]);
    stream(&node, &["create", "sessions", "--expire-idle", "90d"]);
    eventually("the log notes that streams expire", || {
        let status: Value = serde_json::from_str(&node.status()).unwrap();
        if status["end_lsn"] == 3 { Ok(()) } else { Err(status.to_string()) }
    });
    assert_eq!(paused(&node), Value::Null);
    node.stop();
    stdout_of(cairnlog("promote", &scratch.log()).arg("--force"));
    let node = serve_directory(&scratch.log(), &[]);
    node.wait_for_log(&[" warn expiry_paused: ", "`cairnlog stream resume-expiry`"]);
    eventually("the status says it", || match paused(&node) {
        Value::String(text) if text.contains("`cairnlog stream resume-expiry`") => Ok(()),
        other => Err(other.to_string()),
    });
    assert!(node.get("/metrics").unwrap().1.contains("\ncairnlog_stream_expiry_paused 1\n"));
    let status = text(bare("status").args(["--server", &node.quic]).output().unwrap());
    assert!(status.contains("stream expiry is paused: "), "{status}");
    stream(&node, &["resume-expiry"]);
    node.stop();
    let node = serve_directory(&scratch.log(), &[]);
    eventually("nothing is paused", || match paused(&node) {
        Value::Null => Ok(()),
        other => Err(other.to_string()),
    });
    assert!(node.log_lines().iter().all(|line| !line.contains("expiry_paused")));
    node.stop();
}
