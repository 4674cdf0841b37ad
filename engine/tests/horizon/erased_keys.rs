//! The erasure of one key of a live stream.

use cairnlog_engine::Lsn;
use cairnlog_engine::offline::repair_on;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::server::KeySearch;
use cairnlog_engine::streams::{
    Command, NewRecord, OptionsChange, StreamAppend, StreamError, StreamLog, StreamSettings,
    TimestampMode,
};

use super::fixture::{
    MARKER, assert_intact, assert_unmarked, config, files_ending, marked_files, open, positions,
};
use crate::common::sim;

const KEY: &[u8] = MARKER.as_bytes();

fn put(log: &StreamLog, stream: &str, keys: &[&str]) {
    let mut append = StreamAppend::to(stream).creating(StreamSettings::default());
    for key in keys {
        append = append.whole(NewRecord::new("value").key(*key).timestamp(7));
    }
    log.append_all(&[append]).unwrap();
}

fn branch(log: &StreamLog, name: &str, source: &str, sequence: u64) {
    let append = StreamAppend::to(name).creating_new(StreamSettings::default());
    log.append_all(&[append.branching(source, Some(sequence))]).unwrap();
}

fn offsets(log: &StreamLog, stream: &str) -> Vec<u64> {
    let first = log.info(stream).unwrap().sequences.start;
    log.read(stream, first).unwrap().map(|record| record.unwrap().sequence).collect()
}

fn finish(log: &StreamLog, mut search: KeySearch) -> Result<KeySearch, StreamError> {
    while !search.is_done() {
        search = log.search_key(&search, KEY)?;
    }
    Ok(search)
}

#[track_caller]
fn assert_erases(log: &StreamLog, disk: &SimDisk, stream: &str) {
    assert!(!marked_files(disk).is_empty());
    let erasure = log.erase_key(stream, KEY).unwrap();
    assert!(erasure.is_complete(), "{erasure:?}");
    assert_unmarked(&disk.after(PowerCut::LosingAll));
}

/// KEY-ERASURE-2.
#[track_caller]
fn assert_refused(log: &StreamLog, stream: &str, expected: &str) {
    let end_lsn = log.log().end_lsn();
    let text = log.erase_key(stream, KEY).unwrap_err().to_string();
    assert!(text.contains(expected) && !text.contains(MARKER), "{text}");
    assert_eq!(log.log().end_lsn(), end_lsn);
}

#[test]
fn values_and_tombstones_leave_all_files() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    put(&log, "s", &[MARKER, "Erika", MARKER, ""]);
    let tombstone = NewRecord::tombstone().key(KEY);
    log.append_all(&[StreamAppend::to("s").whole(tombstone).record("no key")]).unwrap();
    assert_erases(&log, &disk, "s");
    assert_eq!(offsets(&log, "s"), [1, 3, 5]);
    assert_refused(&log, "s", "no record has the key");

    log.erase_key("s", b"").unwrap();
    log.close().unwrap();
    assert_intact(&disk);
    assert_eq!(offsets(&open(&disk), "s"), [1, 5]);
}

#[test]
fn a_marker_follows_a_newest_record_with_the_key() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    put(&log, "s", &["a", MARKER]);
    let required = OptionsChange::default().timestamps(TimestampMode::ClientRequire);
    log.append_all(&[StreamAppend::to("s").configuring(required)]).unwrap();
    assert_erases(&log, &disk, "s");
    assert_eq!(offsets(&log, "s"), [0, 2]);
    let marker = log.read("s", 2).unwrap().next().unwrap().unwrap().record;
    assert_eq!(marker.envelope().command(), Some(Command::Trim(0)));
    assert_eq!(marker.stream_time_ms(), 7);
}

#[test]
fn a_closed_stream_loses_all_but_its_last_record() {
    let log = open(&SimDisk::new(1));
    put(&log, "s", &[MARKER, "a", MARKER]);
    log.close_stream("s").unwrap();
    assert_refused(&log, "s", "the last record of this closed stream");
    log.erase_key("s", b"a").unwrap();
    assert_eq!(offsets(&log, "s"), [0, 2]);
}

