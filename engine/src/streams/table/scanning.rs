//! Lists the streams that scans visit: all but those that stand for transactional ids. Those have
//! no records, consumers or settings, and can outnumber the others a thousandfold.
//!
//! The list is derived from the streams, so checkpoints do not store it. Deleted streams stay in it
//! until their slots are freed.

use super::{Stream, StreamTable};
use crate::streams::names::TRANSACTIONS_PREFIX;

fn is_scanned(stream: &Stream) -> bool {
    !stream.name.starts_with(TRANSACTIONS_PREFIX)
}

/// The slots of the scanned ones among `streams`, in order.
pub(super) fn scanned_slots_of(streams: &[Stream]) -> Vec<u32> {
    let scanned = (0..).zip(streams).filter(|(_, stream)| is_scanned(stream));
    scanned.map(|(slot, _)| slot).collect()
}

impl StreamTable {
    /// The slots that a scan visits from `first_slot` on, including those of deleted streams. They
    /// end with the slot at which the number of streams and consumers reaches `entries_max`.
    pub(in crate::streams) fn slots_from(&self, first_slot: usize, entries_max: usize) -> &[u32] {
        let start = self.scanned_slots.partition_point(|slot| (*slot as usize) < first_slot);
        let slots = &self.scanned_slots[start..];
        let mut entries = 0;
        for (index, slot) in slots.iter().enumerate() {
            entries += 1 + self.at(*slot).consumers.len();
            if entries >= entries_max {
                return &slots[..=index];
            }
        }
        slots
    }

    /// Puts a stream into the next slot.
    pub(super) fn push_stream(&mut self, stream: Stream) {
        if is_scanned(&stream) {
            self.scanned_slots.push(self.next_slot());
        }
        self.streams.push(stream);
    }

    /// Removes the last slot.
    pub(super) fn pop_stream(&mut self) -> Option<Stream> {
        let stream = self.streams.pop()?;
        if is_scanned(&stream) {
            self.scanned_slots.pop();
        }
        Some(stream)
    }
}
