//! Tests of all readers of a stream with holes.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_core::Stream;

use crate::Lsn;
use crate::disk::sim::SimDisk;
use crate::read::Reader as _;
use crate::streams::operation::Operation;
use crate::streams::operation::remove::Remove;
use crate::streams::reading::runs::tests::open;
use crate::streams::reading::{MergeStep, read_merged};
use crate::streams::{
    KeyOptions, NewRecord, OptionsChange, StreamAppend, StreamError, StreamLog, StreamReader,
    StreamRecords, StreamSettings,
};

/// A list of the batches of a stream, in which each byte is the key of one record.
const BATCHES: [&str; 5] = ["xa", "bb", "ayb", "b", "abz"];
const KEPT: [u64; 5] = [0, 5, 8, 9, 10];

fn append(log: &StreamLog, keys: &[u8], bytes: usize) {
    let body = vec![7_u8; bytes];
    let records = keys.chunks(1).map(|key| NewRecord::new(&body).key(key));
    log.submit_whole("s", records).expect("the stream exists").wait().expect("nothing fails");
}

/// A log with the stream `s`, which has [`BATCHES`].
fn filled(disk: &SimDisk) -> StreamLog {
    let log = open(disk);
    log.create("s", StreamSettings::default()).expect("nothing fails");
    for keys in BATCHES {
        append(&log, keys.as_bytes(), 10);
        disk.pass_ms(10);
    }
    log
}

fn clean(log: &StreamLog) {
    let change = OptionsChange::default().keys(KeyOptions::default().lag_seconds(0));
    log.append_all(&[StreamAppend::to("s").configuring(change)]).expect("nothing fails");
    log.clean("s").expect("nothing fails");
}

fn sequences(records: &mut StreamRecords) -> Vec<u64> {
    records.map(|next| next.expect("the record is readable").sequence).collect()
}

fn read(log: &StreamLog) -> Vec<u64> {
    sequences(&mut log.read("s", 0).expect("the stream exists"))
}

fn read_prefix(log: &StreamLog) -> Vec<u64> {
    let page = log.replica_streams().read_folder("s", Lsn::NONE, (1000, 1 << 20));
    page.expect("nothing fails").0.iter().map(|(_, record)| record.sequence).collect()
}

fn read_by_merge(log: &StreamLog) -> Vec<u64> {
    let mut found = Vec::new();
    let errors = read_merged(vec![log.read("s", 0).expect("the stream exists")], |_, record| {
        found.push(record.sequence);
        MergeStep::Continue
    });
    assert!(errors.is_empty(), "{errors:?}");
    found
}

fn read_in_task(log: &StreamLog) -> Vec<u64> {
    let end = log.info("s").expect("the stream exists").sequences.end;
    let mut tail = log.tail("s", 0).expect("the stream exists");
    let mut context = Context::from_waker(Waker::noop());
    let mut found = Vec::new();
    // Without threads, a poll is pending only at the end, and to yield.
    for _ in 0..2 * end {
        if let Poll::Ready(Some(next)) = Pin::new(&mut tail).poll_next(&mut context) {
            found.push(next.expect("the record is readable").sequence);
        }
    }
    found
}

type Replay = fn(&StreamLog) -> Vec<u64>;
const REPLAYS: [Replay; 4] = [read, read_prefix, read_by_merge, read_in_task];

#[test]
fn every_reader_skips_holes() {
    let log = filled(&SimDisk::new(1));
    for key in 128..160 {
        append(&log, &[b'-', key], 10);
    }
    // This batch has more holes than a reader copies at once.
    append(&log, &(160..=255).flat_map(|key| [b'-', key]).collect::<Vec<u8>>(), 10);
    clean(&log);
    let kept: Vec<u64> = KEPT.into_iter().chain((12..265).step_by(2)).chain([265, 266]).collect();
    for _ in 0..2 {
        for replay in REPLAYS {
            assert_eq!(replay(&log), kept);
        }
        assert!(log.erase().unwrap().is_complete());
    }
}

