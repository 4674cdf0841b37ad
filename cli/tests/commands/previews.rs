//! What limits, trims and deletions say that they remove, their dry runs, and forgotten units.

use std::process::Command;

use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::Config;
use cairnlog_engine::streams::{StreamLog, StreamSettings};
use serde_json::{Value, json};

use crate::common::releases::released;
use crate::common::serving::{Node, eventually, serve, text};
use crate::common::{
    Scratch, append, assert_code, bare, cairnlog, complaint, contents, feed, lines_of, of_program,
    stdout_of,
};

/// The standard error of a command that must end with this exit code.
fn said(mut command: Command, code: i32) -> String {
    let output = command.output().unwrap();
    assert_code(&output, code);
    String::from_utf8(output.stderr).unwrap()
}

#[track_caller]
fn assert_says(command: Command, code: i32, expected: &str) {
    let said = said(command, code);
    assert!(said.contains(expected), "{said}");
}

fn json_of(mut command: Command) -> Value {
    serde_json::from_slice(&stdout_of(command.args(["--format", "json"]))).unwrap()
}

fn would_delete(mut command: Command) -> u64 {
    command.arg("--dry-run");
    let preview = json_of(command);
    assert_eq!(preview["done"], false);
    preview["records"].as_u64().unwrap()
}

/// The topic `a`, with 10 records of 10 bytes in partition 0, and 20 in partition 1. Their
/// timestamps are 0, 1, 2 and so on seconds after 1970.
fn fill_topic(node: &Node) {
    stdout_of(&mut node.client("topic create a --partitions 2"));
    for (stream, count) in [("a", 10), ("a~1", 20)] {
        let line = |second: u64| json!({"data": "0123456789", "timestamp": second * 1000});
        let lines: Vec<String> = (0..count).map(|second| line(second).to_string()).collect();
        let mut append = node.client(&format!("append --input-format json --stream {stream}"));
        text(feed(&mut append, lines.join("\n").as_bytes()));
    }
}

fn dry_runs_change_no_topic(node: &Node) {
    fill_topic(node);
    let before = json_of(node.client("topic describe a"));
    for (command, records) in [
        // Retention ignores the timestamps.
        ("topic set a --keep-for 2w", 0),
        ("topic set a --keep-for unlimited --keep-bytes 10G", 0),
        // A size limit keeps the record that exceeds it.
        ("topic set a --keep-bytes 1B", 28),
        ("topic set a --keep-bytes 1B --set cleanup.policy=compact", 0),
        ("topic trim a --before 4", 8),
        ("topic trim a --before end --partition 1", 20),
        ("topic delete a", 30),
        ("stream trim a~1 --before 7", 7),
        ("stream delete a~1", 20),
    ] {
        assert_eq!(would_delete(node.client(command)), records, "{command}");
    }
    eventually("records that are a second old", || {
        let records = would_delete(node.client("topic set a --keep-for 1s"));
        if records == 30 { Ok(()) } else { Err(records.to_string()) }
    });
    assert_says(node.client("topic trim a --before 11 --dry-run"), 1, "ends at offset 10");
    assert_says(node.client("topic trim a --before 1 --partition 2 --dry-run"), 1, "partition 2");
    assert_says(node.client("topic set a --set retention.ms=x --dry-run"), 2, "a whole number");
    assert_says(node.client("topic delete b --dry-run"), 1, "does not exist");
    assert_eq!(json_of(node.client("topic describe a")), before);
}

#[test]
fn a_topic_says_what_it_loses() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    dry_runs_change_no_topic(&node);
    assert_eq!(would_delete(node.client("topic trim a --before 1970-01-01T00:00:15Z")), 25);
    let trim = node.client("topic trim a --before 1970-01-01T00:00:15Z");
    assert_says(trim, 0, "deleted 25 of 30 records (about ");
    assert_says(node.client("topic set a --keep-for 1d"), 0, "deletes 0 of 5 records from");
    assert_eq!(said(node.client("topic set a --keep-for 2d"), 0), "");
    assert_says(node.client("topic set a --keep-for 1"), 2, "1d for days, or 1s for seconds");
    let shortened = node.client("topic set a --keep-for 1s");
    assert_says(shortened, 0, "the new retention deletes 5 of 5 records");
}

#[test]
#[ignore = "needs the last release"]
fn a_released_server_executes_no_dry_run() {
    let scratch = Scratch::new();
    let serve = cairnlog("serve --listen 127.0.0.1:0 --http 127.0.0.1:0", &scratch.log());
    let node = Node::start_ready(&mut of_program(&released(), &serve));
    dry_runs_change_no_topic(&node);
}

