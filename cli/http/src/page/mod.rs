//! The web UI: its static files, and the private API that only the web UI uses. To read and append
//! records, the web UI calls the public APIs below `/v1`.

mod cluster;
mod disk;
mod files;
mod streams;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};

pub(super) use self::files::File;
use super::common::request::check_query_encoding;
use super::common::{Context, HttpError, Reply, response};
use super::monitoring::Monitor;

// These routes are not a stable API: they may change together with the web UI.
const CLUSTER_PATH: &str = "/page/api/cluster";
const CONSUMERS_PATH: &str = "/page/api/consumers";
const DISK_PATH: &str = "/page/api/disk";
const LAG_PATH: &str = "/page/api/lag";
const TREE_PATH: &str = "/page/api/tree";

/// Whether `path` belongs to the API of the web UI.
pub(super) fn is_api(path: &str) -> bool {
    matches!(path, CLUSTER_PATH | CONSUMERS_PATH | DISK_PATH | LAG_PATH | TREE_PATH)
}

/// Responds to a request for the API of the web UI.
pub(super) async fn respond(context: &Context<'_>, monitor: &Monitor, head: Parts) -> Reply {
    if head.method != Method::GET && head.method != Method::HEAD {
        return Err(HttpError::method_not_allowed("GET, HEAD"));
    }
    let uri = &head.uri;
    check_query_encoding(uri)?;

    let json = match uri.path() {
        CONSUMERS_PATH => streams::describe(context, uri).await?.to_string(),
        DISK_PATH => disk::describe(monitor, context.permissions, uri).await.to_string(),
        LAG_PATH => streams::rank_consumers(context, uri).await?.to_string(),
        TREE_PATH => streams::list_tree(context, uri).await?.to_string(),
        _ => cluster::describe(monitor, context.permissions).await.to_string(),
    };
    // Count the response against the memory budget until it has been sent.
    let json = context.resources.response_memory().charge(json.into_bytes()).await?;
    Ok(response::json(StatusCode::OK, json))
}
