//! One node continues a cluster, and the other two come one after the other. Status, readiness and
//! acknowledgements say how many copies there are at each step.

use serde_json::{Value, json};

use crate::common::http::exchange;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve_directory, text};
use crate::common::{assert_code, cairnlog, feed, stdout_of};

/// Node 3 continues alone. The directories of the others are empty.
fn survivor() -> Cluster<Loopback> {
    let mut cluster = Cluster::automatic(Loopback, &[]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    text(feed(&mut cluster.client("append --stream jobs --create", &[1, 2, 3]), b"old\n"));
    cluster.wait_until_equal(cluster.leader());
    for number in 1..=3 {
        cluster.kill(number);
    }
    for number in [1, 2] {
        std::fs::remove_dir_all(cluster.directory(number)).unwrap();
    }
    stdout_of(cairnlog("promote", &cluster.directory(3)).arg("--force"));
    cluster.start(3);
    assert_eq!(cluster.leader(), 3);
    cluster
}

/// Waits until all running nodes are ready, and report these voters. Returns the leader's status.
fn wait_for_voters(cluster: &Cluster<Loopback>, members: &[usize], awaited: &[usize]) -> Value {
    for number in cluster.nodes.keys() {
        eventually("the voters", || {
            let status = cluster.status(*number);
            let has_voters =
                status["members"] == json!(members) && status["awaited"] == json!(awaited);
            if has_voters && status["ready"] == true { Ok(()) } else { Err(status.to_string()) }
        });
    }
    cluster.status(cluster.leader())
}

/// Appends a line, which must succeed. Returns the messages of the command.
fn append(cluster: &Cluster<Loopback>, ack: &str) -> String {
    let running: Vec<usize> = cluster.nodes.keys().copied().collect();
    let mut command = cluster.client("append --stream jobs", &running);
    let output = feed(command.args(["--ack", ack]), b"new\n");
    assert_code(&output, 0);
    String::from_utf8(output.stderr).unwrap()
}

/// Sends an append, and returns the value of `Cairnlog-Ack` in the response.
fn reported_ack(node: &Node, request: &str, headers: &str, body: &str) -> Option<String> {
    let response = exchange(&node.http, request, headers, body).unwrap();
    assert!((200..300).contains(&response.status), "{response:?}");
    response.head.lines().find_map(|line| line.strip_prefix("cairnlog-ack: ")).map(str::to_owned)
}

fn append_over_s2(node: &Node) -> Option<String> {
    let body = r#"{"records": [{"body": "new"}]}"#;
    reported_ack(node, "POST /v1/streams/jobs/records", "Content-Type: application/json\r\n", body)
}

/// An append at `all`, in the Durable Streams protocol.
fn append_to_all(node: &Node, method: &str) -> Option<String> {
    let headers = "Content-Type: text/plain\r\nCairnlog-Ack: all\r\n";
    reported_ack(node, &format!("{method} /v1/stream/notes"), headers, "new")
}

/// The step that each refusal names.
const TO_CONTINUE_ALONE: &str = "restart with only this node in `peer`";

fn assert_refuses(cluster: &Cluster<Loopback>, ack: &str) {
    let mut command = cluster.client("append --stream jobs --timeout 1", &[3]);
    let output = feed(command.args(["--ack", ack]), b"refused\n");
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && said.contains(TO_CONTINUE_ALONE), "{said}");
}

#[test]
#[ignore = "slow"]
fn one_disk_does_not_acknowledge_a_quorum() {
    let mut cluster = survivor();
    assert_refuses(&cluster, "all");
    // The wait survives a restart.
    cluster.kill(3);
    cluster.start(3);
    let status = wait_for_voters(&cluster, &[3], &[1, 2]);
    assert!(status["degraded_because"].as_str().unwrap().contains(TO_CONTINUE_ALONE), "{status}");
    assert_refuses(&cluster, "quorum");
    for (request, body) in [
        ("POST /v1/streams/jobs/records", r#"{"records": [{"body": "refused"}]}"#),
        ("PUT /v1/stream/notes", "{}"),
    ] {
        let headers = "Content-Type: application/json\r\n";
        let response = exchange(&cluster.nodes[&3].http, request, headers, body).unwrap();
        assert_eq!(response.status, 503, "{response:?}");
        assert!(format!("{response:?}").contains(TO_CONTINUE_ALONE), "{response:?}");
    }
    append(&cluster, "local");
    let mut read = cluster.client("read --stream jobs", &[3]);
    assert_eq!(text(read.output().unwrap()), "old\nnew\n");

    cluster.kill(3);
    let alone = serve_directory(&cluster.directory(3), &["--node-id", "3"]);
    text(feed(&mut alone.client("append --stream jobs --ack all"), b"alone\n"));
    alone.stop();

    // It is now a single node that gets peers, which reports the level that it has reached.
    cluster.start(3);
    eventually("a leader", || match cluster.status(3) {
        status if status["role"] == "leader" => Ok(()),
        status => Err(status.to_string()),
    });
    assert_eq!(append_over_s2(&cluster.nodes[&3]).as_deref(), Some("local"));
}

#[test]
#[ignore = "slow"]
fn a_majority_votes_before_the_last_node_is_back() {
    let mut cluster = survivor();
    let status = wait_for_voters(&cluster, &[3], &[1, 2]);
    assert_eq!(status["degraded"], true, "{status}");
    append(&cluster, "local");

    cluster.start(2);
    cluster.nodes[&2].wait_until_ready();
    assert_ne!(cluster.status(2)["role"], "learner", "it was ready before it was a voter");
    let status = wait_for_voters(&cluster, &[2, 3], &[1]);
    assert_eq!(status["degraded"], true, "{status}");
    assert!(!append(&cluster, "quorum").contains("degraded"));
    let said = append(&cluster, "all");
    assert!(said.contains("only 2 of its 3 nodes"), "{said}");
    assert_eq!(append_over_s2(&cluster.nodes[&2]), None);
    assert_eq!(append_to_all(&cluster.nodes[&2], "PUT").as_deref(), Some("quorum"));

    // The cluster still awaits node 1 after a restart.
    for number in [2, 3] {
        cluster.kill(number);
    }
    cluster.start_all();
    let status = wait_for_voters(&cluster, &[1, 2, 3], &[]);
    assert_eq!(status["degraded"], false, "{status}");
    assert!(!append(&cluster, "all").contains("degraded"));
    assert_eq!(append_to_all(&cluster.nodes[&1], "POST"), None);

    cluster.kill(3);
    append(&cluster, "quorum");
    let read = text(cluster.client("read --stream jobs", &[cluster.leader()]).output().unwrap());
    assert_eq!(read, format!("old\n{}", "new\n".repeat(6)));
}
