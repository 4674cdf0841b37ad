//! Bodies of requests, decompressed and gathered in bounded memory, and the records in them.
//!
//! Bounds: [`BODY_BYTES_MAX`], [`MESSAGES_MAX`] and [`MEMBERS_MAX`] for a request, `memory` for all
//! of them together. A body that takes longer than [`BODY_TIME_MAX`] is refused.

use std::error::Error;
use std::fmt;
use std::io;
use std::time::Duration;

use async_compression::tokio::bufread::{GzipDecoder, ZlibDecoder};
use axum::BoxError;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt, Stream, TryStreamExt, stream};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};
use tokio::time::{Instant, timeout_at};
use tokio_util::io::{ReaderStream, StreamReader};

use super::answer::Refusal;
use super::memory::{Held, Memory, SHORT_BYTES};
use super::request;

const BODY_BYTES_MAX: usize = 16 << 20;
pub(in crate::http) const MESSAGES_MAX: usize = 65_536;
const BODY_TIME_MAX: Duration = Duration::from_secs(60);
/// A body of unknown length gets its memory in steps, this one first.
const STEP_BYTES: usize = 64 << 10;

/// Members of a gzip body. Each costs a new decoder, also if it has no content.
const MEMBERS_MAX: usize = MESSAGES_MAX;
/// Members without content, which only the compression of an empty file makes.
const EMPTY_MEMBERS_MAX: usize = 1024;
/// Bytes that are decompressed at once.
const DECOMPRESSED_BYTES: usize = 4096;

/// A whole body.
#[derive(Debug)]
pub(in crate::http) struct Gathered {
    pub(in crate::http) bytes: Bytes,
    _held: Held,
}

/// Reads a body to its end.
pub(in crate::http) async fn gather(
    memory: &Memory,
    headers: &HeaderMap,
    body: Body,
) -> Result<Gathered, Refusal> {
    let too_long = || {
        let text = format!("a request has at most {BODY_BYTES_MAX} bytes");
        Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    };
    if body.size_hint().lower() > BODY_BYTES_MAX as u64 {
        return Err(too_long());
    }
    let mut body = decompressed(headers, body)?;
    let expected = body.size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
    let mut held = Held::default();
    let mut room = SHORT_BYTES;
    let mut first = None;
    let mut all = BytesMut::new();
    let mut deadline = None;
    while !body.is_end_stream() {
        // Most bodies come with their head, and need no timer.
        let frame = match body.frame().now_or_never() {
            Some(frame) => frame,
            None => {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + BODY_TIME_MAX);
                timeout_at(deadline, body.frame()).await.map_err(|_| {
                    let text =
                        format!("the body did not come within {} s", BODY_TIME_MAX.as_secs());
                    Refusal::new(StatusCode::REQUEST_TIMEOUT, text)
                })?
            }
        };
        let Some(frame) = frame else { break };
        let frame = frame.map_err(|error| unreadable(&error))?;
        let Ok(data) = frame.into_data() else { continue };
        let bytes = all.len() + first.as_ref().map_or(0, Bytes::len) + data.len();
        if bytes > BODY_BYTES_MAX {
            return Err(too_long());
        }
        if bytes > room {
            // Of a known length all at once, so that none waits for memory that others hold.
            let wanted = expected.unwrap_or_else(|| (2 * bytes).clamp(STEP_BYTES, BODY_BYTES_MAX));
            held.add(memory.hold(wanted - if room > SHORT_BYTES { room } else { 0 }).await?);
            room = wanted;
        }
        if first.is_none() && all.is_empty() {
            // Most bodies have one part, and need no copy.
            first = Some(data);
            continue;
        }
        if let Some(first) = first.take() {
            all.reserve(expected.unwrap_or(0));
            all.extend_from_slice(&first);
        }
        all.extend_from_slice(&data);
    }
    Ok(Gathered { bytes: first.unwrap_or_else(|| all.freeze()), _held: held })
}

/// The body without its compression.
fn decompressed(headers: &HeaderMap, body: Body) -> Result<Body, Refusal> {
    let Some(encoding) = request::header(headers, "content-encoding")? else { return Ok(body) };
    let encoding = encoding.trim().to_ascii_lowercase();
    if matches!(&*encoding, "" | "identity") || body.is_end_stream() {
        return Ok(body);
    }
    let compressed = TryStreamExt::map_err(body.into_data_stream(), io::Error::other);
    let compressed = StreamReader::new(compressed);
    match &*encoding {
        "gzip" | "x-gzip" => Ok(Body::from_stream(gunzipped(compressed))),
        "deflate" => Ok(Body::from_stream(ReaderStream::new(ZlibDecoder::new(compressed)))),
        _ => {
            let text =
                format!("content-encoding: {encoding:?} is none of gzip, deflate and identity");
            let refusal = Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text);
            Err(refusal.with("accept-encoding", "gzip, deflate"))
        }
    }
}

