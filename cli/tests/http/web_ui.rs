//! The private routes of the web UI: the tree of prefixes, the consumers by lag, the details of a
//! stream, and topics, groups and clients.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::common::http::exchange;
use crate::common::releases::released;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve};
use crate::common::{Scratch, add_token, bare, stdout_of};

/// An HTTP client of one node.
pub(super) struct Browser<'a> {
    node: &'a Node,
    token: Option<&'a str>,
}

impl Browser<'_> {
    pub(super) fn of(node: &Node) -> Browser<'_> {
        Browser { node, token: None }
    }

    /// Returns the status and the body of the response.
    pub(super) fn send(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let authorization = self.token.map(|token| format!("Authorization: Bearer {token}\r\n"));
        let headers = authorization.unwrap_or_default() + "Content-Type: application/json\r\n";
        let response =
            exchange(&self.node.http, &format!("{method} {path}"), &headers, body).unwrap();
        (response.status, response.body)
    }

    /// Retries a request while the cluster is unavailable, and returns the JSON of its response.
    pub(super) fn succeed(&self, method: &str, path: &str, body: &str) -> Value {
        eventually(path, || match self.send(method, path, body) {
            (200, body) => Ok(serde_json::from_str(&body).unwrap()),
            (503, reason) => Err(reason),
            response => panic!("{path}: {response:?}"),
        })
    }

    pub(super) fn get(&self, route: &str, query: &[(&str, &str)]) -> Value {
        let encode = |(name, value): &(&str, &str)| {
            format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC))
        };
        let query: Vec<String> = query.iter().map(encode).collect();
        self.succeed("GET", &format!("/page/api/{route}?{}", query.join("&")), "")
    }

    pub(super) fn append(&self, parts: &Value) {
        self.succeed("POST", "/v1/log/append", &parts.to_string());
    }

    /// Creates a stream, whose consumer `mailer` has processed one record and lags by `lag`.
    fn create(&self, stream: &str, lag: usize) {
        let records = vec![json!({"body": "a plum"}); lag + 1];
        self.append(&json!([{"stream": stream, "create": true, "records": records}]));
        self.append(&json!([{"stream": stream, "consumer": "mailer", "from": 0, "to": 1}]));
    }

    /// The field `field` of the rows of all pages.
    fn column(&self, route: &str, query: (&str, &str), list: &str, field: &str) -> Value {
        let mut values = Vec::new();
        let mut after = String::new();
        loop {
            let page = self.get(route, &[query, ("after", &after)]);
            let rows = page[list].as_array().unwrap();
            assert!(rows.len() <= 50, "{page}");
            values.extend(rows.iter().map(|row| row[field].clone()));
            let Some(next) = page["next"].as_str() else { return Value::Array(values) };
            next.clone_into(&mut after);
        }
    }

    fn tree(&self, prefix: &str) -> Value {
        self.column("tree", ("prefix", prefix), "entries", "name")
    }

    fn consumers(&self, search: &str, field: &str) -> Value {
        self.column("lag", ("search", search), "consumers", field)
    }
}

#[test]
fn every_node_pages_through_two_logs() {
    let cluster = Cluster::automatic(Loopback, &[]);
    let writer = Browser::of(&cluster.nodes[&cluster.leader()]);
    assert_eq!(writer.tree(""), json!([]));
    assert_eq!(writer.consumers("", "lag"), json!([]));

    // Pairs of streams have the same lag. The first of each pair is in log 1, the second in log 2.
    let prefixes: Vec<String> = (0..60).map(|number| format!("shop/{number:02}/")).collect();
    let streams: Vec<String> = prefixes.iter().map(|prefix| format!("{prefix}orders")).collect();
    for (number, pair) in streams.chunks(2).enumerate() {
        writer.create(&pair[0], 30 - number);
    }
    cluster.add_log(2, "shop/");
    for (number, pair) in streams.chunks(2).enumerate() {
        writer.create(&pair[1], 30 - number);
    }

    for node in cluster.nodes.values() {
        let browser = Browser::of(node);
        assert_eq!(browser.tree(""), json!(["shop/"]));
        assert_eq!(browser.tree("shop/"), json!(prefixes));
        assert_eq!(browser.consumers("", "stream"), json!(streams));
        assert_eq!(browser.consumers("59/", "lag"), json!([1]));
        let page = browser.get("lag", &[("search", "mail")]);
        assert_eq!(page["total"], 60);
        assert_eq!(page["consumers"][1]["log"], 2);

        let leaf = browser.get("tree", &[("prefix", "shop/01/")]);
        assert_eq!(leaf["entries"][0]["stream"]["log"], 2);
        assert_eq!(leaf["entries"][0]["sums"]["lag_max"], 30);
        let sums = json!({"records": 990, "bytes": 5940, "consumers": 60, "lag_max": 30,
            "is_partial": false});
        assert_eq!(browser.get("tree", &[])["entries"][0]["sums"], sums);
        assert_eq!(browser.get("consumers", &[("stream", "shop/01/orders")])["log"], 2);
    }
}

