//! Compacted topics: their option `keys`, and requests that meet holes.

use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::DeleteRecordsRequest;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::records::Record;
use serde_json::{Value, json};

use super::client::{
    Connection, batch_of, fetch_request, produce_request, record, records_in, topic,
};
use super::restoring::delete;
use super::topics::replace_settings;
use super::{json_of, messages, run, start};
use crate::common::serving::{Node, eventually};
use crate::common::{Scratch, stdout_of};

const FLAG: &str = "--kafka-compact";
const OFF: [&str; 2] = [FLAG, "off"];
const COMPACT: (&str, &str) = ("cleanup.policy", "compact");
const BOTH: (&str, &str) = ("cleanup.policy", "compact,delete");
const DEFAULT_TIMES: Option<(u64, u64)> = Some((3600, 86_400));

fn info(node: &Node, stream: &str) -> Value {
    json_of(node.client(&format!("stream info {stream}")))
}

/// The lag and the time of tombstones, if the stream has the option.
fn times(node: &Node, stream: &str) -> Option<(u64, u64)> {
    let info = info(node, stream);
    let keys = &info["options"]["keys"];
    keys["lag_seconds"].as_u64().zip(keys["tombstone_seconds"].as_u64())
}

/// KAFKAKEYS-1 and KAFKAKEYS-2.
#[test]
fn the_option_keys_follows_the_policy_also_without_the_flag() {
    let scratch = Scratch::new();
    let node = start(&scratch, &["--kafka-keep-for", "100s"]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 2, &[COMPACT, ("min.compaction.lag.ms", "7200000")]), 0);
    assert_eq!(kafka.create("both", 1, &[BOTH]), 0);
    assert_eq!(kafka.create("plain", 1, &[]), 0);
    assert_eq!(["a", "a~1"].map(|name| times(&node, name)), [Some((7200, 86_400)); 2]);
    assert_eq!(["both", "plain"].map(|name| times(&node, name)), [DEFAULT_TIMES, None]);
    let age = |name: &str| info(&node, name)["settings"]["retain_seconds"].as_u64();
    assert_eq!(["a", "both"].map(age), [None, Some(100)]);
    node.stop();

    let node = start(&scratch, &OFF);
    run(&node, "topic grow a --add 1 --confirm", &[]);
    run(&node, "topic set a --set delete.retention.ms=5000", &[]);
    let all = || ["a", "a~1", "a~2"].map(|name| times(&node, name));
    assert_eq!(all(), [Some((7200, 5)); 3]);
    replace_settings(&mut Connection::to(&node), "a", &[("cleanup.policy", "delete")]);
    assert_eq!(all(), [None; 3]);
}

#[test]
fn the_option_keys_of_one_partition_is_reported_and_spreads_only_on_request() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    assert_eq!(Connection::to(&node).create("a", 2, &[]), 0);
    run(&node, "stream set a~1 --keep-last-per-key --key-lag 5s", &[]);
    let all = || ["a", "a~1"].map(|name| times(&node, name));
    for command in ["topic set a --set segment.ms=1", "topic set a --set segment.ms=2"] {
        let topic = json_of(node.client(command));
        assert_eq!(topic["settings"]["cleanup.policy"], "compact");
        assert_eq!(topic["settings"]["min.compaction.lag.ms"], "5000");
        assert_eq!(all(), [None, Some((5, 86_400))]);
    }
    let advice = "topic set a --set cleanup.policy=compact --force";
    assert!(messages(node.client("topic describe a"), 0).contains(advice));
    run(&node, advice, &[]);
    assert_eq!(all(), [DEFAULT_TIMES, Some((5, 86_400))]);
}

