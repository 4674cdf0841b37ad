//! Carries out the plan of a recovery, always in this order:
//!
//! 1. Write the file `recovering`, which keeps a server from starting.
//! 2. Restore what comes from the backup, upload what the backup lacks, and ask the old cluster
//!    again. The lease of its backup must have ended by now.
//! 3. Make the new lineage the owner of the backup of log 1, by compare-and-swap. This is the
//!    commit point: of two recoveries, or a recovery and a running leader, only one passes it.
//! 4. Do the same in the other logs.
//! 5. Move the restored logs into place, promote all logs, and set the key in etcd.
//! 6. Delete `recovering`.
//!
//! Crash: `recovering` stays. The next run begins anew, with another lineage.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnlog_backup::recovery::{Survivor, move_logs_back};
use cairnlog_backup::{
    BackupError, BackupPlace, DirectorySource, NewLog, Swap, SwapOptions, directories,
    directory_of, has_unfinished_restore,
};
use cairnlog_datadir::lineage::recovering::{self, Recovering, scratch_path};
use cairnlog_datadir::lineage::{go_on_as_owner, next_lineage_id};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::Lsn;

use super::peers;
use super::plan::{Plan, Source, cold_end_lsn, refusal_by_cluster};
use super::replace::{self, Replacement};
use super::stored::{Owned, Stored};
use super::survey::{Survey, open_logs};
use crate::args::{ServeArgs, Switch};
use crate::commands::backup::backup_failure;
use crate::completeness::Completeness;
use crate::exit::{Context, Failure};
use crate::progress::Progress;

const UNFINISHED: &str = "the recovery is unfinished, and the node cannot start: correct that, and \
                          run the command again";

/// A plan, and what it was made from.
pub(super) struct Steps<'a> {
    pub(super) serve: &'a ServeArgs,
    pub(super) directory: &'a Path,
    pub(super) plan: &'a Plan,
    pub(super) survey: &'a Survey,
}

/// A log of the new cluster.
struct Log {
    number: u32,
    /// Where its records are before step 5.
    path: PathBuf,
    lineage_id: u128,
}

/// The result of step 2.
struct Prepared {
    logs: Vec<Log>,
    /// `None` if there is no backup that the new lineage can own.
    swap: Option<Swap<'static>>,
}

