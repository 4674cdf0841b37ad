//! Decides when a [`StateLog`](super::StateLog) takes a checkpoint, and drops the records that its
//! checkpoints cover. The parent module lists the invariants.
//!
//! A checkpoint is due by the policy, sooner for a small state or on a small disk, and at once if
//! the disk has no space for the next segment.
//!
//! Threads: appenders, the checkpoint thread, and the workers of async appends.

use std::sync::Arc;

use super::applied::Shared;
use super::options::Interval;
use super::{CheckpointPolicy, StateError, StateMachine};
use crate::checkpoint::CheckpointSchedule;
use crate::error::{AppendError, ChangeError};
use crate::jobs::Job;
use crate::sync::plain::Mutex;
use crate::{Log, Lsn};

/// Between two checkpoints, the log grows by at most 1/8 of the disk space that it could use. It
/// keeps the records of two such intervals, and the rest is for the checkpoints and for the next
/// segment.
const DISK_SHARE_DIVISOR: u64 = 8;
/// A small disk does not shorten the interval below this.
const DISK_SHARE_BYTES_MIN: u64 = 1 << 20;
/// By default, the log grows by this many times the size of the state between two checkpoints.
const STATE_FACTOR: u64 = 8;
/// A small state does not shorten the interval below this, because each checkpoint costs syncs.
const SMALL_STATE_BYTES_MIN: u64 = 2 << 20;

/// The checkpoints of a state.
pub(super) struct Checkpoints {
    policy: CheckpointPolicy,
    interval: Interval,
    /// Held while a checkpoint is written or the disk is freed. It is first in the lock order, so a
    /// thread that waits for it holds no other lock.
    in_progress: Mutex<()>,
    /// Never held while the disk is used.
    plan: Mutex<Plan>,
}

/// What is due.
struct Plan {
    schedule: CheckpointSchedule,
    /// The length of the state when it was last saved or restored.
    state_bytes: u64,
    /// The disk was found full, and has not been freed since.
    needs_space: bool,
    /// The last active segment whose successor did not fit onto the disk.
    last_segment_without_successor: Option<u64>,
    /// Why the last checkpoint that no caller waited for has failed.
    failure: Option<String>,
}

impl Checkpoints {
    /// The schedule for a state that is restored from the records from `replayed_lsn` on.
    pub(super) fn new(
        log: &Log,
        policy: CheckpointPolicy,
        interval: Interval,
        state_bytes: u64,
        replayed_lsn: Lsn,
    ) -> Checkpoints {
        // The replayed records count toward the next checkpoint, by size and by the age of the
        // oldest record. Otherwise a series of short-lived processes would never take a checkpoint.
        let now_ms = log.shared().clock.now_ms();
        let oldest = log.read(replayed_lsn);
        let age_ms = oldest.map_or(0, |record| now_ms.saturating_sub(record.time_ms));
        // Backdate the last checkpoint by that age. This wraps if the age exceeds the monotonic
        // clock, which is harmless because the schedule subtracts with wrapping too.
        let last_checkpoint_ms = log.shared().disk.elapsed_ms().wrapping_sub(age_ms);
        let every_ms = policy.every_seconds.map(|seconds| seconds.saturating_mul(1000));

        let plan = Plan {
            schedule: CheckpointSchedule::new(None, every_ms, last_checkpoint_ms),
            state_bytes,
            needs_space: false,
            last_segment_without_successor: None,
            failure: None,
        };
        let checkpoints =
            Checkpoints { policy, interval, in_progress: Mutex::new(()), plan: Mutex::new(plan) };
        checkpoints.update_interval(log);
        checkpoints
    }

    pub(super) fn set_state_bytes(&self, state_bytes: u64) {
        self.plan.lock().state_bytes = state_bytes;
    }

    /// Fits the interval to the present sizes of the state and of the disk.
    fn update_interval(&self, log: &Log) {
        let log = log.shared();
        let usable_bytes =
            log.space.measure().headroom_bytes.saturating_add(log.reads.segment_file_bytes());
        let mut plan = self.plan.lock();
        let sizes = Sizes { state_bytes: plan.state_bytes, usable_bytes };
        plan.schedule.set_bytes(interval_bytes(&self.policy, self.interval, sizes));
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.plan.lock().failure.clone()
    }

    /// Stores why a checkpoint has failed, and backs off before the next attempt.
    pub(super) fn record_failure(&self, reason: String, now_ms: u64) {
        let mut plan = self.plan.lock();
        plan.schedule.note(0, now_ms, now_ms, false);
        plan.failure = Some(reason);
    }

    /// Whether a full disk may drop records without a call. A program that has turned off all
    /// automatic checkpoints decides itself when its records go.
    fn frees_disk_by_itself(&self) -> bool {
        let CheckpointPolicy { every_bytes, every_seconds, trims } = self.policy;
        trims && (every_bytes.is_some() || every_seconds.is_some())
    }
}

