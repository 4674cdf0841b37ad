//! Saves the in-memory tables in checkpoints, so that a restart need not replay the whole log. A
//! checkpoint contains the table of streams, if there is one, followed by the table of producers.
//!
//! A checkpoint is due after each [`CHECKPOINT_BYTES`] of log growth, which bounds how much a
//! restart has to replay.
//!
//! The engine keeps two checkpoints, and retention keeps all records from the older one onward. For
//! a quiet log to drop all segments but the newest, one checkpoint is therefore taken at or after
//! the start of that segment, and a second one after it. The engine requests a checkpoint when
//! retention is blocked on one.
//!
//! While the log cannot afford another checkpoint of large tables (SPACING-1 of the engine), only
//! those are taken that the engine requests.
//!
//! Invariant SAVED-TABLES-1. A checkpoint contains only committed records. See
//! `Tables::checkpoint_both_tables`.
//!
//! Bounds: the table of producers occupies at most about 20 MiB. Checkpoints take at most
//! 1/[`PAUSE_FACTOR`] of the time.

use std::time::{Duration, Instant};

use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::internals::Job;
use cairnlog_engine::streams::{ReplicaStreams, SavedStreams};
use cairnlog_engine::{CheckpointSchedule, Lsn};

use super::Tables;
use crate::driver::clock::Clock;
use crate::node::Log;
use crate::node::config::in_ms;
use crate::producers::{ProducerTable, encode};

/// Bytes of the log between two checkpoints.
const CHECKPOINT_BYTES: u64 = 16 << 20;
/// The pause after a checkpoint is this many times as long as the checkpoint took.
pub(super) const PAUSE_FACTOR: u64 = 20;
/// The minimum pause before a checkpoint that only retention needs.
pub(super) const RETENTION_PAUSE_MS: u64 = 1000;
/// How long a leader waits for the records in its snapshot of the streams to be committed.
const COMMIT_WAIT: Duration = Duration::from_secs(1);

/// When the next checkpoint is due.
pub(super) struct Checkpoints {
    clock: Clock,
    schedule: CheckpointSchedule,
    /// The LSN of the latest checkpoint, if it is the first checkpoint in the newest segment.
    first_in_segment: Option<Lsn>,
    /// Whether retention waits for a checkpoint of all committed records.
    is_requested: bool,
    /// Whether the log has grown enough for a checkpoint that nothing waits for.
    is_affordable: bool,
}

impl Default for Checkpoints {
    fn default() -> Checkpoints {
        Checkpoints {
            clock: Clock::start(),
            schedule: CheckpointSchedule::by_bytes(CHECKPOINT_BYTES, PAUSE_FACTOR),
            first_in_segment: None,
            is_requested: false,
            is_affordable: true,
        }
    }
}

/// The result of an attempt to take a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    /// The tables are saved, are empty, or have a newer checkpoint.
    Done,
    /// The tables could not be saved at this moment.
    Postponed,
    /// The disk has refused the checkpoint, for example because it is full.
    Refused,
    /// Another error has occurred. The attempt is not retried: the next checkpoint replaces it.
    Failed,
}

impl Tables {
    /// Takes a checkpoint if one is due. Returns the time until the next one.
    pub(super) fn checkpoint_if_due(&mut self, log: &Log) -> Duration {
        let replica = log.replica();
        let durable = replica.durable_place();
        // The durable end of the log as one byte position, by which the schedule measures growth.
        let log_bytes = durable.segment * log.site.config.engine.segment_bytes + durable.offset;
        let started_ms = self.checkpoints.clock.now_ms();

        // `drop_dead` removes old segments whose records were all deleted from their streams. It
        // returns the interval at which it needs checkpoints, if any.
        let interval = log.streams.get().and_then(ReplicaStreams::drop_dead);
        self.checkpoints.schedule.set_interval(interval);
        self.checkpoints.is_requested = replica.log().needs_checkpoint();
        let is_affordable = replica.log().can_afford_checkpoint();
        self.checkpoints.is_affordable = is_affordable;
        self.checkpoints.schedule.set_bytes(is_affordable.then_some(CHECKPOINT_BYTES));

        if self.next_checkpoint_in(log_bytes) == Duration::ZERO {
            log.jobs().set_pause(Job::Checkpoint, 0);
            let attempt = self.take_checkpoint(log);
            let ended_ms = self.checkpoints.clock.now_ms();
            let is_accepted = attempt != Attempt::Refused;
            self.checkpoints.schedule.note(log_bytes, started_ms, ended_ms, is_accepted);
        } else if self.checkpoints.schedule.pause_ms(RETENTION_PAUSE_MS, started_ms) == 0 {
            // Nothing is due, not even the retry of a failed checkpoint.
            log.jobs().finish_round(Job::Checkpoint);
        }
        let due_in = self.next_checkpoint_in(log_bytes);
        log.jobs().set_pause(Job::Checkpoint, in_ms(due_in));
        due_in
    }

