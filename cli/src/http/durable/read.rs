//! GET and HEAD: reads a stream once, or describes it.
//!
//! Bounds: an answer has about [`ANSWER_BYTES`] of records. It is sent in pieces of
//! [`PIECE_BYTES`], of which one or two are in memory.

use std::io;

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode};
use bytes::Bytes;
use cairnlog_replication::{Lsn, NodeStreams, StreamInfo, StreamSettings, StreamUse};
use chrono::{DateTime, SecondsFormat};
use futures_util::{StreamExt, stream};

use super::answer::{self, CLOSED, NEXT_OFFSET, Refusal, TRUE, UP_TO_DATE, value};
use super::memory::SHORT_BYTES;
use super::offset::{Offset, Start};
use super::records::{Form, RecordReader, missing};
use super::request::{Live, Query, header};
use super::{Call, condition, live};
use crate::http::access::{Right, needs_length};

const ANSWER_BYTES: u64 = 64 << 20;
const PIECE_BYTES: usize = 256 << 10;
/// How long caches keep answers, in seconds.
const CACHED_SECONDS: u64 = 60;

/// The content type of a stream.
pub(super) fn type_of(settings: &StreamSettings) -> &str {
    settings.content_type.as_deref().unwrap_or("application/octet-stream")
}

pub(super) async fn head(call: &Call<'_>) -> Result<Response<Body>, Refusal> {
    call.rights.check(Right::Read, &call.name)?;
    let info = call.streams.look(&call.name, StreamUse::Look).await?;
    let mut response =
        answer::at(StatusCode::OK, Offset::end_of(call.streams, &info), info.is_closed);
    // An empty body would have the length 0, which the answer to GET does not have.
    *response.body_mut() = Body::from_stream(stream::empty::<io::Result<Bytes>>());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, value(type_of(&info.settings)));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    let start = start_of(call.streams, &info, None).await?;
    let end = Offset::end_of(call.streams, &info);
    headers.insert(ETAG, value(condition::tag(&info, start, end, info.is_closed)));
    if let Some(seconds) = info.settings.expire_idle_seconds {
        headers.insert("stream-ttl", value(seconds));
    }
    let time = info.settings.expire_at_ms.and_then(|ms| i64::try_from(ms).ok());
    if let Some(time) = time.and_then(DateTime::from_timestamp_millis) {
        let text = time.to_rfc3339_opts(SecondsFormat::Millis, true);
        headers.insert("stream-expires-at", value(text));
    }
    Ok(response)
}

pub(super) async fn get(call: &Call<'_>, head: &Parts) -> Result<Response<Body>, Refusal> {
    call.rights.check(Right::Read, &call.name)?;
    let mut query = Query::parse(&head.uri)?;
    let from_beginning = query.start == Some(Start::Beginning);
    // An `EventSource` that connects again has the same address, and the id of the last event.
    let last = header(&head.headers, "last-event-id")?;
    let last = last.filter(|id| query.live == Some(Live::Events) && !id.is_empty());
    if let Some(id) = last {
        query.start = Some(Start::parse(id).ok_or_else(|| {
            Refusal::bad(format!("last-event-id: {id:?} is none that this server gave"))
        })?);
    }
    let needs_length = needs_length(head.version, &head.headers);
    let info = call.streams.look(&call.name, StreamUse::Read).await?;
    let start = start_of(call.streams, &info, query.start).await?;
    match query.live {
        Some(Live::Events) => {
            let reader = (from_beginning, last.is_some());
            live::events(call, info, start, query.cursor, reader).await
        }
        Some(Live::LongPoll) => {
            live::long_poll(call, info, start, query.cursor, needs_length).await
        }
        None => {
            let mut response =
                once(call, &info, start, (needs_length, &head.headers), None).await?;
            let headers = response.headers();
            let may_grow = headers.contains_key(UP_TO_DATE) && !headers.contains_key(CLOSED);
            let control = cache_control(&info, query.start, may_grow);
            response.headers_mut().insert(CACHE_CONTROL, control);
            Ok(response)
        }
    }
}

/// The position where a read begins.
async fn start_of(
    streams: &NodeStreams,
    info: &StreamInfo,
    start: Option<Start>,
) -> Result<Offset, Refusal> {
    let first = info.sequences.start;
    match start {
        None | Some(Start::Beginning) if !info.sequences.is_empty() => {
            Ok(Offset::new(0, first, Lsn::NONE))
        }
        None | Some(Start::Beginning | Start::Now) => Ok(Offset::end_of(streams, info)),
        Some(Start::At(at)) => {
            let gone = |text: String| Err(Refusal::new(StatusCode::GONE, text));
            if at.sequence < first {
                return gone(format!(
                    "the records before number {first} were removed: read from -1"
                ));
            }
            let text = "the stream no longer has the records before this offset: read from -1";
            at.find(streams, info).await?.map_or_else(|| gone(text.to_owned()), Ok)
        }
    }
}

