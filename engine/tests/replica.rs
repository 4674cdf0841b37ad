//! A replicated log: promises, epochs, and copying batches between replicas.
//!
//! Two or three replicas on simulated disks, in one thread. Their files are compared byte for byte.

use std::sync::{Arc, Mutex};

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::{AppendError, ChangeError, OpenError};
use cairnlog_engine::offline::ForkReader;
use cairnlog_engine::replica::{
    BufferRead, LeaderId, LogEvent, LogPosition, Promise, PromiseError, RawError, Replica,
};
use cairnlog_engine::sim::{OperationKind, PowerCut, SimDisk};
use cairnlog_engine::{Log, Lsn, Verdict};
use cairnlog_format::batch::BatchHeader;
use cairnlog_format::segment::{data_end, file_name};
use cairnlog_format::superblock::{COPY_BYTES, Superblock};

mod capacity;
mod damaged;
mod deferred;
mod divergence;
mod full;
mod gaps;
mod keeping;
mod lengths;
mod logs;
mod rollback;

use crate::common::replicas::{LOG, Node, assert_identical, replica_config};
use crate::common::{Random, config};

/// REPLICA-3. P6.
#[test]
fn replicas_are_identical() {
    for seed in 0..10 {
        let mut random = Random(seed);
        // The leader reuses files, whose first 64 KiB it zeroes. The follower does not.
        let mut config = replica_config();
        config.log_id = Some(LOG);
        config.lineage_id = Some(LOG + 1);
        config.segment_bytes = 128 << 10;
        let leader = Node::open_with(1, SimDisk::new(1), config.clone());
        leader.lead(1);
        config.spare_segments_max = 0;
        let follower = Node::open_with(2, SimDisk::new(2), config);
        follower.promise_to(&leader);
        let mut recycled = 0;
        for round in 2..9 {
            leader.append_some(&mut random);
            leader.append_some(&mut random);
            follower.catch_up(&leader, &mut random);
            assert_identical(&leader, &follower);
            for node in [&leader, &follower] {
                node.replica.set_commit_lsn(node.log().durable_lsn());
            }
            let first = leader.log().trim(leader.log().durable_lsn()).expect("nothing fails");
            assert_eq!(follower.log().trim(first).expect("nothing fails"), first);
            recycled = leader.log().stats().segments_recycled;
            leader.lead(round);
            follower.promise_to(&leader);
        }
        assert!(recycled > 2 && follower.log().stats().segments_recycled == 0, "{recycled}");
        let behind = follower.place();
        for _ in 0..3 {
            leader.append_some(&mut random);
        }
        leader.replica.set_commit_lsn(leader.log().durable_lsn());
        leader.log().trim(leader.log().durable_lsn()).expect("nothing fails");
        let read = leader.replica.read_raw(behind).expect("readable");
        assert!(read.is_none(), "the position was trimmed");
    }
}

/// REPLICATED-2: a follower uses the leader's segment lengths, not its own `segment_bytes`.
#[test]
fn followers_use_the_segment_lengths_of_the_leader() {
    let mut random = Random(8);
    let mut leader = Node::new(1, LOG);
    let mut config = replica_config();
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config.segment_bytes = 256 << 10;
    let mut follower = Node::open_with(2, SimDisk::new(2), config);
    let mut files = Vec::new();
    for (epoch, segment_bytes) in (1..).zip([64 << 10, 128 << 10, 96 << 10, 64 << 10]) {
        let disk = leader.disk.clone();
        drop(leader);
        disk.kill_process();
        let mut config = replica_config();
        config.segment_bytes = segment_bytes;
        leader = Node::open_with(1, disk, config);
        leader.lead(epoch);
        follower.promise_to(&leader);
        for _ in 0..3 {
            leader.append_some(&mut random);
        }
        follower.catch_up(&leader, &mut random);
        assert_identical(&leader, &follower);
        files = leader.disk.files().iter().map(|name| leader.disk.read_file(name).len()).collect();
    }
    assert!(files.contains(&(128 << 10)) && files.contains(&(96 << 10)), "{files:?}");
    let disk = follower.disk.clone();
    drop(follower);
    disk.kill_process();
    follower = Node::open(2, disk);
    follower.lead(9);
    follower.append_some(&mut random);
    leader.promise_to(&follower);
    leader.catch_up(&follower, &mut random);
    assert_identical(&leader, &follower);
}

