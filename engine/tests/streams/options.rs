//! The options and notes of streams, and the deletion of empty streams.

use cairnlog_engine::Log;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::{DueOperation, ReplicaStreams, StreamSubmission};
use cairnlog_engine::streams::{
    OptionsChange, StreamAppend, StreamError, StreamLog, StreamSettings, TimestampMode,
};

use super::{configure, create, open, remove_checkpoints_and_index};
use crate::common::replicas::{LOG, Node};
use crate::common::{config, sim};

const EPOCH: Epoch = Epoch::new(1);

fn deleting_after(seconds: u64) -> OptionsChange {
    OptionsChange::default().delete_empty_seconds(seconds)
}

/// Lets time pass, and returns the streams that are left besides `clock`.
fn left_after(disk: &SimDisk, log: &StreamLog, seconds: u64) -> Vec<String> {
    for step_ms in [seconds * 1000, 1000, 1000] {
        disk.pass_ms(step_ms);
        log.append("clock", &["tick"]).unwrap();
    }
    let names = log.list("", None, 9).unwrap().into_iter().map(|info| info.name);
    names.filter(|name| name != "clock").collect()
}

#[test]
fn a_change_keeps_the_options_that_it_does_not_name() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    let first = deleting_after(60).timestamps(TimestampMode::Arrival);
    configure(&log, "a", first.note("kept", "1").note("removed", "2")).unwrap();
    let second = OptionsChange::default().uncapped(true).delete_empty_seconds(None);
    configure(&log, "a", second.remove_note("removed")).unwrap();
    log.set("a", StreamSettings::default().retain_bytes(1 << 20)).unwrap();
    let branch = StreamAppend::to("b").creating_new(StreamSettings::default());
    log.append_all(&[branch.branching("a", None)]).unwrap();
    log.close().unwrap();
    for _ in 0..2 {
        let log = open(&disk);
        let options = log.info("a").unwrap().options;
        assert_eq!((options.timestamps, options.uncapped), (TimestampMode::Arrival, true));
        assert_eq!(options.delete_empty_seconds, None);
        assert_eq!(options.notes, [("kept".to_owned(), "1".to_owned())].into());
        assert!(log.info("b").unwrap().options.is_default());
        log.close().unwrap();
        remove_checkpoints_and_index(&disk);
    }
}

#[test]
fn notes_have_limits() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    let note = |name: &str, bytes| OptionsChange::default().note(name, "x".repeat(bytes));
    for name in ["1", "2", "3", "4", "5", "6", "7"] {
        configure(&log, "a", note(name, 4096)).unwrap();
    }
    for (change, limit) in [
        (note("8", 4097), "limit of 4096 bytes"),
        (note("", 1), "1 to 128 bytes"),
        (note(&"n".repeat(129), 1), "1 to 128 bytes"),
        (note("8", 1).note("9", ""), "limit of 8"),
    ] {
        let error = configure(&log, "a", change).unwrap_err();
        assert!(error.to_string().contains(limit), "{error}");
    }
    configure(&log, "a", note("8", 0).note("9", "").remove_note("1")).unwrap();
}

#[test]
fn only_an_empty_stream_is_deleted() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock", "empty", "full", "kept", "trimmed"]);
    for name in ["empty", "full", "kept", "trimmed"] {
        configure(&log, name, deleting_after(60)).unwrap();
    }
    log.append("full", &["x"]).unwrap();
    assert_eq!(left_after(&disk, &log, 30), ["empty", "full", "kept", "trimmed"]);
    configure(&log, "kept", OptionsChange::default().delete_empty_seconds(None)).unwrap();
    log.append("trimmed", &["x"]).unwrap();
    log.trim("trimmed", 1).unwrap();
    assert_eq!(left_after(&disk, &log, 40), ["full", "kept", "trimmed"]);
    assert_eq!(left_after(&disk, &log, 40), ["full", "kept"]);
}