impl Steps<'_> {
    /// Returns the paths to which replaced logs were moved.
    pub(super) fn run(&self, completeness: &Completeness) -> Result<Vec<PathBuf>, Failure> {
        let Steps { directory, survey, .. } = *self;
        let mut recovering = survey.recovering.clone().unwrap_or_default();
        replace::create_directory(directory).context(directory.display())?;
        recovering.save(directory).context(directory.display())?;

        let Prepared { logs, swap } = match self.prepare(&mut recovering, completeness) {
            Ok(prepared) => prepared,
            // The next run continues that restore.
            Err(failure) if has_unfinished_restore(&scratch_path(directory)) => {
                return Err(failure);
            }
            Err(failure) => return Err(withdraw(failure, directory, &survey.stored)),
        };
        if let Some((swap, owned)) = swap.zip(survey.stored.owned.as_ref()) {
            self.commit(swap, owned)?;
        }
        self.finish(&logs, &mut recovering).map_err(|failure| failure.with_note(UNFINISHED))
    }

    fn replacement(&self) -> Replacement<'_> {
        Replacement { directory: self.directory, plan: self.plan }
    }

    /// Step 2.
    fn prepare(
        &self,
        recovering: &mut Recovering,
        completeness: &Completeness,
    ) -> Result<Prepared, Failure> {
        let Steps { serve, directory, plan, survey } = *self;
        // This node's server may have started since the survey. Now it no longer can.
        open_logs(directory)?;
        move_logs_back(directory).context(directory.display())?;
        let mut restored = None;
        if let Some(backup) = survey.stored.backup.as_ref().filter(|_| plan.restores()) {
            let replacement = self.replacement();
            restored =
                Some(replacement.restore(backup, serve.node_id, recovering, completeness)?);
        }
        let logs = self.new_logs(restored.as_deref())?;

        let mut swap = None;
        if let Some((owned, first)) = survey.stored.owned.as_ref().zip(logs.first()) {
            recovering.add_lineage(first.lineage_id);
            recovering.save(directory).context(directory.display())?;
            swap = Some(self.upload(&logs, owned)?);
        }
        // All that can take hours, in which the old cluster may return.
        let writers = survey.stored.writers();
        if let Some(reason) = refusal_by_cluster(&peers::ask(serve)?, &writers, &survey.facts) {
            if let Some(swap) = swap {
                swap.abandon();
            }
            return Err(Failure::no(format!("the recovery has stopped: {reason}")));
        }
        Ok(Prepared { logs, swap })
    }

    /// Chooses a lineage for each log of the new cluster. `restored` has those from the backup.
    fn new_logs(&self, restored: Option<&Path>) -> Result<Vec<Log>, Failure> {
        let mut paths = directories(self.directory);
        paths.retain(|(number, _)| self.plan.source_of(*number) == Source::Directory);
        let restored = restored.map(directories).unwrap_or_default();
        paths.extend(restored.into_iter().filter(|(number, _)| self.plan.keeps_restored(*number)));
        paths.sort();

        let mut logs = Vec::new();
        for (number, path) in paths {
            let identity = Survivor::open(&path).context(path.display())?.reader().identity();
            let lineage_id = next_lineage_id(identity.lineage_id).context("a new lineage")?;
            logs.push(Log { number, path, lineage_id });
        }
        Ok(logs)
    }

    /// Uploads the records of the new cluster that the backup lacks. Changes no manifest.
    fn upload(&self, logs: &[Log], owned: &Owned) -> Result<Swap<'static>, Failure> {
        let mut new_logs = Vec::new();
        for Log { number, path, lineage_id } in logs {
            let log_facts = self.survey.facts.logs.get(number);
            let cold_lsn =
                log_facts.and_then(|log| cold_end_lsn(log, self.plan.source_of(*number)));
            new_logs.push(NewLog {
                log: *number,
                lineage_id: *lineage_id,
                end_lsn: Lsn::new(self.plan.end_lsn_of(*number)),
                has_cold_records: cold_lsn.is_some(),
                source: Box::new(DirectorySource::open(path).context(path.display())?),
            });
        }
        let options = SwapOptions { now_ms: now_ms(), packs: self.serve.pack != Some(Switch::Off) };
        let mut progress = Progress::of_job("uploaded");
        let store = Arc::clone(&owned.store);
        let prepared = Swap::prepare(store, &owned.heads, new_logs, options, &mut |uploaded| {
            progress.show(uploaded.done_bytes, uploaded.total_bytes);
        });
        progress.clear();
        prepared.map_err(|error| swap_failure(owned, &error))
    }

    /// Steps 3 and 4.
    fn commit(&self, mut swap: Swap<'_>, owned: &Owned) -> Result<(), Failure> {
        match swap.commit_first_log() {
            Ok(()) => {}
            Err(error @ (BackupError::Busy | BackupError::Replaced)) => {
                let failure = swap_failure(owned, &error);
                return Err(withdraw(failure, self.directory, &self.survey.stored));
            }
            // The store may have carried out the request.
            Err(error) => return Err(swap_failure(owned, &error).with_note(UNFINISHED)),
        }
        swap.commit_other_logs().map_err(|error| swap_failure(owned, &error).with_note(UNFINISHED))
    }

    /// Steps 5 and 6.
    fn finish(&self, logs: &[Log], recovering: &mut Recovering) -> Result<Vec<PathBuf>, Failure> {
        let Steps { serve, directory, plan, survey } = *self;
        recovering.has_changed_logs = true;
        recovering.save(directory).context(directory.display())?;
        let mut replaced = Vec::new();
        if plan.restores() {
            let moved = self.replacement().move_into_place(recovering);
            replaced = moved.context(directory.display())?;
        }
        replace::remove_scratch(directory)?;

        for Log { number, lineage_id, .. } in logs {
            let path = directory_of(directory, *number);
            let replaced_ids = survey.stored.lineages_of(*number);
            let left = go_on_as_owner(&path, serve.node_id, *lineage_id, &replaced_ids)
                .context(path.display())?;
            plan.check_end(*number, left.end_lsn.get()).map_err(Failure::no)?;
            if let Some(url) = serve.backup_to.as_ref().filter(|_| survey.stored.owned.is_some()) {
                // Otherwise the server would take an unmounted disk for a place without a backup.
                BackupPlace::new(*lineage_id, url).note_in(&path).context(path.display())?;
            }
        }
        // An erasure must know that the older folders still have the records.
        for url in survey.stored.older_folders() {
            BackupPlace::before_recovery(&url).note_in(directory).context(directory.display())?;
        }
        if let Some(etcd_key) = &survey.etcd_key {
            etcd_key.take(directory)?;
        }
        Recovering::remove(directory).context(directory.display())?;
        Ok(replaced)
    }
}

fn swap_failure(owned: &Owned, error: &BackupError) -> Failure {
    match error {
        BackupError::Busy | BackupError::Replaced => Failure::no(
            "the recovery has stopped: a server or another recovery has written the backup",
        ),
        error => backup_failure(&owned.url, error),
    }
}

/// Lets the node start again after a refusal, unless a run has changed its logs or the owner of the
/// backup. Returns `failure`, with a note if the node cannot start.
pub(super) fn withdraw(failure: Failure, directory: &Path, stored: &Stored) -> Failure {
    let remove_traces = || -> Result<bool, Failure> {
        if recovering::unfinished(directory).context(directory.display())?.is_none() {
            return Ok(true);
        }
        let found = Recovering::load(directory).context(directory.display())?.unwrap_or_default();
        if found.has_changed_logs || found.lineage_ids.iter().any(|id| stored.may_have_owner(*id)) {
            return Ok(false);
        }
        replace::remove_scratch(directory)?;
        Recovering::remove(directory).context(directory.display())?;
        Ok(true)
    };
    match remove_traces() {
        Ok(true) => failure,
        Ok(false) => failure.with_note(&format!(
            "this node has an unfinished recovery, and cannot start. To let it join another \
             cluster, empty its directory, and delete {} if that exists",
            scratch_path(directory).display()
        )),
        Err(cause) => failure.with_note(&cause.message.unwrap_or_default()),
    }
}
