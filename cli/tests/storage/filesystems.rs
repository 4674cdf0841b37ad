//! The command on a full ext4, XFS or btrfs, mounted from an image file.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Command, Output};

use cairnlog_engine::disk::{Disk, OsDisk};
use rustix::fs::{FallocateFlags, fallocate};
use serde_json::{Value, json};

use crate::common::mounted::{Mirrored, Mounted, free_bytes};
use crate::common::serving::{eventually, serve_directory};
use crate::common::{Random, Scratch, assert_code, cairnlog, complaint, contents, feed, stdout_of};

/// Free bytes that are left for the log.
const LEFT_BYTES: u64 = 24 << 20;

fn a_full_disk_is_no_failure(kind: &str) {
    let scratch = Scratch::new();
    let mounted = Mounted::new(scratch.path(), kind);
    appends_resume_in(mounted.folder(), kind);
}

fn appends_resume_in(folder: &Path, kind: &str) {
    let filler = folder.join("filler");
    let bytes = usize::try_from(free_bytes(folder) - LEFT_BYTES).unwrap();
    std::fs::write(&filler, vec![7; bytes]).unwrap();
    File::open(&filler).unwrap().sync_all().unwrap();

    let log = folder.join("log");
    let append = |input: &str| {
        let mut command = cairnlog("append", &log);
        feed(command.args(["--segment-bytes", "1MiB", "--print-lsn"]), input.as_bytes())
    };
    let line = format!("{}\n", "x".repeat(1000));
    let full = append(&line.repeat(60_000));
    assert_code(&full, 2);
    assert!(complaint(&full).contains("full"), "{kind}: {full:?}");
    let stored = String::from_utf8(full.stdout).unwrap().lines().count();
    assert!(stored > 1000, "{kind}: {stored} lines fit");
    stdout_of(&mut cairnlog("verify", &log));

    std::fs::remove_file(&filler).unwrap();
    assert_code(&append("there is room again\n"), 0);
    let records = stdout_of(&mut cairnlog("read", &log));
    let records = String::from_utf8(records).unwrap();
    assert!(records.lines().count() > stored);
    assert!(records.ends_with("there is room again\n"));
}

#[test]
#[ignore = "needs root"]
fn d5_ext4_is_full() {
    a_full_disk_is_no_failure("ext4");
}

#[test]
#[ignore = "needs root"]
fn d5_xfs_is_full() {
    a_full_disk_is_no_failure("xfs");
}

/// btrfs copies on write: every write needs free space, unless the file is written in place.
#[test]
#[ignore = "needs root"]
fn d5_btrfs_is_full() {
    a_full_disk_is_no_failure("btrfs");
}

/// Half of each segment lives, and another program has taken all free space.
fn compaction_frees(kind: &str) {
    let scratch = Scratch::new();
    let mounted = Mounted::new(scratch.path(), kind);
    let log = mounted.folder().join("log");
    // The records fill several segments of a fixed size, and only compaction may free space.
    let flags = ["--segment-bytes", "4MiB", "--compact", "on", "--pack", "off"];
    let node = serve_directory(&log, &flags);
    let mut random = Random::of(1);
    let mut append = |stream: &str, timeout: &str| {
        // One line that cannot be compressed.
        let noise = (0..32_000).flat_map(|_| random.next().to_le_bytes());
        let line: Vec<u8> = noise.filter(|byte| !b"\r\n".contains(byte)).chain(*b"\n").collect();
        let mut command = node.client("append");
        feed(command.args(["--stream", stream, "--create", "--timeout", timeout]), &line)
    };
    let mut streams = ["kept", "doomed"].into_iter().cycle();
    for stream in streams.by_ref().take(60) {
        assert_code(&append(stream, "60"), 0);
    }
    let mut filler = File::create(mounted.folder().join("filler")).unwrap();
    let chunk = vec![7; 64 << 10];
    while filler.write_all(&chunk).is_ok() {}
    let is_refused = |stream| stored(&append(stream, "2")).is_err_and(|said| said.contains("full"));
    assert!(streams.take(200).any(is_refused), "{kind}");

    let read = || stdout_of(node.client("read").args(["--stream", "kept"]));
    let kept = read();
    stdout_of(node.client("stream delete").arg("doomed"));
    eventually("room after compaction", || stored(&append("kept", "2")));
    assert!(read().starts_with(&kept), "{kind}");
}

