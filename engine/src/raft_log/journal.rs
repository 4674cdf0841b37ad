//! A Raft log, stored as records of a [`Log`].
//!
//! Entries and states are opaque bytes here; `log` encodes them. A record starts with its kind (1
//! byte) and an index (8 bytes, little-endian):
//!
//! | kind | index | content |
//! | --- | --- | --- |
//! | 1, entry | of the entry | the entry |
//! | 2, state | the first index that is not purged | vote, committed and purged log id |
//! | 3, cut | the first index that is truncated | none |
//!
//! Replaying the records in order gives the Raft log. The replay may start at any record, provided
//! that no live entry and no newest state is before it. A purge is written with the next record.
//! Once that record is durable, the next append, purge or open trims the log. It trims up to that
//! state or the oldest remaining entry, whichever comes first.
//!
//! Invariants
//!  J1. The indexes of the entries have no gaps.
//!      checked in `Inner::add_entry`, also at open
//!  J2. Acknowledged entries survive a power cut, and the result is always the state after some
//!      number of writes.
//!                                                             test
//!                                                             `a_power_cut_keeps_a_prefix_of_the_writes`
//!  J3. Entries that are not durable yet can be read.
//!      asserted in `Inner::limit_recent`
//!  J4. A purge alone does not remove entries from the disk. openraft 0.9 purges the entries
//!      covered by a snapshot of another node before that snapshot is installed.
//!                                             test `a_purge_alone_does_not_outlive_a_crash` in
//!                                             tests/raft_log.rs
//!
//! Threads: calls of tasks never block. They wait for room without the lock, and the log's workers
//! read and trim for them.
//!
//! Memory: 8 bytes for each entry that is not purged, and the newest entries: [`RECENT_BYTES_MAX`],
//! or more while they are not durable. A read returns about [`READ_BYTES_MAX`], and at least one
//! entry.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::format::layout::{Decoder, put};
use crate::log::shared::LogShared;
use crate::read::View;
use crate::sync::plain::Mutex;
use crate::{
    AppendError, ChangeError, Config, DropReason, Log, Lsn, OpenError, OrderedAppender, ReadError,
    Records, Ticket, layout,
};

/// Bytes of the newest entries that are kept in memory.
const RECENT_BYTES_MAX: usize = 4 << 20;
/// A read stops after the entry with which it has this many bytes.
const READ_BYTES_MAX: usize = 1 << 20;
/// Marks a log as a Raft log, in its durable cell.
const MARK: &[u8] = b"cairnlog raft log 1";
const HEAD_BYTES: usize = 9;
/// Bytes that the engine adds to each record.
const PREFIX_BYTES: usize = 4;
/// Maximum number of entries that one read looks up on the disk.
const LOOKED_UP_MAX: usize = 4096;

/// An error of a Raft log.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RaftLogError {
    /// The log cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The directory has a log that is not a Raft log. It is not changed.
    #[error("the directory has a log that is not a Raft log")]
    Foreign,
    /// A record is not part of a Raft log, or does not continue it: another program wrote to the
    /// log.
    #[error(
        "the record at LSN {lsn} is not the next one of the Raft log: another program wrote to this log"
    )]
    Record {
        /// The LSN of the record.
        lsn: Lsn,
    },
    /// An append would leave a gap, and nothing was written. Or entries are missing in a log that
    /// is opened.
    #[error("entry {index} would leave a gap: the next index is {next}")]
    Hole {
        /// The index of the entry after the gap.
        index: u64,
        /// The index that must come next.
        next: u64,
    },
    /// An entry is too large, and nothing was written. Or this write or an earlier one failed: open
    /// the log again.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// Records cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The log cannot be marked or trimmed.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// A value cannot be encoded or decoded.
    #[error("cannot encode or decode a value: {0}")]
    Codec(#[from] io::Error),
}

layout! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Kind: u8 {
        1 => Entry,
        2 => State,
        3 => Cut,
    }
}

