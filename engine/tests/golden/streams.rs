//! The format of streams does not change: the directory `fixtures/streams` has the original
//! streams, and the same calls write the same bytes, apart from the level. The directory
//! `fixtures/logs` has the same streams, and a list of logs. The directory `fixtures/envelopes`
//! adds a stream with envelopes, and `fixtures/compacted` has the streams after an erasure.
//! `fixtures/keys` adds holes, and `fixtures/transactions` adds transactional ids in each phase.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnlog_engine::disk::Disk;
use cairnlog_engine::offline::verify_on;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{
    Command, Header, KeyOptions, LogEntry, LogList, NewRecord, OptionsChange, StreamAppend,
    StreamError, StreamLog, StreamSettings, StreamTicket, TimestampMode,
};
use cairnlog_engine::{Lsn, Record};
use cairnlog_format::batch::HEADER_BYTES;
use cairnlog_format::parity::Layout;

use super::config;
use super::disk::FixedDisk;
use crate::streams::transactions::fixture::{Producer, Writer, new_stream};

/// What a fixture contains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contents {
    Streams,
    /// The streams, and a list of logs.
    StreamsAndLogs,
    /// The streams, and one with envelopes, commands and options.
    StreamsAndEnvelopes,
    /// The streams, after an erasure of many dead records between them.
    Compacted,
    /// The streams, and one that has skipped offsets and was cleaned by key.
    StreamsAndKeys,
    /// The streams, and one with committed, aborted and open records.
    StreamsAndTransactions,
}

const FIXTURES: [(&str, Contents); 3] = [
    ("streams", Contents::Streams),
    ("logs", Contents::StreamsAndLogs),
    ("envelopes", Contents::StreamsAndEnvelopes),
];

const COMPACTED_FIXTURE: (&str, Contents) = ("compacted", Contents::Compacted);
/// Its bytes are not compared with new ones, because the cleaner may choose other operations.
const KEYS_FIXTURE: (&str, Contents) = ("keys", Contents::StreamsAndKeys);
const TRANSACTIONS_FIXTURE: (&str, Contents) = ("transactions", Contents::StreamsAndTransactions);

/// A time after that of every batch.
const FUTURE_MS: u64 = 1_800_000_000_000;

fn open(disk: Arc<dyn Disk>) -> StreamLog {
    StreamLog::open_on(disk, config()).expect("nothing is damaged")
}

/// Uses every operation.
fn written_now(contents: Contents) -> SimDisk {
    let still = Arc::new(FixedDisk::new(&SimDisk::new(1)));
    let log = open(Arc::clone(&still) as Arc<dyn Disk>);
    let settings = StreamSettings::default().content_type("text/plain").retain_bytes(1 << 20);
    log.create("orders/eu", settings.clone()).expect("it is new");
    log.append("orders/eu", &["apples", "pears", ""]).expect("it exists");
    still.step();
    let parts = [
        StreamAppend::to("orders/eu").record("plums").by_producer("shop", 1, 0).expecting(3),
        StreamAppend::to("audit")
            .record("plums")
            .creating(StreamSettings::default())
            .by_producer("shop", 1, 0),
    ];
    log.append_all(&parts).expect("all conditions hold");
    let of_no_stream = StreamAppend::to_log().record("of no stream").committing("archive", 3);
    log.append_all(&[of_no_stream]).expect("the position is in the log");
    log.set("orders/eu", settings.retain_bytes(None)).expect("it exists");
    log.trim("orders/eu", 1).expect("it has the record");
    log.commit("orders/eu", "mailer", 2).expect("it has the record");
    log.close_stream("audit").expect("it is open");
    log.create("old", StreamSettings::default()).expect("it is new");
    if contents == Contents::Compacted {
        for _ in 0..4 {
            log.append("old", &[[7; 9000]]).expect("it exists");
        }
    }
    log.delete("old").expect("it exists");
    log.resume_expiry().expect("nothing fails");
    if contents == Contents::StreamsAndLogs {
        let entry = LogEntry {
            number: 2,
            log_id: 0xabc << 100,
            folder: Some("debug/".to_owned()),
            first: 2,
            count: 1,
            retain_seconds: Some(60),
            retain_bytes: None,
        };
        let list = LogList { version: 1, logs: vec![entry] };
        let set = StreamAppend::set_logs(1, &list);
        log.append_all(&[set]).expect("it is the first one");
    }
    if contents == Contents::StreamsAndEnvelopes {
        append_envelopes(&log);
    }
    if contents == Contents::StreamsAndKeys {
        append_keys(&log);
    }
    if contents == Contents::StreamsAndTransactions {
        append_transactions(&log);
    }
    if contents == Contents::Compacted {
        let removal = StreamAppend::to_log().removing_consumer("archive");
        log.append_all(&[removal]).expect("nothing fails");
        assert!(log.erase().expect("nothing fails").is_complete());
        log.commit_log("archive", Lsn::new(3)).expect("the position is in the log");
    }
    log.close().expect("nothing fails");
    still.disk.clone()
}

