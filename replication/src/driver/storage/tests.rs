//! Tests operations that the log refuses, and reads after a truncation.

use std::sync::Arc;

use cairnlog_engine::Config;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::disk::sim::SimDisk;
use cairnlog_engine::replica::{LeaderId, LogPosition, Promise, Replica};

use super::{Done, Storage};
use crate::protocol::action::{Operation, Outcome};
use crate::protocol::node_id::NodeId;

#[test]
fn committed_records_are_not_truncated() {
    let config = Config::with_segment_bytes(64 << 10);
    let (replica, _) = Replica::open_on(Arc::new(SimDisk::new(1)), config).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    let promise = Promise { epoch: Epoch::new(1), leader };
    let storage = Storage::new(replica);
    let run = |operation| storage.run(operation).expect("nothing fails");
    assert_eq!(run(Operation::Promise(promise)), Done::Promised(promise));
    assert!(matches!(run(Operation::Begin(promise)), Done::Began(..)));
    let begun = storage.replica().durable_place();
    storage.replica().log().append(b"a record").expect("it leads");
    storage.replica().follow();
    let end = storage.replica().durable_place();
    storage.replica().set_commit_lsn(end.lsn);
    for place in [begun, LogPosition::START] {
        assert_eq!(
            run(Operation::Truncate { number: 7, at: place }),
            Done::Truncated { number: 7, outcome: Outcome::Refused }
        );
    }
    assert_eq!(storage.replica().durable_place(), end, "nothing was discarded");
    let refused = storage.take_refused().expect("the error is kept for the operator");
    assert!(refused.contains("committed"), "{refused}");
    assert_eq!(
        run(Operation::Truncate { number: 7, at: end }),
        Done::Truncated { number: 7, outcome: Outcome::Completed },
        "nothing follows it"
    );
}

/// The replica knows a `commit_lsn` above its own end, because its log refused the last records.
#[test]
fn a_truncation_without_records_ignores_the_commit_lsn() {
    let config = Config::with_segment_bytes(64 << 10);
    let (replica, _) = Replica::open_on(Arc::new(SimDisk::new(1)), config).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    let storage = Storage::new(replica);
    let run = |operation| storage.run(operation).expect("nothing fails");
    let lead = |epoch| {
        let promise = Promise { epoch: Epoch::new(epoch), leader };
        assert_eq!(run(Operation::Promise(promise)), Done::Promised(promise));
        assert!(matches!(run(Operation::Begin(promise)), Done::Began(..)));
    };
    lead(1);
    storage.replica().log().append(b"a record").expect("it leads");
    let end = storage.replica().durable_place();
    lead(2);
    storage.replica().follow();
    storage.replica().set_commit_lsn(end.lsn.next());
    assert_eq!(
        run(Operation::Truncate { number: 7, at: end }),
        Done::Truncated { number: 7, outcome: Outcome::Completed },
        "no record follows it"
    );
    assert_eq!(storage.replica().durable_place(), end);
}

/// READING-1. A truncation invalidates the parts that were read ahead.
#[test]
fn a_stream_notices_a_truncation() {
    let mut config = Config::with_segment_bytes(64 << 10);
    // All reads use the disk.
    config.feed_bytes_max = 1;
    let (replica, _) = Replica::open_on(Arc::new(SimDisk::new(1)), config).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    let storage = Storage::new(replica);
    let run = |operation| storage.run(operation).expect("nothing fails");
    let lead = |epoch, content| {
        let promise = Promise { epoch: Epoch::new(epoch), leader };
        assert_eq!(run(Operation::Promise(promise)), Done::Promised(promise));
        assert!(matches!(run(Operation::Begin(promise)), Done::Began(..)));
        for _ in 0..200 {
            storage.replica().log().append(&[content; 1000]).expect("it leads");
        }
    };
    lead(1, 7);
    let peer = NodeId::new(2).expect("not 0");
    let read = |flow, from| {
        let read = storage.read(peer, flow, from, 10_000).expect("it is there");
        read.expect("there is more")
    };
    let mut at = LogPosition::START;
    while at.segment < 2 {
        at = read(1, at).end;
        storage.read_ahead(peer, 10_000);
    }
    let kept = |from: LogPosition| {
        storage.readers().get(&peer).is_some_and(|kept| kept.continues_at(1, from))
    };
    assert!(kept(at), "it reads a sealed segment sequentially");
    let before = read(2, at).bytes;
    assert_eq!(read(1, at).bytes, before, "another flow opens its own reader");
    let _ = read(1, at);
    storage.replica().follow();
    // The position after the last read. The next part was already read ahead.
    let at = storage.readers()[&peer].reader.place();
    storage.read_ahead(peer, 10_000);
    let before = storage.readers()[&peer].ahead.clone().expect("it was read").piece.bytes;
    assert_eq!(
        run(Operation::Truncate { number: 1, at }),
        Done::Truncated { number: 1, outcome: Outcome::Completed }
    );
    lead(2, 8);
    let after = read(1, at).bytes;
    assert_ne!(after, before, "it is read from the current log");
    assert_eq!(after, read(3, at).bytes);
    storage.close_readers();
    assert_eq!(after, read(1, at).bytes);
}

/// In a simulated cluster no thread prepares the next segment while nothing is appended.
#[test]
fn a_log_without_threads_finds_new_space() {
    let disk = SimDisk::new(1);
    let config = Config::with_segment_bytes(64 << 10);
    let (replica, _) = Replica::open_on(Arc::new(disk.clone()), config).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    replica.promise(Promise { epoch: Epoch::new(1), leader }).expect("nothing fails");
    replica.lead().expect("it is promised").wait().expect("nothing fails");
    disk.set_free_bytes(Some(0));
    while replica.log().append(&[7; 1000]).is_ok() {}
    assert!(!replica.has_room());
    disk.set_free_bytes(None);
    assert!(replica.has_room());
}
