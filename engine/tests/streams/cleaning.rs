//! The passes of the cleaner, what may happen between their steps, and their turns.
//!
//! In the texts that stand for records, `a` is a value of key `a`, `A` its tombstone, and `-` a
//! record without a key.

use std::time::Duration;

use cairnlog_engine::Log;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::offline::repair_on;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::{
    Cleaner, CleaningLimits, CleaningStep, DueOperation, ReplicaStreams, StreamSubmission,
};
use cairnlog_engine::streams::{
    KeyOptions, NewRecord, OptionsChange, StreamAppend, StreamLog, StreamRecords, StreamSettings,
};
use cairnlog_format::segment::parse_file_name;

use super::{open, remove_checkpoints_and_index};
use crate::common::replicas::{LOG, Node, replica_config};
use crate::common::{config, config_of, sim, within};

const DAY_SECONDS: u64 = 24 * 3600;

fn keys(lag_seconds: u64) -> OptionsChange {
    let options = KeyOptions::default().lag_seconds(lag_seconds).tombstone_seconds(100);
    OptionsChange::default().keys(options)
}

fn records<'a>(name: &'a str, letters: &str) -> StreamAppend<'a> {
    const KEYS: &str = "abcdefgh";
    let mut part = StreamAppend::to(name);
    for letter in letters.chars() {
        let record =
            if letter.is_uppercase() { NewRecord::tombstone() } else { NewRecord::new("value") };
        part = match KEYS.find(letter.to_ascii_lowercase()) {
            Some(index) => part.whole(record.key(&KEYS[index..=index])),
            None => part.whole(record),
        };
    }
    part
}

fn new_stream<'a>(name: &'a str, letters: &str) -> StreamAppend<'a> {
    records(name, letters).creating_new(StreamSettings::default()).configuring(keys(0))
}

fn sequences(records: StreamRecords) -> Vec<u64> {
    records.map(|record| record.expect("it is readable").sequence).collect()
}

fn small_limits() -> CleaningLimits {
    CleaningLimits {
        records_per_step: 1,
        ranges_per_operation: 1,
        due_records_min: 3,
        ..CleaningLimits::default()
    }
}

/// A leader whose test decides when it takes steps and commits.
struct Leader {
    node: Node,
    streams: ReplicaStreams,
    cleaner: Cleaner,
}

impl Leader {
    /// The stream `s` has these committed records.
    fn with(letters: &str) -> Leader {
        Leader::on(Node::new(1, LOG), letters)
    }

    fn on(node: Node, letters: &str) -> Leader {
        node.disk.stop_clocks();
        node.lead(1);
        ReplicaStreams::switch_on(&node.replica).expect("the disk works");
        let streams = ReplicaStreams::open(&node.replica).expect("the log is new");
        streams.lead(Epoch::new(1)).expect("it leads");
        let leader = Leader { node, streams, cleaner: Cleaner::new(small_limits()) };
        leader.submit(StreamAppend::to_log().resuming_expiry());
        leader.append(new_stream("s", letters));
        leader
    }

    fn submit(&self, part: StreamAppend<'_>) {
        let mut parts = [part];
        self.streams.prepare(&mut parts).expect("the disk works");
        let submitted = self.streams.submit(self.streams.led(), &parts, None);
        assert!(matches!(submitted, Ok(StreamSubmission::New(..))), "{submitted:?}");
    }

    fn append(&self, part: StreamAppend<'_>) {
        self.submit(part);
        self.commit();
    }

    fn commit(&self) {
        self.node.replica.set_commit_lsn(self.node.log().sync().expect("the disk works"));
        self.streams.follow().expect("the disk works");
    }

    fn pass_seconds(&self, seconds: u64) {
        self.node.disk.pass_ms(seconds * 1000);
    }

    fn request(&mut self) {
        self.cleaner.request(&self.streams, "s").expect("it exists");
    }

    /// The next step that is more than work. The jobs of the log have any error.
    fn work(&mut self) -> CleaningStep {
        let mut steps = (0..10_000).filter_map(|_| self.cleaner.step(&self.streams).ok());
        steps.find(|step| !matches!(step, CleaningStep::Worked)).expect("the work ends")
    }

