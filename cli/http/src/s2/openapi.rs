//! Serves `openapi.yaml`, the OpenAPI description of this API. It requires no token, and no
//! open log.
//!
//! Invariants
//!  OPENAPI-1. The description has every route, and matches the responses. Tests:
//!      tests/clients/openapi.rs.

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, Response};

use crate::common::HttpError;

pub(crate) const PATH: &str = "/openapi.yaml";
const DESCRIPTION: &str = include_str!("../../openapi.yaml");

pub(crate) fn respond(method: &Method) -> Response<Body> {
    if method != Method::GET && method != Method::HEAD {
        return HttpError::method_not_allowed("GET, HEAD").into_response();
    }

    let mut response = Response::new(Body::from(DESCRIPTION));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/yaml"));
    // Caches must revalidate, because the next request may reach another version of the server.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}
