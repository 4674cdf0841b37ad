//! Manages the scratch directory of `restore --stream` and `--topic`, which `--dir` names.
//!
//! It holds the `spool` while a command runs. The first run also notes its backup there, and leaves
//! an empty file that is named after its point in time. The directory may instead have a log that
//! was restored from the same backup.
//!
//! Without `--dir`, the spool is in the user's cache, and nothing is noted.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use cairnlog_backup::{BackupPlace, RestoreError, Target};
use cairnlog_engine::offline::leaves_directory_empty;
use cairnlog_engine::{LogReader, Lsn};

use super::reader_if_usable;
use crate::args::{RestoreArgs, user_folder};
use crate::commands::backup::{backup_failure, local_time};
use crate::exit::{Context, Failure};
use crate::output::print_message;

/// The prefix of the empty file whose name records the restore point of the first run.
const POINT_PREFIX: &str = "restore-point-";
/// The prefix of a spool's subdirectory.
pub(super) const SPOOL_PREFIX: &str = "restore-records-";
/// The subdirectories of an interrupted restore of a whole log.
const UNFINISHED_LOGS: [&str; 2] = ["restoring", "restored"];

pub(super) struct Scratch {
    pub(super) directory: PathBuf,
    pub(super) has_log: bool,
    /// The target that the first run has noted, as `point_of` writes it.
    point: Option<String>,
}

impl Scratch {
    /// Fails if the directory has anything but an earlier restore from the same backup.
    pub(super) fn open(args: &RestoreArgs) -> Result<Scratch, Failure> {
        let Some(directory) = &args.directory.path else { return Scratch::in_cache() };
        let names = names_in(directory).context(directory.display())?;
        let point = names.iter().find_map(|name| name.strip_prefix(POINT_PREFIX));
        let reader = reader_if_usable(directory)?;
        if reader.is_some() || point.is_some() {
            check_earlier_restore(directory, args, reader.as_ref())?;
        } else if !names.iter().all(|name| is_leftover(name)) {
            return Err(RestoreError::NotEmpty(directory.clone()).to_string().into());
        }
        Ok(Scratch {
            directory: directory.clone(),
            has_log: reader.is_some(),
            point: point.map(str::to_owned),
        })
    }

    fn in_cache() -> Result<Scratch, Failure> {
        const ADVICE: &str = "name a directory for temporary files with --dir";
        let directory = user_folder("XDG_CACHE_HOME", ".cache")
            .ok_or_else(|| format!("this user has no home directory: {ADVICE}"))?;
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory);
        created.context(directory.display()).map_err(|failure| failure.with_note(ADVICE))?;
        Ok(Scratch { directory, has_log: false, point: None })
    }

    /// The point that the first run has named. Further copies without offsets continue with it, so
    /// that they fit together.
    pub(super) fn earlier_target(&self, args: &RestoreArgs) -> Option<Target> {
        if args.has_target() || args.keeps_offsets() {
            return None;
        }
        let (unit, number) = self.point.as_ref()?.split_once('-')?;
        let number: u64 = number.parse().ok()?;
        let (target, text) = match unit {
            "time" => (Target::Time(number), local_time(number)?),
            "lsn" => (Target::Lsn(Lsn::new(number)), format!("LSN {number}")),
            _ => return None,
        };
        print_message(format_args!(
            "--dir was used for a restore up to {text}, so the streams are copied as they were \
             then. For newer records, use an empty --dir"
        ));
        Some(target)
    }

    /// Creates the directory, and notes the backup and the target if this is the first run.
    pub(super) fn note_source(&self, args: &RestoreArgs, target: Target) -> Result<(), Failure> {
        if self.has_log || self.point.is_some() || args.directory.path.is_none() {
            return Ok(());
        }
        fs::create_dir_all(&self.directory).context(self.directory.display())?;
        let url = &args.backup.url;
        BackupPlace::restored_from(url)
            .note_in(&self.directory)
            .map_err(|error| backup_failure(url, &error.into()))?;
        let path = self.directory.join(format!("{POINT_PREFIX}{}", point_of(target)));
        fs::write(&path, "").context(path.display())
    }

    /// Whether an earlier run has noted this target.
    pub(super) fn has_point(&self, target: Target) -> bool {
        self.point == Some(point_of(target))
    }
}

fn point_of(target: Target) -> String {
    match target {
        Target::Time(time_ms) => format!("time-{time_ms}"),
        Target::Lsn(lsn) => format!("lsn-{lsn}"),
        Target::End => "end".to_owned(),
    }
}

/// The list is empty if the directory does not exist.
pub(super) fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Whether an entry of the directory is harmless, or was left by an interrupted restore.
fn is_leftover(name: &str) -> bool {
    leaves_directory_empty(name)
        || name.starts_with(SPOOL_PREFIX)
        || UNFINISHED_LOGS.contains(&name)
}

/// Checks that the directory belongs to an earlier restore that this run can continue.
fn check_earlier_restore(
    directory: &Path,
    args: &RestoreArgs,
    log: Option<&LogReader>,
) -> Result<(), Failure> {
    let url = &args.backup.url;
    let is_from_backup = BackupPlace::restored_from(url)
        .is_known_in(directory)
        .map_err(|error| backup_failure(url, &error.into()))?;

    let reason = if !is_from_backup {
        let content = if log.is_some() { "a log" } else { "data" };
        format!("the directory contains {content} that was not restored from {url}")
    } else if log.is_some_and(LogReader::writer_lives) {
        "another process is writing to the log in this directory".to_owned()
    } else {
        return Ok(());
    };
    Err(format!("{}: {reason}: use another --dir", directory.display()).into())
}
