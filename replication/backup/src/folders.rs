//! Reads the folders that recoveries by version 0.1.5 have added to a backup.
//!
//! That version gave each recovered lineage a backup of its own, in `recovered/N` below the URL,
//! and listed these folders in `recovered/index.json`. The first backup stayed at the URL itself,
//! and `URL/recovered/0` is another name for it. This version adds no folder, and continues the
//! newest one.
//!
//! Tests: cli/tests/backup/histories.rs.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_datadir::wall_clock::utc;
use cairnlog_engine::Lsn;
use serde::Deserialize;

use super::BackupError;
use super::fetch::if_usable;
use super::logs::{LogStore, NONEXISTENT_OBJECT, logs_in};
use super::manifest::{CHECKPOINTS, MANIFEST, MANIFEST_COPY, SEGMENTS, hex, parse_hex};
use super::pages::read_head;
use super::restore::{RestoreError, Target, backup_extents};
use super::store::{BackupUrl, Store, StoreError, list_if_allowed, open_store};

const RECOVERED: &str = "recovered";
const INDEX: &str = "recovered/index.json";

/// How a recovered log begins.
#[derive(Debug, Deserialize)]
struct FolderStart {
    lineage_id: String,
    /// The log had the records below this LSN.
    end_lsn: u64,
}

#[derive(Debug, Default, Deserialize)]
struct Index {
    /// `recovered/1`, `recovered/2` and so on.
    folders: Vec<Folder>,
}

#[derive(Debug, Deserialize)]
struct Folder {
    /// By their numbers.
    logs: BTreeMap<u32, FolderStart>,
    /// The period that a recovery to an earlier time has undone, in milliseconds since 1970.
    undone_ms: Option<Range<u64>>,
}

impl Folder {
    fn has_lineage(&self, log: u32, lineage_id: u128) -> bool {
        self.logs.get(&log).is_some_and(|start| start.lineage_id == hex(lineage_id))
    }

    /// Whether its recovery went back to before `time_ms`, and ran at or after it. The records up
    /// to that time are then only in an earlier folder.
    fn has_undone(&self, time_ms: u64) -> bool {
        let undone = self.undone_ms.as_ref();
        undone.is_some_and(|undone| undone.start < time_ms && time_ms <= undone.end)
    }
}

/// Why the newest folder may not have the present history. Its text lists all folders.
#[derive(Debug)]
pub struct Doubt {
    reason: String,
    /// The newest first.
    folders: Vec<WrittenFolder>,
}

#[derive(Debug)]
struct WrittenFolder {
    url: BackupUrl,
    /// `None` without a readable manifest.
    written_ms: Option<u64>,
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. To read one folder, use its URL with --from", self.reason)?;
        for (index, WrittenFolder { url, written_ms }) in self.folders.iter().enumerate() {
            let separator = if index == 0 { ":" } else { "," };
            match written_ms {
                Some(time_ms) => write!(f, "{separator} {url} (written until {})", utc(*time_ms))?,
                None => write!(f, "{separator} {url} (no readable manifest)")?,
            }
        }
        Ok(())
    }
}

/// What a restore to some time gets from a folder.
enum Reach {
    /// Records that the lineage of the folder has appended.
    Own,
    /// Only records from before its recovery.
    Inherited,
    Nothing,
}

/// The backups at one URL.
#[derive(Debug)]
pub(super) struct Folders {
    url: BackupUrl,
    index: Index,
    retry_time: Duration,
}

impl Folders {
    /// A URL without folders.
    pub(super) fn none(url: BackupUrl, retry_time: Duration) -> Folders {
        Folders { url, index: Index::default(), retry_time }
    }

    /// Reads the list of folders.
    ///
    /// # Errors
    /// The list cannot be read, is corrupt, or is missing although there is a folder.
    pub(super) fn read(url: &BackupUrl, retry_time: Duration) -> Result<Folders, StoreError> {
        if let Some(first) = without_first_folder(url) {
            return Ok(Folders::none(first, retry_time));
        }
        let mut folders = Folders::none(url.clone(), retry_time);
        let store = open_store(url, retry_time)?;
        match store.get(INDEX) {
            Ok(Some((json, _))) => {
                folders.index = serde_json::from_slice(&json)
                    .map_err(|error| StoreError::new("read", INDEX, error))?;
            }
            Ok(None) if store.head(&format!("{RECOVERED}/1/{MANIFEST}"))?.is_some() => {
                let reason = "it is missing: put it back, or use the URL of a folder beside it";
                return Err(StoreError::new("read", INDEX, reason));
            }
            Ok(None) => {}
            Err(error) if !error.may_pass() && refuses_any_name(&*store) => {}
            Err(error) => return Err(error),
        }
        Ok(folders)
    }

    /// The number of recoveries, which is also that of the newest folder.
    pub(super) fn count(&self) -> usize {
        self.index.folders.len()
    }

