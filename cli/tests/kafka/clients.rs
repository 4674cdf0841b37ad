//! `cairnlog clients`, and the metrics of all front ends.

use serde_json::{Value, json};

use super::client::{fetch_request, log_in, record, text};
use super::{json_of, run, start};
use crate::common::http::exchange;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};
use crate::common::{Scratch, add_token, assert_code, feed};

fn rows_of<'a>(list: &'a Value, frontend: &str) -> Vec<&'a Value> {
    let clients = list["clients"].as_array().unwrap();
    clients.iter().filter(|client| client["frontend"] == frontend).collect()
}

/// Waits until the node exports these samples, and returns the number of its series for front ends.
fn wait_for_samples(node: &Node, samples: &[&str]) -> usize {
    eventually("the samples", || {
        let (_, metrics) = node.get("/metrics")?;
        match samples.iter().find(|sample| !metrics.contains(&format!("\ncairnlog_{sample}\n"))) {
            Some(sample) => Err(format!("{sample} in\n{metrics}")),
            None => Ok(metrics.matches("{frontend=").count()),
        }
    })
}

#[test]
fn clients_of_all_front_ends_are_listed_and_measured() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let secret = add_token(&file, &["shop", "--manage", "", "--read", "", "--append", "orders"]);
    let node = start(&scratch, &["--token-file", file.to_str().unwrap()]);
    let series = wait_for_samples(&node, &[r#"connections{frontend="kafka"} 0"#]);

    let mut kafka = log_in(&node, &secret).unwrap();
    assert_eq!(kafka.create("orders", 1, &[]), 0);
    kafka.client_id = text("till\x1b[2J");
    assert_eq!(kafka.produce("orders", 0, &record(&"x".repeat(500_000))).0, 0);
    assert_ne!(kafka.produce("denied", 0, &record("x")).0, 0);
    kafka.fetch(fetch_request("orders", &[0], 1 << 20));

    assert_code(&feed(node.client("append").args(["--stream", "orders"]), &[b'y'; 9000]), 0);
    run(&node, "read", &["--stream", "orders"]);

    let headers = format!("Authorization: Bearer {secret}\r\nUser-Agent: cron\r\n");
    for _ in 0..2 {
        let read = exchange(&node.http, "GET /v1/streams/orders/records?seq_num=0", &headers, "");
        assert_eq!(read.unwrap().status, 200);
    }
    assert_eq!(exchange(&node.http, "POST /v1/stream/orders", "", "z").unwrap().status, 401);

    let list = json_of(node.client("clients"));
    let summary = |client: &Value| {
        json!([client["token"], client["client_id"], client["requests"], client["errors"]])
    };
    let of_kafka = rows_of(&list, "kafka");
    assert!(of_kafka.iter().all(|client| client["token"] == "shop"), "{list}");
    assert_eq!(summary(of_kafka[0]), json!(["shop", "till\x1b[2J", 3, 1]));
    assert_eq!(summary(rows_of(&list, "s2")[0]), json!(["shop", "cron", 2, 0]));
    assert_eq!(summary(rows_of(&list, "durable")[0]), json!([null, "", 1, 1]));
    for (frontend, received_min) in [("kafka", 500_000), ("native", 9000), ("s2", 0)] {
        let client = rows_of(&list, frontend)[0];
        assert_eq!(client["address"], "127.0.0.1");
        assert!(client["received_bytes"].as_u64().unwrap() >= received_min, "{client}");
        assert!(client["sent_bytes"].as_u64().unwrap() >= 500_000, "{client}");
    }
    let table = run(&node, "clients", &[]);
    assert!(table.contains("till") && !table.contains('\x1b'), "{table}");

    let samples = [
        r#"connections{frontend="kafka"} 1"#,
        r#"connections{frontend="s2"} 0"#,
        r#"requests_total{frontend="s2",kind="read"} 2"#,
        r#"request_errors_total{frontend="durable",kind="append"} 1"#,
        r#"request_duration_seconds_count{frontend="kafka",kind="append"} 2"#,
    ];
    assert_eq!(wait_for_samples(&node, &samples), series);
}

#[test]
#[ignore = "slow"]
fn one_node_lists_the_clients_of_all_without_the_forwarded_requests() {
    let mut cluster = Cluster::manual(Loopback, &[]);
    let headers = "Content-Type: text/plain\r\nUser-Agent: noisy\r\n";
    let body = "x".repeat(500_000);
    eventually("an append at a follower", || {
        let response = exchange(&cluster.nodes[&2].http, "PUT /v1/stream/a", headers, &body);
        let response = response.unwrap();
        if response.status < 300 { Ok(()) } else { Err(response.body) }
    });

    let mut command = cluster.client("clients", &[3]);
    command.args(["--format", "json"]);
    let list = eventually("all nodes", || {
        let output = command.output().unwrap();
        let list: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if output.status.success() { Ok(list) } else { Err(format!("{output:?}")) }
    });
    let clients = list["clients"].as_array().unwrap().iter();
    let large = clients.filter(|client| client["received_bytes"].as_u64().unwrap() >= 500_000);
    let large: Vec<Value> = large.map(|row| json!([row["node_id"], row["client_id"]])).collect();
    assert_eq!(large, [json!([2, "noisy"])]);

    cluster.kill(2);
    let output = command.output().unwrap();
    assert_code(&output, 2);
    assert!(String::from_utf8_lossy(&output.stderr).contains("clients of node 2: "), "{output:?}");
}
