//! `read --backup`: which records it prints, and what it says of the others. `kafka/periods.rs` has
//! the tests with transactions and servers.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use cairnlog_engine::Config;
use cairnlog_engine::streams::server::TOPIC_NOTE;
use cairnlog_engine::streams::{
    KeyOptions, NewRecord, OptionsChange, StreamAppend, StreamLog, StreamSettings,
};
use serde_json::Value;

use super::single_streams::{fill, objects};
use super::{back_up, backup, object, text_of};
use crate::common::{Scratch, assert_code, bare, cairnlog, contents, moment};

/// The log of an embedder, and its backup.
struct Place {
    scratch: Scratch,
}

/// What a read has printed.
struct Printed {
    records: Vec<Value>,
    messages: String,
}

impl Printed {
    fn offsets(&self) -> Vec<u64> {
        self.records.iter().map(|record| record["sequence"].as_u64().unwrap()).collect()
    }

    fn bodies(&self) -> Vec<&str> {
        self.records.iter().map(|record| record["data"].as_str().unwrap()).collect()
    }

    #[track_caller]
    fn assert_says(&self, text: &str) {
        assert!(self.messages.contains(text), "{}", self.messages);
    }
}

impl Place {
    fn new() -> Place {
        Place { scratch: Scratch::new() }
    }

    fn url(&self) -> PathBuf {
        self.scratch.path().join("backup")
    }

    /// Changes the log, and copies it with a new checkpoint.
    fn change<T>(&self, change: impl FnOnce(&StreamLog) -> T) -> T {
        // An object has at most one segment, and some tests need several.
        let config = Config::with_segment_bytes(256 << 10);
        let log = StreamLog::open(self.scratch.log(), config).unwrap();
        let result = change(&log);
        log.close().unwrap();
        back_up(&mut cairnlog("backup", &self.scratch.log()), self.url());
        result
    }

    fn command(&self, flags: &str) -> Command {
        let mut read = bare(&format!("read --format json {flags}"));
        read.arg("--backup").arg(self.url());
        read
    }

