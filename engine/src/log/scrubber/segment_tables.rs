//! Scrubs the tables that list the sealed segments. The open log knows their content, so a damaged
//! table is removed, and written again when the next one is due.

use std::io;

use super::Scrubber;
use crate::checkpoint;
use crate::error::fault_of;
use crate::events::event;
use crate::format::checkpoint::{Kind, file_name};

impl Scrubber {
    pub(super) fn scrub_segment_tables(&self) -> io::Result<()> {
        for lsn in checkpoint::list(&*self.disk, Kind::Segments)? {
            let name = file_name(Kind::Segments, lsn);
            let is_damaged = || {
                let checked = checkpoint::check_file(&*self.disk, &name, self.log_id, &|| ());
                checked.is_err_and(|error| fault_of(&error).is_some())
            };
            if !is_damaged() {
                continue;
            }
            // The table may have been replaced while it was read.
            let mut maintenance = self.maintenance.lock_for_change().map_err(io::Error::other)?;
            if is_damaged() {
                self.checkpoints.remove_segment_table(&mut maintenance, lsn)?;
                event!(WARN, self.disk, "removed a corrupt table of segments", lsn = lsn);
            }
        }
        Ok(())
    }
}
