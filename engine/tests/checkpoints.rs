//! Checkpoints of both kinds, on the simulated disk:
//!  D8 if the newest one is damaged, the one before it is used;
//!  and an open does not read the segments that the engine's own checkpoint lists.
//! The modules `state` and `full_disk` test `StateLog`.

mod full_disk;
mod replacing;
mod state;

use std::io::{self, Read, Write};
use std::sync::Arc;

use cairnlog_engine::disk::Disk;
use cairnlog_engine::errors::{ChangeError, Corruption, OpenError};
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{Config, Log, Lsn, RecoveryReport, Verdict};
use cairnlog_format::checkpoint::{Kind, file_name};
use cairnlog_format::segment;
use cairnlog_format::superblock::{COPY_BYTES, Superblock};

fn config() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.block_bytes = 512;
    config
}

fn open(disk: &SimDisk) -> Result<(Log, RecoveryReport), OpenError> {
    Log::open_on(Arc::new(disk.clone()), config())
}

/// Appends until the log has `segments` segments. None may be dropped meanwhile.
fn fill(log: &Log, segments: u64) {
    for _ in 0..segments * (64 << 10) / 9000 + 1 {
        if log.stats().segments >= segments {
            return;
        }
        log.append(&[7; 9000]).expect("nothing fails");
    }
    panic!("the log does not reach {segments} segments: {:?}", log.stats());
}

fn save_text(text: &str) -> impl FnMut(&mut dyn Write) -> io::Result<()> {
    move |out| out.write_all(text.as_bytes())
}

fn newest_text(log: &Log) -> Option<(Lsn, String)> {
    let mut checkpoint = log.newest_checkpoint().expect("a checkpoint is intact")?;
    let mut text = String::new();
    checkpoint.read_to_string(&mut text).expect("the content was validated");
    Some((checkpoint.lsn(), text))
}

/// With `trim_needs_checkpoint`, the first record stays until two checkpoints exist, because one
/// may be damaged.
#[test]
fn nothing_is_trimmed_before_there_are_two_checkpoints() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.retain_bytes = Some(1);
    config.trim_needs_checkpoint = true;
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).expect("an empty disk opens");
    fill(&log, 6);
    assert_eq!(log.trim(log.durable_lsn()).expect("the records are durable"), Lsn::FIRST);
    let lsn = log.durable_lsn();
    log.checkpoint(lsn, save_text("first")).expect("nothing fails");
    fill(&log, 8);
    assert_eq!(log.trim(log.durable_lsn()).expect("the records are durable"), Lsn::FIRST);
    log.checkpoint(log.durable_lsn(), save_text("second")).expect("nothing fails");
    log.append(&[7; 9000]).expect("nothing fails");
    assert!(log.first_lsn() > Lsn::FIRST && log.first_lsn() <= lsn, "{}", log.first_lsn());
}

#[test]
fn trim_stops_at_the_oldest_checkpoint() {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk).expect("an empty disk opens");
    assert!(newest_text(&log).is_none());
    fill(&log, 3);
    let first = log.durable_lsn();
    log.checkpoint(first, save_text("first")).expect("nothing fails");
    fill(&log, 6);
    let second = log.durable_lsn();
    log.checkpoint(second, save_text("second")).expect("nothing fails");
    fill(&log, 9);
    let trimmed = log.trim(log.durable_lsn()).expect("the records are durable");
    assert!(trimmed <= first && trimmed > Lsn::FIRST, "{trimmed}, {first}");
    assert_eq!(log.checkpoints(), [second, first]);
    let third = log.durable_lsn();
    log.checkpoint(third, save_text("third")).expect("nothing fails");
    assert_eq!(log.checkpoints(), [third, second], "two checkpoints are kept");
    let trimmed = log.trim(log.durable_lsn()).expect("the records are durable");
    assert!(trimmed <= second && trimmed > first, "{trimmed}, {second}");
    log.close().expect("nothing fails");
    let (log, _) = open(&disk).expect("the log is intact");
    assert_eq!(newest_text(&log), Some((third, "third".to_owned())));
    assert!(log.trim(log.durable_lsn()).expect("the records are durable") <= second);
}

