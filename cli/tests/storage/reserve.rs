//! A server frees its disk with the reserve alone: beside a program that takes all free space, and
//! without free inodes.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::process::Stdio;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use crate::common::mounted::{Mounted, free_bytes};
use crate::common::serving::{Node, serve_directory};
use crate::common::{NO_PACKING, Scratch, assert_code, feed, stdout_of};

const DISK_BYTES: u64 = 8 << 20;
const PATIENT: [&str; 2] = ["--timeout", "60"];
const KEPT_LINE: &str = "a pear\n";

/// Fixed, uncompressed segments fill a small disk predictably.
fn serve(directory: &Path) -> Node {
    serve_directory(directory, &[["--segment-bytes", "1MiB"], NO_PACKING].concat())
}

fn append(node: &Node, stream: &str, lines: &str) {
    let mut command = node.client("append --create");
    assert_code(&feed(command.args(["--stream", stream]).args(PATIENT), lines.as_bytes()), 0);
}

fn megabytes(count: usize) -> String {
    format!("{}\n", "b".repeat(49_999)).repeat(20 * count)
}

fn segment_file_bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    let segments = entries.filter(|entry| entry.path().extension().is_some_and(|end| end == "seg"));
    // The server may remove a file meanwhile.
    segments.filter_map(|entry| entry.metadata().ok()).map(|metadata| metadata.len()).sum()
}

/// The stream `kept` has the first record, so only a rewrite frees the oldest segment.
fn delete_and_compact(node: &Node, directory: &Path) {
    let before_bytes = segment_file_bytes(directory);
    stdout_of(&mut node.client("stream delete big"));
    stdout_of(node.client("compact --confirm").args(PATIENT));
    let after_bytes = segment_file_bytes(directory);
    assert!(after_bytes < before_bytes, "{before_bytes} bytes before, and {after_bytes} after");
    assert_eq!(stdout_of(&mut node.client("read --stream kept")), KEPT_LINE.as_bytes());
}

fn take_free_bytes(filler: &mut File) {
    let error = std::iter::repeat_with(|| filler.write_all(&[7; 4096])).find_map(Result::err);
    assert_eq!(error.unwrap().kind(), ErrorKind::StorageFull);
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_is_compacted_while_another_program_takes_all_free_space() {
    let scratch = Scratch::new();
    let disk = Mounted::in_memory(scratch.path(), DISK_BYTES);
    let directory = disk.folder().join("log");
    let node = serve(&directory);
    append(&node, "kept", KEPT_LINE);
    let input = scratch.path().join("input");
    fs::write(&input, megabytes(10)).unwrap();
    let mut command = node.client("append --stream big --create");
    command.args(PATIENT).stdin(File::open(input).unwrap()).stdout(Stdio::null());
    let mut appending = command.spawn().unwrap();
    node.wait_for_log(&[" error storage_refuses: "]);
    appending.kill().unwrap();
    appending.wait().unwrap();

    let mut filler = File::create(disk.folder().join("filler")).unwrap();
    take_free_bytes(&mut filler);
    thread::scope(|scope| {
        // A panic also drops the sender, and so ends the thread.
        let (_running, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(1)) == Err(RecvTimeoutError::Timeout) {
                take_free_bytes(&mut filler);
            }
        });
        delete_and_compact(&node, &directory);
    });
    node.stop();
    assert!(fs::metadata(directory.join("fork.reserve")).unwrap().len() > 0);
}

fn take_free_inodes(folder: &Path) {
    let names = (0..).map(|number| folder.join(format!("filler-{number}")));
    let error = names.map(File::create).find_map(Result::err);
    assert_eq!(error.unwrap().kind(), ErrorKind::StorageFull);
    assert!(free_bytes(folder) > 0);
}

#[test]
#[ignore = "needs root"]
fn a_server_restarts_and_compacts_without_free_inodes() {
    let scratch = Scratch::new();
    let disk = Mounted::with_inodes(scratch.path(), 4 * DISK_BYTES, 100);
    let directory = disk.folder().join("log");
    let node = serve(&directory);
    append(&node, "kept", KEPT_LINE);
    append(&node, "big", &megabytes(5));
    node.stop();

    take_free_inodes(disk.folder());
    let node = serve(&directory);
    // The start may have removed a file.
    take_free_inodes(disk.folder());
    delete_and_compact(&node, &directory);
    append(&node, "kept", KEPT_LINE);
    node.stop();
}

#[test]
#[ignore = "needs root"]
fn a_server_warns_of_a_disk_that_is_too_small() {
    let scratch = Scratch::new();
    let disk = Mounted::in_memory(scratch.path(), DISK_BYTES);
    let node = serve_directory(&disk.folder().join("log"), &["--segment-bytes", "4MiB"]);
    node.wait_for_log(&["the disk is too small", "has 8192 KiB", "segment_bytes to 2048KiB"]);
    node.stop();
}
