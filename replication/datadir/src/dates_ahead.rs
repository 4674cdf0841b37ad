//! Detects records that a wrong clock has dated in the future, and decides whether a restore or a
//! rollback to a time can still find the right position.
//!
//! A record's date is the time at which it was appended, and dates never decrease. If a clock jumps
//! from 9:00 to 15:00 and is then corrected, all records until 15:00 get that date. A search for
//! 12:00 cannot tell which of them arrived earlier, so that time is doubtful.
//!
//! Correct dates also seem to be ahead while a clock is behind for a moment. So a time is doubtful
//! only in two cases: records were seen to be ahead at that time or later, or it lies between the
//! last such sighting and the date of the next record.
//!
//! Once the wrong date has come, the log no longer shows the jump. So a server notes what it has
//! seen in a file next to the log, and the process that writes a backup (the copier) notes it in
//! the manifest.
//!
//! Invariants
//!  DATES-1. Only times between the last correct date and the last wrong one are refused.
//!           Test: `only_the_doubtful_period_is_refused`.

use std::path::Path;
use std::{fmt, io};

use cairnlog_engine::Lsn;
use cairnlog_protocol::layout::{UpTo, layout};
use serde::{Deserialize, Serialize};

use crate::checked_file::CheckedFile;
use crate::wall_clock::{now_ms, utc};

/// Two clocks agree if they differ by no more than this.
pub const SKEW_MS_MAX: u64 = 10_000;

const FILE: CheckedFile = CheckedFile { name: "dates", magic: *b"CLda" };
const PERIODS_MAX: usize = 100;

layout! {
    /// Describes the records that were dated ahead of a clock. All times are milliseconds since
    /// 1970.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub struct DatesAhead {
        /// The clock when it first saw them.
        pub first_seen_ms: u64,
        /// The clock when it last saw them ahead.
        pub last_seen_ms: u64,
        /// The date of the newest one.
        pub dated_ms: u64,
    }
}

/// A time that cannot be mapped to a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DoubtfulTime {
    time_ms: u64,
    /// The records before this one have arrived before the time.
    first_lsn: Lsn,
    /// The end of the records whose arrival is unknown.
    end_lsn: Lsn,
}

impl DatesAhead {
    /// Describes all records that are dated later than `now_ms`, by more than `SKEW_MS_MAX`.
    #[must_use]
    pub fn of_clock(now_ms: u64) -> DatesAhead {
        DatesAhead { first_seen_ms: now_ms, last_seen_ms: now_ms, dated_ms: u64::MAX }
    }

    /// Whether a record with this date is one of them.
    #[must_use]
    pub fn covers(self, date_ms: u64) -> bool {
        (first_date_ahead(self.first_seen_ms)..=self.dated_ms).contains(&date_ms)
    }

    /// Whether the first record at or after `time_ms` may have arrived earlier. `lsn_at_time` finds
    /// the first record with at least a date, or else the end of the log.
    fn doubt<E>(
        self,
        time_ms: u64,
        mut lsn_at_time: impl FnMut(u64) -> Result<Lsn, E>,
    ) -> Result<Option<DoubtfulTime>, E> {
        if time_ms > self.dated_ms {
            return Ok(None);
        }
        // The end comes first, so that a record that arrives meanwhile does not seem to be ahead.
        let end_lsn = lsn_at_time(self.dated_ms.saturating_add(1))?;
        let ahead = lsn_at_time(first_date_ahead(self.first_seen_ms))?..end_lsn;
        if ahead.is_empty() {
            return Ok(None);
        }
        let first_lsn = lsn_at_time(time_ms)?;
        let seen_ms = first_date_ahead(self.last_seen_ms);
        let is_doubtful = ahead.contains(&first_lsn)
            && (time_ms <= seen_ms || lsn_at_time(seen_ms)? == first_lsn);
        Ok(is_doubtful.then_some(DoubtfulTime { time_ms, first_lsn, end_lsn }))
    }
}

