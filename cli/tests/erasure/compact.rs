//! `compact`, and what other commands do in a directory with compaction.

use cairnlog_engine::Config;
use cairnlog_engine::streams::StreamLog;
use serde_json::Value;

use super::directories::append;
use super::search::search;
use super::{ALL, CUSTOMER, MARKER, PATIENT, append_to, interleave, printed, read, records};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve_short_segments};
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

#[test]
#[ignore = "slow"]
fn compact_frees_all_nodes_now_and_keeps_the_restore_points() {
    let scratch = Scratch::new();
    let backup = scratch.path().join("backup");
    let mut flags = vec!["--backup-to", backup.to_str().unwrap(), "--backup-interval-seconds", "1"];
    flags.extend(["--segment-bytes", "256KiB", "--pack", "off"]);
    let mut cluster = Cluster::automatic(Loopback, &flags);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let orders = records("an order", 10);
    append_to(cluster.client("append", &ALL), "orders", &orders);
    let doomed = records(MARKER, 15_000);
    append_to(cluster.client("append", &ALL), CUSTOMER, &doomed);
    answer(cluster.client("stream delete", &ALL).arg(CUSTOMER));
    cluster.wait_until_equal(cluster.leader());

    let cost = printed(&mut cluster.client("compact", &ALL), 1);
    assert!(cost.contains("gaps") && cost.contains("undo window"), "{cost}");
    assert_ne!(cluster.status(1)["compaction"]["on"], true);

    let report =
        printed(cluster.client("compact", &ALL).args(PATIENT).args(["--format", "json"]), 0);
    let report: Value = serde_json::from_str(&report).unwrap();
    for number in ALL {
        let node = &report["logs"][0]["nodes"][number - 1];
        assert!(node["freed_bytes"].as_u64() > Some(500_000), "{report}");
    }
    assert!(read(cluster.client("read", &ALL), "orders") == orders);

    let restored = scratch.path().join("restored");
    answer(cairnlog("restore", &restored).arg("--from").arg(&backup).args(["--to-lsn", "8000"]));
    let earlier = read(cairnlog("read", &restored), CUSTOMER);
    assert!(!earlier.is_empty() && doomed.starts_with(&earlier));

    cluster.kill(3);
    cluster.leader();
    let lines =
        printed(cluster.client("compact", &[1, 2]).args(["--confirm", "--timeout", "1"]), 1);
    assert!(lines.contains("node 3, log 1: freed 0 B, waiting"), "{lines}");
    cluster.start(3);
    eventually("compaction after the restart", || match cluster.status(3) {
        status if status["compaction"]["on"] == true => Ok(()),
        status => Err(status.to_string()),
    });
}

#[test]
fn compact_stays_off_while_the_backup_lags() {
    let scratch = Scratch::new();
    let backup = scratch.path().join("backup");
    let flags = ["--backup-to", backup.to_str().unwrap(), "--backup-interval-seconds", "3600"];
    let node = serve_short_segments(&scratch.log(), &flags);
    let status = || serde_json::from_str::<Value>(&node.status()).unwrap();
    eventually("the first copy", || match status() {
        status if status["backup"]["manifest_bytes"].as_u64() > Some(0) => Ok(()),
        status => Err(status.to_string()),
    });
    append_to(node.client("append"), "orders", &records("an order", 2000));

    let mut compact = node.client("compact");
    let lines = printed(compact.args(["--confirm", "--timeout", "1"]), 1);
    assert!(lines.contains("waiting for the backup"), "{lines}");
    assert_eq!(status()["compaction"]["on"], false);
    // A disk with free space still keeps the segments for the backup.
    printed(compact.arg("--skip-backup"), 1);
    eventually("compaction", || match status() {
        status if status["compaction"]["waits_for"] == "backup" => Ok(()),
        status => Err(format!("{status} {:?}", compact.output())),
    });
}
