//! Tests of what readers of streams read from the disk, and of the checksums of runs.

use std::sync::Arc;

use super::{need_most_of_batch, read_runs};
use crate::disk::sim::SimDisk;
use crate::format::bytes::seal_block;
use crate::format::file_name;
use crate::format::living::LivingRecords;
use crate::offline::repair_on;
use crate::record::bundles::Uncached;
use crate::streams::index::{BatchEntry, Key, Query};
use crate::streams::{StreamAppend, StreamLog, StreamSettings};
use crate::{Config, Lsn};

const RECORD_BYTES: usize = 195;

pub(in crate::streams::reading) fn open(disk: &SimDisk) -> StreamLog {
    open_with_segments(disk, 256 << 10)
}

fn open_with_segments(disk: &SimDisk, segment_bytes: u64) -> StreamLog {
    let mut config = Config::with_segment_bytes(segment_bytes);
    config.block_bytes = 512;
    config.record_bytes_max = 20 << 10;
    config.batch_bytes_max = 16 << 10;
    config.inflight_bytes_max = 512 << 10;
    config.hot_bytes_max = 16 << 10;
    config.parity = false;
    StreamLog::open_on(Arc::new(disk.clone()), config).unwrap()
}

fn record(name: &str, sequence: usize) -> String {
    format!("{:<RECORD_BYTES$}", format!("{name} {sequence}"))
}

/// Writes batches with a record for each of the streams "0" to "9", and three index files.
fn write_log(disk: &SimDisk, batches_per_file: usize) {
    let log = open(disk);
    let names: Vec<String> = (0..10).map(|number| number.to_string()).collect();
    for name in &names {
        log.create(name, StreamSettings::default()).unwrap();
    }
    for sequence in 0..3 * batches_per_file {
        let records: Vec<String> = names.iter().map(|name| record(name, sequence)).collect();
        let appends: Vec<_> = names
            .iter()
            .zip(&records)
            .map(|(name, record)| StreamAppend::to(name).record(record.as_bytes()))
            .collect();
        log.append_all(&appends).unwrap();
        if (sequence + 1).is_multiple_of(batches_per_file) {
            log.replica_streams().save_index().unwrap();
        }
    }
    log.close().unwrap();
}

fn assert_replays(log: &StreamLog, name: &str, count: usize) {
    let read: Vec<_> = log.read(name, 0).unwrap().map(|next| next.unwrap().to_vec()).collect();
    assert!(read.into_iter().eq((0..count).map(|sequence| record(name, sequence).into_bytes())));
}

fn first_entry(log: &StreamLog, name: &str) -> BatchEntry {
    let streams = &log.replica_streams().streams;
    let query = Query {
        stream_id: streams.stream(name).unwrap().id,
        key: Key::Sequence(0),
        lsns: Lsn::FIRST..streams.committed_lsn(),
        entries_max: 1,
    };
    streams.search_index(&query).unwrap().entries.remove(0)
}

fn index_files(disk: &SimDisk) -> Vec<String> {
    let mut names = disk.files();
    names.retain(|name| name.ends_with(".streams"));
    names.sort();
    names
}

/// Gives a file with ten entries the format of earlier versions.
fn make_outdated(disk: &SimDisk, name: &str) {
    let bytes = disk.read_file(name);
    let mut outdated = [b"CLix".as_slice(), &bytes[4..4096]].concat();
    outdated.extend(bytes[4096..].chunks(52).take(10).flat_map(|entry| &entry[..32]));
    outdated.resize(8192, 0);
    outdated.chunks_mut(4096).for_each(|block| seal_block(block, 4092));
    disk.remove_file(name);
    disk.write_file(name, &outdated);
}

