//! A node's two in-memory tables, of producers and of streams, and their checkpoints.
//!
//! Every node applies the committed records to both tables, so a truncation never affects them. A
//! new leader extends a copy of the table of producers to the end of its log, and hands that copy
//! to the admitter. The engine extends the table of streams itself (`ReplicaStreams`).
//!
//! This module reads and writes the log, but has no clock, no thread and no sleep. The server
//! (`node::tables`) and the simulated cluster (`sim`) both drive it. One update is:
//!
//! 1. [`Tables::apply_committed`], and [`Tables::change_epoch`] if the leadership has changed.
//! 2. [`ReplicaStreams::follow`] and [`Tables::lead_streams`]. The driver owns the table of
//!    streams, because requests use it.
//! 3. [`Tables::begin_checkpoint_if_due`], and [`Tables::step_checkpoint`] until it is idle.
//!
//! [`EarlierCheckpoints`] may read much of the log, so a driver runs them apart from the updates.
//!
//! Crash: the tables are rebuilt from the newest checkpoint and the records after it. A node that
//! installs a snapshot gets the tables of the leader as such a checkpoint.

mod checkpoints;
mod earlier;
#[cfg(test)]
mod tests;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::ReplicaStreams;

use self::checkpoints::Checkpoints;
pub(crate) use self::checkpoints::{CheckpointStep, Pacing};
pub(crate) use self::earlier::EarlierCheckpoints;
use cairnlog_datadir::producers::{
    ProducerTable, follow, initial_table, require_checkpoint, table_for_leader,
    wait_for_pending_writes,
};
use cairnlog_datadir::storage_error::StorageError;

/// The node of the tables, at the time of a call.
pub(crate) struct NodeState<'a> {
    pub(crate) replica: &'a Replica,
    /// `None` while the log has no streams, and until their table is loaded.
    pub(crate) streams: Option<&'a ReplicaStreams>,
    /// The epoch that the node leads.
    pub(crate) led: Option<Epoch>,
    /// Whether the cluster has other members.
    pub(crate) has_peers: bool,
    pub(crate) now_ms: u64,
}

impl NodeState<'_> {
    /// Whether the log has ever had a stream. Its table may not be loaded yet.
    fn has_streams(&self) -> bool {
        ReplicaStreams::are_on(self.replica)
    }

    /// The records before this LSN are committed, and on this node.
    fn committed_lsn(&self) -> Lsn {
        self.replica.commit_lsn().min(self.replica.log().durable_lsn())
    }
}

/// The table of producers, and the checkpoints of both tables.
pub(crate) struct Tables {
    /// The table of the committed records; `None` before the first update.
    producers: Option<ProducerTable>,
    /// A copy of `producers` as of the start of the newest segment. Kept until it is saved in a
    /// checkpoint.
    producers_at_segment: Option<ProducerTable>,
    leader_epoch: Option<Epoch>,
    checkpoints: Checkpoints,
}

impl Tables {
    pub(crate) fn new(segment_bytes: u64, pacing: Pacing) -> Tables {
        Tables {
            producers: None,
            producers_at_segment: None,
            leader_epoch: None,
            checkpoints: Checkpoints::new(segment_bytes, pacing),
        }
    }

    /// The table of the committed records; `None` before the first update.
    #[cfg(feature = "sim")]
    pub(crate) fn producers(&self) -> Option<&ProducerTable> {
        self.producers.as_ref()
    }

    /// The epoch that this node leads, as of the last [`Tables::change_epoch`].
    pub(crate) fn leader_epoch(&self) -> Option<Epoch> {
        self.leader_epoch
    }

    /// Applies the committed records to the table of producers. After an error, the table is still
    /// correct up to its LSN.
    pub(crate) fn apply_committed(&mut self, node: &NodeState<'_>) -> Result<(), StorageError> {
        let replica = node.replica;
        let table = match &mut self.producers {
            Some(table) => table,
            None => self.producers.insert(load_producers(node)?),
        };
        let committed_lsn = node.committed_lsn();
        let segment_lsn = replica.newest_segment_lsn();
        // Stop at the start of the newest segment, and keep a copy of the table there for a
        // checkpoint. The table may have arrived there before the segment existed.
        let reaches_start = table.end_lsn() < segment_lsn && segment_lsn <= committed_lsn;
        let leaves_start = table.end_lsn() == segment_lsn && segment_lsn < committed_lsn;
        if segment_lsn > Lsn::FIRST && (reaches_start || leaves_start) {
            follow(table, replica, segment_lsn)?;
            self.producers_at_segment = Some(table.clone());
        }
        Ok(follow(table, replica, committed_lsn)?)
    }

    /// Notes that this node leads a new epoch, or has stopped leading. On a new leader, returns the
    /// table of producers for the admitter, as [`table_for_leader`] does.
    ///
    /// The admitter must already know of the change, so that it admits nothing in an earlier epoch.
    pub(crate) fn change_epoch(
        &mut self,
        replica: &Replica,
        led: Option<Epoch>,
    ) -> Result<Option<ProducerTable>, StorageError> {
        let mut table = None;
        if led.is_some() {
            let committed = self.producers.as_ref().expect("`apply_committed` ran first");
            table = table_for_leader(committed, replica)?;
        }
        self.leader_epoch = led;
        Ok(table)
    }

    /// On a new leader, extends the table of streams to the end of the log. Returns whether it did.
    pub(crate) fn lead_streams(
        &self,
        replica: &Replica,
        streams: &ReplicaStreams,
    ) -> Result<bool, StreamError> {
        let Some(epoch) = self.leader_epoch else { return Ok(false) };
        if streams.led() == epoch {
            return Ok(false);
        }
        wait_for_pending_writes(replica)?;
        streams.lead(epoch)?;
        Ok(true)
    }
}

/// Reads the table of producers from the newest checkpoint.
fn load_producers(node: &NodeState<'_>) -> Result<ProducerTable, StorageError> {
    let table = initial_table(node.replica)?;
    // Only a plain log that was trimmed outside of a cluster may never have had a checkpoint.
    if node.has_streams() || node.has_peers {
        require_checkpoint(node.replica)?;
    }
    Ok(table)
}
