//! Checks a checkpoint against a replay of the records before it. Performs no I/O of its own, so
//! the batches can come from a log or from a backup.
//!
//! A bit that flips in the table in memory enters every later checkpoint. Without this check,
//! compaction would then remove live records on this node, on new nodes and in the backup.
//!
//! Bounds: one table of streams.

use std::io::{self, Read};
use std::sync::Arc;

use crate::format::batch::BatchHeader;
use crate::streams::error::StreamError;
use crate::streams::logs::{KnownLogs, LogList};
use crate::streams::replay::apply_batch_up_to;
use crate::streams::table::{Stream, StreamTable};
use crate::{Lsn, LsnRange};

/// A table of streams that is replayed up to the checkpoint that it checks.
#[derive(Debug)]
pub struct ReplayedTable {
    table: StreamTable,
    checkpoint_lsn: Lsn,
    /// Whether a repair has discarded records on the way, so that the tables may differ.
    has_met_loss: bool,
}

impl ReplayedTable {
    pub(in crate::streams) fn new(table: StreamTable, checkpoint_lsn: Lsn) -> ReplayedTable {
        ReplayedTable { table, checkpoint_lsn, has_met_loss: false }
    }

    /// Starts at the first record of a log.
    #[must_use]
    pub fn from_first_record(checkpoint_lsn: Lsn) -> ReplayedTable {
        ReplayedTable::new(StreamTable::new(Lsn::FIRST), checkpoint_lsn)
    }

    /// Starts with the content of an earlier checkpoint, which is at `earlier_lsn`.
    ///
    /// # Errors
    /// `earlier` fails, or its table of streams is damaged.
    pub fn from_checkpoint(
        earlier: &mut dyn Read,
        earlier_lsn: Lsn,
        checkpoint_lsn: Lsn,
    ) -> io::Result<ReplayedTable> {
        // The checkpoint of a replica has no table until the first stream is created.
        let table = StreamTable::read(earlier)?.unwrap_or_else(|| StreamTable::new(earlier_lsn));
        Ok(ReplayedTable::new(table, checkpoint_lsn))
    }

    /// The LSN of the next record that the replay needs.
    #[must_use]
    pub fn end_lsn(&self) -> Lsn {
        self.table.end_lsn()
    }

    /// The streams that exist, in name order.
    pub(super) fn streams(&self) -> impl Iterator<Item = &Stream> {
        self.table.named_from("")
    }

    /// Whether the log is tiered. It then has all live records, whatever the first LSNs of its
    /// streams and its local start are.
    pub(super) fn is_tiered(&self) -> bool {
        self.table.tiering().is_some()
    }

    /// The list of logs; empty if the log has none.
    #[must_use]
    pub fn logs(&self) -> Arc<LogList> {
        self.table.logs().map(|logs| Arc::clone(&logs.list)).unwrap_or_default()
    }

    /// The LSN of the operation `tier`, if the log is tiered.
    #[must_use]
    pub fn tiering_lsn(&self) -> Option<Lsn> {
        self.table.tiering().map(|tiering| tiering.lsn)
    }

    /// Whether streams or records expire, by their settings or by an age limit in the list of logs.
    #[must_use]
    pub fn some_expire(&self) -> bool {
        self.table.logs().is_some_and(KnownLogs::limits_age)
            || self.streams().any(Stream::has_time_limits)
    }

    /// Whether a stream that keeps the last record of each key may have records before `first_lsn`.
    #[must_use]
    pub fn may_have_keys_before(&self, first_lsn: Lsn) -> bool {
        !self.is_tiered()
            && self.table.keyed_from(Lsn::NONE).any(|stream| stream.first_lsn < first_lsn)
    }

    /// Applies an intact batch or a lost range. Ignores the records that the table already has, and
    /// those after the checkpoint.
    ///
    /// # Errors
    /// The batch is compacted, or has an operation of a newer version.
    pub fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), StreamError> {
        self.add_before(header, batch, self.checkpoint_lsn)
    }

    /// Like [`ReplayedTable::add`], but stops at `end_lsn`, where it can check an earlier
    /// checkpoint.
    ///
    /// # Errors
    /// As for [`ReplayedTable::add`].
    pub fn add_before(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        end_lsn: Lsn,
    ) -> Result<(), StreamError> {
        let lsns = header.base_lsn.max(self.end_lsn())..header.end_lsn().min(end_lsn);
        if lsns.is_empty() {
            return Ok(());
        }
        if header.is_lost_range() {
            self.add_loss(lsns);
        } else {
            apply_batch_up_to(&mut self.table, header, batch, lsns.end)?;
            self.table.settle(lsns.end);
        }
        Ok(())
    }

    pub(in crate::streams) fn add_loss(&mut self, lost: LsnRange) {
        self.has_met_loss = true;
        self.table.apply_loss(lost);
        self.table.settle(self.table.end_lsn());
    }

    /// The table as the start of a checkpoint at [`ReplayedTable::end_lsn`]. It has the names of
    /// the streams that were deleted from `segment_lsn` on.
    #[must_use]
    pub fn into_saved(self, segment_lsn: Lsn) -> Vec<u8> {
        self.table.into_saved(segment_lsn)
    }

    /// Whether the content of the checkpoint passes the check. Call it after the last batch.
    ///
    /// # Errors
    /// `checkpoint` fails, or its table of streams is damaged.
    pub fn confirms(&self, checkpoint: &mut dyn Read) -> io::Result<bool> {
        Ok(self.has_met_loss || self.table.equals_saved(checkpoint)?)
    }
}
