//! Parses the request headers of the Durable Streams protocol, and sets its response headers.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use cairnlog_replication::{Ack, StreamSettings};
use chrono::DateTime;

use super::offset::Offset;
use crate::common::HttpError;
use crate::common::request::header;
use crate::common::response::{self, header_value};

pub(super) const NEXT_OFFSET: HeaderName = HeaderName::from_static("stream-next-offset");
pub(super) const CLOSED: HeaderName = HeaderName::from_static("stream-closed");
pub(super) const UP_TO_DATE: HeaderName = HeaderName::from_static("stream-up-to-date");
pub(super) const CURSOR: HeaderName = HeaderName::from_static("stream-cursor");
pub(super) const PRODUCER_EPOCH: HeaderName = HeaderName::from_static("producer-epoch");
pub(super) const PRODUCER_SEQ: HeaderName = HeaderName::from_static("producer-seq");
pub(super) const PRODUCER_EXPECTED_SEQ: HeaderName =
    HeaderName::from_static("producer-expected-seq");
pub(super) const PRODUCER_RECEIVED_SEQ: HeaderName =
    HeaderName::from_static("producer-received-seq");
pub(super) const TRUE: HeaderValue = HeaderValue::from_static("true");

/// The content type of a stream that was created without one.
pub(super) const DEFAULT_CONTENT_TYPE: &str = "application/octet-stream";
/// The limit for numeric headers: the largest integer that JavaScript represents exactly.
const NUMBER_MAX: u64 = (1 << 53) - 1;

/// The content type that responses report for a stream.
pub(super) fn content_type_of(settings: &StreamSettings) -> &str {
    settings.content_type.as_deref().unwrap_or(DEFAULT_CONTENT_TYPE)
}

/// Where a client continues after a response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Continuation {
    pub(super) offset: Offset,
    /// Whether the stream is closed at that offset.
    pub(super) is_closed: bool,
}

impl Continuation {
    /// Builds an empty response whose headers report this continuation.
    pub(super) fn into_response(self, status: StatusCode) -> Response<Body> {
        let mut response = response::empty(status);
        response.headers_mut().insert(NEXT_OFFSET, header_value(self.offset));
        if self.is_closed {
            response.headers_mut().insert(CLOSED, TRUE);
        }
        response
    }
}

/// Parses a header whose value must be a non-negative integer, without a sign or leading zeros.
pub(super) fn number(headers: &HeaderMap, name: &'static str) -> Result<Option<u64>, HttpError> {
    let Some(text) = header(headers, name)? else { return Ok(None) };
    let has_only_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    let has_leading_zero = text.starts_with('0') && text != "0";
    match text.parse() {
        Ok(number) if has_only_digits && !has_leading_zero && number <= NUMBER_MAX => {
            Ok(Some(number))
        }
        _ => Err(HttpError::bad_request(format!(
            "{name}: {text:?} is not an integer from 0 to {NUMBER_MAX} (digits only, no leading \
             zeros)"
        ))),
    }
}

/// Whether the request closes the stream. Any value other than `true` is ignored.
pub(super) fn closes_stream(headers: &HeaderMap) -> bool {
    headers.get(CLOSED).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"))
}

/// Parses the ack level in `Cairnlog-Ack`. Returns the default level if the header is absent.
pub(super) fn ack(headers: &HeaderMap) -> Result<Ack, HttpError> {
    let Some(text) = header(headers, "cairnlog-ack")? else { return Ok(Ack::default()) };
    for ack in [Ack::Buffered, Ack::Local, Ack::Quorum, Ack::All] {
        if text.eq_ignore_ascii_case(ack.name()) {
            return Ok(ack);
        }
    }
    Err(HttpError::bad_request(format!(
        "cairnlog-ack: {text:?} is not an ack level: use buffered, local, quorum or all"
    )))
}

/// Identifies a request of an idempotent producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer<'a> {
    /// `Producer-Id`.
    pub id: &'a str,
    /// `Producer-Epoch`.
    pub epoch: u64,
    /// The request's sequence number within the epoch (`Producer-Seq`).
    pub number: u64,
}

