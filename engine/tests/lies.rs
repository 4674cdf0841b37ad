//! Faulty disks: lost and misdirected writes, a cache older than the medium, and bytes of another
//! history. One node cannot survive all of them, but it must detect them.
//!  P4. Records that were durable are there, or their loss is reported. They are never removed
//!      silently.
//!  P9. Foreign bytes are never returned as records.
//!
//! Also tested: short writes and a read-only disk (P5).

use std::sync::Arc;

use cairnlog_engine::errors::{AppendError, OpenError, ReadError};
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::{Log, LogReader, Lsn, Verdict};
use cairnlog_format::segment::file_name;

use crate::common::{Model, config};

const RECORDS: u64 = 30;

fn record(lsn: u64, history: u8) -> Vec<u8> {
    let bytes = [500, 3000, 60, 9000][usize::try_from(lsn % 4).expect("below 4")];
    let mut record = vec![history; bytes];
    record.extend_from_slice(&lsn.to_le_bytes());
    record
}

fn open(disk: &SimDisk) -> Result<Log, OpenError> {
    Log::open_on(Arc::new(disk.clone()), config()).map(|(log, _)| log)
}

/// Appends records up to LSN `end`. Returns the number of durable records.
fn append_to(log: &Log, end: u64, history: u8) -> u64 {
    while log.end_lsn().get() <= end {
        if log.append(&record(log.end_lsn().get(), history)).is_err() {
            break;
        }
    }
    log.durable_lsn().get() - 1
}

/// Appends all records and closes the log without an error. Returns the number of acknowledged
/// records.
fn fill_log(disk: &SimDisk) -> u64 {
    let Ok(log) = open(disk) else { return 0 };
    let acknowledged = append_to(&log, RECORDS, 7);
    if log.close().is_ok() { acknowledged } else { 0 }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    /// Every acknowledged record.
    All,
    /// A reported error.
    Detected,
}

/// Reopens and reads the log. Wrong bytes and silent losses fail the test.
fn check_log(disk: &SimDisk, acknowledged: u64, what: &str) -> Found {
    let log = match open(disk) {
        Ok(log) => log,
        Err(OpenError::Damaged { .. } | OpenError::Superblock { .. }) => return Found::Detected,
        Err(other) => panic!("{what}: {other:?}"),
    };
    assert!(log.end_lsn().get() > acknowledged, "{what}: {} records are missing", acknowledged);
    for lsn in 1..=acknowledged {
        match log.read(Lsn::new(lsn)) {
            Ok(read) => assert_eq!(read.bytes(), record(lsn, 7), "{what}: LSN {lsn}"),
            Err(ReadError::Corrupt(_)) => return Found::Detected,
            Err(other) => panic!("{what}: LSN {lsn}: {other:?}"),
        }
    }
    Found::All
}

/// Injects the fault into each write in turn, and checks the log after a power cut.
fn every_write(what: &str, lie: impl Fn(&SimDisk, u64)) {
    let mut found = [0, 0];
    for nth in 1..400 {
        let disk = SimDisk::new(1);
        let log = open(&disk).expect("the disk works");
        append_to(&log, 2, 7);
        log.close().expect("the disk works");
        lie(&disk, nth);
        let before = disk.operations();
        let acknowledged = fill_log(&disk);
        if nth > disk.operations() - before {
            break;
        }
        disk.restart_losing_all();
        match check_log(&disk, acknowledged, &format!("{what}, write {nth}")) {
            Found::All => found[0] += 1,
            Found::Detected => found[1] += 1,
        }
    }
    println!("{what}: {} times complete, {} times detected", found[0], found[1]);
    assert!(found[0] > 5 && found[1] > 5, "{what}: {found:?}");
}

/// D11.
#[test]
fn a_lost_write_is_detected() {
    every_write("lost", |disk, nth| disk.lose_nth_write(nth));
}

/// D11: the other copy of the superblock is used.
#[test]
fn a_lost_write_of_a_superblock_copy_loses_nothing() {
    for nth in 1..=2 {
        let disk = SimDisk::new(1);
        let log = open(&disk).expect("the disk works");
        log.set_cell(b"old").expect("nothing fails");
        disk.lose_nth_write(nth);
        log.set_cell(b"new").expect("as far as it knows");
        disk.restart_losing_all();
        drop(log);
        assert_eq!(open(&disk).expect("one copy is enough").cell(), b"new", "copy {nth}");
    }
}