/// D8: a damaged checkpoint is written again if it is taken again. Otherwise it does not count as
/// one of the two that are kept.
#[test]
fn a_damaged_checkpoint_is_not_counted() {
    for is_taken_again in [false, true] {
        let disk = SimDisk::new(1);
        let (log, _) = open(&disk).expect("an empty disk opens");
        let [first, second, third] = [3, 6, 9].map(|segments| {
            fill(&log, segments);
            log.durable_lsn()
        });
        log.checkpoint(first, save_text("first")).expect("nothing fails");
        log.checkpoint(second, save_text("second")).expect("nothing fails");
        log.close().expect("nothing fails");
        disk.flip_bit(&file_name(Kind::State, second), 8 * 4100);
        let (log, _) = open(&disk).expect("the log opens with a damaged checkpoint");
        assert_eq!(newest_text(&log), Some((first, "first".to_owned())));
        if is_taken_again {
            log.checkpoint(second, save_text("again")).expect("nothing fails");
            assert_eq!(newest_text(&log), Some((second, "again".to_owned())));
        }
        log.checkpoint(third, save_text("third")).expect("nothing fails");
        log.trim(log.durable_lsn()).expect("the records are durable");
        disk.flip_bit(&file_name(Kind::State, third), 8 * 4100);
        let (lsn, _) = newest_text(&log).expect("an older checkpoint is intact");
        assert_eq!(lsn, if is_taken_again { second } else { first });
        assert!(log.first_lsn() <= lsn, "the records after the checkpoint exist");
        for _ in 0..4 {
            log.append(b"more").expect("nothing fails");
            log.checkpoint(log.durable_lsn(), save_text("more")).expect("nothing fails");
        }
        assert!(
            !log.checkpoints().contains(&second),
            "damaged checkpoints are removed at some time"
        );
    }
}

/// If all checkpoints are damaged, the log keeps all records until the next checkpoint.
#[test]
fn damaged_checkpoints_allow_no_trim() {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk).expect("an empty disk opens");
    fill(&log, 3);
    let lsn = log.durable_lsn();
    log.checkpoint(lsn, save_text("first")).expect("nothing fails");
    disk.flip_bit(&file_name(Kind::State, lsn), 8 * 4100);
    assert_eq!(newest_text(&log), None);
    assert_eq!(log.trim(lsn).expect("the records are durable"), Lsn::FIRST);
    log.checkpoint(lsn, save_text("again")).expect("nothing fails");
    assert!(log.trim(lsn).expect("the records are durable") > Lsn::FIRST);
}

#[test]
fn retention_stops_at_the_oldest_checkpoint() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.retain_bytes = Some(1);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).expect("an empty disk opens");
    log.append(b"one").expect("nothing fails");
    log.checkpoint(log.durable_lsn(), save_text("state")).expect("nothing fails");
    for _ in 0..40 {
        log.append(&[7; 9000]).expect("nothing fails");
    }
    assert_eq!(log.first_lsn(), Lsn::FIRST, "the records after the checkpoint are needed");
}

/// The records after a checkpoint must not be dropped while it is being saved, even if it is the
/// first one.
#[test]
fn the_records_after_an_unfinished_checkpoint_stay() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.retain_bytes = Some(1);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).expect("an empty disk opens");
    let append_some = || (0..40).try_for_each(|_| log.append(&[7; 9000]).map(drop));
    append_some().expect("nothing fails");
    let lsn = log.durable_lsn();
    let first_lsn = log.first_lsn();
    let refused = log.checkpoint(first_lsn.min(Lsn::FIRST), save_text("old"));
    assert!(matches!(refused, Err(ChangeError::Trimmed { .. })), "{refused:?} {first_lsn}");
    let saved = log.checkpoint(lsn, |out| {
        append_some().expect("nothing fails");
        out.write_all(b"state")
    });
    saved.expect("nothing fails");
    append_some().expect("nothing fails");
    assert_eq!(newest_text(&log), Some((lsn, "state".to_owned())));
    assert!(log.first_lsn() <= lsn, "the records after the checkpoint exist");
}

