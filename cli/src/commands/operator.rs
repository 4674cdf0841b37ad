//! Sends the requests about topics, groups and clients to a server that supports them.

use cairnlog_kafka::operator::{OperatorError, OperatorErrorKind, Request};
use cairnlog_replication::ClientError;

use super::connecting;
use super::status::query_all_members;
use crate::args::Cluster;
use crate::exit::Failure;

/// Sends a request, and waits for its response. Call it outside of a runtime.
pub(super) fn ask<R: Request>(cluster: &Cluster, request: &R) -> Result<R::Response, Failure> {
    Ok(try_ask(cluster, request)??)
}

/// Like [`ask`], for a caller that handles the refusals of the server.
pub(super) fn try_ask<R: Request>(
    cluster: &Cluster,
    request: &R,
) -> Result<Result<R::Response, OperatorError>, Failure> {
    let cluster = Cluster { log: None, ..cluster.clone() };
    let body = request.encode();
    let mut response = send(&cluster, &body)?;
    // During a rolling upgrade, another node may be newer.
    if response.as_ref().is_err_and(ClientError::needs_upgrade) {
        let (nodes, _) = query_all_members(&cluster)?;
        for node in nodes {
            response = send(&Cluster { servers: vec![node.server], ..cluster.clone() }, &body)?;
            if !response.as_ref().is_err_and(ClientError::needs_upgrade) {
                break;
            }
        }
    }
    Ok(R::decode(&response?))
}

/// The outer error is that of connecting.
fn send(cluster: &Cluster, body: &str) -> Result<Result<String, ClientError>, Failure> {
    connecting::run(async {
        let client = connecting::connect(cluster).await?;
        let response = client.administer(body.to_owned()).await;
        client.close().await;
        Ok(response)
    })
}

impl From<OperatorError> for Failure {
    fn from(error: OperatorError) -> Failure {
        match error.kind {
            OperatorErrorKind::Missing | OperatorErrorKind::Conflict => Failure::no(error.text),
            OperatorErrorKind::Denied
            | OperatorErrorKind::Unavailable
            | OperatorErrorKind::Invalid => error.text.into(),
        }
    }
}
