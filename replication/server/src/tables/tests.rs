//! What a checkpoint contains when its leader is deposed, and when the next one is due.

mod full_disk;

use std::sync::Arc;

use cairnlog_engine::Config;
use cairnlog_engine::replica::{LeaderId, Promise};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::StreamSubmission;
use cairnlog_engine::streams::{StreamAppend, StreamSettings};

use super::*;

const SEGMENT_BYTES: u64 = 64 << 10;
/// Any growth of the log makes a checkpoint due.
const EAGER: Pacing = Pacing { every_bytes: 1, pause_factor: 0, retention_pause_ms: 0 };

struct Node {
    disk: SimDisk,
    replica: Replica,
    streams: Option<ReplicaStreams>,
    led: Option<Epoch>,
    now_ms: u64,
}

impl Node {
    fn new(seed: u64) -> Node {
        let mut config = Config::with_segment_bytes(SEGMENT_BYTES);
        config.log_id = Some(1);
        config.lineage_id = Some(1);
        let disk = SimDisk::new(seed);
        let (replica, _) = Replica::open_on(Arc::new(disk.clone()), config).unwrap();
        Node { disk, replica, streams: None, led: None, now_ms: 0 }
    }

    fn with_streams(seed: u64) -> Node {
        let mut node = Node::new(seed);
        ReplicaStreams::switch_on(&node.replica).unwrap();
        node.streams = Some(ReplicaStreams::open(&node.replica).unwrap());
        node
    }

    fn state(&self) -> NodeState<'_> {
        NodeState {
            replica: &self.replica,
            streams: self.streams.as_ref(),
            led: self.led,
            has_peers: true,
            now_ms: self.now_ms,
        }
    }

    /// Leads an epoch, and returns the tables of this leader.
    fn lead(&mut self, epoch: u64) -> Tables {
        let identity = self.replica.identity();
        let leader =
            LeaderId { node: epoch, incarnation: identity.incarnation, nonce: identity.nonce };
        self.replica.promise(Promise { epoch: Epoch::new(epoch), leader }).unwrap();
        self.replica.lead().unwrap().wait().unwrap();
        self.led = Some(Epoch::new(epoch));

        let mut tables = Tables::new(SEGMENT_BYTES, EAGER);
        tables.apply_committed(&self.state()).unwrap();
        tables.change_epoch(&self.replica, self.led).unwrap();
        if let Some(streams) = &self.streams {
            assert!(tables.lead_streams(&self.replica, streams).unwrap());
        }
        tables
    }

    /// Makes an append durable, but does not commit it.
    fn append(&self, append: StreamAppend<'_>) {
        let streams = self.streams.as_ref().unwrap();
        match streams.submit(streams.led(), &[append], None).unwrap() {
            StreamSubmission::New(ticket, _) => ticket.wait().unwrap(),
            other => panic!("{other:?}"),
        };
    }

    fn commit_all(&self) {
        self.replica.set_commit_lsn(self.replica.log().durable_lsn());
    }

    /// Copies what the leader has beyond the end of this log.
    fn follow(&mut self, leader: &Node) {
        self.led = None;
        self.replica.promise(leader.replica.promised()).unwrap();
        let mut reader = leader.replica.read_raw(self.replica.end_place()).unwrap().unwrap();
        while let Some(raw) = reader.next(60_000).unwrap() {
            self.replica.append_raw(&raw.bytes).unwrap();
        }
        self.replica.set_commit_lsn(leader.replica.commit_lsn());
    }

    /// Takes steps until the checkpoint waits or is over.
    fn run(&self, tables: &mut Tables) -> CheckpointStep {
        loop {
            match tables.step_checkpoint(&self.state()) {
                CheckpointStep::Worked => {}
                step => return step,
            }
        }
    }

    fn checkpoints(&self) -> Vec<Lsn> {
        self.replica.log().checkpoints()
    }

    /// Whether the stream would exist after a restart.
    fn restarts_with_orders(&self) -> bool {
        ReplicaStreams::open(&self.replica).unwrap().has("orders")
    }
}

fn first_order() -> StreamAppend<'static> {
    StreamAppend::to("orders").creating(StreamSettings::default()).record("first")
}

/// Deletes the stream without a commit, and begins a checkpoint, which must wait.
fn begin_checkpoint_of_deletion(leader: &Node, tables: &mut Tables) {
    leader.append(StreamAppend::to("orders").deleting());
    tables.apply_committed(&leader.state()).unwrap();
    tables.begin_checkpoint_if_due(&leader.state());
    let lsn = leader.replica.log().end_lsn();
    assert_eq!(leader.run(tables), CheckpointStep::AwaitCommit { lsn });
    assert_eq!(leader.checkpoints(), []);
}

