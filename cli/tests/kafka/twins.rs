//! The same requests go to a server at format level 9, which stores ordinary records, and to one at
//! level 10, which stores bundles. No reader may see a difference.
//!
//! The two servers differ in their LSNs and in their clocks, so [`Twin::normalize`] hides those.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use cairnlog_replication::{Client, ClientConfig, StreamReadOptions};
use kafka_protocol::records::{Compression, Record};
use serde_json::{Value, json};

use super::batches::{
    BATCH_RECORDS, FIRST_TIMESTAMP, batches_with_bundles, content, encoded, fetched, orders,
};
use super::client::{Connection, fetch_request, produce_request, text};
use super::transactions::producer::Producer;
use super::{KAFKA, json_of, run};
use crate::common::releases::HELD;
use crate::common::serving::{Node, serve_directory};
use crate::common::{Scratch, cairnlog, stdout_of};
use crate::http::s2::ask;

/// Each topic has one partition, and gets one batch in each of these codecs.
const CODECS: [Compression; 4] =
    [Compression::Lz4, Compression::None, Compression::Zstd, Compression::Gzip];
/// The number of these records.
const FILLED: i32 = 4 * BATCH_RECORDS;
/// The first, a middle and the last offset of a batch.
const STARTS: [i64; 4] = [0, 40, 57, 119];
const TOPIC: &str = "orders";

/// What each reader gets, by the name of the reader.
type View = BTreeMap<String, Vec<Value>>;

struct Twin {
    node: Option<Node>,
    flags: Vec<&'static str>,
    directory: PathBuf,
    started_ms: i64,
    scratch: Scratch,
}

fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis().try_into().unwrap()
}

fn json_lines(command: &mut Command) -> Vec<Value> {
    let output = stdout_of(command.args(["--format", "json"]));
    serde_json::Deserializer::from_slice(&output).into_iter().map(Result::unwrap).collect()
}

impl Twin {
    fn new(flags: &[&'static str]) -> Twin {
        let scratch = Scratch::new();
        let flags = [&KAFKA[..], flags].concat();
        let directory = scratch.log();
        let mut twin = Twin { node: None, flags, directory, started_ms: now_ms(), scratch };
        twin.start();
        twin
    }

    fn start(&mut self) {
        self.node = Some(serve_directory(&self.directory, &self.flags));
    }

    fn stop(&mut self) {
        self.node.take().unwrap().stop();
    }

    fn node(&self) -> &Node {
        self.node.as_ref().unwrap()
    }

    fn run(&self, command: &str) {
        run(self.node(), command, &[]);
    }

    fn produce(&self, records: &[Record], codec: Compression) {
        let request = produce_request(TOPIC, 0, encoded(records, codec));
        let response = Connection::to(self.node()).call(9, request);
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    }

    /// Sends a batch in the producer's transaction. `first` is the producer's next sequence.
    fn transact(producer: &mut Producer, first: i32, codec: Compression) {
        let mut records = orders(first..first + BATCH_RECORDS);
        for record in &mut records {
            record.transactional = true;
            record.producer_id = producer.producer_id;
            record.producer_epoch = producer.epoch;
        }
        assert_eq!(producer.try_add(TOPIC, 0), 0);
        let request = produce_request(TOPIC, 0, encoded(&records, codec));
        let request = request.with_transactional_id(Some(text(&producer.id).into()));
        let response = producer.kafka.call(9, request);
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    }

    fn lsn_at(&self, offset: i32) -> Value {
        let read = format!("read --stream {TOPIC} --from {offset} --count 1");
        json_of(self.node().client(&read))["lsn"].clone()
    }

    fn back_up(&self) -> PathBuf {
        let backup = self.scratch.path().join("backup");
        stdout_of(self.node().client("backup").arg("--to").arg(&backup));
        backup
    }

    fn view(&self, topic: &str) -> View {
        let mut view = View::new();
        let info = json_of(self.node().client(&format!("stream info {topic}")));
        let first = info["first_sequence"].as_i64().unwrap();
        view.insert("ends".to_owned(), vec![first.into(), info["next_sequence"].clone()]);
        for start in STARTS.map(|start| start.max(first)) {
            for isolation in [0, 1] {
                let records = self.over_kafka(topic, start, isolation);
                view.insert(format!("Fetch from {start}, isolation {isolation}"), records);
            }
            let path = format!("streams/{topic}/records?seq_num={start}");
            let (code, body) = ask(self.node(), "GET", &path, Value::Null);
            assert_eq!(code, 200, "{body}");
            let records = body["records"].as_array().cloned().unwrap();
            view.insert(format!("HTTP from {start}"), records);
        }
        view.insert("searches by time".to_owned(), self.searches(topic));
        view.insert("Rust client".to_owned(), self.with_rust_client(topic));
        for flags in ["--stable=false", "--last 50", "--key customer-2"] {
            let mut read = self.node().client(&format!("read --topic {topic} {flags}"));
            view.insert(format!("read {flags}"), json_lines(&mut read));
        }
        let mut read = cairnlog(&format!("read --stream {topic}"), &self.directory);
        view.insert("read --dir".to_owned(), json_lines(&mut read));
        view.values_mut().flatten().for_each(|value| self.normalize(value));
        view
    }

    /// Reads to the end, with a limit that ends a response within a batch.
    fn over_kafka(&self, topic: &str, start: i64, isolation: i8) -> Vec<Value> {
        let mut kafka = Connection::to(self.node());
        let mut seen = Vec::new();
        let mut next = start;
        loop {
            let request = fetch_request(topic, &[next], 20_000).with_isolation_level(isolation);
            let partition = kafka.fetch(request).remove(0);
            let records = fetched(&partition);
            let Some(last) = records.last() else {
                let stable_end = partition.last_stable_offset;
                seen.push(json!([partition.error_code, stable_end, partition.high_watermark]));
                return seen;
            };
            assert!(last.offset >= next, "the Fetch from {next} ends at {}", last.offset);
            next = last.offset + 1;
            for record in &records {
                seen.push(if record.control {
                    record.offset.into()
                } else {
                    content(record).into()
                });
            }
        }
    }

    fn searches(&self, topic: &str) -> Vec<Value> {
        let mut kafka = Connection::to(self.node());
        let mut found = Vec::new();
        for time in (FIRST_TIMESTAMP..FIRST_TIMESTAMP + 1800).step_by(170) {
            let path = format!("streams/{topic}/records?timestamp={time}&count=1");
            let (_, body) = ask(self.node(), "GET", &path, Value::Null);
            found.push(json!([kafka.offset_at(topic, time), body["records"][0]["seq_num"]]));
        }
        found
    }

    fn with_rust_client(&self, topic: &str) -> Vec<Value> {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let client = Client::connect(ClientConfig::new([&self.node().quic])).await.unwrap();
            let mut reader = client.read_stream(topic, StreamReadOptions::default()).await.unwrap();
            let mut seen = Vec::new();
            while let Some(found) = reader.next_record().await.unwrap() {
                let record = &found.record;
                seen.push(json!({
                    "sequence": found.sequence,
                    "stream_time_ms": record.stream_time_ms(),
                    "timestamp": record.envelope().timestamp(),
                    "envelope": hex::encode(record.envelope().encoded()),
                    "data": String::from_utf8_lossy(record),
                }));
            }
            seen
        })
    }

    /// Removes LSNs and epochs, and replaces each reading of the server's clock.
    fn normalize(&self, value: &mut Value) {
        let clock = self.started_ms..=now_ms();
        let is_clock = |value: &Value| value.as_i64().is_some_and(|time| clock.contains(&time));
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.normalize(item)),
            Value::Object(fields) => {
                if fields.get("stream_time_ms").is_some_and(is_clock) {
                    // The envelope contains that time.
                    fields.retain(|name, _| !name.starts_with("envelope"));
                }
                fields.retain(|name, _| name != "lsn" && name != "epoch");
                fields.values_mut().for_each(|field| self.normalize(field));
            }
            _ if is_clock(value) => *value = "the clock".into(),
            _ => {}
        }
    }
}

