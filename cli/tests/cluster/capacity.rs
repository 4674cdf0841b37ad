//! A leader with free space, whose followers are both full, and a leader that is full itself. Also
//! a replaced node, whose disk is just large enough, and disks that fill again and again.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use cairnlog_replication::{AppendOptions, Client, ClientConfig, StreamAppend};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::common::mounted::{Mounted, free_bytes};
use crate::common::releases::released;
use crate::common::replicas::{Cluster, Loopback, newest_batches};
use crate::common::serving::{Node, eventually, serve_directory};
use crate::common::{Random, Running, Scratch, assert_code, feed, stdout_of};

const REFUSAL: &str = "the disk is full: no quorum can store records without space on nodes 2, 3";
/// For appends that wait for the followers on a busy machine.
const PATIENT: [&str; 2] = ["--timeout", "120"];
/// Fixed, uncompressed segments fill a small disk predictably. With parity, the speed of the scrub
/// would decide how many segments fit.
const FIXED_FILES: [&str; 6] = ["--segment-bytes", "1MiB", "--pack", "off", "--parity", "off"];

/// Node 1 leads, and the stream `big` has one record. `disks` are those of nodes 2 and 3, or of all
/// three nodes.
fn cluster_on(disks: &[Mounted]) -> Cluster<Loopback> {
    // Node 1 must lead also without its followers.
    let flags = [&FIXED_FILES[..], &["--coordination", "manual"]].concat();
    let mut cluster = Cluster::prepared(Loopback, &flags);
    for (number, disk) in (1..=3).rev().zip(disks.iter().rev()) {
        fs::create_dir(disk.folder().join("log")).unwrap();
        symlink(disk.folder().join("log"), cluster.directory(number)).unwrap();
    }
    cluster.start_all();
    cluster.promote(1);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    stdout_of(cluster.client("stream create", &[1]).arg("big"));
    append(&cluster, &["--stream", "big"], "a pear\n");
    cluster.wait_until_equal(1);
    cluster
}

fn append(cluster: &Cluster<Loopback>, flags: &[&str], lines: &str) {
    let mut command = cluster.client("append", &[1]);
    assert_code(&feed(command.args(PATIENT).args(flags), lines.as_bytes()), 0);
}

fn megabytes(count: usize) -> String {
    format!("{}\n", "b".repeat(49_999)).repeat(20 * count)
}

fn wait_for_refusal(cluster: &Cluster<Loopback>) {
    let status = eventually("a refusal", || match cluster.status(1) {
        status if status["refuses_because"] == REFUSAL => Ok(status),
        status => Err(status.to_string()),
    });
    let advice = status["not_ready_because"].as_str().unwrap();
    assert!(advice.starts_with(REFUSAL), "{advice}");
}

/// Waits until node 1 is not ready, for a reason that contains all `parts`.
fn wait_for_advice(cluster: &Cluster<Loopback>, parts: &[&str]) {
    eventually("the advice", || match cluster.status(1)["not_ready_because"].to_string() {
        advice if parts.iter().all(|part| advice.contains(part)) => Ok(()),
        advice => Err(advice),
    });
}

fn fill_followers(cluster: &Cluster<Loopback>, scratch: &Scratch) {
    let input = scratch.path().join("input");
    fs::write(&input, megabytes(20)).unwrap();
    let mut command = cluster.client("append", &[1]);
    command.args(["--stream", "big", "--ack", "local"]).args(PATIENT).stdout(Stdio::null());
    let mut appending = command.stdin(File::open(input).unwrap()).spawn().unwrap();
    wait_for_refusal(cluster);
    appending.kill().unwrap();
    appending.wait().unwrap();
}