/// A follower can copy batches that are not durable on the leader yet, and gets the same log.
#[test]
fn batches_are_replicated_before_they_are_durable() {
    let leader = Node::new(1, LOG);
    leader.lead(1);
    let follower = Node::new(2, LOG);
    follower.promise_to(&leader);
    follower.catch_up(&leader, &mut Random(1));
    for round in 0..60_u8 {
        let sizes = [700, 9000, 13_000];
        let submit = |bytes: &usize| {
            leader.log().submit(&vec![round; *bytes]).expect("the node is the leader")
        };
        let tickets: Vec<_> = sizes.iter().map(submit).collect();
        leader.replica.place_all().expect("nothing fails");
        assert!(leader.place().lsn < leader.log().end_lsn(), "the records are not durable yet");
        loop {
            let end = follower.replica.end_place();
            match leader.replica.read_buffer((end.segment, end.offset), 10_000) {
                BufferRead::Writes(pieces) => {
                    for piece in pieces {
                        follower
                            .replica
                            .append_raw(&piece.bytes)
                            .expect("the batch continues the log");
                        assert_eq!(follower.place(), piece.end);
                    }
                }
                BufferRead::AtEnd => break,
                BufferRead::Gone => panic!("the buffer holds all of them"),
            }
        }
        assert_eq!(follower.log().durable_lsn(), leader.log().end_lsn());
        for ticket in tickets {
            ticket.wait().expect("nothing fails");
        }
        assert_identical(&leader, &follower);
    }
    assert!(
        matches!(leader.replica.read_buffer((1, 4096), 1), BufferRead::Gone),
        "old batches left the buffer"
    );
}

/// Readers of the replication buffer are notified of new batches. REPLICATION-BUFFER-2.
#[test]
fn readers_of_the_buffer_are_notified() {
    crate::common::within(60, check_notifications);
}

fn check_notifications() {
    let leader = Arc::new(Node::new(1, LOG));
    let received = Arc::new(Mutex::new(Vec::new()));
    let notes = Arc::clone(&received);
    let log = Arc::downgrade(&leader);
    let notify = move |news| {
        // This deadlocks if the log's lock is held during the call.
        let end = log.upgrade().map(|leader| leader.replica.end_place());
        assert!(end.is_some(), "the log is open");
        notes.lock().expect("no thread panicked").push(news);
    };
    assert!(leader.replica.notify(Box::new(notify)));
    assert!(!leader.replica.notify(Box::new(|_| {})), "only one callback");
    leader.lead(1);
    let take_events = || {
        let mut events = std::mem::take(&mut *received.lock().expect("no thread panicked"));
        events.dedup();
        events
    };
    assert_eq!(take_events(), [LogEvent::Placed, LogEvent::Settled]);
    let first = leader.log().submit(b"one").expect("the node is the leader");
    let before = leader.replica.end_place();
    leader.replica.place_if_idle();
    let placed = leader.replica.end_place();
    assert!(placed.offset > before.offset && placed.lsn == leader.log().end_lsn(), "{placed:?}");
    assert!(matches!(
        leader.replica.read_buffer((before.segment, before.offset), 1),
        BufferRead::Writes(_)
    ));
    let second = leader.log().submit(b"two").expect("the node is the leader");
    leader.replica.place_if_idle();
    assert_eq!(leader.replica.end_place(), placed, "the batch stays open until the next write");
    assert_eq!(take_events(), []);
    leader.replica.place_all().expect("nothing fails");
    assert_eq!(take_events(), [LogEvent::Placed]);
    first.wait().expect("nothing fails");
    second.wait().expect("nothing fails");
    assert_eq!(take_events().last(), Some(&LogEvent::Settled));
    leader.replica.place_if_idle();
    assert_eq!(take_events(), [], "nothing has changed");
    leader.disk.fail_nth(OperationKind::Write, 1, std::io::ErrorKind::Other);
    leader.log().append(b"three").expect_err("the disk fails");
    assert_eq!(take_events(), [LogEvent::Placed, LogEvent::Failed]);
}

