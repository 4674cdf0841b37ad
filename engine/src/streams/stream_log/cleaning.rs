//! Runs compaction by key (the cleaner) for a [`StreamLog`], in the background and on request.

use super::StreamLog;
use crate::error::AppendError;
#[cfg(feature = "sim")]
use crate::streams::cleaning::CleaningLimits;
use crate::streams::cleaning::{Cleaner, CleaningStep};
use crate::streams::error::StreamError;
use crate::streams::replica_streams::ReplicaStreams;

/// The background thread returns to its other work after this time.
const SLICE_MS: u64 = 20;
/// In a log without threads, an append takes at most this many steps.
const SLICE_STEPS: usize = 1024;

impl StreamLog {
    /// Removes the superseded records that are older than `lag_seconds` now, and returns their
    /// number. Does nothing for a stream without the option `keys`, or while expiry is paused.
    ///
    /// # Errors
    /// As for [`StreamLog::read`] and [`StreamLog::append`].
    pub fn clean(&self, stream: &str) -> Result<u64, StreamError> {
        self.log().shared().health.check_process().map_err(AppendError::Poisoned)?;
        let mut cleaner = self.background.cleaner().lock();
        self.carry_out(&CleaningStep::AwaitCommit)?;
        let before = self.info(stream)?;
        let mut removed = 0;
        cleaner.request(&self.streams, stream)?;
        while cleaner.has_pass() {
            if let CleaningStep::Done { removed_records } = step(&mut cleaner, &self.streams)? {
                removed += removed_records;
                if cleaner.is_unfinished(before.id)
                    && self.info(stream)?.cleaned_sequence < before.sequences.end
                {
                    cleaner.request(&self.streams, stream)?;
                }
            }
        }
        Ok(removed)
    }

    /// For tests: replaces the cleaner with one that has these limits.
    #[cfg(feature = "sim")]
    pub fn set_cleaning_limits(&self, limits: CleaningLimits) {
        *self.background.cleaner().lock() = Cleaner::new(limits);
    }

    /// For tests: see [`Cleaner::request`].
    ///
    /// # Errors
    /// As for [`StreamLog::info`].
    #[cfg(feature = "sim")]
    pub fn request_cleaning(&self, stream: &str) -> Result<(), StreamError> {
        self.background.cleaner().lock().request(&self.streams, stream)
    }

    /// For tests: takes one step of the cleaner, and does what it asks for.
    ///
    /// # Errors
    /// As for [`StreamLog::clean`].
    #[cfg(feature = "sim")]
    pub fn step_cleaning(&self) -> Result<CleaningStep, StreamError> {
        step(&mut self.background.cleaner().lock(), &self.streams)
    }

    /// Appends or syncs, if the step asks for that.
    pub(super) fn carry_out(&self, step: &CleaningStep) -> Result<(), StreamError> {
        carry_out(&self.streams, step)
    }
}

/// Does a part of the work that is due. Returns whether more can follow at once.
pub(super) fn run_slice(cleaner: &mut Cleaner, streams: &ReplicaStreams) -> bool {
    if !cleaner.limits.is_scheduled {
        return false;
    }
    let shared = streams.log.shared();
    let deadline_ms = shared.disk.elapsed_ms() + SLICE_MS;
    for _ in 0..SLICE_STEPS {
        // The cleaner has reported any error.
        if let Ok(CleaningStep::Idle | CleaningStep::Pause { .. }) = step(cleaner, streams) {
            return false;
        }
        if shared.has_threads && shared.disk.elapsed_ms() >= deadline_ms {
            break;
        }
    }
    true
}

/// Takes one step of the cleaner, and does what it asks for. If that fails, ends its pass.
fn step(cleaner: &mut Cleaner, streams: &ReplicaStreams) -> Result<CleaningStep, StreamError> {
    let step = cleaner.step(streams)?;
    carry_out(streams, &step).inspect_err(|error| cleaner.abandon(streams, error))?;
    Ok(step)
}

fn carry_out(streams: &ReplicaStreams, step: &CleaningStep) -> Result<(), StreamError> {
    match step {
        CleaningStep::Submit(due) => {
            if streams.try_submit_due(streams.led(), due)? {
                return Ok(());
            }
            commit(streams)?;
            if !streams.try_submit_due(streams.led(), due)? {
                // This fails if a full disk has no space left for the operation.
                streams.log.shared().wait_for_room()?;
            }
            Ok(())
        }
        CleaningStep::AwaitCommit => commit(streams),
        _ => Ok(()),
    }
}

/// Waits until all appended records are durable, and marks them as permanent in the table. Unlike a
/// plain sync, this leaves the error about discarded records to the user's own sync.
fn commit(streams: &ReplicaStreams) -> Result<(), StreamError> {
    let shared = streams.log.shared();
    let refusals = shared.state.lock().refusal_count();
    shared.sync(Some(refusals))?;
    streams.follow()
}
