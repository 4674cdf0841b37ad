//! Zones as racks, and where a consumer with `client.rack` reads.

use std::os::unix::fs::symlink;
use std::time::{Duration, Instant};

use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::DescribeClusterRequest;
use kafka_protocol::messages::fetch_response::PartitionData;

use super::client::{Connection, fetch_request, record, records_in, text};
use super::{KAFKA, create_topic};
use crate::common::Scratch;
use crate::common::mounted::Mounted;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};

const NO_REPLICA: i32 = -1;

fn prepare(flags: &[&str]) -> Cluster<Loopback> {
    Cluster::prepared(Loopback, &[&KAFKA[..], &["--coordination", "manual"], flags].concat())
}

/// Node 1 leads in the west, node 2 has no zone, and node 3 is in the east. The topic `a` has one
/// record.
fn start(cluster: &mut Cluster<Loopback>) {
    cluster.start_with(1, &["--zone", "west"]);
    cluster.start(2);
    cluster.start_with(3, &["--zone", "east"]);
    cluster.promote(1);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    create_topic(&cluster.nodes[&1], "a");
    assert_eq!(Connection::to(&cluster.nodes[&1]).produce("a", 0, &record("x")), (0, 0));
}

fn fetch(node: &Node, rack: &str, offset: i64) -> PartitionData {
    let request = fetch_request("a", &[offset], 1).with_rack_id(text(rack));
    Connection::to(node).fetch(request).remove(0)
}

/// The error code, the preferred replica and the number of records.
fn summary(partition: &PartitionData) -> (i16, i32, usize) {
    (partition.error_code, partition.preferred_read_replica.0, records_in(partition).len())
}

fn wait_for(node: &Node, rack: &str, wanted: (i16, i32, usize)) {
    eventually("another response to a Fetch", || match summary(&fetch(node, rack, 0)) {
        found if found == wanted => Ok(()),
        found => Err(format!("{found:?} instead of {wanted:?}")),
    });
}

/// KAFKAZONES-1.
#[test]
#[ignore = "slow"]
fn a_consumer_is_sent_to_the_follower_in_its_zone() {
    let mut cluster = prepare(&[]);
    start(&mut cluster);
    let leader = &cluster.nodes[&1];
    wait_for(leader, "east", (0, 3, 0));

    let mut kafka = Connection::to(leader);
    let racks = [Some(text("west")), None, Some(text("east"))];
    eventually("three brokers with their racks", || {
        let metadata = kafka.metadata(Some("a"));
        let described = kafka.call(0, DescribeClusterRequest::default());
        let partition = &metadata.topics[0].partitions[0];
        let is_complete = metadata.brokers.iter().map(|broker| &broker.rack).eq(&racks)
            && described.brokers.iter().map(|broker| &broker.rack).eq(&racks)
            && partition.isr_nodes.contains(&3.into());
        if is_complete { Ok(()) } else { Err(format!("{metadata:?}, {described:?}")) }
    });

    for rack in ["west", "north", ""] {
        assert_eq!(summary(&fetch(leader, rack, 0)), (0, NO_REPLICA, 1), "{rack:?}");
    }
    wait_for(&cluster.nodes[&3], "east", (0, NO_REPLICA, 1));
    wait_for(&cluster.nodes[&2], "east", (0, 3, 0));
    wait_for(&cluster.nodes[&2], "west", (0, 1, 0));
    let out_of_range = (Error::OffsetOutOfRange.code(), NO_REPLICA, 0);
    assert_eq!(summary(&fetch(leader, "east", 2)), out_of_range);

    eventually("a replica for a consumer at the end, without a wait for records", || {
        let waiting = fetch_request("a", &[1], 1).with_min_bytes(1).with_max_wait_ms(10_000);
        let start = Instant::now();
        let found = summary(&kafka.fetch(waiting.with_rack_id(text("east")))[0]);
        let has_waited = start.elapsed() >= Duration::from_secs(10);
        if found == (0, 3, 0) && !has_waited { Ok(()) } else { Err(format!("{found:?}")) }
    });

    cluster.kill(3);
    for node in cluster.nodes.values() {
        wait_for(node, "east", (0, NO_REPLICA, 1));
    }
}

/// KAFKAZONES-2.
#[test]
#[ignore = "needs root"]
fn a_follower_that_lags_sends_consumers_back() {
    let scratch = Scratch::new();
    let disk = Mounted::in_memory(scratch.path(), 24 << 20);
    // Fixed, uncompressed segments fill the small disk predictably.
    let mut cluster = prepare(&["--segment-bytes", "1MiB", "--pack", "off"]);
    std::fs::create_dir(disk.folder().join("log")).unwrap();
    symlink(disk.folder().join("log"), cluster.directory(3)).unwrap();
    start(&mut cluster);
    let (leader, follower) = (&cluster.nodes[&1], &cluster.nodes[&3]);
    wait_for(leader, "east", (0, 3, 0));

    let ballast = disk.folder().join("ballast");
    std::fs::write(&ballast, vec![1; 24 << 20]).unwrap_err();
    let mut producer = Connection::to(leader);
    let long = record(&"x".repeat(50_000));
    for _ in 0..240 {
        assert_eq!(producer.produce("a", 0, &long).0, 0);
    }
    eventually("the leader for an offset that the follower lacks", || {
        let (code, replica, _) = summary(&fetch(follower, "east", 240));
        assert_eq!(code, 0);
        if replica == 1 { Ok(()) } else { Err("records".to_owned()) }
    });
    wait_for(leader, "east", (0, NO_REPLICA, 1));
    assert_eq!(summary(&fetch(follower, "", 240)), (0, NO_REPLICA, 1));

    std::fs::remove_file(ballast).unwrap();
    wait_for(leader, "east", (0, 3, 0));
    wait_for(follower, "east", (0, NO_REPLICA, 1));
}

/// KAFKAZONES-2.
#[test]
#[ignore = "slow"]
fn a_follower_without_a_leader_sends_consumers_away() {
    let mut cluster = prepare(&[]);
    start(&mut cluster);
    wait_for(&cluster.nodes[&3], "east", (0, NO_REPLICA, 1));
    wait_for(&cluster.nodes[&3], "west", (0, 1, 0));
    cluster.kill(1);
    cluster.kill(2);
    eventually("another broker", || {
        let request = fetch_request("a", &[1], 1).with_rack_id(text("east"));
        let response = Connection::to(&cluster.nodes[&3]).try_call(11, request);
        match response.map(|response| summary(&response.responses[0].partitions[0])) {
            Some((0, 1 | 2, 0)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}