fn stored(output: &Output) -> Result<(), String> {
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

#[test]
#[ignore = "needs root"]
fn compaction_frees_a_full_ext4() {
    compaction_frees("ext4");
}

#[test]
#[ignore = "long: needs root"]
fn compaction_frees_a_full_xfs() {
    compaction_frees("xfs");
}

#[test]
#[ignore = "long: needs root"]
fn compaction_frees_a_full_btrfs() {
    compaction_frees("btrfs");
}

/// XFS demands free space for the whole range of a `fallocate`.
#[test]
#[ignore = "needs root"]
fn a_file_on_xfs_grows_by_less_than_its_length() {
    let scratch = Scratch::new();
    let mounted = Mounted::new(scratch.path(), "xfs");
    let disk = OsDisk::open_portable(&mounted.folder().join("log"), true).unwrap();
    let bytes = free_bytes(mounted.folder()) - (4 << 20);
    let file = disk.create("reserve", bytes).unwrap();
    file.resize(bytes + (1 << 20)).unwrap();
    assert!(file.is_preallocated());
}

#[test]
fn the_reserve_of_a_sparse_copy_gets_its_blocks_back() {
    let scratch = Scratch::new();
    let log = scratch.path().join("log");
    let node = serve_directory(&log, &[]);
    assert_code(&feed(node.client("append").args(["--stream", "s", "--create"]), b"a\n"), 0);
    let reserve = log.join("fork.reserve");
    let held_bytes = || std::fs::metadata(&reserve).map_or(0, |file| file.blocks() * 512);
    eventually("a reserve", || if held_bytes() > 0 { Ok(()) } else { Err("none".to_owned()) });
    node.stop();

    let bytes = std::fs::metadata(&reserve).unwrap().len();
    File::create(&reserve).unwrap().set_len(bytes).unwrap();
    assert_eq!(held_bytes(), 0);
    let _node = serve_directory(&log, &[]);
    eventually("the blocks", || {
        if held_bytes() >= bytes { Ok(()) } else { Err(format!("{} of {bytes}", held_bytes())) }
    });
}

/// The operator has saved a corrupt log with `save`, which shares its blocks, and the disk is full.
fn a_repair_counts_shared_blocks(kind: &str, save: impl Fn(&Path, &Path)) {
    let scratch = Scratch::new();
    let mounted = Mounted::new(scratch.path(), kind);
    let folder = mounted.folder();
    let log = folder.join("log");
    // A plain segment is repaired in place, and without a reserve no file can make up for it.
    for _ in 0..3 {
        let mut append = cairnlog("append", &log);
        append.args(["--segment-bytes", "8MiB"]);
        assert_code(
            &feed(&mut append, format!("{}\n", "x".repeat(999)).repeat(1500).as_bytes()),
            0,
        );
    }
    std::fs::rename(log.join("fork.reserve"), folder.join("reserve")).unwrap();
    let segment = File::options().write(true).open(log.join("00000000000000000001.seg")).unwrap();
    segment.write_all_at(b"damage", 700_000).unwrap();
    let sync = || rustix::fs::syncfs(&segment).unwrap();
    let plan = || -> Value {
        let output = cairnlog("repair", &log).args(["--format", "json"]).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap()
    };

    let leave_free = |name: &str, bytes: u64| {
        let filler = File::create(folder.join(name)).unwrap();
        sync();
        fallocate(&filler, FallocateFlags::empty(), 0, free_bytes(folder) - bytes).unwrap();
        sync();
    };

    sync();
    save(folder, &folder.join("saved"));
    // btrfs frees only whole extents, so a second file takes the space that is given back.
    leave_free("filler", 17 << 20);
    leave_free("rest", 1 << 20);
    let missing_bytes = plan()["missing_bytes"].as_u64().unwrap();
    assert!(missing_bytes > 0, "{kind}");
    let before = contents(&log);
    let refused = cairnlog("repair", &log).arg("--confirm").output().unwrap();
    assert_code(&refused, 2);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("has changed nothing") && said.contains("reflink"), "{kind}: {said}");
    assert!(contents(&log) == before, "{kind}");

    leave_free("rest", (1 << 20) + missing_bytes + (64 << 10));
    stdout_of(cairnlog("repair", &log).arg("--confirm"));
    assert_eq!(plan()["steps"], json!([]), "{kind}");
}

/// On btrfs, `cp` cannot share the blocks of files that are written in place.
#[test]
#[ignore = "needs root"]
fn a_repair_counts_reflinks() {
    a_repair_counts_shared_blocks("xfs", |folder, copy| {
        let mut cp = Command::new("cp");
        stdout_of(cp.args(["-a", "--reflink=always"]).arg(folder.join("log")).arg(copy));
    });
}

#[test]
#[ignore = "needs root"]
fn a_repair_counts_a_snapshot() {
    a_repair_counts_shared_blocks("btrfs", |folder, copy| {
        stdout_of(Command::new("btrfs").args(["subvolume", "snapshot"]).arg(folder).arg(copy));
    });
}

