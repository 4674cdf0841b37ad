//! Finds the trims and deletions that are due. Each round visits all streams with limits in the
//! order of their ids, in one or more *scans*.
//!
//! Invariants, with tests in tests/streams/retention.rs
//!  EXPIRY-5. A trim covers only records that were committed when it was computed, and only
//!     committed records count for a size limit.
//!  EXPIRY-6. Each round reaches every stream, however many others are due or cannot be read.
//!  EXPIRY-9. On a full disk, a round runs without pauses. If the disk stays full, such rounds take
//!     at most a fifth of the time, unless they measure a stream. The others keep their pauses.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::ages::{Ages, DroppedUses};
use super::due::{Basis, Decision, DueOperation, Limit};
use super::measurement::{MeasuredLimit, Measurement, sampled_trim_point};
use crate::Lsn;
use crate::jobs::Job;
use crate::streams::error::StreamError;
use crate::streams::retention::StreamRetention;
use crate::streams::shared::timeline_of;
use crate::streams::table::{Expiry, Stream};

/// The time from the last scan of a round to the next round, and the longest pause within a round.
const ROUND_INTERVAL_MS: u64 = 1000;
/// The pause after a scan is this many times as long as that scan took.
const PAUSE_FACTOR: u64 = 4;
/// One scan ends after this many streams that may need an operation.
const CANDIDATES_MAX: usize = 1000;
/// A round without pauses returns its operations when it has this many.
const HURRIED_DECISIONS_MAX: usize = 1 << 16;
/// After this time, a scan reads only one more batch for each [`Measurement`].
const MEASURING_MS_MAX: u64 = ROUND_INTERVAL_MS / (1 + PAUSE_FACTOR);
/// The number of streams that are cloned while the table stays locked.
const CLONES_PER_LOCK: usize = 64;

/// What the settings of all streams require at one moment.
#[derive(Debug)]
pub struct AllDue {
    /// The operations to append, in this order.
    pub operations: Vec<DueOperation>,
    /// The error of the last stream that was left out, because it could not be read.
    pub search_error: Option<StreamError>,
}

/// The progress of one round.
#[derive(Debug)]
pub(super) struct Round {
    basis: Arc<Basis>,
    /// The id at which the next scan begins. `None` once the round is complete.
    next_id: Option<Lsn>,
    /// Streams from this id on were created during the round, and wait for the next one.
    end_id: Lsn,
    /// The decisions that the caller has not taken yet.
    decisions: Vec<Decision>,
    /// The last failure that made the round leave out a stream.
    error: Option<StreamError>,
    /// The time of its scans on a full disk (EXPIRY-9).
    hurried_ms: u64,
}

impl Round {
    fn take_operations(&mut self) -> Vec<DueOperation> {
        let with_basis = |decision| DueOperation { basis: Arc::clone(&self.basis), decision };
        self.decisions.drain(..).map(with_basis).collect()
    }
}

impl StreamRetention {
    /// Runs the next scan if it is due, and returns its operations.
    pub(in crate::streams) fn due(&self) -> Vec<DueOperation> {
        let epoch = self.streams.lock().leader_epoch();
        let reading = self.read_clocks();
        let mut state = self.expiry.lock();
        state.clock.handle_reading(reading);
        if !state.deferred.is_empty() {
            // This is no progress, so the job becomes overdue if the log never has capacity.
            return std::mem::take(&mut state.deferred);
        }
        if reading.elapsed_ms < state.next_scan_ms {
            return Vec::new();
        }
        // Keeps other threads from scanning at the same time.
        state.next_scan_ms = reading.elapsed_ms + ROUND_INTERVAL_MS;
        let unfinished = state.round.take().filter(|round| round.basis.epoch == epoch);
        let shared = self.log.shared();
        let is_hurried = shared.space.is_full() && reading.elapsed_ms >= state.next_hurry_ms;
        drop(state);

        let mut round = unfinished.unwrap_or_else(|| self.begin_round());
        if is_hurried {
            self.scan_without_pauses(&mut round, reading.elapsed_ms);
        } else {
            self.scan(&mut round, MEASURING_MS_MAX);
        }
        let operations = round.take_operations();

        // A round that waits for the backup, `all_due`, handles the cold records.
        if let Some(error) = round.error.take().filter(|error| !error.is_cold_miss()) {
            shared.jobs.record_error(Job::StreamRetention, error);
        }
        if round.next_id.is_none() {
            shared.jobs.finish_round(Job::StreamRetention);
        } else {
            shared.jobs.record_progress(Job::StreamRetention);
            let ended_ms = shared.disk.elapsed_ms();
            let pause_factor = if is_hurried { 0 } else { PAUSE_FACTOR };
            let pause_ms = pause_factor * (ended_ms - reading.elapsed_ms);
            let mut state = self.expiry.lock();
            state.next_scan_ms = ended_ms + pause_ms.min(ROUND_INTERVAL_MS);
            state.round = Some(round);
        }
        operations
    }

