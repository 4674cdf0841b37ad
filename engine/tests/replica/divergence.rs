//! Diverged logs: their last common position, and the truncation of one of them.

use super::*;

/// RAW-READER-1.
#[test]
fn a_position_of_another_log_is_refused() {
    let mut random = Random(5);
    let leader = Node::new(1, LOG);
    leader.lead(1);
    leader.append_some(&mut random);
    let place = leader.place();
    let can_read = |place| leader.replica.read_raw(place).expect("readable").is_some();
    assert!(can_read(place) && can_read(LogPosition::START));
    assert!(!can_read(LogPosition { link: place.link ^ 1, ..place }));
    assert!(!can_read(LogPosition { offset: place.offset + 512, ..place }));
    assert!(!can_read(LogPosition { offset: place.offset - 1, ..place }));
    assert!(!can_read(LogPosition { segment: place.segment + 1, ..place }));
    assert!(!can_read(LogPosition { lsn: place.lsn.next(), ..place }));
    let at = |segment, offset| leader.replica.place_at((segment, offset)).expect("readable");
    assert_eq!(at(place.segment, place.offset), Some(place));
    assert_eq!(at(0, 0), Some(LogPosition::START));
    assert_eq!(at(place.segment, place.offset - 512 + 1), None);
    assert_eq!(at(place.segment + 1, 512), None);
    leader.lead(2);
    let epochs = leader.replica.epochs(9);
    let after: Vec<_> = epochs.iter().map(|begun| begun.after).collect();
    assert_eq!(after, [(0, 0), (place.segment, place.offset)]);
    assert_eq!(leader.replica.epochs(1), epochs[1..]);
}

/// Also far into a segment, where the index helps to avoid reading all batches before it.
#[test]
fn every_end_of_a_batch_is_a_position() {
    let mut config = replica_config();
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config.segment_bytes = 1 << 20;
    let leader = Node::open_with(1, SimDisk::new(1), config);
    let mut places = vec![LogPosition::START];
    for round in 0..160 {
        if round % 40 == 0 {
            leader.lead(round / 40 + 1);
            places.push(leader.place());
        }
        leader.log().append(&vec![7; 9000]).expect("the node is the leader");
        places.push(leader.place());
    }
    assert!(leader.place().segment > 1);
    let at = |place: &LogPosition| leader.replica.place_at((place.segment, place.offset));
    for place in &places {
        assert_eq!(at(place).expect("readable"), Some(*place), "{place:?}");
    }
    leader.disk.make_unreadable(&file_name(2), 4096..256 << 10);
    let last = places.last().expect("the log has batches");
    assert!(last.segment == 2 && last.offset > 320 << 10, "{last:?}");
    assert_eq!(at(last).expect("the unreadable blocks are not read"), Some(*last));
}

/// An old leader discards the records that only it has, and copies the log of the new leader. A
/// power cut may interrupt the truncation at any operation.
#[test]
fn a_diverged_end_is_truncated() {
    for cut in 0..60 {
        let mut random = Random(cut);
        let old = Node::new(1, LOG);
        old.lead(1);
        let new = Node::new(2, LOG);
        new.promise_to(&old);
        old.append_some(&mut random);
        if cut % 4 > 0 {
            new.catch_up(&old, &mut random);
        }
        let common = new.place();
        old.append_some(&mut random);
        new.lead(2);
        new.append_some(&mut random);
        old.promise_to(&new);
        assert!(!new.replica.holds(old.place()).expect("readable"));
        assert!(old.replica.holds(common).expect("readable"));
        let error = old.replica.truncate_to(LogPosition { link: common.link ^ 1, ..common });
        assert!(matches!(error, Err(ChangeError::NoSuchPlace { .. })), "{error:?}");
        if cut > 0 {
            old.disk.cut_at(old.disk.operations() + cut);
        }
        let truncated = old.replica.truncate_to(common);
        let disk = old.disk.clone();
        let old = match truncated {
            Ok(truncated) => {
                disk.cut_at(u64::MAX);
                assert!(truncated.fork.is_some());
                assert_eq!(old.place(), common);
                old
            }
            Err(_) => {
                drop(old);
                disk.restart_losing_all();
                Node::open(1, disk)
            }
        };
        old.replica.truncate_to(common).expect("the position is in the log");
        old.catch_up(&new, &mut random);
        assert_identical(&old, &new);
        assert!(!old.replica.leads());
    }
}

/// FORK-2. A log can be truncated twice at one position in one epoch.
#[test]
fn two_forks_of_one_position_are_both_kept() {
    let old = Node::new(1, LOG);
    let new = Node::new(2, LOG);
    old.lead(1);
    old.append(100);
    new.promise_to(&old);
    new.catch_up(&old, &mut Random(1));
    let common = new.place();
    old.append(3000);
    new.lead(2);
    new.append(700);
    old.promise_to(&new);
    let is_fork = |name: &String| name.contains(".fork") && !name.ends_with("reserve");
    let forks = || old.disk.files().into_iter().filter(is_fork).collect::<Vec<_>>();
    let mut kept = Vec::new();
    for count in 1..=2 {
        let fork = old.replica.truncate_to(common).expect("the position is in the log").fork;
        kept.push(old.disk.read_file(&fork.expect("records were discarded")));
        assert_eq!(forks().len(), count, "{:?}", forks());
        old.catch_up(&new, &mut Random(2));
    }
    let found: Vec<_> = forks().iter().map(|name| old.disk.read_file(name)).collect();
    assert!(kept[0] != kept[1] && kept.iter().all(|fork| found.contains(fork)));
    let listed = ForkReader::list_on(&old.disk).expect("readable");
    assert_eq!(listed, [2, 3].map(|epoch| (common.lsn, Epoch::new(epoch))));
    for (lsn, epoch) in listed {
        let mut fork = ForkReader::open_on(&old.disk, lsn, epoch).expect("the fork is intact");
        assert!(fork.next_record().expect("the fork is intact").is_some());
    }
}

