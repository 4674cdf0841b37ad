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
    /// `--from-directory`.
    pub(super) is_directory_chosen: bool,
    pub(super) writers: Writers,
    /// Whether the key in etcd belongs to another lineage than that of the directory.
    pub(super) is_etcd_key_taken: bool,
}

impl Facts {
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
    /// It runs with these logs open. A witness has none.
    Leaderless {
        end_lsns: BTreeMap<u32, u64>,
    },
}

#[derive(Clone, Debug)]
pub(super) struct LogFacts {
    pub(super) directory: Option<InDirectory>,
    pub(super) backup: Option<InBackup>,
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
    /// Whether this node knows that an operator has continued the log without its lineage.
    pub(super) is_given_up: bool,
    /// Whether this node is the only voter, as after a recovery.
    pub(super) is_alone: bool,
    /// Whether no new folder is needed in the backup: a server can back this lineage up as it is,
    /// or there is no backup to continue.
    pub(super) has_backup_folder: bool,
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
}
