//! Handles GET and HEAD in the Durable Streams protocol. HEAD returns the metadata of a stream. GET
//! resolves the start offset, and dispatches to a catch-up read, a long poll or server-sent events.

use std::io;

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use bytes::Bytes;
use cairnlog_replication::StreamInfo;
use cairnlog_server::frontend::{NodeStreams, Permission, StreamUse};
use chrono::{DateTime, SecondsFormat};
use futures_util::stream;

use super::catch_up::CatchUp;
use super::events::{self, Subscription};
use super::headers::{CLOSED, Continuation, UP_TO_DATE, content_type_of};
use super::offset::{Offset, Start};
use super::query::{LiveMode, Query};
use super::{condition, long_poll};
use crate::access::needs_content_length;
use crate::common::request::header;
use crate::common::response::header_value;
use crate::common::stable::Isolation;
use crate::common::{ATTEMPTS_MAX, Context, HttpError, Reply};

/// The longest time for which a cache may keep a response without revalidating it.
const MAX_AGE_SECONDS: u64 = 60;
/// A cache may return a stale response for this many times its maximum age while it revalidates.
const STALE_FACTOR: u64 = 5;
/// A cache hit does not restart the idle timeout (TTL) of a stream. The maximum age is therefore at
/// most the TTL divided by this number, so that the cached response expires before the stream does,
/// even if it is served stale.
const TTL_DIVISOR: u64 = 8;

pub(super) async fn head(context: &Context<'_>, name: &str, head: &Parts) -> Reply {
    context.permissions.check(Permission::Read, name)?;
    let info = context.streams.look(name, StreamUse::Look).await?;
    let isolation = Isolation::of_query(&head.uri);
    let is_stable = isolation == Isolation::StablePart;
    let start = resolve_start(context.streams, &info, Start::Beginning, is_stable).await?;
    let offset = Offset::end_of_read(context.streams, &info, is_stable).await?;
    let end = Continuation { offset, is_closed: info.is_closed };

    let mut response = end.into_response(StatusCode::OK);
    // `Body::empty` would cause `Content-Length: 0`, but HEAD must not report a length that differs
    // from GET's.
    *response.body_mut() = Body::from_stream(stream::empty::<io::Result<Bytes>>());

    isolation.report(&info, &mut response);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, header_value(content_type_of(&info.settings)));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(ETAG, header_value(condition::etag(&info, start, end)));
    if let Some(seconds) = info.settings.expire_idle_seconds {
        headers.insert("stream-ttl", header_value(seconds));
    }
    if let Some(time) = info.settings.expire_at_ms.and_then(to_rfc3339) {
        headers.insert("stream-expires-at", header_value(time));
    }
    Ok(response)
}

fn to_rfc3339(time_ms: u64) -> Option<String> {
    let time = DateTime::from_timestamp_millis(i64::try_from(time_ms).ok()?)?;
    Some(time.to_rfc3339_opts(SecondsFormat::Millis, true))
}

pub(super) async fn get(context: &Context<'_>, name: &str, head: &Parts) -> Reply {
    context.permissions.check(Permission::Read, name)?;
    let query = Query::parse(&head.uri)?;
    let resumed_at = resume_position(&head.headers, &query)?;
    let begins_at_oldest = requested_start(&query, resumed_at) == Start::Beginning;

    let mut attempts = 1;
    loop {
        match look_up_and_read(context, name, head, &query, resumed_at).await {
            // The oldest record was trimmed after the lookup, and nothing has been sent yet.
            Err(error)
                if begins_at_oldest
                    && error.status() == StatusCode::GONE
                    && attempts < ATTEMPTS_MAX =>
            {
                attempts += 1;
            }
            reply => return reply,
        }
    }
}

fn requested_start(query: &Query, resumed_at: Option<Start>) -> Start {
    resumed_at.or(query.start).unwrap_or(Start::Beginning)
}

async fn look_up_and_read(
    context: &Context<'_>,
    name: &str,
    head: &Parts,
    query: &Query,
    resumed_at: Option<Start>,
) -> Reply {
    let requested_start = requested_start(query, resumed_at);
    let info = context.streams.look(name, StreamUse::Read).await?;
    let isolation = query.isolation;
    let is_stable = isolation.is_stable();
    let start = resolve_start(context.streams, &info, requested_start, is_stable).await?;
    let needs_length = needs_content_length(head.version, &head.headers);
    let read = CatchUp { info, start, needs_length, isolation };

    match query.live {
        Some(LiveMode::Events) => {
            let subscription = Subscription {
                start,
                cursor: query.cursor,
                is_from_beginning: query.start == Some(Start::Beginning),
                is_reconnect: resumed_at.is_some(),
                is_stable,
            };
            let mut response = events::respond(context, &read.info, subscription).await?;
            isolation.report(&read.info, &mut response);
            Ok(response)
        }
        Some(LiveMode::LongPoll) => long_poll::respond(context, read, query.cursor).await,
        None => {
            let mut response = read.respond(context, &head.headers).await?;
            let caching = cache_control(&read.info, requested_start, response.headers());
            response.headers_mut().insert(CACHE_CONTROL, caching);
            Ok(response)
        }
    }
}

