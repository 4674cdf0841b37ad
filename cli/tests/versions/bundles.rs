//! A cluster of the last release is upgraded while a Kafka producer sends large batches.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::time::Duration;

use kafka_protocol::records::{Compression, Record};

use super::level::wait_for_level_10;
use crate::common::releases::released;
use crate::common::replicas::{Cluster, Loopback, NODES};
use crate::common::serving::{Node, eventually};
use crate::common::{of_program, stdout_of};
use crate::kafka::batches::{BATCH_RECORDS, batches_with_bundles, content, encoded, orders};
use crate::kafka::client::{Connection, fetch_request, kafka_address, produce_request, records_in};

const TOPIC: &str = "orders";
const CODECS: [Compression; 3] = [Compression::Lz4, Compression::None, Compression::Zstd];
/// Keeps the topic small.
const SEND_INTERVAL: Duration = Duration::from_millis(30);

/// An idempotent producer that sends to each node in turn, so followers forward its batches.
#[derive(Default)]
struct Load {
    addresses: Mutex<Vec<String>>,
    acknowledged: AtomicI32,
    is_stopped: AtomicBool,
}

impl Load {
    fn run(&self) {
        let mut attempts = 0;
        for codec in CODECS.into_iter().cycle() {
            if self.is_stopped.load(Ordering::SeqCst) {
                return;
            }
            let first = self.acknowledged.load(Ordering::SeqCst);
            let numbered = |order| Record { producer_id: 7, producer_epoch: 0, ..order };
            let records: Vec<Record> =
                orders(first..first + BATCH_RECORDS).into_iter().map(numbered).collect();
            // With four steps for three codecs, each node gets each codec.
            attempts += usize::from(codec == Compression::Lz4);
            let offset = eventually("an acknowledged batch", || {
                attempts += 1;
                let addresses = self.addresses.lock().unwrap().clone();
                send(&addresses[attempts % addresses.len()], encoded(&records, codec))
            });
            assert_eq!(offset, i64::from(first));
            self.acknowledged.store(first + BATCH_RECORDS, Ordering::SeqCst);
            std::thread::sleep(SEND_INTERVAL);
        }
    }

    /// Waits until the nodes that run now have stored further batches.
    fn continue_at(&self, cluster: &Cluster<Loopback>) {
        *self.addresses.lock().unwrap() = cluster.nodes.values().map(kafka_address).collect();
        let wanted = self.acknowledged.load(Ordering::SeqCst) + 9 * BATCH_RECORDS;
        eventually("further batches", || match self.acknowledged.load(Ordering::SeqCst) {
            records if records >= wanted => Ok(()),
            records => Err(format!("{records} of {wanted} records")),
        });
    }
}

/// Stops the load, also if the test fails.
struct StopOnDrop<'a>(&'a Load);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::SeqCst);
    }
}

fn send(address: &str, batch: Vec<u8>) -> Result<i64, String> {
    let mut kafka = Connection::at(address).map_err(|error| error.to_string())?;
    let response = kafka.try_call(9, produce_request(TOPIC, 0, batch)).ok_or("no response")?;
    let partition = &response.responses[0].partition_responses[0];
    if partition.error_code == 0 {
        Ok(partition.base_offset)
    } else {
        Err(format!("{partition:?}"))
    }
}

/// A consumer without codecs, such as kafkajs, must still read a topic of the last release.
fn assert_fetched_uncompressed(node: &Node, expected: &[Record]) {
    let mut kafka = Connection::to(node);
    let mut rest = expected;
    while let Some(next) = rest.first() {
        let partition = kafka.fetch(fetch_request(TOPIC, &[next.offset], 1 << 20)).remove(0);
        let records = records_in(&partition);
        assert!(!records.is_empty(), "{partition:?}");
        let (wanted, later) = rest.split_at(records.len());
        assert!(records.iter().map(content).eq(wanted.iter().map(content)), "{}", next.offset);
        rest = later;
    }
}

fn upgrade_under(load: &Load, cluster: &mut Cluster<Loopback>) {
    load.continue_at(cluster);
    for number in 1..=NODES {
        assert_eq!(batches_with_bundles(&cluster.directory(1)), 0, "an old node still runs");
        cluster.nodes.remove(&number).unwrap().stop();
        cluster.programs.remove(&number);
        cluster.start(number);
        cluster.nodes[&number].wait_until_ready();
        load.continue_at(cluster);
        cluster.lead(1, number);
        load.continue_at(cluster);
    }
    wait_for_level_10(cluster, &[1, 2, 3]);
    load.continue_at(cluster);

    let leader = cluster.leader();
    cluster.kill(leader);
    load.continue_at(cluster);
    cluster.start(leader);
    cluster.nodes[&leader].wait_until_ready();
}

#[test]
#[ignore = "deep: upgrades from the last release"]
fn large_batches_become_bundles_when_the_last_node_is_upgraded() {
    let mut cluster = Cluster::prepared(Loopback, &["--kafka", "127.0.0.1:0"]);
    cluster.programs = (1..=NODES).map(|number| (number, released())).collect();
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    eventually("a topic", || {
        match Connection::to(&cluster.nodes[&cluster.leader()]).create(TOPIC, 1, &[]) {
            0 => Ok(()),
            code => Err(code.to_string()),
        }
    });

    let addresses = Mutex::new(cluster.nodes.values().map(kafka_address).collect());
    let load = Load { addresses, ..Load::default() };
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&load);
        scope.spawn(|| load.run());
        upgrade_under(&load, &mut cluster);
    });

    let leader = cluster.leader();
    cluster.wait_until_equal(leader);
    let expected = orders(0..load.acknowledged.into_inner());
    assert_fetched_uncompressed(&cluster.nodes[&leader], &expected);
    let mut lines = Vec::new();
    for order in &expected {
        lines.extend(order.value.iter().flatten());
        lines.push(b'\n');
    }
    for number in 1..=NODES {
        assert_ne!(batches_with_bundles(&cluster.directory(number)), 0, "node {number}");
        let mut read = cluster.client("read --stream orders", &[number]);
        assert!(stdout_of(&mut of_program(&released(), &read)) == lines, "node {number}");
        assert!(stdout_of(&mut read) == lines, "node {number}");
    }
    cluster.stop_and_compare(leader);
}
