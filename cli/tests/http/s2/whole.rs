//! Headers, timestamps, commands and stream options on the routes below `/v1/streams`.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::{ask, ask_with, bodies, bodies_of, event, field, follow, get, records};
use crate::common::serving::{Node, TIMEOUT, serve};
use crate::common::{Scratch, bare, stdout_of};

const BASE64: &str = "s2-format: base64\r\n";
/// In the year 2286.
const FUTURE_MS: u64 = 10_000_000_000_000;

/// A server with the empty stream `a`.
fn serve_stream(scratch: &Scratch, config: Value) -> Node {
    let node = serve(scratch, &[]);
    assert_eq!(ask(&node, "PUT", "streams/a", config).0, 201);
    node
}

fn append(node: &Node, records: &Value) -> (u16, Value) {
    ask(node, "POST", "streams/a/records", json!({"records": records}))
}

fn read(node: &Node, query: &str) -> (u16, Value) {
    get(node, &format!("streams/a/records?{query}"))
}

fn configure(node: &Node, config: Value) -> Value {
    let (status, config) = ask(node, "PATCH", "streams/a", config);
    assert_eq!(status, 200, "{config}");
    assert_eq!(get(node, "streams/a").1, config);
    config
}

/// An append with one `trim` command, in base64.
fn trim(offset: u8) -> String {
    let body = BASE64_STANDARD.encode([0, 0, 0, 0, 0, 0, 0, offset]);
    json!({"records": [{"headers": [["", BASE64_STANDARD.encode("trim")]], "body": body}]})
        .to_string()
}

#[test]
fn headers_keys_and_tombstones_are_kept() {
    let scratch = Scratch::new();
    let node = serve_stream(&scratch, Value::Null);
    let sent = json!([
        {"timestamp": 1, "headers": [["h", "ö"], ["h", ""], ["cairnlog-key", "late"]], "body": "a"},
        {"timestamp": 2, "headers": [["cairnlog-key", "k"], ["h", "v"]], "body": "b"},
        {"timestamp": 3, "headers": [["cairnlog-key", ""]], "tombstone": true, "body": ""},
        {"timestamp": 4, "body": "d"},
    ]);
    assert_eq!(append(&node, &sent).0, 200);
    let mut expected = sent;
    for index in 0..4 {
        expected[index]["seq_num"] = index.into();
    }
    assert_eq!(read(&node, "seq_num=0").1["records"], expected);
    let batch = event(&mut follow(&node, "streams/a/records?seq_num=0", ""));
    let data: Value = serde_json::from_str(field(&batch, "data")).unwrap();
    assert_eq!(data, json!({"records": expected, "tail": {"seq_num": 4, "timestamp": 4}}));

    // The command line shows which header has become the key.
    let mut command = bare("read");
    command.args(["--stream", "a", "--format", "json", "--server", &node.quic]);
    let lines = String::from_utf8(stdout_of(&mut command)).unwrap();
    let keys = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["key"].take());
    assert_eq!(keys.collect::<Value>(), json!([null, "k", "", null]));

    let binary = json!({"records": [{"headers": [["/w==", "AP8="]], "body": "gA=="}]});
    assert_eq!(ask_with(&node, "POST", "streams/a/records", BASE64, &binary.to_string()).0, 200);
    let (_, found) = ask_with(&node, "GET", "streams/a/records?seq_num=4", BASE64, "");
    assert_eq!(found["records"][0]["headers"], binary["records"][0]["headers"]);
    assert_eq!(found["records"][0]["body"], "gA==");
}

#[test]
fn a_null_header_value_is_empty_and_marked() {
    let scratch = Scratch::new();
    let node = serve_stream(&scratch, Value::Null);
    let headers = json!([["a", null], ["b", ""], ["c", null]]);
    let records = json!([{"headers": headers}, {"key": "k", "headers": headers}]);
    let parts = json!([{"stream": "a", "records": records}]);
    assert_eq!(ask(&node, "POST", "log/append", parts).0, 200);

    let records = &read(&node, "seq_num=0").1["records"];
    assert_eq!(records[0]["headers"], json!([["a", ""], ["b", ""], ["c", ""]]));
    assert_eq!(records[0]["null_headers"], json!([0, 2]));
    assert_eq!(records[1]["null_headers"], json!([1, 3]), "the key is the first header");
}

