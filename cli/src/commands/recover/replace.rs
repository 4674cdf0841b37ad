//! Puts restored logs in the place of those in a node's directory.
//!
//! An empty directory is restored into directly. Otherwise the restore goes to `DIR.recovering`,
//! and each log then moves into place with one rename, log 1 last.
//!
//! Crash: a log may be missing, and the next run restores it. The additional logs may be beside the
//! directory, at `parked_logs_path`, and the next run moves them back.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cairnlog_backup::recovery::{move_logs_back, parked_logs_path};
use cairnlog_backup::{
    RestoreError, RestoreOptions, directories, directory_of, has_unfinished_restore, logs_in,
    restore,
};
use cairnlog_datadir::lineage::recovering::{Recovering, scratch_path};
use cairnlog_engine::disk::{LOGS_DIRECTORY, OsDisk, sync_directory};
use cairnlog_replication::NodeId;

use super::advice::recovery_failure;
use super::plan::{Plan, Source};
use super::stored::Backup;
use super::survey::RESTORED;
use crate::commands::lacking::warn_of_lacking_records;
use crate::commands::restore::{all_logs, print_notes, report_completeness, report_early_end};
use crate::completeness::Completeness;
use crate::exit::{Context, Failure};
use crate::progress::Progress;

const WITHOUT_SPACE: &str = "the plan keeps no log of the directory, so you can also check the \
    backup with `cairnlog backup verify`, empty the directory, and run the command again";

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

pub(super) fn remove_scratch(directory: &Path) -> Result<(), Failure> {
    let scratch = scratch_path(directory);
    if !scratch.try_exists().context(scratch.display())? {
        return Ok(());
    }
    fs::remove_dir_all(&scratch).context(scratch.display())
}

/// Creates the directory if it is missing. If an interrupted run has moved it away, it gets its
/// permissions back.
pub(super) fn create_directory(directory: &Path) -> io::Result<()> {
    if directory.try_exists()? {
        return Ok(());
    }
    OsDisk::open_portable(directory, true)?;
    let scratch = scratch_path(directory);
    if scratch.try_exists()? {
        fs::set_permissions(directory, scratch.metadata()?.permissions())?;
    }
    Ok(())
}

/// The replacement of the logs that the plan takes from the backup.
pub(super) struct Replacement<'a> {
    pub(super) directory: &'a Path,
    pub(super) plan: &'a Plan,
}

