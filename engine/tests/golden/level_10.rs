//! The directories `fixtures/level-10` and `fixtures/level-10-streams`. Each begins with a batch
//! of level 1. The second gets its first stream after the rise.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnlog_engine::Log;
use cairnlog_engine::offline::verify_on;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamLog, StreamSettings};
use cairnlog_format::segment::file_name;

use super::disk::FixedDisk;
use super::{config, newest};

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
    fn written_now(self) -> SimDisk {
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
        disk.disk.clone()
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
        let disk = fixture.written_now();
        assert!(disk.read_file(&file_name(1)) == fixture.read(&file_name(1)));
        let new = newest("superblock", &disk.read_file("superblock"));
        assert!(new == newest("superblock", &fixture.read("superblock")));
    }
}

#[test]
#[ignore = "tool: creates missing fixtures; run it only for a new format version"]
fn write_the_fixture_of_level_10() {
    for fixture in Fixture::ALL.into_iter().filter(|fixture| !fixture.path().exists()) {
        let disk = fixture.written_now();
        std::fs::create_dir_all(fixture.path()).expect("the source can be written");
        for name in names() {
            std::fs::write(fixture.path().join(&name), disk.read_file(&name))
                .expect("there is space");
        }
    }
}
