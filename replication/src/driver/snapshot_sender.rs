//! Reads checkpoints for replicas that need records which this log has trimmed or compacted, or
//! that have lost their own checkpoints.
//!
//! Each peer has its own open checkpoint, which stays readable when a newer checkpoint replaces it
//! on disk. Chunks are read in order; a peer that needs an earlier chunk starts again.
//!
//! Limits: one checkpoint for each peer, with one chunk in memory.

use std::collections::BTreeMap;
use std::io::Read;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::CheckpointReader;

use super::storage::{Storage, StorageError};
use crate::protocol::node_id::NodeId;
use crate::protocol::snapshot_install::{Offer, STATE_BYTES_MAX};

/// The checkpoints that are being sent, one for each peer.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSender {
    open: BTreeMap<NodeId, OpenCheckpoint>,
}

#[derive(Debug)]
struct OpenCheckpoint {
    flow: u64,
    reader: CheckpointReader,
    /// The offset of the next chunk.
    offset: u64,
}

impl SnapshotSender {
    /// Opens the newest checkpoint for a peer, and returns it with the start of the log. `None` if
    /// there is no checkpoint to install.
    ///
    /// # Errors
    /// The checkpoints cannot be read.
    pub(crate) fn find(
        &mut self,
        storage: &Storage,
        peer: NodeId,
        flow: u64,
    ) -> Result<Option<Offer>, StorageError> {
        self.open.remove(&peer);
        let Some((offer, reader)) = storage.beginning()? else { return Ok(None) };
        self.open.insert(peer, OpenCheckpoint { flow, reader, offset: 0 });
        Ok(Some(offer))
    }

    /// Opens the checkpoint that a peer needs for the compacted batches of this log, and returns
    /// its LSN and its size. `None` if there is none that can be sent.
    pub(crate) fn find_horizon(
        &mut self,
        storage: &Storage,
        peer: NodeId,
        flow: u64,
    ) -> Option<(Lsn, u64)> {
        self.start(peer, flow, storage.replica().horizon_checkpoint());
        self.describe(peer)
    }

    /// Whether no checkpoint is open.
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Replaces the open checkpoint of a peer by this one, unless that is too large to send.
    pub(crate) fn start(&mut self, peer: NodeId, flow: u64, reader: Option<CheckpointReader>) {
        self.open.remove(&peer);
        if let Some(reader) = reader.filter(|reader| reader.content_bytes() <= STATE_BYTES_MAX) {
            self.open.insert(peer, OpenCheckpoint { flow, reader, offset: 0 });
        }
    }

    /// The LSN and the size of the checkpoint that is open for a peer.
    pub(crate) fn describe(&self, peer: NodeId) -> Option<(Lsn, u64)> {
        self.open.get(&peer).map(|open| (open.reader.lsn(), open.reader.content_bytes()))
    }

    /// Reads the next chunk, of at most `bytes_max`. `None` if `offset` does not continue the
    /// previous chunk, or the checkpoint cannot be read. The peer must then restart the transfer.
    pub(crate) fn read(
        &mut self,
        peer: NodeId,
        flow: u64,
        offset: u64,
        bytes_max: usize,
    ) -> Option<Vec<u8>> {
        let open = self.open.get_mut(&peer)?;
        if open.flow != flow || open.offset != offset {
            return None;
        }
        let mut bytes = Vec::new();
        let limit = u64::try_from(bytes_max).unwrap_or(u64::MAX);
        let read = (&mut open.reader).take(limit).read_to_end(&mut bytes);
        open.offset += bytes.len() as u64;
        // Close the checkpoint after its last chunk, or after an error.
        if open.offset == open.reader.content_bytes() || read.is_err() {
            self.open.remove(&peer);
        }
        read.is_ok().then_some(bytes)
    }
}
