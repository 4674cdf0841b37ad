//! The restore points at one URL: the histories that it has, and the choice among them.
//!
//! A history is what one lineage of log 1 has backed up, in all logs. Every command that reads a
//! backup gets it from [`RestorePoints`], as a store that looks like a backup without others.
//!
//! Invariants, with their tests in cli/tests/backup/histories.rs
//!  POINTS-1. A time selects the history that the cluster had then.
//!      Tests: `each_history_is_listed_and_restored`, `the_folders_of_the_last_release_open_whole`.
//!  POINTS-2. No reader gets an older history in place of the present one. If the present one is in
//!      doubt, the reader gets an error with each choice.
//!      Test: `an_empty_or_abandoned_folder_is_no_success`.
//!  POINTS-3. No reader gets the logs of two histories. Test: `half_a_swap_is_no_history`.

use std::sync::Arc;
use std::time::Duration;

use super::fetch::if_usable;
use super::folders::{Folders, lineage_in};
use super::logs::logs_in;
use super::manifest::{Fork, MANIFEST, MANIFEST_COPY};
use super::pages::read_head;
use super::store::{BackupUrl, Store, StoreError};
use super::{BackupError, Heads, open_history};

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
    /// In the forks of the manifests: a recovery has undone its newest records.
    Fork,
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
    /// Whether it stands in for the history of the chosen time, whose fork was deleted.
    pub is_substitute: bool,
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
    /// A recovery has changed the owner of log 1, but not that of this log.
    #[error(
        "a recovery is unfinished: it has not reached log {log} of the backup. Run `cairnlog \
         recover` again. To read the history from before that recovery, add --lineage \
         {previous_id:032x}"
    )]
    UnfinishedRecovery {
        /// The first such log.
        log: u32,
        /// The last owner that has had all logs.
        previous_id: u128,
    },
    /// As [`SelectError::UnfinishedRecovery`], but no history can be opened.
    #[error(
        "a recovery has not reached log {log} of the backup, and a manifest is corrupt or missing, \
         so the logs would get different histories: put the manifest back (`manifest-copy.json` is \
         an older copy), and run `cairnlog recover` again"
    )]
    MixedHistories {
        /// The first log with another owner than log 1.
        log: u32,
    },
    /// The time may be that of a fork, which cannot be opened without all manifests.
    #[error(
        "a recovery after that time has undone records, and they cannot be found while a manifest \
         of the backup is corrupt or missing: put it back (`manifest-copy.json` is an older copy). \
         To do without those records, add --lineage {present_id:032x}"
    )]
    UnreadableFork {
        /// The present owner.
        present_id: u128,
    },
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
        let heads = self.heads()?;
        if heads.logs.is_empty() {
            check_salvaged_agreement(&*self.store)?;
        }
        let time_ms = match choice {
            Choice::Lineage(lineage_id) => return self.of_lineage(&heads, lineage_id),
            Choice::Time(time_ms) => Some(time_ms),
            Choice::Present => None,
        };
        check_agreement(&heads)?;
        if let Some(doubt) = self.folders.doubt()? {
            return Err(SelectError::Folders(doubt));
        }
        let Some(time_ms) = time_ms else { return Ok(self.present(&heads)?) };
        if heads.logs.is_empty() {
            check_no_fork_since(&*self.store, time_ms)?;
        }

        // The restore has the records before the time, so the moment of a swap still belongs to the
        // replaced owner.
        let owners = heads.owners();
        let position = owners.iter().rposition(|owner| owner.since_ms < time_ms).unwrap_or(0);
        let history = match owners.get(position) {
            Some(owner) if is_fork(&heads, owner.id) => self.of_owner(&heads, owner.id)?,
            Some(owner) => {
                let is_replaced = position + 1 < owners.len();
                let is_substitute = is_replaced && !heads.has_history(owner.id);
                History { is_substitute, ..self.present(&heads)? }
            }
            None => self.present(&heads)?,
        };
        if position == 0 {
            let number = self.folders.number_at(time_ms, &*history.store)?;
            if number < self.folders.count() {
                return Ok(self.older_folder(number)?);
            }
        }
        Ok(history)
    }

    /// The present history, and then the earlier ones, the newest first. It omits those that the
    /// present one contains, and one whose recovery has not reached all logs.
    ///
    /// # Errors
    /// The store fails.
    pub fn histories(&self) -> Result<Vec<History>, BackupError> {
        let heads = self.heads()?;
        let mut histories = Vec::new();
        if check_agreement(&heads).is_ok() {
            histories.push(self.present(&heads)?);
        }
        for owner in heads.owners().iter().rev().filter(|owner| is_fork(&heads, owner.id)) {
            histories.push(self.of_owner(&heads, owner.id)?);
        }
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

    /// Empty also if a manifest is corrupt or lost. The reader reports that, or salvages it.
    fn heads(&self) -> Result<Heads, BackupError> {
        Ok(if_usable(Heads::read(&*self.store))?.unwrap_or_default())
    }

    fn present(&self, heads: &Heads) -> Result<History, BackupError> {
        let owner_id = heads.owners().last().map(|owner| owner.id);
        if let Some(owner_id) = owner_id.filter(|owner_id| heads.has_history(*owner_id)) {
            return self.of_owner(heads, owner_id);
        }
        // A manifest is corrupt or missing.
        Ok(History {
            url: self.url.clone(),
            store: self.store(),
            kind: HistoryKind::Present,
            lineage_id: lineage_in(&*self.store)?,
            is_substitute: false,
        })
    }

    fn of_owner(&self, heads: &Heads, owner_id: u128) -> Result<History, BackupError> {
        let is_present = heads.owners().last().is_some_and(|owner| owner.id == owner_id);
        Ok(History {
            url: self.url.clone(),
            store: open_history(self.store(), heads, owner_id)?,
            kind: if is_present { HistoryKind::Present } else { HistoryKind::Fork },
            lineage_id: Some(owner_id),
            is_substitute: false,
        })
    }

    fn of_lineage(&self, heads: &Heads, lineage_id: u128) -> Result<History, SelectError> {
        if heads.has_history(lineage_id) {
            return Ok(self.of_owner(heads, lineage_id)?);
        }
        let mut histories = self.histories()?.into_iter();
        if let Some(found) = histories.find(|history| history.lineage_id == Some(lineage_id)) {
            return Ok(found);
        }
        check_agreement(heads)?;
        Err(SelectError::UnknownLineage(lineage_id))
    }

    fn older_folder(&self, number: usize) -> Result<History, BackupError> {
        let store = self.folders.open(number)?;
        Ok(History {
            url: self.folders.name_of(number),
            lineage_id: lineage_in(&*store)?,
            store,
            kind: HistoryKind::OlderFolder,
            is_substitute: false,
        })
    }
}

