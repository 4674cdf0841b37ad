//! Reads at a node whose own replica cannot serve them.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::fs::{FileExt, symlink};
use std::time::{Duration, Instant};

use crate::common::mounted::Mounted;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::Node;
use crate::common::{NO_PACKING, Running, Scratch, assert_code, bare, contents, feed, stdout_of};

fn create(cluster: &Cluster<Loopback>, stream: &str) {
    let mut command = bare("stream");
    command.args(["create", stream, "--server", &cluster.addresses[0], "--tls-dir"]);
    stdout_of(command.arg(cluster.certificates("client")));
}

fn append(cluster: &Cluster<Loopback>, stream: &str, lines: &str) {
    let output = feed(cluster.client("append", &[1]).args(["--stream", stream]), lines.as_bytes());
    assert_code(&output, 0);
}

/// Fills several segments, which also pushes earlier records out of the memory of the nodes.
fn append_bulk(cluster: &Cluster<Loopback>) {
    create(cluster, "bulk");
    append(cluster, "bulk", &format!("{}\n", "b".repeat(50_000)).repeat(240));
}

/// A response with server-sent events.
struct Events(BufReader<TcpStream>);

impl Events {
    fn open(node: &Node, path: &str) -> Events {
        let mut socket = TcpStream::connect(&node.http).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(40))).unwrap();
        write!(
            socket,
            "GET {path} HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n"
        )
        .unwrap();
        Events(BufReader::new(socket))
    }

    fn wait_for(&mut self, text: &str) {
        let deadline = Instant::now() + Duration::from_secs(40);
        let mut received = String::new();
        while !received.contains(text) {
            let is_open = self.0.read_line(&mut received).is_ok_and(|bytes| bytes > 0);
            assert!(is_open && Instant::now() < deadline, "no {text:?} in {received}");
        }
    }
}

/// FOLLOWING-1.
#[test]
#[ignore = "needs root"]
fn live_readers_leave_a_full_follower() {
    let scratch = Scratch::new();
    let disk = Mounted::in_memory(scratch.path(), 24 << 20);
    // Fixed, uncompressed segments fill the small disk predictably. Node 2 must stay a follower.
    let flags = ["--segment-bytes", "1MiB", "--coordination", "manual", "--pack", "off"];
    let mut cluster = Cluster::prepared(Loopback, &flags);
    std::fs::create_dir(disk.folder().join("log")).unwrap();
    symlink(disk.folder().join("log"), cluster.directory(2)).unwrap();
    cluster.start_all();
    cluster.promote(1);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    create(&cluster, "prices");
    append(&cluster, "prices", "cheap\n");

    let paths = ["/v1/streams/prices/records?seq_num=0", "/v1/log/records?prefix=pri"];
    let mut readers = paths.map(|path| Events::open(&cluster.nodes[&2], path));
    for reader in &mut readers {
        reader.wait_for("cheap");
    }
    let mut command =
        Running::start(cluster.client("read", &[2]).args(["--stream", "prices", "--follow"]));
    assert!(command.read_line().contains("cheap"));

    std::fs::write(disk.folder().join("ballast"), vec![1; 24 << 20]).unwrap_err();
    append_bulk(&cluster);
    append(&cluster, "prices", "costly\n");
    for reader in &mut readers {
        reader.wait_for("costly");
    }
    assert!(command.read_line().contains("costly"));
    assert_ne!(cluster.status(2)["commit_lsn"], cluster.status(1)["commit_lsn"]);
}

#[test]
#[ignore = "slow"]
fn a_damaged_record_is_read_at_another_node() {
    // The test finds a record in the files of a fixed leader and of a follower, and damages it.
    // With parity, a node would rebuild the record itself.
    let flags = [NO_PACKING, ["--parity", "off"]].concat();
    let cluster = Cluster::manual(Loopback, &flags);
    create(&cluster, "letters");
    append(&cluster, "letters", "dear reader\n");
    append_bulk(&cluster);
    cluster.wait_until_equal(1);

    for number in [1, 3] {
        let files = contents(&cluster.directory(number));
        let found = files.iter().find_map(|(path, bytes)| {
            Some((path, bytes.windows(11).position(|window| window == b"dear reader")?))
        });
        let (path, offset) = found.unwrap();
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(b"?", offset as u64).unwrap();
        file.sync_all().unwrap();
        let path = "/v1/streams/letters/records?seq_num=0";
        Events::open(&cluster.nodes[&number], path).wait_for("dear reader");
    }
}
