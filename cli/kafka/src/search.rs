//! Finds a record of a partition by its timestamp.
//!
//! The timestamps of producers can be in any order. Each record also has a stream time: its
//! timestamp, corrected so that it never decreases and is not after the record's arrival. So a
//! search bisects by the stream time, and then reads on until it finds the timestamp. A timestamp
//! can be ahead of the stream time: the module `skew` says by how much, and the search begins that
//! much earlier.
//!
//! Bounds: a search reads about [`SEARCHED_BYTES_MAX`] at most, whatever the age of the log.

use std::ops::ControlFlow;

use cairnlog_replication::{ClientError, StreamError, StreamInfo};
use cairnlog_server::frontend::{NodeStreams, ReadCursor, RecordView};

use super::broker::Client;
use super::refusal::Refusal;
use super::skew::{self, SKEW_MS_MAX};
use super::wire::ErrorCode;

const SEARCHED_BYTES_MAX: u64 = 256 << 20;
/// What each record counts towards `SEARCHED_BYTES_MAX`, besides its content.
const RECORD_OVERHEAD_BYTES: u64 = 64;
/// Other front ends and older versions note no skew. For their records, a search begins up to this
/// many records earlier, or this many bytes.
const MARGIN_RECORDS_MAX: u64 = 1000;
const MARGIN_BYTES_MAX: u64 = 1 << 20;

/// A record that a search has found.
#[derive(Clone, Copy)]
pub(super) struct Found {
    pub(super) offset: u64,
    pub(super) timestamp: u64,
    /// Whether the server's clock has set the timestamp, and not the producer.
    pub(super) is_arrival: bool,
}

/// The timestamp that Kafka's consumers see.
#[must_use]
pub fn timestamp_of(record: &RecordView<'_>) -> u64 {
    record.envelope.timestamp().unwrap_or_else(|| record.stream_time_ms())
}

/// What a search has read.
#[derive(Clone, Copy, Default)]
struct Scan {
    bytes: u64,
    last: Option<Found>,
    /// The first of the records with the greatest timestamp. Command records (a fence or a trim) do
    /// not count.
    greatest: Option<Found>,
    /// Whether it has ended at the record that it was looking for.
    has_reached_goal: bool,
}

impl Scan {
    fn add(&mut self, record: &RecordView<'_>) {
        let envelope = record.envelope;
        self.bytes +=
            RECORD_OVERHEAD_BYTES + (envelope.encoded().len() + record.bytes.len()) as u64;
        let timestamp = timestamp_of(record);
        let is_arrival = envelope.timestamp().is_none();
        let found = Found { offset: record.sequence, timestamp, is_arrival };
        self.last = Some(found);
        if envelope.command().is_none() && !self.has_seen(timestamp) {
            self.greatest = Some(found);
        }
    }

    /// Whether a record with at least this timestamp was read.
    fn has_seen(&self, timestamp: u64) -> bool {
        self.greatest.is_some_and(|greatest| greatest.timestamp >= timestamp)
    }

    fn has_given_up(&self) -> bool {
        self.has_stopped() && !self.has_reached_goal
    }

    fn has_stopped(&self) -> bool {
        self.has_reached_goal || self.bytes >= SEARCHED_BYTES_MAX
    }
}

/// The first record whose timestamp is at least this one. A search that reaches its limit returns
/// an earlier record.
pub(super) async fn first_at(
    client: &Client,
    info: &StreamInfo,
    timestamp: u64,
) -> Result<Option<Found>, Refusal> {
    let scan =
        scan_around(client, info, timestamp, move |scan, _| scan.has_seen(timestamp)).await?;
    if scan.has_given_up() {
        client.broker.warn(format!(
            "a search by time in the stream {:?} has stopped after {} MiB, at an offset that is \
             too early",
            info.name,
            SEARCHED_BYTES_MAX >> 20
        ));
    }
    Ok(scan.last.filter(|_| scan.has_stopped()))
}

/// The first record with the greatest timestamp.
pub(super) async fn greatest(client: &Client, info: &StreamInfo) -> Result<Option<Found>, Refusal> {
    let Some(time_ms) = client.streams().last_stream_time(info).await? else { return Ok(None) };
    // The stream time is capped at the arrival, so a record may have a timestamp above `time_ms`.
    // But if it had arrived after this limit, it would have raised the stream time. So the scan can
    // end there.
    let arrival_ms_max = time_ms.saturating_add(skew::bound_ms(info));
    let is_goal =
        move |scan: &Scan, arrival_ms| scan.has_seen(time_ms) && arrival_ms > arrival_ms_max;
    let mut scan = scan_around(client, info, time_ms, is_goal).await?;
    if !scan.has_seen(time_ms) && !scan.has_stopped() {
        // The stream time comes from a removed record, or from an arrival.
        let timestamp = scan.greatest.map_or(0, |found| found.timestamp);
        scan = scan_around(client, info, timestamp, |_, _| false).await?;
    }
    if scan.has_given_up() {
        let text = format!(
            "the search for the greatest timestamp of the stream {:?} exceeds the limit of {} MiB",
            info.name,
            SEARCHED_BYTES_MAX >> 20
        );
        return Err(client.deny(ErrorCode::UNKNOWN_SERVER_ERROR, text));
    }
    Ok(scan.greatest)
}

/// The first offset whose record may have this timestamp, or a greater one.
///
/// # Errors
/// The partition cannot be read.
pub async fn start_for_timestamp(
    streams: &NodeStreams,
    info: &StreamInfo,
    timestamp: u64,
) -> Result<u64, ClientError> {
    let earlier_by = |ms| streams.sequence_at_timestamp(info, timestamp.saturating_sub(ms));
    let start = earlier_by(skew::bound_ms(info)).await?;
    if start <= info.sequences.start {
        return Ok(start);
    }
    let record_bytes = info.bytes / info.kept_records().max(1) + RECORD_OVERHEAD_BYTES;
    let margin = MARGIN_RECORDS_MAX.min(MARGIN_BYTES_MAX / record_bytes);
    Ok(earlier_by(SKEW_MS_MAX).await?.clamp(start.saturating_sub(margin), start))
}

/// Reads the records that may have this timestamp, until `is_goal` holds. That function also gets
/// the time at which the last record has arrived.
async fn scan_around(
    client: &Client,
    info: &StreamInfo,
    timestamp: u64,
    is_goal: impl Fn(&Scan, u64) -> bool + Copy + Send + 'static,
) -> Result<Scan, Refusal> {
    let visit = move |scan: &mut Scan, record: RecordView<'_>| {
        scan.add(&record);
        scan.has_reached_goal = is_goal(scan, record.time_ms);
        if scan.has_stopped() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    let mut scan = Scan::default();
    let mut next = start_for_timestamp(client.streams(), info, timestamp).await?;
    while next < info.sequences.end && !scan.has_stopped() {
        let mut cursor = ReadCursor::at(next);
        cursor.end_before(info.sequences.end);
        let reached = match client.streams().read_records(info, &mut cursor, scan, visit).await {
            Ok((continued, progress)) => {
                scan = continued;
                progress.next_sequence
            }
            // These records are lost, or were trimmed since the bisection.
            Err(ClientError::Stream(StreamError::OutOfRange { range, .. })) => range.start,
            Err(error) => return Err(error.into()),
        };
        if reached <= next {
            let text = "the stream has changed during the search";
            return Err(Refusal::new(ErrorCode::NOT_LEADER_OR_FOLLOWER, text));
        }
        next = reached;
    }
    Ok(scan)
}
