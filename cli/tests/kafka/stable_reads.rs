//! What the readers of other protocols, and workers, get of Kafka's transactions.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::Command;

use serde_json::{Value, json};

use super::groups::PATIENT;
use super::transactions::producer::Producer;
use super::{KAFKA, create_topic, json_of, run, start};
use crate::common::http::{Response, exchange, open};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};
use crate::common::{Running, Scratch, assert_code, cairnlog, stdout_of};

/// Writes the topic `a`, and returns the producer of its open transaction. A hole reaches the
/// stable end, and more follow it.
///
/// | 0   | 1   | 2      | 3       | 4    | 5 to 8  | 9      |
/// | --- | --- | ------ | ------- | ---- | ------- | ------ |
/// | one | two | marker | aborted | open | aborted | marker |
fn interleave(node: &Node) -> Producer {
    create_topic(node, "a");
    let [mut first, mut second] = ["first", "second"].map(|id| Producer::init(node, id));
    first.send("a", 0, None, "one");
    first.send("a", 0, None, "two");
    first.commit();
    first.send("a", 0, None, "aborted");
    assert_eq!(second.send("a", 0, None, "open"), 4);
    for _ in 5..=8 {
        first.send("a", 0, None, "aborted");
    }
    first.abort();
    second
}

fn read(mut command: Command, flags: &[&str]) -> String {
    String::from_utf8(stdout_of(command.args(["--stream", "a"]).args(flags))).unwrap()
}

fn follow(mut command: Command) -> Running {
    let mut reader = Running::start(command.args(["--stream", "a", "--follow"]));
    assert_eq!([reader.read_line(), reader.read_line()], ["one\n", "two\n"]);
    reader
}

fn offsets_in(batch: &Value) -> Vec<u64> {
    let records = batch["records"].as_array().into_iter().flatten();
    records.map(|record| record["seq_num"].as_u64().unwrap()).collect()
}

fn request(node: &Node, query: &str, headers: &str) -> TcpStream {
    open(&node.http, &format!("GET /v1/streams/a/records?{query}"), headers, "").unwrap()
}

/// The status, the offsets and the tail of a response.
fn batch(connection: TcpStream) -> Value {
    let response = Response::read(connection).unwrap();
    let body: Value = serde_json::from_str(&response.body).unwrap();
    json!([response.status, offsets_in(&body), body["tail"]["seq_num"]])
}

fn check_batches(node: &Node) {
    for (query, expected) in [
        ("stable=false&seq_num=0", json!([200, [0, 1, 2, 4, 9], 10])),
        ("seq_num=0", json!([200, [0, 1, 2], 10])),
        ("tail_offset=2", json!([200, [1, 2], 10])),
        ("seq_num=3", json!([416, [], 3])),
        ("stable=false&seq_num=99", json!([416, [], 10])),
        ("stable=true&seq_num=0", json!([200, [0, 1, 2], 3])),
        ("stable=true&timestamp=0", json!([200, [0, 1, 2], 3])),
        ("stable=true&tail_offset=2", json!([200, [1, 2], 3])),
        ("stable=true&seq_num=3", json!([416, [], 3])),
        ("stable=true&seq_num=9", json!([416, [], 3])),
        ("stable=true&seq_num=99", json!([416, [], 3])),
    ] {
        let found = eventually(query, || match batch(request(node, query, "")) {
            found if found[0] == 503 => Err(found.to_string()),
            found => Ok(found),
        });
        assert_eq!(found, expected, "{query}");
    }
    check_other_routes(node);
    check_reports(node);
}

/// Each route says where it has stopped.
fn check_reports(node: &Node) {
    let json_at = |path: &str| get(node, path).body.parse::<Value>().unwrap();
    for path in ["records?seq_num=0", "records?seq_num=3", "records/tail"] {
        let found = json_at(&format!("streams/a/{path}"));
        assert_eq!(found["open_transaction"], json!({"seq_num": 4}), "{path}");
    }
    let durable = get(node, "stream/a");
    assert_eq!(durable.body, "onetwo");
    assert!(durable.head.contains("cairnlog-open-transaction: 4"), "{durable:?}");
    let prefix = json_at("log/records?prefix=a");
    assert_eq!(offsets_in(&prefix), [0, 1]);
    assert_eq!(prefix["open_transaction"], json!({"stream": "a", "seq_num": 4}));
}

