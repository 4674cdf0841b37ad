//! Answers: their headers, and refusals.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderName, HeaderValue, Response, StatusCode};
use bytes::Bytes;
use cairnlog_replication::{ClientError, ErrorKind, StreamError};
use futures_util::{Stream, StreamExt};
use serde_json::{Value, json};

use super::offset::Offset;

/// The content type of events.
pub(in crate::http) const EVENTS: &str = "text/event-stream";
pub(in crate::http) const NEXT_OFFSET: HeaderName = HeaderName::from_static("stream-next-offset");
pub(in crate::http) const CLOSED: HeaderName = HeaderName::from_static("stream-closed");
pub(in crate::http) const UP_TO_DATE: HeaderName = HeaderName::from_static("stream-up-to-date");
pub(in crate::http) const CURSOR: HeaderName = HeaderName::from_static("stream-cursor");
pub(in crate::http) const PRODUCER_EPOCH: HeaderName = HeaderName::from_static("producer-epoch");
pub(in crate::http) const PRODUCER_SEQ: HeaderName = HeaderName::from_static("producer-seq");
pub(in crate::http) const TRUE: HeaderValue = HeaderValue::from_static("true");

/// What repeating does not cure. Clients repeat 429 and everything from 500 on without end, and
/// take 403 and 409 for errors of their numbers.
const LASTING: StatusCode = StatusCode::UNPROCESSABLE_ENTITY;

/// A refusal quotes parts of its request. A longer sentence keeps this many bytes of its start and
/// of its end, which says what is wrong.
const KEPT_BYTES: usize = 1024;

/// Text as the value of a header. It comes from a stream that was checked, or has only digits.
pub(in crate::http) fn value(text: impl ToString) -> HeaderValue {
    HeaderValue::from_str(&text.to_string()).unwrap_or(HeaderValue::from_static(""))
}

/// An answer without a body.
pub(in crate::http) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// An answer with events.
pub(in crate::http) fn events_of(
    events: impl Stream<Item = Bytes> + Send + 'static,
) -> Response<Body> {
    let events = events.map(Ok::<_, Infallible>);
    let mut response = Response::new(Body::from_stream(events.fuse()));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(EVENTS));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, no-transform"));
    // Some proxies would collect the events otherwise.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// An answer with JSON that no cache may keep.
pub(in crate::http) fn json_answer(status: StatusCode, json: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(json.into());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// An answer without a body that tells the end of the stream.
pub(in crate::http) fn at(status: StatusCode, next: Offset, is_closed: bool) -> Response<Body> {
    let mut response = empty(status);
    response.headers_mut().insert(NEXT_OFFSET, value(next));
    if is_closed {
        response.headers_mut().insert(CLOSED, TRUE);
    }
    response
}

/// Why a request is not carried out: one sentence for people, and headers for programs.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(in crate::http) status: StatusCode,
    pub(in crate::http) text: String,
    headers: Vec<(HeaderName, HeaderValue)>,
    /// The answer for clients of S2, if it is not the code of the status with the sentence.
    told: Value,
}

impl Refusal {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Refusal {
        Refusal { status, text: shortened(text.into()), headers: Vec::new(), told: Value::Null }
    }

    /// The content of the request is wrong.
    pub(crate) fn invalid(text: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::UNPROCESSABLE_ENTITY, text)
    }

    pub(crate) fn telling(mut self, told: Value) -> Refusal {
        self.told = told;
        self
    }

    pub(crate) fn coded(self, code: &str) -> Refusal {
        let told = json!({"code": code, "message": self.text});
        self.telling(told)
    }

    /// The refusal as S2 has it: a code, and a sentence.
    pub(crate) fn to_json(&self) -> Value {
        match &self.told {
            Value::Null => json!({"code": code_of(self.status), "message": self.text}),
            told => told.clone(),
        }
    }

    pub(in crate::http) fn bad(text: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::BAD_REQUEST, text)
    }

    /// A condition of the request does not hold.
    pub(in crate::http) fn unmet(stream: &str) -> Refusal {
        let text = format!(
            "the stream {stream:?} is not as the condition of the request says: look at it, then decide again"
        );
        Refusal::new(StatusCode::PRECONDITION_FAILED, text)
    }

    /// Other requests changed the stream while this one, which has stored nothing, looked at it.
    pub(crate) fn contended(stream: &str) -> Refusal {
        Refusal::later(format!("the stream {stream:?} was deleted during this request: try again"))
    }

    /// Another attempt may succeed. The request must have stored nothing.
    pub(crate) fn later(text: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::SERVICE_UNAVAILABLE, text).with(RETRY_AFTER.as_str(), 1)
    }

    pub(crate) fn with(mut self, name: &'static str, content: impl ToString) -> Refusal {
        self.headers.push((HeaderName::from_static(name), value(content)));
        self
    }

    pub(crate) fn into_response(self) -> Response<Body> {
        let mut response = Response::new(Body::from(format!("{}\n", self.text)));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        headers.extend(self.headers);
        response
    }
}

