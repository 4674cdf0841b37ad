//! A replica whose next records the leader has trimmed installs a snapshot. On simulated disks, in
//! one thread.

use std::io::{Read, Write};
use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::{ChangeError, ReadError};
use cairnlog_engine::offline::{ForkReader, verify_on};
use cairnlog_engine::replica::{LogPosition, LogStart, NewLineage, Replica};
use cairnlog_engine::sim::PowerCut;
use cairnlog_format::segment::file_name;

use crate::common::Random;
use crate::common::replicas::{LOG, Node, assert_identical, replica_config};

/// The application's state for the records below an LSN, longer than one piece of a checkpoint.
fn state(lsn: Lsn) -> Vec<u8> {
    lsn.get().to_le_bytes().repeat(8500)
}

fn take_checkpoint(node: &Node) -> Lsn {
    let lsn = node.log().durable_lsn();
    node.log().checkpoint(lsn, |out| out.write_all(&state(lsn))).expect("nothing fails");
    lsn
}

/// A leader in epoch 3 that has trimmed all but the newest segments and has a checkpoint after its
/// first record. The follower has the records of epoch 1.
pub(crate) fn trimmed_leader(random: &mut Random, follower: &Node) -> (Node, Lsn) {
    let leader = Node::new(1, LOG);
    leader.lead(1);
    leader.append_some(random);
    follower.promise_to(&leader);
    follower.catch_up(&leader, random);
    for epoch in [2, 3] {
        for _ in 0..4 {
            leader.append_some(random);
        }
        leader.lead(epoch);
    }
    for _ in 0..3 {
        leader.append_some(random);
    }
    let state_lsn = take_checkpoint(&leader);
    leader.append_some(random);
    leader.replica.set_commit_lsn(leader.log().durable_lsn());
    leader.log().trim(leader.log().durable_lsn()).expect("nothing fails");
    assert!(leader.log().first_lsn() > follower.place().lsn);
    (leader, state_lsn)
}

fn transfer(node: &Node, lsn: Lsn) -> Result<(), ChangeError> {
    let mut writer = node.replica.take_transfer(lsn)?;
    for part in state(lsn).chunks(1000) {
        let written = writer.write_all(part);
        written.map_err(|_| ChangeError::Closed)?;
    }
    writer.finish()
}

fn install_snapshot(
    node: &Node,
    leader: &Node,
    kept: Lsn,
    state_lsn: Lsn,
) -> Result<(), ChangeError> {
    let beginning = leader.replica.beginning().expect("it has trimmed");
    transfer(node, state_lsn)?;
    node.replica.install_snapshot(&beginning, kept, state_lsn).map(drop)
}

/// Copies the next batch of the leader's log.
fn append_next(node: &Node, leader: &Node) {
    let mut reader = leader.replica.read_raw(node.place()).expect("readable").expect("a place");
    let raw = reader.next(1).expect("readable").expect("it goes on");
    node.replica.append_raw(&raw.bytes).expect("it is the next");
}

fn assert_has_state(node: &Node, lsn: Lsn) {
    let mut checkpoint = node.log().newest_checkpoint().expect("readable").expect("there is one");
    assert_eq!(checkpoint.lsn(), lsn);
    let mut content = Vec::new();
    checkpoint.read_to_end(&mut content).expect("whole");
    assert!(content == state(lsn), "wrong state");
}

/// After the installation, the replica continues like any other, also after restarts and as the
/// leader.
#[test]
fn a_snapshot_replaces_a_log() {
    for seed in 0..6 {
        let mut random = Random(seed);
        let follower = Node::new(2, LOG);
        let (leader, state_lsn) = trimmed_leader(&mut random, &follower);
        let before = follower.place();
        follower.promise_to(&leader);
        install_snapshot(&follower, &leader, before.lsn, state_lsn).expect("it is behind");
        let at = leader.replica.beginning().expect("it has trimmed").at;
        assert_eq!((follower.place(), follower.log().first_lsn()), (at, at.lsn));
        assert_eq!(
            (follower.replica.commit_lsn(), follower.replica.state_lsn()),
            (at.lsn, state_lsn)
        );
        assert_eq!(follower.replica.place_at((at.segment, at.offset)).expect("readable"), Some(at));
        assert!(
            ForkReader::list_on(&follower.disk).expect("readable").is_empty(),
            "all was common"
        );
        let error = follower.log().read(Lsn::FIRST).expect_err("it is gone");
        assert!(matches!(error, ReadError::OutOfRange { .. }), "{error}");
        let mut node = follower;
        for round in 0..3 {
            if round != 1 {
                let disk = node.disk.clone();
                drop(node);
                disk.restart(seed + round);
                node = Node::open(2, disk);
            }
            assert_has_state(&node, state_lsn);
            assert!(verify_on(&node.disk, &mut |_, _| {}).expect("readable").is_whole());
            let epochs = node.replica.epochs(9);
            assert_eq!(epochs[0], leader.replica.epochs(9)[0], "the epoch in front is known");
            if round == 0 {
                assert_eq!(node.place(), at);
            }
            node.catch_up(&leader, &mut random);
            assert_identical(&node, &leader);
            assert_eq!(node.replica.epochs(9), leader.replica.epochs(9));
            leader.append_some(&mut random);
        }
        node.catch_up(&leader, &mut random);
        // The replica leads, and the former leader follows.
        node.replica.set_commit_lsn(node.log().durable_lsn());
        node.lead(4);
        node.append_some(&mut random);
        leader.promise_to(&node);
        leader.catch_up(&node, &mut random);
        assert_identical(&node, &leader);
    }
}

