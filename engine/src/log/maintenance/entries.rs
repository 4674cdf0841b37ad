//! Detects files that were removed or renamed: writes to them succeed, but the next open does not
//! find them. That poisons the log.
//!
//! Invariants
//!  STALL-2. Within about a second after the directory or a file in use was moved or deleted,
//!      nothing more is acknowledged. A slow disk operation may delay the check. Test:
//!      `nothing_is_acknowledged_without_its_names`.

use std::io;

use super::Maintenance;
use crate::IoFailure;
use crate::directory::superblock::FILE_NAME;
use crate::disk::Disk;
use crate::format::file_name;
use crate::log::health::Health;
use crate::log::state::StateLock;

/// Interval of the check for moved or deleted files. It is shorter than the pause between the
/// rounds of an idle log, so that each of them checks.
const ENTRY_CHECK_INTERVAL_MS: u64 = 800;

impl Maintenance {
    /// Poisons the log if its directory, a segment being written, or the superblock (its metadata
    /// file) was moved or deleted. Does nothing until the next check is due.
    pub(crate) fn check_directory_entries(
        &mut self,
        disk: &dyn Disk,
        state: &StateLock,
        health: &Health,
    ) -> Result<(), IoFailure> {
        let now_ms = disk.elapsed_ms();
        if now_ms < self.next_entry_check_ms {
            return Ok(());
        }
        self.next_entry_check_ms = now_ms + ENTRY_CHECK_INTERVAL_MS;

        let directory = disk.describe();
        if !disk.is_in_place() {
            return Err(poison_for_missing_path(health, &directory, "directory"));
        }

        let segment_files = state.lock().writer.files();
        for (number, file) in &segment_files {
            let name = file_name(*number);
            if !disk.has_file(&name, &**file) {
                return Err(poison_for_missing_path(
                    health,
                    &format!("{directory}/{name}"),
                    "file",
                ));
            }
        }
        if !disk.has_file(FILE_NAME, self.superblock.file()) {
            return Err(poison_for_missing_path(
                health,
                &format!("{directory}/{FILE_NAME}"),
                "file",
            ));
        }
        Ok(())
    }
}

/// Poisons the log because the file or directory at `path` is gone, and returns the failure.
fn poison_for_missing_path(health: &Health, path: &str, what: &str) -> IoFailure {
    let text = format!(
        "the {what} was removed, moved or replaced while the log was open: put it back, \
         and open the log again"
    );
    let failure = IoFailure::new("find", path, io::Error::new(io::ErrorKind::NotFound, text));
    health.fail(failure.clone());
    failure
}