/// A leader whose checkpoint waits for the commit of a deletion, and its tables.
fn waiting_leader() -> (Node, Tables) {
    let mut leader = Node::with_streams(1);
    let mut tables = leader.lead(1);
    leader.append(first_order());
    leader.commit_all();
    begin_checkpoint_of_deletion(&leader, &mut tables);
    (leader, tables)
}

/// SAVED-TABLES-1.
#[test]
fn a_deposed_leader_does_not_save_its_uncommitted_deletion() {
    let mut old = Node::with_streams(1);
    let mut new = Node::with_streams(2);
    let mut tables = old.lead(1);
    old.append(first_order());
    old.commit_all();
    new.follow(&old);
    let common_end = old.replica.end_place();
    begin_checkpoint_of_deletion(&old, &mut tables);

    // Before the next step, another leader commits other records in the place of the deletion.
    new.lead(2);
    while new.replica.log().end_lsn() <= old.replica.log().end_lsn() {
        new.append(StreamAppend::to("orders").record("later"));
    }
    new.commit_all();
    old.replica.promise(new.replica.promised()).unwrap();
    old.replica.truncate_to(common_end).unwrap();
    old.follow(&new);

    assert!(matches!(old.run(&mut tables), CheckpointStep::Idle { .. }));
    assert_eq!(old.checkpoints(), []);

    // The next checkpoint has the records of the new leader.
    old.streams.as_ref().unwrap().follow().unwrap();
    tables.begin_checkpoint_if_due(&old.state());
    assert!(matches!(old.run(&mut tables), CheckpointStep::Idle { .. }));
    assert_eq!(old.checkpoints(), [new.replica.log().end_lsn()]);
    assert!(old.restarts_with_orders());
}

#[test]
fn a_deletion_is_saved_once_it_is_committed() {
    let (leader, mut tables) = waiting_leader();
    leader.commit_all();
    assert!(matches!(leader.run(&mut tables), CheckpointStep::Idle { .. }));
    assert_eq!(leader.checkpoints(), [leader.replica.log().end_lsn()]);
    assert!(!leader.restarts_with_orders());
}

#[test]
fn the_wait_for_a_commit_ends_after_a_second() {
    let (mut leader, mut tables) = waiting_leader();
    leader.now_ms = 1000;
    assert!(matches!(leader.run(&mut tables), CheckpointStep::AwaitCommit { .. }));
    leader.now_ms = 1001;
    assert!(matches!(leader.run(&mut tables), CheckpointStep::Idle { .. }));
    assert_eq!(leader.checkpoints(), []);
}

#[test]
fn only_a_leader_blames_the_followers_for_a_late_commit() {
    for leads in [true, false] {
        let (mut node, mut tables) = waiting_leader();
        if !leads {
            node.led = None;
            tables.change_epoch(&node.replica, None).unwrap();
        }
        node.now_ms = 1001;
        assert!(matches!(node.run(&mut tables), CheckpointStep::Idle { .. }));
        let jobs = node.replica.log().jobs();
        assert_eq!(jobs.iter().any(|job| job.last_error.is_some()), leads, "{jobs:?}");
    }
}

#[test]
fn the_wait_for_a_commit_ends_with_the_leadership() {
    let (mut leader, mut tables) = waiting_leader();
    leader.replica.follow();
    leader.led = None;
    assert!(matches!(leader.run(&mut tables), CheckpointStep::Idle { .. }));
    assert_eq!(leader.checkpoints(), []);
}

#[test]
fn a_table_that_never_lags_is_kept_at_the_start_of_each_segment() {
    let mut leader = Node::new(1);
    let mut tables = leader.lead(1);
    for _ in 0..60 {
        leader.replica.log().append(&[7; 5000]).unwrap();
        leader.commit_all();
        let segment_lsn = leader.replica.newest_segment_lsn();
        tables.apply_committed(&leader.state()).unwrap();
        if Lsn::FIRST < segment_lsn && segment_lsn < leader.replica.commit_lsn() {
            let kept_lsn = tables.producers_at_segment.as_ref().map(ProducerTable::end_lsn);
            assert!(kept_lsn >= Some(segment_lsn), "{kept_lsn:?} is before {segment_lsn}");
        }
    }
    assert!(leader.replica.log().stats().segments > 3);
}