impl Replacement<'_> {
    /// Restores the logs, and returns where they are: in the directory or in its scratch.
    pub(super) fn restore(
        &self,
        backup: &Backup,
        node: NodeId,
        recovering: &mut Recovering,
        completeness: &Completeness,
    ) -> Result<PathBuf, Failure> {
        let directory = self.directory;
        let has = |name: &str| is_taken(&directory.join(name)).context(directory.display());
        let has_logs = has("superblock")? || has(LOGS_DIRECTORY)?;
        // With `RESTORED`, an interrupted run has already restored into the directory itself.
        if !has_logs || has(RESTORED)? {
            recovering.has_changed_logs = true;
            recovering.save(directory).context(directory.display())?;
            remove_scratch(directory)?;
            self.restore_to(directory, backup, node, completeness)?;
            return Ok(directory.to_owned());
        }

        self.check_movable()?;
        let scratch = scratch_path(directory);
        // Only an unfinished restore is continued. A finished one may have had another target.
        if !has_unfinished_restore(&scratch) {
            remove_scratch(directory)?;
        }
        fs::create_dir_all(&scratch).context(scratch.display())?;
        let permissions = directory.metadata().context(directory.display())?.permissions();
        fs::set_permissions(&scratch, permissions).context(scratch.display())?;
        self.restore_to(&scratch, backup, node, completeness).map_err(|failure| {
            failure.with_note(
                "the directory is unchanged. To continue with it alone, use --from-directory",
            )
        })?;
        Ok(scratch)
    }

    fn restored_logs(&self) -> impl Iterator<Item = u32> {
        self.plan.logs.keys().copied().filter(|log| self.plan.source_of(*log) == Source::Backup)
    }

    /// Fails before the restore if no rename could replace a log.
    fn check_movable(&self) -> Result<(), Failure> {
        let device = |path: &Path| path.symlink_metadata().ok().map(|found| found.dev());
        let outer = self.directory.parent().and_then(device);
        let paths = self.restored_logs().map(|log| directory_of(self.directory, log));
        for path in [self.directory.to_owned()].into_iter().chain(paths) {
            if device(&path).is_some_and(|inner| Some(inner) != outer) {
                return Err(Failure::no(format!(
                    "nothing was changed: {} is a mount point, so it cannot be replaced. Move the \
                     content of {} elsewhere, and repeat the command to restore all logs",
                    path.display(),
                    self.directory.display()
                )));
            }
        }
        Ok(())
    }

    /// Restores all logs into `path`, and reports what they lack.
    fn restore_to(
        &self,
        path: &Path,
        backup: &Backup,
        node: NodeId,
        completeness: &Completeness,
    ) -> Result<(), Failure> {
        let Backup { url, store, target, extents } = backup;
        let store = &**store;
        let backed_up = logs_in(store).context(url)?;
        let mut options = RestoreOptions::default().with_target(*target).with_node(node);
        options.keeps_tiering = true;
        let mut progress = Progress::of_restore("restored");
        let result =
            restore(store, path, options, &mut |p| progress.show(p.done_bytes, p.total_bytes));
        progress.clear();
        let restored = result.map_err(|error| {
            let lacks_space = matches!(error, RestoreError::NoSpace { .. } | RestoreError::Full(_));
            let keeps_a_log = self.plan.logs.values().any(|log| log.source == Source::Directory);
            let failure = recovery_failure(url, error);
            if lacks_space && path != self.directory && !keeps_a_log {
                return failure.with_note(WITHOUT_SPACE);
            }
            failure
        })?;

        for one in all_logs(&restored).filter(|one| self.plan.keeps_restored(one.log)) {
            self.plan.check_end(one.log, one.end_lsn.get()).map_err(Failure::no)?;
            let has_backup = backed_up.iter().any(|(log, _)| *log == one.log);
            report_completeness(one, completeness);
            report_early_end(one, has_backup, *target, completeness);
            print_notes(one);
            // No prune removes a live record of a tiered log, and the search reads every page.
            let is_short = extents.get(&one.log).is_some_and(|extent| extent.cold_lsns.is_some());
            if has_backup && !is_short {
                let end_lsn = one.unlisted.as_ref().map_or(one.end_lsn, |lsns| lsns.start);
                warn_of_lacking_records(store, one.log, Some(end_lsn), &|_| true, completeness);
            }
        }
        Ok(())
    }

    /// Exchanges the logs in the directory for those in its scratch, if there is one. Returns the
    /// new paths of the old logs.
    pub(super) fn move_into_place(&self, recovering: &Recovering) -> io::Result<Vec<PathBuf>> {
        let scratch = &scratch_path(self.directory);
        let mut replaced = Vec::new();
        if !scratch.try_exists()? {
            return Ok(replaced);
        }
        let mut logs: Vec<u32> = directories(scratch).into_iter().map(|(log, _)| log).collect();
        // `scratch` lacks a log that was added after the requested time. It must still move away.
        logs.extend(self.restored_logs());
        logs.sort_unstable();
        logs.dedup();
        let own_logs = self.directory.join(LOGS_DIRECTORY);
        for log in logs.into_iter().filter(|log| *log > 1) {
            if self.plan.keeps_restored(log) {
                fs::create_dir_all(&own_logs)?;
                let place = directory_of(self.directory, log);
                replaced.extend(exchange(&place, &directory_of(scratch, log))?);
            }
        }
        if self.plan.source_of(1) != Source::Backup {
            return Ok(replaced);
        }

        recovering.save(scratch)?;
        // The directory of log 1 contains the other logs, which wait outside while it is exchanged.
        if is_taken(&scratch.join(LOGS_DIRECTORY))? {
            fs::remove_dir_all(scratch.join(LOGS_DIRECTORY))?;
        }
        if is_taken(&own_logs)? {
            fs::rename(&own_logs, parked_logs_path(self.directory))?;
        }
        let exchanged = exchange(self.directory, scratch);
        move_logs_back(self.directory)?;
        sync_directory(self.directory)?;
        if let Some(kept) = exchanged? {
            Recovering::remove(&kept)?;
            replaced.push(kept);
        }
        Ok(replaced)
    }
}

/// Whether anything has this name, even a link without a target.
fn is_taken(path: &Path) -> io::Result<bool> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

/// Moves `place` to a free name, which it returns, and `new` to `place`. Either may be missing.
fn exchange(place: &Path, new: &Path) -> io::Result<Option<PathBuf>> {
    let name = |number: u64| with_suffix(place, &format!(".replaced-{number}"));
    let mut number = 1;
    while is_taken(&name(number))? {
        number += 1;
    }
    let kept = is_taken(place)?.then(|| name(number));
    if let Some(kept) = &kept {
        fs::rename(place, kept)?;
    }
    if new.try_exists()?
        && let Err(error) = fs::rename(new, place)
    {
        if let Some(kept) = &kept {
            fs::rename(kept, place)?;
        }
        return Err(error);
    }
    sync_directory(place.parent().unwrap_or(place))?;
    Ok(kept)
}
