//! `/v1/basins`, a basin's defaults for streams, and the creation of streams on demand.

use std::io::Read;

use serde_json::{Value, json};

use super::{ask, ask_with, bodies, event, field, follow, get, open, records};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve};
use crate::common::{Scratch, bare, stdout_of};

const BASIN: &str = "basins/web-shop";
const IN_BASIN: &str = "s2-basin: web-shop\r\n";

fn in_basin(node: &Node, method: &str, path: &str, body: &Value) -> (u16, Value) {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    ask_with(node, method, path, IN_BASIN, &body)
}

fn create_basin(node: &Node, config: &Value) {
    let (status, basin) =
        ask(node, "POST", "basins", json!({"basin": "web-shop", "config": config}));
    assert_eq!((status, &basin["name"]), (201, &json!("web-shop")), "{basin}");
}

fn stream_config(node: &Node, stream: &str) -> Value {
    let (status, config) = in_basin(node, "GET", &format!("streams/{stream}"), &Value::Null);
    assert_eq!(status, 200, "{config}");
    config
}

fn one_record() -> String {
    json!({"records": records(&["a"])}).to_string()
}

/// The whole response, which need not be JSON.
fn response(node: &Node, method: &str, path: &str, headers: &str, body: &str) -> String {
    let mut bytes = Vec::new();
    open(node, method, path, headers, body).read_to_end(&mut bytes).unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The names in a list of `streams` or `basins`, and whether there are more.
fn listed(node: &Node, kind: &str, query: &str) -> (Vec<String>, bool) {
    let (status, list) = get(node, &format!("{kind}?{query}"));
    assert_eq!(status, 200, "{list}");
    let entries = list[kind].as_array().unwrap().iter();
    let names = entries.map(|entry| entry["name"].as_str().unwrap().to_owned()).collect();
    (names, list["has_more"].as_bool().unwrap())
}

#[track_caller]
fn assert_error((status, error): (u16, Value), expected: u16, code: &str, text: &str) {
    assert_eq!((status, error["code"].as_str()), (expected, Some(code)), "{error}");
    assert!(error["message"].as_str().unwrap().contains(text), "{error}");
}

#[test]
fn a_basin_is_configured_and_survives_a_restart() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let put = |body: &str| response(&node, "PUT", BASIN, "", body);
    let on_read = r#"{"config": {"create_stream_on_read": true}, "location": null}"#;
    assert!(put("").contains("s2-provision-result: created"));
    let initial = get(&node, BASIN).1;
    assert_eq!(initial["default_stream_config"]["retention_policy"], json!({"infinite": {}}));
    assert!(put(on_read).contains("s2-provision-result: updated"));
    assert!(put(on_read).contains("s2-provision-result: noop"));
    assert!(put("").contains("s2-provision-result: noop"));

    let patch = |change: Value| ask(&node, "PATCH", BASIN, change).1;
    patch(json!({"default_stream_config": {"retention_policy": {"age": 60}}}));
    let config = patch(json!({"default_stream_config": {"timestamping": {"uncapped": true}}}));
    let defaults = json!({
        "retention_policy": {"age": 60},
        "storage_class": "express",
        "timestamping": {"mode": "client-prefer", "uncapped": true},
    });
    let expected = json!({
        "default_stream_config": defaults,
        "create_stream_on_append": false,
        "create_stream_on_read": true,
    });
    assert_eq!(config, expected);

    node.kill();
    let node = serve(&scratch, &[]);
    assert_eq!(get(&node, BASIN), (200, expected));
    assert!(listed(&node, "streams", "").0.is_empty());
    let reset = json!({"default_stream_config": null, "create_stream_on_read": null});
    assert_eq!(ask(&node, "PATCH", BASIN, reset), (200, initial));
}

#[test]
fn basins_are_listed_in_pages() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    for name in ["tenant-b", "tenant-a", "tenant-ab", "web-shop"] {
        assert_eq!(ask(&node, "POST", "basins", json!({"basin": name})).0, 201);
    }
    assert_eq!(ask(&node, "PUT", "streams/never-created%2Fa", Value::Null).0, 201);
    let page = |query, names: &[&str], has_more| {
        let (found, found_more) = listed(&node, "basins", query);
        assert_eq!(found, names, "{query}");
        assert_eq!(found_more, has_more, "{query}");
    };
    page("limit=0", &["tenant-a", "tenant-ab", "tenant-b", "web-shop"], false);
    page("prefix=tenant&limit=2", &["tenant-a", "tenant-ab"], true);
    page("prefix=tenant&limit=2&start_after=tenant-a", &["tenant-ab", "tenant-b"], false);
    page("prefix=x", &[], false);
}

