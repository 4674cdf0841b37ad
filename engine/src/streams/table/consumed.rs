//! An index of the streams in which each consumer has a position, so that these are found without a
//! scan of all streams. It refers to a stream by its slot: its index in the table's list of
//! streams.
//!
//! The index is derived from the streams, so checkpoints do not store it. Deleted streams stay in
//! it until their slots are freed.
//!
//! Bounds: at most one entry for each position. One entry covers 64 adjacent slots, so a consumer
//! of a million streams takes less than 1 MiB.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::consumers::{ConsumerName, Position, Positions};
use super::{Stream, StreamTable};

/// A block is this many adjacent slots, one for each bit of an entry.
const BLOCK_SLOTS: u32 = u64::BITS;

/// For each consumer and block of slots, a bit for each slot in which it has a position.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ConsumedSlots(BTreeMap<(ConsumerName, u32), u64>);

impl ConsumedSlots {
    pub(super) fn of(streams: &[Stream]) -> ConsumedSlots {
        let mut index = ConsumedSlots::default();
        for (slot, stream) in (0..).zip(streams) {
            index.insert_all(slot, &stream.consumers);
        }
        index
    }

    pub(super) fn insert_all(&mut self, slot: u32, positions: &Positions) {
        for consumer in positions.iter() {
            self.insert(slot, &consumer.name);
        }
    }

    fn insert(&mut self, slot: u32, consumer: &ConsumerName) {
        let bits = self.0.entry((Arc::clone(consumer), slot / BLOCK_SLOTS)).or_default();
        *bits |= 1 << (slot % BLOCK_SLOTS);
    }

    fn remove(&mut self, slot: u32, consumer: &ConsumerName) {
        let key = (Arc::clone(consumer), slot / BLOCK_SLOTS);
        let Some(bits) = self.0.get_mut(&key) else { return };
        *bits &= !(1 << (slot % BLOCK_SLOTS));
        if *bits == 0 {
            self.0.remove(&key);
        }
    }
}

impl StreamTable {
    /// The streams in which `consumer` has a position, from this slot on. Includes deleted streams.
    pub(in crate::streams) fn consumed_from(
        &self,
        consumer: &str,
        first_slot: usize,
    ) -> impl Iterator<Item = &Stream> {
        let name = ConsumerName::new(consumer.to_owned());
        let first_slot = u32::try_from(first_slot).unwrap_or(u32::MAX);
        let keys = (Arc::clone(&name), first_slot / BLOCK_SLOTS)..=(name, u32::MAX);
        let slots = self.consumed.0.range(keys).flat_map(|(&(_, block), &bits)| {
            let set = (0..BLOCK_SLOTS).filter(move |bit| (bits >> *bit) & 1 == 1);
            set.map(move |bit| block * BLOCK_SLOTS + bit)
        });
        slots.filter(move |slot| *slot >= first_slot).map(|slot| self.at(slot))
    }

    /// Like [`Positions::set`], for the stream in `slot`, or for the log if that is `None`.
    pub(super) fn set_position(
        &mut self,
        slot: Option<u32>,
        consumer: &ConsumerName,
        position: Option<Position>,
    ) -> Option<Position> {
        let Some(slot) = slot else { return self.metadata.consumers.set(consumer, position) };
        let is_removal = position.is_none();
        let before = self.at_mut(slot).consumers.set(consumer, position);
        if is_removal {
            self.consumed.remove(slot, consumer);
        } else if before.is_none() {
            self.consumed.insert(slot, consumer);
        }
        before
    }

    /// Updates the index after the stream in `slot` has lost consumers, or a rollback has restored
    /// them. `before` has its previous consumers.
    pub(super) fn update_consumed(&mut self, slot: u32, before: &Positions) {
        let current = &self.streams[slot as usize].consumers;
        if current.len() != before.len() {
            for consumer in before.iter() {
                self.consumed.remove(slot, &consumer.name);
            }
            self.consumed.insert_all(slot, current);
        }
    }
}
