//! Commands and HTTP clients that read a log whose newest records are only on its leader.

use std::io::{BufRead, BufReader};
use std::thread::sleep;
use std::time::Duration;

use rustix::process::Signal;

use crate::common::http::{Response, exchange};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, text};
use crate::common::{Running, Scratch, assert_code, cairnlog, complaint};

const PLAIN: &str = "Content-Type: text/plain\r\n";

fn get(node: &Node, path: &str) -> Response {
    exchange(&node.http, &format!("GET /v1/{path}"), "", "").unwrap()
}

fn read_from(node: &Node, offset: &str) -> Response {
    get(node, &format!("stream/s?offset={offset}"))
}

fn next_offset(response: &Response) -> String {
    let mut lines = response.head.lines();
    let offset = lines.find_map(|line| line.strip_prefix("stream-next-offset: "));
    offset.unwrap_or_else(|| panic!("{response:?}")).to_owned()
}

/// Appends to the stream `s` in the Durable Streams protocol. Returns the offset after the record.
fn append(node: &Node, body: &str, ack: &str) -> String {
    let headers = format!("{PLAIN}Cairnlog-Ack: {ack}\r\n");
    next_offset(&exchange(&node.http, "POST /v1/stream/s", &headers, body).unwrap())
}

fn create(node: &Node, name: &str) {
    eventually("a stream", || {
        match exchange(&node.http, &format!("PUT /v1/stream/{name}"), PLAIN, "").unwrap() {
            response if response.status < 300 => Ok(()),
            response => Err(format!("{response:?}")),
        }
    });
}

/// The old leader is only suspended, so it truncates its log while it serves the readers.
#[test]
fn positions_after_lost_records_are_refused() {
    let mut cluster = Cluster::manual(Loopback, &[]);
    create(&cluster.nodes[&1], "s");
    let kept = append(&cluster.nodes[&1], "kept", "buffered");
    cluster.wait_until_equal(1);
    let lost_lsn = cluster.status(1)["end_lsn"].as_u64().unwrap();
    let follow = |flags: &[&str]| {
        let mut read = cluster.client("read --follow", &[1]);
        read.args(flags);
        read
    };
    let mut durable = follow(&["--visibility", "durable"]).spawn().unwrap();
    let mut committed = [["--stream", "s"], ["--prefix", "s"]].map(|flags| {
        let mut reader = Running::start(&mut follow(&flags));
        assert_eq!(reader.read_line(), "kept\n");
        reader
    });

    cluster.kill(2);
    cluster.kill(3);
    let lost = append(&cluster.nodes[&1], "lost", "local");
    let mut printed = BufReader::new(durable.stdout.take().unwrap()).split(b'\n');
    assert!(printed.any(|line| line.unwrap().ends_with(b"lost")));
    cluster.nodes[&1].signal(Signal::STOP);
    cluster.start(2);
    cluster.start(3);
    cluster.promote(2);
    let new = append(&cluster.nodes[&2], "new", "quorum");
    append(&cluster.nodes[&2], "next", "quorum");
    cluster.nodes[&1].signal(Signal::CONT);

    let output = durable.wait_with_output().unwrap();
    assert_code(&output, 1);
    let said = complaint(&output);
    assert!(said.ends_with(&format!("Resume at LSN {lost_lsn}\n")), "{said}");
    assert_eq!(printed.count(), 0);
    for reader in &mut committed {
        assert_eq!(reader.read_line(), "new\n");
    }

    cluster.wait_until_equal(2);
    assert_eq!(new.len(), 33, "a committed record has the offset that all versions accept");
    for node in cluster.nodes.values() {
        let refused = read_from(node, &lost);
        assert_eq!(refused.status, 410, "{refused:?}");
        for offset in [&next_offset(&refused), &kept] {
            assert_eq!(read_from(node, offset).body, "newnext");
        }
    }
}

