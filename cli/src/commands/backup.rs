//! `backup`: copy a log to a directory or a bucket, and list, verify and prune the copies.
//!
//! Each log of a server has its own backup under the same URL.
//!
//! After `cairnlog recover`, a backup has several histories: `points` selects one. A span is a part
//! of a backup without gaps.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::points::{Choice, HistoryKind, RestorePoints};
use cairnlog_backup::{
    BackupError, BackupPlace, BackupUrl, Copied, Copier, DirectorySource, Kept, LogBackup,
    LogPrune, LogStore, Manifest, Outline, RestoreError, Source, SourceError, Store, Verified,
    log_source, logs_in, open_store, prune_logs, read_outline, verify,
};
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::LackingStream;
use serde_json::{Value, json};

use super::confirmation::end_preview;
use super::lacking::{self, warn_of_lacking_records};
use super::location::{LogLocation, of_all_logs};
use super::ownership::{keep_as_private_as, switch_to_owner_of};
use super::{connecting, facts, points};
use crate::args::{
    Backup, BackupArgs, BackupCommand, BackupListArgs, BackupPruneArgs, BackupVerifyArgs, Format,
    Location, Moment,
};
use crate::completeness::Completeness;
use crate::exit::{Exit, Failure};
use crate::output::print_message;
use crate::progress::Progress;

/// The maximum number of concurrent object uploads.
const UPLOADS_MAX: usize = 3;
/// A request to a bucket is retried for this long.
pub(super) const RETRY_TIME: Duration = Duration::from_secs(10);

pub(crate) fn run(args: &BackupArgs, completeness: &Completeness) -> Result<(), Failure> {
    match &args.command {
        Some(BackupCommand::List(args)) => list(args, completeness),
        Some(BackupCommand::Verify(args)) => run_verify(args, completeness),
        Some(BackupCommand::Prune(args)) => run_prune(args, completeness),
        None => match (&args.source.location, &args.to) {
            (Some(location), Some(url)) => copy_all_logs(args, location, url),
            _ => Err("no backup destination is specified: use --to URL".into()),
        },
    }
}

/// Backs up every log. If one log fails, the others are still copied.
fn copy_all_logs(args: &BackupArgs, location: &Location, url: &BackupUrl) -> Result<(), Failure> {
    if let Location::Directory(directory) = location {
        keep_as_private_as(directory);
    }
    let logs = of_all_logs(location)?;
    let mut reports = Vec::new();
    let mut first_failure = None;
    for log in &logs {
        let fields = match copy_log(args, log, &logs[0], url) {
            Ok(copied) => json!({
                "end_lsn": copied.end_lsn.get(),
                "last_record": local_time(copied.last_ms),
                "last_record_ms": (copied.last_ms > 0).then_some(copied.last_ms),
                "copied_bytes": copied.bytes,
            }),
            Err(failure) if logs.len() == 1 => return Err(failure),
            Err(failure) => {
                let reason = failure.message.unwrap_or_default();
                let text = format!("the backup of log {} failed: {reason}", log.number);
                first_failure.get_or_insert(Failure::new(failure.exit, text));
                json!({ "error": reason })
            }
        };
        reports.push(LogReport { log: log.number, fields });
    }

    let mut report = combine_reports(reports);
    report["backup"] = url.to_string().into();
    facts::print(&report, args.format)?;
    first_failure.map_or(Ok(()), Err)
}

/// The JSON result of a command for one log.
pub(super) struct LogReport {
    pub(super) log: u32,
    pub(super) fields: Value,
}

/// Merges the reports into one object. The first log's fields are at the top level, and the other
/// logs are listed under `logs`. `reports` must not be empty.
pub(super) fn combine_reports(mut reports: Vec<LogReport>) -> Value {
    let mut combined = reports.remove(0).fields;
    let mut others = Vec::new();
    for LogReport { log, mut fields } in reports {
        fields["log"] = log.into();
        others.push(fields);
    }
    if !others.is_empty() {
        combined["logs"] = others.into();
    }
    combined
}