#[test]
fn a_prefix_hides_only_its_own_streams() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let browser = Browser::of(&node);
    let last = format!("a/{}z", char::MAX.to_string().repeat(255));
    for stream in ["/", "a", "a.", "a/", "a//b", &last, "a0", "é/é"] {
        browser.create(stream, 0);
    }
    assert_eq!(browser.tree(""), json!(["/", "a", "a.", "a/", "a0", "é/"]));
    assert_eq!(browser.tree("a"), json!(["a", "a.", "a/", "a0"]));
    assert_eq!(browser.tree("a/"), json!(["a/", "a//", last]));

    // The length of the prefix falls inside the first character of `after`.
    assert_eq!(browser.get("tree", &[("prefix", "a"), ("after", "é/")])["entries"], json!([]));
    assert_eq!(browser.send("GET", "/page/api/lag?after=7", "").0, 400);
    node.stop();
}

#[test]
fn the_tree_sorts_across_its_pages() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let browser = Browser::of(&node);
    let part = |stream: &str, bytes: usize| {
        let record = json!({"body": "x".repeat(bytes)});
        json!({"stream": stream, "create": true, "records": [record]})
    };
    browser.append(&(1..=55).map(|bytes| part(&format!("s{bytes}"), bytes)).collect());
    browser.append(&json!([part("a/1", 40), part("a/2/3", 40)]));

    let mut names: Vec<String> = (1..=55).map(|bytes| format!("s{bytes}")).collect();
    names.push("a/".to_owned());
    assert_eq!(browser.column("tree", ("sort", "bytes"), "entries", "name"), json!(names));
    names.reverse();
    assert_eq!(browser.column("tree", ("sort", "-bytes"), "entries", "name"), json!(names));
    node.stop();
}

#[test]
fn a_follower_changes_a_whole_topic_and_seeks_its_group() {
    let cluster = Cluster::automatic(Loopback, &[]);
    let browser = Browser::of(&cluster.nodes[&(cluster.leader() % 3 + 1)]);
    let change = |change: Value| {
        let request = json!({"topic": "orders", "change": change});
        browser.succeed("POST", "/page/api/change-topic", &request.to_string())
    };
    change(json!({"create": {"partitions": 3, "settings": {}}}));
    browser.create("orders~0", 4);
    let topic = change(json!({"force": {"retention.ms": "3600000"}}));
    assert_eq!(topic["streams"][2]["retain_seconds"], 3600);
    assert_eq!(browser.get("topics", &[])[0]["records"], 5);
    assert_eq!(browser.get("consumers", &[("stream", "orders")])["topic"], "orders");

    for (is_dry_run, lag) in [(true, 4), (false, 5)] {
        let seek = json!({"group": "mailer", "to": {"time_ms": 1}, "is_dry_run": is_dry_run});
        browser.succeed("POST", "/page/api/seek-group", &seek.to_string());
        assert_eq!(browser.get("groups", &[])["groups"][0]["lag"], lag);
    }
    assert_ne!(browser.get("clients", &[])["clients"], json!([]));
}

