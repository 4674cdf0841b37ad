//! A follower whose disk is full frees it by a checkpoint of the leader, which is ahead of its log.

use std::io::{Read, Write};

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::streams::{StreamAppend, StreamSettings};
use cairnlog_engine::{Config, Lsn};
use cairnlog_format::bundle::BundleCodec;
use cairnlog_format::segment::{Trailer, file_name};

use super::gaps::{commit_and_checkpoint, copy, kept_records, streams_of, submit};
use crate::common::bundled::{bundle_to, creation, orders};
use crate::common::replicas::{LOG, Node};
use crate::common::{Random, config_of};

/// Ten rounds fill a segment.
const ROUNDS: usize = 80;
/// The disk of the follower has no free space from this round on.
const FULL_ROUND: usize = 45;
/// No sealed segment of the follower has records from this round on.
const LATE_ROUND: usize = 53;
/// The rounds of a [`SmallFollower`], which reach into a third segment.
const SMALL_ROUNDS: usize = 24;
const SEGMENT_BYTES: u64 = 512 << 10;

fn open(number: u64, disk: SimDisk) -> Node {
    let mut config: Config = config_of(SEGMENT_BYTES);
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config.undo_seconds = Some(86_400);
    Node::open_with(number, disk, config)
}

/// Copies as many of the leader's records as fit, and commits them.
fn follow(node: &Node, leader: &Node) {
    let _ = copy(node, leader, Lsn::MAX);
    node.replica.set_commit_lsn(node.log().durable_lsn());
}

/// A leader and a full follower. Each round has records of the stream `doomed`, and from
/// `first_kept_round` on one of `kept`. Only the leader has the appends in `last`.
fn cluster(first_kept_round: usize, last: Vec<StreamAppend<'_>>) -> (Node, Node) {
    cluster_ending_with("doomed", first_kept_round, last)
}

/// Like [`cluster`], but `late_stream` takes the place of `doomed` from [`LATE_ROUND`] on.
fn cluster_ending_with(
    late_stream: &'static str,
    first_kept_round: usize,
    last: Vec<StreamAppend<'_>>,
) -> (Node, Node) {
    let [leader, follower] = [1, 2].map(|number| open(number, SimDisk::new(number)));
    leader.lead(1);
    follower.promise_to(&leader);
    ReplicaStreams::switch_on(&leader.replica).unwrap();
    let streams = streams_of(&leader);
    streams.lead(Epoch::new(1)).unwrap();
    let to = |name| StreamAppend::to(name).creating(StreamSettings::default());
    for round in 0..ROUNDS {
        if let Some(number) = round.checked_sub(first_kept_round) {
            submit(&leader, &streams, to("kept").record(&number.to_string()));
        }
        let name = if round < LATE_ROUND { "doomed" } else { late_stream };
        for _ in 0..3 {
            submit(&leader, &streams, to(name).record(&[5; 16_000]));
        }
        if round <= FULL_ROUND {
            follow(&follower, &leader);
            commit_and_checkpoint(&follower);
        }
    }
    for append in last {
        submit(&leader, &streams, append);
    }
    commit_and_checkpoint(&leader);
    follower.log().scrub().unwrap();
    follower.disk.set_free_bytes(Some(0));
    follow(&follower, &leader);
    assert!(!follower.replica.has_room() && follower.place() != leader.place());
    (leader, follower)
}

fn deletion() -> StreamAppend<'static> {
    StreamAppend::to("doomed").deleting()
}

fn compaction() -> StreamAppend<'static> {
    StreamAppend::to_log().compacting()
}

/// Gives the node the checkpoint that it asks for, and returns its streams.
fn supply(node: &Node, leader: &Node) -> ReplicaStreams {
    send_checkpoint(node, leader);
    streams_of(node)
}

fn send_checkpoint(node: &Node, leader: &Node) {
    let commit_lsn = leader.replica.commit_lsn();
    if let Some(wanted) = ReplicaStreams::wanted_later_checkpoint(&node.replica, commit_lsn) {
        let mut checkpoint = leader.replica.checkpoint_for(wanted).unwrap();
        let mut content = Vec::new();
        checkpoint.read_to_end(&mut content).unwrap();
        ReplicaStreams::accept_later_checkpoint(&node.replica, checkpoint.lsn(), content).unwrap();
    }
    node.disk.pass_ms(61_000);
}