#[test]
fn an_existing_topic_gets_the_option_keys_only_with_a_change() {
    let scratch = Scratch::new();
    let node = start(&scratch, &OFF);
    assert_eq!(Connection::to(&node).create("a", 2, &[COMPACT]), 0);
    assert!(messages(node.client("topic set a --set segment.ms=1"), 0).contains(FLAG));
    node.wait_for_log(&["warning", "segment.ms"]);
    assert_eq!(node.log_lines().iter().filter(|line| line.contains(FLAG)).count(), 1);
    node.stop();

    let node = start(&scratch, &OFF);
    node.wait_for_log(&["warning", FLAG]);
    run(&node, "topic set a --set segment.ms=2", &[]);
    node.stop();

    let node = start(&scratch, &[]);
    node.wait_for_log(&["warning", "removes no records by key yet"]);
    assert_eq!(times(&node, "a"), None);
    run(&node, "topic set a --set segment.ms=3", &[]);
    assert_eq!(["a", "a~1"].map(|name| times(&node, name)), [DEFAULT_TIMES; 2]);
}

#[test]
fn a_server_that_declines_the_option_keys_warns_once() {
    let scratch = Scratch::new();
    let node = start(&scratch, &OFF);
    assert_eq!(Connection::to(&node).create("a", 2, &[COMPACT]), 0);
    run(&node, "topic grow a --add 1 --confirm", &[]);
    run(&node, "topic set a --set cleanup.policy=compact --set segment.ms=1 --force", &[]);
    node.wait_for_log(&["warning", "segment.ms"]);
    assert_eq!(["a", "a~1", "a~2"].map(|name| times(&node, name)), [None; 3]);
    let lines = node.log_lines();
    assert_eq!(lines.iter().filter(|line| line.contains(FLAG)).count(), 1, "{lines:#?}");
}

#[test]
fn a_topic_that_cannot_have_the_option_keys_gets_a_warning() {
    let scratch = Scratch::new();
    let node = start(&scratch, &["--retain-seconds", "1d"]);
    assert_eq!(Connection::to(&node).create("a", 2, &[BOTH]), 0);
    node.wait_for_log(&["warning", "removes no records by key"]);
    run(&node, "topic set a --set segment.ms=1", &[]);
    assert_eq!(times(&node, "a"), None);
}

/// A topic `a` that keeps the offsets 10, 500 and 1099. A record's timestamp is its offset.
fn fill_and_clean(node: &Node, kafka: &mut Connection) {
    assert_eq!(kafka.create("a", 1, &[COMPACT]), 0);
    let mut requests = Vec::new();
    for timestamp in 0..1100 {
        let key = match timestamp {
            0..=10 => "early",
            500 => "rare",
            _ => "busy",
        };
        let keyed = Record { key: Some(Bytes::from(key)), timestamp, ..record(&"x".repeat(100)) };
        requests.push(produce_request("a", 0, batch_of(&keyed)));
    }
    for step in requests.chunks(100) {
        kafka.send(9, step);
        for _ in step {
            assert_eq!(kafka.produced().unwrap().0, 0);
        }
    }
    run(node, "stream set a --keep-last-per-key --key-lag 0", &[]);
    eventually("a pass", || {
        let topic = json_of(node.client("topic describe a"));
        let counts = json!([topic["records"], topic["streams"][0]["removed_records"]]);
        if counts == json!([3, 1097]) { Ok(()) } else { Err(topic.to_string()) }
    });
}

fn offsets_from(kafka: &mut Connection, offset: i64, bytes_max: i32) -> Vec<i64> {
    let partition = kafka.fetch(fetch_request("a", &[offset], bytes_max)).remove(0);
    assert_eq!((partition.error_code, partition.high_watermark), (0, 1100));
    records_in(&partition).iter().map(|found| found.offset).collect()
}

#[test]
fn requests_step_over_the_holes_of_cleaned_keys() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    fill_and_clean(&node, &mut kafka);
    assert_eq!(offsets_from(&mut kafka, 0, 1 << 20), [10, 500, 1099]);
    assert_eq!(offsets_from(&mut kafka, 11, 1), [500]);
    for (time, expected) in [(-2, (0, -1)), (-1, (1100, -1)), (11, (500, 500)), (1100, (-1, -1))] {
        assert_eq!(kafka.offset_at("a", time), expected, "{time}");
    }

    // The last record alone is enough. The wait would outlast the timeout of the socket.
    let mut impatient = Connection::to(&node);
    impatient.socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let last = fetch_request("a", &[1099], 1 << 20).with_min_bytes(50).with_max_wait_ms(30_000);
    assert_eq!(records_in(&impatient.fetch(last)[0]).len(), 1);

    run(&node, "topic trim a --before 200", &[]);
    assert_eq!(kafka.offset_at("a", -2), (200, -1));
    assert_eq!(offsets_from(&mut kafka, 200, 1 << 20), [500, 1099]);
}