#[test]
fn a_follower_previews_changes_and_names_the_other_nodes() {
    let cluster = Cluster::automatic(Loopback, &[]);
    let leader = cluster.leader();
    let browser = Browser::of(&cluster.nodes[&(leader % 3 + 1)]);
    let post = |route: &str, request: Value| {
        browser.succeed("POST", &format!("/page/api/{route}"), &request.to_string())
    };
    let create = json!({"topic": "pay", "change": {"create": {"partitions": 2, "settings": {}}}});
    assert_eq!(post("preview-topic", create.clone())["partitions"], 2);
    post("change-topic", create.clone());
    let [previewed, executed] = ["preview-topic", "change-topic"]
        .map(|route| browser.send("POST", &format!("/page/api/{route}"), &create.to_string()));
    assert_eq!((previewed.0, &previewed), (409, &executed));

    browser.create("pay~0", 4);
    browser.create("pay2", 9);
    assert_eq!(browser.column("lag", ("topic", "pay"), "consumers", "lag"), json!([4]));
    for (subject, name, records) in [("topic", "pay", 5), ("stream", "pay2", 10)] {
        let request = json!({subject: name, "change": "delete"});
        let preview = post(&format!("preview-{subject}"), request);
        assert_eq!(preview["removal"]["records"], records);
        assert_eq!(preview["groups"], json!(["mailer"]));
    }
    let partition_0 = r#"{"stream": "pay", "change": "delete"}"#;
    assert_eq!(browser.send("POST", "/page/api/preview-stream", partition_0).0, 422);
    let seek = json!({"group": "mailer", "to": "end", "topics": ["pay"], "offsets": {"pay": 3}});
    assert_eq!(post("seek-group", seek)["offsets"][0]["after"], 3);

    let link = json!({"node_id": leader, "address": cluster.nodes[&leader].http});
    eventually("the address of the leader", || {
        let others = browser.get("cluster", &[])["other_nodes"].clone();
        if others.as_array().unwrap().contains(&link) { Ok(()) } else { Err(others.to_string()) }
    });
}

#[test]
fn a_backup_is_restorable_from_its_first_record_while_its_object_grows() {
    let scratch = Scratch::new();
    let url = scratch.path().join("backup");
    let url = url.to_str().unwrap();
    let node = serve(&scratch, &["--backup-to", url, "--backup-interval-seconds", "1"]);
    let browser = Browser::of(&node);
    for bytes in [1, 700_000] {
        let records = [json!({"body": "x".repeat(bytes)})];
        browser
            .append(&json!([{"stream": format!("{bytes}"), "create": true, "records": records}]));
        eventually("the period of `backup list`", || {
            let log = browser.get("cluster", &[])["logs"][0].clone();
            let period = &log["backup"]["restorable"];
            if period["end_lsn"].as_u64() < log["commit_lsn"].as_u64() {
                return Err(log.to_string());
            }
            let listed = stdout_of(bare("backup list --format json --from").arg(url));
            let listed: Value = serde_json::from_slice(&listed).unwrap();
            let is_same = period["first_ms"] == listed["restorable_after_ms"];
            if is_same { Ok(()) } else { Err(format!("{period} {listed}")) }
        });
    }
    node.stop();
}

