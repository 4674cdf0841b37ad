//! Conditions of writes: `If-Match` and `If-None-Match` name states of a stream by ETags (RFC 9110,
//! section 13).
//!
//! Invariants
//!  K1. A condition is evaluated or refused, never ignored.
//!      test `writes_have_conditions` in tests/http.rs
//!  K2. With the ETag of a state, nothing comes between that state and the write.
//!      `StreamAppend::expecting`

use axum::http::header::{IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use axum::http::{HeaderMap, HeaderName};
use cairnlog_replication::{StreamAppend, StreamInfo, StreamUse};

use super::Call;
use super::answer::Refusal;
use super::offset::Offset;

/// The ETag of an answer that begins at `start` and ends at `next`.
pub(super) fn tag(info: &StreamInfo, start: Offset, next: Offset, is_closed: bool) -> String {
    let closure = if is_closed { ":c" } else { "" };
    format!("\"{}:{start}:{next}{closure}\"", info.id)
}

/// Whether a request has conditions.
pub(super) fn are_in(headers: &HeaderMap) -> Result<bool, Refusal> {
    let has_tags = headers.contains_key(IF_MATCH) || headers.contains_key(IF_NONE_MATCH);
    if !has_tags && headers.contains_key(IF_UNMODIFIED_SINCE) {
        let text = "if-unmodified-since: streams have no such time, send if-match with an ETag";
        return Err(Refusal::bad(text));
    }
    Ok(has_tags)
}

/// Checks the conditions of a request.
pub(super) fn check(
    call: &Call<'_>,
    headers: &HeaderMap,
    info: &StreamInfo,
) -> Result<(), Refusal> {
    let is_wanted = !headers.contains_key(IF_MATCH) || names(call, headers, &IF_MATCH, info);
    let holds = is_wanted && !names(call, headers, &IF_NONE_MATCH, info);
    if holds { Ok(()) } else { Err(Refusal::unmet(&info.name)) }
}

/// Whether a header has an ETag of the stream as it is, wherever the answer with that ETag began.
fn names(call: &Call<'_>, headers: &HeaderMap, name: &HeaderName, info: &StreamInfo) -> bool {
    let end = Offset::end_of(call.streams, info);
    let current = tag(info, end, end, info.is_closed);
    let mut tags =
        headers.get_all(name).iter().flat_map(|all| all.to_str().unwrap_or("?").split(','));
    tags.any(|tag| {
        // Proxies that compress answers mark their tags as weak. These tags name states, not bytes.
        let tag = tag.trim().trim_start_matches("W/");
        tag == "*" || without_start(tag).is_some_and(|state| Some(state) == without_start(&current))
    })
}

/// The id of the stream, and its end.
fn without_start(tag: &str) -> Option<(&str, &str)> {
    let (id, rest) = tag.split_once(':')?;
    Some((id, rest.split_once(':')?.1))
}

/// Lets an append find the stream as the request wants it.
pub(super) async fn limit<'a>(
    call: &Call<'_>,
    headers: &HeaderMap,
    append: StreamAppend<'a>,
) -> Result<StreamAppend<'a>, Refusal> {
    let info = call.streams.look(&call.name, StreamUse::Look).await?;
    let has_state = headers.get(IF_MATCH).is_some_and(|tags| tags != "*");
    match check(call, headers, &info) {
        Ok(()) if has_state && info.is_closed => Ok(append.identified(info.id)),
        Ok(()) if has_state => Ok(append.identified(info.id).expecting(info.sequences.end)),
        Ok(()) => Ok(append),
        // The stream may have changed by this very request, which is sent again. It knows that
        // before it looks at the number.
        Err(_) if headers.contains_key("producer-id") => Ok(append.expecting(u64::MAX)),
        Err(refusal) => Err(refusal),
    }
}
