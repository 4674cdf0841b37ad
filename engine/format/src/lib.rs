//! The bytes that Cairnlog stores: their types, encodings and checksums. Nothing here does I/O.
//!
//! `FORMAT.md` of `cairnlog-engine` specifies the files. [`layout!`] declares each structure with
//! its bytes, and [`batch`] is the place to start reading.
//!
//! **This crate is internal: its API may change in any release.** Programs use `cairnlog-engine`,
//! which exports the few types that they need.

pub mod backup_index;
pub mod batch;
pub mod batch_prefix;
pub mod bundle;
pub mod bytes;
pub mod checkpoint;
pub mod compacted;
pub mod compaction_mark;
pub mod consumer;
mod digest;
pub mod entries;
pub mod envelope;
pub mod epoch;
pub mod fork;
pub mod holes;
pub mod layout;
mod limits;
pub mod living;
mod lsn;
pub mod lsn_map;
pub mod packed;
pub mod parity;
pub mod scrub;
pub mod segment;
pub mod serial;
pub mod sparse_frame;
pub mod stream_runs;
pub mod superblock;
pub mod surveyed;
pub mod surveyor;
pub mod table;
pub mod version;
pub mod watched;
pub mod watermark;

// Re-exports of the most widely used items.
pub use batch::{BatchHeader, EpochStart, ProducerRun};
pub use bytes::{chunks, to_u64, to_usize};
pub use checkpoint::CheckpointHeader;
pub use digest::DigestWriter;
pub use epoch::Epoch;
pub use limits::{
    BLOCK_BYTES_MAX, COUNT_MAX, SEGMENT_BYTES, block_bytes_are_possible, segment_bytes_are_possible,
};
pub use lsn::{Lsn, LsnRange};
pub use segment::{SegmentHeader, Trailer, file_name, parse_file_name};
pub use superblock::{CompactionState, Cut, CutKind, Missing, Restore, Superblock, Truncations};
pub use table::{Digest, TableEntry};
pub use watermark::Watermark;
