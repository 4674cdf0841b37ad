//! The leader's cache of the stream times of the newest records of streams. An append with
//! timestamps needs the time of its predecessor, and the table of streams does not have it.
//!
//! A stream time is a record's timestamp, corrected so that it never decreases within the stream.
//! It may be tied to the time of the record's batch (`has_floor`), which is unknown while that
//! batch is open. A "capped" stream allows no stream time after the leader's clock.
//!
//! Bounds: [`ENTRIES_MAX`] entries, besides those of records that are not durable yet.

use crate::Lsn;
use crate::format::envelope::StreamTime;
use crate::format::lsn_map::LsnMap;
use crate::log::shared::LogShared;
use crate::streams::error::{Prerequisite, StreamError};

/// The cache takes about 4 MiB with this many entries.
const ENTRIES_MAX: usize = 100_000;

/// The newest record of a stream.
#[derive(Clone, Copy, Debug)]
pub(in crate::streams) struct LastRecord {
    pub(in crate::streams) lsn: Lsn,
    /// Whether the stream allows, or has allowed, a stream time after the record's arrival.
    pub(in crate::streams) was_uncapped: bool,
}

/// Stream times by the LSNs of their records.
#[derive(Debug, Default)]
pub(in crate::streams) struct LastTimes(LsnMap<StreamTime>);

impl LastTimes {
    /// The stream time of a record, or a time that is a few milliseconds later. Only for a record
    /// in the open batch, whose time is not known yet, can the result still depend on that time.
    ///
    /// # Errors
    /// [`StreamError::Unprepared`] if the record has to be read first.
    pub(in crate::streams) fn time_of(
        &self,
        record: LastRecord,
        shared: &LogShared,
    ) -> Result<StreamTime, StreamError> {
        let unknown = StreamError::Unprepared(Prerequisite::LastRecord(record.lsn));
        let time = match self.0.get(&record.lsn) {
            Some(time) if !time.has_floor => return Ok(*time),
            Some(time) => *time,
            // The time of its batch is an upper bound for any record of a capped stream.
            None if !record.was_uncapped => StreamTime::ARRIVAL,
            None => return Err(unknown),
        };

        let state = shared.state.lock();
        if record.lsn < state.writer.durable_end().lsn {
            // The record may be old, so only its own batch tells its time.
            return Err(unknown);
        }
        if record.lsn >= state.writer.assigned_end().lsn {
            return Ok(time);
        }
        // The batch is being written, so the newest batch is at most one write younger.
        Ok(StreamTime::exactly(time.resolve(state.writer.time_ms())))
    }

    /// Remembers the time of a record. `durable_lsn` is the durable end of the log.
    pub(in crate::streams) fn insert(&mut self, lsn: Lsn, time: StreamTime, durable_lsn: Lsn) {
        if self.0.len() >= ENTRIES_MAX {
            // Durable records can be read again.
            self.0.retain(|lsn, _| *lsn >= durable_lsn);
        }
        self.0.insert(lsn, time);
    }

    /// Forgets a record that is no longer the newest one of its stream.
    pub(in crate::streams) fn remove(&mut self, lsn: Lsn) {
        self.0.remove(&lsn);
    }

    /// Forgets the records from `lsn` on, because other records will get their LSNs.
    pub(in crate::streams) fn roll_back(&mut self, lsn: Lsn) {
        self.0.retain(|known, _| *known < lsn);
    }
}