/// A truncation must leave an intact checkpoint. The older one may have been damaged since it was
/// written.
#[test]
fn a_truncation_leaves_an_intact_checkpoint() {
    for is_damaged in [false, true] {
        let disk = SimDisk::new(1);
        let (log, _) = open(&disk).expect("an empty disk opens");
        let [first, second] = [3, 6].map(|segments| {
            fill(&log, segments);
            log.checkpoint(log.durable_lsn(), save_text("state")).expect("nothing fails");
            log.durable_lsn()
        });
        assert!(log.trim(first).expect("the records are durable") > Lsn::FIRST);
        log.close().expect("nothing fails");
        if is_damaged {
            disk.flip_bit(&file_name(Kind::State, first), 8 * 4100);
        }
        let (log, _) = open(&disk).expect("the log opens with a damaged checkpoint");
        let truncated = log.truncate(first.next());
        if is_damaged {
            let is_refused = matches!(truncated, Err(ChangeError::BeforeCheckpoints { oldest_lsn, .. }) if oldest_lsn == second);
            assert!(is_refused, "{truncated:?}");
        }
        assert_eq!(
            newest_text(&log).expect("a checkpoint is intact").0,
            if is_damaged { second } else { first }
        );
    }
}

/// A power cut may restore a removed checkpoint file, but not the trimmed records after it. A
/// truncation must not rely on that checkpoint.
#[test]
fn a_removed_checkpoint_does_not_allow_a_truncation() {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk).expect("an empty disk opens");
    let mut removed = Vec::new();
    let [first, second, _] = [3, 6, 9].map(|segments| {
        fill(&log, segments);
        (0..3).for_each(|_| _ = log.append(b"more").expect("nothing fails"));
        log.checkpoint(log.durable_lsn(), save_text("state")).expect("nothing fails");
        if removed.is_empty() {
            removed = disk.read_file(&file_name(Kind::State, log.durable_lsn()));
        }
        log.durable_lsn()
    });
    let first_lsn = log.trim(second).expect("the records are durable");
    assert!(first_lsn > first && first_lsn.next() < second);
    log.close().expect("nothing fails");
    disk.write_file(&file_name(Kind::State, first), &removed);
    let (log, _) = open(&disk).expect("the log opens with a damaged checkpoint");
    let refused = log.truncate(first_lsn.next());
    assert!(matches!(refused, Err(ChangeError::BeforeCheckpoints { .. })), "{refused:?}");
}

#[test]
fn a_refused_checkpoint_changes_nothing() {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk).expect("an empty disk opens");
    for _ in 0..4 {
        log.append(b"one").expect("nothing fails");
    }
    log.append_buffered(b"not durable").expect("nothing fails");
    let beyond = log.checkpoint(log.end_lsn(), save_text("")).expect_err("the record may be lost");
    assert!(matches!(beyond, ChangeError::OutOfRange { .. }), "{beyond:?}");
    log.checkpoint(Lsn::new(4), save_text("four")).expect("the records are durable");
    log.checkpoint_unless_taken(Lsn::new(4), save_text("again")).expect("the same state exists");
    let zero = log.checkpoint(Lsn::NONE, save_text("")).expect_err("LSNs begin at 1");
    assert_eq!(
        zero.to_string(),
        "LSN 0 is not valid: use an LSN from 1 to 5, the durable end of the log"
    );
    let older =
        log.checkpoint(Lsn::new(3), save_text("three")).expect_err("the checkpoint is older");
    assert!(matches!(older, ChangeError::Outdated { .. }), "{older:?}");
    let failing = |_: &mut dyn Write| Err(io::Error::other("error of the caller"));
    let failed = log.checkpoint(Lsn::new(5), failing).expect_err("saving fails");
    assert!(matches!(failed, ChangeError::NotTaken(_)), "{failed:?}");
    disk.fail_nth(OperationKind::Sync, 1, io::ErrorKind::Other);
    let failed = log.checkpoint(Lsn::new(5), save_text("five")).expect_err("the sync fails");
    assert!(matches!(failed, ChangeError::NotTaken(_)), "{failed:?}");
    assert_eq!(newest_text(&log), Some((Lsn::new(4), "four".to_owned())));
    assert!(disk.files().iter().all(|name| !name.contains("tmp")), "{:?}", disk.files());
    log.append(b"appends go on").expect("a failed checkpoint does not affect appends");
    disk.fail_nth(OperationKind::SyncDirectory, 1, io::ErrorKind::Other);
    let failed =
        log.checkpoint(Lsn::new(6), save_text("six")).expect_err("the sync of the directory fails");
    assert!(matches!(failed, ChangeError::Poisoned(_)), "{failed:?}");
}

