//! A Raft log, stored as records of a [`Log`].
//!
//! Entries and states are opaque bytes here, and the `log` module encodes them. `record` defines
//! the layout of the records, and `memory` holds the in-memory index and cache.
//!
//! Replaying the records in order gives the Raft log. The replay may start at any record, as long
//! as it includes every live entry and the newest state. A purge is not written at once, but
//! together with the next record. Once that record is durable, the next append, purge or open trims
//! the log. The trim stops at the record with the purge or at the oldest remaining entry, whichever
//! comes first.
//!
//! The *state* is the Raft metadata besides the entries: the vote, and the committed and purged log
//! ids.
//!
//! Invariants
//!  JOURNAL-1. The indexes of the entries have no gaps. Checked in `Memory::add_entry`, also at
//!     open.
//!  JOURNAL-2. Acknowledged entries survive a power cut, and the result is always the state after
//!     some number of writes. Test: `a_power_cut_keeps_a_prefix_of_the_writes`.
//!  JOURNAL-3. Entries that are not durable yet can be read. Asserted in `Memory::evict_recent`.
//!  JOURNAL-4. A purge alone does not remove entries from the disk, because openraft 0.9 purges the
//!     entries that a snapshot of another node covers before it installs that snapshot.
//!     Test: `a_purge_alone_does_not_outlive_a_crash` in tests/raft_log.rs.
//!
//! Threads: the async methods never block their thread. They release the lock while they wait for
//! capacity, and hand disk reads and trims to the log's worker threads.

use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;

use super::error::RaftLogError;
use super::memory::{Lookup, Memory, READ_BYTES_MAX};
use super::record::{HEAD_BYTES, Kind, encode_record};
use crate::error::{AppendError, ReadError};
use crate::format::batch::RECORD_PREFIX_BYTES;
use crate::log::DropReason;
use crate::log::shared::LogShared;
use crate::read::View;
use crate::sync::plain::Mutex;
use crate::{Config, Log, Lsn, OrderedAppender, Records, Ticket};

/// Identifies a log as a Raft log. It is stored in the cell, the application's small value in the
/// superblock.
const RAFT_LOG_MAGIC: &[u8] = b"cairnlog raft log 1";

/// An encoded entry of the Raft log.
pub(super) struct EncodedEntry {
    pub(super) index: u64,
    pub(super) bytes: Vec<u8>,
}

/// The entries and the state of a Raft node, as bytes.
pub(super) struct Journal {
    log: Log,
    /// All records go through this appender, so that no record is written after one that failed.
    appender: OrderedAppender,
    record_bytes_max: usize,
    batch_bytes_max: usize,
    memory: Mutex<Memory>,
}

impl Journal {
    /// Replays an open log, or marks an empty one as a Raft log.
    pub(super) fn new(log: Log, config: &Config) -> Result<Journal, RaftLogError> {
        let cell = log.cell();
        if cell.is_empty() && log.end_lsn() == Lsn::FIRST {
            log.set_cell(RAFT_LOG_MAGIC)?;
        } else if cell != RAFT_LOG_MAGIC {
            return Err(RaftLogError::Foreign);
        }

        let memory = Memory::replay_log(&log)?;
        let journal = Journal {
            appender: log.in_order(),
            log,
            record_bytes_max: config.record_bytes_max,
            batch_bytes_max: config.batch_bytes_max,
            memory: Mutex::new(memory),
        };
        if let Some(lsn) = journal.take_due_trim() {
            journal.log.trim(lsn)?;
        }
        Ok(journal)
    }

    /// Retries a write until the log has capacity for it. `attempt` returns `None` if there is no
    /// capacity yet.
    async fn write(
        &self,
        mut attempt: impl FnMut(&mut Memory) -> Result<Option<Ticket>, RaftLogError>,
    ) -> Result<Ticket, RaftLogError> {
        loop {
            let submitted = attempt(&mut self.memory.lock())?;
            match submitted {
                Some(ticket) => return Ok(ticket),
                None => self.appender.wait_for_room_async().await?,
            }
        }
    }

    /// Submits the state, if it is newer than the one in the log, and then the records. `None` if
    /// the log has no capacity for them.
    fn try_submit(
        &self,
        memory: &mut Memory,
        records: &[Vec<u8>],
    ) -> Result<Option<Ticket>, AppendError> {
        if memory.is_dirty() && self.try_submit_state(memory)?.is_none() {
            return Ok(None);
        }
        self.appender.try_submit_batch(records)
    }