#[test]
fn invalid_basins_are_refused() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let post = |body: Value| ask(&node, "POST", "basins", body);
    let long = "a".repeat(49);
    for name in ["", "seven-7", &long, "Web-shop", "web_shop", "web/shop", "-webshop", "webshop-"] {
        assert_error(post(json!({"basin": name})), 422, "invalid", "8 to 48");
    }
    let with = |config: Value| post(json!({"basin": "web-shop", "config": config}));
    assert_error(with(json!({"stream_cipher": "aegis-256"})), 422, "invalid", "encryption");
    assert_error(with(json!({"create_on_append": true})), 422, "invalid", "create_on_append");
    let no_age = json!({"default_stream_config": {"retention_policy": {"age": 0}}});
    assert_error(with(no_age), 422, "invalid", "minimum of 1");
    assert_error(post(json!({"basin": "web-shop", "location": "eu"})), 422, "invalid", "location");
    for method in ["GET", "PATCH", "DELETE"] {
        assert_error(ask(&node, method, BASIN, Value::Null), 404, "basin_not_found", "web-shop");
    }

    assert_error(post(json!({"basin": "cairnlog"})), 422, "invalid", "all streams");
    for method in ["PUT", "PATCH", "DELETE"] {
        assert_error(ask(&node, method, "basins/cairnlog", Value::Null), 422, "invalid", "all");
    }
    assert_eq!(get(&node, "basins/cairnlog").0, 200);
    assert!(listed(&node, "basins", "").0.is_empty());
}

#[test]
fn new_streams_get_the_defaults_of_their_basin() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let defaults = json!({
        "retention_policy": {"age": 60},
        "storage_class": "standard",
        "timestamping": {"mode": "arrival", "uncapped": true},
    });
    create_basin(&node, &json!({"default_stream_config": defaults}));

    assert_eq!(in_basin(&node, "PUT", "streams/a", &Value::Null).0, 201);
    assert_eq!(stream_config(&node, "a"), defaults);
    // The Rust SDK sends null for what it leaves out.
    let own = json!({"retention_policy": null, "timestamping": {"mode": null, "uncapped": false}});
    assert_eq!(
        ask(&node, "POST", "streams", json!({"stream": "web-shop/b", "config": own})).0,
        201
    );
    let config = stream_config(&node, "b");
    assert_eq!(config["retention_policy"], json!({"age": 60}));
    assert_eq!(config["timestamping"], json!({"mode": "arrival", "uncapped": false}));
    assert_eq!(in_basin(&node, "PATCH", "streams/b", &json!({"timestamping": null})).1, defaults);

    let shorter = json!({"default_stream_config": {"retention_policy": {"age": 30}}});
    assert_eq!(ask(&node, "PATCH", BASIN, shorter).0, 200);
    assert_eq!(in_basin(&node, "PUT", "streams/a", &Value::Null).0, 200);
    assert_eq!(stream_config(&node, "a"), defaults, "the defaults were copied");
    assert_eq!(in_basin(&node, "PUT", "streams/a", &json!({})).0, 200);
    assert_eq!(stream_config(&node, "a")["retention_policy"], json!({"age": 30}));

    assert!(response(&node, "PUT", "stream/web-shop/durable", "", "").contains(" 201 "));
    let part = json!([{"stream": "web-shop/log", "create": true}]);
    assert_eq!(ask(&node, "POST", "log/append", part).0, 200);
    for stream in ["durable", "log"] {
        assert_eq!(stream_config(&node, stream)["retention_policy"], json!({"infinite": {}}));
    }
}

