//! Records with keys, headers and timestamps, tombstones and commands: at the routes below
//! `/v1/log`, and for readers of Durable Streams.

use serde_json::{Value, json};

use super::*;
use crate::common::replicas::{Cluster, Loopback};

const BASE64: (&str, &str) = ("s2-format", "base64");
const CLOSE: (&str, &str) = ("stream-closed", "true");

impl Response {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.2).unwrap_or_else(|_| panic!("{} {}", self.0, self.text()))
    }

    fn next_offset(&self) -> String {
        self.header("stream-next-offset").unwrap().to_owned()
    }
}

fn post(node: &Node, path: &str, body: &Value) -> Response {
    ask(node, "POST", path, &[], &body.to_string())
}

fn succeeded(response: Response) -> Response {
    assert!((200..300).contains(&response.0), "{} {}", response.0, response.text());
    response
}

fn get(node: &Node, path: &str) -> Response {
    succeeded(ask(node, "GET", path, &[], ""))
}

/// Appends to a stream, which is created if necessary, and returns the acknowledgement.
fn append(node: &Node, stream: &str, records: &[Value]) -> Value {
    let parts = json!([{"stream": stream, "create": true, "records": records}]);
    succeeded(post(node, "/v1/log/append", &parts)).json()[0].take()
}

fn fence(node: &Node, stream: &str, token: &str) {
    let command = json!({"records": [{"headers": [["", "fence"]], "body": token}]});
    succeeded(post(node, &format!("/v1/streams/{stream}/records"), &command));
}

fn create(node: &Node, stream: &str, content_type: (&str, &str)) {
    succeeded(ask(node, "PUT", &format!("/v1/stream/{stream}"), &[content_type], ""));
}

fn keyed(body: &str) -> Value {
    json!({"key": "k", "headers": [["h", "v"]], "body": body})
}

fn tombstone() -> Value {
    json!({"key": "k", "tombstone": true})
}

fn claim(node: &Node, stream: &str) -> Value {
    succeeded(post(node, "/v1/log/claim", &json!({"consumer": "mailer", "stream": stream}))).json()
}

fn offsets(response: &Value) -> Vec<u64> {
    let records = response["records"].as_array().unwrap();
    records.iter().map(|record| record["seq_num"].as_u64().unwrap()).collect()
}

/// The offset of Durable Streams after all records of a stream.
fn end_of(node: &Node, stream: &str) -> String {
    ask(node, "HEAD", &format!("/v1/stream/{stream}"), &[], "").next_offset()
}

/// The lines of a response with events.
fn event_lines(node: &Node, path: &str) -> impl Iterator<Item = String> + use<> {
    let mut stream = connect(node);
    let request = request("GET", path, &[("accept", "text/event-stream")], "");
    stream.write_all(request.as_bytes()).unwrap();
    BufReader::new(stream).lines().map(Result::unwrap)
}

/// The data of the events, as JSON.
fn event_data(node: &Node, path: &str) -> impl Iterator<Item = Value> + use<> {
    event_lines(node, path)
        .filter_map(|line| Some(serde_json::from_str(line.strip_prefix("data:")?).unwrap()))
}

#[test]
fn claims_and_prefix_reads_return_what_was_appended() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let headers = json!([["a", null], ["a", ""], ["cairnlog-key", "\"é\"\n"]]);
    let acknowledged = append(
        &node,
        "cart",
        &[
            json!({"key": "ada", "headers": headers, "timestamp": 9, "body": "plum"}),
            json!({"key": "", "timestamp": 3, "tombstone": true, "body": ""}),
            json!({"timestamp": 12}),
        ],
    );
    assert_eq!(acknowledged["start"], json!({"seq_num": 0, "timestamp": 9}));
    assert_eq!(acknowledged["end"], json!({"seq_num": 3, "timestamp": 12}));
    let plain = json!({"key": null, "headers": [], "timestamp": null, "body": "fig"});
    let arrival = append(&node, "cart", &[plain])["start"]["timestamp"].take();

    // Stream time does not go back to 3.
    let mut expected = json!([
        {"seq_num": 0, "timestamp": 9, "client_timestamp": 9, "key": "ada", "headers": headers,
         "body": "plum"},
        {"seq_num": 1, "timestamp": 9, "client_timestamp": 3, "key": "", "tombstone": true,
         "body": ""},
        {"seq_num": 2, "timestamp": 12, "client_timestamp": 12, "body": ""},
        {"seq_num": 3, "timestamp": arrival, "body": "fig"},
    ]);
    assert_eq!(claim(&node, "cart")["records"], expected);
    for record in expected.as_array_mut().unwrap() {
        record["stream"] = "cart".into();
    }
    assert_eq!(get(&node, "/v1/log/records?prefix=c").json()["records"], expected);
    let events: Value = event_data(&node, "/v1/log/records?prefix=c").take(4).collect();
    assert_eq!(events, expected);
    node.stop();
}

