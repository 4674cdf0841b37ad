//! Passes one request to the handler, and adapts the response to the connection and the client.

use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode};
use bytes::Bytes;
use cairnlog_server::frontend::Caller;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use hyper::body::{Body as _, Incoming};

use super::Handler;
use super::activity::{Activity, InFlight};
use super::drain::drain_on_drop;
use crate::access::needs_content_length;
use crate::common::request::Closing;
use crate::common::response::{EVENT_STREAM, Resumable};
use crate::metering::Meter;
use crate::s2;

/// A longer response is handed to the connection in frames of this length.
const FRAME_BYTES_MAX: usize = 256 << 10;

/// Handles one request, and counts it in `activity` while it is in flight.
pub(super) async fn exchange<H: Handler>(
    handler: Arc<H>,
    activity: Arc<Activity>,
    caller: Caller,
    meter: Arc<Meter>,
    mut request: Request<Incoming>,
) -> Response<Body> {
    let in_flight = activity.begin_request(request.method());
    let event_source = EventSource::of(&request);
    if needs_content_length(request.version(), request.headers()) {
        // Disable compression, because a compressed response has no `Content-Length`.
        request.headers_mut().remove(ACCEPT_ENCODING);
    }
    if s2::is_session(request.headers()) {
        request.extensions_mut().insert(Closing::new(in_flight.activity().closing()));
    }

    let mut response = handler.respond(caller, meter, request.map(drain_on_drop)).await;

    // These responses never have a body, so they must not announce a length of 0.
    if matches!(response.status(), StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) {
        response.headers_mut().remove(CONTENT_LENGTH);
    }
    if let Some(event_source) = event_source
        && response.status() == StatusCode::SERVICE_UNAVAILABLE
    {
        response = Box::pin(event_source.convert_to_event_stream(response)).await;
    }
    if response.extensions().get::<Resumable>().is_some() {
        // The client can resume, so end the body as soon as the connection has to close.
        let closing = Box::pin(in_flight.activity().closing());
        response =
            response.map(|body| Body::from_stream(body.into_data_stream().take_until(closing)));
    }
    keep_in_flight_until_sent(response, in_flight)
}

/// A client that requests nothing but server-sent events, as a browser's `EventSource` does.
#[derive(Clone, Copy)]
enum EventSource {
    /// The request is for the S2 API, whose clients expect an error event.
    S2,
    Other,
}

impl EventSource {
    fn of(request: &Request<Incoming>) -> Option<EventSource> {
        let accepts_only_events =
            request.headers().get(ACCEPT).is_some_and(|accepted| accepted == EVENT_STREAM);
        if request.method() != Method::GET || !accepts_only_events {
            None
        } else if s2::handles_path(request.uri().path()) {
            Some(EventSource::S2)
        } else {
            Some(EventSource::Other)
        }
    }

    /// Turns a 503 into a short event stream. An `EventSource` gives up after a 503, but reconnects
    /// when an event stream ends, even an empty one (invariant HTTPCONN-5 in the parent module).
    async fn convert_to_event_stream(self, unavailable: Response<Body>) -> Response<Body> {
        let (mut head, body) = unavailable.into_parts();
        head.status = StatusCode::OK;
        head.headers.insert(CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM));
        head.headers.remove(CONTENT_LENGTH);

        let events = match self {
            EventSource::S2 => s2::response_to_event(body).await,
            // An event stream that contains only a comment.
            EventSource::Other => Body::from(":\n\n"),
        };
        Response::from_parts(head, events)
    }
}

/// Counts the request as in flight until nearly all of a long response has been sent. Otherwise a
/// connection that is still sending to a slow client would be considered idle.
///
/// The body owns the `in_flight` guard, and hyper drops the body as soon as it has fetched the last
/// frame. The body is therefore split into short frames.
fn keep_in_flight_until_sent(mut response: Response<Body>, in_flight: InFlight) -> Response<Body> {
    let size_hint = response.body().size_hint();
    if size_hint.upper().is_some_and(|bytes| bytes <= FRAME_BYTES_MAX as u64) {
        return response;
    }
    // The body is turned into a stream below, which hides its length from hyper, so set the header
    // here.
    if let Some(bytes) = size_hint.exact() {
        response.headers_mut().insert(CONTENT_LENGTH, bytes.into());
    }

    response.map(|body| {
        let frames = body.into_data_stream().map_ok(move |data| {
            // Moves the guard into this closure, which lives as long as the body.
            let _in_flight = &in_flight;
            split_into_frames(data)
        });
        Body::from_stream(frames.try_flatten())
    })
}

fn split_into_frames(data: Bytes) -> impl Stream<Item = Result<Bytes, axum::Error>> {
    let starts = (0..data.len()).step_by(FRAME_BYTES_MAX);
    stream::iter(starts).map(move |start| {
        let end = data.len().min(start + FRAME_BYTES_MAX);
        Ok(data.slice(start..end))
    })
}
