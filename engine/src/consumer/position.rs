//! The position of an open consumer: follows truncations, and checks and stores commits. The
//! invariants are in the parent module.

use super::ConsumerError;
use super::log_end::{LogProbe, LogState};
use crate::Lsn;
use crate::directory::consumer_files::PositionFile;
use crate::error::IoFailure;
use crate::format::consumer::ConsumerPosition;

#[derive(Debug)]
pub(super) struct Position {
    log_probe: LogProbe,
    file: PositionFile,
    resume: Resume,
}

/// The position at which the application resumes reading, according to its last commit or call of
/// [`Position::next_lsn`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Resume {
    pub(super) next_lsn: Lsn,
    /// Number of truncations that the program has taken into account.
    pub(super) truncations: u64,
}

impl Position {
    pub(super) fn new(log_probe: LogProbe, file: PositionFile, resume: Resume) -> Position {
        Position { log_probe, file, resume }
    }

    /// The first record to read. Takes new truncations into account.
    pub(super) fn next_lsn(&mut self) -> Lsn {
        let resume = &mut self.resume;
        // If the directory is unreadable, the next commit reports that.
        if let Ok(log) = self.log_probe.state(resume.truncations)
            && let Some(cut_lsn) = log.cut_lsn
        {
            resume.next_lsn = resume.next_lsn.min(cut_lsn).max(log.first_lsn);
            resume.truncations = log.truncations;
        }
        resume.next_lsn
    }

    /// Stores durably that every record before `next_lsn` has been processed.
    pub(super) fn commit(&mut self, next_lsn: Lsn) -> Result<(), ConsumerError> {
        let next_lsn = next_lsn.max(Lsn::FIRST);
        let known_truncations = self.resume.truncations;
        let log = self.log_probe.state(known_truncations)?;
        let truncations = self.check_truncations(&log, known_truncations, next_lsn)?;
        let durable_lsn = self.log_probe.end_lsn(&log, next_lsn)?;
        if next_lsn > durable_lsn {
            return Err(ConsumerError::OutOfRange { lsn: next_lsn, durable_lsn });
        }

        let position = ConsumerPosition {
            next_lsn,
            time_ms: self.log_probe.disk.now_ms(),
            truncations: log.truncations,
            ..self.file.position.clone()
        };
        self.file.write(position).map_err(|error| {
            IoFailure::new(
                "write",
                &format!("the offset of consumer {:?}", self.file.position.name),
                error,
            )
        })?;
        self.resume = Resume { next_lsn, truncations };
        Ok(())
    }

    /// Refuses a commit that may refer to removed records (CONSUMER-3). Returns the truncation
    /// count to remember: the log's current count if this commit proves that the application has
    /// noticed the truncations, and otherwise `known_truncations`.
    fn check_truncations(
        &self,
        log: &LogState,
        known_truncations: u64,
        lsn: Lsn,
    ) -> Result<u64, ConsumerError> {
        let cut_lsn = match log.cut_lsn {
            Some(cut_lsn) if lsn > cut_lsn => cut_lsn,
            // This commit ends at or before any cut, so it is valid. It does not show that the
            // program has noticed the truncation, though, so the next commit is checked again.
            _ => return Ok(known_truncations),
        };
        match self.log_probe.removed_end_lsn(cut_lsn, log.truncations - known_truncations) {
            // The removed records never reached this LSN, so the application must have read records
            // that were appended after the truncation.
            Some(removed_end_lsn) if lsn > removed_end_lsn => Ok(log.truncations),
            _ => Err(ConsumerError::Truncated { lsn, cut_lsn }),
        }
    }
}
