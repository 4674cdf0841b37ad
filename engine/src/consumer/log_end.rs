//! Finds the end of a consumer's log, and whether the log was truncated.
//!
//! While the log is open in this process, that information comes from memory. Otherwise it comes
//! from the directory.

use std::sync::{Arc, Weak};

use crate::Lsn;
use crate::disk::Disk;
use crate::error::IoFailure;
use crate::log::shared::LogShared;
use crate::read::KnownEnd;
use crate::recovery::read_superblock;
use crate::segment::fork::ForkReader;

/// Queries the current state of a consumer's log, in memory or on the disk.
#[derive(Debug)]
pub(super) struct LogProbe {
    pub(super) disk: Arc<dyn Disk>,
    /// Weak, because a consumer must not keep the memory or the lock of a closed log.
    open_log: Weak<LogShared>,
    known_end: Arc<KnownEnd>,
}

/// The log at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogState {
    /// Number of truncations since the log was created. It is clamped to at least the consumer's
    /// own count, so that the consumer can subtract the two without underflow.
    pub(super) truncations: u64,
    /// The lowest cut of the truncations that the consumer has not seen yet, if there are any.
    pub(super) cut_lsn: Option<Lsn>,
    pub(super) first_lsn: Lsn,
    /// The durable end, if the log is open in this process.
    durable_lsn: Option<Lsn>,
}

impl LogProbe {
    pub(super) fn of_open_log(log: &Arc<LogShared>) -> LogProbe {
        LogProbe {
            disk: Arc::clone(&log.disk),
            open_log: Arc::downgrade(log),
            known_end: Arc::default(),
        }
    }

    pub(super) fn of_directory(disk: Arc<dyn Disk>, known_end: Arc<KnownEnd>) -> LogProbe {
        LogProbe { disk, open_log: Weak::new(), known_end }
    }

    /// The log, if it was open in this process when the consumer was opened.
    pub(super) fn open_log(&self) -> Weak<LogShared> {
        Weak::clone(&self.open_log)
    }

    /// The state of the log, for a consumer that has taken `known_truncations` into account.
    pub(super) fn state(&self, known_truncations: u64) -> Result<LogState, IoFailure> {
        match self.open_log.upgrade() {
            Some(log) if log.process.is_current() && !log.state.lock().closed => {
                Ok(state_in_memory(&log, known_truncations))
            }
            // The log is closed, or this is a child process after `fork()`. Another writer may have
            // opened the directory since, so only the disk is reliable.
            _ => self.state_on_disk(known_truncations),
        }
    }

    fn state_on_disk(&self, known_truncations: u64) -> Result<LogState, IoFailure> {
        let superblock = read_superblock(&*self.disk)
            .map_err(|error| error.into_failure("read", &self.disk.describe()))?;
        let cut_lsn = match superblock.truncations.count.saturating_sub(known_truncations) {
            0 => None,
            1 => Some(superblock.truncations.last_lsn),
            // The superblock stores only the last cut. An earlier cut may have been lower, so
            // assume that everything was removed.
            _ => Some(Lsn::FIRST),
        };
        Ok(LogState {
            truncations: superblock.truncations.count.max(known_truncations),
            cut_lsn,
            first_lsn: superblock.first_lsn,
            durable_lsn: None,
        })
    }

    /// The end of the log. If the log is not open in this process, returns the cached end if that
    /// reaches `wanted_lsn`, and otherwise scans the newest segment.
    pub(super) fn end_lsn(&self, state: &LogState, wanted_lsn: Lsn) -> Result<Lsn, IoFailure> {
        if let Some(durable_lsn) = state.durable_lsn {
            return Ok(durable_lsn);
        }
        match self.known_end.get_if_current(state.truncations) {
            Some(end_lsn) if end_lsn >= wanted_lsn => Ok(end_lsn),
            _ => self
                .known_end
                .scan_for_written_end(&self.disk)
                .map_err(|error| error.into_failure("read", &self.disk.describe())),
        }
    }

    /// The end of the records that the last `new_truncations` truncations removed, as recorded in
    /// their forks. `cut_lsn` is the lowest of their cuts. `None` if a fork is missing or
    /// unreadable.
    pub(super) fn removed_end_lsn(&self, cut_lsn: Lsn, new_truncations: u64) -> Option<Lsn> {
        let mut forks = ForkReader::list_on(&*self.disk).ok()?;
        forks.retain(|(lsn, _)| *lsn >= cut_lsn);
        // The forks are sorted by LSN.
        let (lowest_lsn, _) = *forks.first()?;
        // A fork is missing if none starts at the lowest cut, or if there are fewer forks than
        // truncations.
        if lowest_lsn != cut_lsn || (forks.len() as u64) < new_truncations {
            return None;
        }
        let mut end_lsn = cut_lsn;
        for (lsn, epoch) in forks {
            let fork = ForkReader::open_on(&*self.disk, lsn, epoch).ok()?;
            end_lsn = end_lsn.max(fork.header().end_lsn);
        }
        Some(end_lsn)
    }
}

/// Reads the state of an open log. Retries if a truncation finishes in between.
fn state_in_memory(log: &LogShared, known_truncations: u64) -> LogState {
    let known_since_open = known_truncations.saturating_sub(log.truncations_at_open);
    loop {
        let since_open = log.reads.progress().finished_truncations();
        let state = LogState {
            truncations: (log.truncations_at_open + since_open).max(known_truncations),
            cut_lsn: log.reads.progress().lowest_truncation_since(known_since_open),
            first_lsn: log.superblock.front().lsn,
            durable_lsn: Some(log.reads.progress().durable_lsn()),
        };
        if log.reads.progress().finished_truncations() == since_open {
            return state;
        }
    }
}