    /// A URL that leads to this folder whatever is recovered later.
    pub(super) fn name_of(&self, number: usize) -> BackupUrl {
        match &self.url {
            BackupUrl::Directory(path) => {
                BackupUrl::Directory(path.join(RECOVERED).join(number.to_string()))
            }
            BackupUrl::Bucket(bucket, prefix) => {
                let prefix = format!("{prefix}/{RECOVERED}/{number}");
                BackupUrl::Bucket(bucket.clone(), prefix.trim_start_matches('/').to_owned())
            }
        }
    }

    /// Where the objects of a folder are.
    pub(super) fn url_of(&self, number: usize) -> BackupUrl {
        if number == 0 { self.url.clone() } else { self.name_of(number) }
    }

    pub(super) fn open(&self, number: usize) -> Result<Arc<dyn Store>, StoreError> {
        open_store(&self.url_of(number), self.retry_time)
    }

    /// The folder that has begun with this lineage of log 1. `None` for the lineage of a later
    /// recovery, and for an unknown one.
    pub(super) fn number_of(&self, lineage_id: u128) -> Result<Option<usize>, BackupError> {
        let index = self.index.folders.iter().rposition(|folder| folder.has_lineage(1, lineage_id));
        if let Some(index) = index {
            return Ok(Some(index + 1));
        }
        // The list omits the first backup.
        let is_first = self.count() == 0 || lineage_in(&*self.open(0)?)? == Some(lineage_id);
        Ok(is_first.then_some(0))
    }

