//! Sets, lists and deletes quotas. Each is a note in the folder `quotas`, named after its prefix.
//! `node::quotas` measures them. Nothing here checks permissions.

use cairnlog_client::client::error::ClientError;
use cairnlog_engine::streams::server::Quota;
use cairnlog_engine::streams::{RESERVED_PREFIX, StreamError};

use super::NodeStreams;
use crate::node::quotas::{NOTES_PREFIX, QuotaNote};

const QUOTAS_MAX: usize = 100;
const PREFIX_BYTES_MAX: usize = 512;

impl NodeStreams {
    /// All quotas, with the usage that this node measures now. Call it on the leader of log 1: the
    /// replica of another node may lack the newest changes.
    ///
    /// # Errors
    /// Log 1 has no leader, or cannot be read.
    pub async fn quotas(&self) -> Result<Vec<Quota>, ClientError> {
        // This waits until the table of a new leader is complete.
        self.notes_below(NOTES_PREFIX).list("", None, 1).await?;
        self.measure_quotas().await
    }

    /// Creates or changes a quota. This node enforces it at once, and the others after their next
    /// scan. Returns all quotas.
    ///
    /// # Errors
    /// The prefix is invalid, there are too many quotas, log 1 lacks format level 10, or it has not
    /// stored the change.
    pub async fn set_quota(
        &self,
        prefix: &str,
        limit_bytes: u64,
    ) -> Result<Vec<Quota>, ClientError> {
        check_prefix(prefix)?;
        self.check_level_for_quotas()?;
        let text = serde_json::to_string(&QuotaNote { limit_bytes }).expect("a number serializes");
        let notes = self.notes_below(NOTES_PREFIX);
        let is_stored = if let Some(note) = notes.get(prefix).await? {
            notes.replace(&note, &text).await?
        } else if notes.list("", None, QUOTAS_MAX).await?.len() >= QUOTAS_MAX {
            return Err(ClientError::invalid(format!(
                "the cluster has reached the limit of {QUOTAS_MAX} quotas: delete one first"
            )));
        } else {
            match notes.create(prefix, &text, None).await {
                Ok(_) => true,
                Err(ClientError::Stream(StreamError::Exists(_))) => false,
                Err(error) => return Err(error),
            }
        };
        if !is_stored {
            return Err(ClientError::retryable("another request has just changed this quota"));
        }
        self.measure_quotas().await
    }

    /// Deletes a quota. Returns false if the prefix has none.
    ///
    /// # Errors
    /// The prefix is invalid, or log 1 has not stored the change.
    pub async fn delete_quota(&self, prefix: &str) -> Result<bool, ClientError> {
        check_prefix(prefix)?;
        let notes = self.notes_below(NOTES_PREFIX);
        let Some(note) = notes.get(prefix).await? else { return Ok(false) };
        let is_deleted = notes.delete(&note).await?;
        self.measure_quotas().await?;
        Ok(is_deleted)
    }

    /// Measures all logs of this node. Log 1 comes first, because it reads the limits.
    async fn measure_quotas(&self) -> Result<Vec<Quota>, ClientError> {
        let process = self.process()?;
        let mut numbers = vec![1];
        numbers.extend(process.logs.list().logs.iter().map(|entry| entry.number));
        for number in numbers {
            let node = process.node_of(number);
            let Some(log) = node.log() else { continue };
            let measuring = log.run_blocking(|log| {
                if let Some(streams) = log.streams.get() {
                    log.quota_meter.measure(streams);
                }
            });
            measuring.await?;
        }
        Ok(process.node.context.quotas().list())
    }

    /// A leader of release 0.1.5 would ignore quotas. It cannot join a log of level 10.
    fn check_level_for_quotas(&self) -> Result<(), ClientError> {
        let node = self.first_log().node()?;
        let Some(log) = node.log() else { return Err(node.not_leading().into()) };
        if log.replica().has_level_10() {
            return Ok(());
        }
        let members = log.protocol_status().members;
        let holders = node.context.peers.holders_of_level_9(&node.context.config, &members);
        if holders.is_empty() {
            return Err(ClientError::retryable("log 1 is about to reach format level 10"));
        }
        Err(ClientError::invalid(format!(
            "quotas need format level 10, but the nodes {holders:?} are down, have an older \
             version, or set `level_max`: correct that first"
        )))
    }
}

fn check_prefix(prefix: &str) -> Result<(), ClientError> {
    if prefix.len() > PREFIX_BYTES_MAX
        || prefix.contains(char::is_control)
        || prefix.starts_with(RESERVED_PREFIX)
    {
        return Err(ClientError::invalid(format!(
            "invalid prefix: it must have at most {PREFIX_BYTES_MAX} bytes and no control \
             characters, and must not begin with {RESERVED_PREFIX}"
        )));
    }
    Ok(())
}