/// Node 2 forwards appends and claims to the leader of each log, and reads its own copies.
#[test]
#[ignore = "slow"]
fn a_follower_appends_claims_and_reads_envelopes() {
    let cluster = Cluster::automatic(Loopback, &[]);
    cluster.leader();
    cluster.add_log(2, "eu/");
    cluster.lead(1, 1);
    cluster.lead(2, 3);
    let follower = &cluster.nodes[&2];
    let headers = json!([["a", null], ["b", "v"]]);
    let records = json!([
        {"key": "ada", "headers": headers, "timestamp": 9, "body": "plum"},
        {"key": "ada", "timestamp": 3, "tombstone": true},
    ]);

    for stream in ["cart", "eu/cart"] {
        let parts = json!([{"stream": stream, "create": true, "records": records}]);
        // The first key of a log is refused until all nodes have connected to its leader.
        let acknowledged = eventually("an append with keys", || {
            let response = post(follower, "/v1/log/append", &parts);
            if response.0 == 200 { Ok(response.json()) } else { Err(response.text().to_owned()) }
        });
        assert_eq!(acknowledged[0]["start"], json!({"seq_num": 0, "timestamp": 9}));
        assert_eq!(acknowledged[0]["end"], json!({"seq_num": 2, "timestamp": 9}));

        fence(follower, &stream.replace('/', "%2F"), "ada");
        let fenced = |token: &str| {
            let part = json!({"stream": stream, "fencing_token": token, "records": [keyed("fig")]});
            post(follower, "/v1/log/append", &json!([part]))
        };
        assert_eq!(fenced("bob").0, 412);
        let arrival = succeeded(fenced("ada")).json()[0]["start"]["timestamp"].take();

        // The command at offset 2 is not shown, and ends the first claim.
        let mut expected = [
            json!({"seq_num": 0, "timestamp": 9, "client_timestamp": 9, "key": "ada",
                   "headers": headers, "body": "plum"}),
            json!({"seq_num": 1, "timestamp": 9, "client_timestamp": 3, "key": "ada",
                   "tombstone": true, "body": ""}),
            json!({"seq_num": 3, "timestamp": arrival, "key": "k", "headers": [["h", "v"]],
                   "body": "fig"}),
        ];
        for claimed in [&expected[..2], &expected[2..]] {
            let work = claim(follower, stream);
            assert_eq!(work["records"], json!(claimed));
            succeeded(post(follower, "/v1/log/append", &json!([work["commit"]])));
        }
        for record in &mut expected {
            record["stream"] = stream.into();
        }
        let path = format!("/v1/log/records?prefix={stream}");
        assert_eq!(get(follower, &path).json()["records"], json!(expected));
        assert_eq!(event_data(follower, &path).take(3).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn base64_applies_to_keys_and_headers() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let record = json!({"key": "/w==", "headers": [["/g==", "AP8="], ["aA==", null]], "body": ""});
    let parts = json!([{"stream": "raw", "create": true, "records": [record]}]);
    succeeded(ask(&node, "POST", "/v1/log/append", &[BASE64], &parts.to_string()));

    let read = ask(&node, "GET", "/v1/log/records?prefix=", &[BASE64], "").json();
    assert_eq!(read["records"][0]["key"], record["key"]);
    assert_eq!(read["records"][0]["headers"], record["headers"]);
    let as_text = claim(&node, "raw");
    assert_eq!(as_text["records"][0]["key_base64"], record["key"]);
    assert_eq!(as_text["records"][0]["headers_base64"], record["headers"]);
    node.stop();
}

#[test]
fn invalid_records_and_commands_are_refused() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    for (record, reason) in [
        (json!({"headers": [["", "ZmVuY2U="]], "body": "YWRh"}), "empty name"),
        (json!({"tombstone": true, "body": "YWRh"}), "tombstone"),
        (json!({"headers": [["aA=="]]}), "pair"),
        (json!({"headers": [["aA==", "aA==", "aA=="]]}), "pair"),
        (json!({"headers": [[null, "aA=="]]}), "string"),
        (json!({"headers": {"aA==": "aA=="}}), "pair"),
        (json!({"headers": [["aA==", "?"]]}), "base64"),
        (json!({"key": "?"}), "base64"),
        (json!({"key": 7}), "string"),
        (json!({"timestamp": -1}), "-1"),
        (json!({"command": "fence"}), "unknown field"),
    ] {
        let parts = json!([{"stream": "cart", "create": true, "records": [{}, record]}]);
        let refused = ask(&node, "POST", "/v1/log/append", &[BASE64], &parts.to_string());
        assert!(
            refused.0 == 422 && refused.text().contains(reason),
            "{record}: {}",
            refused.text()
        );
    }
    assert_eq!(ask(&node, "HEAD", "/v1/stream/cart", &[], "").0, 404);
    node.stop();
}

#[test]
fn a_wrong_fencing_token_fails_all_parts() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    create(&node, "lock", TEXT);
    create(&node, "cart", TEXT);
    fence(&node, "lock", "ada");
    let append_with = |token: &str| {
        let guard = json!({"stream": "lock", "fencing_token": token});
        post(&node, "/v1/log/append", &json!([{"stream": "cart", "records": [keyed("x")]}, guard]))
    };
    for stale in ["ben", ""] {
        let refused = append_with(stale);
        assert_eq!(refused.0, 412);
        assert_eq!(refused.json(), json!({"stream": "lock", "fencing_token_mismatch": "ada"}));
    }
    assert_eq!(succeeded(append_with("ada")).json()[0]["start"]["seq_num"], 0);
    assert_eq!(append_with(&"x".repeat(37)).0, 422);

    // An append without a token is not checked.
    append(&node, "lock", &[keyed("plum")]);
    succeeded(ask(&node, "POST", "/v1/stream/lock", &[TEXT], "pear"));
    node.stop();
}

