//! Erases the dead records of a log: those that were deleted, have expired or were trimmed.

use std::time::Duration;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::KeySearch;
use serde::de::DeserializeOwned;

use super::error::ClientError;
use super::handle::Client;
use super::streams::decode_json;
use crate::wire::erasure::{Copies, LogErasure, NodeErasure};
use crate::wire::json::JsonRequest;
use crate::wire::messages::Request;

/// For nodes and commands. These methods are not a part of the API.
#[doc(hidden)]
impl Client {
    /// Makes every node of this client's log, and the leader's backup, erase the records that have
    /// been deleted, expired or trimmed for at least `dead_for`. Returns the `end_lsn` for
    /// [`erasure`](Self::erasure), or `None` if the log has no record of that age.
    ///
    /// These deletions can then no longer be undone, and the backup loses its earlier restore
    /// points. The call turns compaction on.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use cairnlog_client::{Client, ClientError, Copies};
    /// # async fn example(client: &Client) -> Result<(), ClientError> {
    /// if let Some(end_lsn) = client.start_erasure(Duration::ZERO).await? {
    ///     for node in client.erasure(end_lsn, Copies::Keep).await?.nodes {
    ///         println!("node {}: {:?}", node.node_id, node.progress.state);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// There is no leader, or compaction is not on yet and a node may not support it.
    pub async fn start_erasure(&self, dead_for: Duration) -> Result<Option<Lsn>, ClientError> {
        let dead_for_ms = u64::try_from(dead_for.as_millis()).unwrap_or(u64::MAX);
        self.request_about_streams(&JsonRequest::StartErasure { dead_for_ms }).await
    }

    /// How far each node and the backup have come with an erasure. The leader asks them. Call this
    /// about once a second until all have erased: each call also helps an erasure that a full disk
    /// has held up.
    ///
    /// # Errors
    /// There is no leader. A node that does not respond is no error: its progress has the reason.
    pub async fn erasure(&self, end_lsn: Lsn, copies: Copies) -> Result<LogErasure, ClientError> {
        self.request_about_streams(&JsonRequest::LogErasure { end_lsn, copies }).await
    }

    /// How far the node at this address has come with an erasure. Does not retry.
    ///
    /// # Errors
    /// The server did not respond before the deadline, or has no open log.
    pub async fn erasure_of(
        &self,
        server: &str,
        end_lsn: Lsn,
        copies: Copies,
    ) -> Result<NodeErasure, ClientError> {
        let request = JsonRequest::NodeErasure { node_id: None, end_lsn, copies };
        self.request_from_node(server, &request).await
    }

    /// The names of up to 100 branches in this client's log that keep the name and records of a
    /// deleted stream. An erasure removes these only after the branches are deleted too.
    ///
    /// # Errors
    /// There is no leader.
    pub async fn branches_keeping(&self, stream: &str) -> Result<Vec<String>, ClientError> {
        let request = JsonRequest::BranchesKeeping { stream: Some(stream.to_owned()) };
        self.request_about_streams(&request).await
    }

    /// Like [`branches_keeping`](Self::branches_keeping), for all deleted streams.
    ///
    /// # Errors
    /// There is no leader.
    pub async fn branches_keeping_any(&self) -> Result<Vec<String>, ClientError> {
        self.request_about_streams(&JsonRequest::BranchesKeeping { stream: None }).await
    }

    /// Lets the leader of a stream's log take one step in finding or removing the records of a key.
    ///
    /// # Errors
    /// A record with the key has to stay, or there is no leader.
    pub async fn search_key(
        &self,
        search: &KeySearch,
        key: &[u8],
    ) -> Result<KeySearch, ClientError> {
        let request =
            &JsonRequest::SearchKey { search: Box::new(search.clone()), key: key.to_vec() };
        self.in_log_of_stream(search.stream(), |client| async move {
            client.request_about_streams(request).await
        })
        .await
    }

    /// Sends a request to one node, and decodes the JSON in the response.
    pub async fn request_from_node<T: DeserializeOwned>(
        &self,
        server: &str,
        request: &JsonRequest,
    ) -> Result<T, ClientError> {
        let response =
            self.cluster.request_from_server(server, &Request::json(request.clone())).await;
        response.and_then(decode_json).map_err(ClientError::into_not_done)
    }
}
