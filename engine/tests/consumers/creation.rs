//! A crash while a consumer is created leaves a consumer at the oldest record, or none.

use cairnlog_engine::disk::Disk;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::{ConsumerError, Lsn};

use super::plain;

fn position_file(disk: &SimDisk) -> Option<String> {
    disk.files().into_iter().find(|name| name.ends_with(".consumer"))
}

/// Checks that the consumer either exists and holds trims back, or does neither, and that it opens.
fn check_after_crash(disk: &SimDisk, name: &str, context: &str) {
    let log = plain(disk, 0);
    let listed = log.consumers().unwrap_or_else(|error| panic!("{context}: {error}"));
    let first_lsn = log.trim(log.durable_lsn()).unwrap();
    assert_eq!(listed.is_empty(), first_lsn > Lsn::FIRST, "{context}: {listed:?}");
    let mut consumer = log.consumer(name).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(consumer.next_lsn(), first_lsn, "{context}");
    consumer.commit(log.durable_lsn()).unwrap();
    let restarted = plain(&disk.after(PowerCut::LosingAll), 0);
    assert_eq!(restarted.consumers().unwrap()[0].next_lsn, log.durable_lsn(), "{context}");
}

/// A disk with two segments of records, and no consumer.
fn with_records() -> SimDisk {
    let disk = SimDisk::new(7);
    plain(&disk, 60).close().unwrap();
    disk
}

/// Cuts the power at each operation of the creation, and passes on every outcome.
fn each_crash(before: &SimDisk, name: &str, mut check: impl FnMut(&SimDisk, &str)) {
    for operation in 1.. {
        let disk = before.after(PowerCut::KeepingAll);
        let reader = super::reader(&disk);
        disk.cut_at(disk.operations() + operation);
        let is_created = reader.consumer(name).is_ok();
        for (nth, outcome) in disk.every_outcome().enumerate() {
            check(&outcome, &format!("operation {operation}, outcome {nth}"));
        }
        if is_created {
            return;
        }
    }
}

#[test]
fn every_power_cut_in_a_creation_leaves_a_consumer_that_opens() {
    // The long name reaches into the third sector of its block.
    for name in ["outbox".to_owned(), "n".repeat(1024)] {
        let mut outcomes = 0;
        each_crash(&with_records(), &name, |disk, context| {
            check_after_crash(disk, &name, context);
            outcomes += 1;
        });
        assert!(outcomes > 20, "{outcomes}");
    }
}

#[test]
fn a_second_power_cut_does_not_mix_two_attempts() {
    let before = with_records();
    drop(plain(&before, 0).consumer("outbox").unwrap());
    let file = position_file(&before).unwrap();
    let whole = before.read_file(&file);
    for lost_sector in [8, 15] {
        let mut torn = whole.clone();
        torn[lost_sector * 512..][..512].fill(0);
        before.write_file(&file, &torn);
        each_crash(&before, "outbox", |disk, context| check_after_crash(disk, "outbox", context));
    }
}

/// A killed process, or version 0.1.0, leaves a file of any length before its first write ends.
#[test]
fn unfinished_files_are_no_damage() {
    let before = with_records();
    drop(plain(&before, 0).consumer("outbox").unwrap());
    let file = position_file(&before).unwrap();
    let whole = before.read_file(&file);
    for bytes in [0, 1, 512, 4096, 4100, 4608, 8190] {
        let disk = before.after(PowerCut::KeepingAll);
        disk.write_file(&file, &whole[..bytes]);
        check_after_crash(&disk, "outbox", &format!("{bytes} bytes"));
    }

    // The name of this one is not durable yet.
    let disk = with_records();
    let log = plain(&disk, 0);
    drop(disk.create(&file, 8192).unwrap());
    log.consumer("outbox").unwrap().commit(Lsn::new(9)).unwrap();
    let restarted = plain(&disk.after(PowerCut::LosingAll), 0);
    assert_eq!(restarted.consumer("outbox").unwrap().next_lsn(), Lsn::new(9));
}

#[test]
fn damage_is_not_taken_for_an_unfinished_file() {
    let new = with_records();
    drop(plain(&new, 0).consumer("outbox").unwrap());
    let file = position_file(&new).unwrap();
    let committed = new.after(PowerCut::KeepingAll);
    let mut consumer = super::reader(&committed).consumer("outbox").unwrap();
    consumer.commit(Lsn::new(5)).unwrap();
    consumer.commit(Lsn::new(6)).unwrap();

    let flipped = new.after(PowerCut::KeepingAll);
    flipped.flip_bit(&file, 8 * (4096 + 33));
    let cut_short = committed.after(PowerCut::KeepingAll);
    cut_short.truncate_file(&file, 512);
    let zeroed = committed.after(PowerCut::KeepingAll);
    let mut bytes = zeroed.read_file(&file);
    bytes[..4096].fill(0);
    bytes[7680..].fill(0);
    zeroed.write_file(&file, &bytes);

    for (what, disk) in [("flipped", flipped), ("cut short", cut_short), ("zeroed", zeroed)] {
        let log = plain(&disk, 0);
        let opened = log.consumer("outbox");
        assert!(matches!(opened, Err(ConsumerError::Damaged { .. })), "{what}: {opened:?}");
        assert_eq!(log.trim(log.durable_lsn()).unwrap(), Lsn::FIRST, "{what}");
    }
}
