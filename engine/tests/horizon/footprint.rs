//! Measures the disk that a log needs for its live records, with the default undo window and a
//! simulated clock. The backup is one that is never late. benches/README.md has the results.
//!
//! The *live packed data* is the live records, at the size that they have in a newly packed
//! segment. The hour of appends and the newest segments count at that size too. The empty files and
//! the reserve do not count: they do not grow with the load, and would dominate so small a log.

use cairnlog_engine::disk::{Disk, EntryKind};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamLog, StreamSettings};
use cairnlog_engine::{Config, Lsn};
use cairnlog_format::segment::parse_file_name;

use crate::common::{Random, sim};

const HOUR_SECONDS: u64 = 3600;
const SEGMENT_BYTES: u64 = 4 << 20;
/// Each step appends [`STEP_RECORDS`], so two segments fill in an hour.
const STEPS_PER_HOUR: u64 = 12;
const STEP_RECORDS: u64 = 160;
const RECORD_BYTES: usize = 4096;
const HOUR_BYTES: u64 = STEPS_PER_HOUR * STEP_RECORDS * RECORD_BYTES as u64;

/// A stream that gets a share of the appends.
#[derive(Clone, Copy)]
struct Topic {
    percent: u64,
    retention_hours: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Backup {
    Good,
    Absent,
}

struct Run {
    disk: SimDisk,
    log: StreamLog,
    random: Random,
    topics: Vec<Topic>,
    backup: Backup,
}

impl Run {
    fn start(topics: &[Topic], backup: Backup) -> Run {
        let disk = SimDisk::new(1);
        let mut config = Config::with_segment_bytes(SEGMENT_BYTES);
        // As a server has them.
        config.undo_seconds = Some(Config::UNDO_SECONDS_DEFAULT);
        config.packs_by_default = true;
        config.compact = Some(true);
        let log = StreamLog::open_on(sim(&disk), config).unwrap();
        for (number, topic) in topics.iter().enumerate() {
            let seconds = topic.retention_hours * HOUR_SECONDS;
            let settings = StreamSettings::default().retain_seconds(seconds);
            log.create(&format!("topic-{number}"), settings).unwrap();
        }
        Run { disk, log, random: Random(1), topics: topics.to_vec(), backup }
    }

    /// Half of the bytes are random, and the others zeros.
    fn record(&mut self) -> Vec<u8> {
        let mut record = Vec::with_capacity(RECORD_BYTES);
        while record.len() < RECORD_BYTES / 2 {
            record.extend_from_slice(&self.random.next().to_le_bytes());
        }
        record.resize(RECORD_BYTES, 0);
        record
    }

    fn step(&mut self) {
        self.disk.pass_ms(HOUR_SECONDS * 1000 / STEPS_PER_HOUR);
        if self.backup == Backup::Good {
            let log = self.log.log();
            log.rely_on_backup(Some(Lsn::FIRST..log.durable_lsn()));
        }
        for (number, topic) in self.topics.clone().into_iter().enumerate() {
            let count = STEP_RECORDS * topic.percent / 100;
            let records: Vec<_> = (0..count).map(|_| self.record()).collect();
            self.log.append(&format!("topic-{number}"), &records).unwrap();
        }
    }

    fn live_bytes(&self) -> u64 {
        let streams = self.log.list("", None, 100).unwrap();
        let records = streams.iter().map(|info| info.sequences.end - info.sequences.start);
        records.sum::<u64>() * RECORD_BYTES as u64
    }

    /// The disk beyond an hour of appends, in percent of the live packed data.
    fn disk_percent(&self) -> u64 {
        let mut packed_lengths = Vec::new();
        let mut other_bytes = 0;
        for entry in self.disk.list().unwrap() {
            let EntryKind::File(bytes) = entry.kind else { continue };
            if bytes >= SEGMENT_BYTES || entry.name == "fork.reserve" {
                continue;
            }
            if parse_file_name(&entry.name).is_some() {
                packed_lengths.push(bytes);
            } else {
                other_bytes += bytes;
            }
        }
        // The longest file is one that compaction has not rewritten.
        let packed_bytes = *packed_lengths.iter().max().unwrap();
        let packed = |bytes: u64| bytes * packed_bytes / SEGMENT_BYTES;
        let newest_segments = self.log.log().stats().segments - packed_lengths.len() as u64;
        let disk_bytes =
            packed_lengths.iter().sum::<u64>() + newest_segments * packed_bytes + other_bytes;
        100 * (disk_bytes - packed(HOUR_BYTES)) / packed(self.live_bytes())
    }
}

/// Prints the results of one day, after the log has levelled off. Returns the highest percentage.
fn measure(name: &str, topics: &[Topic], backup: Backup) -> u64 {
    let longest_hours = topics.iter().map(|topic| topic.retention_hours).max().unwrap();
    let undo_hours = if backup == Backup::Good { 1 } else { 48 };
    let mut run = Run::start(topics, backup);
    for _ in 0..(longest_hours + undo_hours) * STEPS_PER_HOUR {
        run.step();
    }
    let mut percents = Vec::new();
    for _ in 0..24 * STEPS_PER_HOUR {
        run.step();
        percents.push(run.disk_percent());
    }

    let mean = percents.iter().sum::<u64>() / percents.len() as u64;
    let highest = *percents.iter().max().unwrap();
    let log = run.log.log().stats();
    let rewritten = 100 * run.log.compaction().written_bytes / log.batch_bytes;
    let read = 100 * run.disk.bytes_read() / log.batch_bytes;
    println!(
        "{name}: the disk has {mean} % of the live packed data, and at most {highest} %. \
         Compaction wrote {rewritten} % of the appended bytes, and the log read {read} %"
    );
    highest
}

const ONE_DAY: [Topic; 1] = [Topic { percent: 100, retention_hours: 24 }];
const MIXED: [Topic; 4] = [
    Topic { percent: 25, retention_hours: 1 },
    Topic { percent: 25, retention_hours: 6 },
    Topic { percent: 25, retention_hours: 24 },
    Topic { percent: 25, retention_hours: 48 },
];
/// Just too little of each segment dies for a rewrite.
const WORST: [Topic; 2] =
    [Topic { percent: 30, retention_hours: 1 }, Topic { percent: 70, retention_hours: 24 }];

#[test]
#[ignore = "deep: simulates days"]
fn with_a_backup_and_one_retention() {
    assert!(measure("one day", &ONE_DAY, Backup::Good) <= 120);
}

#[test]
#[ignore = "deep: simulates days"]
fn with_a_backup_and_mixed_retentions() {
    assert!(measure("mixed", &MIXED, Backup::Good) <= 140);
}

#[test]
#[ignore = "deep: simulates days"]
fn with_a_backup_and_the_worst_mixture() {
    assert!(measure("worst", &WORST, Backup::Good) <= 160);
}

#[test]
#[ignore = "deep: simulates days"]
fn without_a_backup() {
    assert!(measure("one day, without a backup", &ONE_DAY, Backup::Absent) <= 320);
    assert!(measure("mixed, without a backup", &MIXED, Backup::Absent) <= 380);
}
