//! Remembers the URLs to which a log has been backed up, in `backups.json` next to the log. Without
//! this file, an unmounted backup disk would look like a new, empty destination.
//!
//! Each entry pairs a URL with a *lineage*: one history of the log. A restore, a rollback or a
//! forced promotion starts a new lineage, which needs a backup of its own.
//!
//! Invariants
//!  BACKUPADDRESS-1. A backup begins only at a new address, or in a new lineage.
//!                   Test: `a_backup_that_is_gone_is_not_begun_again` in tests/backup_server.rs.

use std::collections::BTreeSet;
use std::path::Path;

use super::manifest::{digest, hex};
use super::store::{BackupUrl, LocalStore, Store, StoreError};

const FILE_NAME: &str = "backups.json";

/// A lineage of a log, and the address of its backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupPlace(String);

impl BackupPlace {
    /// Identifies the backup of this lineage at this address.
    #[must_use]
    pub fn new(lineage_id: u128, url: &BackupUrl) -> BackupPlace {
        BackupPlace(format!("{} {}", hex(lineage_id), url.to_string().trim_end_matches('/')))
    }

    /// Identifies the backup from which a log was restored.
    #[must_use]
    pub fn restored_from(url: &BackupUrl) -> BackupPlace {
        // The restored log gets a new lineage, so 0 stands for any lineage.
        BackupPlace::new(0, url)
    }

    /// A hash of the lineage and the address, with a fixed length.
    pub(crate) fn mark(&self) -> String {
        digest(self.0.as_bytes())
    }

    /// Whether the log in a directory knows that there is or was a backup.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn is_known_in(&self, directory: &Path) -> Result<bool, StoreError> {
        load(directory).map(|known| known.contains(&self.0))
    }

    /// Records in the log's directory that this backup exists.
    ///
    /// # Errors
    /// The directory cannot be read or written.
    pub fn note_in(&self, directory: &Path) -> Result<(), StoreError> {
        let mut known = load(directory)?;
        if !known.insert(self.0.clone()) {
            return Ok(());
        }
        let text = serde_json::to_vec(&known)
            .map_err(|error| StoreError::new("write", FILE_NAME, error))?;
        LocalStore::new(directory).put(FILE_NAME, text)
    }
}

fn load(directory: &Path) -> Result<BTreeSet<String>, StoreError> {
    let Some((text, _)) = LocalStore::new(directory).get(FILE_NAME)? else {
        return Ok(BTreeSet::new());
    };
    serde_json::from_slice(&text).map_err(|error| StoreError::new("read", FILE_NAME, error))
}
