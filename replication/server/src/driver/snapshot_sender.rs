//! Reads checkpoints for replicas that need records which this log has trimmed or compacted, or
//! that have lost their own checkpoints.
//!
//! Each peer has its own open checkpoint, which stays readable when a newer checkpoint replaces it
//! on disk. After an interruption the peer is offered that checkpoint again, as long as the log has
//! the records after it. A `flow` is the number of one transfer to a peer.
//!
//! Invariant SENDER-1. A peer gets only the next chunk of its open checkpoint, or bytes that it was
//! sent before. So the chunks that follow its request for offset 0 all come from one file, even if
//! two checkpoints have the same LSN and size. Test: `a_reopened_checkpoint_is_not_resumed`.
//!
//! A *short snapshot* of a tiered log omits the archived segments, although the sender has them.
//!
//! Limits: one checkpoint for each peer, until the peer has requested nothing for
//! [`RESUME_WITHIN_MS`].

use std::collections::BTreeMap;
use std::io::Read;

use cairnlog_datadir::storage_error::StorageError;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::CheckpointReader;
use cairnlog_engine::replica::{LogStart, WantedCheckpoint};
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::partial_checkpoint::RESUME_WITHIN_MS;
use cairnlog_protocol::segment_offset::SegmentOffset;
use cairnlog_protocol::snapshot_install::Offer;

use super::storage::Storage;

/// A peer that lacks more archived segments than this gets a short snapshot instead.
const ARCHIVED_SEGMENTS_SENT_MAX: u64 = 16;

/// The checkpoints that are being sent, one for each peer.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSender {
    open: BTreeMap<NodeId, OpenCheckpoint>,
}

/// What a peer needs a checkpoint for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The peer needs trimmed records, so it replaces its log and starts from the checkpoint.
    Snapshot,
    /// The peer needs the checkpoint before it accepts compacted batches. The log's horizon is the
    /// LSN before which compaction may have removed records.
    Horizon,
    /// The peer has asked for a checkpoint, for example because its own is damaged.
    Repair,
}

/// A checkpoint that is being sent to one peer, and how far it has been read.
#[derive(Debug)]
struct OpenCheckpoint {
    purpose: Purpose,
    flow: u64,
    reader: CheckpointReader,
    /// The offset of the next chunk.
    offset: u64,
    /// When [`SnapshotSender::close_abandoned`] first ran after the last read.
    idle_since_ms: Option<u64>,
}

impl SnapshotSender {
    /// Finds the checkpoint for a snapshot, and returns it with the start of the snapshot. That is
    /// the one of an interrupted transfer if the log still has the records after it, and otherwise
    /// the newest. `None` if there is no checkpoint to install.
    ///
    /// # Errors
    /// The checkpoints cannot be read.
    pub(crate) fn find(
        &mut self,
        storage: &Storage,
        peer: NodeId,
        flow: u64,
    ) -> Result<Option<Offer>, StorageError> {
        let open_lsn = self.open.get(&peer).map(|open| open.reader.lsn());
        if let Some(beginning) = open_lsn.and_then(|lsn| storage.replica().snapshot_start(lsn)) {
            let lsn_min = beginning.at.lsn.max(storage.replica().horizon_lsn());
            if let Some((state_lsn, state_bytes)) =
                self.resume(peer, flow, Purpose::Snapshot, lsn_min)
            {
                return Ok(Some(Offer { beginning, state_lsn, state_bytes }));
            }
        }
        self.open.remove(&peer);
        let Some((offer, reader)) = storage.beginning()? else { return Ok(None) };
        self.start(peer, flow, Purpose::Snapshot, Some(reader));
        Ok(Some(offer))
    }

    /// Like [`SnapshotSender::find`], for a peer whose log diverges at `at`, and that this log may
    /// be able to serve from there. `None` unless a short snapshot saves that peer enough.
    pub(crate) fn find_short(
        &mut self,
        storage: &Storage,
        peer: NodeId,
        flow: u64,
        at: SegmentOffset,
    ) -> Option<Offer> {
        // No checkpoint allows a later start, so most lookups end here without a read.
        let latest_start = storage.replica().archived_start(Lsn::MAX)?;
        if !is_worth_a_snapshot(at, &latest_start) {
            return None;
        }
        let offer = self.find(storage, peer, flow).unwrap_or(None)?;
        if !is_worth_a_snapshot(at, &offer.beginning) {
            self.open.remove(&peer);
            return None;
        }
        Some(offer)
    }

