//! Builds the basic kinds of responses: empty, JSON, and server-sent events.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderValue, Response, StatusCode};
use bytes::Bytes;
use cairnlog_replication::Ack;
use futures_util::{Stream, StreamExt};

/// The content type of server-sent events.
pub(crate) const EVENT_STREAM: &str = "text/event-stream";

/// A response extension that allows the server to end the body after any frame, because the client
/// knows how to resume. The server does so when it has to close the connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resumable;

/// Formats a header value. Text that is not allowed in a header yields an empty value, but callers
/// pass only numbers or validated text.
pub(crate) fn header_value(value: impl ToString) -> HeaderValue {
    HeaderValue::from_str(&value.to_string()).unwrap_or(HeaderValue::from_static(""))
}

/// Reports the ack level that an append has reached, if it differs from the requested level.
pub(crate) fn report_ack(response: &mut Response<Body>, requested: Ack, reached: Ack) {
    if reached != requested {
        response.headers_mut().insert("cairnlog-ack", header_value(reached));
    }
}

/// A response without a body.
pub(crate) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// A JSON response that must not be cached.
pub(crate) fn json(status: StatusCode, json: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(json.into());
    *response.status_mut() = status;

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// A response with server-sent events.
pub(crate) fn events(events: impl Stream<Item = Bytes> + Send + 'static) -> Response<Body> {
    let events = events.map(Ok::<_, Infallible>).fuse();
    let mut response = Response::new(Body::from_stream(events));

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, no-transform"));
    // Some proxies would buffer the events otherwise.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}
