//! Verdicts on statuses that are made up. `cli/tests/clients/verdict.rs` has real failures.

use super::*;
use crate::{SilentServer, samples};

/// A healthy node of three, of which node 1 leads, with the fields in `changes` replaced.
fn node(node_id: u64, changes: &Value) -> Status {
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
    samples::status(status)
}

fn healthy(node_id: u64) -> Status {
    node(node_id, &json!({}))
}

fn judge(nodes: &[Status], silent: &[u64]) -> Verdict {
    let server = |node_id: &u64| SilentServer {
        node_id: Some(*node_id),
        address: String::new(),
        reason: "does not answer".to_owned(),
    };
    Verdict::of(&ClusterHealth::of(nodes).with_silent(silent.iter().map(server).collect()))
}

/// The level, followed by the kind and the nodes of each cause.
fn outline(nodes: &[Status], silent: &[u64]) -> String {
    let verdict = judge(nodes, silent);
    let mut parts = vec![verdict.level().map_or("none", Level::name).to_owned()];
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
    assert_eq!(outline(&[healthy(2)], &[]), "none");
    assert_eq!(outline(&[node(2, &json!({"connected": [1]}))], &[]), "at_risk; unreachable {3}");
    let standby = node(7, &json!({"role": "learner", "connected": [1]}));
    assert_eq!(outline(&[standby], &[]), "none");

    let failing = || json!({"backup": {"error": "no bucket"}});
    assert!(judge(&[node(1, &failing())], &[]).is_safe());
    assert!(!judge(&[node(2, &failing())], &[]).is_safe(), "the leader may know worse");

    let second = json!({"log": 2, "role": "follower", "ready": true});
    let verdict = judge(&[node(1, &json!({"logs": [second]}))], &[]);
    assert_eq!([verdict.level_of(1), verdict.level_of(2)], [Some(Level::Ok), None]);
}

/// VERDICT-2.
#[test]
fn a_short_election_is_not_down() {
    let electing = |heard_ms: u64, connected: &[u64]| {
        let changes = json!({"ready": false, "not_ready_because": "no leader", "leader": null,
            "leader_heard_ms": heard_ms, "connected": connected});
        outline(&[node(2, &changes)], &[])
    };
    assert_eq!(electing(5000, &[3]), "at_risk; unreachable {1}; not_ready {2}");
    assert_eq!(electing(5001, &[3]), "down; not_ready {2}; unreachable {1}");
    assert_eq!(electing(400, &[]), "down; no_quorum {1, 3}");
}

#[test]
fn a_witness_does_not_hide_the_loss_of_the_replicas() {
    let witness = |connected: &[u64]| {
        let changes = json!({"role": "witness", "members": [], "connected": connected,
            "leader_heard_ms": null});
        node(3, &changes)
    };
    assert_eq!(outline(&[witness(&[1, 2])], &[]), "none");
    assert_eq!(outline(&[witness(&[])], &[]), "down; no_quorum {}");
    assert!(outline(&[witness(&[1, 2])], &[1]).starts_with("down"));
    let stuck = node(2, &json!({"ready": false, "members": [1], "leader_heard_ms": null}));
    assert_eq!(outline(&[stuck, witness(&[2])], &[1]), "down; no_quorum {1}");
}

#[test]
fn a_standby_that_survives_alone_reports_the_lost_quorum() {
    let changes = json!({"role": "learner", "ready": false, "not_ready_because": "no leader",
        "connected": []});
    let standby = node(4, &changes);
    let server = |node_id: Option<u64>| SilentServer {
        node_id,
        address: "a:1".to_owned(),
        reason: "does not answer".to_owned(),
    };
    let silent = [Some(1), None, None].map(server).to_vec();
    let verdict = Verdict::of(&ClusterHealth::of([&standby]).with_silent(silent));
    let [cause] = &verdict.causes[..] else { panic!("{verdict}") };
    assert_eq!(cause.kind, Kind::NoQuorum);
    assert_eq!(cause.to_line(), "nodes 1, 2, 3: does not answer; not connected; no leader");

    // A wrong address does not make a connected voter a missing one.
    let voter = node(2, &json!({"ready": false, "leader_heard_ms": 9000, "connected": [3]}));
    let verdict = Verdict::of(&ClusterHealth::of([&voter]).with_silent(vec![server(None)]));
    assert!(verdict.causes.iter().all(|cause| cause.kind != Kind::NoQuorum), "{verdict}");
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
    assert_eq!(outline(&[], &[1]), "down; unreachable {1}");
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
- nodes 2, 3: not connected; only 1
  Next, on each missing node: systemctl start cairnlog
  Manual: run/emergencies.md#quorum-is-lost
";
    assert_eq!(judge(&[node(1, &alone)], &[]).to_string(), expected);
    alone["degraded"] = json!(true);
    assert_eq!(outline(&[node(1, &alone)], &[]), "at_risk; unreachable {2, 3}");
}

