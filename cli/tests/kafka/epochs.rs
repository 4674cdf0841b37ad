//! Leader epochs, through failovers and a return to a copy of the directory.

use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::{
    OffsetCommitRequest, OffsetFetchRequest, OffsetForLeaderEpochRequest,
};
use rustix::process::Signal;

use super::*;
use crate::common::releases::HELD;
use crate::common::replicas::{Cluster, Loopback};

fn epoch_in_metadata(kafka: &mut Connection) -> i32 {
    kafka.metadata(Some("a")).topics[0].partitions[0].leader_epoch
}

fn produce(kafka: &mut Connection, count: usize) {
    for _ in 0..count {
        assert_eq!(kafka.produce("a", 0, &record("x")).0, 0);
    }
}

/// The epoch of the first record for a client that knows `epoch`, or the error code.
fn fetch_in(kafka: &mut Connection, epoch: i32) -> Result<i32, i16> {
    let mut request = fetch_request("a", &[0], 1 << 20);
    request.topics[0].partitions[0].current_leader_epoch = epoch;
    let partition = kafka.fetch(request).remove(0);
    match partition.error_code {
        0 => Ok(records_in(&partition)[0].partition_leader_epoch),
        code => Err(code),
    }
}

fn end_of(kafka: &mut Connection, epoch: i32) -> Result<i64, i16> {
    ask_for_end(kafka, OffsetForLeaderPartition::default().with_leader_epoch(epoch))
}

fn ask_for_end(kafka: &mut Connection, partition: OffsetForLeaderPartition) -> Result<i64, i16> {
    let wanted = OffsetForLeaderTopic::default().with_topic(topic("a"));
    let request = OffsetForLeaderEpochRequest::default()
        .with_topics(vec![wanted.with_partitions(vec![partition])]);
    let found = kafka.call(4, request).topics.remove(0).partitions.remove(0);
    if found.error_code == 0 { Ok(found.end_offset) } else { Err(found.error_code) }
}

/// Commits offset 4 with an epoch, and returns the epoch that the group gets back.
fn commit_in(kafka: &mut Connection, epoch: i32) -> i32 {
    let partition = OffsetCommitRequestPartition::default().with_committed_offset(4);
    let partitions = vec![partition.with_committed_leader_epoch(epoch)];
    let offsets = OffsetCommitRequestTopic::default().with_name(topic("a"));
    let request = OffsetCommitRequest::default()
        .with_group_id(text("billing").into())
        .with_topics(vec![offsets.with_partitions(partitions)]);
    eventually("a commit", || {
        match kafka.call(8, request.clone()).topics[0].partitions[0].error_code {
            0 => Ok(()),
            code => Err(code.to_string()),
        }
    });
    let request = OffsetFetchRequest::default().with_group_id(text("billing").into());
    kafka.call(7, request.with_topics(None)).topics[0].partitions[0].committed_leader_epoch
}

/// KAFKAEPOCHS-2 and COMMITS-6.
#[test]
fn epochs_end_where_records_were_lost() {
    let scratch = Scratch::new();
    let snapshot = scratch.path().join("snapshot");
    let node = start(&scratch, &HELD);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    produce(&mut kafka, 1);
    assert_eq!((epoch_in_metadata(&mut kafka), fetch_in(&mut kafka, -1)), (-1, Ok(-1)));
    node.stop();

    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    let old = eventually("level 10", || match epoch_in_metadata(&mut kafka) {
        -1 => Err("no epoch".to_owned()),
        epoch => Ok(epoch),
    });
    produce(&mut kafka, 2);
    node.signal(Signal::STOP);
    stdout_of(Command::new("cp").arg("-a").arg(scratch.log()).arg(&snapshot));
    node.signal(Signal::CONT);
    produce(&mut kafka, 2);
    assert_eq!((fetch_in(&mut kafka, old), end_of(&mut kafka, old)), (Ok(old), Ok(5)));
    node.stop();
    std::fs::remove_dir_all(scratch.log()).unwrap();
    std::fs::rename(&snapshot, scratch.log()).unwrap();

    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    produce(&mut kafka, 5);
    let new = epoch_in_metadata(&mut kafka);
    assert!(new > old, "{new} after {old}");
    let (fenced, unknown) = (Error::FencedLeaderEpoch.code(), Error::UnknownLeaderEpoch.code());
    let epochs = [-1, 7, old, new, new + 1];
    let fetched = epochs.map(|epoch| fetch_in(&mut kafka, epoch));
    assert_eq!(fetched, [Ok(new), Ok(new), Err(fenced), Ok(new), Err(unknown)]);
    let ends = epochs.map(|epoch| end_of(&mut kafka, epoch));
    assert_eq!(ends, [Ok(8), Ok(8), Ok(3), Ok(8), Ok(0)]);
    let of_old = OffsetForLeaderPartition::default().with_leader_epoch(old);
    assert_eq!(ask_for_end(&mut kafka, of_old.with_current_leader_epoch(new + 1)), Err(unknown));
    assert_eq!(epochs.map(|epoch| commit_in(&mut kafka, epoch)), [new, new, old, new, new]);
    node.stop();
}

#[test]
#[ignore = "slow"]
fn a_restarted_follower_keeps_the_epoch_when_it_leads() {
    let mut cluster = Cluster::automatic(Loopback, &KAFKA);
    let leader = cluster.leader();
    let mut kafka = Connection::to(&cluster.nodes[&leader]);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    produce(&mut kafka, 1);
    let epoch = eventually("level 10", || match epoch_in_metadata(&mut kafka) {
        epoch if epoch > 1 << 20 => Ok(epoch),
        epoch => Err(epoch.to_string()),
    });
    for follower in (1..=3).filter(|number| *number != leader) {
        cluster.kill(follower);
        cluster.start(follower);
        eventually("an append", || {
            match Connection::to(&cluster.nodes[&cluster.leader()]).produce("a", 0, &record("x")) {
                (0, _) => Ok(()),
                (code, _) => Err(code.to_string()),
            }
        });
        cluster.wait_until_equal(cluster.leader());
    }
    cluster.kill(cluster.leader());
    let mut kafka = Connection::to(&cluster.nodes[&cluster.leader()]);
    let fetched = eventually("a fetch", || fetch_in(&mut kafka, -1).map_err(|e| e.to_string()));
    assert_eq!(fetched, epoch);
}