/// READHOLES-1.
#[test]
fn an_open_reader_skips_new_holes() {
    let log = filled(&SimDisk::new(1));
    let mut records = log.read("s", 0).unwrap();
    assert_eq!(records.next_record().unwrap().unwrap().sequence, 0);
    clean(&log);
    assert_eq!(sequences(&mut records), KEPT[1..]);
}

/// READHOLES-1.
#[test]
fn an_uncommitted_hole_hides_nothing() {
    let log = filled(&SimDisk::new(1));
    let info = log.info("s").unwrap();
    let streams = log.replica_streams();
    let mut remove = Remove::new("s", info.id);
    remove.ranges = [0..8, 9..10].into_iter().collect();
    remove.first_lsn = streams.lsn_before("s", 9).unwrap();
    streams
        .streams
        .lock()
        .table
        .apply_operation(log.log().durable_lsn(), &Operation::Remove(remove));

    for replay in [read, read_prefix, read_by_merge] {
        assert!(replay(&log).into_iter().eq(0..11));
    }
    assert_eq!(log.sequence_at_time("s", 0).unwrap(), 0);
    assert!(streams.lsn_before("s", 1).unwrap().is_some());
}

#[test]
fn a_hole_carries_no_read_past_its_end() {
    let log = filled(&SimDisk::new(1));
    let mut records = log.read("s", 0).unwrap();
    records.end_before(3);
    clean(&log);
    assert_eq!((sequences(&mut records), records.next_sequence()), (vec![0], 3));
    records.end_before(9);
    assert_eq!((sequences(&mut records), records.next_sequence()), (vec![5, 8], 9));
}

#[test]
fn searches_do_not_depend_on_compaction() {
    let log = filled(&SimDisk::new(1));
    let time_ms = log.read("s", 2).unwrap().next_record().unwrap().unwrap().record.time_ms;
    clean(&log);
    let streams = log.replica_streams();
    for _ in 0..2 {
        assert_eq!(log.sequence_at_time("s", time_ms).unwrap(), 5);
        assert_eq!(log.sequence_at_timestamp("s", time_ms).unwrap(), 5);
        for sequence in 0..11 {
            let lsn = streams.lsn_before("s", sequence + 1).unwrap();
            assert_eq!(lsn.is_some(), KEPT.contains(&sequence), "{sequence}");
        }
        let stream = streams.streams.stream("s").unwrap();
        let before = streams.streams.records_before(&stream, 8).unwrap().unwrap();
        assert!(before.iter().map(|record| record.sequence).eq([5]));
        assert!(log.erase().unwrap().is_complete());
    }
}

#[test]
fn counts_leave_holes_out() {
    let log = filled(&SimDisk::new(1));
    clean(&log);
    let streams = log.replica_streams();
    let last = [0, 3, 4, 5, 6].map(|count| streams.sequence_before_last("s", 11, count).unwrap());
    assert_eq!(last, [11, 8, 5, 0, 0]);
    let next = [0, 1, 2, 4, 5].map(|count| streams.sequence_after_next("s", 2, count).unwrap());
    assert_eq!(next, [2, 6, 9, 11, 11]);
}

/// READHOLES-2.
#[test]
fn a_replay_costs_what_it_returns() {
    let costs = |updates: usize| {
        let disk = SimDisk::new(1);
        let log = filled(&disk);
        for _ in 0..updates {
            append(&log, b"k", 3000);
        }
        for key in b'A'..b'K' {
            append(&log, &[key], 3000);
        }
        clean(&log);
        log.replica_streams().save_index().unwrap();
        log.close().unwrap();
        let log = open(&disk);
        REPLAYS.map(|replay| {
            // The first replay opens files.
            replay(&log);
            let before = disk.bytes_read();
            assert_eq!(replay(&log).len(), KEPT.len() + 11);
            disk.bytes_read() - before
        })
    };
    let few = costs(2);
    // One search of the index returns all entries of the shorter hole.
    for many in [costs(50), costs(600)] {
        assert!(few.iter().zip(many).all(|(few, many)| many <= 2 * few), "{few:?} {many:?}");
    }
}