/// A gzip body has more members than allowed.
#[derive(Debug)]
struct TooManyMembers;

impl fmt::Display for TooManyMembers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the gzip body exceeds the limit of {MEMBERS_MAX} members, or of {EMPTY_MEMBERS_MAX} \
             empty ones: compress it as a whole"
        )
    }
}

impl Error for TooManyMembers {}

/// The refusal of a body that has failed before its end.
fn unreadable(error: &axum::Error) -> Refusal {
    let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
    if causes.any(|cause| cause.is::<TooManyMembers>()) {
        return Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, TooManyMembers.to_string());
    }
    Refusal::bad(format!("the body is incomplete: {error}"))
}

/// Decompresses the members of a gzip body: files that were compressed one by one, and joined.
struct Members<R> {
    decoder: GzipDecoder<R>,
    /// Whether the current member has had content.
    has_content: bool,
    ended: usize,
    ended_empty: usize,
}

fn gunzipped<R: AsyncBufRead + Unpin + Send>(
    compressed: R,
) -> impl Stream<Item = Result<Bytes, BoxError>> + Send {
    let decoder = GzipDecoder::new(compressed);
    stream::try_unfold(Members { decoder, has_content: false, ended: 0, ended_empty: 0 }, next_part)
}

/// The next bytes of the content; `None` after the last member.
async fn next_part<R: AsyncBufRead + Unpin>(
    mut members: Members<R>,
) -> Result<Option<(Bytes, Members<R>)>, BoxError> {
    let mut part = BytesMut::with_capacity(DECOMPRESSED_BYTES);
    while members.decoder.read_buf(&mut part).await? == 0 {
        let mut rest = members.decoder.into_inner();
        if rest.fill_buf().await?.is_empty() {
            return Ok(None);
        }
        let ended = members.ended + 1;
        let ended_empty = members.ended_empty + usize::from(!members.has_content);
        if ended >= MEMBERS_MAX || ended_empty > EMPTY_MEMBERS_MAX {
            return Err(TooManyMembers.into());
        }
        members =
            Members { decoder: GzipDecoder::new(rest), has_content: false, ended, ended_empty };
    }
    members.has_content = true;
    Ok(Some((part.freeze(), members)))
}

/// The records in a body. A JSON array has one for each element.
pub(in crate::http) fn records(is_json: bool, body: &Bytes) -> Result<Vec<&[u8]>, Refusal> {
    if !is_json {
        return Ok(if body.is_empty() { Vec::new() } else { vec![body] });
    }
    // Some editors begin files with this mark.
    let text = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    let not_json = |error: serde_json::Error| {
        let text = error.to_string();
        let is_many = text.starts_with("trailing characters");
        let advice = if is_many { ". For several messages, send an array" } else { "" };
        Refusal::bad(format!("the body is no JSON: {text}{advice}"))
    };
    if text.trim_ascii_start().first() != Some(&b'[') {
        let value: &RawValue = serde_json::from_slice(text).map_err(not_json)?;
        return Ok(vec![value.get().as_bytes()]);
    }
    // Each value takes two bytes at least. `IgnoredAny` takes no memory.
    if text.len() > 2 * MESSAGES_MAX {
        let count = serde_json::from_slice::<Vec<IgnoredAny>>(text).map_err(not_json)?.len();
        if count > MESSAGES_MAX {
            let text =
                format!("a request has at most {MESSAGES_MAX} messages, this one has {count}");
            return Err(Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, text));
        }
    }
    let values: Vec<&RawValue> = serde_json::from_slice(text).map_err(not_json)?;
    Ok(values.into_iter().map(|value| value.get().as_bytes()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_array_is_many_records() {
        let records = |text: &str| {
            let body = Bytes::from(text.to_owned());
            let found = records(true, &body).map_err(|refusal| refusal.status.as_u16());
            found.map(|all| {
                all.iter().map(|one| String::from_utf8(one.to_vec()).unwrap()).collect::<Vec<_>>()
            })
        };
        assert_eq!(records(r#" {"a": 1} "#).unwrap(), [r#"{"a": 1}"#]);
        assert_eq!(records("[[1,2], \"x\" ,{}]").unwrap(), ["[1,2]", "\"x\"", "{}"]);
        assert_eq!(records("[]").unwrap(), [""; 0]);
        assert_eq!(records("\u{feff}7\r\n").unwrap(), ["7"]);
        for wrong in ["", "{", "[1,]", "1 2", "nope"] {
            assert_eq!(records(wrong), Err(400), "{wrong}");
        }
        assert_eq!(records(&format!("[{}0]", "0,".repeat(MESSAGES_MAX))), Err(413));
    }
}
