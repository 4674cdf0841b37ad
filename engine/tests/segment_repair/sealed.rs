//! A repair accepts only the original batches, even if others are valid.

use cairnlog_engine::Lsn;
use cairnlog_engine::errors::Fault;
use cairnlog_engine::offline::repair_on;
use cairnlog_engine::replica::{LogPosition, SegmentRepairError};
use cairnlog_engine::sim::SimDisk;
use cairnlog_format::parity::file_name as parity_name;
use cairnlog_format::segment::file_name;

use super::pair::{Node, SEALED, ask, assert_mended, fetch, mend, pair, replica_config};
use crate::common::Parity;

/// SEGMENT-REPAIR-1. Batches of another position or another log, and bytes that are no batches, are
/// refused.
#[test]
fn batches_that_do_not_fit_are_refused() {
    let [node, other] = pair(Parity::Off);
    let batches = other.batches(2);
    node.flip(2, batches[4] + 200);
    node.scrub();
    let whole = other.segment(2);
    let at = |from: usize, to: usize| whole[batches[from]..batches[to]].to_vec();
    let mut foreign = at(4, 5);
    foreign[9] ^= 1;
    let mut flipped = at(4, 5);
    flipped[180] ^= 4;
    let first = other.segment(1)[512..2048].to_vec();
    for wrong in
        [at(3, 4), at(5, 6), foreign, flipped, first, Vec::new(), vec![0; 512], vec![9; 37]]
    {
        let mut repair = node.replica.repair_segment(2).expect("the segment is sealed");
        let wanted = repair.wanted().expect("a batch is damaged");
        assert_eq!((wanted.at.offset, wanted.to), (batches[4] as u64, batches[5] as u64));
        let error = repair.supply(&wrong).expect_err("the bytes do not fit");
        assert!(matches!(error, SegmentRepairError::Refused(_)), "{error}");
        assert_eq!(repair.wanted(), Some(wanted));
        let error = repair.finish().expect_err("a batch is missing");
        assert!(matches!(error, SegmentRepairError::Refused(Fault::Short)), "{error}");
        assert!(!node.disk.files().iter().any(|name| name.ends_with(".tmp")));
    }
    // Valid batches before an invalid one are accepted, also more than were requested.
    let mut repair = node.replica.repair_segment(2).expect("the segment is sealed");
    let mut bytes = at(4, 6);
    bytes.extend(at(7, 8));
    let error = repair.supply(&bytes).expect_err("the bytes have a gap");
    assert!(matches!(error, SegmentRepairError::Refused(_)), "{error}");
    assert_eq!(repair.wanted(), None, "no other batch is damaged");
    repair.finish().expect("the segment is complete");
    assert_mended(&node, &other);
}

/// SEGMENT-REPAIR-2. Batches of another history are refused, even if each one is valid at its
/// position.
#[test]
fn batches_of_another_history_are_refused() {
    let [node, other] = pair(Parity::Off);
    let batches = other.batches(3);
    let from = *batches.last().expect("some");
    // The other history has the same log up to the last batch of the segment.
    let diverged = Node::open(SimDisk::new(5), &replica_config(Parity::Off));
    let mut reader =
        other.replica.read_raw(LogPosition::START).expect("readable").expect("the log is intact");
    diverged.replica.promise(other.replica.promised()).expect("the epoch is greater");
    loop {
        let raw = reader.next(1).expect("readable").expect("there is more");
        if (raw.end.segment, raw.end.offset) > (3, from as u64) {
            break;
        }
        diverged.replica.append_raw(&raw.bytes).expect("the batches continue the log");
    }
    diverged.lead(9);
    diverged.append(20, 1);
    diverged.scrub();
    node.flip(3, from + 200);
    node.scrub();
    let before = node.segment(3);
    let mut repair = node.replica.repair_segment(3).expect("the segment is sealed");
    let mut refused = None;
    while let Some(wanted) = repair.wanted() {
        let bytes = ask(&diverged, wanted, 20_000).expect("both logs contain this position");
        if let Err(error) = repair.supply(&bytes) {
            refused = Some(error);
            break;
        }
    }
    let finished = repair.finish();
    let error =
        refused.unwrap_or_else(|| finished.expect_err("the batches are of another history"));
    assert!(matches!(error, SegmentRepairError::Refused(_)), "{error}");
    assert!(node.segment(3) == before, "the file is unchanged");
    mend(&node, &other, 3).expect("the other one has it");
    assert_mended(&node, &other);
}

/// A segment with a lost range, which `repair` wrote, can be repaired from another replica too.
#[test]
fn a_segment_with_a_lost_range_is_repaired() {
    let [one, _] = pair(Parity::Off);
    let batches = one.batches(2);
    let long = batches.windows(2).find(|pair| pair[1] - pair[0] > 2000).expect("some")[0];
    let disk = one.disk.clone();
    let config = one.config.clone();
    one.replica.close().expect("nothing fails");
    disk.flip_bit(&file_name(2), long as u64 * 8 + 1000);
    assert_eq!(repair_on(&disk, true).expect("the log can be repaired").lost().len(), 1);
    let [one, other] = [disk, SimDisk::new(3)].map(|disk| Node::open(disk, &config));
    one.lead(3);
    other.catch_up(&one);
    for at in [batches[0], *batches.last().expect("some")] {
        other.flip(2, at + 100);
        other.scrub();
        assert_eq!(other.log().damage().len(), 1);
        mend(&other, &one, 2).expect("the other one has it");
        assert_eq!(other.log().damage(), []);
        assert!(other.segment(2) == one.segment(2));
    }
}

