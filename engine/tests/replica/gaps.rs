//! A replica catches up with a leader that has compacted its log.

use std::io;
use std::sync::Arc;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::offline::ForkReader;
use cairnlog_engine::replica::{
    BufferRead, LogPosition, NewLineage, Promise, PromiseError, RawError, Replica,
};
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::server::{ReplicaStreams, StreamSubmission};
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamSettings};
use cairnlog_engine::{Config, Lsn};
use cairnlog_format::segment::{SegmentHeader, file_name, parse_file_name};

use crate::common::replicas::{LOG, Node};
use crate::common::{config, config_of};

type Outcome = Result<(), Box<dyn std::error::Error>>;

const NEW: NewLineage = NewLineage { lineage_id: 70, incarnation: 80 };
const ROUNDS: usize = 12;
/// The round in which the absent replica stops.
const LAST_SHARED_ROUND: usize = 4;

/// A leader that has erased the stream `doomed`, and a replica that stopped before its deletion.
struct Cluster {
    config: Config,
    leader: Node,
    absent: SimDisk,
    /// The end of the absent replica's log. It lies inside a gap of the leader.
    absent_end: LogPosition,
    rounds: usize,
}

pub(super) fn streams_of(node: &Node) -> ReplicaStreams {
    let streams = ReplicaStreams::open(&node.replica).expect("the log has a table of streams");
    streams.follow().expect("the log is readable");
    streams
}

pub(super) fn commit_and_checkpoint(node: &Node) {
    node.replica.set_commit_lsn(node.log().durable_lsn());
    let streams = streams_of(node);
    let saved = streams.begin_saving();
    node.log().checkpoint_unless_taken(saved.lsn(), |out| saved.write(out)).unwrap();
}

pub(super) fn submit(leader: &Node, streams: &ReplicaStreams, append: StreamAppend<'_>) {
    let append = [append];
    loop {
        match streams.submit(Epoch::new(1), &append, None) {
            Ok(StreamSubmission::New(ticket, _)) => {
                ticket.wait().unwrap();
                return;
            }
            Ok(StreamSubmission::NoRoom) => leader.log().wait_for_room().unwrap(),
            Err(StreamError::Unprepared(prerequisite)) => streams.fulfill(prerequisite).unwrap(),
            other => panic!("{other:?}"),
        }
    }
}

impl Cluster {
    /// Each round has one record of the stream `kept`, and `doomed_count` of `doomed`.
    fn with(mut config: Config, rounds: usize, doomed_count: usize) -> Cluster {
        config.log_id = Some(LOG);
        config.lineage_id = Some(LOG + 1);
        let [leader, absent] = [1, 2].map(|n| Node::open_with(n, SimDisk::new(n), config.clone()));
        leader.lead(1);
        absent.promise_to(&leader);
        ReplicaStreams::switch_on(&leader.replica).unwrap();
        let streams = streams_of(&leader);
        streams.lead(Epoch::new(1)).unwrap();
        let to = |name| StreamAppend::to(name).creating(StreamSettings::default());
        for round in 0..rounds {
            submit(&leader, &streams, to("kept").record(&round.to_string()));
            for index in 0..doomed_count {
                submit(&leader, &streams, to("doomed").record(&[5; 6000]));
                if round <= LAST_SHARED_ROUND && index == 0 {
                    copy(&absent, &leader, Lsn::MAX).unwrap();
                    commit_and_checkpoint(&absent);
                }
            }
        }
        submit(&leader, &streams, StreamAppend::to("doomed").deleting());
        let end_lsn = leader.log().durable_lsn();
        submit(&leader, &streams, StreamAppend::to_log().erasing(end_lsn));
        submit(&leader, &streams, to("later").record("after the erasure"));
        commit_and_checkpoint(&leader);
        leader.log().scrub().unwrap();
        leader.disk.pass_ms(61_000);
        let streams = streams_of(&leader);
        let _ = streams.drop_dead();
        let erasure = streams.erasure(end_lsn).unwrap();
        assert!(erasure.is_complete(), "{erasure:?}");

        let absent_end = absent.place();
        absent.replica.close().unwrap();
        Cluster { config, leader, absent: absent.disk, absent_end, rounds }
    }

    fn new() -> Cluster {
        Cluster::with(config(), ROUNDS, 4)
    }

    fn open(&self, disk: SimDisk) -> Node {
        Node::open_with(2, disk, self.config.clone())
    }

    fn absent(&self) -> Node {
        self.open(self.absent.after(PowerCut::KeepingAll))
    }

