//! Links that lose, damage or duplicate packets, carry only short ones, or are slow (rows N1, N3,
//! N7, N8): throughput and memory under these faults.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::common::load::rate;
use crate::common::replicas::{Cluster, NODES, Placement};
use crate::common::serving::{text, within};
use crate::common::{Running, SEGMENT};
use crate::netns::cases_distance::link_metric;
use crate::netns::cases_storms::number;
use crate::netns::network::{Fault, HEALED, Host, Network, network, one_way, three_nodes};
use crate::netns::producer::{Producer, SLOW_RECORD_BYTES, compare};

/// All nodes and the client.
const ALL: [Host; 4] = [Host::Node(1), Host::Node(2), Host::Node(3), Host::Client];

/// This many records must be acknowledged within `LOSSY_MOST`. The loss lasts for at least
/// `LOSSY_LEAST`.
const LOSSY_RECORDS: u64 = 300;
const LOSSY_MOST: Duration = Duration::from_secs(30);
const LOSSY_LEAST: Duration = Duration::from_secs(6);

#[test]
#[ignore = "long: needs root and network namespaces"]
fn n1_a_fifth_of_all_packets_is_lost() {
    let cluster = three_nodes(&SEGMENT);
    let producer = Producer::start(&cluster, "a", Host::Client);
    producer.wait_for(100, HEALED);
    cluster.placement.set(&one_way(&ALL, &ALL, Fault::Lose(20)));
    let start = Instant::now();
    let before = producer.acknowledged();
    producer.wait_for(LOSSY_RECORDS, LOSSY_MOST);
    // Congestion control takes the loss for full queues, and slows down further.
    while start.elapsed() < LOSSY_LEAST {
        producer.wait_for(1, LOSSY_MOST);
    }
    println!("{} records in {:?}", producer.acknowledged() - before, start.elapsed());
    let known = producer.end();
    cluster.wait_until_equal_within(1, 2 * HEALED);
    println!("{} packets were lost", cluster.placement.heal());
    compare(cluster, 1, &[&known], &[]);
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn n3_n8_damaged_and_doubled_packets_change_nothing() {
    let cluster = three_nodes(&SEGMENT);
    let producer = Producer::start(&cluster, "a", Host::Client);
    let mut rules = one_way(&ALL, &ALL, Fault::Damage(5));
    rules.extend(one_way(&ALL, &ALL, Fault::Duplicate(20)));
    cluster.placement.set(&rules);
    producer.wait_for(1000, Duration::from_secs(30));
    let known = producer.end();
    cluster.wait_until_equal_within(1, HEALED);
    println!("{} packets were damaged or doubled", cluster.placement.heal());
    compare(cluster, 1, &[&known], &[]);
}

/// A packet that every QUIC path carries, with its UDP and IP headers. The connections have found
/// that longer ones work.
const SHORT_BYTES: u32 = 1240;

#[test]
#[ignore = "needs root and network namespaces"]
fn n1_long_packets_are_lost() {
    let cluster = three_nodes(&SEGMENT);
    let producer = Producer::with(&cluster, "a", Host::Client, 4 << 10);
    producer.wait_for(500, HEALED);
    cluster.placement.set(&one_way(&ALL, &ALL, Fault::DropLong(SHORT_BYTES)));
    producer.wait_for(500, HEALED);
    let known = producer.end();
    cluster.wait_until_equal_within(1, HEALED);
    println!("{} packets were too long", cluster.placement.heal());
    compare(cluster, 1, &[&known], &[]);
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn large_writes_are_compressed_for_the_followers() {
    const RECORD_BYTES: usize = 100_000;
    let cluster = three_nodes(&[]);
    let producer = Producer::with(&cluster, "a", Host::Client, RECORD_BYTES);
    producer.wait_for(200, HEALED);
    let known = producer.end();
    cluster.wait_until_equal(1);
    // Uncompressed, the records would need more.
    let full_packets = (200 * RECORD_BYTES / 1500) as f64;
    for follower in [2, 3] {
        let packets = link_metric(&cluster, 1, follower, "sent_packets_total");
        assert!(packets > 0.0 && packets < full_packets / 2.0, "{packets} to node {follower}");
    }
    compare(cluster, 1, &[&known], &[]);
}

/// Time for the backlog below on a busy disk.
const BUSY: Duration = Duration::from_secs(300);
/// Half a megabyte a second.
const SLOW_BITS_PER_SECOND: u64 = 4_000_000;
/// A window that is small compared to the other buffers. Those of compression would count against
/// [`MEMORY_BYTES`].
const SLOW_FLAGS: [&str; 4] = ["--window-bytes", "1MiB", "--pack", "off"];
/// Much more than the leader may keep in memory for one follower.
const BACKLOG_BYTES: u64 = 48 << 20;
/// The memory that the leader may take after its start: records in flight to the disk, the newest
/// records, and the windows. A busy machine needs twice as much as an idle one. A leader that kept
/// the backlog would need more.
const MEMORY_BYTES: u64 = 40 << 20;

#[test]
#[ignore = "long: needs root and network namespaces"]
fn n7_a_slow_follower_delays_no_append() {
    let cluster = three_nodes(&SLOW_FLAGS);
    let producer = Producer::with(&cluster, "a", Host::Client, SLOW_RECORD_BYTES);
    producer.wait_for(100, HEALED);
    let memory_before = memory_bytes(&cluster, 1);
    cluster.placement.slow(Host::Node(3), SLOW_BITS_PER_SECOND);
    let start = Instant::now();
    let before = producer.acknowledged();
    let mut looks = 0;
    let mut missed = 0;
    let mut memory = 0;
    // The backlog only grows if the leader does not wait for the slow follower.
    within(BUSY, "a backlog", || {
        let (code, reason) =
            cluster.placement.at_node(3, || cluster.nodes[&3].get("/readyz")).unwrap();
        memory = memory_bytes(&cluster, 1).max(memory);
        let slow = follower(&cluster.status(1), 3);
        if code != 200 || slow["connected"] != true {
            println!("node 3: {reason} {slow}");
            missed += 1;
        }
        looks += 1;
        // A fast machine appends the backlog in less than a second.
        let is_behind = slow["behind_bytes"].as_u64().unwrap() >= BACKLOG_BYTES
            && slow["behind_ms"].as_u64().unwrap() > 1200;
        if is_behind { Ok(()) } else { Err(slow.to_string()) }
    });
    let records = producer.acknowledged() - before;
    let bytes_per_second =
        (records * SLOW_RECORD_BYTES as u64) as f64 / start.elapsed().as_secs_f64();
    let memory = memory.saturating_sub(memory_before);
    println!(
        "{bytes_per_second:.0} bytes a second; {memory} bytes of memory; {missed} of {looks} missed"
    );
    assert!(memory < MEMORY_BYTES, "{memory}");
    // Heartbeats arrive beside the log data, except when the machine is busy.
    assert!(missed * 10 <= looks, "the follower missed the leader: {missed} of {looks}");
    let mut status = cluster.client("status", &[1]);
    status.args(["--format", "json"]);
    let told = text(cluster.placement.at(Host::Client, || status.output()).unwrap());
    let told = follower(&serde_json::from_str(&told).unwrap(), 3);
    assert!(told["behind_ms"].as_u64().unwrap() > 1000, "{told}");

    cluster.placement.unlimit(Host::Node(3));
    let healed = Instant::now();
    let known = producer.end();
    // Only a busy machine can bring appends near their deadline.
    assert!(known.in_doubt() <= 256, "{} appends came near their deadline", known.in_doubt());
    // May take as long as a busy disk needs for the backlog.
    cluster.wait_until_equal(1);
    println!("all there after {:?}", healed.elapsed());
    compare(cluster, 1, &[&known], &[]);
}

/// Rows N7 and I6.
#[test]
#[ignore = "long: needs root and network namespaces"]
fn n7_a_slow_reader_takes_no_memory() {
    let cluster = three_nodes(&SLOW_FLAGS);
    let producer = Producer::with(&cluster, "a", Host::Other, SLOW_RECORD_BYTES);
    producer.wait_for(100, HEALED);
    let memory_before = memory_bytes(&cluster, 1);
    cluster.placement.slow(Host::Client, SLOW_BITS_PER_SECOND);
    let mut follow = cluster.client("read", &[1]);
    follow.args(["--follow", "--from", "1"]);
    let mut reading = cluster.placement.at(Host::Client, || Running::start(&mut follow));
    // The first record has arrived. The rest is in flight while the log grows.
    assert!(reading.read_line().starts_with("a "));
    let start = cluster.status(1)["commit_lsn"].as_u64().unwrap();
    let records = BACKLOG_BYTES / SLOW_RECORD_BYTES as u64;
    let mut memory = 0;
    within(BUSY, "a log that has grown", || {
        memory = memory_bytes(&cluster, 1).max(memory);
        let now = cluster.status(1)["commit_lsn"].as_u64().unwrap();
        if now >= start + records { Ok(()) } else { Err(format!("{start} to {now}")) }
    });
    let memory = memory.saturating_sub(memory_before);
    println!("{memory} bytes of memory");
    assert!(memory < MEMORY_BYTES, "{memory}");
    assert!(reading.child.try_wait().unwrap().is_none(), "the reader still runs");
    drop(reading);
    let known = producer.end();
    // Only a busy machine can bring appends near their deadline.
    assert!(known.in_doubt() <= 256, "{} appends came near their deadline", known.in_doubt());
    compare(cluster, 1, &[&known], &[]);
}

/// The status of a follower, from its leader.
fn follower(status: &Value, number: usize) -> Value {
    let mut followers = status["followers"].as_array().unwrap().iter();
    followers.find(|follower| follower["node_id"] == number).unwrap().clone()
}

/// Anonymous memory of a node, without mapped files.
fn memory_bytes(cluster: &Cluster<Network>, number: usize) -> u64 {
    let path = format!("/proc/{}/status", cluster.nodes[&number].id());
    let status = std::fs::read_to_string(path).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
}

/// Measures appends to one log, and to three that have their leaders on different nodes.
#[test]
#[ignore = "deep: measures, with CAIRNLOG_ROUNDS"]
fn n7_three_logs_share_slow_links() {
    let network = network();
    let cluster = Cluster::automatic(network, &["--retain-bytes", "1GiB"]);
    cluster.leader();
    cluster.make_three_logs();
    (1..=NODES).for_each(|number| cluster.placement.slow(Host::Node(number), 100_000_000));
    for _ in 0..number("CAIRNLOG_ROUNDS").unwrap_or(1) {
        let bench = || cluster.client("bench", &[1, 2, 3]);
        let rate = |logs: &[usize]| cluster.placement.at(Host::Client, || rate(bench, logs, 5));
        let one = rate(&[1]);
        let three = rate(&[1, 2, 3]);
        println!("| 100 Mbit/s | one log {one:.0}/s | three {three:.0}/s | {:.2}x |", three / one);
    }
}
