//! The first step of `recover`: finds out which records this node's directory and the backup have,
//! and asks the other nodes. `plan` then decides from these facts where each log comes from.
//!
//! What cannot be read is an error, because it may have the newest records.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::recovery::{
    BackupExtent, Folders, Relation, Survivor, backup_extents, parked_logs_path,
};
use cairnlog_backup::{
    BackupError, BackupPlace, BackupUrl, RestoreError, Store, Target, directory_of,
};
use cairnlog_engine::disk::LOGS_DIRECTORY;
use cairnlog_engine::offline::leaves_directory_empty;
use cairnlog_replication::NodeId;

use super::advice::recovery_failure;
use super::etcd::EtcdKey;
use super::facts::{Facts, InBackup, LogFacts, Writers};
use super::writers::Watch;
use super::{examine, peers, plan};
use crate::args::{RecoverArgs, ServeArgs};
use crate::commands::backup::{note_refused_listing, open_filled, open_folder, read_folders};
use crate::commands::server_logs;
use crate::exit::{Context, Failure};
use crate::output::print_message;

/// The folder from which a restore moves its files into place.
pub(super) const RESTORED: &str = "restored";
/// What a directory without a log may contain: other logs, and an unfinished restore.
const OTHER_NAMES: [&str; 3] = [LOGS_DIRECTORY, "restoring", "discarded"];
const WITHOUT_BACKUP: &str = "nothing was changed, because the backup may have the newest records. \
    If it is lost for good, add --from-directory";

/// What was found.
pub(super) struct Survey {
    /// The input of the plan.
    pub(super) facts: Facts,
    pub(super) stored: Stored,
    /// The key in etcd that records the leader of the cluster, if the server uses etcd.
    pub(super) etcd_key: Option<EtcdKey>,
}

/// What is at `backup_to`. Empty if the cluster has never had a backup there.
#[derive(Default)]
pub(super) struct Stored {
    /// The backups at the URL, one for each recovery. `None` if the new lineage needs no folder, or
    /// cannot get one.
    pub(super) folders: Option<Folders>,
    pub(super) watch: Option<Watch>,
    pub(super) backup: Option<Backup>,
}

/// The folder that a restore reads.
pub(super) struct Backup {
    pub(super) url: BackupUrl,
    pub(super) store: Arc<dyn Store>,
    pub(super) target: Target,
    /// Which records the backup has of each log, by its number.
    pub(super) extents: BTreeMap<u32, BackupExtent>,
}

pub(super) fn run(
    args: &RecoverArgs,
    serve: &ServeArgs,
    directory: &Path,
) -> Result<Survey, Failure> {
    let survivors = open_logs(directory)?;
    let own_lineage = survivors.get(&1).map(|first| first.reader().identity().lineage_id);
    let mut stored = Stored::default();
    if let Some(url) = &serve.backup_to
        && let Err(failure) = stored.read(url, args, serve, directory, own_lineage)
    {
        if !args.from_directory {
            let has_choice = own_lineage.is_some() && args.to_time.is_none();
            return Err(if has_choice { failure.with_note(WITHOUT_BACKUP) } else { failure });
        }
        print_message(format_args!("warning: {}", failure.message.unwrap_or_default()));
        if stored.folders.is_none() {
            print_message("warning: the new cluster will need another `backup_to`");
        }
    }
    let etcd_key = EtcdKey::of(serve)?;
    let etcd_owner = etcd_key.as_ref().map(EtcdKey::owner).transpose()?.flatten();
    let mut facts = Facts {
        node_id: serve.node_id.get(),
        peers: peers::ask(serve)?,
        members: other_members(&survivors)?,
        witness: serve.witness.map(NodeId::get),
        lost: args.lost.iter().copied().collect(),
        logs: describe_logs(serve, directory, &survivors, &stored)?,
        to_time_ms: args.to_time.map(|moment| moment.ms()),
        is_directory_chosen: args.from_directory,
        writers: Writers::Silent,
        is_etcd_key_taken: etcd_owner.is_some() && etcd_owner != own_lineage,
    };
    // The rest of the lease is worth waiting for only if a recovery would follow.
    if plan::decide(&facts).is_ok_and(|plan| !plan.is_finished) {
        facts.writers = stored.writers();
    }
    Ok(Survey { facts, stored, etcd_key })
}

fn other_members(survivors: &BTreeMap<u32, Survivor>) -> Result<BTreeSet<u64>, Failure> {
    let mut members = BTreeSet::new();
    for (log, survivor) in survivors {
        let stored = survivor.other_members().ok_or_else(|| {
            format!("log {log} in the directory does not belong to a server: check `dir`")
        })?;
        members.extend(stored.into_iter().map(NodeId::get));
    }
    Ok(members)
}