#[test]
fn invalid_records_are_refused() {
    let scratch = Scratch::new();
    let node = serve_stream(&scratch, Value::Null);
    let fence = json!([["", "fence"]]);
    for (record, named) in [
        (json!({"headers": [["h"]]}), "[name, value] pair"),
        (json!({"headers": [["h", "v", "w"]]}), "[name, value] pair"),
        (json!({"headers": {"h": "v"}}), "[name, value] pairs"),
        (json!({"headers": [["h", "v"], ["", "fence"]]}), "record 1: a header has an empty name"),
        (json!({"headers": [["", "seal"]]}), "neither `fence` nor `trim`"),
        (json!({"headers": fence, "body": "x".repeat(37)}), "36 bytes"),
        (json!({"headers": [["", "trim"]], "body": "7"}), "8 bytes"),
        (json!({"tombstone": true, "body": "x"}), "a tombstone cannot have a body"),
        (json!({"timestamp": -1}), "-1"),
    ] {
        let (status, error) = append(&node, &json!([{"body": "valid"}, record]));
        assert!(status == 422 && error["message"].as_str().unwrap().contains(named), "{error}");
    }
    assert_eq!(get(&node, "streams/a/records/tail").1["tail"]["seq_num"], 0);
}

#[test]
fn headers_count_for_limits() {
    let scratch = Scratch::new();
    let node = serve_stream(&scratch, Value::Null);
    let with_value = |bytes: usize| json!([{"headers": [["h", "v".repeat(bytes)]], "body": "b"}]);
    // The overheads of the record and the header, the name and the body take 12 bytes.
    let (status, error) = append(&node, &with_value((1 << 20) - 11));
    assert!(status == 422 && error["message"].as_str().unwrap().contains("1048577"), "{error}");
    for bytes in [3, (1 << 20) - 12, 600_000, 600_000] {
        assert_eq!(append(&node, &with_value(bytes)).0, 200);
    }
    assert_eq!(bodies(&read(&node, "seq_num=0&bytes=14")).1.len(), 0);
    assert_eq!(bodies(&read(&node, "seq_num=0&bytes=15")).1.len(), 1);
    for first in 0..4 {
        assert_eq!(bodies(&read(&node, &format!("seq_num={first}"))), (first, vec!["b"]));
    }

    // Other ways to append permit a record that this route cannot return.
    let line = json!({"data": "b", "key": "k".repeat(1 << 20)}).to_string();
    let input = scratch.path().join("long.json");
    std::fs::write(&input, line).unwrap();
    let mut command = bare("append");
    command.args(["--stream", "a", "--input-format", "json", "--server", &node.quic]);
    stdout_of(command.stdin(std::fs::File::open(input).unwrap()));
    let (status, error) = read(&node, "seq_num=4");
    assert_eq!((status, &error["next_seq_num"]), (422, &json!(5)));
}

#[test]
fn reads_use_stream_time() {
    let scratch = Scratch::new();
    let node = serve_stream(&scratch, Value::Null);
    let at = |timestamp: u64| json!({"timestamp": timestamp, "body": timestamp.to_string()});
    let (_, acknowledgement) = append(&node, &json!([at(10), at(90), at(30), at(100)]));
    let tail = json!({"seq_num": 4, "timestamp": 100});
    let start = json!({"seq_num": 0, "timestamp": 10});
    assert_eq!(acknowledgement, json!({"start": start, "end": tail, "tail": tail}));

    assert_eq!(read(&node, "seq_num=2").1["records"][0]["timestamp"], 90, "time never goes back");
    assert_eq!(bodies(&read(&node, "timestamp=11")), (1, vec!["90", "30", "100"]));
    assert_eq!(bodies(&read(&node, "timestamp=10&until=100")), (0, vec!["10", "90", "30"]));
    assert_eq!(read(&node, "timestamp=101"), (416, json!({"tail": tail})));
    assert_eq!(read(&node, "seq_num=0&count=1").1["tail"], tail);
    assert_eq!(get(&node, "streams/a/records/tail").1["tail"], tail);
    let mut events = follow(&node, "streams/a/records?seq_num=0&until=90", "");
    assert_eq!(bodies_of(&event(&mut events)), ["10"]);
    assert_eq!(field(&event(&mut events), "data"), "[DONE]");
    let ping = event(&mut follow(&node, "streams/a/records", ""));
    assert_eq!(serde_json::from_str::<Value>(field(&ping, "data")).unwrap()["tail"], tail);
}