/// Uses every flag of an envelope, and every option.
fn append_envelopes(log: &StreamLog) {
    let options = OptionsChange::default().uncapped(true).delete_empty_seconds(3600);
    let part = StreamAppend::to("whole")
        .creating(StreamSettings::default())
        .configuring(options.note("unit", "kelvin").remove_note("old"))
        .whole(NewRecord::new("trimmed").timestamp(9))
        .whole(NewRecord::new("all").timestamp(3).key("k").header("a", "1").null_header("b"))
        .whole(NewRecord::tombstone().key(""))
        .whole(NewRecord::new("future").timestamp(FUTURE_MS))
        .record("plain")
        .command(Command::Fence("writer"), Some(5))
        .command(Command::Trim(1), None);
    log.append_all(&[part]).expect("all records are valid");
    let required = OptionsChange::default().timestamps(TimestampMode::ClientRequire);
    let part = StreamAppend::to("whole").configuring(required.uncapped(false));
    log.append_all(&[part]).expect("it exists");
}

fn check_envelopes(log: &StreamLog) {
    let info = log.info("whole").expect("it exists");
    assert_eq!((info.sequences, &*info.fencing_token), (1..7, "writer"));
    let options = info.options;
    assert_eq!((options.timestamps, options.uncapped), (TimestampMode::ClientRequire, false));
    assert_eq!((options.delete_empty_seconds, &*options.notes["unit"]), (Some(3600), "kelvin"));

    log.submit_whole("whole", [NewRecord::new("more").timestamp(1)])
        .and_then(StreamTicket::wait)
        .expect("it has a timestamp");
    let records = log.read("whole", 1).expect("the stream has the record");
    let records: Vec<_> = records.map(|found| found.expect("nothing is damaged").record).collect();
    let bodies = ["all", "", "future", "plain", "", "", "more"];
    assert!(records.iter().map(Record::bytes).eq(bodies.map(str::as_bytes)));
    let times: Vec<u64> = records.iter().map(Record::stream_time_ms).collect();
    assert_eq!((&times[..2], &times[2..]), (&[9, records[1].time_ms][..], &[FUTURE_MS; 5][..]));

    let [all, tombstone, fence, trim] = [0, 1, 4, 5].map(|index| records[index].envelope());
    assert_eq!((all.key(), all.timestamp()), (Some(&b"k"[..]), Some(3)));
    let headers = [Header { name: b"a", value: Some(b"1") }, Header { name: b"b", value: None }];
    assert!(all.headers().eq(headers));
    assert_eq!((tombstone.key(), tombstone.is_tombstone()), (Some(&b""[..]), true));
    assert_eq!((fence.command(), fence.timestamp()), (Some(Command::Fence("writer")), Some(5)));
    assert_eq!(trim.command(), Some(Command::Trim(1)));
}

