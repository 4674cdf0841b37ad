//! Saves the in-memory tables in checkpoints, so that a restart need not replay the whole log. A
//! checkpoint contains the table of streams, if there is one, followed by the table of producers.
//!
//! A checkpoint is due after each [`Pacing::every_bytes`] of log growth, which bounds how much a
//! restart has to replay.
//!
//! The engine keeps two checkpoints, and retention keeps all records from the older one onward. For
//! a quiet log to drop all segments but the newest, one checkpoint is therefore taken at or after
//! the start of that segment, and a second one after it. The engine requests a checkpoint when
//! retention is blocked on one.
//!
//! A checkpoint of large tables is affordable only when the log has grown enough since the last one
//! (SPACING-1 of the engine). Until then, only those are taken that the engine requests, or that
//! were skipped on a full disk.
//!
//! Invariant SAVED-TABLES-1. A checkpoint contains only committed records: compaction destroys the
//! records that a checkpoint calls dead. See `Tables::save_once_committed`. Test:
//! `a_deposed_leader_does_not_save_its_uncommitted_deletion`, and SIM-TABLES-2.
//!
//! Invariant SAVED-TABLES-2. No slow checkpoint delays the one that frees a full disk. A large one
//! that frees nothing keeps its pause. Tests: `tests/full_disk.rs`.
//!
//! Bounds: the table of producers occupies at most about 20 MiB. Checkpoints take at most
//! 1/[`Pacing::pause_factor`] of the time, unless the disk is full.

use std::mem::take;

use cairnlog_datadir::producers::{ProducerTable, encode};
use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::replica::{CheckpointSchedule, Job, Jobs};
use cairnlog_engine::streams::server::{ReplicaStreams, SavedStreams};
use cairnlog_engine::{Log, Lsn};

use super::{NodeState, Tables};

/// How long a leader waits for the records in its snapshot of the streams to be committed.
const COMMIT_WAIT_MS: u64 = 1000;
/// The time until a skipped checkpoint is tried again, unless another one is due. It doubles with
/// each attempt, because a failed attempt briefly takes all free space.
const SKIPPED_RETRY_MS_MIN: u64 = 2000;
/// The limit of that doubling.
const SKIPPED_RETRY_MS_MAX: u64 = 60_000;

/// How often checkpoints are taken.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pacing {
    /// Bytes of the log between two checkpoints.
    pub(crate) every_bytes: u64,
    /// The pause after a checkpoint is this many times as long as the checkpoint took.
    pub(crate) pause_factor: u64,
    /// The minimum pause before a checkpoint that only retention needs.
    pub(crate) retention_pause_ms: u64,
}

impl Pacing {
    pub(crate) const SERVER: Pacing =
        Pacing { every_bytes: 16 << 20, pause_factor: 20, retention_pause_ms: 1000 };
}

/// What the driver does after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckpointStep {
    /// Take the next step, with the current time.
    Worked,
    /// The records before `lsn` are not all committed. Take the next step soon. The update of the
    /// tables is not over.
    AwaitCommit { lsn: Lsn },
    /// No checkpoint is in progress. The next one is due after this time if the log does not
    /// change; `None` if none is needed.
    Idle { due_in_ms: Option<u64> },
}

/// When the next checkpoint is due, and the one that is in progress.
pub(super) struct Checkpoints {
    segment_bytes: u64,
    pacing: Pacing,
    schedule: CheckpointSchedule,
    /// The durable end of the log as one byte position, by which the schedule measures growth.
    log_bytes: u64,
    /// The LSN of the latest checkpoint, if it is the first checkpoint in the newest segment.
    first_in_segment: Option<Lsn>,
    /// Whether retention waits for a checkpoint of all committed records.
    is_requested: bool,
    /// Whether the node waits for one, whatever retention needs.
    is_demanded: bool,
    /// Whether the log has grown enough for a checkpoint that nothing waits for.
    is_affordable: bool,
    /// The time from a skipped checkpoint to its retry. `None` if no retry is needed.
    skipped_retry_ms: Option<u64>,
    phase: Phase,
}