#[test]
fn a_degraded_leader_serves_committed_records_over_http() {
    let mut cluster = Cluster::manual(Loopback, &["--degrade-after-ms", "300"]);
    create(&cluster.nodes[&1], "s");
    append(&cluster.nodes[&1], "old", "quorum");
    cluster.wait_until_equal(1);
    cluster.kill(2);
    cluster.kill(3);
    let node = &cluster.nodes[&1];
    let uncommitted = append(node, "alone", "quorum");
    create(node, "new");
    for status in [201, 200] {
        let put = exchange(&node.http, "PUT /v1/stream/done", "Stream-Closed: true\r\n", "");
        assert_eq!(put.unwrap().status, status);
    }

    let read = read_from(node, "-1");
    assert_eq!((read.status, &*read.body), (200, "old"));
    let head = exchange(&node.http, "HEAD /v1/stream/s", "", "").unwrap();
    assert_eq!(next_offset(&head), next_offset(&read));
    assert_eq!(read_from(node, &uncommitted).status, 503);
    let empty = get(node, "stream/new?offset=-1");
    assert_eq!((empty.status, &*empty.body), (200, ""));
    for path in ["streams/s/records?seq_num=0", "log/records?prefix=s"] {
        let Response { status, body, .. } = get(node, path);
        assert!(status == 200 && body.contains("old") && !body.contains("alone"), "{body}");
    }
    for flag in ["--stream", "--prefix"] {
        assert_eq!(text(cluster.client("read", &[1]).args([flag, "s"]).output().unwrap()), "old\n");
    }

    cluster.start(2);
    cluster.wait_until_equal(1);
    let node = &cluster.nodes[&1];
    assert_eq!(read_from(node, &next_offset(&read)).body, "alone");
    let at_end = read_from(node, &uncommitted);
    assert_eq!((at_end.status, &*at_end.body), (200, ""));
}

/// With manual coordination, the old leader learns nothing while the other nodes are suspended.
#[test]
#[ignore = "long"]
fn a_deposed_leader_does_not_blame_the_backup() {
    let store = Scratch::new();
    let url = store.path().join("backup");
    let flags = ["--backup-to", url.to_str().unwrap(), "--backup-interval-seconds", "1"];
    let mut cluster = Cluster::manual(Loopback, &flags);
    create(&cluster.nodes[&1], "s");
    cluster.wait_until_equal(1);
    cluster.nodes[&1].wait_for_round("backup");

    cluster.kill(2);
    cluster.kill(3);
    for _ in 0..5 {
        append(&cluster.nodes[&1], "lost", "local");
    }
    cluster.nodes[&1].signal(Signal::STOP);
    cluster.start(2);
    cluster.start(3);
    cluster.promote(2);
    append(&cluster.nodes[&2], "new", "quorum");
    let end_lsn = cluster.status(2)["end_lsn"].clone();
    eventually("a copy by the new leader", || match cluster.status(2) {
        status if status["backup"]["end_lsn"] == end_lsn => Ok(()),
        status => Err(status.to_string()),
    });
    cluster.nodes[&2].signal(Signal::STOP);
    cluster.nodes[&3].signal(Signal::STOP);

    // The old leader's copies succeed until it has to save the manifest, and reads the new one.
    let deposed = &cluster.nodes[&1];
    deposed.signal(Signal::CONT);
    eventually("the end of its copies", || {
        let rounds = deposed.rounds_of("backup");
        sleep(Duration::from_secs(3));
        if deposed.rounds_of("backup") == rounds { Ok(()) } else { Err(deposed.status()) }
    });
    let status = cluster.status(1);
    assert_eq!(status["role"], "leader");
    assert!(status["backup"]["error"].is_null(), "{status}");
    assert_ne!(status["backup"]["state"], "broken");

    cluster.nodes[&2].signal(Signal::CONT);
    cluster.nodes[&3].signal(Signal::CONT);
    cluster.wait_until_equal(2);
    deposed.wait_for_round("backup");
    let lines = deposed.log_lines();
    assert!(!lines.iter().any(|line| line.contains("backup_fails")), "{lines:#?}");
}

#[test]
fn a_read_of_a_directory_stops_at_the_known_commit() {
    let mut cluster = Cluster::manual(Loopback, &[]);
    let directory = cluster.directory(1);
    let read = |flags: &str| cairnlog(format!("read {flags}").trim(), &directory).output().unwrap();
    create(&cluster.nodes[&1], "other");
    create(&cluster.nodes[&1], "s");
    append(&cluster.nodes[&1], "kept", "quorum");
    assert_eq!(text(read("--stream s")), "kept\n", "the read waits for the stored commit");
    cluster.kill(2);
    cluster.kill(3);
    append(&cluster.nodes[&1], "lost", "local");
    cluster.kill(1);

    for flags in ["", "--stream s", "--stream s --last 1", "--prefix s", "--topic s"] {
        let output = read(flags);
        assert_code(&output, 1);
        assert!(output.stdout.ends_with(b"kept\n"), "{flags}: {output:?}");
        assert!(complaint(&output).contains("--visibility durable"), "{output:?}");
        let durable = read(&format!("--visibility durable {flags}"));
        assert_code(&durable, 0);
        assert!(durable.stdout.ends_with(b"lost\n"), "{flags}: {durable:?}");
    }
    // These reads lack nothing.
    for flags in ["--stream other", "--stream s --to 1", "--stream s --count 1"] {
        assert_code(&read(flags), 0);
    }
}