/// A replica that has only a snapshot can lead, and times do not decrease.
#[test]
fn a_replica_with_only_a_snapshot_can_lead() {
    let mut random = Random(5);
    let follower = Node::new(2, LOG);
    let (leader, state_lsn) = trimmed_leader(&mut random, &follower);
    let at = leader.replica.beginning().expect("it has trimmed");
    follower.promise_to(&leader);
    install_snapshot(&follower, &leader, Lsn::MAX, state_lsn).expect("it is behind");
    follower.lead(9);
    follower.append(100);
    let read = follower.log().read(at.at.lsn).expect("its first record");
    assert!(read.time_ms >= at.time_ms);
    let third = Node::new(3, LOG);
    third.promise_to(&follower);
    install_snapshot(&third, &follower, Lsn::MAX, state_lsn)
        .expect("from one that began anew itself");
    third.catch_up(&follower, &mut random);
    assert_identical(&third, &follower);
    // An epoch without a record is truncated, with the header of the first segment.
    let follower = Node::new(4, LOG);
    follower.promise_to(&leader);
    install_snapshot(&follower, &leader, Lsn::MAX, state_lsn).expect("it is behind");
    let place = follower.place();
    follower.lead(10);
    assert!(follower.place().segment > place.segment);
    follower.replica.follow();
    follower.replica.truncate_to(place).expect("no other replica has it");
    assert_eq!(follower.place(), place);
    let disk = follower.disk.clone();
    drop(follower);
    disk.restart(1);
    let follower = Node::open(4, disk);
    assert_eq!(follower.place(), place);
    assert_has_state(&follower, state_lsn);
}

/// D7: if the last records after an installation are damaged, the installed state stays valid.
#[test]
fn the_installed_state_survives_damage_to_later_records() {
    let mut random = Random(13);
    let follower = Node::new(2, LOG);
    let (leader, state_lsn) = trimmed_leader(&mut random, &follower);
    follower.promise_to(&leader);
    install_snapshot(&follower, &leader, Lsn::MAX, state_lsn).expect("it is behind");
    append_next(&follower, &leader);
    let whole = follower.place();
    append_next(&follower, &leader);
    let end = follower.place();
    assert!(end.lsn < state_lsn);
    let disk = follower.disk.clone();
    follower.replica.close().expect("nothing fails");
    let offset = if whole.segment == end.segment { whole.offset } else { 512 };
    disk.flip_bit(&file_name(end.segment), 8 * offset + 100);
    let mut config = replica_config();
    config.gives_up_damage = true;
    let follower = Node::open_with(2, disk, config);
    assert_eq!((follower.place(), follower.replica.missing().is_some()), (whole, true));
    assert_has_state(&follower, state_lsn);
    follower.catch_up(&leader, &mut random);
    assert_identical(&follower, &leader);
}

