//! Streams that begin above sequence number 0, or whose appends leave holes.

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamLog, StreamSettings};

use super::{create, open, remove_checkpoints_and_index};

fn beginning_at(name: &str, sequence: u64) -> StreamAppend<'_> {
    StreamAppend::to(name).creating(StreamSettings::default()).skipping_to(sequence)
}

#[test]
fn a_skip_survives_a_checkpoint_and_a_replay() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.append_all(&[beginning_at("zero", 0)]).unwrap();
    let created = log.append_all(&[beginning_at("a", 70), beginning_at("empty", 5)]);
    assert_eq!(created.unwrap(), [70..70, 5..5]);
    log.append("a", &["x", "y"]).unwrap();

    let check = |log: StreamLog| {
        assert_eq!(log.info("empty").unwrap().sequences, 5..5);
        assert_eq!(log.read("empty", 5).unwrap().count(), 0);
        let sequences = log.read("a", 70).unwrap().map(|record| record.unwrap().sequence);
        assert_eq!(Vec::from_iter(sequences), [70, 71]);
        assert!(matches!(log.read("a", 69), Err(StreamError::OutOfRange { .. })));
        log.close().unwrap();
    };
    log.checkpoint().unwrap();
    check(log);
    check(open(&disk));
    remove_checkpoints_and_index(&disk);
    check(open(&disk));
}

#[test]
fn an_invalid_skip_is_refused() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    log.append("a", &["x"]).unwrap();
    for part in [
        beginning_at("a", 7),
        beginning_at("b", 7).record("x"),
        beginning_at("b", 7).branching("a", None),
        beginning_at("b", 7).skipping_to(6),
        beginning_at("b", u64::MAX),
        StreamAppend::to_log().skipping_to(7),
    ] {
        log.append_all(&[part]).unwrap_err();
    }
    log.info("b").unwrap_err();
}

/// SKIPPING-1.
#[test]
fn an_append_leaves_holes() {
    const FAR: u64 = 1 << 40;
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    let part = StreamAppend::to("a").leaving_hole(2).record("2").record("3");
    let part = part.leaving_hole(3).record("7").committing("reader", 8);
    assert_eq!(log.append_all(&[part]).unwrap()[0], 2..8);
    let part = StreamAppend::to("a").record("8").leaving_hole(FAR - 9);
    log.append_all(&[part.record(&FAR.to_string())]).unwrap();

    let check = |log: StreamLog| {
        let info = log.info("a").unwrap();
        assert_eq!((info.kept_records(), info.sequences), (5, 0..FAR + 1));
        for from in 0..11 {
            let mut sequences = Vec::new();
            for record in log.read("a", from).unwrap().map(Result::unwrap) {
                assert_eq!(record.record.bytes(), record.sequence.to_string().as_bytes());
                sequences.push(record.sequence);
            }
            let expected = [2, 3, 7, 8, FAR].into_iter().filter(|sequence| *sequence >= from);
            assert_eq!(sequences, Vec::from_iter(expected));
        }
        log.close().unwrap();
    };
    log.checkpoint().unwrap();
    check(log);
    check(open(&disk));
    remove_checkpoints_and_index(&disk);
    check(open(&disk));
}

#[test]
fn an_invalid_hole_is_refused() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    log.append("a", &["x"]).unwrap();
    log.append_all(&[beginning_at("branch", 0).branching("a", None)]).unwrap();
    for part in [
        StreamAppend::to("a").leaving_hole(1),
        StreamAppend::to("a").record("x").leaving_hole(1),
        StreamAppend::to("a").leaving_hole(1).leaving_hole(1).record("x"),
        StreamAppend::to("a").leaving_hole(u64::MAX).record("x"),
        StreamAppend::to("branch").leaving_hole(1).record("x"),
        beginning_at("b", 0).leaving_hole(1).record("x"),
        StreamAppend::to_log().leaving_hole(1).record("x"),
    ] {
        log.append_all(&[part]).unwrap_err();
    }
}
