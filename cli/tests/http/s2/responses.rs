//! A response describes one state of its stream, and says what the server cannot do.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use super::{ask, ask_with, bodies, bodies_of, event, field, follow, get, open, records};
use crate::common::releases::released;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve};
use crate::common::{Scratch, bare, stdout_of};

/// The whole response, with its head.
fn exchange(node: &Node, method: &str, path: &str, headers: &str, body: &str) -> String {
    let mut text = String::new();
    open(node, method, path, headers, body).read_to_string(&mut text).unwrap();
    text
}

fn status_of(response: &str) -> u16 {
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Repeats `check`, while three threads repeat `disturb`.
fn race(rounds: usize, disturb: impl Fn() + Sync, mut check: impl FnMut() + Send) {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    disturb();
                }
            });
        }
        let checked = scope.spawn(|| (0..rounds).for_each(|_| check())).join();
        is_over.store(true, Ordering::Relaxed);
        checked.unwrap();
    });
}

fn append(node: &Node, stream: &str, bodies: &[&str]) -> (u16, Value) {
    ask(node, "POST", &format!("streams/{stream}/records"), json!({"records": records(bodies)}))
}

/// S2ONCE-1.
#[test]
#[ignore = "long"]
fn a_read_describes_one_state() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    ask(&node, "PUT", "streams/ticks", Value::Null);
    let mut next = 0;
    let check = || {
        let read = get(&node, &format!("streams/ticks/records?seq_num={next}"));
        let tail = read.1["tail"]["seq_num"].as_u64().unwrap();
        let count = if read.0 == 416 { 0 } else { bodies(&read).1.len() as u64 };
        next += count;
        let is_cut = count == 1000 && tail > next;
        assert!(tail == next || is_cut, "a reader may continue at the tail: {read:?}");
    };
    race(500, || assert_eq!(append(&node, "ticks", &["tick", "tock"]).0, 200), check);
}

#[test]
fn a_read_of_removed_records_is_not_at_the_end() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    ask(&node, "PUT", "streams/ticks", Value::Null);
    assert_eq!(append(&node, "ticks", &["tick", "tock", "tick"]).0, 200);
    stdout_of(bare("stream trim").args(["ticks", "--before", "3", "--server", &node.quic]));
    let (status, read) = get(&node, "streams/ticks/records?seq_num=1");
    assert_eq!(status, 200, "{read}");
    assert_eq!(read["records"], json!([]));
    assert_eq!(read["tail"]["seq_num"], 3);
    assert_eq!(get(&node, "streams/ticks/records?seq_num=3").0, 416);
}

/// S2API-2.
#[test]
#[ignore = "slow"]
fn a_creation_does_not_depend_on_what_follows() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let disturb = || {
        append(&node, "lock", &["a", "b"]);
        let tail = get(&node, "streams/lock/records/tail");
        assert!(matches!(tail.0, 200 | 404), "{tail:?}");
        ask(&node, "DELETE", "streams/lock", Value::Null);
    };
    race(60, disturb, || {
        let posted = ask(&node, "POST", "streams", json!({"stream": "lock"}));
        assert!(
            posted.0 == 409 || (posted.0 == 201 && posted.1["next_seq_num"] == 0),
            "{posted:?}"
        );
        let put = ask(&node, "PUT", "streams/lock", json!({"retention_policy": {"age": 60}}));
        assert!(matches!(put.0, 200 | 201), "{put:?}");
        let put = exchange(&node, "PUT", "stream/lock", "", "");
        assert!(matches!(status_of(&put), 200 | 201), "{put}");
    });
}

