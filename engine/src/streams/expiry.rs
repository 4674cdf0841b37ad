//! Enforces the settings of streams: trims records that are too old or over the size limit, and
//! deletes streams that have expired. Also tracks when clients use streams.
//!
//! Only the writer of the log decides, and it appends each decision as an operation. So all readers
//! and replicas agree, whatever their clocks show.
//!
//! Terms:
//! - The *table* is the in-memory state of all streams: their names, sequence numbers, settings and
//!   consumers.
//! - An *operation* is a log record that changes a stream, for example by creating, trimming or
//!   deleting it.
//! - A *renewal* is an operation that restarts the idle timer of a stream.
//! - The *timeline* of a log changes whenever its history is rewritten, for example by a restore,
//!   as in PostgreSQL.
//! - The *index* maps the records of each stream to the batches that contain them.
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

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::append::admit_operation;
use super::clock::{ClockReading, TrustedClock};
use super::error::StreamError;
use super::operation::Operation;
use super::replica_streams::ReplicaStreams;
use super::settings::StreamSettings;
use super::shared::{LiveTable, Streams};
use super::table::{Expiry, Stream};
use crate::epoch::Epoch;
use crate::log::shared::LogShared;
use crate::{Lsn, LsnRange};

/// After an outage, the clients of an idle stream get this long to use it again, or the idle limit
/// of the stream if that is shorter.
const OUTAGE_GRACE_MS: u64 = 3600 * 1000;
/// The time between two scans for due operations.
const SCAN_INTERVAL_MS: u64 = 1000;
/// One scan finds at most this many operations.
const OPERATIONS_MAX: usize = 1000;
/// Limits how often reads are logged: at most this many renewals per idle limit. Reads between two
/// renewals are tracked only in the leader's memory.
const RENEWALS_PER_IDLE_LIMIT: u64 = 8;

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

/// An operation that the settings of a stream require.
#[derive(Debug)]
pub struct DueOperation {
    operation: Operation,
    /// The stream as the scan has found it. A change cancels the operation.
    scanned: Option<ScannedStream>,
}

/// The state of a stream that decides whether it has expired.
#[derive(Debug, PartialEq, Eq)]
struct ScannedStream {
    id: Lsn,
    settings: Option<StreamSettings>,
    /// The LSN of the stream's newest use.
    used_lsn: Lsn,
    /// An empty stream gets its records back without a use if its trim is rolled back.
    is_empty: bool,
}

impl ScannedStream {
    fn of(stream: &Stream) -> ScannedStream {
        ScannedStream {
            id: stream.id,
            settings: stream.settings().cloned(),
            used_lsn: stream.used_lsn(),
            is_empty: stream.sequences().is_empty(),
        }
    }
}

/// The leader's in-memory expiry state. Times come from the monotonic clock, `Disk::elapsed_ms`.
#[derive(Debug, Default)]
pub(super) struct ExpiryState {
    clock: TrustedClock,
    /// The last use of each stream that has an idle limit, keyed by stream id. Covers only the time
    /// since this replica became the leader.
    uses: HashMap<Lsn, LastUse>,
    /// Whether expiry was active at the last scan.
    is_active: bool,
    next_scan_ms: u64,
}

/// When a stream was last used.
#[derive(Clone, Copy, Debug)]
struct LastUse {
    used_ms: u64,
    /// The time of the last use that has left a record in the log.
    logged_ms: u64,
}

impl ExpiryState {
    /// Resets the state for a new leader. Earlier jumps of the clock still count.
    pub(super) fn begin_leading(&mut self) {
        let mut clock = std::mem::take(&mut self.clock);
        clock.begin_serving();
        *self = ExpiryState { clock, ..ExpiryState::default() };
    }

    /// Returns the clock for a scan, or `None` if no scan is due.
    fn begin_scan(&mut self, reading: ClockReading) -> Option<TrustedClock> {
        self.clock.handle_reading(reading);
        if reading.elapsed_ms < self.next_scan_ms {
            return None;
        }
        self.next_scan_ms = reading.elapsed_ms + SCAN_INTERVAL_MS;
        Some(self.clock.clone())
    }

    /// The time since a stream was used. `None` if it has not been used since this replica became
    /// the leader.
    fn idle_ms(&self, stream_id: Lsn, now_ms: u64) -> Option<u64> {
        self.uses.get(&stream_id).map(|last_use| now_ms.saturating_sub(last_use.used_ms))
    }