    /// Runs scan after scan, to free a full disk (EXPIRY-9). Returns after a second, so that the
    /// aborts of transactions do not wait.
    fn scan_without_pauses(&self, round: &mut Round, started_ms: u64) {
        let disk = &self.log.shared().disk;
        let deadline_ms = started_ms + ROUND_INTERVAL_MS;
        let mut now_ms = disk.elapsed_ms();
        loop {
            self.scan(round, deadline_ms.saturating_sub(now_ms));
            now_ms = disk.elapsed_ms();
            let has_enough = round.decisions.len() >= HURRIED_DECISIONS_MAX;
            if round.next_id.is_none() || has_enough || now_ms >= deadline_ms {
                break;
            }
        }
        round.hurried_ms += now_ms - started_ms;

        let mut state = self.expiry.lock();
        if round.next_id.is_none() && state.measurements.values().all(Measurement::is_complete) {
            state.next_hurry_ms = now_ms + PAUSE_FACTOR * round.hurried_ms;
        }
    }

    /// Runs a whole round now.
    pub(in crate::streams) fn all_due(&self) -> AllDue {
        let mut round = self.begin_round();
        while round.next_id.is_some() {
            self.scan(&mut round, u64::MAX);
        }
        AllDue { operations: round.take_operations(), search_error: round.error }
    }

    /// Reads the clocks, and looks up which records are older than each limit in use.
    fn begin_round(&self) -> Round {
        let shared = self.log.shared();
        // This may wait for the disk, so it is done before the table is locked.
        let timeline = timeline_of(shared);
        let reading = self.read_clocks();
        let first_lsn = self.log.oldest_lsn();
        let committed_lsns = first_lsn..self.streams.committed_lsn();

        let live = self.streams.lock();
        let epoch = live.leader_epoch();
        let end_id = live.table.end_lsn();
        let expiry = live.table.expiry_on(&timeline);
        let lacks_pause = live.table.timeline_for_pause().is_some();
        let mut state = self.expiry.lock();
        state.clock.handle_reading(reading);
        state.uses.retain(|id, _| live.table.slot_of(*id).is_some());
        state.enter_timeline(&timeline);
        state.sparing.expire(reading.elapsed_ms);
        state.measurements.retain(|id, measurement| {
            live.table.find_by_id(*id).is_some_and(|stream| measurement.is_current(stream))
        });
        let mut ages = Ages::new(state.clock.clone(), committed_lsns, shared.config.is_replica);
        drop(state);
        drop(live);

        let mut first_id = None;
        let mut limits_ms = BTreeSet::new();
        let mut dropped_lsns = Vec::new();
        self.streams.scan_streams_with_limits(|stream| {
            first_id.get_or_insert(stream.id);
            limits_ms.extend(ages.limits_ms(stream));
            dropped_lsns.extend(stream.needed_use_lsn().filter(|lsn| *lsn < first_lsn));
            ControlFlow::Continue(())
        });

        ages.dropped_uses = self.date_dropped_uses(dropped_lsns);

        let mut error = None;
        let mut ages = (expiry != Expiry::Paused).then_some(ages);
        if let Some(ages) = &mut ages {
            let view = self.streams.view();
            for limit_ms in limits_ms {
                if let Err(failure) = ages.look_up(&view, limit_ms) {
                    error = Some(failure.into());
                }
            }
        }

        let mut decisions = Vec::new();
        // A server pauses the age limit of its whole log together with the limits of its streams.
        let limits_log_age = shared.config.is_replica && shared.config.retain_seconds.is_some();
        if lacks_pause || (expiry == Expiry::Undecided && (first_id.is_some() || limits_log_age)) {
            decisions.push(Decision::EnableExpiry);
        }
        let basis = Arc::new(Basis { epoch, timeline, started_ms: reading.elapsed_ms, ages });
        Round { basis, next_id: first_id, end_id, decisions, error, hurried_ms: 0 }
    }

