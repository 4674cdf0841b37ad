//! Compaction and erasure in a [`StreamLog`], on request. `streams::compaction` does the work.

use super::StreamLog;
use crate::Lsn;
use crate::clock_jumps::CLOCK_JUMP_MAX_MS;
use crate::log::Placement;
use crate::streams::append::StreamAppend;
use crate::streams::compaction::{CompactionStatus, CompactionWait, Erasure};
use crate::streams::error::StreamError;
use crate::streams::operation::Operation;
use crate::streams::retention::expiry::AllDue;

/// How often an erasure tries to end the active segment. On a full disk, the first attempt only
/// frees the space for the next segment.
const ERASURE_ATTEMPTS_MAX: usize = 3;

impl StreamLog {
    /// The state of compaction; see [`Config::compact`](crate::Config::compact).
    #[must_use]
    pub fn compaction(&self) -> CompactionStatus {
        self.streams.compaction()
    }

    /// Turns compaction on, and now removes the records that have been dead for
    /// [`Config::undo_seconds`](crate::Config::undo_seconds). Returns when it is done.
    ///
    /// Compaction cannot be turned off again.
    ///
    /// # Errors
    /// [`StreamError::Append`] or [`StreamError::Change`]. What keeps a segment from being
    /// compacted is no error: see [`CompactionStatus::waits_for`].
    pub fn compact(&self) -> Result<CompactionStatus, StreamError> {
        self.change(StreamAppend::to_log().compacting())?;
        self.checkpoint_with_reserve()?;
        self.log().shared().seal_now()?;
        let undo_lsn = self.streams.reclaim_now()?;
        self.checkpoint_segments_before(undo_lsn)?;
        self.streams.reclaim_now()?;
        self.streams.compactor.compact_now();
        Ok(self.compaction())
    }

    /// Writes a checkpoint, also on a full disk: there the first attempt fails, and releases the
    /// reserved space.
    fn checkpoint_with_reserve(&self) -> Result<(), StreamError> {
        self.background.checkpoint().or_else(|_| self.background.checkpoint())
    }

    /// Writes a checkpoint at the end of the last segment before `undo_lsn`, unless there is a
    /// better one. A log that was not compacted so far keeps only its newest checkpoints.
    fn checkpoint_segments_before(&self, undo_lsn: Lsn) -> Result<(), StreamError> {
        let shared = self.log().shared();
        let Some(segment) = shared.reads.segments().find(undo_lsn) else { return Ok(()) };
        let lsn = segment.header.base_lsn;
        let start_lsn = self.log().first_lsn().max(shared.horizon.lsn());
        let checkpoints = self.log().checkpoints();
        let is_needed = !checkpoints.iter().any(|known| (lsn..=undo_lsn).contains(known));
        let can_replay = start_lsn == Lsn::FIRST || checkpoints.iter().any(|known| *known < lsn);
        if lsn > start_lsn && is_needed && can_replay {
            let table = self.streams.table_at(lsn)?;
            shared.checkpoints.write(lsn, Placement::Earlier, &mut |out| out.write_all(&table))?;
        }
        Ok(())
    }

    /// Removes all deleted, expired and trimmed records from the files of the log, and the names of
    /// deleted streams. Returns when it is done, or cannot go on: see [`Erasure::is_complete`].
    /// The limits of streams are enforced first, but no age limit while expiry is paused.
    ///
    /// No earlier deletion can be undone afterwards. This turns compaction on, as
    /// [`StreamLog::compact`] does. If the process ends meanwhile, the next open goes on.
    ///
    /// ```
    /// # use cairnlog_engine::streams::{StreamError, StreamLog};
    /// # fn example(log: &StreamLog) -> Result<(), StreamError> {
    /// log.delete("customers/42")?;
    /// let erasure = log.erase()?;
    /// if !erasure.is_complete() {
    ///     eprintln!("the records are not erased everywhere: {erasure:?}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`StreamLog::compact`]. If the expired records of a stream cannot be found, the rest
    /// is erased before that error is returned.
    pub fn erase(&self) -> Result<Erasure, StreamError> {
        let shared = self.log().shared();
        let refusals = shared.state.lock().refusal_count();
        shared.sync(Some(refusals))?;
        let search_error = self.enforce_all_limits()?;
        let erasure = self.erase_before(self.log().durable_lsn())?;
        search_error.map_or(Ok(erasure), Err)
    }