fn key_options() -> KeyOptions {
    KeyOptions::default().lag_seconds(0).tombstone_seconds(1 << 40)
}

/// Uses every operation and field of level 8.
fn append_keys(log: &StreamLog) {
    let part = StreamAppend::to("prices").creating(StreamSettings::default()).skipping_to(200);
    log.append_all(&[part]).expect("it is new");
    let part = StreamAppend::to("prices")
        .configuring(OptionsChange::default().keys(key_options()))
        .whole(NewRecord::new("1").key("apple"))
        .record("no key")
        .whole(NewRecord::new("2").key("pear"))
        .whole(NewRecord::tombstone().key("pear"))
        .whole(NewRecord::new("3").key("apple"));
    log.append_all(&[part]).expect("all records are valid");
    assert_eq!(log.clean("prices"), Ok(2));
}

fn check_keys(log: &StreamLog) {
    let info = log.info("prices").expect("it exists");
    assert_eq!((info.sequences, info.removed_records, info.cleaned_sequence), (200..205, 2, 205));
    assert_eq!(info.options.keys, Some(key_options()));
    let records = log.read("prices", 200).expect("the stream has the offset");
    let sequences = records.map(|found| found.expect("nothing is damaged").sequence);
    assert_eq!(Vec::from_iter(sequences), [201, 203, 204]);
}

/// Uses every step and field of level 9.
fn append_transactions(log: &StreamLog) {
    let [x, y, mut z] = ["x", "y", "z"].map(|id| log.start(id));
    z.connection.number = 5;
    log.run([new_stream("s"), x.send("s", "a"), y.send("s", "b"), z.begin(), z.send("s", "c")]);
    log.run([z.send("s", "").committing_with("g", 1, "text"), x.commit(), y.bump()]);
}

fn check_transactions(log: &StreamLog) {
    assert_eq!(log.info("s").expect("it exists").stable_end(), 2);
    let [x, y, mut z] = ["x", "y", "z"].map(|id| Producer::new(id, 0));
    log.assert_refused(z.commit(), "outdated connection");
    z.connection.number = 5;
    log.run([x.commit(), y.bump(), Producer::new("y", 1).begin(), z.commit()]);
    assert_eq!(log.text("s"), "ac|||");
    let consumer = log.info("s").expect("it exists").consumers.remove(0);
    assert_eq!((consumer.next, &*consumer.metadata), (1, "text"));
}

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
}

pub(super) fn read_fixture(name: &str) -> Vec<(String, Vec<u8>)> {
    let files = std::fs::read_dir(fixture(name)).expect("there is a fixture");
    let read = |file: std::io::Result<std::fs::DirEntry>| {
        let file = file.expect("the folder can be listed");
        let name = file.file_name().into_string().expect("its names are text");
        (name, std::fs::read(file.path()).expect("the file can be read"))
    };
    files.map(read).collect()
}

