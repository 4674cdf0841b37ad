//! `backup`: copy a log to a directory or a bucket, and look after the copies.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_replication::backup::{
    BackupError, BackupPlace, BackupUrl, Copied, Copier, DirectorySource, Kept, LogStore, Manifest,
    Progress as Copying, Source, SourceError, Store, logs_in, open_store, prune, read_manifest,
    verify,
};
use serde_json::{Value, json};

use super::ownership::create_for_owner_of;
use super::place::of_all_logs;
use super::{connecting, facts};
use crate::args::{
    Backup, BackupArgs, BackupCommand, BackupListArgs, BackupPruneArgs, BackupVerifyArgs, Format,
    Moment, Place,
};
use crate::exit::{Exit, Failure};
use crate::output::{Progress, print_message};

/// Objects that are written at the same time.
const WRITES_MAX: usize = 3;
/// A request to a bucket is repeated for this long.
const PATIENCE: Duration = Duration::from_secs(10);

pub(crate) fn run(args: &BackupArgs) -> Result<(), Failure> {
    match (&args.command, &args.source.0, &args.to) {
        (Some(BackupCommand::List(args)), ..) => list(args),
        (Some(BackupCommand::Verify(args)), ..) => run_verify(args),
        (Some(BackupCommand::Prune(args)), ..) => run_prune(args),
        (None, Some(place), Some(url)) => {
            let places = of_all_logs(place)?;
            let is_only = places.len() == 1;
            let mut all = Vec::new();
            let mut ended = Ok(());
            for (log, place) in places {
                let answer = match copy(&place, url, (log, args.pack)) {
                    Ok(copied) => json!({
                        "end_lsn": copied.end_lsn.get(),
                        "last_record": text_of(copied.last_ms),
                        "last_record_ms": Some(copied.last_ms).filter(|ms| *ms > 0),
                        "copied_bytes": copied.bytes,
                    }),
                    Err(failure) if is_only => return Err(failure),
                    // The others are copied nevertheless.
                    Err(failure) => {
                        let reason = failure.message.clone().unwrap_or_default();
                        let text = format!("log {log} was not copied: {reason}");
                        ended = ended.and(Err(Failure::new(failure.exit, text)));
                        json!({ "error": reason })
                    }
                };
                all.push((log, answer));
            }
            let mut answer = with_logs(all);
            answer["backup"] = url.to_string().into();
            facts::print(&answer, args.format)?;
            ended
        }
        _ => Err("no backup given: use --to URL".into()),
    }
}

/// The answer for log 1, with those for the other logs in `logs`.
pub(super) fn with_logs(mut all: Vec<(u32, Value)>) -> Value {
    let (_, mut answer) = all.remove(0);
    all.iter_mut().for_each(|(log, other)| other["log"] = (*log).into());
    if !all.is_empty() {
        answer["logs"] = all.into_iter().map(|(_, other)| other).collect();
    }
    answer
}

/// Copies what the backup of a log lacks.
fn copy(place: &Place, url: &BackupUrl, (log, packs): (u32, bool)) -> Result<Copied, Failure> {
    let store = Arc::new(LogStore::new(open(url)?, log));
    let mut copier = Copier::new(store).with_writes_max(WRITES_MAX).with_packing(packs);
    let to = url.clone();
    let copy_from = move |mut copier: Copier, mut source: Box<dyn Source>| {
        let mut progress = Progress::of_job("copied");
        let mut show = |p: Copying| progress.show(p.done_bytes, p.total_bytes);
        let copied = copier.copy(&mut *source, true, &mut show);
        progress.clear();
        copier.take_notes().iter().for_each(print_message);
        copied.map_err(|error| failed(&to, &error))
    };
    match place {
        Place::Directory(directory) => {
            let failure = |error| match error {
                SourceError::Open(error) => Failure::open(directory, &error),
                error => error.to_string().into(),
            };
            let mut source = DirectorySource::open(directory).map_err(failure)?;
            let place = BackupPlace::new(source.state().map_err(failure)?.lineage_id, url);
            if place.is_known_in(directory).map_err(|error| failed(url, &error.into()))? {
                copier.expect_backup();
            }
            copy_from(copier, Box::new(source))
        }
        Place::Servers(cluster) => connecting::run_apart(async {
            let client = connecting::connect(cluster).await?;
            let source = client.log_source();
            let copied = tokio::task::spawn_blocking(move || copy_from(copier, source)).await;
            client.close().await;
            copied.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
        }),
    }
}

fn list(args: &BackupListArgs) -> Result<(), Failure> {
    let Backup { url } = &args.backup;
    let store = open(url)?;
    let refused = |error| failed(url, &error);
    let mut all = Vec::new();
    for (log, store) in logs_in(&*store).map_err(|error| refused(error.into()))? {
        all.push((log, describe(&read_manifest(&store).map_err(refused)?)));
    }
    facts::print(&with_logs(all), args.format)
}

