//! What the commands do when bytes on the disk are damaged, or cannot be written.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::common::serving::{ANY_PORTS, Node, eventually};
use crate::common::{
    NO_PACKING, Running, SEGMENT, Scratch, append, assert_code, bare, cairnlog, complaint,
    contents, feed, lines_of, stdout_of, without_variables,
};
use serde_json::Value;

fn segment(log: &Path, number: u64) -> PathBuf {
    log.join(format!("{number:020}.seg"))
}

fn batches(log: &Path) -> Vec<Value> {
    let shown = stdout_of(cairnlog("inspect", log).args(["--format", "json"]));
    let shown = String::from_utf8(shown).unwrap();
    let found = shown.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    found.filter(|found| found["kind"] == "batch").collect()
}

/// Changes one byte in the records of a batch. The second time, it is whole again.
fn damage(log: &Path, batch: &Value) {
    let path = segment(log, batch["segment"].as_u64().unwrap());
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    let offset = batch["offset"].as_u64().unwrap() + 200;
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

fn verify_as_json(log: &Path, code: i32) -> Value {
    let output = cairnlog("verify", log).args(["--format", "json"]).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn damage_is_reported_and_not_touched() {
    let scratch = Scratch::new();
    let log = scratch.log();
    // One batch in each run: later batches prove that the earlier ones were durable.
    for first in [1, 101, 201] {
        append(&log, lines_of(first..first + 100));
    }
    let batches = batches(&log);
    let second =
        batches.iter().find(|batch| batch["base_lsn"] == 101 && batch["record_count"] == 100);
    damage(&log, second.unwrap());
    let before = contents(&log);

    let output = feed(&mut cairnlog("append", &log), b"more\n");
    assert_code(&output, 2);
    assert!(complaint(&output).contains("segment 1, byte offset "), "{output:?}");
    let output = cairnlog("read", &log).output().unwrap();
    assert_code(&output, 1);
    assert_eq!(output.stdout, lines_of(1..101).as_bytes());
    complaint(&output);
    // A read that ends before the damage succeeds.
    stdout_of(cairnlog("read", &log).args(["--to", "101"]));
    let output = cairnlog("verify", &log).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let report = verify_as_json(&log, 1);
    assert_eq!(report["whole"], false);
    assert_eq!(report["verdict"]["kind"], "damaged");
    assert_eq!(report["verdict"]["lsn"], 101);
    assert_eq!(report["verdict"]["offset"], second.unwrap()["offset"]);
    let shown = stdout_of(cairnlog("inspect", &log).args(["--format", "json"]));
    assert!(String::from_utf8(shown).unwrap().contains(r#""body_is_whole":false"#));
    assert_eq!(cairnlog("doctor", &log).output().unwrap().status.code(), Some(2));
    // The records after the damage are whole.
    let output = cairnlog("read", &log).arg("--salvage").output().unwrap();
    assert_code(&output, 1);
    assert_eq!(output.stdout, (lines_of(1..101) + &lines_of(201..301)).as_bytes());
    let talk = String::from_utf8(output.stderr).unwrap();
    assert!(talk.contains("records 101..201 were skipped"), "{talk}");
    let output = cairnlog("read", &log).args(["--from", "250"]).output().unwrap();
    assert_code(&output, 1);
    assert!(complaint(&output).contains("segment 1, byte offset "), "{output:?}");
    let salvage = ["--from", "250", "--to", "290", "--salvage"];
    let output = cairnlog("read", &log).args(salvage).output().unwrap();
    assert_eq!(output.stdout, lines_of(250..290).as_bytes());
    assert_eq!(contents(&log), before);
}

#[test]
fn everything_whole_is_counted_and_shown() {
    let scratch = Scratch::new();
    let log = scratch.log();
    let flags = ["--segment-bytes", "1MiB", "--parity", "off"];
    // Enough lines for more than two segments, and enough commands for several batches in each.
    for first in (1..300_001).step_by(15_000) {
        let lines = lines_of(first..first + 15_000);
        assert_code(&feed(cairnlog("append", &log).args(flags), lines.as_bytes()), 0);
    }
    let is_sealed = || {
        let shown = stdout_of(cairnlog("inspect", &log).args(["--format", "json"]));
        let shown = String::from_utf8(shown).unwrap();
        let mut found = shown.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        found.any(|found| found["segment"] == 2 && found["sealed"] == true)
    };
    // The command may have ended before the segment was sealed.
    while !is_sealed() {
        stdout_of(cairnlog("append", &log).args(flags).stdin(Stdio::null()));
    }
    let batches = batches(&log);
    let in_second: Vec<&Value> = batches.iter().filter(|batch| batch["segment"] == 2).collect();
    let one = in_second[1];
    let other = in_second[3];
    damage(&log, one);
    damage(&log, other);
    let report = verify_as_json(&log, 1);
    assert_eq!(report["verdict"]["kind"], "damaged");
    assert_eq!(report["end"]["kind"], "clean");
    let offsets: Vec<&Value> =
        report["damage"].as_array().unwrap().iter().map(|damage| &damage["offset"]).collect();
    assert_eq!(offsets, [&one["offset"], &other["offset"]]);
    let records = |batch: &Value| batch["record_count"].as_u64().unwrap();
    assert_eq!(report["records"], 300_000 - records(one) - records(other));
    // Only the records of the missing segment are lost.
    std::fs::remove_file(segment(&log, 2)).unwrap();
    let output = cairnlog("read", &log).arg("--salvage").output().unwrap();
    assert_code(&output, 1);
    let first = in_second[0];
    let last = in_second[in_second.len() - 1];
    let from = first["base_lsn"].as_u64().unwrap();
    let rest = lines_of(1..from) + &lines_of(last["end_lsn"].as_u64().unwrap()..300_001);
    assert!(output.stdout == rest.as_bytes(), "{}", output.stdout.len());
}

#[test]
fn damage_in_a_sealed_segment_is_found() {
    let scratch = Scratch::new();
    let log = scratch.log();
    let mut command = cairnlog("append", &log);
    let lines = lines_of(1..50_001) + "last\n";
    // Without parity, so that the damage cannot be repaired.
    assert_code(&feed(command.args(SEGMENT).args(["--parity", "off"]), lines.as_bytes()), 0);
    let batches = batches(&log);
    let batch = batches.iter().find(|batch| batch["segment"] == 2).unwrap();
    damage(&log, batch);
    let report = verify_as_json(&log, 1);
    assert_eq!(report["damage"][0]["segment"], 2);
    assert_eq!(report["damage"][0]["offset"], batch["offset"]);
    let output = cairnlog("read", &log).output().unwrap();
    assert_code(&output, 1);
    let lsn = batch["base_lsn"].as_u64().unwrap();
    assert_eq!(output.stdout, lines_of(1..lsn).as_bytes());
    complaint(&output);
    let end = batch["end_lsn"].as_u64().unwrap();
    let output = cairnlog("read", &log).arg("--salvage").output().unwrap();
    assert_code(&output, 1);
    let rest = lines_of(1..lsn) + &lines_of(end..50_001) + "last\n";
    assert!(output.stdout == rest.as_bytes(), "everything but the damaged batch");
    let talk = String::from_utf8(output.stderr).unwrap();
    assert!(talk.contains(&format!("records {lsn}..{end} were skipped")), "{talk}");
    // The records after the damage can be read.
    let after = batches.iter().find(|batch| batch["segment"] == 3).unwrap();
    let from = after["end_lsn"].to_string();
    stdout_of(cairnlog("read", &log).args(["--from", &from]));
}

#[test]
fn a_repair_is_planned_and_then_done() {
    let scratch = Scratch::new();
    let log = scratch.log();
    append(&log, lines_of(1..101));
    append(&log, lines_of(101..201));
    append(&log, lines_of(201..301));
    assert_eq!(repair_as_json(&log, &[], 0)["steps"], serde_json::json!([]));
    let batches = batches(&log);
    let batch = batches.iter().find(|b| b["base_lsn"] == 101 && b["record_count"] == 100);
    let batch = batch.unwrap();
    damage(&log, batch);
    let output = feed(cairnlog("append", &log).args(SEGMENT), b"refused\n");
    assert_code(&output, 2);
    let plan = repair_as_json(&log, &[], 1);
    assert_eq!(plan["steps"][0]["kind"], "give_up");
    assert_eq!((&plan["done"], &plan["kept"]), (&false.into(), &serde_json::json!([])));
    assert_eq!(plan["lost"], serde_json::json!([{ "from_lsn": 101, "to_lsn": 201 }]));
    assert_eq!(verify_as_json(&log, 1)["whole"], false, "a plan changes nothing");
    let done = repair_as_json(&log, &["--confirm"], 0);
    assert_eq!((&done["done"], &done["steps"]), (&true.into(), &plan["steps"]));
    assert!(log.join(done["kept"][0].as_str().unwrap()).exists());
    assert_eq!(verify_as_json(&log, 0)["whole"], true);
    let output = cairnlog("read", &log).output().unwrap();
    assert_code(&output, 1);
    assert_eq!(output.stdout, lines_of(1..101).as_bytes());
    assert!(complaint(&output).contains("101..201"), "{output:?}");
    let output = cairnlog("read", &log).arg("--salvage").output().unwrap();
    assert_code(&output, 1);
    assert_eq!(output.stdout, (lines_of(1..101) + &lines_of(201..301)).as_bytes());
    assert_eq!(append(&log, "new\n"), b"301\n", "lost LSNs are not reused");
}

/// Those before and after them count, also in a file that has seen all.
#[test]
fn digests_name_the_records_that_a_repair_gave_up() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let add = |first, end| {
        let mut append = cairnlog("append", log);
        append.args(["--stream", "orders", "--create"]).args(SEGMENT);
        assert_code(&feed(&mut append, lines_of(first..end).as_bytes()), 0);
    };
    let digest = |name: &str| {
        let mut digest = cairnlog("digest", log);
        digest.args(["--stream", "orders", "--file"]).arg(scratch.path().join(name));
        let output = digest.output().unwrap();
        assert_code(&output, 0);
        output
    };
    (0..4).for_each(|part| add(100 * part, 100 * (part + 1)));
    digest("old");
    let batches = batches(log);
    let parts: Vec<_> = batches.iter().filter(|batch| batch["record_count"] == 100).collect();
    // In the middle, and at the end.
    [1, 3].into_iter().for_each(|part| damage(log, parts[part]));
    repair_as_json(log, &["--confirm"], 0);

    let gone = "records 100 to 199, 300 to 399";
    assert!(complaint(&digest("new")).contains(gone));
    for (file, code, expected) in [("new", 0, "1 of 1 digests match"), ("old", 1, &gone[8..])] {
        let mut verify = cairnlog("verify", log);
        let output = verify.arg("--against").arg(scratch.path().join(file)).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        let said = String::from_utf8(output.stdout).unwrap();
        assert!(said.contains(expected), "{said}");
    }
}

fn repair_as_json(log: &Path, more: &[&str], code: i32) -> Value {
    let output = cairnlog("repair", log).args(["--format", "json"]).args(more).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn a_torn_tail_is_no_damage() {
    let scratch = Scratch::new();
    let log = scratch.log();
    append(&log, lines_of(1..101));
    append(&log, lines_of(101..201));
    // Without the watermark there is no evidence that the last batch was durable.
    std::fs::write(log.join("watermark"), [0; 8192]).unwrap();
    let last = batches(&log).pop().unwrap();
    damage(&log, &last);
    let report = verify_as_json(&log, 0);
    assert_eq!(report["verdict"]["kind"], "torn_tail");
    assert_eq!(report["end_lsn"], 101);
    assert_eq!(stdout_of(&mut cairnlog("read", &log)), lines_of(1..101).as_bytes());
    let output = feed(cairnlog("append", &log).args(SEGMENT).arg("--print-lsn"), b"new\n");
    assert_code_and_one_line(&output);
    assert_eq!(output.stdout, b"101\n");
    let expected = lines_of(1..101) + "new\n";
    assert_eq!(stdout_of(&mut cairnlog("read", &log)), expected.as_bytes());
    assert_eq!(verify_as_json(&log, 0)["verdict"]["kind"], "clean");
}

#[test]
fn a_read_goes_on_if_damage_is_repaired_meanwhile() {
    let scratch = Scratch::new();
    let log = scratch.log();
    // More than the buffers of the command and of the pipe, which then waits before the damage.
    let line = "x".repeat(100_000) + "\n";
    for count in [20, 1, 1] {
        let mut append = cairnlog("append", &log);
        let input = line.repeat(count);
        assert_code(&feed(append.args(["--segment-bytes", "4MiB"]), input.as_bytes()), 0);
    }
    let batches = batches(&log);
    let batch = batches.iter().find(|batch| batch["base_lsn"] == 21).unwrap();
    damage(&log, batch);
    assert_code(&cairnlog("read", &log).output().unwrap(), 1);
    let mut read = Running::start(&mut cairnlog("read", &log));
    let first = read.read_line();
    damage(&log, batch);
    assert!(first + &read.read_all() == line.repeat(22));
    assert_eq!(read.end(), Some(0));
}

#[test]
fn a_reader_follows_a_log_that_is_opened_slowly() {
    let scratch = Scratch::new();
    let log = scratch.log();
    append(&log, "a\n");
    append(&log, "b\n");
    // Without the watermark, only the next batch proves that a batch was durable.
    std::fs::write(log.join("watermark"), [0; 8192]).unwrap();
    let writer = File::open(&log).unwrap();
    writer.lock().unwrap();
    let mut read = Running::start(cairnlog("read", &log).arg("--follow"));
    assert_eq!(read.read_line(), "a\n");
    drop(writer);
    assert_eq!(read.read_line(), "b\n");
}

#[test]
fn a_reader_follows_a_log_that_goes_back() {
    let scratch = Scratch::new();
    let log = scratch.log();
    append(&log, lines_of(1..10));
    let mut read = cairnlog("read", &log);
    let mut read = Running::start(read.args(["--follow", "--since", "now", "--count", "1"]));
    eventually("a reader of the log", || {
        let files = std::fs::read_dir(format!("/proc/{}/fd", read.child.id())).unwrap();
        let mut files = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
        let is_open = files.any(|file| file.extension().is_some_and(|end| end == "seg"));
        if is_open { Ok(()) } else { Err("it has no segment open".to_owned()) }
    });
    stdout_of(cairnlog("rollback", &log).args(["--to-lsn", "5"]));
    append(&log, "new\n");
    assert_eq!(read.read_line(), "new\n");
    assert_eq!(read.end(), Some(0));
}

/// The steps of cli/docs/reference/backups.md, "Copy the files yourself".
#[test]
fn a_copy_of_a_log_in_use_has_all_earlier_records() {
    let scratch = Scratch::new();
    let log = scratch.log();
    let copy = scratch.path().join("copy");
    let mut command = cairnlog("append", &log);
    command.args(["--print-lsn", "--segment-bytes", "256KiB"]);
    let mut appending =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts");
    let mut input = appending.stdin.take().unwrap();
    let output = appending.stdout.take().unwrap();
    let acked = AtomicU64::new(0);
    let is_copied = AtomicBool::new(false);
    let before = std::thread::scope(|scope| {
        scope.spawn(|| {
            for first in (1..).step_by(50) {
                if is_copied.load(Ordering::Relaxed) {
                    return drop(input);
                }
                input.write_all(lines_of(first..first + 50).as_bytes()).unwrap();
            }
        });
        scope.spawn(|| {
            for lsn in BufReader::new(output).lines() {
                acked.store(lsn.unwrap().parse().unwrap(), Ordering::Relaxed);
            }
        });
        while acked.load(Ordering::Relaxed) < 5000 {
            std::thread::sleep(Duration::from_millis(5));
        }
        let before = acked.load(Ordering::Relaxed);
        std::fs::create_dir(&copy).unwrap();
        let script = r#"for file in "$0"/*; do cp -a "$file" "$1"; sleep 0.05; done"#;
        let mut copying = Command::new("sh");
        assert_code(&copying.args(["-c", script]).arg(&log).arg(&copy).output().unwrap(), 0);
        is_copied.store(true, Ordering::Relaxed);
        before
    });
    assert!(appending.wait().unwrap().success());
    let refused = complaint(&feed(&mut cairnlog("append", &copy), b"more\n"));
    assert!(refused.contains("add --copy"), "{refused}");
    stdout_of(cairnlog("repair", &copy).args(["--copy", "--confirm"]));
    stdout_of(&mut cairnlog("verify", &copy));
    let records = stdout_of(&mut cairnlog("read", &copy));
    let end = records.iter().filter(|byte| **byte == b'\n').count() as u64 + 1;
    assert!(end > before && records == lines_of(1..end).as_bytes(), "{before} of {end}");
    assert_eq!(append(&copy, "more\n"), format!("{end}\n").as_bytes(), "there is no gap");
}

fn assert_code_and_one_line(output: &std::process::Output) {
    assert_code(output, 0);
    assert!(complaint(output).contains("torn tail"), "{output:?}");
}

#[test]
fn without_a_superblock_nothing_opens() {
    let scratch = Scratch::new();
    let log = scratch.log();
    append(&log, "one\n");
    std::fs::write(log.join("superblock"), [7; 8192]).unwrap();
    let before = contents(&log);
    for (command, code) in [("append", 2), ("read", 2), ("verify", 1), ("doctor", 2)] {
        let output = feed(&mut cairnlog(command, &log), b"two\n");
        assert_eq!(output.status.code(), Some(code), "{command} {output:?}");
    }
    stdout_of(&mut cairnlog("inspect", &log));
    assert_eq!(contents(&log), before);
}

/// An append that fails when a file grows over 512 KiB or 1 MiB (`ulimit` units differ), like a
/// failing disk.
fn limited_append(log: &Path, args: &[&str]) -> Command {
    let mut limited = without_variables("sh");
    let script = "trap '' XFSZ; ulimit -f 1024; exec \"$@\"";
    limited.args(["-c", script, "sh", env!("CARGO_BIN_EXE_cairnlog"), "append", "--dir"]);
    limited.arg(log).args(args).stdout(Stdio::piped()).stderr(Stdio::piped());
    limited
}

#[test]
fn poison_does_not_wait_for_input() {
    let scratch = Scratch::new();
    let segment = ["--segment-bytes", "4MiB"];
    assert_code(&feed(cairnlog("append", &scratch.log()).args(segment), b"1\n"), 0);
    let mut running = Running::start(&mut limited_append(&scratch.log(), &segment));
    // More than the limit, then no more input.
    let line = "x".repeat(999) + "\n";
    let stdin = running.child.stdin.as_mut().unwrap();
    for _ in 0..1200 {
        // The command may have ended already.
        if stdin.write_all(line.as_bytes()).is_err() {
            break;
        }
    }
    assert_eq!(running.child.wait().unwrap().code(), Some(3));
}

#[test]
fn a_failed_write_poisons() {
    for backend in ["blocking", "auto"] {
        let scratch = Scratch::new();
        let log = scratch.log();
        let segment = ["--segment-bytes", "4MiB"];
        assert_code(&feed(cairnlog("append", &log).args(segment), b"1\n"), 0);
        let numbers = lines_of(2..400_001);
        let args = [&segment[..], &["--print-lsn", "--backend", backend]].concat();
        let mut limited = limited_append(&log, &args).stdin(Stdio::piped()).spawn().unwrap();
        let mut stdin = limited.stdin.take().unwrap();
        let mut stdout = BufReader::new(limited.stdout.take().unwrap());
        let mut printed = String::new();
        // The first line is stored alone. On a slow machine, the others may be one batch, which
        // fails as a whole.
        stdin.write_all(b"2\n").unwrap();
        stdout.read_line(&mut printed).unwrap();
        let rest = &numbers.as_bytes()[2..];
        let output = std::thread::scope(|scope| {
            // The command ends before it has read everything.
            scope.spawn(move || stdin.write_all(rest).is_ok());
            stdout.read_to_string(&mut printed).unwrap();
            limited.wait_with_output().unwrap()
        });
        assert_code(&output, 3);
        assert!(complaint(&output).contains("poisoned"), "{output:?}");
        let end = 2 + u64::try_from(printed.lines().count()).unwrap();
        assert_eq!(printed, lines_of(2..end), "{backend}");
        assert!(end > 2 && end < 400_000, "{end}");
        // The stored records are a prefix of the input, with every acknowledged one.
        let stored = String::from_utf8(stdout_of(&mut cairnlog("read", &log))).unwrap();
        let count = u64::try_from(stored.lines().count()).unwrap();
        assert_eq!(stored, lines_of(1..count + 1));
        assert!(count + 1 >= end, "{count} {end}");
        stdout_of(&mut cairnlog("verify", &log));
        let next = feed(cairnlog("append", &log).args(segment).arg("--print-lsn"), b"x\n");
        assert_code(&next, 0);
        assert_eq!(next.stdout, format!("{}\n", count + 1).as_bytes());
    }
}

/// A read through a server reports the same damage as a read of its directory.
#[test]
fn a_server_reports_damage_like_a_directory() {
    let scratch = Scratch::new();
    let serve = || {
        let mut serve = cairnlog("serve", &scratch.log());
        // The test damages a batch at its offset in a sealed segment. Parity would repair it.
        serve.args(SEGMENT).args(NO_PACKING).args(["--parity", "off"]);
        Node::start_ready(serve.args(ANY_PORTS))
    };
    let to = |node: &Node, command| {
        let mut client = bare(command);
        client.args(["--server", &node.quic]);
        client
    };
    let node = serve();
    let lines = lines_of(0..50_000);
    assert_code(&feed(&mut to(&node, "append"), lines.as_bytes()), 0);
    node.stop();
    damage(&scratch.log(), &batches(&scratch.log())[2]);
    let node = serve();
    for mut read in [to(&node, "read"), cairnlog("read", &scratch.log())] {
        let output = read.output().unwrap();
        assert_code(&output, 1);
        assert!(lines.as_bytes().starts_with(&output.stdout));
    }
    node.stop();
}

#[test]
fn reads_of_streams_report_a_damaged_end_and_salvage_the_rest() {
    let scratch = Scratch::new();
    let log = scratch.path().join("log");
    let line = |number: u32| format!("{number}{}\n", "-".repeat(400));
    for number in 0..4 {
        let mut command = cairnlog("append", &log);
        command.args(SEGMENT).args(["--stream", "s", "--create"]);
        assert_code(&feed(&mut command, line(number).as_bytes()), 0);
    }
    let mut bytes = std::fs::read(segment(&log, 1)).unwrap();
    let offset = bytes.windows(401).position(|part| part == line(2).trim().as_bytes()).unwrap();
    bytes[offset] ^= 1;
    std::fs::write(segment(&log, 1), bytes).unwrap();

    let read = |flags: &[&str], code, numbers: &[u32]| {
        let output = cairnlog("read", &log).args(["--stream", "s"]).args(flags).output().unwrap();
        assert_code(&output, code);
        let expected: String = numbers.iter().copied().map(line).collect();
        assert_eq!(output.stdout, expected.as_bytes(), "{output:?}");
    };
    read(&[], 1, &[0, 1]);
    read(&["--to", "2"], 0, &[0, 1]);
    read(&["--salvage"], 1, &[0, 1, 3]);
    read(&["--salvage", "--from", "3"], 0, &[3]);
    for command in ["stream list", "stream info s", "du"] {
        assert_code(&cairnlog(command, &log).output().unwrap(), 1);
    }
}