#[derive(Clone, Copy)]
struct Sizes {
    state_bytes: u64,
    /// The free disk space and the log's segments together.
    usable_bytes: u64,
}

/// The growth of the log after which a checkpoint is due.
fn interval_bytes(policy: &CheckpointPolicy, interval: Interval, sizes: Sizes) -> Option<u64> {
    // With 0, a checkpoint would be due even without a new record.
    let every_bytes = policy.every_bytes?.max(1);
    if !policy.trims {
        return Some(every_bytes);
    }
    let by_disk = DISK_SHARE_BYTES_MIN.max(sizes.usable_bytes / DISK_SHARE_DIVISOR);
    let by_state = match interval {
        Interval::FollowsState => {
            SMALL_STATE_BYTES_MIN.max(sizes.state_bytes.saturating_mul(STATE_FACTOR))
        }
        Interval::Chosen => u64::MAX,
    };
    Some(every_bytes.min(by_disk).min(by_state))
}

/// Whether free disk space is all that a refused append lacks. If the error reports buffered
/// records that were dropped earlier, it must reach the caller.
pub(super) fn lacks_only_space(error: &AppendError) -> bool {
    matches!(error, AppendError::Full(_)) && !error.reports_dropped_records()
}

impl<S> Shared<S> {
    /// The time until [`Shared::run_due_checkpoint`] has work; `None` if that needs more records.
    pub(super) fn checkpoint_due_in_ms(&self) -> Option<u64> {
        let now_ms = self.elapsed_ms();
        let plan = self.checkpoints.plan.lock();
        if plan.needs_space && self.checkpoints.frees_disk_by_itself() {
            return Some(plan.schedule.pause_ms(0, now_ms));
        }
        plan.schedule.due_in_ms(self.applied_bytes(), now_ms)
    }

    fn lacks_next_segment(&self) -> bool {
        self.log.shared().space.is_full()
    }

    /// Sets `needs_space` if the next segment does not fit onto the disk, once for each active
    /// segment. That is usually known long before an append needs the segment.
    fn note_missing_segment(&self) {
        if !self.lacks_next_segment() {
            return;
        }
        let active = self.log.shared().reads.segments().last().map(|segment| segment.number());
        let mut plan = self.checkpoints.plan.lock();
        if plan.last_segment_without_successor != active {
            plan.last_segment_without_successor = active;
            plan.needs_space = true;
        }
    }
}

impl<S: StateMachine> Shared<S> {
    /// Takes a checkpoint if it is due, in the checkpoint thread if the log has threads.
    pub(super) fn checkpoint_if_due(self: &Arc<Self>) {
        self.note_missing_segment();
        if self.log.shared().has_threads {
            self.wake_checkpoint_thread();
        } else if let Some(_in_progress) = self.checkpoints.in_progress.try_lock() {
            self.run_due_checkpoint_locked();
        }
    }

    /// Starts to free the disk if it has refused the records of a ticket.
    pub(super) fn handle_failed_ticket(self: &Arc<Self>, error: &AppendError) {
        if matches!(error, AppendError::Full(_)) {
            self.checkpoints.plan.lock().needs_space = true;
            self.checkpoint_if_due();
        }
    }

    /// Frees the disk in this thread, after it has refused an append. Returns the first LSN of the
    /// log, or `Lsn::NONE` if the policy allows nothing.
    pub(super) fn make_space(&self) -> Lsn {
        let _in_progress = self.checkpoints.in_progress.lock();
        self.checkpoints.plan.lock().needs_space = true;
        if !self.checkpoints.frees_disk_by_itself() {
            return Lsn::NONE;
        }
        if self.checkpoint_due_in_ms() == Some(0) {
            self.run_due_checkpoint_locked();
            return self.log.first_lsn();
        }

        // The last checkpoint has failed. If a consumer has released segments since, the next one
        // skips its backoff, so that it gets their space before new records do.
        let first_lsn = self.log.first_lsn();
        self.trim();
        if self.log.first_lsn() > first_lsn {
            self.run_checkpoint_job();
        }
        self.log.first_lsn()
    }

    /// Takes a checkpoint if one is due, and stores its failure.
    pub(super) fn run_due_checkpoint(&self) {
        let _in_progress = self.checkpoints.in_progress.lock();
        self.run_due_checkpoint_locked();
    }

    fn run_due_checkpoint_locked(&self) {
        if self.checkpoint_due_in_ms() != Some(0) {
            return;
        }
        if !self.is_due_by_schedule() && !self.log.shared().checkpoints.keep_segments() {
            // Only the full disk asks for a checkpoint, and none would release a segment. So only
            // trim: a consumer may have moved on.
            self.checkpoints.plan.lock().needs_space = false;
            self.trim();
            return;
        }
        self.run_checkpoint_job();
    }

