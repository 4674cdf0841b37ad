//! Responds with one batch of records and the tail, after waiting for records if the client wants.
//!
//! Invariants
//!  S2ONCE-1. The records and the tail of a response are those of one lookup of the stream.
//!      Test: `a_read_describes_one_state` in tests/s2/responses.rs.

use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use cairnlog_replication::StreamInfo;
use cairnlog_replication::frontend::{
    Chunk, ChunkRequest, Cutoff, NodeStreams, Permission, StreamUse,
};
use tokio::time::{Instant, timeout_at};

use super::query::{Query, Start};
use super::{FULL_BATCH_BYTES, RECORD_BYTES_MAX, SMALL_BATCH_BYTES, check_record_fits, tail};
use crate::http::common::{ATTEMPTS_MAX, Context, Refusal, Reply, renewal_interval, response};
use crate::http::s2::records::{Format, RECORDS_OPENING, position};
use crate::http::s2::{BATCH_RECORDS_MAX, WAIT_SECONDS_MAX};

pub(super) async fn respond(
    context: &Context<'_>,
    mut info: StreamInfo,
    query: &Query,
    format: Format,
) -> Reply {
    let streams = context.streams;
    let from = query.first_sequence(streams, &info).await?;
    if from == info.sequences.end && query.records_max != Some(0) {
        let wait = Duration::from_secs(query.wait_seconds.unwrap_or(0).min(WAIT_SECONDS_MAX));
        // To a client whose records were removed, 416 would say that it has missed nothing.
        let has_missed_records = matches!(query.start, Start::Sequence(start) if start < from);
        if !wait.is_zero() {
            info = wait_for_records(streams, info, from, wait).await?;
        } else if !has_missed_records {
            return Err(tail::no_record_yet(streams, &info).await);
        }
    }

    let read = BatchRead { context, query, format, from };
    let mut attempts = 1;
    loop {
        match read.to_json(&info).await {
            Ok(json) => return Ok(response::json(StatusCode::OK, json)),
            // The first records were trimmed after the lookup.
            Err(refusal) if refusal.status() == StatusCode::GONE && attempts < ATTEMPTS_MAX => {
                info = streams.look_again(&info, StreamUse::Look).await?;
                attempts += 1;
            }
            Err(refusal) => return Err(refusal),
        }
    }
}

/// Describes the stream once it has records from the number `from` on or is closed, or after
/// `wait`.
async fn wait_for_records(
    streams: &NodeStreams,
    mut info: StreamInfo,
    from: u64,
    wait: Duration,
) -> Result<StreamInfo, Refusal> {
    let deadline = Instant::now() + wait;
    let watch = streams.watch(&info);
    loop {
        // Subscribe before the lookup, so that no record arrives unnoticed in between.
        let changed = watch.changed();
        info = streams.look_again(&info, StreamUse::Read).await?;

        let has_records = info.sequences.end > from.max(info.sequences.start);
        let now = Instant::now();
        if has_records || info.is_closed || now >= deadline {
            return Ok(info);
        }
        let _ = timeout_at(deadline.min(now + renewal_interval(&info)), changed).await;
    }
}

/// The read of one batch, from the record with the number `from` on.
struct BatchRead<'a> {
    context: &'a Context<'a>,
    query: &'a Query,
    format: Format,
    from: u64,
}

impl BatchRead<'_> {
    /// The records and the tail, as `info` describes the stream (S2ONCE-1).
    async fn to_json(&self, info: &StreamInfo) -> Result<Bytes, Refusal> {
        let chunk = self.read_records(info).await?;
        self.context.permissions.check(Permission::Read, &info.name)?;

        // If the batch has the last record, the time of the tail needs no lookup.
        let tail = match &chunk {
            Some(Chunk { last_record: Some(last), next_sequence, .. })
                if *next_sequence == info.sequences.end =>
            {
                position(info.sequences.end, last.time_ms)
            }
            _ => tail::to_json(self.context.streams, info).await?,
        };
        let closing = format!("],\"tail\":{tail}}}");

        let Some(mut chunk) = chunk else {
            return Ok([RECORDS_OPENING, closing.as_bytes()].concat().into());
        };
        chunk.bytes.extend_from_slice(closing.as_bytes());
        Ok(chunk.into_bytes())
    }

    /// `None` if the stream has no records to read, or the client wants none.
    async fn read_records(&self, info: &StreamInfo) -> Result<Option<Chunk>, Refusal> {
        let from = self.from.max(info.sequences.start);
        let available = info.sequences.end.saturating_sub(from);
        let requested = self.query.records_max.unwrap_or(u64::MAX);
        let count = available.min(requested).min(BATCH_RECORDS_MAX as u64);
        if count == 0 {
            return Ok(None);
        }

        let mut reader = self.context.reader(info, from, self.format);
        let limits = reader.limits_mut();
        limits.until_ms = self.query.until_ms;
        limits.metered_bytes = self.query.metered_bytes_max;
        limits.record_bytes = Some(RECORD_BYTES_MAX);

        let bytes = if reader.memory().is_scarce() { SMALL_BATCH_BYTES } else { FULL_BATCH_BYTES };
        let request =
            ChunkRequest::new(bytes).with_header(RECORDS_OPENING).with_end_sequence(from + count);
        let chunk = reader.read(request).await?;
        check_record_fits(&chunk, &info.name)?;
        if chunk.records == 0 && chunk.cutoff != Some(Cutoff::Limit) {
            return Err(Refusal::node_lags());
        }
        Ok(Some(chunk))
    }
}