/// S2DEMAND-1.
#[test]
fn appends_and_reads_create_streams() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let defaults = json!({"retention_policy": {"age": 60}});
    create_basin(&node, &json!({"default_stream_config": defaults}));
    let append = |stream: &str, config: &str| {
        let headers = format!("{IN_BASIN}s2-stream-config: {config}\r\n");
        ask_with(&node, "POST", &format!("streams/{stream}/records"), &headers, &one_record())
    };
    let read = |path: &str| in_basin(&node, "GET", &format!("streams/{path}"), &Value::Null);
    assert_error(append("a", "{}"), 404, "stream_not_found", "web-shop/a");

    assert_eq!(ask(&node, "PATCH", BASIN, json!({"create_stream_on_append": true})).0, 200);
    assert_eq!(read("a/records").0, 404);
    assert_error(append("a", "{"), 400, "bad_header", "s2-stream-config");
    assert_error(append(&"a".repeat(513), "{}"), 422, "invalid", "512");
    let late = json!({"records": records(&["a"]), "match_seq_num": 1});
    assert_eq!(in_basin(&node, "POST", "streams/a/records", &late).0, 412);
    assert_eq!(read("a").0, 404, "a refused append creates nothing");
    assert_eq!(append("a", r#"{"delete_on_empty": {"min_age_secs": 600}}"#).0, 200);
    assert_eq!(append("a", "ignored").0, 200);
    assert_eq!(bodies(&read("a/records?seq_num=0")), (0, vec!["a", "a"]));
    let config = stream_config(&node, "a");
    assert_eq!(config["retention_policy"], json!({"age": 60}));
    assert_eq!(config["delete_on_empty"], json!({"min_age_secs": 600}));
    let session = format!("{IN_BASIN}Content-Type: s2s/proto\r\n");
    assert!(response(&node, "POST", "streams/b/records", &session, "").contains(" 200 "));

    let on_read = json!({"config": {"create_stream_on_read": true}});
    assert_eq!(ask(&node, "PUT", BASIN, on_read).0, 200);
    assert_eq!(append("c", "{}").0, 404);
    assert_eq!(read("c/records?seq_num=0").0, 416);
    assert_eq!(read("d/records/tail").1["tail"]["seq_num"], 0);
    let mut events = follow(&node, "streams/web-shop%2Fe/records?seq_num=0", "");
    assert_eq!(field(&event(&mut events), "event"), "ping");
    assert!(response(&node, "GET", "streams/f/records?wait=0", &session, "").contains(" 200 "));
    assert_eq!(read("g/records?seq_num=x").0, 400);
    assert_eq!(read("g").0, 404);
    let created = ["a", "b", "c", "d", "e", "f"].map(|stream| format!("web-shop/{stream}"));
    assert_eq!(listed(&node, "streams", "").0, created);
}

#[test]
fn concurrent_appends_create_one_stream() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    create_basin(&node, &json!({"create_stream_on_append": true}));
    let mut requests: Vec<_> = (0..20)
        .map(|_| open(&node, "POST", "streams/a/records", IN_BASIN, &one_record()))
        .collect();
    for request in &mut requests {
        let mut text = String::new();
        request.read_to_string(&mut text).unwrap();
        assert!(text.starts_with("HTTP/1.1 200 "), "{text}");
    }
    assert_eq!(get(&node, "streams/web-shop%2Fa/records/tail").1["tail"]["seq_num"], 20);
}

/// S2DEMAND-2.
#[test]
fn creation_on_demand_needs_the_right_to_create() {
    let scratch = Scratch::new();
    let tokens = scratch.path().join("tokens.toml");
    let headers_of = |name: &str, managed: &str| {
        let mut command = bare("token");
        command.args([name, "--manage", managed, "--append", "", "--read", "", "--file"]);
        let secret = String::from_utf8(stdout_of(command.arg(&tokens))).unwrap();
        format!("Authorization: Bearer {}\r\n{IN_BASIN}", secret.trim())
    };
    let owner = headers_of("owner", "web-shop/");
    let user = headers_of("user", "web-shop/own");
    let node = serve(&scratch, &["--token-file", tokens.to_str().unwrap()]);
    let on_demand =
        r#"{"config": {"create_stream_on_append": true, "create_stream_on_read": true}}"#;
    assert_eq!(ask_with(&node, "PUT", BASIN, &user, on_demand).0, 403);
    assert_eq!(ask_with(&node, "PUT", BASIN, &owner, on_demand).0, 201);

    for (method, body) in [("POST", one_record()), ("GET", String::new())] {
        let refused = ask_with(&node, method, "streams/other/records", &user, &body);
        assert_error(refused, 403, "permission_denied", "would create it");
    }
    assert_eq!(ask_with(&node, "GET", "streams/other", &user, "").0, 404);
    assert_eq!(ask_with(&node, "POST", "streams/own/records", &user, &one_record()).0, 200);
    for method in ["PATCH", "DELETE"] {
        assert_eq!(ask_with(&node, method, BASIN, &user, "").0, 403);
    }
}