#[test]
fn a_restored_topic_has_its_holes_and_the_option_keys() {
    let scratch = Scratch::new();
    let backup = scratch.path().join("backup");
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    fill_and_clean(&node, &mut kafka);
    run(&node, "topic grow a --add 1 --confirm", &[]);
    let options = || ["a", "a~1"].map(|name| info(&node, name)["options"].clone());
    let before = options();
    delete(&mut kafka, "a");
    stdout_of(node.client("backup").arg("--to").arg(&backup));

    let mut restore = node.client("restore --topic a");
    restore.arg("--from").arg(&backup).arg("--dir").arg(scratch.path().join("restored"));
    messages(restore, 0);
    assert_eq!(options(), before);
    assert_eq!(offsets_from(&mut kafka, 0, 1 << 20), [10, 500, 1099]);
    assert_eq!(offsets_from(&mut kafka, 11, 1 << 20), [500, 1099]);
}

/// Returns the error code, and the new first offset of this partition of the topic `a`.
fn try_delete_before(kafka: &mut Connection, index: i32, offset: i64) -> (i16, i64) {
    let partition = DeleteRecordsPartition::default().with_partition_index(index);
    let partitions = vec![partition.with_offset(offset)];
    let trimmed = DeleteRecordsTopic::default().with_name(topic("a")).with_partitions(partitions);
    let response = kafka.call(2, DeleteRecordsRequest::default().with_topics(vec![trimmed]));
    let partition = &response.topics[0].partitions[0];
    (partition.error_code, partition.low_watermark)
}

/// Returns the new first offset of the topic `a`.
fn delete_before(kafka: &mut Connection, offset: i64) -> i64 {
    let (error_code, first) = try_delete_before(kafka, 0, offset);
    assert_eq!(error_code, 0);
    first
}

#[test]
#[ignore = "slow"]
fn only_an_operator_trims_a_topic_with_the_policy_compact_alone() {
    for flags in [&[][..], &OFF[..]] {
        let scratch = Scratch::new();
        let node = start(&scratch, flags);
        let mut kafka = Connection::to(&node);
        assert_eq!(kafka.create("a", 2, &[COMPACT]), 0);
        for index in [0, 1, 1] {
            assert_eq!(kafka.produce("a", index, &record("value")).0, 0);
            assert_eq!(try_delete_before(&mut kafka, index, -1), (44, -1), "POLICY_VIOLATION");
        }
        assert_eq!(json_of(node.client("topic describe a"))["records"], 3);
        assert!(!messages(node.client("topic trim a --before 0"), 0).contains("last values"));
        assert!(messages(node.client("topic trim a --before 1"), 0).contains("last values"));

        run(&node, "topic set a --set cleanup.policy=delete,compact", &[]);
        assert_eq!(try_delete_before(&mut kafka, 1, -1), (0, 2));
    }
}

#[test]
#[ignore = "slow"]
fn a_lag_that_is_raised_is_reported() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let create = "topic create a --set cleanup.policy=compact --set min.compaction.lag.ms=60000";
    for command in [create, "topic describe a"] {
        assert_eq!(messages(node.client(command), 0).matches("raised to 1 hour").count(), 1);
    }
    let unset = "topic set a --unset min.compaction.lag.ms";
    assert!(!messages(node.client(unset), 0).contains("raised"));
}

