//! Why a request is not carried out, and the status code for each error of the layers below.

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderName, HeaderValue, Response, StatusCode};
use cairnlog_replication::frontend::{ChunkError, MemoryExhausted, NODE_LAGS, PermissionDenied};
use cairnlog_replication::{ClientError, ErrorKind, StreamError};
use serde_json::{Value, json};

use super::response::header_value;

/// The status of an error that no retry cures. Clients retry 429 and everything from 500 on without
/// end, and take 403 and 409 for errors of their producer numbers.
const PERMANENT_FAILURE: StatusCode = StatusCode::UNPROCESSABLE_ENTITY;

/// A message may quote parts of its request. A long one keeps this many bytes of its start, and as
/// many of its end, which says what is wrong.
const KEPT_BYTES: usize = 1024;

const RETRY_AFTER_SECONDS: u32 = 1;

/// An error response: a status, one sentence for people, and details for programs.
#[derive(Debug)]
pub(in crate::http) struct Refusal {
    status: StatusCode,
    message: String,
    headers: Vec<(HeaderName, HeaderValue)>,
    /// The body for a protocol that reports errors as JSON. `None` if status and message suffice.
    json: Option<Value>,
}

impl Refusal {
    pub(in crate::http) fn new(status: StatusCode, message: impl Into<String>) -> Refusal {
        Refusal { status, message: shorten(message.into()), headers: Vec::new(), json: None }
    }

    /// The request is malformed.
    pub(in crate::http) fn bad_request(message: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::BAD_REQUEST, message)
    }

    /// The request is well-formed, but its content is not acceptable.
    pub(in crate::http) fn invalid(message: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::UNPROCESSABLE_ENTITY, message)
    }

    /// A retry may succeed. The request must have stored nothing.
    pub(in crate::http) fn retry_later(message: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::SERVICE_UNAVAILABLE, message)
            .with_header("retry-after", RETRY_AFTER_SECONDS)
    }

    /// A condition of the request does not hold.
    pub(in crate::http) fn condition_failed(stream: &str) -> Refusal {
        let message = format!(
            "the stream {stream:?} is not as the condition of the request says: look at it, then \
             decide again"
        );
        Refusal::new(StatusCode::PRECONDITION_FAILED, message)
    }

    /// Another request has deleted the stream during this one, which has stored nothing.
    pub(in crate::http) fn deleted_meanwhile(stream: &str) -> Refusal {
        Refusal::retry_later(format!(
            "the stream {stream:?} was deleted during this request: try again"
        ))
    }

    /// This node has fewer records than the stream.
    pub(in crate::http) fn node_lags() -> Refusal {
        Refusal::retry_later(NODE_LAGS)
    }

    pub(in crate::http) fn with_header(
        mut self,
        name: &'static str,
        value: impl ToString,
    ) -> Refusal {
        self.headers.push((HeaderName::from_static(name), header_value(value)));
        self
    }

    /// Sets the whole JSON body.
    pub(in crate::http) fn with_json(mut self, json: Value) -> Refusal {
        self.json = Some(json);
        self
    }

    /// Sets a JSON body with this error code and the message.
    pub(in crate::http) fn with_code(self, code: &str) -> Refusal {
        let json = json!({"code": code, "message": self.message});
        self.with_json(json)
    }

    /// Adds a sentence to the plain text.
    pub(in crate::http) fn with_hint(mut self, hint: &str) -> Refusal {
        self.message.push_str(". ");
        self.message.push_str(hint);
        self
    }

    pub(in crate::http) fn status(&self) -> StatusCode {
        self.status
    }

    pub(in crate::http) fn message(&self) -> &str {
        &self.message
    }

    pub(in crate::http) fn json(&self) -> Option<&Value> {
        self.json.as_ref()
    }

    /// The response with the message as plain text.
    pub(in crate::http) fn into_response(self) -> Response<Body> {
        let mut response = Response::new(Body::from(format!("{}\n", self.message)));
        *response.status_mut() = self.status;

        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        headers.extend(self.headers);
        response
    }
}

/// Cuts the middle out of a message that is too long.
fn shorten(message: String) -> String {
    if message.len() <= 2 * KEPT_BYTES {
        return message;
    }

    let mut cut = KEPT_BYTES..message.len() - KEPT_BYTES;
    while !message.is_char_boundary(cut.start) {
        cut.start -= 1;
    }
    while !message.is_char_boundary(cut.end) {
        cut.end += 1;
    }
    format!("{}[{} bytes left out]{}", &message[..cut.start], cut.len(), &message[cut.end..])
}