    /// Whether a folder has no manifest and no records, because it was deleted or never written.
    pub(super) fn is_empty(&self, number: usize) -> Result<bool, BackupError> {
        let store = self.open(number)?;
        for (_, store) in logs_in(&*store)? {
            for name in [MANIFEST, MANIFEST_COPY] {
                if if_usable(store.head(name).map_err(BackupError::from))?.flatten().is_some() {
                    return Ok(false);
                }
            }
            for folder in [SEGMENTS, CHECKPOINTS] {
                if !list_if_allowed(&store, folder)?.is_empty() {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Checks that the newest folder has all records with which it began, and that no server has
    /// continued an older one.
    pub(super) fn doubt(&self) -> Result<Option<Doubt>, BackupError> {
        let Some(newest) = self.index.folders.last() else { return Ok(None) };
        let mut folders = Vec::new();
        for number in (0..=self.count()).rev() {
            let written_ms = last_written_ms(&*self.open(number)?)?;
            folders.push(WrittenFolder { url: self.name_of(number), written_ms });
        }

        let newest_url = self.name_of(self.count());
        if let Some(log) = first_incomplete_log(&*self.open(self.count())?, newest)? {
            let reason = format!(
                "the cluster was recovered, and its backup in {newest_url} lacks records of log \
                 {log}: the first copy has not finished, or objects were deleted"
            );
            return Ok(Some(Doubt { reason, folders }));
        }
        // The reader reports a corrupt manifest, which is no reason to take an older folder.
        let Some(newest_ms) = folders[0].written_ms else { return Ok(None) };
        let Some(later) = folders.iter().find(|folder| folder.written_ms > Some(newest_ms)) else {
            return Ok(None);
        };
        let reason = format!(
            "a cluster has written {} after the recovered cluster last wrote {newest_url}, so that \
             recovery may have been abandoned",
            later.url
        );
        Ok(Some(Doubt { reason, folders }))
    }

    /// The folder whose lineage the cluster had at a time. If that folder no longer reaches the
    /// time, a later one that has inherited its records. `newest` has the history with which the
    /// newest folder began.
    pub(super) fn number_at(&self, time_ms: u64, newest: &dyn Store) -> Result<usize, BackupError> {
        let mut chosen = self.count();
        if chosen == 0 {
            return Ok(0);
        }
        for number in (0..=self.count()).rev() {
            if self.entry(number).is_some_and(|folder| folder.has_undone(time_ms)) {
                chosen = number - 1;
                continue;
            }
            let reach = if number == self.count() {
                self.reach(newest, number, time_ms)?
            } else {
                self.reach(&*self.open(number)?, number, time_ms)?
            };
            match reach {
                Reach::Own => return Ok(number),
                Reach::Inherited => chosen = number,
                Reach::Nothing => {}
            }
        }
        Ok(chosen)
    }

    fn reach(&self, store: &dyn Store, number: usize, time_ms: u64) -> Result<Reach, BackupError> {
        let extents = match backup_extents(store, Target::Time(time_ms)) {
            Ok(extents) => extents,
            Err(RestoreError::Backup(error)) => {
                return if_usable::<()>(Err(error)).map(|_| Reach::Nothing);
            }
            Err(_) => return Ok(Reach::Nothing),
        };
        let Some(folder) = self.entry(number) else {
            return Ok(Reach::Own);
        };
        let is_inherited = extents.iter().all(|(log, extent)| {
            folder.logs.get(log).is_some_and(|start| extent.end_lsn.get() <= start.end_lsn)
        });
        Ok(if is_inherited { Reach::Inherited } else { Reach::Own })
    }

    /// The entry of a folder in the list, which omits the first backup.
    fn entry(&self, number: usize) -> Option<&Folder> {
        self.index.folders.get(number.checked_sub(1)?)
    }

    /// The lineages in which earlier recoveries have continued this log, the newest first.
    pub(super) fn lineages_of(&self, log: u32) -> Vec<u128> {
        let starts = self.index.folders.iter().rev().filter_map(|folder| folder.logs.get(&log));
        starts.filter_map(|start| parse_hex(&start.lineage_id)).collect()
    }
}

/// The lineage of the log at the top of a store. `None` if neither manifest can be read.
pub(super) fn lineage_in(store: &dyn Store) -> Result<Option<u128>, BackupError> {
    for name in [MANIFEST, MANIFEST_COPY] {
        if let Some(head) = if_usable(read_head(store, name))? {
            return Ok(Some(head.recent.lineage_id));
        }
    }
    Ok(None)
}

/// When a server, a copy or a recovery last wrote log 1 of a folder, by its own clock.
fn last_written_ms(store: &dyn Store) -> Result<Option<u64>, BackupError> {
    let Some(head) = if_usable(read_head(store, MANIFEST))? else { return Ok(None) };
    let renewed_ms = head.lease.map_or(0, |lease| lease.renewed_ms);
    let recovered_ms = head.recent.owners.last().map_or(0, |owner| owner.since_ms);
    Ok(Some(renewed_ms.max(recovered_ms).max(head.recent.complete_ms)))
}

/// A log whose backup in `store` lacks records with which the lineage of `folder` began.
fn first_incomplete_log(store: &dyn Store, folder: &Folder) -> Result<Option<u32>, BackupError> {
    for (log, start) in &folder.logs {
        if *log > 1 && start.end_lsn <= Lsn::FIRST.get() {
            continue;
        }
        let log_store = LogStore::new(store, *log);
        let head = match read_head(&log_store, MANIFEST) {
            Err(BackupError::Missing) if log_store.head(MANIFEST_COPY)?.is_none() => {
                return Ok(Some(*log));
            }
            head => if_usable(head)?,
        };
        // The reader reports a corrupt manifest.
        let Some(head) = head else { continue };
        if !folder.has_lineage(*log, head.recent.lineage_id) {
            // A later recovery has replaced the lineage, and may have gone back before its start.
            return Ok(None);
        }
        if head.recent.end_place().is_none_or(|end| end.lsn.get() < start.end_lsn) {
            return Ok(Some(*log));
        }
    }
    Ok(None)
}

/// Whether the store refuses even a name that does not exist. S3 does that without the permission
/// to list, so a refusal may only mean that the object is missing.
fn refuses_any_name(store: &dyn Store) -> bool {
    store.head(NONEXISTENT_OBJECT).is_err_and(|error| !error.may_pass())
}

/// Strips `/recovered/0` from the end of a URL. `None` if it does not end with that.
fn without_first_folder(url: &BackupUrl) -> Option<BackupUrl> {
    let first = format!("{RECOVERED}/0");
    match url {
        BackupUrl::Directory(path) if path.ends_with(&first) => {
            Some(BackupUrl::Directory(path.parent()?.parent()?.to_owned()))
        }
        BackupUrl::Directory(_) => None,
        BackupUrl::Bucket(bucket, prefix) => {
            let rest = prefix.strip_suffix(&first)?;
            let rest = if rest.is_empty() { rest } else { rest.strip_suffix('/')? };
            Some(BackupUrl::Bucket(bucket.clone(), rest.to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_backup_has_a_second_name() {
        for text in ["/srv/b", "s3://b/", "s3://b/logs"] {
            let url: BackupUrl = text.parse().unwrap();
            let folders = Folders::none(url, Duration::ZERO);
            assert_eq!(without_first_folder(&folders.name_of(0)), Some(folders.url_of(0)));
            assert_eq!(without_first_folder(&folders.name_of(10)), None);
        }
    }

    #[test]
    fn a_folder_without_its_list_is_an_error() {
        let scratch = tempfile::tempdir().unwrap();
        let url = BackupUrl::Directory(scratch.path().to_owned());
        assert_eq!(Folders::read(&url, Duration::ZERO).unwrap().count(), 0);
        std::fs::create_dir_all(scratch.path().join("recovered/1")).unwrap();
        std::fs::write(scratch.path().join("recovered/1").join(MANIFEST), "corrupt").unwrap();
        assert!(Folders::read(&url, Duration::ZERO).is_err());
    }
}
