#![doc = "[DURABILITY.md]: ../struct.Log.html#method.open"]
#![doc = include_str!("../../FORMAT.md")]

pub mod batch;
pub mod batch_prefix;
pub(crate) mod bytes;
pub mod checkpoint;
pub mod compacted;
pub(crate) mod compaction_mark;
pub mod consumer;
mod digest;
pub(crate) mod envelope;
pub(crate) mod epoch;
pub mod fork;
pub(crate) mod holes;
#[doc(hidden)]
pub mod layout;
pub mod living;
#[doc(hidden)]
pub mod packed;
pub mod parity;
pub(crate) mod scrub;
pub mod segment;
pub(crate) mod sparse_frame;
pub mod stream_runs;
pub mod superblock;
pub(crate) mod surveyed;
pub mod table;
pub mod version;
pub(crate) mod watched;
pub mod watermark;

// Re-exports of the most widely used items.
pub(crate) use batch::{BatchHeader, EpochStart, ProducerRun};
pub(crate) use bytes::{chunks, to_u64, to_usize};
pub(crate) use checkpoint::CheckpointHeader;
pub(crate) use digest::DigestWriter;
pub(crate) use limits::{
    BLOCK_BYTES_MAX, COUNT_MAX, SEGMENT_BYTES, block_bytes_are_possible, segment_bytes_are_possible,
};
pub(crate) use segment::{SegmentHeader, Trailer, file_name, parse_file_name};
pub(crate) use superblock::{
    CompactionState, Cut, CutKind, Missing, Restore, Superblock, Truncations,
};
pub(crate) use table::{Digest, TableEntry};
pub(crate) use watermark::Watermark;

mod limits;
