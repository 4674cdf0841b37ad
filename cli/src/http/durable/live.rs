//! Reads that wait for new records: long polling and server-sent events.
//!
//! Invariants
//!  L1. The records that close a stream reach its live readers before the end.
//!                                        test `a_reader_gets_the_last_records` in tests/http.rs
//!  L2. Text of a record never ends an event.
//!      test `text_stays_in_its_event`
//!  L3. Events do not change a text, but for one exception: see [`is_kept`].
//!      test `events_keep_every_text` in tests/http.rs
//!  L4. An `EventSource` that connects again gets each record once: events have the offset behind
//!      them as their id.
//!                                                                  test
//!                                                                  `an_event_source_comes_back` in
//!                                                                  tests/http.rs
//!
//! Bounds: [`POLL_MAX`] and [`EVENTS_MAX`], after which clients ask again.

use std::fmt::Write;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::body::Body;
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use cairnlog_replication::{StreamInfo, StreamUse};
use futures_util::stream;
use serde_json::json;
use tokio::time::Instant;

use super::answer::{self, CURSOR, Refusal, TRUE, UP_TO_DATE, value};
use super::memory::SHORT_BYTES;
use super::offset::Offset;
use super::records::{Form, Piece, RecordReader};
use super::{Call, read};
use crate::http::access::{Right, Rights};
use crate::http::common::{CanEnd, quiet_max};

/// A long poll without records ends after this time.
const POLL_MAX: Duration = Duration::from_secs(20);
/// The first one of a reader ends sooner: it gives the reader a cursor, by which caches tell the
/// next ones apart. Some clients wait for 1 s.
const FIRST_POLL_MAX: Duration = Duration::from_millis(800);
/// Events end after this time, or up to a sixth earlier, so that not all readers come back at once.
const EVENTS_MAX: Duration = Duration::from_secs(60);
/// Bytes of records in one event.
const EVENT_BYTES: usize = 64 << 10;
/// Cursors count intervals of this length, since 2024-10-09.
const CURSOR_SECONDS: u64 = 20;
const CURSOR_EPOCH: u64 = 1_728_432_000;
/// A cursor that would repeat advances by up to an hour.
const CURSOR_JITTER: u64 = 3600 / CURSOR_SECONDS;

fn random(below: u64) -> u64 {
    RandomState::new().hash_one(0) % below
}

/// The cursor after that of the client. It never repeats, so caches do not return the same answer
/// forever.
fn cursor(known: Option<u64>) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let current = now.saturating_sub(CURSOR_EPOCH) / CURSOR_SECONDS;
    match known {
        Some(known) if known >= current => known.saturating_add(1 + random(CURSOR_JITTER)),
        _ => current,
    }
}

pub(super) async fn long_poll(
    call: &Call<'_>,
    mut info: StreamInfo,
    start: Offset,
    known: Option<u64>,
    needs_length: bool,
) -> Result<Response<Body>, Refusal> {
    let streams = call.streams;
    let deadline = Instant::now() + if known.is_some() { POLL_MAX } else { FIRST_POLL_MAX };
    let mut reader = RecordReader::new(streams, &info, call.answers, start);
    reader.has_all = start.sequence >= info.sequences.end;
    // Longer ones are sent in pieces.
    reader.limits.record_bytes = Some(EVENT_BYTES);
    let (front, back) = if reader.form == Form::Json { ("[", "]") } else { ("", "") };
    let (mut response, caching) = loop {
        let quiet = deadline.min(Instant::now() + quiet_max(&info));
        let wanted = (front, u64::MAX, SHORT_BYTES);
        let next = reader.next_text(("answer", quiet), wanted, |_| {}).await?;
        call.rights.check(Right::Read, &call.name)?;
        match next {
            Some(piece) if piece.records > 0 || !piece.end.is_at_end => {
                let mut text = None;
                if piece.end.is_at_end {
                    info.sequences.end = piece.next.sequence;
                    info.last_lsn = piece.end.last_lsn.unwrap_or(info.last_lsn);
                    info.is_closed = piece.end.is_closed;
                    text = Some(reader.join(piece, back).await?);
                } else {
                    info = streams.look_again(&info, StreamUse::Look).await?;
                }
                let how = (needs_length, &HeaderMap::new());
                break (read::once(call, &info, start, how, text).await?, "private, no-cache");
            }
            none => {
                let is_closed = none.is_some_and(|piece| piece.end.is_closed);
                if is_closed || Instant::now() >= deadline {
                    let mut response = answer::at(StatusCode::NO_CONTENT, start, is_closed);
                    response.headers_mut().insert(UP_TO_DATE, TRUE);
                    break (response, "no-store");
                }
                streams.look_again(&info, StreamUse::Read).await?;
            }
        }
    };
    response.headers_mut().insert(CURSOR, value(cursor(known)));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static(caching));
    Ok(response)
}

