//! The verdict and the outlook of a single server with a tiered log.

use serde_json::{Value, json};

use super::*;
use crate::{ClusterHealth, Outlook, Verdict, samples};

/// A leader with cold records, and with these fields of `tiering` and `backup`.
fn leader(mut tiering: Value, backup: &Value) -> Status {
    tiering["oldest_lsn"] = json!(1);
    tiering["local_lsn"] = json!(500);
    samples::status(json!({"node_id": 1, "role": "leader", "ready": true, "members": [1],
        "log_bytes": 74, "headroom_bytes": 26, "disk_total_bytes": 100, "survival": {},
        "compaction": {"on": true}, "tiering": tiering, "backup": backup}))
}

/// The level, followed by the kind of each cause.
fn outline(node: &Status) -> String {
    let verdict = Verdict::of(&ClusterHealth::of([node])).to_json();
    let mut parts = vec![verdict["level"].as_str().unwrap()];
    let causes = verdict["causes"].as_array().unwrap();
    parts.extend(causes.iter().map(|cause| cause["kind"].as_str().unwrap()));
    parts.join("; ")
}

fn verdict_text(node: &Status) -> String {
    Verdict::of(&ClusterHealth::of([node])).to_string()
}

fn outlook_text(node: &Status) -> String {
    Outlook::of(&ClusterHealth::of([node])).to_string()
}

/// TIERED-HEALTH-1.
#[test]
fn a_tiered_disk_does_not_fill() {
    let mut node = leader(json!({"droppable_bytes": 70}), &json!({"state": "restorable"}));
    assert_eq!(outline(&node), "ok");
    let outlook = outlook_text(&node);
    assert!(outlook.ends_with("cluster. Only the backup has the cold records."), "{outlook}");

    node.headroom_bytes = Some(1);
    assert_eq!(outline(&node), "ok");
    node.tiering.as_mut().unwrap().droppable_bytes = 0;
    assert_eq!(outline(&node), "attention; disk_low");
    assert!(verdict_text(&node).contains("only the segments that its backup has"));
}

#[test]
fn an_outage_is_one_cause_that_predicts_the_full_disk() {
    let during_outage = |full_in_ms: u64| {
        let tiering = json!({"full_in_ms": full_in_ms, "cold_reads": {"failing": true}});
        leader(tiering, &json!({"state": "unreachable", "state_because": "timed out"}))
    };
    let early = during_outage(30 * 3_600_000);
    assert_eq!(outline(&early), "attention; backup_fails");
    assert!(outlook_text(&early).ends_with("stands still, and a disk fills in about 30 h."));

    let late = during_outage(600_000);
    assert_eq!(outline(&late), "at_risk; backup_fails");
    assert!(verdict_text(&late).contains("a disk fills in about 10 min"));
    assert!(outlook_text(&during_outage(0)).ends_with("a disk is full."));
}

#[test]
fn the_disk_that_fills_first_decides() {
    let first = leader(json!({"full_in_ms": 600_000}), &json!({}));
    let second = samples::status(json!({"node_id": 2, "role": "follower",
        "tiering": {"full_in_ms": 180_000}}));
    let outlook = Outlook::of(&ClusterHealth::of([&first, &second])).to_string();
    assert!(outlook.ends_with("a disk fills in about 3 min."), "{outlook}");
}

#[test]
fn each_obstacle_has_its_remedy() {
    let stopped = || json!({"stopped_because": "the reason"});
    assert_eq!(outline(&leader(stopped(), &json!({}))), "attention; tiering_stopped");
    assert_eq!(outline(&leader(stopped(), &Value::Null)), "at_risk; backup_unset");
    let failing = json!({"cold_reads": {"failing": true}});
    assert_eq!(outline(&leader(failing, &json!({}))), "attention; cold_reads_fail");

    let tiering = json!({"guest": true, "stopped_because": "the reason", "full_in_ms": 5000});
    let backup = json!({"state": "broken", "error": "another lineage", "age_ms": 900_000});
    let guest = leader(tiering, &backup);
    assert_eq!(outline(&guest), "at_risk; backup_guest");
    assert!(verdict_text(&guest).contains("--from-directory"));
}

/// TIERED-HEALTH-2.
#[test]
fn damage_in_a_tiered_backup_is_a_loss() {
    for backup in [
        json!({"damage": "x is missing"}),
        json!({"damage": "x is missing", "state": "broken", "state_because": "x is missing"}),
    ] {
        let mut node = leader(json!({"stopped_because": "x is missing"}), &backup);
        node.damaged_segments = vec![4];
        assert_eq!(outline(&node), "at_risk; cold_damaged; damaged");
        let text = verdict_text(&node);
        assert!(text.starts_with("at_risk: Cold records may be lost"), "{text}");
        assert!(text.contains("keep `backup_to`"), "{text}");
        assert_eq!(text.matches("x is missing").count(), 1, "{text}");
    }
}
