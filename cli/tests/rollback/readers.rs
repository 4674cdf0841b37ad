//! Readers over HTTP and on the command line, whose log goes back and gets new records.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::common::http::{Response, exchange};
use crate::common::serving::{Node, eventually, serve, serve_directory, serve_short_segments};
use crate::common::{Running, Scratch, assert_code, cairnlog, feed, stdout_of};

pub(super) fn get(node: &Node, path: &str, headers: &str) -> Response {
    exchange(&node.http, &format!("GET /v1/{path}"), headers, "").unwrap()
}

fn json_of(response: &Response) -> Value {
    serde_json::from_str(&response.body).expect(&response.body)
}

/// The value after the last occurrence of a header's or a field's name.
pub(super) fn last_field(text: &str, name: &str) -> String {
    text.lines().rev().find_map(|line| line.strip_prefix(name)).expect(text).trim().to_owned()
}

pub(super) fn append(node: &Node, bodies: &[&str]) {
    let records: Vec<Value> = bodies.iter().map(|body| json!({"body": body})).collect();
    let request = json!([{"stream": "a", "create": true, "records": records}]).to_string();
    assert_eq!(exchange(&node.http, "POST /v1/log/append", "", &request).unwrap().status, 200);
}

/// What each kind of HTTP reader keeps when it has read the whole stream.
pub(super) struct Positions {
    event_id: String,
    cursor: String,
    offset: String,
}

impl Positions {
    pub(super) fn at_end(node: &Node) -> Positions {
        let prefix = json_of(&get(node, "log/records?prefix=a", ""));
        Positions {
            event_id: last_field(&events(node, "").body, "id:"),
            cursor: prefix["after"].as_str().unwrap().to_owned(),
            offset: last_field(&get(node, "stream/a", "").head, "stream-next-offset:"),
        }
    }

    pub(super) fn resume(&self, node: &Node) -> [Response; 3] {
        [
            events(node, &self.event_id),
            get(node, &format!("log/records?prefix=a&after={}", self.cursor), ""),
            get(node, &format!("stream/a?offset={}", self.offset), ""),
        ]
    }

    /// Asserts that each reader is refused, and gets these records where it is told to resume.
    pub(super) fn assert_resume_with(&self, node: &Node, expected: &[&str]) {
        let refusals = self.resume(node);
        assert!(refusals.iter().all(|refusal| refusal.status == 410), "{refusals:?}");
        let [stream, prefix, durable] = refusals;
        let (stream, prefix) = (json_of(&stream), json_of(&prefix));
        assert!(stream["code"] == "history_changed" && prefix["code"] == "history_changed");
        for path in [
            format!("streams/a/records?seq_num={}", stream["resume_seq_num"]),
            format!("log/records?prefix=a&after={}", prefix["resume_after"].as_str().unwrap()),
            format!("stream/a?offset={}", last_field(&durable.head, "stream-next-offset:")),
        ] {
            assert_eq!(words(&get(node, &path, "")), expected, "{path}");
        }
    }
}

fn events(node: &Node, last_id: &str) -> Response {
    let headers = format!("Accept: text/event-stream\r\nLast-Event-ID: {last_id}\r\n");
    get(node, "streams/a/records?seq_num=0&count=99", &headers)
}

/// Which of the records of the test a response has.
pub(super) fn words(response: &Response) -> Vec<&'static str> {
    assert_eq!(response.status, 200, "{response:?}");
    let all = ["kept!", "lost!", "new!", "newer!"];
    all.into_iter().filter(|word| response.body.contains(word)).collect()
}

fn restore(backup: &Path, directory: &Path) -> Node {
    stdout_of(cairnlog("restore", directory).arg("--from").arg(backup));
    serve_directory(directory, &[])
}

/// S2EVENTS-4. The readers come from the first restore of a backup, and resume in the second.
#[test]
#[ignore = "slow"]
fn http_readers_are_told_where_to_resume() {
    let scratch = Scratch::new();
    let backup = scratch.path().join("backup");
    let node = serve(&scratch, &[]);
    append(&node, &["kept!"]);
    stdout_of(node.client("backup").arg("--to").arg(&backup));
    append(&node, &["lost!"]);
    let original = Positions::at_end(&node);
    node.stop();
    let node = restore(&backup, &scratch.path().join("first"));
    let shared = Positions::at_end(&node);
    append(&node, &["lost!"]);
    let abandoned = Positions::at_end(&node);
    node.stop();
    let node = restore(&backup, &scratch.path().join("second"));
    append(&node, &["new!", "newer!"]);

    for response in shared.resume(&node) {
        assert_eq!(words(&response), ["new!", "newer!"]);
    }
    let expected: [&[&str]; 2] = [&["new!", "newer!"], &["kept!", "new!", "newer!"]];
    for (positions, expected) in [&original, &abandoned].into_iter().zip(expected) {
        positions.assert_resume_with(&node, expected);
    }

    let released_id = shared.event_id.split(',').take(4).collect::<Vec<_>>().join(",");
    assert_eq!(words(&events(&node, &released_id)), ["new!", "newer!"]);
    node.stop();
}

