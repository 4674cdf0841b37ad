//! CORS: the headers that tell a browser which web pages may read a response, and what those pages
//! may send.
//!
//! tower-http's layer would answer every `OPTIONS` with 200, also for the routes of the web UI,
//! which must refuse a preflight.

use axum::body::Body;
use axum::http::header::{CONTENT_SECURITY_POLICY, ORIGIN, VARY, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use cairnlog_server::frontend::AccessPolicy;

use super::access::is_local_origin;
use super::common::response;

const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");
const ALLOWED_METHODS: &str = "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS";
/// The request headers that pages of other origins may always send.
const ALLOWED_HEADERS: &str = "authorization, content-type, if-match, if-none-match, \
    last-event-id, stream-seq, stream-ttl, stream-expires-at, stream-closed, stream-forked-from, \
    stream-fork-offset, stream-fork-sub-offset, producer-id, producer-epoch, producer-seq, \
    cairnlog-ack";
/// The response headers that pages of other origins may see.
const EXPOSED_HEADERS: &str = "etag, location, stream-next-offset, stream-cursor, \
    stream-up-to-date, stream-closed, stream-ttl, stream-expires-at, stream-sse-data-encoding, \
    producer-epoch, producer-seq, producer-expected-seq, producer-received-seq, retry-after, \
    cairnlog-ack, cairnlog-open-transaction, s2-provision-result";
const PREFLIGHT_MAX_AGE_SECONDS: &str = "600";

/// Returns the value of `Access-Control-Allow-Origin`. If the server requires tokens, every origin
/// is allowed. Otherwise only pages served from this machine are allowed.
pub(super) fn allowed_origin(policy: &AccessPolicy, request: &HeaderMap) -> Option<HeaderValue> {
    if policy.requires_token() {
        return Some(HeaderValue::from_static("*"));
    }
    let origin = request.get(ORIGIN)?;
    is_local_origin(request).then(|| origin.clone())
}

/// Adds the CORS and browser security headers to an API response.
pub(super) fn add_headers(response: &mut HeaderMap, allowed_origin: Option<HeaderValue>) {
    response.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response.insert(RESOURCE_POLICY, HeaderValue::from_static("cross-origin"));
    // If a browser renders a record as HTML, its scripts must not run with this server's origin.
    response.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));

    if let Some(origin) = allowed_origin {
        response.insert("access-control-allow-origin", origin);
        response.insert("access-control-expose-headers", HeaderValue::from_static(EXPOSED_HEADERS));
    }
    // `Vary` is needed even if the request has no origin. Otherwise a cache could serve this
    // response, which lacks the CORS headers, to a web page, and the browser would block it.
    response.append(VARY, HeaderValue::from_static("origin"));
}

/// The response to `OPTIONS`, with which a browser checks whether it may send a request.
pub(super) fn preflight(request: &HeaderMap) -> Response<Body> {
    let mut response = response::empty(StatusCode::NO_CONTENT);
    let headers = response.headers_mut();
    headers.insert("access-control-allow-methods", HeaderValue::from_static(ALLOWED_METHODS));
    headers.insert("access-control-allow-headers", HeaderValue::from_static(ALLOWED_HEADERS));
    // Also allow every header that the browser asks for, because tracing tools add their own
    // headers to a page's requests.
    if let Some(requested) = request.get("access-control-request-headers") {
        headers.append("access-control-allow-headers", requested.clone());
    }
    headers.insert("access-control-max-age", HeaderValue::from_static(PREFLIGHT_MAX_AGE_SECONDS));
    response
}