    fn empty(&self) -> Node {
        let node = self.open(SimDisk::new(3));
        node.promise_to(&self.leader);
        node
    }

    fn horizon_lsn(&self) -> Lsn {
        self.leader.replica.horizon_lsn()
    }

    /// The absent replica, after it has received the checkpoint and half of the missing records.
    fn halfway(&self) -> Node {
        let node = self.absent();
        let middle = u64::midpoint(self.absent_end.lsn.get(), self.horizon_lsn().get());
        copy(&node, &self.leader, Lsn::new(middle)).unwrap();
        node.replica.set_commit_lsn(node.log().durable_lsn());
        assert!(node.place().lsn < self.horizon_lsn());
        node
    }

    /// Finishes the catch-up of a node, and checks its streams and its files.
    fn assert_catches_up(&self, node: &Node) {
        copy(node, &self.leader, Lsn::MAX).unwrap();
        assert_eq!(node.place(), self.leader.place());
        node.replica.set_commit_lsn(node.log().durable_lsn());
        assert!(node.replica.has_room());
        assert_eq!(node.log().checkpoints(), [self.horizon_lsn()]);
        assert_eq!(kept_records(node), self.rounds);
        assert!(!streams_of(node).has("doomed"));
        node.log().scrub().unwrap();
        assert_eq!(node.log().damage(), []);
    }

    /// Checks that a node has the streams that the absent replica had.
    fn assert_is_back(&self, node: &Node) {
        node.replica.set_commit_lsn(node.log().durable_lsn());
        assert_eq!(node.place().lsn, self.absent_end.lsn);
        assert_eq!(node.replica.horizon_lsn(), Lsn::NONE);
        assert_eq!(kept_records(node), LAST_SHARED_ROUND + 1);
        assert!(streams_of(node).read("doomed", 0).unwrap().all(|record| record.is_ok()));
    }
}

pub(super) fn kept_records(node: &Node) -> usize {
    let mut count = 0;
    for next in streams_of(node).read("kept", 0).unwrap() {
        assert_eq!(next.unwrap().record.bytes(), count.to_string().as_bytes());
        count += 1;
    }
    count
}

fn install_checkpoint(node: &Node, leader: &Node) -> Outcome {
    let mut checkpoint = leader.replica.horizon_checkpoint().expect("the leader has compacted");
    let mut transfer = node.replica.take_transfer(checkpoint.lsn())?;
    io::copy(&mut checkpoint, &mut transfer)?;
    transfer.finish()?;
    Ok(ReplicaStreams::install_checkpoint(&node.replica, checkpoint.lsn())?)
}

/// Copies the leader's log until the node has reached `end_lsn`, with the checkpoint that it needs.
pub(super) fn copy(node: &Node, leader: &Node, end_lsn: Lsn) -> Outcome {
    let reader = leader.replica.read_raw(node.replica.end_place())?;
    let mut reader = reader.expect("the leader's log contains the position");
    while node.place().lsn < end_lsn
        && let Some(raw) = reader.next(1 << 20)?
    {
        if leader.replica.horizon_of(&raw.bytes) > node.replica.horizon_lsn() {
            install_checkpoint(node, leader)?;
        }
        node.replica.append_raw(&raw.bytes)?;
    }
    Ok(())
}

fn reopened(cluster: &Cluster, node: Node) -> Node {
    node.replica.close().unwrap();
    cluster.open(node.disk)
}

/// CATCH-UP-1.
#[test]
fn a_compacted_batch_needs_its_checkpoint() {
    let cluster = Cluster::new();
    let leader = &cluster.leader;
    for node in [cluster.empty(), cluster.absent()] {
        let before = node.place();
        let raw = leader.replica.read_raw(before).unwrap().unwrap().next(1 << 20).unwrap().unwrap();
        let refused = node.replica.append_raw(&raw.bytes);
        assert!(
            matches!(refused, Err(RawError::NeedsCheckpoint { horizon_lsn })
                if horizon_lsn == cluster.horizon_lsn()),
            "{refused:?}"
        );
        assert_eq!(node.replica.end_place(), before);
        let missing = ReplicaStreams::install_checkpoint(&node.replica, cluster.horizon_lsn());
        assert!(matches!(missing, Err(ChangeError::NotTaken(_))), "{missing:?}");

        cluster.assert_catches_up(&node);
        let node = reopened(&cluster, node);
        cluster.assert_catches_up(&node);
        node.lead(2);
    }
}