#[test]
fn promised_epochs_only_increase() {
    let node = Node::new(1, LOG);
    let before = node.replica.promised();
    let other = LeaderId { node: 2, incarnation: 7, nonce: 8 };
    let promise = |epoch: u64, leader| Promise { epoch: Epoch::new(epoch), leader };
    let first = promise(before.epoch.get() + 3, other);
    node.replica.promise(first).expect("a greater epoch");
    node.replica.promise(first).expect("the same again");
    let third = LeaderId { node: 3, ..other };
    for refused in [promise(first.epoch.get(), third), promise(first.epoch.get() - 1, other)] {
        let error = node.replica.promise(refused).expect_err("not greater");
        assert!(matches!(error, PromiseError::Promised(current) if current == first), "{error}");
    }
    let error = node.replica.lead().expect_err("another node is the leader");
    assert!(matches!(error, PromiseError::Promised(_)), "{error}");
    assert!(matches!(node.log().append(b"no"), Err(AppendError::NotLeading)));
    let number = node.number;
    let disk = node.disk.clone();
    drop(node);
    disk.kill_process();
    let node = Node::open(number, disk);
    assert_eq!(node.replica.promised(), first, "an open takes no epoch");
    // After a restart no earlier promise names this process.
    node.lead(first.epoch.get() + 1);
    let error = node.replica.lead().expect_err("an epoch begins once");
    assert!(matches!(error, PromiseError::Promised(_)), "{error}");
    node.append(10);
}

/// REPLICA-1. P7.
#[test]
fn a_promise_survives_a_power_cut() {
    let promised =
        Promise { epoch: Epoch::new(9), leader: LeaderId { node: 2, incarnation: 7, nonce: 8 } };
    for cut in 1..12 {
        let node = Node::new(1, LOG);
        let before = node.replica.promised();
        node.disk.cut_at(node.disk.operations() + cut);
        let responded = node.replica.promise(promised).is_ok();
        let disk = node.disk.clone();
        drop(node);
        disk.restart_losing_all();
        let after = Node::open(1, disk).replica.promised();
        assert!(after == promised || (after == before && !responded), "{cut}: {after:?}");
    }
}

/// REPLICA-2.
#[test]
fn a_follower_accepts_only_the_promised_epoch() {
    let mut random = Random(3);
    let leader = Node::new(1, LOG);
    leader.lead(5);
    leader.append(100);
    let follower = Node::new(2, LOG);
    let mut reader = leader
        .replica
        .read_raw(LogPosition::START)
        .expect("readable")
        .expect("the start is in the log");
    let raw = reader.next(1 << 20).expect("readable").expect("the log has batches");
    let error = follower.replica.append_raw(&raw.bytes).expect_err("nothing was promised");
    assert!(matches!(error, RawError::Unpromised { .. }), "{error}");
    let error = leader.replica.append_raw(&raw.bytes).expect_err("the node is the leader");
    assert!(matches!(error, RawError::Leads), "{error}");
    follower.promise_to(&leader);
    follower.catch_up(&leader, &mut random);
    let error =
        follower.replica.append_raw(&raw.bytes).expect_err("the follower has these batches");
    assert!(matches!(error, RawError::Refused(_)), "{error}");
    assert_identical(&leader, &follower);
    // The directory of a replica does not open as a log that is not replicated.
    let disk = follower.disk.clone();
    drop(follower);
    disk.kill_process();
    let opened = Log::open_on(Arc::new(disk.clone()), config());
    assert!(matches!(opened, Err(OpenError::Replica(_))));
}

