//! Builds the logs of a server or an embedder from a backup.
//!
//! `select` decides where each log ends. `build` creates the log in the subdirectory
//! [`UNFINISHED`]. Its files are then moved into the target directory, the superblock last, so that
//! nothing can open a partly restored log.
//!
//! A server may have several logs. Each of them stores the list of logs, which omits log 1.
//!
//! Invariants
//!  RESTORE-1. The log ends exactly before the requested record. A batch that the end splits is
//!             shortened; its records keep their times, epochs and producers.
//!             Test: `a_restore_ends_at_every_record` in tests/backup.rs.
//!  RESTORE-2. An interrupted restore continues where it stopped.
//!             Test: `an_interrupted_restore_continues` in tests/backup.rs.
//!  RESTORE-3. A server gets all its logs or none, as they were at one time.
//!             Test: `all_logs_are_restored` in tests/backup_server.rs.
//!  RESTORE-4. Every listed log exists after a restore. One that the backup lacks is created
//!             empty, because a server never recreates a log that already serves a prefix.
//!             Test: `all_logs_are_restored` in tests/backup_server.rs.
//!  RESTORE-5. Restoring only the backup of log 2 yields only log 2.
//!             Test: `a_lost_log_is_restored_alone` in cli/tests/backup/several_logs.rs.
//!  RESTORE-6. A log with compacted records has a checkpoint at or after their horizon, also when
//!             salvaging. Test: `salvage_needs_a_checkpoint_after_the_horizon` in
//!             tests/backup_compaction.rs.

mod build;
mod select;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use cairnlog_engine::internals::{leaves_directory_empty, sync_directory};
use cairnlog_engine::streams::{LogList, StreamReader};
use cairnlog_engine::{LogReader, Lsn, LsnRange};

use super::fetch::{read_intact, read_manifest, salvage_manifest};
use super::logs::{LogStore, directories, directory_of};
use super::manifest::{Checkpoint, Manifest, ObjectRef, Span};
use super::store::Store;
use super::{BackupError, Progress};
use crate::events::utc;
use crate::lineage::go_on_alone;
use crate::protocol::node_id::NodeId;
use crate::setters::setters;
use build::Builder;
pub use select::first_record_ms;
use select::{SelectedLog, select_logs};

/// The folder in which a log is built.
const UNFINISHED: &str = "restoring";
/// [`UNFINISHED`] is renamed to this name once all logs in it are built.
const FINISHED: &str = "restored";
const SUPERBLOCK: &str = "superblock";
/// The maximum number of attempts to build a log while a running backup replaces objects.
const ATTEMPTS_MAX: usize = 5;

/// The point to which a log is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Everything that the backup has.
    End,
    /// The records below this LSN.
    Lsn(Lsn),
    /// The records appended before this time, in milliseconds since 1970.
    Time(u64),
}

/// How to restore a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The point to restore to. Default: the end of the backup.
    pub target: Target,
    /// The number of the node that will serve the log. Default: 1.
    pub node: NodeId,
    /// Restore what is intact if objects are damaged. Default: false.
    pub salvages: bool,
    /// Restore only the log at the top of the backup, and leave the others empty. Default: false.
    #[doc(hidden)]
    pub skips_other_logs: bool,
}

impl Default for RestoreOptions {
    fn default() -> RestoreOptions {
        RestoreOptions {
            target: Target::End,
            node: NodeId::FIRST,
            salvages: false,
            skips_other_logs: false,
        }
    }
}

impl RestoreOptions {
    setters! {
        with_target(target: Target),
        with_node(node: NodeId),
        with_salvage(salvages: bool),
    }
}