/// The response to a wrong token contains the right one.
#[test]
fn a_fencing_token_needs_the_permission_to_append() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let manager = token(&file, &["manager", "--manage", ""]);
    let node = serve(&scratch, &["--token-file", file.to_str().unwrap()]);
    let parts = json!([{"stream": "lock", "create": true, "fencing_token": "ada"}]).to_string();
    assert_eq!(ask(&node, "POST", "/v1/log/append", &[("authorization", &manager)], &parts).0, 403);
    node.stop();
}

#[test]
fn claims_and_prefix_reads_skip_commands() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    create(&node, "jobs", TEXT);
    for job in ["plum", "pear"] {
        fence(&node, "jobs", job);
        append(&node, "jobs", &[keyed(job)]);
    }
    let read = get(&node, "/v1/log/records?prefix=").json();
    assert_eq!(offsets(&read), [1, 3]);

    fence(&node, "jobs", "");
    let after = read["after"].as_str().unwrap();
    let rest = get(&node, &format!("/v1/log/records?prefix=&after={after}")).json();
    assert_eq!((&rest["records"], &rest["has_more"]), (&json!([]), &json!(false)));
    assert_ne!(rest["after"], after);

    for offset in [1, 3] {
        let claimed = claim(&node, "jobs");
        assert_eq!(offsets(&claimed), [offset]);
        succeeded(post(&node, "/v1/log/append", &json!([claimed["commit"]])));
    }
    assert_eq!(claim(&node, "jobs"), json!({"records": []}));
    node.stop();
}

#[test]
fn the_limits_of_claims_and_prefix_reads_count_headers() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    // Two of these records fit into 1 MiB.
    let record = json!({"headers": vec![json!(["h", "v".repeat(8000)]); 50]});
    append(&node, "cart", &vec![record; 5]);
    assert_eq!(offsets(&claim(&node, "cart")), [0, 1]);
    assert_eq!(offsets(&get(&node, "/v1/log/records?prefix=").json()), [0, 1]);
    node.stop();
}

#[test]
fn durable_readers_get_only_bodies() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    for (stream, content_type, both, none) in
        [("json", JSON, "[1,2]", "[]"), ("text", TEXT, "12", "")]
    {
        let path = format!("/v1/stream/{stream}");
        create(&node, stream, content_type);
        fence(&node, stream, "ada");
        append(&node, stream, &[keyed("1"), tombstone(), keyed("2"), tombstone()]);
        let read = get(&node, &path);
        assert_eq!((read.text(), read.next_offset()), (both, end_of(&node, stream)));

        fence(&node, stream, "ben");
        let rest = get(&node, &format!("{path}?offset={}", read.next_offset()));
        assert_eq!((rest.text(), rest.next_offset()), (none, end_of(&node, stream)));
        assert_ne!(rest.next_offset(), read.next_offset());
        assert_eq!(rest.header("stream-up-to-date"), Some("true"));
    }
    node.stop();
}

