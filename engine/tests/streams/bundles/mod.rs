//! A bundle stores records compressed, and changes nothing that a reader can see.

mod crashes;
mod reading;
mod storage;
mod twins;

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{NewRecord, StreamAppend, StreamLog, StreamRecord, is_operation};
use cairnlog_engine::{Config, Lsn, Record};
use cairnlog_format::bundle::samples::{SampleRecord, bundle_of};
use cairnlog_format::bundle::{BundleCodec, NewBundle};

use super::joint_batches::disk_at_level_10;
use crate::common::{Random, config_of, sim};

/// The number of records in each bundle of these tests.
const RECORDS: u32 = 40;

/// One segment takes all records of a test, and a batch takes several bundles.
fn config() -> Config {
    let mut config = config_of(2 << 20);
    config.batch_bytes_max = 128 << 10;
    config
}

fn open(disk: &SimDisk) -> StreamLog {
    StreamLog::open_on(sim(disk), config()).unwrap()
}

/// A log at level 10 with the empty streams `a` and `b`.
fn new_log(config: &Config) -> (SimDisk, StreamLog) {
    let disk = disk_at_level_10(config);
    let log = StreamLog::open_on(sim(&disk), config.clone()).unwrap();
    super::create(&log, &["a", "b"]);
    (disk, log)
}

/// The records of one batch of a producer, and their bundle.
struct Sent {
    records: Vec<SampleRecord>,
    bundle: NewBundle,
}

impl Sent {
    /// The timestamps are in no order, and some are after `now_ms`.
    fn new(random: &mut Random, now_ms: u64) -> Sent {
        let mut records = Vec::new();
        for _ in 0..RECORDS {
            let id = random.next();
            let padding = " ".repeat(220 + usize::try_from(random.below(100)).unwrap());
            let header = ("trace".to_owned(), (random.below(2) == 0).then(|| b"t".to_vec()));
            records.push(SampleRecord {
                timestamp: now_ms - 300 + random.below(310),
                key: (random.below(4) > 0).then(|| format!("key {}", id % 50).into_bytes()),
                value: (random.below(40) > 0).then(|| format!("{id}{padding}").into_bytes()),
                headers: if random.below(3) == 0 { vec![header] } else { Vec::new() },
            });
        }
        let codec = if random.below(2) == 0 { BundleCodec::Lz4 } else { BundleCodec::Zstd };
        Sent { bundle: bundle_of(&records, codec).unwrap(), records }
    }

    fn add_bundle<'a>(&'a self, mut part: StreamAppend<'a>) -> StreamAppend<'a> {
        part.push_bundle(&self.bundle);
        part
    }

    fn add_records<'a>(&'a self, mut part: StreamAppend<'a>) -> StreamAppend<'a> {
        for sample in &self.records {
            let mut record = sample.value.as_ref().map_or(NewRecord::tombstone(), NewRecord::new);
            if let Some(key) = &sample.key {
                record = record.key(key);
            }
            for (name, value) in &sample.headers {
                record = match value {
                    Some(value) => record.header(name, value),
                    None => record.null_header(name),
                };
            }
            part.push_whole(&record.timestamp(sample.timestamp));
        }
        part
    }

    fn to<'a>(&'a self, stream: &'a str) -> StreamAppend<'a> {
        self.add_bundle(StreamAppend::to(stream))
    }
}

/// All that a reader learns about a record.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Seen {
    lsn: Lsn,
    time_ms: u64,
    envelope: Vec<u8>,
    /// Empty for an operation, whose text depends on the level.
    body: Vec<u8>,
}

impl Seen {
    fn of(record: &Record) -> Seen {
        let envelope = record.envelope().encoded().to_vec();
        let body = if is_operation(record.bytes()) { Vec::new() } else { record.to_vec() };
        Seen { lsn: record.lsn, time_ms: record.time_ms, envelope, body }
    }

    fn numbered(record: &StreamRecord) -> (u64, Seen) {
        (record.sequence, Seen::of(&record.record))
    }

    fn all(records: impl Iterator<Item = Result<Record, ReadError>>) -> Vec<Seen> {
        records.map(|record| Seen::of(&record.unwrap())).collect()
    }
}

/// The number of batches that have a bundle.
fn bundled_batches(log: &StreamLog) -> usize {
    let mut count = 0;
    let counted = log.log().each_batch(log.log().first_lsn()..log.log().durable_lsn(), |batch| {
        count += usize::from(batch.unwrap().0.has_bundles);
        Ok::<(), ReadError>(())
    });
    counted.unwrap();
    count
}