struct Twins {
    level_9: Twin,
    level_10: Twin,
}

impl Twins {
    /// Both have the topic with this `compression.type`, and its first [`FILLED`] orders.
    fn filled(compression_type: &str) -> Twins {
        let mut twins = Twins { level_9: Twin::new(&HELD), level_10: Twin::new(&[]) };
        twins.each(|twin| {
            let configs = [("compression.type", compression_type)];
            assert_eq!(Connection::to(twin.node()).create(TOPIC, 1, &configs), 0);
            for (batch, codec) in orders(0..FILLED).chunks(BATCH_RECORDS as usize).zip(CODECS) {
                twin.produce(batch, codec);
            }
        });
        twins.assert_bundles(CODECS.len());
        twins
    }

    fn each(&mut self, mut step: impl FnMut(&mut Twin)) {
        step(&mut self.level_9);
        step(&mut self.level_10);
    }

    #[track_caller]
    fn assert_bundles(&self, count: usize) {
        assert_eq!(batches_with_bundles(&self.level_9.directory), 0);
        assert_eq!(batches_with_bundles(&self.level_10.directory), count);
    }

    /// Returns the offsets that the Rust client gets.
    #[track_caller]
    fn assert_equal(&self, topic: &str) -> Vec<i32> {
        let expected = self.level_9.view(topic);
        let got = self.level_10.view(topic);
        assert!(got.keys().eq(expected.keys()), "{:?} for {:?}", got["ends"], expected["ends"]);
        for (reader, records) in &got {
            for (record, wanted) in records.iter().zip(&expected[reader]) {
                assert_eq!(record, wanted, "{reader}");
            }
            assert_eq!(records.len(), expected[reader].len(), "{reader}");
        }
        let offset = |record: &Value| record["sequence"].as_i64().unwrap().try_into().unwrap();
        got["Rust client"].iter().map(offset).collect()
    }
}