/// A sentence without its middle, if it is too long.
fn shortened(text: String) -> String {
    if text.len() <= 2 * KEPT_BYTES {
        return text;
    }
    let is_boundary = |at: &usize| text.is_char_boundary(*at);
    let cut_from = (0..=KEPT_BYTES).rfind(is_boundary).unwrap_or(0);
    let cut_to = (text.len() - KEPT_BYTES..text.len()).find(is_boundary).unwrap_or(text.len());
    format!("{}[{} bytes left out]{}", &text[..cut_from], cut_to - cut_from, &text[cut_to..])
}

/// The code of S2 that fits a status best.
fn code_of(status: StatusCode) -> &'static str {
    match status.as_u16() {
        400 => "bad_query",
        401 => "authn",
        403 => "permission_denied",
        404 => "stream_not_found",
        408 => "request_timeout",
        406 | 415 => "bad_header",
        429 => "rate_limited",
        500 => "storage",
        501 => "not_implemented",
        503 => "unavailable",
        504 => "upstream_timeout",
        _ => "invalid",
    }
}

impl From<StreamError> for Refusal {
    fn from(error: StreamError) -> Refusal {
        use StreamError as E;
        let new = |status| Refusal::new(status, error.to_string());
        match &error {
            E::Unknown(_) | E::Deleted(_) | E::Expired(_) => new(StatusCode::NOT_FOUND),
            E::LeftToBranches(_) | E::OutOfRange { .. } => new(StatusCode::GONE),
            E::Unexpected { name, next_sequence, .. } => {
                Refusal::unmet(name).telling(json!({"seq_num_mismatch": next_sequence}))
            }
            E::Position { position, .. } => {
                new(StatusCode::PRECONDITION_FAILED).telling(json!({"position_mismatch": position}))
            }
            E::Claim { found, .. } => {
                new(StatusCode::PRECONDITION_FAILED).telling(json!({"id_mismatch": found}))
            }
            E::Exists(_) => new(StatusCode::CONFLICT).coded("resource_already_exists"),
            E::Closed { .. } => new(StatusCode::CONFLICT).with("stream-closed", true),
            E::Mark { .. } | E::ContentType { .. } => new(StatusCode::CONFLICT),
            E::Number { number, expected, .. } => new(StatusCode::CONFLICT)
                .with("producer-expected-seq", expected)
                .with("producer-received-seq", number),
            E::Fenced { epoch, .. } => new(StatusCode::FORBIDDEN).with("producer-epoch", epoch),
            E::Name(_) | E::Client(_) | E::Setting { .. } | E::NotJson { .. } => {
                new(StatusCode::BAD_REQUEST).coded("invalid")
            }
            _ => new(LASTING),
        }
    }
}

impl From<ClientError> for Refusal {
    fn from(error: ClientError) -> Refusal {
        let is_too_long = error.kind() == ErrorKind::Invalid;
        let is_of_log = matches!(error.kind(), ErrorKind::Storage | ErrorKind::Other);
        match error {
            ClientError::Stream(error) => error.into(),
            // Other nodes have an older version, until they are upgraded too.
            ClientError::Final(why) if why.text.ends_with(": upgrade it") => {
                Refusal::later(why.text)
            }
            ClientError::Final(why) if is_too_long => {
                Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, why.text)
            }
            // An operator has to act first.
            ClientError::Final(why) if is_of_log => Refusal::new(LASTING, why.text),
            // The records may be there. A client that numbers its requests can send this one again.
            ClientError::Unknown(_) => {
                Refusal::new(StatusCode::GATEWAY_TIMEOUT, error.to_string()).with("retry-after", 1)
            }
            error => Refusal::later(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_replication::Why;

    use super::*;

    /// Clients repeat 429 and everything from 500 on.
    #[test]
    fn what_stays_is_not_repeated() {
        for error in [StreamError::TooMany(9), StreamError::TooManyProducers(9)] {
            assert_eq!(Refusal::from(error).status, StatusCode::UNPROCESSABLE_ENTITY);
        }
        let changed =
            StreamError::Unexpected { name: "a".to_owned(), expected: 1, next_sequence: 2 };
        assert_eq!(Refusal::from(changed).status, StatusCode::PRECONDITION_FAILED);
    }

    #[test]
    fn a_long_sentence_keeps_its_ends() {
        let refusal = Refusal::bad(format!("offset: x{} is wrong", "€".repeat(5000)));
        assert!(refusal.text.len() < 2100, "{}", refusal.text.len());
        assert!(refusal.text.starts_with("offset: x€") && refusal.text.ends_with("€ is wrong"));
    }

    /// A cluster may be in the middle of an upgrade.
    #[test]
    fn clients_wait_for_an_upgrade() {
        let refused = |text: &str| {
            let why = Why { reason: None, text: text.to_owned() };
            Refusal::from(ClientError::Final(why)).status
        };
        let old = "the version of 10.0.0.2:7400 has no streams: upgrade it";
        assert_eq!(refused(old), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(refused("the log is damaged"), LASTING);
    }
}
