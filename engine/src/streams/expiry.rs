//! When clients use streams, and what the settings of streams remove: old records, records over a
//! length, and expired streams.
//!
//! Only the writer of the log decides, and appends each decision as an operation. So all readers
//! and replicas agree, whatever their clocks say.
//!
//! Invariants
//!  E1. If the clock jumps while the log is open, no record gets too old more than an hour early.
//!                                                                       test
//!                                                                       `a_clock_that_jumps_empties_no_stream`
//!                                                                       The same holds for
//!                                                                       deadlines, but what begins
//!                                                                       after the jump ends on
//!                                                                       time (`clock`).
//!                                      tests in tests/streams/deadlines.rs
//!  E2. A log that was restored or cut back removes nothing by age before an operator says so.
//!                                                                   test
//!                                                                   `a_restored_log_keeps_expired_streams`
//!  E3. After an outage, no stream is deleted because nothing was appended meanwhile.
//!      test `an_outage_is_not_idleness`
//!
//! Bounds: the table is locked for [`SLOTS_AT_ONCE`] streams at a time.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use super::clock::{ClockReading, TrustedClock};
use super::error::StreamError;
use super::operation::Operation;
use super::replica_streams::{ReplicaStreams, place_operation};
use super::settings::StreamSettings;
use super::shared::{LiveTable, Streams};
use super::table::Stream;
use crate::log::shared::LogShared;
use crate::{Epoch, Lsn, LsnRange};

/// After an outage, the clients of idle streams get this long to append, or the limit of the stream
/// if that is shorter.
const RETURN_MS: u64 = 3600 * 1000;
/// Time between two looks at the settings of streams.
const CHORES_INTERVAL_MS: u64 = 1000;
/// Operations that are appended in one round.
const OPERATIONS_MAX: usize = 1000;
const SLOTS_AT_ONCE: usize = 8192;
/// A stream that is read is renewed in the log after this part of its time. Only the writer knows
/// later reads.
const RENEWAL_PARTS: u64 = 8;

/// How a client uses a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StreamUse {
    /// It asks for its state, which does not keep the stream from expiring.
    Look,
    /// It reads records.
    Read,
    /// It appends.
    Append,
}

/// What the writer of a log knows besides the table. Times are those of `Disk::elapsed_ms`.
#[derive(Debug, Default)]
pub(super) struct Usage {
    clock: TrustedClock,
    /// When streams that expire were used last, and the last use that the log knows.
    uses: HashMap<Lsn, (u64, u64)>,
    /// Whether streams expired when that was last looked up.
    expires: bool,
    /// When the settings of streams are looked at again.
    next_ms: u64,
}

impl Usage {
    /// The log is led from now on. A jump of the clock may be older.
    pub(super) fn begin(&mut self) {
        let mut clock = std::mem::take(&mut self.clock);
        clock.begin_serving();
        *self = Usage { clock, ..Usage::default() };
    }

    /// The clock for a look at the settings. `None` if the last look was less than a second ago.
    fn begin_look(&mut self, reading: ClockReading) -> Option<TrustedClock> {
        self.clock.handle_reading(reading);
        if reading.elapsed_ms < self.next_ms {
            return None;
        }
        self.next_ms = reading.elapsed_ms + CHORES_INTERVAL_MS;
        Some(self.clock.clone())
    }
}

/// For each span of time that a setting names, the records that are older.
#[derive(Debug, Default)]
struct OldRecords(BTreeMap<u64, Vec<LsnRange>>);

impl OldRecords {
    fn find(streams: &Streams, clock: &TrustedClock) -> Result<OldRecords, StreamError> {
        let mut old = OldRecords::default();
        look_at_limited(streams, |stream| {
            let named = spans_of(stream).into_iter().flatten();
            old.0.extend(named.map(|span_ms| (span_ms, Vec::new())));
            true
        });
        if old.0.is_empty() {
            return Ok(old);
        }
        let view = streams.view();
        for period in clock.periods() {
            // The first period includes the records that the log has dropped.
            let start_lsn =
                if period.from_ms == 0 { Lsn::NONE } else { view.lsn_at_time(period.from_ms)? };
            for (span_ms, ranges) in &mut old.0 {
                ranges.push(start_lsn..view.lsn_at_time(period.now_ms.saturating_sub(*span_ms))?);
            }
        }
        Ok(old)
    }

    /// If the record at this LSN is older than the span: the LSN up to which later ones are too.
    /// `None` also for a span that was set since the search.
    fn end_lsn(&self, span_ms: u64, lsn: Lsn) -> Option<Lsn> {
        let ranges = self.0.get(&span_ms)?.iter();
        ranges.filter(|range| range.contains(&lsn)).map(|range| range.end).max()
    }
}

