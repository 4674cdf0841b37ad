//! Records that a replica must keep: committed ones, and those that other replicas need.

use cairnlog_engine::disk::Disk;
use cairnlog_engine::replica::CompactionHolds;
use cairnlog_engine::streams::server::{ReplicaStreams, StreamSubmission};
use cairnlog_engine::streams::{StreamAppend, StreamSettings};

use super::*;

/// The commit LSN is stored in watermark and batches. Committed records cannot be truncated.
#[test]
fn committed_records_are_not_truncated() {
    let mut random = Random(2);
    let leader = Node::new(1, LOG);
    leader.lead(1);
    leader.append_some(&mut random);
    assert_eq!(leader.replica.commit_lsn(), Lsn::NONE, "the commit LSN was not set");
    let place = leader.place();
    let lsn = Lsn::new(15);
    leader.replica.set_commit_lsn(lsn);
    leader.replica.set_commit_lsn(Lsn::new(3));
    assert_eq!(leader.replica.commit_lsn(), lsn);
    leader.append(100);
    let mut reader =
        leader.replica.read_raw(place).expect("readable").expect("the end is in the log");
    let raw = reader.next(1).expect("readable").expect("a batch");
    let header = BatchHeader::decode(&raw.bytes).expect("a header");
    assert_eq!((header.commit_lsn, header.durable_lsn), (lsn, place.lsn));
    drop(reader);
    leader.replica.follow();
    let error =
        leader.replica.truncate_to(LogPosition::START).expect_err("the records are committed");
    assert!(matches!(error, ChangeError::Committed { commit_lsn, .. } if commit_lsn == lsn));
    let disk = leader.disk.clone();
    drop(leader);
    disk.restart_losing_all();
    let leader = Node::open(1, disk);
    assert!(leader.replica.commit_lsn() <= lsn);
    let error =
        leader.replica.truncate_to(LogPosition::START).expect_err("the records are committed");
    assert!(matches!(error, ChangeError::Committed { .. }), "{error}");
}

/// A new lineage is written in one change of the superblock.
#[test]
fn a_new_lineage_survives_a_power_cut() {
    let node = Node::new(1, LOG);
    node.lead(1);
    node.append(100);
    let before = node.replica.identity();
    let promised = node.replica.promised();
    let new = cairnlog_engine::replica::NewLineage { lineage_id: 7, incarnation: 8 };
    let error = node.replica.begin_lineage(new, &[0; 1025]).expect_err("the cell is too large");
    assert!(matches!(error, ChangeError::CellTooLarge { .. }), "{error}");
    node.replica.begin_lineage(new, b"cell").expect("no fault is injected");
    let disk = node.disk.clone();
    drop(node);
    disk.restart_losing_all();
    let node = Node::open(1, disk);
    let now = node.replica.identity();
    assert_eq!((now.log_id, now.lineage_id, now.incarnation), (before.log_id, 7, 8));
    assert_eq!((node.log().cell(), node.replica.promised()), (b"cell".to_vec(), promised));
}

/// A new leader may have a replica discard its uncommitted records. If the committed ones were
/// trimmed, the two logs would have no common position.
#[test]
fn a_replica_trims_only_what_is_committed() {
    let mut config = replica_config();
    config.retain_bytes = Some(1);
    config.log_id = Some(LOG);
    let leader = Node::open_with(1, SimDisk::new(1), config);
    leader.lead(1);
    let mut ends = Vec::new();
    while ends.len() < 3 {
        let before = leader.place().segment;
        let end_lsn = leader.log().end_lsn();
        leader.append(5000);
        if leader.place().segment != before && before > 0 {
            ends.push(end_lsn);
        }
    }
    assert_eq!(leader.log().first_lsn(), Lsn::FIRST, "retention keeps uncommitted records");
    assert_eq!(leader.log().trim(leader.log().end_lsn()).expect("in range"), Lsn::FIRST);
    // Uncommitted batches without records may follow the last record of the first segment.
    leader.replica.set_commit_lsn(ends[0]);
    assert_eq!(leader.log().trim(ends[2]).expect("in range"), Lsn::FIRST);
    leader.replica.set_commit_lsn(ends[0].next());
    assert_eq!(leader.log().trim(ends[2]).expect("in range"), ends[0]);
    leader.replica.set_commit_lsn(ends[2].next());
    leader.append(5000);
    assert_eq!(leader.log().first_lsn(), ends[2], "retention drops committed records");
}

/// D17. The leader's clock is right, the one of the follower is a year ahead. The follower stays
///      open for long enough to believe its clock.
#[test]
fn a_replica_with_a_wrong_clock_drops_nothing_early() {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    let leader = Node::new(1, LOG);
    leader.lead(1);
    let mut config = replica_config();
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config.retain_seconds = Some(7 * DAY_MS / 1000);
    let disk = SimDisk::new(2);
    disk.set_now_ms(leader.disk.now_ms() + 365 * DAY_MS);
    let follower = Node::open_with(2, disk, config);
    follower.promise_to(&leader);
    let mut random = Random(3);
    for day in 0..10 {
        for _ in 0..30 {
            leader.append(5000);
        }
        follower.catch_up(&leader, &mut random);
        follower.replica.set_commit_lsn(leader.log().durable_lsn());
        leader.disk.pass_ms(DAY_MS);
        follower.disk.pass_ms(DAY_MS);
        let first_lsn = follower.log().first_lsn();
        assert_eq!(first_lsn > Lsn::FIRST, day >= 7, "day {day}: {first_lsn}");
    }
}