#[test]
fn a_full_follower_drops_the_front_that_is_dead_later() {
    let (leader, follower) = cluster(35, vec![deletion()]);
    let _ = supply(&follower, &leader).drop_dead();
    assert_eq!(follower.replica.first_segment(), 4, "the stream `kept` begins there");
    assert_eq!(follower.replica.horizon_lsn(), Lsn::NONE);
    assert!(follower.replica.has_room());
    assert!(kept_records(&follower) > FULL_ROUND - 35);
}

#[test]
fn a_full_follower_compacts_what_is_dead_later() {
    let (leader, follower) = cluster(0, vec![deletion(), compaction()]);
    let _ = supply(&follower, &leader).drop_dead();
    assert!(matches!(follower.replica.way_back(), Err(ChangeError::NoWayBack { .. })));
    for _ in 0..4 {
        follow(&follower, &leader);
        let _ = supply(&follower, &leader).drop_dead();
    }
    assert_eq!(follower.place(), leader.place());
    assert_eq!(kept_records(&follower), ROUNDS);
    assert_eq!(follower.replica.way_back().unwrap(), None);
    assert!(follower.log().archive().compacted_saved_bytes > 1 << 20);
}

/// The live records are longer than all segments of the follower, and yet they fit.
#[test]
fn a_full_follower_compacts_although_live_bundles_expand_beyond_its_disk() {
    let [leader, follower] = [1, 2].map(|number| open(number, SimDisk::new(number)));
    leader.lead(1);
    follower.promise_to(&leader);
    leader.replica.raise_to_level_10().unwrap();
    ReplicaStreams::switch_on(&leader.replica).unwrap();
    let streams = streams_of(&leader);
    streams.lead(Epoch::new(1)).unwrap();
    let bundle = orders(BundleCodec::Zstd);
    let doomed = || StreamAppend::to("doomed").creating(StreamSettings::default());
    submit(&leader, &streams, creation("kept"));
    for round in 0..150 {
        if round < 50 {
            (0..4).for_each(|_| submit(&leader, &streams, bundle_to("kept", &bundle)));
        }
        submit(&leader, &streams, doomed().record(&[5; 16_000]));
        if round == 50 {
            follow(&follower, &leader);
            commit_and_checkpoint(&follower);
            follower.log().scrub().unwrap();
            follower.disk.set_free_bytes(Some(0));
        }
    }
    submit(&leader, &streams, deletion());
    submit(&leader, &streams, compaction());
    commit_and_checkpoint(&leader);
    follow(&follower, &leader);
    assert!(!follower.replica.has_room());

    let streams = supply(&follower, &leader);
    // This indexes the records, as a server does in the background.
    streams.usage().unwrap();
    let _ = streams.drop_dead();
    assert!(streams.compaction().segments_compacted > 0, "{:?}", streams.compaction());
}

/// LATER-1. A deletion frees nothing either while compaction is off, and the front lives.
#[test]
fn a_later_checkpoint_without_deletions_changes_nothing() {
    for last in [vec![compaction()], vec![deletion()]] {
        let (leader, follower) = cluster(0, last);
        let _ = supply(&follower, &leader).drop_dead();
        assert_eq!(follower.log().first_lsn(), Lsn::FIRST);
        assert_eq!(follower.replica.horizon_lsn(), Lsn::NONE);
    }
}

/// LATER-1, LATER-2.
#[test]
fn a_follower_that_stays_full_reads_its_segments_once() {
    let (leader, follower) =
        cluster_ending_with("late", 0, vec![StreamAppend::to("late").deleting()]);
    let streams = streams_of(&follower);
    let bytes_read_after = |append: StreamAppend<'_>| {
        let led = streams_of(&leader);
        led.lead(Epoch::new(1)).unwrap();
        submit(&leader, &led, append);
        commit_and_checkpoint(&leader);
        send_checkpoint(&follower, &leader);
        let before = follower.disk.bytes_read();
        let _ = streams.drop_dead();
        follower.disk.bytes_read() - before
    };
    let first = bytes_read_after(compaction());
    let second = bytes_read_after(StreamAppend::to("kept").record("more"));
    assert!(second < first / 2, "{first} bytes, then {second}");
    assert_eq!(follower.replica.horizon_lsn(), Lsn::NONE);

    bytes_read_after(deletion());
    assert!(streams.compaction().segments_compacted >= 4);
}

