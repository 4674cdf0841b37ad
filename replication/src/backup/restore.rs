//! Makes a log of a backup.
//!
//! `build` makes the log in the folder [`UNFINISHED`] of the directory. Then its files move up, the
//! superblock last. Until that, no server and no program can open it.
//!
//! Invariants
//!  Z1. The log ends exactly before the requested record. A batch that the end splits is shortened;
//!      its records keep their times, epochs and producers.
//!      test `a_restore_ends_at_every_record` in tests/backup.rs
//!  Z2. An interrupted restore continues where it stopped.
//!      test `an_interrupted_restore_continues` there
//!  Z3. A server gets all its logs or none, as they were at one time.
//!      test `all_logs_are_restored` in tests/backup_server.rs
//!  Z4. No log names another one that is missing. One that the backup lacks begins again, empty: a
//!      server never begins a log that has a folder. same test
//!  Z5. The backup of log 2 alone gives log 2 alone.
//!                        test `a_lost_log_is_restored_alone` in cli/tests/backup/several_logs.rs

mod build;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use cairnlog_engine::format::packed::unpack_object;
use cairnlog_engine::streams::{LogList, StreamReader};
use cairnlog_engine::{LogReader, Lsn, LsnRange, leaves_directory_empty};

use super::logs::{LogStore, directories, directory_of, logs_in};
use super::manifest::{MANIFEST, MANIFEST_COPY, Manifest, Span, digest};
use super::pieces::Walk;
use super::store::{OBJECT_BYTES_MAX, Store, StoreError};
use super::{BackupError, Progress};
use crate::events::utc;
use crate::lineage::go_on_alone;
use crate::protocol::node_id::NodeId;
use crate::setters::setters;
use build::Builder;

/// The folder in which a log is built.
const UNFINISHED: &str = "restoring";
/// Its name when the log is finished.
const FINISHED: &str = "restored";
const SUPERBLOCK: &str = "superblock";
/// A backup may change this often while it is restored.
const ATTEMPTS_MAX: usize = 5;

/// The moment to which a log is restored.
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
    /// The moment. Default: everything.
    pub target: Target,
    /// The number of the node that will serve the log. Default: 1.
    pub node: NodeId,
    /// Restore what is whole if objects are damaged. Default: false.
    pub salvages: bool,
}

