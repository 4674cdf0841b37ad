//! What may happen between the scan that finds a trim or a deletion, and its append.

use std::ops::Range;

use cairnlog_engine::Config;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::{DueOperation, ReplicaStreams, StreamSubmission, StreamUse};
use cairnlog_engine::streams::{StreamAppend, StreamSettings};

use crate::common::replicas::{LOG, Node};

/// A leader whose test decides when it commits, scans, and applies the results of a scan.
struct Leader {
    node: Node,
    streams: ReplicaStreams,
}

impl Leader {
    /// The stream `a` has these settings, and three committed records of 10 bytes each.
    fn with(settings: StreamSettings) -> Leader {
        Leader::on(Node::new(1, LOG), settings)
    }

    fn on(node: Node, settings: StreamSettings) -> Leader {
        node.lead(1);
        ReplicaStreams::switch_on(&node.replica).unwrap();
        let streams = ReplicaStreams::open(&node.replica).unwrap();
        streams.lead(Epoch::new(1)).unwrap();
        let leader = Leader { node, streams };
        leader.submit(StreamAppend::to_log().resuming_expiry());
        leader.submit(StreamAppend::to("a").creating(settings).records(&["0123456789"; 3]));
        leader.commit();
        leader
    }

    fn submit(&self, part: StreamAppend<'_>) {
        let mut parts = [part];
        self.streams.prepare(&mut parts).unwrap();
        self.submit_prepared(&parts);
    }