fn record(kind: Kind, index: u64, bytes: &[u8]) -> Vec<u8> {
    let mut record = Vec::with_capacity(HEAD_BYTES + bytes.len());
    put(&(kind, index), &mut record);
    record.extend_from_slice(bytes);
    record
}

fn parse(record: &[u8]) -> Option<(Kind, u64, &[u8])> {
    let (kind, index) = Decoder::new(record).take().ok()?;
    Some((kind, index, &record[HEAD_BYTES..]))
}

/// See the module.
pub(super) struct Journal {
    log: Log,
    /// All records are written through it.
    writes: OrderedAppender,
    record_bytes_max: usize,
    batch_bytes_max: usize,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// The index of the first entry. Without entries, the next index if something was purged.
    first: u64,
    lsns: VecDeque<Lsn>,
    /// The newest entries, as records.
    recent: VecDeque<Vec<u8>>,
    recent_bytes: usize,
    state: Vec<u8>,
    purged_to: u64,
    /// Whether the state is newer than the one in the log.
    is_dirty: bool,
    /// The LSN of the last state in the log, and of the first record that is needed with it.
    saved_lsn: Lsn,
    needed_lsn: Lsn,
    /// The log was trimmed up to here.
    trimmed_lsn: Lsn,
    /// During the replay of a trimmed log, true until the first entry, which may have any index.
    is_after_trim: bool,
}

impl Inner {
    fn end(&self) -> u64 {
        self.first + self.lsns.len() as u64
    }

    /// Whether this can be the next entry. The first entry of a log may have any index. If no
    /// entries are left, purged ones may be appended again; openraft's test suite does that.
    fn is_next(&self, index: u64) -> bool {
        let can_be_first = self.purged_to == 0 || index < self.end() || self.is_after_trim;
        index == self.end() || (self.lsns.is_empty() && can_be_first)
    }

    /// Adds an entry. Returns false if it would leave a gap.
    fn add_entry(&mut self, index: u64, lsn: Lsn, record: Vec<u8>) -> bool {
        if !self.is_next(index) {
            return false;
        }
        if self.lsns.is_empty() {
            self.first = index;
        }
        self.is_after_trim = false;
        self.lsns.push_back(lsn);
        self.recent_bytes += record.len();
        self.recent.push_back(record);
        true
    }

    /// Removes the entries from `index` on.
    fn truncate(&mut self, index: u64) {
        while self.end() > index && self.lsns.pop_back().is_some() {
            if let Some(record) = self.recent.pop_back() {
                self.recent_bytes -= record.len();
            }
        }
        if self.lsns.is_empty() {
            // `index` can be lower than the first entry, if that was truncated and appended again.
            self.first = index.min(self.first);
        }
    }

    /// Removes the entries below `to`.
    fn purge(&mut self, to: u64) {
        while self.first < to && self.lsns.pop_front().is_some() {
            self.first += 1;
        }
        if self.lsns.is_empty() {
            self.first = to.max(self.first);
        }
        while self.recent.len() > self.lsns.len() {
            self.pop_recent();
        }
        self.purged_to = to.max(self.purged_to);
    }

    /// Notes that the state is in the log at `lsn`, before the next entry.
    fn handle_saved(&mut self, lsn: Lsn) {
        self.saved_lsn = lsn;
        if self.purged_to > 0 {
            self.needed_lsn = self.lsns.front().map_or(lsn, |oldest| lsn.min(*oldest));
        }
    }

    fn pop_recent(&mut self) {
        let record = self.recent.pop_front().expect("the caller checked that it is not empty");
        self.recent_bytes -= record.len();
    }

    /// Limits the entries in memory to `RECENT_BYTES_MAX`. Entries that are not durable stay. The
    /// last one stays too, because openraft asks for the end of the log.
    fn limit_recent(&mut self, durable_lsn: Lsn) {
        while self.recent_bytes > RECENT_BYTES_MAX && self.recent.len() > 1 {
            let oldest = self.lsns[self.lsns.len() - self.recent.len()];
            if oldest >= durable_lsn {
                break;
            }
            self.pop_recent();
        }
        let kept = self.lsns.iter().rev().take_while(|lsn| **lsn >= durable_lsn).count();
        assert!(kept <= self.recent.len(), "J3");
    }

