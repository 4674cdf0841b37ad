//! Many streams in one log: what users see, and what must hold after crashes.

use std::ops::Range;
use std::sync::Arc;

use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::errors::OpenError;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{
    NewRecord, OptionsChange, StreamAppend, StreamError, StreamLog, StreamReader, StreamSettings,
};
use cairnlog_engine::{Config, Log, Lsn, Record};

mod batches;
mod branches;
mod bundles;
mod cleaning;
mod commands;
mod compacted;
mod compaction;
mod consumers;
mod crashes;
mod dead_front;
mod deadlines;
mod envelopes;
mod joint_batches;
mod key_storage;
mod levels;
mod limits;
mod logs;
mod model;
mod options;
mod quiet;
mod reserved;
mod retention;
mod settings;
mod skips;
mod stream_time;
pub(crate) mod transactions;
mod truncating;
mod twin;

use crate::common::{config, sim, within};

fn open(disk: &SimDisk) -> StreamLog {
    StreamLog::open_on(sim(disk), config()).expect("the log opens")
}

fn create(log: &StreamLog, names: &[&str]) {
    for name in names {
        log.create(name, StreamSettings::default()).expect("a new stream");
    }
}

fn read_all(log: &StreamLog, stream: &str) -> Vec<String> {
    let records = log.read(stream, log.info(stream).unwrap().sequences.start).unwrap();
    records.map(|record| String::from_utf8(record.unwrap().to_vec()).unwrap()).collect()
}

fn records_of(log: &StreamLog, stream: &str) -> Vec<Record> {
    let records = log.read(stream, log.info(stream).unwrap().sequences.start).unwrap();
    records.map(|found| found.unwrap().record).collect()
}

fn append_whole<'a>(
    log: &StreamLog,
    stream: &'a str,
    records: impl IntoIterator<Item = NewRecord<'a>>,
) -> Result<Range<u64>, StreamError> {
    log.submit_whole(stream, records)?.wait()
}

fn configure(log: &StreamLog, stream: &str, change: OptionsChange) -> Result<(), StreamError> {
    log.append_all(&[StreamAppend::to(stream).configuring(change)]).map(drop)
}

/// The format level in the superblock.
fn level_of(disk: &SimDisk) -> u8 {
    match disk.read_file("superblock")[4..7] {
        [4, 0, level] | [level, 0, 0] => level,
        ref other => panic!("{other:?} is no version and level"),
    }
}

/// The next open then rebuilds the streams from their records.
fn remove_checkpoints_and_index(disk: &SimDisk) {
    for name in disk.files() {
        if name.ends_with(".checkpoint") || name.ends_with(".streams") {
            disk.remove_file(&name);
        }
    }
}

#[test]
fn streams_are_separate_and_stay_after_an_open() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a", "b/1", "b/2"]);
    for n in 0..300 {
        assert_eq!(log.append("a", &[format!("a{n}")]).unwrap(), n..n + 1);
        assert_eq!(
            log.append("b/1", &[format!("b{n}"), "x".to_owned()]).unwrap(),
            2 * n..2 * n + 2
        );
    }
    let check = |log: &StreamLog| {
        assert_eq!(read_all(log, "a"), (0..300).map(|n| format!("a{n}")).collect::<Vec<_>>());
        assert_eq!(read_all(log, "b/1").len(), 600);
        assert_eq!(read_all(log, "b/2"), Vec::<String>::new());
        let from: Vec<u64> = log.read("a", 290).unwrap().map(|r| r.unwrap().sequence).collect();
        assert_eq!(from, (290..300).collect::<Vec<_>>());
        let names = |prefix: &str, after| {
            let found = log.list(prefix, after, 10).unwrap();
            found.into_iter().map(|info| info.name).collect::<Vec<_>>()
        };
        assert_eq!(names("", None), ["a", "b/1", "b/2"]);
        assert_eq!(
            (names("b/", None), names("b/", Some("b/1"))),
            (vec!["b/1".into(), "b/2".into()], vec!["b/2".into()])
        );
    };
    check(&log);
    log.close().unwrap();
    check(&open(&disk));
}

/// A request that a full disk has refused is not taken for a repeated one.
#[test]
fn a_refused_request_is_stored_when_there_is_space() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    disk.set_free_bytes(Some(0));
    let record = vec![7; 1000];
    let append = |number| {
        let records = StreamAppend::to("a").record(&record).by_producer("shop", 0, number);
        log.append_all(&[records])
    };
    let refused = (0..).find(|number| append(*number).is_err()).unwrap();
    disk.set_free_bytes(None);
    append(refused).unwrap();
    assert_eq!(log.read("a", 0).unwrap().count() as u64, refused + 1);
}

