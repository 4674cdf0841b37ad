//! Checks a checkpoint before it becomes the horizon: feeds the log up to it into a
//! [`ReplayedTable`], which compares the two tables of streams.
//!
//! The horizon is the LSN of the checkpoint by which compaction removes dead records. The log
//! before it may lack records, and so cannot be replayed.
//!
//! Bounds: a second table is in memory. One step reads one segment.

use std::io::BufReader;

use super::replayed_table::ReplayedTable;
use super::status::CompactionWait;
use crate::Lsn;
use crate::checkpoint::{self, CheckpointReader};
use crate::error::IoFailure;
use crate::format::checkpoint::Kind;
use crate::log::shared::LogShared;
use crate::read::{LogItem, Records, View};
use crate::streams::error::StreamError;
use crate::streams::replay::StoredTable;

/// A replay that is on its way to a checkpoint.
#[derive(Debug)]
pub(super) struct TableCheck {
    table: ReplayedTable,
    checkpoint_lsn: Lsn,
}

impl TableCheck {
    /// Starts at the first record if nothing was removed yet, and otherwise at the oldest
    /// checkpoint from the horizon on.
    pub(super) fn begin(
        shared: &LogShared,
        view: &View,
        checkpoint_lsn: Lsn,
    ) -> Result<TableCheck, StreamError> {
        let start_lsn = view.first_lsn().max(shared.horizon.lsn());
        let mut checkpoint = None;
        if start_lsn > Lsn::FIRST {
            // A checkpoint that was unreadable once is tried again. Starting at a later one would
            // leave records unchecked.
            let mut lsns = shared.checkpoints.list_all();
            lsns.retain(|lsn| (start_lsn..=checkpoint_lsn).contains(lsn));
            lsns.reverse();
            // The first valid one of this list is the oldest.
            (checkpoint, _) =
                checkpoint::newest(&*shared.disk, Kind::State, &lsns, shared.log_id, &|| ());
            if checkpoint.is_none() {
                return Err(StreamError::NoTable { first_lsn: start_lsn });
            }
        }
        let table = StoredTable { checkpoint, has_streams: true }.load(view)?;
        Ok(TableCheck { table: ReplayedTable::new(table, checkpoint_lsn), checkpoint_lsn })
    }

    /// The end of the records that are replayed.
    pub(super) fn end_lsn(&self) -> Lsn {
        self.table.end_lsn()
    }

    /// Replays the next segment. Returns true once the checkpoint has passed the check.
    pub(super) fn step(&mut self, shared: &LogShared, view: &View) -> Result<bool, CompactionWait> {
        if self.table.end_lsn() < self.checkpoint_lsn {
            self.replay_segment(shared, view).map_err(super::failure)?;
            return Ok(false);
        }
        if self.equals_checkpoint(shared).map_err(super::failure)? {
            return Ok(true);
        }
        Err(CompactionWait::TableDiffers(self.checkpoint_lsn))
    }

    fn replay_segment(&mut self, shared: &LogShared, view: &View) -> Result<(), StreamError> {
        let start_lsn = self.table.end_lsn();
        let segment = view.segments().find(start_lsn);
        let segment_end = segment.map_or(Lsn::MAX, |segment| segment.extent().end_lsn);
        let end_lsn = segment_end.min(self.checkpoint_lsn);
        let pace = shared.rate_limiter.pace();
        view.each_batch(start_lsn..end_lsn, |item| {
            match item {
                LogItem::Batch { header, bytes } => {
                    self.table.add(header, bytes)?;
                    pace.report(header.length.into())
                        .map_err(|error| IoFailure::new("check", "a checkpoint", error))?;
                }
                LogItem::Lost(lost) => self.table.add_loss(lost),
            }
            Ok::<(), StreamError>(())
        })?;
        if self.table.end_lsn() < end_lsn {
            // The checkpoint ends in the middle of a batch.
            let rest = Records::new(view.clone(), self.table.end_lsn()..Lsn::MAX)?.next_batch()?;
            if let Some((header, bytes)) = rest {
                self.table.add(&header, &bytes)?;
            }
        }
        if self.table.end_lsn() == start_lsn {
            // The log was truncated meanwhile.
            return Err(StreamError::NoTable { first_lsn: view.first_lsn() });
        }
        Ok(())
    }

    fn equals_checkpoint(&self, shared: &LogShared) -> Result<bool, IoFailure> {
        CheckpointReader::open(&*shared.disk, Kind::State, self.checkpoint_lsn, shared.log_id)
            .and_then(|reader| self.table.confirms(&mut BufReader::new(reader)))
            .map_err(|error| IoFailure::new("read", "the checkpoint of the streams", error))
    }
}
