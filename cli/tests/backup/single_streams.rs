//! `restore --stream` and `--topic`: which generation they choose, and what they say of the records
//! that the backup lacks.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use cairnlog_backup::{Checkpoint, Manifest};
use cairnlog_engine::Config;
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamSettings};
use serde_json::{Value, json};

use super::{back_up, backup, backup_status, object, restore};
use crate::common::serving::{Node, eventually, serve_directory, text};
use crate::common::{
    NO_PACKING, Random, Scratch, assert_code, cairnlog, feed, lines_of, stdout_of,
};

/// A log of an embedder with its backup, and a server that gets the copies.
struct Place {
    node: Node,
    scratch: Scratch,
}

impl Place {
    fn new() -> Place {
        let scratch = Scratch::new();
        let node = serve_directory(&scratch.path().join("server"), &[]);
        Place { node, scratch }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// Changes the embedder's log, and copies it while it is open: without a new checkpoint.
    fn change(&self, backup_flags: &[&str], change: impl FnOnce(&StreamLog)) -> u64 {
        let config = Config::with_segment_bytes(256 << 10);
        let log = StreamLog::open(self.scratch.log(), config).unwrap();
        change(&log);
        let mut command = cairnlog("backup", &self.scratch.log());
        let end_lsn = back_up(command.args(backup_flags), self.path("backup"));
        log.close().unwrap();
        end_lsn
    }

    /// The messages of a restore that must end with this exit code.
    fn restore(&self, flags: &str, code: i32) -> String {
        let mut command = restore(&self.path("scratch"), self.path("backup"));
        command.args(flags.split(' ')).args(["--server", &self.node.quic]);
        let output = command.output().unwrap();
        assert_code(&output, code);
        String::from_utf8(output.stderr).unwrap()
    }

    fn run(&self, command: &str) -> String {
        text(self.node.client(command).output().unwrap())
    }

    fn append(&self, stream: &str, numbers: Range<u64>) {
        let mut append = self.node.client(&format!("append --stream {stream}"));
        text(feed(&mut append, lines_of(numbers).as_bytes()));
    }

    /// The offsets of the records of a copy. Each must have the body that [`fill`] has given it.
    fn offsets(&self, stream: &str) -> Vec<u64> {
        let mut offsets = Vec::new();
        for line in self.run(&format!("read --format json --stream {stream}")).lines() {
            let record: Value = serde_json::from_str(line).unwrap();
            if record["command"].is_null() {
                let offset = record["sequence"].as_u64().unwrap();
                assert_eq!(record["data"], body(offset));
                offsets.push(offset);
            }
        }
        offsets
    }

    fn next_offset(&self, stream: &str) -> Value {
        object(&mut self.node.client(&format!("stream info {stream}")), 0)["next_sequence"].clone()
    }
}

/// About 16 KB that compress by less than half.
fn body(offset: u64) -> String {
    let mut random = Random::of(offset + 1);
    let noise: String = (0..1000).map(|_| format!("{:016x}", random.next())).collect();
    format!("<{offset}>{noise}")
}

/// Appends each record in a batch of its own.
pub(super) fn fill(log: &StreamLog, stream: &str, offsets: Range<u64>) {
    if log.info(stream).is_err() {
        log.create(stream, StreamSettings::default()).unwrap();
    }
    for offset in offsets {
        log.append(stream, &[body(offset)]).unwrap();
    }
}

/// The files of the backup's objects, in the order of the log.
pub(super) fn objects(url: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(url.join("segments")).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

/// Flips a bit in the record at this offset, in the only stream that has such a record. The backup
/// must be uncompressed.
fn damage_record(url: &Path, offset: u64) {
    let start = &body(offset)[..32];
    for path in objects(url) {
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(start.len()).position(|part| part == start.as_bytes()) {
            bytes[at] ^= 1;
            return fs::write(path, bytes).unwrap();
        }
    }
    panic!("no object has the record {offset}");
}

/// The flags that a refusal offers, each with its number of records.
fn offered(said: &str) -> Vec<(&str, u64)> {
    let lines = said.lines().filter_map(|line| line.strip_prefix("cairnlog: "));
    let offers = lines.filter_map(|line| line.split_once(" restores "));
    offers.map(|(flag, rest)| (flag, rest.split(' ').next().unwrap().parse().unwrap())).collect()
}

/// GENERATIONS-1, GENERATIONS-2.
#[test]
fn each_printed_point_selects_its_generation() {
    let place = Place::new();
    place.change(&[], |log| {
        for count in [3, 0, 5, 1] {
            log.create("s", StreamSettings::default()).unwrap();
            // The record and the deletion may share a batch.
            let bodies: Vec<_> = (0..count).map(body).collect();
            let ticket = (count > 0).then(|| log.submit("s", &bodies).unwrap());
            log.delete("s").unwrap();
            drop(ticket);
        }
        fill(log, "s", 0..2);
    });
    for mode in ["", " --keep-offsets"] {
        let said = place.restore(&format!("--stream s --as copy{mode}"), 1);
        let offers = offered(&said);
        assert_eq!(Vec::from_iter(offers.iter().map(|(_, count)| *count)), [3, 5, 1, 2], "{said}");
        for (flag, count) in offers {
            place.restore(&format!("--stream s --as copy {flag}{mode}"), 0);
            assert_eq!(place.offsets("copy"), Vec::from_iter(0..count), "{flag}");
            place.run("stream delete copy");
        }
    }
}

#[test]
fn a_deletion_before_the_start_of_the_log_is_found() {
    let place = Place::new();
    place.change(&[], |log| {
        fill(log, "s", 0..20);
        log.delete("s").unwrap();
        fill(log, "other", 100..120);
    });
    place.change(&[], |log| {
        log.delete("other").unwrap();
        log.create("s", StreamSettings::default()).unwrap();
        assert!(log.erase().unwrap().is_complete());
    });
    let said = place.restore("--stream s --as dense", 1);
    assert!(said.contains("was deleted at"), "{said}");
    place.restore("--stream s --keep-offsets", 0);
    assert_eq!(place.offsets("s"), Vec::from_iter(0..20));
}

#[test]
fn a_deletion_that_was_compacted_before_its_copy_is_no_success() {
    let place = Place::new();
    place.change(&[], |log| {
        fill(log, "kept", 100..101);
        fill(log, "s", 0..4);
    });
    place.change(&[], |log| {
        fill(log, "s", 4..40);
        log.delete("s").unwrap();
        assert!(log.erase().unwrap().is_complete());
    });
    let said = place.restore("--stream s --keep-offsets", 1);
    assert!(said.contains("may be missing") && said.contains("compacted"), "{said}");
    assert_eq!(place.offsets("s"), Vec::from_iter(0..4));

    let said = place.restore("--stream s --as dense", 1);
    let (_, flag) = said.trim_end().split_once("restore again with ").unwrap();
    place.restore(&format!("--stream s --as dense {flag}"), 0);
    assert_eq!(place.offsets("dense"), Vec::from_iter(0..4));
}

#[test]
fn no_earlier_time_is_advised_for_a_stream_that_was_compacted_away() {
    let place = Place::new();
    place.change(&[], |log| {
        fill(log, "kept", 100..101);
        fill(log, "s", 0..40);
        log.delete("s").unwrap();
        assert!(log.erase().unwrap().is_complete());
    });
    let said = place.restore("--stream s --keep-offsets", 1);
    assert!(said.contains("an older backup") && !said.contains("--to-time"), "{said}");
}

#[test]
fn a_backup_is_late_only_if_it_lacks_records() {
    let place = Place::new();
    let back_up_server = || back_up(&mut place.node.client("backup"), place.path("backup"));
    for topic in ["quiet", "busy"] {
        place.run(&format!("topic create {topic} --partitions 2"));
        place.append(&format!("{topic}~1"), 0..3);
    }
    back_up_server();
    place.append("busy~1", 3..8);
    place.restore("--topic busy --as beside", 0);
    for topic in ["quiet", "busy"] {
        place.run(&format!("topic delete {topic}"));
    }

    place.restore("--topic quiet", 0);
    let said = place.restore("--topic busy", 1);
    assert!(said.contains("the backup is late") && said.contains("offsets 3..8"), "{said}");
    assert_eq!(place.run("read --stream busy~1"), lines_of(0..3));

    // The partial copy has become the successor, also after its deletion.
    place.run("topic delete busy");
    back_up_server();
    let refusal = place.restore("--topic busy", 1);
    let [(flag, 8), (_, 3)] = offered(&refusal)[..] else { panic!("{refusal}") };
    assert!(said.contains(flag), "{said}");
    place.restore(&format!("--topic busy {flag}"), 0);
    assert_eq!(place.run("read --stream busy~1"), lines_of(0..8));
}

#[test]
fn a_late_backup_lacks_the_records_of_added_partitions() {
    let place = Place::new();
    place.run("topic create grown --partitions 1");
    place.append("grown", 0..2);
    back_up(&mut place.node.client("backup"), place.path("backup"));
    place.run("topic grow grown --partitions 3 --confirm");
    place.append("grown~2", 0..4);
    place.run("topic delete grown");

    let said = place.restore("--topic grown", 1);
    assert!(said.contains(r#""grown~2" was deleted"#) && said.contains("its 4 records"), "{said}");
    assert!(!said.contains("grown~1"), "{said}");
}

/// The messages of `topic delete`.
fn delete_topic(node: &Node, name: &str) -> String {
    let output = node.client(&format!("topic delete {name}")).output().unwrap();
    assert_code(&output, 0);
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn a_deletion_names_the_restore_only_if_there_is_a_backup() {
    let place = Place::new();
    place.run("topic create shop.orders");
    assert!(!delete_topic(&place.node, "shop.orders").contains("restore"));

    let url = place.path("backup").display().to_string();
    let flags = ["--backup-to", &url, "--backup-keep-for", "30d"];
    let node = serve_directory(&place.path("backed-up"), &flags);
    eventually("a restorable backup", || {
        let backup = backup_status(&node);
        if backup["state"] == "restorable" { Ok(()) } else { Err(backup.to_string()) }
    });
    stdout_of(&mut node.client("topic create shop.orders"));
    let said = delete_topic(&node, "shop.orders");
    let expected = format!("restore --topic shop.orders --from {url}` can bring it back for 30d");
    assert!(said.contains(&expected), "{said}");
}

#[test]
fn a_restored_topic_grows_only_by_the_timestamps_that_it_lacked() {
    let place = Place::new();
    place.run("topic create shop.orders --partitions 1");
    place.append("shop/orders", 0..3);
    back_up(&mut place.node.client("backup"), place.path("backup"));
    let bytes = |command: &str| object(&mut place.node.client(command), 0)["bytes"].as_u64();
    let original = bytes("topic describe shop.orders").unwrap();

    let said = place.restore("--topic shop.orders", 1);
    assert!(said.contains(r#"topic "shop.orders" already exists"#), "{said}");
    place.restore("--topic shop.orders --as shop.copy", 0);
    assert_eq!(bytes("topic describe shop.copy"), Some(original + 3 * 8));
    assert_eq!(bytes("topic delete shop.copy"), Some(original + 3 * 8));
    assert_eq!(bytes("topic delete shop.orders"), Some(original));
}

#[test]
fn a_prefix_does_not_hide_its_deleted_streams() {
    let place = Place::new();
    place.change(&[], |log| {
        for stream in ["a/kept", "a/gone", "b/reused", "c/gone"] {
            fill(log, stream, 0..3);
        }
        fill(log, "a/empty", 0..0);
        for stream in ["a/gone", "a/empty", "b/reused", "c/gone"] {
            log.delete(stream).unwrap();
        }
        fill(log, "a/empty", 0..1);
        fill(log, "b/reused", 0..1);
    });
    let said = place.restore("--stream a/ --keep-offsets", 0);
    assert!(said.contains("warning: deleted streams") && said.contains("a/gone"), "{said}");
    let said = place.restore("--stream c/ --keep-offsets", 1);
    assert!(said.contains(r#""c/gone" was deleted at"#), "{said}");

    let said = place.restore("--stream b/ --as later/ --keep-offsets", 1);
    assert_eq!(place.offsets("later/reused"), [0]);
    let (_, flags) = said.lines().find_map(|line| line.split_once("earlier ones, use ")).unwrap();
    place.restore(&format!("{flags} --as earlier"), 0);
    assert_eq!(place.offsets("earlier"), [0, 1, 2]);
}

#[test]
fn a_copy_without_offsets_describes_its_source_in_json() {
    let place = Place::new();
    let end_lsn = place.change(&NO_PACKING, |log| fill(log, "s", 0..3));
    damage_record(&place.path("backup"), 1);
    let reports = |name: &str| -> Vec<Value> {
        let mut command = restore(&place.path("scratch"), place.path("backup"));
        command.args(["--stream", "s", "--as", name, "--salvage", "--format", "json"]);
        let output = command.args(["--server", &place.node.quic]).output().unwrap();
        assert_code(&output, 1);
        let printed = String::from_utf8(output.stdout).unwrap();
        printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };

    let first = reports("first");
    let [source, copy] = &first[..] else { panic!("{first:?}") };
    assert_eq!(source["first_lsn"], 1);
    assert_eq!(source["end_lsn"], end_lsn);
    assert_eq!(source["lost"], json!([{"from_lsn": end_lsn - 2, "to_lsn": end_lsn - 1}]));
    assert!(source["last_record_ms"].is_u64() && source["directory"].is_string(), "{source}");
    assert_eq!(*copy, json!({"streams": 1, "records": 2}));
    assert_eq!(reports("second"), first[1..]);
}

/// EXTRACTION-1.
#[test]
fn salvage_leaves_holes_at_the_lost_offsets() {
    let place = Place::new();
    place.change(&NO_PACKING, |log| {
        fill(log, "s", 0..40);
        log.checkpoint().unwrap();
        log.delete("s").unwrap();
    });
    for offset in [0, 17, 39] {
        damage_record(&place.path("backup"), offset);
    }
    let said = place.restore("--stream s --keep-offsets --confirm", 1);
    assert!(said.contains("use --salvage"), "{said}");
    assert_eq!(place.run("stream list"), "");

    let said = place.restore("--stream s --keep-offsets --confirm --salvage", 1);
    for offsets in ["0..1", "17..18", "39..40"] {
        assert!(said.contains(&format!("at the offsets {offsets}:")), "{said}");
    }
    assert_eq!(place.offsets("s"), Vec::from_iter((1..17).chain(18..39)));
    assert_eq!(place.next_offset("s"), 40);
    place.append("s", 0..1);
}

#[test]
fn salvage_reads_the_intact_frames_of_a_compressed_object() {
    let place = Place::new();
    place.change(&[], |log| fill(log, "s", 0..40));
    let path = &objects(&place.path("backup"))[1];
    let mut bytes = fs::read(path).unwrap();
    assert!(bytes.starts_with(b"CLpk"));
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();

    place.restore("--stream s --as dense --salvage", 1);
    let records = place.run("read --stream dense");
    let lost = (0..40).filter(|offset| !records.contains(&body(*offset))).count();
    assert!((1..=5).contains(&lost) && records.lines().count() == 40 - lost, "{lost}");
}

/// LOSSES-1, UNSEEN-1.
#[test]
fn damage_counts_only_if_it_may_hide_records() {
    let place = Place::new();
    place.change(&NO_PACKING, |log| {
        fill(log, "other", 100..130);
        fill(log, "early", 0..2);
        log.delete("early").unwrap();
        fill(log, "existing", 0..2);
        fill(log, "open", 0..1);
        fill(log, "open", 50..51);
        log.delete("open").unwrap();
    });
    let url = &place.path("backup");
    fs::remove_file(&objects(url)[0]).unwrap();
    damage_record(url, 50);

    let said = place.restore("--stream early --keep-offsets", 0);
    assert!(said.contains("warning: the backup is corrupt"), "{said}");
    assert_eq!(place.offsets("early"), [0, 1]);
    // Nothing shows whether the damaged batch has a last record.
    let said = place.restore("--stream open --keep-offsets --salvage", 1);
    assert!(said.contains("may be missing"), "{said}");
    assert_eq!(place.offsets("open"), [0]);
    // The missing object may have had a predecessor.
    let said = place.restore("--stream existing --as copy", 1);
    assert!(said.contains("another generation") && said.contains("use --to-"), "{said}");
}

#[test]
fn pruned_live_records_are_no_success() {
    let place = Place::new();
    for offsets in [0..30, 30..60] {
        place.change(&[], |log| {
            fill(log, "s", offsets);
            log.checkpoint().unwrap();
        });
    }
    let change_newest_checkpoint = |change: fn(&mut Checkpoint)| {
        let path = place.path("backup/manifest.json");
        let mut manifest = Manifest::decode(&fs::read(&path).unwrap()).unwrap();
        change(manifest.spans[0].checkpoints.last_mut().unwrap());
        fs::write(&path, manifest.encode()).unwrap();
    };
    // Version 0.1.5 pruned all segments before the checkpoint, as if the log had dropped them.
    change_newest_checkpoint(|newest| newest.first_lsn = newest.lsn);
    stdout_of(backup("prune", place.path("backup")).args(["--keep", "1", "--confirm"]));
    change_newest_checkpoint(|newest| newest.first_lsn = 1);
    let said = place.restore("--stream s --keep-offsets --confirm", 1);
    let offsets = place.offsets("s");
    assert_eq!(offsets, Vec::from_iter(offsets[0]..60));
    let warning = format!("the backup lacks {} records of \"s\"", offsets[0]);
    assert!(said.contains(&warning), "{said}");
}

#[test]
fn records_in_a_gap_are_no_success() {
    let place = Place::new();
    place.change(&[], |log| {
        fill(log, "gone", 0..3);
        log.delete("gone").unwrap();
        fill(log, "s", 0..3);
    });
    place.change(&[], |log| {
        for offsets in [3..50, 50..55] {
            fill(log, "s", offsets);
            log.checkpoint().unwrap();
        }
        log.log().trim(log.info("s").unwrap().last_lsn).unwrap();
    });
    let listed = object(&mut backup("list", place.path("backup")), 0);
    assert_eq!(listed["ranges"].as_array().unwrap().len(), 2, "{listed}");

    let said = place.restore("--stream s --keep-offsets", 1);
    assert!(said.contains("has a gap"), "{said}");
    assert_eq!(place.offsets("s").last(), Some(&54));
    place.restore("--stream gone --keep-offsets", 0);
    assert_eq!(place.offsets("gone"), [0, 1, 2]);
}

#[test]
fn a_branch_comes_back_with_the_records_of_its_deleted_source() {
    let place = Place::new();
    place.change(&[], |log| {
        fill(log, "source", 0..3);
        log.append("source", &["not inherited"]).unwrap();
        let branch = StreamAppend::to("s").creating_new(StreamSettings::default());
        log.append_all(&[branch.branching("source", Some(3))]).unwrap();
        log.delete("source").unwrap();
        fill(log, "s", 3..5);
    });
    place.restore("--stream s --keep-offsets", 0);
    assert_eq!(place.offsets("s"), Vec::from_iter(0..5));
}

#[test]
fn further_copies_continue_at_the_point_of_the_directory() {
    let place = Place::new();
    let end_lsn = place.change(&[], |log| fill(log, "s", 0..2));
    place.change(&[], |log| fill(log, "s", 2..4));
    place.restore(&format!("--stream s --as first --to-lsn {end_lsn}"), 0);
    let said = place.restore("--stream s --as second", 0);
    assert!(said.contains("use an empty --dir"), "{said}");
    assert_eq!(place.offsets("second"), [0, 1]);

    fs::remove_dir_all(place.path("scratch")).unwrap();
    let mut whole = restore(&place.path("scratch"), place.path("backup"));
    stdout_of(whole.args(["--to-lsn", &end_lsn.to_string()]));
    place.restore("--stream s --as exact --keep-offsets", 0);
    assert_eq!(place.offsets("exact"), [0, 1, 2, 3]);
    fs::remove_dir_all(place.path("backup")).unwrap();
    place.restore("--stream s --as third", 0);
    assert_eq!(place.offsets("third"), [0, 1]);
}

#[test]
#[ignore = "long"]
fn streams_that_exceed_the_memory_leave_no_files() {
    let place = Place::new();
    place.change(&[], |log| {
        for first in (0..600).step_by(5) {
            let bodies: Vec<_> = (first..first + 5).map(body).collect();
            let parts = ["a/x", "a/y"].map(|name| {
                StreamAppend::to(name).creating(StreamSettings::default()).records(&bodies)
            });
            log.append_all(&parts).unwrap();
        }
    });
    let abandoned = place.path("scratch/restore-records-killed");
    fs::create_dir_all(&abandoned).unwrap();
    fs::write(abandoned.join("lock"), "").unwrap();

    place.restore("--stream a/ --keep-offsets", 0);
    for stream in ["a/x", "a/y"] {
        assert_eq!(place.offsets(stream), Vec::from_iter(0..600));
    }
    let entries = fs::read_dir(place.path("scratch")).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["backups.json", "restore-point-end"]);
}
