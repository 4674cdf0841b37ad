//! Decides which stream the cleaner visits next, and reports to the jobs of the log.
//!
//! The cleaner does compaction by key: a pass over a stream removes the records that later ones
//! with the same key have replaced. A record is new until a pass has seen it, and is left alone
//! while it is younger than the stream's `lag_seconds`.
//!
//! Two rounds go through the streams that have this compaction, in the order of their ids, and
//! alternate. `doubled` finds the streams that have doubled since their last pass. `daily` finds
//! those with any new record after a day, those whose tombstones can go, and those with the rest of
//! a burst of appends.
//!
//! Invariants, with tests in tests/streams/cleaning.rs
//!  TURNS-1. A round gives each stream at most one pass, so no busy or failing one starves others.
//!  TURNS-2. Daily passes take at most 1/20 of the time, unless one takes over 3 minutes.
//!  TURNS-3. A pass of `doubled` may run in the middle of a burst of appends. So the stream gets
//!     one further pass, within the time of TURNS-2, once it is quiet and all its records are
//!     beyond the lag.
//!  TURNS-4. A new leader begins with the small streams, so that frequent restarts do not starve
//!     them behind a pass that never ends. Its first round takes those that it can read in a
//!     second, and each further round doubles that size.
//!  TURNS-5. All pauses end when the disk becomes full, and none follows a successful pass then.
//!     Failed passes and rounds without work keep theirs, so a disk that stays full causes no load.
//!
//! Bounds: an id and a time for each stream that has failed, and an id for each one that awaits a
//! further pass. A new leader knows none of them. Times come from `Disk::elapsed_ms`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::elapsed_ms;
use super::pass::first_new;
use crate::jobs::Job;
use crate::streams::error::StreamError;
use crate::streams::operation::options::KeyOptions;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::retention::expiry::ages::Ages;
use crate::streams::table::Stream;
use crate::{Epoch, Lsn};

const DAY_SECONDS: u64 = 24 * 3600;
/// A burst has ended when its stream has had no append for this time.
const QUIET_SECONDS: u64 = 5;
const ROUND_PAUSE_MS_MIN: u64 = 1000;
const ROUND_PAUSE_MS_MAX: u64 = 300_000;
/// What each stream and each search of the index adds to the pause after its round. A million idle
/// streams are visited once a minute.
const PAUSE_PER_STREAM_US: u64 = 60;
const PAUSE_PER_SEARCH_US: u64 = 5000;
/// The pause after a daily or failed pass is this many times as long as the pass took.
const PAUSE_FACTOR: u64 = 19;
/// The longest such pause, because a stall of the disk or the machine may have prolonged the pass.
const PASS_PAUSE_MS_MAX: u64 = 3600 * 1000;
/// The shortest time before a stream whose pass has failed gets another one.
const RETRY_MS_MIN: u64 = 5000;
const STREAMS_PER_STEP: usize = 1024;
/// The read rate that TURNS-4 assumes if passes have no rate limit.
const UNLIMITED_BYTES_PER_SECOND: u64 = 64 << 20;

/// Why a stream gets a pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Urgency {
    /// A caller has asked for it.
    Requested,
    /// The stream has more new records than its last pass has kept.
    Doubled,
    /// The further pass of TURNS-3.
    AfterBurst,
    #[default]
    Daily,
}

/// A stream that gets a pass now.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    pub(super) id: Lsn,
    pub(super) urgency: Urgency,
}

/// How a pass has ended.
pub(super) enum Outcome {
    Done { is_partial: bool },
    Cancelled,
    Failed { reason: String, is_lasting: bool },
}

/// The progress of both rounds, and what they remember of earlier passes.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    doubled: Round,
    daily: Round,
    /// The number of rounds for doubled streams that this leader has begun (TURNS-4).
    begun_rounds: u32,
    /// The round that has advanced last.
    last: Urgency,
    /// The streams that stay due, because their last pass has stopped at its limit of keys or of
    /// ranges to remove.
    pub(super) unfinished: BTreeSet<Lsn>,
    /// The streams that await the further pass of TURNS-3.
    bursts: BTreeSet<Lsn>,
    /// When each stream whose last pass has failed is due again.
    retries_ms: BTreeMap<Lsn, u64>,
    /// The newest failure, until its stream recovers.
    failure: Option<Failure>,
    /// Whether the disk was full before the last step between two passes (TURNS-5).
    was_disk_full: bool,
}

