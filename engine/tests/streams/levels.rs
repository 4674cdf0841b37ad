//! A log with streams is written at level 9, and a plain log at level 1, until a server raises
//! either to level 10.

use std::io::{Read, Write};

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::offline::repair_on;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::server::{Prerequisite, ReplicaStreams, StreamSubmission};
use cairnlog_engine::streams::{Command, NewRecord, StreamAppend, StreamError, StreamSettings};
use cairnlog_engine::{Log, Lsn};

use super::{create, level_of, open, read_all};
use crate::common::replicas::{LOG, Node};
use crate::common::{Random, config, sim};
use crate::snapshot_install::trimmed_leader;

#[test]
fn only_the_first_stream_raises_the_level() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.append_all(&[StreamAppend::to_log().record("of no stream")]).unwrap();
    log.append("unknown", &["x"]).unwrap_err();
    log.close().unwrap();
    Log::open_on(sim(&disk), config()).unwrap().0.close().unwrap();
    assert_eq!(level_of(&disk), 1);

    let log = open(&disk);
    create(&log, &["a"]);
    disk.restart_losing_all();
    assert_eq!(level_of(&disk), 9);
}

#[test]
fn level_max_holds_only_level_9() {
    let mut config = config();
    config.level_max = Some(9);
    config.check().unwrap();
    for level_max in [0, 4, 8, 10] {
        config.level_max = Some(level_max);
        let refusal = config.check().unwrap_err().to_string();
        assert!(refusal.contains("level_max") && refusal.contains("replace it by 9"), "{refusal}");
    }
}

/// Otherwise the repaired log would count as a plain one.
#[test]
fn a_rebuilt_superblock_has_the_level_of_the_batches() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    log.append("a", &["x"]).unwrap();
    log.close().unwrap();
    disk.remove_file("superblock");
    repair_on(&disk, true).unwrap();
    assert_eq!(level_of(&disk), 9);
    assert_eq!(read_all(&open(&disk), "a"), ["x"]);
}

/// A submission never waits for the disk, so its caller writes the superblock.
#[test]
fn a_leader_raises_the_level_on_demand_and_a_follower_with_the_first_batch() {
    let [leader, follower] = [1, 2].map(|number| Node::new(number, LOG));
    let epoch = Epoch::new(1);
    leader.lead(1);
    follower.promise_to(&leader);
    let [streams, followed] =
        [&leader, &follower].map(|node| ReplicaStreams::open(&node.replica).unwrap());
    streams.lead(epoch).unwrap();

    let part = StreamAppend::to("a").creating(StreamSettings::default());
    let append = [part.whole(NewRecord::new("x").key("k")).command(Command::Fence("t"), None)];
    let demanded = streams.submit(epoch, &append, None).unwrap_err();
    assert_eq!(demanded, StreamError::Unprepared(Prerequisite::Streams));
    assert_eq!(level_of(&leader.disk), 1);
    streams.fulfill(Prerequisite::Streams).unwrap();
    let Ok(StreamSubmission::New(ticket, _)) = streams.submit(epoch, &append, None) else {
        panic!("the log has the level");
    };
    ticket.wait().unwrap();

    follower.catch_up(&leader, &mut Random(1));
    assert_eq!(level_of(&follower.disk), 9);
    follower.replica.set_commit_lsn(leader.log().durable_lsn());
    followed.follow().unwrap();
    let first = followed.read("a", 0).unwrap().next().unwrap().unwrap();
    assert_eq!(super::model::describe(&first.record), "key=k x");
    assert_eq!(followed.info("a").0.unwrap().fencing_token, "t");
}

/// Creates the stream `a` with one record on a leader.
fn create_on(leader: &Node) {
    let epoch = leader.replica.promised().epoch;
    let streams = ReplicaStreams::open(&leader.replica).unwrap();
    streams.lead(epoch).unwrap();
    streams.fulfill(Prerequisite::Streams).unwrap();
    let append = [StreamAppend::to("a").creating(StreamSettings::default()).record("x")];
    let Ok(StreamSubmission::New(ticket, _)) = streams.submit(epoch, &append, None) else {
        panic!("the log has streams");
    };
    ticket.wait().unwrap();
}

#[test]
fn a_follower_gets_level_10_and_the_streams_in_either_order() {
    for rises_first in [true, false] {
        let [leader, follower] = [1, 2].map(|number| Node::new(number, LOG));
        leader.lead(1);
        follower.promise_to(&leader);
        if !rises_first {
            create_on(&leader);
        }
        leader.replica.raise_to_level_10().unwrap();
        leader.append(10);
        follower.catch_up(&leader, &mut Random(1));
        assert!(follower.replica.has_level_10());
        assert_eq!(follower.log().has_streams(), !rises_first);

        if rises_first {
            create_on(&leader);
            follower.catch_up(&leader, &mut Random(1));
        }
        let disk = follower.disk.after(PowerCut::LosingAll);
        let reopened = Node::open(2, disk);
        assert!(reopened.replica.has_level_10() && reopened.log().has_streams());
    }
}

