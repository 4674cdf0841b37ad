//! What a log contains, in a form that is short enough to print.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use cairnlog_engine::disk::{BackendChoice, Disk, OsDisk};
use cairnlog_engine::errors::ReadError;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::{StreamError, StreamReader};
use cairnlog_engine::{LogReader, Lsn, LsnRange, Record};

/// For each stream, its offsets and a checksum of its records.
pub(super) type Streams = BTreeMap<String, (Range<u64>, u32)>;

#[derive(Debug, PartialEq)]
pub(super) struct Content {
    lsns: LsnRange,
    /// The ranges that are lost or compacted.
    gaps: Vec<LsnRange>,
    records_checksum: u32,
    checkpoints: Vec<Lsn>,
    /// The error, if a salvage has lost what the streams need.
    pub(super) streams: Result<Streams, String>,
}

impl Content {
    /// What survives a power cut.
    pub(super) fn on(disk: &SimDisk) -> Content {
        Content::read(&(Arc::new(disk.after(PowerCut::LosingAll)) as Arc<dyn Disk>))
    }

    pub(super) fn in_directory(directory: &Path) -> Content {
        let disk = OsDisk::open(directory, false, BackendChoice::Blocking).unwrap();
        Content::read(&(Arc::new(disk) as Arc<dyn Disk>))
    }

    fn read(disk: &Arc<dyn Disk>) -> Content {
        let reader = LogReader::open_on(Arc::clone(disk)).unwrap();
        let mut checksum = crc32fast::Hasher::new();
        let mut gaps = Vec::new();
        let mut records = reader.iter(..).unwrap();
        while let Some(read) = records.next() {
            match read {
                Ok(record) => add(&mut checksum, &record),
                Err(ReadError::Lost { range } | ReadError::Removed { range }) => {
                    records = reader.iter(range.end..).unwrap();
                    gaps.push(range);
                }
                Err(error) => panic!("{error}"),
            }
        }
        Content {
            lsns: reader.range(),
            gaps,
            records_checksum: checksum.finalize(),
            checkpoints: reader.checkpoints().unwrap(),
            streams: read_streams(disk).map_err(|error| error.to_string()),
        }
    }
}

fn read_streams(disk: &Arc<dyn Disk>) -> Result<Streams, StreamError> {
    let reader = StreamReader::open_on(Arc::clone(disk))?;
    let mut streams = Streams::new();
    for info in reader.list("", None, 100)? {
        let mut checksum = crc32fast::Hasher::new();
        for read in reader.read(&info.name, info.sequences.start)? {
            add(&mut checksum, &read?.record);
        }
        streams.insert(info.name, (info.sequences, checksum.finalize()));
    }
    Ok(streams)
}

pub(super) fn add(checksum: &mut crc32fast::Hasher, record: &Record) {
    checksum.update(&record.lsn.get().to_le_bytes());
    checksum.update(&record.time_ms.to_le_bytes());
    checksum.update(record.bytes());
}
