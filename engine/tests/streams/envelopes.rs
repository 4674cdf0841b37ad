//! Records keep their keys, headers and timestamps, wherever they are stored or copied.

use cairnlog_engine::errors::AppendError;
use cairnlog_engine::offline::{ForkReader, repair_on, verify_on};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{
    NewRecord, StreamAppend, StreamError, StreamLog, StreamReader, StreamSettings,
};
use cairnlog_engine::{Log, Lsn, Record};
use cairnlog_format::segment::file_name;

use super::model::describe;
use super::{append_whole, create, open, read_all, records_of};
use crate::common::{config, sim};

/// What [`append_samples`] stores, as [`describe`] shows it.
const SAMPLES: [&str; 6] = [
    "key=k at=7 a=1 a= b=null all",
    "plain",
    "key= empty key",
    "key=k tombstone ",
    "key=k ",
    "at=0 \u{1}\u{10}",
];

fn append_samples(log: &StreamLog, stream: &str) {
    let all = NewRecord::new("all").key("k").timestamp(7);
    let samples = [
        all.header("a", "1").header("a", "").null_header("b"),
        NewRecord::new("plain"),
        NewRecord::new("empty key").key(""),
        NewRecord::tombstone().key("k"),
        NewRecord::new("").key("k"),
        // This body has the bytes of a tombstone's envelope.
        NewRecord::new(&[1, 16]).timestamp(0),
    ];
    append_whole(log, stream, samples).expect("all are valid");
}

fn described(log: &StreamLog, stream: &str) -> Vec<String> {
    records_of(log, stream).iter().map(describe).collect()
}

/// A closed log whose stream `a` has the samples many times, in several segments.
fn filled() -> (SimDisk, Vec<&'static str>) {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    let mut expected = Vec::new();
    while log.log().stats().segments < 4 {
        append_samples(&log, "a");
        expected.extend(SAMPLES);
    }
    log.close().expect("nothing fails");
    (disk, expected)
}

fn assert_intact(disk: &SimDisk) {
    let verified = verify_on(disk, &mut |_, _| {}).expect("there is a log");
    assert!(verified.is_whole(), "{verified:?}");
}

#[test]
fn every_reader_gets_the_envelope_apart_from_the_body() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    append_samples(&log, "a");
    assert_eq!(described(&log, "a"), SAMPLES);
    assert_eq!(read_all(&log, "a"), ["all", "plain", "empty key", "", "", "\u{1}\u{10}"]);

    let lsns = Lsn::new(2)..log.log().end_lsn();
    let show = |record: Result<Record, _>| describe(&record.unwrap());
    assert!(log.log().iter(lsns.clone()).unwrap().map(show).eq(SAMPLES));
    assert_eq!(show(log.log().read(lsns.start)), SAMPLES[0]);
    let mut borrowing = log.log().iter(lsns).unwrap();
    let first = borrowing.next_record().unwrap().unwrap();
    assert_eq!((first.envelope().key(), first.bytes()), (Some(&b"k"[..]), &b"all"[..]));
    drop(borrowing);
    log.close().unwrap();

    let reader = StreamReader::open_on(sim(&disk)).unwrap();
    assert!(reader.read("a", 0).unwrap().map(|found| describe(&found.unwrap().record)).eq(SAMPLES));
}

/// The example of FORMAT.md. A plain record after it pays nothing.
#[test]
fn a_record_has_the_bytes_of_the_format() {
    let disk = SimDisk::new(1);
    disk.set_now_ms(1_798_031_620_000);
    let log = open(&disk);
    create(&log, &["a"]);
    let example = NewRecord::new("hi").timestamp(1_798_031_618_037).key("k").null_header("h");
    append_whole(&log, "a", [example, NewRecord::new("hi")]).unwrap();
    log.close().unwrap();
    let expected = b"\x0f\0\0\x40\x0c\x09\xf5\xdf\xa4\x98\xaa\x34\x01k\x01h\0hi\x02\0\0\0hi";
    assert!(disk.read_file(&file_name(1)).windows(expected.len()).any(|bytes| bytes == expected));
}

#[test]
fn envelopes_and_their_sizes_stay_with_and_without_a_checkpoint() {
    let (disk, expected) = filled();
    for _ in 0..2 {
        let log = open(&disk);
        assert_eq!(described(&log, "a"), expected);
        let stored: usize = records_of(&log, "a").iter().map(Record::stored_bytes).sum();
        assert_eq!(log.info("a").unwrap().bytes, stored as u64);
        log.close().unwrap();
        assert_intact(&disk);
        super::remove_checkpoints_and_index(&disk);
    }
}

#[test]
fn packed_segments_keep_envelopes() {
    let (disk, expected) = filled();
    let mut packing = config();
    packing.pack = true;
    StreamLog::open_on(sim(&disk), packing).unwrap().close().unwrap();
    assert!(disk.read_file(&file_name(1)).starts_with(b"CLpk"));
    assert_intact(&disk);
    assert_eq!(super::level_of(&disk), 9);

    let log = open(&disk);
    assert_eq!(described(&log, "a"), expected);
}

#[test]
fn parity_rebuilds_envelopes() {
    let (disk, expected) = filled();
    let intact = disk.read_file(&file_name(1));
    disk.flip_bit(&file_name(1), 8 * 5000);
    assert_eq!(repair_on(&disk, true).unwrap().lost(), []);
    assert!(disk.read_file(&file_name(1)) == intact);
    assert_eq!(described(&open(&disk), "a"), expected);
}