    /// Finds the checkpoint that a peer needs for the compacted batches of this log, and returns
    /// its LSN and its size. `None` if there is none that can be sent.
    pub(crate) fn find_horizon(
        &mut self,
        storage: &Storage,
        peer: NodeId,
        flow: u64,
    ) -> Option<(Lsn, u64)> {
        let replica = storage.replica();
        let lsn_min = replica.horizon_lsn().max(replica.offered_lsn_min());
        let any =
            WantedCheckpoint { lsn_min: Lsn::NONE, lsn_max: Lsn::MAX, must_be_horizon: false };
        self.resume(peer, flow, Purpose::Horizon, lsn_min)
            .or_else(|| self.start(peer, flow, Purpose::Horizon, replica.offered_checkpoint(any)))
    }

    /// Whether no checkpoint is open.
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Replaces the open checkpoint of a peer by this one. Returns its LSN and its size.
    pub(crate) fn start(
        &mut self,
        peer: NodeId,
        flow: u64,
        purpose: Purpose,
        reader: Option<CheckpointReader>,
    ) -> Option<(Lsn, u64)> {
        self.open.remove(&peer);
        let reader = reader?;
        let found = (reader.lsn(), reader.content_bytes());
        let open = OpenCheckpoint { purpose, flow, reader, offset: 0, idle_since_ms: None };
        self.open.insert(peer, open);
        Some(found)
    }

    /// Continues the peer's interrupted transfer under the number `flow`, and returns the LSN and
    /// the size of its checkpoint. `None` unless that checkpoint has this purpose, is at `lsn_min`
    /// or later, and has had a chunk read.
    pub(crate) fn resume(
        &mut self,
        peer: NodeId,
        flow: u64,
        purpose: Purpose,
        lsn_min: Lsn,
    ) -> Option<(Lsn, u64)> {
        let open = self.open.get_mut(&peer)?;
        if open.purpose != purpose || open.offset == 0 || open.reader.lsn() < lsn_min {
            return None;
        }
        open.flow = flow;
        Some((open.reader.lsn(), open.reader.content_bytes()))
    }

    /// Reads the chunk at `offset`, of at most `bytes_max`. `None` if the peer skips bytes or
    /// starts over, or the checkpoint cannot be read. The checkpoint is then closed, and the peer
    /// gets the newest one.
    pub(crate) fn read(
        &mut self,
        peer: NodeId,
        flow: u64,
        offset: u64,
        bytes_max: usize,
    ) -> Option<Vec<u8>> {
        let open = self.open.get_mut(&peer).filter(|open| open.flow == flow)?;
        let chunk = open.read(offset, bytes_max);
        // A checkpoint of one chunk has nothing to resume.
        if chunk.is_none() || (offset == 0 && open.is_sent()) {
            self.open.remove(&peer);
        }
        chunk
    }

    /// Closes the checkpoint of this flow if its last chunk was read.
    pub(crate) fn close_if_sent(&mut self, peer: NodeId, flow: u64) {
        if self.open.get(&peer).is_some_and(|open| open.flow == flow && open.is_sent()) {
            self.open.remove(&peer);
        }
    }

    /// Closes the checkpoints whose peers have not come back, because an open file keeps its data
    /// on the disk after it is deleted. Call it periodically.
    pub(crate) fn close_abandoned(&mut self, now_ms: u64) {
        self.open.retain(|_, open| {
            now_ms.saturating_sub(*open.idle_since_ms.get_or_insert(now_ms)) < RESUME_WITHIN_MS
        });
    }
}

/// Whether a log that diverges at `at` is empty, or ends far before `start`.
fn is_worth_a_snapshot(at: SegmentOffset, start: &LogStart) -> bool {
    let lacking_segments = start.at.segment.saturating_sub(at.segment);
    at == SegmentOffset::START || lacking_segments > ARCHIVED_SEGMENTS_SENT_MAX
}

impl OpenCheckpoint {
    /// Reads the next chunk, or an earlier one: a chunk may be lost, and a peer that restarts loses
    /// its last bytes. `None` for a later offset (SENDER-1), if the peer starts over, or if the
    /// read fails.
    fn read(&mut self, offset: u64, bytes_max: usize) -> Option<Vec<u8>> {
        self.idle_since_ms = None;
        let limit = u64::try_from(bytes_max).unwrap_or(u64::MAX);
        let starts_over = offset == 0 && self.offset > limit;
        if offset > self.offset || starts_over {
            return None;
        }
        if offset < self.offset {
            self.reader.seek_to(offset).ok()?;
        }
        let mut chunk = Vec::new();
        (&mut self.reader).take(limit).read_to_end(&mut chunk).ok()?;
        self.offset = offset + chunk.len() as u64;
        Some(chunk)
    }

    fn is_sent(&self) -> bool {
        self.offset == self.reader.content_bytes()
    }
}

#[cfg(test)]
mod tests;
