//! Power cuts, lost writes, appends and other repairs during the repair of a segment.

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::SegmentRepairError;
use cairnlog_engine::sim::SimDisk;
use cairnlog_format::parity::file_name as parity_name;
use cairnlog_format::segment::{file_name, parse_file_name};

use super::pair::{Node, SEALED, ask, assert_mended, fetch, mend, pair, replica_config};
use crate::common::Parity;

/// SEGMENT-REPAIR-3.
#[test]
#[ignore = "slow"]
fn a_power_cut_while_a_segment_is_repaired() {
    let [node, other] = pair(Parity::Off);
    let config = node.config.clone();
    node.replica.close().expect("nothing fails");
    let whole = other.segment(2);
    let damaged_disk = node.disk;
    let batches = other.batches(2);
    for at in [batches[2], batches[5]] {
        damaged_disk.flip_bit(&file_name(2), (at as u64 + 200) * 8);
    }
    let old = damaged_disk.read_file(&file_name(2));
    let damaged = || {
        let disk = SimDisk::new(9);
        for name in damaged_disk.files() {
            disk.write_file(&name, &damaged_disk.read_file(&name));
        }
        Node::open(disk, &config)
    };
    let node = damaged();
    let before = node.disk.operations();
    mend(&node, &other, 2).expect("nothing fails");
    let operations = node.disk.operations() - before;
    assert!(operations > 8, "{operations}");
    let mut outcomes = [0, 0];
    for cut in 1..=operations {
        for seed in 0..6 {
            let node = damaged();
            let disk = node.disk.clone();
            disk.cut_at(disk.operations() + cut);
            let _ = mend(&node, &other, 2);
            drop(node);
            disk.restart(cut * 7 + seed);
            let content = disk.read_file(&file_name(2));
            assert!(content == whole || content == old, "cut {cut}: a mix of old and new");
            outcomes[usize::from(content == whole)] += 1;
            for name in disk.files().iter().filter(|name| name.contains("replaced")) {
                let is_copy = name.ends_with(".tmp") || disk.read_file(name) == old;
                assert!(is_copy, "cut {cut}: {name} was renamed before it was complete");
            }
            let kept = disk.files().iter().any(|name| name.ends_with("replaced-1"));
            assert!(kept || content == old, "cut {cut}: the replaced file was copied");
            let node = Node::open(disk, &config);
            assert!(!node.disk.files().iter().any(|name| name.ends_with(".tmp")));
            node.scrub();
            if content == old {
                mend(&node, &other, 2).expect("nothing fails");
            }
            assert_mended(&node, &other);
        }
    }
    assert!(outcomes.iter().all(|count| *count > 0), "{outcomes:?}");
}

/// D11, SEGMENT-REPAIR-3: if the disk loses a write of the new file, the old one is not replaced.
#[test]
fn d11_a_lost_write_while_a_segment_is_repaired() {
    let mut refused = 0;
    for nth in 1..12 {
        let [node, other] = pair(Parity::Off);
        node.flip(2, other.batches(2)[2] + 200);
        node.scrub();
        node.disk.lose_nth_write(nth);
        match mend(&node, &other, 2) {
            Ok(()) => assert_eq!(node.log().stats().segments_spliced, 1),
            Err(SegmentRepairError::Io(_)) => {
                refused += 1;
                assert_eq!(node.replica.damaged_segments(), [2]);
                mend(&node, &other, 2).expect("no fault is left");
            }
            Err(other) => panic!("{other}"),
        }
        assert_mended(&node, &other);
    }
    assert!(refused >= 3, "header, batches and footer: {refused}");
}

/// SEGMENT-REPAIR-4.
#[test]
fn one_segment_is_repaired_at_a_time() {
    let [node, other] = pair(Parity::Off);
    node.flip(1, 9000);
    node.flip(2, 9000);
    node.scrub();
    let repair = node.replica.repair_segment(1).expect("the segment is sealed");
    assert!(matches!(node.replica.repair_segment(2), Err(SegmentRepairError::Busy)));
    assert!(matches!(node.replica.repair_segment(1), Err(SegmentRepairError::Busy)));
    fetch(repair, &other, 1).expect("the other one has it");
    drop(node.replica.repair_segment(2).expect("the first repair has ended"));
    mend(&node, &other, 2).expect("the repair was dropped");
    for none in [0, SEALED + 1, 99] {
        let refused = node.replica.repair_segment(none);
        assert!(
            matches!(refused, Err(SegmentRepairError::NoSuchSegment(number)) if number == none)
        );
    }
    assert_mended(&node, &other);
}

