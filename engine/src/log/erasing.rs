//! The last step of an erasure: removes the copies of dead records that are not in the batches of
//! the log, and records that the directory has none left.
//!
//! A *spare* is the file of a dropped segment, kept for reuse. A *fork* is a file in which a
//! truncation has saved the records that it removed.

use std::io;

use super::shared::LogShared;
use crate::Lsn;
use crate::directory::file_names::{Name, SEGMENT_REPAIR_SUFFIX, classify};
use crate::directory::files::remove_if_exists;

impl LogShared {
    /// Ends the active segment if it has records below `end_lsn`, so that it can be compacted. Does
    /// nothing if no next segment is ready, because the log could then take no deletion.
    pub(crate) fn end_segment_before(&self, end_lsn: Lsn) {
        let Some(last) = self.segments.last().filter(|last| last.header.base_lsn < end_lsn) else {
            return;
        };
        self.lock_state().writer.end_segment(last.number());
    }

    /// Removes spare files and earlier checkpoints, and stores `end_lsn` as erased. The segments
    /// with records below it must have been compacted.
    pub(crate) fn finish_erasure(&self, end_lsn: Lsn) -> io::Result<()> {
        let mut maintenance = self.lock_maintenance_for_change().map_err(io::Error::other)?;
        self.remove_state_before(&mut maintenance, self.horizon_lsn())?;
        maintenance.spares.clear();
        for name in self.disk.names()? {
            if matches!(classify(&name), Name::Spare(_)) {
                remove_if_exists(&*self.disk, &name)?;
            }
        }
        self.sync_directory()?;
        let stored = maintenance.superblock.change_with_compaction(|_, state| {
            state.erased_lsn = state.erased_lsn.max(end_lsn);
        });
        stored.map_err(|failure| io::Error::other(self.handle_superblock_failure(failure)))?;
        self.compaction.refresh(&maintenance.superblock);
        Ok(())
    }

    /// The names of the forks and replaced files that may have records below `end_lsn`.
    pub(crate) fn copies_before(&self, end_lsn: Lsn) -> io::Result<Vec<String>> {
        let mut names = self.disk.names()?;
        names.retain(|name| match classify(name) {
            Name::Fork(lsn, _) => lsn < end_lsn,
            Name::Replaced => true,
            // A repair that is under way may have fetched them from a replica that has not erased.
            _ => name.ends_with(SEGMENT_REPAIR_SUFFIX),
        });
        names.sort_unstable();
        Ok(names)
    }

    /// Durably deletes the files of [`LogShared::copies_before`].
    pub(crate) fn delete_copies_before(&self, end_lsn: Lsn) -> io::Result<()> {
        // A truncation that is under way still needs its fork.
        let _maintenance = self.lock_maintenance_for_change().map_err(io::Error::other)?;
        for name in self.copies_before(end_lsn)? {
            remove_if_exists(&*self.disk, &name)?;
        }
        self.sync_directory()
    }
}
