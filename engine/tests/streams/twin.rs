//! A compacted log equals its *twin*: a log that gets the same random requests, and is never
//! compacted. `comparing` has the comparisons.
//!
//! `CAIRNLOG_STATES` sets the number of cases, and `CAIRNLOG_SEED` the first seed. With
//! `--nocapture`, a long run shows its progress.

mod comparing;

use std::collections::BTreeSet;

use cairnlog_engine::disk::Disk;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{
    NewRecord, ProducerBatch, StreamAppend, StreamError, StreamInfo, StreamLog, StreamReader,
    StreamRecords, StreamSettings,
};
use cairnlog_engine::{Config, Lsn};

use crate::common::{Random, config_of, sim};

const STEPS: u64 = 70;
/// A run ends after this many cases have failed.
const FAILURES_MAX: usize = 20;
/// A long run prints a line after each such number of cases.
const CASES_PER_REPORT: u64 = 1000;
const NAMES: [&str; 7] = ["a/0", "a/1", "a/2", "b/0", "b/1", "b/2", "c"];
const MINUTE_MS: u64 = 60_000;
/// Each record of a stream begins with this text, a number of six digits, and `>`.
const MARKER: &str = "<marker";

/// One of the two logs.
struct Side {
    disk: SimDisk,
    config: Config,
    log: StreamLog,
}

impl Side {
    fn open(disk: SimDisk, config: Config) -> Side {
        disk.stop_clocks();
        let log = StreamLog::open_on(sim(&disk), config.clone()).expect("the log opens");
        Side { disk, config, log }
    }

    fn streams(&self) -> Vec<StreamInfo> {
        self.log.list("", None, usize::MAX).expect("nothing fails")
    }
}

/// An append that both logs have accepted.
struct Appended {
    lsn: Lsn,
    record_counts: Vec<u32>,
}

struct Case {
    random: Random,
    compacted: Side,
    twin: Side,
    markers: u64,
    appended: Vec<Appended>,
    /// The batches that producers have sent: the stream, its id, and the producer.
    batches: Vec<(&'static str, Lsn, u64)>,
    /// A reader of the compacted log that stays open while that changes, and its stream.
    slow_reader: Option<(StreamInfo, StreamRecords)>,
    /// A reader in another process, which is refreshed only when the log is closed.
    other_process: Option<StreamReader>,
    totals: Totals,
}

/// Shows that the cases test what they should.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    passed_cases: u64,
    segments_erased: u64,
    segments_compacted: u64,
    /// The cases that ended early, because a stream of the compacted log expired later.
    later_expiries: u64,
}

impl Case {
    fn new(seed: u64, totals: Totals) -> Case {
        let mut config = config_of(128 << 10);
        config.log_id = Some(1);
        config.lineage_id = Some(2);
        config.parity = seed.is_multiple_of(8);
        config.pack = seed.is_multiple_of(5);
        config.fork_reserve_bytes = 0;
        // Otherwise readers would find removed records in memory.
        config.hot_bytes_max = 0;
        let mut twin_config = config.clone();
        twin_config.compact = Some(false);
        twin_config.pack = false;
        twin_config.parity = false;
        config.undo_seconds = Some(600);
        let (disk, twin_disk) = (SimDisk::new(seed), SimDisk::new(seed));
        Case {
            random: Random(seed),
            compacted: Side::open(disk, config),
            twin: Side::open(twin_disk, twin_config),
            markers: 0,
            appended: Vec::new(),
            batches: Vec::new(),
            slow_reader: None,
            other_process: None,
            totals,
        }
    }

    fn run(mut self) -> Totals {
        for _ in 0..STEPS {
            match self.random.below(40) {
                0 | 1 => self = self.reopen(),
                2 | 3 => self.erase(),
                choice => self.step(choice),
            }
            if comparing::has_expired_later(&self.compacted, &self.twin) {
                self.totals.later_expiries += 1;
                return self.totals;
            }
        }
        self.count_compactions();
        comparing::compare_streams(&self.compacted, &self.twin);
        comparing::compare_whole_logs(&self.compacted, &self.twin);
        comparing::compare_as_replicas(self.compacted, self.twin, &self.appended);
        self.totals
    }