#[test]
fn a_dry_run_counts_late_records_as_the_trim_does() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    stdout_of(&mut node.client("topic create a --partitions 1"));
    // The first record raises the stream time of the others.
    let lines = [now_ms(), 1000, 2000, now_ms()].map(|ms| json!({"data": "x", "timestamp": ms}));
    let lines = lines.map(|line| line.to_string()).join("\n");
    text(feed(&mut node.client("append --input-format json --stream a"), lines.as_bytes()));
    stdout_of(&mut node.client("topic trim a --before 1"));

    for source in ["--stream", "--topic"] {
        assert_says(node.client(&format!("read {source} a --until 2001-01-01")), 0, "timestamps");
    }
    assert_eq!(would_delete(node.client("topic trim a --before 2001-01-01")), 2);
    assert_says(node.client("topic trim a --before 2001-01-01"), 0, "deleted 2 of 3 records");
}

#[test]
fn a_stream_says_what_it_loses() {
    let scratch = Scratch::new();
    let log = scratch.log();
    let streams = StreamLog::open(&log, Config::with_segment_bytes(1 << 20)).unwrap();
    let past_ms = now_ms() - 10 * 86_400_000;
    streams.log().set_wall_clock(move || past_ms);
    streams.create("a", StreamSettings::default()).unwrap();
    streams.append("a", &["0123456789"; 30]).unwrap();
    streams.close().unwrap();
    text(feed(&mut cairnlog("append --stream a", &log), "0123456789\n".repeat(70).as_bytes()));

    let before = contents(&log);
    for (flags, records) in [
        ("set a --keep-for 1w", 30),
        ("set a --keep-for 2w", 0),
        ("set a --keep-for 1w --keep-bytes 900B", 30),
        ("set a --keep-for 1w --keep-bytes 500B", 49),
        ("trim a --before 40", 40),
        ("delete a", 100),
    ] {
        assert_eq!(would_delete(cairnlog(&format!("stream {flags}"), &log)), records, "{flags}");
    }
    let preview = stdout_of(&mut cairnlog("stream set a --keep-for 1w --dry-run", &log));
    let expected = "would delete 30 of 100 records (about 300 B) from the stream \"a\" now\n";
    assert!(preview.starts_with(expected.as_bytes()));
    assert_says(cairnlog("stream trim a --before 101 --dry-run", &log), 1, "ends at offset 100");
    assert_says(cairnlog("stream set a --content-type é --dry-run", &log), 1, "printable");
    assert_says(cairnlog("stream set a --expire-idle 1h --dry-run", &log), 0, "whole stream");
    assert!(contents(&log) == before);

    assert_says(cairnlog("stream trim a --before 10", &log), 0, "deleted 10 of 100 records");
    assert_says(cairnlog("stream set a --keep-for 1w", &log), 0, "deletes 20 of 90 records");
    assert_says(cairnlog("stream delete a", &log), 0, "from the stream \"a\"");
}

/// COUNT-1.
#[test]
fn a_size_limit_counts_the_real_lengths() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let lines = "small\n".repeat(10_000) + &format!("{}\n", "x".repeat(50_000)).repeat(20);
    stdout_of(&mut node.client("topic create topic --partitions 1"));
    for name in ["stream", "topic"] {
        text(feed(&mut node.client(&format!("append --create --stream {name}")), lines.as_bytes()));
        let set = || node.client(&format!("{name} set {name} --keep-bytes 920kB"));
        assert_eq!(would_delete(set()), 10_001, "{name}");
        assert_says(set(), 0, "deletes 10001 of 10020 records");
        eventually("the trim", || {
            let left = would_delete(node.client(&format!("{name} delete {name}")));
            if left == 19 { Ok(()) } else { Err(left.to_string()) }
        });
    }
}

#[test]
fn a_dry_run_counts_the_default_retention_of_the_server() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &["--kafka-keep-for", "1s"]);
    stdout_of(&mut node.client("topic create a --partitions 1 --keep-for 1d"));
    text(feed(&mut node.client("append --stream a"), b"1\n2\n"));
    eventually("records that are a second old", || {
        let records = would_delete(node.client("topic set a --unset retention.ms"));
        if records == 2 { Ok(()) } else { Err(records.to_string()) }
    });
}