#[test]
fn a_creation_says_what_it_did() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let week = r#"{"retention_policy": {"age": 604800}}"#;
    let mut described = Vec::new();
    for (body, status, result) in
        [(week, 201, "created"), (week, 200, "noop"), ("", 200, "noop"), ("{}", 200, "updated")]
    {
        let response = exchange(&node, "PUT", "streams/tea", "", body);
        assert_eq!(status_of(&response), status);
        assert!(response.contains(&format!("s2-provision-result: {result}\r\n")), "{response}");
        let (_, json) = response.split_once("\r\n\r\n").unwrap();
        described.push(serde_json::from_str::<Value>(json).unwrap());
    }
    assert_eq!(get(&node, "streams/tea").1["retention_policy"], json!({"infinite": {}}));
    let listed = &get(&node, "streams").1["streams"][0];
    assert_eq!(listed.get("deleted_at"), Some(&Value::Null));
    assert!(described.iter().all(|stream| stream == listed), "{described:?} {listed}");
}

#[test]
fn formats_that_the_server_lacks_are_refused() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    ask(&node, "PUT", "streams/tea", Value::Null);
    append(&node, "tea", &["green"]);
    let read = |header: &str| {
        ask_with(&node, "GET", "streams/tea/records?seq_num=0", &format!("{header}\r\n"), "").0
    };
    assert_eq!(read("Content-Type: S2S/Json"), 415);
    assert_eq!(read("Accept: application/grpc+proto"), 406);
    let tail = "streams/tea/records/tail";
    assert_eq!(ask_with(&node, "GET", tail, "Accept: application/protobuf\r\n", "").0, 406);
    assert_eq!(ask_with(&node, "GET", tail, "Content-Type: S2S/Proto\r\n", "").0, 415);
    assert_eq!(read("Accept: application/protobuf, application/json;q=0.5"), 200);
    let body = json!({"records": records(&["black"])}).to_string();
    let wanted = "Accept: application/grpc+proto\r\n";
    assert_eq!(ask_with(&node, "POST", "streams/tea/records", wanted, &body).0, 406);
    assert_eq!(get(&node, "streams/tea/records/tail").1["tail"]["seq_num"], 1);
}

#[test]
fn a_read_from_the_future_finds_nothing() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    ask(&node, "PUT", "streams/tea", Value::Null);
    let tail = append(&node, "tea", &["green"]).1["tail"].clone();
    let tomorrow = tail["timestamp"].as_u64().unwrap() + 86_400_000;
    let path = format!("streams/tea/records?timestamp={tomorrow}&wait=1");
    for accept in ["", "Accept: text/event-stream\r\n"] {
        assert_eq!(ask_with(&node, "GET", &path, accept, ""), (416, json!({"tail": tail})));
    }
    assert_eq!(
        get(&node, &format!("{path}&clamp=true")),
        (200, json!({"records": [], "tail": tail}))
    );
}

#[test]
fn a_read_from_a_time_skips_older_records_that_arrive_later() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    ask(&node, "PUT", "streams/tea", Value::Null);
    let path = "streams/tea/records?timestamp=500&wait=50";
    std::thread::scope(|scope| {
        let poll = scope.spawn(|| get(&node, path));
        let mut events = follow(&node, path, "");
        for (timestamp, body) in [(120, "stale"), (499, "stale"), (500, "fresh")] {
            let batch = json!({"records": [{"timestamp": timestamp, "body": body}]});
            assert_eq!(ask(&node, "POST", "streams/tea/records", batch).0, 200);
        }
        let mut events = std::iter::repeat_with(|| event(&mut events));
        let batch = events.find(|event| field(event, "event") != "ping").unwrap();
        assert_eq!(bodies_of(&batch), ["fresh"]);
        assert_eq!(poll.join().unwrap().1["records"][0]["body"], "fresh");
    });
}

#[test]
#[ignore = "alone: its stream expires after 4 s"]
fn a_reader_that_waits_keeps_its_stream() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let create = |name: &str| {
        let created = exchange(&node, "PUT", &format!("stream/{name}"), "Stream-TTL: 4\r\n", "");
        assert_eq!(status_of(&created), 201);
    };
    create("followed");
    let mut events = follow(&node, "streams/followed/records", "");
    create("polled");
    assert_eq!(get(&node, "streams/polled/records?wait=6").0, 200);
    for name in ["polled", "followed"] {
        assert_eq!(append(&node, name, &["still there"]).0, 200, "{name}");
    }
    let next = std::iter::repeat_with(|| event(&mut events)).find(|e| field(e, "event") != "ping");
    assert_eq!(field(&next.unwrap(), "event"), "batch");
}

