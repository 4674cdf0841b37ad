//! The producers that were evicted ("forgotten") from the table of producers, as a Bloom filter
//! (Bloom, "Space/time trade-offs in hash coding with allowable errors", 1970).
//!
//! A producer that is neither in the table nor in the filter is new, so the log need not be
//! searched for its records. Like the table, the filter is determined by the content of the log
//! alone.
//!
//! Invariant FORGOTTEN-1. The filter contains every producer that was inserted. Test:
//! `every_added_producer_is_found`.
//!
//! Bounds: the filter occupies [`FILTER_BYTES`], and nothing while it is empty. With 100,000
//! forgotten producers, one in a hundred new producers is a false positive; with a million, nearly
//! all are.

/// The size of a filter that is not empty.
pub(super) const FILTER_BYTES: usize = 1 << 17;
/// The number of bits that a producer sets.
const BITS_PER_PRODUCER: usize = 4;
/// The number of hash bits that select one bit of the filter.
const HASH_BITS_PER_INDEX: usize = 24;
/// The multiplier of the hash: the fractional part of the golden ratio as an odd 128-bit number.
const HASH_FACTOR: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// A set of producers that may have false positives.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Forgotten(Vec<u8>);

/// One bit of the filter.
struct Bit {
    byte: usize,
    mask: u8,
}

impl Forgotten {
    /// A filter that contains every producer, for a table that did not record which ones it forgot.
    pub(super) fn all() -> Forgotten {
        Forgotten(vec![0xff; FILTER_BYTES])
    }

    /// Restores a filter from its [`bytes`](Self::bytes), which must be [`FILTER_BYTES`] long.
    pub(super) fn from_bytes(bytes: &[u8]) -> Forgotten {
        assert_eq!(bytes.len(), FILTER_BYTES, "the caller checks the length");
        Forgotten(bytes.to_vec())
    }

    /// The content; no bytes while the filter is empty.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn insert(&mut self, producer_id: u128) {
        // The first insertion allocates the filter.
        self.0.resize(FILTER_BYTES, 0);
        for bit in bits_of(producer_id) {
            self.0[bit.byte] |= bit.mask;
        }
    }

    pub(super) fn may_contain(&self, producer_id: u128) -> bool {
        !self.0.is_empty() && bits_of(producer_id).all(|bit| self.0[bit.byte] & bit.mask != 0)
    }
}

/// The bits that stand for a producer. Ids may be small numbers, so they are hashed first.
fn bits_of(producer_id: u128) -> impl Iterator<Item = Bit> {
    let mixed = producer_id.wrapping_mul(HASH_FACTOR);
    let hash = (mixed ^ (mixed >> 64)).wrapping_mul(HASH_FACTOR);
    (1..=BITS_PER_PRODUCER).map(move |number| {
        // Take successive slices of the hash, starting at its top. The modulo below discards the
        // higher bits, which belong to earlier slices.
        let index = (hash >> (128 - HASH_BITS_PER_INDEX * number)) as usize;
        Bit { byte: index / 8 % FILTER_BYTES, mask: 1 << (index % 8) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// FORGOTTEN-1.
    #[test]
    fn every_added_producer_is_found() {
        let ids =
            |number: u128| [number, number << 64, number << 100, number.wrapping_mul(3 << 90)];
        let mut forgotten = Forgotten::default();
        assert!(!forgotten.may_contain(0));
        for id in (1..20_000).flat_map(ids) {
            forgotten.insert(id);
        }
        assert!((1..20_000).flat_map(ids).all(|id| forgotten.may_contain(id)));

        let others = (20_000..60_000).flat_map(ids);
        let false_positives = others.filter(|id| forgotten.may_contain(*id)).count();
        assert!(false_positives < 4 * 40_000 / 50, "{false_positives}");
        assert!(Forgotten::all().may_contain(7));
    }
}