/// The line of a log: it changes when the log is restored, cut back, or continued without its other
/// replicas.
pub(super) fn line_of(shared: &LogShared) -> String {
    let maintenance = shared.lock_maintenance();
    let superblock = maintenance.superblock.current();
    // Replicas cut their logs back after each change of leader.
    let truncations = if shared.config.is_replica { 0 } else { superblock.truncations.count };
    format!("{:032x}-{truncations}", superblock.lineage_id)
}

/// An operation that the settings of a stream demand.
#[derive(Debug)]
pub struct DueOperation {
    operation: Operation,
    /// The newest use of the stream that it deletes.
    used_lsn: Option<Lsn>,
}

impl ReplicaStreams {
    fn read_clocks(&self) -> ClockReading {
        let shared = self.log.shared();
        ClockReading {
            end_lsn: shared.commit_lsn(),
            newest_ms: self.log.newest_time_ms(),
            wall_ms: shared.now_ms(),
            elapsed_ms: shared.disk.elapsed_ms(),
        }
    }

    /// Looks for a jump of the clock. Followers do so too, because they may lead later.
    pub(super) fn note_time(&self) {
        let reading = self.read_clocks();
        self.usage.lock().clock.handle_reading(reading);
    }

    /// Notes on a leader that a client uses a stream. Deletes it if it has expired, and renews it
    /// in the log if it is read. Returns whether something was appended for that.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::submit`].
    pub fn note_use(
        &self,
        epoch: Epoch,
        stream: &str,
        kind: StreamUse,
    ) -> Result<bool, StreamError> {
        self.note_use_in(&mut *self.lock_led(epoch)?, stream, kind)
    }

    pub(super) fn note_use_in(
        &self,
        live: &mut LiveTable,
        name: &str,
        kind: StreamUse,
    ) -> Result<bool, StreamError> {
        let Ok((_, stream)) = live.table.find(name) else { return Ok(false) };
        let Some(settings) = stream.settings() else { return Ok(false) };
        if settings.expire_at_ms.is_none() && settings.expire_idle_seconds.is_none() {
            return Ok(false);
        }
        let shared = self.log.shared();
        let reading = self.read_clocks();
        let elapsed_ms = reading.elapsed_ms;
        let mut usage = self.usage.lock();
        usage.clock.handle_reading(reading);
        let known = usage.uses.get(&stream.id).copied();
        let idle_ms = known.map(|(last_ms, _)| elapsed_ms.saturating_sub(last_ms));
        let stream_name = name.to_owned();
        let operation = if usage.expires && is_past_its_end(stream, &usage.clock, idle_ms) {
            Operation::Delete { stream: stream_name, is_expired: true }
        } else {
            let Some(seconds) = settings.expire_idle_seconds.filter(|_| kind != StreamUse::Look)
            else {
                return Ok(false);
            };
            let part_ms = seconds.saturating_mul(1000) / RENEWAL_PARTS;
            let logged_ms = known.map(|(_, logged_ms)| logged_ms);
            let logged_ms = logged_ms.filter(|logged_ms| elapsed_ms < logged_ms + part_ms);
            usage.uses.insert(stream.id, (elapsed_ms, logged_ms.unwrap_or(elapsed_ms)));
            if logged_ms.is_some() {
                return Ok(false);
            }
            Operation::Renew { stream: stream_name }
        };
        drop(usage);
        Ok(place_operation(live, shared, &operation)?.is_some())
    }

    /// Notes that the log has an append to a stream.
    pub(super) fn note_append(&self, live: &LiveTable, name: &str) {
        let Ok((_, stream)) = live.table.find(name) else { return };
        if stream.settings().is_some_and(|settings| settings.expire_idle_seconds.is_some()) {
            let now_ms = self.log.shared().disk.elapsed_ms();
            self.usage.lock().uses.insert(stream.id, (now_ms, now_ms));
        }
    }

