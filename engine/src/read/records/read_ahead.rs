//! Async support for [`Records`]: finds the next batch in memory, or reads batches ahead in a
//! worker thread.
//!
//! Batches that were read ahead count as unread: a truncation discards them, and an error in them
//! is reported only when the reader gets there.

use std::collections::VecDeque;

use super::Records;
use crate::Record;
use crate::error::ReadError;
use crate::read::View;
use crate::read::task_reader::{NextRecord, READ_AHEAD_BYTES, Reader};

impl Records {
    /// Makes the batch with the next LSN the current one, if it is in memory.
    fn find_next_batch(&mut self) -> NextRecord {
        self.batch = None;
        let is_durable = self.next < self.view.end_lsn();
        let batch = if is_durable { self.take_from_memory() } else { None };
        // Check for a truncation after the lookup. Checking first would miss a truncation in
        // between, and the batch could then hold records that replaced the removed ones.
        let is_untruncated = match &self.view {
            View::Live(shared) => shared.reads.progress().is_untruncated_since(self.truncations),
            View::Snapshot(_) => true,
        };
        if !is_untruncated {
            self.discard_read_ahead();
            // Let the worker handle the truncation, because that may block.
            return NextRecord::OnDisk;
        }
        match batch {
            Some(batch) => {
                self.batch_bytes += batch.expanded_bytes();
                self.batch = Some(batch);
                NextRecord::InMemory
            }
            None if is_durable => NextRecord::OnDisk,
            None => NextRecord::Absent,
        }
    }
}

impl Reader for Records {
    type Record = Record;
    type Error = ReadError;

    fn position(&self) -> u64 {
        self.next.get()
    }

    fn is_over(&self) -> bool {
        self.next >= self.end
    }

    fn read(&mut self) -> Result<Option<Record>, ReadError> {
        self.next().transpose()
    }

    fn find_next(&mut self) -> Result<NextRecord, ReadError> {
        if self.is_over() {
            return Ok(NextRecord::Absent);
        }
        loop {
            if let Some(batch) = &mut self.batch {
                if self.next < batch.stored_end(self.view.segments().cache()) {
                    return Ok(NextRecord::InMemory);
                }
                let end_lsn = batch.header.end_lsn();
                if self.next < end_lsn && !self.pass_removed(end_lsn)? {
                    return Ok(NextRecord::Absent);
                }
            }
            let next_batch = self.find_next_batch();
            if next_batch != NextRecord::InMemory {
                return Ok(next_batch);
            }
        }
    }

    fn read_ahead(&mut self) -> Result<(), ReadError> {
        if !self.load_batch()? {
            return Ok(());
        }

        // `fetch` reads the batch at `next`, so `next` moves ahead here and is restored at the end.
        let position = self.next;
        let current = self.batch.as_ref().expect("`load_batch` returned true");
        let mut bytes = current.bytes.len();
        self.next = current.header.end_lsn();
        let mut ahead = VecDeque::new();
        while bytes < READ_AHEAD_BYTES && !self.is_over() {
            let Ok(Some(batch)) = self.fetch() else {
                // After an error, the cursor may be past the next batch.
                self.cursor = None;
                break;
            };
            bytes += batch.bytes.len();
            self.next = batch.header.end_lsn();
            ahead.push_back(batch);
        }
        self.next = position;
        self.ahead = ahead;
        Ok(())
    }
}