    fn try_submit_state(&self, memory: &mut Memory) -> Result<Option<Ticket>, AppendError> {
        let state = memory.state_record();
        let Some(ticket) = self.appender.try_submit_batch(&[state])? else { return Ok(None) };
        memory.handle_state_written(ticket.lsns_if_durable().start);
        Ok(Some(ticket))
    }

    /// Appends entries. They can be read at once, and are durable when the ticket completes. `None`
    /// if there are none.
    pub(super) async fn append(
        &self,
        entries: Vec<EncodedEntry>,
    ) -> Result<Option<Ticket>, RaftLogError> {
        let Some(first_index) = entries.first().map(|entry| entry.index) else {
            return Ok(None);
        };
        self.log.shared().yield_periodically().await;
        // An earlier purge may have become durable by now, so its records can be trimmed.
        self.trim().await?;

        for (entry, next) in entries.iter().zip(first_index..) {
            if entry.index != next {
                return Err(RaftLogError::Hole { index: entry.index, next });
            }
        }
        let records = self.encode_entries(&entries)?;

        let mut last_ticket = None;
        let mut next_index = first_index;
        let mut remaining = records.as_slice();
        while !remaining.is_empty() {
            let (batch, later) = remaining.split_at(self.batch_len(remaining));
            // A batch becomes durable only after the earlier ones, so the last ticket is enough.
            last_ticket =
                Some(self.write(|memory| self.try_append(memory, next_index, batch)).await?);
            next_index += batch.len() as u64;
            remaining = later;
        }
        Ok(last_ticket)
    }

    /// Appends one batch of entries, starting at the index `first`. Returns `None` if the log has
    /// no capacity.
    fn try_append(
        &self,
        memory: &mut Memory,
        first: u64,
        batch: &[Vec<u8>],
    ) -> Result<Option<Ticket>, RaftLogError> {
        if !memory.is_next(first) {
            return Err(RaftLogError::Hole { index: first, next: memory.end_index() });
        }
        let Some(ticket) = self.try_submit(memory, batch)? else { return Ok(None) };
        for (offset, record) in (0..).zip(batch) {
            let lsn = ticket.lsns_if_durable().start.plus(offset);
            assert!(memory.add_entry(first + offset, lsn, record.clone()), "JOURNAL-1");
        }
        memory.evict_recent(self.log.durable_lsn());
        Ok(Some(ticket))
    }

    /// Makes the records for entries, and checks their length before any of them is written.
    fn encode_entries(&self, entries: &[EncodedEntry]) -> Result<Vec<Vec<u8>>, AppendError> {
        let mut records = Vec::with_capacity(entries.len());
        for entry in entries {
            let record = encode_record(Kind::Entry, entry.index, &entry.bytes);
            if record.len() > self.record_bytes_max {
                return Err(AppendError::RecordTooLarge {
                    bytes: record.len(),
                    bytes_max: self.record_bytes_max,
                });
            }
            records.push(record);
        }
        Ok(records)
    }

    /// How many records fit into one batch. The result is at least 1, because a record that exceeds
    /// the batch limit gets a batch of its own.
    fn batch_len(&self, records: &[Vec<u8>]) -> usize {
        let mut bytes = 0;
        for (index, record) in records.iter().enumerate() {
            bytes += RECORD_PREFIX_BYTES + record.len();
            if bytes > self.batch_bytes_max {
                return index.max(1);
            }
        }
        records.len()
    }

    /// Truncates the log: removes the entries from `index` on.
    pub(super) async fn truncate(&self, index: u64) -> Result<Ticket, RaftLogError> {
        let attempt = |memory: &mut Memory| {
            let ticket = self.try_submit(memory, &[encode_record(Kind::Cut, index, &[])])?;
            if ticket.is_some() {
                memory.truncate(index);
            }
            Ok(ticket)
        };
        self.write(attempt).await
    }

    /// The newest state; empty if there is none.
    pub(super) fn state(&self) -> Vec<u8> {
        self.memory.lock().state().to_vec()
    }