#[test]
fn each_refusal_says_what_to_do() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a", "closed", "deleted"]);
    log.append("closed", &["x"]).unwrap();
    log.close_stream("closed").unwrap();
    log.delete("deleted").unwrap();
    let refusal = |name: &str| log.append(name, &["x"]).unwrap_err();
    assert!(matches!(refusal(""), StreamError::Name(_)));
    assert!(matches!(refusal("a\nb"), StreamError::Name(_)));
    assert!(matches!(refusal(&"x".repeat(1025)), StreamError::Name(_)));
    assert!(matches!(refusal("unknown"), StreamError::Unknown(_)));
    assert!(matches!(refusal("deleted"), StreamError::Deleted(_)));
    assert!(matches!(refusal("closed"), StreamError::Closed { next_sequence: 1, .. }));
    assert!(matches!(log.create("a", StreamSettings::default()), Err(StreamError::Exists(_))));
    let strange = StreamSettings::default().content_type("text/plain\r\nx: y");
    assert!(matches!(log.create("b", strange), Err(StreamError::Setting { .. })));
    assert!(matches!(log.read("a", 1), Err(StreamError::OutOfRange { sequence: 1, .. })));
    assert!(matches!(log.trim("a", 1), Err(StreamError::OutOfRange { sequence: 1, .. })));
    let twice = [StreamAppend::to("a").record("1"), StreamAppend::to("a").record("2")];
    assert!(matches!(log.append_all(&twice), Err(StreamError::Twice(_))));
    let late = log.append_all(&[StreamAppend::to("a").record("1").expecting(7)]).unwrap_err();
    assert!(matches!(late, StreamError::Unexpected { next_sequence: 0, .. }), "{late}");
    assert_eq!(
        late.to_string(),
        r#"conditional append failed: the next offset of stream "a" is 0, not 7"#
    );
    assert!(log.append_all(&[]).is_err() && log.append("a", &[""; 0]).is_err());
    // A new stream can have the name of a deleted one, and none of its records.
    create(&log, &["deleted"]);
    assert_eq!(log.append("deleted", &["y"]).unwrap(), 0..1);
    assert_eq!(read_all(&log, "deleted"), ["y"]);
}

#[test]
fn one_append_writes_to_several_streams_or_to_none() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    log.append("a", &["0"]).unwrap();
    let new = || StreamSettings::default().content_type("text/plain");
    let sequences = log.append_all(&[
        StreamAppend::to("a").records(&["1", "2"]).expecting(1).closing(),
        StreamAppend::to("b").record("first").creating(new()),
        StreamAppend::to("c").creating(new()),
    ]);
    assert_eq!(sequences.unwrap(), [1..3, 0..1, 0..0]);
    let refused = log
        .append_all(&[StreamAppend::to("b").record("second"), StreamAppend::to("a").record("3")]);
    assert!(matches!(refused, Err(StreamError::Closed { .. })));
    let check = |log: &StreamLog| {
        assert_eq!(read_all(log, "a"), ["0", "1", "2"]);
        assert_eq!(read_all(log, "b"), ["first"]);
        assert_eq!(log.info("c").unwrap().settings, new());
        assert!(log.info("a").unwrap().is_closed);
    };
    check(&log);
    drop(log);
    check(&open(&disk));
}

/// Otherwise a power cut could take away why an append was refused.
/// STREAM-LOG-2.
#[test]
fn a_refusal_waits_for_what_it_rests_on() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    let ticket = log.submit("a", &["one"]).unwrap();
    assert!(log.log().durable_lsn() < log.log().end_lsn());
    let refused = log.append_all(&[StreamAppend::to("a").record("two").expecting(0)]);
    assert!(matches!(refused, Err(StreamError::Unexpected { next_sequence: 1, .. })));
    assert_eq!(log.log().durable_lsn(), log.log().end_lsn());
    assert_eq!(ticket.wait(), Ok(0..1));
}

