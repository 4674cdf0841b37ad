//! `recover`: makes one stopped node the first node of a new cluster, from its directory or from
//! the backup.
//!
//! The recovered logs start a new lineage: a history with a new id, whose nodes exchange no records
//! with those of the old one. The old lineage is marked as given up. The new one backs up to its
//! own folder, `recovered/N` below `backup_to`.
//!
//! `survey` collects the `facts`, with `examine`, `peers` and `writers`. `plan` decides without
//! I/O, and `report` prints. `replace` restores logs. This file promotes them (makes this node
//! their only voter), and gives the new lineage its backup folder and the key in `etcd`.
//!
//! Invariants
//!  RECOVER-1. No run relies on what an earlier one has decided. Each asks the peers, and derives
//!             the remaining steps from the directory and the backup.
//!             Test: `an_interrupted_recovery_is_finished` in tests/cluster/recover.rs.
//!  RECOVER-2. A directory is moved only after the restore that replaces it has succeeded.
//!             Test: the same.
//!  RECOVER-3. A recovery gives up the lineages of all earlier ones, so only the newest folder of
//!             the backup can go on. Test: `the_later_of_two_recoveries_wins` in that file.

mod advice;
mod etcd;
mod examine;
mod facts;
mod peers;
mod plan;
mod replace;
mod report;
mod survey;
mod writers;

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::ops::Range;
use std::path::Path;

use cairnlog_backup::recovery::{FolderStart, Folders, Survivor, give_up_lineages, move_logs_back};
use cairnlog_backup::{BackupPlace, directories};
use cairnlog_datadir::lineage::{go_on_alone, recovering};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_replication::NodeId;

use self::plan::{Plan, Source};
use self::report::Report;
use self::survey::{Stored, Survey};
use super::new_history::advise_client_restart;
use super::ownership::switch_to_owner_of;
use crate::args::{RecoverArgs, ServeArgs, serve_args_in};
use crate::completeness::Completeness;
use crate::exit::{Context, Failure};
use crate::output::print_message;

pub(crate) fn run(args: &RecoverArgs, completeness: &Completeness) -> Result<(), Failure> {
    let serve = serve_args_in(&args.config)?;
    let node = serve.node_id;
    if serve.witness == Some(node) {
        return Err("a witness stores no records: run the command on another node".into());
    }
    let configured = serve.directory()?;
    let directory = recovering::real_path(configured).context(configured.display())?;
    switch_to_owner_of(&directory);
    let _lock = if args.confirm { Some(lock(&args.config)?) } else { None };

    let survey = survey::run(args, &serve, &directory)?;
    let decision = plan::decide(&survey.facts);
    let mut report = Report::new(args, &survey.facts, &decision);
    report.print_plan()?;
    let plan = match decision {
        Ok(plan) => plan,
        Err(reason) => {
            report.print_result(false)?;
            return Err(Failure::no(format!("nothing was changed: {reason}")));
        }
    };
    for node_id in &plan.new_voters {
        print_message(format_args!(
            "warning: node {node_id} is not a member, but becomes a voter: if it was removed or is \
             a standby, take it out of `peer` on all nodes"
        ));
    }
    if plan.is_finished {
        print_message("nothing is left to do");
    } else if args.confirm {
        carry_out(&plan, survey, &serve, &directory, &mut report, completeness)?;
    } else {
        report.print_result(false)?;
        print_message("nothing was changed: to carry out this plan, add --confirm");
        return Ok(());
    }
    report_lost_logs(&plan, &directory, completeness);
    report.print_result(true)?;
    print_message("next, start this node, and then any others with empty directories");
    advise_client_restart();
    Ok(())
}

