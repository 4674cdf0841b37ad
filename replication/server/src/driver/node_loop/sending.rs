//! Sends the log to peers, from the log's buffers in memory or through the catch-up thread.
//!
//! A flow is one transfer of the log to one peer. A slice is the bytes of one of its messages.

use bytes::Bytes;
use cairnlog_client::wire::compressed::{Compression, Part};
use cairnlog_datadir::storage_error::StorageError;
use cairnlog_engine::disk::Shared;
use cairnlog_engine::replica::{BufferRead, BufferedPiece, LogPosition};
use cairnlog_protocol::action::{Lookup, ReadRequest, SentPiece};
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::segment_offset::SegmentOffset;

use super::NodeLoop;
use crate::driver::storage::Slice;

/// Maximum size of a message with batches. A single larger batch gets its own message. Larger
/// messages would use more of the leader's memory, without speeding up a follower.
const SLICE_BYTES_MAX: u64 = 1 << 20;

/// Writes of at least this size are sent from the log's own buffers. Shorter ones are copied,
/// because each of them could keep a much larger buffer allocated until the peer has received it.
const SHARED_BYTES_MIN: usize = 64 << 10;

/// Lets [`Bytes`] own a part of a buffer of the log.
struct SharedWrite(Shared);

impl AsRef<[u8]> for SharedWrite {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl NodeLoop {
    /// Sends a part of the log: at once if it is in memory, otherwise after the catch-up thread has
    /// read it.
    pub(super) fn read_and_send(&mut self, mut request: ReadRequest) -> Result<(), StorageError> {
        request.bytes_max = request.bytes_max.min(SLICE_BYTES_MAX);
        let bytes_max = usize::try_from(request.bytes_max).unwrap_or(usize::MAX);
        let from = request.from;
        match self.storage.replica().read_buffer((from.segment, from.offset), bytes_max) {
            BufferRead::Writes(writes) => {
                let end = writes.last().map_or(from, |write| write.end);
                let part_of = |write: BufferedPiece| Part {
                    compression: self.large_writes.compression_of(write.end, write.bytes.len()),
                    bytes: share_or_copy(write.bytes),
                };
                let parts = writes.into_iter().map(part_of).collect();
                self.send_parts(request, end, parts);
            }
            BufferRead::AtEnd => self.node.handle_sent(request.peer, request.flow, None),
            BufferRead::Gone => {
                // The data is only on disk. If too many bytes are unacknowledged, the window keeps
                // the request until `release_read`.
                let admitted = match self.links.get_mut(&request.peer) {
                    Some(connection) => connection.catch_up_window.admit(request),
                    None => Some(request),
                };
                if let Some(request) = admitted {
                    self.submit_lookup(Lookup::Read(request))?;
                }
            }
        }
        Ok(())
    }

    /// Passes a peer's acknowledgement to its catch-up window, which limits the unacknowledged
    /// bytes. If the window has held a read back and now allows it, starts that read.
    pub(super) fn release_read(
        &mut self,
        peer: NodeId,
        flow: u64,
        durable: &LogPosition,
    ) -> Result<(), StorageError> {
        let Some(connection) = self.links.get_mut(&peer) else { return Ok(()) };
        match connection.catch_up_window.handle_ack(self.now_ms, flow, SegmentOffset::of(durable)) {
            Some(request) => self.submit_lookup(Lookup::Read(request)),
            None => Ok(()),
        }
    }

    /// Sends a slice that the catch-up thread has read. `slice` is `None` if the log has no more
    /// data. `gives_way_to` is the rate, in bytes per second, to which the flow may be slowed in
    /// favor of appends; `None` without appends.
    pub(super) fn send_slice(
        &mut self,
        request: ReadRequest,
        slice: Option<Slice>,
        gives_way_to: Option<u64>,
    ) {
        let Some(Slice { end, bytes, packed }) = slice else {
            return self.node.handle_sent(request.peer, request.flow, None);
        };
        let compression = match packed {
            Some(packed) => Compression::Packed(packed),
            None => self.large_writes.compression_of(end, bytes.len()),
        };
        let sent = self.send_parts(request, end, vec![Part { bytes: bytes.into(), compression }]);
        if let (Some(sent), Some(connection)) = (sent, self.links.get_mut(&request.peer)) {
            connection.catch_up_window.handle_sent(self.now_ms, request.flow, sent, gives_way_to);
        }
    }

    /// Sends one slice that consists of `parts`, and ends at `end`. Drops it, and returns `None`,
    /// if the peer first needs a checkpoint for its compacted batches.
    fn send_parts(
        &mut self,
        request: ReadRequest,
        end: LogPosition,
        parts: Vec<Part>,
    ) -> Option<SentPiece> {
        let ReadRequest { peer, flow, from, commit_lsn, .. } = request;
        let replica = self.storage.replica();
        // Only batches before the log's horizon can be compacted. Each of them has a horizon of its
        // own: the LSN of the checkpoint that a peer needs before it accepts the batch.
        if from.lsn < replica.horizon_lsn() {
            let horizon_lsn = parts.iter().map(|part| replica.horizon_of(&part.bytes)).max();
            if horizon_lsn.is_some_and(|lsn| !self.node.admit_compacted_piece(peer, flow, lsn)) {
                return None;
            }
        }
        let sent = SentPiece { end, bytes: parts.iter().map(|part| part.bytes.len() as u64).sum() };
        if let Some(connection) = self.links.get(&peer) {
            let after = SegmentOffset::of(&from);
            let head = Message::Batches { flow, after, end, commit_lsn, bytes: Vec::new() };
            connection.link.send_batches(head, parts);
        }
        self.node.handle_sent(peer, flow, Some(sent));
        Some(sent)
    }
}

fn share_or_copy(write: Shared) -> Bytes {
    if write.len() < SHARED_BYTES_MIN {
        return Bytes::copy_from_slice(&write);
    }
    Bytes::from_owner(SharedWrite(write))
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::disk::Appendable;

    use super::*;

    #[test]
    fn only_short_writes_are_copied() {
        for length in [4096, SHARED_BYTES_MIN] {
            let mut buffer = Appendable::alone(length);
            buffer.push(&vec![7; length]);
            let write = buffer.freeze();
            let part = share_or_copy(write.clone());
            assert_eq!(part[..], write[..]);
            assert_eq!(part.as_ptr() == write.as_ptr(), length == SHARED_BYTES_MIN);
        }
    }
}
