//! Errors as S2 reports them: JSON with a code and a message, in a response or in an event.

use axum::body::{Body, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Response, StatusCode};
use serde_json::{Value, json};

use crate::http::common::Refusal;

/// More than the JSON of any refusal with the status 503.
const ERROR_BYTES_MAX: usize = 8 << 10;

pub(super) fn unknown_path(message: &str) -> Refusal {
    Refusal::new(StatusCode::NOT_FOUND, message).with_code("bad_path")
}

pub(super) fn method_not_allowed(allowed: &'static str) -> Refusal {
    Refusal::new(StatusCode::METHOD_NOT_ALLOWED, format!("use {allowed}"))
        .with_header("allow", allowed)
}

/// The response for a refusal.
pub(in crate::http) fn refusal_response(refusal: Refusal) -> Response<Body> {
    let json = refusal_json(&refusal);
    let mut response = refusal.into_response();
    // In S2, the code `invalid` has the status 422.
    if response.status() == StatusCode::BAD_REQUEST && json["code"] == "invalid" {
        *response.status_mut() = StatusCode::UNPROCESSABLE_ENTITY;
    }
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    *response.body_mut() = Body::from(json.to_string());
    response
}

/// The JSON for a refusal: its own, or else its message with the code that fits its status best.
pub(super) fn refusal_json(refusal: &Refusal) -> Value {
    match refusal.json() {
        Some(json) => json.clone(),
        None => json!({"code": code_for(refusal.status()), "message": refusal.message()}),
    }
}

fn code_for(status: StatusCode) -> &'static str {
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

/// The event for an error. `id_line` is the field `id` with its line end, or empty.
pub(super) fn error_event(mut error: Value, id_line: &str) -> String {
    // Clients reconnect only after this code.
    if error["code"] == "unavailable" {
        error["code"] = "server_draining".into();
    }
    format!("event: error\ndata: {error}\n{id_line}\n")
}

/// Turns the body of a response with the status 503 into an error event. After an event stream that
/// just ends, clients of S2 would not reconnect.
pub(in crate::http) async fn response_to_event(body: Body) -> Body {
    let text = to_bytes(body, ERROR_BYTES_MAX).await.unwrap_or_default();
    let error = serde_json::from_slice(&text).unwrap_or_else(|_| json!({"code": "unavailable"}));
    Body::from(error_event(error, ""))
}