/// Returns the position at which a reconnecting `EventSource` resumes. Such a client repeats its
/// original URL, so the position comes from the `Last-Event-ID` header instead.
fn resume_position(headers: &HeaderMap, query: &Query) -> Result<Option<Start>, HttpError> {
    let Some(id) = header(headers, "last-event-id")? else { return Ok(None) };
    if query.live != Some(LiveMode::Events) || id.is_empty() {
        return Ok(None);
    }
    match Start::parse(id) {
        Some(start) => Ok(Some(start)),
        None => Err(HttpError::bad_request(format!(
            "last-event-id: {id:?} is not an event ID of this server: send the `id` of the last \
             event that you received, or omit the header"
        ))),
    }
}

/// Resolves the requested start to an offset. Fails with 410 if the stream no longer contains that
/// position.
async fn resolve_start(
    streams: &NodeStreams,
    info: &StreamInfo,
    start: Start,
    is_stable: bool,
) -> Result<Offset, HttpError> {
    let first = info.sequences.start;
    match start {
        Start::Beginning if !info.sequences.is_empty() => Ok(Offset::first(first)),
        Start::Beginning | Start::Now => Offset::end_of_read(streams, info, is_stable).await,
        Start::At(offset) if offset.sequence() < first => {
            let message = format!(
                "the records at this offset were deleted, and the stream now begins at record \
                 {first}: read from offset=-1"
            );
            Err(HttpError::new(StatusCode::GONE, message))
        }
        Start::At(offset) => match offset.verify(streams, info).await? {
            Some(offset) => Ok(offset),
            None => Err(mismatch_error(offset.resume_at(streams, info).await?)),
        },
    }
}

/// The error for an offset that does not match its stream. `resume_at` is where the client can
/// continue, if the cause is that the log has lost the record before the offset.
fn mismatch_error(resume_at: Option<Offset>) -> HttpError {
    let Some(offset) = resume_at else {
        let message = "the offset does not match the stream, which may have been recreated, \
            rolled back or restored: read from offset=-1";
        return HttpError::new(StatusCode::GONE, message);
    };
    let message = format!(
        "a failover, a restore, a rollback or a forced promotion has changed the history of the \
         log: the records from offset={offset} on may be gone, and new records may have their \
         places. Resume there, or read from offset=-1"
    );
    HttpError::new(StatusCode::GONE, message).with_header("stream-next-offset", offset)
}

/// Returns the `Cache-Control` value for a read from `start`. `response` contains the other headers
/// of the response.
fn cache_control(info: &StreamInfo, start: Start, response: &HeaderMap) -> HeaderValue {
    const REVALIDATE: HeaderValue = HeaderValue::from_static("private, no-cache");

    let offset = match start {
        Start::Now => return HeaderValue::from_static("no-store"),
        Start::Beginning => return REVALIDATE,
        Start::At(offset) => offset,
    };
    // A response may be cached only if its URL cannot refer to a later stream of the same name. The
    // offset guarantees that only if the preceding record was appended to this very stream. If the
    // record was inherited from another stream (a fork), a new fork could inherit it too.
    let inherited_end = info.branch.map_or(0, |branch| branch.next_sequence);
    let identifies_stream = offset.sequence() > inherited_end.max(info.sequences.start);
    let may_grow = response.contains_key(UP_TO_DATE) && !response.contains_key(CLOSED);
    let max_age = match info.settings.expire_idle_seconds {
        Some(ttl) => MAX_AGE_SECONDS.min(ttl / TTL_DIVISOR),
        None => MAX_AGE_SECONDS,
    };
    let may_be_aborted = info.stable_end() < info.sequences.end;
    if !identifies_stream || may_grow || may_be_aborted || max_age == 0 {
        return REVALIDATE;
    }

    let stale_seconds = STALE_FACTOR * max_age;
    header_value(format!("private, max-age={max_age}, stale-while-revalidate={stale_seconds}"))
}