    /// Applies a record of the log. Returns false if it is not a valid next record.
    fn replay(&mut self, lsn: Lsn, record: &[u8]) -> bool {
        let Some((kind, index, bytes)) = parse(record) else { return false };
        match kind {
            Kind::Entry => return self.add_entry(index, lsn, record.to_vec()),
            Kind::State => {
                self.state = bytes.to_vec();
                self.purge(index);
                self.handle_saved(lsn);
            }
            Kind::Cut => self.truncate(index),
        }
        true
    }

    /// The LSNs of the entries that must be read from the disk, and the following entries that are
    /// in memory.
    fn look_up(&self, range: Range<u64>) -> (Vec<Lsn>, Vec<Vec<u8>>) {
        let start = range.start.max(self.first);
        let end = range.end.min(self.end());
        let recent_from = self.end() - self.recent.len() as u64;
        let index = |at: u64| usize::try_from(at).expect("below the number of LSNs in memory");
        let mut lsns = Vec::new();
        let mut entries = Vec::new();
        let mut bytes = 0;
        for at in start..end {
            if at < recent_from && lsns.len() < LOOKED_UP_MAX {
                lsns.push(self.lsns[index(at - self.first)]);
            } else if at >= recent_from && bytes < READ_BYTES_MAX {
                let record = &self.recent[index(at - recent_from)];
                bytes += record.len();
                entries.push(record[HEAD_BYTES..].to_vec());
            } else {
                break;
            }
        }
        (lsns, entries)
    }
}

impl Journal {
    pub(super) fn new(log: Log, config: &Config) -> Result<Journal, RaftLogError> {
        let cell = log.cell();
        if cell.is_empty() && log.end_lsn() == Lsn::FIRST {
            log.set_cell(MARK)?;
        } else if cell != MARK {
            return Err(RaftLogError::Foreign);
        }
        let durable_lsn = log.durable_lsn();
        let is_trimmed = log.first_lsn() > Lsn::FIRST;
        let mut inner = Inner { is_after_trim: is_trimmed, ..Inner::default() };
        for record in log.iter(..)? {
            let record = record?;
            if !inner.replay(record.lsn, record.bytes()) {
                return Err(RaftLogError::Record { lsn: record.lsn });
            }
            inner.limit_recent(durable_lsn);
        }
        inner.is_after_trim = false;
        if is_trimmed && inner.first > inner.purged_to {
            return Err(RaftLogError::Hole { index: inner.first, next: inner.purged_to });
        }
        let Config { record_bytes_max, batch_bytes_max, .. } = *config;
        let writes = log.in_order();
        let inner = Mutex::new(inner);
        let journal = Journal { log, writes, record_bytes_max, batch_bytes_max, inner };
        if let Some(lsn) = journal.take_due_trim() {
            journal.log.trim(lsn)?;
        }
        Ok(journal)
    }

    /// Repeats an attempt to write until the log has room for it.
    async fn write(
        &self,
        mut attempt: impl FnMut(&mut Inner) -> Result<Option<Ticket>, RaftLogError>,
    ) -> Result<Ticket, RaftLogError> {
        loop {
            let submitted = attempt(&mut self.inner.lock())?;
            match submitted {
                Some(ticket) => return Ok(ticket),
                None => self.writes.wait_for_room_async().await?,
            }
        }
    }

    /// Submits the state, if it is newer than the one in the log, and then the records. `None` if
    /// the log has no room for them.
    fn try_submit(
        &self,
        inner: &mut Inner,
        records: &[Vec<u8>],
    ) -> Result<Option<Ticket>, AppendError> {
        if inner.is_dirty && self.try_submit_state(inner)?.is_none() {
            return Ok(None);
        }
        self.writes.try_submit_batch(records)
    }