/// With several devices, btrfs needs free space for each write, also inside a prepared segment.
#[test]
#[ignore = "long: needs root"]
fn d5_a_mirrored_btrfs_is_full() {
    let scratch = Scratch::new();
    let mut mirrored = Mirrored::new(scratch.path());
    mirrored.with_devices(2, |folder| appends_resume_in(folder, "mirrored btrfs"));
}

/// D12. A device was missing while records were appended. Its copies are old, and still valid in
///      themselves.
#[test]
#[ignore = "needs root"]
fn a_mirrored_btrfs_returns_no_old_copies() {
    let scratch = Scratch::new();
    let mut mirrored = Mirrored::new(scratch.path());
    let append = |folder: &Path, text: &str| {
        let lines = text.repeat(200);
        let mut command = cairnlog("append", &folder.join("log"));
        let appended = feed(command.args(["--segment-bytes", "1MiB"]), lines.as_bytes());
        assert_code(&appended, 0);
    };
    mirrored.with_devices(2, |folder| append(folder, "both\n"));
    mirrored.with_devices(1, |folder| append(folder, "one\n"));
    // The process id chooses the copy that is read.
    mirrored.with_devices(2, |folder| {
        for _ in 0..6 {
            let records = stdout_of(&mut cairnlog("read", &folder.join("log")));
            assert_eq!(records.iter().filter(|byte| **byte == b'\n').count(), 400);
        }
        let checked = cairnlog("doctor", &folder.join("log")).output().unwrap();
        assert!(String::from_utf8_lossy(&checked.stdout).contains("btrfs spans several devices"));
    });
}

/// The removed records need space, because they are kept.
#[test]
#[ignore = "needs root"]
fn a_rollback_without_space_removes_nothing() {
    let scratch = Scratch::new();
    let mounted = Mounted::new(scratch.path(), "ext4");
    let log = mounted.folder().join("log");
    let filler = mounted.folder().join("filler");
    let lines = format!("{}\n", "x".repeat(1000)).repeat(50_000);
    let append = ["--segment-bytes", "1MiB"];
    assert_code(&feed(cairnlog("append", &log).args(append), lines.as_bytes()), 0);
    let bytes = usize::try_from(free_bytes(mounted.folder()) - LEFT_BYTES).unwrap();
    std::fs::write(&filler, vec![7; bytes]).unwrap();
    let roll_back = || cairnlog("rollback", &log).args(["--to-lsn", "9"]).output().unwrap();
    let refused = roll_back();
    assert_code(&refused, 2);
    let said = complaint(&refused);
    assert!(said.contains(" are needed, and ") && said.contains(" are free"), "{said}");
    assert!(stdout_of(&mut cairnlog("read", &log)) == lines.as_bytes());
    std::fs::remove_file(&filler).unwrap();
    assert_code(&roll_back(), 0);
    assert_eq!(stdout_of(&mut cairnlog("read", &log)), &lines.as_bytes()[..8 * 1001]);
}

/// With `data=journal`, ext4 accepts `O_DIRECT` and uses the page cache.
#[test]
#[ignore = "needs root"]
fn doctor_sees_through_o_direct() {
    let scratch = Scratch::new();
    for (options, expected) in [("loop", "true"), ("loop,data=journal", "false")] {
        let folder = scratch.path().join(expected);
        std::fs::create_dir(&folder).unwrap();
        let mounted = Mounted::with_options(&folder, "ext4", options);
        let checked = stdout_of(cairnlog("doctor", mounted.folder()).args(["--format", "json"]));
        let checked = String::from_utf8(checked).unwrap();
        assert!(checked.contains(&format!("\"direct\":{expected}")), "{options}: {checked}");
    }
}

/// Such a device refuses direct access to blocks of 4 KiB.
#[test]
#[ignore = "needs root and a kernel for sectors of 16 KiB"]
fn a_log_works_on_sectors_of_16_kib() {
    let scratch = Scratch::new();
    let mounted = Mounted::with_sectors(scratch.path(), 16 << 10);
    let checked = stdout_of(cairnlog("doctor", mounted.folder()).args(["--format", "json"]));
    assert!(String::from_utf8(checked).unwrap().contains("\"direct\":false"));
    let log = mounted.folder().join("log");
    let lines = format!("{}\n", "s".repeat(700)).repeat(300);
    for backend in ["auto", "blocking", "portable"] {
        let mut append = cairnlog("append", &log);
        append.args(["--segment-bytes", "64KiB", "--backend", backend]);
        assert_code(&feed(&mut append, lines.as_bytes()), 0);
    }
    stdout_of(&mut cairnlog("verify", &log));
    assert!(stdout_of(&mut cairnlog("read", &log)) == lines.repeat(3).as_bytes());
}