    /// Estimates the times of the last uses of streams at `lsns`, whose records the log has
    /// dropped. Each gets the time of the newest dropped record, and keeps it in later rounds
    /// (EXPIRY-8).
    fn date_dropped_uses(&self, lsns: Vec<Lsn>) -> DroppedUses {
        let dropped_ms =
            self.log.shared().maintenance.lock().superblock.current().beginning.time_ms;
        let mut state = self.expiry.lock();
        let known = std::mem::take(&mut state.dropped_uses);
        let dated = |lsn| (lsn, known.get(&lsn).copied().unwrap_or(dropped_ms));
        state.dropped_uses = lsns.into_iter().map(dated).collect();
        state.dropped_uses.clone()
    }

    /// Advances a round by up to [`CANDIDATES_MAX`] streams that may need an operation.
    fn scan(&self, round: &mut Round, measuring_ms_max: u64) {
        let _guard = self.log.shared().health.poison_on_panic();
        let Some(first_id) = round.next_id.take() else { return };
        let basis = &*round.basis;
        let mut expired_ids = Vec::new();
        let mut trim_ids = Vec::new();
        self.streams.scan_limited_from(first_id, |stream| {
            if stream.id >= round.end_id {
                return ControlFlow::Break(());
            }
            if expired_ids.len() + trim_ids.len() == CANDIDATES_MAX {
                round.next_id = Some(stream.id);
                return ControlFlow::Break(());
            }
            if basis.has_expired(stream, &self.expiry.lock()) {
                expired_ids.push(stream.id);
            } else if self.may_be_too_large(stream) || basis.age_trim_lsn(stream).is_some() {
                trim_ids.push(stream.id);
            }
            ControlFlow::Continue(())
        });

        let deletions = expired_ids.into_iter().map(|stream_id| Decision::Delete { stream_id });
        round.decisions.extend(deletions);
        let deadline_ms = self.log.shared().disk.elapsed_ms().saturating_add(measuring_ms_max);
        // The index is searched with clones, so that the table is not locked meanwhile.
        for ids in trim_ids.chunks(CLONES_PER_LOCK) {
            for stream in self.streams.committed_streams(ids) {
                let measured = self.trim_by_measurement(&stream, deadline_ms);
                let by_age = self.trim_by_age(basis, &stream);
                // A trim that goes further makes the following ones obsolete.
                for trim in [by_age, measured, self.trim_by_size(&stream)] {
                    match trim {
                        Ok(decision) => round.decisions.extend(decision),
                        Err(error) => round.error = Some(error),
                    }
                }
            }
        }
    }

    fn trim_by_age(&self, basis: &Basis, stream: &Stream) -> Result<Option<Decision>, StreamError> {
        let Some(limit) = Limit::of_age(stream) else { return Ok(None) };
        let Some(lsn) = basis.age_trim_lsn(stream) else { return Ok(None) };
        if stream.records_end() <= lsn {
            return self.trim_to(stream, stream.next_sequence, limit);
        }
        self.trim_before(stream, self.streams.sequence_at(stream, lsn)?, limit)
    }

