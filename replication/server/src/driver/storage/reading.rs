//! Reads the log for other nodes. A flow is one transfer of the log to one peer.
//!
//! Invariant READING-1: a flow reads the current log, even if the log was truncated since the
//! flow's last read. Test: `a_stream_notices_a_truncation`.

use std::collections::BTreeMap;

use cairnlog_datadir::storage_error::StorageError;
use cairnlog_engine::errors::ReadError;
use cairnlog_engine::replica::{BufferRead, LogPosition, PackedPart, RawReader};
use cairnlog_protocol::node_id::NodeId;
use parking_lot::MutexGuard;

use super::Storage;

/// Segment headers and whole batches for another node.
#[derive(Clone, Debug)]
pub(crate) struct Slice {
    /// The position after the bytes.
    pub(crate) end: LogPosition,
    pub(crate) bytes: Vec<u8>,
    /// `None` unless the bytes are from a packed segment.
    pub(crate) packed: Option<Vec<PackedPart>>,
}

/// The open segment from which one flow reads sequentially.
#[derive(Debug)]
pub(in crate::driver) struct Reader {
    flow: u64,
    pub(super) reader: RawReader,
    /// The next slice, if it was read ahead.
    pub(super) ahead: Option<ReadAhead>,
}

/// A slice that was read before the node requested it.
#[derive(Clone, Debug)]
pub(super) struct ReadAhead {
    /// The position before the slice.
    from: LogPosition,
    pub(super) slice: Slice,
}

impl Reader {
    fn next_slice(&mut self, bytes_max: usize) -> Result<Option<Slice>, ReadError> {
        let from = self.reader.place();
        let Some(raw) = self.reader.next(bytes_max)? else { return Ok(None) };
        let packed = self.reader.packed_parts(from, &raw);
        Ok(Some(Slice { end: raw.end, bytes: raw.bytes, packed }))
    }

    /// Whether the next slice of this flow starts at this position, and the segment was not
    /// truncated or trimmed since.
    pub(super) fn continues_at(&self, flow: u64, from: LogPosition) -> bool {
        let at = self.ahead.as_ref().map_or(self.reader.place(), |ahead| ahead.from);
        self.flow == flow && at == from && self.reader.is_current()
    }
}

impl Storage {
    /// Reads the log after a position for a peer's flow, from memory or disk. `None` at the end
    /// of the log.
    ///
    /// The segment stays open, and keeps its disk space even if it is trimmed, until the flow
    /// reads elsewhere or [`Storage::close_readers`] is called.
    ///
    /// # Errors
    /// The log cannot be read, or the position was trimmed or truncated.
    pub(crate) fn read(
        &self,
        peer: NodeId,
        flow: u64,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<Option<Slice>, StorageError> {
        match self.replica.read_buffer((from.segment, from.offset), bytes_max) {
            BufferRead::Writes(writes) => {
                let end = writes.last().map_or(from, |write| write.end);
                let parts: Vec<&[u8]> = writes.iter().map(|write| &*write.bytes).collect();
                return Ok(Some(Slice { end, bytes: parts.concat(), packed: None }));
            }
            BufferRead::AtEnd => return Ok(None),
            BufferRead::Gone => {}
        }

        let reusable =
            self.readers().remove(&peer).filter(|flow_reader| flow_reader.continues_at(flow, from));
        let mut flow_reader = match reusable {
            Some(flow_reader) => flow_reader,
            None => {
                let missing = ReadError::Missing { segment: from.segment, lsn: from.lsn };
                let reader = self.replica.read_raw(from)?.ok_or(missing)?;
                Reader { flow, reader, ahead: None }
            }
        };

        let slice = match flow_reader.ahead.take() {
            Some(ahead) => Some(ahead.slice),
            None => flow_reader.next_slice(bytes_max)?,
        };
        // Keep the segment open for the next read, unless it has ended or was changed meanwhile.
        if slice.is_some() && flow_reader.reader.is_current() {
            self.readers().insert(peer, flow_reader);
        }
        Ok(slice)
    }

    /// Reads the next slice of a peer's flow ahead, if the flow reads a segment sequentially.
    /// Keeps at most one slice.
    pub(crate) fn read_ahead(&self, peer: NodeId, bytes_max: usize) {
        // The reader is absent from the map during the read. Only the catch-up thread uses it.
        let Some(mut flow_reader) = self.readers().remove(&peer) else { return };
        if flow_reader.ahead.is_none() && flow_reader.reader.is_current() {
            let from = flow_reader.reader.place();
            // Ignore the error: the next read opens a new reader, and returns the error if it
            // persists.
            let Ok(Some(slice)) = flow_reader.next_slice(bytes_max) else { return };
            flow_reader.ahead = Some(ReadAhead { from, slice });
        }
        self.readers().insert(peer, flow_reader);
    }

    /// Closes all open segments.
    pub(crate) fn close_readers(&self) {
        self.readers().clear();
    }

    /// Locks the open readers.
    pub(in crate::driver) fn readers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Reader>> {
        self.readers.lock()
    }
}
