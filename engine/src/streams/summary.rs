//! What operators want to know about all streams together, and what they should hear: consumers
//! that lack records, settings of the log that overrule those of a stream, and what keeps removed
//! records on the disk.
//!
//! Bounds: a consumer is named each time it begins to lack records, and up to [`OVERRULED_MAX`]
//! streams when their records begin to be removed early.

use std::collections::BTreeMap;
use std::ops::Range;

use super::expiry::{look_at_all, look_at_limited};
use super::replica_streams::ReplicaStreams;
use super::table::{Positions, Stream};
use crate::{Config, Lsn};

/// Time between two looks at all streams.
const SUMMARY_INTERVAL_MS: u64 = 5000;
/// Streams that are named because the log removes their records early.
const OVERRULED_MAX: usize = 10;
/// Consumers that are named.
const SLOWEST: usize = 10;
const MISSING_MAX: usize = 100;
/// Streams for which the index is asked how many records the log still has.
const CUT_MAX: usize = 100;
/// In a log with fewer segments, removed records are worth no warning: its oldest segment alone
/// may have half of the records.
const HELD_SEGMENTS_MIN: usize = 4;
/// Shortest time between two warnings about removed records that stay on the disk.
const HELD_WARNING_INTERVAL_MS: u64 = 3600 * 1000;

/// Records that were removed before a consumer had processed them, by stream, or nothing for the
/// log, and consumer.
type Missing = BTreeMap<(Option<String>, String), Range<u64>>;

/// All streams together, and the worst ones by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamsSummary {
    /// Number of streams.
    pub streams: u64,
    /// Length of their records in bytes, about.
    pub bytes: u64,
    /// Length of deleted, expired and trimmed records that are still on the disk, because other
    /// records need their segments.
    pub dead_bytes: u64,
    /// The stream with the oldest record, which keeps the most segments. `None` without records.
    pub oldest: Option<String>,
    /// Number of consumers, of all streams and of the log.
    pub consumers: u64,
    /// Number of records that they have not processed, all together. Removed ones do not count.
    pub lag: u64,
    /// The ten consumers with the most such records: the stream, or nothing for the log, the
    /// consumer, and its lag.
    pub slowest: Vec<(Option<String>, String, u64)>,
    /// Whether streams and their records do not expire, as after a restore: see
    /// [`StreamLog::expires`](crate::streams::StreamLog::expires).
    pub expiry_paused: bool,
    /// Settings of the log that remove records which a stream would keep, for up to ten streams.
    pub overruled: Vec<String>,
    /// What keeps the oldest segment, if at least half of the bytes of all records were removed.
    pub held_back: Option<String>,
    holder: Option<Holder>,
    missing: Missing,
}

/// What keeps the oldest segment, and so all newer ones.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Holder {
    Stream(String),
    LogConsumer(String),
    PlainRecord(Lsn),
}

impl Holder {
    fn describe(&self, dead_bytes: u64) -> String {
        let kept =
            format!("keeps the oldest segment, and with it {dead_bytes} bytes of removed records");
        match self {
            Holder::Stream(name) => {
                format!("stream {name} {kept}. To free the space, trim or delete the stream")
            }
            Holder::LogConsumer(name) => format!(
                "consumer {name} of the log {kept}. To free the space, commit a later position, \
                 or remove the consumer"
            ),
            Holder::PlainRecord(lsn) => format!(
                "a record without a stream, in the batch at LSN {lsn}, {kept}. To free the space, \
                 set retain_seconds or retain_bytes"
            ),
        }
    }
}

/// The last summary, and what the caller of [`ReplicaStreams::take_warnings`] was told.
#[derive(Debug, Default)]
pub(super) struct Looked {
    /// The next summary is due at this time, by `Disk::elapsed_ms`.
    pub(super) next_ms: u64,
    summary: StreamsSummary,
    /// Whether the summary is newer than the last warnings.
    is_new: bool,
    missing: Missing,
    overruled: Vec<String>,
    holder: Option<Holder>,
    /// No other holder is named before this time.
    next_holder_ms: u64,
}

impl StreamsSummary {
    fn add_consumers(&mut self, stream: &Stream) {
        self.add(Some(&stream.name), &stream.consumers, &stream.sequences());
    }