/// By default, `read` prints the committed records, and says why it has stopped.
fn check_command(read: impl Fn() -> Command) {
    for flags in ["--stream a", "--stream a --last 5", "--topic a", "--prefix a"] {
        let output = read().args(flags.split(' ')).output().unwrap();
        assert_code(&output, 0);
        assert_eq!(output.stdout, b"one\ntwo\n", "{flags}");
        let said = String::from_utf8(output.stderr).unwrap();
        assert_eq!(said.matches("stopped before offset 4").count(), 1, "{flags}: {said}");
        let all = stdout_of(read().args(flags.split(' ')).arg("--stable=false"));
        assert_eq!(all, b"one\ntwo\nopen\n", "{flags}");
    }
    for flags in ["--stream a --to 2", "--stream a --count 2"] {
        assert_eq!(read().args(flags.split(' ')).output().unwrap().stderr, b"", "{flags}");
    }
}

fn get(node: &Node, path: &str) -> Response {
    eventually(path, || match exchange(&node.http, &format!("GET /v1/{path}"), "", "").unwrap() {
        response if response.status == 503 => Err(format!("{response:?}")),
        response => Ok(response),
    })
}

fn next_offset(response: &Response) -> &str {
    response.head.lines().find_map(|line| line.strip_prefix("stream-next-offset: ")).unwrap()
}

/// The routes that ignore unknown parameters.
fn check_other_routes(node: &Node) {
    let tail = |query: &str| {
        let body = get(node, &format!("streams/a/records/tail?{query}")).body;
        let tail = &body.parse::<Value>().unwrap()["tail"];
        assert!(tail["timestamp"].as_u64() > Some(0), "{tail}");
        tail["seq_num"].as_u64().unwrap()
    };
    assert_eq!(["stable=true&x=1&x=1", "stable=false", ""].map(tail), [3, 10, 10]);

    let all = get(node, "stream/a?stable=false");
    assert_eq!(all.body, "onetwoopen");
    let stable = get(node, "stream/a?stable=true&x=1&x=1");
    assert_eq!(stable.body, "onetwo");
    assert!(stable.head.contains("stream-up-to-date: true"), "{stable:?}");
    let end = next_offset(&stable);
    assert!(end.starts_with("0000000000000003_"), "{end}");
    for (from, next) in [("now", end), (end, end), (next_offset(&all), next_offset(&all))] {
        let empty = get(node, &format!("stream/a?stable=true&offset={from}"));
        assert_eq!((empty.status, &*empty.body, next_offset(&empty)), (200, "", next));
    }
    let head = exchange(&node.http, "HEAD /v1/stream/a?stable=true", "", "").unwrap();
    assert_eq!(next_offset(&head), end);
}

#[test]
fn live_reads_of_durable_streams_wait_at_the_stable_end() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut producer = interleave(&node);
    let poll = |from: &str| get(&node, &format!("stream/a?live=long-poll&offset={from}"));
    let first = poll("-1");
    assert_eq!(first.body, "onetwo");
    assert_eq!(poll(next_offset(&first)).status, 204);

    let events = open(&node.http, "GET /v1/stream/a?live=sse&offset=-1", "", "");
    let mut lines = BufReader::new(events.unwrap()).lines().map(Result::unwrap);
    // The stream has no content type, so the data is in base64.
    let mut next_data = || {
        lines.find(|line| line == "event: data").unwrap();
        lines.next().unwrap()
    };
    assert_eq!(next_data(), "data:b25ldHdv", "onetwo");

    producer.abort();
    producer.send("a", 0, None, "three");
    producer.commit();
    assert_eq!(next_data(), "data:dGhyZWU=", "three");
    assert_eq!(poll(next_offset(&first)).body, "three");
}

struct Events(BufReader<TcpStream>);