impl Checkpoints {
    pub(super) fn new(segment_bytes: u64, pacing: Pacing) -> Checkpoints {
        Checkpoints {
            segment_bytes,
            pacing,
            schedule: CheckpointSchedule::by_bytes(pacing.every_bytes, pacing.pause_factor),
            log_bytes: 0,
            first_in_segment: None,
            is_requested: false,
            is_demanded: false,
            is_affordable: true,
            skipped_retry_ms: None,
            phase: Phase::Idle,
        }
    }
}

#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    /// On a leader, the table of streams includes records that are not committed yet.
    AwaitingCommit(Attempt, SavedStreams<'static>),
    /// The next step learns how long the attempt took.
    Ended(Attempt, Outcome),
}

/// An attempt to take a checkpoint.
struct Attempt {
    started_ms: u64,
    /// [`Tables::producers_at_segment`], if this is the first checkpoint in the newest segment.
    at_segment: Option<ProducerTable>,
}

/// The result of an attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// The tables are saved, are empty, or have a newer checkpoint.
    Done,
    /// The tables could not be saved at this moment.
    Postponed,
    /// The disk has refused the checkpoint, for example because it is full.
    Refused,
    /// The disk is full, and its reserve (a file that holds space for freeing the disk) is kept for
    /// compaction. The attempt is retried. A checkpoint that frees space does not wait for that
    /// retry.
    Skipped,
    /// Another error has occurred. The attempt is not retried: the next checkpoint replaces it.
    Failed,
}

impl Tables {
    /// Makes a checkpoint due after this time too, if the log has grown. The interval comes from
    /// [`ReplicaStreams::drop_dead`].
    pub(crate) fn set_checkpoint_interval(&mut self, interval_ms: Option<u64>) {
        self.checkpoints.schedule.set_interval(interval_ms);
    }

    /// Sets whether a checkpoint is due as soon as one that retention needs.
    pub(crate) fn set_checkpoint_demand(&mut self, is_demanded: bool) {
        self.checkpoints.is_demanded = is_demanded;
    }

    /// Begins a checkpoint if one is due. The previous one must be over.
    pub(crate) fn begin_checkpoint_if_due(&mut self, node: &NodeState<'_>) {
        let log = node.replica.log();
        let durable = node.replica.durable_place();
        let checkpoints = &mut self.checkpoints;
        let pacing = checkpoints.pacing;
        checkpoints.log_bytes = durable.segment * checkpoints.segment_bytes + durable.offset;
        checkpoints.is_requested = log.needs_checkpoint() || checkpoints.is_demanded;
        checkpoints.is_affordable = log.can_afford_checkpoint();
        checkpoints.schedule.set_bytes(checkpoints.is_affordable.then_some(pacing.every_bytes));
        // SAVED-TABLES-2: on a full disk (`is_in_last_segment`), shorten the pause before the next
        // checkpoint, unless that is large and frees nothing.
        let is_worthwhile = || match node.streams {
            Some(streams) => streams.is_checkpoint_worthwhile(),
            None => checkpoints.is_affordable || checkpoints.is_requested,
        };
        if node.replica.is_in_last_segment() && is_worthwhile() {
            checkpoints.schedule.shorten_pause(node.now_ms);
        }

        if self.next_checkpoint_in_ms(node.now_ms) == Some(0) {
            Jobs::of(log).set_pause(Job::Checkpoint, 0);
            let at_segment = self.producers_at_segment.take();
            self.begin_attempt(node, Attempt { started_ms: node.now_ms, at_segment });
        } else if self.checkpoints.skipped_retry_ms.is_none()
            && self.checkpoints.schedule.pause_ms(pacing.retention_pause_ms, node.now_ms) == 0
        {
            // Nothing is due, not even the retry of a failed checkpoint.
            Jobs::of(log).finish_round(Job::Checkpoint);
        }
    }

