//! Computes the Reed-Solomon parity of a slab (up to 4 MiB of a segment) while the slab's data
//! units (4 KiB each) arrive one after the other. `reed-solomon-simd` does the arithmetic.
//!
//! The crate's `ReedSolomonEncoder` would hold a whole slab, and the allocator keeps such a block
//! after it is freed. So this module calls the crate's engine in the same way, but for one chunk of
//! about as many data units as there are parity units at a time.
//!
//! Invariants
//!  ENCODER-1. The parity equals that of `ReedSolomonEncoder`. Test: `parity_is_that_of_the_crate`.
//!
//! Bounds: two chunks of memory, 256 KiB for a full slab, and the tables of an [`Arithmetic`].

use std::sync::atomic::{AtomicU64, Ordering};

use reed_solomon_simd::engine::{DefaultEngine, Engine, Naive, ShardsRefMut};

use crate::format::parity::UNIT_BYTES;

/// The crate's engines work on cells of this length.
const CELL_BYTES: usize = 64;
const UNIT_CELLS: usize = UNIT_BYTES / CELL_BYTES;

/// A process that has computed the parity of this much data is worth the memory of
/// [`Arithmetic::Vector`]. A few small logs stay below it.
const VECTOR_BYTES_MIN: u64 = 64 << 20;

/// The data whose parity this process has computed, in all logs.
static PROTECTED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Which of the crate's engines computes the parity. The first use of an engine builds its tables,
/// which stay until the process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arithmetic {
    /// Its tables take 384 KiB.
    Scalar,
    /// It is many times faster, and takes 8 MiB more.
    Vector,
}

impl Arithmetic {
    /// The engine for the next `bytes` of data that this process protects.
    pub(super) fn for_next(bytes: u64) -> Arithmetic {
        Arithmetic::counting(&PROTECTED_BYTES, bytes)
    }

    fn counting(total: &AtomicU64, bytes: u64) -> Arithmetic {
        let total_bytes = total.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if total_bytes < VECTOR_BYTES_MIN { Arithmetic::Scalar } else { Arithmetic::Vector }
    }

    fn engine(self) -> Box<dyn Engine> {
        match self {
            Arithmetic::Scalar => Box::new(Naive::new()),
            Arithmetic::Vector => Box::new(DefaultEngine::new()),
        }
    }
}

/// Computes the parity units of one slab.
pub(super) struct SlabEncoder {
    engine: Box<dyn Engine>,
    data_units: usize,
    parity_units: usize,
    added_units: usize,
    /// The number of units in a full chunk.
    chunk_units: usize,
    /// The units that are not in the sum yet.
    chunk: Vec<[u8; CELL_BYTES]>,
    /// The XOR of the inverse FFTs of the chunks. Its FFT is the parity.
    sum: Vec<[u8; CELL_BYTES]>,
}

impl SlabEncoder {
    pub(super) fn new(
        arithmetic: Arithmetic,
        data_units: usize,
        parity_units: usize,
    ) -> SlabEncoder {
        // If the slab has a single data unit, each parity unit is a copy of that unit. Otherwise
        // the FFT needs a power of two.
        let chunk_units = if data_units == 1 { 1 } else { parity_units.next_power_of_two() };
        SlabEncoder {
            engine: arithmetic.engine(),
            data_units,
            parity_units,
            added_units: 0,
            chunk_units,
            chunk: Vec::with_capacity(chunk_units * UNIT_CELLS),
            sum: vec![[0; CELL_BYTES]; chunk_units * UNIT_CELLS],
        }
    }

    /// Number of data units that were added so far.
    pub(super) fn added_units(&self) -> usize {
        self.added_units
    }

    /// Adds the next data unit.
    pub(super) fn add(&mut self, unit: &[u8]) {
        assert!(self.added_units < self.data_units, "the slab is full");
        self.chunk.extend_from_slice(unit.as_chunks().0);
        self.added_units += 1;
        if self.chunk.len() == self.sum.len() || self.added_units == self.data_units {
            self.add_chunk();
        }
    }

