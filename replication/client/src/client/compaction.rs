//! The requests of `cairnlog compact --server`, which are not covered by semantic versioning.

use cairnlog_engine::Lsn;

use super::error::ClientError;
use super::handle::Client;
use crate::wire::compaction::{CompactionStart, NodeCompaction};
use crate::wire::json::JsonRequest;

/// For nodes and commands. These methods are not a part of the API.
#[doc(hidden)]
impl Client {
    /// Turns compaction on for this client's log, and returns the `end_lsn` for
    /// `continue_compaction`. If the log has a backup that has not reached `backup_lsn`, the result
    /// says so instead, and the caller asks again. `None` stands for the start of the newest
    /// segment.
    ///
    /// # Errors
    /// There is no leader, or a node may not support compaction.
    pub async fn start_compaction(
        &self,
        backup_lsn: Option<Lsn>,
    ) -> Result<CompactionStart, ClientError> {
        self.request_about_streams(&JsonRequest::StartCompaction { backup_lsn }).await
    }

    /// Makes all nodes free the records that were deleted, expired or trimmed as of `end_lsn`, and
    /// returns how far they have come. Repeat it until all are done. With LSN 0, it changes
    /// nothing.
    ///
    /// # Errors
    /// There is no leader.
    pub async fn continue_compaction(
        &self,
        end_lsn: Lsn,
    ) -> Result<Vec<NodeCompaction>, ClientError> {
        self.request_about_streams(&JsonRequest::LogCompaction { end_lsn }).await
    }
}
