//! Enforces the settings of streams: trims records that are too old or over the size limit, and
//! deletes streams that have expired. Also tracks when clients use streams.
//!
//! A stream with an idle limit is deleted when nobody has used it for that long. A read leaves no
//! record, so the leader occasionally logs a renewal for it. The timeline identifies the history of
//! the log, and changes with a restore or a truncation.
//!
//! Only the writer of the log decides, and it appends each decision as an operation. So all readers
//! and replicas agree, whatever their clocks show.
//!
//! | module | job |
//! | --- | --- |
//! | `scan` | goes through the streams, and finds the operations |
//! | `ages`, `measurement` | tell what is old enough, and what exceeds a new size limit |
//! | `due` | checks each operation again before it is appended |
//! | `proposal` | lets compaction by key use that check |
//! | `batching` | lets operations wait on a full disk |
//! | `overdue` | finds the transactions to abort |
//! | `idle_producers` | finds the Kafka producers to forget |
//! | `implied` | finds the trims that a log needs before it is tiered |
//! | `sparing` | lets trims wait for open transactions |
//!
//! Invariants
//!  EXPIRY-1. If the clock jumps while the log is open, no record or stream expires more than an
//!     hour early. Records and deadlines that are added after the jump still expire on time (see
//!     `clock`).
//!     Tests: `a_clock_that_jumps_empties_no_stream`, and tests/streams/deadlines.rs.
//!  EXPIRY-2. A log that was restored or truncated removes nothing by age until an operator resumes
//!     expiry. Test: `a_restored_log_keeps_expired_streams`.
//!  EXPIRY-3. An outage does not count as idle time that deletes a stream.
//!     Test: `an_outage_is_not_idleness`.
//!  EXPIRY-8. A use that the log has dropped counts as being as young as the newest record that was
//!     dropped when the leader first missed it. Test: `a_dropped_use_is_not_older_than_it_was`.

pub(in crate::streams) mod ages;
pub(in crate::streams) mod batching;
mod due;
mod idle_producers;
mod implied;
mod measurement;
mod overdue;
pub(in crate::streams) mod proposal;
mod scan;
mod sparing;

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use serde::{Deserialize, Serialize};

use self::ages::{DroppedUses, RENEWALS_PER_IDLE_LIMIT, idle_limit_ms, is_past_limit};
use self::batching::Batching;
use self::due::Decision;
pub use self::due::DueOperation;
use self::idle_producers::ProducerAges;
use self::measurement::Measurement;
use self::overdue::TransactionTimers;
pub use self::scan::AllDue;
use self::scan::Round;
use self::sparing::Sparing;
use super::StreamRetention;
use super::clock::{ClockReading, TrustedClock};
use crate::Lsn;
use crate::streams::operation::Operation;
use crate::streams::shared::LiveTable;
use crate::streams::table::{Expiry, Stream, StreamTable};

/// How a client uses a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StreamUse {
    /// The client requests the state of the stream. That does not keep the stream from expiring.
    Look,
    /// The client reads records.
    Read,
    /// The client appends.
    Append,
}

/// The leader's in-memory expiry state. Times come from the monotonic clock, `Disk::elapsed_ms`.
#[derive(Debug, Default)]
pub(in crate::streams) struct ExpiryState {
    clock: TrustedClock,
    /// The last use of each stream that has an idle limit, keyed by stream id. Covers only the time
    /// since this replica became the leader.
    uses: HashMap<Lsn, LastUse>,
    /// Carried from round to round, because the start of the log moves on.
    dropped_uses: DroppedUses,
    /// The streams whose stored records were read for a size limit, keyed by stream id.
    measurements: HashMap<Lsn, Measurement>,
    /// The timeline of the log when the last round of scans began. `None` before the first round.
    timeline: Option<String>,
    /// The round that the next scan continues, unless the last scan has finished it.
    round: Option<Round>,
    next_scan_ms: u64,
    /// Until then, rounds keep their pauses even on a full disk (EXPIRY-9).
    next_hurry_ms: u64,
    /// The operations of the last scan for which the log had no capacity. They go first.
    deferred: Vec<DueOperation>,
    /// The operations that wait on a full disk.
    batching: Batching,
    transactions: TransactionTimers,
    producer_ages: ProducerAges,
    sparing: Sparing,
    /// The streams from which a key is being erased.
    erased_ids: Vec<Weak<Lsn>>,
    /// Since when streams wait for the cleaner.
    pub(in crate::streams) cleaning_due_since_ms: Option<u64>,
}

/// When a stream was last used.
#[derive(Clone, Copy, Debug, Default)]
struct LastUse {
    used_ms: u64,
    /// The last use that has left a record in the log, if this leader has appended one.
    logged: Option<LoggedUse>,
}

