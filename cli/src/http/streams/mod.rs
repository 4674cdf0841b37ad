//! The Durable Streams protocol: streams over HTTP.
//!
//! `append` and `create` write, `read` answers once, and `live` waits for new records. `records`
//! reads them for both, and `waiting` once for many readers. `request` reads headers and queries,
//! `condition` compares ETags, `answer` writes headers and refusals.

mod answer;
mod append;
mod body;
mod condition;
mod create;
mod live;
mod memory;
mod offset;
mod read;
mod records;
mod request;
mod waiting;

use std::ops::ControlFlow;

use axum::body::Body;
use axum::http::{HeaderMap, Method, Request, Response, StatusCode};
use cairnlog_replication::{NodeStreams, StreamAppend};

pub(super) use self::answer::{EVENTS, Refusal, empty, events_of, json_answer};
pub(super) use self::body::{Gathered, MESSAGES_MAX, gather};
pub(super) use self::live::{CanEnd, quiet_max};
pub(super) use self::memory::{Memory, SHORT_BYTES};
pub(super) use self::offset::Offset;
pub(super) use self::records::{Form, Limits, NUMBERED_BYTES, Piece, RecordReader, write_numbered};
pub(super) use self::request::{decode, header, pairs};
use super::access::{Right, Rights};

/// The path of a stream is this, and its name.
pub(super) const PREFIX: &str = "/v1/stream/";

/// A request that has stored nothing is tried this often, if others change its stream.
pub(super) const ATTEMPTS_MAX: usize = 8;

/// A request, without its body.
pub(super) struct Call<'a> {
    pub(super) streams: &'a NodeStreams,
    pub(super) rights: &'a Rights,
    pub(super) bodies: &'a Memory,
    pub(super) answers: &'a Memory,
    /// `http` or `https`.
    pub(super) scheme: &'static str,
    /// The stream, of a request about one.
    pub(super) name: String,
}

/// Answers a request.
pub(super) async fn answer(mut call: Call<'_>, request: Request<Body>) -> Response<Body> {
    let name = request.uri().path().strip_prefix(PREFIX).and_then(decode);
    let Some(name) = name.filter(|name| !name.is_empty()) else {
        return Refusal::bad("the name of the stream is empty, or no UTF-8 text").into_response();
    };
    if name == "__ds" || name.starts_with("__ds/") {
        let text =
            "this server has no subscriptions: names that begin with __ds are reserved for them";
        return Refusal::new(StatusCode::NOT_IMPLEMENTED, text).into_response();
    }
    call.name = name;
    // Appends are the most frequent. The others are boxed, so that their size costs appends
    // nothing.
    let answered = match *request.method() {
        Method::POST => append::post(&call, request).await,
        Method::GET => Box::pin(read::get(&call, &request.into_parts().0)).await,
        Method::HEAD => Box::pin(read::head(&call)).await,
        Method::PUT => Box::pin(create::put(&call, request)).await,
        Method::DELETE => Box::pin(delete(&call, request.headers())).await,
        _ => {
            Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "use GET, HEAD, POST, PUT or DELETE")
                .with("allow", "GET, HEAD, POST, PUT, DELETE, OPTIONS"))
        }
    };
    answered.unwrap_or_else(|mut refusal| {
        let is_of_s2 = call.name.ends_with("/records") || call.name.ends_with("/records/tail");
        if refusal.status == StatusCode::NOT_FOUND && is_of_s2 {
            refusal.text +=
                ". Records with numbers are at /v1/streams/NAME/records, with / in the name as %2F";
        }
        refusal.into_response()
    })
}

async fn delete(call: &Call<'_>, headers: &HeaderMap) -> Result<Response<Body>, Refusal> {
    call.rights.check(Right::Manage, &call.name)?;
    let mut delete = StreamAppend::to(&call.name).deleting();
    if condition::are_in(headers)? {
        delete = condition::limit(call, headers, delete).await?;
    }
    call.streams.append(&[delete], Default::default()).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// Whether a piece of an answer takes more records.
pub(super) fn until(is_full: bool) -> ControlFlow<()> {
    if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
}
