//! Takes back changes whose records left the log again, because the disk was full or another
//! replica leads.

use std::sync::Arc;

use super::StreamTable;
use super::consumers::{Name, Position};
use super::encoding::{DeletedName, Rest};
use super::stream::{Marks, Stream};
use crate::Lsn;

/// What a record has changed.
#[derive(Debug)]
pub(super) enum Undo {
    /// Records were added to the stream in this slot. These are its fields before that.
    Records {
        slot: u32,
        next_sequence: u64,
        first_lsn: Lsn,
        last_lsn: Lsn,
        bytes: u64,
        marks: Option<Box<Marks>>,
    },
    /// The newest stream was created.
    Created,
    Changed(u32, Box<Stream>),
    /// The stream in this slot was deleted, and an older deleted one was forgotten.
    Deleted(u32, Option<DeletedName>),
    /// A consumer of the stream in this slot has committed, or one of the log. It had this
    /// position.
    Consumer(Option<u32>, Name, Option<Position>),
    /// Something besides the streams was changed.
    Rest(Box<Rest>),
}

impl Undo {
    /// The slot that it is about, unless that is the newest one.
    fn slot_mut(&mut self) -> Option<&mut u32> {
        match self {
            Undo::Records { slot, .. } | Undo::Changed(slot, _) | Undo::Deleted(slot, _) => {
                Some(slot)
            }
            Undo::Consumer(slot, ..) => slot.as_mut(),
            Undo::Created | Undo::Rest(_) => None,
        }
    }

    pub(super) fn records(slot: u32, stream: &Stream) -> Undo {
        let Stream { next_sequence, first_lsn, last_lsn, bytes, .. } = *stream;
        let more = stream.more.as_ref().filter(|more| more.settings.retain_bytes.is_some());
        let marks = more.map(|more| more.marks.clone().into());
        Undo::Records { slot, next_sequence, first_lsn, last_lsn, bytes, marks }
    }
}

impl StreamTable {
    /// Number of changes whose records may leave the log.
    pub(crate) fn unsettled(&self) -> usize {
        self.undo.len()
    }

    /// Notes that records below this LSN never leave the log.
    pub(crate) fn settle(&mut self, lsn: Lsn) {
        while self.undo.front().is_some_and(|(changed_lsn, _)| *changed_lsn < lsn) {
            self.undo.pop_front();
        }
        self.settled_lsn = self.settled_lsn.max(lsn.min(self.end_lsn));
        self.compact();
    }

    /// Takes back everything that records from this LSN on have changed.
    pub(crate) fn take_back(&mut self, lsn: Lsn) {
        while self.undo.back().is_some_and(|(changed_lsn, _)| *changed_lsn >= lsn) {
            let (_, undo) = self.undo.pop_back().expect("looked at above");
            self.undo(undo);
        }
        self.end_lsn = self.end_lsn.min(lsn);
        if self.saving.as_ref().is_some_and(|saving| saving.lsn > lsn) {
            self.saving = None;
        }
    }

    fn undo(&mut self, undo: Undo) {
        match undo {
            Undo::Records { slot, next_sequence, first_lsn, last_lsn, bytes, marks } => {
                let stream = self.at_mut(slot);
                if let Some(marks) = marks {
                    stream.change_more(|more| more.marks = *marks);
                }
                stream.next_sequence = next_sequence;
                stream.bytes = bytes;
                stream.first_lsn = first_lsn;
                stream.last_lsn = last_lsn;
            }
            Undo::Created => {
                let stream = self.streams.pop().expect("it was created");
                self.names.remove(&stream.name);
                self.by_name.remove(&stream.name);
                self.discount_branch(&stream);
            }
            Undo::Changed(slot, before) => *self.at_mut(slot) = *before,
            Undo::Deleted(slot, forgotten) => {
                let stream = self.at_mut(slot);
                stream.is_deleted = false;
                let stream = stream.clone();
                self.count_branch(&stream);
                self.by_name.insert(Arc::clone(&stream.name), slot);
                self.names.insert(stream.name, slot);
                self.rest.deleted.pop_back();
                if let Some(forgotten) = forgotten {
                    self.rest.deleted.push_front(forgotten);
                }
            }
            Undo::Consumer(slot, consumer, before) => {
                self.set_position(slot, &consumer, before);
            }
            Undo::Rest(before) => self.rest = *before,
        }
    }

    /// Stores or removes the position of a consumer of the stream in a slot, or of the log. Returns
    /// the one before.
    pub(super) fn set_position(
        &mut self,
        slot: Option<u32>,
        consumer: &Name,
        position: Option<Position>,
    ) -> Option<Position> {
        let positions = match slot {
            Some(slot) => &mut self.at_mut(slot).consumers,
            None => &mut self.rest.consumers,
        };
        positions.set(consumer, position)
    }

    /// Removes deleted streams from memory, once there are more of them than others. Those that may
    /// come back stay.
    fn compact(&mut self) {
        if self.saving.is_some() || self.streams.len() <= 2 * self.names.len() + 1024 {
            return;
        }
        let mut is_kept: Vec<bool> = self.streams.iter().map(|s| !s.is_deleted).collect();
        for slot in self.undo.iter_mut().filter_map(|(_, undo)| undo.slot_mut()) {
            is_kept[*slot as usize] = true;
        }
        let mut next = 0;
        let places: Vec<u32> = is_kept
            .iter()
            .map(|is_kept| {
                let place = next;
                next += u32::from(*is_kept);
                place
            })
            .collect();
        let mut kept = is_kept.iter();
        self.streams.retain(|_| kept.next() == Some(&true));
        self.streams.shrink_to_fit();
        for slot in self.undo.iter_mut().filter_map(|(_, undo)| undo.slot_mut()) {
            *slot = places[*slot as usize];
        }
        for slot in self.by_name.values_mut().chain(self.names.values_mut()) {
            *slot = places[*slot as usize];
        }
    }
}