/// For example, to create a stream that exists.
#[test]
fn an_append_may_change_nothing() {
    let log = open(&SimDisk::new(1));
    let create = || StreamAppend::to("a").creating(StreamSettings::default());
    assert_eq!(log.append_all(&[create()]).unwrap().pop(), Some(0..0));
    log.append("a", &["one"]).unwrap();
    let end_lsn = log.log().end_lsn();
    assert_eq!(log.append_all(&[create().expecting(1)]).unwrap().pop(), Some(1..1));
    let unexpected = log.append_all(&[create().expecting(0)]);
    assert!(matches!(unexpected, Err(StreamError::Unexpected { next_sequence: 1, .. })));
    assert_eq!(log.log().end_lsn(), end_lsn);
}

#[test]
fn trimmed_records_are_gone() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a", "b"]);
    for n in 0..100 {
        log.append("a", &[format!("{n:0500}")]).unwrap();
    }
    log.trim("a", 80).unwrap();
    assert!(
        matches!(log.read("a", 79), Err(StreamError::OutOfRange { range, .. }) if range == (80..100))
    );
    assert_eq!(read_all(&log, "a").len(), 20);
    // Two checkpoints are kept, and what comes after the older one.
    log.checkpoint().unwrap();
    log.append("b", &["x"]).unwrap();
    let first_lsn = log.drop_unused().unwrap();
    assert!(first_lsn > Lsn::new(20) && log.log().first_lsn() == first_lsn, "{first_lsn}");
    assert_eq!(read_all(&log, "a").len(), 20);
    log.trim("a", 100).unwrap();
    assert_eq!(log.append("a", &["next"]).unwrap(), 100..101);
    log.close().unwrap();
    let log = open(&disk);
    assert_eq!(
        (&*read_all(&log, "a"), &*read_all(&log, "b")),
        (&["next".into()][..], &["x".into()][..])
    );
}

#[test]
fn a_tail_gets_each_record_and_the_end() {
    within(60, || {
        let folder = std::env::temp_dir().join(format!("cairnlog-tail-{}", std::process::id()));
        let log = StreamLog::open(&folder, Config::with_segment_bytes(1 << 20)).unwrap();
        create(&log, &["a", "b"]);
        log.append("a", &["0"]).unwrap();
        let mut tail = log.tail("a", 0).unwrap();
        let reader = std::thread::spawn(move || {
            let next = || tail.next_record().unwrap().map(|record| record.sequence);
            std::iter::from_fn(next).collect::<Vec<_>>()
        });
        for n in 1..200 {
            log.append("b", &["x"]).unwrap();
            assert_eq!(log.submit("a", &["y"]).unwrap().wait().unwrap(), n..n + 1);
        }
        log.close_stream("a").unwrap();
        assert_eq!(reader.join().unwrap(), (0..200).collect::<Vec<_>>());
        log.close().unwrap();
        std::fs::remove_dir_all(folder).unwrap();
    });
}

#[test]
fn another_process_reads_streams() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a", "b"]);
    log.append("a", &["0", "1"]).unwrap();
    log.checkpoint().unwrap();
    log.append("b", &["x"]).unwrap();
    log.close().unwrap();
    let files = disk.files();
    let mut reader = StreamReader::open_on(sim(&disk)).unwrap();
    let count = |reader: &StreamReader, name: &str| reader.read(name, 0).unwrap().count();
    assert_eq!((count(&reader, "a"), count(&reader, "b"), disk.files()), (2, 1, files));
    let mut records = reader.read("a", 2).unwrap();
    assert!(records.next().is_none());
    let log = open(&disk);
    log.append("a", &["2"]).unwrap();
    log.close().unwrap();
    reader.refresh().unwrap();
    assert_eq!(records.next().unwrap().unwrap().sequence, 2);
    assert_eq!(reader.list("", None, 10).unwrap().len(), 2);
}

/// Everything that the reader had was trimmed meanwhile.
#[test]
fn another_process_goes_on_after_a_trim() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    let mut reader = StreamReader::open_on(sim(&disk)).unwrap();
    while log.log().stats().segments < 4 {
        log.append("a", &[vec![b'x'; 3000]]).unwrap();
    }
    // The log keeps what the older one of two checkpoints needs.
    for _ in 0..2 {
        log.checkpoint().unwrap();
        log.append("a", &["x"]).unwrap();
    }
    assert!(log.log().trim(log.log().end_lsn()).unwrap() > Lsn::new(9));
    reader.refresh().unwrap();
    let end = log.info("a").unwrap().sequences.end;
    assert_eq!(reader.info("a").unwrap().sequences.end, end);
}

