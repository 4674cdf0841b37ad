//! Remembers that a server has created a directory, and so packs it by default.
//!
//! The sign is an empty file, which older versions leave alone.
//!
//! Crash: the file is created after the log. Without it, the segments stay plain.

use std::fs::File;
use std::io;
use std::path::Path;

use cairnlog_engine::internals::sync_directory;

use crate::backup::has_log;

const FILE_NAME: &str = "packing";

/// Whether the log in this directory is yet to be created, or was created with packing.
pub(crate) fn may_pack_by_default(directory: &Path) -> bool {
    !has_log(directory) || directory.join(FILE_NAME).exists()
}

pub(super) fn remember(directory: &Path) -> io::Result<()> {
    File::create(directory.join(FILE_NAME))?.sync_all()?;
    sync_directory(directory)
}
