//! The cleaner: removes the records that a later record with the same key has superseded, from the
//! streams that ask for it.
//!
//! Only the leader compares keys. It logs the sequence numbers to remove, so a node that was away
//! cannot bring a deleted key back. `schedule` picks a stream. A `pass` reads it twice (`reader`),
//! with a `key_map`. `removal` checks the result, and proposes its operations one by one.
//!
//! A hole is a range of sequence numbers whose records were removed. The table of streams stores
//! all holes.
//!
//! Crash: a pass is not resumed. Each prefix of its operations leaves every key its last value.
//! Bounds: 30 MiB for the map, 20 MiB for the ranges to remove, and one batch. After the reads, up
//! to 60 MiB for a second version of the holes take the place of the map.
//! Threads: any one. A step may read the disk, but waits for no commit and no clock.

mod key_map;
mod pass;
mod reader;
pub(super) mod removal;
mod schedule;

use std::fmt::Display;
use std::io;

use self::pass::Pass;
use self::schedule::{Outcome, Schedule, Turn, Urgency};
use super::error::StreamError;
use super::replica_streams::ReplicaStreams;
use super::retention::expiry::DueOperation;
use super::table::StreamTable;
use crate::Lsn;
use crate::error::IoFailure;
use crate::jobs::Job;

/// The limit for the encoded holes of a log, which each checkpoint contains.
const HOLE_BYTES_MAX: usize = 32 << 20;
/// A pass pauses for its rate limit only after it has read the bytes that this time allows.
const RATE_WINDOW_MS: u64 = 50;

/// What a step has done, or what the caller must do before the next one.
#[derive(Debug)]
pub enum CleaningStep {
    /// The next step can follow at once.
    Worked,
    /// Pass this to [`ReplicaStreams::try_submit_due`]. Steps return it until it is appended.
    Submit(DueOperation),
    /// Records that are in flight have to be committed.
    AwaitCommit,
    /// The pass has read faster than its rate limit allows.
    Pause {
        /// The time until it goes on.
        ms: u64,
    },
    /// The pass has ended, and its operations are committed.
    Done {
        /// The number of records that it has removed.
        removed_records: u64,
    },
    /// The pass has ended early, because its stream or the leader has changed, or expiry is paused.
    Cancelled,
    /// No stream is due, or this replica does not lead.
    Idle,
}

/// The sizes with which a cleaner works. Tests make them small.
#[derive(Clone, Copy, Debug)]
pub struct CleaningLimits {
    /// The keys that one pass maps.
    pub keys_max: usize,
    /// The records that one step reads.
    pub records_per_step: usize,
    /// The ranges in one operation, unless its length limits them first.
    pub ranges_per_operation: usize,
    /// A stream with no more new records than this is due only daily.
    pub due_records_min: u64,
    /// No pass grows the encoded holes of the log beyond this length.
    pub hole_bytes_max: usize,
    /// A pass collects no further ranges once their encoding exceeds this length.
    pub range_bytes_max: usize,
    /// Whether passes begin without a request.
    pub is_scheduled: bool,
}

impl Default for CleaningLimits {
    fn default() -> CleaningLimits {
        CleaningLimits {
            // This leaves space for the batches that a server's threads keep in their heaps.
            keys_max: 1 << 20,
            records_per_step: 1024,
            ranges_per_operation: usize::MAX,
            due_records_min: 1000,
            hole_bytes_max: HOLE_BYTES_MAX,
            range_bytes_max: 16 << 20,
            is_scheduled: true,
        }
    }
}

/// Runs the passes of one log, one at a time.
#[derive(Debug, Default)]
pub struct Cleaner {
    pub(super) limits: CleaningLimits,
    schedule: Schedule,
    running: Option<Running>,
}

/// The stream whose turn it is. Times come from `Disk::elapsed_ms`.
#[derive(Debug)]
struct Running {
    turn: Turn,
    /// `None` before the first step.
    pass: Option<Pass>,
    /// The time in steps, and in pauses for the rate.
    spent_ms: u64,
    /// The start of the period over which the read rate is measured. If it is in the future, the
    /// pass pauses until then.
    window_ms: u64,
    /// The bytes that the pass had read before that window, which the rate limit has accounted for.
    paced_bytes: u64,
}

impl Cleaner {
    /// A cleaner with other limits than the default ones.
    #[must_use]
    pub fn new(limits: CleaningLimits) -> Cleaner {
        Cleaner { limits, ..Cleaner::default() }
    }

    /// Whether the next step belongs to a pass. A pass needs no memory before its first step.
    #[must_use]
    pub fn has_pass(&self) -> bool {
        self.running.is_some()
    }

    /// After [`CleaningStep::Idle`], the time until another step may find work.
    #[must_use]
    pub fn idle_ms(&self, streams: &ReplicaStreams) -> u64 {
        self.schedule.next_ms().saturating_sub(elapsed_ms(streams))
    }