/// Segments that other replicas need are kept, up to a limit in bytes.
#[test]
fn segments_are_kept_for_other_replicas() {
    const SEGMENT_BYTES: u64 = 64 << 10;
    for trims in [false, true] {
        let mut config = replica_config();
        config.log_id = Some(LOG);
        config.retain_bytes = (!trims).then_some(2 * SEGMENT_BYTES);
        let leader = Node::open_with(1, SimDisk::new(1), config);
        leader.lead(1);
        let grow = |segment| {
            while leader.place().segment < segment {
                leader.append(5000);
                leader.replica.set_commit_lsn(leader.log().durable_lsn());
            }
            leader.append(100);
            leader.replica.set_commit_lsn(leader.log().durable_lsn());
            if trims {
                // Trim as much as retention would drop.
                let kept = leader.replica.place_at((segment - 1, 512)).expect("readable");
                leader
                    .log()
                    .trim(kept.expect("the position is in the log").lsn)
                    .expect("nothing fails");
            }
        };
        leader.replica.retain_from(2, 3 * SEGMENT_BYTES);
        grow(5);
        assert_eq!(leader.replica.first_segment(), 2, "no replica needs segment 1");
        grow(6);
        assert_eq!(leader.replica.first_segment(), 2, "segments 2 to 6 are within the limit");
        grow(8);
        assert_eq!(leader.replica.first_segment(), 4, "at most three extra segments are kept");
        leader.replica.retain_from(6, 3 * SEGMENT_BYTES);
        grow(9);
        assert_eq!(leader.replica.first_segment(), 6);
        leader.replica.retain_from(u64::MAX, 0);
        grow(10);
        assert_eq!(leader.replica.first_segment(), 9);
    }
}

/// A replica with several segments of a deleted stream, and optionally a plain record among them.
fn with_dead_records(plain_record_at: Option<usize>) -> (Node, ReplicaStreams) {
    let mut config = replica_config();
    config.log_id = Some(LOG);
    config.undo_seconds = Some(0);
    config.parity = false;
    // Without a survey, as after a restart, a segment is read before it is dropped.
    config.scrub_bytes_per_second = 0;
    config.hot_bytes_max = 0;
    let leader = Node::open_with(1, SimDisk::new(1), config);
    leader.lead(1);
    ReplicaStreams::switch_on(&leader.replica).expect("nothing fails");
    let streams = ReplicaStreams::open(&leader.replica).expect("nothing fails");
    let epoch = Epoch::new(1);
    streams.lead(epoch).expect("it leads");
    let submit = |append: StreamAppend<'_>| {
        let append = [append];
        let ticket = loop {
            match streams.submit(epoch, &append, None).expect("nothing fails") {
                StreamSubmission::New(ticket, _) => break ticket,
                StreamSubmission::NoRoom => leader.log().wait_for_room().expect("there is space"),
                other => panic!("{other:?}"),
            }
        };
        ticket.wait().expect("nothing fails");
        leader.replica.set_commit_lsn(leader.log().durable_lsn());
        streams.follow().expect("nothing fails");
    };
    let text = "x".repeat(9000);
    for number in 0..40 {
        if plain_record_at == Some(number) {
            leader.append(100);
        }
        submit(StreamAppend::to("a").creating(StreamSettings::default()).record(&*text));
    }
    submit(StreamAppend::to("a").deleting());
    for name in ["b", "c"] {
        submit(StreamAppend::to(name).creating(StreamSettings::default()));
        let saved = streams.begin_saving();
        leader.log().checkpoint(saved.lsn(), |out| saved.write(out)).expect("nothing fails");
    }
    (leader, streams)
}

/// Returns the first segment that remains.
fn drop_dead(node: &Node, streams: &ReplicaStreams) -> u64 {
    for _ in 0..2 {
        node.disk.pass_ms(61_000);
        let _ = streams.drop_dead();
    }
    node.replica.first_segment()
}

/// D4 of `streams::dead_front`.
/// RECLAIM-4.
#[test]
fn dead_records_wait_for_others() {
    let (leader, streams) = with_dead_records(None);
    let look = || drop_dead(&leader, &streams);
    leader.replica.retain_from(2, u64::MAX);
    assert_eq!(look(), 2, "a follower needs segment 2");
    let mut holds = CompactionHolds::default();
    holds.backup_segment = Some(3);
    leader.replica.hold_compaction(holds);
    leader.replica.retain_from(2, 0);
    assert_eq!(look(), 3, "the follower is past the limit, and the backup has none");
    leader.replica.hold_compaction(CompactionHolds::default());
    leader.replica.retain_from(u64::MAX, 0);
    leader.replica.retain_dead_from(leader.log().first_lsn());
    assert_eq!(look(), 3, "as a follower, it keeps what its leader keeps");
    leader.replica.retain_dead_from(Lsn::MAX);
    assert!(look() > 3);
}