/// S2EVENTS-4. Retention has removed the epochs that show the restore.
#[test]
#[ignore = "slow"]
fn an_event_id_is_refused_after_the_log_has_forgotten_its_lineage() {
    let scratch = Scratch::new();
    let backup = scratch.path().join("backup");
    let restored = scratch.path().join("restored");
    // Retention removes only sealed segments.
    let start = |directory: &Path| {
        serve_short_segments(directory, &["--retain-bytes", "4MiB", "--undo-seconds", "1"])
    };
    let node = start(&scratch.log());
    append(&node, &["kept!"]);
    let kept_id = Positions::at_end(&node).event_id;
    stdout_of(node.client("backup").arg("--to").arg(&backup));
    append(&node, &["lost!"]);
    let lost_id = Positions::at_end(&node).event_id;
    node.stop();
    stdout_of(cairnlog("restore", &restored).arg("--from").arg(&backup));
    start(&restored).stop();

    let node = start(&restored);
    stdout_of(&mut node.client("stream trim a --before 1"));
    eventually("a trim of the log", || {
        let lines = format!("{}\n", "x".repeat(9999)).repeat(100);
        assert_code(&feed(&mut node.client("append"), lines.as_bytes()), 0);
        let status: Value = serde_json::from_str(&node.status()).unwrap();
        if status["first_lsn"].as_u64() > Some(100) { Ok(()) } else { Err(status.to_string()) }
    });
    node.stop();
    let node = start(&restored);
    append(&node, &["new!", "newer!"]);

    assert_eq!(words(&events(&node, &kept_id)), ["new!", "newer!"]);
    let refusal = events(&node, &lost_id);
    assert_eq!((refusal.status, &json_of(&refusal)["resume_seq_num"]), (410, &json!(1)));
    node.stop();
}

#[test]
fn a_reader_of_a_directory_stops_only_beyond_a_rollback() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let append = |stream: &str, lines: &str| {
        let mut command = cairnlog("append", log);
        command.args(["--stream", stream, "--segment-bytes", "1MiB"]);
        assert_code(&feed(&mut command, lines.as_bytes()), 0);
    };
    for stream in ["quiet", "a"] {
        stdout_of(cairnlog("stream create", log).arg(stream));
        append(stream, "0\n");
    }
    let cut_lsn = cairnlog_engine::LogReader::open(log).unwrap().range().end;
    append("a", "1\n2\n");

    // Each reader is paused when it has printed its stream, and ends after one more record.
    let [quiet, beyond] = [("quiet", 1), ("a", 3)].map(|(stream, count): (&str, usize)| {
        let mut command = cairnlog("read", log);
        command.args(["--stream", stream, "--follow", "--count", &(count + 1).to_string()]);
        let mut reader = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let printed = BufReader::new(reader.stdout.as_mut().unwrap()).lines().take(count).count();
        assert_eq!(printed, count);
        kill_process(Pid::from_child(&reader), Signal::STOP).unwrap();
        reader
    });
    stdout_of(cairnlog("rollback", log).args(["--to-lsn", &cut_lsn.to_string()]));
    append("a", "x\ny\nz\n");
    append("quiet", "new\n");

    let [quiet, beyond] = [quiet, beyond].map(|reader| {
        kill_process(Pid::from_child(&reader), Signal::CONT).unwrap();
        reader.wait_with_output().unwrap()
    });
    assert_code(&quiet, 0);
    assert_eq!(quiet.stdout, b"new\n");
    assert_code(&beyond, 1);
    let said = String::from_utf8(beyond.stderr).unwrap();
    assert!(beyond.stdout.is_empty() && said.contains("Resume at offset 1"), "{said}");
}

#[test]
fn a_reader_of_a_directory_notices_a_restore_in_its_place() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let backup = scratch.path().join("backup");
    stdout_of(cairnlog("stream create", log).arg("a"));
    assert_code(&feed(cairnlog("append", log).args(["--stream", "a"]), b"kept\n"), 0);
    stdout_of(cairnlog("backup", log).arg("--to").arg(&backup));

    let readers = ["read --follow", "read --follow --stream a"].map(|command| {
        let mut reader = Running::start(&mut cairnlog(command, log));
        assert_ne!(reader.read_line(), "");
        reader
    });
    std::fs::rename(log, scratch.path().join("old")).unwrap();
    stdout_of(cairnlog("restore", log).arg("--from").arg(&backup));
    assert_eq!(readers.map(Running::end), [Some(1), Some(1)]);
}

/// In an ETag, versions up to 0.1.3 name the newest lineage instead of that of the last record.
#[test]
#[ignore = "slow"]
fn an_etag_holds_in_each_history_that_has_the_last_record() {
    let scratch = Scratch::new();
    let backup = scratch.path().join("backup");
    let node = serve(&scratch, &[]);
    let write = |node: &Node, request: &str, headers: &str| {
        let headers = format!("Content-Type: text/plain\r\n{headers}");
        exchange(&node.http, request, &headers, "text").unwrap()
    };
    write(&node, "PUT /v1/stream/a", "");
    stdout_of(node.client("backup").arg("--to").arg(&backup));
    node.stop();

    let node = restore(&backup, &scratch.path().join("restored"));
    let etag = last_field(&get(&node, "stream/a", "").head, "etag:");
    let new_offset = last_field(&write(&node, "PUT /v1/stream/b", "").head, "stream-next-offset:");
    // An offset ends with 8 digits of a lineage, and 8 of an LSN.
    let (front, back) = etag.rsplit_once('_').unwrap();
    let newest_lineage = &new_offset.split_once('_').unwrap().1[..8];
    assert_ne!(newest_lineage, &back[..8]);
    let append_in = |lineage: &str| {
        let condition = format!("If-Match: {front}_{lineage}{}\r\n", &back[8..]);
        write(&node, "POST /v1/stream/a", &condition).status
    };
    assert_eq!(append_in("00000001"), 412, "the log has no such lineage");
    assert_eq!(append_in(newest_lineage), 204);
    assert_eq!(append_in(newest_lineage), 412, "the stream has grown");
    node.stop();
}