    /// Begins the last checkpoint before a shutdown, so that the next start reads little of the
    /// log. The previous one must be over.
    pub(crate) fn begin_final_checkpoint(&mut self, node: &NodeState<'_>) {
        if !node.has_streams() {
            save(node.replica.log(), None, self.producers_at_segment.as_ref());
        }
        if node.streams.is_none_or(ReplicaStreams::needs_final_checkpoint) {
            self.begin_attempt(node, Attempt { started_ms: node.now_ms, at_segment: None });
        }
    }

    /// Continues the checkpoint that is in progress, if there is one.
    pub(crate) fn step_checkpoint(&mut self, node: &NodeState<'_>) -> CheckpointStep {
        match take(&mut self.checkpoints.phase) {
            Phase::Idle => {
                let due_in_ms = self.next_checkpoint_in_ms(node.now_ms);
                let pause_ms = due_in_ms.unwrap_or(u64::MAX);
                Jobs::of(node.replica.log()).set_pause(Job::Checkpoint, pause_ms);
                CheckpointStep::Idle { due_in_ms }
            }
            Phase::AwaitingCommit(attempt, snapshot) => {
                let Some(outcome) = self.save_once_committed(node, &attempt, &snapshot) else {
                    let lsn = snapshot.lsn();
                    self.checkpoints.phase = Phase::AwaitingCommit(attempt, snapshot);
                    return CheckpointStep::AwaitCommit { lsn };
                };
                self.checkpoints.phase = Phase::Ended(attempt, outcome);
                CheckpointStep::Worked
            }
            Phase::Ended(attempt, outcome) => {
                self.end_attempt(attempt, outcome, node.now_ms);
                CheckpointStep::Worked
            }
        }
    }

    fn begin_attempt(&mut self, node: &NodeState<'_>, attempt: Attempt) {
        assert!(matches!(self.checkpoints.phase, Phase::Idle), "one checkpoint at a time");
        let has_streams = node.has_streams();
        // No copy of the table of streams is kept at the start of a segment, so a log with streams
        // saves the current state of both tables instead.
        let producers = match &attempt.at_segment {
            Some(at_segment) if !has_streams => Some(at_segment),
            _ => self.producers.as_ref(),
        };
        self.checkpoints.first_in_segment = match attempt.at_segment {
            Some(_) => producers.map(ProducerTable::end_lsn),
            None => None,
        };
        self.checkpoints.phase = match node.streams {
            Some(streams) => Phase::AwaitingCommit(attempt, streams.begin_saving()),
            // The table of streams is not loaded, and a checkpoint without that table would lose
            // the streams.
            None if has_streams => Phase::Ended(attempt, Outcome::Postponed),
            None => {
                let outcome = save(node.replica.log(), None, producers);
                Phase::Ended(attempt, outcome)
            }
        };
    }

    /// Saves both tables if all records of the snapshot are committed (SAVED-TABLES-1). Returns
    /// `None` while they may still be committed in time.
    fn save_once_committed(
        &mut self,
        node: &NodeState<'_>,
        attempt: &Attempt,
        snapshot: &SavedStreams<'_>,
    ) -> Option<Outcome> {
        let log = node.replica.log();
        if node.committed_lsn() < snapshot.lsn() {
            if node.led != self.leader_epoch {
                return Some(Outcome::Postponed);
            }
            if node.now_ms > attempt.started_ms + COMMIT_WAIT_MS {
                if node.led.is_some() {
                    let error = "the newest records are not committed in time: check the followers";
                    Jobs::of(log).record_error(Job::Checkpoint, error);
                } else {
                    // A new follower has the leader's table before it has the records.
                    Jobs::of(log).record_wait(Job::Checkpoint);
                }
                return Some(Outcome::Postponed);
            }
            return None;
        }
        // The committed records may be those of another leader, in the place of this node's.
        let may_save = node.streams.is_some_and(|streams| streams.may_save(snapshot));
        if !may_save || self.apply_committed(node).is_err() {
            return Some(Outcome::Postponed);
        }
        Some(save(log, Some(snapshot), self.producers.as_ref()))
    }

