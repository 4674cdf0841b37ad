//! Nodes of an earlier release and of this version in one cluster, as during an upgrade (row K10).
//!
//! `.ci/released FILE` builds the last release, and the variable `RELEASED_CAIRNLOG` names it.
//! `FORMAT_8_CAIRNLOG`, `FORMAT_7_CAIRNLOG`, `FORMAT_4_CAIRNLOG` and `FORMAT_3_CAIRNLOG` name
//! earlier releases, which `.ci/deep upgrade` builds too.
//!
//! Coordination is manual where a test must know which node leads.

mod basins;
mod compaction;
mod compaction_gate;
mod du;
mod envelopes;
mod holes;
mod packed;
mod paging;
mod positions;
mod size_limits;
mod skips;
mod transactions;

use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::common::http::exchange;
use crate::common::load::{Load, check};
use crate::common::releases::{
    release_of_format_3, release_of_format_4, release_of_format_7, release_of_format_8, released,
};
use crate::common::replicas::{Cluster, Loopback, NODES};
use crate::common::serving::{ANY_PORTS, Node, eventually};
use crate::common::{
    SEGMENT, Scratch, assert_code, bare, cairnlog, complaint, feed, of_program, stdout_of,
};

/// Numbered appends to a stream, over HTTP at each node in turn. Each is repeated until a node
/// confirms it.
struct Posts {
    nodes: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
    posting: JoinHandle<u64>,
}