    /// Replaces the state. It is written with the next record.
    pub(super) fn set_state(&self, state: Vec<u8>) {
        self.memory.lock().set_state(state);
    }

    /// Replaces the state and writes it. It is durable when the ticket completes.
    pub(super) async fn write_state(&self, state: Vec<u8>) -> Result<Ticket, RaftLogError> {
        self.set_state(state);
        self.write(|memory| Ok(self.try_submit_state(memory)?)).await
    }

    /// Replaces the state and removes the entries below `purged_to`. The state is written with the
    /// next record (JOURNAL-4).
    pub(super) async fn purge(&self, state: Vec<u8>, purged_to: u64) -> Result<(), RaftLogError> {
        {
            let mut memory = self.memory.lock();
            memory.purge(purged_to);
            memory.set_state(state);
        }
        self.trim().await
    }

    /// Trims records that the durable state does not need.
    async fn trim(&self) -> Result<(), RaftLogError> {
        if let Some(lsn) = self.take_due_trim() {
            self.run_in_worker(move |log| log.retention.trim(&log, lsn, DropReason::Trim)).await?;
        }
        Ok(())
    }

    /// The LSN up to which the caller should trim the log. `None` if that LSN has not advanced
    /// since the last call.
    fn take_due_trim(&self) -> Option<Lsn> {
        let mut memory = self.memory.lock();
        memory.take_due_trim(self.log.durable_lsn())
    }

    /// Declares that this log stores the votes of elections. On a full disk, its segments may then
    /// take space from the reserve files of the replicas.
    pub(super) fn hold_votes(&self) {
        self.log.shared().space.hold_votes();
    }

    /// Runs blocking work in a worker thread of the log.
    async fn run_in_worker<T: Send + 'static>(
        &self,
        work: impl FnOnce(Arc<LogShared>) -> T + Send + 'static,
    ) -> T {
        let log = Arc::clone(self.log.shared());
        let offloaded = self.log.shared().offload(move || work(log));
        poll_fn(|context| offloaded.poll(context)).await
    }

    /// The last entry.
    pub(super) async fn last(&self) -> Result<Option<Vec<u8>>, RaftLogError> {
        let end = self.memory.lock().end_index();
        Ok(self.read(end.saturating_sub(1)..end).await?.pop())
    }

    /// Reads entries of a range, starting with the first that exists. One call returns about
    /// [`READ_BYTES_MAX`], and a limited number of entries from the disk.
    pub(super) async fn read(&self, range: Range<u64>) -> Result<Vec<Vec<u8>>, RaftLogError> {
        self.log.shared().yield_periodically().await;
        loop {
            let Lookup { lsns_on_disk: lsns, entries_in_memory } =
                self.memory.lock().look_up(range.clone());
            let Some(&first_lsn) = lsns.first() else { return Ok(entries_in_memory) };

            let count_on_disk = lsns.len();
            let mut entries = match self.run_in_worker(move |log| read_entries(log, &lsns)).await {
                // The entries were purged and trimmed before the worker got to them.
                Err(ReadError::OutOfRange { .. }) if self.memory.lock().is_purged(first_lsn) => {
                    continue;
                }
                result => result?,
            };
            // Add the cached entries only if the disk read was complete. Otherwise the result would
            // have a gap.
            if entries.len() == count_on_disk {
                entries.extend(entries_in_memory);
            }
            return Ok(entries);
        }
    }
}

/// Reads the entries with these LSNs, up to about [`READ_BYTES_MAX`].
fn read_entries(log: Arc<LogShared>, lsns: &[Lsn]) -> Result<Vec<Vec<u8>>, ReadError> {
    let mut entries = Vec::with_capacity(lsns.len());
    let Some(&first) = lsns.first() else {
        return Ok(entries);
    };
    let last = lsns[lsns.len() - 1];
    let mut bytes = 0;
    let mut remaining_lsns = lsns.iter().peekable();
    let mut records = Records::new(View::Live(log), first..last.next())?;
    while bytes < READ_BYTES_MAX
        && let Some(record) = records.next_record()?
    {
        // Skips states and truncated entries.
        if remaining_lsns.next_if_eq(&&record.lsn).is_some() {
            bytes += record.bytes().len();
            entries.push(record.bytes()[HEAD_BYTES..].to_vec());
        }
    }
    Ok(entries)
}
