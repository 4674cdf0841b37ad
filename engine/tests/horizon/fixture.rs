//! A small log with live and doomed streams, whose files were used before.

use std::collections::BTreeMap;
use std::io::Read;

use cairnlog_engine::offline::{VerifyReport, verify_on};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamLog, StreamSettings};
use cairnlog_engine::{Config, Lsn};
use cairnlog_format::segment::file_name;

use crate::common::{Random, config_of, sim};

/// Part of the name and of every record of the streams that get erased.
pub(super) const MARKER: &str = "Erika-Mustermann";
/// The stream that the tests delete. It has most bytes of each segment.
pub(super) const DOOMED: &str = "customers/Erika-Mustermann";
pub(super) const UNDO_SECONDS: u64 = 3600;
/// More than the 64 KiB that are zeroed when a file is reused.
pub(super) const SEGMENT_BYTES: u64 = 128 << 10;
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// The sequence number, LSN and bytes of each record, by the name of its stream.
pub(super) type Content = BTreeMap<String, Vec<(u64, Lsn, Vec<u8>)>>;

pub(super) fn config() -> Config {
    let mut config = config_of(SEGMENT_BYTES);
    config.undo_seconds = Some(UNDO_SECONDS);
    config.spare_segments_max = 8;
    config
}

pub(super) fn open(disk: &SimDisk) -> StreamLog {
    StreamLog::open_on(sim(disk), config()).unwrap()
}

/// A closed log.
pub(super) struct Fixture {
    pub(super) disk: SimDisk,
    /// All streams but [`DOOMED`].
    pub(super) live: Content,
    /// All streams.
    pub(super) content: Content,
}

impl Fixture {
    /// A log of about `segments` segments. They, the prepared segment and a spare file were filled
    /// with [`MARKER`] before.
    pub(super) fn new(seed: u64, segments: u64) -> Fixture {
        let disk = SimDisk::new(seed);
        let log = open(&disk);
        let mut random = Random(seed);
        drop_marked_segments(&log, segments + 4);
        // The last segment of the dropped stream stays, and the next one is a new file.
        for name in ["kept/a", "kept/b", "kept/trimmed", DOOMED] {
            log.create(name, StreamSettings::default()).unwrap();
        }
        while log.log().stats().segments <= segments {
            append_mix(&log, &mut random);
        }
        append_mix(&log, &mut random);
        let branch = StreamAppend::to("kept/branch").creating_new(StreamSettings::default());
        log.append_all(&[branch.branching("kept/trimmed", Some(2))]).unwrap();
        log.trim("kept/trimmed", 4).unwrap();

        let content = content_of(&log).unwrap();
        let mut live = content.clone();
        live.remove(DOOMED);
        log.close().unwrap();
        Fixture { disk, live, content }
    }

    /// Like [`Fixture::new`], after [`DOOMED`] was deleted and erased.
    pub(super) fn erased(seed: u64, segments: u64) -> Fixture {
        let fixture = Fixture::new(seed, segments);
        let log = open(&fixture.disk);
        log.delete(DOOMED).unwrap();
        erase(&log);
        log.close().unwrap();
        fixture
    }

    /// Checks that the log opens, and has exactly the live streams.
    pub(super) fn assert_live(&self) {
        assert!(content_of(&open(&self.disk)).unwrap() == self.live, "the streams differ");
    }
}

/// Fills segments with [`MARKER`] and drops them, so that their files become spares.
pub(super) fn drop_marked_segments(log: &StreamLog, segments: u64) {
    let name = format!("former/{MARKER}");
    log.create(&name, StreamSettings::default()).unwrap();
    while log.log().stats().segments <= segments {
        log.append(&name, &[MARKER.repeat(1000)]).unwrap();
    }
    log.checkpoint().unwrap();
    log.delete(&name).unwrap();
    log.drop_unused().unwrap();
}

/// Appends a batch with live and doomed records, and a long doomed record.
fn append_mix(log: &StreamLog, random: &mut Random) {
    let text = format!("living {:016x}", random.next());
    let name = ["kept/a", "kept/b"][usize::from(random.below(2) == 0)];
    let parts = [
        StreamAppend::to(DOOMED).record(MARKER),
        StreamAppend::to(name).record(&text),
        StreamAppend::to("kept/trimmed").record(&text),
    ];
    log.append_all(&parts).unwrap();
    let repeats = usize::try_from(500 + random.below(700)).unwrap();
    log.append(DOOMED, &[MARKER.repeat(repeats)]).unwrap();
}

pub(super) fn content_of(log: &StreamLog) -> Result<Content, StreamError> {
    let mut content = Content::new();
    for info in log.list("", None, 100)? {
        let mut records = Vec::new();
        for found in log.read(&info.name, info.sequences.start)? {
            let found = found?;
            records.push((found.sequence, found.record.lsn, found.to_vec()));
        }
        assert_eq!(records.len() as u64, info.sequences.end - info.sequences.start, "{info:?}");
        content.insert(info.name, records);
    }
    Ok(content)
}

pub(super) fn erase(log: &StreamLog) {
    let erasure = log.erase().unwrap();
    assert!(erasure.is_complete(), "{erasure:?}");
}

/// Lets the undo window pass, and compacts.
pub(super) fn compact_later(disk: &SimDisk, log: &StreamLog) -> Result<(), StreamError> {
    log.checkpoint()?;
    disk.pass_ms(2 * UNDO_SECONDS * 1000);
    log.compact().map(drop)
}

/// The files that contain [`MARKER`], as it is or in a compressed frame.
pub(super) fn marked_files(disk: &SimDisk) -> Vec<String> {
    let is_marked = |name: &String| {
        let bytes = disk.read_file(name);
        let frame_has_marker = |start: usize| {
            let mut plain = Vec::new();
            let decoder = zstd::Decoder::with_buffer(&bytes[start..]).unwrap();
            // Other bytes may look like the start of a frame.
            let _ = decoder.single_frame().read_to_end(&mut plain);
            positions(&plain, MARKER.as_bytes()).next().is_some()
        };
        positions(&bytes, MARKER.as_bytes()).next().is_some()
            || positions(&bytes, &ZSTD_MAGIC).any(frame_has_marker)
    };
    disk.files().into_iter().filter(is_marked).collect()
}

/// Where `text` begins in `bytes`.
pub(super) fn positions(bytes: &[u8], text: &[u8]) -> impl Iterator<Item = usize> {
    (0..bytes.len())
        .filter(move |start| bytes[*start] == text[0] && bytes[*start..].starts_with(text))
}

pub(super) fn assert_unmarked(disk: &SimDisk) {
    assert_eq!(marked_files(disk), Vec::<String>::new());
}

pub(super) fn verify(disk: &SimDisk) -> VerifyReport {
    verify_on(disk, &mut |_, _| ()).unwrap()
}

pub(super) fn assert_intact(disk: &SimDisk) {
    let report = verify(disk);
    assert!(report.is_whole() && report.lost.is_empty(), "{report:?}");
}

/// The names of the files with a suffix, sorted.
pub(super) fn files_ending(disk: &SimDisk, suffix: &str) -> Vec<String> {
    disk.files().into_iter().filter(|name| name.ends_with(suffix)).collect()
}

/// The file of the second segment, which is sealed, and has live and doomed records.
pub(super) fn mixed_segment(disk: &SimDisk) -> String {
    let first = cairnlog_format::segment::parse_file_name(&files_ending(disk, ".seg")[0]);
    file_name(first.unwrap() + 1)
}