#[test]
fn only_the_other_replica_knows_a_position_inside_a_gap() {
    let Cluster { leader, absent_end, .. } = Cluster::new();
    let address = (absent_end.segment, absent_end.offset);
    assert_eq!(leader.replica.place_at(address).unwrap(), None);
    assert!(leader.replica.has_gap_at(address).unwrap());
    assert!(leader.replica.holds(absent_end).unwrap());
    assert!(!leader.replica.holds(LogPosition { epoch: Epoch::new(2), ..absent_end }).unwrap());
    let end = leader.place();
    assert!(!leader.replica.has_gap_at((end.segment, end.offset)).unwrap());
}

#[test]
fn erased_records_are_not_sent_from_memory() {
    let mut config = config();
    config.feed_bytes_max = 16 << 20;
    let Cluster { leader, absent_end, .. } = Cluster::with(config, ROUNDS, 4);
    let read = leader.replica.read_buffer((absent_end.segment, absent_end.offset), 1);
    assert!(matches!(read, BufferRead::Gone), "{read:?}");
}

#[test]
fn received_segments_are_packed_at_once() {
    let mut cluster = Cluster::with(config(), 30, 4);
    // Without the scrub, only the appending thread packs.
    cluster.config.scrub_bytes_per_second = 0;
    let node = cluster.empty();
    let count_plain = || {
        let names = node.disk.files().into_iter().filter(|name| parse_file_name(name).is_some());
        names.filter(|name| SegmentHeader::decode(&node.disk.read_file(name)).is_ok()).count()
    };
    while node.place() != cluster.leader.place() {
        copy(&node, &cluster.leader, node.place().lsn.next()).unwrap();
        assert!(count_plain() <= 2, "{:?}", node.disk.files());
    }
    node.replica.pack_compacted_segments().unwrap();
    assert_eq!(count_plain(), 1, "only the active segment");
    assert!(node.place().segment > 10);
}

/// CATCH-UP-2.
#[test]
fn a_replica_keeps_its_rollback_limit() {
    let mut cluster = Cluster::new();
    let own_checkpoints = cluster.absent().log().checkpoints();
    let node = cluster.halfway();
    cluster.config.retain_bytes = Some(64 << 10);
    let node = reopened(&cluster, node);
    let way_back_lsn = cluster.absent_end.lsn;
    assert_eq!(node.replica.way_back().unwrap(), Some(way_back_lsn));

    let mut newest = node.log().newest_checkpoint().unwrap().unwrap();
    let later_lsn = node.place().lsn;
    node.log().checkpoint(later_lsn, |out| io::copy(&mut newest, out).map(drop)).unwrap();
    assert!(node.replica.has_room());
    assert_eq!(node.log().checkpoints()[2..], own_checkpoints);
    assert_eq!(node.log().first_lsn(), Lsn::FIRST);
    cluster.config.retain_bytes = None;
    let node = reopened(&cluster, node);
    node.replica.promise(Promise { epoch: Epoch::new(2), leader: node.id() }).unwrap();
    assert!(matches!(node.replica.lead(), Err(PromiseError::CatchingUp { .. })));
    let refused = node.replica.roll_back(later_lsn, NEW, &[]);
    assert!(matches!(refused, Err(ChangeError::CatchingUp { .. })), "{refused:?}");

    node.replica.begin_lineage(NEW, &[]).unwrap();
    let node = reopened(&cluster, node);
    cluster.assert_is_back(&node);
    node.lead(3);
}

#[test]
fn the_fork_of_a_rollback_limit_has_the_live_records_and_no_gaps() {
    let cluster = Cluster::new();
    let node = cluster.halfway();
    let truncated = node.replica.roll_back(cluster.absent_end.lsn, NEW, &[]).unwrap();
    let node = reopened(&cluster, node);
    cluster.assert_is_back(&node);

    let [(lsn, epoch)] = ForkReader::list_on(&node.disk).unwrap()[..] else { panic!("one fork") };
    assert_eq!(lsn, truncated.given_up.start);
    let mut fork = ForkReader::open_on(&node.disk, lsn, epoch).unwrap();
    assert!(fork.header().content_bytes < 6000, "{:?}", fork.header());
    let mut round = LAST_SHARED_ROUND;
    while let Some(record) = fork.next_record().unwrap() {
        round += 1;
        assert_eq!(record.bytes(), round.to_string().as_bytes());
    }
    assert!(round > LAST_SHARED_ROUND + 1);

    let mut fork = ForkReader::open_on(&node.disk, lsn, epoch).unwrap();
    assert!(fork.check_not_compacted().is_err());
    node.lead(2);
    assert!(fork.append_to(node.log()).unwrap_err().to_string().contains("were compacted"));
    assert_eq!(node.log().end_lsn(), lsn);
}

