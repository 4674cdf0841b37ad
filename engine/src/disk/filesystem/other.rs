//! What the engine assumes about the file systems of macOS and Windows: they are local, keep one
//! current copy of each file, and are accessed through the page cache.

use std::fs::File;
use std::io;

/// Fails if the locks of a file system also block reads and writes. Only Linux checks that.
///
/// # Errors
/// None on this system.
pub fn check_locks(_directory: &File) -> io::Result<()> {
    Ok(())
}

/// The smallest direct read of a file. `None`, because only Linux uses direct I/O.
#[must_use]
pub fn direct_block_bytes(_file: &File) -> Option<usize> {
    None
}

/// Whether a file system may keep copies of its data on several devices, and needs its checksums to
/// identify the current copy. Only btrfs on Linux does.
#[must_use]
pub fn has_copies(_file: &File) -> bool {
    false
}

pub(in crate::disk) fn choose_copy_on_write(_file: &File) {}

pub(in crate::disk) fn may_read_old_copies(_file: &File) -> bool {
    false
}

/// `None`, because these systems do not report the blocks that clones share.
pub(in crate::disk) fn shared_bytes(_file: &File) -> Option<u64> {
    None
}
