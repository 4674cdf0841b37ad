//! Streams that keep the last record of each key, through both HTTP APIs.

use serde_json::{Value, json};

use super::{ask, event, field, follow, get, open};
use crate::common::http::Response;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve};
use crate::common::{Scratch, bare, cairnlog, stdout_of};

/// Both holes are longer than a batch of the S2 API.
const KEPT: [u64; 4] = [0, 1500, 1501, 2999];
const BYTES: &str = "Content-Type: application/octet-stream\r\n";

/// Appends a third of the records of the stream `a`.
fn append_from(node: &Node, first: u64) {
    let record = |number: u64| {
        let key = if KEPT.contains(&number) { number } else { 2999 };
        json!({"headers": [["cairnlog-key", key.to_string()]], "body": format!("{number} ")})
    };
    let records: Value = (first..first + 1000).map(record).collect();
    assert_eq!(ask(node, "POST", "streams/a/records", json!({"records": records})).0, 200);
}

/// Returns the response to a read of Durable Streams after the first 1,000 records.
fn fill(node: &Node) -> Response {
    assert_eq!(ask(node, "PUT", "streams/a", Value::Null).0, 201);
    append_from(node, 0);
    let response = catch_up(node, "-1", "");
    append_from(node, 1000);
    append_from(node, 2000);
    response
}

fn clean(node: &Node) {
    let (status, config) =
        ask(node, "PATCH", "streams/a", json!({"keep_last_per_key": {"lag_secs": 0}}));
    assert_eq!(status, 200, "{config}");
    eventually("a pass", || match catch_up(node, "-1", "").body {
        body if body == "0 1500 1501 2999 " => Ok(()),
        body => Err(format!("{} bytes", body.len())),
    });
}

fn catch_up(node: &Node, offset: &str, headers: &str) -> Response {
    Response::read(open(node, "GET", &format!("stream/a?offset={offset}"), headers, "")).unwrap()
}

fn post(node: &Node, headers: &str, body: &str) -> u16 {
    Response::read(open(node, "POST", "stream/a", headers, body)).unwrap().status
}

fn header<'a>(response: &'a Response, name: &str) -> &'a str {
    let value = response.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    value.unwrap_or_default()
}

fn offsets(batch: &Value) -> Vec<u64> {
    let records = batch["records"].as_array().unwrap_or_else(|| panic!("{batch}"));
    records.iter().map(|record| record["seq_num"].as_u64().unwrap()).collect()
}

#[test]
fn only_its_own_field_changes_compaction_by_key() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let after = |method: &str, config: Value| {
        let (status, response) = ask(&node, method, "streams/a", config);
        assert!(status < 300, "{response}");
        get(&node, "streams/a").1.get("keep_last_per_key").cloned()
    };
    let times = |lag: u64| Some(json!({"lag_secs": lag, "tombstone_secs": 86400}));
    assert_eq!(after("PUT", json!({"keep_last_per_key": {}})), times(3600));
    assert_eq!(after("PATCH", json!({"keep_last_per_key": {"lag_secs": 5}})), times(5));
    assert_eq!(after("PATCH", json!({"keep_last_per_key": {}})), times(5));
    assert_eq!(after("PUT", json!({"retention_policy": {"age": 60}})), times(5));
    assert_eq!(after("PATCH", json!({"keep_last_per_key": null})), None);
}

#[test]
fn limits_of_s2_count_kept_records() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    fill(&node);
    clean(&node);
    let read = |query: &str| offsets(&get(&node, &format!("streams/a/records?{query}")).1);
    assert_eq!(read("seq_num=0"), KEPT);
    assert_eq!(read("seq_num=7&count=2"), KEPT[1..3]);
    assert_eq!(read("tail_offset=3"), KEPT[1..]);
    assert_eq!(read("tail_offset=5"), KEPT);

    let batch = event(&mut follow(&node, "streams/a/records?seq_num=0&count=3", ""));
    assert_eq!(offsets(&serde_json::from_str(field(&batch, "data")).unwrap()), KEPT[..3]);
    let rest = event(&mut follow(&node, "streams/a/records?seq_num=0", field(&batch, "id")));
    assert_eq!(offsets(&serde_json::from_str(field(&rest, "data")).unwrap()), KEPT[3..]);
}

