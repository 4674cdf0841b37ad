//! A leader whose followers have little capacity.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::server::{ConsumerFilter, ReplicaStreams, StreamSubmission};
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamSettings};

use crate::common::replicas::{LOG, Node};

struct Leader {
    node: Node,
    streams: ReplicaStreams,
}

impl Leader {
    /// A leader with the streams `b` and `a`.
    fn new() -> Leader {
        let node = Node::new(1, LOG);
        node.lead(1);
        ReplicaStreams::switch_on(&node.replica).expect("nothing fails");
        let streams = ReplicaStreams::open(&node.replica).expect("nothing fails");
        streams.lead(Epoch::new(1)).expect("nothing fails");
        let leader = Leader { node, streams };
        leader.create("b");
        leader.create("a");
        leader
    }

    fn create(&self, name: &str) {
        assert!(self.accepts(StreamAppend::to(name).creating(StreamSettings::default())));
    }

    fn accepts(&self, append: StreamAppend<'_>) -> bool {
        assert!(self.node.replica.has_room());
        let submission = self.streams.submit(Epoch::new(1), &[append], None);
        self.node.log().sync().expect("nothing fails");
        match submission.expect("it leads") {
            StreamSubmission::New(..) => true,
            StreamSubmission::NoRoom => false,
            other => panic!("{other:?}"),
        }
    }

    /// The quorum holds files of the length that this leader has chosen.
    fn set_quorum_room(&self, allocated_segment: u64, expected_segment: u64) {
        let replica = &self.node.replica;
        assert!(replica.has_room());
        let bytes = replica.next_segment().chosen_bytes.expect("it is prepared");
        replica.set_quorum_room(allocated_segment, expected_segment, bytes);
    }

    fn accepts_record(&self) -> bool {
        self.accepts(StreamAppend::to("a").record("a pear"))
    }
}

/// QUORUM-CAPACITY-1.
#[test]
fn a_leader_stays_within_the_capacity_of_its_quorum() {
    let leader = Leader::new();
    let replica = &leader.node.replica;
    leader.set_quorum_room(2, 2);
    while leader.accepts_record() {
        assert!(replica.end_place().segment <= 2);
    }
    assert!(replica.is_quorum_room_used_up());
    assert!(leader.accepts(StreamAppend::to("b").deleting()));
    assert_eq!(replica.end_place().segment, 2);

    leader.set_quorum_room(3, 3);
    assert!(!replica.is_quorum_room_used_up() && leader.accepts_record());

    leader.set_quorum_room(1, 1);
    assert!(!leader.accepts_record(), "the leader is ahead already");
    assert!(!leader.accepts(StreamAppend::to("a").deleting()), "no quorum could store it");
    leader.set_quorum_room(3, 3);
    assert!(leader.accepts(StreamAppend::to("a").deleting()));
}

/// QUORUM-CAPACITY-2.
#[test]
fn free_space_of_the_quorum_counts_only_on_request() {
    let leader = Leader::new();
    let replica = &leader.node.replica;
    for segment in 1..=3 {
        // A repeated report keeps the extension.
        leader.set_quorum_room(1, 3);
        while leader.accepts_record() {}
        assert_eq!(replica.end_place().segment, segment);
        assert_eq!(replica.extend_quorum_room(), segment < 3);
    }
    leader.set_quorum_room(1, 1);
    assert!(!leader.accepts(StreamAppend::to("b").deleting()), "the free space is gone");
}

#[test]
fn committed_queries_leave_out_pending_changes() {
    let leader = Leader::new();
    assert!(leader.accepts_record());
    let commit_lsn = leader.node.log().durable_lsn();
    leader.node.replica.set_commit_lsn(commit_lsn);
    let (committed, _) = leader.streams.list("", None, 9).expect("nothing fails");
    assert!(leader.accepts_record());
    leader.create("ab");

    let (page, lsn) = leader.streams.committed_page("", None, 2).expect("nothing fails");
    assert_eq!(page.streams, committed);
    assert!(lsn <= commit_lsn);
    let info = |name: &str| leader.streams.committed_info(name, &ConsumerFilter::All);
    assert!(matches!(info("ab"), (Err(StreamError::Unknown(_)), lsn) if lsn <= commit_lsn));

    assert!(leader.accepts(StreamAppend::to("b").deleting()));
    assert!(info("b").1 > commit_lsn, "the deletion may never be committed");
    assert!(matches!(info("a"), (Ok(info), lsn) if info == committed[0] && lsn <= commit_lsn));
}

#[test]
fn committed_consumers_leave_out_pending_changes() {
    let leader = Leader::new();
    assert!(leader.accepts_record());
    assert!(leader.accepts(StreamAppend::to("a").committing("reader", 0)));
    assert!(leader.accepts(StreamAppend::to_log().committing("mirror", 1)));
    let commit_lsn = leader.node.log().durable_lsn();
    leader.node.replica.set_commit_lsn(commit_lsn);
    let consumers_before = |lsn| {
        let mut found = Vec::new();
        leader.streams.scan_consumers(lsn, &[String::new()], |one| found.push(format!("{one:?}")));
        found
    };
    let committed = consumers_before(Lsn::MAX);
    assert_eq!(committed.len(), 2);
    let of_log = leader.streams.log_consumers();

    assert!(leader.accepts_record());
    assert!(leader.accepts(StreamAppend::to("a").removing_consumer("reader")));
    assert!(leader.accepts(StreamAppend::to("b").committing("late", 0)));
    assert!(leader.accepts(StreamAppend::to_log().committing("mirror", 2)));

    assert_eq!(consumers_before(commit_lsn), committed);
    assert_eq!(leader.streams.committed_log_consumers(), of_log);
}
