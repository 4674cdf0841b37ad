//! The batches of one object of the backup, in memory.

use std::sync::Arc;

use crate::format::batch::BatchHeader;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::{Lsn, LsnRange};

/// A verified batch. It has an allocation of its own, so a reader keeps no whole object in memory.
#[derive(Clone, Debug)]
pub struct ColdBatch {
    /// Its header.
    pub header: BatchHeader,
    /// All its bytes, with the header.
    pub bytes: Arc<[u8]>,
}

/// The first record of a stream in a batch.
#[derive(Clone, Copy, Debug)]
struct FirstRecord {
    stream_id: Lsn,
    sequence: u64,
    /// An index into [`ColdObject::batches`].
    batch: usize,
}

/// The batches of one object of the backup.
#[derive(Debug)]
pub struct ColdObject {
    lsns: LsnRange,
    horizon_lsn: Lsn,
    batches: Vec<ColdBatch>,
    /// Ordered by stream, and then by batch.
    first_records: Vec<FirstRecord>,
}

impl ColdObject {
    /// The object with the records `lsns`, which `batches` cover in order. Without batches, all its
    /// records were removed.
    #[must_use]
    pub fn new(lsns: LsnRange, horizon_lsn: Lsn, batches: Vec<ColdBatch>) -> ColdObject {
        let mut first_records = Vec::new();
        for (batch, ColdBatch { header, bytes }) in batches.iter().enumerate() {
            for run in stream_runs(header, bytes) {
                if let Some(StreamRun::Records { stream_id, first_sequence }) = StreamRun::of(&run)
                {
                    first_records.push(FirstRecord { stream_id, sequence: first_sequence, batch });
                }
            }
        }
        first_records.sort_unstable_by_key(|first| (first.stream_id, first.batch, first.sequence));
        first_records.dedup_by_key(|first| (first.stream_id, first.batch));
        first_records.shrink_to_fit();
        ColdObject { lsns, horizon_lsn, batches, first_records }
    }

    /// Its batches, in the order of the log.
    #[must_use]
    pub fn batches(&self) -> &[ColdBatch] {
        &self.batches
    }

    /// The memory that it takes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let batch_bytes: usize = self.batches.iter().map(|batch| batch.bytes.len()).sum();
        batch_bytes + size_of_val(&self.batches[..]) + size_of_val(&self.first_records[..])
    }

    pub(crate) fn lsns(&self) -> LsnRange {
        self.lsns.clone()
    }

    pub(crate) fn horizon_lsn(&self) -> Lsn {
        self.horizon_lsn
    }

    /// The batch that covers this LSN of the object.
    pub(crate) fn batch_at(&self, lsn: Lsn) -> Option<&ColdBatch> {
        self.batches.get(self.batches.partition_point(|batch| batch.header.end_lsn() <= lsn))
    }

    /// The batches with records of a stream, each with the sequence number of the first one.
    pub(crate) fn batches_of(&self, stream_id: Lsn) -> impl Iterator<Item = (u64, &BatchHeader)> {
        let start = self.first_records.partition_point(|first| first.stream_id < stream_id);
        self.first_records[start..]
            .iter()
            .take_while(move |first| first.stream_id == stream_id)
            .map(|first| (first.sequence, &self.batches[first.batch].header))
    }
}
