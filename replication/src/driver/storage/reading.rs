//! Reads the log for the replication flows to other nodes.
//!
//! Invariant READING-1: a flow reads the current log, even if the log was truncated since the
//! flow's last read. Test: `a_stream_notices_a_truncation`.

use std::collections::BTreeMap;

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::replica::{BufferRead, LogPosition, RawReader};
use parking_lot::MutexGuard;

use super::{Piece, Storage, StorageError};
use crate::protocol::node_id::NodeId;

/// A stream that reads a segment sequentially.
#[derive(Debug)]
pub(in crate::driver) struct Reader {
    stream: u64,
    pub(super) reader: RawReader,
    /// The next part, if it was read ahead, and the position before it.
    pub(super) ahead: Option<(LogPosition, Piece)>,
}

impl Reader {
    /// Whether the next part of this stream starts at this position, and the segment was not
    /// truncated or trimmed since.
    pub(super) fn continues_at(&self, stream: u64, from: LogPosition) -> bool {
        let at = self.ahead.as_ref().map_or(self.reader.place(), |(before, _)| *before);
        self.stream == stream && at == from && self.reader.is_current()
    }
}

impl Storage {
    /// Reads the log after a position from memory. `Some(None)` at the end of the log; `None` if
    /// that part is only on disk.
    pub(crate) fn read_memory(&self, from: LogPosition, bytes_max: usize) -> Option<Option<Piece>> {
        match self.replica.read_buffer((from.segment, from.offset), bytes_max) {
            BufferRead::AtEnd => Some(None),
            BufferRead::Pieces(pieces) => {
                let end = pieces.last().map_or(from, |piece| piece.end);
                let length = pieces.iter().map(|piece| piece.bytes.len()).sum();
                let mut bytes = Vec::with_capacity(length);
                for piece in &pieces {
                    bytes.extend_from_slice(&piece.bytes);
                }
                Some(Some(Piece { end, bytes }))
            }
            BufferRead::Gone => None,
        }
    }

    /// Reads the log after a position for a peer's stream, from memory or disk. `None` at the end
    /// of the log.
    ///
    /// The segment stays open, and keeps its disk space even if it is trimmed, until the stream
    /// reads elsewhere or [`Storage::forget_readers`] is called.
    ///
    /// # Errors
    /// The log cannot be read, or the position was trimmed or truncated.
    pub(crate) fn read(
        &self,
        (peer, stream): (NodeId, u64),
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<Option<Piece>, StorageError> {
        if let Some(piece) = self.read_memory(from, bytes_max) {
            return Ok(piece);
        }
        let kept = self.readers().remove(&peer).filter(|kept| kept.continues_at(stream, from));
        let (mut reader, ahead) = match kept {
            Some(kept) => (kept.reader, kept.ahead),
            None => {
                let gone = ReadError::Missing { segment: from.segment, lsn: from.lsn };
                (self.replica.read_raw(from)?.ok_or(gone)?, None)
            }
        };
        let piece = match ahead {
            Some((_, piece)) => Some(piece),
            None => reader.next(bytes_max)?,
        };
        if piece.is_some() && reader.is_current() {
            self.readers().insert(peer, Reader { stream, reader, ahead: None });
        }
        Ok(piece)
    }

    /// Reads the next part of a peer's stream ahead, if the stream reads a segment sequentially.
    /// Keeps at most one part.
    pub(crate) fn read_ahead(&self, peer: NodeId, bytes_max: usize) {
        // The reader is absent from the map during the read. Only the catch-up thread uses it.
        let Some(mut kept) = self.readers().remove(&peer) else { return };
        if kept.ahead.is_none() && kept.reader.is_current() {
            let from = kept.reader.place();
            // Ignore the error: the next read opens a new reader, and returns the error if it
            // persists.
            let Ok(Some(piece)) = kept.reader.next(bytes_max) else { return };
            kept.ahead = Some((from, piece));
        }
        self.readers().insert(peer, kept);
    }

    /// Closes all open segments.
    pub(crate) fn forget_readers(&self) {
        self.readers().clear();
    }

    pub(in crate::driver) fn readers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Reader>> {
        self.readers.lock()
    }
}