/// D10.
#[test]
#[ignore = "slow"]
fn a_misdirected_write_is_detected() {
    for offset in [0, 512, 1024, 20 << 10] {
        let what = format!("to offset {offset} of the first segment");
        every_write(&what, |disk, nth| disk.misdirect_nth_write(nth, &file_name(1), offset));
    }
    for offset in [0, 4096] {
        let what = format!("to offset {offset} of the superblock");
        every_write(&what, |disk, nth| disk.misdirect_nth_write(nth, "superblock", offset));
    }
}

#[test]
#[ignore = "slow"]
fn a_write_misdirected_to_the_watermark_is_detected() {
    for nth in 1..200 {
        let disk = SimDisk::new(1);
        let log = open(&disk).expect("the disk works");
        append_to(&log, 2, 7);
        log.close().expect("the disk works");
        // The missing part of the watermark is detected without the watermark itself.
        disk.misdirect_nth_write(nth, "watermark", 4096 * (nth % 2));
        let acknowledged = fill_log(&disk);
        disk.restart_losing_all();
        let _ = check_log(&disk, acknowledged, &format!("to the watermark, write {nth}"));
    }
}

/// D4: an unreadable sector affects only the records in it.
#[test]
fn an_unreadable_sector_loses_only_its_records() {
    let mut whole = 0;
    let mut in_part = 0;
    let mut refused = 0;
    let made = SimDisk::new(1);
    assert_eq!(fill_log(&made), RECORDS);
    for name in made.files() {
        let bytes = made.read_file(&name).len() as u64;
        for sector in (0..bytes / 512).step_by(5) {
            let disk = made.after(PowerCut::LosingAll);
            disk.make_unreadable(&name, 512 * sector..512 * sector + 1);
            let log = match open(&disk) {
                Ok(log) => log,
                Err(OpenError::Io(_)) => {
                    refused += 1;
                    continue;
                }
                Err(other) => panic!("{name}, sector {sector}: {other:?}"),
            };
            let mut missing = 0;
            for lsn in 1..=RECORDS {
                match log.read(Lsn::new(lsn)) {
                    Ok(read) => assert_eq!(read.bytes(), record(lsn, 7)),
                    Err(ReadError::Io(_) | ReadError::Corrupt(_)) => missing += 1,
                    Err(other) => panic!("{name}, sector {sector}, LSN {lsn}: {other:?}"),
                }
            }
            assert!(missing <= 1, "{name}, sector {sector}: {missing} records are missing");
            if missing == 0 { whole += 1 } else { in_part += 1 }
        }
    }
    println!("{whole} times complete, {in_part} times one record, {refused} not opened");
    assert!(whole > 20 && refused > 5);
}

/// D9: superblock and watermark have two copies, and a sector belongs to only one.
#[test]
fn an_unreadable_copy_is_replaced_by_the_other() {
    let made = SimDisk::new(1);
    assert_eq!(fill_log(&made), RECORDS);
    for name in ["superblock", "watermark"] {
        for sector in 0..16 {
            let disk = made.after(PowerCut::LosingAll);
            disk.make_unreadable(name, 512 * sector..512 * sector + 1);
            let what = format!("{name}, sector {sector}");
            assert_eq!(check_log(&disk, RECORDS, &what), Found::All);
            let log = open(&disk).expect("it was written again");
            append_to(&log, RECORDS + 5, 7);
            log.close().expect("nothing fails");
            assert_eq!(check_log(&disk, RECORDS + 5, &what), Found::All);
        }
    }
}

/// D1: a record whose write was short is not acknowledged, and no other record is lost.
#[test]
#[ignore = "slow"]
fn a_short_write_poisons() {
    let mut poisoned = 0;
    for nth in 1..200 {
        let disk = SimDisk::new(1);
        disk.shorten_nth_write(nth, 512);
        let Ok(log) = open(&disk) else { continue };
        let acknowledged = append_to(&log, RECORDS, 7);
        if acknowledged < RECORDS {
            let again = log.append(b"x");
            let refused = matches!(again, Err(AppendError::Poisoned(_)));
            poisoned += u64::from(refused);
        }
        disk.restart_losing_all();
        drop(log);
        assert_eq!(check_log(&disk, acknowledged, "short"), Found::All);
    }
    assert!(poisoned > 5, "{poisoned}");
}

