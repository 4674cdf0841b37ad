//! Encodes how far the scrub has come, so that it can continue after a restart. The scrub checks
//! the sealed segments for damage in the background, and a round is one pass over them.
//!
//! Layout: FORMAT.md, "Scrub position".

use super::bytes::{CHECKSUM_BYTES, open_block, put_block};
use super::version::{Fault, MAGIC_SCRUB, VERSION};
use crate::layout;

/// The name of the file.
pub const SCRUB_FILE_NAME: &str = "scrub";
/// The size of the file.
pub const BLOCK_BYTES: usize = 4096;

layout! {
    /// How far the scrub has come. Times are in milliseconds since 1970.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct ScrubPosition {
        /// The segment with which the current round continues.
        pub next_segment: u64 as After<2>,
        /// The current round ends before this segment. 0 between two rounds.
        pub end_segment: u64,
        /// The log that it belongs to.
        pub log_id: u128,
        /// When the last round ended.
        pub ended_ms: u64,
        /// When the last round without an error ended.
        pub completed_ms: u64,
        /// The last segment that the current round could not check; 0 if there is none.
        pub failed_segment: u64,
    }
}

impl ScrubPosition {
    /// Whether a round has begun, and not ended.
    pub fn is_in_round(&self) -> bool {
        self.end_segment > 0
    }

    /// Writes the position into a block.
    pub fn encode(&self, block: &mut [u8]) {
        put_block(MAGIC_SCRUB, VERSION, self, block, BLOCK_BYTES - CHECKSUM_BYTES);
    }

    /// Reads the position from a block.
    pub fn decode(block: &[u8]) -> Result<ScrubPosition, Fault> {
        open_block(block, BLOCK_BYTES, MAGIC_SCRUB)
    }
}
