//! The server logs each change that sets a limit, trims or deletes, whatever its protocol.

use cairnlog_replication::{
    AppendOptions, Client, ClientConfig, Lsn, StreamAppend, StreamSettings,
};
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::{DeleteGroupsRequest, DeleteRecordsRequest, DeleteTopicsRequest};
use rustix::process::Signal;

use super::client::{Connection, log_in, record, text, topic};
use super::topics::{create_through, replace_settings};
use super::{run, start};
use crate::common::http::exchange;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::Node;
use crate::common::{Scratch, add_token, assert_code, feed, stdout_of};

const JSON: &str = "Content-Type: application/json\r\n";

/// Returns the status of the response.
fn send(node: &Node, request: &str, headers: &str, body: &str) -> u16 {
    exchange(&node.http, request, &format!("{JSON}{headers}"), body).unwrap().status
}

/// The fields of each `destructive_change` so far, without `node_id`.
fn changes(node: &Node) -> Vec<String> {
    let fields = |line: &String| {
        let (_, event) = line.split_once(" info destructive_change: ")?;
        Some(event.split_once(": action=")?.1.rsplit_once(" node_id=")?.0.to_owned())
    };
    node.log_lines().iter().filter_map(fields).collect()
}

/// Stops the server, and returns all changes that it has logged.
fn final_changes(node: &Node) -> Vec<String> {
    node.signal(Signal::TERM);
    node.wait_for_log(&[" stopped: "]);
    changes(node)
}

/// The lines for these changes of one client.
fn by(client: &str, changes: &[&str]) -> Vec<String> {
    changes.iter().map(|change| format!("{change} outcome=done protocol={client}")).collect()
}

fn change_with_commands(node: &Node) -> Vec<String> {
    run(node, "stream create s --keep-for 1d", &[]);
    run(node, "stream set s --keep-for 7d", &[]);
    run(node, "stream set s --keep-for 7d", &[]);
    run(node, "topic create a.b --partitions 2", &[]);
    run(node, "topic set a.b --keep-for 3d", &[]);
    let expected = [
        "set_retention stream=s retain_seconds=604800",
        "set_retention topic=a.b stream=a/b streams=2 other_streams=\"a/b~1\" \
         retain_seconds=259200",
    ];
    by("native address=127.0.0.1", &expected)
}

fn change_with_the_rust_client(node: &Node) -> Vec<String> {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let client = Client::connect(ClientConfig::new([node.quic.clone()])).await.unwrap();
        let append = async |part| client.append_to_streams(&[part], AppendOptions::default()).await;
        let smaller = StreamSettings::default().retain_bytes(9000);
        append(StreamAppend::to("s").record("1").record("2").setting(smaller)).await.unwrap();
        append(StreamAppend::to("s").trimming(1)).await.unwrap();
        append(StreamAppend::to("s").trimming(1)).await.unwrap();
        append(StreamAppend::to("s").expecting(7).deleting()).await.unwrap_err();
    });
    let expected = ["set_retention stream=s retain_bytes=9000", "trim stream=s before=1"];
    by("native address=127.0.0.1", &expected)
}