/// An open does not read the sealed segments that the engine's checkpoint lists.
#[test]
fn an_open_reads_no_listed_segment() {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk).expect("an empty disk opens");
    fill(&log, 24);
    log.close().expect("nothing fails");
    let before = disk.operations();
    let (log, report) = open(&disk).expect("the log is intact");
    let operations = disk.operations() - before;
    assert_eq!((report.segments_listed, report.segments), (23, 24), "{report:?}");
    let records: Result<Vec<_>, _> = log.iter(..).expect("in range").collect();
    assert_eq!(records.expect("all records are intact").len() as u64 + 1, log.durable_lsn().get());
    fill(&log, 100);
    log.close().expect("nothing fails");
    let before = disk.operations();
    let (_, report) = open(&disk).expect("the log is intact");
    assert_eq!(report.segments_listed, 99);
    let now = disk.operations() - before;
    assert!(now <= operations + 2, "{now}, not {operations}, for four times the log");
}

/// With a damaged segment table, an open takes longer, but loses nothing.
#[test]
fn a_log_opens_with_a_damaged_segment_table() {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk).expect("an empty disk opens");
    fill(&log, 24);
    let end = log.durable_lsn();
    log.close().expect("nothing fails");
    let tables: Vec<String> =
        disk.files().into_iter().filter(|name| name.ends_with(".segments")).collect();
    assert_eq!(tables.len(), 2, "the engine wrote two tables");
    for damaged in 1..=2 {
        disk.flip_bit(&tables[tables.len() - damaged], 8 * 4200);
        let (log, report) = open(&disk).expect("the log is intact");
        assert_eq!((report.end_lsn, report.segments), (end, 24));
        assert!(report.segments_listed < 23, "{report:?}");
        assert!(!report.notes.is_empty());
        std::mem::forget(log);
        disk.restart_losing_all();
    }
}

/// D13 and D15. Open checks name and length of a listed segment, without reading it.
#[test]
fn a_missing_or_truncated_listed_segment_is_detected() {
    for listed in [1, 9, 22] {
        for bytes in [None, Some(0), Some(4096)] {
            let disk = SimDisk::new(1);
            let (log, _) = open(&disk).expect("an empty disk opens");
            fill(&log, 24);
            log.close().expect("nothing fails");
            match bytes {
                None => disk.remove_file(&segment::file_name(listed)),
                Some(bytes) => disk.truncate_file(&segment::file_name(listed), bytes),
            }
            match open(&disk) {
                Err(OpenError::Damaged { report, .. }) => match report.verdict {
                    Verdict::Damaged(Corruption { segment, .. }) => assert_eq!(segment, listed),
                    other => panic!("{other:?}"),
                },
                other => panic!("{other:?}"),
            }
        }
    }
}

/// The records before a checkpoint were durable. If all segments are missing, the log does not
/// count as empty.
#[test]
fn a_checkpoint_is_evidence() {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk).expect("an empty disk opens");
    for _ in 0..10 {
        log.append(b"record").expect("nothing fails");
    }
    log.checkpoint(log.durable_lsn(), save_text("ten")).expect("nothing fails");
    log.close().expect("nothing fails");
    disk.remove_file("watermark");
    disk.remove_file(&segment::file_name(1));
    disk.remove_file(&segment::file_name(2));
    match open(&disk) {
        Err(OpenError::Damaged { report, .. }) => {
            assert_eq!(report.evidence_lsn, Lsn::new(11), "{report:?}");
        }
        other => panic!("{other:?}"),
    }
}

/// D13: a trim ignores segment files that are missing already.
#[test]
fn a_missing_segment_can_be_trimmed() {
    let disk = SimDisk::new(3);
    let (log, _) = open(&disk).expect("an empty disk opens");
    fill(&log, 4);
    for number in [1, 2] {
        disk.remove_file(&segment::file_name(number));
    }
    let first_lsn = log.trim(log.durable_lsn()).expect("the trim succeeds");
    assert!(first_lsn > Lsn::FIRST);
    let lsn = log.append(b"more").expect("the log accepts records");
    drop(log);
    disk.restart_losing_all();
    let (log, report) = open(&disk).expect("only trimmed segments are missing");
    assert_eq!((report.verdict, report.first_lsn), (Verdict::Clean, first_lsn));
    assert_eq!(log.read(lsn).expect("the same state exists").bytes(), b"more");
}

