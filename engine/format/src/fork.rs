//! Fork files: copies of the records that a truncation removed from the log, kept so that an
//! operator can still recover them.
//!
//! A fork has a header block and then the batches exactly as they were in the segments. Layout:
//! FORMAT.md, "Forks".

use super::bytes::{open_block, parse_number, put_block};
use super::limits::{COUNT_MAX, block_bytes_are_possible};
use super::version::{Fault, MAGIC_FORK, VERSION};
use crate::{Epoch, Lsn, layout};

/// Bytes of the header. The batches follow it.
pub const HEADER_BYTES: usize = 4096;
const CHECKSUM_AT: usize = HEADER_BYTES - 4;
const SUFFIX: &str = ".fork";

/// The file name of a fork: the first discarded LSN, and the epoch in its header.
#[must_use]
pub fn file_name(lsn: Lsn, epoch: Epoch) -> String {
    format!("{:020}-{:020}{SUFFIX}", lsn.get(), epoch.get())
}

/// Parses the file name of a fork; `None` for any other name.
#[must_use]
pub fn parse_file_name(name: &str) -> Option<(Lsn, Epoch)> {
    let (lsn, rest) = name.split_once('-')?;
    let lsn = parse_number(lsn, "").filter(|lsn| *lsn < COUNT_MAX)?;
    let epoch = parse_number(rest, SUFFIX).filter(|epoch| *epoch < COUNT_MAX)?;
    Some((Lsn::new(lsn), Epoch::new(epoch)))
}

layout! {
    /// The header of a fork.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ForkHeader {
        /// The log that the records belonged to.
        pub log_id: u128 as After<2>,
        /// The lineage that the records belonged to.
        pub lineage_id: u128,
        /// The incarnation of the directory in which the fork was written.
        pub incarnation: u128,
        /// The first discarded LSN. The fork's first batch may start earlier; its records below
        /// this LSN remained in the log.
        pub lsn: Lsn,
        /// The first LSN after the discarded records.
        pub end_lsn: Lsn,
        /// The newest epoch whose batches the truncation discarded. If a fork with this LSN and
        /// epoch already exists, the next unused epoch is stored instead, so that the file name is
        /// unique.
        pub epoch: Epoch,
        /// The segment that contained the first batch.
        pub segment: u64,
        /// The offset of the first batch in that segment.
        pub offset: u64,
        /// Wall clock when it was written, milliseconds since 1970.
        pub time_ms: u64,
        /// The total length of the batches after the header.
        pub content_bytes: u64,
        /// CRC-32 of those bytes.
        pub content_checksum: u32,
        /// Block size of the log.
        pub block_bytes: u32,
    }
}

impl ForkHeader {
    /// Encodes the header block.
    pub fn encode(&self, block: &mut [u8]) {
        assert_eq!(block.len(), HEADER_BYTES);
        put_block(MAGIC_FORK, VERSION, self, block, CHECKSUM_AT);
    }

    /// Decodes the header block.
    ///
    /// # Errors
    /// The [`Fault`] that makes the header invalid.
    pub fn decode(block: &[u8]) -> Result<ForkHeader, Fault> {
        let header: ForkHeader = open_block(block, HEADER_BYTES, MAGIC_FORK)?;
        let counts = [
            header.end_lsn.get(),
            header.epoch.get(),
            header.segment,
            header.offset,
            header.content_bytes,
        ];
        let is_valid = Lsn::FIRST <= header.lsn
            && header.lsn <= header.end_lsn
            && counts.iter().all(|number| *number < COUNT_MAX / 2)
            && block_bytes_are_possible(header.block_bytes)
            && header.content_bytes.is_multiple_of(u64::from(header.block_bytes));
        if is_valid { Ok(header) } else { Err(Fault::Field) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_and_every_flipped_bit() {
        let header = ForkHeader {
            log_id: 1,
            lineage_id: 2,
            incarnation: 3,
            lsn: Lsn::new(7),
            end_lsn: Lsn::new(9),
            epoch: Epoch::new(2),
            segment: 4,
            offset: 8192,
            time_ms: 5,
            content_bytes: 4096,
            content_checksum: 0xabcd,
            block_bytes: 512,
        };
        let mut bytes = vec![0; HEADER_BYTES];
        header.encode(&mut bytes);
        assert_eq!(ForkHeader::decode(&bytes), Ok(header));
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(ForkHeader::decode(&bytes).is_err(), "bit {bit} was not detected");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        assert_eq!(ForkHeader::decode(&bytes[..512]), Err(Fault::Short));
    }

    #[test]
    fn names() {
        let name = file_name(Lsn::new(7), Epoch::new(3));
        assert_eq!(parse_file_name(&name), Some((Lsn::new(7), Epoch::new(3))));
        for name in ["7-3.fork", ".fork", "-.fork", &name[1..], &name.replace('-', "+")] {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
    }
}