/// A replica starts a new lineage before it has all records that the installed state contains. They
/// are lost, and so is the state. After a power cut, the replica has the old lineage with the
/// state, or the new one without it.
#[test]
fn a_new_lineage_has_no_state_of_lost_records() {
    let mut old = 0;
    let mut new = 0;
    for has_some in [false, true] {
        let mut random = Random(11);
        let prepared = Node::new(2, LOG);
        let (leader, state_lsn) = trimmed_leader(&mut random, &prepared);
        prepared.promise_to(&leader);
        install_snapshot(&prepared, &leader, Lsn::MAX, state_lsn).expect("it is behind");
        if has_some {
            append_next(&prepared, &leader);
        }
        let place = prepared.place();
        let lineage_id = prepared.replica.identity().lineage_id;
        assert!(place.lsn < state_lsn);
        for cut in 1.. {
            let disk = prepared.disk.after(PowerCut::KeepingAll);
            let node = Node::open(2, disk.clone());
            disk.cut_at(disk.operations() + cut);
            let line = NewLineage { lineage_id: 7, incarnation: 8 };
            let begun = node.replica.begin_lineage(line, b"alone");
            drop(node);
            disk.restart(cut);
            let node = Node::open(2, disk.clone());
            let name = format!("has some {has_some}, cut {cut}");
            assert_eq!(node.place(), place, "{name}");
            let identity = node.replica.identity();
            if identity.lineage_id == lineage_id {
                assert!(begun.is_err(), "{name}: it was acknowledged");
                assert_has_state(&node, state_lsn);
                old += 1;
                continue;
            }
            assert_eq!((identity.lineage_id, identity.incarnation), (7, 8), "{name}");
            assert_eq!(node.log().cell(), b"alone", "{name}");
            assert_eq!(node.replica.state_lsn(), Lsn::NONE, "{name}");
            assert!(node.log().newest_checkpoint().expect("readable").is_none(), "{name}");
            assert!(ForkReader::list_on(&disk).expect("readable").is_empty(), "{name}");
            // The state must not come back when new records have the LSNs of the lost ones.
            node.lead(9);
            while node.log().durable_lsn() <= state_lsn {
                node.append(100);
            }
            drop(node);
            disk.restart(cut);
            let node = Node::open(2, disk);
            assert!(node.log().newest_checkpoint().expect("readable").is_none(), "{name}");
            assert!(node.log().durable_lsn() > state_lsn, "{name}");
            new += 1;
            if begun.is_ok() {
                break;
            }
        }
    }
    assert!(old > 2 && new > 4, "{old} and {new}");
}

/// A snapshot without later records cannot be truncated.
#[test]
fn a_snapshot_is_not_truncated() {
    let mut random = Random(4);
    let follower = Node::new(2, LOG);
    let (leader, state_lsn) = trimmed_leader(&mut random, &follower);
    follower.promise_to(&leader);
    install_snapshot(&follower, &leader, Lsn::MAX, state_lsn).expect("it is behind");
    let refused = follower.log().truncate(Lsn::FIRST);
    assert!(matches!(refused, Err(ChangeError::Trimmed { .. })), "{refused:?}");
    follower.catch_up(&leader, &mut random);
    assert_identical(&follower, &leader);
}

/// REPLICA-SNAPSHOT-1.
#[test]
fn a_refused_snapshot_changes_nothing() {
    let mut random = Random(3);
    let follower = Node::new(2, LOG);
    let (leader, state_lsn) = trimmed_leader(&mut random, &follower);
    follower.promise_to(&leader);
    let before = follower.place();
    let beginning = leader.replica.beginning().expect("trimmed");
    transfer(&follower, state_lsn).expect("nothing fails");
    let refused = |node: &Node, beginning: &LogStart, state_lsn| {
        let before = node.place();
        let error =
            node.replica.install_snapshot(beginning, Lsn::MAX, state_lsn).expect_err("refused");
        assert_eq!((node.place(), node.log().first_lsn() <= before.lsn), (before, true));
        error
    };
    let LogStart { at, started, .. } = beginning;
    let huge = u64::MAX - 1;
    let impossible = [
        LogStart { at: LogPosition { segment: 0, ..at }, ..beginning },
        LogStart { at: LogPosition { segment: huge, ..at }, ..beginning },
        LogStart { at: LogPosition { offset: at.offset + 1, ..at }, ..beginning },
        LogStart { at: LogPosition { offset: huge, ..at }, ..beginning },
        LogStart { at: LogPosition { lsn: Lsn::MAX, ..at }, ..beginning },
        LogStart { at: LogPosition { epoch: Epoch::new(99), ..at }, ..beginning },
        LogStart { time_ms: u64::MAX, ..beginning },
    ];
    for beginning in impossible {
        let error = refused(&follower, &beginning, state_lsn);
        assert!(matches!(error, ChangeError::NoSuchPlace { .. }), "{beginning:?}: {error}");
    }
    let mut later = started;
    later.segment = at.segment + 1;
    let error = refused(&follower, &LogStart { started: later, ..beginning }, state_lsn);
    assert!(matches!(error, ChangeError::NoSuchPlace { .. }), "{error}");
    for state_lsn in [state_lsn.next(), Lsn::FIRST, Lsn::MAX] {
        let error = refused(&follower, &beginning, state_lsn);
        assert!(matches!(error, ChangeError::NoSuchPlace { .. }), "no such transfer: {error}");
    }
    assert_eq!(follower.place(), before);
    // Replicas that already have all records, or more.
    let error = refused(&leader, &beginning, Lsn::NONE);
    assert!(matches!(error, ChangeError::NoSuchPlace { .. }), "it leads: {error}");
    leader.replica.follow();
    let error = refused(&leader, &beginning, Lsn::NONE);
    assert!(matches!(error, ChangeError::Committed { .. }), "{error}");
    let copy = Node::new(5, LOG);
    copy.promise_to(&leader);
    install_snapshot(&copy, &leader, Lsn::MAX, state_lsn).expect("it is empty");
    let error = refused(&copy, &beginning, Lsn::NONE);
    assert!(matches!(error, ChangeError::NoSuchPlace { .. }), "it ends there: {error}");
    copy.catch_up(&leader, &mut random);
    transfer(&copy, state_lsn).expect("nothing fails");
    let error = refused(&copy, &beginning, state_lsn);
    assert!(matches!(error, ChangeError::NoSuchPlace { .. }), "it goes through it: {error}");
}

