//! The S2-compatible HTTP API (version 1). S2 (s2.dev) is a hosted stream store. This API
//! exposes streams as JSON, with sequence numbers, timestamps, conditional appends and settings.
//! The routes below `/v1/log` are Cairnlog's extensions. The server's other API, Durable Streams,
//! is at the similar path `/v1/stream/NAME` (singular).
//!
//! | path | module |
//! | --- | --- |
//! | `/v1/streams`, `/v1/streams/NAME` | `streams` |
//! | `/v1/streams/NAME/records` | `append`, `read` |
//! | `/v1/log/append`, for several streams | `append` |
//! | `/v1/log/claim` | `claim`, which leases records to workers |
//! | `/v1/log/records`, for a prefix | `prefix` |
//! | `/v1/basins`, `/v1/basins/NAME` | `basins` |
//! | `/v1/access-tokens`, `/v1/access-tokens/ID` | `tokens` |
//! | `/openapi.yaml`, which describes these routes | `openapi` |
//!
//! The records of one stream can also be sent as `protobuf`, and in sessions of `frames`.
//!
//! The *tail of a stream* is its current end. A basin is S2's namespace for streams, which is a
//! prefix of their names here. A record's stream time is the timestamp that readers get: that of
//! its client, corrected so that it never decreases, or else its time of arrival.
//!
//! A request that uses an unsupported S2 feature, such as an encryption key, is rejected, so that
//! no data is silently dropped.
//!
//! Invariants
//!  S2API-1. A mutating request either honors all of its conditions, or is rejected. Test:
//!      `changes_refuse_conditions_of_the_other_door` in tests/http/s2/mod.rs.
//!  S2API-2. A response reflects a single snapshot of its stream. A committed change is never
//!      reported as an error. Tests: tests/http/s2/responses.rs.

mod append;
mod basins;
mod claim;
mod errors;
mod frames;
#[doc(hidden)]
pub mod fuzzing;
mod json_object;
mod log_records;
mod management;
pub(super) mod openapi;
mod prefix;
mod protobuf;
mod read;
mod records;
mod request;
mod streams;
mod text_lengths;
mod tokens;
mod whole;

use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode};

use self::errors::unknown_path;
pub(super) use self::errors::{error_response, response_to_event};
pub(super) use self::frames::SESSION;
pub(super) use self::request::is_session;
use self::request::{Basin, check_media_types, check_no_unsupported_options};
use super::common::request::percent_decode;
use super::common::{Context, HttpError, Reply, partitions};

const STREAMS_PATH: &str = "/v1/streams";
const LOG_PATH: &str = "/v1/log";
/// S2's account management routes, which this server does not implement.
const ACCOUNT_PATHS: [&str; 2] = ["/v1/metrics", "/v1/locations"];

