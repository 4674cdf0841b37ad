//! Damage to each sector of every file, and unreadable sectors after the end of the log.

use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::sync::Arc;

use cairnlog_engine::disk::{Access, Aligned, Disk as _};
use cairnlog_engine::errors::{Fault, OpenError};
use cairnlog_engine::offline::{inspect_on, repair_on, verify_on};
use cairnlog_engine::sim::{OperationKind, PowerCut, SimDisk};
use cairnlog_engine::{Config, Log, LogReader, Verdict};
use cairnlog_format::batch::BatchHeader;
use cairnlog_format::segment::file_name;

use super::fixture::{
    ACTIVE, BLOCK_BYTES, COPY_BYTES, Fixture, SEGMENT_BYTES, assert_same, body_of, files, flip,
    patch,
};

/// I7. Each sector of every file gets a flipped bit, zeros, or the content of another sector.
///     Nothing panics, readers return no wrong bytes, and every lost record is reported. The first
///     and last three sectors of a file get all three kinds of damage, the others one of them.
#[test]
#[ignore = "slow"]
fn every_damaged_sector_is_detected() {
    let fixture = Fixture::new(1);
    let sector = usize::try_from(BLOCK_BYTES).expect("64-bit targets");
    for (name, content) in &files(&fixture.disk) {
        let sectors = content.len() / sector;
        for number in 0..sectors {
            let at_an_end = number < 3 || number + 3 >= sectors;
            for way in (0..3).filter(|way| at_an_end || number % 3 == *way) {
                let at = number * sector;
                let other = (number + 7) % sectors * sector;
                let mut damaged = content.clone();
                match way {
                    0 => damaged[at + number % sector] ^= 0x10,
                    1 => damaged[at..at + sector].fill(0),
                    _ => damaged.copy_within(other..other + sector, at),
                }
                if damaged != *content {
                    check_damaged(&fixture, name, &damaged, &format!("{name} {at} {way}"));
                }
            }
        }
    }
}

fn check_damaged(fixture: &Fixture, name: &str, damaged: &[u8], what: &str) {
    let here = fixture.copy();
    here.disk.write_file(name, damaged);
    here.check_readers();
    let before = files(&here.disk);
    let verified = verify_on(&here.disk, &mut |_, _| {});
    match here.open() {
        Err(OpenError::Damaged { .. }) => {
            assert_same(&before, &files(&here.disk));
            assert!(!verified.expect("there is a log").is_whole(), "{what}");
        }
        Err(other) => panic!("{what}: {other:?}"),
        Ok((log, report)) => {
            assert_eq!(report.end_lsn, fixture.end_lsn(), "{what}: {report:?}");
            let mut readable = 0;
            let mut from = log.first_lsn();
            while from < log.end_lsn() {
                let records = log.iter(from..).expect("the start is in the log");
                let (count, next) = here.check_until_damage(records);
                readable += count;
                from = next;
            }
            // A sector belongs to one batch, which has three records.
            let unreadable = here.records.len() as u64 - readable;
            assert!(unreadable <= 3, "{what}: {unreadable} records cannot be read");
            let is_whole = verified.expect("there is a log").is_whole();
            assert!(unreadable == 0 || !is_whole, "{what}: verify does not report it");
        }
    }
}

/// The end of the log in its active segment.
fn end_offset(fixture: &Fixture) -> u64 {
    fixture.batches.last().expect("the log has batches").end_offset()
}

fn zero(fixture: &Fixture, batch: &BatchHeader) {
    let length = usize::try_from(batch.length).expect("64-bit targets");
    patch(&fixture.disk, &file_name(ACTIVE), batch.offset, &vec![0; length]);
}

fn make_unreadable(fixture: &Fixture, segment: u64, offset: u64) {
    fixture.disk.make_unreadable(&file_name(segment), offset..offset + 1);
}

/// Checks that `open` returns an I/O error and changes nothing, and that `verify` reports the
/// unreadable block.
fn refused_as_unreadable(fixture: &Fixture, what: &str) {
    fixture.check_readers();
    let before = files(&fixture.disk);
    match fixture.open() {
        Err(OpenError::Io(_)) => {}
        Err(other) => panic!("{what}: {other:?}"),
        Ok((_, report)) => panic!("{what}: opened: {report:?}"),
    }
    assert_same(&before, &files(&fixture.disk));
    let verified = fixture.verify();
    assert!(!verified.is_whole(), "{what}");
    assert!(
        matches!(verified.verdict, Verdict::Damaged(c) if c.fault == Fault::Unreadable),
        "{what}"
    );
}