#[derive(Clone, Copy, Debug)]
struct LoggedUse {
    /// Differs from [`Stream::used_lsn`] if the log has refused the record.
    lsn: Lsn,
    time_ms: u64,
}

impl ExpiryState {
    /// Resets the state for a new leader. Earlier jumps of the clock still count.
    pub(in crate::streams) fn begin_leading(&mut self) {
        let mut clock = std::mem::take(&mut self.clock);
        clock.begin_serving();
        *self = ExpiryState { clock, ..ExpiryState::default() };
    }

    /// Forgets what was learned about stored records, if the log is on another timeline now.
    fn enter_timeline(&mut self, timeline: &str) {
        if self.timeline.as_deref() != Some(timeline) {
            self.measurements.clear();
            self.sparing = Sparing::default();
            self.dropped_uses.clear();
            self.timeline = Some(timeline.to_owned());
        }
    }

    /// Keeps an operation for which the log had no capacity, so that the next scan returns it.
    pub(in crate::streams) fn defer(&mut self, due: &DueOperation) {
        if matches!(due.decision, Decision::Abort { .. } | Decision::ForgetProducers { .. }) {
            // The next check finds it again, and it must not hold up the scans.
            return;
        }
        self.deferred
            .push(DueOperation { basis: Arc::clone(&due.basis), decision: due.decision.clone() });
    }

    /// The time since a stream was used. `None` if it has not been used since this replica became
    /// the leader.
    fn idle_ms(&self, stream_id: Lsn, now_ms: u64) -> Option<u64> {
        self.uses.get(&stream_id).map(|last_use| now_ms.saturating_sub(last_use.used_ms))
    }

    /// Records the use of a stream, and returns the operation to append for it: a deletion if the
    /// stream has expired, or a renewal if the last logged use is too old.
    pub(in crate::streams) fn handle_use(
        &mut self,
        table: &StreamTable,
        stream: &Stream,
        kind: StreamUse,
        reading: ClockReading,
    ) -> Option<Operation> {
        self.clock.handle_reading(reading);
        let now_ms = reading.elapsed_ms;
        let expiry = self.timeline.as_ref().map(|timeline| table.expiry_on(timeline));
        if expiry == Some(Expiry::Active)
            && is_past_limit(stream, &self.clock, self.idle_ms(stream.id, now_ms))
        {
            return Some(Operation::Delete { stream: stream.name.to_string(), is_expired: true });
        }
        if kind == StreamUse::Look {
            return None;
        }

        let renewal_interval_ms = idle_limit_ms(stream)? / RENEWALS_PER_IDLE_LIMIT;
        let is_logged = self.mark_used(stream.id, now_ms).logged.is_some_and(|logged| {
            logged.lsn == stream.used_lsn() && now_ms < logged.time_ms + renewal_interval_ms
        });
        (!is_logged).then(|| Operation::Renew { stream: stream.name.to_string() })
    }

    fn mark_used(&mut self, stream_id: Lsn, now_ms: u64) -> &mut LastUse {
        let last_use = self.uses.entry(stream_id).or_default();
        last_use.used_ms = now_ms;
        last_use
    }
}

impl StreamRetention {
    pub(in crate::streams) fn read_clocks(&self) -> ClockReading {
        let shared = self.log.shared();
        ClockReading {
            end_lsn: shared.reads.commit_lsn(),
            newest_ms: self.log.newest_time_ms(),
            wall_ms: shared.clock.now_ms(),
            elapsed_ms: shared.disk.elapsed_ms(),
        }
    }

    /// Checks for a jump of the clock. Followers do so too, because they may lead later.
    pub(in crate::streams) fn detect_clock_jump(&self) {
        let reading = self.read_clocks();
        self.expiry.lock().clock.handle_reading(reading);
    }

    /// Restarts the idle timer of a stream, after the log has accepted an append to it at or after
    /// `first_lsn`.
    pub(in crate::streams) fn restart_idle_timer(
        &self,
        live: &LiveTable,
        name: &str,
        first_lsn: Lsn,
    ) {
        if let Ok(stream) = live.table.find(name)
            && stream.expires_when_idle()
        {
            let now_ms = self.log.shared().disk.elapsed_ms();
            let mut state = self.expiry.lock();
            let last_use = state.mark_used(stream.id, now_ms);
            // The next leader does not see the commit of a consumer, for example, as a use.
            if stream.used_lsn() >= first_lsn {
                last_use.logged = Some(LoggedUse { lsn: stream.used_lsn(), time_ms: now_ms });
            }
        }
    }
}