#[test]
fn a_hole_outdates_caches_but_no_offset_or_condition() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let early = fill(&node);
    let cached = catch_up(&node, "-1", "");
    let etag = header(&cached, "etag");
    let condition = format!("If-None-Match: {etag}\r\n");
    assert_eq!(catch_up(&node, "-1", &condition).status, 304);

    clean(&node);
    assert_eq!(catch_up(&node, "-1", &condition).status, 200);
    for mode in ["", "&live=long-poll"] {
        let offset = format!("{}{mode}", header(&early, "stream-next-offset"));
        assert_eq!(catch_up(&node, &offset, "").body, "1500 1501 2999 ");
    }
    assert_eq!(post(&node, &format!("{BYTES}If-Match: {etag}\r\n"), "next"), 204);
}

#[test]
#[ignore = "slow"]
fn a_hole_does_not_lift_the_size_limit_of_a_catch_up() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    fill(&node);
    clean(&node);
    let record = "x".repeat(1_000_000);
    for _ in 0..70 {
        assert_eq!(post(&node, BYTES, &record), 204);
    }
    // A 304 has the same headers, without 64 MiB of records.
    let response = catch_up(&node, "-1", "If-None-Match: *\r\n");
    let end: u64 = header(&response, "stream-next-offset")[..16].parse().unwrap();
    assert!((3060..3070).contains(&end), "{}", response.head);
}

#[test]
#[ignore = "slow"]
fn a_hole_does_not_hide_that_an_offset_was_rolled_back() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let kept = header(&fill(&node), "stream-next-offset").to_owned();
    let status: Value = serde_json::from_str(&node.status()).unwrap();
    append_from(&node, 3000);
    let undone = header(&catch_up(&node, "-1", ""), "stream-next-offset").to_owned();
    node.stop();
    stdout_of(
        cairnlog("rollback", &scratch.log()).args(["--to-lsn", &status["end_lsn"].to_string()]),
    );

    let node = serve(&scratch, &[]);
    stdout_of(bare("stream").args(["resume-expiry", "--server", &node.quic]));
    append_from(&node, 3000);
    append_from(&node, 2000);
    clean(&node);
    assert_eq!(catch_up(&node, &kept, "").body, "1500 1501 2999 ");
    assert_eq!(catch_up(&node, &undone, "").status, 410);
}

#[test]
#[ignore = "slow"]
fn a_witness_counts_kept_records() {
    let mut cluster = Cluster::prepared(Loopback, &["--witness", "3"]);
    cluster.start_all();
    let leader = cluster.leader();
    let leader = &cluster.nodes[&leader];
    eventually("the option", || {
        match ask(leader, "PUT", "streams/b", json!({"keep_last_per_key": {}})) {
            (200 | 201, _) => Ok(()),
            (_, error) => Err(error.to_string()),
        }
    });
    fill(leader);
    clean(leader);
    for count in 1..=KEPT.len() {
        let path = format!("streams/a/records?tail_offset={count}");
        let batch = eventually("a response", || match get(&cluster.nodes[&3], &path) {
            (503, error) => Err(error.to_string()),
            (_, batch) => Ok(batch),
        });
        assert_eq!(offsets(&batch), KEPT[KEPT.len() - count..]);
    }
}

/// STREAMREAD-2.
#[test]
fn a_catch_up_that_a_pass_can_overtake_is_not_up_to_date() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    assert_eq!(ask(&node, "PUT", "streams/a", json!({"keep_last_per_key": {}})).0, 201);
    for _ in 0..3 {
        assert_eq!(post(&node, BYTES, &"x".repeat(200_000)), 204);
    }
    let long = catch_up(&node, "-1", "");
    assert_eq!((long.status, header(&long, "stream-up-to-date")), (200, ""));
    let rest = catch_up(&node, header(&long, "stream-next-offset"), "");
    assert_eq!(header(&rest, "stream-up-to-date"), "true");
}
