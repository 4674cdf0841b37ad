//! Keeps the set of streams with retention or expiry settings, so that expiry can visit them every
//! second without a scan of all other streams. A second set has the streams with compaction by key.
//!
//! The set is derived from the streams, so checkpoints do not store it.

use std::collections::BTreeSet;

use super::{Stream, StreamTable};
use crate::Lsn;

/// The next id is looked for in this many following entries of the table before a binary search,
/// which is slower if most streams have limits.
const NEARBY_SLOTS: usize = 16;

impl StreamTable {
    /// The streams with limits from this id on, in the order of their ids.
    pub(in crate::streams) fn limited_from(&self, first_id: Lsn) -> impl Iterator<Item = &Stream> {
        self.streams_among(&self.limited_ids, first_id)
    }

    /// Like [`StreamTable::limited_from`], for the streams with the option `keys`.
    pub(in crate::streams) fn keyed_from(&self, first_id: Lsn) -> impl Iterator<Item = &Stream> {
        self.streams_among(&self.keyed_ids, first_id)
    }

    pub(in crate::streams) fn has_keyed_streams(&self) -> bool {
        !self.keyed_ids.is_empty()
    }

    pub(in crate::streams) fn is_keyed(&self, id: Lsn) -> bool {
        self.keyed_ids.contains(&id)
    }

    fn streams_among<'a>(
        &'a self,
        ids: &'a BTreeSet<Lsn>,
        first_id: Lsn,
    ) -> impl Iterator<Item = &'a Stream> {
        let mut slot = 0;
        ids.range(first_id..).map(move |&id| {
            let mut nearby = self.streams.iter().skip(slot).take(NEARBY_SLOTS);
            slot = match nearby.position(|stream| stream.id == id) {
                Some(distance) => slot + distance,
                None => self.count_slots_before(id),
            };
            &self.streams[slot]
        })
    }

    /// Updates both sets after the stream at index `slot` was added, deleted or changed.
    pub(super) fn update_limited(&mut self, slot: u32) {
        let stream = &self.streams[slot as usize];
        if !stream.is_deleted && stream.has_limits() {
            self.limited_ids.insert(stream.id);
        } else {
            self.limited_ids.remove(&stream.id);
        }
        if !stream.is_deleted && stream.options().keys.is_some() {
            self.keyed_ids.insert(stream.id);
        } else {
            self.keyed_ids.remove(&stream.id);
        }
    }
}
