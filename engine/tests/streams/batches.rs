//! The batches of producers that number their records, and the metadata of positions.

use std::ops::Range;

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{ProducerBatch, StreamAppend, StreamError, StreamLog};

use super::{create, open, read_all, remove_checkpoints_and_index};

/// Appends batches of two records, given by producer, epoch and number, in one part.
fn send(log: &StreamLog, batches: &[(u64, u16, u32)]) -> Result<Range<u64>, StreamError> {
    let mut part = StreamAppend::to("a");
    for &(producer, epoch, number) in batches {
        let batch = ProducerBatch::new(producer, epoch, number, 2);
        part = part.record("x").record("y").with_batch(batch);
    }
    Ok(log.append_all(&[part])?.remove(0))
}

fn expected_number(result: Result<Range<u64>, StreamError>) -> u64 {
    match result {
        Err(StreamError::Number { expected, .. }) => expected,
        other => panic!("{other:?}"),
    }
}

/// PRODUCED-1.
#[test]
fn a_batch_is_stored_once_and_in_order() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    assert_eq!(expected_number(send(&log, &[(1, 0, 2)])), 0);
    assert_eq!(send(&log, &[(1, 0, 0), (2, 0, 0), (1, 0, 2)]), Ok(0..6));
    assert_eq!(send(&log, &[(1, 0, 4), (1, 0, 6), (1, 0, 8), (1, 0, 10)]), Ok(6..14));

    let check = |log: &StreamLog| {
        assert_eq!(send(log, &[(1, 0, 2)]), Ok(4..6));
        assert_eq!(send(log, &[(1, 0, 10)]), Ok(12..14));
        assert_eq!(send(log, &[(2, 0, 0)]), Ok(2..4));
        assert_eq!(expected_number(send(log, &[(1, 0, 0)])), 12, "only five are remembered");
        assert_eq!(expected_number(send(log, &[(1, 0, 14)])), 12);
        assert_eq!(expected_number(send(log, &[(1, 0, 10), (1, 0, 12)])), 12);
        assert_eq!(expected_number(send(log, &[(1, 1, 12)])), 0);
        assert_eq!(read_all(log, "a").len(), 14);
    };
    check(&log);
    log.checkpoint().unwrap();
    log.close().unwrap();
    let log = open(&disk);
    check(&log);
    log.close().unwrap();
    remove_checkpoints_and_index(&disk);
    let log = open(&disk);
    check(&log);

    assert_eq!(send(&log, &[(1, 1, 0)]), Ok(14..16));
    assert!(matches!(send(&log, &[(1, 0, 12)]), Err(StreamError::Fenced { epoch: 1, .. })));
}

const MINUTE_MS: u64 = 60_000;

/// Each of these producers sends its first batch.
fn pass_by(log: &StreamLog, producers: impl Iterator<Item = u64>) {
    let batches: Vec<_> = producers.map(|producer| (producer, 0, 0)).collect();
    for part in batches.chunks(10) {
        send(log, part).expect("there is space");
    }
}

/// OVERFLOW-1.
#[test]
fn an_evicted_producer_is_recognized() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    assert_eq!(send(&log, &[(1, 1, 0), (1, 1, 2)]), Ok(0..4));
    pass_by(&log, 1000..2100);
    let check = |log: &StreamLog, next_number| {
        assert_eq!(send(log, &[(1, 1, 0)]), Ok(0..2));
        assert_eq!(send(log, &[(1, 1, 2)]), Ok(2..4));
        assert_eq!(expected_number(send(log, &[(1, 1, 20)])), next_number);
        assert!(matches!(send(log, &[(1, 0, 0)]), Err(StreamError::Fenced { .. })));
    };
    check(&log, 4);
    log.checkpoint().unwrap();
    log.close().unwrap();
    let log = open(&disk);
    check(&log, 4);
    assert_eq!(send(&log, &[(1, 1, 4)]), Ok(2204..2206));
    check(&log, 6);

    // Now it is evicted as idle, so its entry in the overflow lacks the last batch.
    disk.pass_ms(16 * MINUTE_MS);
    pass_by(&log, 3000..4000);
    assert_eq!(send(&log, &[(1, 1, 6)]), Ok(4206..4208));
}