    fn add(&mut self, stream: Option<&str>, positions: &Positions, kept: &Range<u64>) {
        for (name, position) in positions.iter() {
            if position.next < kept.start && self.missing.len() < MISSING_MAX {
                let who = (stream.map(str::to_owned), name.to_string());
                self.missing.insert(who, position.next..kept.start);
            }
            let lag = position.lag(kept);
            self.consumers += 1;
            self.lag = self.lag.saturating_add(lag);
            let at = self.slowest.partition_point(|(.., more)| *more >= lag);
            if lag > 0 && at < SLOWEST {
                self.slowest.truncate(SLOWEST - 1);
                self.slowest.insert(at, (stream.map(str::to_owned), name.to_string(), lag));
            }
        }
    }
}

impl ReplicaStreams {
    /// What operators want to know, as it was a few seconds ago.
    #[must_use]
    pub fn summary(&self) -> StreamsSummary {
        self.looked.lock().summary.clone()
    }

    /// Looks at all streams, if that was not done for [`SUMMARY_INTERVAL_MS`].
    pub(super) fn summarize(&self) {
        let now_ms = self.log.shared().disk.elapsed_ms();
        if self.looked.lock().next_ms > now_ms {
            return;
        }
        let first_lsn = self.log.first_lsn();
        let mut summary = StreamsSummary::default();
        self.streams.look(|table| {
            summary.streams = table.len() as u64;
            let kept = first_lsn.get()..table.end_lsn().get();
            summary.add(None, &table.rest.consumers, &kept);
        });
        // Retention has dropped segments with the oldest records of some.
        let mut cut = Vec::new();
        let mut oldest_lsn = Lsn::MAX;
        look_at_all(&self.streams, |stream| {
            summary.bytes += stream.own_bytes_from(first_lsn);
            let is_cut = stream.first_lsn < first_lsn && !stream.consumers.is_empty();
            if is_cut && cut.len() < CUT_MAX {
                cut.push(stream.clone());
            } else {
                summary.add_consumers(stream);
            }
            if let Some(lsn) = stream.needed_from(first_lsn).filter(|lsn| *lsn < oldest_lsn) {
                oldest_lsn = lsn;
                summary.oldest = Some(stream.name.to_string());
            }
            true
        });
        for stream in cut {
            summary.add_consumers(&self.streams.kept(&stream).unwrap_or(stream));
        }
        summary.dead_bytes = self.stored_bytes().saturating_sub(summary.bytes);
        let uncertain_bytes = self.streams.index.lock().uncertain_bytes_from(first_lsn);
        if summary.dead_bytes.saturating_sub(uncertain_bytes) > summary.bytes {
            summary.holder = self.holder(summary.oldest.as_deref(), oldest_lsn);
        }
        summary.held_back = summary.holder.as_ref().map(|by| by.describe(summary.dead_bytes));
        summary.expiry_paused = !self.expires().0;
        look_at_limited(&self.streams, |stream| {
            summary.overruled.extend(self.overruled(stream));
            summary.overruled.len() < OVERRULED_MAX
        });
        let mut looked = self.looked.lock();
        looked.next_ms = now_ms + SUMMARY_INTERVAL_MS;
        looked.is_new = true;
        looked.summary = summary;
    }

    /// Length of the records of streams that the log has, removed or not.
    fn stored_bytes(&self) -> u64 {
        let segments = self.log.shared().segments.all();
        let Some(first) = segments.first() else { return 0 };
        // The figure of the index may be an estimate.
        let batch_bytes = segments.iter().map(|segment| segment.extent().end_offset).sum();
        self.streams.index.lock().bytes_from(first.header.base_lsn).min(batch_bytes)
    }

