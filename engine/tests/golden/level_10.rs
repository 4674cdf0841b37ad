//! The directories `fixtures/level-10` and `fixtures/level-10-streams`. Each begins with a batch
//! of level 1. The second gets its first stream after the rise. `fixtures/level-10-bundles` adds a
//! stream for each codec, with a partly erased bundle and a whole one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnlog_engine::Log;
use cairnlog_engine::errors::ReadError;
use cairnlog_engine::offline::verify_on;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{Header, StreamLog, StreamSettings};
use cairnlog_format::bundle::BundleCodec;
use cairnlog_format::bundle::samples::{SampleRecord, bundle_of};
use cairnlog_format::entries::{Content, entries};
use cairnlog_format::segment::file_name;

use super::disk::FixedDisk;
use super::streams::{read_fixture, write_missing_fixture};
use super::{config, newest};
use crate::common::bundled::bundle_to;

/// Its bytes are not compared with new ones, because they depend on the versions of the codecs.
const BUNDLES_FIXTURE: &str = "level-10-bundles";
const BUNDLED_STREAMS: [(&str, BundleCodec); 2] =
    [("lz4", BundleCodec::Lz4), ("zstd", BundleCodec::Zstd)];
const ERASED_KEY: &[u8] = b"k1";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fixture {
    Plain,
    Streams,
}

impl Fixture {
    const ALL: [Fixture; 2] = [Fixture::Plain, Fixture::Streams];

    fn path(self) -> PathBuf {
        let name = match self {
            Fixture::Plain => "level-10",
            Fixture::Streams => "level-10-streams",
        };
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
    }

    fn read(self, name: &str) -> Vec<u8> {
        std::fs::read(self.path().join(name)).expect("the fixture is in the source")
    }

    /// The bytes that the current code writes.
    fn written_now(self) -> Arc<FixedDisk> {
        let disk = Arc::new(FixedDisk::new(&SimDisk::new(1)));
        append_record(&disk, b"level 1");
        let (replica, _) = Replica::open_on(disk.clone(), config()).expect("it opens");
        replica.raise_to_level_10().expect("nothing fails");
        drop(replica);
        append_record(&disk, b"level 10");
        if self == Fixture::Streams {
            let log = StreamLog::open_on(disk.clone(), config()).expect("it opens");
            log.create("orders", StreamSettings::default()).expect("nothing fails");
            log.append("orders", &["tea"]).expect("nothing fails");
            log.close().expect("nothing fails");
        }
        disk
    }
}

fn append_record(disk: &Arc<FixedDisk>, record: &[u8]) {
    let (log, _) = Log::open_on(disk.clone(), config()).expect("it opens");
    log.append(record).expect("nothing fails");
    log.close().expect("nothing fails");
}

fn names() -> [String; 3] {
    ["superblock".to_owned(), "watermark".to_owned(), file_name(1)]
}

/// The 20 records of each bundle. Those with [`ERASED_KEY`] raise the stream time of the next one.
fn bundled_records() -> Vec<SampleRecord> {
    let record = |number: u64| SampleRecord {
        timestamp: 1000 + number + if number % 5 == 1 { 3 } else { 0 },
        key: (number != 0).then(|| format!("k{}", number % 5).into_bytes()),
        value: (number != 2).then(|| format!("order {number:500}").into_bytes()),
        headers: vec![("trace".to_owned(), (number != 3).then(|| b"t".to_vec()))],
    };
    (0..20).map(record).collect()
}

fn written_with_bundles() -> SimDisk {
    let disk = Fixture::Streams.written_now();
    let log = StreamLog::open_on(disk.clone(), config()).expect("it opens");
    let append_bundle = |name: &str, codec: BundleCodec| {
        let bundle = bundle_of(&bundled_records(), codec).expect("the records shrink");
        log.append_all(&[bundle_to(name, &bundle)]).expect("nothing fails");
    };
    for (name, codec) in BUNDLED_STREAMS {
        log.create(name, StreamSettings::default()).expect("nothing fails");
        append_bundle(name, codec);
        assert!(log.erase_key(name, ERASED_KEY).expect("nothing fails").is_complete());
        append_bundle(name, codec);
    }
    check_bundles(&log);
    log.close().expect("nothing fails");
    disk.disk.clone()
}

