//! What the coordinator of Kafka's transactions needs from the leader of log 1.
//!
//! Each result is committed, also a refusal, and comes from the leader of the given epoch.

use cairnlog_client::client::error::ClientError;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::StreamAppend;
use cairnlog_engine::streams::server::{TransactionInfo, TransactionQuery};
use tokio::time::timeout;

use super::NodeStreams;
use super::log_handle::request_permit;
use super::route::{OPERATION_TIMEOUT, with_time_limit};

impl NodeStreams {
    /// Appends to log 1, if this node still leads it in `epoch`.
    ///
    /// # Errors
    /// As for [`NodeStreams::append`].
    pub async fn append_as_leader(
        &self,
        epoch: Epoch,
        parts: Vec<StreamAppend<'_>>,
    ) -> Result<(), ClientError> {
        let appended = timeout(OPERATION_TIMEOUT, self.first_log().append_as_leader(epoch, parts));
        appended.await.unwrap_or_else(|_| {
            let seconds = OPERATION_TIMEOUT.as_secs();
            Err(ClientError::unknown(format!("the append was not acknowledged within {seconds} s")))
        })
    }

    /// Describes up to `max` transactional ids.
    ///
    /// # Errors
    /// This node does not lead log 1 in `epoch`, or cannot commit.
    pub async fn transactions(
        &self,
        epoch: Epoch,
        query: TransactionQuery,
        max: usize,
    ) -> Result<Vec<TransactionInfo>, ClientError> {
        let node = self.first_log().node()?;
        let _permit = request_permit(&node)?;
        let log = node.log().ok_or_else(|| node.not_leading())?;
        let viewed = log.leader_view(move |streams| streams.transactions(&query, max));
        let found = with_time_limit(async { Ok(viewed.await?) }).await?;
        if log.led() != Some(epoch) {
            return Err(node.not_leading().into());
        }
        Ok(found.unwrap_or_default())
    }

    /// False if log 1 has no transactional id. Checks only the local replica, which may lag;
    /// describe a stream first to refresh it.
    #[must_use]
    pub fn may_have_transactions(&self) -> bool {
        let Ok(node) = self.first_log().node() else { return true };
        node.log().is_none_or(|log| log.may_have_transactional_ids())
    }

    /// Whether this node's replica of log 1 has the stream. Its creation may not be committed.
    #[must_use]
    pub fn first_log_has(&self, stream: &str) -> bool {
        self.first_log()
            .node()
            .is_ok_and(|node| node.log().is_some_and(|log| log.has_stream(stream)))
    }
}
