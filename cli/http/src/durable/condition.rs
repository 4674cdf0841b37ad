//! Conditional requests (RFC 9110, section 13): ETags, `If-Match` and `If-None-Match`.
//!
//! An ETag identifies a state of a stream: its id, its end offset, and whether it is closed. A
//! client can use `If-Match` to make a write a compare-and-swap.
//!
//! Invariants
//!  CONDITION-1. The condition of a write is evaluated or refused, never ignored.
//!      Test: `writes_have_conditions` in tests/http/durable/mod.rs.
//!  CONDITION-2. If a write specifies an ETag in `If-Match`, no other write comes between the state
//!      that the ETag identifies and this write. See [`apply_conditions`].

use axum::http::header::{IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use axum::http::{HeaderMap, HeaderName};
use cairnlog_replication::{Lsn, StreamAppend, StreamInfo};
use cairnlog_server::frontend::{NodeStreams, StreamUse};

use super::headers::Continuation;
use super::offset::Offset;
use crate::common::HttpError;

/// No stream ends at this sequence number, so an append that expects this end stores nothing.
const IMPOSSIBLE_END: u64 = u64::MAX;

/// Returns the ETag for a response with the records from `start` to `end`. The format is
/// `"ID:START:END"`, with `:c` after `END` if the stream is closed there. A stream's revision rises
/// when records are removed by key or aborted. Once it is set, `START` ends with `rREVISION`. So a
/// cache drops its outdated response, while conditional writes, which ignore `START`, still
/// succeed.
pub(super) fn etag(info: &StreamInfo, start: Offset, end: Continuation) -> String {
    let closed_suffix = if end.is_closed { ":c" } else { "" };
    let has_revision = info.revision != Lsn::NONE;
    let revision = if has_revision { format!("r{}", info.revision) } else { String::new() };
    format!("\"{}:{start}{revision}:{}{closed_suffix}\"", info.id, end.offset)
}

/// Whether `If-None-Match` shows that the client has already cached the response with this ETag.
pub(super) fn is_cached(headers: &HeaderMap, etag: &str) -> bool {
    etags_in(headers, IF_NONE_MATCH).any(|cached| cached == etag || cached == "*")
}

/// Whether a write is conditional. Fails for `If-Unmodified-Since`, which this server cannot
/// evaluate, unless an ETag condition takes precedence.
pub(super) fn is_conditional(headers: &HeaderMap) -> Result<bool, HttpError> {
    let has_etags = headers.contains_key(IF_MATCH) || headers.contains_key(IF_NONE_MATCH);
    if !has_etags && headers.contains_key(IF_UNMODIFIED_SINCE) {
        return Err(HttpError::bad_request(
            "if-unmodified-since: the header is not supported: send if-match with an ETag",
        ));
    }
    Ok(has_etags)
}

/// Whether the conditions of a write hold for the stream state in `info`.
pub(super) fn is_satisfied(streams: &NodeStreams, headers: &HeaderMap, info: &StreamInfo) -> bool {
    let is_current = |etag: &str| {
        etag == "*" || StreamState::of(etag).is_some_and(|state| state.is_current(streams, info))
    };

    if headers.contains_key(IF_MATCH) && !etags_in(headers, IF_MATCH).any(is_current) {
        return false;
    }
    !etags_in(headers, IF_NONE_MATCH).any(is_current)
}

/// Evaluates the conditions of a write. If `If-Match` specifies an ETag, the returned append
/// succeeds only if the stream is still in the state that was checked.
pub(super) async fn apply_conditions<'a>(
    streams: &NodeStreams,
    name: &str,
    headers: &HeaderMap,
    append: StreamAppend<'a>,
) -> Result<StreamAppend<'a>, HttpError> {
    let info = streams.look(name, StreamUse::Look).await?;
    if !is_satisfied(streams, headers, &info) {
        if headers.contains_key("producer-id") {
            // This may be a retry of an idempotent producer, whose first attempt changed the
            // stream. The log detects a duplicate before it checks the expected end. With an
            // impossible end, a duplicate therefore succeeds, and any other append is rejected.
            return Ok(append.expecting(IMPOSSIBLE_END));
        }
        return Err(HttpError::condition_failed(&info.name));
    }

    let requires_exact_state = headers.get(IF_MATCH).is_some_and(|etags| etags != "*");
    if !requires_exact_state {
        return Ok(append);
    }
    // Fail if the stream is deleted and recreated in the meantime.
    let append = append.identified(info.id);
    // A closed stream needs no expected end, because its end cannot change.
    if info.is_closed { Ok(append) } else { Ok(append.expecting(info.sequences.end)) }
}

/// The ETags in all headers with this name.
fn etags_in(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lists = headers.get_all(name).into_iter().filter_map(|list| list.to_str().ok());
    // Proxies that compress a response mark its ETag as weak (`W/`). That is ignored, because
    // these ETags identify a state of the stream and not the bytes of a response.
    lists.flat_map(|list| list.split(',')).map(|etag| etag.trim().trim_start_matches("W/"))
}

/// The parts of an ETag that identify a state of the stream. The start offset is left out, because
/// it describes only the response.
struct StreamState<'a> {
    stream_id: &'a str,
    end: Offset,
    is_closed: bool,
}

impl StreamState<'_> {
    fn of(etag: &str) -> Option<StreamState<'_>> {
        let (stream_id, rest) = etag.strip_prefix('"')?.strip_suffix('"')?.split_once(':')?;
        let (_start, end) = rest.split_once(':')?;
        let closed_end = end.strip_suffix(":c");
        let end = Offset::parse(closed_end.unwrap_or(end))?;
        Some(StreamState { stream_id, end, is_closed: closed_end.is_some() })
    }

    fn is_current(&self, streams: &NodeStreams, info: &StreamInfo) -> bool {
        self.stream_id == info.id.to_string()
            && self.is_closed == info.is_closed
            && self.end.is_end_of(streams, info)
    }
}
