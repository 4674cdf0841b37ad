//! Collects what the directory, the backup and the peers have. What cannot be read is an error.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_engine::disk::LOGS_DIRECTORY;
use cairnlog_engine::internals::leaves_directory_empty;
use cairnlog_replication::backup::recovery::{
    BackupExtent, Folders, Survivor, backup_extents, parked_logs_path,
};
use cairnlog_replication::backup::{
    BackupError, BackupPlace, BackupUrl, RestoreError, Store, Target, directory_of,
};
use cairnlog_replication::lineage::go_on_alone;

use super::peers;
use super::plan::{Facts, InBackup, InDirectory, LogFacts};
use crate::args::{RecoverArgs, ServeArgs};
use crate::commands::backup::{open_filled, read_folders};
use crate::commands::restore::restore_failure;
use crate::commands::server_logs;
use crate::exit::{Context, Failure};

/// The folder from which a restore moves its files into place.
pub(super) const RESTORED: &str = "restored";
/// What a directory without a log may contain: other logs, and an unfinished restore.
const OTHER_NAMES: [&str; 3] = [LOGS_DIRECTORY, "restoring", "discarded"];
const WITHOUT_BACKUP: &str = "nothing was changed, because the backup may have the newest records. \
    If it is lost for good, remove `backup_to` from the file, and recover without it";

pub(super) struct Survey {
    pub(super) facts: Facts,
    /// `None` if the cluster has never had one at its `backup_to`.
    pub(super) backup: Option<Backup>,
}

pub(super) struct Backup {
    pub(super) folders: Folders,
    /// The folder that is read.
    pub(super) url: BackupUrl,
    pub(super) store: Arc<dyn Store>,
    pub(super) target: Target,
    /// That of log 1.
    pub(super) lineage_id: u128,
    extents: BTreeMap<u32, BackupExtent>,
}

pub(super) fn run(
    args: &RecoverArgs,
    serve: &ServeArgs,
    directory: &Path,
) -> Result<Survey, Failure> {
    let survivors = open_logs(directory)?;
    let to_time_ms = args.to_time.map(|moment| moment.ms());
    let mut backup = None;
    if let Some(url) = &serve.backup_to {
        let target = to_time_ms.map_or(Target::End, Target::Time);
        let found = read_backup(url, target, directory, survivors.get(&1));
        backup = match found {
            Err(failure) if to_time_ms.is_none() => return Err(failure.with_note(WITHOUT_BACKUP)),
            found => found?,
        };
    }
    let peers = peers::ask(serve)?;

    let mut numbers: BTreeSet<u32> = survivors.keys().copied().collect();
    if survivors.contains_key(&1) {
        numbers.extend(server_logs::complete_in(directory)?.iter().map(|log| log.number));
    }
    numbers.extend(backup.iter().flat_map(|backup| backup.extents.keys().copied()));
    let mut logs = BTreeMap::new();
    for log in numbers {
        let extent = backup.as_ref().and_then(|backup| backup.extents.get(&log));
        let in_directory = match survivors.get(&log) {
            Some(survivor) => {
                let path = log_path(directory, log);
                let found = FoundLog { log, path: &path, survivor };
                Some(found.describe(args, serve, backup.as_ref())?)
            }
            None => None,
        };
        let in_backup = extent.map(|extent| InBackup {
            first_lsn: extent.first_lsn.get(),
            end_lsn: extent.end_lsn.get(),
            is_cut: extent.is_cut,
            complete_ms: extent.complete_ms,
        });
        logs.insert(log, LogFacts { directory: in_directory, backup: in_backup });
    }
    let facts = Facts { node_id: serve.node_id.get(), peers, logs, to_time_ms };
    Ok(Survey { facts, backup })
}

/// The directory of a log, also while an interrupted run has left the additional logs outside.
fn log_path(directory: &Path, log: u32) -> PathBuf {
    let parked = parked_logs_path(directory);
    if log > 1 && parked.exists() && !directory.join(LOGS_DIRECTORY).exists() {
        return parked.join(log.to_string());
    }
    directory_of(directory, log)
}

/// The names in a directory; none if it is missing.
fn names_in(directory: &Path) -> Result<Vec<String>, Failure> {
    let entries = match std::fs::read_dir(directory) {
        // The target of a link may be on a disk that is not mounted.
        Err(error) if error.kind() == io::ErrorKind::NotFound && !directory.is_symlink() => {
            return Ok(Vec::new());
        }
        entries => entries.context(directory.display())?,
    };
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    names.collect::<io::Result<_>>().context(directory.display())
}