    fn step(&mut self, choice: u64) {
        let name = self.name();
        let Ok(info) = self.twin.log.info(name) else { return self.create(name) };
        let sequence = self.sequence_in(&info);
        match choice {
            4 | 5 => self.on_both(|log| log.compact().map(drop)),
            6..=9 => self.pass_time(),
            10..=12 => self.on_both(|log| log.delete(name)),
            13..=16 => self.on_both(|log| log.trim(name, sequence)),
            17 => self.on_both(|log| log.trim(name, info.sequences.end)),
            18 => self.on_both(|log| log.commit(name, "consumer", sequence)),
            19 => self.on_both(|log| log.close_stream(name)),
            20 => self.append_plain(name),
            21 => self.on_both(StreamLog::checkpoint),
            22 | 23 => self.read_slowly(info, sequence),
            24..=26 => self.append_in_one_batch(),
            27..=30 => self.append_to_two(name),
            31..=34 => self.fill(name),
            35 | 36 => self.produce(name, &info, sequence),
            _ => {
                let records = self.records();
                self.append(&[StreamAppend::to(name).records(&records)]);
            }
        }
    }

    /// Sends a request to both logs, which must respond alike. They may refuse it.
    fn on_both(&self, request: impl Fn(&StreamLog) -> Result<(), StreamError>) {
        let [found, expected] = [&self.compacted, &self.twin].map(|side| request(&side.log));
        assert!(found.as_ref().err().is_none_or(StreamError::is_refusal), "{found:?}");
        // How long the name of a deleted stream is remembered depends on the checkpoints.
        let is_absent = |result: &Result<(), StreamError>| {
            matches!(
                result,
                Err(StreamError::Unknown(_) | StreamError::Deleted(_) | StreamError::Expired(_))
            )
        };
        assert!(found == expected || is_absent(&found) && is_absent(&expected), "{found:?}");
    }

