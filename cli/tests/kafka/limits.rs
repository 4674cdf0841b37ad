//! The limits on memory, headers and settings.
#![allow(clippy::big_endian_bytes, reason = "Kafka's protocol is big-endian")]

use std::io::Write;

use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::IncrementalAlterConfigsRequest;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use serde_json::Value;

use super::client::{Connection, batch_of, fetch_request, produce_request, record, text};
use super::{KAFKA, run, start};
use crate::common::serving::{ANY_PORTS, Node, eventually};
use crate::common::{Scratch, cairnlog};
use crate::server::memory::{SERVER_BYTES_MAX, peak_bytes};

const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// Applies an operation with each value to a setting of the topic `a`. The error is the message.
fn alter(
    kafka: &mut Connection,
    setting: &str,
    operation: i8,
    values: &[String],
) -> Result<(), String> {
    let change =
        AlterableConfig::default().with_name(text(setting)).with_config_operation(operation);
    let changes = values.iter().map(|value| change.clone().with_value(Some(text(value))));
    let topic = AlterConfigsResource::default().with_resource_type(2).with_resource_name(text("a"));
    let request = IncrementalAlterConfigsRequest::default()
        .with_resources(vec![topic.with_configs(changes.collect())]);
    let response = kafka.call(1, request).responses.remove(0);
    if response.error_code == 0 { Ok(()) } else { Err(response.error_message.unwrap().to_string()) }
}

#[test]
fn retention_needs_the_policy_delete() {
    let scratch = Scratch::new();
    let node = start(&scratch, &["--kafka-keep-for", "1h"]);
    let limits = || {
        let info = run(&node, "stream info", &["a~1", "--format", "json"]);
        let info: Value = serde_json::from_str(&info).unwrap();
        ["retain_seconds", "retain_bytes"].map(|name| info["settings"][name].as_u64())
    };
    let mut kafka = Connection::to(&node);
    let configs =
        [("cleanup.policy", " , "), ("retention.ms", "90000"), ("retention.bytes", "700")];
    assert_eq!(kafka.create("a", 2, &configs), 0);
    assert_eq!(limits(), [None, None]);
    for (operation, expected) in [(APPEND, [Some(90), Some(700)]), (SUBTRACT, [None, None])] {
        alter(&mut kafka, "cleanup.policy", operation, &["delete".to_owned()]).unwrap();
        assert_eq!(limits(), expected);
    }
}

#[test]
#[ignore = "slow"]
fn too_many_headers_or_changes_are_refused_with_the_limit() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    for (count, limit) in [(900, "limit of 4096 bytes for the settings"), (1001, "limit of 1000")] {
        let items: Vec<String> = (0..count).map(|number| format!("item-{number}")).collect();
        let list = "leader.replication.throttled.replicas";
        let message = alter(&mut kafka, list, APPEND, &items).unwrap_err();
        assert!(message.contains(limit), "{message}");
    }

    let mut crowded = record("x");
    crowded.headers.extend((0..349_526).map(|number| (text(&format!("{number:x}")), None)));
    let response = kafka.call(9, produce_request("a", 0, batch_of(&crowded)));
    let refusal = &response.responses[0].partition_responses[0];
    assert_eq!(refusal.error_code, Error::MessageTooLarge.code());
    assert!(refusal.error_message.as_ref().unwrap().contains("limit of 349525"));
}

/// Row I10 of FAULTS.md.
#[test]
fn stalled_producers_block_no_others() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    let mut stalled = Vec::new();
    // The first senders only declare much. The others fill the memory for frames.
    for (senders, sent_bytes) in [(40, 20_000), (4, 15 << 20)] {
        for _ in 0..senders {
            let mut socket = Connection::to(&node).socket;
            socket.write_all(&(16_u32 << 20).to_be_bytes()).unwrap();
            socket.write_all(&vec![0; sent_bytes]).unwrap();
            stalled.push(socket);
        }
        assert_eq!(kafka.produce("a", 0, &record(&"x".repeat(700_000))).0, 0);
    }
    node.wait_for_log(&["disconnected the Kafka client", "stalled inside a request"]);
}

#[test]
#[ignore = "slow"]
fn consumers_of_a_long_record_stay_within_the_memory() {
    // The allocator keeps free blocks of the first size, and not of the second.
    check_memory_of_consumers(3900 << 10);
    check_memory_of_consumers(11 << 20);
}

fn check_memory_of_consumers(record_bytes: usize) {
    let scratch = Scratch::new();
    let mut command = cairnlog("serve", &scratch.log());
    // glibc then makes as many arenas as on a machine with 16 cores.
    command.env("MALLOC_ARENA_TEST", "128");
    let node = Node::start_ready(command.args(ANY_PORTS).args(KAFKA));
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    assert_eq!(kafka.produce("a", 0, &record(&"x".repeat(record_bytes))).0, 0);

    let consumers: Vec<_> = (0..80).map(|_| Connection::to(&node)).collect();
    std::thread::scope(|scope| {
        for mut kafka in consumers {
            scope.spawn(move || {
                let records = eventually("memory for the response", || {
                    let found =
                        kafka.fetch(fetch_request("a", &[0], 1).with_max_bytes(1)).remove(0);
                    if found.error_code == 0 {
                        Ok(found.records)
                    } else {
                        Err(format!("{found:?}"))
                    }
                });
                assert!(records.unwrap().len() > record_bytes);
            });
        }
    });
    let peak = peak_bytes(&node);
    assert!(peak < SERVER_BYTES_MAX, "{} MiB", peak >> 20);
}