    fn proposed(&mut self) -> DueOperation {
        match self.work() {
            CleaningStep::Submit(due) => due,
            other => panic!("{other:?}: {:?}", self.node.log().jobs()),
        }
    }

    fn admit(&self, due: &DueOperation) {
        assert_eq!(self.streams.try_submit_due(self.streams.led(), due), Ok(true));
    }

    /// Runs up to the end of one pass. Returns whether there was one, and it has succeeded.
    fn run(&mut self) -> bool {
        for _ in 0..1000 {
            match self.work() {
                CleaningStep::Submit(due) => self.admit(&due),
                CleaningStep::AwaitCommit => self.commit(),
                CleaningStep::Pause { ms } => self.node.disk.pass_ms(ms),
                step => return matches!(step, CleaningStep::Done { .. }),
            }
        }
        panic!("the pass does not end");
    }

    fn clean(&mut self) -> Vec<u64> {
        self.request();
        assert!(self.run(), "{:?}", self.node.log().jobs());
        self.kept("s")
    }

    fn kept(&self, name: &str) -> Vec<u64> {
        let start = self.streams.info(name).0.expect("it exists").sequences.start;
        sequences(self.streams.read(name, start).expect("it exists"))
    }

    fn problem(&self) -> Option<String> {
        self.node.log().jobs().iter().find(|job| job.name == "key_cleaning")?.problem()
    }
}

/// PASS-1.
#[test]
fn a_pass_ends_after_the_last_record_that_it_has_mapped() {
    let mut leader = Leader::with("a-a-b");
    leader.append(StreamAppend::to("s").configuring(keys(10)));
    assert_eq!(leader.clean(), [0, 1, 2, 3, 4]);
    leader.pass_seconds(11);
    leader.append(records("s", "A"));
    leader.submit(records("s", "b"));
    assert_eq!(leader.clean(), [1, 2, 3, 4, 5, 6]);
    assert_eq!(leader.streams.info("s").0.unwrap().cleaned_sequence, 5);
    leader.pass_seconds(11);
    assert_eq!(leader.clean(), [1, 3, 5, 6]);
}

#[test]
fn a_stream_stays_due_after_a_full_map() {
    let mut leader = Leader::with("abcdabcd");
    leader.cleaner = Cleaner::new(CleaningLimits { keys_max: 2, ..small_limits() });
    for pass in 1..=4 {
        assert!(leader.run() && !leader.run());
        assert_eq!(leader.streams.info("s").0.unwrap().cleaned_sequence, 2 * pass);
        leader.pass_seconds(2);
    }
    assert!(!leader.run());
    assert_eq!(leader.kept("s"), [4, 5, 6, 7]);
}

/// PASS-READER-1.
#[test]
fn a_pass_waits_for_a_trim_in_flight() {
    let mut leader = Leader::with("abAb-");
    leader.submit(StreamAppend::to("s").trimming(1));
    leader.request();
    assert!(matches!(leader.work(), CleaningStep::AwaitCommit));
    assert!(leader.run());
    assert_eq!(leader.kept("s"), [2, 3, 4]);
}

/// PASS-2.
#[test]
fn a_pass_outlives_a_trim_at_each_step() {
    for steps in 0..20 {
        let mut leader = Leader::with("cabbab");
        leader.request();
        for _ in 0..steps {
            leader.cleaner.step(&leader.streams).unwrap();
        }
        leader.append(StreamAppend::to("s").trimming(2));
        assert!(leader.run(), "after {steps} steps");
        assert_eq!(leader.kept("s"), [4, 5]);
    }
}

