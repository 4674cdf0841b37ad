//! Maps keys to the sequence numbers of their last records. Performs no I/O.
//!
//! The cleaner reads a stream twice. The first read inserts each key, and the second one visits
//! each record, to learn whether a later one has the same key.
//!
//! Invariant KEYMAP-1. A key is known by 128 bits of a hash with a secret, so no writer can prepare
//! a key that supersedes another one. Test: `no_key_can_be_prepared_to_match_another`.
//!
//! Bounds: 30 bytes for each key that fits. The map never grows, which would need a second copy.

use std::fmt;

use crate::format::bytes::to_u64;

/// The two halves of a hash, and the sequence number plus 1. A free slot is all zeros, so the
/// operating system supplies memory only for the pages that are used.
type Slot = [u64; 3];

/// A hash table with linear probing.
pub(super) struct KeyMap {
    secret: [u8; 32],
    slots: Vec<Slot>,
    /// The number of further keys that fit.
    remaining: usize,
    /// One bit for each slot: whether [`KeyMap::visit`] has seen its record.
    found: Vec<u64>,
}

impl KeyMap {
    pub(super) fn new(random: u128, keys_max: usize) -> KeyMap {
        let length = keys_max + keys_max / 4 + 1;
        KeyMap {
            secret: blake3::hash(&random.to_le_bytes()).into(),
            slots: vec![[0; 3]; length],
            remaining: keys_max,
            found: vec![0; length.div_ceil(64)],
        }
    }

    /// Makes this the last record of its key. Returns false if the key is new, and the map is full.
    pub(super) fn insert(&mut self, key: &[u8], sequence: u64) -> bool {
        let hash = self.hash(key);
        let index = self.index_of(hash);
        if sequence_in(&self.slots[index]).is_none() {
            let Some(remaining) = self.remaining.checked_sub(1) else { return false };
            self.remaining = remaining;
        }
        self.slots[index] = [hash[0], hash[1], sequence + 1];
        true
    }

    /// Notes that a record was read again. Returns the last record of its key, if that is mapped.
    pub(super) fn visit(&mut self, key: &[u8], sequence: u64) -> Option<u64> {
        let index = self.index_of(self.hash(key));
        let last = sequence_in(&self.slots[index])?;
        self.found[index / 64] |= u64::from(last == sequence) << (index % 64);
        Some(last)
    }

    /// Whether each mapped record from `first_sequence` on was visited with its key.
    pub(super) fn has_found_all_from(&self, first_sequence: u64) -> bool {
        self.slots.iter().enumerate().all(|(index, slot)| {
            let is_found = (self.found[index / 64] >> (index % 64)) & 1 == 1;
            is_found || sequence_in(slot).is_none_or(|sequence| sequence < first_sequence)
        })
    }

    fn hash(&self, key: &[u8]) -> [u64; 2] {
        let hash = blake3::keyed_hash(&self.secret, key);
        let (words, _) = hash.as_bytes().as_chunks::<8>();
        [u64::from_le_bytes(words[0]), u64::from_le_bytes(words[1])]
    }

    /// The slot that has this hash, or else the free one that gets it. One slot always stays free.
    fn index_of(&self, hash: [u64; 2]) -> usize {
        let home = hash[0] % to_u64(self.slots.len());
        let mut index = usize::try_from(home).expect("it is below a length");
        while sequence_in(&self.slots[index]).is_some() && self.slots[index][..2] != hash {
            index = (index + 1) % self.slots.len();
        }
        index
    }
}

fn sequence_in(slot: &Slot) -> Option<u64> {
    slot[2].checked_sub(1)
}

impl fmt::Debug for KeyMap {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("KeyMap").field("remaining", &self.remaining).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// KEYMAP-1.
    #[test]
    fn no_key_can_be_prepared_to_match_another() {
        let mut map = KeyMap::new(1, 2);
        let hash = map.hash(b"a");
        assert_ne!(hash, KeyMap::new(2, 2).hash(b"a"));
        assert!(map.insert(b"a", 0));
        assert_ne!(map.index_of(hash), map.index_of([hash[0], hash[1] ^ 1]));
    }

    #[test]
    fn each_flipped_bit_of_a_mapped_key_is_noticed() {
        for bit in 0..192 {
            let mut map = KeyMap::new(1, 1);
            assert!(map.insert(b"a", 2) && map.insert(b"a", 6) && !map.insert(b"b", 7));
            let index = map.index_of(map.hash(b"a"));
            map.slots[index][bit / 64] ^= 1 << (bit % 64);
            map.visit(b"a", 6);
            assert!(!map.has_found_all_from(0), "bit {bit}");
        }
    }
}
