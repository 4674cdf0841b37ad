//! Verdicts on statuses that are made up. `cli/tests/clients/verdict.rs` has real failures.

use super::*;
use crate::health::SilentServer;

/// A healthy node of three, of which node 1 leads, with the fields in `changes` replaced.
fn node(node_id: u64, changes: &Value) -> ParsedStatus {
    let connected: Vec<u64> = (1..=3).filter(|other| *other != node_id).collect();
    let mut status = json!({"node_id": node_id, "role": "follower", "leader": 1, "ready": true,
        "members": [1, 2, 3], "connected": connected, "leader_heard_ms": 20});
    if node_id == 1 {
        status["role"] = json!("leader");
        status["leader_heard_ms"] = Value::Null;
    }
    for (name, value) in changes.as_object().unwrap() {
        status[name] = value.clone();
    }
    status.into()
}

fn healthy(node_id: u64) -> ParsedStatus {
    node(node_id, &json!({}))
}

fn judge(nodes: &[ParsedStatus], silent: &[u64]) -> Verdict {
    let server = |node_id: &u64| SilentServer {
        node_id: Some(*node_id),
        address: String::new(),
        reason: "does not answer".to_owned(),
    };
    Verdict::of(&ClusterHealth::of(nodes).with_silent(silent.iter().map(server).collect()))
}

/// The level, followed by the kind and the nodes of each cause.
fn outline(nodes: &[ParsedStatus], silent: &[u64]) -> String {
    let verdict = judge(nodes, silent);
    let mut parts = vec![verdict.level().name().to_owned()];
    for cause in &verdict.causes {
        parts.push(format!("{} {:?}", cause.kind.name(), cause.nodes));
    }
    parts.join("; ")
}

/// VERDICT-1.
#[test]
fn one_node_says_only_what_it_knows() {
    assert_eq!(outline(&[healthy(1), healthy(2), healthy(3)], &[]), "ok");
    assert_eq!(outline(&[node(1, &json!({"members": [1], "connected": []}))], &[]), "ok");
    assert_eq!(outline(&[healthy(2)], &[]), "unknown");
    assert_eq!(outline(&[node(2, &json!({"connected": [1]}))], &[]), "at_risk; unreachable {3}");
    let standby = node(7, &json!({"role": "learner", "connected": [1]}));
    assert_eq!(outline(&[standby], &[]), "unknown");

    let failing = || json!({"backup": {"error": "no bucket"}});
    assert!(judge(&[node(1, &failing())], &[]).is_safe());
    assert!(!judge(&[node(2, &failing())], &[]).is_safe(), "the leader may know worse");

    let second = json!({"log": 2, "role": "follower", "ready": true});
    let verdict = judge(&[node(1, &json!({"logs": [second]}))], &[]);
    assert_eq!([verdict.level_of(1), verdict.level_of(2)], [Level::Ok, Level::Unknown]);
}

/// VERDICT-2.
#[test]
fn a_short_election_is_not_down() {
    let electing = |heard_ms: u64, connected: &[u64]| {
        let changes = json!({"ready": false, "not_ready_because": "no leader", "leader": null,
            "leader_heard_ms": heard_ms, "connected": connected});
        outline(&[node(2, &changes)], &[])
    };
    assert_eq!(electing(5000, &[3]), "at_risk; not_ready {2}; unreachable {1}");
    assert_eq!(electing(5001, &[3]), "down; not_ready {2}; unreachable {1}");
    assert_eq!(electing(400, &[]), "down; no_quorum {2}; unreachable {1, 3}");
}

#[test]
fn a_witness_does_not_hide_the_loss_of_the_replicas() {
    let witness = |connected: &[u64]| {
        node(3, &json!({"role": "witness", "members": [], "connected": connected}))
    };
    assert_eq!(outline(&[witness(&[1, 2])], &[]), "unknown");
    assert_eq!(outline(&[witness(&[])], &[]), "down; no_quorum {}");
    assert!(outline(&[witness(&[1, 2])], &[1]).starts_with("down"));
    let stuck = node(2, &json!({"ready": false, "members": [1], "leader_heard_ms": null}));
    assert!(outline(&[stuck, witness(&[2])], &[1]).starts_with("down; no_quorum {2}"));
}

#[test]
fn a_missing_node_is_one_cause() {
    let changes = json!({"connected": [2], "followers": [{"node_id": 3, "connected": false}],
        "survival": {"warning": "a failure could stop appends: node 3 is not connected"}});
    let nodes = [node(1, &changes), node(2, &json!({"connected": [1]}))];
    assert_eq!(outline(&nodes, &[3]), "at_risk; unreachable {3}");
    assert_eq!(outline(&nodes, &[]), "at_risk; unreachable {3}");
    let all = [healthy(1), healthy(2), healthy(3)];
    assert_eq!(outline(&all, &[7]), "attention; no_response {7}");
    assert_eq!(outline(&[], &[1]), "down; not_ready {}; no_response {1}");
}

#[test]
fn a_full_disk_stops_appends_only_on_the_leader() {
    let full = json!({"ready": false, "not_ready_because": "full: free space",
        "refuses_because": "full"});
    assert_eq!(outline(&[healthy(1), node(2, &full)], &[]), "at_risk; refuses {2}");
    assert_eq!(outline(&[node(2, &full)], &[]), "at_risk; refuses {2}");
    assert_eq!(outline(&[node(1, &full), healthy(2)], &[]), "down; refuses {1}");
}

#[test]
fn a_leader_without_followers_is_down_unless_it_may_degrade() {
    let mut alone = json!({"ready": false, "not_ready_because": "only 1", "connected": []});
    let expected = "\
down: No node that responds can append to log 1.
- node 1: only 1
  Next, only if the missing nodes cannot be started: cairnlog recover --config FILE
  Manual: run/emergencies.md#quorum-is-lost
- nodes 2, 3: not connected
  Next, on each missing node: systemctl start cairnlog
  Manual: run/emergencies.md#a-node-is-down-or-has-lost-its-disk
";
    assert_eq!(judge(&[node(1, &alone)], &[]).to_string(), expected);
    alone["degraded"] = json!(true);
    assert_eq!(judge(&[node(1, &alone)], &[]).level(), Level::AtRisk);
}

#[test]
fn each_error_of_the_backup_is_shown_once() {
    let unreadable = json!({"backup": {"error": "cannot read"}});
    let leader = json!({"backup": {"error": "cannot write", "damage": "x is missing",
        "state": "broken", "state_because": "x is missing"}});
    let nodes = [node(1, &leader), node(2, &unreadable), node(3, &unreadable)];
    assert_eq!(outline(&nodes, &[]), "at_risk; backup_broken {1}; backup_fails {1, 2, 3}");
    let text = judge(&nodes, &[]).to_string();
    for error in ["cannot read", "cannot write", "x is missing"] {
        assert_eq!(text.matches(error).count(), 1, "{text}");
    }
}

#[test]
fn a_backup_is_old_five_minutes_after_its_interval() {
    let aged = |node_id: u64, age_ms: u64| {
        let changes = json!({"backup": {"age_ms": age_ms, "interval_ms": 600_000}});
        outline(&[node(node_id, &changes)], &[])
    };
    assert_eq!(aged(1, 900_000), "ok");
    assert_eq!(aged(1, 900_001), "at_risk; backup_old {1}");
    assert_eq!(aged(2, 900_001), "unknown");
}