#[derive(Debug)]
struct Failure {
    id: Lsn,
    reason: String,
}

/// One walk through the streams, which pauses after its last one.
#[derive(Debug, Default)]
struct Round {
    /// The round begins or goes on at this time.
    next_ms: u64,
    /// `None` until the round needs them.
    ages: Option<Ages>,
    /// The next streams to examine, and the id after them.
    candidates: VecDeque<Candidate>,
    next_id: Lsn,
    /// Streams from this id on were created during the round, and wait for the next one.
    end_id: Lsn,
    /// When the round found its first due stream. Each later one may have waited since then.
    due_since_ms: Option<u64>,
    /// The pause after this round. It grows with the work that the round does.
    pause_us: u64,
}

/// What the table says about a stream.
#[derive(Debug)]
struct Candidate {
    id: Lsn,
    options: KeyOptions,
    /// The sequence number of the first record that no pass has seen.
    first_new: u64,
    /// The first record in an open transaction, or else the end of the stream. A pass stops there.
    stable_end: u64,
    /// The records that earlier passes have kept.
    kept_records: u64,
    bytes: u64,
    last_lsn: Lsn,
    /// The LSN of the last pass, or else of the stream's creation.
    cleaned_lsn: Lsn,
    /// The LSN at which the timer for the stream's kept tombstones has started, if it runs.
    dated_lsn: Option<Lsn>,
}

impl Candidate {
    fn of(stream: &Stream) -> Option<Candidate> {
        let old = stream.first_sequence..first_new(stream);
        Some(Candidate {
            id: stream.id,
            options: stream.options().keys?,
            first_new: old.end,
            stable_end: stream.stable_end(),
            kept_records: old.end - old.start - stream.holes().count_in(&old),
            bytes: stream.bytes,
            last_lsn: stream.last_lsn,
            cleaned_lsn: stream.cleaned().map_or(stream.id, |cleaned| cleaned.lsn),
            dated_lsn: stream.dated().map(|dated| dated.lsn),
        })
    }
}

impl Round {
    /// Takes the next streams from the table.
    fn refill(&mut self, streams: &ReplicaStreams) {
        let live = streams.streams.lock();
        if self.end_id == Lsn::NONE {
            self.end_id = live.table.end_lsn();
        }
        let keyed = live.table.keyed_from(self.next_id).take(STREAMS_PER_STEP);
        for stream in keyed.take_while(|stream| stream.id < self.end_id) {
            self.candidates.extend(Candidate::of(stream));
            self.next_id = stream.id.next();
            self.pause_us += PAUSE_PER_STREAM_US;
        }
    }

    /// Whether the record at `lsn` is at least this old. The round keeps the ages that it looks up.
    fn is_older(
        &mut self,
        streams: &ReplicaStreams,
        lsn: Lsn,
        seconds: u64,
    ) -> Result<bool, StreamError> {
        let ages = self.ages.get_or_insert_with(|| streams.retention.ages());
        Ok(ages.is_older(&streams.streams, lsn, seconds)?)
    }

    /// Whether a stream has more than `count` new records beyond its lag.
    fn has_more_than(
        &mut self,
        streams: &ReplicaStreams,
        candidate: &Candidate,
        count: u64,
    ) -> Result<bool, StreamError> {
        let sequence = candidate.first_new.saturating_add(count);
        if sequence >= candidate.stable_end {
            return Ok(false);
        }
        let lag_seconds = candidate.options.lag_seconds;
        if self.is_older(streams, candidate.last_lsn, lag_seconds)? {
            return Ok(true);
        }
        let committed = streams.streams.committed_streams(&[candidate.id]).pop();
        let Some(stream) = committed.filter(|stream| sequence < stream.next_sequence) else {
            return Ok(false);
        };
        self.pause_us += PAUSE_PER_SEARCH_US;
        let lsn = streams.streams.batch_lsn_of(&stream, stream.holes().next_kept(sequence))?;
        self.is_older(streams, lsn, lag_seconds)
    }

    /// Whether appends have ceased, and all records are beyond the lag. False if that is unknown.
    fn is_quiet(&mut self, streams: &ReplicaStreams, candidate: &Candidate) -> bool {
        let seconds = candidate.options.lag_seconds.max(QUIET_SECONDS);
        self.is_older(streams, candidate.last_lsn, seconds).unwrap_or(false)
    }