    fn submit_prepared(&self, parts: &[StreamAppend<'_>]) {
        let submitted = self.streams.submit(self.streams.led(), parts, None);
        assert!(matches!(submitted, Ok(StreamSubmission::New(..))), "{submitted:?}");
    }

    fn commit(&self) {
        self.node.replica.set_commit_lsn(self.node.log().sync().unwrap());
        self.streams.follow().unwrap();
    }

    /// Starts another epoch, which knows nothing of the last one's memory.
    fn lead_again(&self) {
        self.node.replica.follow();
        self.node.lead(2);
        self.streams.lead(Epoch::new(2)).unwrap();
        self.commit();
        self.scan();
    }

    /// Counts as a read over HTTP. Returns whether it was logged.
    fn note_read(&self) -> bool {
        let is_logged = self.streams.note_use(self.streams.led(), "a", StreamUse::Read).unwrap();
        self.commit();
        is_logged
    }

    fn pass_seconds(&self, seconds: u64) {
        self.node.disk.pass_ms(seconds * 1000);
    }

    fn scan(&self) -> Vec<DueOperation> {
        self.streams.due().unwrap()
    }

    fn apply(&self, operations: &[DueOperation]) {
        for operation in operations {
            self.streams.submit_due(self.streams.led(), operation).unwrap();
        }
        self.commit();
    }

    /// The sequence numbers of a stream, after a check that all its records can be read.
    fn readable(&self, name: &str) -> Option<Range<u64>> {
        let sequences = self.streams.info(name).0.ok()?.sequences;
        let records = self.streams.read(name, sequences.start).unwrap();
        assert!(records.map(|record| record.unwrap().sequence).eq(sequences.clone()));
        Some(sequences)
    }
}

fn keep_for(seconds: u64) -> StreamSettings {
    StreamSettings::default().retain_seconds(seconds)
}

#[test]
fn a_record_in_flight_outlives_the_older_ones() {
    for is_durable in [false, true] {
        let leader = Leader::with(keep_for(60));
        leader.pass_seconds(90);
        leader.submit(StreamAppend::to("a").records(&["new", "newer"]));
        if is_durable {
            leader.node.log().sync().unwrap();
        }
        leader.apply(&leader.scan());
        assert_eq!(leader.readable("a"), Some(3..5));

        leader.pass_seconds(90);
        leader.apply(&leader.scan());
        assert_eq!(leader.readable("a"), Some(5..5));
    }
}

#[test]
fn refused_records_do_not_count_for_a_size_limit() {
    let leader = Leader::with(StreamSettings::default().retain_bytes(100));
    let disk = &leader.node.disk;
    disk.set_copy_on_write(true);
    disk.set_free_bytes(Some(0));
    leader.submit(StreamAppend::to("a").records(&[[7; 80]; 4]));
    let operations = leader.scan();
    leader.node.log().sync().expect_err("the disk is full");
    disk.set_free_bytes(None);
    leader.pass_seconds(5);
    leader.apply(&operations);
    assert_eq!(leader.readable("a"), Some(0..3));
}

/// Runs `meanwhile` between scan and apply, for each setting that removes something from `a`.
/// Asserts that this leaves three records.
fn assert_cancels(meanwhile: impl Fn(&Leader, StreamSettings)) {
    let no_limit = StreamSettings::default;
    for limit in [keep_for(60), no_limit().retain_bytes(5), no_limit().expire_idle_seconds(60)] {
        let leader = Leader::with(limit.clone());
        leader.pass_seconds(90);
        leader.apply(&leader.scan());
        assert_ne!(leader.readable("a"), Some(0..3), "nothing is due with {limit:?}");

        let leader = Leader::with(limit.clone());
        leader.pass_seconds(90);
        let operations = leader.scan();
        meanwhile(&leader, limit.clone());
        leader.apply(&operations);
        assert_eq!(leader.readable("a"), Some(0..3), "{limit:?}");
    }
}

#[test]
fn a_decision_does_not_reach_the_successor_of_a_stream() {
    assert_cancels(|leader, limit| {
        // The leader refuses this if it deletes the stream as idle first.
        let deletion = [StreamAppend::to("a").deleting()];
        leader.streams.submit(leader.streams.led(), &deletion, None).unwrap();
        leader.submit(StreamAppend::to("a").creating_new(limit).records(&["x"; 3]));
    });
}

#[test]
fn a_wider_limit_cancels_a_trim() {
    let by_size = |bytes: u64| StreamSettings::default().retain_bytes(bytes);
    for (narrow, wide) in [(keep_for(60), keep_for(600)), (by_size(5), by_size(500))] {
        let leader = Leader::with(narrow);
        leader.pass_seconds(90);
        let operations = leader.scan();
        assert_eq!(operations.len(), 1);
        leader.submit(StreamAppend::to("a").setting(wide));
        leader.apply(&operations);
        assert_eq!(leader.readable("a"), Some(0..3));
    }
}

#[test]
fn a_decision_ends_with_its_epoch() {
    assert_cancels(|leader, _| leader.lead_again());
}

#[test]
fn removing_an_idle_limit_cancels_the_deletion() {
    let leader = Leader::with(StreamSettings::default().expire_idle_seconds(60));
    leader.lead_again();
    leader.pass_seconds(90);
    let operations = leader.scan();
    assert_eq!(operations.len(), 1);
    leader.submit(StreamAppend::to("a").setting(StreamSettings::default()));
    leader.apply(&operations);
    assert_eq!(leader.readable("a"), Some(0..3));
}

#[test]
fn the_next_leader_allows_for_a_read_that_was_not_logged() {
    let leader = Leader::with(StreamSettings::default().expire_idle_seconds(80_000));
    leader.scan();
    leader.pass_seconds(9000);
    assert!(!leader.note_read());
    leader.lead_again();
    leader.pass_seconds(79_000);
    leader.apply(&leader.scan());
    assert_eq!(leader.readable("a"), Some(0..3));

    leader.pass_seconds(3000);
    leader.apply(&leader.scan());
    assert_eq!(leader.readable("a"), None);
}

#[test]
fn the_commits_of_a_consumer_do_not_keep_reads_out_of_the_log() {
    let leader = Leader::with(StreamSettings::default().expire_idle_seconds(800));
    leader.pass_seconds(200);
    leader.submit(StreamAppend::to("a").committing("mailer", 1));
    assert!(leader.note_read());
    assert!(!leader.note_read());
}

/// EXPIRY-6.
#[test]
fn retention_reaches_the_streams_after_many_busy_ones() {
    let leader = Leader::with(StreamSettings::default());
    let names: Vec<String> = (0..2300).map(|number| format!("busy/{number}")).collect();
    for _ in 0..3 {
        for some in names.chunks(50) {
            for name in some {
                leader.submit(StreamAppend::to(name).creating(keep_for(10)).record("x"));
            }
            leader.commit();
        }
        leader.pass_seconds(20);
        leader.scan().chunks(50).for_each(|operations| leader.apply(operations));
    }
    for name in &names {
        assert!(leader.streams.info(name).0.unwrap().sequences.start > 0, "{name}");
    }
}

/// EXPIRY-9.
#[test]
fn a_full_disk_gets_a_whole_round_without_pauses() {
    let node = Node::open_with(1, SimDisk::new(1), long_segments());
    node.disk.stop_clocks();
    let leader = Leader::on(node, StreamSettings::default());
    for number in 0..1200 {
        leader.submit(StreamAppend::to(&format!("s{number}")).creating(keep_for(10)).record("x"));
        if number % 100 == 99 {
            leader.commit();
        }
    }
    leader.pass_seconds(20);
    assert_eq!([leader.scan().len(), leader.scan().len()], [1000, 200]);

    leader.node.fill_up_to_last_segment();
    leader.commit();
    leader.pass_seconds(1);
    assert_eq!([leader.scan().len(), leader.scan().len()], [1200, 0]);
}

fn long_segments() -> Config {
    let mut config = Config::with_segment_bytes(1 << 20);
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config
}

#[test]
fn the_lookup_for_a_trim_does_not_reach_the_successor_of_a_stream() {
    let leader = Leader::with(StreamSettings::default());
    leader.submit(StreamAppend::to("b").creating(StreamSettings::default()).records(&["x"; 3]));
    leader.commit();
    let mut trim = [StreamAppend::to("b").trimming(1)];
    leader.streams.prepare(&mut trim).unwrap();

    // The records of this successor are older than those that the lookup has seen.
    leader.submit(StreamAppend::to("b").deleting());
    leader.submit(StreamAppend::to("b").creating(StreamSettings::default()).branching("a", None));
    leader.submit_prepared(&trim);
    leader.commit();
    assert_eq!(leader.readable("b"), Some(1..3));
}

#[test]
fn the_lookup_for_a_branch_does_not_reach_the_successor_of_its_source() {
    let leader = Leader::with(StreamSettings::default());
    let new_stream = |name| StreamAppend::to(name).creating(StreamSettings::default());
    let mut branch = [new_stream("b").branching("a", Some(2))];
    leader.streams.prepare(&mut branch).unwrap();

    leader.submit(StreamAppend::to("a").deleting());
    leader.submit(new_stream("a").records(&["x"; 3]));
    leader.submit_prepared(&branch);
    leader.commit();
    assert_eq!(leader.readable("b"), Some(0..2));
}

#[test]
fn a_search_by_time_does_not_pass_a_record_in_flight() {
    let leader = Leader::with(StreamSettings::default());
    let time_ms = leader.node.disk.now_ms() + 5000;
    leader.pass_seconds(10);
    leader.submit(StreamAppend::to("a").record("new"));
    assert_eq!(leader.streams.sequence_at_time("a", time_ms), Ok(3));
}

#[test]
fn a_trim_that_finds_no_capacity_goes_first() {
    let leader = Leader::with(keep_for(60));
    leader.node.disk.stop_clocks();
    leader.pass_seconds(90);
    let operations = leader.scan();
    // Trims may use space that records may not, so fill the log with trims that remove nothing.
    let load = [StreamAppend::to("a").trimming(0)];
    let submit = || leader.streams.submit(leader.streams.led(), &load, None).unwrap();
    assert!((0..20_000).any(|_| matches!(submit(), StreamSubmission::NoRoom)));
    leader.apply(&operations);
    assert_eq!(leader.readable("a"), Some(0..3), "the log had no capacity");
    leader.apply(&leader.scan());
    assert_eq!(leader.readable("a"), Some(3..3));
}

#[test]
fn a_checkpoint_ahead_of_the_known_commit_costs_no_record() {
    let mut leader = Leader::with(keep_for(60));
    leader.pass_seconds(90);
    leader.submit(StreamAppend::to("a").record("new"));
    leader.node.log().sync().unwrap();
    let saved = leader.streams.begin_saving();
    leader.node.log().checkpoint(saved.lsn(), |out| saved.write(out)).unwrap();
    drop(saved);

    // As after a crash, which makes a replica forget the newest commits.
    leader.streams = ReplicaStreams::open(&leader.node.replica).unwrap();
    leader.streams.lead(Epoch::new(1)).unwrap();
    for _ in 0..2 {
        leader.apply(&leader.scan());
        leader.pass_seconds(2);
    }
    assert_eq!(leader.readable("a"), Some(3..4));
}

/// STREAMS-2.
#[test]
fn a_durable_record_is_not_read_before_its_commit() {
    let leader = Leader::with(StreamSettings::default());
    leader.submit(StreamAppend::to("a").record("new"));
    leader.node.log().sync().unwrap();
    let records = leader.streams.read("a", 0).unwrap();
    assert!(records.map(|record| record.unwrap().sequence).eq(0..3));

    leader.commit();
    assert_eq!(leader.readable("a"), Some(0..4));
}

impl Leader {
    fn limit_to(&self, name: &str, bytes: u64) {
        self.submit(StreamAppend::to(name).setting(StreamSettings::default().retain_bytes(bytes)));
        self.commit();
    }

