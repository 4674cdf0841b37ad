//! Asks a node what fills its disks.

use super::error::ClientError;
use super::handle::Client;
use super::streams::decode_json;
use crate::wire::json::JsonRequest;
use crate::wire::largest::UsageQuery;
use crate::wire::messages::Request;
use crate::wire::usage::DiskUsage;

impl DiskUsage {
    /// Measures one log, or all logs, of the node at this address. Does not retry.
    ///
    /// # Errors
    /// The server did not respond before the deadline, or has no open log.
    pub async fn fetch(
        client: &Client,
        server: &str,
        query: UsageQuery,
        log: Option<u32>,
    ) -> Result<DiskUsage, ClientError> {
        let request = Request::json(JsonRequest::DiskUsage { query, log });
        let response = client.cluster.request_from_server(server, &request).await;
        response.and_then(decode_json).map_err(ClientError::into_not_done)
    }
}