#[test]
fn the_configuration_decides_about_timestamps() {
    let scratch = Scratch::new();
    let node = serve_stream(&scratch, json!({"timestamping": {"mode": "client-require"}}));
    let time_of = |timestamp: u64| {
        append(&node, &json!([{"timestamp": timestamp}])).1["end"]["timestamp"].as_u64().unwrap()
    };
    let (status, error) = append(&node, &records(&["no timestamp"]));
    assert_eq!((status, &error["code"]), (422, &json!("invalid")), "{error}");
    assert_eq!(time_of(7), 7);

    configure(&node, json!({"timestamping": {"mode": "arrival"}}));
    let arrival_ms = time_of(8);
    assert!(arrival_ms > 1_000_000);
    configure(&node, json!({"timestamping": null}));
    assert!((arrival_ms..FUTURE_MS).contains(&time_of(FUTURE_MS)), "capped at the server's clock");
    configure(&node, json!({"timestamping": {"uncapped": true}}));
    assert_eq!(time_of(FUTURE_MS), FUTURE_MS);
    assert_eq!(bodies(&read(&node, &format!("timestamp={FUTURE_MS}"))).0, 3);
}

#[test]
fn patch_changes_fields_and_put_replaces_them() {
    let scratch = Scratch::new();
    let mut config = json!({
        "retention_policy": {"age": 60},
        "storage_class": "express",
        "timestamping": {"mode": "arrival", "uncapped": true},
        "delete_on_empty": {"min_age_secs": 3600},
    });
    let node = serve_stream(&scratch, config.clone());
    assert_eq!(configure(&node, json!({"timestamping": {}, "delete_on_empty": {}})), config);
    assert_eq!(ask(&node, "PUT", "streams/a", Value::Null).0, 200);
    config["timestamping"]["mode"] = "client-prefer".into();
    assert_eq!(configure(&node, json!({"timestamping": {"mode": null}})), config);

    assert_eq!(ask(&node, "PUT", "streams/a", json!({"timestamping": {}})).0, 200);
    let defaults = json!({
        "retention_policy": {"infinite": {}},
        "storage_class": "standard",
        "timestamping": {"mode": "client-prefer", "uncapped": false},
    });
    assert_eq!(get(&node, "streams/a").1, defaults);

    configure(&node, json!({"retention_policy": null}));
    assert_eq!(
        ask(&node, "PATCH", "streams/a", json!({"delete_on_empty": {"min_age_secs": 1}})).0,
        200
    );
    let deadline = Instant::now() + TIMEOUT;
    while get(&node, "streams/a").0 != 404 {
        assert!(Instant::now() < deadline, "the empty stream was not deleted");
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn the_storage_class_and_the_mode_arrival_are_stored() {
    let scratch = Scratch::new();
    let config = json!({
        "storage_class": "express",
        "timestamping": {"mode": "arrival", "uncapped": false},
        "delete_on_empty": {"min_age_secs": 0},
    });
    let node = serve_stream(&scratch, config.clone());
    let shown = get(&node, "streams/a").1;
    assert_eq!(shown["storage_class"], "express");
    assert_eq!(shown["timestamping"]["mode"], "arrival");
    assert_eq!(configure(&node, config), shown);
    let record = json!({"body": "a", "headers": [], "timestamp": null});
    let body = json!({"records": [record], "fencing_token": null});
    assert_eq!(ask(&node, "POST", "streams/a/records", body).0, 200);
}

#[test]
fn a_fence_stops_writers_with_another_token() {
    let scratch = Scratch::new();
    let node = serve_stream(&scratch, Value::Null);
    let write = |token: &str| {
        let body = json!({"records": records(&["a"]), "fencing_token": token});
        ask(&node, "POST", "streams/a/records", body)
    };
    let fence = |token: &str| append(&node, &json!([{"headers": [["", "fence"]], "body": token}]));
    assert_eq!(write("one"), (412, json!({"fencing_token_mismatch": ""})));
    assert_eq!(fence("one").0, 200);
    assert_eq!(write("one").0, 200);
    assert_eq!(fence("two").0, 200);
    assert_eq!(write("one"), (412, json!({"fencing_token_mismatch": "two"})));
    assert_eq!(write("").0, 412);
    assert_eq!(append(&node, &records(&["no token"])).0, 200);
    assert_eq!(fence("").0, 200);
    assert_eq!(write("").0, 200);

    let found = read(&node, "seq_num=0");
    assert_eq!(bodies(&found).1, ["one", "a", "two", "no token", "", "a"]);
    assert_eq!(found.1["records"][0]["headers"], json!([["", "fence"]]));
    assert_eq!(found.1["records"][0].get("tombstone"), None);
}

/// S2WHOLE-1.
#[test]
fn a_trim_needs_the_permission_to_manage() {
    let scratch = Scratch::new();
    let tokens = scratch.path().join("tokens.toml");
    let headers_of = |arguments: &[&str]| {
        let mut command = bare("token");
        command.args(arguments).args(["--append", "a", "--read", "a", "--file"]).arg(&tokens);
        let secret = String::from_utf8(stdout_of(&mut command)).unwrap();
        format!("Authorization: Bearer {}\r\n{BASE64}", secret.trim())
    };
    let (owner, writer) = (headers_of(&["owner", "--manage", "a"]), headers_of(&["writer"]));
    let node = serve(&scratch, &["--token-file", tokens.to_str().unwrap()]);
    let post = |headers, body: &str| ask_with(&node, "POST", "streams/a/records", headers, body).0;
    let read = || ask_with(&node, "GET", "streams/a/records?seq_num=0", &writer, "");
    assert_eq!(ask_with(&node, "PUT", "streams/a", &owner, "").0, 201);
    let three = json!({"records": records(&["YQ==", "Yg==", "Yw=="])}).to_string();
    assert_eq!(post(&writer, &three), 200);

    assert_eq!(post(&writer, &trim(2)), 403);
    assert_eq!(bodies(&read()), (0, vec!["YQ==", "Yg==", "Yw=="]));
    assert_eq!(post(&owner, &trim(2)), 200);
    assert_eq!(bodies(&read()), (2, vec!["Yw==", "AAAAAAAAAAI="]));
    assert_eq!(read().1["records"][1]["headers"], json!([["", "dHJpbQ=="]]));

    assert_eq!(post(&owner, &trim(200)), 200);
    assert_eq!(post(&writer, &three), 200);
    assert_eq!(bodies(&read()), (5, vec!["YQ==", "Yg==", "Yw=="]), "a trim ends at its command");
}

#[test]
fn an_event_id_of_s2_resumes_a_read() {
    let scratch = Scratch::new();
    let node = serve_stream(&scratch, Value::Null);
    assert_eq!(append(&node, &records(&["a", "b", "c"])).0, 200);
    let mut events = follow(&node, "streams/a/records?seq_num=0&count=2", "0,1,9");
    let batch = event(&mut events);
    assert_eq!(bodies_of(&batch), ["b"]);
    assert!(field(&batch, "id").starts_with("1,2,18,"), "{batch:?}");
    assert_eq!(field(&event(&mut events), "data"), "[DONE]");
}
