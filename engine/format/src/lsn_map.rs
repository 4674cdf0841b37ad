//! Hash maps and sets whose keys are LSNs, such as the ids of streams.
//!
//! The log assigns LSNs, so colliding keys would cost a client a quadratic number of records. Two
//! multiplications therefore replace the keyed hash, which is slow for a request with many streams.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};

use crate::Lsn;

/// 2⁶⁴ divided by the golden ratio.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// A hash map by LSN.
pub type LsnMap<V> = HashMap<Lsn, V, BuildHasherDefault<LsnHasher>>;
/// A hash set of LSNs.
pub type LsnSet = HashSet<Lsn, BuildHasherDefault<LsnHasher>>;

/// The hash function of [`LsnMap`] and [`LsnSet`].
#[derive(Clone, Copy, Debug, Default)]
pub struct LsnHasher(u64);

impl Hasher for LsnHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64((*byte).into());
        }
    }

    #[inline]
    fn write_u64(&mut self, value: u64) {
        self.0 = (self.0 ^ value).wrapping_mul(FACTOR);
    }

    /// A table selects the bucket by the lowest bits, which the multiplication has mixed least.
    #[inline]
    fn finish(&self) -> u64 {
        let folded = (self.0 ^ (self.0 >> 32)).wrapping_mul(FACTOR);
        folded ^ (folded >> 32)
    }
}

#[cfg(test)]
mod tests {
    use std::hash::BuildHasher;

    use super::*;

    #[test]
    fn evenly_spaced_lsns_spread_over_the_buckets() {
        let hasher = BuildHasherDefault::<LsnHasher>::default();
        for step in [1, 2, 3, 1000, 1 << 10, 1 << 20, 1 << 32] {
            let lsns = (0..1024).map(|index| Lsn::new(index * step));
            let buckets: HashSet<u64> = lsns.map(|lsn| hasher.hash_one(lsn) % 1024).collect();
            // Random keys would fill about 650.
            assert!(buckets.len() > 550, "step {step}: {} buckets", buckets.len());
        }
    }
}