/// PROPOSAL-1.
#[test]
fn a_remove_is_admitted_only_if_nothing_has_changed() {
    let changes: [fn(&Leader); 3] = [
        |leader| leader.append(StreamAppend::to("s").configuring(keys(60))),
        |leader| {
            leader.append(StreamAppend::to("s").deleting());
            leader.append(new_stream("s", "abc"));
        },
        |leader| {
            leader.node.replica.follow();
            leader.node.lead(2);
            leader.streams.lead(Epoch::new(2)).unwrap();
            leader.commit();
            leader.streams.due().unwrap();
        },
    ];
    for change in changes {
        let mut leader = Leader::with("aaa");
        leader.request();
        let due = leader.proposed();
        change(&leader);
        let end_lsn = leader.node.log().end_lsn();
        leader.admit(&due);
        assert_eq!(leader.node.log().end_lsn(), end_lsn);
        assert!(matches!(leader.work(), CleaningStep::Cancelled));
    }
}

/// REMOVAL-2.
#[test]
fn each_remove_waits_for_the_one_before() {
    let mut leader = Leader::with("a-A-a");
    leader.request();
    // As if the log had no capacity.
    leader.proposed();
    let due = leader.proposed();
    leader.admit(&due);
    assert!(matches!(leader.work(), CleaningStep::AwaitCommit));
    leader.commit();
    assert_eq!(leader.kept("s"), [1, 2, 3, 4]);
    assert_eq!(leader.streams.info("s").0.unwrap().cleaned_sequence, 0);
    assert!(leader.run());
    assert_eq!(leader.kept("s"), [1, 3, 4]);
}

/// REMOVAL-2.
#[test]
fn a_remove_that_is_taken_back_ends_the_pass() {
    let mut leader = Leader::with("a-A-a");
    leader.request();
    let due = leader.proposed();
    leader.node.disk.set_copy_on_write(true);
    leader.node.disk.set_free_bytes(Some(0));
    leader.submit(records("s", "b"));
    leader.admit(&due);
    leader.node.log().sync().expect_err("the disk is full");
    assert!(matches!(leader.work(), CleaningStep::Cancelled));
    assert_eq!(leader.kept("s"), [0, 1, 2, 3, 4]);
}

/// PASS-3.
#[test]
fn the_time_of_a_tombstone_begins_when_its_value_is_removed() {
    let mut leader = Leader::with("abA-");
    leader.pass_seconds(1000);
    assert_eq!(leader.clean(), [1, 2, 3]);
    leader.pass_seconds(60);
    leader.append(records("s", "B-"));
    assert_eq!(leader.clean(), [2, 3, 4, 5]);
    leader.pass_seconds(60);
    assert_eq!(leader.clean(), [3, 4, 5]);
    assert!(!leader.run());
    leader.pass_seconds(101);
    assert!(leader.run());
    assert_eq!(leader.kept("s"), [3, 5]);
}

#[test]
fn a_stream_that_ends_with_a_tombstone_comes_to_rest() {
    let mut leader = Leader::with("aA");
    assert_eq!(leader.clean(), [1]);
    leader.pass_seconds(101);
    assert!(leader.run() && !leader.run());
    leader.pass_seconds(2 * DAY_SECONDS);
    assert!(!leader.run());

    leader.append(records("s", "b"));
    assert_eq!(leader.clean(), [1, 2]);
    leader.pass_seconds(101);
    assert_eq!(leader.clean(), [2]);
}

/// TURNS-1.
#[test]
fn a_busy_stream_does_not_starve_the_next_one() {
    let mut leader = Leader::with("aaaa");
    leader.append(new_stream("t", "aaaa"));
    for _ in 0..2 {
        assert!(leader.run());
        leader.append(records("s", "aaaa"));
        leader.pass_seconds(2);
    }
    assert_eq!(leader.kept("t"), [3]);
    leader.streams.keep_index().unwrap();
    assert_eq!(leader.streams.summary().cleaning_wait_ms, 4000);
}

#[test]
fn a_stream_is_due_when_it_has_doubled_or_after_a_day() {
    let mut leader = Leader::with("abc");
    for (letters, is_due) in [("de", true), ("aaaaa", false), ("a", true), ("a", false)] {
        assert!(!leader.run());
        leader.append(records("s", letters));
        leader.pass_seconds(2);
        assert_eq!(leader.run(), is_due, "{letters}");
    }
    leader.pass_seconds(DAY_SECONDS);
    assert!(leader.run());
    assert_eq!(leader.kept("s"), [1, 2, 3, 4, 11]);
}

