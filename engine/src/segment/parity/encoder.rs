//! Computes the Reed-Solomon parity of a slab (up to 4 MiB of a segment) while the slab's data
//! units (4 KiB each) arrive one after the other.
//!
//! The encoder of `reed-solomon-simd` holds a whole slab (4 MiB) in memory. To use less memory,
//! this encoder collects a chunk of about as many data units as there are parity units, applies the
//! inverse FFT to the chunk, and XORs the result into a running sum. That is nearly all the work,
//! so it uses `planes`. The crate's FFT of the final sum yields the parity.
//!
//! Invariants
//!  ENCODER-1. The parity equals that of the crate's own encoder.
//!      Test: `parity_is_that_of_the_crate`.
//!
//! Bounds: two chunks of memory, 256 KiB for a full slab.

use std::sync::LazyLock;

use reed_solomon_simd::engine::{Engine as _, GF_MODULUS, Naive, ShardsRefMut, tables};

use super::planes::{Cell, Factor, Planes};
use crate::format::parity::{SLAB_UNITS, UNIT_BYTES};

const UNIT_CELLS: usize = UNIT_BYTES / size_of::<Cell>();

/// The factors of the inverse FFT, which are the same for every slab: 68 KiB. `None` stands for 0.
static FACTORS: LazyLock<Vec<Option<Factor>>> = LazyLock::new(|| {
    // The modulus stands for the factor 0, which has no logarithm.
    let factor_of =
        |logarithm: &u16| (*logarithm != GF_MODULUS).then(|| Factor::from_logarithm(*logarithm));
    tables::get_skew()[..2 * SLAB_UNITS].iter().map(factor_of).collect()
});

/// Computes the parity units of one slab.
pub(super) struct SlabEncoder {
    data_units: usize,
    parity_units: usize,
    added_units: usize,
    /// The units that are not in the sum yet.
    chunk: Vec<Planes>,
    /// The XOR of the transformed chunks. It has the length of a full chunk.
    sum: Vec<Planes>,
    /// Empty until the slab is finished.
    parity: Vec<Cell>,
}

impl SlabEncoder {
    pub(super) fn new(data_units: usize, parity_units: usize) -> SlabEncoder {
        // If the slab has a single data unit, each parity unit is a copy of that unit. Otherwise
        // the FFT needs a power of two.
        let is_single = data_units == 1;
        let chunk_units = if is_single { 1 } else { parity_units.next_power_of_two() };
        let chunk = Vec::with_capacity(chunk_units);
        let sum = vec![Planes::ZERO; chunk_units];
        SlabEncoder { data_units, parity_units, added_units: 0, chunk, sum, parity: Vec::new() }
    }

    /// Number of data units that were added so far.
    pub(super) fn added_units(&self) -> usize {
        self.added_units
    }

    /// Adds the next data unit.
    pub(super) fn add(&mut self, unit: &[u8]) {
        assert!(self.added_units < self.data_units, "the slab is full");
        self.chunk.push(Planes::from_unit(unit));
        self.added_units += 1;
        if self.chunk.len() == self.sum.len() || self.added_units == self.data_units {
            self.add_chunk();
        }
    }

    /// Transforms the current chunk, and adds it to the sum.
    fn add_chunk(&mut self) {
        let chunk_units = self.sum.len();
        // The last chunk may be partial.
        self.chunk.resize(chunk_units, Planes::ZERO);
        inverse_fft(&mut self.chunk, self.added_units.next_multiple_of(chunk_units));
        for (sum, unit) in self.sum.iter_mut().zip(&self.chunk) {
            sum.add_unit(unit);
        }
        self.chunk.clear();
    }

    /// The parity units, after all data units were added.
    pub(super) fn finish(&mut self) -> impl Iterator<Item = &[u8]> {
        assert_eq!(self.added_units, self.data_units, "slabs come whole");
        let chunk_units = self.sum.len();
        let parity_units = self.parity_units;
        // Free the chunk first, to stay within two chunks of memory.
        self.chunk = Vec::new();
        self.parity = vec![[0; 64]; chunk_units * UNIT_CELLS];
        for (sum, cells) in self.sum.iter().zip(self.parity.chunks_exact_mut(UNIT_CELLS)) {
            sum.clone().write_to(cells.as_flattened_mut());
        }

        let mut cells = ShardsRefMut::new(chunk_units, UNIT_CELLS, &mut self.parity);
        Naive::new().fft(&mut cells, 0, chunk_units, parity_units.min(chunk_units), 0);
        let units = self.parity.chunks_exact(UNIT_CELLS);
        // `cycle` matters only for a single data unit, which is repeated for each parity unit.
        units.cycle().take(parity_units).map(|cells| cells.as_flattened())
    }
}

/// Does what the crate's `Engine::ifft` does. The number of units is a power of two.
fn inverse_fft(units: &mut [Planes], skew_offset: usize) {
    let mut distance = 1;
    while distance < units.len() {
        for (index, block) in units.chunks_exact_mut(2 * distance).enumerate() {
            let factor = &FACTORS[skew_offset + (2 * index + 1) * distance - 1];
            let (firsts, seconds) = block.split_at_mut(distance);
            for (first, second) in firsts.iter_mut().zip(seconds) {
                second.add_unit(first);
                if let Some(factor) = factor {
                    first.add_product(second, factor);
                }
            }
        }
        distance *= 2;
    }
}

#[cfg(test)]
mod tests {
    use reed_solomon_simd::ReedSolomonEncoder;

    use super::*;
    use crate::format::bytes::to_u64;
    use crate::format::parity::Layout;

    fn parity_by_the_crate(units: &[Vec<u8>], parity_units: usize) -> Vec<u8> {
        let mut encoder = ReedSolomonEncoder::new(units.len(), parity_units, UNIT_BYTES).unwrap();
        for unit in units {
            encoder.add_original_shard(unit).unwrap();
        }
        encoder.encode().unwrap().recovery_iter().flatten().copied().collect()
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
            let mut encoder = SlabEncoder::new(count, parity_units);
            for unit in &units[..count] {
                encoder.add(unit);
            }
            let expected = parity_by_the_crate(&units[..count], parity_units);
            let parity: Vec<u8> = encoder.finish().flatten().copied().collect();
            assert!(parity == expected, "{count} units");
        }
    }
}
