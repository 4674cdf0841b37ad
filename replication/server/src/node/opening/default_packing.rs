//! Remembers that a server has created a directory, and so packs it by default.
//!
//! The sign is an empty file, which older versions leave alone.
//!
//! Crash: the file is created after the log. Without it, the segments stay plain.

use std::io;
use std::path::Path;

use crate::backup::{PACKING_FILE_NAME, allow_default_packing, has_log};

/// Whether the log in this directory is yet to be created, or was created with packing.
pub(crate) fn may_pack_by_default(directory: &Path) -> bool {
    !has_log(directory) || directory.join(PACKING_FILE_NAME).exists()
}

pub(super) fn remember(directory: &Path) -> io::Result<()> {
    allow_default_packing(directory)
}