/// RUNS-1.
#[test]
#[ignore = "slow"]
fn a_replay_reads_little_more_than_it_returns() {
    let disk = SimDisk::new(1);
    write_log(&disk, 100);
    let log = open(&disk);
    assert_replays(&log, "1", 300);
    let before = disk.bytes_read();
    assert_replays(&log, "5", 300);
    let bytes = disk.bytes_read() - before;
    assert!(bytes <= 3 * 300 * RECORD_BYTES as u64, "{bytes}");
}

/// INDEXLOOKUP-1.
#[test]
fn a_live_reader_reads_no_file() {
    let disk = SimDisk::new(1);
    write_log(&disk, 2);
    let log = open(&disk);
    // The fifth round merges the files.
    for sequence in 6..12 {
        log.append("5", &["new"]).unwrap();
        for _ in 0..2 {
            let before = disk.bytes_read();
            assert_eq!(log.read("5", sequence).unwrap().flatten().count(), 1);
            assert_eq!(disk.bytes_read(), before, "{sequence}");
            log.replica_streams().save_index().unwrap();
        }
    }
}

#[test]
fn several_runs_of_a_batch_are_read_from_the_disk() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    for name in ["a", "b"] {
        log.create(name, StreamSettings::default()).unwrap();
    }
    for (name, text) in [("a", "one"), ("b", "two"), ("a", "three"), ("b", "four")] {
        drop(log.submit(name, &[text]).unwrap());
    }
    log.log().sync().unwrap();
    log.close().unwrap();

    let log = open(&disk);
    let view = log.replica_streams().streams.view();
    for (name, texts) in [("a", ["one", "three"]), ("b", ["two", "four"])] {
        let entry = first_entry(&log, name);
        assert_eq!(entry.runs.len(), 2);
        let records = read_runs(&view, &entry).unwrap().expand(&Uncached).unwrap().records;
        assert!(records.iter().map(|next| next.record.bytes()).eq(texts.map(str::as_bytes)));
        assert_eq!((records[0].sequence, records[1].sequence), (0, 1));
        assert_eq!(records[1].record.lsn, records[0].record.lsn.plus(2));
    }
}

#[test]
fn only_readers_of_most_of_a_batch_share_it() {
    let disk = SimDisk::new(1);
    write_log(&disk, 1);
    let log = open(&disk);
    let view = log.replica_streams().streams.view();
    let entries: Vec<_> = (0..10).map(|number| first_entry(&log, &number.to_string())).collect();
    let entries: Vec<_> = entries.iter().collect();
    assert!(need_most_of_batch(&view, &entries));
    assert!(!need_most_of_batch(&view, &entries[..2]));
}

/// ENTRY-1.
#[test]
fn a_stale_entry_gives_no_wrong_record() {
    let disk = SimDisk::new(1);
    write_log(&disk, 1);
    let log = open(&disk);
    let streams = &log.replica_streams().streams;
    let entry = first_entry(&log, "5");
    let pieces = read_runs(&streams.view(), &entry).unwrap();
    let expected = pieces.expand(&Uncached).unwrap().records.pop_front().unwrap();

    let mut stale = vec![entry; 5];
    stale[0].runs = first_entry(&log, "6").runs;
    stale[1].entry.sequence += 1;
    stale[2].entry.offset += 512;
    stale[3].runs[0].first_record += 1;
    stale[4].runs[0].length = u32::MAX;
    for entry in &stale {
        assert!(read_runs(&streams.view(), entry).is_none(), "{entry:?}");
        let batch = streams.read_records(Lsn::new(entry.stream_id), entry).unwrap();
        let found = &batch.records[0];
        assert_eq!((found.sequence, found.record.lsn), (0, expected.record.lsn));
        assert_eq!(found.record.bytes(), expected.record.bytes());
    }
}