/// A restored log has no index. It is built in parts, because all of it may not fit into memory.
#[test]
#[ignore = "slow"]
fn a_long_index_is_built_in_parts() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    let names: Vec<String> = (0..500).map(|n| format!("stream {n}")).collect();
    for name in &names {
        log.create(name, StreamSettings::default()).unwrap();
    }
    let appends: Vec<_> = names.iter().map(|name| StreamAppend::to(name).record("x")).collect();
    const ROUNDS: usize = 560;
    for _ in 0..ROUNDS {
        log.append_all(&appends).unwrap();
    }
    log.close().unwrap();
    let index = || disk.files().into_iter().filter(|name| name.ends_with(".streams"));
    for name in index() {
        disk.remove(&name).unwrap();
    }
    let log = open(&disk);
    assert_eq!(log.read("stream 7", 0).unwrap().count(), ROUNDS);
    assert!(index().count() > 0, "a part is in a file");
}

/// Plain readers see every record of the log, also operations.
#[test]
fn records_without_a_stream_stay() {
    let disk = SimDisk::new(1);
    let (plain, _) = Log::open_on(sim(&disk), config()).unwrap();
    plain.append(b"plain").unwrap();
    plain.close().unwrap();
    let log = open(&disk);
    create(&log, &["a"]);
    log.append("a", &["0"]).unwrap();
    log.log().append(b"more").unwrap();
    log.close().unwrap();
    let (plain, _) = Log::open_on(sim(&disk), config()).unwrap();
    let all: Vec<Record> = plain.iter(..).unwrap().map(Result::unwrap).collect();
    let texts: Vec<&str> = all.iter().map(|r| std::str::from_utf8(r.bytes()).unwrap()).collect();
    assert_eq!((texts[0], &texts[2..]), ("plain", &["0", "more"][..]));
    assert!(texts[1].starts_with(r#"{"operation":"create","stream":"a","time_ms":"#), "{texts:?}");
}

/// A log that has the state of a `StateLog` would lose it.
#[test]
fn the_state_of_another_program_is_kept() {
    let disk = SimDisk::new(1);
    let (plain, _) = Log::open_on(sim(&disk), config()).unwrap();
    plain.append(b"plain").unwrap();
    plain.checkpoint(plain.durable_lsn(), |out| out.write_all(b"balance 7")).unwrap();
    plain.close().unwrap();
    let opened = StreamLog::open_on(sim(&disk), config());
    assert!(matches!(opened, Err(StreamError::AnotherState)), "{opened:?}");
}

#[test]
fn a_second_writer_is_refused() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    let second = StreamLog::open_on(Arc::new(disk.clone()), config()).unwrap_err();
    assert!(matches!(&second, StreamError::Open(error) if matches!(**error, OpenError::Locked(_))));
    drop(log);
    open(&disk);
}

/// Retention drops whole segments, whatever the streams say.
#[test]
fn dropped_segments_shorten_streams() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.retain_bytes = Some(4 * config.segment_bytes);
    // Otherwise readers still find dropped records in memory.
    config.hot_bytes_max = 64 << 10;
    let log = StreamLog::open_on(sim(&disk), config.clone()).unwrap();
    create(&log, &["old", "busy"]);
    log.append("old", &["early"]).unwrap();
    let text = "x".repeat(500);
    let mut reader = log.read("busy", 0).unwrap();
    let mut of_old = log.read("old", 0).unwrap();
    while log.log().first_lsn() < Lsn::new(20) {
        log.append("busy", &[&text]).unwrap();
    }
    assert!(log.log().checkpoints().len() >= 2, "only checkpoints have the streams now");
    assert!(matches!(of_old.next_record(), Err(StreamError::OutOfRange { .. })));
    assert_eq!(log.info("old").unwrap().sequences, 1..1);
    let busy = log.info("busy").unwrap().sequences;
    assert!(busy.start > 0 && log.list("", None, 9).unwrap()[0].sequences == busy);
    assert_eq!(read_all(&log, "busy").len() as u64, busy.end - busy.start);
    assert!(
        matches!(log.read("busy", 0), Err(StreamError::OutOfRange { range, .. }) if range == busy)
    );
    let late = reader.find_map(Result::err).expect("its records are gone");
    assert!(matches!(late, StreamError::OutOfRange { .. }), "{late}");
    assert_eq!(log.append("old", &["late"]).unwrap(), 1..2);
    drop((log, reader, of_old));
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    assert_eq!(read_all(&log, "old"), ["late"]);
}
