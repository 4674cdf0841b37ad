//! Finds the logs that are missing from a server's backup: the server had them, but the backup has
//! no manifest for them.
//!
//! Their only trace is the server's list of logs, which is stored in the table of streams.
//!
//! Bounds: the newest checkpoint of log 1, the objects after it, and one table of streams.

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::StreamHistory;
use cairnlog_engine::streams::{LogEntry, LogList};

use super::{LogBackup, load};
use crate::fetch::read_outline;
use crate::logs::{LogStore, logs_in};
use crate::store::{Store, StoreError};
use crate::{BackupError, RestoreError, Target};

impl LogBackup<'_> {
    /// The numbers of the logs that the backup of log 1 names, and that `store` lacks. Empty if
    /// that backup is too damaged to name any.
    ///
    /// # Errors
    /// The store fails.
    pub fn absent_logs(store: &dyn Store) -> Result<Vec<u32>, StoreError> {
        match find_absent_logs(store) {
            Ok(numbers) => Ok(numbers),
            Err(RestoreError::Backup(BackupError::Store(error))) => Err(error),
            Err(_) => Ok(Vec::new()),
        }
    }

    /// The logs of `list` that may have records, and are not `present`. `self` is the log at the
    /// top of the backup.
    #[must_use]
    pub fn absent_in<'l>(&self, list: &'l LogList, present: &[u32]) -> Vec<&'l LogEntry> {
        // The list omits log 1. So if it names this log, this is the backup of another single log,
        // which is not meant to contain the others.
        if list.logs.iter().any(|entry| entry.log_id == self.manifest().log_id) {
            return Vec::new();
        }
        // A log gets no stream before it has its folder.
        let used = list.logs.iter().filter(|entry| entry.folder.is_some());
        used.filter(|entry| !present.contains(&entry.number)).collect()
    }
}

fn find_absent_logs(store: &dyn Store) -> Result<Vec<u32>, RestoreError> {
    let outline = read_outline(store)?;
    // An embedder has a single log.
    if outline.sparse.cell.is_some() {
        return Ok(Vec::new());
    }
    let first = LogBackup {
        log: 1,
        outline,
        is_manifest_salvaged: false,
        omitted_lsns: None,
        refused_listing: None,
        store: LogStore::new(store, 1),
    };
    let history = first.history_near(Target::End, |_: &str| false)?;
    // Without an intact checkpoint, the replay would read the whole backup.
    if history.end_lsn() == Lsn::FIRST
        && let Some(newest) = first.checkpoints().next_back()
        && !load(&first.store, newest, &mut StreamHistory::new(|_: &str| false))?
    {
        return Ok(Vec::new());
    }
    let history = first.replay(history, Target::End, &mut |_| ())?.history;
    let Some(list) = history.log_list() else { return Ok(Vec::new()) };
    let logs = logs_in(store).map_err(BackupError::from)?;
    let present: Vec<u32> = logs.iter().map(|(log, _)| *log).collect();
    Ok(first.absent_in(list, &present).iter().map(|entry| entry.number).collect())
}
