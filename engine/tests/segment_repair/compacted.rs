//! Repairs between replicas of which one has compacted the segment.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::replica::{CompactionHolds, SegmentRepairError, WantedCheckpoint};
use cairnlog_engine::sim::{SimDisk, read_segment};
use cairnlog_engine::streams::server::{ReplicaStreams, StreamSubmission};
use cairnlog_engine::streams::{CompactionWait, StreamAppend, StreamError, StreamSettings};
use cairnlog_format::segment::file_name;

use super::pair::{Node, mend, replica_config};
use crate::common::Parity;

const MARKER: &str = "a record of the deleted stream ";
const RECORDS: usize = 60;
/// The segment that the tests damage.
const SEGMENT: u64 = 2;

fn kept_record(sequence: usize) -> String {
    format!("kept record {sequence}")
}

pub(super) fn streams_of(node: &Node) -> ReplicaStreams {
    ReplicaStreams::open(&node.replica).expect("the log has a table of streams")
}

/// Appends in the first epoch, and waits until the records are durable.
pub(super) fn submit(leader: &Node, streams: &ReplicaStreams, append: StreamAppend<'_>) {
    let append = [append];
    loop {
        match streams.submit(Epoch::new(1), &append, None) {
            Ok(StreamSubmission::New(ticket, _)) => {
                ticket.wait().expect("it is written");
                return;
            }
            Ok(StreamSubmission::NoRoom) => leader.log().wait_for_room().expect("it has space"),
            Err(StreamError::Unprepared(prerequisite)) => {
                streams.fulfill(prerequisite).expect("the disk works");
            }
            other => panic!("{other:?}"),
        }
    }
}

pub(super) fn checkpoint(node: &Node) {
    let streams = streams_of(node);
    let saved = streams.begin_saving();
    let written = node.log().checkpoint_unless_taken(saved.lsn(), |out| saved.write(out));
    written.expect("the disk works");
}

/// Lets a node do the compaction that is due.
pub(super) fn run_compaction(node: &Node) -> ReplicaStreams {
    let streams = streams_of(node);
    node.disk.pass_ms(61_000);
    let _ = streams.drop_dead();
    streams
}

/// Two replicas whose log has a live stream, a deleted one, and a request to erase. Neither has
/// compacted yet, and the second one is paused. Also returns the LSN of the erasure.
fn pair_with_erasure() -> ([Node; 2], Lsn) {
    let config = replica_config(Parity::Off);
    let mut paused_config = config.clone();
    paused_config.compact = Some(false);
    let nodes = [Node::open(SimDisk::new(1), &config), Node::open(SimDisk::new(2), &paused_config)];
    let leader = &nodes[0];
    let epoch = Epoch::new(1);
    leader.lead(1);
    ReplicaStreams::switch_on(&leader.replica).expect("the disk works");
    let streams = streams_of(leader);
    streams.lead(epoch).expect("it leads");
    let submit = |append: StreamAppend<'_>| submit(leader, &streams, append);
    let to = |name| StreamAppend::to(name).creating(StreamSettings::default());
    let doomed_record = MARKER.repeat(60);
    for sequence in 0..RECORDS {
        submit(to("kept").record(&kept_record(sequence)));
        submit(to("doomed").record(&doomed_record));
        submit(to("doomed").record(&doomed_record));
    }
    submit(StreamAppend::to("doomed").deleting());
    let end_lsn = leader.log().durable_lsn();
    submit(StreamAppend::to_log().erasing(end_lsn));
    // These records end the segment of the deletion.
    for _ in 0..10 {
        submit(to("later").record(&[7; 9000]));
    }
    leader.replica.set_commit_lsn(leader.log().durable_lsn());
    nodes[1].catch_up(leader);
    for node in &nodes {
        node.scrub();
        checkpoint(node);
    }
    (nodes, end_lsn)
}

fn erase(node: &Node, end_lsn: Lsn) {
    let erasure = run_compaction(node).erasure(end_lsn).expect("the disk works");
    assert!(erasure.is_complete(), "{erasure:?}");
    assert!(node.replica.has_compacted(SEGMENT) && !has_marker(node));
}

/// Gives a node the checkpoint that it wants.
fn supply_checkpoint(node: &Node, supplier: &Node) {
    let wanted = node.replica.wanted_checkpoint().expect("the node wants a checkpoint");
    let mut reader = supplier.replica.checkpoint_for(wanted).expect("the supplier has one");
    let mut repair = node.replica.repair_checkpoint(reader.lsn()).expect("it is committed");
    std::io::copy(&mut reader, &mut repair).expect("the disks work");
    repair.finish().expect("the disk works");
    assert_eq!(node.replica.wanted_checkpoint(), None);
    assert!(!node.disk.files().iter().any(|name| name.contains(".transfer")));
}

/// The files of the checkpoints of the streams.
fn checkpoint_files(node: &Node) -> Vec<String> {
    let mut names = node.disk.files();
    names.retain(|name| name.ends_with(".checkpoint") || name.ends_with(".horizon"));
    assert!(!names.is_empty(), "{:?}", node.disk.files());
    names
}

