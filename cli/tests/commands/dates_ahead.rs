//! Commands that take a time, in a log whose clock was 30 days ahead.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::Duration;

use cairnlog_datadir::wall_clock::{now_ms, utc};
use cairnlog_engine::Config;
use cairnlog_engine::streams::{StreamLog, StreamSettings};
use serde_json::Value;

use crate::common::serving::{serve_directory, text};
use crate::common::{Scratch, assert_code, bare, cairnlog, stdout_of};

const HOUR_MS: u64 = 3_600_000;

/// The stream `a` gets records 4 and 2 hours ago, one during the jump, and one after it.
fn fill(directory: &Path) {
    let log = StreamLog::open(directory, Config::with_segment_bytes(1 << 20)).unwrap();
    let now_ms = now_ms();
    let clock = Arc::new(AtomicU64::new(now_ms - 5 * HOUR_MS));
    let shared_clock = Arc::clone(&clock);
    log.log().set_wall_clock(move || shared_clock.load(Ordering::SeqCst));
    log.create("a", StreamSettings::default()).unwrap();
    for (record, clock_ms) in [
        ("old", now_ms - 4 * HOUR_MS),
        ("recent", now_ms - 2 * HOUR_MS),
        ("jump", now_ms + 720 * HOUR_MS),
        ("order", now_ms - HOUR_MS),
    ] {
        clock.store(clock_ms, Ordering::SeqCst);
        log.append("a", &[record]).unwrap();
    }
    log.close().unwrap();
}

#[track_caller]
fn assert_refused(command: &mut Command, code: i32, expected: &str) {
    let output = command.output().unwrap();
    assert_code(&output, code);
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains("ahead of the clock") && said.contains(expected), "{said}");
}

fn check_reads(command: impl Fn(&str) -> Command) {
    for source in ["read --stream a", "read --topic a"] {
        let read = |flag, time| text(command(source).args([flag, time]).output().unwrap());
        assert_eq!(read("--until", "3h ago"), "old\n");
        assert_eq!(read("--since", "3h ago"), "recent\njump\norder\n");
        assert_eq!(read("--until", "2999-01-01"), "old\nrecent\njump\norder\n");
        for flag in ["--since", "--until"] {
            assert_refused(command(source).args([flag, "30m ago"]), 1, "(offset 2)");
        }
    }
}

#[test]
fn a_directory_and_its_backup_refuse_a_doubtful_time() {
    let scratch = Scratch::new();
    let log = scratch.log();
    fill(&log);
    check_reads(|command| cairnlog(command, &log));
    let candidates = "from 4 (keeps none of them) to 6 (keeps all)";
    assert_refused(cairnlog("rollback", &log).args(["--to-time", "30m ago"]), 2, candidates);
    stdout_of(cairnlog("rollback --dry-run", &log).args(["--to-time", "3h ago"]));
    assert_refused(&mut cairnlog("stream erase --dead-for 30m --confirm", &log), 2, "4..6");

    let backup = log.with_file_name("backup");
    stdout_of(cairnlog("backup", &log).arg("--to").arg(&backup));
    let listed = stdout_of(bare("backup list --format json --from").arg(&backup));
    let listed: Value = serde_json::from_slice(&listed).unwrap();
    assert!(listed["complete_until_ms"].as_u64().unwrap() <= now_ms());
    let restore = |time: &str| {
        let mut restore = cairnlog("restore", &log.with_file_name("restored"));
        restore.arg("--from").arg(&backup).args(["--to-time", time]);
        restore
    };
    assert_refused(&mut restore("30m ago"), 1, candidates);
    stdout_of(&mut restore("3h ago"));

    let read = |time: &str| {
        let mut read = bare("read --stream a");
        read.arg("--backup").arg(&backup).args(["--since", time]);
        read
    };
    assert_refused(&mut read("30m ago"), 1, "Choose a wider period");
    assert_eq!(stdout_of(&mut read("3h ago")), b"recent\njump\norder\n");
}

#[test]
fn a_server_refuses_a_doubtful_time() {
    let scratch = Scratch::new();
    let log = scratch.log();
    fill(&log);
    let backup = log.with_file_name("backup");
    stdout_of(cairnlog("backup", &log).arg("--to").arg(&backup));
    let node = serve_directory(&log, &[]);
    check_reads(|command| node.client(command));
    for trim in ["topic trim a", "topic trim a --dry-run"] {
        assert_refused(node.client(trim).args(["--before", "30m ago"]), 1, "from offset 2 on");
    }
    let erased = node.client("stream erase --dead-for 30m --confirm").output().unwrap();
    assert_code(&erased, 1);
    let report = String::from_utf8(erased.stdout).unwrap();
    assert!(report.contains("not erased: ") && report.contains("records 4.."), "{report}");
    let mut restore = node.client("restore --stream a --as b --keep-offsets");
    restore.arg("--from").arg(&backup).args(["--to-time", "30m ago"]);
    assert_refused(&mut restore, 1, "from 4 (keeps none of them)");

    let status: Value =
        serde_json::from_slice(&stdout_of(&mut node.client("status --format json"))).unwrap();
    assert!(status["dates_ahead_because"].as_str().unwrap().contains("use LSNs"), "{status}");
    assert_eq!(status["verdict"]["level"], "attention", "{status}");
    assert_eq!(status["verdict"]["causes"][0]["kind"], "dates_ahead", "{status}");
}

#[test]
#[ignore = "slow"]
fn a_doubtful_time_stays_refused_after_the_wrong_date_has_come() {
    const JUMP_MS: u64 = 30_000;
    let scratch = Scratch::new();
    let directory = scratch.log();
    let log = StreamLog::open(&directory, Config::default()).unwrap();
    log.create("a", StreamSettings::default()).unwrap();
    log.append("a", &["old"]).unwrap();
    let wrong_ms = now_ms() + JUMP_MS;
    log.log().set_wall_clock(move || wrong_ms);
    log.append("a", &["jump"]).unwrap();
    log.close().unwrap();

    let node = serve_directory(&directory, &[]);
    sleep(Duration::from_millis((wrong_ms + 1000).saturating_sub(now_ms())));
    let time = utc(wrong_ms - JUMP_MS / 2).to_string();
    assert_refused(node.client("read --stream a").args(["--since", &time]), 1, "(offset 1)");
    assert_refused(node.client("topic trim a").args(["--before", &time]), 1, "from offset 1 on");
    drop(node);
    let mut read = cairnlog("read --stream a", &directory);
    assert_refused(read.args(["--since", &time]), 1, "(offset 1)");
    let mut rollback = cairnlog("rollback --dry-run", &directory);
    assert_refused(rollback.args(["--to-time", &time]), 2, "keeps none of them");
}
