//! Galois field arithmetic for the Reed-Solomon encoder, on units (4 KiB of a segment) in
//! bit-sliced form.
//!
//! A unit is 2,048 elements of GF(2^16). *Plane* n holds bit n of each element. Multiplying by a
//! constant is linear, so each plane of the product is the XOR of some planes of the unit. The
//! compiler turns that into vector instructions. The vector engines of `reed-solomon-simd` would
//! need 8 MiB of tables, and its engine without them multiplies one element at a time.

use std::array;

use reed_solomon_simd::engine::{GF_BITS, GfElement, tables};

use crate::format::parity::UNIT_BYTES;

/// How `reed-solomon-simd` stores 32 elements: their low bytes, and then their high bytes.
pub(super) type Cell = [u8; 64];

const WORD_BYTES: usize = size_of::<u64>();
const HALF_CELL_WORDS: usize = size_of::<Cell>() / 2 / WORD_BYTES;
const PLANE_WORDS: usize = UNIT_BYTES / GF_BITS / WORD_BYTES;
const BYTE_BITS: usize = 8;

type Plane = [u64; PLANE_WORDS];

/// A constant as a matrix: for each plane of a product, the set of planes whose XOR it is.
pub(super) struct Factor([u16; GF_BITS]);

impl Factor {
    pub(super) fn from_logarithm(logarithm: GfElement) -> Factor {
        let field = tables::get_exp_log();
        let mut rows = [0_u16; GF_BITS];
        for source in 0..GF_BITS {
            let product = tables::mul(1 << source, logarithm, &field.exp, &field.log);
            for (bit, row) in rows.iter_mut().enumerate() {
                *row |= ((product >> bit) & 1) << source;
            }
        }
        Factor(rows)
    }
}

/// One unit. The alignment keeps each vector within a cache line.
#[derive(Clone)]
#[repr(align(64))]
pub(super) struct Planes([Plane; GF_BITS]);

impl Planes {
    pub(super) const ZERO: Planes = Planes([[0; PLANE_WORDS]; GF_BITS]);

    /// Converts a unit of [`UNIT_BYTES`].
    pub(super) fn from_unit(unit: &[u8]) -> Planes {
        let (words, _) = unit.as_chunks::<WORD_BYTES>();
        let mut planes = Planes(array::from_fn(|row| {
            array::from_fn(|column| u64::from_le_bytes(words[word_index(row, column)]))
        }));
        planes.transpose();
        planes
    }

    /// The inverse of [`Planes::from_unit`].
    pub(super) fn write_to(mut self, unit: &mut [u8]) {
        self.transpose();
        let (words, _) = unit.as_chunks_mut::<WORD_BYTES>();
        for (row, plane) in self.0.iter().enumerate() {
            for (column, word) in plane.iter().enumerate() {
                words[word_index(row, column)] = word.to_le_bytes();
            }
        }
    }

    /// Adds `unit` element by element. In this field, that is an XOR.
    pub(super) fn add_unit(&mut self, unit: &Planes) {
        for (sum, plane) in self.0.iter_mut().zip(&unit.0) {
            xor(sum, plane);
        }
    }

    /// Adds `unit` times `factor`.
    pub(super) fn add_product(&mut self, unit: &Planes, factor: &Factor) {
        for (plane, mut sources) in self.0.iter_mut().zip(factor.0) {
            // The copy can stay in registers.
            let mut sum = *plane;
            while sources != 0 {
                xor(&mut sum, &unit.0[sources.trailing_zeros() as usize]);
                sources &= sources - 1;
            }
            *plane = sum;
        }
    }

    /// Within each eight rows, swaps bit j of each byte in row i with bit i of that byte in row j.
    fn transpose(&mut self) {
        self.swap_bits(1, 0x5555_5555_5555_5555);
        self.swap_bits(2, 0x3333_3333_3333_3333);
        self.swap_bits(4, 0x0f0f_0f0f_0f0f_0f0f);
    }

    /// In each pair of rows at this distance, swaps the bits of the second row that are in `mask`
    /// with the bits of the first row that are not.
    fn swap_bits(&mut self, distance: usize, mask: u64) {
        for rows in self.0.chunks_exact_mut(2 * distance) {
            let (firsts, seconds) = rows.as_flattened_mut().split_at_mut(distance * PLANE_WORDS);
            for (first, second) in firsts.iter_mut().zip(seconds) {
                let difference = ((*first >> distance) ^ *second) & mask;
                *first ^= difference << distance;
                *second ^= difference;
            }
        }
    }
}

/// The word of a unit that is at this place before the transposition. The first eight rows have the
/// low bytes of the elements, and the others their high bytes.
#[inline]
fn word_index(row: usize, column: usize) -> usize {
    let cell = column / HALF_CELL_WORDS * BYTE_BITS + row % BYTE_BITS;
    let half_cell = 2 * cell + row / BYTE_BITS;
    half_cell * HALF_CELL_WORDS + column % HALF_CELL_WORDS
}

#[inline]
fn xor(sum: &mut Plane, plane: &Plane) {
    for (sum, word) in sum.iter_mut().zip(plane) {
        *sum ^= *word;
    }
}

#[cfg(test)]
mod tests {
    use reed_solomon_simd::engine::{Engine as _, Naive};

    use super::*;

    #[test]
    fn products_are_those_of_the_crate() {
        let mut unit = vec![0_u8; UNIT_BYTES];
        blake3::Hasher::new().finalize_xof().fill(&mut unit);
        for logarithm in [0, 1, 12_345, 65_534] {
            let mut expected = unit.clone();
            Naive::new().mul(expected.as_chunks_mut::<64>().0, logarithm);

            let mut planes = Planes::ZERO;
            planes.add_product(&Planes::from_unit(&unit), &Factor::from_logarithm(logarithm));
            let mut product = vec![0_u8; UNIT_BYTES];
            planes.write_to(&mut product);
            assert!(product == expected, "logarithm {logarithm}");
        }
    }
}