impl Default for RestoreOptions {
    fn default() -> RestoreOptions {
        RestoreOptions { target: Target::End, node: NodeId::FIRST, salvages: false }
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
    /// Its number among the logs of its server. Above 1 also for the backup of such a log alone.
    pub log: u32,
    /// Its oldest record.
    pub first_lsn: Lsn,
    /// The LSN of its next record.
    pub end_lsn: Lsn,
    /// Time of its newest record, in milliseconds since 1970; 0 without records.
    pub last_ms: u64,
    /// Whether it is the log of a server, and not that of an embedder.
    pub is_server: bool,
    /// Records that are lost, because their objects are damaged.
    pub lost: Vec<LsnRange>,
    /// Set if the backup of this log ends before the wanted moment: it has every record that is
    /// dated before this time, in milliseconds since 1970. 0 if it has none.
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
    #[error("{name} is {fault}: the backup is damaged")]
    Damaged {
        /// The name of the object.
        name: String,
        /// What is wrong with it.
        fault: &'static str,
    },
    /// The backup does not have this moment.
    #[error("{0}")]
    Unavailable(String),
    /// The backup does not have all records up to the requested time yet.
    #[error("the backup has the records before {}, and not all up to the requested time", utc(*.complete_ms))]
    TooEarly {
        /// It has every record that is dated before this time, in milliseconds since 1970.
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

fn log_failed(error: impl std::fmt::Display) -> RestoreError {
    RestoreError::Log(error.to_string())
}

/// Reads the manifest of a backup.
///
/// # Errors
/// [`BackupError::Missing`] if there is none, and [`BackupError::Gone`] if there was one.
pub fn read_manifest(store: &dyn Store) -> Result<Manifest, BackupError> {
    match store.get(MANIFEST)? {
        Some((bytes, _)) => Ok(Manifest::decode(&bytes)?),
        None if store.head(MANIFEST_COPY)?.is_some() => Err(BackupError::Gone),
        None => Err(BackupError::Missing),
    }
}

/// The manifest, or its copy if it is damaged.
fn salvaged_manifest(store: &dyn Store) -> Result<Manifest, BackupError> {
    let found = read_manifest(store);
    let copy = || store.get(MANIFEST_COPY).ok().flatten();
    match &found {
        Err(BackupError::Manifest(_) | BackupError::Gone) => {
            copy().and_then(|(bytes, _)| Manifest::decode(&bytes).ok()).map_or(found, Ok)
        }
        _ => found,
    }
}

/// Restores a log to an empty directory, and the other logs of its server below it. A server's log
/// becomes the first node of a new cluster; others join it with empty directories.
///
/// # Errors
/// [`RestoreError`]. The same call continues the work, if the cause is gone.
pub fn restore(
    store: &dyn Store,
    directory: &Path,
    options: RestoreOptions,
    progress: &mut dyn FnMut(Progress),
) -> Result<Restored, RestoreError> {
    let Manifest { log_id, cell, .. } = manifest_of(store, options)?;
    let is_server = cell.is_none();
    let unfinished = directory.join(UNFINISHED);
    let finished = directory.join(FINISHED);
    let mut wanted = Vec::new();
    if !finished.exists() {
        check_empty(directory)?;
        // Before it builds the first one: a server may continue the backup meanwhile.
        wanted = logs_at(store, options)?;
        for Wanted { log, end_lsn, .. } in &wanted {
            let store = LogStore::new(store, *log);
            let folder = directory_of(&unfinished, *log);
            build(&store, &folder, (*end_lsn, options), progress)?;
        }
        wanted.extend(begin_others(store, log_id, &unfinished, &wanted)?);
        for Wanted { log, .. } in wanted.iter().filter(|_| is_server) {
            let folder = directory_of(&unfinished, *log);
            go_on_alone(&folder, Some(options.node), false).map_err(log_failed)?;
        }
        std::fs::rename(&unfinished, &finished)?;
        File::open(directory)?.sync_all()?;
    }
    move_up(&finished, directory)?;
    let mut all = Vec::new();
    for (log, directory) in directories(directory) {
        let mut restored = describe(&directory, log, is_server)?;
        let wanted = wanted.iter().find(|wanted| wanted.log == log);
        restored.complete_ms = wanted.and_then(|wanted| wanted.complete_ms);
        if options.salvages {
            restored.lost = lost_in(&directory, wanted.map_or(Lsn::NONE, |log| log.end_lsn))?;
        }
        all.push((log, restored));
    }
    let (_, first) = all.remove(0);
    // With other logs below it, this is log 1.
    let list = all.is_empty().then(|| StreamReader::logs_in(directory).ok()).flatten();
    let log = list.map_or(1, |list| number_in(&list, log_id));
    Ok(Restored { log, logs: all, ..first })
}

/// The number of the log with this id. The list has all logs but log 1.
fn number_in(list: &LogList, log_id: u128) -> u32 {
    list.logs.iter().find(|entry| entry.log_id == log_id).map_or(1, |entry| entry.number)
}

/// The time of the first record of the log, in milliseconds since 1970. `None` if the backup has
/// no record, or does not reach back to the start of the log.
///
/// # Errors
/// [`RestoreError`]
pub fn first_record_ms(store: &dyn Store) -> Result<Option<u64>, RestoreError> {
    let manifest = read_manifest(store)?;
    let span = manifest.spans.first().filter(|span| span.start.is_none());
    let mut objects = span.into_iter().flat_map(|span| &span.objects);
    let Some(object) = objects.find(|object| object.end.lsn > Lsn::FIRST) else { return Ok(None) };
    let bytes = read(store, &object.name(), (object.bytes, &object.digest))?;
    let mut walk = Walk::new(&bytes, object.start);
    while let Some(step) = walk.next().map_err(BackupError::from)? {
        if let Some(batch) = step.batch.filter(|batch| batch.record_count > 0) {
            return Ok(Some(batch.time_ms));
        }
    }
    Ok(None)
}

/// What is restored of a log.
struct Wanted {
    log: u32,
    end_lsn: Lsn,
    /// See [`Restored::complete_ms`].
    complete_ms: Option<u64>,
}

/// The logs that a backup has of the wanted moment.
fn logs_at(store: &dyn Store, options: RestoreOptions) -> Result<Vec<Wanted>, RestoreError> {
    let logs = logs_in(store).map_err(BackupError::from)?;
    if logs.len() > 1 && matches!(options.target, Target::Lsn(_)) {
        let text = "the backup has several logs, and LSNs count in each: restore it to a time";
        return Err(RestoreError::Unavailable(text.to_owned()));
    }
    let manifests = logs.iter().map(|(_, store)| manifest_of(store, options));
    let manifests = manifests.collect::<Result<Vec<_>, _>>()?;
    let newest_ms = manifests.iter().map(|manifest| manifest.complete_ms).max().unwrap_or(0);
    let mut all = Vec::new();
    for ((log, store), manifest) in logs.into_iter().zip(&manifests) {
        // A quiet log, or one that failed, must not keep the others from their newest records.
        let (target, complete_ms) = match options.target {
            Target::Time(time_ms) if time_ms > newest_ms => {
                return Err(RestoreError::TooEarly { complete_ms: newest_ms });
            }
            Target::Time(time_ms) if time_ms > manifest.complete_ms => {
                (Target::End, Some(manifest.complete_ms))
            }
            target => (target, None),
        };
        let end_lsn = end_of(&store, manifest, target)?;
        // A later log is restored only if another one names it.
        if log == 1 || end_lsn > Lsn::FIRST {
            all.push(Wanted { log, end_lsn, complete_ms });
        }
    }
    Ok(all)
}

/// Begins the logs that the restored ones name, and of which the backup has no record.
/// `log_id` is that of the log at the top of the backup.
fn begin_others(
    store: &dyn Store,
    log_id: u128,
    folder: &Path,
    restored: &[Wanted],
) -> Result<Vec<Wanted>, RestoreError> {
    let lists =
        restored.iter().map(|wanted| StreamReader::logs_in(directory_of(folder, wanted.log)));
    // Streams that cannot be read are reported when they are used.
    let newest = lists.filter_map(Result::ok).max_by_key(|list| list.version).unwrap_or_default();
    let mut begun = Vec::new();
    if number_in(&newest, log_id) > 1 {
        // Every log has the list, but only the directory of log 1 has the other logs.
        return Ok(begun);
    }
    for entry in &newest.logs {
        if restored.iter().all(|wanted| wanted.log != entry.number) {
            let manifest =
                Manifest { spans: vec![Span::new(None)], ..Manifest::new(entry.log_id, 0) };
            let folder = directory_of(folder, entry.number);
            build_from(store, &manifest, &folder, (Lsn::FIRST, false), &mut |_| ())?;
            begun.push(Wanted { log: entry.number, end_lsn: Lsn::FIRST, complete_ms: Some(0) });
        }
    }
    Ok(begun)
}

fn manifest_of(store: &dyn Store, options: RestoreOptions) -> Result<Manifest, BackupError> {
    if options.salvages { salvaged_manifest(store) } else { read_manifest(store) }
}

/// Builds a log in a folder.
fn build(
    store: &dyn Store,
    folder: &Path,
    (end_lsn, options): (Lsn, RestoreOptions),
    progress: &mut dyn FnMut(Progress),
) -> Result<(), RestoreError> {
    let mut attempts = 1;
    loop {
        let manifest = manifest_of(store, options)?;
        match build_from(store, &manifest, folder, (end_lsn, options.salvages), progress) {
            // A server that backs up all the time may have replaced the object by a longer one.
            Err(RestoreError::Damaged { name, .. })
                if attempts < ATTEMPTS_MAX
                    && read_manifest(store).is_ok_and(|now| now.all().all(|(n, ..)| n != name)) =>
            {
                attempts += 1;
            }
            done => return done,
        }
    }
}

fn build_from(
    store: &dyn Store,
    manifest: &Manifest,
    folder: &Path,
    (end_lsn, salvages): (Lsn, bool),
    progress: &mut dyn FnMut(Progress),
) -> Result<(), RestoreError> {
    let plan = &manifest.plan(end_lsn).ok_or_else(|| unavailable(manifest, end_lsn))?;
    std::fs::create_dir_all(folder)?;
    Builder { store, manifest, plan, end_lsn, salvages }.build(folder, progress)
}

/// Refuses a directory with other files than those of an unfinished restore.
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

/// Moves the files of a finished log to its directory. Only the last one, the superblock, makes
/// them a log.
fn move_up(finished: &Path, directory: &Path) -> io::Result<()> {
    let mut names: Vec<_> = std::fs::read_dir(finished)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<io::Result<_>>()?;
    names.sort_by_key(|name| name == SUPERBLOCK);
    for name in names {
        if name == SUPERBLOCK {
            File::open(directory)?.sync_all()?;
        }
        std::fs::rename(finished.join(&name), directory.join(&name))?;
    }
    std::fs::remove_dir(finished)?;
    File::open(directory)?.sync_all()
}

/// The records that are marked as lost, and those that are missing before `end_lsn`.
fn lost_in(directory: &Path, end_lsn: Lsn) -> Result<Vec<LsnRange>, RestoreError> {
    let mut report = cairnlog_engine::verify(directory, &mut |_, _| ()).map_err(log_failed)?;
    report.lost.push(report.end_lsn..end_lsn);
    report.lost.retain(|range| !range.is_empty());
    Ok(report.lost)
}

fn describe(directory: &Path, log: u32, is_server: bool) -> Result<Restored, RestoreError> {
    let reader = LogReader::open(directory).map_err(log_failed)?;
    let Range { start: first_lsn, end: end_lsn } = reader.range();
    let last_lsn = Lsn::new(end_lsn.get().saturating_sub(1)).max(first_lsn);
    let last = reader.iter(last_lsn..end_lsn).map_err(log_failed)?.next();
    let last_ms = last.and_then(Result::ok).map_or(0, |record| record.time_ms);
    Ok(Restored {
        log,
        first_lsn,
        end_lsn,
        last_ms,
        is_server,
        lost: Vec::new(),
        complete_ms: None,
        logs: Vec::new(),
    })
}

/// The LSN before which the log ends.
fn end_of(store: &dyn Store, manifest: &Manifest, target: Target) -> Result<Lsn, RestoreError> {
    let end_lsn = manifest.end_place().map_or(Lsn::FIRST, |end| end.lsn);
    let time_ms = match target {
        Target::End => return Ok(end_lsn),
        Target::Lsn(lsn) => return Ok(lsn),
        Target::Time(time_ms) => time_ms,
    };
    let Some(object) = manifest.object_at(time_ms) else { return Ok(end_lsn) };
    let bytes = read(store, &object.name(), (object.bytes, &object.digest))?;
    let mut walk = Walk::new(&bytes, object.start);
    while let Some(step) = walk.next().map_err(BackupError::from)? {
        if let Some(batch) = step.batch.filter(|b| b.record_count > 0 && b.time_ms >= time_ms) {
            let spans = manifest.spans.iter().filter_map(|span| span.start);
            let mut starts = spans.filter(|start| start.at.lsn == batch.base_lsn);
            if starts.any(|start| start.time_ms >= time_ms) {
                // The log had records then, which the backup lacks.
                return Err(RestoreError::Unavailable(format!(
                    "the backup lacks the records before LSN {}, which were appended after the requested time",
                    batch.base_lsn
                )));
            }
            return Ok(batch.base_lsn);
        }
    }
    Ok(object.end.lsn)
}

fn unavailable(manifest: &Manifest, end_lsn: Lsn) -> RestoreError {
    let ranges = manifest.spans.iter().filter_map(|span| manifest.restorable(span));
    let ranges = ranges.map(|Range { start, end }| format!("{start} to {end}"));
    let ranges = ranges.collect::<Vec<_>>().join(", and ");
    let possible = if ranges.is_empty() {
        "it has no checkpoint yet".to_owned()
    } else {
        format!("it can end at LSN {ranges}")
    };
    RestoreError::Unavailable(format!(
        "the backup cannot restore the log up to LSN {end_lsn}: {possible}"
    ))
}

fn read(store: &dyn Store, name: &str, expected: (u64, &str)) -> Result<Vec<u8>, RestoreError> {
    let content = content_of(store, name, expected).map_err(BackupError::from)?;
    content.map_err(|fault| RestoreError::Damaged { name: name.to_owned(), fault })
}

/// Reads an object and checks that it is the one that was written, compressed or not. The inner
/// error says what is wrong with it.
pub(super) fn content_of(
    store: &dyn Store,
    name: &str,
    (length, expected): (u64, &str),
) -> Result<Result<Vec<u8>, &'static str>, StoreError> {
    let Some((bytes, _)) = store.get(name)? else { return Ok(Err("missing")) };
    let is_whole = |content: &Vec<u8>| digest(content) == expected;
    if is_whole(&bytes) {
        return Ok(Ok(bytes));
    }
    let unpacked = (length <= OBJECT_BYTES_MAX).then(|| unpack_object(&bytes, length).ok());
    let unpacked = unpacked.flatten().filter(is_whole);
    Ok(unpacked.ok_or("not what was written"))
}