/// The lineage of a log. That of log 1 stands for its cluster.
fn lineage_of(log: &LogLocation) -> Result<u128, Failure> {
    let state = match &log.location {
        Location::Directory(directory) => {
            DirectorySource::open(directory).and_then(|mut source| source.state())
        }
        Location::Servers(cluster) => connecting::run_with_network_thread(async {
            let client = connecting::connect(cluster).await?;
            let mut source = log_source(&client);
            let joined = tokio::task::spawn_blocking(move || source.state()).await;
            client.close().await;
            Ok(joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic())))
        })?,
    };
    Ok(state.map_err(|error| format!("cannot read log {}: {error}", log.number))?.lineage_id)
}

/// Backs up one log incrementally.
fn copy_log(
    args: &BackupArgs,
    log: &LogLocation,
    first_log: &LogLocation,
    url: &BackupUrl,
) -> Result<Copied, Failure> {
    let backup = points::read(url)?.store();
    let store = Arc::new(LogStore::new(Arc::clone(&backup), log.number));
    let mut copier =
        Copier::new(store).with_writes_max(UPLOADS_MAX).with_packing(args.pack.is_on());
    // If log 1 cannot be read, its own copy reports that, and the other logs go on.
    if log.number > 1
        && let Ok(first_lineage_id) = lineage_of(first_log)
    {
        copier = copier.with_owner(backup, first_lineage_id);
    }
    match &log.location {
        Location::Directory(directory) => copy_directory(copier, directory, url),
        Location::Servers(cluster) => connecting::run_with_network_thread(async {
            let client = connecting::connect(cluster).await?;
            let mut source = log_source(&client);
            let url = url.clone();
            let joined =
                tokio::task::spawn_blocking(move || run_copier(copier, &mut *source, &url)).await;
            client.close().await;
            joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
        }),
    }
}

fn copy_directory(
    mut copier: Copier,
    directory: &Path,
    url: &BackupUrl,
) -> Result<Copied, Failure> {
    let failure = |error| match error {
        SourceError::Open(error) => Failure::open(directory, &error),
        error => error.to_string().into(),
    };
    let mut source = DirectorySource::open(directory).map_err(failure)?;
    let destination = BackupPlace::new(source.state().map_err(failure)?.lineage_id, url);
    // If this log has had a backup at this URL, a missing one is an error (perhaps an unmounted
    // disk), not a reason to start a new backup.
    if destination.is_known_in(directory).map_err(|error| backup_failure(url, &error.into()))? {
        copier.expect_backup();
    }
    run_copier(copier, &mut source, url)
}

fn run_copier(
    mut copier: Copier,
    source: &mut dyn Source,
    url: &BackupUrl,
) -> Result<Copied, Failure> {
    let mut progress = Progress::of_job("copied");
    // `true` also copies the newest checkpoint, even if none is due.
    let result = copier.copy(source, true, &mut |p| progress.show(p.done_bytes, p.total_bytes));
    progress.clear();
    for note in copier.take_notes() {
        print_message(note);
    }
    result.map_err(|error| backup_failure(url, &error))
}

fn list(args: &BackupListArgs, completeness: &Completeness) -> Result<(), Failure> {
    let Backup { url } = &args.backup;
    let points = points::read(url)?;
    let store = points::select(&points, points::choice_of(args.lineage, None))?.store;
    let mut reports = Vec::new();
    for (log, store) in logs_in(&*store).map_err(|error| backup_failure(url, &error.into()))? {
        let outline = read_outline(&store).map_err(|error| backup_failure(url, &error))?;
        let mut fields = describe(&outline);
        let after_ms = points::restorable_after_ms(&store, &outline)?;
        fields["restorable_after"] = after_ms.and_then(local_time).into();
        fields["restorable_after_ms"] = after_ms.into();
        let lacking = lacking::warn_of_lacking_in(&store, &outline, log, completeness);
        add_lacking(&mut fields, &lacking, args.format);
        reports.push(LogReport { log, fields });
    }
    report_absent_logs(&*store, completeness)?;
    let mut report = combine_reports(reports);
    let histories = points::histories(&points)?;
    if histories.len() > 1 {
        report["histories"] = points::describe_all(&histories, completeness);
    }
    facts::print(&report, args.format)
}