/// REPLICATED-1: a follower validates every byte, and that the batches continue its log.
#[test]
fn batches_that_do_not_continue_the_log_are_refused() {
    let leader = Node::new(1, LOG);
    leader.lead(1);
    for bytes in [10, 700, 5000] {
        leader.append(bytes);
    }
    let mut reader = leader
        .replica
        .read_raw(LogPosition::START)
        .expect("readable")
        .expect("the start is in the log");
    let raw = reader.next(1 << 20).expect("readable").expect("the log has batches");
    let follower = Node::new(2, LOG);
    follower.promise_to(&leader);
    let mut refused = 0;
    for at in (0..raw.bytes.len()).step_by(37) {
        let mut bytes = raw.bytes.clone();
        bytes[at] ^= 16;
        let place = follower.place();
        let appended = follower.replica.append_raw(&bytes);
        assert!(appended.is_err(), "byte {at}");
        assert_eq!(follower.place(), place, "nothing is appended unless all batches are valid");
        refused += 1;
    }
    assert!(refused > 50);
    for (start, end) in [(512, raw.bytes.len()), (0, 300), (0, 0), (0, 512 + 100)] {
        assert!(follower.replica.append_raw(&raw.bytes[start..end]).is_err(), "{start}..{end}");
    }
    let another = Node::new(3, LOG + 7);
    another.promise_to(&leader);
    let error = another.replica.append_raw(&raw.bytes).expect_err("another log");
    assert!(matches!(error, RawError::Refused(_)), "{error}");
    // Valid batches in the wrong order, or twice.
    let mut ends = vec![512];
    while *ends.last().expect("one") < raw.bytes.len() {
        let start = *ends.last().expect("one");
        let header = BatchHeader::decode(&raw.bytes[start..]).expect("a batch");
        ends.push(start + usize::try_from(header.length).expect("small"));
    }
    assert!(ends.len() > 4, "{ends:?}");
    follower.replica.append_raw(&raw.bytes[..ends[1]]).expect("the first batch");
    for (from, to) in [(ends[0], ends[1]), (ends[2], ends[3]), (0, ends[1])] {
        let error = follower.replica.append_raw(&raw.bytes[from..to]).expect_err("not the next");
        assert!(matches!(error, RawError::Refused(_)), "{error}");
    }
    follower.replica.append_raw(&raw.bytes[ends[1]..]).expect("the rest");
    assert_identical(&leader, &follower);
}

/// After a power cut a follower may have lost the end of its log. The leader's `durable_lsn` in
/// later batches is no evidence that these records were durable on the follower.
#[test]
fn a_follower_continues_after_a_power_cut() {
    let mut torn = 0;
    for cut in 1..90 {
        let mut random = Random(cut);
        let leader = Node::new(1, LOG);
        leader.lead(1);
        let follower = Node::new(2, LOG);
        follower.promise_to(&leader);
        follower.disk.set_queue_depth(4);
        let disk = follower.disk.clone();
        for _ in 0..2 {
            leader.append_some(&mut random);
        }
        let mut reader = leader.replica.read_raw(follower.place()).expect("readable");
        let reader = reader.as_mut().expect("the start is in the log");
        disk.cut_at(disk.operations() + cut);
        let mut tickets = Vec::new();
        while let Ok(Some(raw)) = reader.next(512) {
            match follower.replica.submit_raw(&raw.bytes) {
                Ok(ticket) => tickets.push(ticket),
                Err(_) => break,
            }
        }
        let acknowledged: Vec<_> = tickets.into_iter().map(|t| t.wait()).collect();
        let acknowledged = acknowledged.into_iter().flatten().max().unwrap_or(Lsn::NONE);
        drop(follower);
        disk.restart(cut);
        let opened = Replica::open_on(Arc::new(disk.clone()), replica_config());
        let (replica, report) = opened.expect("the tail is torn at worst");
        torn += u64::from(matches!(report.verdict, Verdict::TornTail { .. }));
        assert!(report.end_lsn >= acknowledged, "{cut}");
        let follower = Node { number: 2, disk, replica };
        follower.catch_up(&leader, &mut random);
        assert_identical(&leader, &follower);
        let bytes = follower.disk.read_file("superblock");
        let superblock = Superblock::decode(&bytes[..COPY_BYTES]).expect("the copy is valid");
        assert_eq!(superblock.promised_epoch, leader.replica.promised().epoch);
    }
    assert!(torn > 5, "few torn tails: {torn}");
}

/// An operator chooses the survivor of a cluster by the commit LSN in its directory.
#[test]
fn a_late_commit_survives_a_close() {
    let node = Node::new(1, LOG);
    node.lead(1);
    node.append(10);
    // Each call runs a round of background work. The second one makes the watermark durable.
    assert!(node.replica.has_room() && node.replica.has_room());
    let end_lsn = node.log().durable_lsn();
    node.replica.set_commit_lsn(end_lsn);
    node.replica.close().expect("nothing fails");
    assert_eq!(Node::open(1, node.disk).replica.commit_lsn(), end_lsn);
}
