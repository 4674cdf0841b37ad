//! The position of a consumer: how far a named reader has read, like a committed offset in Kafka.
//!
//! Its file has two blocks that are written alternately. Layout: FORMAT.md, "Consumers".

use super::bytes::{open_block, put_block, seal_block};
use super::limits::all_below_count_max;
use super::version::{Fault, MAGIC_CONSUMER, VERSION};
use crate::{Lsn, layout};

/// The size of each of the two blocks.
pub const BLOCK_BYTES: usize = 4096;
/// The longest name, in bytes.
pub const NAME_BYTES_MAX: usize = 1024;
const CHECKSUM_OFFSET: usize = BLOCK_BYTES - 4;
const NAME_LEN_OFFSET: usize = 6;
const SEQUENCE_OFFSET: usize = 8;
const NAME_OFFSET: usize = 56;
/// The sector size: a disk writes a sector atomically.
const SECTOR_BYTES: usize = 512;

/// A consumer's position, as stored in one block of its file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerPosition {
    /// Incremented by each write. The valid block with the higher sequence number is current.
    pub sequence: u64,
    /// The log that it belongs to.
    pub log_id: u128,
    /// The first record that the consumer has not committed.
    pub next_lsn: Lsn,
    /// When the position was written, in milliseconds since 1970.
    pub time_ms: u64,
    /// The log's truncation count when the position was written. A higher count in the log means
    /// that the position may need rewinding.
    pub truncations: u64,
    /// The name: 1 to 1024 bytes without control characters.
    pub name: String,
}

layout! {
    /// The fields of a [`ConsumerPosition`] that are stored between the name's length and the name.
    struct StoredNumbers {
        sequence: u64,
        log_id: u128,
        next_lsn: Lsn,
        time_ms: u64,
        truncations: u64,
    }
}

/// Whether `name` is a valid consumer name.
pub fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
}

/// Whether an invalid block is the result of a torn first write to a zeroed file, rather than of
/// damage. That is the case if its header is blank, or if its sequence number is 1 and a sector is
/// missing.
pub fn is_torn_first_write(block: &[u8]) -> bool {
    let is_blank = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    // A short block means that the file's length was not persisted yet.
    let Some(header) = block.get(..NAME_OFFSET) else { return true };
    if is_blank(header) {
        return true;
    }
    if header[SEQUENCE_OFFSET..][..8] != 1_u64.to_le_bytes() {
        return false;
    }
    if block.len() < BLOCK_BYTES {
        return true;
    }
    let name_len = u16::from_le_bytes([header[NAME_LEN_OFFSET], header[NAME_LEN_OFFSET + 1]]);
    let name_end = NAME_OFFSET + usize::from(name_len).min(NAME_BYTES_MAX);
    // No byte of a name is zero, so a blank sector within the name was not written.
    block[..name_end].chunks(SECTOR_BYTES).any(is_blank) || is_blank(&block[CHECKSUM_OFFSET..])
}

impl ConsumerPosition {
    /// Encodes the block.
    pub fn encode(&self, block: &mut [u8]) {
        assert!(block.len() == BLOCK_BYTES && is_name(&self.name));
        let name_len = u16::try_from(self.name.len()).expect("the name's length was checked above");
        let numbers = StoredNumbers {
            sequence: self.sequence,
            log_id: self.log_id,
            next_lsn: self.next_lsn,
            time_ms: self.time_ms,
            truncations: self.truncations,
        };
        put_block(MAGIC_CONSUMER, VERSION, &(name_len, numbers), block, CHECKSUM_OFFSET);
        block[NAME_OFFSET..][..self.name.len()].copy_from_slice(self.name.as_bytes());
        seal_block(block, CHECKSUM_OFFSET);
    }

    /// Decodes a block.
    ///
    /// # Errors
    /// The [`Fault`] that makes the block invalid.
    pub fn decode(block: &[u8]) -> Result<ConsumerPosition, Fault> {
        let (name_len, numbers): (u16, StoredNumbers) =
            open_block(block, BLOCK_BYTES, MAGIC_CONSUMER)?;
        let StoredNumbers { sequence, log_id, next_lsn, time_ms, truncations } = numbers;
        let name_len = usize::from(name_len);
        if name_len > NAME_BYTES_MAX {
            return Err(Fault::Field);
        }
        let name =
            str::from_utf8(&block[NAME_OFFSET..][..name_len]).map_err(|_| Fault::Field)?.to_owned();
        let is_valid = is_name(&name)
            && all_below_count_max([sequence, next_lsn.get(), truncations])
            && next_lsn >= Lsn::FIRST;
        let position = ConsumerPosition { sequence, log_id, next_lsn, time_ms, truncations, name };
        if is_valid { Ok(position) } else { Err(Fault::Field) }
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