/// D20: on a disk that becomes read-only, appends fail and reads work.
#[test]
fn a_read_only_disk_poisons() {
    let disk = SimDisk::new(1);
    let mut model = Model::default();
    let log = model.open(&disk, &config()).expect("an empty disk opens");
    for _ in 0..5 {
        model.append_some(&log).expect("nothing fails yet");
    }
    model.sync(&log).expect("nothing fails yet");
    disk.set_read_only(true);
    let refused = log.append(b"x");
    assert!(matches!(refused, Err(AppendError::Poisoned(_))), "{refused:?}");
    model.check_records(&log);
    let end_lsn = log.durable_lsn();
    drop(log);
    assert!(matches!(open(&disk), Err(OpenError::Io(_))));
    // Every acknowledged record can still be read, although nothing can be synced and the watermark
    // is missing.
    disk.remove_file("watermark");
    let reader = LogReader::open_on(Arc::new(disk.clone())).expect("a log");
    assert_eq!(reader.range().end, end_lsn);
    disk.set_read_only(false);
    model.record_of(0);
    model.check(&disk, &config());
}

/// D12: readers with cached pages from before a file was recycled do not return old records as new
/// ones.
#[test]
fn a_stale_cache_returns_no_wrong_records() {
    let disk = SimDisk::new(1);
    let mut right = 0;
    let mut refused = 0;
    let log = open(&disk).expect("an empty disk opens");
    append_to(&log, 60, 7);
    log.trim(log.durable_lsn()).expect("nothing fails");
    for name in disk.files() {
        disk.set_stale(&name, true);
    }
    append_to(&log, 120, 7);
    log.close().expect("nothing fails");
    let log = open(&disk).expect("recovery does not ask the cache");
    for lsn in log.first_lsn().get()..log.end_lsn().get() {
        match log.read(Lsn::new(lsn)) {
            Ok(read) => {
                assert_eq!(read.bytes(), record(lsn, 7));
                right += 1;
            }
            Err(ReadError::Corrupt(_)) => refused += 1,
            Err(other) => panic!("{other:?}"),
        }
    }
    println!("{right} right, {refused} refused");
    assert!(right + refused > 50);
}

/// A log that differs from others only in record 4, and the bytes of its first segment.
fn made(seed: u64, history: u8) -> (SimDisk, Vec<u8>) {
    let disk = SimDisk::new(seed);
    let log = open(&disk).expect("an empty disk opens");
    append_to(&log, 3, 7);
    append_to(&log, 4, history);
    append_to(&log, 6, 7);
    log.close().expect("nothing fails");
    let bytes = disk.read_file(&file_name(1));
    (disk, bytes)
}

/// Two logs with the same identity and epoch differ in record 4. A batch of one is valid at its
/// place in the other, except for the chain of checksums.
#[test]
fn a_batch_of_another_history_is_detected() {
    let (disk, ours) = made(1, 7);
    let (_, theirs) = made(1, 8);
    let differs = |(one, other): (&[u8], &[u8])| one != other;
    let mut blocks = ours.chunks(512).zip(theirs.chunks(512));
    let first = blocks.position(differs).expect("LSN 4 differs");
    // Record 4 with its header. The next batch contains the checksum of the original one.
    let batch = first * 512..(first + 2) * 512;
    assert_ne!(ours[batch.end..], theirs[batch.end..], "the chain went another way");
    let mut mixed = ours;
    mixed[batch.clone()].copy_from_slice(&theirs[batch]);
    disk.write_file(&file_name(1), &mixed);
    let refused = open(&disk).map(drop);
    let Err(OpenError::Damaged { report, .. }) = refused else { panic!("{refused:?}") };
    assert!(matches!(report.verdict, Verdict::Damaged(_)), "{}", report.verdict);
}

/// Every bit of a header is protected, although a torn write never damages part of a sector.
#[test]
fn a_flipped_bit_in_a_header_is_detected() {
    let (disk, ours) = made(1, 7);
    let (_, theirs) = made(1, 8);
    let differs = |(one, other): (&[u8], &[u8])| one != other;
    let block = ours.chunks(512).zip(theirs.chunks(512)).position(differs);
    let start = 8 * 512 * block.expect("LSN 4 differs") as u64;
    for bit in (start..start + 8 * 128).step_by(5) {
        disk.write_file(&file_name(1), &ours);
        disk.flip_bit(&file_name(1), bit);
        let refused = open(&disk).map(drop);
        assert!(matches!(refused, Err(OpenError::Damaged { .. })), "bit {bit}: {refused:?}");
    }
}

/// Another log of the same age differs only in its identity.
#[test]
fn batches_of_another_log_are_refused() {
    let (disk, ours) = made(1, 7);
    let (_, theirs) = made(2, 8);
    let mut mixed = ours;
    mixed[512..].copy_from_slice(&theirs[512..]);
    disk.write_file(&file_name(1), &mixed);
    assert!(matches!(open(&disk), Err(OpenError::Damaged { .. })));
}