/// READHOLES-2.
#[test]
fn a_task_prefetches_no_batch_in_a_hole() {
    let log = filled(&SimDisk::new(1));
    clean(&log);
    let mut records = log.read("s", 0).unwrap();
    records.read_ahead().unwrap();
    let buffered: Vec<u64> = records.buffer.iter().map(|piece| piece.sequences().start).collect();
    assert_eq!(buffered, [0, 1, 4, 5, 6, 8, 9, 10]);
}

#[test]
fn the_index_counts_no_records_across_a_hole() {
    let log = filled(&SimDisk::new(1));
    log.append_all(&[StreamAppend::to("s").record("11").leaving_hole(3).record("15")]).unwrap();
    let mut records = log.read("s", 11).unwrap();
    let end = records.unread_end().unwrap().unwrap();
    records.search_entries(end).unwrap();
    let entry = records.entries.back().unwrap();
    assert_eq!((entry.sequence, entry.end_sequence()), (11, None));
}

#[test]
fn a_dropped_hole_puts_no_reader_out_of_range() {
    let log = filled(&SimDisk::new(1));
    for _ in 0..100 {
        append(&log, b"k", 9000);
    }
    // The log keeps the records since its second newest checkpoint.
    log.checkpoint().unwrap();
    clean(&log);
    log.checkpoint().unwrap();
    assert!(log.log().trim(Lsn::new(90)).unwrap() > Lsn::new(20));
    assert_eq!(log.info("s").unwrap().sequences, 11..111);
    assert_eq!(sequences(&mut log.read("s", 11).unwrap()), [110]);
}

#[test]
fn a_trim_by_age_puts_no_reader_in_a_hole_out_of_range() {
    let disk = SimDisk::new(1);
    let log = filled(&disk);
    append(&log, b"kk", 10);
    disk.pass_ms(7_200_000);
    append(&log, b"k", 10);
    clean(&log);
    let settings = StreamSettings { retain_seconds: Some(3600), ..StreamSettings::default() };
    log.set("s", settings).unwrap();
    // Without threads, an append does the background work.
    log.create("other", StreamSettings::default()).unwrap();
    for _ in 0..20 {
        disk.pass_ms(60_000);
        log.append("other", &["tick"]).unwrap();
    }
    let info = log.info("s").unwrap();
    assert_eq!((info.sequences, info.removed_records), (11..14, 2));
    assert_eq!(sequences(&mut log.read("s", 11).unwrap()), [13]);
}

/// A reader of 111 records. Since it was opened, the writer has appended `later_keys`, and has
/// cleaned and compacted the stream.
fn overtaken_reader(later_keys: &[u8]) -> StreamReader {
    let disk = SimDisk::new(1);
    let log = filled(&disk);
    // The read begins in a segment that the reader has not opened before its compaction.
    for _ in 0..100 {
        append(&log, b"k", 9000);
    }
    log.checkpoint().expect("nothing fails");
    log.close().expect("nothing fails");
    let reader = StreamReader::open_on(Arc::new(disk.clone())).expect("the log opens");

    let log = open(&disk);
    for key in later_keys.chunks(1) {
        append(&log, key, 10);
    }
    clean(&log);
    assert!(log.erase().expect("nothing fails").is_complete());
    log.close().expect("nothing fails");
    reader
}

/// READHOLES-3.
#[test]
fn a_reader_in_another_process_learns_of_new_holes() {
    assert_eq!(sequences(&mut overtaken_reader(b"").read("s", 50).unwrap()), [110]);
}

/// READHOLES-4.
#[test]
fn an_overtaken_reader_never_lacks_a_key_in_silence() {
    let mut reader = overtaken_reader(b"k");
    let error = reader.read("s", 50).unwrap().find_map(Result::err);
    let Some(StreamError::Superseded { sequence, .. }) = error else { panic!("{error:?}") };
    reader.refresh().unwrap();
    assert_eq!(sequences(&mut reader.read("s", sequence).unwrap()), [111]);
}
