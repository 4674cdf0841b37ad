//! Formats errors for the S2 API: JSON with a code and a message, sent in a response or in a
//! server-sent event.

use axum::body::{Body, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Response, StatusCode};
use serde_json::{Value, json};

use crate::common::HttpError;

/// An upper bound for the JSON body of a 503 response.
const ERROR_BYTES_MAX: usize = 8 << 10;

/// The code of the error for a position that a restore, a rollback or a forced promotion has made
/// invalid.
pub(super) const HISTORY_CHANGED: &str = "history_changed";

pub(super) fn unknown_path(message: &str) -> HttpError {
    HttpError::new(StatusCode::NOT_FOUND, message).with_code("bad_path")
}

/// Renders an error as a JSON response.
pub(crate) fn error_response(http_error: HttpError) -> Response<Body> {
    let json = error_json(&http_error);
    let status = error_status(&http_error);
    let mut response = http_error.into_response();
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    *response.body_mut() = Body::from(json.to_string());
    response
}

/// The status with which this API sends an error. A 400 with the code `invalid` becomes 422, as in
/// S2.
pub(super) fn error_status(http_error: &HttpError) -> StatusCode {
    match http_error.status() {
        StatusCode::BAD_REQUEST if error_json(http_error)["code"] == "invalid" => {
            StatusCode::UNPROCESSABLE_ENTITY
        }
        status => status,
    }
}

/// Returns the error's JSON body. If none was set, builds a body from the message and an error code
/// that matches the status.
pub(super) fn error_json(http_error: &HttpError) -> Value {
    match http_error.json() {
        Some(json) => json.clone(),
        None => {
            json!({"code": error_code_for_status(http_error.status()), "message": http_error.message()})
        }
    }
}

fn error_code_for_status(status: StatusCode) -> &'static str {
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

/// Formats an error as a server-sent event. `id_line` is either empty, or an `id` field including
/// its newline.
pub(super) fn error_event(mut error: Value, id_line: &str) -> String {
    // S2 clients reconnect only after the code `server_draining`.
    if error["code"] == "unavailable" {
        error["code"] = "server_draining".into();
    }
    format!("event: error\ndata: {error}\n{id_line}\n")
}

/// Turns the body of a 503 response into an error event. S2 clients would not reconnect after an
/// event stream that ends without such an event.
pub(crate) async fn response_to_event(body: Body) -> Body {
    let text = to_bytes(body, ERROR_BYTES_MAX).await.unwrap_or_default();
    let error = serde_json::from_slice(&text).unwrap_or_else(|_| json!({"code": "unavailable"}));
    Body::from(error_event(error, ""))
}
