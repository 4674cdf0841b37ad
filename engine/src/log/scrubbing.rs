//! The methods of [`Log`] for the scrub and for packing.

use super::Log;
use crate::stats::Backlogs;
use crate::{Archive, ChangeError};

impl Log {
    /// Reads every sealed segment, repairs damage that parity covers, and returns when it is done.
    /// It reads at most [`Config::scrub_bytes_per_second`](crate::Config::scrub_bytes_per_second),
    /// and less while records are appended. If that rate is 0, it does not pause. [`Log::stats`]
    /// and [`Log::damage`] report the result.
    ///
    /// # Errors
    /// [`ChangeError::Poisoned`].
    pub fn scrub(&self) -> Result<(), ChangeError> {
        self.shared.health.check().map_err(ChangeError::Poisoned)?;
        self.shared.background_jobs.scrub_all();
        // A log with threads leaves the packing to its scrub thread.
        while !self.shared.has_threads && self.shared.compressor.pack_next_segment() {}
        Ok(())
    }

    /// Statistics on the space that packing saves, or would save; see
    /// [`Config::pack`](crate::Config::pack).
    #[must_use]
    pub fn archive(&self) -> Archive {
        self.shared.compressor.archive()
    }
}

/// # For servers
///
/// These methods may change in any release.
impl Log {
    /// The work that parity, packing and compaction have yet to do. Does not wait for the disk.
    #[must_use]
    pub fn backlogs(&self) -> Backlogs {
        self.shared.background_jobs.backlogs()
    }
}