/// D4. No record is lost if nothing was ever written there. The block is written before it is used.
#[test]
fn an_unreadable_block_after_the_end_is_harmless() {
    let end = end_offset(&Fixture::new(1));
    for blocks in [1, 2, 9] {
        let fixture = Fixture::new(1);
        let offset = end + blocks * BLOCK_BYTES;
        make_unreadable(&fixture, ACTIVE, offset);
        let report = fixture.opens_intact();
        let is_reported = report.notes.iter().any(|note| note.contains(&offset.to_string()));
        assert!(is_reported, "{blocks} blocks after the end: {report:?}");
        let file = fixture.disk.open(&file_name(ACTIVE), Access::Read).expect("it is there");
        file.read_direct_at(&mut Aligned::zeroed(512), offset).expect("the block was rewritten");
    }
    // A block that recovery does not read.
    let fixture = Fixture::new(1);
    make_unreadable(&fixture, ACTIVE, SEGMENT_BYTES - 2 * BLOCK_BYTES);
    fixture.opens_intact();
}

/// The block is zeroed and read back before anything is appended. If that fails, the next open
/// tries again.
#[test]
fn an_unreadable_block_that_cannot_be_zeroed_is_refused() {
    let end = end_offset(&Fixture::new(1));
    for kind in [OperationKind::Write, OperationKind::Read] {
        let mut refused = 0;
        for nth in 1..40 {
            let fixture = Fixture::new(1);
            make_unreadable(&fixture, ACTIVE, end + BLOCK_BYTES);
            fixture.disk.fail_nth(kind, nth, ErrorKind::Other);
            match fixture.open() {
                Ok(_) => {}
                Err(OpenError::Io(_)) => refused += 1,
                Err(other) => panic!("{kind:?} {nth}: {other:?}"),
            }
            fixture.disk.restart_losing_all();
            fixture.opens_intact();
        }
        assert!(refused > 0, "{kind:?}");
    }
}

/// The block may hold an acknowledged batch: a torn write would be readable.
#[test]
fn an_unreadable_block_at_the_end_is_refused() {
    let fixture = Fixture::new(1);
    make_unreadable(&fixture, ACTIVE, end_offset(&fixture));
    refused_as_unreadable(&fixture, "at the end");
    for part in 0..3 {
        let fixture = Fixture::new(1);
        let last = fixture.batches.last().expect("the log has batches").clone();
        make_unreadable(&fixture, ACTIVE, last.offset + part * BLOCK_BYTES);
        refused_as_unreadable(&fixture, &format!("block {part} of the last batch"));
    }
}

/// The log is damaged in any case, and is reported as such.
#[test]
fn an_unreadable_block_before_a_recognized_batch_is_damage() {
    let fixture = Fixture::new(1);
    let [.., before, last] = &fixture.batches[..] else { panic!("the log has two batches") };
    zero(&fixture, before);
    make_unreadable(&fixture, ACTIVE, before.offset + BLOCK_BYTES);
    assert!(last.offset > before.offset + BLOCK_BYTES, "the batch has several blocks");
    for has_watermark in [true, false] {
        if !has_watermark {
            fixture.disk.write_file("watermark", &[0; 8192]);
        }
        let corruption = fixture.refused_as_damaged();
        assert_eq!((corruption.segment, corruption.offset), (ACTIVE, before.offset));
    }
}

/// The block may hold the proof that the end was durable, or the missing records.
#[test]
fn an_unreadable_block_after_a_doubtful_end_is_refused() {
    let fixture = Fixture::new(1);
    let end = end_offset(&fixture);
    let last = fixture.batches.last().expect("the log has batches").clone();
    // The watermark says that there were more records.
    let lost = fixture.copy();
    zero(&lost, &last);
    make_unreadable(&lost, ACTIVE, end + BLOCK_BYTES);
    refused_as_unreadable(&lost, "durable records are missing");
    // A torn tail without a watermark: the block may hold the batch that proves damage.
    let torn = fixture.copy();
    flip(&torn.disk, ACTIVE, body_of(&last));
    torn.disk.write_file("watermark", &[0; 8192]);
    make_unreadable(&torn, ACTIVE, end + BLOCK_BYTES);
    refused_as_unreadable(&torn, "a torn tail");
    // Garbage at the end.
    let garbage = fixture.copy();
    patch(&garbage.disk, &file_name(ACTIVE), end, &[7; 512]);
    make_unreadable(&garbage, ACTIVE, end + BLOCK_BYTES);
    refused_as_unreadable(&garbage, "no zeros at the end");
}