impl Events {
    fn open(node: &Node, query: &str) -> Events {
        Events(BufReader::new(request(node, query, "Accept: text/event-stream\r\n")))
    }

    /// The offsets of the next batches, until one reaches `last`.
    fn through(&mut self, last: u64) -> Vec<u64> {
        let mut offsets = Vec::new();
        while offsets.last() < Some(&last) {
            let mut line = String::new();
            assert!(self.0.read_line(&mut line).unwrap() > 0, "the events end after {offsets:?}");
            if let Some(data) = line.strip_prefix("data: ") {
                offsets.extend(offsets_in(&serde_json::from_str(data).unwrap()));
            }
        }
        offsets
    }
}

#[test]
fn a_stable_read_ends_before_an_open_transaction() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut producer = interleave(&node);
    assert_eq!(json_of(node.client("stream info a"))["stable_sequence"], 4);
    check_command(|| node.client("read"));
    assert_eq!(read(node.client("read"), &["--stable"]), "one\ntwo\n");
    assert_eq!(read(node.client("read"), &["--stable", "--from", "6"]), "");
    check_batches(&node);
    let waited = batch(request(&node, "stable=true&seq_num=3&wait=1", ""));
    assert_eq!(waited, json!([200, [], 3]));
    // A client continues at the tail of a response without records.
    assert_eq!(batch(request(&node, "seq_num=3&wait=1", "")), json!([200, [], null]));
    node.stop();
    check_command(|| cairnlog("read", &scratch.log()));

    let node = start(&scratch, &[]);
    let mut reader = follow(cairnlog("read", &scratch.log()));
    let waiting = request(&node, "seq_num=3&wait=60", "");
    eventually("a commit", || {
        producer.reconnect(&node);
        match producer.try_commit() {
            0 => Ok(()),
            code => Err(code.to_string()),
        }
    });
    assert_eq!(reader.read_line(), "open\n");
    assert_eq!(batch(waiting), json!([200, [4, 9, 10], 11]));
    assert_eq!(json_of(node.client("stream info a"))["stable_sequence"], Value::Null);
}

/// CURSOR-3, at a leader and its followers.
#[test]
#[ignore = "slow"]
fn stable_readers_wait_at_each_node() {
    check_each_node(&Cluster::manual(Loopback, &[KAFKA, PATIENT].concat()));
}

#[test]
#[ignore = "deep: an election on a loaded machine would fail its producer"]
fn stable_readers_wait_at_a_witness() {
    check_each_node(&Cluster::automatic(Loopback, &[KAFKA, PATIENT, ["--witness", "3"]].concat()));
}

fn check_each_node(cluster: &Cluster<Loopback>) {
    let mut producer = interleave(&cluster.nodes[&cluster.leader()]);
    let readers = [1, 2].map(|number| follow(cluster.client("read", &[number])));
    let mut sessions = Vec::new();
    for node in cluster.nodes.values() {
        check_batches(node);
        let mut events = Events::open(node, "seq_num=0");
        assert_eq!(events.through(2), [0, 1, 2]);
        sessions.push(events);
    }

    producer.abort();
    assert_eq!(producer.send("a", 0, None, "three"), 11);
    producer.commit();
    for mut reader in readers {
        assert_eq!(reader.read_line(), "three\n");
    }
    for mut events in sessions {
        assert_eq!(events.through(12), [9, 10, 11, 12]);
    }
}

#[test]
fn a_stable_reader_shares_no_read_with_other_readers() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut producer = interleave(&node);
    producer.commit();
    let [mut plain, mut stable] =
        ["stable=false&seq_num=10", "seq_num=10"].map(|query| Events::open(&node, query));
    assert_eq!([plain.through(10), stable.through(10)], [[10], [10]]);
    producer.send("a", 0, None, "aborted");
    assert_eq!(plain.through(11), [11]);
    producer.abort();
    assert_eq!([plain.through(12), stable.through(12)], [[12], [12]]);
}

