//! Live reads of the Durable Streams protocol (`live=sse`): sends records as server-sent events, as
//! they are committed.
//!
//! Records are read in chunks. Each chunk becomes a data event, followed by a control event with
//! the next offset and a cache-busting number (see `cursor`). A chunk of only tombstones and
//! commands becomes just the control event.
//!
//! Invariants
//!  SSE-1. If an append closes a stream, live readers receive its records before they are told that
//!      the stream is closed. Test: `a_reader_gets_the_last_records` in tests/http/durable/mod.rs.
//!  SSE-2. An `EventSource` that reconnects gets each record once: the id of an event is the offset
//!      after it. Test: `an_event_source_comes_back` in tests/http/durable/mod.rs.
//!
//! Bounds: a response lasts at most [`DURATION_MAX`]. Then the client reconnects.

mod encoding;

use std::sync::Arc;
use std::time::Duration;

use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderValue, StatusCode};
use bytes::Bytes;
use cairnlog_replication::StreamInfo;
use cairnlog_server::frontend::{
    Chunk, ChunkError, ChunkReader, ChunkRequest, Cutoff, Permission, Permissions,
};
use futures_util::stream;
use serde_json::json;
use tokio::time::Instant;

use self::encoding::Encoding;
use super::cursor;
use super::headers::Continuation;
use super::offset::Offset;
use crate::common::response::{self, Resumable};
use crate::common::{Context, Reply};

const DURATION_MAX: Duration = Duration::from_secs(60);
/// A response ends up to this much earlier, so that not all clients reconnect at once.
const JITTER_SECONDS: u64 = 10;
/// The target size of the records in one data event.
const EVENT_BYTES: usize = 64 << 10;
/// An SSE comment, which clients ignore. Writing it detects a client that has disconnected.
const KEEP_ALIVE: &[u8] = b":\n\n";

/// The parameters of a live read.
pub(super) struct Subscription {
    pub(super) start: Offset,
    /// The cursor in the request.
    pub(super) cursor: Option<u64>,
    /// Whether the URL requests offset `-1`, the beginning. This stays true after a reconnect,
    /// although `start` has then advanced.
    pub(super) is_from_beginning: bool,
    /// Whether the client is an `EventSource` that has received events before.
    pub(super) is_reconnect: bool,
    /// Whether the read waits before the first record in an open transaction.
    pub(super) is_stable: bool,
}

/// Responds with an event stream that begins at `subscription.start`.
pub(super) async fn respond(
    context: &Context<'_>,
    info: &StreamInfo,
    subscription: Subscription,
) -> Reply {
    let from = subscription.start.sequence();
    let jitter = Duration::from_secs(cursor::random_below(JITTER_SECONDS));
    let open_reader = |encoding: Encoding| {
        let mut reader = context.reader(info, from, encoding);
        reader.limits_mut().stable = subscription.is_stable;
        reader
    };
    let mut events = EventStream {
        permissions: context.permissions.clone(),
        reader: open_reader(Encoding::preferred(info, &subscription)),
        first_chunk: None,
        offset: subscription.start,
        cursor: cursor::after(subscription.cursor),
        deadline: Instant::now() + DURATION_MAX - jitter,
        has_ended: false,
    };

    // A response header announces the encoding, so the first chunk is read beforehand to find out
    // whether base64 is needed.
    let mut first_chunk = events.read_first_chunk().await?;
    if first_chunk.as_deref().is_some_and(is_unencodable) {
        events.reader = open_reader(events.reader.encoder().in_base64());
        first_chunk = events.read_first_chunk().await?;
    }

    let is_at_closed_end =
        first_chunk.as_ref().is_some_and(|chunk| chunk.last_record.is_none() && chunk.is_closed);
    if subscription.is_reconnect && is_at_closed_end {
        // Only 204 stops an `EventSource`. It would reconnect after any other success.
        let continuation = Continuation { offset: subscription.start, is_closed: true };
        let mut response = continuation.into_response(StatusCode::NO_CONTENT);
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        return Ok(response);
    }

    events.first_chunk = first_chunk;
    let encoding = *events.reader.encoder();
    let mut response = response::events(stream::unfold(events, |mut events| async {
        let event = events.next_event().await?;
        Some((event, events))
    }));
    response.extensions_mut().insert(Resumable);
    if encoding.is_base64() {
        let headers = response.headers_mut();
        headers.insert("stream-sse-data-encoding", HeaderValue::from_static("base64"));
    }
    Ok(response)
}

