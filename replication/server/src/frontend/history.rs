//! Creates and checks the positions from which the clients of a front end resume reading.
//!
//! A restore, a rollback or a forced promotion starts a new lineage, in which new records get the
//! LSNs of lost ones. So a position names a lineage besides an LSN. The history of a log lists its
//! lineages, and shows whether the record before a position has survived.
//!
//! A node takes the history of a log from the replica that serves its reads. A witness, and a node
//! that does not keep up, asks the leader, and keeps the response until it learns of a new lineage.

use std::sync::Arc;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::history::server_lacks_history;
use cairnlog_client::client::options::Ack;
use cairnlog_client::client::streams::AppendedToStreams;
use cairnlog_client::wire::history::ResumeOffset;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::StreamInfo;
use cairnlog_protocol::history::{History, HistoryPosition};

use super::NodeStreams;
use super::log_handle::{LeaderHistory, LogHandle};
use super::route::{Need, Route, local_log, route, with_time_limit};

impl NodeStreams {
    /// The position before `next_lsn` in the history of a log. On a node without a replica, its
    /// lineage is unknown before the first [`look`](Self::look) at a stream of that log, or
    /// [`learn_history`](Self::learn_history).
    #[must_use]
    pub fn position_before(&self, log: u32, next_lsn: Lsn) -> HistoryPosition {
        self.known_history(log).position(next_lsn)
    }

    /// Asks the leader for the history of a log, unless this node knows it.
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn learn_history(&self, log: u32) -> Result<(), ClientError> {
        self.log(log)?.history().await.map(drop)
    }

    /// Checks the position of a reader of the stream of `info`. `None` if it is valid. Otherwise a
    /// restore, a rollback or a forced promotion has removed records that the reader may have seen,
    /// and this is the offset at which it misses no new record.
    ///
    /// # Errors
    /// No leader was found before the deadline, or this node cannot serve the reader.
    pub async fn resume_offset(
        &self,
        info: &StreamInfo,
        position: HistoryPosition,
    ) -> Result<Option<u64>, ClientError> {
        let log = self.log(info.log)?;
        let Some(divergence_lsn) = log.divergence(position).await? else { return Ok(None) };
        Box::pin(log.resume_offset(info, divergence_lsn)).await.map(Some)
    }

    /// Whether an acknowledged append is known to be committed, so that no failover can remove it.
    #[must_use]
    pub fn is_committed(&self, appended: &AppendedToStreams) -> bool {
        if appended.ack >= Ack::Quorum {
            return true;
        }
        let node = self.log(appended.log).and_then(|log| log.node_even_if_stopping());
        let Some(replica) = node.as_ref().ok().and_then(|node| node.log()) else { return false };
        // The epoch is checked last, because a later leader may commit other records at these LSNs.
        replica.committed_lsn() >= appended.lsns.end && replica.led() == Some(appended.epoch)
    }

    /// Like [`resume_offset`](Self::resume_offset), for the position after an append that was not
    /// committed. The leader of `epoch` has acknowledged it, and it ends before `next_lsn`. `None`
    /// unless a failover has removed it.
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn resume_offset_if_lost(
        &self,
        info: &StreamInfo,
        epoch: Epoch,
        next_lsn: Lsn,
    ) -> Result<Option<u64>, ClientError> {
        let log = self.log(info.log)?;
        let node = log.node()?;
        let epochs = with_time_limit(async {
            match route(&node, Need::Leadership) {
                Route::Local(replica) => Ok(replica.epoch_list(true)?),
                Route::Remote(client) => client.epochs().await,
            }
        });
        let epochs = Box::pin(epochs).await?;
        let Some(divergence_lsn) = epochs.divergence(epoch, next_lsn) else { return Ok(None) };
        Box::pin(log.resume_offset(info, divergence_lsn)).await.map(Some)
    }

    /// Whether the record that was at `lsn` in `lineage` is still at that LSN, that is, whether it
    /// survived all restores and rollbacks since. Returns true if this node cannot tell.
    #[must_use]
    pub fn has_kept(&self, log: u32, lineage: u32, lsn: Lsn) -> bool {
        let next_lsn = lsn.next();
        self.known_history(log).divergence(HistoryPosition { lineage, next_lsn }).is_none()
    }

    pub(super) fn known_history(&self, log: u32) -> Arc<History> {
        self.log(log).map(|log| log.known_history()).unwrap_or_default()
    }
}

impl LogHandle {
    /// The history of the log whose records this node serves.
    pub(super) async fn history(&self) -> Result<Arc<History>, ClientError> {
        if let Some(history) = self.history_of_replica(Need::Streams) {
            return Ok(history);
        }
        if self.remembered_history().is_none() {
            Box::pin(self.history_of_leader()).await?;
        }
        Ok(self.known_history())
    }

    /// Where the log diverges from the history of `position`. `None` if the position is valid.
    pub(super) async fn divergence(
        &self,
        position: HistoryPosition,
    ) -> Result<Option<Lsn>, ClientError> {
        if self.history().await?.divergence(position).is_none() {
            return Ok(None);
        }
        // Confirm it with the leader: after a forced promotion, this node's history may be
        // outdated.
        let at_leader = Box::pin(self.history_of_leader()).await?;
        at_leader.divergence(position).map(Some).ok_or_else(server_lacks_history)
    }

    /// Asks the leader for the stream's first offset at or after `divergence_lsn`. A reader whose
    /// history diverges there must resume at that offset.
    async fn resume_offset(
        &self,
        info: &StreamInfo,
        divergence_lsn: Lsn,
    ) -> Result<u64, ClientError> {
        let wanted = ResumeOffset { stream: info.name.clone(), id: info.id, divergence_lsn };
        let node = self.node()?;
        let offset = with_time_limit(async {
            match route(&node, Need::Leadership) {
                Route::Local(replica) => Ok(replica.resume_offset(wanted).await?),
                Route::Remote(client) => client.resume_offset(wanted).await,
            }
        });
        offset.await
    }

    /// Like [`LogHandle::history`], but without a request. The result may be unknown.
    fn known_history(&self) -> Arc<History> {
        self.history_of_replica(Need::Streams)
            .or_else(|| self.remembered_history())
            .or_else(|| self.history_of_replica(Need::Replica))
            .unwrap_or_default()
    }

    fn history_of_replica(&self, need: Need<'_>) -> Option<Arc<History>> {
        let node = self.node_even_if_stopping().ok()?;
        local_log(&node, need)?.history_cache.whole_history(self.lineage_digest())
    }

    /// The history that a leader reported last, unless this node has learned of a new lineage
    /// since.
    fn remembered_history(&self) -> Option<Arc<History>> {
        let remembered = self.leader_history.lock().clone()?;
        let is_current = remembered.lineage_changes == self.client.lineage_changes();
        is_current.then_some(remembered.history)
    }

    /// Asks the leader, and remembers its response.
    async fn history_of_leader(&self) -> Result<Arc<History>, ClientError> {
        let node = self.node()?;
        let history = with_time_limit(async {
            match route(&node, Need::Leadership) {
                Route::Local(replica) => Ok(replica.history().await?),
                Route::Remote(client) => client.history().await.map(Arc::new),
            }
        });
        let history = history.await?;
        *self.leader_history.lock() = Some(LeaderHistory {
            history: Arc::clone(&history),
            // The request itself may have revealed the leader's lineage.
            lineage_changes: self.client.lineage_changes(),
        });
        Ok(history)
    }
}
