//! Deleting finishes although nothing is appended. These logs have threads, and a real clock.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::list_deletions;
use cairnlog_engine::streams::{StreamError, StreamLog, StreamReader};
use cairnlog_engine::{Config, Log, LogReader, Lsn};

use super::model::content_of;
use super::{create, open};
use crate::common::{config, sim};

/// An empty directory that is removed after the test.
struct Scratch(PathBuf);

impl Scratch {
    fn new(test: &str) -> Scratch {
        let name = format!("cairnlog-quiet-{test}-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        std::fs::create_dir(&path).unwrap();
        Scratch(path)
    }

    fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Appends to a stream until the log has begun another segment. Calls `before` before each record.
fn next_segment(log: &StreamLog, stream: &str, mut before: impl FnMut()) {
    let segments = log.log().stats().segments;
    while log.log().stats().segments == segments {
        before();
        log.append(stream, &["x".repeat(15_000)]).expect("nothing fails");
    }
}

fn undoing_for_a_second() -> Config {
    let mut config = config();
    config.undo_seconds = Some(1);
    config.spare_segments_max = 0;
    config
}

fn files_with(directory: &Path, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        // The log may have removed it meanwhile.
        let bytes = std::fs::read(&path).unwrap_or_default();
        if bytes.windows(text.len()).any(|part| part == text.as_bytes()) {
            found.push(path.display().to_string());
        }
    }
    found
}

/// EARLIER-1.
#[test]
fn an_earlier_checkpoint_has_the_earlier_streams() {
    let folder = Scratch::new("earlier");
    let log = StreamLog::open(folder.path(), config()).unwrap();
    create(&log, &["events", "closed", "deleted later"]);
    log.checkpoint().unwrap();
    log.close_stream("closed").unwrap();
    for _ in 0..4 {
        next_segment(&log, "events", || ());
    }
    let start_lsn = log.info("events").unwrap().last_lsn;
    log.delete("deleted later").unwrap();
    create(&log, &["created later"]);
    log.close().unwrap();

    let mut retaining = config();
    retaining.retain_seconds = Some(1);
    let log = StreamLog::open(folder.path(), retaining).unwrap();
    wait_until("only the newest segment is left", || log.log().first_lsn() == start_lsn);
    let content = content_of(&log).unwrap();
    assert_eq!(log.log().checkpoints(), [log.log().end_lsn(), start_lsn]);
    log.close().unwrap();
    let log = StreamLog::open(folder.path(), config()).unwrap();
    assert_eq!(content_of(&log).unwrap(), content);
    log.close().unwrap();

    let (plain, _) = Log::open(folder.path(), config()).unwrap();
    plain.truncate(start_lsn.next()).unwrap();
    plain.close().unwrap();
    let log = StreamLog::open(folder.path(), config()).unwrap();
    let streams = log.list("", None, 9).unwrap();
    let found: Vec<_> = streams.iter().map(|info| (&*info.name, info.is_closed)).collect();
    assert_eq!(found, [("closed", true), ("deleted later", false), ("events", false)]);
    assert_eq!(streams[2].sequences.clone().count(), 1);
}

/// The process ends before a checkpoint covers the deletion, and the next one appends nothing.
#[test]
fn a_deletion_before_a_crash_frees_its_space() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["chat"]);
    for _ in 0..4 {
        next_segment(&log, "chat", || ());
    }
    log.checkpoint().unwrap();
    log.delete("chat").unwrap();
    let folder = Scratch::new("crash");
    for name in disk.files() {
        std::fs::write(folder.path().join(&name), disk.read_file(&name)).unwrap();
    }
    let log = StreamLog::open(folder.path(), undoing_for_a_second()).unwrap();
    wait_until("only the newest segment is left", || log.log().stats().segments == 1);
}

/// EARLIER-2, also for a checkpoint after the last record of the segment.
#[test]
fn a_deleted_name_goes_with_its_segment() {
    let name = "patients/erika.mustermann";
    let folder = Scratch::new("name");
    let log = StreamLog::open(folder.path(), config()).unwrap();
    create(&log, &[name, "visits"]);
    log.delete(name).unwrap();
    next_segment(&log, "visits", || log.checkpoint().unwrap());
    log.delete("visits").unwrap();
    log.close().unwrap();
    let has_deletion = || {
        let reader = LogReader::open(folder.path()).unwrap();
        !list_deletions(&reader, &|stream| stream == name).unwrap().is_empty()
    };
    assert!(has_deletion());

    let log = StreamLog::open(folder.path(), undoing_for_a_second()).unwrap();
    wait_until("no file has the name", || {
        log.log().first_lsn() > Lsn::FIRST && files_with(folder.path(), name).is_empty()
    });
    log.close().unwrap();
    assert_eq!(files_with(folder.path(), name), [""; 0]);
    let reader = StreamReader::open(folder.path()).unwrap();
    assert_eq!(reader.info(name), Err(StreamError::Unknown(name.to_owned())));
    assert!(!has_deletion());
    assert_eq!(reader.info("visits"), Err(StreamError::Deleted("visits".to_owned())));
}

/// NEEDED-1.
#[test]
fn a_log_that_drops_nothing_takes_no_extra_checkpoints() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.retain_seconds = Some(3600);
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    create(&log, &["events"]);
    for _ in 0..4 {
        next_segment(&log, "events", || disk.pass_ms(5000));
    }
    assert_eq!(log.log().checkpoints(), []);
}
