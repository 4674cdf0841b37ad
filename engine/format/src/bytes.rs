//! Helpers that the on-disk structures share. Most structures are stored as one block: a magic
//! number, the version, the fields of a structure, zeros, and a checksum.

use std::ops::Range;

use super::layout::{Decoder, Layout, put};
use super::version::{Fault, VERSION};

/// The size of a checksum, in bytes.
pub const CHECKSUM_BYTES: usize = 4;
/// Digits of a number in a file name.
const NAME_DIGITS: usize = 20;

/// The checksum of every structure: CRC-32 (IEEE).
#[inline]
pub fn checksum(bytes: &[u8]) -> u32 {
    crc32fast::hash(bytes)
}

/// The checksum of a block that contains its own checksum at `checksum_at`: it covers all other
/// bytes, including padding.
pub(crate) fn block_checksum(block: &[u8], checksum_at: usize) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&block[..checksum_at]);
    hasher.update(&block[checksum_at + CHECKSUM_BYTES..]);
    hasher.finalize()
}

/// Encodes a structure as a whole block with its checksum.
pub fn put_block(
    magic: u32,
    version: u16,
    fields: &impl Layout,
    block: &mut [u8],
    checksum_at: usize,
) {
    block.fill(0);
    let mut rest = &mut *block;
    put(&(magic, version), &mut rest);
    put(fields, &mut rest);
    seal_block(block, checksum_at);
}

/// Writes the checksum of a block into it.
#[inline]
pub fn seal_block(block: &mut [u8], checksum_at: usize) {
    let checksum = block_checksum(block, checksum_at);
    block[checksum_at..checksum_at + CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
}

/// Whether the checksum of a block is correct.
#[inline]
pub fn block_is_valid(block: &[u8], checksum_at: usize) -> bool {
    block[checksum_at..checksum_at + CHECKSUM_BYTES]
        == block_checksum(block, checksum_at).to_le_bytes()
}

/// Verifies and decodes a block that is `bytes` long. The checksum is in the last four bytes, and
/// is checked before the version, so that damage is not reported as a newer version.
pub fn open_block<T: Layout>(block: &[u8], bytes: usize, magic: u32) -> Result<T, Fault> {
    open_block_of(&[VERSION], block, bytes, magic)
}

/// Like [`open_block`], but accepts any of `versions`.
pub(crate) fn open_block_of<T: Layout>(
    versions: &[u16],
    block: &[u8],
    bytes: usize,
    magic: u32,
) -> Result<T, Fault> {
    let block = block.get(..bytes).ok_or(Fault::Short)?;
    let mut decoder = Decoder::new(block);
    if decoder.take::<u32>()? != magic {
        return Err(Fault::Magic);
    }
    if !block_is_valid(block, bytes - CHECKSUM_BYTES) {
        return Err(Fault::Checksum);
    }
    let version = decoder.take()?;
    if versions.contains(&version) { Ok(decoder.take()?) } else { Err(Fault::Version(version)) }
}

/// The number in a file name: 20 digits, not 0. `None` for any other name.
pub fn parse_number(name: &str, suffix: &str) -> Option<u64> {
    let digits = name.strip_suffix(suffix)?;
    if digits.len() != NAME_DIGITS || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok().filter(|number| *number > 0)
}

/// A length in bytes as the `u64` of a file offset.
#[inline]
pub fn to_u64(bytes: usize) -> u64 {
    u64::try_from(bytes).expect("a usize fits in 64 bits")
}

/// A length in bytes as the `u32` of a field; lengths in the format are capped below 4 GiB.
#[inline]
pub fn to_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("lengths in the format are capped below 4 GiB")
}

/// A file offset or length as a `usize`, which has 64 bits on all supported targets.
#[inline]
pub fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).expect("the engine runs on 64-bit targets")
}

/// Splits a range into chunks of at most `bytes_max`, and yields each chunk's offset and length.
pub fn chunks(range: Range<u64>, bytes_max: usize) -> impl Iterator<Item = (u64, usize)> {
    let end = range.end;
    range.step_by(bytes_max).map(move |offset| (offset, to_usize(end - offset).min(bytes_max)))
}

/// Rounds up to whole blocks.
#[inline]
pub fn round_up(bytes: usize, block_bytes: usize) -> usize {
    bytes.div_ceil(block_bytes) * block_bytes
}

/// Appends a number as unsigned LEB128.
pub(crate) fn put_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

pub(crate) fn take_varint(decoder: &mut Decoder<'_>) -> Option<u64> {
    let mut number = 0_u64;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = decoder.take::<u8>().ok()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}
