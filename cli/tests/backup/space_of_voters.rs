//! Restores of a stream into servers with small disks.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::space::{append_to, noise};
use super::{back_up, refusal};
use crate::common::mounted::{Mounted, free_bytes};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve_directory, text};
use crate::common::{Scratch, assert_code, cairnlog, stdout_of};

/// Small disks hold many of these segments, and compression does not change their number.
const FIXED_FILES: [&str; 4] = ["--segment-bytes", "1MiB", "--pack", "off"];
/// The lines of the stream `orders`. They are more than a restore keeps in memory.
const LINES: usize = 10_000;

/// The backup of a server with the stream `orders`.
fn backup_of_orders(scratch: &Scratch) -> PathBuf {
    let node = serve_directory(&scratch.log(), &FIXED_FILES);
    append_to(&node, "orders", &noise(LINES));
    node.stop();
    let url = scratch.path().join("backup");
    back_up(&mut cairnlog("backup", &scratch.log()), &url);
    url
}

fn restore_orders(mut command: Command, url: &Path, directory: &Path) -> Command {
    command.args(["--stream", "orders", "--keep-offsets", "--from"]).arg(url);
    command.arg("--dir").arg(directory);
    command
}

/// Fills the disk with a file, so that records may use this much, and waits until the node knows.
fn leave_usable(disk: &Mounted, node: &Node, bytes: u64) {
    let status = measured_status(disk, node);
    let usable_bytes = status["headroom_bytes"].as_u64().or(status["disk_free_bytes"].as_u64());
    let ballast = File::create(disk.folder().join("ballast")).unwrap();
    fallocate(&ballast, FallocateFlags::empty(), 0, usable_bytes.unwrap() - bytes).unwrap();
    measured_status(disk, node);
}

/// A status that has the present free space.
fn measured_status(disk: &Mounted, node: &Node) -> Value {
    eventually("the measurement", || {
        let status: Value = serde_json::from_str(&node.status()).unwrap();
        let is_current = status["disk_free_bytes"] == free_bytes(disk.folder());
        if is_current { Ok(status) } else { Err(status.to_string()) }
    })
}

fn streams_of(mut command: Command) -> String {
    text(command.output().unwrap())
}

#[test]
#[ignore = "long: needs root"]
fn a_copy_needs_space_on_every_voter() {
    let scratch = Scratch::new();
    let url = backup_of_orders(&scratch);
    let disk = Mounted::in_memory(scratch.path(), 64 << 20);
    let flags = [&FIXED_FILES[..], &["--coordination", "manual"]].concat();
    let mut cluster = Cluster::prepared(Loopback, &flags);
    fs::create_dir(disk.folder().join("log")).unwrap();
    symlink(disk.folder().join("log"), cluster.directory(3)).unwrap();
    cluster.start_all();
    cluster.promote(1);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster.wait_until_equal(1);
    let spool = scratch.path().join("spool");
    let mut restore = restore_orders(cluster.client("restore", &[1]), &url, &spool);

    // The copy would fit if the temporary files were on this disk.
    leave_usable(&disk, &cluster.nodes[&3], 10 << 20);
    let said = refusal(&mut restore, 2);
    assert!(said.contains("nothing was copied") && said.contains("the disk of node 3"), "{said}");
    assert!(!streams_of(cluster.client("stream list", &[1])).contains("orders"));

    cluster.kill(3);
    let output = restore.output().unwrap();
    assert_code(&output, 0);
    assert!(String::from_utf8_lossy(&output.stderr).contains("is not checked"), "{output:?}");
}

#[test]
#[ignore = "needs root"]
fn temporary_files_leave_space_to_the_server_on_their_disk() {
    let scratch = Scratch::new();
    let url = backup_of_orders(&scratch);
    let disk = Mounted::in_memory(scratch.path(), 64 << 20);
    let node = serve_directory(&disk.folder().join("log"), &FIXED_FILES);
    let mut restore = restore_orders(node.client("restore"), &url, &disk.folder().join("spool"));

    // They would just fit.
    leave_usable(&disk, &node, 5800 << 10);
    let said = refusal(&mut restore, 2);
    assert!(said.contains("beside what the server on that disk needs"), "{said}");

    fs::remove_file(disk.folder().join("ballast")).unwrap();
    measured_status(&disk, &node);
    stdout_of(&mut restore);
}

#[test]
#[ignore = "needs root"]
fn a_copy_stops_before_other_streams_suffer() {
    let scratch = Scratch::new();
    let url = backup_of_orders(&scratch);
    // The test cannot choose where the copy pauses.
    assert!((0..5).any(|_| lose_space_during_copy(&url)), "no pause came before a check");
}

/// Returns false if the pause came too late: the copy had ended, or had checked the space for an
/// append that it had not sent yet.
fn lose_space_during_copy(url: &Path) -> bool {
    let scratch = Scratch::new();
    let disk = Mounted::in_memory(scratch.path(), 64 << 20);
    let log = disk.folder().join("log");
    let has_segment = |number: u64| log.join(format!("{number:020}.seg")).exists();
    let node = serve_directory(&log, &FIXED_FILES);
    append_to(&node, "other", "before\n");
    let mut restore = restore_orders(node.client("restore"), url, &scratch.path().join("spool"));
    let mut child = restore.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    while !has_segment(3) {
        assert!(child.try_wait().unwrap().is_none() || has_segment(3), "the copy has not begun");
        sleep(Duration::from_millis(1));
    }

    let pid = Pid::from_child(&child);
    let is_paused = kill_process(pid, Signal::STOP).is_ok();
    // The command asks for the space once a second.
    sleep(Duration::from_secs(1));
    if !is_paused || has_segment(9) {
        child.kill().unwrap();
        child.wait().unwrap();
        return false;
    }
    leave_usable(&disk, &node, 512 << 10);
    kill_process(pid, Signal::CONT).unwrap();

    let output = child.wait_with_output().unwrap();
    assert_code(&output, 2);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("was deleted"), "{said}");
    assert!(!streams_of(node.client("stream list")).contains("orders"));
    append_to(&node, "other", &noise(100));
    let has_stopped_itself = said.contains("stopped before it fills");
    assert!(has_stopped_itself || said.contains("the disk is full"), "{said}");
    has_stopped_itself
}
