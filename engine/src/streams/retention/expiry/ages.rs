//! Decides which records and streams are past their time limits at one moment.

use std::collections::{BTreeMap, HashMap};

use crate::error::ReadError;
use crate::read::View;
use crate::streams::retention::clock::TrustedClock;
use crate::streams::shared::Streams;
use crate::streams::table::Stream;
use crate::{Lsn, LsnRange};

/// After an outage, the clients of an idle stream get this long to use it again, or the idle limit
/// of the stream if that is shorter.
const OUTAGE_GRACE_MS: u64 = 3600 * 1000;
/// Limits how often reads are logged: at most this many renewals per idle limit. Reads between two
/// renewals are tracked only in the leader's memory.
pub(super) const RENEWALS_PER_IDLE_LIMIT: u64 = 8;

/// The ages of the records that were committed at one moment. Later records count as young, and so
/// do all records under a limit that was not looked up. So the results stay safe as time passes.
#[derive(Debug)]
pub(in crate::streams) struct Ages {
    clock: TrustedClock,
    /// The committed records that the log had at that moment.
    lsns: LsnRange,
    /// Whether reads keep a stream from being idle, as they do on a server.
    counts_reads: bool,
    /// For each limit in milliseconds, the records that are older. There is one range per clock
    /// period. The first period starts with the log, and each forward jump of the clock starts
    /// another.
    old_records: BTreeMap<u64, Vec<LsnRange>>,
    /// The times of those last uses of streams whose records the log has dropped.
    pub(super) dropped_uses: DroppedUses,
}

/// Maps the LSN of a stream's last use, whose record the log has dropped, to an upper bound for the
/// time of that use.
pub(super) type DroppedUses = HashMap<Lsn, u64>;

impl Ages {
    pub(super) fn new(clock: TrustedClock, lsns: LsnRange, counts_reads: bool) -> Ages {
        Ages {
            clock,
            lsns,
            counts_reads,
            old_records: BTreeMap::new(),
            dropped_uses: HashMap::new(),
        }
    }

    /// The stream's limits on idle time, on the age of records and on staying empty. Pass each to
    /// `look_up` before asking about the stream.
    pub(super) fn limits_ms(&self, stream: &Stream) -> impl Iterator<Item = u64> {
        let limits_ms =
            [self.logged_idle_limit_ms(stream), age_limit_ms(stream), empty_limit_ms(stream)];
        limits_ms.into_iter().flatten()
    }

    /// Finds the records that are older than `limit_ms`.
    pub(super) fn look_up(&mut self, view: &View, limit_ms: u64) -> Result<(), ReadError> {
        let mut ranges = Vec::new();
        for period in self.clock.periods() {
            // The first period includes the records that the log has dropped.
            let start_lsn =
                if period.from_ms == 0 { Lsn::NONE } else { view.lsn_at_time(period.from_ms)? };
            let end_lsn = view.lsn_at_time_or_damage(period.now_ms.saturating_sub(limit_ms))?;
            ranges.push(start_lsn..end_lsn.min(self.lsns.end));
        }
        self.old_records.insert(limit_ms, ranges);
        Ok(())
    }

    /// Whether the record at `lsn` is at least this old. Reads the log once for each limit.
    pub(in crate::streams) fn is_older(
        &mut self,
        streams: &Streams,
        lsn: Lsn,
        seconds: u64,
    ) -> Result<bool, ReadError> {
        if seconds == 0 {
            return Ok(lsn < self.lsns.end);
        }
        let limit_ms = seconds_to_ms(seconds);
        if !self.old_records.contains_key(&limit_ms) {
            self.look_up(&streams.view(), limit_ms)?;
        }
        Ok(self.end_of_old_records(limit_ms, lsn).is_some())
    }

    /// The LSN below which the records of a stream are too old, or `None` if even its oldest record
    /// is young enough.
    pub(super) fn trim_lsn(&self, stream: &Stream) -> Option<Lsn> {
        if stream.sequences().is_empty() {
            return None;
        }
        self.end_of_old_records(age_limit_ms(stream)?, stream.first_lsn)
    }

    /// Whether a stream is due for deletion. `idle_ms` is the time since its last use, or `None` if
    /// it has not been used since this replica became the leader.
    pub(super) fn has_expired(&self, stream: &Stream, idle_ms: Option<u64>) -> bool {
        if is_past_limit(stream, &self.clock, idle_ms) {
            return true;
        }
        if stream.needed_lsn_from(self.lsns.start).is_none()
            && let Some(limit_ms) = empty_limit_ms(stream)
            && self.is_unused_for(stream, limit_ms)
        {
            return true;
        }

        // Fall back to the age of the last use that the log records. Wait for the grace period
        // first (EXPIRY-3).
        match self.logged_idle_limit_ms(stream) {
            Some(limit_ms) if idle_ms.is_none() => {
                self.clock.served_ms() >= limit_ms.min(OUTAGE_GRACE_MS)
                    && self.is_unused_for(stream, limit_ms)
            }
            _ => false,
        }
    }

    /// Whether the last use of a stream that the log records is older than the limit (EXPIRY-8).
    fn is_unused_for(&self, stream: &Stream, limit_ms: u64) -> bool {
        let lsn = stream.used_lsn();
        if lsn >= self.lsns.start {
            return self.end_of_old_records(limit_ms, lsn).is_some();
        }
        // The first period has the earliest of all clocks.
        let now_ms = self.clock.periods().first().map_or(0, |period| period.now_ms);
        self.dropped_uses
            .get(&lsn)
            .is_some_and(|time_ms| *time_ms < now_ms.saturating_sub(limit_ms))
    }

    /// If the record at `lsn` is older than the limit, returns the end of the range of old records
    /// that it belongs to.
    fn end_of_old_records(&self, limit_ms: u64, lsn: Lsn) -> Option<Lsn> {
        let ranges = self.old_records.get(&limit_ms)?;
        ranges.iter().filter(|range| range.contains(&lsn)).map(|range| range.end).max()
    }

    /// How old the last use of a stream in the log may be before the stream counts as idle.
    fn logged_idle_limit_ms(&self, stream: &Stream) -> Option<u64> {
        let limit_ms = idle_limit_ms(stream)?;
        if self.counts_reads || stream.renewed_lsn() > stream.last_lsn {
            // Reads within one renewal interval after a logged use are not logged, so extend the
            // limit by that interval.
            return Some(limit_ms.saturating_add(limit_ms / RENEWALS_PER_IDLE_LIMIT));
        }
        Some(limit_ms)
    }
}

/// The maximum age of the records of a stream.
fn age_limit_ms(stream: &Stream) -> Option<u64> {
    stream.settings()?.retain_seconds.map(seconds_to_ms)
}

/// How long after its last use a stream is deleted.
pub(super) fn idle_limit_ms(stream: &Stream) -> Option<u64> {
    stream.settings()?.expire_idle_seconds.map(seconds_to_ms)
}

/// How long after its last use an empty stream is deleted.
fn empty_limit_ms(stream: &Stream) -> Option<u64> {
    stream.options().delete_empty_seconds.map(seconds_to_ms)
}

/// Whether the deadline of a stream has passed, or its known idle time exceeds its idle limit.
pub(super) fn is_past_limit(stream: &Stream, clock: &TrustedClock, idle_ms: Option<u64>) -> bool {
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