/// Reports the logs that the server had, and that the backup lacks.
fn report_absent_logs(store: &dyn Store, completeness: &Completeness) -> Result<(), Failure> {
    match LogBackup::absent_logs(store).map_err(|error| RestoreError::Backup(error.into())) {
        Ok(logs) => {
            for log in logs {
                completeness.incomplete(lacking::describe_absent_log(log));
            }
        }
        Err(error) if error.may_pass() => return Err(error.to_string().into()),
        // A backup in cold storage can still be listed.
        Err(error) => print_message(format_args!(
            "warning: cannot tell whether the backup has all logs of the server: {error}"
        )),
    }
    Ok(())
}

/// Filters the result of reading the time of the log's first record. Only a temporary error of the
/// store fails the command. A corrupt object, or one in cold storage, gives `None`: `backup verify`
/// reports those, and so does a restore that needs the object.
pub(super) fn known_time(
    first_record_ms: Result<Option<u64>, RestoreError>,
) -> Result<Option<u64>, Failure> {
    match first_record_ms {
        Err(error) if error.may_pass() => Err(error.to_string().into()),
        found => Ok(found.unwrap_or_default()),
    }
}

/// If the store has refused to list its objects with `error`, tells the user that the check for an
/// outdated manifest was left out.
pub(super) fn note_refused_listing(error: Option<&str>) {
    if let Some(error) = error {
        print_message(format_args!(
            "the backup was not searched for newer records that its manifest omits: {error}"
        ));
    }
}

/// Adds the live records that a backup lacks to its report, if there are any.
fn add_lacking(report: &mut Value, lacking: &[LackingStream], format: Format) {
    if lacking.is_empty() {
        return;
    }
    report["lacking_records"] = lacking::count_records(lacking).into();
    if format == Format::Json {
        report["lacking_streams"] = lacking::to_json(lacking);
    }
}

/// The fields of `backup list` for one log, with an entry in `ranges` for each span.
fn describe(outline: &Outline) -> Value {
    let manifest = outline.sparse();
    let ranges = manifest.spans.iter().map(|span| {
        let last_ms = span.objects.last().map_or(0, |last| last.last_ms);
        let mut range = json!({
            "first_lsn": span.start_place().lsn.get(),
            "restorable_from_lsn": manifest.restorable(span).map(|r| r.start.get()),
            "end_lsn": span.end_place().lsn.get(),
            "last_record": local_time(last_ms),
            "last_record_ms": last_ms,
            "checkpoints": span.checkpoints.len(),
        });
        if span.horizon_lsn() > Lsn::NONE {
            range["horizon_lsn"] = span.horizon_lsn().get().into();
        }
        let mut earlier = manifest.restorable_ranges(span);
        earlier.pop();
        if !earlier.is_empty() {
            let pairs = earlier.iter().map(|lsns| json!([lsns.start.get(), lsns.end.get()]));
            range["also_restorable"] = pairs.collect();
        }
        range
    });
    let age_ms = cairnlog_datadir::wall_clock::now_ms().saturating_sub(manifest.complete_ms);
    json!({
        "log_id": format!("{:032x}", manifest.log_id),
        "ranges": ranges.collect::<Vec<_>>(),
        "complete_until": local_time(manifest.complete_ms),
        "complete_until_ms": manifest.complete_ms,
        "age_seconds": age_ms / 1000,
        "objects": outline.object_count(),
        "bytes": outline.bytes(),
    })
}

