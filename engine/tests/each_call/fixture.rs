//! Small logs with a history, and descriptions of what they contain.

use cairnlog_engine::errors::{OpenError, ReadError};
use cairnlog_engine::offline::verify_on;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::{StreamError, StreamLog, StreamReader, StreamSettings};
use cairnlog_engine::{Config, Log, LogReader, Lsn, LsnRange, Record};

use crate::common::{config, config_of, sim};

/// How sealed segments are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Bare,
    WithParity,
    Packed,
}

pub(super) const FORMS: [Form; 3] = [Form::Bare, Form::WithParity, Form::Packed];
pub(super) const UNDO_SECONDS: u64 = 60;

impl Form {
    pub(super) fn config(self) -> Config {
        self.applied_to(config())
    }

    /// The segments are longer, because compaction would save too little of short ones.
    pub(super) fn config_of_streams(self) -> Config {
        self.applied_to(config_of(128 << 10))
    }

    fn applied_to(self, mut config: Config) -> Config {
        config.parity = self != Form::Bare;
        config.pack = self == Form::Packed;
        config.undo_seconds = Some(UNDO_SECONDS);
        config
    }

    pub(super) fn open(self, disk: &SimDisk) -> Result<Log, OpenError> {
        Ok(Log::open_on(sim(disk), self.config())?.0)
    }
}

pub(super) fn copy(disk: &SimDisk) -> SimDisk {
    disk.after(PowerCut::KeepingAll)
}

fn record(lsn: Lsn) -> String {
    format!("record {lsn:>5}. ").repeat(120)
}

/// Appends batches of two records, a second apart, until the log has begun this segment.
fn fill(disk: &SimDisk, log: &Log, segments: u64) {
    let mut batches_in_last = 0;
    while batches_in_last < 3 {
        disk.pass_ms(1000);
        log.append_batch(&[record(log.end_lsn()), record(log.end_lsn().next())]).unwrap();
        batches_in_last += u64::from(log.stats().segments >= segments);
    }
}

/// A closed log of plain records, whose first segment is trimmed. It has two checkpoints.
pub(super) fn plain_log(form: Form) -> SimDisk {
    let disk = SimDisk::new(1);
    let log = form.open(&disk).unwrap();
    for segments in [2, 3] {
        fill(&disk, &log, segments);
        let lsn = log.durable_lsn();
        log.checkpoint(lsn, |out| write!(out, "{}", lsn.get() - 1)).unwrap();
    }
    fill(&disk, &log, 5);
    log.set_cell(b"the cell").unwrap();
    assert!(log.trim(log.checkpoints()[1]).unwrap() > Lsn::FIRST);
    log.close().unwrap();
    // This open protects and packs what the first has left.
    form.open(&disk).unwrap().close().unwrap();
    disk
}

/// A closed log with the streams `kept` and `doomed`. They were created in a segment that is gone,
/// so they exist only with a checkpoint.
pub(super) fn stream_log(form: Form) -> SimDisk {
    let disk = SimDisk::new(1);
    let log = StreamLog::open_on(sim(&disk), form.config_of_streams()).unwrap();
    for name in ["former", "kept", "doomed"] {
        log.create(name, StreamSettings::default()).unwrap();
    }
    while log.log().stats().segments < 3 {
        log.append("former", &[record(log.log().end_lsn()).repeat(8)]).unwrap();
    }
    log.checkpoint().unwrap();
    log.delete("former").unwrap();
    assert!(log.drop_unused().unwrap() > Lsn::FIRST);
    while log.log().stats().segments < 4 {
        log.append("kept", &[log.log().end_lsn().to_string()]).unwrap();
        log.append("doomed", &[record(log.log().end_lsn()).repeat(8)]).unwrap();
    }
    log.append("kept", &["the last one"]).unwrap();
    log.close().unwrap();
    disk
}

/// The number of some records, and a checksum of their LSNs, times and bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Digest {
    pub(super) records: u64,
    checksum: u32,
}

impl Digest {
    pub(super) fn add(&mut self, record: &Record) {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.checksum);
        hasher.update(&record.lsn.get().to_le_bytes());
        hasher.update(&record.time_ms.to_le_bytes());
        hasher.update(record.bytes());
        *self = Digest { records: self.records + 1, checksum: hasher.finalize() };
    }

    pub(super) fn of<E>(records: impl Iterator<Item = Result<Record, E>>) -> Result<Digest, E> {
        let mut digest = Digest::default();
        for record in records {
            digest.add(&record?);
        }
        Ok(digest)
    }
}

/// What a closed log contains.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Content {
    pub(super) lsns: LsnRange,
    pub(super) digest: Digest,
    pub(super) lost: Vec<LsnRange>,
    checkpoints: Vec<Lsn>,
    is_whole: bool,
}

impl Content {
    pub(super) fn of(disk: &SimDisk) -> Content {
        let reader = LogReader::open_on(sim(disk)).unwrap();
        let lsns = reader.range();
        let mut digest = Digest::default();
        let mut lost = Vec::new();
        let mut records = reader.iter(..).unwrap();
        while let Some(record) = records.next() {
            match record {
                Ok(record) => digest.add(&record),
                Err(ReadError::Lost { range }) => {
                    records = reader.iter(range.end..).unwrap();
                    lost.push(range);
                }
                Err(error) => panic!("{error}"),
            }
        }
        let is_whole = verify_on(disk, &mut |_, _| ()).unwrap().is_whole();
        Content { lsns, digest, lost, checkpoints: reader.checkpoints().unwrap(), is_whole }
    }
}

/// The name and the records of each stream.
pub(super) fn streams_of(disk: &SimDisk) -> Result<Vec<(String, Digest)>, StreamError> {
    let reader = StreamReader::open_on(sim(disk))?;
    let mut streams = Vec::new();
    for info in reader.list("", None, 100)? {
        // As an export does, this reads up to the end that the reader has named.
        let count = usize::try_from(info.sequences.end - info.sequences.start).unwrap();
        let records = reader.read(&info.name, info.sequences.start)?.take(count);
        let digest = Digest::of(records.map(|found| found.map(|found| found.record)))?;
        assert_eq!(digest.records, info.sequences.end - info.sequences.start);
        streams.push((info.name, digest));
    }
    Ok(streams)
}
