//! The web UI: its static files, and the private API that only the web UI uses. For lists of
//! streams and for records, the web UI calls the public S2 API (`/v1/streams`).

mod cluster;
mod files;

use axum::http::{StatusCode, Uri};
use cairnlog_replication::frontend::{Permission, StreamUse};
use serde_json::{Value, json};

pub(super) use self::files::File;
use super::common::request::query_pairs;
use super::common::{Context, HttpError, Reply, response};
use super::monitoring::Monitor;

// These routes are not a stable API: they may change together with the web UI.
const CLUSTER_PATH: &str = "/page/api/cluster";
const CONSUMERS_PATH: &str = "/page/api/consumers";

/// Whether `path` belongs to the API of the web UI.
pub(super) fn is_api(path: &str) -> bool {
    matches!(path, CLUSTER_PATH | CONSUMERS_PATH)
}

/// Responds to a request for the API of the web UI.
pub(super) async fn respond(context: &Context<'_>, monitor: &Monitor, uri: &Uri) -> Reply {
    let json = if uri.path() == CONSUMERS_PATH {
        describe_consumers(context, uri).await?.to_string()
    } else {
        cluster::describe(monitor, context.permissions).await.to_string()
    };
    // Count the response against the memory budget until it has been sent.
    let json = context.resources.response_memory().charge(json.into_bytes()).await?;
    Ok(response::json(StatusCode::OK, json))
}

/// Describes the consumers of a stream, and their claims: the ranges of records that are currently
/// leased to workers.
async fn describe_consumers(context: &Context<'_>, uri: &Uri) -> Result<Value, HttpError> {
    // The value of the first query parameter is the name of the stream.
    let (_, name) = query_pairs(uri).next().unwrap_or_default();
    context.permissions.check(Permission::Read, &name)?;

    let info = context.streams.look(&name, StreamUse::Look).await?;
    let claims = context.streams.claims_of(&info).await?;
    let claims: Value = claims.iter().map(|open| json!([open.claim, open.left_ms])).collect();
    Ok(json!({"first": info.sequences.start, "consumers": info.consumers, "claims": claims}))
}