/// A truncation inside a batch appends the kept records again, and so does the undo of a rollback.
#[test]
fn a_truncation_and_its_undo_keep_envelopes() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    append_samples(&log, "a");
    let cut_lsn = log.log().end_lsn().next();
    let tickets = ["kept", "removed"]
        .map(|body| log.submit_whole("a", [NewRecord::new(body).key("k").timestamp(9)]).unwrap());
    for ticket in tickets {
        ticket.wait().unwrap();
    }
    append_samples(&log, "a");
    let state = |log: &StreamLog| -> Vec<_> {
        let records = records_of(log, "a");
        records.iter().map(|record| (describe(record), record.stream_time_ms())).collect()
    };
    let before = state(&log);
    log.close().unwrap();
    disk.pass_ms(5000);

    let (plain, _) = Log::open_on(sim(&disk), config()).unwrap();
    plain.truncate(cut_lsn).unwrap();
    plain.close().unwrap();
    assert_eq!(state(&open(&disk)), before[..=SAMPLES.len()]);

    let (plain, _) = Log::open_on(sim(&disk), config()).unwrap();
    let (lsn, epoch) = ForkReader::list_on(&disk).unwrap()[0];
    let fork = || ForkReader::open_on(&disk, lsn, epoch).unwrap();
    assert_eq!(describe(&fork().next_record().unwrap().unwrap()), "key=k at=9 removed");
    fork().append_to(&plain).unwrap();
    plain.close().unwrap();
    assert_eq!(state(&open(&disk)), before);
}

#[test]
fn a_branch_inherits_envelopes() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    append_samples(&log, "a");
    let branch = StreamAppend::to("b").creating_new(StreamSettings::default());
    log.append_all(&[branch.branching("a", Some(4)).whole(NewRecord::new("own").key("b"))])
        .unwrap();
    log.delete("a").unwrap();
    assert_eq!(described(&log, "b"), [&SAMPLES[..4], &["key=b own"]].concat());
}

#[test]
fn a_copy_has_the_envelope_of_its_original() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a", "copy"]);
    append_samples(&log, "a");
    let originals = records_of(&log, "a");
    let copies = originals.iter().filter_map(|found| NewRecord::copy_of(found.envelope(), found));
    append_whole(&log, "copy", copies).unwrap();
    assert_eq!(described(&log, "copy"), SAMPLES);
}

#[test]
fn the_limit_of_a_record_counts_its_envelope() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    let bytes_max = config().record_bytes_max;
    // The envelope of a key of one byte has four bytes.
    let body = vec![b'x'; bytes_max - 4];
    append_whole(&log, "a", [NewRecord::new(&body).key("k")]).unwrap();
    assert_eq!(
        append_whole(&log, "a", [NewRecord::new(&body).key("kk")]),
        Err(AppendError::RecordTooLarge { bytes: bytes_max + 1, bytes_max }.into())
    );
}

#[test]
fn retention_by_size_counts_envelopes() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.create("a", StreamSettings::default().retain_bytes(10_000)).unwrap();
    let value = "x".repeat(1000);
    for _ in 0..40 {
        disk.pass_ms(2000);
        append_whole(&log, "a", [NewRecord::new("").header("h", &value)]).unwrap();
    }
    let kept = records_of(&log, "a").len();
    assert!((9..15).contains(&kept), "{kept} records are kept");
}

/// One invalid envelope in the log would stop all later readers of its batch.
#[test]
fn the_leader_refuses_invalid_envelopes() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    append_samples(&log, "a");
    let end_lsn = log.log().end_lsn();
    let cases: [(&[u8], &str, &str); 8] = [
        (&[9, 8], "", "malformed"),
        (&[1, 0], "", "malformed"),
        (&[1, 64], "", "malformed"),
        (&[3, 0, 0, 1], "", "empty name"),
        (&[1, 16], "body", "has a body"),
        (&[4, 48, 1, b'x', 1], "", "not a valid command"),
        // A shift, and a floor.
        (&[3, 3, 7, 2], "", "only the server"),
        (&[2, 5, 7], "", "only the server"),
    ];
    for (envelope, body, text) in cases {
        let part = StreamAppend::to("a").record("valid");
        let refused = log.append_all(&[part.with_envelope(envelope.into(), body.as_bytes())]);
        let Err(StreamError::InvalidRecord { record: 1, reason, .. }) = &refused else {
            panic!("{envelope:?}: {refused:?}");
        };
        assert!(reason.contains(text), "{envelope:?}: {reason}");
    }
    let of_no_stream = log.append_all(&[StreamAppend::to_log().whole(NewRecord::tombstone())]);
    assert!(matches!(of_no_stream, Err(StreamError::Setting { .. })), "{of_no_stream:?}");
    assert_eq!(log.log().end_lsn(), end_lsn);
}

#[test]
fn only_bodies_have_to_be_json() {
    let log = open(&SimDisk::new(1));
    log.create("a", StreamSettings::default().content_type("application/json")).unwrap();
    append_whole(&log, "a", [NewRecord::new("1").key("{"), NewRecord::tombstone()]).unwrap();
    let refused = append_whole(&log, "a", [NewRecord::tombstone(), NewRecord::new("").key("k")]);
    assert!(matches!(refused, Err(StreamError::NotJson { record: 1, .. })), "{refused:?}");
}
