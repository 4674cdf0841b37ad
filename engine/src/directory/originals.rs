//! Keeps the original of a file that a repair replaces, as `NAME.replaced-N`.
//!
//! The callers decide which files to keep.

use std::collections::BTreeSet;
use std::io;

use super::file_names::{TEMPORARY_SUFFIX, replaced_name};
use super::files::{LenientFile, NewFile, copy, remove_if_exists};
use super::lost_blocks::{Patience, Reliable, read_reliably};
use crate::disk::{Access, Disk, DiskFile};
use crate::events::event;
use crate::{IoFailure, is_of_the_medium};

/// Size of each read if part of the file is unreadable.
const FALLBACK_BLOCK_BYTES: usize = 4096;

/// Keeps a file that is about to be replaced under a second name, and returns that name; `None` if
/// there is no file. The caller must not modify the file afterwards.
///
/// A hard link keeps even the blocks that cannot be read now. On a file system without hard links,
/// the file is copied, with zeros in place of its lost blocks.
pub(crate) fn keep(disk: &dyn Disk, name: &str) -> io::Result<Option<String>> {
    let kept_name = unused_copy_name(disk, name)?;
    let kept = match disk.link(name, &kept_name) {
        Ok(()) => disk.sync_directory(),
        Err(error) if is_of_the_medium(&error) => Err(error),
        Err(_) => copy_readable_blocks(disk, name, &kept_name),
    };
    match kept {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        kept => kept.map(|()| Some(kept_name)),
    }
}

/// Whether [`keep`] can keep this file without a copy. Only an attempt tells, so this makes a
/// temporary link, and removes it.
pub(crate) fn can_link(disk: &dyn Disk, name: &str) -> io::Result<bool> {
    let link_name = format!("{}{TEMPORARY_SUFFIX}", unused_copy_name(disk, name)?);
    match remove_if_exists(disk, &link_name).and_then(|()| disk.link(name, &link_name)) {
        Ok(()) => disk.remove(&link_name).map(|()| true),
        Err(error) if is_of_the_medium(&error) => Err(error),
        Err(_) => Ok(false),
    }
}

fn copy_readable_blocks(disk: &dyn Disk, name: &str, copy_name: &str) -> io::Result<()> {
    let read = read_reliably(disk, Patience::Full, &|| (), |disk| {
        read_whole(disk, name).map_err(|error| IoFailure::new("read", name, error))
    });
    let Reliable { lost, disk: guarded, .. } = read.map_err(io::Error::other)?;
    if !lost.is_empty() {
        event!(WARN, disk, "the copy of a file lacks its unreadable blocks", file = name);
    }

    let file = LenientFile::new(guarded.open(name, Access::Read)?, FALLBACK_BLOCK_BYTES);
    // Allocate at least one byte, even if the original is empty.
    let backup = NewFile::create(&guarded, copy_name, file.len()?.max(1))?;
    copy(&file, &**backup)?;
    backup.publish().map(drop)
}

/// Reads a whole file, if it exists, and discards the bytes. Inside `read_reliably`, this finds the
/// unreadable blocks that a copy of the file would lack.
pub(crate) fn read_whole(disk: &dyn Disk, name: &str) -> io::Result<()> {
    let file = match disk.open(name, Access::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => LenientFile::new(opened?, FALLBACK_BLOCK_BYTES),
    };
    file.read_through(0..file.len()?, &|| ())
}

/// Renames a file to an unused backup name (`NAME.replaced-N`), and returns that name. The caller
/// syncs the directory.
pub(crate) fn rename_aside(disk: &dyn Disk, name: &str) -> io::Result<String> {
    let new_name = unused_copy_name(disk, name)?;
    disk.rename(name, &new_name).map(|()| new_name)
}

/// The first unused name for a backup copy of the file.
fn unused_copy_name(disk: &dyn Disk, name: &str) -> io::Result<String> {
    let existing: BTreeSet<String> = disk.list()?.into_iter().map(|entry| entry.name).collect();
    let mut names = (1..).map(|nth| replaced_name(name, nth));
    Ok(names
        .find(|name| !existing.contains(name))
        .expect("the sequence of candidate names is endless"))
}
