//! `read --since` and `--until`, from a directory and from a server.

use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::serving::{serve_directory, text};
use crate::common::{Running, Scratch, append, assert_code, bare, cairnlog, complaint, feed};
use chrono::{DateTime, SecondsFormat, TimeDelta, Utc};

/// Appends records whose times differ by at least 2 ms.
fn append_apart(mut append: impl FnMut(&str), lines: &[&str]) {
    for line in lines {
        append(line);
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// The times of all records, in milliseconds since 1970.
fn times(mut read: Command) -> Vec<i64> {
    let records = text(read.args(["--format", "json"]).output().unwrap());
    let time = |line: &str| {
        let (_, rest) = line.split_once(r#""time_ms":"#).unwrap();
        rest.split_once(',').unwrap().0.parse().unwrap()
    };
    records.lines().map(time).collect()
}

fn at(ms: i64) -> String {
    let time = DateTime::from_timestamp_millis(ms).unwrap();
    time.to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Checks every period of a log with the records `a` to `d`.
fn check_periods(read: impl Fn() -> Command) {
    let times = times(read());
    assert_eq!(times.len(), 4);
    let all = ["a\n", "b\n", "c\n", "d\n"];
    for (index, time) in times.iter().enumerate().step_by(3) {
        for (ms, from) in [(*time, index), (*time + 1, index + 1)] {
            let since = read().args(["--since", &at(ms)]).output().unwrap();
            let message =
                format!("cairnlog: reading the records since {}\n", at(ms).replace(".000", ""));
            assert_eq!(String::from_utf8_lossy(&since.stderr), message);
            assert_eq!(text(since), all[from..].concat());
            let until = read().args(["--until", &at(ms)]).output().unwrap();
            assert_eq!(text(until), all[..from].concat());
        }
    }
    let second = &at(times[1]);
    let last = &at(times[3]);
    for (flags, expected) in [
        (&["--since", second, "--until", last][..], "b\nc\n"),
        (&["--since", second, "--until", second], ""),
        // The narrower bound counts.
        (&["--since", second, "--from", "3"], "c\nd\n"),
        (&["--since", second, "--from", "1", "--to", "3"], "b\n"),
        (&["--until", last, "--to", "2"], "a\n"),
        (&["--since", last, "--to", "2"], ""),
        (&["--since", second, "--count", "1"], "b\n"),
        (&["--since", "now"], ""),
        (&["--since", "1h ago", "--until", "2999-01-01", "--count", "1"], "a\n"),
        (&["--since", second, "--until", last, "--follow"], "b\nc\n"),
    ] {
        assert_eq!(text(read().args(flags).output().unwrap()), expected, "{flags:?}");
    }
    let reversed = read().args(["--since", last, "--until", second]).output().unwrap();
    assert_code(&reversed, 2);
    assert!(complaint(&reversed).contains("is before --since"));
}

/// A time in the future ends a read with `--follow`, but only when a record arrives after it.
fn check_follow(mut read: Command, mut append: impl FnMut(&str)) {
    let start = Instant::now();
    text(read.output().unwrap());
    // Time for the next two commands, also on a busy machine.
    let soon = Utc::now() + TimeDelta::milliseconds(400) + 10 * start.elapsed();
    let soon = soon.timestamp_millis();
    let mut reading = Running::start(read.args(["--from", "4", "--follow", "--until", &at(soon)]));
    assert_eq!(reading.read_line(), "d\n");
    append("e");
    assert_eq!(reading.read_line(), "e\n");
    while Utc::now().timestamp_millis() <= soon {
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(reading.child.try_wait().unwrap().is_none());
    append("f");
    assert_eq!(reading.end(), Some(0));
}

#[test]
fn a_directory_is_read_by_time() {
    let scratch = Scratch::new();
    let directory = &*scratch.log();
    let append = |line: &str| drop(append(directory, format!("{line}\n")));
    append_apart(append, &["a", "b", "c", "d"]);
    check_periods(|| cairnlog("read", directory));
    check_follow(cairnlog("read", directory), append);
}

#[test]
fn a_server_is_read_by_time() {
    let scratch = Scratch::new();
    let node = serve_directory(&scratch.log(), &[]);
    let client = |command: &str| {
        let mut client = bare(command);
        client.args(["--server", &node.quic]);
        client
    };
    assert_eq!(text(client("read").args(["--since", "1d ago"]).output().unwrap()), "");
    let append = |line: &str| {
        assert_code(&feed(&mut client("append"), format!("{line}\n").as_bytes()), 0);
    };
    append_apart(append, &["a", "b", "c", "d"]);
    check_periods(|| client("read"));
    check_follow(client("read"), append);
}

/// The zone comes from the environment, and messages name it.
#[test]
fn times_are_local() {
    let scratch = Scratch::new();
    let directory = &*scratch.log();
    append(directory, "a\n");
    let mut read = cairnlog("read", directory);
    read.env("TZ", "CET-1CEST,M3.5.0,M10.5.0/3");
    let output = read.args(["--since", "2025-07-01 14:03", "--until", "2025-10-26 02:30"]).output();
    assert_eq!(
        String::from_utf8(output.unwrap().stderr).unwrap(),
        "cairnlog: reading the records since 2025-07-01T14:03:00+02:00, until 2025-10-26T02:30:00+02:00\n"
    );
    let unknown = cairnlog("read", directory).args(["--since", "noon"]).output().unwrap();
    assert_code(&unknown, 2);
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("yesterday 14:03"), "{unknown:?}");
}