/// SEGMENT-REPAIR-2. Segment files of another history: all batches are valid, but they are not
/// those that were sealed.
#[test]
fn d12_segments_of_another_history_are_replaced() {
    let written_with = |history: u8| {
        let config = replica_config(Parity::Off);
        let node = Node::open(SimDisk::new(1), &config);
        node.lead(1);
        while node.log().stats().segments <= SEALED {
            node.log().append(&[history; 3000]).expect("the node is the leader");
        }
        node.replica.set_commit_lsn(node.log().durable_lsn());
        node.scrub();
        node
    };
    let node = written_with(7);
    let other = written_with(7);
    let theirs = written_with(8);
    assert!(node.segment(2) == other.segment(2), "the same seed, and the same records");
    for segment in 1..=SEALED {
        node.disk.write_file(&file_name(segment), &theirs.segment(segment));
    }
    node.scrub();
    let damage = node.log().damage();
    let damage: Vec<_> = damage.iter().map(|damage| (damage.segment, damage.fault)).collect();
    let others = (2..=SEALED).map(|segment| (segment, Fault::Chain));
    assert_eq!(damage, [(1, Fault::Chain)].into_iter().chain(others).collect::<Vec<_>>());
    // The first segment is valid from its start on. Only its end shows that it is another one.
    let tried = mend(&node, &theirs, 1);
    assert!(matches!(tried, Err(SegmentRepairError::Refused(Fault::Chain))), "{tried:?}");
    let repair = node.replica.repair_segment(1).expect("the segment is sealed");
    let wanted = repair.wanted().expect("the local copy is ignored");
    assert_eq!(
        (wanted.at.offset, wanted.to),
        (512, *other.batches(1).last().expect("some") as u64 + 3584)
    );
    fetch(repair, &other, 9000).expect("the other one has it");
    for segment in 2..=SEALED {
        let repair = node.replica.repair_segment(segment).expect("the segment is sealed");
        let wanted = repair.wanted().expect("the local copy does not continue the log");
        assert_eq!(ask(&theirs, wanted, 9000), None, "the other history does not have it");
        fetch(repair, &other, 9000).expect("the other one has it");
    }
    assert_mended(&node, &other);
    // If a file is half of one history and half of the other, no replica contains the position
    // between them.
    let mut mixed = theirs.segment(1);
    mixed[9000..].copy_from_slice(&node.segment(1)[9000..]);
    node.disk.write_file(&file_name(1), &mixed);
    let repair = node.replica.repair_segment(1).expect("the segment is sealed");
    let wanted = repair.wanted().expect("the chain is broken");
    assert_eq!(ask(&other, wanted, 9000), None);
    repair.ignore_local_copy();
    assert_eq!(node.replica.damaged_segments(), [1]);
    mend(&node, &other, 1).expect("the other one has it");
    assert_mended(&node, &other);
}

/// Damage that keeps every checksum valid is found by the digest. The test adds the generator
/// polynomial of CRC-32 to a record, which does not change its checksum.
#[test]
fn d12_damage_with_a_valid_checksum_is_repaired() {
    let [node, other] = pair(Parity::Off);
    let record =
        node.log().iter(..).expect("in range").map(|record| record.expect("the log is intact"));
    let large =
        record.into_iter().find(|record| record.lsn > Lsn::new(30) && record.bytes().len() > 2000);
    let large = large.expect("one record of five is large");
    let at = node.segment(2).windows(1000).position(|bytes| bytes == &large.bytes()[..1000]);
    let at = at.expect("the record is in segment 2") as u64 + 100;
    for power in [32, 26, 23, 22, 16, 12, 11, 10, 8, 7, 5, 4, 2, 1, 0] {
        node.disk.flip_bit(&file_name(2), at * 8 + 32 - power);
    }
    assert!(node.reads_all(), "all checksums are valid");
    node.scrub();
    let [damage] = &node.log().damage()[..] else { panic!("{:?}", node.log().damage()) };
    assert_eq!((damage.segment, damage.fault), (2, Fault::Digest));
    mend(&node, &other, 2).expect("the other one has it");
    assert_mended(&node, &other);
}

/// SEGMENT-REPAIR-2. A repair is refused if only the digest differs.
#[test]
fn d12_another_digest_is_refused() {
    let [node, other] = pair(Parity::On);
    // The parity file of another history contains another digest for the same segment and LSNs.
    let theirs = Node::open(SimDisk::new(3), &replica_config(Parity::On));
    theirs.lead(1);
    theirs.append(20, 1);
    theirs.lead(2);
    while theirs.log().stats().segments <= SEALED {
        theirs.append(3, 1);
    }
    theirs.scrub();
    let foreign = theirs.disk.read_file(&parity_name(2));
    assert!(foreign != node.disk.read_file(&parity_name(2)));
    node.disk.write_file(&parity_name(2), &foreign);
    // The reopened log knows the digest only from the parity file.
    let node = node.reopened();
    let tried = mend(&node, &other, 2);
    assert!(matches!(tried, Err(SegmentRepairError::Refused(Fault::Digest))), "{tried:?}");
    assert_eq!(node.replica.damaged_segments(), [2]);
}