fn is_unencodable(chunk: &Chunk) -> bool {
    chunk.cutoff == Some(Cutoff::Unencodable)
}

/// Produces the events of one response.
struct EventStream {
    permissions: Permissions,
    reader: ChunkReader<Encoding>,
    /// The chunk that was read before the headers were sent. Even if it is empty, a control event
    /// is sent for it, so that the client learns its offset.
    first_chunk: Option<Arc<Chunk>>,
    /// The offset after the records that were sent.
    offset: Offset,
    cursor: u64,
    /// When the response ends, if no records are waiting.
    deadline: Instant,
    /// Whether the client has received the end of the closed stream.
    has_ended: bool,
}

impl EventStream {
    /// Reads the first chunk. This does not wait for records, because the reader is new.
    async fn read_first_chunk(&mut self) -> Result<Option<Arc<Chunk>>, ChunkError> {
        self.reader.follow(ChunkRequest::new(EVENT_BYTES), self.deadline).await
    }

    /// Returns the chunk to send next. `None` if no record arrives before a keep-alive is due or
    /// the response ends.
    async fn next_chunk(&mut self) -> Result<Option<Arc<Chunk>>, ChunkError> {
        if let Some(chunk) = self.first_chunk.take() {
            // The token may have been revoked since the request was authorized.
            self.permissions.check(Permission::Read, &self.reader.info().name)?;
            return Ok(Some(chunk));
        }
        let request = ChunkRequest::new(EVENT_BYTES);
        self.reader.follow_for_client(&self.permissions, request, self.deadline).await
    }

    /// Returns a data event with its control event, or a keep-alive. `None` ends the response.
    ///
    /// An error also ends the response. Unless the stream is closed, the client reconnects, and
    /// learns the reason from the status of the new request.
    async fn next_event(&mut self) -> Option<Bytes> {
        if self.has_ended {
            return None;
        }
        let chunk = self.next_chunk().await.ok()?;
        // The encoding cannot change within a response, so end the response. The client reconnects,
        // and since these records are then in the first chunk, the new response uses base64.
        if chunk.as_deref().is_some_and(is_unencodable) {
            return None;
        }

        let Some(chunk) = chunk else { return self.keep_alive().await };
        self.offset = Offset::after(&chunk).unwrap_or(self.offset);
        self.has_ended = chunk.is_closed;
        let control = self.control_event(&chunk);
        self.reader.with_trailer(chunk, control.as_bytes()).await.ok()
    }

    /// Restarts the idle timeout of the stream while no records arrive, and returns a keep-alive
    /// comment. `None` ends the response.
    async fn keep_alive(&self) -> Option<Bytes> {
        if Instant::now() >= self.deadline {
            return None;
        }
        self.reader.keep_alive().await.ok()?;
        Some(Bytes::from_static(KEEP_ALIVE))
    }

    /// The event that reports the state of the stream after `chunk`.
    fn control_event(&mut self, chunk: &Chunk) -> String {
        let offset = self.offset.to_string();
        let mut control = json!({"streamNextOffset": offset});
        if chunk.is_closed {
            control["streamClosed"] = true.into();
        } else {
            self.cursor = self.cursor.max(cursor::current());
            control["streamCursor"] = self.cursor.to_string().into();
        }
        if chunk.is_at_end {
            control["upToDate"] = true.into();
        }
        format!("id:{offset}\nevent: control\ndata:{control}\n\n")
    }
}