impl From<StreamError> for Refusal {
    fn from(error: StreamError) -> Refusal {
        let refusal = |status| Refusal::new(status, error.to_string());
        match &error {
            StreamError::Unknown(_) | StreamError::Deleted(_) | StreamError::Expired(_) => {
                refusal(StatusCode::NOT_FOUND)
            }
            StreamError::LeftToBranches(_) | StreamError::OutOfRange { .. } => {
                refusal(StatusCode::GONE)
            }
            StreamError::Unexpected { name, next_sequence, .. } => Refusal::condition_failed(name)
                .with_json(json!({"seq_num_mismatch": next_sequence})),
            StreamError::Position { position, .. } => refusal(StatusCode::PRECONDITION_FAILED)
                .with_json(json!({"position_mismatch": position})),
            StreamError::Claim { found, .. } => {
                refusal(StatusCode::PRECONDITION_FAILED).with_json(json!({"id_mismatch": found}))
            }
            StreamError::Exists(_) => {
                refusal(StatusCode::CONFLICT).with_code("resource_already_exists")
            }
            StreamError::Closed { .. } => {
                refusal(StatusCode::CONFLICT).with_header("stream-closed", true)
            }
            StreamError::Mark { .. } | StreamError::ContentType { .. } => {
                refusal(StatusCode::CONFLICT)
            }
            StreamError::Number { number, expected, .. } => refusal(StatusCode::CONFLICT)
                .with_header("producer-expected-seq", expected)
                .with_header("producer-received-seq", number),
            StreamError::Fenced { epoch, .. } => {
                refusal(StatusCode::FORBIDDEN).with_header("producer-epoch", epoch)
            }
            StreamError::Name(_)
            | StreamError::Client(_)
            | StreamError::Setting { .. }
            | StreamError::NotJson { .. } => refusal(StatusCode::BAD_REQUEST).with_code("invalid"),
            _ => refusal(PERMANENT_FAILURE),
        }
    }
}

impl From<ClientError> for Refusal {
    fn from(error: ClientError) -> Refusal {
        let kind = error.kind();
        match error {
            ClientError::Stream(error) => error.into(),
            ClientError::Retryable(why) if why.text == NODE_LAGS => Refusal::node_lags(),
            // Other nodes run an older version, which ends when they are upgraded too. Only the
            // text shows this: the protocol has no reason for it that older nodes would accept.
            ClientError::Final(why) if why.text.ends_with(": upgrade it") => {
                Refusal::retry_later(why.text)
            }
            ClientError::Final(why) if kind == ErrorKind::Invalid => {
                Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, why.text)
            }
            // An operator has to act first.
            ClientError::Final(why) if matches!(kind, ErrorKind::Storage | ErrorKind::Other) => {
                Refusal::new(PERMANENT_FAILURE, why.text)
            }
            // The records may be stored. An idempotent producer can safely retry.
            ClientError::Unknown(_) => Refusal::new(StatusCode::GATEWAY_TIMEOUT, error.to_string())
                .with_header("retry-after", RETRY_AFTER_SECONDS),
            error => Refusal::retry_later(error.to_string()),
        }
    }
}

impl From<PermissionDenied> for Refusal {
    fn from(error: PermissionDenied) -> Refusal {
        Refusal::new(StatusCode::FORBIDDEN, error.to_string())
    }
}

impl From<MemoryExhausted> for Refusal {
    fn from(error: MemoryExhausted) -> Refusal {
        Refusal::retry_later(error.to_string())
    }
}

impl From<ChunkError> for Refusal {
    fn from(error: ChunkError) -> Refusal {
        match error {
            ChunkError::Read(error) => error.into(),
            ChunkError::Memory(error) => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_replication::Why;

    use super::*;

    /// Clients retry 429 and everything from 500 on.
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
        let refusal = Refusal::bad_request(format!("offset: x{} is wrong", "€".repeat(5000)));
        let message = refusal.message();
        assert!(message.len() < 2100, "{}", message.len());
        assert!(message.starts_with("offset: x€") && message.ends_with("€ is wrong"));
    }

    #[test]
    fn a_lagging_node_has_one_message() {
        let why = Why { reason: None, text: NODE_LAGS.to_owned() };
        let refusal = Refusal::from(ClientError::Retryable(why));
        assert_eq!(refusal.status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(refusal.message(), "this node does not have the records yet");
    }

    /// A cluster may be in the middle of an upgrade.
    #[test]
    fn clients_wait_for_an_upgrade() {
        let status_of = |text: &str| {
            let why = Why { reason: None, text: text.to_owned() };
            Refusal::from(ClientError::Final(why)).status
        };
        let old = "the version of 10.0.0.2:7400 has no streams: upgrade it";
        assert_eq!(status_of(old), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(status_of("the log is damaged"), PERMANENT_FAILURE);
    }
}