    /// Appends ten batches, each with ten records of this length.
    fn append_hundred(&self, name: &str, bytes: usize) {
        let record = "x".repeat(bytes);
        for _ in 0..10 {
            self.submit(StreamAppend::to(name).records(&[record.as_str(); 10]));
            self.commit();
        }
    }

    fn readable_after_a_round(&self, name: &str) -> Option<Range<u64>> {
        self.pass_seconds(2);
        self.apply(&self.scan());
        self.readable(name)
    }
}

/// EXPIRY-7.
#[test]
fn a_new_size_limit_applies_to_stored_records() {
    for old_limit in [None, Some(1_u64 << 30)] {
        let leader = Leader::with(StreamSettings::default().retain_bytes(old_limit));
        // The average length says nothing about the newest records.
        leader.append_hundred("a", 100);
        leader.append_hundred("a", 10);
        leader.limit_to("a", 1550);
        assert_eq!(leader.readable_after_a_round("a"), Some(97..203));
        assert_eq!(leader.readable_after_a_round("a"), Some(97..203));

        leader.append_hundred("a", 3);
        assert_eq!(leader.readable_after_a_round("a"), Some(100..303));
        leader.limit_to("a", 100);
        assert_eq!(leader.readable_after_a_round("a"), Some(269..303));
    }
}

#[test]
fn stored_records_count_once_a_stream_reaches_its_new_limit() {
    let leader = Leader::with(StreamSettings::default());
    leader.append_hundred("a", 10);
    leader.limit_to("a", 1505);
    assert_eq!(leader.readable_after_a_round("a"), Some(0..103));
    leader.append_hundred("a", 10);
    assert_eq!(leader.readable_after_a_round("a"), Some(52..203));
}

#[test]
fn the_next_leader_applies_a_size_limit_that_was_raised_and_repeated() {
    let leader = Leader::with(StreamSettings::default());
    leader.append_hundred("a", 10);
    for bytes in [55, 205, 205] {
        leader.limit_to("a", bytes);
    }
    leader.lead_again();
    assert_eq!(leader.readable_after_a_round("a"), Some(82..103));
}

#[test]
fn a_new_size_limit_of_a_branch_counts_only_its_records() {
    let leader = Leader::with(StreamSettings::default());
    leader.append_hundred("a", 10);
    let branch = StreamAppend::to("b").creating_new(StreamSettings::default());
    leader.submit(branch.branching("a", Some(50)));
    leader.append_hundred("b", 1);
    leader.limit_to("b", 205);
    assert_eq!(leader.readable_after_a_round("b"), Some(39..150));
    assert_eq!(leader.readable("a"), Some(0..103));
}