#[test]
fn an_inherited_record_is_reported() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    put(&log, "s", &["a", MARKER, "b", MARKER, "c"]);
    branch(&log, "early", "s", 1);
    branch(&log, "child", "s", 3);
    branch(&log, "grandchild", "child", 2);
    assert_refused(&log, "child", "inherited from another stream");

    // Only the branch of a deleted branch still shows the first record with the key.
    log.trim("s", 2).unwrap();
    log.delete("child").unwrap();
    assert_refused(&log, "s", "the branch \"grandchild\"");
    log.delete("grandchild").unwrap();
    assert_erases(&log, &disk, "s");

    put(&log, "early", &[MARKER, "d"]);
    assert_erases(&log, &disk, "early");
    assert_eq!(offsets(&log, "early"), [0, 2]);
}

#[test]
fn changes_after_the_search_are_noticed() {
    let log = open(&SimDisk::new(1));
    put(&log, "s", &[MARKER, "a"]);
    let found = finish(&log, KeySearch::new("s")).unwrap();
    put(&log, "s", &[MARKER, MARKER]);
    assert_eq!(finish(&log, found.of_later_records()).unwrap().found_records(), 2);

    branch(&log, "late", "s", 1);
    let error = finish(&log, found.removing()).unwrap_err();
    assert!(error.to_string().contains("the branch \"late\""), "{error}");

    log.delete("late").unwrap();
    log.delete("s").unwrap();
    put(&log, "s", &[MARKER, "a"]);
    assert!(finish(&log, found.removing()).is_err());
    assert_eq!(offsets(&log, "s"), [0, 1]);
}

#[test]
fn dropped_records_need_a_trim() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    put(&log, "s", &[MARKER, "a"]);
    while log.log().stats().segments < 3 {
        put(&log, "filler", &[&"x".repeat(9000)]);
    }
    for _ in 0..2 {
        put(&log, "s", &[MARKER, "a"]);
        log.checkpoint().unwrap();
    }
    assert!(log.log().trim(log.log().end_lsn()).unwrap() > Lsn::FIRST);
    assert_refused(&log, "s", "before offset 2");
    log.trim("s", 2).unwrap();
    assert_erases(&log, &disk, "s");
    assert_eq!(offsets(&log, "s"), [3, 5]);
}

/// KEY-ERASURE-1.
#[test]
fn an_interrupted_removal_leaves_the_newest_records() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    let mut keys = ["a"; 100];
    keys[0] = MARKER;
    (0..110).for_each(|_| put(&log, "s", &keys));
    let found = finish(&log, KeySearch::new("s")).unwrap();
    assert_eq!(found.found_records(), 110);
    let mut search = found.removing();
    while search.found_records() == 0 {
        search = log.search_key(&search, KEY).unwrap();
    }

    let disk = disk.after(PowerCut::LosingAll);
    let log = open(&disk);
    let left = offsets(&log, "s").into_iter().filter(|offset| offset % 100 == 0);
    assert!(left.eq((10_000..11_000).step_by(100)));
    assert_erases(&log, &disk, "s");
    assert!(offsets(&log, "s").into_iter().eq((0..11_000).filter(|offset| offset % 100 != 0)));
}

#[test]
fn the_losses_of_a_repair_are_reported_each_time() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.parity = false;
    let reopen = || StreamLog::open_on(sim(&disk), config.clone()).unwrap();
    let log = reopen();
    put(&log, "s", &[MARKER]);
    for number in 0..40_u8 {
        log.append("s", &[[number; 9000]]).unwrap();
    }
    put(&log, "s", &[MARKER, "a"]);
    log.close().unwrap();
    for name in files_ending(&disk, ".seg") {
        let bytes = disk.read_file(&name);
        if let Some(at) = positions(&bytes, &[17; 64]).next() {
            disk.flip_bit(&name, (at as u64 + 100) * 8);
        }
    }
    assert_eq!(repair_on(&disk, true).unwrap().lost().len(), 1);
    for name in [files_ending(&disk, ".checkpoint"), files_ending(&disk, ".streams")].concat() {
        disk.remove_file(&name);
    }

    let log = reopen();
    assert!(matches!(log.erase_key("s", KEY), Err(StreamError::Lost(_))));
    log.accept_loss().unwrap();
    for expected in ["its readable records are removed", "no record has the key"] {
        let text = log.erase_key("s", KEY).unwrap_err().to_string();
        assert!(text.contains(expected) && text.contains("a repair has discarded"), "{text}");
        assert_eq!(log.info("s").unwrap().removed_records, 2);
    }
}