    /// Whether tombstones can go, or the stream has new records and had its last pass a day ago.
    fn is_due_daily(
        &mut self,
        streams: &ReplicaStreams,
        candidate: &Candidate,
    ) -> Result<bool, StreamError> {
        if let Some(lsn) = candidate.dated_lsn
            && self.is_older(streams, lsn, candidate.options.tombstone_seconds)?
        {
            return Ok(true);
        }
        Ok(candidate.first_new < candidate.stable_end
            && self.is_older(streams, candidate.cleaned_lsn, DAY_SECONDS)?
            && self.has_more_than(streams, candidate, 0)?)
    }

    fn end(&mut self, now_ms: u64) {
        let pause_ms = (self.pause_us / 1000).clamp(ROUND_PAUSE_MS_MIN, ROUND_PAUSE_MS_MAX);
        *self = Round { next_ms: now_ms + pause_ms, ..Round::default() };
    }
}

impl Schedule {
    /// When [`Schedule::advance`] is due.
    pub(super) fn next_ms(&self) -> u64 {
        self.doubled.next_ms.min(self.daily.next_ms)
    }

    /// Makes both rounds due at once if the disk has just become full (TURNS-5).
    pub(super) fn end_pauses_if_full(&mut self, streams: &ReplicaStreams) {
        let is_full = is_disk_full(streams);
        if is_full && !self.was_disk_full {
            self.doubled.next_ms = 0;
            self.daily.next_ms = 0;
        }
        self.was_disk_full = is_full;
    }

    /// Examines up to [`STREAMS_PER_STEP`] streams, and returns the first one that is due.
    pub(super) fn advance(&mut self, streams: &ReplicaStreams, records_min: u64) -> Option<Turn> {
        let jobs = &streams.log.shared().jobs;
        let mut turn = None;
        if can_clean(streams) {
            jobs.record_progress(Job::KeyCleaning);
            turn = self.find_due(streams, records_min);
        } else {
            jobs.turn_off(Job::KeyCleaning);
            *self = Schedule { was_disk_full: self.was_disk_full, ..Schedule::default() };
            let now_ms = elapsed_ms(streams);
            self.doubled.end(now_ms);
            self.daily.end(now_ms);
        }
        let since_ms = self.doubled.due_since_ms.into_iter().chain(self.daily.due_since_ms).min();
        streams.retention.expiry.lock().cleaning_due_since_ms = since_ms;
        turn
    }

    /// Advances the round whose turn it is, up to its next due stream.
    fn find_due(&mut self, streams: &ReplicaStreams, records_min: u64) -> Option<Turn> {
        let now_ms = elapsed_ms(streams);
        let is_daily = self.daily.next_ms <= now_ms
            && (self.last == Urgency::Doubled || self.doubled.next_ms > now_ms);
        self.last = if is_daily { Urgency::Daily } else { Urgency::Doubled };
        if !is_daily && self.doubled.end_id == Lsn::NONE {
            self.begun_rounds = self.begun_rounds.saturating_add(1);
        }
        let bytes_max = self.stream_bytes_max(streams);
        let round = if is_daily { &mut self.daily } else { &mut self.doubled };
        if round.candidates.is_empty() {
            round.refill(streams);
        }
        if round.candidates.is_empty() {
            if round.due_since_ms.is_some() && is_disk_full(streams) {
                // Its passes may have left work for the next round.
                round.pause_us = 0;
            }
            round.end(now_ms);
            if !is_daily {
                self.report_round(streams);
            }
            return None;
        }

        while let Some(candidate) = round.candidates.pop_front() {
            if candidate.bytes > bytes_max {
                continue;
            }
            let id = candidate.id;
            let has_burst = is_daily && self.bursts.contains(&id) && !self.unfinished.contains(&id);
            let mut urgency = self.last;
            if has_burst && round.is_quiet(streams, &candidate) {
                if candidate.first_new < candidate.stable_end {
                    urgency = Urgency::AfterBurst;
                } else {
                    self.bursts.remove(&id);
                }
            }
            let is_due = match self.retries_ms.get(&id) {
                Some(retry_ms) => Ok(!is_daily && *retry_ms <= now_ms),
                None if urgency == Urgency::AfterBurst => Ok(true),
                None if is_daily => round.is_due_daily(streams, &candidate),
                None if self.unfinished.contains(&id) => Ok(true),
                None => {
                    let count = candidate.kept_records.max(records_min);
                    round.has_more_than(streams, &candidate, count)
                }
            };
            // After an error the stream counts as due: its pass meets the same error, and reports
            // it.
            if is_due.unwrap_or(true) {
                round.due_since_ms.get_or_insert(now_ms);
                return Some(Turn { id, urgency });
            }
        }
        None
    }