/// What the directory and the backup have of each log, by its number.
fn describe_logs(
    serve: &ServeArgs,
    directory: &Path,
    survivors: &BTreeMap<u32, Survivor>,
    stored: &Stored,
) -> Result<BTreeMap<u32, LogFacts>, Failure> {
    let mut numbers: BTreeSet<u32> = survivors.keys().copied().collect();
    if survivors.contains_key(&1) {
        numbers.extend(server_logs::complete_in(directory)?.iter().map(|log| log.number));
    }
    numbers.extend(stored.backup.iter().flat_map(|backup| backup.extents.keys().copied()));
    let mut logs = BTreeMap::new();
    for log in numbers {
        let in_directory = match survivors.get(&log) {
            Some(survivor) => {
                let path = log_path(directory, log)?;
                let mut own = examine::run(&path, survivor, serve, stored.extent_of(log))?;
                let lineage_id = survivor.reader().identity().lineage_id;
                own.has_backup_folder = stored.has_folder_for(log, lineage_id, own.relation);
                Some(own)
            }
            None => None,
        };
        let in_backup = stored.extent_of(log).map(|extent| InBackup {
            first_lsn: extent.first_lsn.get(),
            end_lsn: extent.end_lsn.get(),
            is_cut: extent.is_cut,
            complete_ms: extent.complete_ms,
        });
        logs.insert(log, LogFacts { directory: in_directory, backup: in_backup });
    }
    Ok(logs)
}

/// The directory of a log, also while an interrupted run has left the additional logs outside.
fn log_path(directory: &Path, log: u32) -> Result<PathBuf, Failure> {
    let parked = parked_logs_path(directory);
    let exists = |path: &Path| path.try_exists().context(path.display());
    if log > 1 && exists(&parked)? && !exists(&directory.join(LOGS_DIRECTORY))? {
        return Ok(parked.join(log.to_string()));
    }
    Ok(directory_of(directory, log))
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

/// Opens the logs that have survived in the directory, by their numbers. Fails if one is in use, or
/// cannot be opened.
fn open_logs(directory: &Path) -> Result<BTreeMap<u32, Survivor>, Failure> {
    let mut survivors = BTreeMap::new();
    if directory.join(RESTORED).try_exists().context(directory.display())? {
        return Ok(survivors);
    }
    let mut names = names_in(&directory.join(LOGS_DIRECTORY))?;
    names.extend(names_in(&parked_logs_path(directory))?);
    for log in names.iter().filter_map(|name| name.parse::<u32>().ok()).chain([1]) {
        let path = log_path(directory, log)?;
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
        survivors.insert(log, survivor);
    }
    Ok(survivors)
}

impl Stored {
    /// Reads the folders at `url`, and which records the backup has. After a failure, `self` has
    /// what could be read.
    fn read(
        &mut self,
        url: &BackupUrl,
        args: &RecoverArgs,
        serve: &ServeArgs,
        directory: &Path,
        own_lineage: Option<u128>,
    ) -> Result<(), Failure> {
        let folders = read_folders(url)?;
        let stores = (0..=folders.count()).map(|number| open_folder(&folders.url_of(number)));
        let interval = Duration::from_secs(serve.backup_interval_seconds.unwrap_or(0));
        self.watch = Some(Watch::begin(stores.collect::<Result<_, _>>()?, interval).context(url)?);
        let folders = self.folders.insert(folders);
        let is_first = folders.count() == 0;
        let time_ms = args.to_time.map(|moment| moment.ms());
        let (folder_url, store) = open_filled(folders, time_ms)?;
        let target = time_ms.map_or(Target::End, Target::Time);
        let extents = match backup_extents(&*store, target) {
            Err(RestoreError::Backup(BackupError::Missing)) if is_first => {
                if let Some(place) = own_lineage.map(|lineage| BackupPlace::new(lineage, url))
                    && place.is_known_in(directory).context(directory.display())?
                {
                    let text = format!("the backup at {url} has disappeared: mount its disk");
                    return Err(text.into());
                }
                self.folders = None;
                return Ok(());
            }
            extents => extents.map_err(|error| recovery_failure(&folder_url, error))?,
        };
        note_refused_listing(extents.values().find_map(|extent| extent.refused_listing.as_deref()));
        self.backup = Some(Backup { url: folder_url, store, target, extents });
        Ok(())
    }

    /// Whether a server writes to the backup. Waits until its leases have ended.
    pub(super) fn writers(&self) -> Writers {
        self.watch.as_ref().map_or(Writers::Silent, Watch::finish)
    }

    /// Whether a server can back this lineage up without a new folder.
    fn has_folder_for(&self, log: u32, lineage_id: u128, relation: Option<Relation>) -> bool {
        self.folders.as_ref().is_none_or(|folders| match self.extent_of(log) {
            Some(extent) if extent.lineage_id == lineage_id => {
                let newest = folders.url_of(folders.count());
                relation == Some(Relation::Contained)
                    && self.backup.as_ref().is_some_and(|backup| backup.url == newest)
            }
            None if self.backup.is_some() => true,
            _ => folders.is_newest(log, lineage_id),
        })
    }

    pub(super) fn extent_of(&self, log: u32) -> Option<&BackupExtent> {
        self.backup.as_ref()?.extents.get(&log)
    }
}