fn check(log: &StreamLog, contents: Contents) {
    let texts = |name: &str, from: u64| -> Vec<String> {
        let records = log.read(name, from).expect("the stream has the record");
        let text = |record: cairnlog_engine::streams::StreamRecord| {
            format!("{} {}", record.sequence, String::from_utf8_lossy(&record))
        };
        records.map(|record| text(record.expect("nothing is damaged"))).collect()
    };
    assert_eq!(texts("orders/eu", 1), ["1 pears", "2 ", "3 plums"]);
    assert_eq!(texts("audit", 0), ["0 plums"]);
    let eu = log.info("orders/eu").expect("it exists");
    assert_eq!((eu.sequences, eu.is_closed), (1..4, false));
    assert_eq!(eu.settings, StreamSettings::default().content_type("text/plain"));
    assert_eq!((&*eu.consumers[0].name, eu.consumers[0].next), ("mailer", 2));
    assert!(log.info("audit").expect("it exists").is_closed);
    // An erasure forgets the names of deleted streams.
    let error =
        if contents == Contents::Compacted { StreamError::Unknown } else { StreamError::Deleted };
    assert_eq!(log.info("old"), Err(error("old".to_owned())));
    let consumers = log.log_consumers().expect("the log works");
    assert_eq!((&*consumers[0].name, consumers[0].next), ("archive", 3));
    assert!(log.expires());
    let debug = log.create("debug/a", StreamSettings::default());
    let elsewhere = StreamError::InLog { name: "debug/a".to_owned(), log: 2 };
    assert_eq!(debug, if contents == Contents::StreamsAndLogs { Err(elsewhere) } else { Ok(()) });
    let again = StreamAppend::to("orders/eu").record("plums").by_producer("shop", 1, 0);
    assert_eq!(log.append_all(&[again]).map(|mut all| all.pop()), Ok(Some(3..4)), "it is known");
    assert_eq!(log.append("orders/eu", &["more"]), Ok(4..5));
    if contents == Contents::StreamsAndEnvelopes {
        check_envelopes(log);
    }
    if contents == Contents::StreamsAndKeys {
        check_keys(log);
    }
    if contents == Contents::StreamsAndTransactions {
        check_transactions(log);
    }
}

/// With the checkpoint and the index, and from the records alone.
#[test]
fn old_streams_can_be_read() {
    for (fixture, contents, keeps_all) in FIXTURES
        .into_iter()
        .chain([KEYS_FIXTURE, TRANSACTIONS_FIXTURE])
        .flat_map(|(name, contents)| [(name, contents, true), (name, contents, false)])
    {
        let disk = SimDisk::new(2);
        for (name, bytes) in read_fixture(fixture) {
            let is_derived = name.ends_with(".streams") || name.ends_with(".checkpoint");
            if keeps_all || !is_derived {
                disk.write_file(&name, &bytes);
            }
        }
        check(&open(Arc::new(disk)), contents);
    }
}

/// The bytes are not compared with new ones, because they depend on the version of zstd.
#[test]
fn a_compacted_log_can_be_read() {
    let disk = SimDisk::new(2);
    for (name, bytes) in read_fixture(COMPACTED_FIXTURE.0) {
        disk.write_file(&name, &bytes);
    }
    assert!(verify_on(&disk, &mut |_, _| {}).expect("it is a log").is_whole());
    let log = open(Arc::new(disk));
    assert!(log.compaction().horizon_lsn > Lsn::FIRST);
    check(&log, Contents::Compacted);
}

/// Old batches are part of the chain of checksums, which replicas and backups share.
#[test]
fn an_open_raises_the_level_and_rewrites_no_batch() {
    for (fixture, contents) in FIXTURES {
        let disk = SimDisk::new(2);
        for (name, bytes) in read_fixture(fixture) {
            disk.write_file(&name, &bytes);
        }
        let first_segment = || disk.read_file("00000000000000000001.seg");
        let old = first_segment();
        let level = || disk.read_file("superblock")[4..8].to_vec();
        assert!(verify_on(&disk, &mut |_, _| {}).expect("it is a log").is_whole());
        assert_ne!(level(), [4, 0, 9, 0], "only a writer raises the level");

        let log = open(Arc::new(disk.clone()));
        assert_eq!(level(), [4, 0, 9, 0]);
        check(&log, contents);
        log.close().expect("nothing fails");
        let old_end = batch_offsets(&old).last().expect("it has batches") + HEADER_BYTES;
        assert!(first_segment()[..old_end] == old[..old_end], "{fixture}");
        assert!(verify_on(&disk, &mut |_, _| {}).expect("it is a log").is_whole());
    }
}

/// A disk with the log of level 3.
fn disk_of_level_3() -> SimDisk {
    let disk = SimDisk::new(2);
    for (name, bytes) in read_fixture("streams") {
        disk.write_file(&name, &bytes);
    }
    disk
}