/// Appends, reads, trims and truncations work while a segment is repaired.
#[test]
fn a_log_works_while_a_segment_is_repaired() {
    let [node, other] = pair(Parity::Off);
    node.flip(2, other.batches(2)[2] + 200);
    node.scrub();
    let mut repair = node.replica.repair_segment(2).expect("the segment is sealed");
    let mut records = node.log().iter(..).expect("in range");
    assert!(records.next().is_some_and(|record| record.is_ok()));
    node.append(30, 0);
    let wanted = repair.wanted().expect("a batch is damaged");
    repair
        .supply(&ask(&other, wanted, 20_000).expect("the other one has it"))
        .expect("the batches fit");
    repair.finish().expect("nothing fails");
    assert!(records.all(|record| record.is_ok()), "an older iterator reads on");
    assert_mended(&node, &other);
    // After the log was closed, a repair changes no file.
    let [node, other] = pair(Parity::Off);
    node.flip(2, other.batches(2)[2] + 200);
    node.scrub();
    let mut repair = node.replica.repair_segment(2).expect("the segment is sealed");
    let wanted = repair.wanted().expect("a batch is damaged");
    repair
        .supply(&ask(&other, wanted, 20_000).expect("the other one has it"))
        .expect("the batches fit");
    node.replica.close().expect("nothing fails");
    let before = node.disk.read_file(&file_name(2));
    assert!(matches!(repair.finish(), Err(SegmentRepairError::NoSuchSegment(2))));
    assert!(node.disk.read_file(&file_name(2)) == before);
    // If the segment was trimmed or truncated in the meantime, the repair is refused.
    for is_cut in [true, false] {
        let [node, other] = pair(Parity::Off);
        let batches = other.batches(2);
        node.flip(2, batches[2] + 200);
        node.scrub();
        let mut repair = node.replica.repair_segment(2).expect("the segment is sealed");
        let wanted = repair.wanted().expect("a batch is damaged");
        repair
            .supply(&ask(&other, wanted, 20_000).expect("the other one has it"))
            .expect("the batches fit");
        let node = if is_cut {
            node.log().truncate(Lsn::new(10)).expect("nothing fails");
            node
        } else {
            node.log().trim(node.log().durable_lsn()).expect("nothing fails");
            node
        };
        let refused = repair.finish();
        assert!(matches!(refused, Err(SegmentRepairError::NoSuchSegment(2))), "{refused:?}");
        assert!(node.replica.damaged_segments().is_empty());
        let segments = node.disk.files();
        let segments = segments.iter().filter_map(|name| parse_file_name(name));
        assert!(segments.into_iter().all(|number| number != 2 || is_cut));
        assert!(node.reads_all());
    }
}

/// Only committed segments have digests, which are the same on all replicas.
#[test]
fn only_committed_segments_have_digests() {
    let [node, other] = pair(Parity::On);
    let digests = other.replica.digests(1, 99);
    assert_eq!(node.replica.digests(1, 99), digests);
    assert_eq!(digests.iter().map(|one| one.segment).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
    assert_eq!(node.replica.digests(2, 1), digests[1..2]);
    assert!(digests[0].digest != digests[1].digest);
    // A third replica has the same log, but does not know that it is committed.
    let node = Node::open(SimDisk::new(3), &replica_config(Parity::On));
    node.take_all(&other);
    node.flip(2, other.batches(2)[3] + 200);
    node.disk.remove_file(&parity_name(2));
    node.scrub();
    assert_eq!(node.log().damage().len(), 1);
    assert!(node.replica.digests(1, 99).is_empty());
    node.replica.set_commit_lsn(Lsn::new(digests[1].end_lsn.get() - 1));
    assert_eq!(node.replica.digests(1, 99), digests[..1]);
    // The end of a segment is committed only when a later record is: another leader may have
    // appended batches without records to the segment.
    node.replica.set_commit_lsn(digests[1].end_lsn);
    assert_eq!(node.replica.digests(1, 99), digests[..1]);
    node.replica.set_commit_lsn(digests[1].end_lsn.next());
    assert_eq!(
        node.replica.digests(1, 99),
        digests[..2],
        "the digest was computed before the damage"
    );
    assert_eq!(node.replica.damaged_segments(), [2]);
    mend(&node, &other, 2).expect("the other one has it");
    node.replica.set_commit_lsn(digests[4].end_lsn.next());
    assert_mended(&node, &other);
    assert_eq!(node.replica.digests(1, 99), digests);
}