fn change_with_kafka(node: &Node, secret: &str) -> Vec<String> {
    let mut kafka = log_in(node, secret).unwrap();
    kafka.client_id = text("one\ntwo");
    assert_eq!(kafka.create("k", 1, &[("retention.ms", "7200000")]), 0);
    assert_eq!(kafka.produce("k", 0, &record("x")), (0, 0));
    replace_settings(&mut kafka, "k", &[("retention.ms", "3600000")]);
    let partitions = vec![DeleteRecordsPartition::default().with_offset(1)];
    let trimmed = DeleteRecordsTopic::default().with_name(topic("k")).with_partitions(partitions);
    kafka.call(2, DeleteRecordsRequest::default().with_topics(vec![trimmed]));
    kafka.call(5, DeleteTopicsRequest::default().with_topic_names(vec![topic("k")]));
    let expected = [
        "set_retention topic=k stream=k retain_seconds=3600",
        "trim topic=k stream=k before=1",
        "delete topic=k stream=k",
    ];
    by(r#"kafka address=127.0.0.1 token=janitor client_id="one\ntwo""#, &expected)
}

fn change_with_http(node: &Node, secret: &str) -> Vec<String> {
    let headers =
        format!("Authorization: Bearer {secret}\r\nUser-Agent: app\r\ns2-format: base64\r\n");
    // The command `trim`, with the offset 2.
    let trim = r#"{"records":[{"headers":[["","dHJpbQ=="]],"body":"AAAAAAAAAAI="}]}"#;
    let defaults = r#"{"default_stream_config":{"retention_policy":{"age":60}}}"#;
    for (request, body) in [
        ("POST /v1/streams/s/records", trim),
        ("PATCH /v1/streams/s", r#"{"delete_on_empty":{"min_age_secs":3600}}"#),
        ("POST /v1/basins", r#"{"basin":"web-shop"}"#),
        ("PATCH /v1/basins/web-shop", defaults),
        ("DELETE /v1/basins/web-shop", ""),
        ("DELETE /v1/stream/s", ""),
        ("POST /page/api/change-topic", r#"{"topic":"a.b","change":"delete"}"#),
    ] {
        assert!(send(node, request, &headers, body) < 300, "{request}");
    }
    assert_eq!(send(node, "DELETE /v1/stream/s", &headers, ""), 404);

    let s2 = [
        "trim stream=s before=2",
        "set_delete_on_empty stream=s delete_empty_seconds=3600",
        "set_defaults basin=web-shop retain_seconds=60",
        "delete basin=web-shop",
    ];
    let web_ui = ["delete topic=a.b stream=a/b streams=2 other_streams=\"a/b~1\""];
    [
        by("s2 address=127.0.0.1 token=janitor client_id=app", &s2),
        by("durable address=127.0.0.1 token=janitor client_id=app", &["delete stream=s"]),
        by("http address=127.0.0.1 token=janitor", &web_ui),
    ]
    .concat()
}

/// CHANGELOG-1.
#[test]
fn every_protocol_logs_its_changes() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let secret = add_token(&file, &["janitor", "--manage", "", "--append", "", "--read", ""]);
    let node = start(&scratch, &["--token-file", file.to_str().unwrap()]);
    let expected = [
        change_with_commands(&node),
        change_with_the_rust_client(&node),
        change_with_kafka(&node, &secret),
        change_with_http(&node, &secret),
    ];
    assert_eq!(final_changes(&node), expected.concat());
}

/// CHANGELOG-1.
#[test]
#[ignore = "slow"]
fn only_the_node_of_the_client_logs_a_change() {
    let cluster = Cluster::manual(Loopback, &[]);
    create_through(&cluster, 1, "a");
    stdout_of(&mut cluster.client("stream create s", &[1]));
    let (leader, follower) = (&cluster.nodes[&1], &cluster.nodes[&2]);
    assert_eq!(send(follower, "DELETE /v1/stream/s", "", ""), 204);
    // The follower passes this request to the leader, with its client.
    let deletion = r#"{"topic":"a","change":"delete"}"#;
    assert_eq!(send(follower, "POST /page/api/change-topic", "", deletion), 200);

    assert_eq!(final_changes(follower), by("durable address=127.0.0.1", &["delete stream=s"]));
    let expected = ["delete topic=a stream=a streams=2 other_streams=\"a~1\""];
    leader.wait_for_log(&["topic_deleted"]);
    assert_eq!(changes(leader), by("http address=127.0.0.1", &expected));
}

/// CHANGELOG-1.
#[test]
fn deleted_offsets_and_erasures_are_logged() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    run(&node, "topic create a --partitions 1", &[]);
    assert_code(&feed(&mut node.client("append --topic a --key ada"), b"1\n"), 0);
    for consumer in ["one", "two", "three"] {
        run(&node, "group seek --topic a --to end", &[consumer]);
    }
    run(&node, "stream commit-log --consumer audit --next 1", &[]);
    for command in [
        "stream remove-consumer a --consumer one",
        "stream remove-consumer --consumer audit",
        "group delete two",
    ] {
        run(&node, command, &["--dry-run"]);
        run(&node, command, &[]);
    }
    for command in ["compact", "topic erase a --key ada"] {
        run(&node, command, &["--dry-run"]);
        run(&node, command, &["--confirm"]);
    }
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::connect(ClientConfig::new([node.quic.clone()])).await.unwrap();
        let erasure = StreamAppend::to_log().erasing(Lsn::FIRST);
        client.append_to_streams(&[erasure], AppendOptions::default()).await.unwrap();
    });
    let mut kafka = Connection::to(&node);
    kafka.client_id = text("admin");
    kafka.call(2, DeleteGroupsRequest::default().with_groups_names(vec![text("three").into()]));

    let commands = [
        "delete_consumer consumer=one stream=a",
        "delete_consumer consumer=audit log=1",
        "delete_consumer consumer=two stream=a",
        "compact log=1",
        "erase_key stream=a",
        "erase log=1",
        "erase log=1",
    ];
    let expected = [
        by("native address=127.0.0.1", &commands),
        by("kafka address=127.0.0.1 client_id=admin", &["delete_consumer consumer=three stream=a"]),
    ];
    assert_eq!(final_changes(&node), expected.concat());
}

/// CHANGELOG-2.
#[test]
fn a_flood_of_changes_is_counted() {
    const FLOOD: usize = 250;
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    run(&node, "stream create s", &[]);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::connect(ClientConfig::new([node.quic.clone()])).await.unwrap();
        // Each limit gets its own event, and one append needs only one fsync.
        let names: Vec<String> = (0..FLOOD).map(|number| format!("flood/{number}")).collect();
        let parts = names.iter().map(|name| StreamAppend::to(name));
        let creations: Vec<_> =
            parts.clone().map(|part| part.creating(StreamSettings::default())).collect();
        client.append_to_streams(&creations, AppendOptions::default()).await.unwrap();
        let limits = (9000_u64..).map(|bytes| StreamSettings::default().retain_bytes(bytes));
        let flood: Vec<_> = parts.zip(limits).map(|(part, limit)| part.setting(limit)).collect();
        client.append_to_streams(&flood, AppendOptions::default()).await.unwrap();
    });
    run(&node, "stream delete s", &[]);

    let logged = final_changes(&node);
    assert!(logged.last().unwrap().starts_with("delete stream=s "), "{logged:?}");
    let omitted = FLOOD + 1 - logged.len();
    assert!(omitted >= 50, "{logged:?}");
    node.wait_for_log(&[" info changes_omitted: ", &format!(" changes={omitted} ")]);
}

#[test]
fn a_reload_names_the_removed_tokens() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    add_token(&file, &["kept", "--read", ""]);
    let next = scratch.path().join("next.toml");
    std::fs::copy(&file, &next).unwrap();
    add_token(&file, &["shop", "--read", ""]);
    add_token(&file, &["mailer", "--read", ""]);
    // The same name, but another secret.
    add_token(&next, &["shop", "--read", ""]);
    let node = start(&scratch, &["--token-file", file.to_str().unwrap()]);

    std::fs::rename(&next, &file).unwrap();
    node.wait_for_log(&[" warn tokens_removed: ", " tokens=2 names=mailer,shop "]);
}