#[test]
fn one_of_two_nodes_that_continues_alone_names_the_other() {
    let changes = json!({"members": [1], "awaited": [2], "connected": [3], "degraded": true,
        "degraded_because": "records are stored on this node only",
        "survival": {"without": {"1": null, "2": null, "3": null},
            "warning": "a failure could stop appends: node 2 is not connected"}});
    assert_eq!(outline(&[node(1, &changes)], &[]), "at_risk; unreachable {2}");
}

#[test]
fn each_error_of_the_backup_is_shown_once() {
    let unreadable = json!({"backup": {"error": "cannot read"}});
    let leader = json!({"backup": {"error": "cannot write", "damage": "x is missing",
        "state": "broken", "state_because": "x is missing"}});
    let nodes = [node(1, &leader), node(2, &unreadable), node(3, &unreadable)];
    assert_eq!(outline(&nodes, &[]), "at_risk; backup_broken {1, 2, 3}");
    let text = judge(&nodes, &[]).to_string();
    for error in ["cannot read", "cannot write", "x is missing"] {
        assert_eq!(text.matches(error).count(), 1, "{text}");
    }
}

#[test]
fn an_outage_of_the_backup_is_one_cause_that_gets_worse() {
    let failing = |age_ms: u64| {
        let second = json!({"log": 2, "role": "leader", "ready": true, "folder": "a/",
            "members": [1, 2, 3], "backup": {"error": "cannot write log 2"}});
        let changes =
            json!({"backup": {"error": "cannot write", "age_ms": age_ms}, "logs": [second]});
        outline(&[node(1, &changes)], &[])
    };
    assert_eq!(failing(1000), "attention; backup_fails {1}");
    assert_eq!(failing(300_001), "at_risk; backup_fails {1}");
}

#[test]
fn a_node_that_is_not_ready_is_one_cause() {
    let leader = json!({"followers": [{"node_id": 2, "in_service": false}],
        "survival": {"warning": "a failure could stop appends: node 2 has a full disk"}});
    let full = json!({"ready": false, "not_ready_because": "full", "refuses_because": "full"});
    assert_eq!(outline(&[node(1, &leader), node(2, &full)], &[]), "at_risk; refuses {2}");

    let expired = json!({"ready": false, "not_ready_because": "it has expired",
        "certificates": [{"certificate": "own", "warning": "it has expired"}]});
    assert_eq!(outline(&[healthy(1), node(2, &expired)], &[]), "at_risk; certificate {2}");
}

#[test]
fn a_lost_quorum_is_one_cause_for_all_logs() {
    let alone = |reason: &str| {
        json!({"log": 2, "role": "follower", "ready": false, "not_ready_because": reason,
            "members": [1, 2, 3], "connected": []})
    };
    let mut changes = alone("no leader");
    changes["logs"] = json!([alone("no leader. This concerns log 2: pass `--log 2`")]);
    let text = judge(&[node(2, &changes)], &[]).to_string();
    let causes: Vec<&str> = text.lines().filter(|line| line.starts_with('-')).collect();
    assert_eq!(causes, ["- nodes 1, 3, logs 1, 2: not connected; no leader"]);
}

#[test]
fn a_backup_is_old_five_minutes_after_its_interval() {
    let aged = |node_id: u64, age_ms: u64| {
        let changes = json!({"backup": {"age_ms": age_ms, "interval_ms": 600_000}});
        outline(&[node(node_id, &changes)], &[])
    };
    assert_eq!(aged(1, 900_000), "ok");
    assert_eq!(aged(1, 900_001), "at_risk; backup_old {1}");
    assert_eq!(aged(2, 900_001), "none");
}

#[test]
fn a_stopped_node_has_the_advice_for_its_cause() {
    let stopped = |field: &str| {
        let mut changes = json!({"role": "learner", "leader": null, "ready": false,
            "not_ready_because": "the reason", field: "the reason"});
        if field == "foreign_because" {
            changes["log_id"] = json!("7f");
        } else {
            changes["refuses_because"] = json!("the reason");
        }
        let follower = json!({"followers": [{"node_id": 3, "in_service": false}]});
        outline(&[node(1, &follower), healthy(2), node(3, &changes)], &[])
    };
    assert_eq!(stopped("replaced_because"), "at_risk; replaced {3}");
    assert_eq!(stopped("split_brain_because"), "at_risk; split_brain {3}");
    assert_eq!(stopped("foreign_because"), "at_risk; foreign {3}");

    let stale = node(2, &json!({"missing_from_peer": [3]}));
    assert_eq!(outline(&[healthy(1), stale, healthy(3)], &[]), "attention; stale_peer {2}");
}
