//! The restored log in `--dir`, from which `--stream` and `--topic` copy.
//!
//! The first run restores into `--dir` itself, and leaves an empty file that is named after the
//! point of that restore. Another point is restored into a subdirectory with such a name, which
//! replaces those that are not `kept`. So a run can be repeated with any flags.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use cairnlog_engine::internals::list_deletions;
use cairnlog_engine::streams::{StreamInfo, StreamReader};
use cairnlog_engine::{LogReader, Lsn};
use cairnlog_replication::backup::{
    BackupPlace, LogStore, RestoreOptions, Store, Target, directories, logs_in, read_manifest,
};
use cairnlog_replication::events::now_ms;

use super::{Completeness, choose_target, restore_into};
use crate::args::RestoreArgs;
use crate::commands::backup::{self, backup_failure, local_time};
use crate::commands::open;
use crate::exit::{Context, Failure};

/// Begins the names of the file and of the subdirectory.
const POINT_PREFIX: &str = "restore-point-";

pub(super) struct Scratch {
    pub(super) directory: PathBuf,
    pub(super) completeness: Completeness,
    /// The time at which the log ends, if the backup may have newer records.
    pub(super) outdated_end: Option<String>,
}

/// The append that has deleted a stream. Later ones are greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Deletion {
    pub(super) time_ms: u64,
    log: u32,
    lsn: Lsn,
}

/// The deletions of streams by name, the oldest first.
pub(super) type Deletions = BTreeMap<String, Vec<Deletion>>;

impl Scratch {
    /// The log at the point that the flags select.
    pub(super) fn open(args: &RestoreArgs, kept: &[PathBuf]) -> Result<Scratch, Failure> {
        let directory = &args.directory.path;
        if let Ok(reader) = LogReader::open(directory) {
            check_earlier_restore(args, &reader)?;
            if !args.has_target() && !args.keeps_offsets() {
                let last_lsn = Lsn::new(reader.range().end.get() - 1);
                let outdated_end = time_of(&reader, last_lsn).and_then(local_time);
                return Ok(Scratch { outdated_end, ..Scratch::of(directory) });
            }
        }

        let backup = backup::open(&args.backup.url)?;
        let target = choose_target(args, &*backup)?;
        let point = match target {
            Target::Time(time_ms) => format!("time-{time_ms}"),
            Target::Lsn(lsn) => format!("lsn-{lsn}"),
            // If a manifest is unreadable, no earlier run counts as current.
            Target::End => format!("end-{}", fingerprint_of_end(&*backup).unwrap_or_else(now_ms)),
        };
        Scratch::at(args, &*backup, &point, RestoreOptions::default().with_target(target), kept)
    }

    /// Restores only the log that contains `deletion`, up to the record before it.
    pub(super) fn before(
        args: &RestoreArgs,
        deletion: Deletion,
        kept: &[PathBuf],
    ) -> Result<Scratch, Failure> {
        let Deletion { time_ms, log, lsn } = deletion;
        let backup = backup::open(&args.backup.url)?;
        let mut options = RestoreOptions::default().with_target(Target::Lsn(lsn));
        options.skips_other_logs = true;
        let point = format!("deletion-{time_ms}-{log}-{lsn}");
        Scratch::at(args, &LogStore::new(&*backup, log), &point, options, kept)
    }

    fn at(
        args: &RestoreArgs,
        store: &dyn Store,
        point: &str,
        options: RestoreOptions,
        kept: &[PathBuf],
    ) -> Result<Scratch, Failure> {
        let directory = &args.directory.path;
        // A salvaged log is not reused, because only its restore reports what is lost.
        let point = if args.salvage { format!("salvage-{}", now_ms()) } else { point.to_owned() };
        let path = directory.join(format!("{POINT_PREFIX}{point}"));
        if LogReader::open(directory).is_err() {
            let completeness = restore_into(args, store, directory, options)?;
            fs::write(&path, "").context(path.display())?;
            return Ok(Scratch { completeness, ..Scratch::of(directory) });
        }
        if path.is_file() {
            return Ok(Scratch::of(directory));
        }
        if LogReader::open(&path).is_ok() {
            return Ok(Scratch::of(&path));
        }
        remove_other_points(directory, &path, kept).context(directory.display())?;
        let completeness = restore_into(args, store, &path, options)?;
        Ok(Scratch { completeness, ..Scratch::of(&path) })
    }

