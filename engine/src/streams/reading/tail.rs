//! The tail of a stream: a reader that waits for new records, in a thread or an async task.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;

use super::StreamRecords;
use crate::read::{NextRecord, READ_AHEAD_BYTES, Reader, Waiter};
use crate::streams::batch::{Piece, StreamRecord};
use crate::streams::error::StreamError;
use crate::sync::Instant;

/// A batch that was read from the disk may keep a read buffer alive that is up to this much larger
/// than the batch.
const BUFFER_OVERHEAD_BYTES: usize = 128 << 10;

impl StreamRecords {
    /// Drops the next entries that lie wholly in a hole. Returns false if no entry is left, or if
    /// the holes at the next one are not loaded.
    fn drop_entries_in_holes(&mut self) -> bool {
        let Some(first) = self.entries.front().map(|entry| entry.sequence) else { return false };
        self.drop_entries_before(self.holes.next_kept(first));
        !self.holes.omits(first)
    }

    /// Buffers the records of further batches whose index entries are known. A read error only ends
    /// the prefetch: the reader reports the error when it gets to that batch and reads it again.
    fn prefetch(&mut self) {
        let committed_lsn = self.streams.committed_lsn();
        if self.buffer.iter().any(|piece| matches!(piece, Piece::Bundle(_))) {
            // The reader comes back for each bundle, and would read further ahead each time.
            return;
        }
        let mut bytes = 0;
        while bytes < READ_AHEAD_BYTES
            && self.drop_entries_in_holes()
            && let Some(entry) = self.entries.front()
            && entry.lsn < committed_lsn.get()
            && let Ok(batch) = self.streams.read_pieces(self.current_extent().stream_id, entry)
        {
            let batch_bytes = batch.pieces.front().map_or(0, Piece::kept_bytes);
            bytes += batch_bytes + BUFFER_OVERHEAD_BYTES;

            self.entries.pop_front();
            self.buffer.extend(batch.pieces);
            self.last_batch_end = batch.end_lsn;
            self.from_lsn = batch.end_lsn;
        }
    }
}

impl Reader for StreamRecords {
    type Record = StreamRecord;
    type Error = StreamError;

    fn position(&self) -> u64 {
        self.next_sequence
    }

    fn is_over(&self) -> bool {
        self.has_failed || self.ended_at().is_some()
    }

    fn read(&mut self) -> Result<Option<StreamRecord>, StreamError> {
        self.next_record()
    }

    fn find_next(&mut self) -> Result<NextRecord, StreamError> {
        if self.has_failed {
            return Ok(NextRecord::Absent);
        }
        let has_next = self.check_not_removed().and_then(|()| self.skip_holes());
        self.has_failed = has_next.is_err();
        if !has_next? {
            return Ok(NextRecord::Absent);
        }
        if self.seek_in_buffer() {
            // A bundle may take milliseconds to expand, and may lack the record.
            let is_expanded = matches!(self.buffer[0], Piece::Record(_));
            return Ok(if is_expanded { NextRecord::InMemory } else { NextRecord::OnDisk });
        }
        if self.buffer.is_empty() && self.entries.is_empty() {
            let end = self.unread_end();
            self.has_failed = end.is_err();
            if end?.is_none() {
                return Ok(NextRecord::Absent);
            }
        }
        // The table may list a next record that is not committed yet. Repeat a failed search only
        // after the commit LSN has advanced.
        if self.buffer.is_empty() && self.searched_lsn == self.streams.committed_lsn() {
            return Ok(NextRecord::Absent);
        }
        // Even a cached batch may block, because the search for it may read the disk.
        Ok(NextRecord::OnDisk)
    }

    fn read_ahead(&mut self) -> Result<(), StreamError> {
        let committed_lsn = self.streams.committed_lsn();
        match self.load_next() {
            Ok(true) => self.prefetch(),
            Ok(false) => self.searched_lsn = committed_lsn,
            Err(error) => {
                self.has_failed = true;
                return Err(error);
            }
        }
        Ok(())
    }
}

/// The records of a stream from a sequence number on. Waits for new ones, in a thread or a task.
///
/// In async code, a worker thread of the log reads the records, and the tail yields to other tasks
/// after every 128 of them.
#[derive(Debug)]
pub struct StreamTail(pub(in crate::streams) Waiter<StreamRecords>);

impl StreamTail {
    /// The number of the next record.
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.0.position()
    }

    /// Whether the tail has ended, because of an error or because the stream or the log was closed.
    /// Use it to distinguish the end from a timeout, which both return `None`.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.has_ended()
    }

    /// Waits for the next record. `None` if the stream or the log was closed, and after a read
    /// error.
    ///
    /// # Errors
    /// As for [`StreamRecords::next_record`]. If the log has failed, every call after the last
    /// durable record returns [`ReadError::Poisoned`](crate::errors::ReadError::Poisoned).
    pub fn next_record(&mut self) -> Result<Option<StreamRecord>, StreamError> {
        self.0.wait(None)
    }

    /// Waits for the next record for at most `timeout`. `None` after that time, or if no more will
    /// come: see [`StreamTail::has_ended`].
    ///
    /// # Errors
    /// As for [`StreamTail::next_record`].
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<StreamRecord>, StreamError> {
        self.0.wait(Instant::now().checked_add(timeout))
    }

    /// Like [`StreamTail::next_record`], for async code. Dropping the future loses no record. A
    /// tail is also a `Stream`, of the crate `futures-core`.
    ///
    /// # Errors
    /// As for [`StreamTail::next_record`].
    pub async fn next_record_async(&mut self) -> Result<Option<StreamRecord>, StreamError> {
        poll_fn(|context| self.0.poll(context)).await
    }
}

impl Stream for StreamTail {
    type Item = Result<StreamRecord, StreamError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().0.poll_item(context)
    }
}