    /// A read that must end with this exit code.
    #[track_caller]
    fn read(&self, flags: &str, code: i32) -> Printed {
        let output = self.command(flags).output().unwrap();
        let messages = text_of(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{flags}: {messages}");
        let lines = text_of(&output.stdout);
        let records = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        Printed { records, messages }
    }
}

/// Appends a record with a key, and creates the stream if necessary.
fn put(log: &StreamLog, stream: &str, key: &str, body: &str) {
    let part = StreamAppend::to(stream).creating(StreamSettings::default());
    log.append_all(&[part.whole(NewRecord::new(body).key(key))]).unwrap();
}

fn configure(log: &StreamLog, stream: &str, change: OptionsChange) {
    let part = StreamAppend::to(stream).creating(StreamSettings::default());
    log.append_all(&[part.configuring(change)]).unwrap();
}

#[test]
fn trimmed_superseded_and_deleted_records_are_printed() {
    let place = Place::new();
    let [start, middle, end] = place.change(|log| {
        put(log, "other", "k", "other");
        let start = moment();
        configure(log, "s", OptionsChange::default().keys(KeyOptions::default().lag_seconds(0)));
        put(log, "s", "a", "trimmed");
        put(log, "s", "k", "superseded");
        let middle = moment();
        put(log, "s", "k", "deleted");
        log.trim("s", 1).unwrap();
        moment();
        log.clean("s").unwrap();
        assert_eq!(log.info("s").unwrap().removed_records, 1);
        log.delete("s").unwrap();
        put(log, "s", "k", "successor");
        [start, middle, moment()]
    });
    let stored = contents(&place.url().join("segments"));

    let all = place.read("--stream s", 0);
    assert_eq!(all.bodies(), ["trimmed", "superseded", "deleted", "successor"]);
    all.assert_says("was deleted and created again");
    let first = place.read(&format!("--stream s --since {start} --until {middle}"), 0);
    assert_eq!(first.bodies(), ["trimmed", "superseded"]);
    let second = place.read(&format!("--topic s --since {middle} --until {end}"), 0);
    assert_eq!(second.bodies(), ["deleted", "successor"]);
    assert_eq!(second.records[0]["partition"], 0);
    assert_eq!(place.read("--stream s --key k --count 1", 0).bodies(), ["superseded"]);

    assert!(place.read(&format!("--stream s --until {start}"), 0).records.is_empty());
    let beyond = place.read(&format!("--stream s --since {middle} --until 2100-01-01"), 1);
    assert_eq!(beyond.bodies(), second.bodies());
    beyond.assert_says("is complete only up to");
    place.read("--topic t", 1).assert_says("has no topic t");
    assert_eq!(contents(&place.url().join("segments")), stored);
}

#[test]
fn only_flags_conflict_with_a_backup() {
    let place = Place::new();
    place.change(|log| put(log, "s", "k", "a plum"));
    let other_directory = place.scratch.path().join("none");
    let mut read = place.command("--stream s --since 2020-01-01");
    read.env("CAIRNLOG_DIR", &other_directory).env("CAIRNLOG_PROFILE", "none/none.toml");
    assert_code(&read.output().unwrap(), 0);

    for flags in ["--count 1", "--prefix s", "--stream s --follow", "--stream s --dir none"] {
        assert!(place.read(flags, 2).records.is_empty());
    }
}

/// The replay leaves out the objects between the checkpoint and the period.
#[test]
fn a_stream_is_found_that_was_created_after_the_checkpoint() {
    let place = Place::new();
    place.change(|log| fill(log, "other", 0..1));
    let period = place.change(|log| {
        fill(log, "kept", 0..1);
        fill(log, "brief", 0..1);
        fill(log, "other", 1..20);
        let since = moment();
        fill(log, "kept", 1..3);
        let middle = moment();
        fill(log, "brief", 1..3);
        log.delete("brief").unwrap();
        [format!("--since {since} --until {middle}"), format!("--since {middle}")]
    });
    assert_eq!(place.read(&format!("--stream kept {}", period[0]), 0).offsets(), [1, 2]);
    assert_eq!(place.read(&format!("--stream brief {}", period[1]), 0).offsets(), [1, 2]);
}

#[test]
fn a_branch_has_its_inherited_records_before_it_exists() {
    let place = Place::new();
    let until = place.change(|log| {
        fill(log, "source", 0..2);
        let until = moment();
        fill(log, "source", 2..4);
        let branch = StreamAppend::to("s").creating_new(StreamSettings::default());
        log.append_all(&[branch.branching("source", Some(3))]).unwrap();
        log.delete("source").unwrap();
        put(log, "s", "k", "own");
        until
    });
    assert_eq!(place.read(&format!("--stream s --until {until}"), 0).offsets(), [0, 1]);
    let later = place.read(&format!("--stream s --since {until}"), 0);
    assert_eq!((later.offsets(), later.bodies()[1]), (vec![2, 3], "own"));
}

/// PERIOD-1. The erasure does not know this backup, whose first copy still has the record.
#[test]
fn an_erased_record_is_not_printed() {
    let place = Place::new();
    place.change(|log| {
        put(log, "s", "42", "secret");
        put(log, "s", "7", "stays");
    });
    assert_eq!(place.read("--stream s", 0).bodies(), ["secret", "stays"]);
    place.change(|log| log.erase_key("s", b"42").unwrap());
    assert_eq!(place.read("--stream s", 0).bodies(), ["stays"]);
}

/// PERIOD-2.
#[test]
fn before_the_oldest_checkpoint_dead_records_are_no_success() {
    let place = Place::new();
    let [before, middle] = place.change(|log| {
        put(log, "other", "k", "other");
        let before = moment();
        fill(log, "s", 0..3);
        let middle = moment();
        fill(log, "s", 3..5);
        log.trim("s", 2).unwrap();
        configure(log, "a", OptionsChange::default().note(TOPIC_NOTE, "2"));
        put(log, "a", "k", "kept");
        put(log, "a~1", "k", "deleted");
        log.delete("a~1").unwrap();
        assert!(log.erase().unwrap().is_complete());
        [before, middle]
    });
    let all = place.read("--stream s", 1);
    assert_eq!(all.offsets(), [2, 3, 4]);
    all.assert_says(r#"may lack records of "s""#);
    assert_eq!(place.read(&format!("--stream s --since {middle}"), 0).offsets(), [3, 4]);
    assert!(place.read(&format!("--stream s --until {before}"), 1).records.is_empty());

    let topic = place.read("--topic a", 1);
    assert_eq!(topic.bodies(), ["kept"]);
    topic.assert_says(r#"the partition "a~1""#);
    assert_eq!(place.read("--stream a~0", 0).bodies(), ["kept"]);
}

/// PERIOD-2. After the erasure, no checkpoint remembers the first stream.
#[test]
fn a_period_of_a_forgotten_stream_is_no_success() {
    let place = Place::new();
    let [since, until] = place.change(|log| {
        let since = moment();
        put(log, "s", "k", "forgotten");
        let until = moment();
        log.delete("s").unwrap();
        put(log, "s", "k", "successor");
        assert!(log.erase().unwrap().is_complete());
        [since, until]
    });
    for flags in [format!("--since {since}"), format!("--until {until}")] {
        place.read(&format!("--stream s {flags}"), 1).assert_says("If its name was used before");
    }
    assert_eq!(place.read("--stream s", 0).bodies(), ["successor"]);
}

/// PERIOD-2.
#[test]
fn damage_counts_only_in_the_period() {
    let place = Place::new();
    let since = place.change(|log| {
        fill(log, "s", 0..50);
        let since = moment();
        fill(log, "s", 50..52);
        since
    });
    fs::remove_file(&objects(&place.url())[1]).unwrap();
    let all = place.read("--stream s", 1);
    all.assert_says("the backup is corrupt there");
    let offsets = all.offsets();
    assert!(offsets.len() < 52 && offsets[0] == 0 && offsets.ends_with(&[51]), "{offsets:?}");
    assert_eq!(place.read(&format!("--stream s --since {since}"), 0).offsets(), [50, 51]);
}

#[test]
fn damage_to_the_creation_of_a_stream_hides_no_later_record() {
    let place = Place::new();
    place.change(|log| fill(log, "s", 0..50));
    fs::remove_file(&objects(&place.url())[0]).unwrap();
    let all = place.read("--stream s", 1);
    all.assert_says("the backup is corrupt there");
    let offsets = all.offsets();
    assert!(offsets.len() < 50 && offsets.ends_with(&[48, 49]), "{offsets:?}");
}

/// PERIOD-2.
#[test]
fn both_sides_of_a_gap_are_printed() {
    let place = Place::new();
    place.change(|log| fill(log, "s", 0..3));
    place.change(|log| {
        for offsets in [3..50, 50..55] {
            fill(log, "s", offsets);
            log.checkpoint().unwrap();
        }
        log.log().trim(log.info("s").unwrap().last_lsn).unwrap();
    });
    let listed = object(&mut backup("list", place.url()), 0);
    assert_eq!(listed["ranges"].as_array().unwrap().len(), 2, "{listed}");

    let all = place.read("--stream s", 1);
    all.assert_says("has a gap");
    let offsets = all.offsets();
    assert!(offsets.starts_with(&[0, 1, 2]) && offsets.ends_with(&[54]), "{offsets:?}");
}