    /// Records the use of a stream, and returns the operation to append for it: a deletion if the
    /// stream has expired, or a renewal if the last logged use is too old.
    fn handle_use(
        &mut self,
        stream: &Stream,
        kind: StreamUse,
        reading: ClockReading,
    ) -> Option<Operation> {
        self.clock.handle_reading(reading);
        let now_ms = reading.elapsed_ms;
        if self.is_active && is_past_limit(stream, &self.clock, self.idle_ms(stream.id, now_ms)) {
            return Some(Operation::Delete { stream: stream.name.to_string(), is_expired: true });
        }
        if kind == StreamUse::Look {
            return None;
        }

        let idle_limit_ms = seconds_to_ms(stream.settings()?.expire_idle_seconds?);
        let renewal_interval_ms = idle_limit_ms / RENEWALS_PER_IDLE_LIMIT;
        if let Some(last_use) = self.uses.get_mut(&stream.id)
            && now_ms < last_use.logged_ms + renewal_interval_ms
        {
            last_use.used_ms = now_ms;
            return None;
        }
        self.uses.insert(stream.id, LastUse { used_ms: now_ms, logged_ms: now_ms });
        Some(Operation::Renew { stream: stream.name.to_string() })
    }
}

/// Identifies the *timeline* of a log. As in PostgreSQL, the timeline changes when the history of
/// the log is rewritten: when the log is restored, truncated, or continued without its other
/// replicas. Stored operations call it `line`.
pub(super) fn timeline_of(shared: &LogShared) -> String {
    let maintenance = shared.lock_maintenance();
    let superblock = maintenance.superblock.current();
    // Replicas routinely truncate uncommitted records after a leader change. That does not rewrite
    // committed history, so it does not start a new timeline.
    let truncations = if shared.config.is_replica { 0 } else { superblock.truncations.count };
    format!("{:032x}-{truncations}", superblock.lineage_id)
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

    /// Checks for a jump of the clock. Followers do so too, because they may lead later.
    pub(super) fn detect_clock_jump(&self) {
        let reading = self.read_clocks();
        self.expiry.lock().clock.handle_reading(reading);
    }

    /// On a leader, records that a client uses a stream. Deletes the stream if it has expired, and
    /// renews it in the log if that is due. Returns whether an operation was appended.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::submit`].
    pub fn note_use(
        &self,
        epoch: Epoch,
        stream: &str,
        kind: StreamUse,
    ) -> Result<bool, StreamError> {
        let mut live = self.lock_as_leader(epoch)?;
        self.expire_or_renew(&mut live, stream, kind)
    }

    /// Like [`ReplicaStreams::note_use`], for a caller that has locked the table.
    pub(super) fn expire_or_renew(
        &self,
        live: &mut LiveTable,
        name: &str,
        kind: StreamUse,
    ) -> Result<bool, StreamError> {
        let Ok(stream) = live.table.find(name) else {
            return Ok(false);
        };
        let has_deadline =
            stream.settings().is_some_and(|settings| settings.expire_at_ms.is_some());
        if !has_deadline && !stream.expires_when_idle() {
            return Ok(false);
        }

        let reading = self.read_clocks();
        let operation = self.expiry.lock().handle_use(stream, kind, reading);
        match operation {
            Some(operation) => admit_operation(live, self.log.shared(), &operation),
            None => Ok(false),
        }
    }

    /// Restarts the idle timer of a stream, after the log has accepted an append to it.
    pub(super) fn restart_idle_timer(&self, live: &LiveTable, name: &str) {
        if let Ok(stream) = live.table.find(name)
            && stream.expires_when_idle()
        {
            let now_ms = self.log.shared().disk.elapsed_ms();
            let last_use = LastUse { used_ms: now_ms, logged_ms: now_ms };
            self.expiry.lock().uses.insert(stream.id, last_use);
        }
    }

    /// Finds the operations that the settings of streams require. Scans at most once a second, and
    /// returns nothing in between. A leader appends them with [`ReplicaStreams::submit_due`].
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn due(&self) -> Result<Vec<DueOperation>, StreamError> {
        let reading = self.read_clocks();
        let Some(clock) = self.expiry.lock().begin_scan(reading) else {
            return Ok(Vec::new());
        };
        let old_records = OldRecords::find(&self.streams, &clock)?;

        let timeline = timeline_of(self.log.shared());
        let expiry = self.refresh_expiry(&timeline);
        if expiry == Expiry::Undecided {
            return Ok(self.enable_expiry_if_needed(timeline));
        }

        let now_ms = reading.elapsed_ms;
        let first_lsn = self.log.first_lsn();
        let scan = Scan { replica: self, clock, old_records, now_ms, first_lsn, expiry };
        let mut operations = Vec::new();
        for stream in scan.candidates() {
            operations.extend(scan.operation_for(&stream)?);
        }
        Ok(operations)
    }

    /// Updates `is_active` from the table, removes deleted streams from `uses`, and returns the
    /// expiry status.
    fn refresh_expiry(&self, timeline: &str) -> Expiry {
        let live = self.streams.lock();
        let mut state = self.expiry.lock();
        state.uses.retain(|id, _| live.table.slot_of(*id).is_some());
        let expiry = live.table.expiry_on(timeline);
        state.is_active = expiry == Expiry::Active;
        expiry
    }

    /// Returns the operation that enables expiry on this timeline, once any stream has a limit.
    fn enable_expiry_if_needed(&self, timeline: String) -> Vec<DueOperation> {
        let mut has_limited_stream = false;
        self.streams.scan_streams_with_limits(|_| {
            has_limited_stream = true;
            ControlFlow::Break(())
        });
        if !has_limited_stream {
            return Vec::new();
        }
        vec![DueOperation { operation: Operation::Expire { timeline }, scanned: None }]
    }

    /// Appends an operation from [`ReplicaStreams::due`], unless it has become obsolete.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::submit`].
    pub fn submit_due(&self, epoch: Epoch, due: &DueOperation) -> Result<(), StreamError> {
        let mut live = self.lock_as_leader(epoch)?;
        live.roll_back_refused(self.log.shared());
        if let Operation::Delete { stream: name, .. } = &due.operation
            && let Some(scanned) = &due.scanned
            && let Ok(stream) = live.table.find(name)
            && ScannedStream::of(stream) != *scanned
        {
            // The stream has changed since the scan. The next scan decides again.
            return Ok(());
        }
        if let Operation::Trim { stream: name, .. } = &due.operation
            && let Some(scanned) = &due.scanned
            && let Ok(stream) = live.table.find(name)
            && (stream.id != scanned.id || stream.settings() != scanned.settings.as_ref())
        {
            return Ok(());
        }

        match admit_operation(&mut live, self.log.shared(), &due.operation) {
            // If the log had no capacity, the next scan finds the operation again.
            Ok(_) => Ok(()),
            // A client has deleted the stream since the scan.
            Err(error) if error.is_refusal() => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// One scan for due operations.
struct Scan<'a> {
    replica: &'a ReplicaStreams,
    clock: TrustedClock,
    old_records: OldRecords,
    /// The monotonic time at which the scan began.
    now_ms: u64,
    /// The log's retention has dropped the records before this LSN.
    first_lsn: Lsn,
    /// While expiry is paused, only size limits are enforced.
    expiry: Expiry,
}

impl Scan<'_> {
    /// Copies the streams that may need an operation, so that the index can be read without holding
    /// the table's lock.
    fn candidates(&self) -> Vec<Stream> {
        let mut candidates = Vec::new();
        self.replica.streams.scan_streams_with_limits(|stream| {
            if self.has_expired(stream)
                || stream.size_trim_point().is_some_and(|first| first > stream.first_sequence)
                || self.age_trim_lsn(stream).is_some()
            {
                candidates.push(stream.clone());
            }
            if candidates.len() < OPERATIONS_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        candidates
    }

    /// The deletion or trim that is due for a stream, if there is one.
    fn operation_for(&self, stream: &Stream) -> Result<Option<DueOperation>, StreamError> {
        let streams = &self.replica.streams;
        let name = stream.name.to_string();
        let is_active = self.expiry == Expiry::Active;
        if is_active && self.has_expired(stream) {
            let operation = Operation::Delete { stream: name, is_expired: true };
            return Ok(Some(DueOperation { operation, scanned: Some(ScannedStream::of(stream)) }));
        }

        let Some(stream) = &streams.committed_streams(&[stream.id]).pop() else { return Ok(None) };
        let mut first_sequence = stream.size_trim_point().unwrap_or(0);
        if is_active && let Some(lsn) = self.age_trim_lsn(stream) {
            first_sequence = first_sequence.max(streams.sequence_at(stream, lsn)?);
        }
        if first_sequence <= stream.first_sequence {
            return Ok(None);
        }

        let first_lsn = streams.batch_lsn_of(stream, first_sequence)?.get();
        let operation = Operation::Trim { stream: name, first_sequence, first_lsn };
        Ok(Some(DueOperation { operation, scanned: Some(ScannedStream::of(stream)) }))
    }

    /// The LSN below which the records of a stream are too old, or `None` if even its oldest record
    /// is young enough.
    fn age_trim_lsn(&self, stream: &Stream) -> Option<Lsn> {
        if stream.sequences().is_empty() {
            return None;
        }
        self.old_records.end_lsn(age_limit_ms(stream)?, stream.first_lsn)
    }

    fn has_expired(&self, stream: &Stream) -> bool {
        let idle_ms = self.replica.expiry.lock().idle_ms(stream.id, self.now_ms);
        if is_past_limit(stream, &self.clock, idle_ms) {
            return true;
        }
        // `submit_due` cancels the deletion if a record is appended meanwhile.
        if stream.needed_lsn_from(self.first_lsn).is_none()
            && let Some(limit_ms) = empty_limit_ms(stream)
            && self.old_records.end_lsn(limit_ms, stream.used_lsn()).is_some()
        {
            return true;
        }

        // If the stream has not been used since this replica became the leader, fall back to the
        // age of the last use that the log records. Wait for the grace period first (EXPIRY-3).
        match logged_idle_limit_ms(stream) {
            Some(limit_ms) if idle_ms.is_none() => {
                self.clock.served_ms() >= limit_ms.min(OUTAGE_GRACE_MS)
                    && self.old_records.end_lsn(limit_ms, stream.used_lsn()).is_some()
            }
            _ => false,
        }
    }
}

/// Maps each age limit in use, in milliseconds, to the LSN ranges of the records older than that
/// limit. There is one range per clock period. The first period starts with the log, and each
/// forward jump of the clock starts another (see `clock`).
#[derive(Debug, Default)]
struct OldRecords(BTreeMap<u64, Vec<LsnRange>>);

impl OldRecords {
    fn find(streams: &Streams, clock: &TrustedClock) -> Result<OldRecords, StreamError> {
        let mut ranges_by_limit = BTreeMap::new();
        streams.scan_streams_with_limits(|stream| {
            let limits_ms =
                [logged_idle_limit_ms(stream), age_limit_ms(stream), empty_limit_ms(stream)];
            for limit_ms in limits_ms.into_iter().flatten() {
                ranges_by_limit.insert(limit_ms, Vec::new());
            }
            ControlFlow::Continue(())
        });
        if ranges_by_limit.is_empty() {
            return Ok(OldRecords::default());
        }

        let view = streams.view();
        // Later records may be appended during a search, or be rolled back after it.
        let committed_lsn = streams.committed_lsn();
        for period in clock.periods() {
            // The first period includes the records that the log has dropped.
            let start_lsn =
                if period.from_ms == 0 { Lsn::NONE } else { view.lsn_at_time(period.from_ms)? };
            for (limit_ms, ranges) in &mut ranges_by_limit {
                let end_lsn = view.lsn_at_time(period.now_ms.saturating_sub(*limit_ms))?;
                ranges.push(start_lsn..end_lsn.min(committed_lsn));
            }
        }
        Ok(OldRecords(ranges_by_limit))
    }

    /// If the record at `lsn` is older than the limit, returns the end of the range of old records
    /// that it belongs to. Also returns `None` for a limit that was set after [`OldRecords::find`].
    fn end_lsn(&self, limit_ms: u64, lsn: Lsn) -> Option<Lsn> {
        let ranges = self.0.get(&limit_ms)?;
        ranges.iter().filter(|range| range.contains(&lsn)).map(|range| range.end).max()
    }
}

/// The maximum age of the records of a stream.
fn age_limit_ms(stream: &Stream) -> Option<u64> {
    stream.settings()?.retain_seconds.map(seconds_to_ms)
}

/// How long after its last use an empty stream is deleted.
fn empty_limit_ms(stream: &Stream) -> Option<u64> {
    stream.options().delete_empty_seconds.map(seconds_to_ms)
}

/// How old the last use of a stream in the log may be before the stream counts as idle.
fn logged_idle_limit_ms(stream: &Stream) -> Option<u64> {
    let limit_ms = seconds_to_ms(stream.settings()?.expire_idle_seconds?);
    if stream.renewed_lsn() > stream.last_lsn {
        // Reads within one renewal interval after the renewal are not logged, so extend the limit
        // by that interval.
        return Some(limit_ms.saturating_add(limit_ms / RENEWALS_PER_IDLE_LIMIT));
    }
    Some(limit_ms)
}

/// Whether the deadline of a stream has passed, or its known idle time exceeds its idle limit.
fn is_past_limit(stream: &Stream, clock: &TrustedClock, idle_ms: Option<u64>) -> bool {
    let Some(settings) = stream.settings() else {
        return false;
    };
    if let Some(deadline_ms) = settings.expire_at_ms
        && clock.has_passed(deadline_ms, stream.deadline_lsn)
    {
        return true;
    }
    match (idle_ms, settings.expire_idle_seconds) {
        (Some(idle_ms), Some(limit_seconds)) => idle_ms >= seconds_to_ms(limit_seconds),
        _ => false,
    }
}

fn seconds_to_ms(seconds: u64) -> u64 {
    seconds.saturating_mul(1000)
}
