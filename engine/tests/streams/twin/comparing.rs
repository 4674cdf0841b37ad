//! Compares all that readers can learn from a compacted log with what they learn from its twin.

use std::collections::BTreeMap;
use std::io::Read;

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::streams::{
    StreamError, StreamInfo, StreamReader, StreamRecord, StreamRecords, is_operation,
};
use cairnlog_engine::{Lsn, Record};
use cairnlog_format::stream_runs::RecordOrigin;

use super::{Appended, Side};
use crate::common::sim;
use crate::streams::compacted::missing_records;

/// All that is known about a record, apart from its epoch: each open starts a new one. A line of
/// `cairnlog digest` hashes exactly this and the record's number, so the digests are equal too.
type Facts = (Lsn, u64, Vec<u8>, Vec<u8>);

fn facts_of(record: &Record) -> Facts {
    (record.lsn, record.time_ms, record.envelope().encoded().to_vec(), record.to_vec())
}

fn numbered(record: &StreamRecord) -> (u64, Facts) {
    (record.sequence, facts_of(&record.record))
}

fn all_of(records: Result<StreamRecords, StreamError>) -> Vec<(u64, Facts)> {
    let records = records.expect("the stream has this record");
    records.map(|record| numbered(&record.expect("nothing fails"))).collect()
}

/// The bodies of the records of all streams, by their LSNs.
pub(super) fn live_records(side: &Side) -> BTreeMap<Lsn, Vec<u8>> {
    let streams = side.streams().into_iter();
    let records = streams.flat_map(|info| all_of(side.log.read(&info.name, info.sequences.start)));
    records.map(|(_, (lsn, _, _, body))| (lsn, body)).collect()
}

/// Whether the logs have different streams. The only valid reason is that the compacted log lets a
/// stream or a record expire later, because it dates a removed record by the end of its gap.
pub(super) fn has_expired_later(compacted: &Side, twin: &Side) -> bool {
    let (found, expected) = (compacted.streams(), twin.streams());
    if found == expected {
        assert_eq!(compacted.log.log().end_lsn(), twin.log.log().end_lsn());
        return false;
    }
    assert!(compacted.log.log().end_lsn() < twin.log.log().end_lsn(), "{found:?} {expected:?}");
    for info in &expected {
        let same = found.iter().find(|other| other.name == info.name);
        let same = same.unwrap_or_else(|| panic!("{} has expired earlier", info.name));
        assert!(same.sequences.start <= info.sequences.start, "{same:?} {info:?}");
        assert_eq!(same.sequences.end, info.sequences.end);
    }
    for info in found.iter().filter(|info| !expected.contains(info)) {
        let limit = info.settings.expire_idle_seconds.or(info.settings.retain_seconds);
        assert!(limit.is_some(), "{info:?} {expected:?}");
    }
    true
}

/// Reads each stream from its start, its middle and its end, and searches it by time.
pub(super) fn compare_streams(compacted: &Side, twin: &Side) {
    let (log, twin_log) = (&compacted.log, &twin.log);
    let mut times: Vec<u64> = twin_log
        .log()
        .iter(..)
        .expect("nothing fails")
        .map(|record| record.expect("nothing fails").time_ms)
        .collect();
    times.dedup();
    times.push(u64::MAX);
    for info in twin.streams() {
        let (name, sequences) = (&info.name, &info.sequences);
        for sequence in [sequences.start, sequences.start.midpoint(sequences.end), sequences.end] {
            let expected = all_of(twin_log.read(name, sequence));
            assert!(all_of(log.read(name, sequence)) == expected, "{name} from {sequence}");
        }
        let records = all_of(twin_log.read(name, sequences.start));
        for &time_ms in &times {
            let first = records.iter().find(|(_, (_, arrival_ms, ..))| *arrival_ms >= time_ms);
            let expected = Ok(first.map_or(sequences.end, |(sequence, _)| *sequence));
            assert_eq!(log.sequence_at_time(name, time_ms), expected, "{info:?} at {time_ms}");
            assert_eq!(twin_log.sequence_at_time(name, time_ms), expected, "{info:?}");
        }
        let timestamp = times[times.len() / 2];
        let expected = twin_log.sequence_at_timestamp(name, timestamp);
        assert_eq!(log.sequence_at_timestamp(name, timestamp), expected, "{info:?}");
    }
}

