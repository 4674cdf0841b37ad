//! A truncation saves what it removes (FORK-3).

use std::collections::BTreeSet;

use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::offline::{ForkError, ForkReader, repair_on};
use cairnlog_engine::replica::{LogPosition, Replica};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_format::segment::file_name;

use super::Error;
use super::fixture::{Content, Digest, FORMS, Form, copy, plain_log};
use crate::common::replicas::{LOG, Node, replica_config};
use crate::common::sim;
use crate::common::sweep::sweep;

/// The records of each fork. A failed truncation may have left another one with the same records.
fn forks_of(disk: &SimDisk) -> BTreeSet<Digest> {
    let read = |(lsn, epoch)| {
        let mut fork = ForkReader::open_on(disk, lsn, epoch).unwrap();
        Digest::of(std::iter::from_fn(|| fork.next_record().transpose())).unwrap()
    };
    ForkReader::list_on(disk).unwrap().into_iter().map(read).collect()
}

/// An LSN in the middle of a batch of the second segment that the fixture has.
fn lsn_to_remove(disk: &SimDisk) -> Lsn {
    let checkpoints = Form::Bare.open(&copy(disk)).unwrap().checkpoints();
    checkpoints[0].next()
}

#[test]
fn a_truncation() {
    for form in FORMS {
        let closed = plain_log(form);
        let lsn = lsn_to_remove(&closed);
        let truncate = |disk: &SimDisk| -> Result<_, Error> {
            let log = form.open(disk)?;
            let unsaved = log.truncate(lsn)?.unsaved;
            log.close()?;
            Ok(unsaved)
        };
        let outcome = |disk: &SimDisk, unsaved| (unsaved, Content::of(disk), forks_of(disk));
        sweep(&format!("truncate {form:?}"), || copy(&closed), truncate, outcome);
    }
}

/// A former leader, and the position after which only it has records.
fn former_leader() -> (SimDisk, LogPosition) {
    let node = Node::new(1, LOG);
    node.lead(1);
    node.append(100);
    let common = node.place();
    for _ in 0..10 {
        node.append(3000);
    }
    node.replica.close().unwrap();
    (node.disk, common)
}

/// D4.
#[test]
fn a_former_leader_saves_its_records() {
    let (closed, common) = former_leader();
    let truncate = |disk: &SimDisk| -> Result<_, Error> {
        let (replica, _) = Replica::open_on(sim(disk), replica_config())?;
        let unsaved = replica.truncate_to(common)?.unsaved;
        replica.close()?;
        Ok(unsaved)
    };
    let outcome = |disk: &SimDisk, unsaved| (unsaved, Content::of(disk), forks_of(disk));
    sweep("truncate replica", || copy(&closed), truncate, outcome);
}

/// The LSNs of the records that can be read from the only fork.
fn readable_lsns(disk: &SimDisk) -> Vec<Lsn> {
    let [(lsn, epoch)] = ForkReader::list_on(disk).unwrap()[..] else { panic!("one fork") };
    let mut fork = ForkReader::open_on(disk, lsn, epoch).unwrap();
    let mut lsns = Vec::new();
    loop {
        match fork.next_record() {
            Ok(Some(record)) => lsns.push(record.lsn),
            Ok(None) => return lsns,
            Err(ForkError::Damaged { .. }) => fork.skip_damage().unwrap(),
            Err(error) => panic!("{error}"),
        }
    }
}

fn all_but(lsns: &LsnRange, unsaved: &[LsnRange]) -> Vec<Lsn> {
    let all = (lsns.start.get()..lsns.end.get()).map(Lsn::new);
    all.filter(|lsn| !unsaved.iter().any(|range| range.contains(lsn))).collect()
}

#[test]
fn a_follower_waits_for_its_disk_and_tells_what_is_lost() {
    for (unreadable_ms, lost_records) in [(5000, 0), (u64::MAX, 1)] {
        let (disk, common) = former_leader();
        let node = Node::open(1, disk);
        node.disk.make_unreadable_for(&file_name(1), 10_240..10_241, unreadable_ms);
        let truncated = node.replica.truncate_to(common).unwrap();
        let saved = readable_lsns(&node.disk);
        assert_eq!(saved.len(), 10 - lost_records);
        assert_eq!(saved, all_but(&truncated.given_up, &truncated.unsaved));
    }
}

#[test]
fn lost_sectors_are_repaired_before_a_truncation() {
    let disk = plain_log(Form::Bare);
    let lsn = lsn_to_remove(&disk);
    let log = Form::Bare.open(&disk).unwrap();
    let end_lsn = log.end_lsn();
    disk.make_unreadable(&file_name(4), 10_240..10_241);
    let error = log.truncate(lsn).unwrap_err();
    assert!(matches!(error, ChangeError::NotTruncated(_)), "{error}");
    assert_eq!((log.end_lsn(), forks_of(&disk)), (end_lsn, BTreeSet::new()));
    log.close().unwrap();

    repair_on(&disk, true).unwrap();
    assert_eq!(Form::Bare.open(&disk).unwrap().truncate(lsn).unwrap().given_up, lsn..end_lsn);
}

#[test]
fn corrupt_records_are_named_and_the_others_are_saved() {
    let disk = plain_log(Form::Bare);
    let lsn = lsn_to_remove(&disk);
    let log = Form::Bare.open(&disk).unwrap();
    disk.flip_bit(&file_name(4), 8 * 10_240);
    let truncated = log.truncate(lsn).unwrap();
    let [unsaved] = &truncated.unsaved[..] else { panic!("{truncated:?}") };
    assert_eq!(unsaved.end.since(unsaved.start), 2);
    assert_eq!(readable_lsns(&disk), all_but(&truncated.given_up, &truncated.unsaved));
}