/// How records become the text of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Encoding {
    Json,
    Text,
    /// For readers from the beginning: see [`is_kept`].
    FirstText,
    Base64,
}

/// `from_beginning`: the address has the offset `-1`. `comes_back`: the reader is an `EventSource`
/// that had events before.
pub(super) async fn events(
    call: &Call<'_>,
    info: StreamInfo,
    start: Offset,
    known: Option<u64>,
    (from_beginning, comes_back): (bool, bool),
) -> Result<Response<Body>, Refusal> {
    let content_type = read::type_of(&info.settings);
    let is_text = content_type.get(..5).is_some_and(|kind| kind.eq_ignore_ascii_case("text/"));
    let encoding = match (info.settings.is_json(), is_text) {
        (true, _) => Encoding::Json,
        (false, true) if from_beginning => Encoding::FirstText,
        (false, true) => Encoding::Text,
        (false, false) => Encoding::Base64,
    };
    let mut reader = EventReader {
        rights: call.rights.clone(),
        records: RecordReader::new(call.streams, &info, call.answers, start),
        quiet_max: quiet_max(&info),
        encoding,
        first: None,
        cursor: cursor(known),
        ends: Instant::now() + EVENTS_MAX - Duration::from_secs(random(10)),
        has_ended: false,
    };
    let mut first = reader.next_text().await?;
    if first.as_ref().is_some_and(|piece| piece.is_limited) {
        reader.encoding = Encoding::Base64;
        reader.records = RecordReader::new(call.streams, &info, call.answers, start);
        first = reader.next_text().await?;
    }
    if comes_back && first.as_ref().is_some_and(|piece| piece.records == 0 && piece.end.is_closed) {
        // This ends an `EventSource`. It would connect again after any other answer.
        let mut response = answer::at(StatusCode::NO_CONTENT, start, true);
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        return Ok(response);
    }
    let encoding = reader.encoding;
    reader.first = first;
    let mut response = answer::events_of(stream::unfold(reader, |mut reader| async {
        let event = reader.next_event().await?;
        Some((event, reader))
    }));
    response.extensions_mut().insert(CanEnd);
    let headers = response.headers_mut();
    if encoding == Encoding::Base64 {
        headers.insert("stream-sse-data-encoding", HeaderValue::from_static("base64"));
    }
    Ok(response)
}

struct EventReader {
    rights: Rights,
    records: RecordReader,
    encoding: Encoding,
    /// It decides on the encoding. Its event tells the offset, also without records.
    first: Option<Arc<Piece>>,
    cursor: u64,
    ends: Instant,
    quiet_max: Duration,
    has_ended: bool,
}

impl EventReader {
    /// The next records as an event. `None` if none came.
    async fn next_text(&mut self) -> Result<Option<Arc<Piece>>, Refusal> {
        let encoding = self.encoding;
        let quiet = (Instant::now() + self.quiet_max).min(self.ends);
        let name = ["JSON", "text", "first text", "base64"][encoding as usize];
        let wanted = ("", u64::MAX, EVENT_BYTES);
        let write = move |piece: &mut Piece| write_event(piece, encoding);
        self.records.next_text((name, quiet), wanted, write).await
    }

    /// The next event. `None` at the end: the client then knows that the stream is closed, or asks
    /// again.
    async fn next_event(&mut self) -> Option<Bytes> {
        let next = match self.first.take() {
            _ if self.has_ended => return None,
            None => self.next_text().await.ok()?,
            first => first,
        };
        // The next request gets the reason. It begins with these records, and so gets another
        // encoding.
        let is_kept = next.as_ref().is_none_or(|piece| !piece.is_limited);
        if !is_kept || !self.rights.may(Right::Read, &self.records.info.name) {
            return None;
        }
        if let Some(piece) = next {
            self.has_ended = piece.end.is_closed;
            let control = self.control(&piece);
            return self.records.join(piece, &control).await.ok();
        }
        if Instant::now() >= self.ends {
            return None;
        }
        self.records.streams.look_again(&self.records.info, StreamUse::Read).await.ok()?;
        Some(Bytes::from_static(b":\n\n"))
    }

