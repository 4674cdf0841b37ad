//! What `survey` finds out, and `plan` decides from.
//!
//! A lineage is one history of a log. A recovery, restore, rollback or forced promotion starts a
//! new one, and gives up the old one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cairnlog_backup::recovery::Relation;

/// What `survey` has found, and the operator's flags.
#[derive(Clone, Debug)]
pub(super) struct Facts {
    pub(super) node_id: u64,
    /// All configured nodes, including this one.
    pub(super) peers: Vec<Peer>,
    /// The other voters that the directory stores, in any log. Their addresses are not stored.
    pub(super) members: BTreeSet<u64>,
    pub(super) witness: Option<u64>,
    /// `--lost`.
    pub(super) lost: BTreeSet<u64>,
    pub(super) logs: BTreeMap<u32, LogFacts>,
    pub(super) to_time_ms: Option<u64>,
    /// `--lineage`.
    pub(super) is_lineage_chosen: bool,
    /// `--from-directory`.
    pub(super) is_directory_chosen: bool,
    pub(super) writers: Writers,
    /// Whether an earlier run is unfinished, on this node or in the backup.
    pub(super) is_interrupted: bool,
    /// Whether a log or `level_max` is below the format level that a recovery writes.
    pub(super) is_level_held: bool,
    /// Whether the key in etcd belongs to another lineage than that of the directory.
    pub(super) is_etcd_key_taken: bool,
}

impl Facts {
    /// Whether the operator has named a point in the backup.
    pub(super) fn is_backup_chosen(&self) -> bool {
        self.to_time_ms.is_some() || self.is_lineage_chosen
    }

    /// Whether the operator has chosen a directory that the backup's history has left behind.
    pub(super) fn leaves_history_of_backup(&self) -> bool {
        let relation = self.logs.get(&1).and_then(|log| log.directory.as_ref()?.relation);
        self.is_directory_chosen
            && matches!(relation, Some(Relation::NewerLineage | Relation::Unrelated))
    }

    /// The logs that the directory has.
    pub(super) fn directories(&self) -> impl Iterator<Item = &InDirectory> {
        self.logs.values().filter_map(|log| log.directory.as_ref())
    }
}

/// Whether a server writes to the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Writers {
    Silent,
    Active,
    /// The store has failed, with this error.
    Unknown(String),
}

#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) node_id: u64,
    pub(super) state: PeerState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PeerState {
    /// It does not respond. It may be lost, or only cut off.
    Silent,
    /// It may run, but gives no status, for this reason.
    Unreadable(String),
    /// It runs with an empty directory.
    Empty,
    KnowsLeader {
        log: u32,
        leader: u64,
    },
    /// It runs with these logs open, and knows that a recovery has replaced its cluster. So it
    /// will never lead or vote again.
    Replaced {
        end_lsns: BTreeMap<u32, u64>,
    },
    /// It runs with these logs open. A witness has none.
    Leaderless {
        end_lsns: BTreeMap<u32, u64>,
    },
}

#[derive(Clone, Debug)]
pub(super) struct LogFacts {
    pub(super) directory: Option<InDirectory>,
    pub(super) backup: Option<InBackup>,
    pub(super) present: Option<Present>,
    /// Whether the directory has the log, or lists it.
    pub(super) is_listed: bool,
}

/// The history that the owner of the backup has now. A restore may read an earlier one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Present {
    pub(super) end_lsn: u64,
    /// The history that a restore reads has the same records below this LSN.
    pub(super) shared_lsn: u64,
}

impl LogFacts {
    /// The end of the longer of the usable sources.
    pub(super) fn usable_end_lsn(&self) -> Option<u64> {
        let own = self.directory.as_ref().filter(|own| own.fault.is_none());
        own.map(|own| own.end_lsn).max(self.backup.map(|backup| backup.end_lsn))
    }
}

/// One log as this node's directory has it.
#[derive(Clone, Debug)]
pub(super) struct InDirectory {
    pub(super) first_lsn: u64,
    pub(super) commit_lsn: u64,
    /// Where the log ends after its promotion, which undoes an unfinished catch-up.
    pub(super) end_lsn: u64,
    /// Set if the log cannot continue from this directory.
    pub(super) fault: Option<Fault>,
    /// The first record that a repair has marked as lost.
    pub(super) lost_lsn: Option<u64>,
    /// The time of the last record, if it can be read.
    pub(super) last_ms: Option<u64>,
    /// How the backup relates to this log. `None` if the backup lacks it.
    pub(super) relation: Option<Relation>,
    /// Below this LSN, the backup is known to have the same records.
    pub(super) shared_lsn: u64,
    /// Whether this node knows that an operator has continued the log without its lineage.
    pub(super) is_given_up: bool,
    /// Whether this node is the only voter, as after a recovery.
    pub(super) is_alone: bool,
    /// Whether a server can continue the backup with this log as it is, or there is no backup to
    /// continue.
    pub(super) is_owner: bool,
    pub(super) cold: Cold,
}

/// Whether the log in a directory is tiered, and needs the backup for the records before its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cold {
    /// It has no cold records.
    Nothing,
    /// The new history can keep them where they are.
    Shareable,
    /// The backup lacks them, or has pruned or erased some that live in this directory's history.
    Unshareable,
    /// No backup of the log was read.
    WithoutBackup,
}

/// Why a directory is unusable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// What `verify` has found before the end of the log.
    Corrupt(String),
    /// Durable records after `end_lsn` are corrupt or missing, so the true end is unknown.
    CorruptEnd(String),
    /// The node was catching up, and cannot rebuild its streams at any LSN.
    CatchingUp,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Corrupt(finding) | Fault::CorruptEnd(finding) => {
                write!(f, "it is corrupt ({finding})")
            }
            Fault::CatchingUp => {
                f.write_str("this node was still catching up, so its streams cannot be loaded")
            }
        }
    }
}

/// What a restore would give, to the requested time if there is one.
#[derive(Clone, Copy, Debug)]
pub(super) struct InBackup {
    pub(super) first_lsn: u64,
    pub(super) end_lsn: u64,
    /// Whether a prune or a gap may have cost it older records.
    pub(super) is_cut: bool,
    /// The time up to which the backup has all records.
    pub(super) complete_ms: u64,
    /// Set if the log is tiered, and the records before this LSN stay in the backup.
    pub(super) cold_end_lsn: Option<u64>,
}
