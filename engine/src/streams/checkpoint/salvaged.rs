//! Builds the table of streams from what is left of a damaged log, and selects the records of one
//! stream by it. `offline` supplies the batches.
//!
//! Bounds: one table of streams.

use std::io::BufReader;
use std::ops::Range;

use crate::checkpoint::CheckpointReader;
use crate::error::{IoFailure, ReadError};
use crate::format::BatchHeader;
use crate::record::BatchBytes;
use crate::streams::batch::{StreamRecord, for_each_record};
use crate::streams::error::StreamError;
use crate::streams::replay::apply_batch_up_to;
use crate::streams::table::{Stream, StreamTable};
use crate::{Lsn, LsnRange};

/// A replay that continues after damage.
#[derive(Debug)]
pub(crate) struct SalvagedTable {
    table: StreamTable,
}

impl SalvagedTable {
    /// Starts at a checkpoint, or else at the first record.
    pub(crate) fn begin(
        checkpoint: Option<CheckpointReader>,
    ) -> Result<SalvagedTable, StreamError> {
        let Some(checkpoint) = checkpoint else {
            return Ok(SalvagedTable { table: StreamTable::new(Lsn::FIRST) });
        };
        let lsn = checkpoint.lsn();
        let table = StreamTable::read(&mut BufReader::new(checkpoint))
            .map_err(|error| IoFailure::new("read", "the checkpoint of the streams", error))?;
        Ok(SalvagedTable { table: table.unwrap_or_else(|| StreamTable::new(lsn)) })
    }

    /// The records below this LSN are applied.
    pub(crate) fn end_lsn(&self) -> Lsn {
        self.table.end_lsn()
    }

    /// Applies the records of an intact batch that the table does not have yet.
    pub(crate) fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), StreamError> {
        if self.end_lsn() < header.end_lsn() {
            apply_batch_up_to(&mut self.table, header, batch, Lsn::MAX)?;
            self.table.settle(self.table.end_lsn());
        }
        Ok(())
    }

    /// Moves the table past records that cannot be read, and notes them as lost.
    pub(crate) fn add_loss(&mut self, lost: &LsnRange) {
        if self.end_lsn() < lost.end {
            self.table.apply_loss(lost.start.max(self.end_lsn())..lost.end);
            self.table.settle(self.table.end_lsn());
        }
    }

    /// A copy of the stream with this name, as far as the replay has come.
    pub(crate) fn stream(&self, name: &str) -> Result<SalvagedStream, StreamError> {
        Ok(SalvagedStream { stream: self.table.find(name)?.clone() })
    }
}

/// A stream, as far as the intact records describe it.
#[derive(Debug)]
pub(crate) struct SalvagedStream {
    stream: Stream,
}

impl SalvagedStream {
    pub(crate) fn sequences(&self) -> Range<u64> {
        self.stream.sequences()
    }

    /// The LSNs between which the known records of the stream lie.
    pub(crate) fn lsns(&self) -> LsnRange {
        self.stream.first_lsn..self.stream.last_lsn.max(self.stream.id).next()
    }

    /// Whether the stream takes no further records.
    pub(crate) fn is_closed(&self) -> bool {
        self.stream.is_closed
    }

    /// The first number from `sequence` on whose record was not removed by key.
    pub(crate) fn next_kept(&self, sequence: u64) -> u64 {
        self.stream.holes().next_kept(sequence)
    }

    /// The live records of the stream in a batch, including those that a branch has inherited.
    pub(crate) fn records_in(
        &self,
        header: &BatchHeader,
        batch: &BatchBytes,
    ) -> Result<Vec<StreamRecord>, ReadError> {
        let stream = &self.stream;
        let select = |id| stream.extents().any(|extent| extent.stream_id == id).then_some(id);
        let mut records = Vec::new();
        for_each_record(header, batch, select, |id, record| {
            let sequence = record.sequence;
            let lives =
                stream.sequences().contains(&sequence) && !stream.holes().contains(sequence);
            if lives && stream.origin_id_of(sequence) == id {
                records.push(record);
            }
        })?;
        Ok(records)
    }
}
