//! Workers that share the records of streams: over HTTP, by the command `work`, and while nodes
//! die.

mod claims;
mod command;
mod topics;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::{Child, Command};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use crate::common::http::{exchange, open};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, TIMEOUT, eventually, serve, text};
use crate::common::{Random, Scratch, assert_code, bare, complaint, needs, stdout_of};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

fn ask(address: &str, request: &str, headers: &str, body: &str) -> Option<(u16, Value)> {
    let response = exchange(address, request, headers, body).ok()?;
    Some((response.status, serde_json::from_str(&response.body).ok()?))
}

/// A request to `/v1/log/` that must get a response.
fn post(node: &Node, path: &str, body: &Value) -> (u16, Value) {
    ask(&node.http, &format!("POST /v1/log/{path}"), "", &body.to_string()).unwrap()
}

fn get(node: &Node, path: &str) -> (u16, Value) {
    ask(&node.http, &format!("GET /v1/{path}"), "", "").unwrap()
}

fn records(bodies: &[&str]) -> Value {
    bodies.iter().map(|body| json!({"body": body})).collect()
}

fn order(node: &Node, number: u32, bodies: &[&str]) {
    let stream = format!("orders/{number}");
    let append = json!([{"stream": stream, "create": true, "records": records(bodies)}]);
    assert_eq!(post(node, "append", &append).0, 200);
}

fn bodies(response: &Value) -> Vec<&str> {
    let records = response["records"].as_array().expect("records").iter();
    records.map(|record| record["body"].as_str().unwrap()).collect()
}

#[test]
fn a_claim_is_committed_with_its_result() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let claim = |more: Value| {
        let mut body = json!({"consumer": "mailer", "prefix": "orders/"});
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        post(&node, "claim", &body)
    };
    assert_eq!(claim(json!({})), (200, json!({"records": []})), "there is no stream yet");
    order(&node, 17, &["a plum", "a pear"]);
    let (status, work) = claim(json!({"limit": 1, "wait": 20}));
    assert_eq!((status, bodies(&work), &work["attempt"]), (200, vec!["a plum"], &json!(1)));
    let commit = &work["commit"];
    assert_eq!(
        (&commit["stream"], &commit["from"], &commit["to"]),
        (&json!("orders/17"), &json!(0), &json!(1))
    );
    assert_eq!(claim(json!({})).1, json!({"records": []}), "the stream has a worker");
    assert_eq!(
        bodies(&post(&node, "claim", &json!({"consumer": "other", "stream": "orders/17"})).1).len(),
        2
    );
    let mail =
        json!({"stream": "mails", "create": true, "records": records(&["received: a plum"])});
    let append = json!([commit, mail]);
    assert_eq!(post(&node, "append", &append).0, 200);
    let again = post(&node, "append", &append);
    assert_eq!(again, (412, json!({"stream": "orders/17", "position_mismatch": 1})));
    // The rest comes at once. It is given back, which is no failed attempt.
    for _ in 0..2 {
        let (_, work) = claim(json!({}));
        assert_eq!((bodies(&work), &work["attempt"]), (vec!["a pear"], &json!(1)));
        assert_eq!(post(&node, "claim", &json!({"renew": work["commit"], "seconds": 60})).0, 200);
        assert_eq!(claim(json!({})).1, json!({"records": []}));
        assert_eq!(post(&node, "claim", &json!({"renew": work["commit"], "seconds": 0})).0, 200);
    }
    let (_, work) = claim(json!({}));
    // Another stream gets the name.
    assert_eq!(ask(&node.http, "DELETE /v1/streams/orders%2F17", "", "").map(|_| ()), None);
    let gone = json!({"stream": "orders/17", "id_mismatch": null});
    assert_eq!(post(&node, "append", &json!([work["commit"]])), (412, gone));
    order(&node, 17, &["a fig"]);
    let (status, refusal) = post(&node, "append", &json!([work["commit"]]));
    assert!(status == 412 && refusal["id_mismatch"].is_string(), "{refusal}");
    assert_eq!(bodies(&claim(json!({})).1), ["a fig"]);
    assert_eq!(bodies(&get(&node, "streams/mails/records?seq_num=0").1), ["received: a plum"]);
    node.stop();
}

