//! Compares the checkpoints of a closed log with the tables that its records result in. A repair
//! uses it to find the checkpoint that compaction has refused (`compaction::check`).
//!
//! Bounds: one table of streams.

use std::io::{self, BufReader};

use crate::Lsn;
use crate::checkpoint::CheckpointReader;
use crate::format::BatchHeader;
use crate::streams::replay::apply_batch_up_to;
use crate::streams::table::StreamTable;

/// A replay of the log that passes the checkpoints one by one.
#[derive(Debug)]
pub(crate) struct CheckpointAudit {
    table: StreamTable,
}

impl CheckpointAudit {
    /// Starts at a checkpoint that is trusted, or else at the first record.
    pub(crate) fn begin(checkpoint: Option<CheckpointReader>) -> io::Result<CheckpointAudit> {
        let Some(checkpoint) = checkpoint else {
            return Ok(CheckpointAudit { table: StreamTable::new(Lsn::FIRST) });
        };
        let lsn = checkpoint.lsn();
        let table = StreamTable::read(&mut BufReader::new(checkpoint))?;
        Ok(CheckpointAudit { table: table.unwrap_or_else(|| StreamTable::new(lsn)) })
    }

    /// The records below this LSN are applied.
    pub(crate) fn end_lsn(&self) -> Lsn {
        self.table.end_lsn()
    }

    /// Applies the new records of a batch that are below `end_lsn`.
    pub(crate) fn apply(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        end_lsn: Lsn,
    ) -> io::Result<()> {
        if self.end_lsn() < header.end_lsn().min(end_lsn) {
            apply_batch_up_to(&mut self.table, header, batch, end_lsn).map_err(io::Error::other)?;
            self.table.settle(self.table.end_lsn());
        }
        Ok(())
    }

    /// Whether the checkpoint at [`CheckpointAudit::end_lsn`] has the table of the replay. One from
    /// before the first stream has no table, and matches.
    pub(crate) fn matches(&self, checkpoint: CheckpointReader) -> io::Result<bool> {
        let mut input = BufReader::new(checkpoint);
        Ok(!StreamTable::is_at_start_of(&mut input)? || self.table.equals_saved(&mut input)?)
    }
}