/// REPLICA-SNAPSHOT-2: diverged records are kept in a fork, even if they extend past the start of
/// the installed log.
#[test]
fn diverged_records_are_kept_in_a_fork() {
    for seed in 0..4 {
        let mut random = Random(seed);
        let follower = Node::new(2, LOG);
        let (leader, state_lsn) = trimmed_leader(&mut random, &follower);
        let common = follower.place().lsn;
        follower.lead(2);
        let rounds = if seed < 2 { 1 } else { 30 };
        for _ in 0..rounds {
            follower.append_some(&mut random);
        }
        let end = follower.place();
        let at = leader.replica.beginning().expect("it has trimmed").at;
        assert_eq!((end.segment, end.lsn) > (at.segment, at.lsn), seed >= 2);
        take_checkpoint(&follower);
        let sent = leader.replica.promised();
        follower.replica.promise(sent).expect("a greater epoch");
        install_snapshot(&follower, &leader, common, state_lsn).expect("it diverged");
        assert_eq!(follower.place(), at);
        let forks = ForkReader::list_on(&follower.disk).expect("readable");
        let [(lsn, epoch)] = forks[..] else { panic!("{forks:?}") };
        let mut fork = ForkReader::open_on(&follower.disk, lsn, epoch).expect("whole");
        let mut kept = 0;
        while let Some(record) = fork.next_record().expect("whole") {
            kept += u64::from(record.lsn >= common);
        }
        assert_eq!(kept, end.lsn.since(common));
        let disk = follower.disk.clone();
        drop(follower);
        disk.restart(seed);
        let follower = Node::open(2, disk);
        assert_has_state(&follower, state_lsn);
        follower.catch_up(&leader, &mut random);
        assert_identical(&follower, &leader);
    }
}

/// C9: after a power cut the replica has the old log or the new one, with the matching checkpoint.
#[test]
#[ignore = "slow"]
fn a_power_cut_at_every_operation_of_an_installation() {
    let mut old = 0;
    let mut new = 0;
    for diverges in [false, true] {
        for seed in 0..2 {
            let mut random = Random(seed);
            let prepared = Node::new(2, LOG);
            let (leader, state_lsn) = trimmed_leader(&mut random, &prepared);
            let common = prepared.place().lsn;
            if diverges {
                prepared.lead(2);
                for _ in 0..12 {
                    prepared.append_some(&mut random);
                }
                take_checkpoint(&prepared);
            }
            let sent = leader.replica.promised();
            prepared.replica.promise(sent).expect("a greater epoch");
            let beginning = leader.replica.beginning().expect("it has trimmed");
            let before = prepared.place();
            let prepared = prepared.disk;
            for cut in 1.. {
                let disk = prepared.after(PowerCut::KeepingAll);
                let follower = Node::open(2, disk.clone());
                disk.cut_at(disk.operations() + cut);
                let begun = install_snapshot(&follower, &leader, common, state_lsn);
                drop(follower);
                disk.restart(seed * 1000 + cut);
                // A second power cut, while the next open finishes the installation.
                disk.cut_at(disk.operations() + 1 + cut % 17);
                let _ = Replica::open_on(Arc::new(disk.clone()), replica_config());
                disk.restart(seed * 77 + cut);
                let follower = Node::open(2, disk);
                let name = format!("diverges {diverges}, seed {seed}, cut {cut}");
                if follower.place() == before {
                    assert!(begun.is_err(), "{name}: it was acknowledged");
                    assert!(follower.log().read(Lsn::FIRST).is_ok(), "{name}");
                    let files = follower.disk.files();
                    assert!(
                        !files.iter().any(|file| file.contains("transfer")),
                        "{name}: {files:?}"
                    );
                    old += 1;
                    install_snapshot(&follower, &leader, common, state_lsn).expect("nothing fails");
                } else {
                    new += 1;
                }
                assert_eq!(follower.place(), beginning.at, "{name}");
                assert_has_state(&follower, state_lsn);
                let forks = ForkReader::list_on(&follower.disk).expect("readable");
                assert_eq!(!forks.is_empty(), diverges, "{name}");
                follower.catch_up(&leader, &mut random);
                assert_identical(&follower, &leader);
                if begun.is_ok() {
                    break;
                }
            }
        }
    }
    assert!(old > 20 && new > 20, "too few outcomes: {old}, {new}");
}