/// Whether the backup has the history of this owner, with records that the present one lacks.
fn is_fork(heads: &Heads, owner_id: u128) -> bool {
    let mut forks = heads.logs.values().flat_map(|head| &head.forks);
    heads.has_history(owner_id)
        && forks.any(|fork| fork.owner_id == owner_id && fork.has_own_records())
}

/// POINTS-3. A log without a manifest has no history at all, and each reader reports it as absent.
fn check_agreement(heads: &Heads) -> Result<(), SelectError> {
    for log in heads.disagreeing_logs() {
        if let Some(head) = heads.logs.get(&log) {
            return Err(SelectError::UnfinishedRecovery { log, previous_id: head.owner().id });
        }
    }
    Ok(())
}

/// POINTS-3, for a backup whose heads cannot all be read.
fn check_salvaged_agreement(store: &dyn Store) -> Result<(), SelectError> {
    let heads = if_usable(Heads::salvage(store))?.unwrap_or_default();
    match heads.disagreeing_logs().into_iter().find(|log| heads.logs.contains_key(log)) {
        Some(log) => Err(SelectError::MixedHistories { log }),
        None => Ok(()),
    }
}

/// POINTS-1, for a backup whose heads cannot all be read: fails if any of the others has a fork
/// that may have this time.
fn check_no_fork_since(store: &dyn Store, time_ms: u64) -> Result<(), SelectError> {
    let may_have_time = |fork: &Fork| fork.has_own_records() && time_ms <= fork.replaced_ms;
    let logs = if_usable(logs_in(store).map_err(BackupError::from))?.unwrap_or_default();
    for (_, store) in logs {
        for name in [MANIFEST, MANIFEST_COPY] {
            if let Some(head) = if_usable(read_head(&store, name))?
                && let Some(present) = head.recent.owners.last()
                && head.recent.forks.iter().any(may_have_time)
            {
                return Err(SelectError::UnreadableFork { present_id: present.id });
            }
        }
    }
    Ok(())
}