    /// Whether a stream exceeds its size limit, or its records have to be measured to tell.
    fn may_be_too_large(&self, stream: &Stream) -> bool {
        if sampled_trim_point(stream).is_some() {
            return true;
        }
        if MeasuredLimit::if_in_doubt(stream).is_none() {
            return false;
        }
        let state = self.expiry.lock();
        state.measurements.get(&stream.id).is_none_or(|measurement| !measurement.is_idle(stream))
    }

    /// Begins or continues the measurement of a committed stream, if it needs one.
    fn trim_by_measurement(
        &self,
        stream: &Stream,
        deadline_ms: u64,
    ) -> Result<Option<Decision>, StreamError> {
        let Some(limit) = MeasuredLimit::if_in_doubt(stream) else { return Ok(None) };
        if sampled_trim_point(stream).is_some() && stream.late_limit().is_none() {
            return Ok(None);
        }
        // Appends lock the state, so it must not stay locked while the disk is read.
        let begun = self.expiry.lock().measurements.remove(&stream.id);
        let mut measurement = begun
            .filter(|measurement| measurement.is_current(stream))
            .unwrap_or_else(|| Measurement::new(stream, limit));
        let has_time = || self.log.shared().disk.elapsed_ms() < deadline_ms;
        let result = measurement.advance(&self.streams, stream, has_time);
        let trim_point = measurement.trim_point(stream);
        self.expiry.lock().measurements.insert(stream.id, measurement);
        match trim_point {
            // The trim also removes the older records that could not be read.
            Some(sequence) => self.trim_before(stream, sequence, Limit::Bytes(limit.bytes_max)),
            None => result.map(|()| None),
        }
    }

    /// The trim that the size limit demands, if the table can tell without reading records.
    fn trim_by_size(&self, stream: &Stream) -> Result<Option<Decision>, StreamError> {
        let Some(limit) = Limit::of_size(stream) else { return Ok(None) };
        let Some(first_sequence) = sampled_trim_point(stream) else { return Ok(None) };
        self.trim_before(stream, first_sequence, limit)
    }

    /// Trims the records before `sequence`, but no hole or lost records that reach up to it.
    fn trim_before(
        &self,
        stream: &Stream,
        sequence: u64,
        limit: Limit,
    ) -> Result<Option<Decision>, StreamError> {
        self.trim_to(stream, self.streams.trim_point_before(stream, sequence)?, limit)
    }

    /// Lowers the trim point `wanted`, so that the records of open and just ended transactions stay
    /// for their readers (SPARING-1). A full disk cannot wait: it trims them, and an open
    /// transaction is then aborted (ENDING-6).
    fn spare_unread(&self, stream: &Stream, wanted: u64) -> Result<u64, StreamError> {
        let shared = self.log.shared();
        let now_ms = shared.disk.elapsed_ms();
        let allowed = self.expiry.lock().sparing.limit(stream, wanted, now_ms);
        if allowed == wanted || shared.has_only_reserve() {
            return Ok(wanted);
        }
        self.streams.trim_point_before(stream, allowed)
    }

    /// The decision to trim up to `first_sequence`, or less for transactions. `None` if that would
    /// remove nothing.
    fn trim_to(
        &self,
        stream: &Stream,
        first_sequence: u64,
        limit: Limit,
    ) -> Result<Option<Decision>, StreamError> {
        // The number comes from an index file or a checkpoint. If it is too high, the trim must
        // still spare the records in flight (EXPIRY-5).
        let first_sequence = first_sequence.min(stream.next_sequence);
        let first_sequence = self.spare_unread(stream, first_sequence)?;
        if first_sequence <= stream.first_sequence {
            return Ok(None);
        }
        let first_lsn = if first_sequence == stream.next_sequence {
            // A lower bound for the records in flight, which needs no search.
            stream.last_lsn
        } else {
            self.streams.batch_lsn_of(stream, first_sequence)?
        };
        let revision = stream.key_revision();
        Ok(Some(Decision::Trim {
            stream_id: stream.id,
            revision,
            limit,
            first_sequence,
            first_lsn,
        }))
    }
}