#[test]
fn a_page_of_another_origin_changes_nothing() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let browser = Browser::of(&node);
    browser.create("orders", 1);
    for (route, body) in [
        ("change-topic", r#"{"topic":"orders","change":"delete"}"#),
        ("seek-group", r#"{"group":"mailer","to":"end"}"#),
        ("delete-group", r#"{"group":"mailer"}"#),
    ] {
        for (method, origin, content_type, status) in [
            ("POST", "https://example.com", "application/json", 403),
            ("POST", "http://localhost:5173", "text/plain", 415),
            ("OPTIONS", "http://localhost:5173", "application/json", 405),
            ("GET", "http://localhost:5173", "application/json", 405),
        ] {
            let request = format!("{method} /page/api/{route}");
            let headers = format!("Origin: {origin}\r\nContent-Type: {content_type}\r\n");
            let response = exchange(&node.http, &request, &headers, body).unwrap();
            assert_eq!(response.status, status, "{request} {headers}");
        }
    }
    assert_eq!(browser.consumers("", "lag"), json!([1]));
    node.stop();
}

#[test]
fn malformed_queries_and_other_methods_are_rejected() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let browser = Browser::of(&node);
    browser.create("a", 0);
    for route in ["tree?prefix=", "lag?search=", "consumers?stream=", "cluster?"] {
        let path = format!("/page/api/{route}a");
        assert_eq!(browser.send("HEAD", &path, "").0, 200, "{path}");
        assert_eq!(browser.send("GET", &format!("{path}%zz"), "").0, 400, "{path}");
        for method in ["POST", "PUT", "PATCH", "DELETE", "OPTIONS"] {
            assert_eq!(browser.send(method, &path, "").0, 405, "{method} {path}");
        }
    }
    node.stop();
}

#[test]
fn a_monitor_sees_tokens_and_quotas_but_no_hash() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let monitor = add_token(&file, &["create", "monitor", "--monitor"]);
    let node = serve(&scratch, &["--token-file", file.to_str().unwrap()]);
    node.wait_until_ready();
    let create = "token create bi --append bi/ --manage bi/ --group bi- --rate-in 1MiB";
    let secret = String::from_utf8(stdout_of(&mut node.client(create))).unwrap();
    let team = Browser { node: &node, token: Some(secret.trim()) };
    let records = json!([{"body": "a".repeat(5000)}]);
    team.append(&json!([{"stream": "bi/sales", "create": true, "records": records}]));
    stdout_of(&mut node.client("quota set --prefix bi/ --bytes 1MiB"));
    assert_eq!(team.send("GET", "/page/api/tokens", "").0, 403);

    let view = Browser { node: &node, token: Some(&monitor) }.get("tokens", &[]);
    let (in_file, stored, quota) = (&view["tokens"][0], &view["tokens"][1], &view["quotas"][0]);
    assert_eq!(json!([in_file["name"], in_file["source"]]), json!(["monitor", "file"]));
    assert_eq!(json!([stored["source"], stored["rate_in"]]), json!(["cluster", 1_048_576]));
    let flags = json!([r#"--append "bi/""#, r#"--group "bi-""#, r#"--manage "bi/""#]);
    assert_eq!(stored["permissions"], flags);
    assert!(stored["received_bytes"].as_u64().unwrap() >= 5000, "{view}");
    assert_eq!(json!([quota["prefix"], quota["limit_bytes"]]), json!(["bi/", 1_048_576]));
    assert!(quota["used_bytes"].as_u64().unwrap() >= 5000, "{view}");
    let text = view.to_string();
    assert!(text.split(|c: char| !c.is_ascii_hexdigit()).all(|digits| digits.len() < 64), "{text}");
}

#[test]
fn a_topic_has_its_own_name_in_the_disk_view_and_in_a_seek() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let browser = Browser::of(&node);
    stdout_of(&mut node.client("topic create shop.orders --partitions 1"));
    browser.create("shop/plain", 0);
    eventually("the topic and the stream", || {
        let topics = browser.column("disk", ("prefix", "shop/"), "entries", "topic");
        if topics == json!([null, "shop.orders"]) { Ok(()) } else { Err(topics.to_string()) }
    });

    let seek = json!({"group": "mailer", "to": "end", "topics": ["shop.orders"],
        "streams": ["shop/plain"]});
    let offsets = &browser.succeed("POST", "/page/api/seek-group", &seek.to_string())["offsets"];
    assert_eq!(json!([offsets[0]["topic"], offsets[0]["partition"]]), json!(["shop.orders", 0]));
    assert_eq!(json!([offsets[1]["stream"], offsets[1]["topic"]]), json!(["shop/plain", null]));
}

#[test]
fn a_token_sees_only_its_prefixes() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let admin = add_token(&file, &["admin", "--read", "", "--append", "", "--manage", ""]);
    let narrow = add_token(&file, &["narrow", "--read", "shop/eu/", "--read", "shop/us/o"]);
    let blind = add_token(&file, &["blind", "--append", ""]);
    let node = serve(&scratch, &["--token-file", file.to_str().unwrap()]);
    let admin = Browser { node: &node, token: Some(&admin) };
    let streams =
        ["secrets/a", "shop/asia/orders", "shop/eu/orders", "shop/us/orders", "shop/us/x"];
    for (lag, stream) in streams.iter().enumerate() {
        admin.create(stream, lag);
    }
    let mut commit = bare("stream");
    commit.args(["commit-log", "--consumer", "archiver", "--next", "1", "--server", &node.quic]);
    stdout_of(&mut commit);
    assert_eq!(admin.consumers("archiver", "stream"), json!([null]));

    let narrow = Browser { node: &node, token: Some(&narrow) };
    assert_eq!(narrow.tree(""), json!(["shop/"]));
    assert_eq!(narrow.tree("shop/"), json!(["shop/eu/", "shop/us/"]));
    assert_eq!(narrow.tree("shop/us/"), json!(["shop/us/orders"]));
    assert_eq!(narrow.column("disk", ("prefix", ""), "entries", "streams"), json!([2]));
    assert_eq!(narrow.get("disk", &[])["other_streams"], 0);
    assert_eq!(narrow.tree("secrets/"), json!([]));
    assert_eq!(narrow.consumers("", "stream"), json!(["shop/us/orders", "shop/eu/orders"]));
    assert_eq!(narrow.get("lag", &[])["total"], 2);
    assert_eq!(narrow.send("GET", "/page/api/consumers?stream=secrets/a", "").0, 403);
    let group = narrow.get("group", &[("group", "mailer")]);
    assert_eq!((&group["lag"], &group["may_change"]), (&json!(5), &json!(false)));
    for (browser, may_change) in [(&narrow, false), (&admin, true)] {
        assert_eq!(browser.get("topic", &[("topic", "shop.eu.orders")])["may_change"], may_change);
    }

    let blind = Browser { node: &node, token: Some(&blind) };
    for route in ["tree", "lag", "topics", "groups"] {
        let (status, reason) = blind.send("GET", &format!("/page/api/{route}"), "");
        assert!(status == 403 && reason.contains("may not list"), "{route}: {reason}");
    }
    for path in ["/page/api/tree", "/page/api/lag", "/page/api/disk"] {
        assert_eq!(Browser::of(&node).send("GET", path, "").0, 401);
    }
    node.stop();
}