/// REWRITING-1.
#[test]
fn an_erasure_covers_the_checksums_of_runs() {
    let disk = SimDisk::new(1);
    write_log(&disk, 1);
    let log = open(&disk);
    log.create("trimmed", StreamSettings::default()).unwrap();
    log.append("trimmed", &["dead", "alive"]).unwrap();
    let checksums = ["5", "trimmed", "6"].map(|name| first_entry(&log, name).runs[0].checksum);
    let is_stored = |checksum: u32| {
        let mut files = index_files(&disk).into_iter().map(|name| disk.read_file(&name));
        files.any(|bytes| bytes.windows(4).any(|part| part == checksum.to_le_bytes()))
    };

    log.delete("5").unwrap();
    log.trim("trimmed", 1).unwrap();
    assert!(log.erase().unwrap().is_complete());
    assert_eq!(checksums.map(is_stored), [false, false, true]);
    assert_replays(&log, "6", 3);
    assert_eq!(log.read("trimmed", 1).unwrap().flatten().count(), 1);
    log.close().unwrap();
    assert_eq!(checksums.map(is_stored), [false, false, true]);
}

#[test]
fn an_erasure_covers_a_replacement_that_has_failed_after_its_rename() {
    let disk = SimDisk::new(1);
    write_log(&disk, 1);
    let name = index_files(&disk).remove(0);
    let replacement = disk.read_file(&name);
    make_outdated(&disk, &name);
    let log = open(&disk);
    disk.remove_file(&name);
    disk.write_file(&name, &replacement);

    let streams = &log.replica_streams().streams;
    let none = LivingRecords::new(streams.committed_lsn(), Vec::new(), Vec::new());
    streams.erase_from_index(&none).unwrap();
    let first_checksum = 4096 + 48..4096 + 52;
    assert_ne!(replacement[first_checksum.clone()], [0; 4]);
    assert_eq!(disk.read_file(&name)[first_checksum], [0; 4]);
}

/// REWRITING-2.
#[test]
fn outdated_files_serve_until_they_are_replaced() {
    let disk = SimDisk::new(1);
    write_log(&disk, 1);
    let names = index_files(&disk);
    let contents = || -> Vec<_> { names.iter().map(|name| disk.read_file(name)).collect() };
    let current = contents();
    for name in &names {
        make_outdated(&disk, name);
    }

    let log = open(&disk);
    assert!(!first_entry(&log, "5").has_places());
    for _ in &names {
        assert_replays(&log, "5", 3);
        log.replica_streams().save_index().unwrap();
    }
    assert!(first_entry(&log, "5").has_places());
    assert_eq!(index_files(&disk), names);
    assert!(contents() == current);
    assert!(log.replica_streams().take_warnings().is_empty());
}

/// A repair by version 0.1.0 has left the index as it was.
#[test]
fn an_outdated_file_that_covers_lost_records_is_rebuilt() {
    let disk = SimDisk::new(1);
    let log = open_with_segments(&disk, 64 << 10);
    for name in ["a", "busy"] {
        log.create(name, StreamSettings::default()).unwrap();
    }
    log.append("a", &["intact"]).unwrap();
    log.append("a", &["damaged"]).unwrap();
    for _ in 0..8 {
        log.append("busy", &["x".repeat(16_000).as_str()]).unwrap();
    }
    log.replica_streams().save_index().unwrap();
    log.close().unwrap();
    let [name] = <[String; 1]>::try_from(index_files(&disk)).unwrap();
    make_outdated(&disk, &name);
    let outdated = disk.read_file(&name);
    disk.remove_file(&name);

    let segment = disk.read_file(&file_name(1));
    let offset = segment.windows(7).position(|bytes| bytes == b"damaged").unwrap();
    disk.flip_bit(&file_name(1), 8 * offset as u64);
    repair_on(&disk, true).unwrap();
    disk.write_file(&name, &outdated);

    let log = open_with_segments(&disk, 64 << 10);
    log.replica_streams().save_index().unwrap();
    assert!(!index_files(&disk).contains(&name));
    assert_eq!(log.read("a", 0).unwrap().next().unwrap().unwrap().to_vec(), b"intact");
}
