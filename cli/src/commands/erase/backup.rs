//! The part of `stream erase` that concerns backups.
//!
//! It erases in the backups that `--backup` names. The nodes also remember each backup to which
//! they have ever copied, and those still have the records. So it reports them, unless
//! `--skip-backup` names them.

use std::fs::canonicalize;
use std::sync::Arc;

use cairnlog_backup as backup;
use cairnlog_backup::{BackupErasure, BackupError, BackupUrl, Heads, LogStore, Source, Store};
use cairnlog_client::{ErasureProgress, ErasureState};
use cairnlog_engine::Lsn;

use super::quoted;
use super::report::Report;
use crate::args::EraseArgs;
use crate::commands::backup::backup_failure;
use crate::commands::points;
use crate::exit::Failure;
use crate::progress::Progress;

/// The backups in which the command erases.
pub(super) fn chosen(args: &EraseArgs) -> impl Iterator<Item = &BackupUrl> {
    args.backup.iter().filter(|url| !is_skipped(args, &url.to_string()))
}

/// Reports the remembered backups for which neither the leader nor the command has a result. They
/// stay as they are, because an erasure costs a backup its restore points.
pub(super) fn report_remembered(args: &EraseArgs, report: &mut Report) {
    for (log, url) in report.take_remembered_backups() {
        if is_skipped(args, &url) || report.backups_of(log).any(|known| is_same(known, &url)) {
            continue;
        }
        let word = quoted(&url);
        let folder = url.rsplit_once("/recovered/");
        let reason = if folder.is_some_and(|(_, number)| number.parse::<usize>().is_ok()) {
            explain_older_backup(&url)
        } else {
            format!(
                "a server has copied the log there: add --backup {word} to erase it, or \
                 --skip-backup {word} if it is deleted or has to stay"
            )
        };
        report.set_backup(url, log, ErasureProgress::because(ErasureState::Blocked, reason), None);
    }
}

/// The advice for a backup of an earlier history of the log, which cannot be erased.
fn explain_older_backup(url: &str) -> String {
    // `URL/recovered/0` is not a real folder. It stands for the backup from before the first
    // recovery, which is stored directly at `URL`.
    let what = match url.trim_end_matches('/').strip_suffix("/recovered/0") {
        Some(root) => format!("everything in {root} except `recovered`"),
        None => "it".to_owned(),
    };
    format!(
        "it was made before the log was restored, rolled back or recovered, and cannot be erased: \
         delete {what}, and add --skip-backup {}",
        quoted(url)
    )
}

pub(super) fn is_skipped(args: &EraseArgs, url: &str) -> bool {
    args.skip_backup.iter().any(|skipped| is_same(&skipped.to_string(), url))
}

/// Whether two URLs are equal, or are paths of the same directory on this machine.
fn is_same(url: &str, other: &str) -> bool {
    url.trim_end_matches('/') == other.trim_end_matches('/')
        || canonicalize(url).is_ok_and(|path| canonicalize(other).ok() == Some(path))
}

/// Erases what was dead at `end_lsn` in the backup of one log, and reports the result.
pub(super) fn erase(
    args: &EraseArgs,
    url: &BackupUrl,
    log: u32,
    source: &mut dyn Source,
    end_lsn: Lsn,
    report: &mut Report,
) {
    report_older_folders(args, url, log, report);
    if report.is_backup_unfinished(url.to_string(), log) {
        // The leader has the same URL in `backup_to`, and may still be erasing there.
        return;
    }
    let (progress, restorable_from_lsn) = match erase_log(url, log, source, end_lsn) {
        Ok(Some(erasure)) => (erasure.progress(), erasure.restorable_from_lsn()),
        Ok(None) => (ErasureProgress::because(ErasureState::Erased, "never copied there"), None),
        Err(failure) => {
            let reason = failure.message.unwrap_or_default();
            (ErasureProgress::because(ErasureState::Blocked, reason), None)
        }
    };
    report.set_backup(url.to_string(), log, progress, restorable_from_lsn);
    if let (Some(key), Some(_)) = (args.key.bytes(), restorable_from_lsn) {
        check_key(url, log, key, end_lsn, report);
    }
}