    fn try_submit_state(&self, inner: &mut Inner) -> Result<Option<Ticket>, AppendError> {
        let state = record(Kind::State, inner.purged_to, &inner.state);
        let Some(ticket) = self.writes.try_submit_batch(&[state])? else { return Ok(None) };
        inner.handle_saved(ticket.lsns_if_durable().start);
        inner.is_dirty = false;
        Ok(Some(ticket))
    }

    /// Appends entries. They can be read at once, and are durable when the ticket completes. `None`
    /// if there are none.
    pub(super) async fn append(
        &self,
        entries: Vec<(u64, Vec<u8>)>,
    ) -> Result<Option<Ticket>, RaftLogError> {
        let Some(first) = entries.first().map(|(index, _)| *index) else { return Ok(None) };
        self.log.shared().yield_sometimes().await;
        // Trims what was purged before the previous append.
        self.trim().await?;
        for ((index, _), next) in entries.iter().zip(first..) {
            if *index != next {
                return Err(RaftLogError::Hole { index: *index, next });
            }
        }
        let records = self.records(&entries)?;
        let mut last = None;
        let mut next = first;
        let mut rest = records.as_slice();
        while !rest.is_empty() {
            let (batch, behind) = rest.split_at(self.batch_len(rest));
            // This batch becomes durable only after the earlier ones.
            last = Some(self.write(|inner| self.try_append(inner, next, batch)).await?);
            next += batch.len() as u64;
            rest = behind;
        }
        Ok(last)
    }

    /// Appends one batch of entries, from the index `first` on. `None` if the log has no room.
    fn try_append(
        &self,
        inner: &mut Inner,
        first: u64,
        batch: &[Vec<u8>],
    ) -> Result<Option<Ticket>, RaftLogError> {
        if !inner.is_next(first) {
            return Err(RaftLogError::Hole { index: first, next: inner.end() });
        }
        let Some(ticket) = self.try_submit(inner, batch)? else { return Ok(None) };
        for (nth, record) in (0..).zip(batch) {
            let lsn = ticket.lsns_if_durable().start.plus(nth);
            assert!(inner.add_entry(first + nth, lsn, record.clone()), "J1");
        }
        inner.limit_recent(self.log.durable_lsn());
        Ok(Some(ticket))
    }

    fn records(&self, entries: &[(u64, Vec<u8>)]) -> Result<Vec<Vec<u8>>, AppendError> {
        let record = |(index, bytes): &(u64, Vec<u8>)| {
            let record = record(Kind::Entry, *index, bytes);
            let bytes = record.len();
            let bytes_max = self.record_bytes_max;
            if bytes > bytes_max {
                return Err(AppendError::RecordTooLarge { bytes, bytes_max });
            }
            Ok(record)
        };
        entries.iter().map(record).collect()
    }

    /// How many records fit into one batch; at least one.
    fn batch_len(&self, records: &[Vec<u8>]) -> usize {
        let mut bytes = 0;
        let fits = |record: &&Vec<u8>| {
            bytes += PREFIX_BYTES + record.len();
            bytes <= self.batch_bytes_max
        };
        records.iter().take_while(fits).count().max(1)
    }

    /// Truncates the log: removes the entries from `index` on.
    pub(super) async fn truncate(&self, index: u64) -> Result<Ticket, RaftLogError> {
        let attempt = |inner: &mut Inner| {
            let ticket = self.try_submit(inner, &[record(Kind::Cut, index, &[])])?;
            if ticket.is_some() {
                inner.truncate(index);
            }
            Ok(ticket)
        };
        self.write(attempt).await
    }

    /// The newest state; empty if there is none.
    pub(super) fn state(&self) -> Vec<u8> {
        self.inner.lock().state.clone()
    }

    /// Replaces the state. It is written with the next record.
    pub(super) fn set_state(&self, state: Vec<u8>) {
        let mut inner = self.inner.lock();
        inner.state = state;
        inner.is_dirty = true;
    }

