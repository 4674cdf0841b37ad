//! Finds the first record that a rollback removes.
//!
//! A dry run looks the target up with a `LogReader`. The rollback itself looks it up in the `Log`
//! that it has locked, so that the log cannot change between the lookup and the truncation.

use std::path::Path;

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::{Log, LogReader, Lsn, LsnRange, Verdict};

use super::LineageError;
use crate::dates_ahead::NotedDates;
use crate::wall_clock::now_ms;

/// The point to roll back to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackTarget {
    /// The records from this LSN on are removed.
    Lsn(Lsn),
    /// The records from this time on are removed. In milliseconds since 1970.
    TimeMs(u64),
    /// Like `Lsn`, but the log must have a checkpoint there.
    Checkpoint(Lsn),
}

/// Why a log cannot go back to a target. Nothing was removed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    /// The end of the log is unknown.
    #[error("{0}")]
    Damaged(Verdict),
    /// The trimmed records may also be newer than the time, so the right LSN is unknown.
    #[error("older records were trimmed, and the log begins with LSN {first_lsn}")]
    TimeIsTrimmed {
        /// The oldest record.
        first_lsn: Lsn,
    },
    /// There is no such checkpoint.
    #[error("the log has no checkpoint at LSN {lsn}; available checkpoints: {}", list(.available))]
    NoCheckpoint {
        /// The target.
        lsn: Lsn,
        /// The checkpoints, newest first.
        available: Vec<Lsn>,
    },
    /// The LSN is before the oldest record.
    #[error(
        "cannot roll back to LSN {lsn}: the log begins with LSN {first_lsn}{}",
        if *.first_lsn > Lsn::FIRST { ", because older records were trimmed" } else { "" }
    )]
    BeforeFirst {
        /// The target.
        lsn: Lsn,
        /// The oldest record.
        first_lsn: Lsn,
    },
    /// The log would no longer be tiered, so the records that only its backup has would be gone.
    #[error(
        "cannot roll back to LSN {lsn}: the log was tiered at LSN {tiering_lsn}, and has since \
         left old records to its backup"
    )]
    BeforeTiering {
        /// The target.
        lsn: Lsn,
        /// The operation `tier`.
        tiering_lsn: Lsn,
    },
}

fn list(lsns: &[Lsn]) -> String {
    let texts: Vec<String> = lsns.iter().map(Lsn::to_string).collect();
    if texts.is_empty() { "none".to_owned() } else { texts.join(", ") }
}

impl RollbackTarget {
    /// The first record to remove, by a reader of the log in `directory`; the end of the log if
    /// there is none.
    ///
    /// # Errors
    /// [`LineageError::Target`], or the log cannot be read.
    pub fn find_in(self, directory: &Path, reader: &LogReader) -> Result<Lsn, LineageError> {
        check_end_is_known(reader)?;
        self.find(directory, &reader.range(), |ms| reader.lsn_at_time(ms), || reader.checkpoints())
    }

    /// Like `find_in`, for a log that is open for writing.
    pub(super) fn find_in_open(self, directory: &Path, log: &Log) -> Result<Lsn, LineageError> {
        let lsns = log.first_lsn()..log.durable_lsn();
        self.find(directory, &lsns, |ms| log.lsn_at_time(ms), || Ok(log.checkpoints()))
    }

    /// Resolves the target in a log that has the records `lsns`.
    fn find(
        self,
        directory: &Path,
        lsns: &LsnRange,
        lsn_at_time: impl Fn(u64) -> Result<Lsn, ReadError>,
        checkpoints: impl FnOnce() -> Result<Vec<Lsn>, ReadError>,
    ) -> Result<Lsn, LineageError> {
        let first_lsn = lsns.start;
        let lsn = match self {
            RollbackTarget::Lsn(lsn) => lsn,
            RollbackTarget::TimeMs(ms) => {
                let noted = NotedDates::load(directory)?;
                if let Some(doubt) = noted.doubt(ms, now_ms(), &lsn_at_time)? {
                    return Err(LineageError::DoubtfulTime(doubt.with_candidates()));
                }
                let lsn = lsn_at_time(ms)?;
                if lsn == first_lsn && lsn > Lsn::FIRST {
                    return Err(TargetError::TimeIsTrimmed { first_lsn }.into());
                }
                lsn
            }
            RollbackTarget::Checkpoint(lsn) => {
                let available = checkpoints()?;
                if !available.contains(&lsn) {
                    return Err(TargetError::NoCheckpoint { lsn, available }.into());
                }
                lsn
            }
        };
        // The end is not checked: after an interrupted rollback, the log may seem to end earlier
        // until it is opened for writing.
        if lsn < first_lsn {
            return Err(TargetError::BeforeFirst { lsn, first_lsn }.into());
        }
        Ok(lsn)
    }
}

/// Fails if damage or an unreadable block hides the end of the log.
pub(super) fn check_end_is_known(reader: &LogReader) -> Result<(), TargetError> {
    match reader.verdict() {
        Verdict::Clean | Verdict::TornTail { .. } => Ok(()),
        verdict => Err(TargetError::Damaged(verdict.clone())),
    }
}