/// Parses the three `Producer-*` headers. `None` if the request has none of them.
pub(super) fn producer(headers: &HeaderMap) -> Result<Option<Producer<'_>>, HttpError> {
    let id = header(headers, "producer-id")?;
    let epoch = number(headers, "producer-epoch")?;
    let number = number(headers, "producer-seq")?;
    match (id, epoch, number) {
        (None, None, None) => Ok(None),
        (Some(""), ..) => Err(HttpError::bad_request("producer-id: the header is empty")),
        (Some(id), Some(epoch), Some(number)) => Ok(Some(Producer { id, epoch, number })),
        _ => Err(HttpError::bad_request(
            "the request has only some of the headers producer-id, producer-epoch and \
             producer-seq: send all three",
        )),
    }
}

/// The settings that a request specifies for a new stream.
pub(super) fn settings(headers: &HeaderMap) -> Result<StreamSettings, HttpError> {
    let mut settings = StreamSettings::default();
    if let Some(content_type) = header(headers, "content-type")? {
        settings = settings.content_type(content_type);
    }

    let idle_seconds = number(headers, "stream-ttl")?;
    let expires_at = header(headers, "stream-expires-at")?;
    match (idle_seconds, expires_at) {
        (None, None) => Ok(settings),
        // The log does not support a TTL of 0, so it is rounded up to one second.
        (Some(seconds), None) => Ok(settings.expire_idle_seconds(seconds.max(1))),
        (None, Some(text)) => Ok(settings.expire_at_ms(parse_expiry_ms(text)?)),
        (Some(_), Some(_)) => Err(HttpError::bad_request(
            "the request has both stream-ttl and stream-expires-at: send only one",
        )),
    }
}

/// Parses `Stream-Expires-At` into milliseconds since 1970. The result is at least 1: an earlier
/// time is clamped, which is harmless because the stream has expired either way.
fn parse_expiry_ms(text: &str) -> Result<u64, HttpError> {
    let time = DateTime::parse_from_rfc3339(text.trim()).map_err(|error| {
        HttpError::bad_request(format!(
            "stream-expires-at: {text:?} is not an RFC 3339 timestamp such as \
             2027-01-31T23:59:59Z: {error}"
        ))
    })?;
    Ok(u64::try_from(time.timestamp_millis()).unwrap_or(0).max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn numbers_are_plain() {
        for text in ["", "+60", "060", "60.5", "1e3", "-1", "abc", "9007199254740992"] {
            number(&headers(&[("stream-ttl", text)]), "stream-ttl").expect_err(text);
        }
        assert_eq!(number(&headers(&[("stream-ttl", "0")]), "stream-ttl").unwrap(), Some(0));
    }

    #[test]
    fn a_producer_has_three_headers() {
        let three = [("producer-id", "p"), ("producer-epoch", "1"), ("producer-seq", "2")];
        let expected = Producer { id: "p", epoch: 1, number: 2 };
        assert_eq!(producer(&headers(&three)).unwrap(), Some(expected));
        assert_eq!(producer(&headers(&[])).unwrap(), None);
        for fewer in [&three[..1], &three[..2], &three[1..]] {
            producer(&headers(fewer)).expect_err("one is missing");
        }
    }

    #[test]
    fn a_new_stream_has_settings() {
        let parse = |pairs: &[(&'static str, &str)]| settings(&headers(pairs));
        let time = ("stream-expires-at", "2027-01-31T23:59:59.5+01:00");
        assert_eq!(parse(&[time]).unwrap().expire_at_ms, Some(1_801_436_399_500));
        assert_eq!(parse(&[("stream-ttl", "60")]).unwrap().expire_idle_seconds, Some(60));
        parse(&[time, ("stream-ttl", "60")]).expect_err("both");
        parse(&[("stream-expires-at", "tomorrow")]).expect_err("no time");
    }
}