/// Restores the logs that the plan takes from the backup, promotes all logs, and gives the new
/// lineage a backup folder and the key in etcd.
fn carry_out(
    plan: &Plan,
    survey: Survey,
    serve: &ServeArgs,
    directory: &Path,
    report: &mut Report,
    completeness: &Completeness,
) -> Result<(), Failure> {
    let Survey { facts, stored, etcd_key } = survey;
    let node = serve.node_id;
    move_logs_back(directory).context(directory.display())?;
    // A survey and a restore can take hours, in which the old cluster may return.
    let check_cluster =
        || match plan::refusal_by_cluster(&peers::ask(serve)?, &stored.writers(), &facts) {
            Some(reason) => Err(Failure::no(format!("the recovery has stopped: {reason}"))),
            None => Ok(()),
        };
    let restores = plan.logs.values().any(|log| log.source == Source::Backup);
    if let Some(backup) = stored.backup.as_ref().filter(|_| restores) {
        let job = replace::Job { directory, node, plan, backup };
        report.replaced = job.run(&check_cluster, completeness)?;
    } else {
        check_cluster()?;
    }
    replace::remove_scratch(directory)?;
    let beginnings = promote_all(directory, node, plan, &stored)?;
    if let Some(folders) = stored.folders {
        let undone_ms = facts.to_time_ms.map(|time_ms| time_ms..now_ms());
        report.backup_folder = Some(add_backup_folder(folders, directory, beginnings, undone_ms)?);
    }
    if let Some(etcd_key) = etcd_key {
        let note = "the logs are recovered: correct that, and run the command again";
        etcd_key.take(directory).map_err(|failure| failure.with_note(note))?;
    }
    Ok(())
}

/// Locks the configuration file, to keep a second run out. The directory cannot be locked, because
/// it may be missing or move.
fn lock(config: &Path) -> Result<File, Failure> {
    let file = File::open(config).context(config.display())?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err("another `recover` is running on this node".into()),
        // Some file systems lock only files that are open for writing.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Starts a new lineage in every log, and returns where each begins. A second promotion of a log
/// loses nothing.
fn promote_all(
    directory: &Path,
    node: NodeId,
    plan: &Plan,
    stored: &Stored,
) -> Result<BTreeMap<u32, FolderStart>, Failure> {
    let mut beginnings = BTreeMap::new();
    for (log, path) in directories(directory) {
        let left = go_on_alone(&path, Some(node), false).context(path.display())?;
        plan.check_end(log, left.end_lsn.get()).map_err(Failure::no)?;
        // RECOVER-3. Also give up the lineages in the backup, which the directory may not know.
        let mut older = Vec::from_iter(stored.extent_of(log).map(|extent| extent.lineage_id));
        older.extend(stored.folders.iter().flat_map(|folders| folders.lineages_of(log)));
        give_up_lineages(&path, &older).context(path.display())?;
        let identity = Survivor::open(&path).context(path.display())?.reader().identity();
        beginnings.insert(log, FolderStart::new(identity.lineage_id, left.end_lsn));
    }
    Ok(beginnings)
}

fn report_lost_logs(plan: &Plan, directory: &Path, completeness: &Completeness) {
    let recovered: BTreeMap<_, _> = directories(directory).into_iter().collect();
    for (log, planned) in &plan.logs {
        if planned.source == Source::Nothing && !recovered.contains_key(log) {
            completeness.incomplete(format_args!(
                "neither the directory nor the backup has log {log}: when the cluster runs, \
                 replace it with `cairnlog log add --lost {log}`"
            ));
        }
    }
}

/// Adds a backup folder for the new lineage, and returns its URL. `undone_ms` is the period whose
/// records `--to-time` has discarded.
fn add_backup_folder(
    mut folders: Folders,
    directory: &Path,
    beginnings: BTreeMap<u32, FolderStart>,
    undone_ms: Option<Range<u64>>,
) -> Result<String, Failure> {
    // An erasure must know that the older folders still have the records.
    for number in 0..=folders.count() {
        let older = BackupPlace::before_recovery(&folders.name_of(number));
        older.note_in(directory).context(directory.display())?;
    }
    let added = folders.add(beginnings, undone_ms);
    added.context("the logs are recovered, but have no backup until you run the command again")?;
    Ok(folders.url_of(folders.count()).to_string())
}
