//! A node catches up on a disk of the same size as the others, which holds the logs only packed.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::symlink;

use crate::common::mounted::{Mounted, free_bytes};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::{Scratch, assert_code, cairnlog, feed, stdout_of};

const DISK_BYTES: u64 = 10 << 20;
/// The streams of logs 1 and 2.
const STREAMS: [&str; 2] = ["orders", "audit/logins"];
/// About 1 MiB.
const LINES_PER_ROUND: u64 = 1000;
/// Packed, the two logs then take about four fifths of a disk.
const ROUNDS: u64 = 5;

/// Lines that compress about five times.
fn lines(round: u64) -> String {
    let mut text = String::new();
    for number in round * LINES_PER_ROUND..(round + 1) * LINES_PER_ROUND {
        let mut noise = number;
        for _ in 0..20 {
            noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            write!(text, "{noise:016x}").unwrap();
        }
        writeln!(text, "{}", "paid ".repeat(140)).unwrap();
    }
    text
}

fn append_round(cluster: &Cluster<Loopback>, round: u64) {
    for stream in STREAMS {
        let mut command = cluster.client("append", &[1, 2]);
        command.args(["--stream", stream, "--create", "--timeout", "120"]);
        assert_code(&feed(&mut command, lines(round).as_bytes()), 0);
    }
}

fn start_and_catch_up(cluster: &mut Cluster<Loopback>) {
    cluster.start(3);
    cluster.wait_until_logs_are_equal(STREAMS.len());
    cluster.nodes[&3].wait_until_ready();
}

#[test]
#[ignore = "long: needs root"]
fn a_node_that_was_down_or_replaced_catches_up() {
    let scratches = [Scratch::new(), Scratch::new(), Scratch::new()];
    let disks = scratches.each_ref().map(|scratch| Mounted::in_memory(scratch.path(), DISK_BYTES));
    // The newest segments of each log stay uncompressed, and must fit on the small disk.
    let mut cluster = Cluster::prepared(Loopback, &["--segment-bytes", "256KiB"]);
    for (number, disk) in (1..).zip(&disks) {
        fs::create_dir(disk.folder().join("log")).unwrap();
        symlink(disk.folder().join("log"), cluster.directory(number)).unwrap();
    }
    cluster.start_all();
    cluster.add_log(2, "audit/");
    cluster.wait_until_logs_are_equal(STREAMS.len());
    cluster.kill(3);
    (0..ROUNDS).for_each(|round| append_round(&cluster, round));
    assert!(free_bytes(disks[0].folder()) < DISK_BYTES / 3);
    start_and_catch_up(&mut cluster);

    cluster.kill(3);
    fs::remove_dir_all(disks[2].folder().join("log")).unwrap();
    fs::create_dir(disks[2].folder().join("log")).unwrap();
    start_and_catch_up(&mut cluster);
    cluster.kill(3);

    let expected: String = (0..ROUNDS).map(lines).collect();
    for stream in STREAMS {
        let mut read = cairnlog("read --visibility durable", &cluster.directory(3));
        let stored = stdout_of(read.args(["--stream", stream]));
        assert!(stored == expected.as_bytes(), "{stream}");
    }
}
