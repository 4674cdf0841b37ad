//! At level 10, one operation describes the batches of an append. It is shorter than those of
//! level 9, and has the same effect.

use std::collections::BTreeMap;
use std::ops::Range;

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{ProducerBatch, StreamAppend, StreamError, StreamLog};
use cairnlog_engine::{Config, Lsn};
use cairnlog_format::batch::level_of;

use super::transactions::fixture::{PRODUCER, Producer, init, new_stream, numbered};
use super::{create, remove_checkpoints_and_index};
use crate::common::{Random, config, config_of, sim};

const STREAMS: [&str; 4] = ["full", "b", "c", "deleted"];
const PLAIN_PRODUCERS: [u64; 4] = [1, 2, 3, 4];
const LETTERS: &[u8] = b"abc";

/// The disk of a new log, which stays below level 10.
pub(super) fn disk_at_level_9() -> SimDisk {
    let disk = SimDisk::new(1);
    disk.stop_clocks();
    disk
}

pub(super) fn disk_at_level_10(config: &Config) -> SimDisk {
    let disk = disk_at_level_9();
    open(&disk, config).close().unwrap();
    let (replica, _) = Replica::open_on(sim(&disk), config.clone()).unwrap();
    replica.raise_to_level_10().unwrap();
    disk
}

fn open(disk: &SimDisk, config: &Config) -> StreamLog {
    StreamLog::open_on(sim(disk), config.clone()).unwrap()
}

/// What the batches of the WAL have in all.
#[derive(Default)]
struct Totals {
    bytes: u64,
    /// How many of them have a `produce_batches`.
    joint_count: usize,
}

fn totals_from(log: &StreamLog, lsn: Lsn) -> Totals {
    let tag = br#""produce_batches""#;
    let mut totals = Totals::default();
    let counted = log.log().each_batch(lsn..log.log().durable_lsn(), |batch| {
        let (header, bytes) = batch.unwrap();
        totals.bytes += u64::from(header.length);
        if bytes.windows(tag.len()).any(|window| window == tag) {
            // The backup raises the format of its manifests by this level (COPY-4).
            assert_eq!(level_of(bytes), 10);
            totals.joint_count += 1;
        }
        Ok::<(), ReadError>(())
    });
    counted.unwrap();
    totals
}

/// A log at level 9 and one at level 10, which get the same requests.
struct Twins {
    disks: [SimDisk; 2],
    logs: Vec<StreamLog>,
}

impl Twins {
    fn new() -> Twins {
        let disks = [disk_at_level_9(), disk_at_level_10(&config())];
        let logs = disks.iter().map(|disk| open(disk, &config())).collect();
        Twins { disks, logs }
    }

