//! The restore points at one URL: the histories that it has, and the choice among them.
//!
//! A history is what one lineage of log 1 has backed up, in all logs. Every command that reads a
//! backup gets it from [`RestorePoints`], as a store that looks like a backup without others.
//!
//! Invariants, with their tests in cli/tests/backup/histories.rs
//!  POINTS-1. A time selects the history that the cluster had then.
//!      Test: `the_folders_of_the_last_release_open_whole`.
//!  POINTS-2. No reader gets an older history in place of the present one. If the present one is in
//!      doubt, the reader gets an error with each choice.
//!      Test: `an_empty_or_abandoned_folder_is_no_success`.

use std::sync::Arc;
use std::time::Duration;

use super::BackupError;
use super::folders::{Folders, lineage_in};
use super::store::{BackupUrl, Store, StoreError};

pub use super::folders::Doubt;

/// Which history a reader wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// That of the backup's owner.
    Present,
    /// The one that the cluster had at this time, in milliseconds since 1970.
    Time(u64),
    /// That of this lineage of log 1.
    Lineage(u128),
}

impl Choice {
    /// The history at this time, or else the present one.
    #[must_use]
    pub fn at(time_ms: Option<u64>) -> Choice {
        time_ms.map_or(Choice::Present, Choice::Time)
    }
}

/// Where a history is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryKind {
    /// In the manifests. Only this history is copied to, pruned and erased.
    Present,
    /// In a folder that a recovery by version 0.1.5 has left.
    OlderFolder,
}

/// The backup of one history.
#[derive(Clone, Debug)]
pub struct History {
    /// The URL of its folder, which is valid for `--from`.
    pub url: BackupUrl,
    /// The backups of all its logs.
    pub store: Arc<dyn Store>,
    /// Where it is kept.
    pub kind: HistoryKind,
    /// Its lineage in log 1. `None` if that log has no readable manifest.
    pub lineage_id: Option<u128>,
}

/// Why no history was selected.
#[derive(Debug, thiserror::Error)]
pub enum SelectError {
    /// The backup cannot be read.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// It is unknown which folder has the present history.
    #[error("{0}")]
    Folders(Doubt),
    /// No history has this lineage.
    #[error(
        "the backup has no history with the lineage {0:032x}: `cairnlog backup list` shows those \
         that it has"
    )]
    UnknownLineage(u128),
}

/// The histories at one URL.
#[derive(Debug)]
pub struct RestorePoints {
    folders: Folders,
    /// Where the manifests are: the newest folder.
    url: BackupUrl,
    store: Arc<dyn Store>,
}

impl RestorePoints {
    /// Finds the folder that holds the manifests. Also succeeds if the URL has no backup yet.
    ///
    /// # Errors
    /// The list of folders cannot be read, is corrupt, or is missing although there is a folder.
    pub fn read(url: &BackupUrl, retry_time: Duration) -> Result<RestorePoints, StoreError> {
        let folders = Folders::read(url, retry_time)?;
        let store = folders.open(folders.count())?;
        Ok(RestorePoints { url: folders.url_of(folders.count()), folders, store })
    }

    /// The histories in a store that has no folders.
    #[cfg(feature = "sim")]
    #[must_use]
    pub fn of_store(store: Arc<dyn Store>) -> RestorePoints {
        let url = BackupUrl::Directory("simulated".into());
        RestorePoints { folders: Folders::none(url.clone(), Duration::ZERO), url, store }
    }

    /// The folder that holds the manifests.
    #[must_use]
    pub fn url(&self) -> &BackupUrl {
        &self.url
    }

    /// That folder, for those who write the backup. Readers call [`RestorePoints::select`].
    #[must_use]
    pub fn store(&self) -> Arc<dyn Store> {
        Arc::clone(&self.store)
    }

    /// The URLs of the folders before it, the oldest first, even of those that were deleted.
    #[must_use]
    pub fn older_folders(&self) -> Vec<BackupUrl> {
        (0..self.folders.count()).map(|number| self.folders.name_of(number)).collect()
    }

    /// The lineages with which the folders have begun in this log, the newest first.
    #[must_use]
    pub fn folder_lineages(&self, log: u32) -> Vec<u128> {
        self.folders.lineages_of(log)
    }

    /// Where the objects of this lineage of log 1 are, if that is an older folder.
    ///
    /// # Errors
    /// The store fails.
    pub fn older_folder_of(&self, lineage_id: u128) -> Result<Option<BackupUrl>, BackupError> {
        let number = self.folders.number_of(lineage_id)?;
        let older = number.filter(|number| *number < self.folders.count());
        Ok(older.map(|number| self.folders.url_of(number)))
    }

    /// The history that a reader gets. At a URL without a backup, that is the present one, whose
    /// store has no manifest.
    ///
    /// # Errors
    /// [`SelectError`]
    pub fn select(&self, choice: Choice) -> Result<History, SelectError> {
        if let Choice::Lineage(lineage_id) = choice {
            let mut histories = self.histories()?.into_iter();
            let found = histories.find(|history| history.lineage_id == Some(lineage_id));
            return found.ok_or(SelectError::UnknownLineage(lineage_id));
        }
        if let Some(doubt) = self.folders.doubt()? {
            return Err(SelectError::Folders(doubt));
        }
        if let Choice::Time(time_ms) = choice {
            let number = self.folders.number_at(time_ms)?;
            if number < self.folders.count() {
                return Ok(self.older_folder(number)?);
            }
        }
        Ok(self.present()?)
    }

    /// The present history, and then the earlier ones, the newest first.
    ///
    /// # Errors
    /// The store fails.
    pub fn histories(&self) -> Result<Vec<History>, BackupError> {
        let mut histories = vec![self.present()?];
        histories.extend(self.remaining_folders()?);
        Ok(histories)
    }

    /// The older folders that still have objects, the newest first.
    ///
    /// # Errors
    /// The store fails.
    pub fn remaining_folders(&self) -> Result<Vec<History>, BackupError> {
        let mut histories = Vec::new();
        for number in (0..self.folders.count()).rev() {
            if !self.folders.is_empty(number)? {
                histories.push(self.older_folder(number)?);
            }
        }
        Ok(histories)
    }

    fn present(&self) -> Result<History, BackupError> {
        let lineage_id = lineage_in(&*self.store)?;
        let kind = HistoryKind::Present;
        Ok(History { url: self.url.clone(), store: self.store(), kind, lineage_id })
    }

    fn older_folder(&self, number: usize) -> Result<History, BackupError> {
        let store = self.folders.open(number)?;
        let lineage_id = lineage_in(&*store)?;
        let kind = HistoryKind::OlderFolder;
        Ok(History { url: self.folders.name_of(number), store, kind, lineage_id })
    }
}
