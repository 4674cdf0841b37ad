//! Creates and checks the positions from which the clients of a front end resume reading.
//!
//! After a restore, a rollback, a forced promotion or a return to a disk snapshot, new records get
//! the LSNs of lost ones. So a position names the writer of the record before it, and the history
//! of the log shows whether that record has survived.
//!
//! A node takes the history from its replica, if that has committed the record before the position.
//! A witness, and a node that lags, ask the leader each time. They keep the response for the
//! positions that the request then creates.
//!
//! Invariant POSITION-1. A position gets a mark only from a history that has the epoch of its
//! record, and only the leader's history rejects a position. Otherwise a failover would invalidate
//! it. Test: `a_failover_rejects_no_position` in cli/tests/rollback/snapshots.rs.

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

/// Creates the positions in one part of a log.
pub(super) struct Positions {
    pub(super) history: Arc<History>,
    /// False below format level 10, and if `history` may lack an epoch of that part.
    pub(super) has_marks: bool,
}

impl Positions {
    pub(super) fn before(&self, next_lsn: Lsn) -> HistoryPosition {
        if self.has_marks {
            self.history.marked_position(next_lsn)
        } else {
            self.history.lineage_position(next_lsn)
        }
    }

    fn of_leader(history: Arc<History>) -> Positions {
        Positions { has_marks: history.has_level_10(), history }
    }
}

impl NodeStreams {
    /// The position before `next_lsn` in the history of a log. On a node without a replica, its
    /// writer is unknown before the first [`look`](Self::look) at a stream of that log.
    #[must_use]
    pub fn position_before(&self, log: u32, next_lsn: Lsn) -> HistoryPosition {
        match self.log(log) {
            Ok(log) => log.positions_up_to(next_lsn).before(next_lsn),
            Err(_) => History::default().lineage_position(next_lsn),
        }
    }

    /// The position before `next_lsn`, which is not after the end of an acknowledged append.
    pub async fn position_after_append(
        &self,
        appended: &AppendedToStreams,
        next_lsn: Lsn,
    ) -> HistoryPosition {
        // The epoch saves a request to the leader: a follower learns of a commit after the client.
        let log = self.log(appended.log);
        if let Some(positions) = log.ok().and_then(|log| log.positions_in(appended.epoch)) {
            return positions.before(next_lsn);
        }
        // The records are stored, so a position without its writer is better than a failure.
        let _ = self.learn_history(appended.log, next_lsn).await;
        self.position_before(appended.log, next_lsn)
    }

    /// Asks the leader for the history of a log, unless this node's replica has it up to
    /// `next_lsn`.
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn learn_history(&self, log: u32, next_lsn: Lsn) -> Result<(), ClientError> {
        let log = self.log(log)?;
        if log.positions_of_replica(next_lsn).is_none() {
            Box::pin(log.history_of_leader()).await?;
        }
        Ok(())
    }

    /// Checks the position of a reader of the stream of `info`. `None` if it is valid. Otherwise
    /// the log has lost records that the reader may have seen, and this is the offset at which it
    /// misses no new record.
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
        let Some(divergence_lsn) = epochs.first_replaced_lsn(epoch, next_lsn) else {
            return Ok(None);
        };
        Box::pin(log.resume_offset(info, divergence_lsn)).await.map(Some)
    }

    /// Whether the record that `writer` had at `lsn` is still at that LSN. Returns true if this
    /// node cannot tell. A [`look`](Self::look) or [`learn_history`](Self::learn_history) must have
    /// covered that LSN (POSITION-1).
    #[must_use]
    pub fn has_kept(&self, log: u32, writer: u32, lsn: Lsn) -> bool {
        let Ok(log) = self.log(log) else { return true };
        let next_lsn = lsn.next();
        let history = match log.positions_of_replica(next_lsn) {
            Some(positions) => positions.history,
            None => log.remembered_history().unwrap_or_else(|| log.known_history()),
        };
        history.divergence(HistoryPosition { writer, next_lsn }).is_none()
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
        let Some(of_replica) = self.positions_of_replica(position.next_lsn) else {
            return Ok(Box::pin(self.history_of_leader()).await?.divergence(position));
        };
        if of_replica.history.divergence(position).is_none() {
            return Ok(None);
        }
        // Confirm it with the leader: after a forced promotion, this node's history may be
        // outdated.
        let at_leader = Box::pin(self.history_of_leader()).await?;
        at_leader.divergence(position).map(Some).ok_or_else(server_lacks_history)
    }

    /// Creates positions up to `next_lsn`, without a request.
    pub(super) fn positions_up_to(&self, next_lsn: Lsn) -> Positions {
        if let Some(positions) = self.positions_of_replica(next_lsn) {
            return positions;
        }
        match self.remembered_history().filter(|history| history.commit_lsn() >= next_lsn) {
            Some(history) => Positions::of_leader(history),
            None => Positions { history: self.known_history(), has_marks: false },
        }
    }

    /// Creates positions in what the leader of `epoch` has, if that is the newest known epoch.
    fn positions_in(&self, epoch: Epoch) -> Option<Positions> {
        let is_in_epoch = |positions: &Positions| positions.history.newest_epoch() == epoch;
        let of_replica = self.positions_of_replica(Lsn::NONE).filter(is_in_epoch);
        of_replica
            .or_else(|| self.remembered_history().map(Positions::of_leader).filter(is_in_epoch))
    }

    /// `None` unless the replica of this node has the epochs of all records before `next_lsn`.
    pub(super) fn positions_of_replica(&self, next_lsn: Lsn) -> Option<Positions> {
        let node = self.node_even_if_stopping().ok()?;
        let as_leader =
            || local_log(&node, Need::Leadership).filter(|log| next_lsn <= log.engine().end_lsn());
        let log = local_log(&node, Need::RecordsBefore(next_lsn)).or_else(as_leader)?;
        let history = log.history_cache.whole_history(self.lineage_digest())?;
        Some(Positions { history, has_marks: log.replica().has_level_10() })
    }

    /// Asks the leader for the stream's first offset at or after `divergence_lsn`. A reader whose
    /// history diverges there must resume at that offset.
    pub(super) async fn resume_offset(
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
    pub(super) fn remembered_history(&self) -> Option<Arc<History>> {
        let remembered = self.leader_history.lock().clone()?;
        let is_current = remembered.lineage_changes == self.client.lineage_changes();
        is_current.then_some(remembered.history)
    }

    /// Asks the leader, and remembers its response.
    pub(super) async fn history_of_leader(&self) -> Result<Arc<History>, ClientError> {
        let node = self.node()?;
        let history = with_time_limit(async {
            match route(&node, Need::Leadership) {
                Route::Local(replica) => Ok(replica.history_for_client(true).await?),
                Route::Remote(client) => client.history().await,
            }
        });
        let history = Arc::new(history.await?);
        *self.leader_history.lock() = Some(LeaderHistory {
            history: Arc::clone(&history),
            // The request itself may have revealed the leader's lineage.
            lineage_changes: self.client.lineage_changes(),
        });
        Ok(history)
    }
}