/// Retention removes whole segments, so they must stay shorter than its limit.
const KEEPING_LITTLE: [&str; 4] = ["--segment-bytes", "1MiB", "--retain-bytes", "4MiB"];

#[test]
fn lag_excludes_records_that_the_retention_of_the_log_has_removed() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &KEEPING_LITTLE);
    let browser = Browser::of(&node);
    browser.create("scans", 0);
    for _ in 0..80 {
        browser.append(&json!([{"stream": "scans", "records": [{"body": "s".repeat(100_000)}]}]));
    }
    eventually("a lag without the removed records", || {
        let page = browser.get("lag", &[]);
        let consumer = &page["consumers"][0];
        let first = consumer["first"].as_u64().unwrap();
        if first > 1 && consumer["lag"] == 81 - first { Ok(()) } else { Err(page.to_string()) }
    });
    node.stop();
}

#[test]
fn consumers_whose_records_are_all_removed_rank_last() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &KEEPING_LITTLE);
    let browser = Browser::of(&node);
    for number in 0..60 {
        browser.create(&format!("abandoned/{number}"), 20);
    }
    let scan =
        json!({"stream": "scans", "create": true, "records": [{"body": "s".repeat(100_000)}]});
    for _ in 0..80 {
        browser.append(&json!([scan]));
    }
    browser.create("live", 5);

    let mut expected = vec![0; 61];
    expected[0] = 5;
    eventually("the only consumer with a lag in the first row", || {
        let lags = browser.consumers("", "lag");
        if lags == json!(expected) { Ok(()) } else { Err(lags.to_string()) }
    });
    node.stop();
}

#[test]
fn a_witness_lists_the_tree_and_refers_to_other_nodes_for_consumers() {
    check_witness(Cluster::prepared(Loopback, &["--witness", "3"]));
}

#[test]
#[ignore = "needs the last release"]
fn a_witness_lists_the_tree_of_older_nodes() {
    let released = released();
    let mut cluster = Cluster::prepared(Loopback, &["--witness", "3"]);
    cluster.programs = [(1, released.clone()), (2, released)].into();
    check_witness(cluster);
}

/// Starts the nodes, of which node 3 is the witness.
fn check_witness(mut cluster: Cluster<Loopback>) {
    cluster.start_all();
    let writer = Browser::of(&cluster.nodes[&cluster.leader()]);
    for stream in ["a/1", "a/2", "b"] {
        writer.create(stream, 1);
    }
    let witness = Browser::of(&cluster.nodes[&3]);
    assert_eq!(witness.tree(""), json!(["a/", "b"]));
    let (status, reason) = witness.send("GET", "/page/api/lag", "");
    assert!(status == 503 && reason.contains("use another node"), "{status} {reason}");
}
