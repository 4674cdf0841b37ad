//! The table of streams as it was at the start of a segment, for a checkpoint before the newest
//! one. `log::retention::needed_checkpoints` says why a quiet log needs that.
//!
//! Invariants, tests in tests/streams/quiet.rs
//!  Q1. Such a checkpoint equals one that was taken at that moment.
//!                                             test `an_earlier_checkpoint_has_the_earlier_streams`
//!  Q2. No checkpoint keeps the name of a deleted stream after the segment with the deletion.
//!                                             test `a_deleted_name_goes_with_its_segment`
//!
//! Bounds: a second table and its encoding, while it is built. Reads the log from the checkpoint
//! before.

use std::io::BufReader;

use super::error::StreamError;
use super::replica_streams::ReplicaStreams;
use super::shared::{follow, stored_table};
use super::table::StreamTable;
use crate::Lsn;
use crate::checkpoint::CheckpointReader;
use crate::format::checkpoint::Kind;

impl ReplicaStreams {
    /// The LSN of a checkpoint to write, or to write again, with [`ReplicaStreams::table_at`].
    #[must_use]
    pub fn needs_earlier_checkpoint(&self) -> Option<Lsn> {
        self.log.needs_earlier_checkpoint().or_else(|| self.checkpoint_with_dropped_names())
    }

    /// The encoded table of the records below an LSN, which is the start of a segment.
    ///
    /// # Errors
    /// The records or the checkpoint before them cannot be read.
    pub fn table_at(&self, lsn: Lsn) -> Result<Vec<u8>, StreamError> {
        let view = self.streams.view();
        let checkpoint = self.log.checkpoint_at_or_before(lsn);
        let mut table = stored_table(&view, checkpoint, self.log.has_streams())?;
        follow(&view, &mut table, lsn, true)?;
        if table.end_lsn() != lsn {
            // The log was trimmed or replaced meanwhile.
            return Err(StreamError::NoTable { first_lsn: view.first_lsn() });
        }
        Ok(table.into_saved(lsn))
    }

    /// A checkpoint has the names that were deleted in its segment, and is removed with that
    /// segment. Only one that was taken after the last record of the segment outlives it.
    fn checkpoint_with_dropped_names(&self) -> Option<Lsn> {
        let shared = self.log.shared();
        let first_lsn = self.streams.view().first_lsn();
        let mut front = self.dead_front.lock();
        if front.names_checked_lsn == first_lsn || first_lsn == Lsn::FIRST {
            return None;
        }
        let has_names =
            CheckpointReader::open(&*shared.disk, Kind::State, first_lsn, shared.log_id)
                .and_then(|reader| StreamTable::has_deleted_names(&mut BufReader::new(reader)));
        if has_names.unwrap_or(false) {
            return Some(first_lsn);
        }
        front.names_checked_lsn = first_lsn;
        None
    }
}