#[test]
fn only_put_adopts_streams_and_only_then_are_they_deleted() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let post = || ask(&node, "POST", "basins", json!({"basin": "web-shop"}));
    assert!(response(&node, "PUT", "stream/web-shop/durable", "", "").contains(" 201 "));
    assert_error(post(), 409, "resource_already_exists", "PUT /v1/basins/web-shop");
    assert_eq!(ask(&node, "DELETE", BASIN, Value::Null).0, 404);
    assert_eq!(listed(&node, "streams", "").0, ["web-shop/durable"]);

    assert_eq!(ask(&node, "PUT", BASIN, Value::Null).0, 201);
    assert_error(post(), 409, "resource_already_exists", "already exists");
    assert_eq!(ask(&node, "DELETE", BASIN, Value::Null), (202, Value::Null));
    assert!(listed(&node, "streams", "").0.is_empty());
    assert_eq!(ask(&node, "DELETE", BASIN, Value::Null).0, 404);
    assert_eq!(post().0, 201);
}

#[test]
fn a_basin_that_was_not_created_takes_streams_and_is_not_listed() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let express = json!({"storage_class": "express", "timestamping": {"mode": "arrival"}});
    assert_eq!(ask_with(&node, "POST", "streams/a/records", IN_BASIN, &one_record()).0, 404);
    assert_eq!(in_basin(&node, "PUT", "streams/a", &express).0, 201);
    assert_eq!(in_basin(&node, "PATCH", "streams/a", &express).0, 200);
    assert_eq!(ask_with(&node, "POST", "streams/a/records", IN_BASIN, &one_record()).0, 200);
    assert!(listed(&node, "basins", "").0.is_empty());
}

#[test]
#[ignore = "slow"]
fn a_follower_serves_a_basin_in_two_logs() {
    let cluster = Cluster::automatic(Loopback, &[]);
    cluster.add_log(2, "web-shop/eu/");
    let leader = cluster.leader();
    let mut followers = cluster.nodes.iter().filter(|(number, _)| **number != leader);
    let (_, first) = followers.next().unwrap();
    let (_, second) = followers.next().unwrap();
    let succeed = |node: &Node, method: &str, path: &str, body: &Value| {
        eventually("a request", || match in_basin(node, method, path, body) {
            (200..300, _) => Ok(()),
            (_, error) => Err(error.to_string()),
        });
    };
    let batch = json!({"records": records(&["a"])});

    succeed(first, "PUT", BASIN, &json!({"config": {"create_stream_on_append": true}}));
    succeed(second, "POST", "streams/eu%2Fplain/records", &batch);

    for (age, stream) in (60..).zip(["us", "eu%2Fa", "eu%2Fb"]) {
        let timestamping = json!({"mode": "arrival", "uncapped": false});
        let defaults = json!({"retention_policy": {"age": age}, "timestamping": timestamping});
        succeed(first, "PATCH", BASIN, &json!({"default_stream_config": defaults}));
        succeed(second, "POST", &format!("streams/{stream}/records"), &batch);
        let config = stream_config(first, stream);
        assert_eq!(config["retention_policy"]["age"], age);
        assert_eq!(config["timestamping"], timestamping);
    }

    assert_eq!(ask(second, "DELETE", BASIN, Value::Null).0, 202);
    assert!(listed(first, "streams", "").0.is_empty());
    assert_eq!(get(first, BASIN).0, 404);
}

/// BASINDELETE-3.
#[test]
fn busy_clients_leave_no_stream_in_a_deleted_basin() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    create_basin(&node, &json!({"create_stream_on_append": true, "create_stream_on_read": true}));
    // These streams make the deletion last for several pages.
    let parts =
        (0..3000).map(|number| json!({"stream": format!("web-shop/z{number}"), "create": true}));
    assert_eq!(ask(&node, "POST", "log/append", parts.collect()).0, 200);

    let append = || ask_with(&node, "POST", "streams/a/records", IN_BASIN, &one_record()).0;
    let read = || ask_with(&node, "GET", "streams/b/records/tail", IN_BASIN, "").0;
    assert_eq!((append(), read()), (200, 200));
    std::thread::scope(|scope| {
        let deletion = scope.spawn(|| ask(&node, "DELETE", BASIN, Value::Null).0);
        while !deletion.is_finished() {
            assert!(matches!((append(), read()), (200 | 404, 200 | 404)));
        }
        assert_eq!(deletion.join().unwrap(), 202);
    });

    assert_eq!(listed(&node, "streams", "prefix=web-shop/"), (Vec::new(), false));
    create_basin(&node, &json!({}));
}