#[test]
fn workers_get_only_committed_records() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut producer = interleave(&node);
    let work = || node.client("work --stream a --consumer c");
    let output = work().args(["--once", "--", "cat"]).output().unwrap();
    assert_code(&output, 0);
    assert_eq!(output.stdout, b"one\ntwo\n");
    let said = String::from_utf8(output.stderr).unwrap();
    assert_eq!(said.matches("stops before offset 4").count(), 1, "{said}");

    let mut worker = Running::start(work().args(["--", "cat"]));
    producer.commit();
    assert_eq!(worker.read_line(), "open\n");
    producer.send("a", 0, None, "aborted");
    producer.abort();
    producer.send("a", 0, None, "three");
    producer.commit();
    assert_eq!(worker.read_line(), "three\n");
    eventually("no lag", || match json_of(node.client("stream info a")) {
        info if info["consumers"][0]["lag"] == 0 => Ok(()),
        info => Err(info.to_string()),
    });
}

#[test]
fn a_topic_counts_no_markers_as_records() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    interleave(&node).commit();
    assert_eq!(stdout_of(&mut node.client("read --topic a")), b"one\ntwo\nopen\n");
    for command in ["topic list", "topic describe a", "topic delete a --dry-run"] {
        assert_eq!(json_of(node.client(command))["records"], 3, "{command}");
    }
}

#[test]
fn a_worker_gets_several_transactions_at_once() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut producer = interleave(&node);
    producer.commit();
    for value in ["second", "last"] {
        producer.send("a", 0, None, value);
        producer.commit();
    }
    let mut work = node.client("work --stream a --consumer c --once");
    assert_eq!(stdout_of(work.args(["--", "wc", "-l"])), b"5\n");
    assert_eq!(json_of(node.client("stream info a"))["consumers"][0]["lag"], 0);

    let headers = "Content-Type: application/json\r\n";
    let request = json!({"consumer": "http", "stream": "a"}).to_string();
    let response = exchange(&node.http, "POST /v1/log/claim", headers, &request).unwrap();
    let claim: Value = response.body.parse().unwrap();
    assert_eq!(offsets_in(&claim), [0, 1, 4, 11, 13]);
    assert_eq!(claim["commit"]["to"], 15);
}

#[test]
fn unstable_reads_show_open_records_until_the_abort() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut producer = interleave(&node);
    producer.send("a", 0, None, "last");
    let get = |path: &str, headers: &str| {
        let response = exchange(&node.http, &format!("GET /v1/{path}"), headers, "").unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        response
    };
    let prefix = || offsets_in(&get("log/records?prefix=a&stable=false", "").body.parse().unwrap());
    let before = get("stream/a?offset=-1&stable=false", "");
    let header = |name| before.head.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    assert_eq!(before.body, "onetwoopenlast");
    assert_eq!(prefix(), [0, 1, 4, 10]);

    producer.abort();
    let cached = format!("If-None-Match: {}\r\n", header("etag: "));
    assert_eq!(get("stream/a?offset=-1&stable=false", &cached).body, "onetwo");
    assert_eq!(prefix(), [0, 1]);
    assert_eq!(run(&node, "read", &["--stream", "a"]), "one\ntwo\n");

    // An offset that follows an aborted record stays valid.
    producer.send("a", 0, None, "next");
    producer.commit();
    let resumed = get(&format!("stream/a?offset={}", header("stream-next-offset: ")), "");
    assert_eq!(resumed.body, "next");
}

#[test]
fn a_prefix_waits_for_an_open_transaction() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut producer = interleave(&node);
    let mut after = String::new();
    let mut next_offsets = |wait: u32| {
        let response = get(&node, &format!("log/records?prefix=a&after={after}&wait={wait}"));
        let batch: Value = response.body.parse().unwrap();
        after = batch["after"].as_str().unwrap().to_owned();
        offsets_in(&batch)
    };
    assert_eq!(next_offsets(0), [0, 1]);
    assert!(next_offsets(1).is_empty());
    producer.commit();
    assert_eq!(next_offsets(20), [4]);

    producer.send("a", 0, None, "aborted");
    assert!(next_offsets(0).is_empty());
    producer.abort();
    let last = producer.send("a", 0, None, "last");
    producer.commit();
    assert_eq!(next_offsets(20), [u64::try_from(last).unwrap()]);
}