fn describe(manifest: &Manifest) -> Value {
    let ranges = manifest.spans.iter().map(|span| {
        let last_ms = span.objects.last().map_or(0, |last| last.last_ms);
        json!({
            "first_lsn": span.start_place().lsn.get(),
            "restorable_from_lsn": manifest.restorable(span).map(|r| r.start.get()),
            "end_lsn": span.end_place().lsn.get(),
            "last_record": text_of(last_ms),
            "last_record_ms": last_ms,
            "checkpoints": span.checkpoints.len(),
        })
    });
    let age_ms = cairnlog_replication::events::now_ms().saturating_sub(manifest.complete_ms);
    json!({
        "log_id": format!("{:032x}", manifest.log_id),
        "ranges": ranges.collect::<Vec<_>>(),
        "complete_until": text_of(manifest.complete_ms),
        "complete_until_ms": manifest.complete_ms,
        "age_seconds": age_ms / 1000,
        "objects": manifest.all().count(),
        "bytes": manifest.all().map(|(_, bytes, _)| bytes).sum::<u64>(),
    })
}

fn run_verify(args: &BackupVerifyArgs) -> Result<(), Failure> {
    let Backup { url } = &args.backup;
    let store = open(url)?;
    let mut progress = Progress::of_job("verified");
    let verified = verify(&*store, args.all, &mut |p| progress.show(p.done_bytes, p.total_bytes));
    progress.clear();
    let verified = verified.map_err(|error| failed(url, &error))?;
    let damaged = verified.damaged.iter();
    let mut answer = json!({
        "whole": verified.damaged.is_empty(),
        "objects": verified.objects,
        "bytes": verified.bytes,
        "read_bytes": verified.read_bytes,
        "damaged": damaged.map(|d| json!({"name": d.name, "fault": d.fault})).collect::<Vec<_>>(),
    });
    if verified.logs.len() > 1 {
        answer["verified_logs"] = verified.logs.into();
    }
    facts::print(&answer, args.format)?;
    Exit::No.unless(verified.damaged.is_empty())
}

fn run_prune(args: &BackupPruneArgs) -> Result<(), Failure> {
    let Backup { url } = &args.backup;
    let store = open(url)?;
    let checkpoints = args.keep.map_or(1, |keep| usize::try_from(keep).unwrap_or(usize::MAX));
    let kept = Kept { checkpoints, time: args.keep_for.map(Duration::from_secs) };
    let mut progress = Progress::of_job("deleted");
    let pruned =
        prune(&*store, kept, args.confirm, &mut |p| progress.show(p.done_bytes, p.total_bytes));
    progress.clear();
    let pruned = pruned.map_err(|error| failed(url, &error))?;
    let from_lsn = pruned
        .manifest
        .as_ref()
        .and_then(|manifest| Some(manifest.restorable(manifest.spans.first()?)?.start.get()));
    let names = pruned.objects.iter().map(|(name, _)| &**name);
    let mut answer = json!({
        "deleted": args.confirm,
        "objects": pruned.objects.len(),
        "bytes": pruned.objects.iter().map(|(_, bytes)| bytes).sum::<u64>(),
        "restorable_from_lsn": from_lsn,
    });
    if args.format == Format::Json {
        answer["names"] = names.collect::<Vec<_>>().into();
    }
    facts::print(&answer, args.format)?;
    if !args.confirm && !pruned.objects.is_empty() {
        print_message("nothing was deleted: run the command again with --confirm");
    }
    Ok(())
}

pub(super) fn open(url: &BackupUrl) -> Result<Arc<dyn Store>, Failure> {
    if let BackupUrl::Directory(path) = url {
        // The server continues the backup as this user. On NFS, root may have fewer rights.
        create_for_owner_of(path);
    }
    open_store(url, PATIENCE).map_err(|error| failed(url, &error.into()))
}

/// The failure for an error of a backup. A damaged one, or one of another log, is the answer no.
pub(super) fn failed(url: &BackupUrl, error: &BackupError) -> Failure {
    let exit = match error {
        BackupError::Manifest(_)
        | BackupError::AnotherLog(_)
        | BackupError::AnotherLineage
        | BackupError::Diverged(_) => Exit::No,
        _ => Exit::Failed,
    };
    match error {
        BackupError::Missing => Failure::new(exit, format!("there is no backup at {url}")),
        error => Failure::new(exit, error.to_string()),
    }
}

/// A time in the local zone; `None` for 0.
pub(super) fn text_of(time_ms: u64) -> Option<String> {
    Moment::of_record(time_ms).filter(|_| time_ms > 0).map(|time| time.to_string())
}
