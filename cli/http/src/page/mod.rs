//! The web UI: its static files, and the private API that only the web UI uses. To read and append
//! whole records, the web UI calls the public APIs below `/v1`.

mod cluster;
mod disk;
mod files;
mod operator;
mod search;
mod streams;
mod tokens;
mod tree;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode};
use cairnlog_kafka::operator::groups::{DeleteGroup, ListGroups, PreviewDeleteGroup};
use cairnlog_kafka::operator::preview::PreviewStream;
use cairnlog_kafka::operator::topics::{ChangeTopic, ListTopics, PreviewTopic};
use cairnlog_kafka::operator::{ListClients, Operator};
use cairnlog_server::frontend::{Permissions, forwarded_token};

pub(super) use self::files::File;
use self::operator::{
    ask, change, choose_partition, describe_group, describe_topic, receive_json, seek_group,
};
use super::common::request::check_query_encoding;
use super::common::{Context, HttpError, Reply, response};
use super::monitoring::Monitor;

/// The list of clients is limited to this many, the noisiest ones.
const CLIENTS_MAX: usize = 500;

/// These routes are not a stable API: they may change together with the web UI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    ChangeTopic,
    ChoosePartition,
    Clients,
    Cluster,
    Consumers,
    DeleteGroup,
    Disk,
    Group,
    Groups,
    Lag,
    PreviewDeleteGroup,
    PreviewStream,
    PreviewTopic,
    Search,
    SeekGroup,
    Tokens,
    Topic,
    Topics,
    Tree,
}

impl Route {
    pub(super) fn at(path: &str) -> Option<Route> {
        Some(match path {
            "/page/api/change-topic" => Route::ChangeTopic,
            "/page/api/choose-partition" => Route::ChoosePartition,
            "/page/api/clients" => Route::Clients,
            "/page/api/cluster" => Route::Cluster,
            "/page/api/consumers" => Route::Consumers,
            "/page/api/delete-group" => Route::DeleteGroup,
            "/page/api/disk" => Route::Disk,
            "/page/api/group" => Route::Group,
            "/page/api/groups" => Route::Groups,
            "/page/api/lag" => Route::Lag,
            "/page/api/preview-delete-group" => Route::PreviewDeleteGroup,
            "/page/api/preview-stream" => Route::PreviewStream,
            "/page/api/preview-topic" => Route::PreviewTopic,
            "/page/api/search" => Route::Search,
            "/page/api/seek-group" => Route::SeekGroup,
            "/page/api/tokens" => Route::Tokens,
            "/page/api/topic" => Route::Topic,
            "/page/api/topics" => Route::Topics,
            "/page/api/tree" => Route::Tree,
            _ => return None,
        })
    }

    fn check_method(self, method: &Method) -> Result<(), HttpError> {
        let is_change = matches!(self, Route::ChangeTopic | Route::DeleteGroup | Route::SeekGroup);
        let is_preview =
            matches!(self, Route::PreviewDeleteGroup | Route::PreviewStream | Route::PreviewTopic);
        // Keys and cursors can be too long for a URL.
        let has_body =
            is_change || is_preview || matches!(self, Route::ChoosePartition | Route::Search);
        if has_body && method != Method::POST {
            return Err(HttpError::method_not_allowed("POST"));
        }
        if !has_body && method != Method::GET && method != Method::HEAD {
            return Err(HttpError::method_not_allowed("GET, HEAD"));
        }
        Ok(())
    }
}

/// Refuses a list that would be empty whatever the log has, because that would mislead.
fn check_may_list(permissions: &Permissions) -> Result<(), HttpError> {
    let token = forwarded_token(permissions);
    if token.is_none_or(|token| !token.read.is_empty() || !token.read_exact.is_empty()) {
        return Ok(());
    }
    let message = "this token may not list streams, topics, groups or consumers here: that needs \
                   --read. With --monitor, use commands such as `cairnlog topic list`";
    Err(HttpError::new(StatusCode::FORBIDDEN, message))
}

/// Responds to a request for the API of the web UI.
pub(super) async fn respond(
    context: &Context<'_>,
    monitor: &Monitor,
    operator: &Operator,
    route: Route,
    request: Request<Body>,
) -> Reply {
    let (head, body) = request.into_parts();
    route.check_method(&head.method)?;
    let uri = &head.uri;
    check_query_encoding(uri)?;
    if matches!(route, Route::Groups | Route::Lag | Route::Topics | Route::Tree) {
        check_may_list(context.permissions)?;
    }

    let json = match route {
        Route::ChangeTopic => change::<ChangeTopic>(context, operator, &head, body).await?,
        Route::ChoosePartition => choose_partition(context, &head, body).await?,
        Route::Clients => ask(context, operator, &ListClients { max: CLIENTS_MAX }).await?,
        Route::Cluster => cluster::describe(monitor, context.permissions).await,
        Route::Consumers => streams::describe(context, operator, uri).await?,
        Route::DeleteGroup => change::<DeleteGroup>(context, operator, &head, body).await?,
        Route::Disk => disk::describe(monitor, context.permissions, uri).await,
        Route::Group => describe_group(context, operator, uri).await?,
        Route::Groups => ask(context, operator, &ListGroups {}).await?,
        Route::Lag => streams::rank_consumers(context, operator, uri).await?,
        Route::PreviewDeleteGroup => {
            change::<PreviewDeleteGroup>(context, operator, &head, body).await?
        }
        Route::PreviewStream => change::<PreviewStream>(context, operator, &head, body).await?,
        Route::PreviewTopic => change::<PreviewTopic>(context, operator, &head, body).await?,
        Route::Search => {
            // `_received` keeps the memory of the request reserved during the search.
            let (request, _received) =
                receive_json(context, &head, body, search::REQUEST_BYTES_MAX).await?;
            search::step(context, operator, request).await?
        }
        Route::SeekGroup => seek_group(context, operator, &head, body).await?,
        Route::Tokens => tokens::describe(context, monitor).await?,
        Route::Topic => describe_topic(context, operator, uri).await?,
        Route::Topics => ask(context, operator, &ListTopics::default()).await?,
        Route::Tree => tree::list(context, uri).await?,
    }
    .to_string();
    // Count the response against the memory budget until it has been sent.
    let json = context.resources.response_memory().charge(json.into_bytes()).await?;
    Ok(response::json(StatusCode::OK, json))
}