#[test]
fn a_power_cut_at_every_operation_of_the_raise_loses_nothing() {
    for cut in 1.. {
        let disk = disk_of_level_3();
        disk.cut_at(disk.operations() + cut);
        let is_open = StreamLog::open_on(Arc::new(disk.clone()), config()).is_ok();
        disk.restart(cut);
        let log = open(Arc::new(disk.clone()));
        assert_eq!(disk.read_file("superblock")[4..8], [4, 0, 9, 0], "cut {cut}");
        check(&log, Contents::Streams);
        if is_open {
            break;
        }
    }
}

#[test]
fn a_log_on_a_full_disk_opens_and_is_raised() {
    let disk = disk_of_level_3();
    disk.set_free_bytes(Some(0));
    let log = open(Arc::new(disk.clone()));
    assert_eq!(disk.read_file("superblock")[4..8], [4, 0, 9, 0]);
    assert_eq!(log.info("orders/eu").expect("it exists").sequences, 1..4);
}

fn batch_offsets(segment: &[u8]) -> Vec<usize> {
    (0..segment.len()).step_by(512).filter(|at| segment[*at..].starts_with(b"CLbt")).collect()
}

/// Clears the version of each batch, and the two checksums that cover it.
fn clear_levels(segment: &mut [u8]) {
    for offset in batch_offsets(segment) {
        for field in [4..6, 96..100, 124..128] {
            segment[offset..][field].fill(0);
        }
    }
}

/// The superblock and the counters in the watermark may differ.
#[test]
fn the_format_of_streams_is_unchanged() {
    for (fixture, contents) in FIXTURES {
        let disk = written_now(contents);
        for (name, mut old) in read_fixture(fixture) {
            let mut new = disk.read_file(&name);
            if name.ends_with(".seg") {
                clear_levels(&mut old);
                clear_levels(&mut new);
            }
            if name.ends_with(".streams") {
                // The index is derived, and has a new format. It covers the same range.
                assert!(new.starts_with(b"CLir"), "{name} of {fixture}");
                assert_eq!(old[4..64], new[4..64], "{name} of {fixture}");
                continue;
            }
            let compared = match name.as_str() {
                "superblock" => 4,
                "watermark" => 8,
                _ => old.len(),
            };
            let differs = (0..compared).find(|at| old.get(*at) != new.get(*at));
            assert_eq!(differs, None, "{name} of {fixture} differs at this byte");
            // Parity follows the bytes of a checkpoint, and the fixtures have none.
            let old_bytes = old.len() as u64;
            let has_parity = name.ends_with(".checkpoint") || name.ends_with(".horizon");
            let parity_bytes = if has_parity { Layout::of(old_bytes).file_bytes() } else { 0 };
            assert_eq!(old_bytes + parity_bytes, new.len() as u64, "{name}");
        }
    }
}

#[test]
#[ignore = "tool: creates missing fixtures; run it only for a new format version"]
fn write_the_fixture_with_streams() {
    for (fixture_name, contents) in
        FIXTURES.into_iter().chain([COMPACTED_FIXTURE, KEYS_FIXTURE, TRANSACTIONS_FIXTURE])
    {
        write_missing_fixture(fixture_name, &written_now(contents));
    }
}

/// Does nothing if the fixture exists.
pub(super) fn write_missing_fixture(fixture_name: &str, disk: &SimDisk) {
    if fixture(fixture_name).exists() {
        return;
    }
    std::fs::create_dir_all(fixture(fixture_name)).expect("the source can be written");
    // Without prepared files.
    let is_used = |name: &&String| {
        let is_started = || disk.read_file(name).iter().any(|byte| *byte != 0);
        *name != "fork.reserve" && (!name.ends_with(".seg") || is_started())
    };
    for name in disk.files().iter().filter(is_used) {
        let path = fixture(fixture_name).join(name);
        std::fs::write(path, disk.read_file(name)).expect("there is space");
    }
}