    /// Transforms the current chunk, which may be a partial last one, and adds it to the sum.
    fn add_chunk(&mut self) {
        let filled_units = self.chunk.len() / UNIT_CELLS;
        self.chunk.resize(self.sum.len(), [0; CELL_BYTES]);
        let chunk_end = self.added_units.next_multiple_of(self.chunk_units);
        let mut units = ShardsRefMut::new(self.chunk_units, UNIT_CELLS, &mut self.chunk);
        self.engine.ifft(&mut units, 0, self.chunk_units, filled_units, chunk_end);
        xor(self.sum.as_flattened_mut(), self.chunk.as_flattened());
        self.chunk.clear();
    }

    /// The parity units, after all data units were added. Call it once.
    pub(super) fn finish(&mut self) -> impl Iterator<Item = &[u8]> {
        assert_eq!(self.added_units, self.data_units, "slabs come whole");
        let wanted_units = self.parity_units.min(self.chunk_units);
        let mut units = ShardsRefMut::new(self.chunk_units, UNIT_CELLS, &mut self.sum);
        self.engine.fft(&mut units, 0, self.chunk_units, wanted_units, 0);
        // `cycle` matters only for a single data unit, which is repeated for each parity unit.
        self.sum.as_flattened().chunks_exact(UNIT_BYTES).cycle().take(self.parity_units)
    }
}

/// Works on words, because a build that is optimized for size vectorizes no loop.
fn xor(sum: &mut [u8], bytes: &[u8]) {
    for (sum, word) in sum.as_chunks_mut().0.iter_mut().zip(bytes.as_chunks().0) {
        *sum = (u128::from_le_bytes(*sum) ^ u128::from_le_bytes(*word)).to_le_bytes();
    }
}

#[cfg(test)]
mod tests {
    use reed_solomon_simd::ReedSolomonEncoder;

    use super::*;
    use crate::format::bytes::to_u64;
    use crate::format::parity::{Layout, SLAB_UNITS};

    fn parity_by_the_crate(units: &[Vec<u8>], parity_units: usize) -> Vec<u8> {
        let mut encoder = ReedSolomonEncoder::new(units.len(), parity_units, UNIT_BYTES).unwrap();
        for unit in units {
            encoder.add_original_shard(unit).unwrap();
        }
        encoder.encode().unwrap().recovery_iter().flatten().copied().collect()
    }

    #[test]
    fn many_small_files_get_the_fast_engine() {
        let total = AtomicU64::new(0);
        let engines = [(); 5].map(|()| Arithmetic::counting(&total, VECTOR_BYTES_MIN / 4));
        assert_eq!(engines[..3], [Arithmetic::Scalar; 3]);
        assert_eq!(engines[3..], [Arithmetic::Vector; 2]);
    }

    #[test]
    fn parity_is_that_of_the_crate() {
        let random = |unit: usize| {
            let mut bytes = vec![0; UNIT_BYTES];
            blake3::Hasher::new().update(&unit.to_le_bytes()).finalize_xof().fill(&mut bytes);
            bytes
        };
        let units: Vec<Vec<u8>> = (0..SLAB_UNITS).map(random).collect();
        // Every number of parity units, with a last chunk that is full, just started, or one unit
        // short.
        let near = |count: &usize| matches!(count % 32, 0 | 1 | 2 | 31) || *count < 100;
        for count in (1..=SLAB_UNITS).filter(near) {
            let parity_units = Layout::of(to_u64(count * UNIT_BYTES)).parity_units(0);
            let expected = parity_by_the_crate(&units[..count], parity_units);
            for arithmetic in [Arithmetic::Scalar, Arithmetic::Vector] {
                let mut encoder = SlabEncoder::new(arithmetic, count, parity_units);
                for unit in &units[..count] {
                    encoder.add(unit);
                }
                let parity = encoder.finish().collect::<Vec<_>>().concat();
                assert!(parity == expected, "{count} units, {arithmetic:?}");
            }
        }
    }
}