#[test]
fn a_follower_with_space_ignores_its_later_checkpoint() {
    let (leader, follower) = cluster(35, vec![deletion(), compaction()]);
    let streams = supply(&follower, &leader);
    follower.disk.set_free_bytes(None);
    assert!(follower.replica.has_room());
    let _ = streams.drop_dead();
    assert_eq!(follower.log().first_lsn(), Lsn::FIRST);
    assert_eq!(follower.replica.horizon_lsn(), Lsn::NONE);
}

#[test]
fn a_transfer_to_a_full_follower_gets_the_reserve() {
    let (leader, follower) = cluster(0, Vec::new());
    follower.disk.set_free_bytes(Some(0));
    let reserve_bytes = || follower.disk.read_file("fork.reserve").len();
    let whole_bytes = reserve_bytes();
    follower.replica.take_transfer(leader.replica.commit_lsn()).unwrap().finish().unwrap();
    assert!(reserve_bytes() < whole_bytes);
}

#[test]
#[ignore = "slow"]
fn a_full_follower_loses_power_while_it_compacts() {
    let (leader, follower) = cluster(0, vec![deletion(), compaction()]);
    let full_node = || {
        let node = open(2, follower.disk.after(PowerCut::KeepingAll));
        node.disk.set_free_bytes(Some(0));
        follow(&node, &leader);
        node
    };
    let uncut = full_node();
    let streams = supply(&uncut, &leader);
    let before = uncut.disk.operations();
    let _ = streams.drop_dead();
    assert!(streams.compaction().segments_compacted > 0);
    let operations = uncut.disk.operations() - before;

    for step in 1..30 {
        let node = full_node();
        let streams = supply(&node, &leader);
        node.disk.cut_at(node.disk.operations() + operations * step / 30);
        let _ = streams.drop_dead();
        let disk = node.disk.after(PowerCut::LosingAll);
        disk.set_free_bytes(None);
        let node = open(2, disk);
        follow(&node, &leader);
        assert_eq!(node.place(), leader.place(), "step {step}");
        assert_eq!(kept_records(&node), ROUNDS, "step {step}");
    }
}

/// A leader with segments of mostly dead records, and an empty follower whose disk holds one of
/// them, the reserve and a bit more.
struct SmallFollower {
    leader: Node,
    follower: Node,
}

impl SmallFollower {
    const FREE_BYTES: u64 = SEGMENT_BYTES / 4 * 3;

    /// The follower has filled its only segment. Only the leader has the appends in `last`.
    fn new(last: Vec<StreamAppend<'_>>) -> SmallFollower {
        let [leader, follower] = [1, 2].map(|number| open(number, SimDisk::new(number)));
        leader.lead(1);
        follower.promise_to(&leader);
        ReplicaStreams::switch_on(&leader.replica).unwrap();
        let streams = streams_of(&leader);
        streams.lead(Epoch::new(1)).unwrap();
        let to = |name| StreamAppend::to(name).creating(StreamSettings::default());
        for round in 0..SMALL_ROUNDS {
            submit(&leader, &streams, to("kept").record(&round.to_string()));
            for _ in 0..3 {
                submit(&leader, &streams, to("doomed").record(&[5; 16_000]));
            }
        }
        for append in last {
            submit(&leader, &streams, append);
        }
        commit_and_checkpoint(&leader);

        // The open has prepared the first segment.
        follower.disk.set_free_bytes(Some(SmallFollower::FREE_BYTES));
        follower.disk.report_space();
        let mut reader = leader.replica.read_raw(follower.place()).unwrap().unwrap();
        while follower.replica.append_raw(&reader.next(1).unwrap().unwrap().bytes).is_ok() {}
        follow(&follower, &leader);
        assert!(!follower.replica.has_room());
        assert_eq!(follower.place().segment, 1);
        SmallFollower { leader, follower }
    }

    /// One attempt of the follower to free its disk, and the start of a new flow.
    fn free_and_follow(&self) {
        let SmallFollower { leader, follower } = self;
        let streams = supply(follower, leader);
        let _ = follower.replica.has_room();
        let _ = streams.drop_dead();
        let _ = follower.replica.truncate_to(follower.place());
        follow(follower, leader);
    }