#[test]
fn level_10_is_stored_before_its_first_batch() {
    for cut in 1.. {
        let leader = Node::new(1, LOG);
        leader.lead(1);
        leader.append(10);
        let disk = leader.disk.clone();
        disk.cut_at(disk.operations() + cut);
        let is_done =
            leader.replica.raise_to_level_10().is_ok() && leader.log().append(b"new").is_ok();
        drop(leader);
        disk.restart(cut);

        let node = Node::open(1, disk);
        let has_new_record = node.log().durable_lsn() == Lsn::new(3);
        assert!(node.replica.has_level_10() || !has_new_record, "cut {cut}");
        assert!(!node.log().has_streams(), "cut {cut}");
        if is_done {
            assert!(has_new_record);
            break;
        }
    }
}

#[test]
fn a_rebuilt_superblock_has_level_10_and_its_streams() {
    for has_streams in [false, true] {
        let leader = Node::new(1, LOG);
        leader.lead(1);
        leader.replica.raise_to_level_10().unwrap();
        leader.append(10);
        if has_streams {
            create_on(&leader);
        }
        let disk = leader.disk.clone();
        drop(leader);
        disk.remove_file("superblock");
        repair_on(&disk, true).unwrap();
        let node = Node::open(1, disk);
        assert!(node.replica.has_level_10());
        assert_eq!(node.log().has_streams(), has_streams);
    }
}

/// The content of the checkpoint of a log with a stream, after these appends.
fn checkpoint_with_streams(appends: &[StreamAppend<'_>]) -> Vec<u8> {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    for append in appends {
        log.append_all(std::slice::from_ref(append)).unwrap();
    }
    log.checkpoint().unwrap();
    let mut content = Vec::new();
    log.log().newest_checkpoint().unwrap().unwrap().read_to_end(&mut content).unwrap();
    content
}

/// Otherwise the log would count as a plain one until its next batch arrives.
/// COPIED-1.
#[test]
fn a_snapshot_raises_the_level_before_it_is_installed() {
    let prepared = Node::new(2, LOG);
    let (leader, state_lsn) = trimmed_leader(&mut Random(1), &prepared);
    prepared.promise_to(&leader);
    let beginning = leader.replica.beginning().unwrap();
    let kept_lsn = prepared.place().lsn;

    let foreign = b"the state of another application".to_vec();
    for (content, level) in [(foreign, 1), (checkpoint_with_streams(&[]), 9)] {
        for cut in 1.. {
            let disk = prepared.disk.after(PowerCut::KeepingAll);
            let follower = Node::open(2, disk.clone());
            let mut transfer = follower.replica.take_transfer(state_lsn).unwrap();
            transfer.write_all(&content).unwrap();
            transfer.finish().unwrap();

            disk.cut_at(disk.operations() + cut);
            let installed = ReplicaStreams::install_snapshot(
                &follower.replica,
                &beginning,
                kept_lsn,
                state_lsn,
            );
            let level_in_memory = ReplicaStreams::format_level(&follower.replica);
            drop(follower);
            disk.restart(cut);
            let follower = Node::open(2, disk);
            if follower.replica.state_lsn() == state_lsn {
                assert_eq!(ReplicaStreams::format_level(&follower.replica), level, "cut {cut}");
            }
            if installed.is_ok() {
                assert_eq!((level_in_memory, level_of(&follower.disk)), (level, level));
                break;
            }
        }
    }
}

#[test]
fn a_snapshot_is_a_horizon_only_if_compaction_is_on_in_it() {
    let prepared = Node::new(2, LOG);
    let (leader, state_lsn) = trimmed_leader(&mut Random(1), &prepared);
    prepared.promise_to(&leader);
    let beginning = leader.replica.beginning().unwrap();
    let kept_lsn = prepared.place().lsn;

    let without = checkpoint_with_streams(&[]);
    let with = checkpoint_with_streams(&[StreamAppend::to_log().compacting()]);
    for (content, horizon_lsn) in [(without, Lsn::NONE), (with, state_lsn)] {
        let disk = prepared.disk.after(PowerCut::KeepingAll);
        let follower = Node::open(2, disk.clone());
        let mut transfer = follower.replica.take_transfer(state_lsn).unwrap();
        transfer.write_all(&content).unwrap();
        transfer.finish().unwrap();
        ReplicaStreams::install_snapshot(&follower.replica, &beginning, kept_lsn, state_lsn)
            .unwrap();
        assert_eq!(follower.replica.horizon_lsn(), horizon_lsn);

        drop(follower);
        assert_eq!(Node::open(2, disk).replica.horizon_lsn(), horizon_lsn);
    }
}