    /// The event that tells the offset.
    fn control(&mut self, piece: &Piece) -> String {
        let next = piece.next.to_string();
        let mut control = json!({"streamNextOffset": next});
        if piece.end.is_closed {
            control["streamClosed"] = true.into();
        } else {
            self.cursor = self.cursor.max(cursor(None));
            control["streamCursor"] = self.cursor.to_string().into();
        }
        if piece.end.is_at_end {
            control["upToDate"] = true.into();
        }
        format!("id:{next}\nevent: control\ndata:{control}\n\n")
    }
}

/// Whether an event keeps this text: it has whole characters, and ends lines with `\n`. The
/// protocol's conformance suite wants text also for `\r\n`, so readers from the beginning get that
/// as `\n`.
fn is_kept(text: &[u8], from_beginning: bool) -> bool {
    let is_kept = |line: &str| !line.contains('\r');
    std::str::from_utf8(text).is_ok_and(|text| match from_beginning {
        true => text.split("\r\n").all(is_kept),
        false => is_kept(text),
    })
}

/// Turns records into an event. They are `is_limited` if it would change them.
fn write_event(piece: &mut Piece, encoding: Encoding) {
    let is_text = matches!(encoding, Encoding::Text | Encoding::FirstText);
    piece.is_limited = is_text && !is_kept(&piece.bytes, encoding == Encoding::FirstText);
    if piece.records > 0 {
        // The connection may break before the control event.
        let mut text = format!("id:{}\n", piece.next);
        write_data(&mut text, encoding, &piece.bytes);
        piece.bytes = text.into_bytes();
    }
}

/// Writes records as one event. Each line has its own field, so that no text ends the event.
fn write_data(text: &mut String, encoding: Encoding, records: &[u8]) {
    let content = match encoding {
        Encoding::Base64 => BASE64_STANDARD.encode(records),
        Encoding::Text | Encoding::FirstText => String::from_utf8_lossy(records).into_owned(),
        Encoding::Json => format!("[{}]", String::from_utf8_lossy(records)),
    };
    text.push_str("event: data\n");
    let content = content.replace("\r\n", "\n");
    for line in content.split(['\n', '\r']) {
        // Readers drop one space at the start.
        let space = if line.starts_with(' ') { " " } else { "" };
        // Writing to a string cannot fail.
        let _ = writeln!(text, "data:{space}{line}");
    }
    text.push('\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    /// L2.
    #[test]
    fn text_stays_in_its_event() {
        let event = |encoding, records: &str| {
            let mut text = String::new();
            write_data(&mut text, encoding, records.as_bytes());
            text
        };
        assert_eq!(
            event(Encoding::Text, "a\r\n\r\nevent: control\r b"),
            "event: data\ndata:a\ndata:\ndata:event: control\ndata:  b\n\n"
        );
        assert_eq!(event(Encoding::Json, "1,\n2"), "event: data\ndata:[1,\ndata:2]\n\n");
        assert_eq!(event(Encoding::Base64, "a"), "event: data\ndata:YQ==\n\n");
        assert_eq!(event(Encoding::Text, ""), "event: data\ndata:\n\n");
    }

    /// L3.
    #[test]
    fn some_texts_would_change() {
        for text in ["", "\n", "a\n\n é\u{1f600}\0"] {
            assert!(is_kept(text.as_bytes(), false) && is_kept(text.as_bytes(), true), "{text:?}");
        }
        for text in [&b"\r"[..], b"a\r\r\n", b"\n\ra", b"a\xff", "é".as_bytes().split_at(1).0] {
            assert!(!is_kept(text, false) && !is_kept(text, true), "{text:?}");
        }
        assert_eq!([false, true].map(|start| is_kept(b"a\r\nb\r\n", start)), [false, true]);
    }

    #[test]
    fn cursors_go_on() {
        let now = cursor(None);
        assert!((1..=CURSOR_JITTER).contains(&(cursor(Some(now + 5)) - now - 5)));
        assert!(cursor(Some(3)) >= now);
        assert_eq!(cursor(Some(u64::MAX)), u64::MAX);
    }
}
