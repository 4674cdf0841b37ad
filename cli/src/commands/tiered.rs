//! What the commands for a directory say about a tiered log, whose old records are cold: only its
//! backup has them.

use std::path::Path;

use cairnlog_datadir::tiering::Tiered;
use cairnlog_engine::{LogReader, Lsn, LsnRange};

use super::open;
use crate::exit::Failure;

/// The state of a tiered log after `rollback` or `promote --force`.
pub(super) const BECOMES_GUEST: &str = "the log is tiered, so the new cluster is a guest of its \
    backup: it reads old records there, but writes no backup, and frees no segment. Keep \
    `backup_to` as it is. To make it the owner of the backup, run `cairnlog recover \
    --from-directory`";

/// `None` if the log is not tiered, or its streams are damaged.
pub(super) fn find(directory: &Path) -> Result<Option<Tiered>, Failure> {
    Ok(open::unless_damaged(directory, Tiered::read(directory))?.flatten())
}

/// The cold records, if there are any. Does not load the streams of a log that has all records.
pub(super) fn cold_lsns(directory: &Path) -> Result<Option<LsnRange>, Failure> {
    if LogReader::open(directory).is_ok_and(|reader| reader.range().start <= Lsn::FIRST) {
        return Ok(None);
    }
    Ok(find(directory)?.map(|tiered| tiered.cold_lsns).filter(|lsns| !lsns.is_empty()))
}

pub(super) fn describe_cold(lsns: &LsnRange) -> String {
    format!(
        "the log is tiered, and the records {}..{} are only in its backup",
        lsns.start, lsns.end
    )
}

/// Why a read of the directory lacks the cold records, and how to get them.
pub(super) fn explain_unread(lsns: &LsnRange) -> String {
    format!("{}: read them with --server", describe_cold(lsns))
}
