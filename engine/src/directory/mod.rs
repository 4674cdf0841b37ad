//! The directory of a log: file names, atomic file operations, and the metadata files.
//!
//! Segments are in `segment`, and checkpoints in `checkpoint`.

pub(crate) mod consumer_files;
pub(crate) mod file_names;
pub(crate) mod files;
pub(crate) mod superblock;
pub(crate) mod watermark;
