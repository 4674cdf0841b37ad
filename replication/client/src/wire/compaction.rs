//! The responses to the requests of `cairnlog compact --server`. All are JSON in their frames.
//!
//! Compaction rewrites segments without their dead records: those that were deleted, expired,
//! trimmed, or removed by key.

use cairnlog_engine::Lsn;
use serde::{Deserialize, Serialize};

/// What a leader has done with the request to start a compaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompactionStart {
    /// Compaction is on.
    Started {
        /// The nodes are to remove the records that were dead when the log ended at this LSN.
        end_lsn: Lsn,
    },
    /// Nothing has changed, because the backup lacks records that could be removed.
    WaitsForBackup {
        /// The backup has the records below this LSN.
        copied_lsn: Lsn,
        /// It needs those below this one.
        backup_lsn: Lsn,
    },
}

/// Whether a node has compacted its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompactionState {
    /// It has freed what it can.
    Done,
    /// It is reading or rewriting segments.
    Working,
    /// Its last attempt has failed, and it tries again.
    Failing,
    /// An operator has to act.
    Blocked,
    /// It waits for something that may happen by itself.
    #[default]
    #[serde(other)]
    Waiting,
}

/// How far a node has come with a compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCompaction {
    /// The number of the node.
    pub node_id: u64,
    /// Whether the node has finished, works or waits.
    pub state: CompactionState,
    /// What the node waits for.
    pub reason: Option<String>,
    /// The part of `total` that is finished.
    pub done: u64,
    /// The segments of the current round, or the records up to which the node catches up.
    pub total: u64,
    /// The length of its segment files. `None` if the node has not responded.
    pub file_bytes: Option<u64>,
    /// What compaction has freed since the node started.
    pub freed_bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden_tests::assert_kept;
    use crate::wire::json::JsonRequest;

    fn example(value: &(impl Serialize + std::fmt::Debug)) -> (String, Vec<u8>) {
        (format!("{value:?}"), serde_json::to_vec(value).unwrap())
    }

    #[test]
    fn compaction_bytes_stay() {
        let end_lsn = Lsn::new(7);
        let examples = [
            example(&JsonRequest::StartCompaction { backup_lsn: Some(end_lsn) }),
            example(&JsonRequest::LogCompaction { end_lsn }),
            example(&JsonRequest::NodeCompaction { node_id: 2, end_lsn, skips_backup: false }),
            example(&CompactionStart::Started { end_lsn }),
            example(&CompactionStart::WaitsForBackup {
                copied_lsn: Lsn::FIRST,
                backup_lsn: end_lsn,
            }),
            example(&NodeCompaction::default()),
            example(&JsonRequest::NodeCompaction { node_id: 2, end_lsn, skips_backup: true }),
        ];
        assert_kept("compaction", examples);
    }
}
