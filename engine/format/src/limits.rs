//! The sizes that decoding and configuration accept, in bytes.

/// The largest block.
pub const BLOCK_BYTES_MAX: u32 = 64 << 10;
/// The smallest block. The length of every batch is a multiple of it.
pub(crate) const BLOCK_BYTES_MIN: u32 = 512;
/// Smallest and largest segment.
pub const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = (64 << 10)..=(4 << 30);

/// Exclusive upper bound of every counter, LSN, offset and segment number. The sum of two such
/// values cannot overflow.
pub const COUNT_MAX: u64 = u64::MAX / 2;

/// Whether all numbers are below [`COUNT_MAX`].
pub(crate) fn all_below_count_max<const N: usize>(numbers: [u64; N]) -> bool {
    numbers.iter().all(|number| *number < COUNT_MAX)
}

/// Whether this block size is allowed.
pub fn block_bytes_are_possible(block_bytes: u32) -> bool {
    (BLOCK_BYTES_MIN..=BLOCK_BYTES_MAX).contains(&block_bytes) && block_bytes.is_power_of_two()
}

/// Whether this segment size is allowed: within the limits, block-aligned, and at least 8 blocks,
/// so that a header, a batch and a footer fit.
pub fn segment_bytes_are_possible(segment_bytes: u64, block_bytes: u32) -> bool {
    SEGMENT_BYTES.contains(&segment_bytes)
        && segment_bytes.is_multiple_of(u64::from(block_bytes))
        && segment_bytes >= 8 * u64::from(block_bytes)
}
