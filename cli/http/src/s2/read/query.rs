//! Parses the query string of a read in the S2 API, and finds the record at which the read begins.

use std::borrow::Cow;

use axum::http::Uri;
use cairnlog_replication::StreamInfo;
use cairnlog_server::frontend::{NodeStreams, now_ms};

use super::tail;
use crate::common::HttpError;
use crate::common::stable::{self, Isolation};
use crate::s2::request::QueryFields;

/// Where a client wants a read to begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::s2) enum Start {
    Sequence(u64),
    /// At the first record whose stream time is at least this value, in milliseconds since 1970.
    Time(u64),
    /// This many records before the tail.
    TailOffset(u64),
}

/// The query of a read.
#[derive(Debug)]
pub(in crate::s2) struct Query {
    pub(in crate::s2) start: Start,
    /// Whether a start beyond the tail is clamped to the tail instead of being rejected.
    pub(in crate::s2) clamp_to_tail: bool,
    pub(in crate::s2) records_max: Option<u64>,
    /// The limit on the size of the records, including S2's fixed overhead for each record.
    pub(in crate::s2) metered_bytes_max: Option<u64>,
    /// Only records before this stream time are read.
    pub(in crate::s2) until_ms: Option<u64>,
    /// How long to wait for records.
    pub(in crate::s2) wait_seconds: Option<u64>,
    pub(in crate::s2) isolation: Isolation,
}

impl Query {
    pub(in crate::s2) fn parse(uri: &Uri) -> Result<Query, HttpError> {
        let mut fields = QueryFields::of(uri)?;
        let seq_num = fields.take_number("seq_num")?;
        let timestamp = fields.take_number("timestamp")?;
        let tail_offset = fields.take_number("tail_offset")?;
        let until_ms = fields.take_number("until")?;

        let start = match (seq_num, timestamp, tail_offset) {
            (Some(sequence), None, None) => Start::Sequence(sequence),
            (None, Some(time_ms), None) => Start::Time(time_ms),
            (None, None, offset) => Start::TailOffset(offset.unwrap_or(0)),
            _ => {
                return Err(HttpError::invalid(
                    "the query has more than one of seq_num, timestamp and tail_offset: send only \
                     one",
                ));
            }
        };
        if let Some(time_ms) = timestamp
            && let Some(until_ms) = until_ms
            && time_ms >= until_ms
        {
            return Err(HttpError::invalid(format!(
                "the time range is empty: timestamp={time_ms} is not before until={until_ms}"
            )));
        }

        let query = Query {
            start,
            clamp_to_tail: fields.take_boolean("clamp")?.unwrap_or(false),
            records_max: fields.take_number("count")?,
            metered_bytes_max: fields.take_number("bytes")?,
            until_ms,
            wait_seconds: fields.take_number("wait")?,
            isolation: match fields.take_boolean("stable")? {
                None => Isolation::StableRecords,
                Some(true) => Isolation::StablePart,
                Some(false) => Isolation::Unstable,
            },
        };
        fields.finish()?;
        Ok(query)
    }

    /// Whether the query limits the read by record count, size or time.
    pub(super) fn is_bounded(&self) -> bool {
        self.records_max.is_some() || self.metered_bytes_max.is_some() || self.until_ms.is_some()
    }

    /// Whether a repetition of the query could start at a later record, after the stream has grown.
    pub(super) fn start_follows_tail(&self) -> bool {
        self.clamp_to_tail || matches!(self.start, Start::TailOffset(_))
    }

    /// The timestamp before which the client wants no records, if any. Older ones can still arrive
    /// while a read waits at the tail, because a writer can set its own timestamps.
    pub(super) fn earliest_time_ms(&self) -> Option<u64> {
        match self.start {
            Start::Time(time_ms) if !self.clamp_to_tail => Some(time_ms),
            _ => None,
        }
    }

    /// The part of the stream that this read may get: by default, what precedes the first record in
    /// an open transaction.
    pub(super) async fn visible_part<'a>(
        &self,
        streams: &NodeStreams,
        info: &'a StreamInfo,
    ) -> Result<Cow<'a, StreamInfo>, HttpError> {
        if self.isolation.is_stable() {
            stable::part(streams, info).await
        } else {
            Ok(Cow::Borrowed(info))
        }
    }

    /// Refuses a read that starts at the tail and does not wait. `from` is its first sequence.
    pub(super) async fn check_has_records(
        &self,
        streams: &NodeStreams,
        info: &StreamInfo,
        from: u64,
    ) -> Result<(), HttpError> {
        let end = self.visible_part(streams, info).await?.sequences.end;
        let waits = self.wait_seconds.is_some_and(|seconds| seconds > 0);
        // If the requested records were removed, 416 would wrongly suggest that the client has
        // missed nothing, so the client gets an empty batch instead.
        let has_missed_records = matches!(self.start, Start::Sequence(start) if start < from);
        if from < end || self.records_max == Some(0) || waits || has_missed_records {
            return Ok(());
        }
        Err(tail::out_of_range_error(streams, info, self.isolation).await)
    }

    /// Resolves the start to the sequence number of the first record to read.
    pub(super) async fn first_sequence(
        &self,
        streams: &NodeStreams,
        info: &StreamInfo,
    ) -> Result<u64, HttpError> {
        let retained = &info.sequences;
        let visible = self.visible_part(streams, info).await?;
        match self.start {
            Start::Sequence(sequence) if sequence > retained.end && !self.clamp_to_tail => {
                Err(tail::out_of_range_error(streams, info, self.isolation).await)
            }
            Start::Sequence(sequence) if sequence > retained.end => Ok(visible.sequences.end),
            // If the requested records were removed, the read begins at the oldest remaining
            // record. The client can detect the gap from the sequence numbers.
            Start::Sequence(sequence) => Ok(sequence.max(retained.start)),
            Start::Time(time_ms) => {
                let sequence = streams.sequence_at_timestamp(info, time_ms).await?;
                // A time in the future is past the tail.
                if sequence == retained.end && time_ms > now_ms() && !self.clamp_to_tail {
                    return Err(tail::out_of_range_error(streams, info, self.isolation).await);
                }
                Ok(sequence)
            }
            Start::TailOffset(records) => {
                Ok(streams.sequence_before_last(&visible, records).await?)
            }
        }
    }
}