/// Whether the date of a record, in milliseconds since 1970, is more than 10 s ahead of this
/// machine's clock. The arrival of such a record is unknown.
#[must_use]
pub fn is_dated_ahead(date_ms: u64) -> bool {
    DatesAhead::of_clock(now_ms()).covers(date_ms)
}

/// The earliest date that counts as ahead of a clock that shows `clock_ms`.
fn first_date_ahead(clock_ms: u64) -> u64 {
    clock_ms.saturating_add(SKEW_MS_MAX + 1)
}

layout! {
    /// The periods in which a server or a copier has seen records that were dated ahead.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(transparent)]
    pub struct NotedDates {
        /// Oldest first.
        pub periods: Vec<DatesAhead> as UpTo<PERIODS_MAX>,
    }
}

impl NotedDates {
    /// What the server of the log in this directory has noted.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn load(directory: &Path) -> io::Result<NotedDates> {
        Ok(FILE.try_load(directory)?.unwrap_or_default())
    }

    /// Writes the periods to their file in a data directory.
    pub fn save(&self, directory: &Path) -> io::Result<()> {
        FILE.save(directory, self)
    }

    /// Whether no period was noted.
    pub fn is_empty(&self) -> bool {
        self.periods.is_empty()
    }

    /// The periods, oldest first.
    pub fn periods(&self) -> impl Iterator<Item = DatesAhead> {
        self.periods.iter().copied()
    }

    /// Whether the first record at or after `time_ms` may have arrived earlier, by the notes or by
    /// a clock that shows `now_ms`. `lsn_at_time` finds the first record with at least a date, or
    /// else the end of the log.
    ///
    /// # Errors
    /// Those of `lsn_at_time`.
    pub fn doubt<E>(
        &self,
        time_ms: u64,
        now_ms: u64,
        mut lsn_at_time: impl FnMut(u64) -> Result<Lsn, E>,
    ) -> Result<Option<DoubtfulTime>, E> {
        for ahead in self.periods().chain([DatesAhead::of_clock(now_ms)]) {
            if let Some(doubt) = ahead.doubt(time_ms, &mut lsn_at_time)? {
                return Ok(Some(doubt));
            }
        }
        Ok(None)
    }

    /// Whether the record that a search for `time_ms` has found, with the date `found_ms`, may
    /// have arrived before that time. For callers that cannot search the whole log.
    #[must_use]
    pub fn doubts_result(&self, time_ms: u64, found_ms: u64) -> bool {
        self.periods().any(|ahead| {
            let was_seen_ahead = time_ms <= first_date_ahead(ahead.last_seen_ms);
            ahead.covers(found_ms) && (was_seen_ahead || found_ms == ahead.dated_ms)
        })
    }

    /// Notes the date of the newest record, if it is ahead. Returns whether a new period begins.
    pub fn note(&mut self, dated_ms: u64, now_ms: u64) -> bool {
        if !DatesAhead::of_clock(now_ms).covers(dated_ms) {
            return false;
        }
        if let Some(last) = self.periods.last_mut()
            && last.dated_ms == dated_ms
            && last.first_seen_ms <= now_ms
        {
            last.last_seen_ms = last.last_seen_ms.max(now_ms);
            return false;
        }
        if self.periods.len() >= PERIODS_MAX {
            self.periods.remove(0);
        }
        self.periods.push(DatesAhead { first_seen_ms: now_ms, last_seen_ms: now_ms, dated_ms });
        true
    }
}

impl DoubtfulTime {
    /// The error message, with the range of LSNs that the user can pass instead of the time.
    pub fn with_candidates(self) -> String {
        let DoubtfulTime { first_lsn, end_lsn, .. } = self;
        format!(
            "{self}. Use --to-lsn with an LSN from {first_lsn} (keeps none of them) to {end_lsn} \
             (keeps all). `cairnlog read --from {first_lsn} --format json` prints them"
        )
    }
}