/// Reads the next record of a reader that may be outdated. Returns whether the reader can go on.
pub(super) fn compare_next_record(
    info: &StreamInfo,
    records: &mut StreamRecords,
    twin: &Side,
) -> bool {
    let sequence = records.next_sequence();
    let found = records.next_record();
    let present = twin.log.info(&info.name).ok();
    if present.is_none_or(|present| present.id != info.id || sequence < present.sequences.start) {
        // The record is dead. The reader may not know that yet, but must not report damage.
        assert!(found.as_ref().err().is_none_or(StreamError::is_refusal), "{found:?}");
        return matches!(found, Ok(Some(_)));
    }
    let expected = twin.log.read(&info.name, sequence).expect("it lives").next_record();
    let [found, expected] = [found, expected].map(|next| next.expect("it lives"));
    assert!(found.as_ref().map(numbered) == expected.as_ref().map(numbered), "{info:?} {sequence}");
    true
}

/// Reads with the old table of a reader, and then refreshes it. The compacted log is closed.
pub(super) fn compare_other_process(reader: &mut StreamReader, twin: &Side) {
    for info in reader.list("", None, usize::MAX).expect("nothing fails") {
        let mut records = reader.read(&info.name, info.sequences.start).expect("it is listed");
        // A segment that was dropped with its dead records is missing for an old reader.
        let is_alive = twin.log.info(&info.name).is_ok_and(|present| {
            present.id == info.id && present.sequences.start == info.sequences.start
        });
        while is_alive && records.next_sequence() < info.sequences.end {
            compare_next_record(&info, &mut records, twin);
        }
    }
    reader.refresh().expect("nothing fails");
    let streams = twin.streams();
    assert_eq!(reader.list("", None, usize::MAX).expect("nothing fails"), streams);
    for StreamInfo { name, sequences, .. } in &streams {
        let expected = all_of(twin.log.read(name, sequences.start));
        assert!(all_of(reader.read(name, sequences.start)) == expected, "{name}");
    }
}

/// The log has a subset of the twin's records in both directions, and the same table of streams.
pub(super) fn compare_whole_logs(compacted: &Side, twin: &Side) {
    let log = compacted.log.log();
    let facts = |record: Result<Record, ReadError>| facts_of(&record.expect("nothing fails"));
    let mut forward = log.iter(..).expect("nothing fails").skipping_removed();
    let found: Vec<Facts> = forward.by_ref().map(facts).collect();
    let mut backward = log.iter_rev(..).expect("nothing fails").skipping_removed();
    assert!(backward.by_ref().map(facts).eq(found.iter().rev().cloned()));
    let removed_count = log.end_lsn().since(log.first_lsn()) - found.len() as u64;
    assert_eq!([forward.skipped_records(), backward.skipped_records()], [removed_count; 2]);

    for expected in twin.log.log().iter(..).expect("nothing fails").map(facts) {
        if let Ok(index) = found.binary_search_by_key(&expected.0, |facts| facts.0) {
            // An operation that trims has a lower bound of an LSN: see `saved_table`.
            assert!(found[index] == expected || is_operation(&expected.3));
        }
    }

    assert!(plain_records(compacted) == plain_records(twin));

    let [table, twin_table] = [compacted, twin].map(saved_table);
    let text = String::from_utf8_lossy;
    assert!(table == twin_table, "{:?}\n{:?}", text(&table), text(&twin_table));
    assert_eq!(missing_records(log), []);
}

/// The records that a digest file without a stream covers.
fn plain_records(side: &Side) -> Vec<Facts> {
    let mut records = side.log.log().iter(..).expect("nothing fails").skipping_removed();
    let mut plain = Vec::new();
    while let Some((record, origin)) = records.next_with_origin().expect("nothing fails") {
        if origin == RecordOrigin::Plain {
            let envelope = record.envelope().encoded().to_vec();
            plain.push((record.lsn, record.time_ms, envelope, record.to_vec()));
        }
    }
    plain
}