/// The codec of each stored bundle, and the number of records that it has kept.
fn stored_bundles(log: &Log) -> Vec<(BundleCodec, u32)> {
    let mut bundles = Vec::new();
    let read = log.each_batch(log.first_lsn()..log.durable_lsn(), |batch| {
        let (header, bytes) = batch.expect("no record is lost");
        if header.has_bundles {
            for entry in entries(header, bytes) {
                if let Content::Bundle(bundle) = entry.expect("it is intact").content {
                    bundles.push((bundle.head.codec, bundle.head.kept_count));
                }
            }
        }
        Ok::<(), ReadError>(())
    });
    read.expect("nothing is damaged");
    bundles
}

fn check_bundles(log: &StreamLog) {
    use BundleCodec::{Lz4, Zstd};
    // An erasure compresses what it keeps with zstd.
    assert_eq!(stored_bundles(log.log()), [(Zstd, 16), (Lz4, 20), (Zstd, 16), (Zstd, 20)]);
    let sent = bundled_records();
    for (name, _) in BUNDLED_STREAMS {
        let mut records = log.read(name, 0).expect("the stream exists");
        let mut stream_time_ms = 0;
        for (sequence, expected) in (0_u64..).zip(sent.iter().chain(&sent)) {
            stream_time_ms = expected.timestamp.max(stream_time_ms);
            if sequence < 20 && expected.key.as_deref() == Some(ERASED_KEY) {
                continue;
            }
            let found = records.next().expect("a record").expect("it is intact");
            assert_eq!((found.sequence, found.record.stream_time_ms()), (sequence, stream_time_ms));
            let envelope = found.record.envelope();
            assert_eq!(envelope.timestamp(), Some(expected.timestamp));
            assert_eq!(envelope.key(), expected.key.as_deref());
            let value = (!envelope.is_tombstone()).then_some(found.record.bytes());
            assert_eq!(value, expected.value.as_deref());
            let header = Header { name: b"trace", value: expected.headers[0].1.as_deref() };
            assert!(envelope.headers().eq([header]));
        }
        assert!(records.next().is_none());
    }
}

#[test]
fn bundles_of_level_10_can_be_read() {
    let disk = SimDisk::new(2);
    for (name, bytes) in read_fixture(BUNDLES_FIXTURE) {
        disk.write_file(&name, &bytes);
    }
    assert!(verify_on(&disk, &mut |_, _| {}).expect("it is a log").is_whole());
    check_bundles(&StreamLog::open_on(Arc::new(disk), config()).expect("it opens"));
}

#[test]
fn level_10_can_be_read() {
    for fixture in Fixture::ALL {
        let disk = SimDisk::new(2);
        for name in names() {
            disk.write_file(&name, &fixture.read(&name));
        }
        assert!(verify_on(&disk, &mut |_, _| {}).expect("it is a log").is_whole());

        let (replica, _) = Replica::open_on(Arc::new(disk.clone()), config()).expect("it opens");
        assert!(replica.has_level_10());
        assert_eq!(replica.log().has_streams(), fixture == Fixture::Streams);
        drop(replica);

        let log = StreamLog::open_on(Arc::new(disk), config()).expect("it opens");
        let mut records = log.log().iter(..).expect("the range is the log's own");
        for expected in ["level 1", "level 10"] {
            let record = records.next().expect("a record").expect("it is intact");
            assert_eq!(record.bytes(), expected.as_bytes());
        }
        let sequences = log.info("orders").ok().map(|info| info.sequences);
        assert_eq!(sequences, (fixture == Fixture::Streams).then_some(0..1));
    }
}

#[test]
fn the_format_of_level_10_is_unchanged() {
    for fixture in Fixture::ALL {
        let disk = fixture.written_now().disk.clone();
        assert!(disk.read_file(&file_name(1)) == fixture.read(&file_name(1)));
        let new = newest("superblock", &disk.read_file("superblock"));
        assert!(new == newest("superblock", &fixture.read("superblock")));
    }
}

#[test]
#[ignore = "tool: creates missing fixtures; run it only for a new format version"]
fn write_the_fixture_of_level_10() {
    write_missing_fixture(BUNDLES_FIXTURE, &written_with_bundles());
    for fixture in Fixture::ALL.into_iter().filter(|fixture| !fixture.path().exists()) {
        let disk = fixture.written_now().disk.clone();
        std::fs::create_dir_all(fixture.path()).expect("the source can be written");
        for name in names() {
            std::fs::write(fixture.path().join(&name), disk.read_file(&name))
                .expect("there is space");
        }
    }
}
