//! Collects facts about a restored log while its batches are written: which records are lost, and
//! the state of the streams. Otherwise the restore would have to read the finished log again.
//!
//! Invariants, with their tests in tests/backup_compaction/surveying.rs
//!  SURVEY-1. A restore reports every lost range of its log, also one that the source already had,
//!      or that an interrupted restore has written. Tests: `a_loss_of_the_source_is_reported`,
//!      `a_loss_of_an_interrupted_salvage_is_reported`.
//!
//! Bounds: one table of streams.

use std::path::Path;

use cairnlog_datadir::tiering::Tiered;
use cairnlog_engine::errors::{Fault, ReadError};
use cairnlog_engine::streams::server::ReplayedTable;
use cairnlog_engine::streams::{StreamError, StreamReader};
use cairnlog_engine::{Lsn, LsnRange, Verdict};

use super::job::Job;
use super::pieces::Piece;
use super::{RestoreError, Restored, to_log_error};
use crate::BackupError;
use crate::elements::ElementCursor;
use crate::fetch::{if_usable, read_checkpoint};

/// The facts collected so far. A field that is `None` has to be read from the finished log. In the
/// default, all are unknown.
#[derive(Default)]
pub(super) struct Survey {
    first_lsn: Lsn,
    lost: Option<Vec<LsnRange>>,
    table: Option<ReplayedTable>,
}

impl Survey {
    /// For a build that writes all objects of the job.
    pub(super) fn begin(job: &Job<'_>) -> Result<Survey, BackupError> {
        let first_lsn = job.plan().start.map_or(Lsn::FIRST, |start| start.at.lsn);
        Ok(Survey { first_lsn, lost: Some(Vec::new()), table: stored_table(job)? })
    }

    /// Takes the next piece of a log that ends before `end_lsn`.
    pub(super) fn add(&mut self, piece: &Piece, end_lsn: Lsn) -> Result<(), Fault> {
        let Some(content) = &piece.content else {
            // After a lost piece, the log may end early and get another checkpoint. Forget all
            // facts, so that they are read from the finished log.
            *self = Survey::default();
            return Ok(());
        };
        let mut cursor = ElementCursor::new(content, piece.start);
        while let Some(element) = cursor.next()? {
            let Some(batch) = element.batch else { continue };
            let lsns = batch.base_lsn..batch.end_lsn().min(end_lsn);
            if let Some(lost) = &mut self.lost
                && batch.is_lost_range()
                && !lsns.is_empty()
            {
                lost.push(lsns);
            }
            if let Some(table) = &mut self.table
                && table.add(&batch, &content[element.range]).is_err()
            {
                self.table = None;
            }
        }
        Ok(())
    }

    /// Adds the findings to what is `known` of the finished log in `directory`.
    pub(super) fn complete(
        self,
        directory: &Path,
        known: Restored,
    ) -> Result<Restored, RestoreError> {
        let lost = match self.lost {
            Some(lost) => lost,
            None => find_lost_ranges(directory, known.end_lsn)?,
        };
        let mut restored = Restored { lost, ..known };
        if let Some(table) = self.table {
            restored.list = table.logs();
            restored.tiering_lsn = table.tiering_lsn();
            restored.some_expire = table.some_expire();
            restored.may_lack_keys = table.may_have_keys_before(self.first_lsn);
        } else {
            restored.list = default_if_damaged(StreamReader::logs_in(directory))?;
            restored.some_expire = default_if_damaged(StreamReader::some_expire(directory))?;
            let tiered = default_if_damaged(Tiered::read(directory))?;
            restored.tiering_lsn = tiered.map(|tiered| tiered.lsn);
            // Keys count as a kind of expiry.
            restored.may_lack_keys = restored.some_expire;
        }
        Ok(restored)
    }
}

/// Returns the default if the streams are damaged, which is reported when they are used. Fails if
/// the log cannot be opened or read, because the answer is then unknown.
fn default_if_damaged<T: Default>(response: Result<T, StreamError>) -> Result<T, RestoreError> {
    match response {
        Err(error @ (StreamError::Open(_) | StreamError::Read(ReadError::Io(_)))) => {
            Err(to_log_error(error))
        }
        response => Ok(response.unwrap_or_default()),
    }
}

/// The table in the newest checkpoint that the log gets, or else that before its first record.
fn stored_table(job: &Job<'_>) -> Result<Option<ReplayedTable>, BackupError> {
    if job.lacks_checkpoint {
        return Ok(None);
    }
    if let Some(thinning) = &job.thinning {
        let mut content = &thinning.checkpoint[..];
        let lsn = thinning.checkpoint_lsn;
        return Ok(ReplayedTable::from_checkpoint(&mut content, lsn, job.end_lsn).ok());
    }
    let plan = job.plan();
    let Some(newest) = plan.checkpoints.last() else {
        return Ok(plan.start.is_none().then(|| ReplayedTable::from_first_record(job.end_lsn)));
    };
    let table = read_checkpoint(&job.store, newest, |content| {
        ReplayedTable::from_checkpoint(content, Lsn::new(newest.lsn), job.end_lsn)
    });
    if_usable(table)
}

/// The records that are marked as lost, and those that are missing before `end_lsn`.
fn find_lost_ranges(directory: &Path, end_lsn: Lsn) -> Result<Vec<LsnRange>, RestoreError> {
    let mut report =
        cairnlog_engine::offline::verify(directory, &mut |_, _| ()).map_err(to_log_error)?;
    // Otherwise the records after a failed read would count as lost in the backup.
    if matches!(report.verdict, Verdict::Damaged(_) | Verdict::LostDurable { .. }) {
        return Err(RestoreError::Log(report.verdict.to_string()));
    }
    if let Some(damage) = report.damage.pop() {
        return Err(to_log_error(damage));
    }
    report.lost.push(report.end_lsn..end_lsn);
    report.lost.retain(|range| !range.is_empty());
    Ok(report.lost)
}
