//! Sends an operator's requests about topics, groups and clients to a server.

use cairnlog_kafka::operator::{OperatorError, OperatorErrorKind, Request};

use super::connecting;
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
    let response = connecting::run(async {
        let client = connecting::connect(&cluster).await?;
        let response = client.administer(request.encode()).await;
        client.close().await;
        Ok(response?)
    })?;
    Ok(R::decode(&response))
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
