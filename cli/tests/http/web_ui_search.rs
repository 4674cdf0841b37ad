//! The private routes with which the web UI searches records, and chooses a partition for a key.

use std::process::Command;

use serde_json::{Value, json};

use super::web_ui::Browser;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve, serve_directory};
use crate::common::{Scratch, stdout_of};

const SEARCH: &str = "/page/api/search";

fn create_topic(browser: &Browser<'_>, topic: &str, partitions: u32) {
    let change = json!({"create": {"partitions": partitions, "settings": {}}});
    let request = json!({"topic": topic, "change": change});
    browser.succeed("POST", "/page/api/change-topic", &request.to_string());
}

/// The responses to all steps of a search.
fn steps(browser: &Browser<'_>, mut request: Value) -> Vec<Value> {
    let mut steps = Vec::new();
    loop {
        let step = browser.succeed("POST", SEARCH, &request.to_string());
        assert!(step["records"].as_array().unwrap().len() <= 100);
        request["cursor"] = step["cursor"].clone();
        steps.push(step);
        if request["cursor"].is_null() {
            return steps;
        }
        assert!(steps.len() < 100, "the search makes no progress: {request}");
    }
}

/// This field of all matches.
fn found(browser: &Browser<'_>, request: Value, field: &str) -> Vec<u64> {
    let steps = steps(browser, request);
    let records = steps.iter().flat_map(|step| step["records"].as_array().unwrap());
    records.map(|record| record[field].as_u64().unwrap()).collect()
}

/// PAGESEARCH-1.
#[test]
fn a_follower_pages_through_a_topic_in_order() {
    let cluster = Cluster::automatic(Loopback, &[]);
    let browser = Browser::of(&cluster.nodes[&(cluster.leader() % 3 + 1)]);
    create_topic(&browser, "shop.orders", 4);
    // Partition 1 has the oldest records, partition 2 a few among those of partition 0, and
    // partition 3 none.
    let partition_at = |time: u64| if time <= 300 { 1 } else { 2 * u64::from(time % 50 == 7) };
    for (partition, stream) in (0..).zip(["shop/orders~0", "shop/orders~1", "shop/orders~2"]) {
        let record = |time: u64| {
            json!({"timestamp": time, "key": format!("k{}", time % 500),
                "headers": [["trace", format!("t{time}.")]], "body": format!("Order {time}.")})
        };
        let times = (1..=1500).filter(|time| partition_at(*time) == partition);
        browser
            .append(&json!([{"stream": stream, "records": times.map(record).collect::<Value>()}]));
    }
    let fence = json!({"records": [{"headers": [["", "fence"]], "body": "ada"}]});
    browser.succeed("POST", "/v1/streams/shop%2Forders~0/records", &fence.to_string());

    let times = |mut request: Value| {
        request["source"] = json!({"topic": "shop.orders"});
        found(&browser, request, "timestamp")
    };
    assert_eq!(times(json!({})), Vec::from_iter((1..=1500).rev()));
    assert_eq!(times(json!({"key": "k7"})), [1007, 507, 7]);
    assert_eq!(times(json!({"key": "0x6b37", "text": "ORDER 5"})), [507]);
    assert_eq!(times(json!({"text": "trace: t12."})), [12]);
    assert_eq!(times(json!({"from_ms": 299, "until_ms": 302})), [301, 300, 299]);
    let reversed = json!({"source": {"topic": "shop.orders"}, "from_ms": 302, "until_ms": 299});
    assert_eq!(browser.send("POST", "/page/api/search", &reversed.to_string()).0, 400);
    let commands = json!({"source": {"stream": "shop/orders"}, "text": "ada"});
    assert_eq!(found(&browser, commands, "offset").len(), 1);

    let missing = steps(&browser, json!({"source": {"topic": "shop.orders"}, "text": "none"}));
    assert!(missing.len() > 1, "each step is bounded");
    assert_eq!(missing.iter().map(|step| step["searched"].as_u64().unwrap()).sum::<u64>(), 1501);
    browser.append(&json!([{"stream": "shop/orders~3", "records": [{"timestamp": 9}]}]));
    assert_eq!(times(json!({"after": missing[0]["ends"]})), [9]);

    // A late record has the stream time 1500, but Kafka's consumers see its timestamp.
    browser.append(&json!([{"stream": "shop/orders", "records": [{"timestamp": 300}]}]));
    assert_eq!(times(json!({"from_ms": 300, "until_ms": 302})), [300, 301, 300]);
    assert_eq!(times(json!({"from_ms": 1500})), [1500]);
}