    fn name(&mut self) -> &'static str {
        NAMES[usize::try_from(self.random.below(NAMES.len() as u64)).expect("it is small")]
    }

    fn sequence_in(&mut self, info: &StreamInfo) -> u64 {
        info.sequences.start + self.random.below(info.sequences.end - info.sequences.start + 1)
    }

    fn record(&mut self, length: u64) -> String {
        self.markers += 1;
        let length = usize::try_from(length).expect("it is small");
        format!("{MARKER}{:06}>{}", self.markers, "x".repeat(length))
    }

    fn records(&mut self) -> Vec<String> {
        (0..=self.random.below(4)).map(|length| self.record(length * 20)).collect()
    }

    /// Creates a stream, which may expire, and may be a branch.
    fn create(&mut self, name: &str) {
        let seconds = 60 * (10 + self.random.below(60));
        let settings = StreamSettings::default();
        let settings = match self.random.below(10) {
            0 => settings.retain_seconds(seconds),
            1 => settings.expire_idle_seconds(seconds),
            2 => settings.expire_at_ms(self.twin.disk.now_ms() + seconds * 1000),
            3 => settings.retain_bytes(30_000),
            _ => settings,
        };
        let mut part = StreamAppend::to(name).creating_new(settings);
        let source = self.name();
        if let Ok(info) = self.twin.log.info(source) {
            part = part.branching(source, Some(self.sequence_in(&info)));
        }
        let records = self.records();
        if self.random.below(3) > 0 {
            part = part.records(&records);
        }
        self.append(&[part]);
    }

    fn append(&mut self, parts: &[StreamAppend<'_>]) {
        let lsn = self.twin.log.log().end_lsn();
        let [found, expected] =
            [&self.compacted, &self.twin].map(|side| side.log.append_all(parts));
        assert!(found.as_ref().err().is_none_or(StreamError::is_refusal), "{found:?}");
        assert_eq!(found.as_ref().ok(), expected.as_ref().ok());
        if found.is_ok() {
            let count_of = |part: &StreamAppend<'_>| u32::try_from(part.record_bytes().len());
            let record_counts = parts.iter().flat_map(count_of).collect();
            self.appended.push(Appended { lsn, record_counts });
        }
    }

    /// Appends a record without a stream. Some look like an operation, and must stay all the same.
    fn append_plain(&self, name: &str) {
        let lookalike = format!(r#"{{"operation":"delete","stream":"{name}"}}"#);
        let record = if self.markers.is_multiple_of(2) { "plain" } else { &lookalike };
        self.on_both(|log| Ok(log.log().append(record.as_bytes()).map(drop)?));
    }

    /// An atomic append with envelopes. A producer sends it, and then retries it.
    fn append_to_two(&mut self, name: &str) {
        let other = self.name();
        let (records, body) = (self.records(), self.record(0));
        let record = NewRecord::new(&body).key("key").header("name", "value");
        let record = record.timestamp(self.twin.disk.now_ms());
        let producer = format!("producer {}", self.markers);
        let parts = [
            StreamAppend::to(name).records(&records).by_producer(&producer, 0, 0),
            StreamAppend::to(other).whole(record).by_producer(&producer, 0, 0),
        ];
        self.append(&parts);
        self.on_both(|log| log.append_all(&parts).map(drop));
    }

    /// Appends a new producer's batch with a commit that has metadata, and retries all earlier
    /// batches. Their streams must remember them, although their records may have been removed.
    fn produce(&mut self, name: &'static str, info: &StreamInfo, sequence: u64) {
        let batch_of = |producer| ProducerBatch::new(producer, 0, 0, 1);
        for &(name, id, producer) in &self.batches {
            let retry = StreamAppend::to(name).identified(id).record("retry");
            let retry = [retry.with_batch(batch_of(producer))];
            let end_lsn = self.twin.log.log().end_lsn();
            let [found, expected] =
                [&self.compacted, &self.twin].map(|side| side.log.append_all(&retry).ok());
            assert_eq!(found, expected);
            assert_eq!(self.twin.log.log().end_lsn(), end_lsn, "a retry stores nothing");
        }

        let record = self.record(10);
        let part = StreamAppend::to(name).record(&record).with_batch(batch_of(self.markers));
        self.append(&[part.committing_with("group", sequence, "metadata")]);
        if !info.is_closed {
            self.batches.push((name, info.id, self.markers));
        }
    }

    /// Puts the records of several streams into one batch, so that some of them can die.
    fn append_in_one_batch(&mut self) {
        for _ in 0..4 {
            let (name, records) = (self.name(), self.records());
            self.on_both(|log| log.submit(name, &records).map(drop));
        }
        self.on_both(|log| Ok(log.log().sync().map(drop)?));
    }

    /// Appends half a segment, which is usually trimmed at once.
    fn fill(&mut self, name: &str) {
        for _ in 0..3 {
            let record = self.record(19_000);
            self.append(&[StreamAppend::to(name).record(&record)]);
        }
        if let Ok(info) = self.twin.log.info(name)
            && self.random.below(3) > 0
        {
            self.on_both(|log| log.trim(name, info.sequences.end));
        }
    }

    fn pass_time(&mut self) {
        // The new time comes first with a record, because a checkpoint or a refusal would let only
        // one of the logs look for expired streams.
        let ms = MINUTE_MS * (1 + self.random.below(20));
        self.compacted.disk.pass_ms(ms);
        self.twin.disk.pass_ms(ms);
        self.on_both(|log| log.append_all(&[StreamAppend::to_log().resuming_expiry()]).map(drop));
    }

    /// Lets a reader take two more records. It gets those of the twin, unless they have died.
    fn read_slowly(&mut self, info: StreamInfo, sequence: u64) {
        let (info, mut records) = self.slow_reader.take().unwrap_or_else(|| {
            let records = self.compacted.log.read(&info.name, sequence).expect("the twin has it");
            (info, records)
        });
        if (0..2).all(|_| comparing::compare_next_record(&info, &mut records, &self.twin)) {
            self.slow_reader = Some((info, records));
        }
    }

    fn count_compactions(&mut self) {
        self.totals.segments_compacted += self.compacted.log.compaction().segments_compacted;
    }

    fn erase(&mut self) {
        let live = comparing::live_records(&self.twin);
        let markers: BTreeSet<u64> = live.values().flat_map(|bytes| markers_in(bytes)).collect();
        let before = self.compacted.log.compaction().segments_compacted;
        let erasure = self.compacted.log.erase().expect("nothing fails");
        assert!(erasure.is_complete(), "{erasure:?}");
        self.totals.segments_erased += erasure.status.segments_compacted - before;
        self.twin.log.erase().expect("nothing fails");

        // Packed files are compressed, so their records are searched too.
        let records = self.compacted.log.log().iter(..).expect("nothing fails").skipping_removed();
        let records = records.map(|record| record.expect("nothing fails").to_vec());
        let disk = &self.compacted.disk;
        let plain_files = disk.files().into_iter().map(|name| disk.read_file(&name));
        let plain_files = plain_files.filter(|bytes| bytes.len() >= 128 << 10);
        for bytes in records.chain(plain_files) {
            let dead = markers_in(&bytes).find(|marker| !markers.contains(marker));
            assert_eq!(dead, None, "a dead record is left in {} bytes", bytes.len());
        }
        if !comparing::has_expired_later(&self.compacted, &self.twin) {
            comparing::compare_streams(&self.compacted, &self.twin);
        }
    }

    /// Closes or kills both logs, and opens them again, sometimes without the index.
    fn reopen(mut self) -> Case {
        self.count_compactions();
        self.slow_reader = None;
        let is_killed = self.random.below(3) == 0;
        if !is_killed {
            self.compacted.log.clone().close().expect("nothing fails");
            let reader = self.other_process.get_or_insert_with(|| {
                StreamReader::open_on(sim(&self.compacted.disk)).expect("nothing fails")
            });
            comparing::compare_other_process(reader, &self.twin);
            self.twin.log.clone().close().expect("nothing fails");
        } else {
            self.other_process = None;
        }
        let removes_index = self.random.below(3) == 0;
        let reopen = |Side { disk, config, log }| {
            let disk = if is_killed { disk_after_kill(&disk) } else { disk };
            drop(log);
            for name in
                disk.files().iter().filter(|name| removes_index && name.ends_with(".streams"))
            {
                disk.remove_file(name);
            }
            Side::open(disk, config)
        };
        Case { compacted: reopen(self.compacted), twin: reopen(self.twin), ..self }
    }
}

/// A copy of the files of an open log, which lacks what the log would write when it is closed.
fn disk_after_kill(disk: &SimDisk) -> SimDisk {
    let copy = SimDisk::new(1);
    copy.set_now_ms(disk.now_ms());
    for name in disk.files() {
        copy.write_file(&name, &disk.read_file(&name));
    }
    copy
}

fn markers_in(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.split(|byte| *byte == MARKER.as_bytes()[0]).filter_map(|rest| {
        let digits = rest.strip_prefix(&MARKER.as_bytes()[1..])?.get(..6)?;
        std::str::from_utf8(digits).ok()?.parse().ok()
    })
}

fn number_in(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

#[test]
#[ignore = "slow"]
fn a_compacted_log_equals_its_twin() {
    let cases = number_in("CAIRNLOG_STATES").unwrap_or(40);
    let first_seed = number_in("CAIRNLOG_SEED").unwrap_or(1);
    let mut totals = Totals::default();
    let mut failed_seeds = Vec::new();
    for seed in first_seed..first_seed + cases {
        let result = std::panic::catch_unwind(|| Case::new(seed, totals).run());
        match result {
            Ok(new) => totals = Totals { passed_cases: new.passed_cases + 1, ..new },
            Err(_) => {
                println!("failed: repeat with CAIRNLOG_STATES=1 CAIRNLOG_SEED={seed}");
                failed_seeds.push(seed);
            }
        }
        if (seed - first_seed + 1).is_multiple_of(CASES_PER_REPORT) {
            println!("up to seed {seed}: {totals:?}, failed: {failed_seeds:?}");
        }
        if failed_seeds.len() == FAILURES_MAX {
            break;
        }
    }
    println!("{} of {cases} cases passed: {totals:?}", totals.passed_cases);
    assert!(failed_seeds.is_empty(), "repeat with CAIRNLOG_SEED, one of {failed_seeds:?}");
    if cases >= 40 {
        assert!(totals.segments_erased > cases, "{totals:?}");
        assert!(totals.segments_compacted > totals.segments_erased, "{totals:?}");
        assert!(totals.later_expiries < cases / 4, "{totals:?}");
    }
}