    /// Replaces the running pass with one over this stream, whether or not it is due.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::info`].
    pub fn request(&mut self, streams: &ReplicaStreams, name: &str) -> Result<(), StreamError> {
        let id = streams.streams.lock().table.find(name)?.id;
        self.running = Some(Running::new(Turn { id, urgency: Urgency::Requested }, streams));
        Ok(())
    }

    /// Does a bounded amount of work.
    ///
    /// # Errors
    /// The pass has failed, which [`Log::jobs`](crate::Log::jobs) reports. Further steps go on with
    /// other streams.
    pub fn step(&mut self, streams: &ReplicaStreams) -> Result<CleaningStep, StreamError> {
        let Some(running) = &mut self.running else {
            self.schedule.end_pauses_if_full(streams);
            if !self.limits.is_scheduled || self.idle_ms(streams) > 0 {
                return Ok(CleaningStep::Idle);
            }
            let turn = self.schedule.advance(streams, self.limits.due_records_min);
            self.running = turn.map(|turn| Running::new(turn, streams));
            let is_idle = !self.has_pass() && self.idle_ms(streams) > 0;
            return Ok(if is_idle { CleaningStep::Idle } else { CleaningStep::Worked });
        };
        streams.log.shared().jobs.record_progress(Job::KeyCleaning);
        let result = running.step(streams, self.limits);
        let is_partial = running.pass.as_ref().is_some_and(|pass| pass.is_partial);
        match &result {
            Ok(CleaningStep::Done { .. }) => self.finish(streams, Outcome::Done { is_partial }),
            Ok(CleaningStep::Cancelled) => self.finish(streams, Outcome::Cancelled),
            Ok(_) => {}
            Err(error) => self.abandon(streams, error),
        }
        result
    }

    /// Ends the running pass as failed, because the caller cannot do what a step asks for.
    pub fn abandon(&mut self, streams: &ReplicaStreams, reason: &dyn Display) {
        let pass = self.running.as_ref().and_then(|running| running.pass.as_ref());
        let is_lasting = pass.is_some_and(|pass| pass.has_too_many_holes);
        self.finish(streams, Outcome::Failed { reason: reason.to_string(), is_lasting });
    }

    /// Whether the last pass over this stream has reached a memory limit, and so has left work for
    /// another pass.
    pub(super) fn is_unfinished(&self, id: Lsn) -> bool {
        self.schedule.unfinished.contains(&id)
    }

    fn finish(&mut self, streams: &ReplicaStreams, outcome: Outcome) {
        if let Some(Running { turn, spent_ms, .. }) = self.running.take() {
            self.schedule.finish_turn(streams, turn, spent_ms, outcome);
        }
    }
}

impl Running {
    fn new(turn: Turn, streams: &ReplicaStreams) -> Running {
        Running { turn, pass: None, spent_ms: 0, window_ms: elapsed_ms(streams), paced_bytes: 0 }
    }

    fn step(
        &mut self,
        streams: &ReplicaStreams,
        limits: CleaningLimits,
    ) -> Result<CleaningStep, StreamError> {
        let started_ms = elapsed_ms(streams);
        if started_ms < self.window_ms {
            return Ok(CleaningStep::Pause { ms: self.window_ms - started_ms });
        }
        let Some(pass) = &mut self.pass else {
            self.pass = Pass::begin(streams, self.turn.id, limits)?;
            let has_begun = self.pass.is_some();
            return Ok(if has_begun { CleaningStep::Worked } else { CleaningStep::Cancelled });
        };
        let result = pass.step(streams);

        let mut ended_ms = elapsed_ms(streams);
        let rate = streams.log.shared().config.scrub_bytes_per_second;
        let owed_ms = ((pass.read_bytes - self.paced_bytes) * 1000).checked_div(rate).unwrap_or(0);
        if owed_ms >= RATE_WINDOW_MS && self.turn.urgency != Urgency::Requested {
            ended_ms = ended_ms.max(self.window_ms + owed_ms);
            self.window_ms = ended_ms;
            self.paced_bytes = pass.read_bytes;
        }
        self.spent_ms += ended_ms - started_ms;
        result
    }
}

impl ReplicaStreams {
    /// Whether some stream keeps only the last record of each key, and so needs a [`Cleaner`].
    #[must_use]
    pub fn has_keyed_streams(&self) -> bool {
        self.streams.with_table(StreamTable::has_keyed_streams)
    }
}

fn elapsed_ms(streams: &ReplicaStreams) -> u64 {
    streams.log.shared().disk.elapsed_ms()
}

/// The error for records that are not removed, although they could be read.
fn cannot_remove(reason: impl Into<String>) -> StreamError {
    let reason: String = reason.into();
    IoFailure::new("remove", "records by key", io::Error::other(reason)).into()
}

/// The error for a failed check of what this process has computed.
fn inconsistency(what: &str) -> StreamError {
    cannot_remove(format!("{what}. If this recurs, check the memory of this machine"))
}
