//! The disk space that backups and restores take on a node.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::{back_up, refusal, restore};
use crate::common::mounted::{Mounted, free_bytes};
use crate::common::serving::{Node, eventually, serve_directory, serve_in_own_session, text};
use crate::common::{Random, Scratch, append, assert_code, cairnlog, feed, stdout_of};

/// The small disks hold many segments of this size.
const SEGMENTS: [&str; 2] = ["--segment-bytes", "256KiB"];

/// Lines of about 1,000 bytes that compress to about half.
pub(super) fn noise(lines: usize) -> String {
    let mut random = Random::of(7);
    let mut line = || (0..62).map(|_| format!("{:016x}", random.next())).collect::<String>() + "\n";
    (0..lines).map(|_| line()).collect()
}

pub(super) fn append_to(node: &Node, stream: &str, lines: &str) {
    let mut append = node.client("append");
    assert_code(&feed(append.args(["--stream", stream, "--create"]), lines.as_bytes()), 0);
}

fn read_from(node: &Node, stream: &str) -> String {
    text(node.client("read").args(["--stream", stream]).output().unwrap())
}

fn serve_compacting(directory: &Path, flags: &[&str]) -> Node {
    serve_directory(directory, &[&SEGMENTS[..], &["--compact", "on"], flags].concat())
}

/// The backup has more dead records than fit, behind an old record that never expires.
#[test]
#[ignore = "needs root"]
fn a_restore_fits_the_disk_of_its_source() {
    let scratch = Scratch::new();
    let url = &*scratch.path().join("backup");
    let node = serve_compacting(&scratch.log(), &["--backup-to", url.to_str().unwrap()]);
    append_to(&node, "oldest", "stays\n");
    let orders = format!("{}\n", "order ".repeat(500)).repeat(1000);
    append_to(&node, "orders", &orders);
    append_to(&node, "debug", &noise(10_000));
    stdout_of(&mut node.client("stream delete debug"));
    append_to(&node, "oldest", "and grows\n");
    // The last copy of a stopping server has a time limit.
    node.wait_for_round("backup");
    node.stop();

    let disk = Mounted::in_memory(scratch.path(), 6 << 20);
    let directory = &*disk.folder().join("log");
    let output = restore(directory, url).output().unwrap();
    assert_code(&output, 0);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("were left out") && said.contains("restart Kafka's clients"), "{said}");

    let node = serve_compacting(directory, &[]);
    append_to(&node, "oldest", "again\n");
    assert_eq!(read_from(&node, "oldest"), "stays\nand grows\nagain\n");
    assert!(read_from(&node, "orders") == orders);
    node.stop();
    stdout_of(&mut cairnlog("verify", directory));
}

#[test]
#[ignore = "needs root"]
fn a_restore_without_enough_space_names_the_remedy() {
    let scratch = Scratch::new();
    let url = &*scratch.path().join("backup");
    let lines = noise(4000);
    assert_code(&feed(cairnlog("append", &scratch.log()).args(SEGMENTS), lines.as_bytes()), 0);
    back_up(&mut cairnlog("backup", &scratch.log()), url);
    let disk = Mounted::in_memory(scratch.path(), 16 << 20);
    let (directory, ballast) = (&*disk.folder().join("log"), disk.folder().join("ballast"));
    let leave_free = |bytes: u64| {
        fs::write(&ballast, b"").unwrap();
        let length = usize::try_from(free_bytes(disk.folder()) - bytes).unwrap();
        fs::write(&ballast, vec![1; length]).unwrap();
    };

    leave_free(1 << 20);
    let said = refusal(&mut restore(directory, url), 2);
    assert!(said.contains("needs about") && said.contains("(1048576 bytes) are free"), "{said}");
    assert!(!directory.exists());

    // The records alone would fit.
    leave_free(2400 << 10);
    let output = restore(directory, url).output().unwrap();
    assert_code(&output, 2);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("run the command again"), "{said}");

    fs::remove_file(&ballast).unwrap();
    assert_code(&restore(directory, url).output().unwrap(), 0);
    assert!(super::read(directory) == lines);
}

#[test]
fn a_finished_copy_keeps_no_replaced_segment_open() {
    let scratch = Scratch::new();
    let url = &*scratch.path().join("backup");
    append(&scratch.log(), "first\n");
    // The first copy is the last one, as on a node that stops leading.
    let flags = ["--backup-to", url.to_str().unwrap(), "--backup-interval-seconds", "3600"];
    let node = serve_in_own_session(&scratch.log(), &[&SEGMENTS[..], &flags].concat());
    eventually("the first copy", || match node.rounds_of("backup") {
        Some(1..) => Ok(()),
        _ => Err(node.status()),
    });

    let segment = scratch.log().join("00000000000000000001.seg");
    let inode = || fs::metadata(&segment).unwrap().ino();
    let plain_inode = inode();
    let lines = format!("{}\n", "x".repeat(10_000)).repeat(250);
    assert_code(&feed(&mut node.client("append"), lines.as_bytes()), 0);
    eventually("a packed segment", || {
        if inode() == plain_inode { Err(node.status()) } else { Ok(()) }
    });
    eventually("no open descriptor of the replaced file", || {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", node.id())).unwrap();
        let mut files = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        match files.find(|file| file.to_string_lossy().ends_with("1.seg (deleted)")) {
            Some(file) => Err(file.display().to_string()),
            None => Ok(()),
        }
    });
    node.stop();
}
