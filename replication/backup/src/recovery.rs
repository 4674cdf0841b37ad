//! What `cairnlog recover` and `promote --force` need besides promotion and restore: the comparison
//! of a directory with a backup, the `silence` of the old cluster, and the history to continue.

mod silence;

use std::path::Path;

use cairnlog_engine::replica::{DirectoryReader, Identity};
use cairnlog_engine::{Lsn, Verdict};

pub use super::restore::{BackupExtent, backup_extents, recovery_extents};
use super::{Heads, Owner};
pub use cairnlog_datadir::lineage::directories::{move_logs_back, parked_logs_path};
use cairnlog_datadir::lineage::{LineageError, only_member_of};
use cairnlog_datadir::{cluster_state, lineage_file};
use cairnlog_protocol::lineages::Lineages;
use cairnlog_protocol::node_id::NodeId;
pub use silence::{Silence, Watched};

/// How the records in a backup relate to those in a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The directory reaches at least as far, in the same history.
    Contained,
    /// The backup has committed records that the directory lacks. The directory may still be
    /// longer, with records of an older epoch that were never committed.
    Ahead,
    /// An operator has given up the lineage of the backup, and continued with this directory's.
    OlderLineage,
    /// An operator has given up the lineage of the directory, and continued with the backup's.
    NewerLineage,
    /// A lineage of which the directory does not know, with other records.
    Unrelated,
    /// The backup belongs to another log.
    AnotherLog,
}

/// The owner of the backup from whose history a recovery plans, if the present owner is unfinished.
/// That is an owner that has never started, and whose swap has not reached all logs, or which the
/// file `recovering` lists in `listed_ids`. With `time_ms`, it is the finished owner of that time.
#[must_use]
pub fn finished_owner(heads: &Heads, listed_ids: &[u128], time_ms: Option<u64>) -> Option<u128> {
    let is_finished = |owner: &&Owner| {
        heads.has_history(owner.id)
            && (heads.has_started(owner.id) || !listed_ids.contains(&owner.id))
    };
    if is_finished(&heads.owners().last()?) {
        return None;
    }
    let finished = || heads.owners().iter().filter(is_finished);
    let of_time = finished().rfind(|owner| time_ms.is_none_or(|ms| owner.since_ms < ms));
    of_time.or_else(|| finished().next()).map(|owner| owner.id)
}

/// A log in the directory of a surviving node, opened read-only to compare it with a backup.
#[derive(Debug)]
pub struct Survivor {
    reader: DirectoryReader,
    /// The content of the lineage file.
    lineages: Lineages,
    only_member: Option<NodeId>,
}

impl Survivor {
    /// Reads the log in a directory, and changes nothing.
    ///
    /// # Errors
    /// There is no log, or it cannot be read.
    pub fn open(directory: &Path) -> Result<Survivor, LineageError> {
        Ok(Survivor {
            reader: DirectoryReader::open(directory)?,
            lineages: lineage_file::try_load(directory)?,
            only_member: only_member_of(directory),
        })
    }

    /// The records and the identity.
    #[must_use]
    pub fn reader(&self) -> &DirectoryReader {
        &self.reader
    }

    /// Set if durable records at the end are damaged or missing.
    #[must_use]
    pub fn damage(&self) -> Option<&Verdict> {
        let verdict = self.reader.records().verdict();
        matches!(verdict, Verdict::Damaged(_) | Verdict::LostDurable { .. }).then_some(verdict)
    }

    /// Whether this node can lead the log without any other.
    #[must_use]
    pub fn is_only_member(&self, node: NodeId) -> bool {
        self.only_member == Some(node)
    }

    /// The voting members that the directory stores, without the one to which it belongs. `None` if
    /// they cannot be decoded.
    #[must_use]
    pub fn other_members(&self) -> Option<Vec<NodeId>> {
        let members = cluster_state::decode(self.reader.cell())?.members;
        let own = members.node_of(self.reader.identity().incarnation);
        Some(members.directories.into_keys().filter(|node| Some(*node) != own).collect())
    }

    /// Whether the last step of a forced promotion has run for this lineage.
    #[must_use]
    pub fn has_saved_lineage(&self) -> bool {
        self.lineages.known.contains_key(&self.reader.identity().lineage_id)
    }

    /// Whether this node has learned that an operator continued the log without this lineage.
    #[must_use]
    pub fn is_given_up(&self, lineage_id: u128) -> bool {
        self.lineages.is_given_up(lineage_id)
    }

    /// Compares the records below `end_lsn` with a backup.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn relation(&self, backup: &BackupExtent, end_lsn: Lsn) -> Result<Relation, LineageError> {
        let Identity { log_id, lineage_id, .. } = self.reader.identity();
        // A position has the epoch and the checksum of the batch before it.
        let has_end = || -> Result<bool, LineageError> {
            Ok(backup.end_lsn <= end_lsn && self.reader.read_raw(backup.end)?.is_some())
        };
        if backup.log_id != log_id {
            return Ok(Relation::AnotherLog);
        }
        if backup.lineage_id == lineage_id {
            let commit_lsn = self.reader.commit_lsn().max(self.reader.records().range().start);
            let is_contained = backup.end_lsn <= commit_lsn.min(end_lsn) || has_end()?;
            return Ok(if is_contained { Relation::Contained } else { Relation::Ahead });
        }
        Ok(if self.lineages.is_given_up(backup.lineage_id) {
            Relation::OlderLineage
        } else if backup.lineage_ends.contains_key(&lineage_id) {
            Relation::NewerLineage
        } else if has_end()? {
            Relation::Contained
        } else {
            Relation::Unrelated
        })
    }
}
