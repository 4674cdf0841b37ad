//! Readers of streams in a damaged directory.

use cairnlog_engine::offline::{SalvagedFromStream, salvage_stream_on};
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamReader, StreamSettings};

use super::*;

fn text(stream: &str, sequence: u64) -> String {
    format!("<{stream} {sequence}>{}", " ".repeat(900))
}

/// The streams `a` and `b` have 80 records each, and `a` begins at 3. `done` is closed.
fn log_with_streams() -> SimDisk {
    let disk = SimDisk::new(1);
    let log = StreamLog::open_on(Arc::new(disk.clone()), config(Parity::Off)).unwrap();
    for name in ["a", "b", "done"] {
        log.create(name, StreamSettings::default()).unwrap();
    }
    log.append_all(&[StreamAppend::to("done").record("all").closing()]).unwrap();
    for sequence in 0..80 {
        for name in ["a", "b"] {
            log.append(name, &[text(name, sequence)]).unwrap();
        }
    }
    log.trim("a", 3).unwrap();
    log.close().unwrap();
    disk.restart_losing_all();
    disk
}

fn spoil(disk: &SimDisk, stream: &str, sequence: u64) {
    let text = text(stream, sequence);
    for name in disk.files() {
        let content = disk.read_file(&name);
        if let Some(offset) = content.windows(text.len()).position(|part| part == text.as_bytes()) {
            return disk.flip_bit(&name, offset as u64 * 8);
        }
    }
    panic!("no file has {text}");
}

/// The numbers of the records, and the other items.
fn salvage(disk: &SimDisk, stream: &str) -> (Vec<u64>, Vec<SalvagedFromStream>) {
    let mut sequences = Vec::new();
    let mut losses = Vec::new();
    for found in salvage_stream_on(disk, stream).unwrap().unwrap() {
        let found = found.unwrap();
        if let SalvagedFromStream::Record(record) = &found {
            assert_eq!(&**record, text(stream, record.sequence).as_bytes());
            sequences.push(record.sequence);
        } else {
            losses.push(found);
        }
    }
    (sequences, losses)
}

#[test]
fn damage_is_not_the_end_of_a_stream() {
    let disk = log_with_streams();
    spoil(&disk, "b", 75);
    let reader = StreamReader::open_on(Arc::new(disk)).unwrap();
    assert!(matches!(reader.verdict(), Verdict::Damaged(_)));
    let mut results: Vec<_> = reader.read("a", 3).unwrap().collect();
    assert!(results.pop().unwrap().is_err());
    assert!(results.len() == 73 && results.iter().all(Result::is_ok));
    assert!(reader.read("done", 0).unwrap().all(|record| record.is_ok()));
}

#[test]
fn a_salvage_returns_every_intact_record_of_a_stream() {
    let disk = log_with_streams();
    for (stream, sequence) in [("a", 10), ("a", 72), ("b", 79)] {
        spoil(&disk, stream, sequence);
    }
    let check_a = || {
        let (sequences, losses) = salvage(&disk, "a");
        assert!(sequences.into_iter().eq((3..80).filter(|n| ![10, 72].contains(n))));
        assert!(format!("{losses:?}").starts_with("[Lost(10..11), Lost(72..73)"), "{losses:?}");
        losses.len()
    };
    assert_eq!(check_a(), 2, "the checkpoint knows where the stream ends");
    let (sequences, losses) = salvage(&disk, "b");
    assert!(sequences.into_iter().eq(0..79));
    assert_eq!(format!("{losses:?}"), "[Lost(79..80)]");

    for name in disk.files().iter().filter(|name| name.ends_with(".checkpoint")) {
        disk.remove_file(name);
    }
    assert_eq!(check_a(), 3);
    assert!(matches!(salvage(&disk, "b").1[..], [SalvagedFromStream::Unknown(_)]));
}
