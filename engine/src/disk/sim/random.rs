//! A seeded random number generator, and a 64-bit hash of the operations on a disk and of its
//! content.
//!
//! Neither is cryptographically secure. Two different inputs have the same hash with a probability
//! of 2^-64.
//!
//! Invariants
//!  SIMHASH-1. The same calls give the same value in every process and on every machine. Test:
//!      `the_same_seed_leaves_the_same_trace`.

/// splitmix64, which accepts any seed.
#[derive(Clone)]
pub(super) struct Random(u64);

/// Mixes the bits of a number. Different numbers give different results.
pub(super) fn mix(number: u64) -> u64 {
    let mixed = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

impl Random {
    pub(super) fn new(seed: u64) -> Random {
        Random(seed)
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// A number below `bound`, which must be above 0.
    pub(super) fn below(&mut self, bound: usize) -> usize {
        let bound = u64::try_from(bound).expect("usize is 64 bits wide");
        usize::try_from(self.next() % bound).expect("the remainder is less than a usize bound")
    }
}

const HASH_MULTIPLIER: u64 = 0x9fb2_1c65_1e98_df25;

/// An incremental hash.
#[derive(Clone, Copy, Default)]
pub(super) struct Digest(u64);

impl Digest {
    pub(super) fn add_number(&mut self, number: u64) {
        self.0 = mix(self.0.rotate_left(23) ^ number);
    }

    pub(super) fn add_length(&mut self, length: usize) {
        self.add_number(u64::try_from(length).expect("usize is 64 bits wide"));
    }

    /// Includes the length, so that two slices do not hash like their concatenation.
    pub(super) fn add_bytes(&mut self, bytes: &[u8]) {
        self.add_length(bytes.len());
        let (words, rest) = bytes.as_chunks::<8>();
        let mut state = self.0;
        for word in words {
            state =
                (state ^ u64::from_le_bytes(*word)).wrapping_mul(HASH_MULTIPLIER).rotate_left(29);
        }
        for byte in rest {
            state = (state ^ u64::from(*byte)).wrapping_mul(HASH_MULTIPLIER).rotate_left(29);
        }
        self.0 = mix(state);
    }

    pub(super) fn value(self) -> u64 {
        self.0
    }
}