/// D4. A prepared segment with an unreadable block is replaced.
#[test]
fn an_unreadable_block_of_a_prepared_segment_is_harmless() {
    for offset in [0, BLOCK_BYTES, 5 * BLOCK_BYTES, SEGMENT_BYTES - BLOCK_BYTES] {
        let fixture = Fixture::new(1);
        make_unreadable(&fixture, ACTIVE + 1, offset);
        fixture.opens_intact();
        let file = fixture
            .disk
            .open(&file_name(ACTIVE + 1), Access::Read)
            .expect("a new segment was prepared");
        let mut bytes = Aligned::zeroed(usize::try_from(SEGMENT_BYTES).expect("64-bit targets"));
        file.read_direct_at(&mut bytes, 0).expect("the new file is readable");
    }
}

/// If header and first batch are unreadable, nothing shows that the segment is unused.
#[test]
fn an_unreadable_start_of_the_next_segment_is_refused() {
    let fixture = Fixture::new(1);
    fixture.disk.make_unreadable(&file_name(ACTIVE + 1), 0..2 * BLOCK_BYTES);
    refused_as_unreadable(&fixture, "header and first batch");
    let fixture = Fixture::new(1);
    make_unreadable(&fixture, ACTIVE, 0);
    refused_as_unreadable(&fixture, "the header of the active segment");
}

/// D4. A disk without spare sectors refuses writes to a bad sector too. The engine then writes the
///     data to a new file.
#[test]
fn a_log_opens_with_a_permanently_bad_sector() {
    let end = end_offset(&Fixture::new(1));
    let active = file_name(ACTIVE);
    let places = [
        ("superblock", 0),
        ("superblock", COPY_BYTES),
        ("watermark", 0),
        ("watermark", COPY_BYTES),
        (&*active, end + 2 * BLOCK_BYTES),
        // In the footer.
        (&*active, SEGMENT_BYTES - BLOCK_BYTES),
    ];
    for (name, offset) in places {
        let fixture = Fixture::new(1);
        fixture.disk.break_sectors(name, offset..offset + 1);
        fixture.opens_intact();
        let (log, _) = fixture.open().expect("nothing is damaged");
        let mut appended = log.end_lsn();
        while log.stats().segments <= ACTIVE + 1 {
            assert_eq!(
                log.append(&[7; 3000]).expect("the log accepts records"),
                appended,
                "{name} {offset}"
            );
            appended = appended.next();
        }
        log.close().expect("no fault is injected");
        let (log, _) = fixture.open().expect("nothing is damaged");
        fixture.has_all_records(&log);
        assert_eq!(log.end_lsn(), appended);
    }
}

/// The results of all ways to read a log, and of its repair.
fn results(disk: &SimDisk) -> String {
    let mut seen = Vec::new();
    let inspected = inspect_on(disk, &mut |part| {
        seen.push(format!("{part:?}"));
        ControlFlow::Continue(())
    });
    let verified = verify_on(disk, &mut |_, _| {});
    let mut readable = Vec::new();
    if let Ok(reader) = LogReader::open_on(Arc::new(disk.clone())) {
        let mut from = reader.range().start;
        while from < reader.range().end {
            let mut records = reader.iter(from..).expect("the start is in the range");
            readable.extend(records.by_ref().flatten().map(|record| record.lsn));
            from = records.next_lsn().max(from.next());
        }
    }
    let repaired = repair_on(disk, true).map(|report| report.steps);
    let opened = Log::open_on(Arc::new(disk.clone()), Config::with_segment_bytes(SEGMENT_BYTES));
    let opened = opened.map(|(log, report)| (log.end_lsn(), report.verdict));
    format!("{seen:?} {inspected:?} {verified:?} {readable:?} {repaired:?} {opened:?}")
}

/// Some drives have logical blocks of 4096 bytes and read no less. An unreadable block then hides
/// no more than on other drives.
#[test]
fn drives_with_large_blocks_lose_no_more() {
    let written = SimDisk::new(1);
    let mut config = Config::with_segment_bytes(SEGMENT_BYTES);
    config.parity = false;
    let (log, _) = Log::open_on(Arc::new(written.clone()), config).expect("an empty disk opens");
    for number in 0..30_u8 {
        log.append(&vec![number; 6000]).expect("no fault is injected");
    }
    log.close().expect("no fault is injected");
    for (segment, offset) in
        (1..=3).flat_map(|s| (0..SEGMENT_BYTES).step_by(4096).map(move |o| (s, o)))
    {
        let [small, large] = [512, 4096].map(|block_bytes| {
            let disk = written.after(PowerCut::LosingAll);
            disk.set_logical_block_bytes(block_bytes);
            disk.make_unreadable(&file_name(segment), offset..offset + 4096);
            results(&disk)
        });
        assert_eq!(small, large, "segment {segment}, offset {offset}");
    }
}