/// Reports the older folders at a URL, which keep their records. The nodes remember only those of
/// their own `backup_to`.
fn report_older_folders(args: &EraseArgs, url: &BackupUrl, log: u32, report: &mut Report) {
    let remaining = points::read(url)
        .and_then(|points| points.remaining_folders().map_err(|error| backup_failure(url, &error)));
    let blocked = |reason| ErasureProgress::because(ErasureState::Blocked, reason);
    match remaining {
        Ok(folders) => {
            let urls = folders.iter().map(|folder| folder.url.to_string());
            for older in urls.filter(|older| !is_skipped(args, older)) {
                let reason = explain_older_backup(&older);
                report.set_backup(older, log, blocked(reason), None);
            }
        }
        Err(failure) => {
            let reason = failure.message.unwrap_or_default();
            report.set_backup(url.to_string(), log, blocked(reason), None);
        }
    }
}

/// Reports records with the key that an erased backup still has.
fn check_key(url: &BackupUrl, log: u32, key: &[u8], end_lsn: Lsn, report: &mut Report) {
    let count = points::read(url).and_then(|points| {
        backup::count_key(&LogStore::new(points.store(), log), &report.key_streams(), key, end_lsn)
            .map_err(|error| backup_failure(url, &error))
    });
    let problem = match count {
        Ok(0) => return,
        Ok(count) => format!(
            "the backup {url} still has {count} records with the key. Unless they are new, a \
             repair has discarded them from the log: replace each backup from before that repair"
        ),
        Err(failure) => {
            format!("cannot search the backup {url}: {}", failure.message.unwrap_or_default())
        }
    };
    report.add_key_problem(problem);
}

/// Erases in the backup of one log. `None` if there is a backup, but this log was never copied to
/// it.
fn erase_log(
    url: &BackupUrl,
    log: u32,
    source: &mut dyn Source,
    end_lsn: Lsn,
) -> Result<Option<BackupErasure>, Failure> {
    let whole = points::read(url)?.store();
    let store = Arc::new(LogStore::new(Arc::clone(&whole), log));
    let mut progress = Progress::of_job("read in the backup");
    let result =
        backup::erase(store, source, end_lsn, &mut |p| progress.show(p.done_bytes, p.total_bytes));
    progress.clear();
    let erasure = match result {
        Ok(erasure) => Some(erasure),
        Err(BackupError::Missing) if lacks_log(&*whole, log) => None,
        Err(BackupError::AnotherLineage) => {
            return Err(Failure::no(explain_older_backup(&url.to_string())));
        }
        Err(error) => return Err(backup_failure(url, &error)),
    };
    delete_all_forks(&*whole, source).map_err(|error| backup_failure(url, &error))?;
    Ok(erasure)
}

/// Deletes the forks of all logs, because an undone history may have had a stream in another log.
fn delete_all_forks(whole: &dyn Store, source: &mut dyn Source) -> Result<(), BackupError> {
    let lineage_id = source.state()?.lineage_id;
    let heads = Heads::read(whole)?;
    // Only the owner deletes forks. A log that was never copied does not show who asks.
    match heads.logs.values().find(|head| head.lineage_id == lineage_id) {
        Some(head) => backup::delete_forks(whole, head.owner().id, u64::MAX),
        None if heads.logs.values().all(|head| head.forks.is_empty()) => Ok(()),
        None => Err(BackupError::AnotherLineage),
    }
}

/// Whether there is a backup, and it has no object of this log.
fn lacks_log(whole: &dyn Store, log: u32) -> bool {
    let store = LogStore::new(whole, log);
    let is_empty = |folder| store.list(folder).is_ok_and(|names| names.is_empty());
    backup::read_outline(whole).is_ok() && is_empty("segments") && is_empty("checkpoints")
}