fn open_logs(directory: &Path) -> Result<BTreeMap<u32, Survivor>, Failure> {
    let mut survivors = BTreeMap::new();
    if directory.join(RESTORED).try_exists().context(directory.display())? {
        return Ok(survivors);
    }
    let mut names = names_in(&directory.join(LOGS_DIRECTORY))?;
    names.extend(names_in(&parked_logs_path(directory))?);
    for log in names.iter().filter_map(|name| name.parse::<u32>().ok()).chain([1]) {
        let path = log_path(directory, log);
        let is_harmless =
            |name: &String| leaves_directory_empty(name) || OTHER_NAMES.contains(&name.as_str());
        if names_in(&path)?.iter().all(is_harmless) {
            continue;
        }
        let unusable = |reason: String| {
            let failure = Failure::from(format!("{}: {reason}", path.display()));
            failure.with_repair_hint(&path).with_note("to do without this log, move it away")
        };
        let survivor = Survivor::open(&path).map_err(|error| unusable(error.to_string()))?;
        if survivor.reader().records().writer_lives() {
            let path = path.display();
            return Err(Failure::no(format!("a server is running in {path}: stop it first")));
        }
        if let Some(verdict) = survivor.damage() {
            return Err(unusable(verdict.to_string()));
        }
        survivors.insert(log, survivor);
    }
    Ok(survivors)
}

fn read_backup(
    url: &BackupUrl,
    target: Target,
    directory: &Path,
    first_log: Option<&Survivor>,
) -> Result<Option<Backup>, Failure> {
    let folders = read_folders(url)?;
    let (folder_url, store) = open_filled(&folders)?;
    let extents = match backup_extents(&*store, target) {
        Err(RestoreError::Backup(BackupError::Missing)) if folders.count() == 0 => {
            let Some(first_log) = first_log else { return Ok(None) };
            let place = BackupPlace::new(first_log.reader().identity().lineage_id, url);
            if place.is_known_in(directory).context(directory.display())? {
                return Err(format!("the backup at {url} has disappeared: mount its disk").into());
            }
            return Ok(None);
        }
        extents => extents.map_err(|error| restore_failure(&folder_url, error))?,
    };
    let lineage_id = extents.get(&1).map_or(0, |extent| extent.lineage_id);
    Ok(Some(Backup { folders, url: folder_url, store, target, lineage_id, extents }))
}

struct FoundLog<'a> {
    log: u32,
    path: &'a Path,
    survivor: &'a Survivor,
}

impl FoundLog<'_> {
    fn describe(
        &self,
        args: &RecoverArgs,
        serve: &ServeArgs,
        backup: Option<&Backup>,
    ) -> Result<InDirectory, Failure> {
        let FoundLog { log, path, survivor } = *self;
        let reader = survivor.reader();
        let range = reader.records().range();
        let is_single = serve.members()?.len() <= 1;
        let is_alone =
            survivor.is_only_member(serve.node_id) && (is_single || survivor.has_saved_lineage());
        let mut end_lsn = range.end;
        if args.confirm && !is_alone {
            // Only an open for writing tells whether a promotion has to undo a catch-up.
            end_lsn = go_on_alone(path, Some(serve.node_id), true).context(path.display())?.end_lsn;
        }
        let last_lsn = Lsn::new(end_lsn.get().saturating_sub(1)).max(range.start);
        let last = reader.records().iter(last_lsn..).context(path.display())?.next();

        let lineage_id = reader.identity().lineage_id;
        let extent = backup.and_then(|backup| backup.extents.get(&log));
        let relation = extent.map(|extent| survivor.relation(extent, end_lsn)).transpose();
        let has_backup_folder = backup.is_none_or(|backup| {
            backup.folders.is_newest(log, lineage_id)
                || extent.is_none_or(|extent| extent.lineage_id == lineage_id)
        });
        Ok(InDirectory {
            first_lsn: range.start.get(),
            commit_lsn: reader.commit_lsn().max(range.start).min(end_lsn).get(),
            end_lsn: end_lsn.get(),
            // Compaction may have removed the record.
            last_ms: last.and_then(Result::ok).map(|record| record.time_ms),
            relation: relation.context(path.display())?,
            is_given_up: survivor.is_given_up(),
            is_alone,
            has_backup_folder,
        })
    }
}