/// Two logs diverge at the end of a full segment. Their next segments differ even in the header.
#[test]
fn logs_diverge_between_two_segments() {
    let mut random = Random(4);
    let old = Node::new(1, LOG);
    old.lead(1);
    let data_end = data_end(64 << 10, 512);
    while old.place().offset < data_end {
        old.append(100);
    }
    let common = old.place();
    assert_eq!((common.segment, common.offset), (1, data_end));
    let new = Node::new(2, LOG);
    new.promise_to(&old);
    new.catch_up(&old, &mut random);
    old.append_some(&mut random);
    new.lead(2);
    new.append_some(&mut random);
    assert_eq!(new.replica.epochs(1)[0].after, (1, data_end));
    assert!(!old.replica.holds(new.place()).expect("readable"));
    old.promise_to(&new);
    assert_eq!(old.replica.place_at((1, data_end)).expect("readable"), Some(common));
    old.replica.truncate_to(common).expect("the position is in the log");
    old.catch_up(&new, &mut random);
    assert_identical(&old, &new);
    assert_eq!(old.replica.epochs(9), new.replica.epochs(9));
}

/// TRUNCATE-4. The old leader sealed a segment, and lost the header of the next one in a
/// power cut. The new leader never had that header, and appends to the segment that is sealed on
/// the old one.
#[test]
fn a_leader_appends_to_a_segment_sealed_elsewhere() {
    let mut random = Random(4);
    let old = Node::new(1, LOG);
    let new = Node::new(2, LOG);
    old.lead(1);
    new.promise_to(&old);
    let mut watermark = Vec::new();
    while old.place().segment < 2 {
        new.catch_up(&old, &mut random);
        watermark = old.disk.read_file("watermark");
        old.append(9000);
    }
    let disk = old.disk.clone();
    old.replica.close().expect("nothing fails");
    disk.write_file("watermark", &watermark);
    disk.write_file(&file_name(2), &vec![0; disk.read_file(&file_name(2)).len()]);
    let old = Node::open(1, disk);
    assert_eq!(old.place(), new.place());
    new.lead(2);
    assert_eq!(new.place().segment, 1, "the segment has room");
    new.append_some(&mut random);
    old.promise_to(&new);
    old.replica.truncate_to(old.place()).expect("no record is discarded");
    old.catch_up(&new, &mut random);
    assert_identical(&old, &new);
}

/// D6. If an epoch start is damaged, the epochs before it are not listed. Otherwise the previous
///     epoch would seem to last until the next one, and a replica could truncate committed records
///     at the wrong position.
#[test]
fn a_damaged_epoch_start_hides_earlier_epochs() {
    for (body, to_the_end) in [(true, false), (false, false), (true, true), (false, true)] {
        let mut random = Random(6);
        let leader = Node::new(1, LOG);
        for epoch in 1..=4 {
            leader.lead(epoch);
            if epoch == 3 && to_the_end {
                // The next epoch starts at the beginning of a segment.
                while leader.place().offset < data_end(64 << 10, 512) {
                    leader.append(100);
                }
            } else {
                leader.append_some(&mut random);
                leader.append_some(&mut random);
            }
        }
        let started = leader.log().epochs();
        let numbers = |node: &Node| -> Vec<u64> {
            node.replica.epochs(9).iter().map(|begun| begun.epoch.get()).collect()
        };
        assert_eq!(numbers(&leader), [1, 2, 3, 4]);
        let lost = started[2];
        let end = leader.place();
        assert!(lost.segment < end.segment, "the epoch start is in a sealed segment");
        let disk = leader.disk.clone();
        drop(leader);
        let remove = |disk: &SimDisk, suffix| {
            for name in disk.files().iter().filter(|name| name.ends_with(suffix)) {
                disk.remove_file(name);
            }
        };
        // Without segment tables, open reads the epochs from the segments.
        remove(&disk, ".segments");
        let at = 8 * (lost.offset + if body { 140 } else { 20 });
        disk.flip_bit(&file_name(lost.segment), at);
        let mended = disk.after(PowerCut::KeepingAll);
        assert_eq!(
            numbers(&Node::open(1, mended)),
            [1, 2, 3, 4],
            "parity rebuilds the epoch start"
        );
        remove(&disk, ".parity");
        let leader = Node::open(1, disk.clone());
        assert_eq!((numbers(&leader), leader.place()), (vec![4], end), "body: {body}");
        leader.lead(5);
        leader.append_some(&mut random);
        drop(leader);
        assert_eq!(numbers(&Node::open(1, disk.clone())), [4, 5]);
        // A segment table was written in the meantime, and does not list the epoch either.
        let tables = disk.files().iter().filter(|name| name.ends_with(".segments")).count();
        assert!(tables > 0);
        disk.flip_bit(&file_name(lost.segment), at);
        assert_eq!(numbers(&Node::open(1, disk)), [1, 2, 3, 4, 5]);
    }
}