/// Opens a node again, and tells it that all its records are committed.
fn restarted(node: Node) -> Node {
    let node = node.reopened();
    node.replica.set_commit_lsn(node.log().durable_lsn());
    node
}

fn has_marker(node: &Node) -> bool {
    let bytes = read_segment(&node.disk, SEGMENT);
    bytes.windows(MARKER.len()).any(|window| window == MARKER.as_bytes())
}

/// Checks that the segment is packed and intact, and has the live records and no others.
fn assert_repaired(node: &Node) {
    node.scrub();
    assert_eq!(node.log().damage(), []);
    assert!(node.segment(SEGMENT).starts_with(b"CLpk"));
    assert!(node.replica.has_compacted(SEGMENT) && !has_marker(node));
    let records = streams_of(node).read("kept", 0).expect("the stream exists");
    let found: Vec<Vec<u8>> =
        records.map(|next| next.expect("it is intact").record.bytes().to_vec()).collect();
    let expected: Vec<Vec<u8>> = (0..RECORDS).map(|index| kept_record(index).into()).collect();
    assert_eq!(found, expected);
}

/// COMPACTED-REPAIR-1. More damage is in the header, the first batch, or a later one.
#[test]
fn the_horizon_rises_before_a_compacted_batch_is_accepted() {
    for offset in [20, 600, 30_000] {
        let ([compacted, slower], end_lsn) = pair_with_erasure();
        erase(&compacted, end_lsn);
        slower.flip(SEGMENT, slower.batches(SEGMENT)[10] + 8);
        slower.flip(SEGMENT, offset);
        // Without a checkpoint after the damage, the node cannot reach the horizon by itself.
        checkpoint_files(&slower).iter().for_each(|name| slower.disk.remove_file(name));
        let slower = restarted(slower);
        slower.scrub();
        assert_eq!(slower.replica.damaged_segments(), [SEGMENT]);

        let horizon_lsn = compacted.replica.horizon_lsn();
        let refused = mend(&slower, &compacted, SEGMENT);
        assert!(
            matches!(refused, Err(SegmentRepairError::NeedsCheckpoint(lsn)) if lsn == horizon_lsn),
            "{refused:?}"
        );
        assert_eq!(slower.replica.horizon_lsn(), Lsn::NONE);
        supply_checkpoint(&slower, &compacted);
        assert_eq!(slower.replica.horizon_lsn(), horizon_lsn);
        assert!(!slower.replica.has_compacted(1), "compaction is still paused");

        mend(&slower, &compacted, SEGMENT).expect("the horizon has risen");
        assert_repaired(&slower);
        assert_repaired(&slower.reopened());
    }
}

/// COMPACTED-REPAIR-3.
#[test]
fn a_repair_that_waits_for_the_horizon_reveals_the_epochs() {
    let ([compacted, slower], end_lsn) = pair_with_erasure();
    erase(&compacted, end_lsn);
    // The first batch starts the only epoch. The other replica has compacted the second one.
    let batches = slower.batches(1);
    slower.flip(1, batches[0] + 50);
    slower.flip(1, batches[10] + 8);
    let tables = slower.disk.files().into_iter().filter(|name| name.ends_with(".segments"));
    tables.for_each(|name| slower.disk.remove_file(&name));
    let slower = slower.reopened();
    slower.scrub();
    assert_eq!(slower.replica.epochs(9), []);

    let refused = mend(&slower, &compacted, 1);
    assert!(matches!(refused, Err(SegmentRepairError::NeedsCheckpoint(_))), "{refused:?}");
    assert_eq!(slower.replica.damaged_segments(), [1]);
    assert_eq!(slower.replica.epochs(9), compacted.replica.epochs(9));
}

#[test]
fn a_passing_read_error_does_not_disown_the_checkpoints() {
    let ([erased, _], end_lsn) = pair_with_erasure();
    erase(&erased, end_lsn);
    for name in checkpoint_files(&erased) {
        let file_bytes = erased.disk.read_file(&name).len() as u64;
        erased.disk.make_unreadable_for(&name, 0..file_bytes, 1000);
    }
    assert!(erased.log().newest_checkpoint().is_err());
    erased.disk.pass_ms(2000);
    erased.scrub();
    assert_eq!(erased.replica.wanted_checkpoint(), None);
}

#[test]
fn a_replica_that_has_lost_all_checkpoints_gets_one_from_another() {
    for removes in [false, true] {
        let ([erased, slower], end_lsn) = pair_with_erasure();
        erase(&erased, end_lsn);
        assert_eq!(erased.replica.wanted_checkpoint(), None);
        for name in checkpoint_files(&erased) {
            if removes {
                erased.disk.remove_file(&name);
            } else {
                erased.disk.write_file(&name, &[0xee; 8192]);
            }
        }
        let erased = restarted(erased);
        assert!(ReplicaStreams::open(&erased.replica).is_err());

        supply_checkpoint(&erased, &slower);
        assert_repaired(&erased);
        assert_repaired(&erased.reopened());
    }
}