/// DAMAGE-4.
#[test]
fn damage_before_the_horizon_keeps_the_checkpoint() {
    let mut cluster = Cluster::new();
    cluster.config.gives_up_damage = true;
    let disk = cluster.leader.disk.after(PowerCut::KeepingAll);
    let end_lsn = cluster.leader.place().lsn;
    // The table of segments would hide the damage from the next open.
    assert!(cluster.leader.place().segment < 16);
    disk.remove_file(&file_name(3));
    let node = cluster.open(disk);
    assert!(node.replica.missing().is_some() && node.place().lsn < end_lsn);
    assert_eq!(node.replica.state_lsn(), cluster.horizon_lsn());
    assert_eq!(streams_of(&node).compaction().erased_lsn, Lsn::NONE);
    let refused = node.replica.begin_lineage(NEW, &[]);
    assert!(matches!(refused, Err(ChangeError::NoWayBack { .. })), "{refused:?}");

    let node = reopened(&cluster, node);
    node.replica.truncate_to(node.place()).unwrap();
    cluster.assert_catches_up(&node);
}

/// Cuts the power at every `step`th operation of a catch-up. Each open must succeed, and the node
/// must be able to go on or to go back.
fn cut_power_during_catch_up(cluster: &Cluster, start: &SimDisk, step: usize) {
    for cut in (1..).step_by(step) {
        let disk = start.after(PowerCut::KeepingAll);
        let node = cluster.open(disk.clone());
        let start_lsn = node.place().lsn;
        disk.cut_at(disk.operations() + cut);
        let outcome = copy(&node, &cluster.leader, Lsn::MAX);
        drop(node);
        disk.restart(cut);

        let opened = Replica::open_on(Arc::new(disk.clone()), cluster.config.clone());
        let (replica, _) = opened.unwrap_or_else(|error| panic!("cut {cut}: {error}"));
        let node = Node { number: 2, disk, replica };
        if cut % 4 == 0 && start_lsn > Lsn::FIRST && node.place().lsn < cluster.horizon_lsn() {
            node.replica.begin_lineage(NEW, &[]).unwrap();
            cluster.assert_is_back(&reopened(cluster, node));
        } else {
            node.replica.truncate_to(node.place()).unwrap();
            cluster.assert_catches_up(&node);
        }
        if outcome.is_ok() {
            assert!(cut > 20, "too few operations");
            return;
        }
    }
}

/// CATCH-UP-3.
#[test]
#[ignore = "slow"]
fn a_power_cut_at_every_operation_of_a_catch_up() {
    let cluster = Cluster::with(config(), 8, 4);
    cut_power_during_catch_up(&cluster, &cluster.absent, 1);
    let empty = cluster.empty();
    empty.replica.close().unwrap();
    cut_power_during_catch_up(&cluster, &empty.disk, 3);
}

/// WRITER-5: each gap is longer than `inflight_bytes_max`.
#[test]
#[ignore = "slow"]
fn the_batch_after_a_long_gap_waits() {
    let mut config = config_of(2 << 20);
    config.inflight_bytes_max = 300 << 10;
    let cluster = Cluster::with(config, 5, 55);
    let empty = cluster.empty();
    install_checkpoint(&empty, &cluster.leader).unwrap();
    empty.replica.close().unwrap();
    let mut reader = cluster.leader.replica.read_raw(LogPosition::START).unwrap().unwrap();
    let segment = reader.next(1 << 20).unwrap().unwrap();
    assert!(segment.end.offset > 1 << 20, "{:?}", segment.end);
    for cut in 1.. {
        let disk = empty.disk.after(PowerCut::KeepingAll);
        // Only the commit thread has several writes in flight.
        let opened = Replica::open_with_threads_on(Arc::new(disk.clone()), cluster.config.clone());
        let (replica, _) = opened.unwrap();
        disk.cut_at(disk.operations() + cut);
        let is_durable = replica.submit_raw(&segment.bytes).is_ok_and(|sent| sent.wait().is_ok());
        drop(replica);
        for seed in 8 * cut..8 * (cut + 1) {
            let disk = disk.after(PowerCut::Seeded(seed));
            let opened = Replica::open_on(Arc::new(disk), cluster.config.clone());
            assert!(opened.is_ok(), "cut {cut}, seed {seed}: {:?}", opened.err());
        }
        if is_durable {
            return;
        }
    }
}