#[test]
fn readers_get_the_same_records_also_after_a_crash() {
    let mut twins = Twins::filled("producer");
    let sent: Vec<Value> = orders(0..FILLED).iter().map(|order| content(order).into()).collect();
    assert_eq!(twins.level_10.over_kafka(TOPIC, 0, 0)[..sent.len()], sent);

    // The server's clock caps the stream time of this timestamp.
    let mut ahead = orders(0..BATCH_RECORDS);
    ahead[20].timestamp = now_ms() + 1_800_000;
    twins.each(|twin| {
        twin.produce(&orders(7..8), Compression::None);
        twin.produce(&ahead, Compression::Lz4);
    });
    twins.assert_bundles(CODECS.len() + 1);
    let bytes = |twin: &Twin| json_of(twin.node().client("stream info orders"))["bytes"].clone();
    assert_eq!(bytes(&twins.level_10), bytes(&twins.level_9));

    twins.each(|twin| {
        twin.node.take().unwrap().kill();
        twin.start();
    });
    assert_eq!(twins.assert_equal(TOPIC), Vec::from_iter(0..FILLED + 1 + BATCH_RECORDS));
}

#[test]
#[ignore = "slow"]
fn a_trim_ends_within_a_batch() {
    let mut twins = Twins::filled("lz4");
    twins.each(|twin| twin.run("stream trim orders --before 17"));
    assert_eq!(twins.assert_equal(TOPIC), Vec::from_iter(17..FILLED));

    twins.each(|twin| {
        twin.run("stream trim orders --before 63");
        twin.run("stream erase --confirm --timeout 120");
    });
    assert_eq!(twins.assert_equal(TOPIC), Vec::from_iter(63..FILLED));
}

#[test]
#[ignore = "slow"]
fn transactions_commit_abort_and_stay_open() {
    let mut twins = Twins::filled("zstd");
    twins.each(|twin| {
        let mut producer = Producer::init(twin.node(), "shop");
        Twin::transact(&mut producer, 0, Compression::Lz4);
        producer.abort();
        Twin::transact(&mut producer, BATCH_RECORDS, Compression::None);
        producer.commit();
        Twin::transact(&mut producer, 2 * BATCH_RECORDS, Compression::Zstd);
    });
    twins.assert_bundles(CODECS.len() + 3);
    let committed = FILLED + BATCH_RECORDS + 1..FILLED + 2 * BATCH_RECORDS + 1;
    let offsets = twins.assert_equal(TOPIC);
    assert!(committed.clone().all(|offset| offsets.contains(&offset)), "{offsets:?}");
    assert!(!offsets.contains(&FILLED) && !offsets.contains(&(committed.end + 1)), "{offsets:?}");

    // A new producer with the same id aborts the open transaction.
    twins.each(|twin| {
        Producer::init(twin.node(), "shop");
        twin.produce(&orders(0..BATCH_RECORDS), Compression::None);
    });
    twins.assert_equal(TOPIC);
}

#[test]
#[ignore = "slow"]
fn erasures_leave_the_same_records_and_times() {
    let mut twins = Twins::filled("producer");
    let mut kept = Vec::from_iter(0..FILLED);
    // The first record of the topic has the first key.
    for key in ["customer-0", "customer-1"] {
        let erase = format!("stream erase orders --key {key} --confirm --timeout 120");
        twins.each(|twin| twin.run(&erase));
        kept.retain(|offset| orders(*offset..offset + 1)[0].key != Some(key.into()));
        let mut offsets = twins.assert_equal(TOPIC);
        // Each erasure adds a command.
        offsets.retain(|offset| *offset < FILLED);
        assert_eq!(offsets, kept);
    }
    assert_ne!(batches_with_bundles(&twins.level_10.directory), 0);
}

#[test]
#[ignore = "slow"]
fn a_rollback_ends_at_or_within_a_batch() {
    let mut twins = Twins::filled("producer");
    for offset in [3 * BATCH_RECORDS, 2 * BATCH_RECORDS + 17] {
        twins.each(|twin| {
            let rollback = format!("rollback --to-lsn {}", twin.lsn_at(offset));
            twin.stop();
            stdout_of(&mut cairnlog(&rollback, &twin.directory));
            twin.start();
            twin.produce(&orders(0..BATCH_RECORDS), Compression::Lz4);
        });
        let offsets = twins.assert_equal(TOPIC);
        // A rollback removes whole appends.
        let kept = offset - offset % BATCH_RECORDS;
        assert_eq!(offsets, Vec::from_iter(0..kept + BATCH_RECORDS));
    }
}

#[test]
#[ignore = "slow"]
fn a_log_and_a_topic_are_restored() {
    let mut twins = Twins::filled("lz4");
    twins.each(|twin| {
        twin.run("stream trim orders --before 17");
        let backup = twin.back_up();
        twin.stop();
        twin.directory = twin.scratch.path().join("restored");
        stdout_of(cairnlog("restore", &twin.directory).arg("--from").arg(&backup));
        twin.start();

        let mut restore = twin.node().client("restore --topic orders --as copy");
        restore.arg("--from").arg(&backup);
        stdout_of(restore.arg("--dir").arg(twin.scratch.path().join("spool")));
    });
    twins.assert_bundles(CODECS.len());
    for topic in [TOPIC, "copy"] {
        assert_eq!(twins.assert_equal(topic), Vec::from_iter(17..FILLED));
    }
}
