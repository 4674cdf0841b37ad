//! Erases in the backup of `--backup`.

use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_replication::backup::{self, BackupErasure, BackupUrl, LogStore, Source};
use cairnlog_replication::{ErasureProgress, ErasureState};

use super::report::Report;
use crate::commands::backup::{backup_failure, open};
use crate::exit::Failure;
use crate::progress::Progress;

/// Erases what was dead at `end_lsn` in the backup of one log, and reports the result.
pub(super) fn erase(
    url: &BackupUrl,
    log: u32,
    source: &mut dyn Source,
    end_lsn: Lsn,
    report: &mut Report,
) {
    if report.is_backup_unfinished(url.to_string(), log) {
        // The leader has the same URL in `backup_to`, and may still be erasing there.
        return;
    }
    let (progress, restorable_from_lsn) = match erase_log(url, log, source, end_lsn) {
        Ok(erasure) => (erasure.into(), erasure.restorable_from_lsn()),
        Err(failure) => {
            let reason = failure.message.unwrap_or_default();
            (ErasureProgress::because(ErasureState::Blocked, reason), None)
        }
    };
    report.set_backup(url.to_string(), log, progress, restorable_from_lsn);
}

fn erase_log(
    url: &BackupUrl,
    log: u32,
    source: &mut dyn Source,
    end_lsn: Lsn,
) -> Result<BackupErasure, Failure> {
    let store = Arc::new(LogStore::new(open(url)?, log));
    let mut progress = Progress::of_job("read in the backup");
    let result =
        backup::erase(store, source, end_lsn, &mut |p| progress.show(p.done_bytes, p.total_bytes));
    progress.clear();
    result.map_err(|error| backup_failure(url, &error))
}
