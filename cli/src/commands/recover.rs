//! `recover`: makes one stopped node the first node of a new cluster, from its directory or from
//! the backup.
//!
//! `peers` and `survey` collect the facts, `plan` decides without I/O, and `report` prints.
//! `replace` restores logs. This file promotes them, and gives the new lineage its backup folder.
//!
//! Invariants
//!  RECOVER-1. No run relies on what an earlier one has decided. Each asks the peers, and derives
//!             the remaining steps from the directory and the backup.
//!             Test: `an_interrupted_recovery_is_finished` in tests/cluster/recover.rs.
//!  RECOVER-2. A directory is moved only after the restore that replaces it has succeeded.
//!             Test: the same.

mod peers;
mod plan;
mod replace;
mod report;
mod survey;

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::path::Path;

use cairnlog_replication::NodeId;
use cairnlog_replication::backup::recovery::{Beginning, Survivor, move_logs_back};
use cairnlog_replication::backup::{BackupPlace, directories};
use cairnlog_replication::lineage::go_on_alone;

use self::plan::{Plan, Source};
use self::report::Report;
use self::survey::{Backup, Survey};
use super::new_history::advise_client_restart;
use super::ownership::switch_to_owner_of;
use crate::args::{RecoverArgs, serve_args_in};
use crate::exit::{Context, Failure};
use crate::output::print_message;
use crate::shortfall::Shortfalls;

pub(crate) fn run(args: &RecoverArgs, shortfalls: &Shortfalls) -> Result<(), Failure> {
    let serve = serve_args_in(&args.config)?;
    let node = serve.node_id;
    if serve.witness == Some(node) {
        return Err("a witness stores no records: run the command on another node".into());
    }
    let directory = replace::real_path(serve.directory()?)?;
    switch_to_owner_of(&directory);
    let _lock = if args.confirm { Some(lock(&args.config)?) } else { None };

    let Survey { facts, backup } = survey::run(args, &serve, &directory)?;
    let decision = plan::decide(&facts);
    let mut report = Report::new(args, &serve, &facts, &decision);
    report.print_plan()?;
    let plan = match decision {
        Ok(plan) if args.confirm && !plan.is_finished => plan,
        Ok(plan) => {
            report.print_result(plan.is_finished)?;
            print_message(if plan.is_finished {
                "nothing is left to do: start this node, and the others with empty directories"
            } else {
                "nothing was changed: to carry out this plan, run the command again with --confirm"
            });
            return Ok(());
        }
        Err(reason) => {
            report.print_result(false)?;
            return Err(Failure::no(format!("nothing was changed: {reason}")));
        }
    };

    move_logs_back(&directory).context(directory.display())?;
    let restores = plan.logs.values().any(|source| *source == Source::Backup);
    if let Some(backup) = backup.as_ref().filter(|_| restores) {
        // A restore can take hours, in which the old cluster may return.
        let check_peers = || match plan::refusal_by_peers(&peers::ask(&serve)?, &facts) {
            Some(reason) => Err(Failure::no(format!("the recovery has stopped: {reason}"))),
            None => Ok(()),
        };
        let job = replace::Job { directory: &directory, node, plan: &plan, backup };
        report.replaced = job.run(&check_peers, shortfalls)?;
    }
    replace::remove_scratch(&directory)?;
    let beginnings = promote_all(&directory, node)?;
    report_lost_logs(&plan, &beginnings, shortfalls);
    if let Some(backup) = backup {
        report.backup_folder = Some(add_backup_folder(backup, &directory, beginnings)?);
    }
    report.print_result(true)?;
    print_message("next, start this node, and then the others with empty directories");
    advise_client_restart();
    Ok(())
}

/// Keeps a second run out. The directory cannot be locked, because it may be missing or move.
fn lock(config: &Path) -> Result<File, Failure> {
    let file = File::open(config).context(config.display())?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err("another `recover` is running on this node".into()),
        // Some file systems lock only files that are open for writing.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Starts a new lineage in every log. A second promotion of a log loses nothing.
fn promote_all(directory: &Path, node: NodeId) -> Result<BTreeMap<u32, Beginning>, Failure> {
    let mut beginnings = BTreeMap::new();
    for (log, path) in directories(directory) {
        let left = go_on_alone(&path, Some(node), false).context(path.display())?;
        let identity = Survivor::open(&path).context(path.display())?.reader().identity();
        beginnings.insert(log, Beginning::new(identity.lineage_id, left.end_lsn));
    }
    Ok(beginnings)
}

fn report_lost_logs(plan: &Plan, recovered: &BTreeMap<u32, Beginning>, shortfalls: &Shortfalls) {
    for (log, source) in &plan.logs {
        if *source == Source::Nothing && !recovered.contains_key(log) {
            shortfalls.incomplete(format_args!(
                "neither the directory nor the backup has log {log}: when the cluster runs, \
                 replace it with `cairnlog log add --lost {log}`"
            ));
        }
    }
}

/// Returns the URL of the new folder.
fn add_backup_folder(
    mut backup: Backup,
    directory: &Path,
    beginnings: BTreeMap<u32, Beginning>,
) -> Result<String, Failure> {
    // An erasure must know that the older folders still have the records.
    for number in 0..=backup.folders.count() {
        let older = BackupPlace::new(backup.lineage_id, &backup.folders.name_of(number));
        older.note_in(directory).context(directory.display())?;
    }
    let added = backup.folders.add(beginnings);
    added.context("the logs are recovered, but have no backup until you run the command again")?;
    Ok(backup.folders.url_of(backup.folders.count()).to_string())
}