    /// Takes the final checkpoints, so that the next start reads little of the log.
    pub(super) fn save_at_shutdown(&mut self, log: &Log) {
        if self.apply_committed(log).is_err() {
            return;
        }
        // An error is harmless here: the next start only has to replay more of the log.
        let _ = self.update_streams(log);
        if !log.has_streams() {
            save(log, None, self.producers_at_segment.as_ref());
        }
        if log.streams.get().is_none_or(ReplicaStreams::needs_final_checkpoint) {
            self.checkpoint_both_tables(log);
        }
        if let Some(streams) = log.streams.get() {
            // After an error, the next start indexes these batches again.
            let _ = streams.save_index();
        }
    }

    fn take_checkpoint(&mut self, log: &Log) -> Attempt {
        let Some(at_segment) = self.producers_at_segment.take() else {
            self.checkpoints.first_in_segment = None;
            return self.checkpoint_both_tables(log);
        };
        let attempt = if log.has_streams() {
            // No copy of the table of streams was kept at the start of the segment, so save the
            // current state of both tables instead.
            self.checkpoints.first_in_segment = self.producers.as_ref().map(ProducerTable::end_lsn);
            self.checkpoint_both_tables(log)
        } else {
            self.checkpoints.first_in_segment = Some(at_segment.end_lsn());
            save(log, None, Some(&at_segment))
        };
        if matches!(attempt, Attempt::Postponed | Attempt::Refused) {
            self.producers_at_segment = Some(at_segment);
        }
        attempt
    }

    /// Takes a checkpoint of both tables as they are now.
    fn checkpoint_both_tables(&mut self, log: &Log) -> Attempt {
        let Some(streams) = log.streams.get() else {
            if log.has_streams() {
                // The table of streams is not loaded, and a checkpoint without that table would
                // lose the streams.
                return Attempt::Postponed;
            }
            return save(log, None, self.producers.as_ref());
        };

        // On a leader, the table of streams includes records that are not committed yet, so wait
        // for their commit (SAVED-TABLES-1).
        let snapshot = streams.begin_saving();
        let deadline = Instant::now() + COMMIT_WAIT;
        while log.committed_lsn() < snapshot.lsn() {
            if log.led() != self.leader_epoch {
                return Attempt::Postponed;
            }
            if Instant::now() > deadline {
                let error = "the newest records are not committed in time: check the followers";
                log.jobs().record_error(Job::Checkpoint, error);
                return Attempt::Postponed;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        if !streams.may_save(&snapshot) || self.apply_committed(log).is_err() {
            return Attempt::Postponed;
        }
        save(log, Some(&snapshot), self.producers.as_ref())
    }

    /// The time until the next checkpoint, for a log of this length. [`Duration::MAX`] if none is
    /// needed.
    fn next_checkpoint_in(&self, log_bytes: u64) -> Duration {
        let Checkpoints { clock, schedule, first_in_segment, is_requested, is_affordable } =
            &self.checkpoints;
        let now_ms = clock.now_ms();
        let regular_ms = schedule.due_in_ms(log_bytes, now_ms);

        // The two checkpoints that retention needs, as described at the top of this file.
        let needs_checkpoint_at_segment = self.producers_at_segment.is_some();
        let needs_checkpoint_after_segment = match (first_in_segment, &self.producers) {
            (Some(first_lsn), Some(table)) => table.end_lsn() > *first_lsn,
            _ => false,
        };
        let is_due_for_segment =
            *is_affordable && (needs_checkpoint_at_segment || needs_checkpoint_after_segment);
        let retention_ms = (is_due_for_segment || *is_requested)
            .then(|| schedule.pause_ms(RETENTION_PAUSE_MS, now_ms));

        let earliest_ms = [regular_ms, retention_ms].into_iter().flatten().min();
        earliest_ms.map_or(Duration::MAX, Duration::from_millis)
    }
}

/// Writes a checkpoint, unless the tables are empty.
fn save(
    log: &Log,
    streams: Option<&SavedStreams<'_>>,
    producers: Option<&ProducerTable>,
) -> Attempt {
    let Some(producers) = producers else { return Attempt::Done };
    // The checkpoint gets the lower LSN of the two tables.
    let lsn = streams.map_or(Lsn::MAX, SavedStreams::lsn).min(producers.end_lsn());
    if lsn <= Lsn::FIRST {
        return Attempt::Done;
    }
    let encoded_producers = encode(producers);
    let result = log.engine().checkpoint_unless_taken(lsn, |out| {
        if let Some(streams) = streams {
            streams.write(out)?;
        }
        out.write_all(&encoded_producers)
    });
    // `Outdated` means that a newer checkpoint exists.
    if !matches!(result, Err(ChangeError::Outdated { .. })) {
        log.jobs().record_round(Job::Checkpoint, &result);
    }
    match result {
        Ok(()) | Err(ChangeError::Outdated { .. }) => Attempt::Done,
        Err(ChangeError::NotTaken(_)) => Attempt::Refused,
        Err(_) => Attempt::Failed,
    }
}
