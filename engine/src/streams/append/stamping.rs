//! Prepares the records that an append adds to one stream (a part): validates their envelopes,
//! gives them their stream times, and finds the commands among them. Changes nothing and performs
//! no I/O.
//!
//! The stream time of a record is its client's timestamp, raised to the stream time of the record
//! before it. Unless the stream has the option `uncapped`, a timestamp is first capped at the
//! leader's clock. A record without a timestamp gets at least the time of its batch.
//!
//! A command is a record that also trims its stream (`trim`) or sets its fencing token (`fence`).
//! `StreamTime::ARRIVAL` stands for the time of the batch, which is not known yet; `has_floor`
//! means "at least that time". A correction is what the leader adds to a timestamp to get the
//! stream time.
//!
//! Invariants
//!  STAMPING-1. Stream time never decreases within a stream. Test: `stream_time_never_goes_back` in
//!     tests/streams.
//!  STAMPING-2. No batch is dated before the stream time of its records, unless their stream is or
//!     was uncapped. So a record without a timestamp needs no lookup of its predecessor.

use std::borrow::Cow;

use super::StreamAppend;
use crate::format::bundle::BundleHead;
use crate::format::bytes::to_u64;
use crate::format::envelope::{Command, Envelope, StreamTime};
use crate::streams::error::StreamError;
use crate::streams::operation::options::{StreamOptions, TimestampMode};

/// What decides the stream times of the records of one part.
pub(super) struct Stamping<'s> {
    pub(super) options: &'s StreamOptions,
    /// Whether earlier records of the stream may have a stream time in the future.
    pub(super) was_uncapped: bool,
    pub(super) now_ms: u64,
    /// The sequence number of the first record of the part.
    pub(super) first_sequence: u64,
    /// Returns the stream time of the last record before the part.
    pub(super) last_time: &'s dyn Fn() -> Result<StreamTime, StreamError>,
}

/// The records of a part, ready to be stored.
#[derive(Default)]
pub(super) struct Stamped<'a> {
    /// The final envelope of each record. The vector is empty if the records are stored as they
    /// are.
    pub(super) envelopes: Vec<Cow<'a, [u8]>>,
    /// If the part has bundles, each of its ordinary records has an entry in `envelopes`.
    pub(super) bundles: Vec<StampedBundle>,
    /// The number of records in `bundles`.
    pub(super) bundled_count: u32,
    pub(super) first_time: StreamTime,
    pub(super) last_time: StreamTime,
    /// The batch of the records must not be dated earlier (STAMPING-2).
    pub(super) batch_ms_min: u64,
    /// Whether the leader has to remember `last_time` for the next append to the stream.
    pub(super) must_remember: bool,
    /// The token of the last `fence` command.
    pub(super) fencing_token: Option<&'a str>,
    /// The first sequence number that all `trim` commands keep.
    pub(super) trim_point: Option<u64>,
    /// The number of `trim` commands among the records.
    pub(super) trim_command_count: usize,
}

/// A bundle whose head yields the stream times of its records.
pub(super) struct StampedBundle {
    pub(super) head: BundleHead,
    /// The encoded head, and all that follows it.
    pub(super) stored: Vec<u8>,
    /// The number of ordinary records of the part that precede it.
    pub(super) records_before: usize,
}

