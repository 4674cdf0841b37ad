//! Compares the parsed status with the JSON that nodes send.

use std::sync::Arc;
use std::time::Instant;

use cairnlog_engine::answers::{Archive, JobStatus};
use cairnlog_engine::streams::{CompactionStatus, CompactionWait, LogEntry, StreamsSummary};
use serde_json::{Value, json};

use super::{Nullable, ParsedStatus};
use crate::status::kafka_groups::KafkaGroups;
use crate::status::report::{
    BackupGap, BackupPeriod, BackupStatus, FollowerStatus, LoadedTokens, LogStatus, MismatchStatus,
    Restorability, Role, StandbyStatus, Status,
};
use crate::status::settings::{OtherValue, SettingDifference};
use crate::status::survival::Survival;
use crate::transport::{CertificateStatus, PeerLink};

fn text() -> String {
    "text".to_owned()
}

fn full_backup() -> BackupStatus {
    let period = BackupPeriod { first_lsn: 5, first_ms: Some(1), end_lsn: 9, last_ms: Some(2) };
    BackupStatus {
        state: Some(Restorability::Unreachable),
        state_because: Some(text()),
        restorable: Some(period),
        gaps: vec![BackupGap { first_lsn: 2, end_lsn: 4 }],
        error: Some(text()),
        verified_ms: Some(1),
        listed_ms: Some(2),
        damage: Some(text()),
        ..BackupStatus::default()
    }
}

fn full_streams() -> StreamsSummary {
    let mut streams = StreamsSummary::default();
    streams.slowest = vec![(Some(text()), text(), 2)];
    streams.overruled = vec![text()];
    streams.held_back = Some(text());
    streams.expiry_paused = true;
    streams.log_retain_seconds = Some(60);
    streams.oldest_transaction.get_or_insert_default().waiting = vec![text()];
    streams
}

fn failing_job() -> JobStatus {
    let mut job = JobStatus::default();
    job.last_error = Some(text());
    job
}

fn full_survival() -> Survival {
    Survival {
        lost_with_cluster: Some(4),
        pause_ms: Some(250),
        without: [(1, Some(250))].into(),
        critical_zones: vec![text()],
        warning: Some(text()),
        ..Survival::default()
    }
}

fn lagging_standby() -> StandbyStatus {
    StandbyStatus { node_id: 4, connected: true, behind_bytes: Some(4096), behind_ms: Some(20) }
}

/// A status in which each optional field has a value, and each list an entry.
fn full_status() -> Status {
    let mut archive = Archive::default();
    archive.could_save_bytes = Some(1);
    archive.error = Some(text());
    let mut compaction = CompactionStatus::default();
    compaction.waits_for = Some(CompactionWait::Backup);
    Status {
        learners_behind_bytes: [(4, 4096)].into(),
        learners_catch_up_ms: [(4, Some(9000))].into(),
        standbys: vec![lagging_standby()],
        build_commit: Some(text()),
        zone: Some(text()),
        setting_differences: vec![SettingDifference {
            value: Some(text()),
            others: vec![OtherValue { node_id: 2, value: Some(text()) }],
            ..SettingDifference::default()
        }],
        role: Role::Leader,
        leader: Some(1),
        leader_address: Some(text()),
        members: vec![1, 2],
        awaited: vec![3],
        links: vec![PeerLink::default()],
        leader_heard_ms: Some(20),
        failover_ms: Some(250),
        survival: Some(full_survival()),
        log_id: Some(7),
        degraded_because: Some(text()),
        refuses_because: Some(text()),
        clients_refused_because: Some(text()),
        not_ready_because: Some(text()),
        clock_ahead_ms: -3,
        dates_ahead_because: Some(text()),
        parity_backlog_bytes: Some(5),
        append_limit_bytes_per_second: Some(6),
        falls_behind_because: Some(text()),
        segment_bytes: Some(3),
        disk_id: Some(text()),
        log_bytes: u64::MAX,
        disk_free_bytes: Some(1),
        disk_total_bytes: Some(2),
        headroom_bytes: Some(0),
        format_level: Some(6),
        record_bytes_max: Some(4096),
        append_p50_ms: Some(0.5),
        append_p99_ms: Some(1.5),
        damaged_segments: vec![4],
        mismatches: vec![MismatchStatus { segment: 5, node_id: Some(2) }],
        missing_lsn: Some(9),
        followers: vec![FollowerStatus { catch_up_ms: Some(0), ..FollowerStatus::default() }],
        // It has expired, and so has a warning.
        certificates: vec![CertificateStatus::default()],
        names_digest: Some(text()),
        refused_files: vec![text()],
        missing_host_because: Some(text()),
        archive: Some(archive),
        backup: Some(full_backup()),
        streams: Some(full_streams()),
        compaction: Some(compaction),
        compaction_refused_because: Some(text()),
        jobs: vec![failing_job()],
        kafka_groups: Some(KafkaGroups { older_nodes: vec![2], ..KafkaGroups::default() }),
        token_file: Some(LoadedTokens {
            fingerprint: text(),
            tokens: 2,
            since: Instant::now(),
            is_refused: Arc::default(),
        }),
        advertised: [("kafka".to_owned(), vec![text()])].into(),
        ..Status::default()
    }
}