/// Entire chunks of these responses have only tombstones: the first, the last, and one between two
/// messages.
#[test]
fn long_runs_of_tombstones_leave_valid_json_of_the_right_length() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    create(&node, "cart", JSON);
    let tombstones = vec![json!({"key": "k".repeat(8000), "tombstone": true}); 300];
    let message = json!("m".repeat(300_000));
    append(&node, "cart", &tombstones);
    assert_eq!(get(&node, "/v1/stream/cart").text(), "[]");
    for _ in 0..2 {
        append(&node, "cart", &[keyed(&message.to_string())]);
        append(&node, "cart", &tombstones);
    }

    let expected = json!([message, message]).to_string();
    let measured = get(&node, "/v1/stream/cart");
    assert_eq!(measured.header("content-length"), Some(&*expected.len().to_string()));
    let chunked = ask_modern(&node, "/v1/stream/cart", &[]);
    let polled = get(&node, "/v1/stream/cart?offset=-1&live=long-poll");
    for response in [measured, chunked, polled] {
        assert!(response.text() == expected, "{}", response.1);
        assert_eq!(response.next_offset(), end_of(&node, "cart"));
    }
    let events = event_data(&node, "/v1/stream/cart?offset=-1&live=sse");
    let data: Value = events.filter(Value::is_array).take(2).collect();
    assert!(data == json!([[message], [message]]));
    node.stop();
}

#[test]
fn a_long_poll_advances_past_tombstones() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    create(&node, "cart", JSON);
    let mut offset = end_of(&node, "cart");
    for (records, expected) in [(vec![tombstone()], "[]"), (vec![tombstone(), keyed("7")], "[7]")] {
        let path = format!("/v1/stream/cart?live=long-poll&cursor=1&offset={offset}");
        let mut waiting = connect(&node);
        waiting.write_all(request("GET", &path, &[], "").as_bytes()).unwrap();
        // Both orders must work. This request makes it likely that the poll waits first.
        assert_eq!(end_of(&node, "cart"), offset);
        append(&node, "cart", &records);

        offset = end_of(&node, "cart");
        for response in [Response::read(waiting), get(&node, &path)] {
            assert_eq!(
                (response.0, response.text(), &response.next_offset()),
                (200, expected, &offset)
            );
        }
    }
    node.stop();
}

#[test]
fn events_report_the_offset_after_skipped_records() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    create(&node, "cart", JSON);
    let path = "/v1/stream/cart?offset=-1&live=sse";
    let mut events = event_data(&node, path);
    assert_eq!(events.next().unwrap()["upToDate"], true);

    fence(&node, "cart", "ada");
    assert_eq!(events.next().unwrap()["streamNextOffset"], end_of(&node, "cart"));
    append(&node, "cart", &[tombstone(), keyed("1"), tombstone(), keyed("2")]);
    assert_eq!(events.next().unwrap(), json!([1, 2]));
    let after_messages = end_of(&node, "cart");
    assert_eq!(events.next().unwrap()["streamNextOffset"], after_messages);

    append(&node, "cart", &[tombstone()]);
    succeeded(ask(&node, "POST", "/v1/stream/cart", &[CLOSE], ""));
    let end = end_of(&node, "cart");
    let last = json!({"streamNextOffset": end, "streamClosed": true, "upToDate": true});
    assert_eq!(events.last().unwrap(), last);

    // A client that reconnects before the tombstone still gets the final offset.
    let resumed = ask(&node, "GET", path, &[("last-event-id", &after_messages)], "");
    assert_eq!(resumed.text(), format!("id:{end}\nevent: control\ndata:{last}\n\n"));
    assert_eq!(ask(&node, "GET", path, &[("last-event-id", &end)], "").0, 204);
    node.stop();
}

#[test]
fn a_branch_inherits_envelopes_and_its_sub_offset_counts_only_bodies() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    for (stream, content_type) in [("json", JSON), ("text", TEXT)] {
        create(&node, stream, content_type);
        fence(&node, stream, "ada");
        append(&node, stream, &[keyed("11"), tombstone(), keyed("22"), keyed("33"), tombstone()]);
    }
    let branch = |source: &str, sub_offset: &str| {
        let source_path = format!("/v1/stream/{source}");
        let headers = [
            ("stream-forked-from", &*source_path),
            ("stream-fork-offset", "-1"),
            ("stream-fork-sub-offset", sub_offset),
        ];
        ask(&node, "PUT", &format!("{source_path}-{sub_offset}"), &headers, "").0
    };
    assert_eq!([branch("json", "2"), branch("json", "2"), branch("json", "4")], [201, 200, 400]);
    assert_eq!([branch("text", "3"), branch("text", "3"), branch("text", "7")], [201, 200, 400]);
    assert_eq!(get(&node, "/v1/stream/json-2").text(), "[11,22]");
    assert_eq!(get(&node, "/v1/stream/text-3").text(), "112");

    let inherited = claim(&node, "json-2");
    assert_eq!(offsets(&inherited), [1, 2, 3]);
    assert_eq!(inherited["records"][0]["headers"], keyed("11")["headers"]);
    assert_eq!(inherited["records"][1]["tombstone"], true);
    // The branch has the command as a record, but not its fencing token.
    let unfenced = json!([{"stream": "json-2", "fencing_token": "", "records": [keyed("44")]}]);
    succeeded(post(&node, "/v1/log/append", &unfenced));
    node.stop();
}