/// If a power cut loses the header of the first segment, its unacknowledged batches are truncated
/// at offset 0. A second power cut during that truncation must not look like an installed snapshot,
/// which would remove the checkpoint.
#[test]
fn a_torn_tail_at_the_start_removes_no_checkpoint() {
    let mut pending = 0;
    for cut in 1..40 {
        let disk = SimDisk::new(cut);
        let (log, _) = open(&disk).expect("an empty disk opens");
        log.checkpoint(Lsn::FIRST, save_text("nothing")).expect("nothing fails");
        let watermark = disk.read_file("watermark");
        log.append(&[7; 9000]).expect("nothing fails");
        disk.kill_process();
        drop(log);
        disk.restart_keeping_all();
        disk.write_file("watermark", &watermark);
        let name = segment::file_name(1);
        let mut torn = disk.read_file(&name);
        torn[..512].fill(0);
        disk.write_file(&name, &torn);
        disk.cut_at(disk.operations() + cut);
        drop(open(&disk));
        disk.restart(cut);
        let superblock = Superblock::decode(&disk.read_file("superblock")[..COPY_BYTES]);
        let found = superblock.map(|s| (s.cut.segment, s.cut.offset));
        pending += u64::from(found == Ok((1, 0)));
        let (log, _) = open(&disk).expect("the log opens");
        assert_eq!(newest_text(&log), Some((Lsn::FIRST, "nothing".to_owned())), "cut {cut}");
    }
    assert!(pending > 2, "{pending} unfinished cuts were found");
}

/// Each open starts an epoch with its first append. The list of epochs is the same from memory,
/// from the engine's checkpoint, and from the segments. Trims and truncations remove epochs.
#[test]
fn epochs_are_listed_after_an_open() {
    let disk = SimDisk::new(3);
    let mut expected = Vec::new();
    for number in 0..12_u64 {
        let (log, report) = Log::open_on(Arc::new(disk.clone()), config()).expect("the log opens");
        assert_eq!(log.epochs(), expected, "open {number}");
        if number % 4 == 1 {
            // An open that appends nothing leaves no epoch.
            continue;
        }
        let lsn = report.end_lsn;
        for _ in 0..=number {
            log.append(&[7; 9000]).expect("the log accepts records");
        }
        let newest = log.epochs().last().copied().expect("this open started an epoch");
        assert_eq!((newest.epoch, newest.lsn), (report.epoch, lsn));
        expected.push(newest);
        assert_eq!(log.epochs(), expected);
        match number % 3 {
            0 => log.close().expect("the log closes"),
            1 => disk.restart_losing_all(),
            _ => {
                log.close().expect("the log closes");
                // Without segment tables, open reads the epochs from the segments.
                for name in disk.files() {
                    if name.ends_with(".segments") {
                        disk.remove(&name).expect("the same state exists");
                    }
                }
            }
        }
    }
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config()).expect("the log opens");
    let cut = expected[expected.len() - 2].lsn;
    log.truncate(cut).expect("nothing fails");
    expected.truncate(expected.len() - 2);
    assert_eq!(log.epochs(), expected);
    let first = log.trim(cut).expect("nothing fails");
    expected.retain(|started| started.lsn > first || Some(started) == log.epochs().first());
    assert_eq!(log.epochs(), expected);
    assert!(expected.len() < 8 && expected[0].lsn <= first);
    log.close().expect("the log closes");
    let (log, _) = Log::open_on(Arc::new(disk), config()).expect("the log opens");
    assert_eq!(log.epochs(), expected);
}

#[test]
fn a_short_outage_of_a_checkpoint_is_no_damage() {
    for (outage_ms, damage_found) in [(5_000, 0), (60_000, 1)] {
        let disk = SimDisk::new(1);
        let (log, _) = open(&disk).expect("nothing fails");
        for _ in 0..2 {
            log.append(b"a change").expect("nothing fails");
            log.checkpoint(log.end_lsn(), |out| out.write_all(b"state")).expect("nothing fails");
        }
        disk.make_unreadable_for(&file_name(Kind::State, log.end_lsn()), 0..512, outage_ms);
        log.newest_checkpoint().expect("the older one is readable").expect("there are two");
        assert_eq!(log.stats().damage_found, damage_found, "{outage_ms} ms");
    }
}