    fn assert_catches_up(&self, context: &str) {
        for _ in 0..2 * self.leader.place().segment {
            self.free_and_follow();
        }
        assert_eq!(self.follower.place(), self.leader.place(), "{context}");
        assert_eq!(kept_records(&self.follower), SMALL_ROUNDS, "{context}");
        self.follower.log().scrub().unwrap();
        assert_eq!(self.follower.log().damage(), [], "{context}");
    }

    fn has_sealed_its_segment(&self) -> bool {
        let _ = self.follower.replica.has_room();
        let file = self.follower.disk.read_file(&file_name(1));
        let last_block = file.rchunks(512).next().unwrap();
        Trailer::decode(last_block).is_ok()
    }
}

/// SEAL-3, TRUNCATE-4.
#[test]
fn a_full_follower_frees_its_last_segment() {
    SmallFollower::new(vec![deletion(), compaction()]).assert_catches_up("without a fault");
}

/// A node whose segments begin short, as by default. It may shorten its reserve for a segment.
fn open_growing(number: u64) -> Node {
    let mut config: Config = config_of(SEGMENT_BYTES);
    config.starts_small = Some(true);
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config.undo_seconds = Some(86_400);
    Node::open_with(number, SimDisk::new(number), config)
}

/// Some of these disks hold a second segment of full length only without a part of the reserve.
#[test]
fn a_follower_keeps_the_reserve_that_compacts_its_last_segment() {
    const KEPT_RECORDS: usize = 50;
    let mut leader = open_growing(1);
    leader.lead(1);
    ReplicaStreams::switch_on(&leader.replica).unwrap();
    let streams = streams_of(&leader);
    streams.lead(Epoch::new(1)).unwrap();
    submit(&leader, &streams, compaction());
    let to = |name| StreamAppend::to(name).creating(StreamSettings::default());
    let mut random = Random(1);
    for _ in 0..KEPT_RECORDS {
        let noise: Vec<u8> = (0..1000).flat_map(|_| random.next().to_le_bytes()).collect();
        submit(&leader, &streams, to("kept").record(&noise));
        for _ in 0..3 {
            submit(&leader, &streams, to("doomed").record(&[5; 16_000]));
        }
    }
    submit(&leader, &streams, deletion());
    commit_and_checkpoint(&leader);

    for free_bytes in (SEGMENT_BYTES / 4 * 10..SEGMENT_BYTES / 4 * 13).step_by(16 << 10) {
        let follower = open_growing(2);
        follower.promise_to(&leader);
        follower.disk.set_free_bytes(Some(free_bytes));
        follower.disk.report_space();
        let cluster = SmallFollower { leader, follower };
        for _ in 0..3 * cluster.leader.place().segment {
            cluster.free_and_follow();
        }
        assert_eq!(cluster.follower.place(), cluster.leader.place(), "{free_bytes} bytes");
        leader = cluster.leader;
    }
}

/// RESERVE-6. Without compaction and packing, only a snapshot can free such a follower.
#[test]
fn a_follower_without_its_reserve_keeps_space_for_a_snapshot() {
    const SHORT_BYTES: u64 = 512 << 10;
    let open = |number, disk| {
        let mut config: Config = config_of(8 << 20);
        config.starts_small = Some(true);
        config.log_id = Some(LOG);
        config.lineage_id = Some(LOG + 1);
        Node::open_with(number, disk, config)
    };
    let [leader, start] = [1, 2].map(|number| open(number, SimDisk::new(number)));
    leader.lead(1);
    start.promise_to(&leader);
    ReplicaStreams::switch_on(&leader.replica).unwrap();
    let streams = streams_of(&leader);
    streams.lead(Epoch::new(1)).unwrap();
    let append_until_segment = |number| {
        while leader.place().segment < number {
            let append = StreamAppend::to("doomed").creating(StreamSettings::default());
            submit(&leader, &streams, append.record(&[5; 16_000]));
        }
    };
    append_until_segment(3);
    follow(&start, &leader);
    // As for a quorum with little space. That segment is shorter than the follower's reserve.
    leader.replica.shorten_next_segment(4, SHORT_BYTES);
    append_until_segment(4);
    assert_eq!(leader.disk.read_file(&file_name(4)).len() as u64, SHORT_BYTES);

    let mut caught_up_count = 0;
    for free_bytes in (SHORT_BYTES..SHORT_BYTES + (192 << 10)).step_by(4 << 10) {
        // A power cut can leave the reserve with any length.
        let disk = start.disk.after(PowerCut::KeepingAll);
        disk.write_file("fork.reserve", &[]);
        disk.remove_file(&file_name(4));
        disk.set_free_bytes(Some(free_bytes));
        disk.report_space();
        let follower = open(2, disk);
        follow(&follower, &leader);
        caught_up_count += u64::from(follower.place() == leader.place());

        let stored = follower.replica.take_transfer(leader.place().lsn).and_then(|mut transfer| {
            transfer.write_all(&[7; 100]).unwrap();
            transfer.finish()
        });
        assert!(stored.is_ok(), "{free_bytes} bytes: {stored:?}");
    }
    assert!(caught_up_count > 0);
}