/// S2EVENTS-3.
#[test]
fn a_reader_at_the_tail_resumes_where_it_waited() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let queries = ["", "?seq_num=99&clamp=true", "?timestamp=99999999999999&clamp=true"];
    for (name, earlier) in [("empty", 0), ("used", 1)] {
        ask(&node, "PUT", &format!("streams/{name}"), Value::Null);
        for _ in 0..earlier {
            assert_eq!(append(&node, name, &["earlier"]).0, 200);
        }
        let paths = queries.map(|query| format!("streams/{name}/records{query}"));
        let pings = paths.each_ref().map(|path| event(&mut follow(&node, path, "")));
        assert_eq!(append(&node, name, &["while disconnected"]).0, 200);

        for (path, ping) in paths.iter().zip(&pings) {
            assert_eq!(field(ping, "event"), "ping", "{path}");
            let resumed = event(&mut follow(&node, path, field(ping, "id")));
            assert_eq!(bodies_of(&resumed), ["while disconnected"], "{path}");
        }
    }
}

#[test]
fn refusals_quote_little() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    ask(&node, "PUT", "streams/a", Value::Null);
    let bodies = [
        ("streams", r#"{"stream": "@"}"#),
        ("streams", r#"{"@": 1}"#),
        ("streams/a/records", r#"{"records": [], "match_seq_num": "@"}"#),
        ("log/append", r#"[{"stream": "@"}]"#),
        ("log/append", r#"[{"stream": "a", "consumer": "@", "from": 0, "to": 0}]"#),
        ("log/claim", r#"{"stream": "a", "consumer": "@"}"#),
    ];
    for bytes in [5000, 1_000_000] {
        for (path, body) in bodies {
            let body = body.replace('@', &"\u{7f}".repeat(bytes));
            let response = exchange(&node, "POST", path, "", &body);
            assert_eq!(status_of(&response), 422, "{path} {bytes}");
            assert!(response.len() < 4000, "{path} {bytes}: {}", response.len());
        }
    }
    let response =
        exchange(&node, "GET", &format!("stream/a?offset={}", "%7F".repeat(4000)), "", "");
    assert!(status_of(&response) == 400 && response.len() < 4000, "{}", response.len());
}

#[test]
#[ignore = "slow"]
fn a_gzip_body_has_a_limited_number_of_members() {
    const EMPTY: [u8; 20] = [31, 139, 8, 0, 0, 0, 0, 0, 0, 3, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    /// The letter `a`.
    const LETTER: [u8; 21] =
        [31, 139, 8, 0, 0, 0, 0, 0, 0, 3, 75, 4, 0, 67, 190, 183, 232, 1, 0, 0, 0];
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let put = |body: &[u8]| {
        let mut stream = TcpStream::connect(&node.http).unwrap();
        let head = format!(
            "PUT /v1/stream/joined HTTP/1.0\r\nContent-Encoding: gzip\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
        let mut start = [0; 13];
        stream.read_exact(&mut start).unwrap();
        status_of(std::str::from_utf8(&start).unwrap())
    };
    assert_eq!(put(&EMPTY.repeat(2000)), 413);
    assert_eq!(put(&LETTER.repeat(65_537)), 413);
    assert_eq!(put(&[&LETTER[..], &EMPTY, &LETTER, &EMPTY].concat()), 201);
    assert_eq!(node.get("/v1/stream/joined").unwrap(), (200, "aa".to_owned()));
}

/// The witness has no list of logs, so it asks log 1 first.
fn a_witness_responds(cluster: &mut Cluster<Loopback>) {
    cluster.start_all();
    cluster.leader();
    let witness = &cluster.nodes[&3];
    let succeed = |method: &str, path: &str, headers: &str, body: &str| {
        eventually("a leader", || match exchange(witness, method, path, headers, body) {
            response if status_of(&response) >= 500 => Err(response),
            response => Ok(response),
        })
    };
    succeed("PUT", "stream/us/before", "Content-Type: text/plain\r\n", "");
    cluster.add_log(2, "us/");
    succeed("PUT", "stream/us/after", "Content-Type: text/plain\r\n", "");
    for name in ["us/before", "us/after"] {
        for number in [0, 1, 1, 2] {
            let headers = format!(
                "Content-Type: text/plain\r\nProducer-Id: till\r\nProducer-Epoch: 5\r\nProducer-Seq: {number}\r\n"
            );
            let response = succeed("POST", &format!("stream/{name}"), &headers, "sale");
            assert!(matches!(status_of(&response), 200 | 204), "{name} {number}: {response}");
        }
    }
    let listed = succeed("GET", "streams?prefix=us/", "", "");
    assert_eq!(listed.matches("\"next_seq_num\":3").count(), 2, "{listed}");
    let (_, read) = get(witness, "streams/us%2Fafter/records?tail_offset=1");
    assert_eq!(get(witness, "streams/us%2Fafter/records/tail").1["tail"], read["tail"]);
    assert_eq!(read["tail"]["timestamp"], read["records"][0]["timestamp"]);
}

#[test]
#[ignore = "slow"]
fn a_witness_responds_for_several_logs() {
    let mut cluster = Cluster::prepared(Loopback, &["--witness", "3"]);
    a_witness_responds(&mut cluster);
    let (status, read) = get(&cluster.nodes[&3], "log/records?prefix=us/");
    assert_eq!((status, read["records"].as_array().map(Vec::len)), (200, Some(6)), "{read}");

    // It also passes headers and options on.
    let witness = &cluster.nodes[&3];
    let with_header = json!({"records": [{"headers": [["h", "v"]]}]}).to_string();
    eventually("the first header", || {
        match exchange(witness, "POST", "streams/us%2Fafter/records", "", &with_header) {
            response if status_of(&response) == 200 => Ok(()),
            response => Err(response),
        }
    });
    for name in ["us%2Fnew", "eu"] {
        let path = format!("streams/{name}");
        assert_eq!(ask(witness, "PUT", &path, json!({"timestamping": {"mode": "arrival"}})).0, 201);
        assert_eq!(get(witness, &path).1["timestamping"]["mode"], "arrival", "{name}");
    }
}

#[test]
#[ignore = "needs the last release"]
fn a_witness_works_with_released_leaders() {
    let released = released();
    let mut cluster = Cluster::prepared(Loopback, &["--witness", "3"]);
    cluster.programs = [(1, released.clone()), (2, released)].into();
    a_witness_responds(&mut cluster);
    let (status, read) = get(&cluster.nodes[&3], "log/records?prefix=us/");
    assert_eq!((status, read["records"].as_array().map(Vec::len)), (200, Some(6)), "{read}");
}

#[test]
fn an_acknowledgement_has_exactly_these_bytes() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    ask(&node, "PUT", "streams/tea", Value::Null);
    let post = |path: &str, request: Value| {
        let response = exchange(&node, "POST", path, "", &request.to_string());
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    };
    let expected = |start: u64, end: u64| {
        let time = &get(&node, "streams/tea/records/tail").1["tail"]["timestamp"];
        let start = format!(r#"{{"seq_num":{start},"timestamp":{time}}}"#);
        let end = format!(r#"{{"seq_num":{end},"timestamp":{time}}}"#);
        format!(r#"{{"end":{end},"start":{start},"tail":{end}}}"#)
    };

    let single = post("streams/tea/records", json!({"records": records(&["green", "black"])}));
    assert_eq!(single, expected(0, 2));

    let parts = json!([
        {"stream": "tea", "records": records(&["white"])},
        {"stream": "coffee", "create": true},
    ]);
    let several = post("log/append", parts);
    let without_records = r#"{"tail":{"seq_num":0,"timestamp":0}}"#;
    assert_eq!(several, format!("[{},{without_records}]", expected(2, 3)));
}