/// Takes a checkpoint, and returns its table with zeros for each stream's lower bound of its first
/// LSN. Checks these bounds instead, which may differ between the logs: a trim takes its bound from
/// the start of a batch in the index, and the logs need not end their batches at the same records.
/// Leaves out the names of deleted streams, which a checkpoint keeps only for its own segment.
fn saved_table(side: &Side) -> Vec<u8> {
    // The layout of the table: FORMAT.md, "Streams".
    const METADATA_AT: usize = 20;
    const STREAM_HEADER_BYTES: usize = 63;
    let number = |bytes: &[u8]| bytes.iter().rfold(0, |sum, byte| sum << 8 | usize::from(*byte));

    side.log.checkpoint().expect("nothing fails");
    let checkpoint = side.log.log().newest_checkpoint().expect("nothing fails");
    let mut table = Vec::new();
    checkpoint.expect("it was taken").read_to_end(&mut table).expect("nothing fails");

    let mut bounds = BTreeMap::new();
    let streams_at = METADATA_AT + number(&table[METADATA_AT - 4..METADATA_AT]);
    let mut at = streams_at;
    while number(&table[at..at + 8]) != 0 {
        let header = &mut table[at..at + STREAM_HEADER_BYTES];
        bounds.insert(number(&header[..8]) as u64, number(&header[24..32]) as u64);
        header[24..32].fill(0);
        at += STREAM_HEADER_BYTES + number(&header[57..59]) + number(&header[59..]);
    }
    for info in side.streams() {
        let bound = Lsn::new(bounds[&info.id.get()]);
        let mut records = side.log.read(&info.name, info.sequences.start).expect("it is listed");
        let first = records.next_record().expect("nothing fails");
        let first_lsn = first.map_or(side.log.log().end_lsn(), |first| first.record.lsn);
        assert!(bound <= first_lsn, "{bound} is no lower bound of {first_lsn}: {info:?}");
    }

    let mut metadata: serde_json::Map<String, serde_json::Value> =
        serde_json::from_slice(&table[METADATA_AT..streams_at]).expect("it is JSON");
    metadata.remove("deleted");
    let metadata = serde_json::to_vec(&metadata).expect("it is JSON");
    [&table[..METADATA_AT - 4], &metadata, &table[streams_at..]].concat()
}

/// Opens both logs as replicas, for the queries that only a server has.
pub(super) fn compare_as_replicas(compacted: Side, twin: Side, appended: &[Appended]) {
    let live = live_records(&twin);
    let infos = twin.streams();
    let end_lsn = twin.log.log().end_lsn();
    let [(replica, streams), (_twin_replica, twin_streams)] = [compacted, twin].map(|side| {
        side.log.close().expect("nothing fails");
        let (replica, _) = Replica::open_on(sim(&side.disk), side.config).expect("the log opens");
        replica.set_commit_lsn(end_lsn);
        let streams = ReplicaStreams::open(&replica).expect("nothing fails");
        (replica, streams)
    });

    for prefix in ["a/", ""] {
        assert!(read_prefix(&streams, prefix) == read_prefix(&twin_streams, prefix), "{prefix:?}");
    }
    let first_lsn = replica.log().first_lsn();
    for StreamInfo { name, sequences, .. } in &infos {
        let sequence = sequences.start.midpoint(sequences.end);
        assert_eq!(streams.lsn_before(name, sequence), twin_streams.lsn_before(name, sequence));
        for &Appended { lsn, .. } in appended.iter().step_by(4) {
            assert_eq!(streams.tail_before(name, lsn), twin_streams.tail_before(name, lsn));
        }
    }
    for Appended { lsn, record_counts } in appended.iter().filter(|one| one.lsn >= first_lsn) {
        let expected = twin_streams.places_at(*lsn, record_counts).expect("nothing fails");
        match streams.places_at(*lsn, record_counts) {
            Err(StreamError::Read(ReadError::OutOfRange { .. })) => {
                let live_count = live.range(expected.0).count();
                let count = record_counts.iter().sum::<u32>() as usize;
                assert!(count == 0 || live_count < count, "the append at {lsn} is alive");
            }
            found => assert_eq!(found, Ok(expected), "the append at {lsn}"),
        }
    }
}

/// Reads the records of a prefix in short pages.
fn read_prefix(streams: &ReplicaStreams, prefix: &str) -> Vec<(String, (u64, Facts))> {
    let mut all = Vec::new();
    let mut lsn = Lsn::NONE;
    while lsn < streams.committed_lsn() {
        let (page, next_lsn) = streams.read_folder(prefix, lsn, (7, usize::MAX)).expect("a page");
        assert!(next_lsn > lsn, "the read stays at {lsn}");
        all.extend(page.iter().map(|(name, record)| (name.to_string(), numbered(record))));
        lsn = next_lsn;
    }
    all
}
