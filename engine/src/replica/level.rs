//! Raises a replica to format level 10, and tells whether it has that level.
//!
//! The engine never raises a log to that level by itself, because only the server knows whether all
//! replicas can read it. A follower rises with the first such batch of its leader.
//!
//! Crash: the superblock has the level before any batch does.
//! Test: `level_10_is_stored_before_its_first_batch`.

use super::Replica;
use crate::error::ChangeError;
use crate::format::version::{FormatLevel, LEVEL_10};

impl Replica {
    /// Whether the log has format level 10. Whatever release 0.1.5 would misread waits for this.
    /// It does not wait for the disk, and never turns false again.
    #[must_use]
    pub fn has_level_10(&self) -> bool {
        self.shared().superblock.level().number() >= LEVEL_10
    }

    /// Durably raises the log to format level 10, with or without streams, and regardless of
    /// [`Config::level_max`](crate::Config::level_max). Release 0.1.5 then refuses the directory
    /// and its new batches.
    ///
    /// # Errors
    /// The superblock cannot be written.
    pub fn raise_to_level_10(&self) -> Result<(), ChangeError> {
        self.shared().raise_level(FormatLevel::numbered(LEVEL_10))
    }
}