#[test]
#[ignore = "slow"]
fn trims_by_time_and_reads_to_a_fixed_end_mind_holes() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    fill_and_clean(&node, &mut kafka);
    let warns = |range: &str| {
        let read = node.client(&format!("read --stream a {range}"));
        messages(read, 0).contains("compaction by key")
    };
    for range in ["--to 5", "--to 11", "--from 10 --to 12", "--from 10 --to 501"] {
        assert!(warns(range), "{range}");
    }
    for range in ["--from 0", "--from 10 --to 11", "--from 1099 --to 5000"] {
        assert!(!warns(range), "{range}");
    }

    for (time, first) in [("00.005", 0), ("00.300", 11), ("00.500", 11), ("01.000", 501)] {
        run(&node, &format!("topic trim a --before 1970-01-01T00:00:{time}Z"), &[]);
        assert_eq!(kafka.offset_at("a", -2), (first, -1), "{time}");
    }
}

#[test]
fn delete_records_into_a_hole_keeps_the_later_keys() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    fill_and_clean(&node, &mut kafka);
    run(&node, "topic set a --set cleanup.policy=compact,delete", &[]);
    // Before the first kept record, at both ends of a hole, and inside the last one.
    for first in [5, 11, 499, 700] {
        assert_eq!(delete_before(&mut kafka, first), first);
        assert_eq!(kafka.offset_at("a", -2), (first, -1));
        let kept: Vec<i64> = [10, 500, 1099].into_iter().filter(|one| *one >= first).collect();
        assert_eq!(offsets_from(&mut kafka, first, 1 << 20), kept);
        assert_eq!(kafka.offset_at("a", 0), (kept[0], kept[0]));
        assert_eq!(json_of(node.client("topic describe a"))["records"], kept.len());
        let earlier = kafka.fetch(fetch_request("a", &[first - 1], 1 << 20)).remove(0);
        assert_eq!(earlier.error_code, 1, "OFFSET_OUT_OF_RANGE");
    }
    node.stop();

    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(delete_before(&mut kafka, 600), 700);
    assert_eq!(offsets_from(&mut kafka, 700, 1 << 20), [1099]);
}

#[test]
#[ignore = "slow"]
fn all_readers_get_past_the_marker_of_an_erased_key() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    for (offset, key) in [(0, "stays"), (1, "goes")] {
        let keyed = Record { key: Some(Bytes::from(key)), ..record(key) };
        assert_eq!(kafka.produce("a", 0, &keyed), (0, offset));
    }
    run(&node, "topic erase a --key goes --confirm --timeout 120", &[]);
    let backup = scratch.path().join("backup");
    stdout_of(node.client("backup").arg("--to").arg(&backup));
    let mut restore = node.client("restore --topic a --as copy --confirm");
    stdout_of(restore.arg("--from").arg(&backup).arg("--dir").arg(scratch.path().join("restored")));

    for topic in ["a", "copy"] {
        for (from, expected) in [(0, &[(0, false), (2, true)][..]), (1, &[(2, true)][..])] {
            let partition = kafka.fetch(fetch_request(topic, &[from], 1 << 20)).remove(0);
            let records = records_in(&partition);
            let kinds: Vec<_> = records.iter().map(|found| (found.offset, found.control)).collect();
            assert_eq!((&kinds[..], partition.high_watermark), (expected, 3));
        }
    }
    assert_eq!(node.get("/v1/stream/a?offset=-1"), Ok((200, "stays".to_owned())));
    let (_, batch) = node.get("/v1/streams/a/records?seq_num=1").unwrap();
    let batch: Value = serde_json::from_str(&batch).unwrap();
    assert_eq!(batch["records"][0]["seq_num"], 2);
    assert_eq!(batch["records"][0]["headers"], json!([["", "trim"]]));
    let mut work = node.client("work --stream a --consumer worker --once");
    assert_eq!(stdout_of(work.args(["--", "cat"])), b"stays\n");
    assert_eq!(info(&node, "a")["consumers"][0]["next"], 3);

    for (offset, lag) in [(0, 3), (1, 0)] {
        assert_eq!(kafka.commit(("", -1), "copy", offset), 0);
        assert_eq!(kafka.committed("copy").unwrap().0, offset);
        assert_eq!(info(&node, "copy")["consumers"][0]["lag"], lag);
    }
}