    #[track_caller]
    fn append(&self, parts: &[StreamAppend<'_>]) -> Result<Vec<Range<u64>>, StreamError> {
        let result = self.logs[0].append_all(parts);
        assert_eq!(self.logs[1].append_all(parts), result, "{parts:?}");
        result
    }

    /// Rebuilds the tables from a checkpoint, or from the records alone.
    fn restart(&mut self, random: &mut Random) {
        let keeps_checkpoints = random.below(2) == 0;
        for (log, disk) in std::mem::take(&mut self.logs).into_iter().zip(&self.disks) {
            log.close().unwrap();
            if !keeps_checkpoints {
                remove_checkpoints_and_index(disk);
            }
            self.logs.push(open(disk, &config()));
        }
    }

    fn assert_same_records(&self) {
        for name in STREAMS {
            let read = |log: &StreamLog| {
                (numbered(log.read(name, 0).unwrap()), log.info(name).unwrap().stable_end())
            };
            assert_eq!(read(&self.logs[0]), read(&self.logs[1]), "{name}");
        }
    }
}

/// The producers of a test, and what they have sent.
struct Senders {
    random: Random,
    transactional: Producer,
    /// The batch that would continue a stream, by stream and producer.
    next: BTreeMap<(&'static str, u64), ProducerBatch>,
    /// Each stored batch as a part of its own, with its sequence numbers.
    stored: Vec<(StreamAppend<'static>, Range<u64>)>,
    recognized_count: usize,
}

impl Senders {
    fn part(&self, stream: &'static str, batches: &[ProducerBatch]) -> StreamAppend<'static> {
        let mut part = StreamAppend::to(stream);
        for batch in batches {
            part = part.with_batch(*batch);
            for letter in LETTERS.chunks(1).take(batch.records as usize) {
                part = part.record(letter);
            }
        }
        if batches[0].producer == PRODUCER {
            part = part.in_transaction(&self.transactional.transaction);
        }
        part
    }

    /// Mostly the next batch. Some begin an epoch, and some leave a gap.
    fn next_batch(&mut self, stream: &'static str, producer: u64) -> ProducerBatch {
        let first = ProducerBatch::new(producer, 0, 0, 0);
        let next = self.next.entry((stream, producer)).or_insert(first);
        next.records = 1 + u32::try_from(self.random.below(3)).unwrap();
        match self.random.below(80) {
            // For a new producer, the result would depend on whether a checkpoint has the name of
            // the deleted stream, and so on where segments end.
            0 if next.number > 0 => next.number += 1,
            1 | 2 if producer != PRODUCER => {
                *next = ProducerBatch::new(producer, next.epoch + 1, 0, next.records);
            }
            _ => {}
        }
        let batch = *next;
        next.number += batch.records;
        batch
    }

    /// Appends batches of these producers to some streams.
    fn send(&mut self, twins: &Twins, producers: &[u64]) {
        let next_before = self.next.clone();
        let mut sent = Vec::new();
        for stream in STREAMS {
            let mut batches = Vec::new();
            for _ in 0..self.random.below(3) {
                let index = usize::try_from(self.random.next() % 64).unwrap() % producers.len();
                batches.push(self.next_batch(stream, producers[index]));
            }
            if !batches.is_empty() {
                sent.push((stream, batches));
            }
        }
        let parts: Vec<_> = sent.iter().map(|(name, batches)| self.part(name, batches)).collect();
        let Ok(placed) = twins.append(&parts) else {
            self.next = next_before;
            return;
        };
        for ((stream, batches), sequences) in sent.into_iter().zip(placed) {
            let mut start = sequences.start;
            for batch in batches {
                let end = start + u64::from(batch.records);
                self.stored.push((self.part(stream, &[batch]), start..end));
                start = end;
            }
        }
    }

    /// Repeats the newest batches. The older ones among them are forgotten, or fenced.
    fn retry(&mut self, twins: &Twins) {
        for (part, sequences) in self.stored.iter().rev().take(40) {
            let result = twins.append(std::slice::from_ref(part));
            self.recognized_count +=
                usize::from(result.is_ok_and(|placed| placed[0] == *sequences));
        }
    }

    fn end_transaction(&mut self, twins: &Twins) {
        let producer = &self.transactional;
        let end = if self.random.below(2) == 0 { producer.commit() } else { producer.abort() };
        twins.append(&[end]).unwrap();
        twins.append(&[producer.begin()]).unwrap();
    }

    /// The append that deletes the stream also has a batch for it.
    fn replace_stream(&mut self, twins: &Twins) {
        let batch = ProducerBatch::new(9, 0, 0, 1);
        twins.append(&[self.part("deleted", &[batch]).deleting()]).unwrap();
        twins.append(&[new_stream("deleted")]).unwrap();
        self.next.retain(|(stream, _), _| *stream != "deleted");
        self.stored.retain(|(part, _)| part.stream_name() != Some("deleted"));
    }
}

fn run_twins(seed: u64) {
    let mut twins = Twins::new();
    let mut senders = Senders {
        random: Random(seed),
        transactional: Producer::new("id", 0),
        next: BTreeMap::new(),
        stored: Vec::new(),
        recognized_count: 0,
    };
    twins.append(&STREAMS.map(new_stream)).unwrap();
    twins.append(&[init("id", PRODUCER)]).unwrap();
    twins.append(&[senders.transactional.begin()]).unwrap();
    // The third new producer of this stream evicts one.
    let others: Vec<_> = (1000..1998).map(|id| ProducerBatch::new(id, 0, 0, 1)).collect();
    for batches in others.chunks(50) {
        twins.append(&[senders.part("full", batches)]).unwrap();
    }

    for _ in 0..120 {
        match senders.random.below(20) {
            0 => twins.restart(&mut senders.random),
            1 => senders.replace_stream(&twins),
            2 | 3 => senders.end_transaction(&twins),
            4..=6 => senders.retry(&twins),
            7..=10 => senders.send(&twins, &[PRODUCER]),
            11..=14 => senders.send(&twins, &PLAIN_PRODUCERS[..1]),
            _ => senders.send(&twins, &PLAIN_PRODUCERS),
        }
    }
    senders.retry(&twins);
    twins.assert_same_records();
    assert!(senders.recognized_count > 100, "{}", senders.recognized_count);
    assert_eq!(totals_from(&twins.logs[0], Lsn::FIRST).joint_count, 0);
    assert!(totals_from(&twins.logs[1], Lsn::FIRST).joint_count > 40);
}

/// PRODUCEBATCHES-1.
#[test]
fn levels_9_and_10_store_the_same_batches() {
    for seed in 1..=6 {
        println!("seed {seed}");
        run_twins(seed);
    }
}

/// Sends the steady load of the soak: 100 partitions, and 1.7 records of 1 KiB in a batch. Returns
/// by how much the log has grown.
fn steady_bytes(log: &StreamLog) -> u64 {
    let names: Vec<String> = (0..100).map(|partition| format!("orders~{partition}")).collect();
    create(log, &names.iter().map(String::as_str).collect::<Vec<_>>());
    let start_lsn = log.log().durable_lsn();
    let record = [b'x'; 1024];
    let mut numbers = [0; 100];
    for request in 0..20 {
        let mut parts = Vec::new();
        for partition in (request % 4..100).step_by(4) {
            let records = if (request + partition) % 3 == 0 { 1 } else { 2 };
            let batch = ProducerBatch::new(1 << 60, 0, numbers[partition], records);
            numbers[partition] += records;
            let part = StreamAppend::to(&names[partition]).with_batch(batch);
            parts.push((0..records).fold(part, |part, _| part.record(&record)));
        }
        log.append_all(&parts).unwrap();
    }
    totals_from(log, start_lsn).bytes
}

#[test]
fn a_steady_log_is_9_percent_shorter_at_level_10() {
    let mut config = config_of(1 << 20);
    config.record_bytes_max = 128 << 10;
    let before = steady_bytes(&open(&disk_at_level_9(), &config));
    let after = steady_bytes(&open(&disk_at_level_10(&config), &config));
    println!("{before} bytes at level 9, and {after} at level 10");
    assert!(after * 100 <= before * 91, "{after} of {before} bytes");
}

/// One operation for all of them could exceed `record_bytes_max`.
#[test]
fn many_batches_fit_any_limit_for_records() {
    for record_bytes_max in [256, 9000] {
        let mut config = config_of(1 << 20);
        config.batch_bytes_max = 256 << 10;
        config.record_bytes_max = record_bytes_max;
        let log = open(&disk_at_level_10(&config), &config);
        create(&log, &["a"]);
        let with_batch = |part: StreamAppend<'static>, number| {
            part.with_batch(ProducerBatch::new(1, 0, number, 1)).record("x")
        };
        let part = (0..1000).fold(StreamAppend::to("a"), with_batch);
        assert_eq!(log.append_all(&[part]).unwrap().remove(0), 0..1000);
        let retry = with_batch(StreamAppend::to("a"), 998);
        assert_eq!(log.append_all(&[retry]).unwrap().remove(0), 998..999);
    }
}