fn run_verify(args: &BackupVerifyArgs, completeness: &Completeness) -> Result<(), Failure> {
    let Backup { url } = &args.backup;
    let points = points::read(url)?;
    let store = points::select(&points, Choice::Present)?.store;
    points::note_older_folders(&points, "verified")?;
    let mut progress = Progress::of_job("verified");
    let reads_all = !args.skip_verified;
    let verified = verify(&*store, reads_all, &mut |p| progress.show(p.done_bytes, p.total_bytes));
    progress.clear();
    let mut verified = verified.map_err(|error| backup_failure(url, &error))?;
    let forks = verify_forks(&points, &mut verified)?;
    note_refused_listing(verified.refused_listing.as_deref());

    let damaged: Vec<Value> = verified
        .damaged
        .iter()
        .map(|object| json!({"name": object.name, "fault": object.fault}))
        .collect();
    let mut report = json!({
        "whole": verified.damaged.is_empty(),
        "objects": verified.objects,
        "bytes": verified.bytes,
        "read_bytes": verified.read_bytes,
        "damaged": damaged,
    });
    if verified.unlisted_objects > 0 {
        report["unlisted_objects"] = verified.unlisted_objects.into();
    }
    let mut lacking = Vec::new();
    for log in &verified.logs {
        lacking.extend(warn_of_lacking_records(&*store, *log, None, &|_| true, completeness));
    }
    add_lacking(&mut report, &lacking, args.format);
    if forks > 0 {
        report["verified_forks"] = forks.into();
    }
    if verified.logs.len() > 1 {
        report["verified_logs"] = verified.logs.into();
    }
    if !verified.damaged.is_empty() {
        completeness.incomplete("the backup is not intact: `damaged` names the objects");
    }
    facts::print(&report, args.format)
}

/// Verifies the histories that recoveries have undone, and returns their number. Adds what it reads
/// and finds to the result for the present history.
fn verify_forks(points: &RestorePoints, present: &mut Verified) -> Result<usize, Failure> {
    let mut forks = points::histories(points)?;
    forks.retain(|history| history.kind == HistoryKind::Fork);
    for fork in &forks {
        let mut progress = Progress::of_job("verified");
        // This skips the objects that the fork shares with the present history.
        let found =
            verify(&*fork.store, false, &mut |p| progress.show(p.done_bytes, p.total_bytes));
        progress.clear();
        let found = found.map_err(|error| backup_failure(points.url(), &error))?;
        present.read_bytes += found.read_bytes;
        let known: BTreeSet<String> = present.damaged.iter().map(|one| one.name.clone()).collect();
        for mut damaged in found.damaged.into_iter().filter(|one| !known.contains(&one.name)) {
            damaged.fault = format!("{}, in the fork of {}", damaged.fault, points::flag_for(fork));
            present.damaged.push(damaged);
        }
    }
    Ok(forks.len())
}

fn run_prune(args: &BackupPruneArgs, completeness: &Completeness) -> Result<(), Failure> {
    let Backup { url } = &args.backup;
    let points = points::read(url)?;
    // A prune must not delete anything while it is in doubt which history is the present one.
    points::select(&points, Choice::Present)?;
    let store = points.store();
    points::note_older_folders(&points, "pruned")?;
    // Without `--keep`, the newest checkpoint is still kept.
    let checkpoints = args.keep.map_or(1, |keep| usize::try_from(keep).unwrap_or(usize::MAX));
    let kept = Kept { checkpoints, time: args.keep_for.map(Duration::from_secs) };
    let mut progress = Progress::of_job("pruned");
    let logs = prune_logs(&*store, kept, args.confirm, &mut |p| {
        progress.show(p.done_bytes, p.total_bytes);
    });
    progress.clear();
    let logs = logs.map_err(|error| backup_failure(url, &error))?;

    for log in &logs {
        report_forks(log, args);
        if let Some(lsn) = log.horizon_lsn.filter(|_| !args.confirm) {
            print_message(format_args!(
                "--confirm also compacts {}, which frees the space of deleted records, and can \
                 cost the restore points before LSN {lsn}",
                lacking::backup_name(log.log)
            ));
        }
        if let Some(unfinished) = &log.unfinished {
            let name = lacking::backup_name(log.log);
            completeness.incomplete(format_args!("in {name}, {unfinished}"));
        }
    }
    let printed = facts::print(&prune_report(&logs, args), args.format);
    if args.confirm { printed } else { end_preview(printed, args.dry_run) }
}

