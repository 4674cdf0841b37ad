//! `compact`, and what other commands do in a directory with compaction.

use cairnlog_engine::Config;
use cairnlog_engine::streams::StreamLog;
use serde_json::Value;

use super::directories::append;
use super::search::search;
use super::{CUSTOMER, MARKER, append_to, interleave, printed, read, records};
use crate::common::serving::{eventually, serve_short_segments};
use crate::common::{Scratch, answer, assert_code, cairnlog, complaint};

#[test]
fn compact_keeps_the_undo_window_and_then_frees_space() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    // The shortest segments cannot shrink by a third.
    let orders = records("an order", 200);
    for (stream, lines) in [("orders", &orders), (CUSTOMER, &records(MARKER, 15_000))] {
        let mut append = cairnlog("append", log);
        append.args(["--segment-bytes", "1MiB"]);
        append_to(append, stream, lines);
    }
    answer(cairnlog("stream delete", log).arg(CUSTOMER));

    let first = cairnlog("compact", log).output().unwrap();
    assert_code(&first, 0);
    assert!(complaint(&first).contains("there is no way back"), "{first:?}");
    let lines = String::from_utf8(first.stdout).unwrap();
    assert!(lines.starts_with("rewrote 0 segments, and freed 0 B\nwaiting: no checkp"), "{lines}");

    let files_before = search(log, MARKER).len();
    eventually("a compaction", || {
        let mut compact = cairnlog("compact", log);
        let report = printed(compact.args(["--undo-seconds", "0", "--format", "json"]), 0);
        let report: Value = serde_json::from_str(&report).unwrap();
        let has_freed = report["freed_bytes"].as_u64() > Some(500_000) && report["segments"] != 0;
        if has_freed { Ok(()) } else { Err(report.to_string()) }
    });
    assert!(search(log, MARKER).len() < files_before);
    assert!(read(cairnlog("read", log), "orders") == orders);
}

/// The owner of the log has paused it with an erasure still to do, which any open would finish.
#[test]
fn other_commands_do_not_compact() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    interleave(|| append(log), CUSTOMER, "orders");
    let mut config = Config::with_segment_bytes(64 << 10);
    config.compact = Some(false);
    let owner = StreamLog::open(log, config).unwrap();
    owner.delete(CUSTOMER).unwrap();
    assert!(!owner.erase().unwrap().is_complete());
    owner.close().unwrap();

    let hits_before = search(log, MARKER).len();
    append_to(append(log), "orders", &records("an order", 5000));
    assert_eq!(search(log, MARKER).len(), hits_before);
}

#[test]
fn compact_refuses_a_server_and_a_log_without_streams() {
    let scratch = Scratch::new();
    serve_short_segments(&scratch.log(), &[]).stop();
    let refused = cairnlog("compact", &scratch.log()).output().unwrap();
    assert_code(&refused, 2);
    assert!(complaint(&refused).contains("Start it with `--compact on`"), "{refused:?}");

    let plain = scratch.path().join("plain");
    crate::common::append(&plain, "a record\n");
    let refused = cairnlog("compact", &plain).output().unwrap();
    assert_code(&refused, 1);
    assert!(complaint(&refused).contains("the log has no streams"), "{refused:?}");
    assert_code(&cairnlog("compact", &scratch.path().join("missing")).output().unwrap(), 2);
}