impl Posts {
    fn start() -> Posts {
        let nodes = Arc::new(Mutex::new(Vec::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let known = Arc::clone(&nodes);
        let is_stopped = Arc::clone(&stop);
        let posting = std::thread::spawn(move || {
            let mut attempts = 0;
            for number in 0.. {
                if is_stopped.load(Ordering::SeqCst) {
                    return number;
                }
                eventually("an append over HTTP", || {
                    attempts += 1;
                    let nodes: Vec<String> = known.lock().unwrap().clone();
                    let node = nodes.get(attempts % nodes.len().max(1)).ok_or("no node runs")?;
                    post(node, number)
                });
                std::thread::sleep(Duration::from_millis(2));
            }
            unreachable!("it ends when it is stopped")
        });
        Posts { nodes, stop, posting }
    }

    /// The nodes may have other addresses after a restart.
    fn use_nodes(&self, cluster: &Cluster<Loopback>) {
        *self.nodes.lock().unwrap() =
            cluster.nodes.values().map(|node| node.http.clone()).collect();
    }

    fn end(self) -> u64 {
        self.stop.store(true, Ordering::SeqCst);
        self.posting.join().unwrap()
    }
}

fn order(number: u64) -> String {
    format!(r#"{{"order":{number}}}"#)
}

fn post(node: &str, number: u64) -> Result<(), String> {
    let producer = format!("Producer-Id: shop\r\nProducer-Epoch: 0\r\nProducer-Seq: {number}\r\n");
    send(node, "POST", &producer, &order(number))
}

/// Sends a request about the stream. Returns an error if it may be retried.
fn send(node: &str, method: &str, headers: &str, body: &str) -> Result<(), String> {
    let headers = format!("Content-Type: application/json\r\n{headers}");
    let response = exchange(node, &format!("{method} /v1/stream/orders"), &headers, body);
    let response = response.map_err(|error| error.to_string())?;
    match response.status {
        200 | 201 | 204 => Ok(()),
        500.. => Err(format!("{node}: {response:?}")),
        _ => panic!("{node}: {response:?}"),
    }
}

/// It does not tell how long a line may be, and lacks newer parts of requests.
#[test]
#[ignore = "deep: needs the release of format 3"]
fn an_old_server_takes_what_it_can() {
    let released = release_of_format_3();
    let scratch = Scratch::new();
    let mut serve = cairnlog("serve", &scratch.log());
    // Short segments make a line of 70 kB too long.
    serve.args(ANY_PORTS).args(SEGMENT);
    let node = Node::start_ready(&mut of_program(&released, &serve));
    let to = |command: &str, args: &[&str]| -> Command {
        let mut command = bare(command);
        command.args(args).args(["--server", &node.quic]);
        command
    };
    for (number, place) in [&[][..], &["--stream", "audit"]].into_iter().enumerate() {
        let mut append = to("append", place);
        append.arg("--buffer").arg(scratch.path().join(format!("buffer {number}")));
        if !place.is_empty() {
            append.arg("--create");
        }
        let line = |name: &str, bytes: usize| format!("{number} {name} {}\n", "z".repeat(bytes));
        let first = line("first", 9);
        let last = line("last", 30_000);
        let output = feed(&mut append, (first.clone() + &line("long", 70_000) + &last).as_bytes());
        assert_code(&output, 2);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(said.contains("line 2 is skipped: its length exceeds the limit of "), "{said}");
        assert!(said.contains("1 line was skipped"), "{said}");
        assert_code(&feed(&mut append, b""), 0);
        let all = String::from_utf8(stdout_of(&mut to("read", place))).unwrap();
        let own = all.split_inclusive('\n').filter(|line| line.starts_with(&number.to_string()));
        assert!(own.collect::<String>() == first + &last, "{place:?}");
    }
    let commit = ["commit", "audit", "--consumer", "mailer", "--next", "1", "--forward"];
    let refused = to("stream", &commit).output().unwrap();
    assert!(
        complaint(&refused).ends_with("does not support `advance`: upgrade it\n"),
        "{refused:?}"
    );
    node.stop();
}

/// Makes the node with this number the leader.
fn lead(cluster: &Cluster<Loopback>, number: usize) {
    eventually("another leader", || {
        if cluster.leader() == number {
            return Ok(());
        }
        let to = ["--to".to_owned(), number.to_string()];
        let done = cluster.client("handover", &[1, 2, 3]).args(to).output().unwrap();
        Err(format!("{done:?}"))
    });
}

/// About 4 MB of lines, which fill the first two segments of a new log.
fn lines_for_two_segments(letter: &str) -> String {
    format!("{}\n", letter.repeat(9999)).repeat(400)
}

/// The release gives 64 MiB to each segment, and this version less to the first ones.
#[test]
#[ignore = "deep: needs release 0.1.0"]
fn an_old_release_continues_a_log_that_started_small() {
    let released = release_of_format_4();
    let scratch = Scratch::new();
    let new = |command: &str| cairnlog(command, &scratch.log());
    let old = |command: &str| of_program(&released, &new(command));
    let mut expected = String::new();
    for (mut append, letter) in [(new("append"), "a"), (old("append"), "b"), (new("append"), "c")] {
        let lines = lines_for_two_segments(letter);
        assert_code(&feed(&mut append, lines.as_bytes()), 0);
        expected += &lines;
        assert!(stdout_of(&mut old("read")) == expected.as_bytes(), "after {letter}");
        stdout_of(&mut old("verify"));
    }
    assert!(stdout_of(&mut new("read")) == expected.as_bytes());
    stdout_of(&mut new("verify"));
}

#[test]
#[ignore = "deep: needs release 0.1.0"]
fn an_old_release_follows_and_leads_a_log_that_started_small() {
    let released = release_of_format_4();
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, released);
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let mut expected = String::new();
    for (leader, letter) in [(1, "a"), (3, "b"), (2, "c")] {
        lead(&cluster, leader);
        let lines = lines_for_two_segments(letter);
        assert_code(&feed(&mut cluster.client("append", &[1, 2, 3]), lines.as_bytes()), 0);
        expected += &lines;
        cluster.wait_until_equal(cluster.leader());
    }
    for number in 1..=NODES {
        let read = stdout_of(&mut cluster.client("read", &[number]));
        assert!(read == expected.as_bytes(), "node {number}");
    }
    let leader = cluster.leader();
    cluster.stop_and_compare(leader);
}

/// The old node keeps records that the new ones have dropped. Each kind leads once, and fills the
/// other.
#[test]
#[ignore = "deep: needs the release of format 3"]
fn only_new_nodes_drop_dead_records() {
    let released = release_of_format_3();
    // Records are dropped in whole segments.
    let mut cluster = Cluster::prepared(Loopback, &SEGMENT);
    cluster.programs.insert(1, released);
    cluster.start(1);
    for number in [2, 3] {
        cluster.start_with(number, &["--undo-seconds", "1"]);
    }
    let chat = |cluster: &Cluster<Loopback>, name: &str| {
        // The old node does not tell how long a batch may be.
        let lines = format!("{}\n", "z".repeat(9000)).repeat(5);
        for _ in 0..10 {
            let mut append = cluster.client("append", &[1, 2, 3]);
            append.args(["--stream", name, "--create"]);
            assert_code(&feed(&mut append, lines.as_bytes()), 0);
        }
    };
    let change = |cluster: &Cluster<Loopback>, what: &[&str]| {
        let mut change = bare("stream");
        change.args(what).args(["--server", &cluster.addresses.join(",")]);
        stdout_of(change.arg("--tls-dir").arg(cluster.certificates("client")));
    };
    let first_lsn = |cluster: &Cluster<Loopback>, number: usize| {
        cluster.status(number)["first_lsn"].as_u64().unwrap()
    };
    // Followers drop what their leader has dropped, and the old node drops nothing.
    lead(&cluster, 2);
    chat(&cluster, "old");
    chat(&cluster, "kept");
    change(&cluster, &["delete", "old"]);
    for number in [2, 3] {
        eventually("a dropped front", || {
            // Two checkpoints stay, so the log has to go on.
            change(&cluster, &["set", "kept", "--keep-for", "9d"]);
            let first_lsn = first_lsn(&cluster, number);
            if first_lsn >= 40 { Ok(()) } else { Err(first_lsn.to_string()) }
        });
    }
    assert_eq!(first_lsn(&cluster, 1), 1);
    lead(&cluster, 1);
    chat(&cluster, "by the old node");
    cluster.wait_until_equal(1);
    lead(&cluster, 2);
    // It comes back empty, and the leader lacks the oldest records.
    cluster.nodes.remove(&1).unwrap().stop();
    std::fs::remove_dir_all(cluster.directory(1)).unwrap();
    cluster.start(1);
    cluster.nodes[&1].wait_until_ready();
    let leader = cluster.leader();
    cluster.wait_until_equal(leader);
    assert!(first_lsn(&cluster, 1) >= 40);
    for number in 1..=NODES {
        let mut read = cluster.client("read", &[number]);
        let kept = stdout_of(read.args(["--stream", "kept"]));
        assert_eq!(kept.len(), 50 * 9001, "node {number}");
    }
}

/// The old node knows no lists of logs, so the cluster keeps one log until it is upgraded.
#[test]
#[ignore = "deep: needs the release of format 3"]
fn an_old_node_refuses_further_logs() {
    let released = release_of_format_3();
    // The default segments of the two versions differ in size.
    let mut cluster = Cluster::prepared(Loopback, &SEGMENT);
    cluster.programs.insert(3, released);
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let on_all = |cluster: &Cluster<Loopback>, command: &str, args: &[&str]| {
        let mut command = bare(command);
        command.args(args).args(["--server", &cluster.addresses.join(",")]);
        command.arg("--tls-dir").arg(cluster.certificates("client"));
        command
    };
    let add = ["add", "--prefix", "eu/", "--confirm", "2"];
    let refused = on_all(&cluster, "log", &add).output().unwrap();
    assert!(!refused.status.success(), "{refused:?}");
    // Which sentence comes depends on the leader: the old node does not know the request.
    assert!(complaint(&refused).contains("version"), "{refused:?}");
    let append = |cluster: &Cluster<Loopback>, line: &str| {
        let mut append = on_all(cluster, "append", &["--stream", "eu/orders", "--create"]);
        assert_code(&feed(&mut append, line.as_bytes()), 0);
    };
    append(&cluster, "before\n");

    cluster.nodes.remove(&3).unwrap().stop();
    cluster.programs.clear();
    cluster.start(3);
    cluster.nodes[&3].wait_until_ready();
    eventually("another log", || {
        let added = on_all(&cluster, "log", &add).output().unwrap();
        if added.status.success() { Ok(()) } else { Err(format!("{added:?}")) }
    });
    append(&cluster, "after\n");
    cluster.wait_until_equal(cluster.leader());
    let read = stdout_of(&mut on_all(&cluster, "read", &["--stream", "eu/orders"]));
    assert_eq!(String::from_utf8(read).unwrap(), "before\nafter\n");
    cluster.nodes.values().for_each(Node::wait_until_ready);
}

#[test]
#[ignore = "needs the last release"]
fn k10_nodes_of_two_versions_lose_nothing() {
    let released = released();
    upgrade_under_load(released);
}

#[test]
#[ignore = "deep: needs release 0.1.3"]
fn an_upgrade_may_skip_a_release() {
    let released = release_of_format_8();
    upgrade_under_load(released);
}

#[test]
#[ignore = "deep: needs release 0.1.2"]
fn an_upgrade_may_skip_two_releases() {
    let released = release_of_format_7();
    upgrade_under_load(released);
}

#[test]
#[ignore = "deep: needs release 0.1.0"]
fn an_upgrade_may_skip_several_releases() {
    let released = release_of_format_4();
    upgrade_under_load(released);
}

/// Each node in turn is the old one. The leader is killed each time, whatever its version.
fn upgrade_under_load(released: PathBuf) {
    // Each version must open the sealed segments of the other, and the test compares them.
    let mut cluster = Cluster::prepared(Loopback, &SEGMENT);
    cluster.programs = (1..=NODES).map(|number| (number, released.clone())).collect();
    cluster.start_all();
    cluster.leader();
    eventually("a stream", || send(&cluster.nodes[&1].http, "PUT", "", ""));
    let posts = Posts::start();
    let load = Load::start(cluster.client("append", &[1, 2, 3]));
    posts.use_nodes(&cluster);
    for old in (1..=NODES).chain([0]) {
        // With 0, all nodes are new.
        for number in 1..=NODES {
            let is_old = cluster.programs.contains_key(&number);
            if is_old != (number == old) {
                cluster.nodes.remove(&number).unwrap().stop();
                cluster.programs.remove(&number);
                if number == old {
                    cluster.programs.insert(number, released.clone());
                }
                cluster.start(number);
                posts.use_nodes(&cluster);
                cluster.nodes[&number].wait_until_ready();
            }
        }
        let leader = cluster.leader();
        cluster.wait_for_records(leader, 200);
        cluster.kill(leader);
        let next = cluster.leader();
        cluster.wait_for_records(next, 200);
        cluster.start(leader);
        posts.use_nodes(&cluster);
        cluster.nodes[&leader].wait_until_ready();
    }
    let acknowledged = load.end();
    let posted = posts.end();
    let leader = cluster.leader();
    cluster.wait_until_equal(leader);
    let expected: Vec<String> = (0..posted).map(order).collect();
    assert!(posted > 100, "{posted}");
    for number in 1..=NODES {
        check(&cluster.read(number), &acknowledged);
        let (code, orders) = cluster.nodes[&number].get("/v1/stream/orders").unwrap();
        assert_eq!((code, orders), (200, format!("[{}]", expected.join(","))), "node {number}");
    }
    assert!(cluster.stop_and_compare(leader) > 1);
}
