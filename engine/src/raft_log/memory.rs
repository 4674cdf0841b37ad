//! The in-memory part of the journal, which stores a Raft log as records of a [`Log`]: the LSN of
//! each entry, the newest entries, and the state.
//!
//! Bounds: 8 bytes for each entry that is not purged. The newest entries take
//! [`RECENT_BYTES_MAX`], or more while they are not durable.

use std::collections::VecDeque;
use std::ops::Range;

use super::error::RaftLogError;
use super::record::{HEAD_BYTES, JournalRecord, Kind, decode_record, encode_record};
use crate::format::bytes::to_usize;
use crate::{Log, Lsn};

/// Bytes of the newest entries that are kept in memory.
const RECENT_BYTES_MAX: usize = 4 << 20;
/// A read stops as soon as it has collected at least this many bytes.
pub(super) const READ_BYTES_MAX: usize = 1 << 20;
/// One read fetches at most this many entries from the disk.
const DISK_ENTRIES_MAX: usize = 4096;

/// The Raft log that the records so far describe, including those that are not durable yet.
#[derive(Default)]
pub(super) struct Memory {
    /// The index of the first entry. If all entries were purged, the index that the next entry must
    /// have.
    first_index: u64,
    /// The LSN of each entry, from `first_index` on.
    lsns: VecDeque<Lsn>,
    /// The newest entries, as records.
    recent: VecDeque<Vec<u8>>,
    recent_bytes: usize,
    /// The encoded vote and log ids. Empty if there never was a state.
    state: Vec<u8>,
    /// The entries below this index are purged.
    purged_to: u64,
    /// Whether the state is newer than the one in the log.
    is_dirty: bool,
    /// The LSN of the last state in the log.
    saved_lsn: Lsn,
    /// The log can be trimmed up to this LSN once the state at `saved_lsn` is durable.
    needed_lsn: Lsn,
    /// The log was trimmed up to this LSN.
    trimmed_lsn: Lsn,
    /// True while a trimmed log is replayed and no entry has been seen yet. The first entry may
    /// then have any index.
    is_after_trim: bool,
}

/// Where to find the first entries of a requested range.
pub(super) struct Lookup {
    /// The LSNs of the first entries, which must be read from the disk.
    pub(super) lsns_on_disk: Vec<Lsn>,
    /// The entries after those.
    pub(super) entries_in_memory: Vec<Vec<u8>>,
}

impl Memory {
    /// Replays all records of a log.
    pub(super) fn replay_log(log: &Log) -> Result<Memory, RaftLogError> {
        let durable_lsn = log.durable_lsn();
        let is_trimmed = log.first_lsn() > Lsn::FIRST;
        let mut memory = Memory { is_after_trim: is_trimmed, ..Memory::default() };
        for record in log.iter(..)? {
            let record = record?;
            if !memory.replay(record.lsn, record.bytes()) {
                return Err(RaftLogError::Record { lsn: record.lsn });
            }
            memory.evict_recent(durable_lsn);
        }
        memory.is_after_trim = false;

        // Only purged entries may have been trimmed. If others are missing, the log has a gap.
        if is_trimmed && memory.first_index > memory.purged_to {
            return Err(RaftLogError::Hole { index: memory.first_index, next: memory.purged_to });
        }
        Ok(memory)
    }

    pub(super) fn state(&self) -> &[u8] {
        &self.state
    }

    /// Replaces the state. The journal writes it before its next record.
    pub(super) fn set_state(&mut self, state: Vec<u8>) {
        self.state = state;
        self.is_dirty = true;
    }

    /// Whether the state is newer than the one in the log.
    pub(super) fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    /// Encodes the state and the purge index as one record.
    pub(super) fn state_record(&self) -> Vec<u8> {
        encode_record(Kind::State, self.purged_to, &self.state)
    }

    /// The LSN up to which the caller should trim the log, if that has advanced since the last
    /// call.
    pub(super) fn take_due_trim(&mut self, durable_lsn: Lsn) -> Option<Lsn> {
        if self.saved_lsn >= durable_lsn || self.trimmed_lsn >= self.needed_lsn {
            return None;
        }
        self.trimmed_lsn = self.needed_lsn;
        Some(self.needed_lsn)
    }

    /// Whether the entry that was stored at this LSN has been purged.
    pub(super) fn is_purged(&self, lsn: Lsn) -> bool {
        self.lsns.front().is_none_or(|oldest_lsn| lsn < *oldest_lsn)
    }

    /// The index after the last entry.
    pub(super) fn end_index(&self) -> u64 {
        self.first_index + self.lsns.len() as u64
    }