/// A restored log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// The log's number on its server. An additional log keeps its number even if it is restored on
    /// its own.
    pub log: u32,
    /// The LSN of the oldest record.
    pub first_lsn: Lsn,
    /// The LSN of its next record.
    pub end_lsn: Lsn,
    /// Time of its newest record, in milliseconds since 1970; 0 without records.
    pub last_ms: u64,
    /// Whether it is the log of a server, and not that of an embedder.
    pub is_server: bool,
    /// Records that are lost, because their objects are damaged.
    pub lost: Vec<LsnRange>,
    /// Set if this log's backup ends before the requested time. The backup then contains every
    /// record before this time, in milliseconds since 1970. 0 if the backup contains no records.
    pub complete_ms: Option<u64>,
    /// The other logs of a server, by their numbers.
    pub logs: Vec<(u32, Restored)>,
}

/// Why a log was not restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup cannot be used.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// An object is missing, or is not the one that was written.
    #[error("the backup is corrupt: the object {name} is {fault}")]
    Damaged {
        /// The name of the object.
        name: String,
        /// What is wrong with it.
        fault: &'static str,
    },
    /// The backup cannot be restored to the requested point.
    #[error("{0}")]
    Unavailable(String),
    /// The backup does not have all records up to the requested time yet.
    #[error("the backup does not reach the requested time: it is complete only up to \
             {}", utc(*.complete_ms))]
    TooEarly {
        /// The backup contains every record before this time, in milliseconds since 1970.
        complete_ms: u64,
    },
    /// The directory is not empty.
    #[error("{0} is not empty: restore to a new directory")]
    NotEmpty(PathBuf),
    /// The log cannot be written.
    #[error("cannot write the log: {0}")]
    Log(String),
    /// The directory cannot be used.
    #[error(transparent)]
    System(#[from] io::Error),
}

fn to_log_error(error: impl std::fmt::Display) -> RestoreError {
    RestoreError::Log(error.to_string())
}

/// Restores a log to an empty directory, and the other logs of its server below it. A server's log
/// becomes the first node of a new cluster; others join it with empty directories.
///
/// # Errors
/// [`RestoreError`]. After fixing the cause, repeat the call to resume the restore.
pub fn restore(
    store: &dyn Store,
    directory: &Path,
    options: RestoreOptions,
    progress: &mut dyn FnMut(Progress),
) -> Result<Restored, RestoreError> {
    let Manifest { log_id, cell, .. } = load_manifest(store, options)?;
    let is_server = cell.is_none();
    let finished = directory.join(FINISHED);
    // If `finished` exists, an earlier run built all logs and was interrupted while moving them.
    let mut selected = Vec::new();
    if !finished.exists() {
        check_empty(directory)?;
        let unfinished = directory.join(UNFINISHED);
        selected = build_all(store, log_id, &unfinished, options, progress)?;
        if is_server {
            // In each log, make this node the only member of a new cluster.
            for SelectedLog { log, .. } in &selected {
                let folder = directory_of(&unfinished, *log);
                go_on_alone(&folder, Some(options.node), false).map_err(to_log_error)?;
            }
        }
        std::fs::rename(&unfinished, &finished)?;
        sync_directory(directory)?;
    }
    move_into_place(&finished, directory)?;

    let mut logs = Vec::new();
    for (log, directory) in directories(directory) {
        let mut restored = Restored { is_server, ..describe(&directory, log)? };
        let selection = selected.iter().find(|selection| selection.log == log);
        restored.complete_ms = selection.and_then(|selection| selection.complete_ms);
        if options.salvages {
            let end_lsn = selection.map_or(Lsn::NONE, |selection| selection.end_lsn);
            restored.lost = find_lost_ranges(&directory, end_lsn)?;
        }
        logs.push((log, restored));
    }

    // `directories` always returns the top-level log first.
    let (_, mut main_log) = logs.remove(0);
    // If only one log was restored, it may be an additional log of a server, so look up its real
    // number.
    if logs.is_empty()
        && let Ok(list) = StreamReader::logs_in(directory)
    {
        main_log.log = log_number_in(&list, log_id);
    }
    Ok(Restored { logs, ..main_log })
}