impl fmt::Display for DoubtfulTime {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "cannot tell which records arrived before {}: the records {}..{} were dated ahead of \
             the clock",
            utc(self.time_ms),
            self.first_lsn,
            self.end_lsn
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    /// The candidates for a time, in a log whose records have these dates.
    fn candidates(ahead: DatesAhead, dates: &[u64], time_ms: u64) -> Option<(u64, u64)> {
        let lsn_at_time =
            |ms| Ok::<_, ()>(Lsn::FIRST.plus(dates.partition_point(|date| *date < ms) as u64));
        let doubt = ahead.doubt(time_ms, lsn_at_time).unwrap()?;
        Some((doubt.first_lsn.get(), doubt.end_lsn.get()))
    }

    /// DATES-1.
    #[test]
    fn only_the_doubtful_period_is_refused() {
        let dates = [HOUR, 2 * HOUR, 50 * HOUR, 50 * HOUR, 50 * HOUR, 60 * HOUR];
        let mut noted = NotedDates::default();
        assert!(!noted.note(2 * HOUR, 2 * HOUR));
        assert!(noted.note(50 * HOUR, 3 * HOUR));
        assert!(!noted.note(50 * HOUR, 4 * HOUR));
        let doubtful = Some((3, 6));
        for (time_ms, expected) in [
            (0, None),
            (2 * HOUR, None),
            (2 * HOUR + 1, doubtful),
            (30 * HOUR, doubtful),
            (50 * HOUR, doubtful),
            (50 * HOUR + 1, None),
        ] {
            assert_eq!(candidates(noted.periods[0], &dates, time_ms), expected, "{time_ms}");
            let present = DatesAhead::of_clock(3 * HOUR);
            assert_eq!(candidates(present, &dates[..5], time_ms), expected, "{time_ms}");
        }
    }

    #[test]
    fn a_noted_period_stays_doubtful_after_its_date_has_come() {
        let directory = tempfile::tempdir().unwrap();
        let mut noted = NotedDates::load(directory.path()).unwrap();
        noted.note(50 * HOUR, 3 * HOUR);
        noted.save(directory.path()).unwrap();

        let noted = NotedDates::load(directory.path()).unwrap();
        let dates = [HOUR, 50 * HOUR, 50 * HOUR, 60 * HOUR];
        for (time_ms, is_doubtful) in [(HOUR, false), (30 * HOUR, true), (55 * HOUR, false)] {
            let index_at = |ms| dates.partition_point(|date| *date < ms);
            let lsn_at_time = |ms| Ok::<_, ()>(Lsn::FIRST.plus(index_at(ms) as u64));
            let doubt = noted.doubt(time_ms, 70 * HOUR, lsn_at_time).unwrap();
            assert_eq!(doubt.is_some(), is_doubtful, "{time_ms}");
            assert_eq!(noted.doubts_result(time_ms, dates[index_at(time_ms)]), is_doubtful);
        }
    }

    #[test]
    fn a_small_skew_refuses_nothing() {
        let present = DatesAhead::of_clock(2 * HOUR);
        assert_eq!(candidates(present, &[HOUR, 2 * HOUR + 10_000], HOUR + 1), None);
        assert_eq!(candidates(present, &[HOUR, 2 * HOUR + 10_001], HOUR + 1), Some((2, 3)));
    }

    #[test]
    fn a_clock_that_was_behind_does_not_spoil_the_history() {
        let dates = [HOUR, 2 * HOUR, 3 * HOUR];
        let mut noted = NotedDates::default();
        noted.note(3 * HOUR, 0);
        assert_eq!(candidates(noted.periods[0], &dates, HOUR + 1), None);
        // If it stays behind the dates, it is the corrected one.
        noted.note(3 * HOUR, 2 * HOUR);
        assert_eq!(candidates(noted.periods[0], &dates, HOUR + 1), Some((2, 4)));
    }
}