/// Asserts that each field below `parsed` has a value, which is the one that was sent.
fn assert_was_sent(parsed: &Value, sent: &Value, path: &str) {
    let is_empty = parsed.is_null() || *parsed == json!([]);
    assert!(!is_empty, "{path} has a wrong name or type, or `full_status` does not set it");
    match parsed {
        Value::Object(fields) => {
            for (name, field) in fields {
                assert_was_sent(field, &sent[name], &format!("{path}.{name}"));
            }
        }
        Value::Array(entries) => {
            for (index, entry) in entries.iter().enumerate() {
                assert_was_sent(entry, &sent[index], &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(parsed, sent, "{path}"),
    }
}

/// PARSED-1. Log 2 has all fields of log 1, and those of its entry.
#[test]
fn a_node_sends_every_field() {
    let entry = LogEntry {
        number: 2,
        log_id: 7,
        folder: Some("orders/".to_owned()),
        first: 2,
        count: 1,
        retain_seconds: Some(60),
        retain_bytes: Some(1 << 30),
    };
    let node = Status { logs: vec![LogStatus { entry, status: full_status() }], ..full_status() };
    let sent = node.to_json();
    let parsed = ParsedStatus::from_text(&sent.to_string());
    assert!(parsed.is_leader());
    assert_was_sent(&json!(parsed.logs), &sent["logs"], "logs");
}

/// PARSED-2.
#[test]
fn other_versions_are_understood() {
    let sent = json!({"node_id": 3, "role": "observer", "unknown": [1], "epoch": "7.1",
        "leader": null, "jobs": null, "backup": {"error": {"code": 5}, "end_lsn": 9},
        "logs": [{"log": 2, "ready": true, "unknown": 4}]});
    let parsed = ParsedStatus::from(sent.clone());
    assert_eq!(parsed.node_id, Some(3));
    assert_eq!(parsed.role.as_deref(), Some("observer"));
    assert_eq!(parsed.epoch, None);
    assert_eq!(parsed.leader, Nullable::Null);
    assert_eq!(parsed.log_id, Nullable::Missing);
    assert!(!parsed.is_ready() && parsed.logs[0].is_ready());
    assert_eq!(parsed.backup.unwrap().end_lsn, Some(9));
    assert_eq!(parsed.json, sent);
    assert_eq!(parsed.logs[0].json, sent["logs"][0]);

    for text in ["", "{", "{}", "null", "[3]", "3"] {
        assert_eq!(ParsedStatus::from_text(text).node_id, None, "{text}");
    }
}

#[test]
fn a_replica_that_does_not_pack_saves_only_the_compacted_bytes() {
    let status = ParsedStatus::from_text(
        r#"{"log_bytes": 100,
            "archive": {"plain_bytes": 80, "bytes": 10, "compacted_saved_bytes": 50}}"#,
    );
    assert_eq!((status.file_bytes(), status.unpacked_file_bytes()), (Some(30), Some(50)));
    let closed = ParsedStatus::from_text(r#"{"log_bytes": 100}"#);
    assert_eq!((closed.file_bytes(), closed.unpacked_file_bytes()), (Some(100), Some(100)));
}
