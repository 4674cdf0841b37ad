//! What `cairnlog recover` and `promote --force` need besides promotion and restore: the comparison
//! of a directory with a backup, and the folders of recovered lineages.

mod silence;

use std::io;
use std::path::Path;

use cairnlog_engine::replica::{DirectoryReader, Identity};
use cairnlog_engine::{Lsn, Verdict};

pub use super::folders::{FolderStart, Folders};
pub use super::restore::{BackupExtent, backup_extents};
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

/// Records in a directory that was just promoted that these lineages (earlier histories of the log)
/// are abandoned too. A node that is still in one of them stops when it meets this node.
///
/// # Errors
/// The lineage file cannot be read or written.
pub fn give_up_lineages(directory: &Path, lineage_ids: &[u128]) -> io::Result<()> {
    let mut lineages = lineage_file::try_load(directory)?;
    for lineage_id in lineage_ids {
        lineages.give_up(*lineage_id);
    }
    lineage_file::save(directory, &lineages)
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
        } else if backup.lineages.contains(&lineage_id) {
            Relation::NewerLineage
        } else if has_end()? {
            Relation::Contained
        } else {
            Relation::Unrelated
        })
    }
}
