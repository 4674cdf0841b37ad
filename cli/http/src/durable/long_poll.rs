//! Long polling in the Durable Streams protocol (`live=long-poll`): a read that waits until the
//! stream contains records after its offset.
//!
//! Each response includes a cursor, so that caches can tell successive polls apart.
//!
//! Bounds: a poll waits for at most [`WAIT_MAX`]. Then the client polls again.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode};
use cairnlog_server::frontend::{
    Chunk, ChunkReader, ChunkRequest, MemoryBudget, PollOutcome, StreamUse,
};
use tokio::time::Instant;

use super::catch_up::{BodyFormat, CatchUp};
use super::cursor;
use super::headers::{CURSOR, Continuation, TRUE, UP_TO_DATE};
use crate::common::response::header_value;
use crate::common::{Context, Reply};

const WAIT_MAX: Duration = Duration::from_secs(20);
/// The shorter wait for a client's first poll, which has no cursor yet. Some clients wait only 1 s
/// for the response that gives them their first cursor.
const FIRST_WAIT_MAX: Duration = Duration::from_millis(800);
/// The longest record that the waiting reader returns directly. A longer record is left to a
/// catch-up read, which streams it in chunks.
const RECORD_BYTES_MAX: usize = 64 << 10;

/// Waits for records, and responds with them. `client_cursor` is the cursor in the request.
pub(super) async fn respond(
    context: &Context<'_>,
    read: CatchUp,
    client_cursor: Option<u64>,
) -> Reply {
    let wait = if client_cursor.is_some() { WAIT_MAX } else { FIRST_WAIT_MAX };
    let deadline = Instant::now() + wait;
    let from = read.start.sequence();
    let mut reader = context.reader(&read.info, from, BodyFormat::of(&read.info));
    // A reader that is caught up waits for new records. Any other reader returns immediately.
    let end = read.isolation.open_transaction(&read.info).unwrap_or(read.info.sequences.end);
    reader.set_caught_up(from >= end);
    reader.limits_mut().stable = read.isolation.is_stable();
    reader.limits_mut().record_bytes = Some(RECORD_BYTES_MAX);

    let request = ChunkRequest::new(MemoryBudget::UNCOUNTED_BYTES_MAX)
        .with_header(reader.encoder().opening());
    let is_closed = match reader.long_poll(context.permissions, request, deadline).await? {
        PollOutcome::Records(chunk) => {
            let response = respond_with_records(context, read, &reader, chunk).await?;
            return Ok(with_poll_headers(response, client_cursor, "private, no-cache"));
        }
        PollOutcome::Closed => true,
        PollOutcome::TimedOut => false,
    };

    let continuation = Continuation { offset: read.start, is_closed };
    let mut response = continuation.into_response(StatusCode::NO_CONTENT);
    response.headers_mut().insert(UP_TO_DATE, TRUE);
    read.isolation.report(&read.info, &mut response);
    Ok(with_poll_headers(response, client_cursor, "no-store"))
}

/// Sends the chunk if it contains all new records. Otherwise falls back to an ordinary catch-up
/// read.
async fn respond_with_records(
    context: &Context<'_>,
    mut read: CatchUp,
    reader: &ChunkReader<BodyFormat>,
    chunk: Arc<Chunk>,
) -> Reply {
    if !chunk.is_at_end {
        read.info = context.streams.look_again(&read.info, StreamUse::Look).await?;
        // Passing no request headers rules out a 304 response.
        return read.respond(context, &HeaderMap::new()).await;
    }

    // The chunk reaches the new end of the stream, so update `info` from the chunk instead of
    // looking up the stream.
    read.info.sequences.end = chunk.next_sequence;
    read.info.is_closed = chunk.is_closed;
    // A transaction whose records the chunk has passed is over.
    read.info.stable_sequence.take_if(|open| *open < chunk.next_sequence);
    if let Some(last) = chunk.last_record {
        read.info.last_lsn = last.lsn;
    }
    let body = reader.with_trailer(chunk, reader.encoder().closing()).await?;
    Ok(read.respond_with_body(context.streams, body))
}

fn with_poll_headers(
    mut response: Response<Body>,
    client_cursor: Option<u64>,
    cache_control: &'static str,
) -> Response<Body> {
    let headers = response.headers_mut();
    headers.insert(CURSOR, header_value(cursor::after(client_cursor)));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static(cache_control));
    response
}