#[test]
fn the_trim_of_a_log_deletes_what_its_dry_run_says() {
    let scratch = Scratch::new();
    let log = scratch.log();
    append(&log, lines_of(1..50_001));
    let before = contents(&log);
    let preview = json_of(cairnlog("trim --before 30000 --dry-run", &log));
    assert_says(cairnlog("trim --before 60000 --dry-run", &log), 2, "ends at LSN 50001");
    assert_says(cairnlog("compact --dry-run", &log), 1, "the log has no streams");
    assert!(contents(&log) == before);

    let output = cairnlog("trim --before 30000 --confirm --format json", &log).output().unwrap();
    assert!(complaint(&output).contains(&format!("deleted {} records", preview["records"])));
    let result: Value = serde_json::from_str(&text(output)).unwrap();
    assert_eq!(result["first_lsn"], preview["first_lsn"]);
}

#[test]
fn dry_runs_of_erasures_and_offsets_change_no_file() {
    let scratch = Scratch::new();
    let log = scratch.log();
    text(feed(&mut cairnlog("append --stream a --create", &log), b"1\n2\n3\n"));
    stdout_of(&mut cairnlog("stream commit a --consumer mailer --next 2", &log));
    let before = contents(&log);
    for (command, expected) in [
        ("stream remove-consumer a --consumer mailer", "would delete offset 2 "),
        ("stream erase a", "with 3 records"),
        ("compact", "no way back"),
    ] {
        let printed = text(cairnlog(command, &log).arg("--dry-run").output().unwrap());
        assert!(printed.contains(expected), "{command}: {printed}");
    }
    let unknown = cairnlog("stream remove-consumer --consumer mailer --dry-run", &log);
    assert_says(unknown, 1, "no committed offset to delete");
    assert_says(cairnlog("stream erase b --dry-run", &log), 1, "\"b\"");
    assert_says(cairnlog("stream erase --dead-for 25 --dry-run", &log), 2, "has no unit");
    assert!(contents(&log) == before);
    assert_says(cairnlog("stream remove-consumer a --consumer mailer", &log), 0, "offset 2 ");
    assert_says(cairnlog("stream set a --expire-idle 7h", &log), 0, "stream will be deleted");
    assert_says(cairnlog("stream set a --keep-last-per-key", &log), 0, "that are superseded");
}

#[test]
fn a_dry_run_fails_without_its_log() {
    let scratch = Scratch::new();
    for command in ["compact --dry-run", "stream erase --dry-run"] {
        said(cairnlog(command, &scratch.log()), 2);
        let mut without_certificates = bare(&format!("{command} --server 127.0.0.1:1 --tls-dir"));
        without_certificates.arg(scratch.path().join("missing"));
        assert_says(without_certificates, 2, "missing");
    }
}

#[test]
fn a_small_number_needs_a_unit_unless_the_name_has_one() {
    for command in [
        "stream set a --keep-for",
        "stream set a --expire-idle",
        "stream set a --key-lag",
        "stream set a --keep-tombstones",
        "topic create a --keep-for",
        "backup prune --keep-for",
        "serve --kafka-keep-for",
        "config check --backup-keep-for",
    ] {
        assert_says(bare(&format!("{command} 7")), 2, "write 7d for days, or 7s for seconds");
    }
    let scratch = Scratch::new();
    let check = |settings: &str| {
        std::fs::write(scratch.path().join("serve.toml"), settings).unwrap();
        let mut check = bare("config check --dir log --backup-to backup --config serve.toml");
        check.current_dir(scratch.path());
        check
    };
    assert_eq!(said(check("retain_seconds = 30\nbackup_keep_for = 2592000"), 0), "");
    assert_says(check("backup_keep_for = 30"), 2, "write 30d for days");
    let mut with_variable = check("");
    with_variable.env("CAIRNLOG_KAFKA_KEEP_FOR", "7");
    assert_says(with_variable, 2, "write 7d for days");
}

#[test]
fn a_server_refuses_a_misspelled_variable() {
    let scratch = Scratch::new();
    for words in ["serve", "config check"] {
        let mut command = cairnlog(words, &scratch.log());
        command.env("CAIRNLOG_TOKENS_FILE", "tokens.toml");
        assert_says(command, 2, "CAIRNLOG_TOKENS_FILE: rename it to CAIRNLOG_TOKEN_FILE");
    }
    assert!(!scratch.log().exists());
    let mut in_kubernetes = cairnlog("config check", &scratch.log());
    in_kubernetes.env("CAIRNLOG_BACKUP_PORT", "tcp://127.0.0.1:9000");
    assert_eq!(said(in_kubernetes, 0), "");
}