/// CHECKPOINT-REPAIR-1.
#[test]
fn a_checkpoint_ahead_of_the_committed_records_is_refused() {
    let ([leader, _], _) = pair_with_erasure();
    let committed_lsn = leader.log().durable_lsn();
    leader.log().append(b"not committed").expect("it leads");
    let refused = leader.replica.repair_checkpoint(committed_lsn.next());
    assert!(matches!(refused, Err(ChangeError::OutOfRange { .. })), "{refused:?}");

    // A crash leaves the file of an unfinished repair behind.
    let unfinished = leader.replica.repair_checkpoint(committed_lsn).expect("it is committed");
    std::mem::forget(unfinished);
    let has_transfer =
        |node: &Node| node.disk.files().iter().any(|name| name.contains(".transfer"));
    assert!(has_transfer(&leader));
    assert!(!has_transfer(&leader.reopened()));
}

/// CHECKPOINT-REPAIR-2.
#[test]
fn only_a_checked_checkpoint_is_supplied_for_a_repair() {
    let ([compacted, slower], end_lsn) = pair_with_erasure();
    erase(&compacted, end_lsn);
    let wanted = WantedCheckpoint { lsn_min: end_lsn, lsn_max: Lsn::MAX, must_be_horizon: true };
    assert!(slower.replica.checkpoint_for(wanted).is_none());
    let supplied = compacted.replica.checkpoint_for(wanted).expect("it has a horizon");
    assert_eq!(supplied.lsn(), compacted.replica.horizon_lsn());
    let too_early = WantedCheckpoint { lsn_max: end_lsn, ..wanted };
    assert!(compacted.replica.checkpoint_for(too_early).is_none());
}

/// COMPACTED-REPAIR-2.
#[test]
fn erased_records_do_not_come_back_from_a_slower_replica() {
    for restarts in [false, true] {
        let ([erased, slower], end_lsn) = pair_with_erasure();
        // This writes the table of segments. After a restart, it describes the original files.
        erased.replica.close().expect("the disk works");
        let mut erased = Node::open(erased.disk, &erased.config);
        erase(&erased, end_lsn);
        let mut bytes = erased.segment(SEGMENT);
        // An open reads the header.
        bytes[if restarts { 4096 } else { 0 }..].fill(0xee);
        erased.disk.write_file(&file_name(SEGMENT), &bytes);
        if restarts {
            erased = erased.reopened();
        }
        erased.scrub();
        assert_eq!(erased.replica.damaged_segments(), [SEGMENT]);
        assert!(has_marker(&slower));

        let streams = streams_of(&erased);
        let copies = || streams.erasure(end_lsn).expect("the disk works").copies;
        let unfinished = erased.replica.repair_segment(SEGMENT).expect("it is sealed");
        assert_eq!(copies().len(), 1, "the file of the repair may get erased records");
        drop(unfinished);

        mend(&erased, &slower, SEGMENT).expect("the batches are those of this log");
        assert!(matches!(&copies()[..], [name] if name.contains(".replaced")), "{:?}", copies());
        assert_repaired(&erased);
        assert_repaired(&erased.reopened());
    }
}

/// COMPACTED-REPAIR-2. The erasure does not read this segment again.
#[test]
fn a_repair_brings_nothing_back_during_an_erasure() {
    let ([node, slower], end_lsn) = pair_with_erasure();
    let mut holds = CompactionHolds::default();
    holds.disputed_segments = vec![SEGMENT + 1];
    node.replica.hold_compaction(holds);
    let streams = run_compaction(&node);
    assert!(streams.compaction().erased_lsn < end_lsn && !has_marker(&node));

    let length = node.segment(SEGMENT).len();
    node.disk.write_file(&file_name(SEGMENT), &vec![0xee; length]);
    node.scrub();
    mend(&node, &slower, SEGMENT).expect("the batches are those of this log");
    assert_repaired(&node);
}

#[test]
fn compacted_segments_have_no_digest_to_compare() {
    let ([compacted, slower], end_lsn) = pair_with_erasure();
    let own_digests = slower.replica.digests(0, usize::MAX);
    erase(&compacted, end_lsn);
    let restarted = compacted.reopened();
    for _ in 0..2 {
        let digests = restarted.replica.digests(0, usize::MAX);
        assert!(digests.iter().all(|digest| own_digests.contains(digest)), "{digests:?}");
        restarted.scrub();
    }
}

#[test]
fn an_erasure_waits_only_for_a_disputed_segment() {
    let ([node, _], end_lsn) = pair_with_erasure();
    let mut holds = CompactionHolds::default();
    holds.backup_segment = Some(1);
    holds.replica_segment = Some(1);
    holds.disputed_segments = vec![SEGMENT];
    node.replica.hold_compaction(holds.clone());
    let status = run_compaction(&node).compaction();
    assert_eq!(status.waits_for, Some(CompactionWait::Disputed(SEGMENT)));
    assert!(has_marker(&node) && node.replica.has_compacted(SEGMENT + 1));

    holds.disputed_segments.clear();
    node.replica.hold_compaction(holds);
    erase(&node, end_lsn);
}
