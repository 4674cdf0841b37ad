//! Damaged segment headers and epoch starts, whose content can be derived from other structures.

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::replica::{LogPosition, Wanted};
use cairnlog_engine::sim::SimDisk;
use cairnlog_format::segment::data_end;

use super::pair::{
    Node, SEALED, SEGMENT_BYTES, ask, assert_mended, fetch, mend, pair, replica_config,
};
use crate::common::Parity;

/// A header is derived from the first batch, unless another leader may have written that batch.
#[test]
fn a_damaged_header_is_derived_from_the_first_batch() {
    for segment in 2..=SEALED {
        let [node, other] = pair(Parity::Off);
        node.flip(segment, 44);
        let node = node.reopened();
        let mut reader =
            node.replica.read_raw(LogPosition::START).expect("readable").expect("whole");
        while let Some(raw) = reader.next(1).expect("readable") {
            let from = usize::try_from(raw.end.offset).expect("small") - raw.bytes.len();
            let whole = other.segment(raw.end.segment);
            assert!(
                whole[from..].starts_with(&raw.bytes),
                "the bytes are the same on both replicas"
            );
        }
        node.scrub();
        assert_eq!(node.replica.damaged_segments(), [segment]);
        let repair = node.replica.repair_segment(segment).expect("the segment is sealed");
        assert_eq!(repair.wanted(), None, "nothing has to be fetched");
        repair.finish().expect("the header was derived");
        assert_mended(&node, &other);
    }
}

/// An epoch may start in a segment whose header the previous leader wrote.
#[test]
fn a_header_is_not_derived_from_an_epoch_start() {
    let config = replica_config(Parity::Off);
    let [node, other] = [1, 2].map(|seed| Node::open(SimDisk::new(seed), &config));
    node.lead(1);
    while node.replica.end_place().offset < data_end(SEGMENT_BYTES as u64, 512) {
        node.log().append(&[1]).expect("the node is the leader");
    }
    node.lead(2);
    assert_eq!(
        node.replica.end_place().segment,
        2,
        "the epoch start is the first batch of segment 2"
    );
    while node.log().stats().segments <= 2 {
        node.append(3, 0);
    }
    other.catch_up(&node);
    node.flip(2, 44);
    let node = node.reopened();
    let mut reader = node.replica.read_raw(LogPosition::START).expect("readable").expect("whole");
    let error = loop {
        match reader.next(1) {
            Ok(raw) => assert!(
                raw.is_some_and(|raw| raw.end.segment == 1),
                "segment 2 is not sent without its header"
            ),
            Err(error) => break error,
        }
    };
    assert!(matches!(error, ReadError::Corrupt(damage) if damage.segment == 2));
    node.scrub();
    let repair = node.replica.repair_segment(2).expect("the segment is sealed");
    assert_eq!(repair.wanted().map(|wanted| wanted.at.offset), Some(0), "the header is missing");
    fetch(repair, &other, 9000).expect("the other one has it");
    assert!(node.segment(2) == other.segment(2));
}

/// If the first batch is damaged too, the header is fetched: the one derived from the footer may
/// differ.
#[test]
fn a_damaged_header_is_fetched_from_another_replica() {
    for segment in 1..=SEALED {
        let [node, other] = pair(Parity::Off);
        node.flip(segment, 44);
        node.flip(segment, other.batches(segment)[0] + 50);
        let node = node.reopened();
        let mut reader =
            node.replica.read_raw(LogPosition::START).expect("readable").expect("whole");
        let error = loop {
            match reader.next(1) {
                Ok(raw) => assert!(raw.is_some(), "nothing after the damage is sent"),
                Err(error) => break error,
            }
        };
        assert!(matches!(error, ReadError::Corrupt(damage) if damage.segment == segment));
        node.scrub();
        assert_eq!(node.replica.damaged_segments(), [segment]);
        let repair = node.replica.repair_segment(segment).expect("the segment is sealed");
        let wanted = repair.wanted().expect("the header is missing");
        assert_eq!((wanted.at.offset, wanted.to), (0, 512));
        let asked = Wanted { at: LogPosition { link: wanted.at.link ^ 1, ..wanted.at }, ..wanted };
        assert_eq!(ask(&other, asked, 512), None, "the position is in another log");
        assert_eq!(ask(&node, wanted, 512), None, "a replica does not send a derived header");
        fetch(repair, &other, 20_000).expect("the other one has it");
        assert_mended(&node, &other);
        let before = LogPosition { ..LogPosition::START };
        let mut reader = node.replica.read_raw(before).expect("readable").expect("whole");
        while let Some(raw) = reader.next(1).expect("readable") {
            let from = usize::try_from(raw.end.offset).expect("small") - raw.bytes.len();
            let whole = other.segment(raw.end.segment);
            assert!(whole[from..].starts_with(&raw.bytes), "the bytes are those on disk");
        }
        let node = node.reopened();
        assert_mended(&node, &other);
    }
}

/// An epoch whose start is damaged is not listed. After the repair it is listed again.
#[test]
fn a_repaired_epoch_start_is_listed_again() {
    let [node, other] = pair(Parity::Off);
    let epochs = |node: &Node| node.replica.epochs(9);
    let all = epochs(&other);
    assert_eq!((all.len(), epochs(&node).len()), (2, 2));
    let (segment, offset) = all[1].after;
    assert_eq!(segment, 1, "the epoch starts in segment 1");
    node.flip(segment, usize::try_from(offset).expect("small") + 50);
    let mut node = node.reopened();
    assert!(epochs(&node).is_empty(), "{:?}", epochs(&node));
    // A later epoch, and a segment table written now, do not list it either.
    node.lead(3);
    node.append(20, 0);
    let disk = node.disk.clone();
    let config = node.config.clone();
    node.replica.close().expect("nothing fails");
    assert!(disk.files().iter().any(|name| name.ends_with(".segments")), "{:?}", disk.files());
    node = Node::open(disk, &config);
    assert_eq!(epochs(&node).len(), 1, "{:?}", epochs(&node));
    node.scrub();
    mend(&node, &other, 1).expect("the other one has it");
    assert_eq!((&epochs(&node)[..2], epochs(&node).len()), (&all[..], 3));
    assert_mended(&node, &other);
}
