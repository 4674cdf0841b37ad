//! The watermark: the LSN up to which this node knows its log to be durable. (It is not Kafka's
//! high watermark.) Recovery uses it to tell a torn final write from the loss of durable records.
//!
//! The file `watermark` has two blocks that are written alternately. Losing a block loses no
//! records, so no append waits for these writes. Layout: FORMAT.md, "Watermark".

use super::bytes::{open_block, put_block};
use super::limits::all_below_count_max;
use super::version::{Fault, MAGIC_WATERMARK, VERSION};
use crate::{Epoch, Lsn, layout};

/// The size of each of the two blocks.
pub const BLOCK_BYTES: usize = 4096;
const CHECKSUM_AT: usize = BLOCK_BYTES - 4;

layout! {
    /// One block of the watermark.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Watermark {
        /// Incremented by each write. The valid block with the higher sequence number is current.
        pub sequence: u64 as After<2>,
        /// The log that it belongs to.
        pub log_id: u128,
        /// The writer's epoch.
        pub epoch: Epoch,
        /// Every record below this LSN was durable in this directory.
        pub durable_lsn: Lsn,
        /// Every record below this LSN was committed.
        pub commit_lsn: Lsn,
        /// The `prev_checksum` of the batch that follows the last durable batch.
        pub checksum: u32,
    }
}

impl Watermark {
    /// Encodes the block.
    pub fn encode(&self, block: &mut [u8]) {
        assert_eq!(block.len(), BLOCK_BYTES);
        put_block(MAGIC_WATERMARK, VERSION, self, block, CHECKSUM_AT);
    }

    /// Decodes a block.
    ///
    /// # Errors
    /// The [`Fault`] that makes the block invalid.
    pub fn decode(block: &[u8]) -> Result<Watermark, Fault> {
        let watermark: Watermark = open_block(block, BLOCK_BYTES, MAGIC_WATERMARK)?;
        let is_valid = all_below_count_max([watermark.sequence, watermark.durable_lsn.get()]);
        if is_valid { Ok(watermark) } else { Err(Fault::Field) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_and_every_flipped_bit() {
        let watermark = Watermark {
            sequence: 2,
            log_id: 1,
            epoch: Epoch::new(3),
            durable_lsn: Lsn::new(11),
            commit_lsn: Lsn::new(10),
            checksum: 0xabcd,
        };
        let mut block = vec![0; BLOCK_BYTES];
        watermark.encode(&mut block);
        assert_eq!(Watermark::decode(&block), Ok(watermark));
        for bit in 0..block.len() * 8 {
            block[bit / 8] ^= 1 << (bit % 8);
            assert!(Watermark::decode(&block).is_err(), "bit {bit} was not detected");
            block[bit / 8] ^= 1 << (bit % 8);
        }
    }
}