/// TURNS-3.
#[test]
fn the_rest_of_a_burst_gets_one_pass_when_it_is_quiet_and_beyond_the_lag() {
    for (lag_seconds, wait_seconds) in [(0, 5), (60, 60)] {
        let mut leader = Leader::with("aaaa");
        if lag_seconds > 0 {
            leader.append(StreamAppend::to("s").configuring(keys(lag_seconds)));
        }
        leader.pass_seconds(lag_seconds + 1);
        assert!(leader.run());
        for _ in 0..2 {
            leader.append(records("s", "a"));
            leader.pass_seconds(wait_seconds - 1);
            assert!(!leader.run());
        }
        leader.pass_seconds(2);
        assert!(leader.run());
        assert_eq!(leader.kept("s"), [5]);

        leader.append(records("s", "a"));
        for _ in 0..2 {
            leader.pass_seconds(100);
            assert!(!leader.run());
        }
    }
}

/// TURNS-2 and TURNS-3.
#[test]
fn the_pass_after_a_burst_uses_the_share_of_daily_passes() {
    let mut config = replica_config();
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config.scrub_bytes_per_second = 1 << 20;
    let mut leader = Leader::on(Node::open_with(1, SimDisk::new(1), config), "aa");
    for _ in 0..20 {
        leader.append(StreamAppend::to("s").record(&[7_u8; 10_000]));
    }
    leader.append(new_stream("t", "aaaa"));
    assert!(leader.run() && leader.run() && !leader.run());
    leader.append(records("s", "a"));
    leader.append(records("t", "a"));
    leader.pass_seconds(6);
    assert!(leader.run() && !leader.run());
    leader.pass_seconds(6);
    assert!(leader.run());
    assert_eq!(leader.kept("t"), [4]);
}

/// TURNS-2.
#[test]
fn daily_passes_keep_their_rate_and_their_share_of_the_time() {
    let mut config = replica_config();
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config.scrub_bytes_per_second = 1 << 20;
    let mut leader = Leader::on(Node::open_with(1, SimDisk::new(1), config), "aa");
    leader.cleaner = Cleaner::new(CleaningLimits { due_records_min: 1000, ..small_limits() });
    for _ in 0..20 {
        leader.append(StreamAppend::to("s").record(&[7_u8; 10_000]));
    }
    leader.append(new_stream("t", "aa"));
    assert!(!leader.run());
    leader.streams.keep_index().unwrap();
    leader.pass_seconds(DAY_SECONDS + 1);

    let started_ms = leader.node.disk.elapsed_ms();
    assert!(leader.run());
    let spent_ms = leader.node.disk.elapsed_ms() - started_ms;
    assert!((300..400).contains(&spent_ms), "two reads of 200 kB took {spent_ms} ms");
    leader.node.disk.pass_ms(18 * spent_ms);
    assert!(!leader.run());
    leader.node.disk.pass_ms(spent_ms);
    assert!(leader.run());
    assert_eq!(leader.kept("t"), [1]);
}

/// TURNS-5.
#[test]
fn a_full_disk_ends_the_pauses_between_passes() {
    let mut config = config_of(1 << 20);
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config.scrub_bytes_per_second = 1 << 20;
    let mut leader = Leader::on(Node::open_with(1, SimDisk::new(1), config), "aa");
    leader.cleaner = Cleaner::new(CleaningLimits { due_records_min: 1000, ..small_limits() });
    for name in ["t", "u"] {
        leader.append(new_stream(name, "aa"));
    }
    for name in ["s", "t", "u"] {
        leader.append(StreamAppend::to(name).records(&[[7_u8; 10_000]; 6]));
    }
    assert!(!leader.run());
    leader.streams.keep_index().unwrap();
    leader.pass_seconds(DAY_SECONDS + 1);
    assert!(leader.run() && !leader.run());

    leader.node.fill_up_to_last_segment();
    leader.commit();
    assert!(leader.run() && leader.run());
    assert_eq!(leader.kept("u")[0], 1);
    assert!(!leader.run());
    assert!(leader.cleaner.idle_ms(&leader.streams) > 0);
}

