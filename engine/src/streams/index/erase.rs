//! Removes the checksums of dead records from an index file, as part of an erasure. An entry has a
//! checksum of the records that it points to, which would confirm a guess of their content. The
//! entries stay, and their readers read and verify the whole batch instead.
//!
//! Crash: leaves the old or the new file, which have the same name.

use std::io;
use std::sync::Arc;

use super::entry::{BatchEntry, RunPlace};
use super::file::{IndexFile, run_entries};
use crate::Lsn;
use crate::disk::Disk;
use crate::format::living::LivingRecords;

/// The records that an erasure covers.
pub(in crate::streams) struct ErasedRecords<'a> {
    pub(in crate::streams) live: &'a LivingRecords,
    /// The log has dropped the records before this LSN.
    pub(in crate::streams) first_lsn: Lsn,
}

impl ErasedRecords<'_> {
    /// Replaces a file on the disk by one without the checksums of these records, if it has any.
    pub(in crate::streams) fn rewrite(
        &self,
        disk: &dyn Disk,
        log_id: u128,
        file: &Arc<IndexFile>,
    ) -> io::Result<Option<IndexFile>> {
        let file = if file.is_outdated() {
            // The older format has no checksums. But a failed upgrade may have left a file of the
            // current format under the same name, so look at what is on the disk.
            match IndexFile::open(disk, &file.name, log_id)? {
                Some(stored) if stored.is_outdated() => return Ok(None),
                Some(stored) => Arc::new(stored),
                None => return Err(io::ErrorKind::InvalidData.into()),
            }
        } else {
            file.opened()?
        };
        let is_clean = |batch: &BatchEntry| !self.has_checksum_in(batch);
        let first_affected = file.batches().find(|batch| !batch.as_ref().is_ok_and(is_clean));
        if first_affected.transpose()?.is_none() {
            return Ok(None);
        }
        let batches = file.batches().map(|batch| batch.map(|batch| self.cleared(batch)));
        IndexFile::write(disk, log_id, file.coverage(), run_entries(batches)).map(Some)
    }

    /// Whether an entry has a checksum that covers a dropped or dead record.
    fn has_checksum_in(&self, batch: &BatchEntry) -> bool {
        let mut sequences = batch.sequence..batch.end_sequence().unwrap_or(u64::MAX);
        let is_dead = |sequence| !self.live.has_record(Lsn::new(batch.stream_id), sequence);
        batch.runs.iter().any(|run| run.length > 0)
            && (batch.lsn < self.first_lsn.get()
                || (batch.lsn < self.live.horizon_lsn().get() && sequences.any(is_dead)))
    }

    fn cleared(&self, mut batch: BatchEntry) -> BatchEntry {
        if self.has_checksum_in(&batch) {
            for run in &mut batch.runs {
                *run = RunPlace::unplaced(run.record_count);
            }
        }
        batch
    }
}
