//! Erases in the backup of `--backup`.

use cairnlog_engine::Lsn;
use cairnlog_replication::backup::{BackupUrl, Source};
use cairnlog_replication::{ErasureProgress, ErasureState};

use super::report::Report;

/// Erases what was dead at `end_lsn` in the backup of one log, and reports the result.
pub(super) fn erase(
    url: &BackupUrl,
    log: u32,
    _source: &mut dyn Source,
    _end_lsn: Lsn,
    report: &mut Report,
) {
    let progress = ErasureProgress::because(ErasureState::Blocked, "it still has the records");
    report.set_backup(url.to_string(), log, progress, None);
}