/// OVERFLOW-1.
#[test]
fn a_full_overflow_stream_lets_new_producers_wait() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    // These ids share an overflow stream.
    pass_by(&log, (1..=2000).map(|index| index * 100));
    assert_eq!(send(&log, &[(1, 0, 0)]), Err(StreamError::TooManyBatchProducers(1000)));
    assert_eq!(send(&log, &[(100, 0, 0)]), Ok(0..2));
    disk.pass_ms(MINUTE_MS);
    assert_eq!(send(&log, &[(1, 0, 0)]), Ok(4000..4002));
}

#[test]
fn a_full_stream_tells_a_new_producer_from_a_forgotten_one() {
    let now_ms = 1_800_000_000_000;
    let disk = SimDisk::new(1);
    disk.set_now_ms(now_ms);
    let log = open(&disk);
    create(&log, &["a"]);
    pass_by(&log, 0..1000);
    for issued_ms in [now_ms + MINUTE_MS, now_ms, now_ms - 12 * MINUTE_MS] {
        let new = ProducerBatch::producer_id(issued_ms, 1, 7);
        assert_eq!(expected_number(send(&log, &[(new, 0, 2)])), 0);
    }
    let old = ProducerBatch::producer_id(now_ms - 15 * MINUTE_MS, 1, 7);
    assert_eq!(send(&log, &[(old, 0, 2)]), Ok(2000..2002));
}

#[test]
fn a_producer_continues_in_the_successor_of_a_deleted_stream() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    send(&log, &[(1, 0, 0)]).unwrap();
    log.delete("a").unwrap();
    create(&log, &["a"]);
    assert_eq!(send(&log, &[(1, 0, 2)]), Ok(0..2));
    assert_eq!(expected_number(send(&log, &[(1, 0, 6)])), 4);
}

#[test]
fn the_batches_of_several_streams_are_one_append() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a", "b"]);
    let send_both = |producer, numbers: [u32; 2]| {
        let part = |name, number| {
            StreamAppend::to(name)
                .record("x")
                .with_batch(ProducerBatch::new(producer, 0, number, 1))
        };
        log.append_all(&[part("a", numbers[0]), part("b", numbers[1])])
    };
    assert_eq!(send_both(1, [0, 0]), Ok(vec![0..1, 0..1]));
    assert!(matches!(send_both(1, [1, 0]), Err(StreamError::Setting { .. })), "b has its batch");
    assert!(matches!(send_both(1, [1, 2]), Err(StreamError::Number { expected: 1, .. })));
    assert_eq!(send_both(1, [1, 1]), Ok(vec![1..2, 1..2]));

    // Both streams evict, also into the same overflow stream.
    for producer in 2..1200 {
        send_both(producer, [0, 0]).unwrap();
    }
    for name in ["a", "b"] {
        let retry = StreamAppend::to(name).record("x").with_batch(ProducerBatch::new(1, 0, 1, 1));
        assert_eq!(log.append_all(&[retry]).unwrap()[0], 1..2, "{name}");
    }
}

#[test]
fn batches_cover_their_part() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    let batch = ProducerBatch::new(1, 0, 0, 2);
    let short = log.append_all(&[StreamAppend::to("a").record("x").with_batch(batch)]);
    assert!(matches!(short, Err(StreamError::Setting { .. })), "{short:?}");
}

#[test]
fn a_position_keeps_its_metadata_until_the_next_commit() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    let commit = |log: &StreamLog, consumer: &str, metadata: &str| {
        log.append_all(&[StreamAppend::to("a").committing_with(consumer, 0, metadata)]).map(drop)
    };
    commit(&log, "c", "").unwrap();
    commit(&log, "c", "é\"").unwrap();
    commit(&log, "c", &"m".repeat(4097)).unwrap_err();
    log.checkpoint().unwrap();
    log.close().unwrap();

    let log = open(&disk);
    assert_eq!(log.info("a").unwrap().consumers[0].metadata, "é\"");
    log.commit("a", "c", 0).unwrap();
    assert_eq!(log.info("a").unwrap().consumers[0].metadata, "");
    let long = "m".repeat(4096);
    let accepted = (0..70).filter(|number| commit(&log, &format!("c{number}"), &long).is_ok());
    assert_eq!(accepted.count(), 64);
}