    /// Takes a checkpoint, and stores its failure. The caller holds `in_progress`.
    fn run_checkpoint_job(&self) {
        let jobs = &self.log.shared().jobs;
        jobs.set_pause(Job::Checkpoint, 0);
        let result = self.checkpoint_locked();
        jobs.record_round(Job::Checkpoint, &result);
        // Only new records make the next checkpoint due.
        jobs.set_pause(Job::Checkpoint, u64::MAX);
        match result {
            Ok(_) => self.checkpoints.plan.lock().failure = None,
            Err(error) => self.checkpoints.record_failure(error.to_string(), self.elapsed_ms()),
        }
    }

    fn is_due_by_schedule(&self) -> bool {
        let now_ms = self.elapsed_ms();
        self.checkpoints.plan.lock().schedule.due_in_ms(self.applied_bytes(), now_ms) == Some(0)
    }

    /// Takes a checkpoint of everything applied. If the policy trims, also drops the segments that
    /// are no longer needed.
    pub(super) fn checkpoint(&self) -> Result<Lsn, StateError> {
        self.log.shared().health.check_process().map_err(ChangeError::Poisoned)?;
        let _in_progress = self.checkpoints.in_progress.lock();
        // Just after an open, `lacks_next_segment` knows of a full disk only once the log has tried
        // to prepare a segment.
        let _ = self.log.shared().pool.prepare_segment();
        self.checkpoint_locked()
    }

    fn checkpoint_locked(&self) -> Result<Lsn, StateError> {
        let policy = &self.checkpoints.policy;
        let needs_space = self.checkpoints.plan.lock().needs_space;
        let bytes = self.applied_bytes();
        let lsn = if policy.trims && (needs_space || self.lacks_next_segment()) {
            self.checkpoint_on_full_disk()?
        } else {
            // The checkpoint may be the first write that finds the disk full.
            let lsn = self.retry_with_more_space(|| self.write_checkpoint())?;
            self.trim();
            lsn
        };

        self.checkpoints.update_interval(&self.log);
        let now_ms = self.elapsed_ms();
        let mut plan = self.checkpoints.plan.lock();
        plan.schedule.note(bytes, now_ms, now_ms, true);
        if needs_space {
            plan.needs_space = false;
        }
        Ok(lsn)
    }

    /// Takes a checkpoint and trims. If the older checkpoints still keep the disk full, replaces
    /// them by a copy of the new one, and trims again (STATE-5).
    fn checkpoint_on_full_disk(&self) -> Result<Lsn, StateError> {
        // Records whose tickets nobody has waited for would keep their segments.
        self.catch_up(self.log.durable_lsn())?;
        let first_lsn = self.log.first_lsn();
        // The checkpoint may need the space of segments that a consumer has released.
        self.trim();
        let lsn = self.retry_with_more_space(|| self.write_checkpoint())?;
        self.trim();

        let log = self.log.shared();
        let is_still_full = self.log.first_lsn() == first_lsn || self.lacks_next_segment();
        if is_still_full && log.checkpoints.keep_segments() {
            self.retry_with_more_space(|| Ok(log.checkpoints.replace_older(lsn)?))?;
            self.trim();
        }
        Ok(lsn)
    }

    /// Runs `write`, and repeats it once if the disk was full. The first failure has released the
    /// log's reserve file, and outdated copies of checkpoints are removed too.
    fn retry_with_more_space<T>(
        &self,
        write: impl Fn() -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        match write() {
            Err(StateError::Change(ChangeError::NotTaken(failure))) if failure.is_full() => {
                self.log.shared().checkpoints.remove_outdated_copies();
                write()
            }
            result => result,
        }
    }

    /// Drops the segments before the oldest checkpoint, if the policy trims. An error is ignored:
    /// the next checkpoint trims again, and if the disk has failed, the next append reports that.
    fn trim(&self) {
        if self.checkpoints.policy.trims {
            let _ = self.log.trim(self.applied_lsn());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_follows_the_state_and_the_disk() {
        // All sizes are in MiB.
        for (trims, interval, state, usable, expected) in [
            (true, Interval::FollowsState, 0, 10_000, 2),
            (true, Interval::FollowsState, 3, 10_000, 24),
            (true, Interval::FollowsState, 100, 10_000, 256),
            (true, Interval::FollowsState, 100, 80, 10),
            (true, Interval::FollowsState, 0, 2, 1),
            (true, Interval::Chosen, 0, 10_000, 256),
            (true, Interval::Chosen, 0, 80, 10),
            (false, Interval::FollowsState, 0, 80, 256),
        ] {
            let policy = CheckpointPolicy { trims, ..CheckpointPolicy::default() };
            let sizes = Sizes { state_bytes: state << 20, usable_bytes: usable << 20 };
            assert_eq!(interval_bytes(&policy, interval, sizes), Some(expected << 20));
        }
    }
}