/// PASS-4.
#[test]
fn a_pass_with_too_many_holes_is_a_problem_and_is_retried_daily() {
    let mut leader = Leader::with("a-a-a-a");
    leader.cleaner = Cleaner::new(CleaningLimits { hole_bytes_max: 4, ..small_limits() });
    leader.append(new_stream("t", "aaaa"));
    assert!(leader.run() && !leader.run());
    assert_eq!((leader.kept("s").len(), leader.kept("t").len()), (7, 1));

    leader.append(StreamAppend::to("s").trimming(4));
    leader.pass_seconds(60);
    assert!(!leader.run());
    let problem = leader.problem().unwrap();
    assert!(problem.contains("stream \"s\"") && problem.contains("holes"), "{problem}");
    leader.pass_seconds(DAY_SECONDS);
    assert!(leader.run() && !leader.run());
    assert_eq!((leader.kept("s"), leader.problem()), (vec![5, 6], None));

    // At the limit, a pass that only extends a hole still runs.
    leader.append(records("t", "aaaa"));
    leader.pass_seconds(2);
    assert!(leader.run());
    assert_eq!(leader.kept("t"), [7]);
}

/// PASS-5.
#[test]
fn a_pass_with_too_many_ranges_leaves_the_rest_to_the_next_one() {
    let mut leader = Leader::with("a-a-a-a-a-A-");
    leader.cleaner = Cleaner::new(CleaningLimits { range_bytes_max: 1, ..small_limits() });
    for (removed_records, cleaned_sequence) in [(2, 0), (4, 0), (5, 12)] {
        leader.pass_seconds(200);
        assert!(leader.run() && !leader.run());
        let info = leader.streams.info("s").0.unwrap();
        assert_eq!(info.removed_records, removed_records);
        assert_eq!(info.cleaned_sequence, cleaned_sequence);
    }
    assert_eq!(leader.kept("s"), [1, 3, 5, 7, 9, 10, 11]);
}

/// PASS-5.
#[test]
fn tombstones_that_do_not_fit_into_a_pass_keep_their_date() {
    let mut leader = Leader::with("A-B-C-");
    leader.cleaner = Cleaner::new(CleaningLimits { range_bytes_max: 1, ..small_limits() });
    assert_eq!(leader.clean().len(), 6);
    leader.pass_seconds(101);
    assert_eq!(leader.clean(), [1, 3, 4, 5]);
    assert_eq!(leader.clean(), [1, 3, 5]);
}

/// PROPOSAL-2.
#[test]
fn no_pass_repeats_what_a_rollback_has_undone() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.append_all(&[new_stream("s", "aaa")]).unwrap();
    let end_lsn = log.log().end_lsn();
    assert_eq!(log.clean("s"), Ok(2));
    log.close().unwrap();
    let (plain, _) = Log::open_on(sim(&disk), config()).unwrap();
    plain.truncate(end_lsn).unwrap();
    plain.close().unwrap();

    let log = open(&disk);
    assert_eq!(log.clean("s"), Ok(0));
    log.resume_expiry().unwrap();
    assert_eq!(log.clean("s"), Ok(2));
}

#[test]
fn a_longer_lag_keeps_the_tombstones_that_are_dated() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.append_all(&[new_stream("s", "aAb")]).unwrap();
    assert_eq!(log.clean("s"), Ok(1));
    log.append_all(&[StreamAppend::to("s").configuring(keys(1000))]).unwrap();
    for (seconds, removed_records) in [(200, 0), (900, 0), (200, 1)] {
        disk.pass_ms(seconds * 1000);
        assert_eq!(log.clean("s"), Ok(removed_records), "after {seconds} s");
    }
}

/// EXPIRY-4.
#[test]
fn a_trim_is_void_after_a_pass() {
    let mut leader = Leader::with("abbbbbbbbb");
    leader.append(StreamAppend::to("s").setting(StreamSettings::default().retain_bytes(40)));
    let trims = leader.streams.all_due().operations;
    assert!(!trims.is_empty());
    assert_eq!(leader.clean(), [0, 9]);
    for trim in trims.iter().chain(&leader.streams.all_due().operations) {
        leader.admit(trim);
    }
    leader.commit();
    assert_eq!(leader.kept("s"), [0, 9]);
}

