//! The Durable Streams protocol: streams over HTTP.
//!
//! `append` and `create` write, `read` answers once, and `live` waits for new records. `records`
//! reads them for both, and `waiting` once for many readers. `request` reads headers and queries,
//! `condition` compares ETags, `answer` writes headers and refusals.

mod append;
mod condition;
mod create;
mod live;
mod read;

use axum::body::Body;
use axum::http::{HeaderMap, Method, Request, Response, StatusCode};
use cairnlog_replication::StreamAppend;

use super::access::Right;
use super::common::{ATTEMPTS_MAX, Call, Refusal, decode, empty, until};
use super::common::{answer, body, memory, offset, records, request};

/// The path of a stream is this, and its name.
pub(super) const PREFIX: &str = "/v1/stream/";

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
