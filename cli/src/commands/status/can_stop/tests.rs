//! The answers of `can-stop`, for statuses that are made up.

use cairnlog_health::samples;
use serde_json::{Value, json};

use super::*;
use crate::exit::Exit;

/// Node 1 as a leader. `without` has the pause for each voter.
fn leader(members: &[u64], without: &Value) -> Value {
    json!({"node_id": 1, "role": "leader", "ready": true, "members": members,
        "failover_ms": without["1"], "survival": {"without": without}})
}

fn healthy_leader() -> Value {
    leader(&[1, 2, 3], &json!({"1": 400, "2": 0, "3": 0}))
}

fn ready(node_id: u64, role: &str) -> Value {
    json!({"node_id": node_id, "role": role, "ready": true})
}

/// `null` stands for a server that does not respond.
fn responses(statuses: &[Value]) -> Vec<Response> {
    let response = |status: &Value| Response {
        server: "a:1".to_owned(),
        status: match status {
            Value::Null => Err("does not answer".to_owned()),
            status => Ok(samples::status(status.clone())),
        },
        json: status.clone(),
    };
    statuses.iter().map(response).collect()
}

fn ask(statuses: &[Value], node_id: u64) -> Result<String, Failure> {
    let responses = responses(statuses);
    Question::new(&responses, node_id).answer()
}

#[track_caller]
fn assert_not_now(statuses: &[Value], node_id: u64, reason: &str) {
    let failure = ask(statuses, node_id).unwrap_err();
    assert!(failure.exit == Exit::No && failure.is_temporary, "{failure:?}");
    assert!(failure.message.as_ref().unwrap().contains(reason), "{failure:?}");
}

#[test]
fn a_slow_follower_of_any_log_keeps_the_others_running() {
    let mut second = leader(&[1, 2, 3], &json!({"1": 48_400, "2": 48_000, "3": 0}));
    second["followers"] =
        json!([{"node_id": 3, "connected": true, "behind_bytes": 2048, "catch_up_ms": 48_000}]);
    let mut nodes = [healthy_leader(), ready(2, "follower"), ready(3, "follower")];
    assert!(ask(&nodes, 1).unwrap().ends_with("now: appends would pause for about 400 ms"));
    for (node, mut log) in
        nodes.iter_mut().zip([second, ready(2, "follower"), ready(3, "follower")])
    {
        log["log"] = json!(2);
        node["logs"] = json!([log]);
    }
    assert_not_now(&nodes, 1, "would pause for about 49 s: node 3 is 2.00 KiB behind");
    assert_not_now(&nodes, 2, "in log 2, appends would pause for about 48 s");
    assert!(ask(&nodes, 3).is_ok());
    nodes[0]["logs"][0]["role"] = json!("candidate");
    assert_not_now(&nodes, 3, "no leader of log 2");
}

#[test]
fn a_node_with_a_refused_file_keeps_running() {
    let mut nodes = [healthy_leader(), ready(2, "follower"), ready(3, "follower")];
    nodes[1]["refused_files"] = json!(["names.toml: line 1"]);
    assert_not_now(&nodes, 2, "names.toml: line 1");
    assert!(ask(&nodes, 3).is_ok());
}

#[test]
fn long_timeouts_are_no_obstacle_but_a_burst_is() {
    let mut patient = leader(&[1, 2, 3], &json!({"1": 9000, "2": 0, "3": 0}));
    patient["followers"] = json!([{"node_id": 3, "connected": true, "catch_up_ms": 0}]);
    let mut nodes = [patient, ready(2, "follower"), ready(3, "follower")];
    assert!(ask(&nodes, 1).unwrap().ends_with("about 9 s"));
    nodes[0]["survival"]["without"]["2"] = json!(8000);
    assert_not_now(&nodes, 1, "about 9 s");
    assert_not_now(&nodes, 2, "about 8 s");
    assert!(ask(&nodes, 3).is_ok());
}

#[test]
fn a_yes_must_hold_until_the_leader_has_measured_a_burst() {
    let healthy = [healthy_leader(), ready(2, "follower"), ready(3, "follower")];
    let mut measured = healthy.clone();
    measured[0]["survival"]["without"]["2"] = json!(30_000);
    let agrees = |rounds: &[&[Value; 3]]| {
        let mut rounds = rounds.iter();
        let query = || Ok(responses(rounds.next().expect("no further round").as_slice()));
        let decisive = decisive_responses(2, Duration::ZERO, query).unwrap();
        Question::new(&decisive, 2).answer().is_ok()
    };
    assert!(agrees(&[&healthy, &healthy]));
    assert!(!agrees(&[&healthy, &measured]));
    assert!(!agrees(&[&measured]));
}

#[test]
fn a_failure_counts_before_the_leader_has_noticed_it() {
    let nodes = [healthy_leader(), ready(2, "follower"), Value::Null];
    assert_not_now(&nodes, 2, "node 3 does not respond");
    assert!(ask(&nodes, 3).is_ok(), "it is down already");

    let starting = json!({"node_id": 3, "ready": false, "not_ready_because": "it opens"});
    let nodes = [healthy_leader(), ready(2, "follower"), starting];
    assert_not_now(&nodes, 1, "node 3 is not ready: it opens");
}

#[test]
fn five_nodes_can_spare_a_second_one_but_no_third() {
    let five = leader(&[1, 2, 3, 4, 5], &json!({"1": 400, "2": 0, "3": 0, "4": 0, "5": 0}));
    let nodes = [five, ready(2, "follower"), ready(3, "follower"), ready(4, "follower")];
    assert!(ask(&nodes, 2).is_ok());
    assert_not_now(&nodes[..3], 2, "node 4 does not respond; node 5 does not respond");
}

#[test]
fn a_witness_counts_although_its_address_is_unknown() {
    let pair = leader(&[1, 2], &json!({"1": 900, "2": 500, "3": 0}));
    let nodes = [pair, ready(2, "follower"), Value::Null];
    assert!(ask(&nodes[..2], 2).is_ok() && ask(&nodes[..2], 3).is_ok());
    assert_not_now(&nodes, 2, "node 3 does not respond");
    assert_not_now(&nodes[..1], 3, "node 2 does not respond");
}

#[test]
fn a_leader_without_automatic_failover_has_to_hand_over() {
    let manual = leader(&[1, 2, 3], &json!({"1": null, "2": 0, "3": 0}));
    let nodes = [manual, ready(2, "follower"), ready(3, "follower")];
    assert_not_now(&nodes, 1, "`cairnlog handover`");
    assert!(ask(&nodes, 2).is_ok());
}

#[test]
fn a_standby_is_not_needed_and_a_stranger_is_an_error() {
    let mut leader = healthy_leader();
    leader["learners_behind_bytes"] = json!({"4": 1});
    let nodes = [leader, ready(5, "learner")];
    assert!(ask(&nodes, 4).is_ok() && ask(&nodes, 5).is_ok());
    let unknown = ask(&nodes, 6).unwrap_err();
    assert!(unknown.exit == Exit::Failed && !unknown.is_temporary, "{unknown:?}");
    let silent = ask(&[Value::Null], 1).unwrap_err();
    assert!(silent.exit == Exit::Failed && silent.is_temporary, "{silent:?}");
}