/// Builds the log of a backup on a simulated disk, up to `end_lsn`. The caller starts its lineage.
#[cfg(feature = "sim")]
pub(crate) fn restore_on(
    store: &dyn Store,
    disk: &cairnlog_engine::sim::SimDisk,
    end_lsn: Lsn,
) -> Result<(), RestoreError> {
    use cairnlog_engine::replica::Replica;

    let manifest = read_manifest(store)?;
    let open = |config| Ok(Replica::open_on(std::sync::Arc::new(disk.clone()), config)?.0);
    let builder = Builder::new(store, &manifest, end_lsn, RestoreOptions::default())?;
    builder.build_with(&open, &mut |_| ())
}

/// Builds all logs in and below `folder`. `log_id` is the id of the log at the top of the backup.
fn build_all(
    store: &dyn Store,
    log_id: u128,
    folder: &Path,
    options: RestoreOptions,
    progress: &mut dyn FnMut(Progress),
) -> Result<Vec<SelectedLog>, RestoreError> {
    // All ends are chosen before the first log is built, because a server may continue the backup
    // meanwhile.
    let mut selected = select_logs(store, options)?;
    for SelectedLog { log, end_lsn, .. } in &selected {
        let store = LogStore::new(store, *log);
        build_log(&store, &directory_of(folder, *log), *end_lsn, options, progress)?;
    }
    let empty_logs = build_empty_logs(store, log_id, folder, &selected)?;
    selected.extend(empty_logs);
    Ok(selected)
}

/// Looks up the number of the log with this id. Log 1 is the only log that is not listed.
fn log_number_in(list: &LogList, log_id: u128) -> u32 {
    list.logs.iter().find(|entry| entry.log_id == log_id).map_or(1, |entry| entry.number)
}

/// Creates, as empty logs, the listed logs for which the backup has no records (RESTORE-4).
fn build_empty_logs(
    store: &dyn Store,
    log_id: u128,
    folder: &Path,
    restored: &[SelectedLog],
) -> Result<Vec<SelectedLog>, RestoreError> {
    // Skip a log whose list cannot be read. That error is reported later, when the log's streams
    // are used.
    let newest_list = restored
        .iter()
        .filter_map(|selection| StreamReader::logs_in(directory_of(folder, selection.log)).ok())
        .max_by_key(|list| list.version)
        .unwrap_or_default();
    if log_number_in(&newest_list, log_id) > 1 {
        // An additional log is being restored on its own. Only log 1 has other logs below it.
        return Ok(Vec::new());
    }

    let mut empty_logs = Vec::new();
    for entry in &newest_list.logs {
        if restored.iter().any(|selection| selection.log == entry.number) {
            continue;
        }
        let manifest = Manifest { spans: vec![Span::new(None)], ..Manifest::new(entry.log_id, 0) };
        let builder = Builder::new(store, &manifest, Lsn::FIRST, RestoreOptions::default())?;
        builder.build(&directory_of(folder, entry.number), &mut |_| ())?;
        empty_logs.push(SelectedLog {
            log: entry.number,
            end_lsn: Lsn::FIRST,
            complete_ms: Some(0),
        });
    }
    Ok(empty_logs)
}

fn load_manifest(store: &dyn Store, options: RestoreOptions) -> Result<Manifest, BackupError> {
    if options.salvages { salvage_manifest(store) } else { read_manifest(store) }
}

/// Builds a log that ends before `end_lsn` in a folder.
fn build_log(
    store: &dyn Store,
    folder: &Path,
    end_lsn: Lsn,
    options: RestoreOptions,
    progress: &mut dyn FnMut(Progress),
) -> Result<(), RestoreError> {
    let mut attempts = 1;
    loop {
        let manifest = load_manifest(store, options)?;
        match Builder::new(store, &manifest, end_lsn, options)?.build(folder, progress) {
            // The object is no longer listed: a running backup may have merged it into a larger
            // one. Retry with the new manifest.
            Err(RestoreError::Damaged { name, .. })
                if attempts < ATTEMPTS_MAX
                    && read_manifest(store).is_ok_and(|current| !current.lists(&name)) =>
            {
                attempts += 1;
            }
            result => return result,
        }
    }
}