    /// Replaces the state and writes it. It is durable when the ticket completes.
    pub(super) async fn write_state(&self, state: Vec<u8>) -> Result<Ticket, RaftLogError> {
        self.set_state(state);
        self.write(|inner| Ok(self.try_submit_state(inner)?)).await
    }

    /// Replaces the state and removes the entries below `purged_to`. The state is written with the
    /// next record (J4).
    pub(super) async fn purge(&self, state: Vec<u8>, purged_to: u64) -> Result<(), RaftLogError> {
        {
            let mut inner = self.inner.lock();
            inner.purge(purged_to);
            inner.state = state;
            inner.is_dirty = true;
        }
        self.trim().await
    }

    /// Trims records that the durable state does not need.
    async fn trim(&self) -> Result<(), RaftLogError> {
        if let Some(lsn) = self.take_due_trim() {
            self.in_worker(move |log| log.trim_for(lsn, DropReason::Trim)).await?;
        }
        Ok(())
    }

    /// The LSN up to which the caller trims the log, if that has moved.
    fn take_due_trim(&self) -> Option<Lsn> {
        let mut inner = self.inner.lock();
        let needed_lsn = inner.needed_lsn;
        if inner.saved_lsn < self.log.durable_lsn() && inner.trimmed_lsn < needed_lsn {
            inner.trimmed_lsn = needed_lsn;
            return Some(needed_lsn);
        }
        None
    }

    async fn in_worker<T: Send + 'static>(
        &self,
        work: impl FnOnce(Arc<LogShared>) -> T + Send + 'static,
    ) -> T {
        let log = Arc::clone(self.log.shared());
        let offloaded = self.log.shared().offload(move || work(log));
        poll_fn(|context| offloaded.poll(context)).await
    }

    /// The last entry.
    pub(super) async fn last(&self) -> Result<Option<Vec<u8>>, RaftLogError> {
        let end = self.inner.lock().end();
        Ok(self.read(end.saturating_sub(1)..end).await?.pop())
    }

    /// Reads entries of a range, starting with the first that exists. One call returns about
    /// [`READ_BYTES_MAX`], and at most `LOOKED_UP_MAX` entries from the disk.
    pub(super) async fn read(&self, range: Range<u64>) -> Result<Vec<Vec<u8>>, RaftLogError> {
        self.log.shared().yield_sometimes().await;
        loop {
            let (lsns, recent) = self.inner.lock().look_up(range.clone());
            let Some(&first_lsn) = lsns.first() else { return Ok(recent) };
            let wanted = lsns.len();
            let mut entries = match self.in_worker(move |log| read_entries(log, &lsns)).await {
                // The entries were purged and trimmed before the worker got to them.
                Err(ReadError::OutOfRange { .. }) if self.is_purged(first_lsn) => continue,
                read => read?,
            };
            if entries.len() == wanted {
                entries.extend(recent);
            }
            return Ok(entries);
        }
    }

    fn is_purged(&self, lsn: Lsn) -> bool {
        self.inner.lock().lsns.front().is_none_or(|oldest| lsn < *oldest)
    }
}

/// Reads the entries with these LSNs, up to about [`READ_BYTES_MAX`].
fn read_entries(log: Arc<LogShared>, lsns: &[Lsn]) -> Result<Vec<Vec<u8>>, ReadError> {
    let mut entries = Vec::with_capacity(lsns.len());
    let (Some(first), Some(last)) = (lsns.first(), lsns.last()) else { return Ok(entries) };
    let mut bytes = 0;
    let mut wanted = lsns.iter().peekable();
    let mut records = Records::new(View::Live(log), *first..last.next())?;
    while bytes < READ_BYTES_MAX
        && let Some(record) = records.next_record()?
    {
        // Skips states and truncated entries.
        if wanted.next_if_eq(&&record.lsn).is_some() {
            bytes += record.bytes().len();
            entries.push(record.bytes()[HEAD_BYTES..].to_vec());
        }
    }
    Ok(entries)
}
