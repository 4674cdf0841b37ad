//! The requests that begin and end tiering. Only a server makes them, after its own checks.

use super::{Change, StreamAppend};
use crate::Lsn;
use crate::format::version::LEVEL_10;
use crate::log::shared::LogShared;
use crate::streams::error::StreamError;

/// # For servers
///
/// These methods may change in any release.
impl<'a> StreamAppend<'a> {
    /// Makes the log tiered, unless it is, and turns compaction on. Its backup must have all live
    /// records from `oldest_lsn` on, and no stream may have an earlier one. Use it with
    /// [`StreamAppend::to_log`].
    #[doc(hidden)]
    pub fn tiering(self, oldest_lsn: Lsn) -> StreamAppend<'a> {
        self.with_change(Change::Tier(Some(oldest_lsn)))
    }

    /// Ends tiering. Every replica must have all live records.
    #[doc(hidden)]
    pub fn ending_tiering(self) -> StreamAppend<'a> {
        self.with_change(Change::Tier(None))
    }

    /// Whether this part begins or ends tiering, which no client may request with an append.
    #[doc(hidden)]
    #[must_use]
    pub fn changes_tiering(&self) -> bool {
        self.changes.iter().any(|change| matches!(change, Change::Tier(_)))
    }
}

pub(super) fn check_may_tier(shared: &LogShared) -> Result<(), StreamError> {
    if shared.superblock.level().number() >= LEVEL_10 {
        return Ok(());
    }
    Err(StreamError::setting("tier", "only a log with format level 10 can be tiered"))
}