/// Starts an `append` to `big` with local acks, and then kills both followers.
fn append_without_followers(cluster: &mut Cluster<Loopback>) -> Running {
    // The command needs a quorum to look the stream up.
    let mut command = cluster.client("append", &[1]);
    command.args(["--stream", "big", "--ack", "local"]).args(PATIENT);
    let mut appending = Running::start(&mut command);
    appending.write("a plum\n");
    wait_until_all_nodes_serve(cluster, "/v1/streams/big/records?seq_num=0", "a plum");
    cluster.kill(2);
    cluster.kill(3);
    appending
}

fn wait_until_all_nodes_serve(cluster: &Cluster<Loopback>, path: &str, text: &str) {
    for node in cluster.nodes.values() {
        eventually(path, || match node.get(path)? {
            (200, body) if body.contains(text) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_deletion_frees_full_followers() {
    let scratches = [Scratch::new(), Scratch::new()];
    let disks = scratches.each_ref().map(|scratch| Mounted::in_memory(scratch.path(), 12 << 20));
    let cluster = cluster_on(&disks);
    fill_followers(&cluster, &scratches[0]);

    eventually("the commit of all accepted records", || match cluster.status(1) {
        status if status["commit_lsn"] == status["end_lsn"] => Ok(()),
        status => Err(status.to_string()),
    });
    wait_until_all_nodes_serve(&cluster, "/v1/streams/big/records?seq_num=0&count=1", "a pear");
    stdout_of(cluster.client("stream delete", &[1]).arg("big"));
    cluster.nodes[&1].wait_until_ready();
    stdout_of(cluster.client("stream create", &[1]).arg("next"));
    append(&cluster, &["--stream", "next"], &megabytes(2));
}

#[test]
#[ignore = "needs root"]
fn a_leader_ahead_of_full_followers_serves_reads() {
    let scratches = [Scratch::new(), Scratch::new()];
    let disks = scratches.each_ref().map(|scratch| Mounted::in_memory(scratch.path(), 8 << 20));
    let mut cluster = cluster_on(&disks);
    let mut appending = append_without_followers(&mut cluster);
    appending.write(&megabytes(12));
    eventually("all lines on the leader", || match cluster.status(1) {
        status if status["at_risk_bytes"].as_u64() >= Some(11 << 20) => Ok(()),
        status => Err(status.to_string()),
    });
    drop(appending);
    cluster.start(2);
    cluster.start(3);
    wait_for_refusal(&cluster);

    wait_until_all_nodes_serve(&cluster, "/v1/streams/big/records?seq_num=0&count=1", "a pear");
    wait_until_all_nodes_serve(&cluster, "/v1/streams", "big");
    let status = cluster.status(1);
    assert_ne!(status["commit_lsn"], status["end_lsn"]);
    wait_for_advice(&cluster, &["any deletion has to wait"]);
}

#[test]
#[ignore = "needs root"]
fn a_full_leader_ahead_of_full_followers_names_both_causes() {
    let scratches = [Scratch::new(), Scratch::new(), Scratch::new()];
    let disks = [
        Mounted::in_memory(scratches[0].path(), 16 << 20),
        Mounted::in_memory(scratches[1].path(), 8 << 20),
        Mounted::in_memory(scratches[2].path(), 8 << 20),
    ];
    let mut cluster = cluster_on(&disks);
    let mut appending = append_without_followers(&mut cluster);
    appending.write(&megabytes(18));
    let own = "this node cannot store records";
    wait_for_advice(&cluster, &[own]);

    cluster.start(2);
    cluster.start(3);
    wait_for_advice(&cluster, &[own, REFUSAL, "any deletion has to wait"]);
}

#[test]
#[ignore = "long: needs root"]
fn compact_does_not_wait_for_trims_that_no_quorum_can_store() {
    let scratches = [Scratch::new(), Scratch::new()];
    let disks = scratches.each_ref().map(|scratch| Mounted::in_memory(scratch.path(), 8 << 20));
    let cluster = cluster_on(&disks);
    let appended_at = Instant::now();
    fill_followers(&cluster, &scratches[0]);
    // The first record becomes due when the space for trims is used up.
    let seconds = appended_at.elapsed().as_secs() + 5;
    stdout_of(cluster.client("stream set", &[1]).args([
        "big",
        "--keep-for",
        &format!("{seconds}s"),
    ]));
    let config =
        ClientConfig::new(&cluster.addresses).with_tls_folder(cluster.certificates("client"));
    Runtime::new().unwrap().block_on(async {
        let client = Client::connect(config).await.unwrap();
        let parts = [StreamAppend::to("big").trimming(0)];
        let trim = || client.append_to_streams(&parts, AppendOptions::default());
        while let Ok(Ok(_)) = timeout(Duration::from_secs(1), trim()).await {}
    });
    std::thread::sleep(Duration::from_secs(seconds + 1).saturating_sub(appended_at.elapsed()));

    stdout_of(cluster.client("compact", &[1]).args(["--confirm", "--timeout", "60"]));
}

#[test]
#[ignore = "long: needs root"]
fn a_lost_leader_is_replaced_beside_a_full_follower() {
    let scratch = Scratch::new();
    let disk = Mounted::in_memory(scratch.path(), 8 << 20);
    let mut cluster = Cluster::prepared(Loopback, &FIXED_FILES);
    fs::create_dir(disk.folder().join("log")).unwrap();
    symlink(disk.folder().join("log"), cluster.directory(3)).unwrap();
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster.promote(1);
    append(&cluster, &["--stream", "small", "--create"], "a quince\n");
    append(&cluster, &["--stream", "big", "--create"], &megabytes(12));

    let lost = cluster.leader();
    let survivor = 3 - lost;
    cluster.kill(lost);
    let refusal = "no quorum can store records without space on node 3";
    eventually("a refusal", || match cluster.status(survivor).to_string() {
        status if status.contains(refusal) => Ok(()),
        status => Err(status),
    });
    let described = cluster.client("stream info", &[survivor]).arg("small").output().unwrap();
    let message = String::from_utf8_lossy(&described.stderr);
    assert!(message.contains(refusal), "{message}");

    fs::remove_dir_all(cluster.directory(lost)).unwrap();
    cluster.start(lost);
    cluster.nodes[&survivor].wait_until_ready();
    stdout_of(cluster.client("stream delete", &[survivor]).arg("big"));
    stdout_of(cluster.client("compact", &[1, 2, 3]).arg("--confirm").args(PATIENT));
    cluster.nodes.values().for_each(Node::wait_until_ready);
    wait_until_all_nodes_serve(&cluster, "/v1/streams/small/records?seq_num=0", "a quince");
}

fn segment_number(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_suffix(".seg")?.parse().ok()
}

/// The number of the last segment file, which may be prepared or in use. 0 if there is none.
fn last_segment_file(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| segment_number(&entry.path())).max().unwrap_or(0)
}

/// Row D24 of FAULTS.md.
#[test]
#[ignore = "long: needs root"]
fn a_replaced_node_has_space_for_the_records_of_all_logs() {
    const SEGMENT_BYTES: u64 = 1 << 20;
    let slowly = ["--catch-up-bytes-per-second", "2MiB"];
    let scratch = Scratch::new();
    let disk = Mounted::in_memory(scratch.path(), 32 << 20);
    let mut cluster = Cluster::automatic(Loopback, &[FIXED_FILES.as_slice(), &slowly].concat());
    cluster.add_log(2, "audit/");
    append(&cluster, &["--stream", "audit/a", "--create"], "a quince\n");
    append(&cluster, &["--stream", "big", "--create"], &megabytes(18));
    cluster.wait_until_logs_are_equal(2);
    // The rate limits only reads from the disk, so the leader must have no records in memory.
    cluster.kill(1);
    cluster.start(1);
    cluster.lead(1, 1);
    cluster.wait_until_logs_are_equal(2);

    cluster.kill(3);
    let last_needed = segment_number(&newest_batches(&cluster.directory(1)).0).unwrap();
    let directory = disk.folder().join("log");
    fs::remove_dir_all(cluster.directory(3)).unwrap();
    fs::create_dir(&directory).unwrap();
    symlink(&directory, cluster.directory(3)).unwrap();
    cluster.start(3);
    // By its fourth segment, log 1 has its reserve.
    let last_allocated = eventually("the prepared segment of log 2", || {
        let in_log_1 = last_segment_file(&directory);
        let in_log_2 = last_segment_file(&directory.join("logs/2"));
        if in_log_1 >= 4 && in_log_2 >= 2 {
            Ok(in_log_1)
        } else {
            Err(format!("segments {in_log_1} and {in_log_2}"))
        }
    });

    // The rest of log 1 fits only in the place of the prepared segment of log 2.
    assert!(last_allocated < last_needed, "log 1 has caught up too early");
    let left_bytes = (last_needed - last_allocated) * SEGMENT_BYTES - SEGMENT_BYTES / 4;
    let filler_bytes = free_bytes(disk.folder()) - left_bytes;
    fs::write(disk.folder().join("filler"), vec![0; filler_bytes.try_into().unwrap()]).unwrap();
    cluster.wait_until_logs_are_equal(2);
}

#[test]
#[ignore = "needs root"]
fn a_deletion_that_frees_nothing_leaves_a_full_leader_unready() {
    let scratch = Scratch::new();
    let disk = Mounted::in_memory(scratch.path(), 8 << 20);
    let node = serve_directory(&disk.folder().join("log"), &FIXED_FILES);
    stdout_of(&mut node.client("stream create empty"));
    let input = scratch.path().join("input");
    fs::write(&input, megabytes(12)).unwrap();
    let mut command = node.client("append --stream big --create");
    let mut appending = command.args(PATIENT).stdin(File::open(input).unwrap()).spawn().unwrap();
    node.wait_for_log(&[" error storage_refuses: "]);
    appending.kill().unwrap();
    appending.wait().unwrap();

    stdout_of(&mut node.client("stream delete empty"));
    let (code, body) = node.get("/readyz").unwrap();
    assert_eq!(code, 503, "{body}");
    stdout_of(&mut node.client("stream delete big"));
    node.wait_until_ready();
}

/// Appends records that hardly compress to a new stream, until a node refuses them.
fn fill_stream(cluster: &Cluster<Loopback>, name: &str) {
    let mut random = Random::of(1);
    let is_full = || (1..=3).any(|number| cluster.status(number)["refuses_because"].is_string());
    stdout_of(cluster.client("stream create", &[1, 2, 3]).arg(name));
    let config =
        ClientConfig::new(&cluster.addresses).with_tls_folder(cluster.certificates("client"));
    Runtime::new().unwrap().block_on(async {
        let client = Client::connect(config).await.unwrap();
        loop {
            let record: Vec<u8> = (0..25_000).flat_map(|_| random.next().to_le_bytes()).collect();
            let parts = [StreamAppend::to(name).record(&record[..])];
            let appending = client.append_to_streams(&parts, AppendOptions::default());
            let is_stored = matches!(timeout(Duration::from_secs(1), appending).await, Ok(Ok(_)));
            if !is_stored && is_full() {
                return;
            }
        }
    });
}

/// A cluster with the default segments, on disks that are shorter than one of full length.
struct SmallDisks {
    cluster: Cluster<Loopback>,
    _disks: [Mounted; 3],
    _scratches: [Scratch; 3],
}

impl SmallDisks {
    /// Node 1 leads. After the first deletion, it has space for a longer segment than its
    /// followers. The nodes `older` run the last release.
    fn new(older: &[usize]) -> SmallDisks {
        let disk_mib = [24, 19, 19];
        let scratches = [Scratch::new(), Scratch::new(), Scratch::new()];
        let disks =
            [0, 1, 2].map(|at| Mounted::in_memory(scratches[at].path(), disk_mib[at] << 20));
        let mut cluster = Cluster::prepared(Loopback, &["--compact", "on"]);
        for (number, disk) in (1..).zip(&disks) {
            fs::create_dir(disk.folder().join("log")).unwrap();
            symlink(disk.folder().join("log"), cluster.directory(number)).unwrap();
        }
        cluster.programs.extend(older.iter().map(|number| (*number, released())));
        cluster.start_all();
        cluster.nodes.values().for_each(Node::wait_until_ready);
        cluster.promote(1);
        SmallDisks { cluster, _disks: disks, _scratches: scratches }
    }

    fn fill_and_delete(&self, name: &str) {
        fill_stream(&self.cluster, name);
        stdout_of(self.cluster.client("stream delete", &[1, 2, 3]).arg(name));
    }

    fn compact(&self) {
        stdout_of(self.cluster.client("compact", &[1, 2, 3]).arg("--confirm").args(PATIENT));
    }

    fn fill_and_free(&self, names: &[&str]) {
        for name in names {
            self.fill_and_delete(name);
            self.compact();
        }
    }

    fn assert_takes_records(&self) {
        let mut command = self.cluster.client("append", &[1, 2, 3]);
        command.args(["--stream", "last", "--create"]).args(PATIENT);
        assert_code(&feed(&mut command, b"a pear\n"), 0);
    }
}

#[test]
#[ignore = "needs root"]
fn full_disks_take_deletions_with_default_segments() {
    let disks = SmallDisks::new(&[]);
    disks.fill_and_free(&["first", "second", "third"]);
    disks.assert_takes_records();
}

#[test]
#[ignore = "long: needs root and the last release"]
fn full_followers_of_the_last_release_take_deletions() {
    let disks = SmallDisks::new(&[2, 3]);
    disks.fill_and_free(&["first", "second", "third"]);
    disks.assert_takes_records();
}

/// Such a leader chooses the length of a segment by its own disk. For the second stream, that is
/// 8 MiB, which followers take from their reserves. For the third one it may be 16 MiB, which
/// nothing frees on their disks, so it is upgraded first.
#[test]
#[ignore = "long: needs root and the last release"]
fn full_disks_take_deletions_while_the_leader_is_upgraded() {
    let mut disks = SmallDisks::new(&[1]);
    disks.fill_and_free(&["first"]);
    disks.fill_and_delete("second");

    disks.cluster.kill(1);
    disks.cluster.programs.remove(&1);
    disks.cluster.start(1);
    disks.compact();
    disks.fill_and_free(&["third"]);
    disks.assert_takes_records();
}

/// The other logs have freed nothing themselves, and their next segments are too long by now.
#[test]
#[ignore = "long: needs root"]
fn a_deletion_in_one_log_lets_the_others_go_on() {
    let scratch = Scratch::new();
    let disk = Mounted::in_memory(scratch.path(), 64 << 20);
    let node = serve_directory(&disk.folder().join("log"), &["--compact", "on"]);
    stdout_of(&mut node.client("log add --prefix a/ --confirm 2"));
    stdout_of(&mut node.client("log add --prefix b/ --confirm 3"));
    let mut random = Random::of(1);
    let mut stores = |stream: &str, seconds: &str| {
        let line: String = (0..12_500).map(|_| format!("{:016x}", random.next())).collect();
        let mut command = node.client("append --create");
        command.args(["--stream", stream, "--timeout", seconds]);
        feed(&mut command, line.as_bytes()).status.success()
    };
    for stream in ["a/dump", "b/keep", "keep"] {
        while stores(stream, "2") {}
    }

    stdout_of(&mut node.client("stream delete a/dump"));
    stdout_of(node.client("compact --confirm").args(PATIENT));
    for stream in ["a/more", "b/more", "more"] {
        assert!(stores(stream, "60"), "{stream}");
    }
}
