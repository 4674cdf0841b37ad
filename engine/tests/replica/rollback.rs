//! A replica goes back to an earlier record and starts a new lineage there. The removed records are
//! committed, and are kept in a fork.

use cairnlog_engine::answers::Truncated;
use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::offline::{ForkReader, verify_on};
use cairnlog_engine::replica::{NewLineage, Replica};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{LogReader, Lsn};

use super::*;

const NEW: NewLineage = NewLineage { lineage_id: 7, incarnation: 8 };

/// A closed replica that has led, with batches of three records in several segments.
fn filled() -> SimDisk {
    let node = Node::new(1, LOG);
    node.lead(1);
    while node.place().segment < 3 {
        let lsn = node.log().end_lsn().get();
        let record = |lsn: u64| vec![lsn.to_le_bytes()[0]; 1500];
        node.log()
            .append_batch(&[record(lsn), record(lsn + 1), record(lsn + 2)])
            .expect("it leads");
        node.replica.set_commit_lsn(node.log().durable_lsn());
    }
    let disk = node.disk.clone();
    node.replica.close().expect("nothing fails");
    disk
}

fn roll_back(disk: &SimDisk, lsn: Lsn) -> Result<Truncated, ChangeError> {
    let (replica, _) = Replica::open_on(Arc::new(disk.clone()), replica_config()).expect("a log");
    let truncated = replica.roll_back(lsn, NEW, b"cell")?;
    replica.close().expect("nothing fails");
    Ok(truncated)
}

/// Checks that the log has every record below `end`, and continues in the new lineage.
fn check(disk: &SimDisk, end: Lsn, name: &str) {
    let node = Node::open(1, disk.clone());
    let identity = node.replica.identity();
    assert_eq!((identity.lineage_id, identity.incarnation), (7, 8), "{name}");
    assert_eq!((node.log().cell(), node.log().end_lsn()), (b"cell".to_vec(), end), "{name}");
    assert!(node.replica.commit_lsn() <= end, "{name}");
    let first = node.log().first_lsn();
    let records = node.log().iter(..).expect("readable").map(|record| record.expect("whole"));
    let lsns: Vec<u64> = records
        .map(|record| {
            assert_eq!(record.bytes(), vec![record.lsn.get().to_le_bytes()[0]; 1500], "{name}");
            record.lsn.get()
        })
        .collect();
    assert!(lsns.iter().copied().eq(first.get()..end.get()), "{name}: {lsns:?}");
    let error = node.log().append(b"x").expect_err("it does not lead");
    assert!(matches!(error, AppendError::NotLeading), "{name}: {error}");
    node.lead(node.replica.epoch().get() + 1);
    node.append(100);
    let verified = verify_on(disk, &mut |_, _| {}).expect("a log");
    assert!(verified.is_whole(), "{name}: {verified:?}");
}

#[test]
fn a_replica_goes_back_to_any_record() {
    let prepared = filled();
    let reader = LogReader::open_on(Arc::new(prepared.clone())).expect("a log");
    let end = reader.range().end;
    for lsn in (1..=end.get()).map(Lsn::new) {
        let disk = prepared.after(PowerCut::KeepingAll);
        let truncated = roll_back(&disk, lsn).expect("nothing fails");
        assert_eq!(truncated.given_up, lsn..end);
        check(&disk, lsn, &lsn.to_string());
        if lsn == end {
            assert_eq!((truncated.fork, reader.fork_bytes(lsn).expect("readable")), (None, 0));
            continue;
        }
        let (at, epoch) = ForkReader::list_on(&disk).expect("readable")[0];
        let fork = ForkReader::open_on(&disk, at, epoch).expect("a fork");
        assert_eq!((at, fork.header().content_bytes), (lsn, reader.fork_bytes(lsn).unwrap()));
    }
}

/// The log is either as before, or rolled back in its new lineage. A power cut during recovery
/// changes nothing.
#[test]
fn a_power_cut_at_every_operation_of_a_rollback() {
    let prepared = filled();
    let end = LogReader::open_on(Arc::new(prepared.clone())).expect("a log").range().end;
    // Between two batches, and in the middle of one.
    for lsn in [7, 8].map(Lsn::new) {
        let mut undone = 0;
        let mut done = 0;
        for cut in 1.. {
            let disk = prepared.after(PowerCut::KeepingAll);
            disk.cut_at(disk.operations() + cut);
            let opened = Replica::open_on(Arc::new(disk.clone()), replica_config());
            let rolled_back = opened.is_ok_and(|(replica, _)| {
                replica.roll_back(lsn, NEW, b"cell").is_ok() && replica.close().is_ok()
            });
            disk.restart(cut);
            if cut % 2 == 0 {
                disk.cut_at(disk.operations() + cut % 40);
                drop(Replica::open_on(Arc::new(disk.clone()), replica_config()));
                disk.restart(cut);
            }
            let node = Node::open(1, disk.clone());
            let found = node.log().end_lsn();
            let lineage_id = node.replica.identity().lineage_id;
            drop(node);
            let name = format!("LSN {lsn}, cut {cut}");
            if lineage_id == 7 {
                check(&disk, lsn, &name);
                done += 1;
            } else {
                assert!(found == end && !rolled_back, "{name}");
                undone += 1;
            }
            if rolled_back {
                break;
            }
        }
        assert!(undone > 4 && done > 4, "{undone} and {done}");
    }
}

/// The checkpoints of a trimmed log are near its end.
#[test]
fn a_trimmed_log_goes_back_with_an_earlier_checkpoint() {
    let disk = filled();
    let node = Node::open(1, disk.clone());
    let end = node.log().end_lsn();
    node.replica.set_commit_lsn(end);
    let first = node.log().iter(..).expect("readable").count() as u64 / 2;
    for lsn in [end.get() - 3, end.get()] {
        node.log().checkpoint(Lsn::new(lsn), |out| out.write_all(b"new")).expect("nothing fails");
    }
    let first = node.log().trim(Lsn::new(first)).expect("nothing fails");
    assert!(first > Lsn::FIRST);
    let lsn = first.plus(4);
    let error = node.replica.roll_back(lsn, NEW, b"cell").expect_err("it has no state");
    assert!(matches!(error, ChangeError::BeforeCheckpoints { .. }), "{error}");
    let save = |lsn| node.replica.checkpoint_earlier(lsn, |out| out.write_all(b"old"));
    assert!(matches!(save(Lsn::FIRST), Err(ChangeError::Trimmed { .. })));
    assert!(matches!(save(end.next()), Err(ChangeError::OutOfRange { .. })));
    save(lsn).expect("nothing fails");
    assert_eq!(node.log().checkpoints()[2..], [lsn]);
    node.replica.roll_back(lsn, NEW, b"cell").expect("nothing fails");
    let reader = LogReader::open_on(Arc::new(disk.clone())).expect("a log");
    assert_eq!(reader.checkpoints().expect("readable"), [lsn]);
    node.replica.close().expect("nothing fails");
    check(&disk, lsn, "trimmed");
}