/// Fails if the directory contains anything other than an unfinished restore.
fn check_empty(directory: &Path) -> Result<(), RestoreError> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name();
        if name != UNFINISHED && !leaves_directory_empty(&name.to_string_lossy()) {
            return Err(RestoreError::NotEmpty(directory.to_owned()));
        }
    }
    Ok(())
}

/// Moves the files of a finished log into its directory. The superblock moves last, after an fsync
/// of the directory, because its presence makes the directory a log.
fn move_into_place(finished: &Path, directory: &Path) -> io::Result<()> {
    let mut names: Vec<_> = std::fs::read_dir(finished)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<io::Result<_>>()?;
    // `true` sorts last.
    names.sort_by_key(|name| name == SUPERBLOCK);
    for name in names {
        if name == SUPERBLOCK {
            sync_directory(directory)?;
        }
        std::fs::rename(finished.join(&name), directory.join(&name))?;
    }
    std::fs::remove_dir(finished)?;
    sync_directory(directory)
}

/// The records that are marked as lost, and those that are missing before `end_lsn`.
fn find_lost_ranges(directory: &Path, end_lsn: Lsn) -> Result<Vec<LsnRange>, RestoreError> {
    let mut report =
        cairnlog_engine::offline::verify(directory, &mut |_, _| ()).map_err(to_log_error)?;
    report.lost.push(report.end_lsn..end_lsn);
    report.lost.retain(|range| !range.is_empty());
    Ok(report.lost)
}

/// Reads the LSN range and last timestamp of a restored log. The caller fills in the remaining
/// fields.
fn describe(directory: &Path, log: u32) -> Result<Restored, RestoreError> {
    let reader = LogReader::open(directory).map_err(to_log_error)?;
    let Range { start: first_lsn, end: end_lsn } = reader.range();
    let last_lsn = Lsn::new(end_lsn.get().saturating_sub(1)).max(first_lsn);
    let last = reader.iter(last_lsn..end_lsn).map_err(to_log_error)?.next();
    let last_ms = last.and_then(Result::ok).map_or(0, |record| record.time_ms);
    Ok(Restored {
        log,
        first_lsn,
        end_lsn,
        last_ms,
        is_server: false,
        lost: Vec::new(),
        complete_ms: None,
        logs: Vec::new(),
    })
}

/// Reads an object, and fails if it is damaged.
fn read_object(store: &dyn Store, object: ObjectRef<'_>) -> Result<Vec<u8>, RestoreError> {
    read_intact(store, object).map_err(|error| match error {
        BackupError::Damaged { name, fault } => RestoreError::Damaged { name, fault },
        error => error.into(),
    })
}

/// The error for a point before the horizon of a compacted object that the restore would read.
fn compacted_error(manifest: &Manifest, horizon_lsn: Lsn) -> RestoreError {
    let mut checkpoints = manifest.spans.iter().flat_map(|span| &span.checkpoints);
    let earliest = checkpoints.find(|checkpoint| {
        checkpoint.lsn >= horizon_lsn.get() && manifest.plan(Lsn::new(checkpoint.lsn)).is_some()
    });
    let advice = match earliest {
        Some(Checkpoint { lsn, time_ms, .. }) => {
            format!(
                "The earliest point from there on is LSN {lsn}, or a time after {}",
                utc(*time_ms)
            )
        }
        None => "The backup has no checkpoint from there on yet: continue the backup".to_owned(),
    };
    RestoreError::Unavailable(format!(
        "cannot restore to the requested point: records before LSN {horizon_lsn} were compacted. \
         {advice}"
    ))
}
