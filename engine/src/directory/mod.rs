//! The directory of a log: file names, atomic file operations, and the metadata files.
//!
//! Segments are in `segment`, and checkpoints in `checkpoint`.

pub(crate) mod consumer_files;
pub(crate) mod fence;
pub(crate) mod file_names;
pub(crate) mod files;
mod guarded_disk;
pub(crate) mod lost_blocks;
pub(crate) mod originals;
pub(crate) mod superblock;
pub(crate) mod watermark;
