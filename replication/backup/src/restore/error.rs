//! Why a restore fails.

use std::error::Error;
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use cairnlog_datadir::wall_clock::utc;
use cairnlog_engine::{Lsn, LsnRange};

use crate::BackupError;
use crate::manifest::{Checkpoint, Manifest, Object};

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
    /// The manifest is not the newest one that was stored. Salvaging restores what it omits.
    #[error("the manifest of log {log} is outdated: {}", describe_omitted(.lsns))]
    Outdated {
        /// The number of the log in the backup.
        log: u32,
        /// The intact records after the end of the manifest.
        lsns: LsnRange,
    },
    /// The restore cannot fit, and has written nothing.
    #[error(
        "not enough disk space in {directory}: the restore needs about {needed_bytes} bytes, and \
         {free_bytes} are free"
    )]
    NoSpace {
        /// The target directory.
        directory: PathBuf,
        /// An estimate of the space with which the restore succeeds.
        needed_bytes: u64,
        /// The free space.
        free_bytes: u64,
    },
    /// The disk has filled up during the restore. The text names the failed operation.
    #[error("the restore has run out of disk space: {0}")]
    Full(String),
}

impl RestoreError {
    /// Whether the store has failed in a way that says nothing about the backup.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        matches!(self, RestoreError::Backup(BackupError::Store(error)) if error.may_pass())
    }
}

fn describe_omitted(lsns: &LsnRange) -> String {
    if lsns.is_empty() {
        return "`manifest-copy.json` is newer".to_owned();
    }
    format!("it omits intact objects, with the records from LSN {} to {}", lsns.start, lsns.end)
}

/// Converts an error of the log that is being built.
pub(super) fn to_log_error(error: impl Error + 'static) -> RestoreError {
    let first: &(dyn Error + 'static) = &error;
    let mut causes = std::iter::successors(Some(first), |cause| (*cause).source());
    let is_full = causes.any(|cause| {
        let kind = cause.downcast_ref::<io::Error>().map(io::Error::kind);
        matches!(kind, Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
    });
    if is_full {
        RestoreError::Full(error.to_string())
    } else {
        RestoreError::Log(error.to_string())
    }
}

/// The error for a point before the horizon of a compacted object that the restore would read.
pub(super) fn compacted_error(manifest: &Manifest, horizon_lsn: Lsn) -> RestoreError {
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

/// The error for a point that the backup has no plan for.
pub(super) fn unavailable_error(manifest: &Manifest, end_lsn: Lsn) -> RestoreError {
    let span = manifest.spans.iter().find(|span| end_lsn <= span.end_place().lsn);
    let objects = span.into_iter().flat_map(|span| &span.objects);
    let read_objects = objects.take_while(|object| object.start.lsn < end_lsn);
    if let Some(horizon_lsn) = read_objects.map(Object::horizon_lsn).max()
        && horizon_lsn > Lsn::NONE
    {
        return compacted_error(manifest, horizon_lsn);
    }
    let ranges = manifest.spans.iter().flat_map(|span| manifest.restorable_ranges(span));
    let ranges = ranges.map(|Range { start, end }| format!("{start} to {end}"));
    let ranges = ranges.collect::<Vec<_>>().join(", and ");
    let possible = if ranges.is_empty() {
        "the backup contains neither the log's first records nor a checkpoint that replaces them"
            .to_owned()
    } else {
        format!("the possible end LSNs are {ranges}")
    };
    RestoreError::Unavailable(format!(
        "cannot restore the log up to LSN {end_lsn} from this backup: {possible}"
    ))
}