    /// What the settings of streams demand, looked up once a second. Only a leader asks, and
    /// appends it with [`ReplicaStreams::submit_due`].
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn due(&self) -> Result<Vec<DueOperation>, StreamError> {
        let streams = &self.streams;
        let shared = self.log.shared();
        let reading = self.read_clocks();
        let elapsed_ms = reading.elapsed_ms;
        let clock = self.usage.lock().begin_look(reading);
        let Some(clock) = clock else { return Ok(Vec::new()) };
        let old = OldRecords::find(streams, &clock)?;
        let line = line_of(shared);
        let expires = {
            let live = streams.lock();
            let mut usage = self.usage.lock();
            usage.uses.retain(|id, _| live.table.slot_of(*id).is_some());
            let expires = live.table.expires_in(&line);
            usage.expires = expires == Some(true);
            expires
        };
        // The LSN below which the records are too old, if there are some.
        let old_lsn = |stream: &Stream| {
            let lsn = old.end_lsn(spans_of(stream)[1]?, stream.first_lsn)?;
            (!stream.sequences().is_empty()).then_some(lsn)
        };
        let has_expired = |stream: &Stream| {
            let used_ms = self.usage.lock().uses.get(&stream.id).map(|(last_ms, _)| *last_ms);
            let idle_ms = used_ms.map(|last_ms| elapsed_ms.saturating_sub(last_ms));
            let is_unused = |span_ms: u64| {
                clock.served_ms() >= span_ms.min(RETURN_MS)
                    && old.end_lsn(span_ms, stream.used_lsn()).is_some()
            };
            is_past_its_end(stream, &clock, idle_ms)
                || idle_ms.is_none() && spans_of(stream)[0].is_some_and(is_unused)
        };
        let mut found = Vec::new();
        look_at_limited(streams, |stream| {
            let is_long =
                || stream.due_by_bytes().is_some_and(|first| first > stream.first_sequence);
            if expires.is_none() || has_expired(stream) || is_long() || old_lsn(stream).is_some() {
                found.push(stream.clone());
            }
            expires.is_some() && found.len() < OPERATIONS_MAX
        });
        let Some(expires) = expires else {
            // The first stream with a limit.
            let expire = |_| DueOperation { operation: Operation::Expire { line }, used_lsn: None };
            return Ok(found.pop().map(expire).into_iter().collect());
        };
        let mut operations = Vec::new();
        for stream in found {
            let name = stream.name.to_string();
            if expires && has_expired(&stream) {
                let operation = Operation::Delete { stream: name, is_expired: true };
                operations.push(DueOperation { operation, used_lsn: Some(stream.used_lsn()) });
                continue;
            }
            let mut first_sequence = stream.due_by_bytes().unwrap_or(0);
            if let Some(lsn) = old_lsn(&stream).filter(|_| expires) {
                first_sequence = first_sequence.max(streams.sequence_at(&stream, lsn)?);
            }
            if first_sequence > stream.first_sequence {
                let first_lsn = streams.lsn_of(&stream, first_sequence)?.get();
                let operation = Operation::Trim { stream: name, first_sequence, first_lsn };
                operations.push(DueOperation { operation, used_lsn: None });
            }
        }
        Ok(operations)
    }

    /// Appends an operation that is due, if it still is.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::submit`].
    pub fn submit_due(&self, epoch: Epoch, due: &DueOperation) -> Result<(), StreamError> {
        let mut live = self.lock_led(epoch)?;
        live.note_refused(self.log.shared());
        if let (Operation::Delete { stream, .. }, Some(used_lsn)) = (&due.operation, due.used_lsn)
            && live.table.find(stream).is_ok_and(|(_, found)| found.used_lsn() != used_lsn)
        {
            // A client was faster.
            return Ok(());
        }
        match place_operation(&mut live, self.log.shared(), &due.operation) {
            // Its user was faster. If there was no room, it is due again.
            Err(refused) if refused.is_refusal() => Ok(()),
            placed => placed.map(drop),
        }
    }
}

/// Calls a function for all streams, until it returns false.
pub(super) fn look_at_all(streams: &Streams, mut look: impl FnMut(&Stream) -> bool) {
    let mut next = 0;
    while let Some(slots) = streams.lock().table.streams.get(next..) {
        let mut some = slots.iter().take(SLOTS_AT_ONCE).filter(|stream| !stream.is_deleted);
        if slots.is_empty() || !some.all(&mut look) {
            return;
        }
        next += SLOTS_AT_ONCE;
    }
}

/// The same for streams with limits.
pub(super) fn look_at_limited(streams: &Streams, mut look: impl FnMut(&Stream) -> bool) {
    let is_limited = |stream: &Stream| stream.settings().is_some_and(StreamSettings::has_limits);
    look_at_all(streams, |stream| !is_limited(stream) || look(stream));
}

/// How long a stream may be idle, and how old its records may be.
fn spans_of(stream: &Stream) -> [Option<u64>; 2] {
    let settings = stream.settings();
    let ms = |seconds: u64| seconds.saturating_mul(1000);
    let idle_ms = settings.and_then(|settings| settings.expire_idle_seconds).map(|seconds| {
        let is_renewed = stream.renewed_lsn() > stream.last_lsn;
        ms(seconds).saturating_add(if is_renewed { ms(seconds) / RENEWAL_PARTS } else { 0 })
    });
    [idle_ms, settings.and_then(|settings| settings.retain_seconds).map(ms)]
}

/// Whether a stream has expired, as far as that is known without the log.
fn is_past_its_end(stream: &Stream, clock: &TrustedClock, idle_ms: Option<u64>) -> bool {
    let Some(settings) = stream.settings() else { return false };
    let is_idle = |seconds: u64| idle_ms.is_some_and(|ms| ms >= seconds.saturating_mul(1000));
    settings.expire_at_ms.is_some_and(|time_ms| clock.has_passed(time_ms, stream.deadline_lsn))
        || settings.expire_idle_seconds.is_some_and(is_idle)
}