#[test]
fn a_stream_that_retention_has_emptied_is_deleted() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.retain_bytes = Some(4 * config.segment_bytes);
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    create(&log, &["clock", "a"]);
    configure(&log, "a", deleting_after(60)).unwrap();
    log.append("a", &["x"]).unwrap();
    assert_eq!(left_after(&disk, &log, 100), ["a"]);
    while log.log().first_lsn().get() < 20 {
        log.append("clock", &["x".repeat(3000)]).unwrap();
    }
    // The age of its last use is unknown now, so the limit begins again (EXPIRY-8).
    assert_eq!(left_after(&disk, &log, 1), ["a"]);
    assert_eq!(left_after(&disk, &log, 60), [""; 0]);
}

#[test]
fn empty_streams_stay_after_a_rollback_until_expiry_is_resumed() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock", "a"]);
    configure(&log, "a", deleting_after(60)).unwrap();
    assert_eq!(left_after(&disk, &log, 1), ["a"]);
    let cut_lsn = log.log().end_lsn();
    log.append("a", &["x"]).unwrap();
    log.close().unwrap();
    let (plain, _) = Log::open_on(sim(&disk), config()).unwrap();
    plain.truncate(cut_lsn).unwrap();
    plain.close().unwrap();

    let log = open(&disk);
    assert_eq!(left_after(&disk, &log, 100), ["a"]);
    log.resume_expiry().unwrap();
    assert_eq!(left_after(&disk, &log, 1), [""; 0]);
}

/// A leader whose test decides when it scans for expired streams, and when it deletes them.
struct Leader {
    node: Node,
    streams: ReplicaStreams,
}

impl Leader {
    /// The stream `a` has one record of an hour ago, and is deleted a minute after its last use.
    fn new() -> Leader {
        let node = Node::new(1, LOG);
        node.lead(EPOCH.get());
        let streams = ReplicaStreams::open(&node.replica).unwrap();
        ReplicaStreams::switch_on(&node.replica).unwrap();
        streams.lead(EPOCH).unwrap();
        let leader = Leader { node, streams };
        let part = StreamAppend::to("a").creating(StreamSettings::default()).record("old");
        leader.submit(part.configuring(deleting_after(60)));
        leader.submit(StreamAppend::to_log().resuming_expiry());
        leader.node.replica.set_commit_lsn(leader.node.log().sync().unwrap());
        leader.node.disk.pass_ms(3_600_000);
        leader
    }

    fn submit(&self, part: StreamAppend<'_>) {
        let mut parts = [part];
        self.streams.prepare(&mut parts).unwrap();
        let submitted = self.streams.submit(EPOCH, &parts, None);
        assert!(matches!(submitted, Ok(StreamSubmission::New(..))), "{submitted:?}");
    }

    /// Trims the record, and returns the deletion that the next scan finds.
    fn trim_and_scan(&self) -> DueOperation {
        self.submit(StreamAppend::to("a").trimming(1));
        self.streams.due().unwrap().pop().expect("the stream is empty and unused")
    }

    fn info_after(&self, deletion: &DueOperation) -> Result<std::ops::Range<u64>, StreamError> {
        self.streams.submit_due(EPOCH, deletion).unwrap();
        self.streams.info("a").0.map(|info| info.sequences)
    }
}

#[test]
fn an_append_cancels_the_deletion_of_an_empty_stream() {
    let leader = Leader::new();
    assert!(leader.info_after(&leader.trim_and_scan()).is_err(), "nothing has cancelled it");

    let leader = Leader::new();
    let deletion = leader.trim_and_scan();
    leader.submit(StreamAppend::to("a").record("new"));
    assert_eq!(leader.info_after(&deletion), Ok(1..2));
}

#[test]
fn a_refused_trim_cancels_the_deletion_of_an_empty_stream() {
    let leader = Leader::new();
    let disk = &leader.node.disk;
    disk.set_copy_on_write(true);
    disk.set_free_bytes(Some(0));
    let deletion = leader.trim_and_scan();
    leader.node.log().sync().expect_err("the disk is full");
    disk.set_free_bytes(None);
    assert_eq!(leader.info_after(&deletion), Ok(0..1));
}
