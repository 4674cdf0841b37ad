//! The position of a consumer: how far a reader with a name has read.
//!
//! Its file has two blocks that are written alternately. Layout: FORMAT.md, "Consumers".

use super::bytes::{open_block, put_block, seal_block};
use super::limits::are_counts;
use super::version::{Fault, MAGIC_CONSUMER, VERSION};
use crate::Lsn;

/// Bytes of one block, and the distance between the blocks.
pub const BLOCK_BYTES: usize = 4096;
/// The longest name, in bytes.
pub const NAME_BYTES_MAX: usize = 1024;
const CHECKSUM_AT: usize = BLOCK_BYTES - 4;
const NAME_BYTES_AT: usize = 6;
const SEQUENCE_AT: usize = 8;
const NAME_AT: usize = 56;
/// A disk writes this many bytes completely or not at all.
const SECTOR_BYTES: usize = 512;

/// One block of the file of a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerPosition {
    /// Number of writes. The valid block with the greater value is current.
    pub sequence: u64,
    /// The log that it belongs to.
    pub log_id: u128,
    /// The first record that the consumer has not committed.
    pub next_lsn: Lsn,
    /// When the position was written, in milliseconds since 1970.
    pub time_ms: u64,
    /// Number of truncations of the log that this position takes into account.
    pub truncations: u64,
    /// The name: 1 to 1024 bytes without control characters.
    pub name: String,
}

/// Whether a consumer can have this name.
pub(crate) fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
}

/// Whether an invalid block is a torn first write to a blank file: some of its sectors are blank,
/// and its sequence number is not greater than 1. A block that has all of its sectors is damaged
/// instead.
pub(crate) fn is_torn_first_write(block: &[u8]) -> bool {
    let is_blank = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    let Some(header) = block.get(..NAME_AT).filter(|header| !is_blank(header)) else {
        return true;
    };
    if header[SEQUENCE_AT..][..8] != 1_u64.to_le_bytes() {
        return false;
    }
    if block.len() < BLOCK_BYTES {
        return true;
    }
    let name_bytes = u16::from_le_bytes([header[NAME_BYTES_AT], header[NAME_BYTES_AT + 1]]);
    let name_end = NAME_AT + usize::from(name_bytes).min(NAME_BYTES_MAX);
    // No byte of a name is zero, so a blank sector within the name was not written.
    block[..name_end].chunks(SECTOR_BYTES).any(is_blank) || is_blank(&block[CHECKSUM_AT..])
}

impl ConsumerPosition {
    /// Encodes the block.
    pub(crate) fn encode(&self, block: &mut [u8]) {
        assert!(block.len() == BLOCK_BYTES && is_name(&self.name));
        let name_bytes = u16::try_from(self.name.len()).expect("a name has at most 1024 bytes");
        let numbers = (self.sequence, self.log_id, self.next_lsn, self.time_ms, self.truncations);
        put_block(MAGIC_CONSUMER, VERSION, &(name_bytes, numbers), block, CHECKSUM_AT);
        block[NAME_AT..][..self.name.len()].copy_from_slice(self.name.as_bytes());
        seal_block(block, CHECKSUM_AT);
    }

    /// Decodes a block.
    ///
    /// # Errors
    /// The [`Fault`] that makes the block invalid.
    pub fn decode(block: &[u8]) -> Result<ConsumerPosition, Fault> {
        let (name_bytes, numbers): (u16, _) = open_block(block, BLOCK_BYTES, MAGIC_CONSUMER)?;
        let (sequence, log_id, next_lsn, time_ms, truncations): (u64, _, Lsn, _, u64) = numbers;
        let name_bytes = usize::from(name_bytes);
        if name_bytes > NAME_BYTES_MAX {
            return Err(Fault::Field);
        }
        let name =
            str::from_utf8(&block[NAME_AT..][..name_bytes]).map_err(|_| Fault::Field)?.to_owned();
        let is_possible = is_name(&name)
            && are_counts([sequence, next_lsn.get(), truncations])
            && next_lsn >= Lsn::FIRST;
        let position = ConsumerPosition { sequence, log_id, next_lsn, time_ms, truncations, name };
        if is_possible { Ok(position) } else { Err(Fault::Field) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_and_every_flipped_bit() {
        let position = ConsumerPosition {
            sequence: 2,
            log_id: 1,
            next_lsn: Lsn::new(11),
            time_ms: 12,
            truncations: 1,
            name: "mailer/é".to_owned(),
        };
        let mut block = vec![0; BLOCK_BYTES];
        position.encode(&mut block);
        // Released files have these bytes.
        let fixed = b"CLcn\x01\0\x09\0\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x0b";
        assert_eq!(block[..33], fixed[..]);
        assert_eq!(&block[56..65], "mailer/é".as_bytes());
        assert_eq!(ConsumerPosition::decode(&block), Ok(position));
        for bit in 0..block.len() * 8 {
            block[bit / 8] ^= 1 << (bit % 8);
            assert!(ConsumerPosition::decode(&block).is_err(), "bit {bit} was not detected");
            block[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn names_are_checked() {
        for name in ["a", "orders/2026/eu", "ü", &"x".repeat(1024)] {
            assert!(is_name(name), "{name}");
        }
        for name in ["", "a\nb", "\0", &"x".repeat(1025)] {
            assert!(!is_name(name), "{name:?}");
        }
    }
}