#[test]
fn wrong_claims_are_refused() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let token = |rights: &[&str]| {
        let mut token = bare("token");
        let name = rights.len().to_string() + rights[1];
        let secret = stdout_of(token.arg(name).args(rights).arg("--file").arg(&file));
        format!("Authorization: Bearer {}\r\n", String::from_utf8(secret).unwrap().trim())
    };
    let all = token(&["--read", "", "--append", "", "--manage", ""]);
    let viewer = token(&["--read", ""]);
    let shop = token(&["--read", "orders/", "--append", "orders/"]);
    let node = serve(&scratch, &["--token-file", file.to_str().unwrap()]);
    let claim =
        |token: &str, body: &str| ask(&node.http, "POST /v1/log/claim", token, body).unwrap();
    for (body, named) in [
        (r#"{"prefix": ""}"#, "consumer"),
        (r#"{"consumer": "c"}"#, "prefix"),
        (r#"{"consumer": "c", "prefix": "", "stream": "a"}"#, "prefix"),
        (r#"{"consumer": "c", "prefix": "", "limit": 1001}"#, "1001 is outside the range 1 to"),
        (r#"{"consumer": "c", "prefix": "", "seconds": 0}"#, "seconds"),
        (r#"{"consumer": "c", "prefix": "", "wait": 31}"#, "wait"),
        (r#"{"consumer": "c", "prefix": "", "waits": 3}"#, "waits"),
    ] {
        let (status, refusal) = claim(&all, body);
        assert!(status == 422 && refusal["message"].as_str().unwrap().contains(named), "{refusal}");
    }
    assert_eq!(claim(&all, r#"{"consumer": "c", "stream": "missing"}"#).0, 404);
    // H12: a viewer cannot take work away.
    let wanted = r#"{"consumer": "c", "prefix": "orders/"}"#;
    assert_eq!((claim(&viewer, wanted).0, claim(&shop, wanted).0), (403, 200));
    assert_eq!(claim(&shop, r#"{"consumer": "c", "prefix": "ord"}"#).0, 403);
    let read = |token: &str| ask(&node.http, "GET /v1/log/records?prefix=", token, "").unwrap().0;
    assert_eq!((read(&viewer), read(&shop)), (200, 403));
    node.stop();
}

/// H10, H13, S2PREFIX-1.
#[test]
#[ignore = "slow"]
fn a_folder_is_followed() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let read = |query: &str| get(&node, &format!("log/records?{query}"));
    assert_eq!(read("").0, 422);
    order(&node, 1, &["one", "two"]);
    order(&node, 2, &["three"]);
    assert_eq!(
        post(
            &node,
            "append",
            &json!([{"stream": "other", "create": true, "records": records(&["x"])}])
        )
        .0,
        200
    );
    let (status, found) = read("prefix=orders/");
    assert_eq!((status, bodies(&found)), (200, vec!["one", "two", "three"]));
    let third = &found["records"][2];
    assert_eq!((&third["stream"], &third["seq_num"]), (&json!("orders/2"), &json!(0)));
    let after = found["after"].as_str().unwrap().to_owned();
    let next = |after: &str| read(&format!("prefix=orders/&after={after}"));
    assert_eq!(bodies(&next(&after).1), Vec::<&str>::new());
    assert_eq!((&found["has_more"], &next(&after).1["has_more"]), (&json!(true), &json!(false)));
    assert_eq!(read("prefix=orders/&after=x").0, 422);

    let follow = |id: &str| {
        let headers = format!("Accept: text/event-stream\r\nLast-Event-ID: {id}\r\n");
        let request = "GET /v1/log/records?prefix=orders/";
        BufReader::new(open(&node.http, request, &headers, "").unwrap())
    };
    let line = |events: &mut BufReader<TcpStream>, front: &str| loop {
        let mut line = String::new();
        assert!(events.read_line(&mut line).unwrap() > 0, "the events end without a word");
        if let Some(rest) = line.strip_prefix(front) {
            break rest.trim().to_owned();
        }
    };
    let mut events = follow(&after);
    order(&node, 3, &["four", "five"]);
    let id = line(&mut events, "id: ");
    let data: Value = serde_json::from_str(&line(&mut events, "data: ")).unwrap();
    assert_eq!((&data["body"], &data["stream"]), (&json!("four"), &json!("orders/3")));
    // The connection breaks between two records.
    drop(events);
    assert!(line(&mut follow(&id), "data: ").contains("five"));
    assert_eq!(bodies(&next(&id).1), ["five"]);
    // A deleted customer is gone.
    let _ = ask(&node.http, "DELETE /v1/streams/orders%2F3", "", "");
    assert_eq!(bodies(&next(&after).1), Vec::<&str>::new());
    // A quiet folder tells its place, too.
    let mut events = follow("");
    for body in ["one", "two", "three"] {
        assert!(line(&mut events, "data: ").contains(body));
    }
    let place = line(&mut events, "id: ");
    assert_eq!(line(&mut events, "event: "), "ping");
    assert_eq!(bodies(&next(&place).1), Vec::<&str>::new());
    node.signal(Signal::TERM);
    while !line(&mut events, "data: ").contains("server_draining") {}
    assert_eq!(node.wait(), Some(0));
}

#[test]
fn a_command_processes_records() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    order(&node, 1, &["good", "bad", "late"]);
    order(&node, 2, &["fine"]);
    let work = |flags: &[&str], script: &str| {
        let mut work = bare("work");
        work.args([
            "--server",
            &node.quic,
            "--consumer",
            "mailer",
            "--prefix",
            "orders/",
            "--once",
        ]);
        work.args(flags).args(["--", "sh", "-c", script]).output().unwrap()
    };
    let script = r#"while read -r order; do [ "$order" != bad ] || exit 1; echo "$WORK_STREAM $order"; done"#;
    let flags = ["--results", "mails", "--failed", "aside", "--attempts", "1", "--count", "1"];
    eventually("all records", || {
        assert_code(&work(&flags, script), 0);
        let (_, found) = get(&node, "streams/mails/records?seq_num=0");
        if bodies(&found).len() == 3 { Ok(()) } else { Err(found.to_string()) }
    });
    let (_, found) = get(&node, "streams/mails/records?seq_num=0");
    let mut mails = bodies(&found);
    mails.sort_unstable();
    assert_eq!(mails, ["orders/1 good", "orders/1 late", "orders/2 fine"]);
    assert_eq!(bodies(&get(&node, "streams/aside/records?seq_num=0").1), ["bad"]);
    order(&node, 2, &["json"]);
    let told = text(work(&["--format", "json"], "cat"));
    let record: Value = serde_json::from_str(&told).unwrap();
    assert_eq!((&record["data"], &record["sequence"]), (&json!("json"), &json!(1)));
    order(&node, 2, &["next"]);
    let mut missing = bare("work");
    missing.args(["--server", &node.quic, "--consumer", "mailer", "--stream", "orders/2"]);
    let output = missing.args(["--", "/no/such/command"]).output().unwrap();
    assert_code(&output, 2);
    assert!(complaint(&output).contains("/no/such/command"));
    assert_eq!(text(work(&[], "cat")), "next\n", "the records were given back");
    node.stop();
}

/// A worker that sometimes dies, or is late.
fn work_badly(worker: u64, addresses: &Mutex<Vec<String>>, is_over: &AtomicBool) {
    let mut random = Random::of(worker);
    while !is_over.load(Ordering::Relaxed) {
        let all = addresses.lock().unwrap().clone();
        let address = &all[usize::try_from(random.next()).unwrap_or(0) % all.len()];
        let send = |path: &str, body: &Value| {
            ask(address, &format!("POST /v1/log/{path}"), "", &body.to_string())
        };
        let wanted =
            json!({"consumer": "mailer", "prefix": "orders/", "limit": 2, "seconds": 1, "wait": 1});
        let Some((200, work)) = send("claim", &wanted) else {
            thread::sleep(Duration::from_millis(50));
            continue;
        };
        let commit = &work["commit"];
        let found = bodies(&work);
        match random.below(6) {
            _ if found.is_empty() => continue,
            // It dies.
            0 => continue,
            // It is late.
            1 => thread::sleep(Duration::from_millis(1500)),
            _ => {}
        }
        let from = commit["from"].as_u64().unwrap();
        let mail =
            |at: u64| json!({"body": format!("{} {at}", commit["stream"].as_str().unwrap())});
        let mails: Value = (from..commit["to"].as_u64().unwrap()).map(mail).collect();
        let result = json!([commit, {"stream": "mails", "create": true, "records": mails}]);
        // A lost response is asked for again.
        while !is_over.load(Ordering::Relaxed)
            && !matches!(send("append", &result), Some((200 | 412, _)))
        {
            thread::sleep(Duration::from_millis(50));
            if TcpStream::connect(address).is_err() {
                break;
            }
        }
    }
}

const DATABASE: &str = include_str!("../programs/database_workers.py");

/// Each record has one result in the log, and one in a database, though workers die or are late,
/// and the leader is killed twice.
#[test]
#[ignore = "needs python3"]
fn each_record_has_one_result() {
    // The variable `TEST_WORK_STREAMS` chooses another number, for example 200.
    let streams = std::env::var("TEST_WORK_STREAMS").map_or(50, |number| number.parse().unwrap());
    let all = 3 * streams;
    let count = streams as u64 / 10;
    let scratch = Scratch::new();
    let mut cluster = Cluster::automatic(Loopback, &[]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let part = |number| json!({"stream": format!("orders/{number}"), "create": true, "records": records(&["a", "b", "c"])});
    let parts: Value = (0..streams).map(part).collect();
    assert_eq!(post(&cluster.nodes[&1], "append", &parts).0, 200);
    let addresses = Mutex::new(Vec::new());
    let tell = |cluster: &Cluster<Loopback>| {
        let known: Vec<_> = cluster.nodes.values().map(|node| node.http.clone()).collect();
        std::fs::write(scratch.path().join("new"), known.join(" ")).unwrap();
        std::fs::rename(scratch.path().join("new"), scratch.path().join("addresses")).unwrap();
        *addresses.lock().unwrap() = known;
    };
    tell(&cluster);
    let manual = include_str!("../../docs/use/queues.md").split("```python\n").nth(2).unwrap();
    let mut python = needs::program("python3", "python3");
    python.args(["-c", DATABASE, manual.split("```").next().unwrap(), &count.to_string()]);
    let mut database = python.current_dir(scratch.path()).spawn().unwrap();
    let rows = || {
        let count = "import sqlite3; print(sqlite3.connect('mails.db').execute('SELECT count(*) FROM mails').fetchone()[0])";
        let mut python = needs::program("python3", "python3");
        text(python.args(["-c", count]).current_dir(scratch.path()).output().unwrap())
    };
    let is_over = AtomicBool::new(false);
    let work = |worker| work_badly(worker, &addresses, &is_over);
    let mails = thread::scope(|scope| {
        let workers: Vec<_> = (0..count).map(|worker| scope.spawn(move || work(worker))).collect();
        for _ in 0..2 {
            thread::sleep(Duration::from_millis(700));
            let leader = cluster.leader();
            cluster.kill(leader);
            tell(&cluster);
            cluster.leader();
            cluster.start(leader);
            tell(&cluster);
        }
        let node = &cluster.nodes[&cluster.leader()];
        let begun = Instant::now();
        let mut mails = Vec::new();
        while begun.elapsed() < 6 * TIMEOUT && database.try_wait().unwrap().is_none() {
            let path = format!("streams/mails/records?seq_num={}", mails.len());
            let found = ask(&node.http, &format!("GET /v1/{path}"), "", "");
            if let Some((200, found)) = found {
                mails.extend(bodies(&found).into_iter().map(str::to_owned));
            } else if mails.len() >= all && rows().trim() == all.to_string() {
                break;
            } else {
                thread::sleep(Duration::from_millis(200));
            }
        }
        is_over.store(true, Ordering::Relaxed);
        workers.into_iter().for_each(|worker| worker.join().unwrap());
        mails
    });
    assert_eq!(database.try_wait().unwrap(), None, "a worker of the database has failed");
    database.kill().unwrap();
    database.wait().unwrap();
    assert_eq!(rows().trim(), all.to_string());
    let mut results = BTreeMap::new();
    for mail in mails {
        *results.entry(mail).or_insert(0) += 1;
    }
    assert_eq!(results.len(), all);
    assert!(results.values().all(|count| *count == 1), "{results:?}");
}

/// A worker whose messages can be waited for.
struct Worker(Child, Receiver<String>);

impl Worker {
    fn start(node: &Node, flags: &[&str], script: &str) -> Worker {
        let mut work = bare("work");
        work.args(["--server", &node.quic, "--consumer", "mailer", "--prefix", "orders/"]);
        Worker::spawn(work.args(flags).args(["--", "sh", "-c", script]))
    }

    fn spawn(work: &mut Command) -> Worker {
        let mut child = work.spawn().unwrap();
        let said = BufReader::new(child.stderr.take().unwrap());
        let (sender, lines) = channel();
        thread::spawn(move || {
            said.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Worker(child, lines)
    }

    fn hear(&mut self, word: &str) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.1.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) if line.contains(word) => return,
                Ok(_) => {}
                Err(error) => panic!("the worker has not said {word:?}: {error}"),
            }
        }
    }

    /// Signals it until it ends.
    fn end(&mut self) {
        let end = eventually("its end", || {
            let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
            self.0.try_wait().unwrap().ok_or_else(|| "it goes on".to_owned())
        });
        assert_eq!(end.code(), Some(0));
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // It has ended already, unless the test failed.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_worker_outlives_what_fails() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    order(&node, 1, &["one"]);
    // Its results would be work again.
    for name in ["--results", "--failed"] {
        let mut worker = Worker::start(&node, &[name, "orders/mails"], "cat");
        worker.hear("orders/mails");
        assert_eq!(worker.0.wait().unwrap().code(), Some(2));
    }
    // The log refuses the result until there is another stream.
    let json = "Content-Type: application/json\r\n";
    let _ = ask(&node.http, "PUT /v1/stream/mails", json, "");
    let mut worker = Worker::start(&node, &["--results", "mails"], "cat");
    worker.hear("accepts only JSON");
    let _ = ask(&node.http, "DELETE /v1/streams/mails", "", "");
    eventually("the result", || match get(&node, "streams/mails/records?seq_num=0") {
        (200, _) => Ok(()),
        (_, refusal) => Err(refusal.to_string()),
    });
    worker.end();
    order(&node, 2, &["two"]);
    let mut worker = Worker::start(&node, &["--timeout", "1"], "exec sleep 100");
    worker.hear("exceeded the --timeout of 1 s");
    worker.hear("the command failed");
    worker.end();
    // The first signal waits for a command that hangs, the second one ends it.
    order(&node, 3, &["three"]);
    let mut worker = Worker::start(&node, &[], "echo runs >&2; exec sleep 100");
    worker.hear("runs");
    worker.end();
    let mut next = Worker::start(&node, &[], "cat >&2");
    next.hear("three");
    next.end();
    node.stop();
}
