//! Puts a rewritten file in the place of a sealed segment, for packing and for compaction.
//!
//! A packed segment contains its parity, whereas a plain one has a separate parity file.
//!
//! Threads: the holder of the scrub's turn. The invariants are listed in `packing`.

use std::io;

use crate::directory::files::remove_if_exists;
use crate::error::is_full;
use crate::format::parity;
use crate::log::maintenance::Maintenance;
use crate::log::shared::LogShared;
use crate::segment::Segment;
use crate::segment::rewriter::Rewritten;
use crate::sync::Arc;
use crate::sync::atomic::Ordering;

/// The error for work that has become pointless, because the log has stopped or changed.
pub(super) fn interrupted() -> io::Error {
    io::ErrorKind::Interrupted.into()
}

impl LogShared {
    /// Runs a replacement that frees space, but first needs some for the new file. If the disk is
    /// full, deletes the reserve and tries again. Maintenance recreates the reserve from the space
    /// that the old file frees.
    pub(crate) fn with_reserve_if_full(
        &self,
        replace: impl Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        match replace() {
            Err(error) if is_full(&error) && self.config.fork_reserve_bytes > 0 => {
                let mut maintenance =
                    self.maintenance.lock_with_timeout().map_err(io::Error::other)?;
                let lent = self.lend_reserve(&mut maintenance, u64::MAX);
                drop(maintenance);
                let replaced = lent.and_then(|()| replace());
                self.scrub.reserve_in_use_until_ms.store(0, Ordering::SeqCst);
                replaced
            }
            replaced => replaced,
        }
    }

    /// Renames the new file of a segment into place. Returns false, and changes nothing, if the log
    /// is closed or has dropped the segment.
    pub(crate) fn install_file(
        &self,
        maintenance: &mut Maintenance,
        segment: &Arc<Segment>,
        rewritten: Rewritten<'_>,
    ) -> io::Result<bool> {
        let Rewritten { file, summary } = rewritten;
        let bytes = file.len()?;
        // The directory of a closed log may belong to another process.
        if self.state.lock().closed || !self.reads.segments().has(segment) {
            return Ok(false);
        }
        // PACKING-1. When unpacking, the flag stays set until `Log::unpack` has finished
        // (PACKING-3).
        let flag_result = maintenance.superblock.set_packing(true);
        flag_result
            .map_err(|failure| io::Error::other(self.health.handle_superblock_failure(failure)))?;
        // The old file is not recycled, because a program that copies the directory may still read
        // it. If the new file is gone, a truncation has removed it.
        file.rename().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => io::ErrorKind::Interrupted.into(),
            _ => error,
        })?;
        self.health.sync_directory()?;
        segment.set_summary(summary);
        segment.handle_replaced();
        self.reads.segments().handle_new_file(segment, bytes);
        if segment.packed_bytes().is_some() {
            remove_if_exists(&*self.disk, &parity::file_name(segment.number()))?;
            segment.set_has_parity(false);
        }
        Ok(true)
    }
}
