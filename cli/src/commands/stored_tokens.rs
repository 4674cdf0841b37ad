//! What `recover` and `repair` do about the tokens that the log of a stopped node stores.

use std::path::Path;

use cairnlog_backup::recovery::Survivor;
use cairnlog_backup::{LogBackup, Store, Target};
use cairnlog_datadir::token_marks;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamReader;
use cairnlog_server::frontend::StoredToken;

use crate::exit::{Context, Failure};
use crate::progress::Progress;

/// More than a cluster can store.
const LISTED_MAX: usize = 10_000;

/// The names of the tokens in the log of `directory`. `None` if they cannot be read.
pub(super) fn names_in(directory: &Path) -> Option<Vec<String>> {
    if !Survivor::open(directory).ok()?.reader().records().has_streams() {
        return Some(Vec::new());
    }
    let prefix = StoredToken::stream_prefix();
    let streams = StreamReader::open(directory).ok()?.list(&prefix, None, LISTED_MAX).ok()?;
    let names = streams.iter().filter_map(|stream| stream.name.strip_prefix(&prefix));
    Some(names.map(str::to_owned).collect())
}

/// Like [`names_in`], for a backup up to `end_lsn`. Replays log 1 from the nearest checkpoint.
pub(super) fn names_in_backup(store: &dyn Store, end_lsn: Lsn) -> Option<Vec<String>> {
    let backups = LogBackup::all(store, false).ok()?;
    let backup = backups.iter().find(|backup| backup.log == 1)?;
    let target = Target::Lsn(end_lsn);
    let start = backup.history_near(target, |_: &str| false).ok()?;
    let mut progress = Progress::of_restore("searched");
    let replayed =
        backup.replay(start, target, &mut |p| progress.show(p.done_bytes, p.total_bytes));
    progress.clear();
    let history = replayed.ok()?.history;
    if !history.is_exact() {
        return None;
    }
    let prefix = StoredToken::stream_prefix();
    let streams: Vec<_> = history.list(&prefix).collect();
    let names = streams.iter().filter_map(|stream| stream.info.name.strip_prefix(&prefix));
    Some(names.map(str::to_owned).collect())
}

/// Makes the server of `directory` resume the tokens, unless another lineage begins first.
pub(super) fn resume(directory: &Path) -> Result<(), Failure> {
    let survivor = Survivor::open(directory).context(directory.display())?;
    let lineage_id = survivor.reader().identity().lineage_id;
    token_marks::request_resumption(directory, lineage_id).context(directory.display())
}

/// Undoes the [`resume`] of an earlier `recover` (RECOVER-1).
pub(super) fn keep_suspended(directory: &Path) -> Result<(), Failure> {
    token_marks::withdraw_resumption(directory).context(directory.display())
}

/// Covers a repair that is interrupted after it has lost the end: its next run may find no loss. A
/// failure must not prevent the repair, and [`suspend_after_loss`] reports it if it matters.
pub(super) fn suspend_before_loss(directory: &Path) {
    let _ = token_marks::request_suspension(directory);
}

/// Makes the server of `directory` suspend the tokens, because the lost end of its log may have had
/// a revocation. Leaves no mark beside a log without tokens.
pub(super) fn suspend_after_loss(directory: &Path) -> Result<(), Failure> {
    let may_have_tokens = match names_in(directory) {
        Some(names) => !names.is_empty(),
        None => !Survivor::open(directory).is_ok_and(|log| log.other_members().is_none()),
    };
    if may_have_tokens {
        token_marks::request_suspension(directory).context(directory.display())
    } else {
        token_marks::remove(directory).context(directory.display())
    }
}