/// What caches may do. `may_grow`: the same request may get more records later. An offset names the
/// record before it, which no other stream has, unless that one is a new branch of the same stream.
fn cache_control(info: &StreamInfo, start: Option<Start>, may_grow: bool) -> HeaderValue {
    let own = info.branch.map_or(0, |branch| branch.next_sequence).max(info.sequences.start);
    let seconds = match start {
        Some(Start::Now) => return HeaderValue::from_static("no-store"),
        Some(Start::At(at)) if at.sequence > own && !may_grow => {
            // Cached answers do not renew the stream.
            let idle = info.settings.expire_idle_seconds;
            idle.map_or(CACHED_SECONDS, |idle| CACHED_SECONDS.min(idle / 8))
        }
        _ => 0,
    };
    match seconds {
        0 => HeaderValue::from_static("private, no-cache"),
        _ => value(format!("private, max-age={seconds}, stale-while-revalidate={}", 5 * seconds)),
    }
}

/// Answers with the records that are there, from a position on. `known`: the text of all up to the
/// end.
pub(super) async fn once(
    call: &Call<'_>,
    info: &StreamInfo,
    start: Offset,
    (needs_length, headers): (bool, &HeaderMap),
    known: Option<Bytes>,
) -> Result<Response<Body>, Refusal> {
    let next = match known {
        Some(_) => Offset::end_of(call.streams, info),
        None => end_of_answer(call.streams, info, start.sequence).await?,
    };
    let is_at_end = next.sequence == info.sequences.end;
    let is_closed = is_at_end && info.is_closed;
    let tag = condition::tag(info, start, next, is_closed);
    let is_known = headers.get_all(IF_NONE_MATCH).iter().any(|known| {
        let known = known.to_str().unwrap_or_default();
        known.split(',').any(
            |one| matches!(one.trim().trim_start_matches("W/"), one if one == tag || one == "*"),
        )
    });
    let mut response = answer::at(StatusCode::OK, next, is_closed);
    if is_known {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else {
        let (body, length) = match known {
            Some(text) => (Body::from(text), None),
            None => body(call, info, start, next.sequence, needs_length).await?,
        };
        *response.body_mut() = body;
        if let Some(length) = length {
            response.headers_mut().insert(CONTENT_LENGTH, value(length));
        }
        response.headers_mut().insert(CONTENT_TYPE, value(type_of(&info.settings)));
    }
    response.headers_mut().insert(ETAG, value(tag));
    if is_at_end {
        response.headers_mut().insert(UP_TO_DATE, TRUE);
    }
    debug_assert!(
        response.headers().contains_key(NEXT_OFFSET)
            && response.headers().contains_key(CLOSED) == is_closed
    );
    Ok(response)
}

/// The end of an answer that begins with this record: that of the stream, unless it would be too
/// long.
async fn end_of_answer(
    streams: &NodeStreams,
    info: &StreamInfo,
    start: u64,
) -> Result<Offset, Refusal> {
    let end = Offset::end_of(streams, info);
    let count = info.sequences.end - info.sequences.start;
    let record_bytes = (info.bytes / count.max(1)).max(1);
    let sequence = start.saturating_add((ANSWER_BYTES / record_bytes).max(1));
    if sequence >= end.sequence {
        return Ok(end);
    }
    match streams.lsn_before(info, sequence).await? {
        Some(last_lsn) => Ok(Offset::new(streams.lineage(info.log), sequence, last_lsn)),
        None => Ok(end),
    }
}

/// The records from one position to another. Their length, if the client needs it to notice the
/// end.
async fn body(
    call: &Call<'_>,
    info: &StreamInfo,
    start: Offset,
    end: u64,
    needs_length: bool,
) -> Result<(Body, Option<usize>), Refusal> {
    let mut reader = RecordReader::new(call.streams, info, call.answers, start);
    reader.takes_parts = true;
    let is_json = reader.form == Form::Json;
    if start.sequence >= end {
        return Ok((if is_json { Body::from("[]") } else { Body::empty() }, None));
    }
    let first = piece(&mut reader, "[", end).await?;
    if reader.next.sequence >= end {
        return Ok((Body::from(first), None));
    }
    let length = if needs_length {
        Some(RecordReader::new(call.streams, info, call.answers, start).length(end).await?)
    } else {
        None
    };
    // Later pieces are read while the client takes earlier ones.
    let rest = stream::unfold((Some(first), reader), move |(first, mut reader)| async move {
        if let Some(first) = first {
            return Some((Ok(first), (None, reader)));
        }
        if reader.next.sequence >= end {
            return None;
        }
        let more = piece(&mut reader, ",", end).await.map_err(|refusal| {
            // The client notices that the answer is incomplete, and asks again from its last
            // offset.
            reader.next.sequence = end;
            io::Error::other(refusal.text)
        });
        Some((more, (None, reader)))
    });
    // Compression asks again after the end.
    Ok((Body::from_stream(rest.fuse()), length))
}

/// The next piece of an answer. `front`: what comes before it in JSON.
async fn piece(reader: &mut RecordReader, front: &'static str, end: u64) -> Result<Bytes, Refusal> {
    let is_json = reader.form == Form::Json;
    let front = if is_json && reader.sent == 0 { front } else { "" };
    // A short stream needs no memory for more.
    let whole = usize::try_from(reader.info.bytes).unwrap_or(usize::MAX);
    let mut piece = reader.piece(front, end, PIECE_BYTES.min(whole.max(SHORT_BYTES))).await?;
    if piece.records == 0 {
        return Err(missing());
    }
    if is_json && reader.next.sequence >= end {
        piece.bytes.push(b']');
    }
    Ok(piece.into_bytes())
}