    fn end_attempt(&mut self, attempt: Attempt, outcome: Outcome, now_ms: u64) {
        if matches!(outcome, Outcome::Postponed | Outcome::Refused) && attempt.at_segment.is_some()
        {
            self.producers_at_segment = attempt.at_segment;
        }
        let Checkpoints { schedule, log_bytes, skipped_retry_ms, .. } = &mut self.checkpoints;
        match outcome {
            Outcome::Skipped => {
                let doubled_ms = 2 * skipped_retry_ms.unwrap_or(0);
                *skipped_retry_ms =
                    Some(doubled_ms.clamp(SKIPPED_RETRY_MS_MIN, SKIPPED_RETRY_MS_MAX));
            }
            Outcome::Done | Outcome::Failed => *skipped_retry_ms = None,
            Outcome::Postponed | Outcome::Refused => {}
        }
        schedule.note(*log_bytes, attempt.started_ms, now_ms, outcome != Outcome::Refused);
    }

    /// The time until the next checkpoint. `None` if none is needed.
    fn next_checkpoint_in_ms(&self, now_ms: u64) -> Option<u64> {
        let checkpoints = &self.checkpoints;
        let regular_ms = checkpoints.schedule.due_in_ms(checkpoints.log_bytes, now_ms);

        // The two checkpoints that retention needs, as described at the top of this file.
        let needs_checkpoint_at_segment = self.producers_at_segment.is_some();
        let needs_checkpoint_after_segment = match (checkpoints.first_in_segment, &self.producers) {
            (Some(first_lsn), Some(table)) => table.end_lsn() > first_lsn,
            _ => false,
        };
        let is_due_for_segment = checkpoints.is_affordable
            && (needs_checkpoint_at_segment || needs_checkpoint_after_segment);
        let retention_ms = (is_due_for_segment || checkpoints.is_requested)
            .then(|| checkpoints.schedule.pause_ms(checkpoints.pacing.retention_pause_ms, now_ms));

        let retry_ms = checkpoints
            .skipped_retry_ms
            .map(|retry_ms| checkpoints.schedule.pause_ms(retry_ms, now_ms));

        [regular_ms, retention_ms, retry_ms].into_iter().flatten().min()
    }
}

/// Writes a checkpoint, unless the tables are empty.
fn save(
    log: &Log,
    streams: Option<&SavedStreams<'_>>,
    producers: Option<&ProducerTable>,
) -> Outcome {
    let Some(producers) = producers else { return Outcome::Done };
    // The checkpoint gets the lower LSN of the two tables.
    let lsn = streams.map_or(Lsn::MAX, SavedStreams::lsn).min(producers.end_lsn());
    if lsn <= Lsn::FIRST {
        return Outcome::Done;
    }
    let encoded_producers = encode(producers);
    let result = log.checkpoint_unless_taken(lsn, |out| {
        if let Some(streams) = streams {
            streams.write(out)?;
        }
        out.write_all(&encoded_producers)
    });
    // `Outdated` means that a newer checkpoint exists.
    if !matches!(result, Err(ChangeError::Outdated { .. })) {
        Jobs::of(log).record_round(Job::Checkpoint, &result);
    }
    match result {
        Ok(()) | Err(ChangeError::Outdated { .. }) => Outcome::Done,
        Err(ChangeError::NotTaken(failure)) if log.keeps_reserve_despite(&failure) => {
            Outcome::Skipped
        }
        Err(ChangeError::NotTaken(_)) => Outcome::Refused,
        Err(_) => Outcome::Failed,
    }
}