/// TURNS-4.
#[test]
fn a_new_leader_cleans_the_small_streams_first() {
    let mut config = replica_config();
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config.scrub_bytes_per_second = 1000;
    let mut leader = Leader::on(Node::open_with(1, SimDisk::new(1), config), &"ab".repeat(200));
    leader.append(new_stream("small", "aaaaa"));
    assert!(leader.run());
    assert_eq!((leader.kept("small").len(), leader.kept("s").len()), (1, 400));
    for _ in 0..10 {
        leader.pass_seconds(2);
        leader.run();
    }
    assert_eq!(leader.kept("s"), [398, 399]);
}

/// Appends 40 values of one key to the new stream `s`, over several segments.
fn fill_segments(log: &StreamLog) {
    log.append_all(&[new_stream("s", "")]).expect("it is new");
    for number in 0..40_u8 {
        let body = [number; 9000];
        let part = StreamAppend::to("s").whole(NewRecord::new(&body).key("a"));
        log.append_all(&[part]).expect("the disk works");
    }
}

/// PASS-READER-1.
#[test]
fn a_pass_first_trims_what_the_log_has_dropped() {
    let log = open(&SimDisk::new(1));
    fill_segments(&log);
    let middle_lsn = log.read("s", 20).unwrap().next().unwrap().unwrap().record.lsn;
    for _ in 0..2 {
        log.append_all(&[records("s", "a")]).unwrap();
        log.checkpoint().unwrap();
    }
    log.log().trim(middle_lsn).unwrap();
    let start = log.info("s").unwrap().sequences.start;
    assert!(start > 0);

    let end_lsn = log.log().end_lsn();
    assert_eq!(log.clean("s"), Ok(41 - start));
    let mut operations = log.log().iter(end_lsn..).unwrap().map(Result::unwrap);
    assert!(operations.any(|record| String::from_utf8_lossy(&record).contains("\"trim\"")));
    assert_eq!(sequences(log.read("s", start).unwrap()), [41]);
}

/// PASS-READER-1 and PROPOSAL-2.
#[test]
fn a_pass_crosses_a_loss_only_after_it_is_accepted() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.parity = false;
    let reopen = || StreamLog::open_on(sim(&disk), config.clone()).unwrap();
    let log = reopen();
    fill_segments(&log);
    log.close().unwrap();
    for name in disk.files().iter().filter(|name| parse_file_name(name).is_some()) {
        if let Some(at) = disk.read_file(name).windows(64).position(|bytes| bytes == [17; 64]) {
            disk.flip_bit(name, (at as u64 + 100) * 8);
        }
    }
    let log = reopen();
    log.clean("s").expect_err("a record is damaged");
    log.close().unwrap();

    assert_eq!(repair_on(&disk, true).unwrap().lost().len(), 1);
    remove_checkpoints_and_index(&disk);
    let log = reopen();
    assert_eq!(log.clean("s"), Ok(0));
    log.accept_loss().unwrap();
    log.resume_expiry().unwrap();
    assert!((20..39).contains(&log.clean("s").unwrap()));
    assert_eq!(sequences(log.read("s", 30).unwrap()), [39]);
}

#[test]
fn an_idle_log_cleans_a_due_stream_by_itself() {
    within(120, || {
        let disk = SimDisk::new(1);
        let log = StreamLog::open_with_threads_on(sim(&disk), config()).unwrap();
        log.append_all(&[new_stream("s", "")]).unwrap();
        log.append_all(&[StreamAppend::to("s").configuring(keys(1))]).unwrap();
        // Only the last append makes the stream due.
        for _ in 0..13 {
            log.append_all(&[records("s", &"a".repeat(77))]).unwrap();
        }
        while log.info("s").unwrap().removed_records < 1000 {
            disk.pass_ms(50);
            std::thread::sleep(Duration::from_millis(20));
        }
        assert_eq!(sequences(log.read("s", 0).unwrap()), [1000]);
    });
}
