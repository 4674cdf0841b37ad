//! The Durable Streams protocol, an open HTTP API for append-only streams, served at
//! `/v1/stream/NAME`. The server's other API, S2, is at `/v1/streams`.
//!
//! | request | module |
//! | --- | --- |
//! | `POST` | `append`, with `producer` |
//! | `PUT` | `create`, with `fork` |
//! | `GET`, `HEAD` | `read`, which hands over to `catch_up`, `long_poll` or `events` |
//! | `DELETE` | this module |
//!
//! `headers`, `query` and `messages` parse the parts of a request. `offset` and `condition` define
//! the positions and ETags that clients see. `cursor` prevents caches from serving the same live
//! response repeatedly.

mod append;
mod catch_up;
mod condition;
mod create;
mod cursor;
mod events;
mod fork;
#[doc(hidden)]
pub mod fuzzing;
mod headers;
mod long_poll;
mod messages;
mod offset;
mod producer;
mod query;
mod read;

use axum::body::Body;
use axum::http::{HeaderMap, Method, Request, StatusCode};
use cairnlog_kafka::NamedStream;
use cairnlog_replication::{Ack, StreamAppend};
use cairnlog_server::frontend::Permission;

pub(super) use self::producer::ProducerRequest;
use super::common::partitions::{self, Action};
use super::common::request::percent_decode;
use super::common::{Context, HttpError, Reply, response};

/// The path of a stream is this prefix, followed by its name.
const PATH_PREFIX: &str = "/v1/stream/";

/// Whether `path` belongs to this protocol.
pub(super) fn handles_path(path: &str) -> bool {
    path.starts_with(PATH_PREFIX)
}

/// The name of the stream at `path`. `None` if the path names no stream.
fn stream_name(path: &str) -> Option<String> {
    let name = percent_decode(path.strip_prefix(PATH_PREFIX)?)?;
    if name.is_empty() { None } else { Some(name) }
}

/// Dispatches a request by its method.
pub(super) async fn respond(context: &Context<'_>, request: Request<Body>) -> Reply {
    let Some(name) = stream_name(request.uri().path()) else {
        let message = "the stream name is empty, or is not valid percent-encoded UTF-8";
        return Err(HttpError::bad_request(message));
    };
    // The protocol reserves these names for its subscription API.
    if name == "__ds" || name.starts_with("__ds/") {
        let message = "the path __ds is reserved for Durable Streams subscriptions, which this \
                       server does not support. If you meant a stream, choose another name";
        return Err(HttpError::new(StatusCode::NOT_IMPLEMENTED, message));
    }

    let named = partitions::resolve(context, name).await?;
    let name = named.stream.as_str();
    if request.method() == Method::POST && headers::closes_stream(request.headers()) {
        context.permissions.check(Permission::Append, name)?;
        partitions::check(context.streams, &named, Action::Close).await?;
    }

    // Appends are the most frequent requests. The futures of the other methods are boxed, so that
    // they do not enlarge this function's future.
    let reply = match *request.method() {
        Method::POST => append::post(context, name, request).await,
        Method::GET => Box::pin(read::get(context, name, &request.into_parts().0)).await,
        Method::HEAD => Box::pin(read::head(context, name, &request.into_parts().0)).await,
        Method::PUT => Box::pin(create::put(context, name, request)).await,
        Method::DELETE => Box::pin(delete(context, &named, request.headers())).await,
        _ => Err(method_not_allowed()),
    };
    reply.map_err(|http_error| with_s2_path_hint(http_error, name))
}

async fn delete(context: &Context<'_>, named: &NamedStream, headers: &HeaderMap) -> Reply {
    let name = named.stream.as_str();
    context.permissions.check(Permission::Manage, name)?;
    partitions::check_with_leader(context.streams, named, Action::Delete).await?;

    let mut delete = StreamAppend::to(name).deleting();
    if condition::is_conditional(headers)? {
        delete = condition::apply_conditions(context.streams, name, headers, delete).await?;
    }
    context.streams.append(&[delete], Ack::default()).await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

fn method_not_allowed() -> HttpError {
    HttpError::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "method not allowed: use GET, HEAD, POST, PUT or DELETE",
    )
    .with_header("allow", "GET, HEAD, POST, PUT, DELETE, OPTIONS")
}

/// Points to the S2 API if the client has probably left out the `s` of `/v1/streams/`.
fn with_s2_path_hint(http_error: HttpError, name: &str) -> HttpError {
    let looks_like_s2 = name.ends_with("/records") || name.ends_with("/records/tail");
    if http_error.status() != StatusCode::NOT_FOUND || !looks_like_s2 {
        return http_error;
    }
    http_error.with_hint(
        "Did you mean /v1/streams/NAME/records? In that path, encode each / in NAME as %2F",
    )
}
