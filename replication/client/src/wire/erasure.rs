//! The responses to requests about an erasure, which removes everything that was dead at one LSN,
//! its `end_lsn`, from the files of all nodes and the backup. All are JSON in their frames.
//!
//! A record is dead once it is deleted, expired, trimmed, or removed by key. A node may also have
//! copies of it outside the log: in replaced files, and in forks, which hold the records that a
//! truncation has removed.
//!
//! Bounds: a response lists at most [`NAMES_MAX`] names of such copies for each node, or as many
//! names of streams to trim, or of branches (streams that begin with the records of another one).

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{CompactionWait, Erasure};
use serde::{Deserialize, Serialize};

/// The maximum length of a list of names.
pub const NAMES_MAX: usize = 100;

/// What a node does with its [copies](ErasureProgress::copies) of erased records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Copies {
    /// It only reports them.
    Keep,
    /// It deletes them. A fork may be the only copy of records that were acknowledged at
    /// [`Ack::Local`](crate::Ack::Local).
    Delete,
}

/// Whether a node or a backup has erased the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErasureState {
    /// None of its files has them.
    Erased,
    /// It is rewriting files.
    Working,
    /// An operator has to act.
    Blocked,
    /// It waits for something that may happen by itself.
    #[serde(other)]
    Waiting,
}

/// How far a node or a backup has come with an erasure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureProgress {
    /// Whether the erasure has finished, works or waits.
    pub state: ErasureState,
    /// What the erasure waits for.
    pub reason: Option<String>,
    /// The part of `total` that is finished.
    pub done: u64,
    /// The size of the current step: in segments on a node, in records while a node catches up, and
    /// in bytes in a backup. 0 if it is not known.
    pub total: u64,
    /// The names of up to 100 forks and replaced files of a node that may have the records.
    pub copies: Vec<String>,
    /// Up to 100 streams that have to be trimmed, each with the offset before which to trim it. A
    /// new erasure then removes the rest. See [`CompactionWait::Trims`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub trims: BTreeMap<String, u64>,
}

impl ErasureProgress {
    /// A state without further details.
    #[must_use]
    pub fn new(state: ErasureState) -> ErasureProgress {
        ErasureProgress {
            state,
            reason: None,
            done: 0,
            total: 0,
            copies: Vec::new(),
            trims: BTreeMap::new(),
        }
    }

    /// A state with its reason.
    #[must_use]
    pub fn because(state: ErasureState, reason: impl Into<String>) -> ErasureProgress {
        ErasureProgress { reason: Some(reason.into()), ..ErasureProgress::new(state) }
    }

    /// The state of an erasure that needs these [trims](ErasureProgress::trims).
    #[must_use]
    pub fn needing_trims(trims: BTreeMap<String, u64>) -> ErasureProgress {
        let reason = "a compressed batch would be too long without its erased records: a trim has \
                      to remove its live records too, and all earlier ones";
        ErasureProgress { trims, ..ErasureProgress::because(ErasureState::Blocked, reason) }
    }
}

impl From<Erasure> for ErasureProgress {
    fn from(erasure: Erasure) -> ErasureProgress {
        use CompactionWait::{
            Backup, LostRecords, Paused, Replica, TableDiffers, Trims, UndoWindow,
        };

        let status = &erasure.status;
        let mut progress = match &status.waits_for {
            _ if erasure.is_complete() => ErasureProgress::new(ErasureState::Erased),
            // The log is erased, but copies remain, which an operator must delete.
            _ if status.erased_lsn >= erasure.end_lsn => {
                ErasureProgress::new(ErasureState::Blocked)
            }
            Some(Trims { erase_lsn, trims }) if *erase_lsn == status.erase_lsn => {
                ErasureProgress::needing_trims(trims.clone())
            }
            // These concern an earlier round of compaction: this erasure waits for none of them.
            None | Some(UndoWindow | Backup | Replica | Trims { .. }) => ErasureProgress {
                done: status.segments_done,
                total: status.segments_total,
                ..ErasureProgress::new(ErasureState::Working)
            },
            Some(wait @ (Paused | LostRecords | TableDiffers(_))) => {
                ErasureProgress::because(ErasureState::Blocked, wait.to_string())
            }
            Some(wait) => ErasureProgress::because(ErasureState::Waiting, wait.to_string()),
        };
        progress.copies = erasure.copies.into_iter().take(NAMES_MAX).collect();
        progress
    }
}

/// How far a node has come with an erasure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeErasure {
    /// The number of the node.
    pub node_id: u64,
    /// Its progress.
    pub progress: ErasureProgress,
    /// The URLs of the backups to which the log has been copied, as far as this node remembers. The
    /// servers erase only in [`LogErasure::backup`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backups: Vec<String>,
    /// False if `backups` is unknown. The command of 0.1.5 warns if an erased node omits the field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reports_backups: bool,
}

/// How far the backup of a log has come with an erasure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupErasure {
    /// The address of the backup.
    pub url: String,
    /// Its progress.
    pub progress: ErasureProgress,
    /// Once the backup has erased: the lowest LSN to which it can restore the log.
    pub restorable_from_lsn: Option<Lsn>,
}

/// How far the nodes and the backup of a log have come with an erasure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogErasure {
    /// Every member, and every standby that the leader knows, but no witness.
    pub nodes: Vec<NodeErasure>,
    /// The backup to which the leader copies the log, if it has one.
    pub backup: Option<BackupErasure>,
    /// The removed nodes that are still configured, but not connected. They may have the records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_nodes: Vec<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden_tests::assert_kept;
    use crate::wire::json::JsonRequest;

    #[test]
    fn erasure_bytes_stay() {
        let end_lsn = Lsn::new(7);
        let requests = [
            JsonRequest::StartErasure { dead_for_ms: 5 },
            JsonRequest::LogErasure { end_lsn, copies: Copies::Keep },
            JsonRequest::NodeErasure { node_id: Some(2), end_lsn, copies: Copies::Delete },
            JsonRequest::BranchesKeeping { stream: Some("a".to_owned()) },
        ];
        let requests =
            requests.map(|request| (format!("{request:?}"), serde_json::to_vec(&request).unwrap()));

        let progress = ErasureProgress::because(ErasureState::Waiting, "why");
        let backup = BackupErasure {
            url: "b".to_owned(),
            progress: ErasureProgress::new(ErasureState::Erased),
            restorable_from_lsn: Some(end_lsn),
        };
        let nodes =
            vec![NodeErasure { node_id: 2, progress, backups: Vec::new(), reports_backups: false }];
        let erasure = LogErasure { nodes, backup: Some(backup), removed_nodes: Vec::new() };
        let response = serde_json::to_vec(&erasure).unwrap();
        assert_kept("erasure", requests.into_iter().chain([("Response".to_owned(), response)]));
    }
}