#[test]
fn a_search_crosses_holes_and_reads_all_of_a_long_record() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let browser = Browser::of(&node);
    let long = json!({"body": "x".repeat(2 << 20) + "needle"});
    browser.append(&json!([{"stream": "prices", "create": true, "records": [long]}]));
    let prices: Value = (0..3000).map(|at| json!({"key": (at / 1000).to_string()})).collect();
    browser.append(&json!([{"stream": "prices", "records": prices}]));
    let keys = json!({"keep_last_per_key": {"lag_secs": 0, "tombstone_secs": 60}});
    browser.succeed("PATCH", "/v1/streams/prices", &keys.to_string());
    eventually("holes", || {
        let details = browser.get("consumers", &[("stream", "prices")]);
        if details["removed"] == 2997 { Ok(()) } else { Err(details.to_string()) }
    });

    let mut request = json!({"source": {"stream": "prices"}});
    assert_eq!(found(&browser, request.clone(), "offset"), [3000, 2000, 1000, 0]);
    let end = steps(&browser, request.clone())[0]["ends"][0].clone();
    let part = json!({"partition": 0, "id": end["id"], "created_ms": end["created_ms"], "start": 0,
        "end": 2500, "needs_times": false, "last_searched": u64::MAX});
    for records in [0, u64::MAX] {
        request["cursor"] = json!({"parts": [part], "records": records});
        assert_eq!(found(&browser, request.clone(), "offset"), [2000, 1000, 0]);
    }
    let mut doubled = request.clone();
    let part = &request["cursor"]["parts"][0];
    doubled["cursor"]["parts"] = json!([part, part]);
    assert_eq!(browser.send("POST", SEARCH, &doubled.to_string()).0, 400);
    let mut of_another_log = request.clone();
    of_another_log["cursor"]["parts"][0]["created_ms"] = 1.into();
    assert_eq!(browser.send("POST", SEARCH, &of_another_log.to_string()).0, 409);
    request["cursor"]["parts"][0]["end"] = u64::MAX.into();
    assert_eq!(browser.send("POST", SEARCH, &request.to_string()).0, 409);

    let needle = json!({"source": {"stream": "prices"}, "text": "needle"});
    assert_eq!(found(&browser, needle.clone(), "body_bytes"), [(2 << 20) + 6]);
    assert!(json!(steps(&browser, needle)).to_string().len() < 2000);
    node.stop();
}

#[test]
fn a_step_stops_at_its_limit_of_bytes() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let browser = Browser::of(&node);
    // The short records make the average size a bad estimate for the newest ones.
    let short = vec![json!({}); 20_000];
    browser.append(&json!([{"stream": "scans", "create": true, "records": short}]));
    let scan = json!({"key": "scan", "body": "s".repeat(1 << 20)});
    for _ in 0..66 {
        browser.append(&json!([{"stream": "scans", "records": [scan]}]));
    }
    let request = json!({"source": {"stream": "scans"}, "key": "scan"});
    let first = browser.succeed("POST", SEARCH, &request.to_string());
    assert!(first["searched"].as_u64().unwrap() <= 64, "{}", first["searched"]);
    assert_eq!(found(&browser, request, "offset"), Vec::from_iter((20_000..20_066).rev()));
    node.stop();
}