#[test]
fn a_follower_keeps_its_last_segment_although_it_is_dead() {
    let last = vec![deletion(), StreamAppend::to("kept").deleting(), compaction()];
    let SmallFollower { leader, follower } = SmallFollower::new(last);
    follower.replica.set_commit_lsn(leader.replica.commit_lsn());
    let streams = supply(&follower, &leader);
    for _ in 0..2 {
        let _ = follower.replica.has_room();
        let _ = streams.drop_dead();
    }
    assert_eq!(follower.replica.first_segment(), 1);
    assert!(follower.replica.has_room());
}

/// SEAL-3.
#[test]
fn a_follower_seals_nothing_that_a_leader_may_continue() {
    let cluster = SmallFollower::new(vec![deletion()]);
    assert!(!cluster.has_sealed_its_segment(), "the next segment may be uncommitted");
    send_checkpoint(&cluster.follower, &cluster.leader);
    assert!(cluster.has_sealed_its_segment());
}

#[test]
fn a_follower_reports_a_disk_that_is_too_small_for_the_live_records() {
    let SmallFollower { leader, follower } = SmallFollower::new(vec![compaction()]);
    send_checkpoint(&follower, &leader);
    let advice = follower.replica.full_follower_advice().unwrap();
    assert!(advice.contains("for 2 MiB of live records"), "{advice}");
    assert!(!advice.contains("compact"), "{advice}");
}

/// A forced promotion can give up the committed records after the sealed segment.
#[test]
fn a_segment_without_a_successor_can_be_continued() {
    let cluster = SmallFollower::new(vec![deletion()]);
    let other = open(3, cluster.follower.disk.after(PowerCut::KeepingAll));
    send_checkpoint(&cluster.follower, &cluster.leader);
    assert!(cluster.has_sealed_its_segment());

    other.disk.set_free_bytes(None);
    other.lead(2);
    assert_eq!(other.place().segment, 1);
    cluster.follower.promise_to(&other);
    copy(&cluster.follower, &other, Lsn::MAX).unwrap();
    assert_eq!(cluster.follower.place(), other.place());
}

/// The follower seals and compacts its last segment, and begins the next one. Its disk never grows.
#[test]
#[ignore = "slow"]
fn a_power_cut_at_every_operation_while_the_last_segment_is_freed() {
    let SmallFollower { mut leader, follower: start } =
        SmallFollower::new(vec![deletion(), compaction()]);
    let full_node = |leader: &Node| {
        let node = open(2, start.disk.after(PowerCut::KeepingAll));
        follow(&node, leader);
        node
    };
    // Errors are expected after the cut, so the streams are opened before it.
    let free = |node: &Node, streams: &ReplicaStreams, leader: &Node| {
        let _ = node.replica.has_room();
        let _ = streams.drop_dead();
        let _ = copy(node, leader, start.place().lsn.next());
    };
    let uncut = full_node(&leader);
    let streams = supply(&uncut, &leader);
    let before = uncut.disk.operations();
    free(&uncut, &streams, &leader);
    assert!(uncut.place().segment > 1);
    let operations = uncut.disk.operations() - before;

    for cut in 1..=operations {
        let node = full_node(&leader);
        let streams = supply(&node, &leader);
        node.disk.cut_at(node.disk.operations() + cut);
        free(&node, &streams, &leader);
        for outcome in [PowerCut::LosingAll, PowerCut::KeepingAll, PowerCut::Seeded(cut)] {
            let follower = open(2, node.disk.after(outcome));
            assert!(follower.place().lsn >= start.place().lsn, "cut {cut}, {outcome:?}");
            let cluster = SmallFollower { leader, follower };
            cluster.assert_catches_up(&format!("cut {cut} of {operations}, {outcome:?}"));
            leader = cluster.leader;
        }
    }
}