/// Names the forks with records that a prune deletes.
fn report_forks(log: &LogPrune, args: &BackupPruneArgs) {
    let verb = if args.confirm { "has deleted" } else { "would delete" };
    for fork in log.forks.iter().filter(|fork| fork.has_own_records()) {
        print_message(format_args!(
            "in {}, the prune {verb} the fork of lineage {:032x}: the records before LSN {} that a \
             recovery has undone",
            lacking::backup_name(log.log),
            fork.owner_id,
            fork.end_lsn
        ));
    }
}

fn prune_report(logs: &[LogPrune], args: &BackupPruneArgs) -> Value {
    let results = || logs.iter().map(|log| &log.pruned);
    let objects = || results().flat_map(|pruned| &pruned.objects);
    let first_manifest = logs.first().map(|log| log.outline.sparse());
    let freed_bytes: u64 = results().map(|pruned| pruned.compaction_freed_bytes).sum();
    let mut restorable_from_lsn = first_manifest.and_then(first_restorable_lsn);
    if !args.confirm {
        // A dry run compacts nothing, so its manifest does not show that restores would begin at
        // the horizon of the compaction, at the earliest.
        let horizon_lsn = logs.first().and_then(|log| log.horizon_lsn);
        restorable_from_lsn = restorable_from_lsn.max(horizon_lsn.map(Lsn::get));
    }
    let mut report = json!({
        "deleted": args.confirm,
        "objects": objects().count(),
        "bytes": objects().map(|(_, bytes)| bytes).sum::<u64>(),
        "restorable_from_lsn": restorable_from_lsn,
        "compacted_objects": results().map(|pruned| pruned.compacted_objects).sum::<u64>(),
        "compaction_freed_bytes": freed_bytes,
    });
    if args.format == Format::Json {
        report["names"] = objects().map(|(name, _)| name.as_str()).collect();
        // A prune drops no live record. Scripts check these fields before they confirm.
        report["dropped_records"] = 0.into();
        report["dropped_streams"] = json!([]);
    }
    report
}

fn first_restorable_lsn(manifest: &Manifest) -> Option<u64> {
    let restorable = manifest.restorable(manifest.spans.first()?)?;
    Some(restorable.start.get())
}

/// Opens exactly this URL, and ignores the folders `recovered/N` below it.
pub(super) fn open_folder(url: &BackupUrl) -> Result<Arc<dyn Store>, Failure> {
    switch_to_owner_of_backup(url);
    open_store(url, RETRY_TIME).map_err(|error| backup_failure(url, &error.into()))
}

pub(super) fn switch_to_owner_of_backup(url: &BackupUrl) {
    if let BackupUrl::Directory(path) = url {
        // Create files as the directory's owner, so that the server can continue the backup later.
        // Also, root may have fewer permissions on NFS.
        switch_to_owner_of(path);
    }
}

/// Converts a backup error. The exit code is 1 if the backup is damaged, or does not fit the log.
pub(super) fn backup_failure(url: &BackupUrl, error: &BackupError) -> Failure {
    let exit = match error {
        BackupError::Manifest(_)
        | BackupError::Damaged { .. }
        | BackupError::TableDiffers(_)
        | BackupError::AnotherLog(_)
        | BackupError::AnotherLineage
        | BackupError::LacksColdRecords(_)
        | BackupError::Replaced
        | BackupError::UnfinishedRecovery
        | BackupError::NoHistory(_)
        | BackupError::UnsharedColdRecords(_)
        | BackupError::Diverged(_) => Exit::No,
        _ => Exit::Failed,
    };
    match error {
        BackupError::Missing => Failure::new(exit, format!("there is no backup at {url}")),
        error => Failure::new(exit, error.to_string()),
    }
}

/// Formats a time in the local time zone. Returns `None` for 0, which stands for "no timestamp".
pub(super) fn local_time(time_ms: u64) -> Option<String> {
    if time_ms == 0 {
        return None;
    }
    Moment::of_record(time_ms).map(|time| time.to_string())
}
