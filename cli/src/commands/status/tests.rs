//! The table of `status`, for statuses that are made up.

use cairnlog_health::samples;
use serde_json::json;

use super::nodes::to_text;
use super::*;

fn disconnected_follower(node: u64, behind_bytes: u64) -> Value {
    let mut status = follower(node, behind_bytes);
    status["connected"] = false.into();
    status["in_service"] = false.into();
    status
}

fn follower(node: u64, behind_bytes: u64) -> Value {
    json!({"node_id": node, "address": format!("n{node}:1"), "behind_bytes": behind_bytes,
           "durable_lsn": 90, "connected": true, "retained": true, "in_service": true})
}

fn responses_of<const N: usize>(responses: [(&str, Option<Value>); N]) -> Vec<Response> {
    let response = |(server, status): (&str, Option<Value>)| Response {
        server: server.to_owned(),
        status: status.map(samples::status).ok_or_else(|| "does not answer".to_owned()),
        json: Value::Null,
    };
    responses.map(response).into()
}

#[test]
fn a_node_has_one_line() {
    let leader = json!({"node_id": 2, "role": "leader", "version": "0.2.0", "durable_lsn": 101,
        "ready": true, "epoch": 3, "followers": [follower(1, 0)], "degraded_because": null});
    let other = json!({"node_id": 1, "role": "follower", "version": "0.1.9", "epoch": 3,
        "durable_lsn": 101, "ready": true});
    let responses = responses_of([("a:7400", Some(leader)), ("other:7400", Some(other))]);
    let expected = "\
        node  role      server      version  epoch  durable  behind  ready\n\
        1     follower  other:7400  0.1.9    3      101      0 B     yes\n\
        2     leader    a:7400      0.2.0    3      101      0 B     yes\n";
    assert_eq!(to_text(&responses), expected);
}

#[test]
fn a_terminal_gets_the_outlook_and_one_row_for_each_node() {
    let survival =
        json!({"spare_nodes": 1, "pause_ms": 390, "lost_with_leader": 0, "lost_with_cluster": 4});
    let leading = |node_id: u64, log: u32, follower: Value| {
        json!({"node_id": node_id, "log": log, "role": "leader", "ready": true, "durable_lsn": 90,
            "version": "0.2.0", "folder": "f/", "survival": survival, "followers": [follower]})
    };
    let following = |log: u32| json!({"node_id": 2, "log": log, "role": "follower", "ready": true});
    let mut first = leading(1, 1, follower(2, 1024));
    first["logs"] = json!([leading(1, 2, follower(2, 2048))]);
    first["compaction"] = json!({"on": true, "waits_because": "no checkpoint is old enough"});
    let mut second = following(1);
    second["version"] = json!("0.2.0");
    second["logs"] = json!([following(2)]);
    let responses = responses_of([("a:1", Some(first.clone())), ("b:1", Some(second.clone()))]);
    let expected = "\
ok: Nothing needs an operator.

1 node may fail now: appends would pause for about 390 ms, 0 acknowledged records would be lost \
with the leader, and 8 with the whole cluster.

node  role                 server  version  behind    ready
1     leader of logs 1, 2  a:1     0.2.0    0 B       yes
2     follower             b:1     0.2.0    3.00 KiB  yes
";
    assert_eq!(overview::to_text(&responses), expected);

    first["logs"][0]["followers"][0]["catch_up_ms"] = json!(47_500);
    first["learners_behind_bytes"] = json!({"4": 1 << 20});
    first["learners_catch_up_ms"] = json!({"4": null});
    second["zone"] = json!("west");
    second["logs"][0]["ready"] = json!(false);
    second["logs"][0]["not_ready_because"] = json!("the disk is full");
    let responses = responses_of([("a:1", Some(first)), ("b:1", Some(second)), ("c:1", None)]);
    let expected = "
2     follower             b:1     west  0.2.0    3.00 KiB  no
-     -                    c:1     -     -        -         no

log 1: node 4 is 1.00 MiB behind, and is not gaining on the leader
log 2: node 2 is 2.00 KiB behind, and has about 48 s left to catch up
";
    let text = overview::to_text(&responses);
    assert!(text.ends_with(expected), "{text}");
    for part in ["at_risk: ", "\n- node 2, log 2: the disk is full\n", "\n- c:1: does not answer\n"]
    {
        assert_eq!(text.matches(part).count(), 1, "{text}");
    }
    assert!(to_detailed_text(&responses).contains("48 s left to catch up"));
}