    fn of(directory: &Path) -> Scratch {
        Scratch {
            directory: directory.to_owned(),
            completeness: Completeness::Complete,
            outdated_end: None,
        }
    }

    /// A reader for each log, in the order of their numbers.
    pub(super) fn readers(&self) -> Result<Vec<StreamReader>, Failure> {
        directories(&self.directory).iter().map(|(_, path)| open::stream_reader(path)).collect()
    }

    /// Scans the logs for deletions. The table of streams remembers only the recent ones.
    pub(super) fn deletions(&self, is_wanted: &dyn Fn(&str) -> bool) -> Result<Deletions, Failure> {
        let mut deletions = Deletions::new();
        for (log, path) in directories(&self.directory) {
            let reader = open::log_reader(&path)?;
            for (name, lsn) in list_deletions(&reader, is_wanted)? {
                let time_ms = time_of(&reader, lsn).unwrap_or(0);
                deletions.entry(name).or_default().push(Deletion { time_ms, log, lsn });
            }
        }
        deletions.values_mut().for_each(|of_stream| of_stream.sort());
        Ok(deletions)
    }
}

/// A stream, with the reader of its log.
pub(super) type Found<'a> = (&'a StreamReader, StreamInfo);

/// If the stream exists in several logs, the one with the highest number counts.
pub(super) fn find<'a>(readers: &'a [StreamReader], name: &str) -> Option<Found<'a>> {
    readers.iter().rev().find_map(|reader| Some((reader, reader.info(name).ok()?)))
}

/// Checks that the log already in the directory is an earlier restore that this run can reuse.
fn check_earlier_restore(args: &RestoreArgs, reader: &LogReader) -> Result<(), Failure> {
    let directory = &args.directory.path;
    let url = &args.backup.url;
    let is_from_backup = BackupPlace::restored_from(url)
        .is_known_in(directory)
        .map_err(|error| backup_failure(url, &error.into()))?;

    let reason = if !is_from_backup {
        format!("the directory contains a log that was not restored from {url}: use another --dir")
    } else if reader.writer_lives() {
        "another process is writing to the log in this directory: use another --dir".to_owned()
    } else {
        return Ok(());
    };
    Err(format!("{}: {reason}", directory.display()).into())
}

/// A number that changes when a log of the backup grows.
fn fingerprint_of_end(store: &dyn Store) -> Option<u64> {
    let mut sum = 0_u64;
    for (_, store) in logs_in(store).ok()? {
        let manifest = read_manifest(&store).ok()?;
        if let Some(object) = manifest.spans.last().and_then(|span| span.objects.last()) {
            sum = sum.wrapping_add(object.end.lsn.get()).wrapping_add(object.last_ms);
        }
    }
    Some(sum)
}

fn remove_other_points(directory: &Path, next: &Path, kept: &[PathBuf]) -> std::io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let is_point = entry.file_name().to_string_lossy().starts_with(POINT_PREFIX);
        let is_needed = entry.path() == next || kept.contains(&entry.path());
        if is_point && entry.file_type()?.is_dir() && !is_needed {
            // After an interruption, the rest must not look like a complete log.
            let removed = entry.path().with_extension("removed");
            fs::rename(entry.path(), &removed)?;
            fs::remove_dir_all(removed)?;
        }
    }
    Ok(())
}

/// `None` if the record cannot be read.
fn time_of(reader: &LogReader, lsn: Lsn) -> Option<u64> {
    let mut records = reader.iter(lsn..).ok()?;
    Some(records.next_record().ok()??.time_ms)
}
