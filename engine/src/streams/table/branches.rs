//! Streams that branch off another one.
//!
//! A branch has the records of its source up to a point without a copy, and its own records after
//! that. It does not depend on what happens to the source later. A source that is deleted keeps its
//! name until its last branch is deleted.
//!
//! Bounds: [`PARTS_MAX`] streams whose records one branch has.

use serde::{Deserialize, Serialize};

use super::consumers::Positions;
use super::encoding::DeletedName;
use super::stream::{More, Stream};
use super::{StreamTable, Undo};
use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::operation::Branch;

/// Most streams from which a branch has records: its source, the source of that one, and so on.
const PARTS_MAX: usize = 1000;

/// What a branch has from other streams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::streams) struct Inherited {
    pub(in crate::streams) branch: Branch,
    /// Length of the inherited records, about.
    pub(super) bytes: u64,
    /// The streams whose records it has, in order, each with the first number that is not from it.
    parts: Vec<(Lsn, u64)>,
}

impl Stream {
    pub(in crate::streams) fn inherited(&self) -> Option<&Inherited> {
        self.more.as_ref()?.inherited.as_deref()
    }

    /// Whether it was deleted, and only its branches need it.
    pub(in crate::streams) fn is_left_to_branches(&self) -> bool {
        self.more.as_ref().is_some_and(|more| more.is_left_to_branches)
    }

    /// The streams that hold its records, in order, each with the first number that is not in it.
    pub(in crate::streams) fn parts(&self) -> impl Iterator<Item = (Lsn, u64)> {
        let inherited = self.inherited().into_iter().flat_map(|inherited| &inherited.parts);
        inherited.copied().chain([(self.id, u64::MAX)])
    }

    /// The stream that holds a record, and the first number that is not in it.
    pub(in crate::streams) fn part_of(&self, sequence: u64) -> (Lsn, u64) {
        self.parts().find(|(_, end)| sequence < *end).unwrap_or((self.id, u64::MAX))
    }

    /// Gives a new stream the records of its source. Without the source, which a lost record may
    /// have created, it has none.
    fn inherit(&mut self, source: Option<&Stream>, branch: Branch) {
        let end = branch.next_sequence;
        self.first_sequence = end;
        self.next_sequence = end;
        self.last_lsn = branch.last_lsn;
        let mut bytes = 0;
        let mut parts = Vec::new();
        if let Some(source) = source.filter(|source| source.first_sequence < end) {
            let first = source.first_sequence;
            let next = source.next_sequence;
            self.first_sequence = first;
            self.first_lsn = source.first_lsn;
            let share = u128::from(source.bytes) * u128::from(end - first);
            bytes = u64::try_from(share / u128::from(next.max(end) - first)).unwrap_or(u64::MAX);
            let mut begin = first;
            for (id, part_end) in source.parts() {
                let part_end = part_end.min(end);
                if part_end > begin {
                    parts.push((id, part_end));
                    begin = part_end;
                }
            }
        }
        self.bytes = bytes;
        let inherited = Inherited { branch, bytes, parts };
        self.change_more(|more| more.inherited = Some(Box::new(inherited)));
    }
}

impl StreamTable {
    /// Checks that a stream with this id can get one more branch.
    pub(in crate::streams) fn check_branch(&self, source: &Stream) -> Result<(), StreamError> {
        if source.parts().count() < PARTS_MAX {
            return Ok(());
        }
        let reason = format!("{PARTS_MAX} streams branch off each other already");
        Err(StreamError::Setting { name: "branch".to_owned(), reason })
    }

    /// Makes a new stream a branch.
    pub(super) fn add_branch(&mut self, created: &mut Stream, branch: Branch) {
        created.inherit(self.slot_of(branch.source_id).map(|slot| self.at(slot)), branch);
        self.count_branch(created);
    }

    /// Counts a stream as a branch of its source, if it is one.
    pub(super) fn count_branch(&mut self, stream: &Stream) {
        if let Some(inherited) = stream.inherited() {
            *self.branches.entry(inherited.branch.source_id).or_default() += 1;
        }
    }

    pub(super) fn discount_branch(&mut self, stream: &Stream) {
        let Some(source_id) = stream.inherited().map(|inherited| inherited.branch.source_id) else {
            return;
        };
        let count = self.branches.get_mut(&source_id).expect("it was counted");
        *count -= 1;
        if *count == 0 {
            self.branches.remove(&source_id);
        }
    }

    /// Deletes a stream, or leaves it to its branches. With the last branch, the deleted streams go
    /// that only it needed.
    pub(super) fn delete(&mut self, lsn: Lsn, name: &str, is_expired: bool) {
        let Some(slot) = self.by_name.get(name).copied() else { return };
        if self.branches.contains_key(&self.at(slot).id) {
            self.change(lsn, name, |stream| {
                let inherited = stream.more.take().and_then(|more| more.inherited);
                let more = More { inherited, is_left_to_branches: true, ..More::default() };
                stream.consumers = Positions::default();
                stream.more = Some(Box::new(more));
            });
            return;
        }
        let mut next = Some(slot);
        while let Some(slot) = next {
            let source_id = self.at(slot).inherited().map(|inherited| inherited.branch.source_id);
            self.remove(lsn, slot, is_expired);
            next = source_id.and_then(|id| self.slot_of(id)).filter(|slot| {
                let source = self.at(*slot);
                source.is_left_to_branches() && !self.branches.contains_key(&source.id)
            });
        }
    }

    /// Removes the stream in this slot, and its name.
    pub(super) fn remove(&mut self, lsn: Lsn, slot: u32, is_expired: bool) {
        let stream = self.at_mut(slot);
        stream.is_deleted = true;
        let stream = stream.clone();
        self.discount_branch(&stream);
        self.by_name.remove(&stream.name);
        self.names.remove(&stream.name);
        let deleted = &mut self.rest.deleted;
        deleted.push_back(DeletedName { name: stream.name.to_string(), is_expired, lsn });
        let is_full = deleted.len() > super::DELETED_NAMES;
        let forgotten = if is_full { deleted.pop_front() } else { None };
        self.undo.push_back((lsn, Undo::Deleted(slot, forgotten)));
    }
}