/// PAGESEARCH-1. Large records make the steps this short.
#[test]
fn a_step_with_fewer_records_than_partitions_returns_several() {
    const PARTITIONS: u32 = 20;
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let browser = Browser::of(&node);
    create_topic(&browser, "scans", PARTITIONS);
    for partition in 0..PARTITIONS {
        let stream = cairnlog_kafka::stream_of_partition("scans", partition.cast_signed());
        let times = (1..=300).filter(|time| time % PARTITIONS == partition);
        let records: Value = times.map(|time| json!({"timestamp": time})).collect();
        browser.append(&json!([{"stream": stream, "records": records}]));
    }

    for (records, steps_max) in [(16, 30), (1, 220)] {
        let mut request = json!({"source": {"topic": "scans"}});
        let mut times = Vec::new();
        for _ in 0..steps_max {
            let step = browser.succeed("POST", SEARCH, &request.to_string());
            let found = step["records"].as_array().unwrap();
            times.extend(found.iter().map(|record| record["timestamp"].as_u64().unwrap()));
            if step["cursor"].is_null() {
                break;
            }
            request["cursor"] = json!({"parts": step["cursor"]["parts"], "records": records});
        }
        assert_eq!(times, Vec::from_iter((1..=300).rev()), "{records} records in a step");
    }
    node.stop();
}

#[test]
fn a_key_gets_the_partition_of_the_java_client() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let browser = Browser::of(&node);
    create_topic(&browser, "shop.orders", 10);
    let choose =
        |request: Value| browser.send("POST", "/page/api/choose-partition", &request.to_string());
    let (_, chosen) = choose(json!({"topic": "shop.orders", "key": "plum"}));
    let chosen: Value = serde_json::from_str(&chosen).unwrap();
    assert_eq!(chosen, json!({"partition": 9, "stream": "shop/orders~9"}));
    let choices =
        (0..200).map(|key| choose(json!({"topic": "shop.orders", "key": key.to_string()})));
    let mut choices = choices.map(|(_, chosen)| chosen.parse::<Value>().unwrap());
    let first = choices.find(|chosen| chosen["partition"] == 0).unwrap();
    assert_eq!(first["stream"], "shop/orders~0");
    assert_eq!(choose(json!({"topic": "shop.orders"})).0, 200);
    assert_eq!(choose(json!({"topic": "missing"})).0, 404);

    for (request, status) in [
        (json!({"source": {"topic": "missing"}}), 404),
        (json!({"source": {"stream": "missing"}}), 404),
        (json!({"source": {"topic": "a/b"}}), 400),
        (json!({"source": {"topic": "shop.orders"}, "cursor": 7}), 400),
        (json!({"source": {"topic": "shop.orders"}, "text": "x".repeat(1025)}), 422),
    ] {
        assert_eq!(browser.send("POST", SEARCH, &request.to_string()).0, status, "{request}");
    }
    node.stop();
}

#[test]
fn a_search_does_not_follow_a_stream_into_another_history() {
    let scratch = Scratch::new();
    let append = |node: &Node| {
        let records = [json!({"body": "tea"})];
        Browser::of(node)
            .append(&json!([{"stream": "orders", "create": true, "records": records}]));
    };
    let node = serve(&scratch, &[]);
    append(&node);
    node.stop();
    let snapshot = scratch.path().join("snapshot");
    stdout_of(Command::new("cp").arg("-a").arg(scratch.log()).arg(&snapshot));

    let node = serve(&scratch, &[]);
    append(&node);
    let mut request = json!({"source": {"stream": "orders"}});
    request["after"] = steps(&Browser::of(&node), request.clone())[0]["ends"].clone();
    node.stop();
    for (directory, status) in [(scratch.log(), 200), (snapshot, 409)] {
        let node = serve_directory(&directory, &[]);
        append(&node);
        assert_eq!(Browser::of(&node).send("POST", SEARCH, &request.to_string()).0, status);
        node.stop();
    }
}