/// A bit in the record of the first batch of a segment.
const BIT_OF_FIRST_BATCH: u64 = 8 * 8000;

/// RECLAIM-7.
#[test]
fn damage_keeps_dead_records_only_while_it_can_be_repaired() {
    let harms: [fn(&SimDisk, &str); 3] = [
        |disk, name| disk.flip_bit(name, BIT_OF_FIRST_BATCH),
        |disk, name| disk.truncate_file(name, 8000),
        SimDisk::remove_file,
    ];
    for harm in harms {
        let (node, streams) = with_dead_records(None);
        harm(&node.disk, &file_name(2));
        assert_eq!(drop_dead(&node, &streams), 2, "nothing is known of other replicas");
        node.replica.set_first_lsn_of_others(node.log().first_lsn());
        assert_eq!(drop_dead(&node, &streams), 2, "another replica has the segment");
        node.replica.set_first_lsn_of_others(node.log().durable_lsn());
        assert!(drop_dead(&node, &streams) > 3);
        assert!(node.replica.damaged_segments().is_empty());
    }
}

/// RECLAIM-3, RECLAIM-7. The other replicas may have a shorter retention.
#[test]
fn a_plain_record_keeps_its_damaged_segment() {
    let (node, streams) = with_dead_records(Some(7));
    node.replica.set_first_lsn_of_others(node.log().durable_lsn());
    node.disk.flip_bit(&file_name(2), BIT_OF_FIRST_BATCH);
    assert_eq!(drop_dead(&node, &streams), 2, "the record follows the damage");
    assert_eq!(node.replica.damaged_segments(), [2]);
    node.disk.truncate_file(&file_name(2), 8000);
    assert_eq!(drop_dead(&node, &streams), 2, "the record was seen before");
}

/// D5. If each write needs free space, a full disk refuses records. A leader repeats the write
///     instead if another replica may have the batch. A follower refuses the batch and gets it
///     again.
#[test]
fn replicas_continue_when_the_disk_has_space_again() {
    let mut random = Random(9);
    let leader = Node::new(1, LOG);
    let follower = Node::new(2, LOG);
    leader.lead(1);
    follower.promise_to(&leader);
    for node in [&leader, &follower] {
        node.disk.set_copy_on_write(true);
        node.disk.set_free_bytes(Some(0));
    }
    let refused = leader.log().append(b"refused");
    assert!(matches!(refused, Err(AppendError::Full(_))), "{refused:?}");
    let end = leader.place();
    let waiting = leader.log().submit(b"waits").expect("it leads");
    leader.replica.place_all().expect("there is a segment");
    let sent = leader.replica.read_buffer((end.segment, end.offset), 9000);
    assert!(matches!(sent, BufferRead::Writes(_)), "{sent:?}");
    std::thread::scope(|scope| {
        let start_ms = leader.disk.elapsed_ms();
        let waited = scope.spawn(|| waiting.wait());
        while leader.disk.elapsed_ms() < start_ms + 1000 {
            std::thread::yield_now();
        }
        leader.disk.set_free_bytes(None);
        assert_eq!(waited.join().expect("no panic").expect("there is space"), end.lsn);
    });
    leader.append_some(&mut random);
    let mut reader = leader.replica.read_raw(follower.replica.end_place()).expect("readable");
    let raw = reader.as_mut().and_then(|reader| reader.next(9000).expect("readable"));
    let refused = follower.replica.append_raw(&raw.expect("there are records").bytes);
    assert!(matches!(refused, Err(RawError::Append(AppendError::Full(_)))), "{refused:?}");
    assert_eq!(follower.replica.end_place(), follower.place());
    follower.disk.set_free_bytes(None);
    follower.catch_up(&leader, &mut random);
    assert_identical(&leader, &follower);
}

/// D5. The next leader continues in the segment that was to end.
#[test]
fn a_leader_without_space_for_a_segment_can_follow() {
    let mut random = Random(10);
    let old = Node::new(1, LOG);
    let new = Node::new(2, LOG);
    old.lead(1);
    let config = replica_config();
    let is_almost_full = |place: LogPosition| {
        place.offset + 12_000 > data_end(config.segment_bytes, config.block_bytes)
    };
    while !is_almost_full(old.place()) {
        old.append(5000);
    }
    new.promise_to(&old);
    new.catch_up(&old, &mut random);
    old.disk.set_copy_on_write(true);
    old.disk.set_free_bytes(Some(0));
    let refused = old.log().append(&[1; 13_000]);
    assert!(matches!(refused, Err(AppendError::Full(_))), "{refused:?}");
    old.disk.set_free_bytes(None);
    new.lead(2);
    new.append(100);
    assert_eq!(new.place().segment, old.place().segment);
    old.promise_to(&new);
    old.catch_up(&new, &mut random);
    assert_identical(&old, &new);
}