/// The maximum number of records in a batch. Each response, event or single-stream append carries
/// one batch.
const BATCH_RECORDS_MAX: usize = 1000;
/// The maximum size of a batch in metered bytes (see `whole`).
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The longest time for which a response waits for records. Many proxies give up after 50 or 60 s.
const WAIT_SECONDS_MAX: u64 = 30;
/// Events and sessions report the tail after this long without records. Clients give up after 20 s.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Whether `path` belongs to the S2 API.
pub(super) fn handles_path(path: &str) -> bool {
    let mut roots =
        [STREAMS_PATH, LOG_PATH, basins::PATH, tokens::PATH].into_iter().chain(ACCOUNT_PATHS);
    roots.any(|root| {
        path.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// Whether a token from `/v1/access-tokens` may be used at `path`. Its scope lists only S2's
/// operations, so it is not valid for Cairnlog's extensions below `/v1/log`.
pub(super) fn accepts_issued_tokens(path: &str) -> bool {
    handles_path(path) && !path.starts_with(LOG_PATH)
}

/// Whether `path` is `/v1/streams/NAME/records`.
pub(super) fn is_records_path(path: &str) -> bool {
    path.strip_prefix(STREAMS_PATH).and_then(name_in_records_path).is_some()
}

/// Validates a request, and routes it to its handler.
///
/// Appends are the most frequent requests. The futures of the other handlers are boxed, so that
/// they do not enlarge this function's future.
pub(super) async fn respond(context: &Context<'_>, mut request: Request<Body>) -> Reply {
    // HEAD is handled as GET, and the router strips the body from the response.
    if request.method() == Method::HEAD {
        *request.method_mut() = Method::GET;
    }

    // A clone shares the text of the path, and outlives the request.
    let uri = request.uri().clone();
    let path = uri.path();
    let records_of = path.strip_prefix(STREAMS_PATH).and_then(name_in_records_path);
    check_media_types(request.headers(), records_of.is_some())?;

    if let Some(rest) = path.strip_prefix(STREAMS_PATH) {
        if let Some(name) = records_of
            && request.method() == Method::POST
        {
            let name = full_name(&Basin::of(context, request.headers())?, name)?;
            let name = partitions::resolve(context, name).await?;
            return append::to_one_stream(context, &name, request).await;
        }
        return Box::pin(route_streams(context, rest, request)).await;
    }
    if let Some(rest) = path.strip_prefix(basins::PATH) {
        return Box::pin(basins::route(context, rest, request)).await;
    }
    if let Some(rest) = path.strip_prefix(tokens::PATH) {
        return Box::pin(tokens::route(context, rest, request)).await;
    }
    match path {
        "/v1/log/append" => append::to_several_streams(context, request).await,
        "/v1/log/claim" => Box::pin(claim::post(context, request)).await,
        "/v1/log/records" => Box::pin(prefix::get(context, request)).await,
        _ if path.starts_with(LOG_PATH) => {
            Err(unknown_path("unknown path: use /v1/log/append, /v1/log/claim or /v1/log/records"))
        }
        // Only `ACCOUNT_PATHS` remain, because the caller has checked `handles_path`.
        _ => Err(HttpError::new(
            StatusCode::NOT_IMPLEMENTED,
            "the S2 routes for metrics and locations are not supported. Prometheus metrics are at \
             /metrics",
        )),
    }
}

/// The encoded name in the `rest` of a path after [`STREAMS_PATH`], if it is `/NAME/records`.
fn name_in_records_path(rest: &str) -> Option<&str> {
    let name = rest.strip_prefix('/')?.strip_suffix("/records")?;
    (!name.is_empty() && !name.contains('/')).then_some(name)
}

/// The name under which the log stores the stream that a path names.
fn full_name(basin: &Basin, encoded_name: &str) -> Result<String, HttpError> {
    match percent_decode(encoded_name) {
        Some(name) => Ok(basin.full_name(name)),
        None => Err(HttpError::bad_request(format!(
            "the stream name {encoded_name:?} is not valid percent-encoded UTF-8"
        ))
        .with_code("bad_path")),
    }
}

/// Routes a request other than an append by the `rest` of its path after [`STREAMS_PATH`].
async fn route_streams(context: &Context<'_>, rest: &str, request: Request<Body>) -> Reply {
    let basin = Basin::of(context, request.headers())?;
    let method = request.method().clone();
    // `rest` is empty or begins with a slash, so the first item of the split is empty.
    let segments: Vec<&str> = rest.split('/').skip(1).collect();
    let (name, resource) = match segments.as_slice() {
        [name, resource @ ..] if !name.is_empty() => (name, resource),
        _ => {
            return match method {
                Method::GET => streams::list(context, &basin, request.uri()).await,
                Method::POST => streams::create(context, &basin, request).await,
                _ => Err(HttpError::method_not_allowed("GET, HEAD, POST")),
            };
        }
    };
    let named = partitions::resolve(context, full_name(&basin, name)?).await?;
    let name = named.stream.clone();

    match (resource, method) {
        ([], Method::GET) => streams::get_config(context, &name).await,
        ([], Method::PUT) => streams::create_or_update(context, &basin, &named, request).await,
        ([], Method::PATCH) => streams::reconfigure(context, &named, request).await,
        ([], Method::DELETE) => {
            check_no_unsupported_options(&request)?;
            streams::delete(context, &named).await
        }
        ([], _) => {
            let message = "method not allowed: use GET, PUT, PATCH or DELETE. To append, POST to \
                /v1/streams/NAME/records, or to /v1/stream/NAME for Durable Streams";
            let http_error = HttpError::new(StatusCode::METHOD_NOT_ALLOWED, message);
            Err(http_error.with_header("allow", "GET, HEAD, PUT, PATCH, DELETE"))
        }
        (["records"], Method::GET) => {
            let (head, _body) = request.into_parts();
            read::get(context, &name, &head).await
        }
        (["records"], _) => Err(HttpError::method_not_allowed("GET, HEAD, POST")),
        (["records", "tail"], Method::GET) => {
            let (head, _body) = request.into_parts();
            read::get_tail(context, &name, &head).await
        }
        (["records", "tail"], _) => Err(HttpError::method_not_allowed("GET, HEAD")),
        _ => Err(unknown_path(
            "unknown path: use /v1/streams/NAME or /v1/streams/NAME/records, and encode each / in \
             the name as %2F. Durable Streams clients use /v1/stream/NAME",
        )),
    }
}