    /// The size of the largest stream that gets a pass now. It doubles with each round (TURNS-4).
    fn stream_bytes_max(&self, streams: &ReplicaStreams) -> u64 {
        let rate = match streams.log.shared().config.scrub_bytes_per_second {
            0 => UNLIMITED_BYTES_PER_SECOND,
            rate => rate,
        };
        rate.saturating_mul(2_u64.saturating_pow(self.begun_rounds.saturating_sub(1)))
    }

    /// Records how a pass has ended, and what follows for the next ones.
    pub(super) fn finish_turn(
        &mut self,
        streams: &ReplicaStreams,
        turn: Turn,
        spent_ms: u64,
        outcome: Outcome,
    ) {
        let id = turn.id;
        let now_ms = elapsed_ms(streams);
        let pause_ms = spent_ms.saturating_mul(PAUSE_FACTOR).min(PASS_PAUSE_MS_MAX);
        let is_hurried = matches!(outcome, Outcome::Done { .. }) && is_disk_full(streams);
        if matches!(turn.urgency, Urgency::Daily | Urgency::AfterBurst) && !is_hurried {
            self.daily.next_ms = now_ms.saturating_add(pause_ms);
        }
        // What the rounds have noted about this stream is outdated.
        for round in [&mut self.doubled, &mut self.daily] {
            round.candidates.retain(|candidate| candidate.id != id);
        }
        match outcome {
            Outcome::Done { is_partial } => {
                self.retries_ms.remove(&id);
                if turn.urgency == Urgency::AfterBurst {
                    self.bursts.remove(&id);
                } else if turn.urgency == Urgency::Doubled && !self.unfinished.contains(&id) {
                    self.bursts.insert(id);
                }
                if is_partial {
                    self.unfinished.insert(id);
                } else {
                    self.unfinished.remove(&id);
                }
            }
            Outcome::Cancelled => {}
            Outcome::Failed { reason, is_lasting } => {
                let day_ms = DAY_SECONDS * 1000;
                let pause_ms = if is_lasting { day_ms } else { pause_ms };
                self.retries_ms.insert(id, now_ms + pause_ms.clamp(RETRY_MS_MIN, day_ms));
                report_failure(streams, id, &reason);
                self.failure = Some(Failure { id, reason });
            }
        }
    }

    /// Reports the end of a round to the jobs of the log, as a failure while any stream waits for
    /// its retry. Also forgets the streams that no longer have compaction by key.
    fn report_round(&mut self, streams: &ReplicaStreams) {
        let is_keyed = |id: &Lsn| streams.streams.with_table(|table| table.is_keyed(*id));
        self.unfinished.retain(is_keyed);
        self.bursts.retain(is_keyed);
        self.retries_ms.retain(|id, _| is_keyed(id));
        self.failure.take_if(|failure| !self.retries_ms.contains_key(&failure.id));
        if let Some(Failure { id, reason }) = &self.failure {
            report_failure(streams, *id, reason);
        } else if let Some(id) = self.retries_ms.keys().next() {
            report_failure(streams, *id, "its last pass has failed, and will be retried");
        }
        streams.log.shared().jobs.finish_round(Job::KeyCleaning);
    }
}

fn is_disk_full(streams: &ReplicaStreams) -> bool {
    streams.log.shared().space.is_full()
}

/// Only a leader cleans, and not while a loss is unaccepted or expiry is paused.
fn can_clean(streams: &ReplicaStreams) -> bool {
    let live = streams.streams.lock();
    let has_work = live.leader_epoch() != Epoch::NONE
        && live.table.has_keyed_streams()
        && live.table.first_lost_lsn().is_none();
    drop(live);
    if !has_work {
        return false;
    }
    let (is_expiry_on, _) = streams.expires();
    is_expiry_on
}

fn report_failure(streams: &ReplicaStreams, id: Lsn, reason: &str) {
    let name = streams.streams.with_table(|table| Some(table.find_by_id(id)?.name.to_string()));
    if let Some(name) = name {
        let error = format!("stream {name:?}: {reason}");
        streams.log.shared().jobs.record_error(Job::KeyCleaning, error);
    }
}