#[test]
fn problems_are_named() {
    let certificate =
        |whose: &str| json!({"certificate": whose, "warning": format!("{whose} ends")});
    let leader = json!({"node_id": 1, "role": "leader", "ready": false, "epoch": 3, "members": [1, 2, 3],
        "not_ready_because": "too few\nnodes", "refuses_because": "full", "missing_lsn": 9,
        "damaged_segments": [1, 2], "followers": [follower(2, 4096), disconnected_follower(3, 8192)],
        "certificates": [certificate("own"), certificate("node-2"), certificate("node-3")],
        "backup": {"error": "no\nbucket", "damage": "x is missing"},
        "streams": {"expiry_paused_because": "restored"}});
    let other = json!({"node_id": 2, "role": "follower", "ready": true, "certificates": []});
    let text =
        to_text(&responses_of([("a:1", Some(leader)), ("b:1", Some(other)), ("n3:1", None)]));
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines[0].ends_with("  ready  problem"), "{text}");
    assert!(lines[1].ends_with(
        "  no     too few nodes; appends are rejected: full; some records below LSN 9 are corrupt \
         or lost on this node; 2 corrupt segments; the backup is failing: no bucket; \
         the backup is damaged: x is missing; stream expiry \
         is paused: restored; node 3 is not connected; own ends; node-3 ends"
    ), "{text}");
    assert!(lines[2].ends_with("  4.00 KiB  yes"), "{text}");
    let expected = ["3", "-", "n3:1", "-", "-", "90", "8.00 KiB", "-", "does not answer"];
    assert_eq!(cells(lines[3]), expected);
    assert_eq!(lines.len(), 4);
    let full = json!({"ready": false, "not_ready_because": "the disk is full: make room",
        "refuses_because": "the disk is full"});
    let text = to_text(&responses_of([("a:1", Some(full))]));
    assert!(text.ends_with("  no     the disk is full: make room\n"), "{text}");
}

#[test]
fn one_response_leads_to_all_members() {
    let follower_1 = json!({"node_id": 1, "role": "follower", "ready": true, "leader": 2,
        "leader_address": "n2:1", "members": [1, 2, 3]});
    let leader = json!({"node_id": 2, "role": "leader", "ready": true, "leader": 2,
        "leader_address": "n2:1", "members": [1, 2, 3],
        "followers": [follower(1, 0), follower(3, 0)]});
    // Node 1 was asked at another address than the one that the leader knows.
    let one = [("localhost:1", Some(follower_1.clone()))];
    assert_eq!(unqueried_addresses(&responses_of(one)), ["n2:1"]);
    let two = [("localhost:1", Some(follower_1.clone())), ("n2:1", Some(leader))];
    assert_eq!(unqueried_addresses(&responses_of(two)), ["n3:1"]);
    // Without a leader only the numbers of the other members are known.
    let mut lonely = follower_1;
    lonely["leader"] = Value::Null;
    lonely["leader_address"] = Value::Null;
    let lonely = || ("n1:1", Some(lonely.clone()));
    assert_eq!(unqueried_addresses(&responses_of([lonely()])), [""; 0]);
    let text = to_text(&responses_of([lonely()]));
    assert_eq!(text.lines().count(), 4, "{text}");
    assert!(text.lines().nth(3).unwrap().starts_with("3     -"), "{text}");
    let text = to_text(&responses_of([lonely(), ("n2:1", None), ("n3:1", None)]));
    assert_eq!(text.lines().count(), 4, "{text}");
}

fn cells(line: &str) -> Vec<&str> {
    line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect()
}

#[test]
fn a_new_leader_does_not_guess_the_progress_of_the_dead_one() {
    let dead = json!({"node_id": 1, "address": "n1:1", "durable_lsn": 1, "behind_bytes": 68_000_000,
        "connected": false, "retained": true, "in_service": true});
    let leader = json!({"node_id": 2, "role": "leader", "ready": true, "followers": [dead]});
    let text = to_text(&responses_of([("n1:1", None), ("n2:1", Some(leader))]));
    let line = text.lines().nth(1).unwrap();
    assert_eq!(cells(line), ["1", "-", "n1:1", "-", "-", "-", "-", "-", "does not answer"]);
}

#[test]
fn every_log_of_every_node_has_a_line() {
    let leading = json!({"log": 5, "folder": "f/", "node_id": 1, "role": "leader", "ready": true,
        "epoch": 4, "durable_lsn": 90, "backup": {"error": "no bucket"},
        "followers": [follower(3, 0)]});
    let closed = json!({"log": 5, "node_id": 2, "role": "learner", "ready": false, "log_id": null,
        "epoch": 0, "durable_lsn": 0, "not_ready_because": "the disk is gone"});
    let node = |node_id: u64, log: Value| {
        Some(json!({"node_id": node_id, "role": "follower", "ready": true, "version": "0.1.9",
            "build_commit": "0badc0de", "epoch": 2, "durable_lsn": 7, "logs": [log]}))
    };
    // Log 1 has no leader, and the leader of log 5 knows the address of node 3.
    assert_eq!(unqueried_addresses(&responses_of([("a:1", node(1, leading.clone()))])), ["n3:1"]);
    let all = responses_of([("b:1", node(2, closed)), ("n3:1", None), ("a:1", node(1, leading))]);
    let expected = "\
node  log  role      server  version         epoch  durable  behind  ready  problem
1     1    follower  a:1     0.1.9+0badc0de  2      7        -       yes
1     5    leader    a:1     0.1.9+0badc0de  4      90       0 B     yes    the backup is failing: no bucket
2     1    follower  b:1     0.1.9+0badc0de  2      7        -       yes
2     5    -         b:1     0.1.9+0badc0de  -      -        -       no     the disk is gone
3     all  -         n3:1    -               -      -        -       -      does not answer
";
    assert_eq!(to_text(&all), expected);
}