    /// What keeps the oldest segment, however long ago the other records were removed. `oldest` is
    /// the stream that needs the lowest LSN.
    fn holder(&self, oldest: Option<&str>, oldest_lsn: Lsn) -> Option<Holder> {
        let segments = &self.log.shared().segments;
        let first = segments.first().filter(|_| segments.len() >= HELD_SEGMENTS_MIN)?;
        let lsns = first.header.base_lsn..first.extent().end_lsn;
        if let Some(name) = oldest.filter(|_| oldest_lsn < lsns.end) {
            return Some(Holder::Stream(name.to_owned()));
        }
        let (consumers, _) = self.streams.log_consumers();
        if let Some(slow) = consumers.into_iter().find(|consumer| consumer.next < lsns.end.get()) {
            return Some(Holder::LogConsumer(slow.name));
        }
        let plain_lsn = self.dead_front.lock().plain_lsn;
        plain_lsn.filter(|lsn| lsns.contains(lsn)).map(Holder::PlainRecord)
    }

    /// Warnings for operators since the last call.
    #[must_use]
    pub fn take_warnings(&self) -> Vec<String> {
        let mut looked = self.looked.lock();
        let mut warnings = Vec::new();
        if !std::mem::take(&mut looked.is_new) {
            return warnings;
        }
        let missing = looked.summary.missing.clone();
        for (who, lost) in missing.iter().filter(|(who, _)| !looked.missing.contains_key(who)) {
            let of = who.0.as_ref().map_or("the log".to_owned(), |name| format!("stream {name}"));
            let first = lost.start;
            let last = lost.end - 1;
            let consumer = &who.1;
            warnings.push(format!(
                "records {first} to {last} of {of} were removed before consumer {consumer} had processed them"
            ));
        }
        looked.missing = missing;
        let overruled = looked.summary.overruled.clone();
        let new = overruled.iter().filter(|warning| !looked.overruled.contains(warning));
        warnings.extend(new.cloned());
        looked.overruled = overruled;
        let now_ms = self.log.shared().disk.elapsed_ms();
        if looked.summary.holder.is_none() {
            looked.holder = None;
        } else if looked.summary.holder != looked.holder && now_ms >= looked.next_holder_ms {
            warnings.extend(looked.summary.held_back.clone());
            looked.holder = looked.summary.holder.clone();
            looked.next_holder_ms = now_ms + HELD_WARNING_INTERVAL_MS;
        }
        warnings
    }

    /// Which setting of the log removes records that the settings of a stream keep.
    pub(super) fn overruled(&self, stream: &Stream) -> Option<String> {
        let shared = self.log.shared();
        let first = shared.segments.first()?;
        let last = shared.segments.last()?;
        // In a shorter log, the oldest records were not removed by `retain_bytes`.
        let bytes = (last.number() + 2 - first.number()) * shared.config.segment_bytes;
        let is_full = shared.config.retain_bytes.is_some_and(|retain_bytes| bytes > retain_bytes);
        let first_lsn = if is_full { first.header.base_lsn } else { Lsn::NONE };
        let first = (first_lsn, first.extent().first_time_ms);
        overruling(stream, &shared.config, first, shared.now_ms())
    }
}

/// Which setting of the log removes records that the settings of the stream keep. `first`: LSN and
/// time of the oldest record in the log.
fn overruling(stream: &Stream, log: &Config, first: (Lsn, u64), now_ms: u64) -> Option<String> {
    let settings = stream.settings()?;
    // The log has dropped records of its time that were not older.
    let was_early = |seconds: u64| {
        stream.id < first.0 && now_ms < first.1.saturating_add(seconds.saturating_mul(1000))
    };
    let of_stream = (settings.retain_seconds, settings.retain_bytes);
    let (setting, kept) = match (of_stream, log.retain_seconds, log.retain_bytes) {
        ((Some(own), _), Some(all), _) if all < own => {
            (format!("retain_seconds ({})", span(all)), format!("them for {}", span(own)))
        }
        ((_, Some(own)), _, Some(all)) if all < own => {
            (format!("retain_bytes ({all})"), format!("{own} bytes"))
        }
        ((Some(own), _), _, Some(all)) if was_early(own) => {
            (format!("retain_bytes ({all})"), format!("them for {}", span(own)))
        }
        _ => return None,
    };
    Some(format!("{setting} removes records of {}, which keeps {kept}", stream.name))
}

/// A time in the largest unit that fits.
fn span(seconds: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let unit = units.into_iter().find(|(unit, _)| seconds.is_multiple_of(*unit));
    unit.map_or(format!("{seconds} s"), |(unit, name)| format!("{} {name}", seconds / unit))
}