    /// Appends all trims and deletions that are due, and waits until they are durable. Returns the
    /// error of a stream that was left out.
    fn enforce_all_limits(&self) -> Result<Option<StreamError>, StreamError> {
        let shared = self.log().shared();
        if shared.clock.now_ms() > self.log().newest_time_ms().saturating_add(CLOCK_JUMP_MAX_MS) {
            // After a downtime, expiry trusts the clock only from the next record on. Without this
            // empty erasure, records would expire just after the real one.
            self.change(StreamAppend::to_log().erasing(Lsn::FIRST))?;
        }
        let refusals = shared.state.lock().refusal_count();
        self.streams.follow()?;
        let AllDue { operations, search_error } = self.streams.all_due();
        for due in operations {
            let mut has_synced = false;
            while !self.streams.try_submit_due(self.streams.led(), &due)? {
                if has_synced {
                    // This fails if a full disk has no space left for the operation.
                    shared.wait_for_room()?;
                }
                shared.sync(Some(refusals))?;
                has_synced = true;
            }
        }
        shared.sync(Some(refusals))?;
        Ok(search_error)
    }

    /// Like [`StreamLog::erase`], for what was dead when the log ended at `end_lsn`.
    ///
    /// # Errors
    /// As for [`StreamLog::compact`].
    pub fn erase_before(&self, end_lsn: Lsn) -> Result<Erasure, StreamError> {
        let shared = self.log().shared();
        // Records that belong to no stream bypass the table.
        self.streams.follow()?;
        let end_lsn = self.lowest_equal_erasure(end_lsn);
        for _ in 0..ERASURE_ATTEMPTS_MAX {
            // Without a next segment, the erasure reports that it waits for the active one.
            let _ = shared.pool.prepare_segment();
            self.change(StreamAppend::to_log().erasing(end_lsn))?;
            shared.seal_now()?;
            self.checkpoint_with_reserve()?;
            self.streams.reclaim_now()?;
            self.streams.compactor.compact_now();
            if self.compaction().waits_for != Some(CompactionWait::ActiveSegment) {
                break;
            }
        }
        self.streams.erasure(end_lsn)
    }

    /// The names of up to `max` branches that keep the name and records of a deleted stream. An
    /// erasure removes these only after the branches are deleted too.
    ///
    /// # Errors
    /// [`StreamError::Append`] if the log has failed.
    pub fn branches_keeping(&self, stream: &str, max: usize) -> Result<Vec<String>, StreamError> {
        self.query_durable(|streams| streams.branches_keeping(stream, max))
    }

    /// Like [`StreamLog::branches_keeping`], for all deleted streams.
    ///
    /// # Errors
    /// [`StreamError::Append`] if the log has failed.
    pub fn branches_keeping_any(&self, max: usize) -> Result<Vec<String>, StreamError> {
        self.query_durable(|streams| streams.branches_keeping_any(max))
    }

    /// An LSN up to which an erasure removes the same records as up to `end_lsn`. That is the LSN
    /// of the previous erasure if only erasures and commits by consumers of the log have followed,
    /// and otherwise `end_lsn`. An erasure waits for those consumers, and a consumer is always
    /// before its own last commit, so a higher LSN would wait for it again each time.
    fn lowest_equal_erasure(&self, end_lsn: Lsn) -> Lsn {
        let previous_lsn = self.compaction().erase_lsn;
        if previous_lsn == Lsn::NONE || previous_lsn >= end_lsn {
            return end_lsn;
        }
        let Ok(mut records) = self.log().iter(previous_lsn..end_lsn) else { return end_lsn };
        let kills_nothing = records.all(|record| {
            let operation = record.ok().and_then(|record| Operation::decode(&record).ok());
            matches!(
                operation,
                Some(Operation::Erase { .. } | Operation::Commit { stream: None, .. })
            )
        });
        if kills_nothing { previous_lsn } else { end_lsn }
    }

    /// Deletes the [copies](Erasure::copies) that an erasure has found, and returns its new state.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub fn delete_copies(&self, erasure: &Erasure) -> Result<Erasure, StreamError> {
        self.streams.delete_copies(erasure.end_lsn)?;
        self.streams.erasure(erasure.end_lsn)
    }
}