    /// Whether an entry with this index may be appended next. The first entry of a log may have any
    /// index. If no entries are left, purged ones may be appended again; openraft's test suite does
    /// that.
    pub(super) fn is_next(&self, index: u64) -> bool {
        let can_be_first = self.purged_to == 0 || index < self.end_index() || self.is_after_trim;
        index == self.end_index() || (self.lsns.is_empty() && can_be_first)
    }

    /// Adds an entry. Returns false if it would leave a gap.
    pub(super) fn add_entry(&mut self, index: u64, lsn: Lsn, record: Vec<u8>) -> bool {
        if !self.is_next(index) {
            return false;
        }
        if self.lsns.is_empty() {
            self.first_index = index;
        }
        self.is_after_trim = false;
        self.lsns.push_back(lsn);
        self.recent_bytes += record.len();
        self.recent.push_back(record);
        true
    }

    /// Removes the entries from `index` on.
    pub(super) fn truncate(&mut self, index: u64) {
        while self.end_index() > index && self.lsns.pop_back().is_some() {
            if let Some(record) = self.recent.pop_back() {
                self.recent_bytes -= record.len();
            }
        }
        if self.lsns.is_empty() {
            // `index` can be lower than the first entry, if that was truncated and appended again.
            self.first_index = index.min(self.first_index);
        }
    }

    /// Removes the entries below `to`.
    pub(super) fn purge(&mut self, to: u64) {
        while self.first_index < to && self.lsns.pop_front().is_some() {
            self.first_index += 1;
        }
        if self.lsns.is_empty() {
            self.first_index = to.max(self.first_index);
        }
        while self.recent.len() > self.lsns.len() {
            self.pop_recent();
        }
        self.purged_to = to.max(self.purged_to);
    }

    /// Marks the state as submitted to the log at `lsn`, and updates how far the log may be
    /// trimmed.
    pub(super) fn handle_state_written(&mut self, lsn: Lsn) {
        self.is_dirty = false;
        self.saved_lsn = lsn;
        if self.purged_to > 0 {
            self.needed_lsn = self.lsns.front().map_or(lsn, |oldest_lsn| lsn.min(*oldest_lsn));
        }
    }

    fn pop_recent(&mut self) {
        let record = self.recent.pop_front().expect("the cache of recent entries is not empty");
        self.recent_bytes -= record.len();
    }

    /// Limits the entries in memory to `RECENT_BYTES_MAX`. Entries that are not durable stay. The
    /// last one stays too, because openraft often requests the end of the log.
    pub(super) fn evict_recent(&mut self, durable_lsn: Lsn) {
        while self.recent_bytes > RECENT_BYTES_MAX && self.recent.len() > 1 {
            let oldest_lsn = self.lsns[self.lsns.len() - self.recent.len()];
            if oldest_lsn >= durable_lsn {
                break;
            }
            self.pop_recent();
        }
        let pending = self.lsns.iter().rev().take_while(|lsn| **lsn >= durable_lsn).count();
        assert!(pending <= self.recent.len(), "JOURNAL-3");
    }

    /// Applies a record of the log. Returns false if it is not a valid next record.
    fn replay(&mut self, lsn: Lsn, record: &[u8]) -> bool {
        let Some(JournalRecord { kind, index, content }) = decode_record(record) else {
            return false;
        };
        match kind {
            Kind::Entry => return self.add_entry(index, lsn, record.to_vec()),
            Kind::State => {
                self.state = content.to_vec();
                self.purge(index);
                self.handle_state_written(lsn);
            }
            Kind::Cut => self.truncate(index),
        }
        true
    }

    /// Locates the first entries of a range, up to the limits for one read.
    pub(super) fn look_up(&self, range: Range<u64>) -> Lookup {
        let start = range.start.max(self.first_index);
        let end = range.end.min(self.end_index());
        let first_recent = self.end_index() - self.recent.len() as u64;

        let mut lookup = Lookup { lsns_on_disk: Vec::new(), entries_in_memory: Vec::new() };
        let mut bytes = 0;
        for index in start..end {
            if index < first_recent {
                if lookup.lsns_on_disk.len() == DISK_ENTRIES_MAX {
                    break;
                }
                lookup.lsns_on_disk.push(self.lsns[to_usize(index - self.first_index)]);
            } else {
                if bytes >= READ_BYTES_MAX {
                    break;
                }
                let record = &self.recent[to_usize(index - first_recent)];
                bytes += record.len();
                lookup.entries_in_memory.push(record[HEAD_BYTES..].to_vec());
            }
        }
        lookup
    }
}