impl Stamping<'_> {
    /// Validates the records of a part, and computes their stream times and final envelopes.
    ///
    /// # Errors
    /// An envelope is invalid, a required timestamp is missing, or `last_time` fails.
    pub(super) fn stamp<'a>(&self, part: &'a StreamAppend<'a>) -> Result<Stamped<'a>, StreamError> {
        let mut stamped = Stamped::default();
        let requires_timestamps = self.options.timestamps == TimestampMode::ClientRequire;
        if !part.has_envelopes && !requires_timestamps && !self.was_uncapped {
            return Ok(stamped);
        }

        stamped.envelopes.reserve_exact(part.records.len());
        let mut previous = None;
        for index in 0..part.records.len() {
            previous = self.stamp_bundles(part, index, previous, &mut stamped)?;
            // The place of the record among all records of the part.
            let position = index + stamped.bundled_count as usize;
            let envelope = valid_envelope(part, index)
                .map_err(|reason| invalid_record(part, position, reason))?;
            let timestamp = match self.options.timestamps {
                TimestampMode::Arrival => None,
                TimestampMode::ClientPrefer | TimestampMode::ClientRequire => envelope.timestamp(),
            };
            if requires_timestamps && timestamp.is_none() {
                let reason = "it has no timestamp, which the stream requires".to_owned();
                return Err(invalid_record(part, position, reason));
            }

            let mut time = self.time_of(timestamp, previous)?;
            stamped.batch_ms_min = stamped.batch_ms_min.max(time.explicit_ms.min(self.now_ms));
            if timestamp.is_none() && time.explicit_ms <= self.now_ms {
                // The time of the batch is late enough, so the record needs no correction.
                time = StreamTime::ARRIVAL;
            }
            previous = Some(time);
            if position == 0 {
                stamped.first_time = time;
            }
            stamped.last_time = time;

            let is_unchanged = timestamp == envelope.timestamp() && time == envelope.stream_time();
            stamped.envelopes.push(if is_unchanged {
                Cow::Borrowed(envelope.encoded())
            } else {
                Cow::Owned(envelope.with_time(timestamp, time))
            });
            stamped.add_command(envelope.command(), self.first_sequence + to_u64(position));
        }
        self.stamp_bundles(part, part.records.len(), previous, &mut stamped)?;
        stamped.must_remember = self.was_uncapped || stamped.last_time != StreamTime::ARRIVAL;
        Ok(stamped)
    }

    /// Stamps the bundles that follow exactly `records_before` ordinary records of the part, and
    /// are not stamped yet. `previous` is the stream time of the record before them in the same
    /// part. Returns that of their last record.
    fn stamp_bundles(
        &self,
        part: &StreamAppend<'_>,
        records_before: usize,
        mut previous: Option<StreamTime>,
        stamped: &mut Stamped<'_>,
    ) -> Result<Option<StreamTime>, StreamError> {
        while let Some(next) = part.bundles.get(stamped.bundles.len())
            && next.records_before == records_before
        {
            let before = previous.map_or_else(self.last_time, Ok)?;
            if previous.is_none() {
                stamped.first_time = next.bundle.first_time(self.now_ms, before);
            }
            let head = next.bundle.stamp(self.now_ms, before);
            let time = head.last_time();
            previous = Some(time);
            stamped.last_time = time;
            stamped.batch_ms_min = stamped.batch_ms_min.max(time.explicit_ms.min(self.now_ms));
            stamped.bundled_count += head.record_count;
            let stored = [&head.encode()[..], next.bundle.body()].concat();
            stamped.bundles.push(StampedBundle { head, stored, records_before });
        }
        Ok(previous)
    }

    /// Stamps the marker that ends a transaction: a command without any effect.
    pub(super) fn stamp_marker(&self) -> Result<Stamped<'static>, StreamError> {
        // The lowest timestamp leaves the stream time as it is.
        let lowest = (self.options.timestamps != TimestampMode::Arrival).then_some(0);
        let (timestamp, time) = match self.time_of(lowest, None) {
            Ok(time) => (lowest, time),
            // The end of a transaction should not wait for a read in each of its streams.
            Err(_) if !self.was_uncapped => (None, StreamTime::ARRIVAL),
            Err(error) => return Err(error),
        };
        let envelope =
            Envelope::of_valid(&Command::Trim(0).encode(None)).with_time(timestamp, time);
        Ok(Stamped {
            envelopes: vec![Cow::Owned(envelope)],
            first_time: time,
            last_time: time,
            batch_ms_min: time.explicit_ms.min(self.now_ms),
            must_remember: self.was_uncapped || time != StreamTime::ARRIVAL,
            trim_command_count: 1,
            ..Stamped::default()
        })
    }

    /// The stream time of a record. `previous` is that of the record before it in the same part.
    fn time_of(
        &self,
        timestamp: Option<u64>,
        previous: Option<StreamTime>,
    ) -> Result<StreamTime, StreamError> {
        if timestamp.is_none() && !self.was_uncapped {
            return Ok(StreamTime::ARRIVAL);
        }
        let previous = match previous {
            Some(previous) => previous,
            None => (self.last_time)()?,
        };
        let Some(timestamp) = timestamp else {
            return Ok(StreamTime { explicit_ms: previous.explicit_ms, has_floor: true });
        };
        let wanted_ms = if self.options.uncapped { timestamp } else { timestamp.min(self.now_ms) };
        // If the predecessor has `has_floor`, its batch has no time yet. This record is in the same
        // batch or a later one, so the same flag keeps it from getting an earlier time.
        Ok(StreamTime { explicit_ms: wanted_ms.max(previous.explicit_ms), ..previous })
    }
}

impl<'a> Stamped<'a> {
    fn add_command(&mut self, command: Option<Command<'a>>, sequence: u64) {
        match command {
            Some(Command::Fence(token)) => self.fencing_token = Some(token),
            Some(Command::Trim(wanted)) => {
                // A trim reaches at most its own command, never a later record.
                self.trim_point = self.trim_point.max(Some(wanted.min(sequence + 1)));
                self.trim_command_count += 1;
            }
            None => {}
        }
    }
}

/// The envelope of a record, as a client may send it. The error is the reason why it may not.
#[inline]
fn valid_envelope<'a>(part: &'a StreamAppend<'a>, index: usize) -> Result<Envelope<'a>, String> {
    let envelope = Envelope::decode_with_body(part.envelope_bytes(index), part.records[index])
        .map_err(|error| error.to_string())?;
    if envelope.has_correction() {
        let reason = "it has a correction of its timestamp, which only the server may add";
        return Err(reason.to_owned());
    }
    Ok(envelope)
}

fn invalid_record(part: &StreamAppend<'_>, record: usize, reason: String) -> StreamError {
    let name = part.stream_name().unwrap_or_default().to_owned();
    StreamError::InvalidRecord { name, record, reason }
}
