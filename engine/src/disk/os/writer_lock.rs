//! Holds the two locks of a writer, on the directory and on its lock file, without descriptors of
//! their own. Only for Linux.
//!
//! A `flock` belongs to an open file description, and lasts while anything refers to that. So the
//! locked description of the directory takes the place of the one through which names are resolved,
//! and a memory map keeps that of the lock file. Where that fails, a lock keeps its descriptor.
//!
//! Invariants
//!  LOCK-1. Both locks are held without a gap until the drop. Each excludes writers that the other
//!      does not: the lock file can be removed, and a writer may be unable to lock a directory.
//!      Test: `each_lock_alone_excludes_a_writer`.
//!  LOCK-2. A forked child that has dropped its copy holds neither lock, so both end with the
//!      parent. Test: `a_forked_child_changes_nothing_and_does_not_hang`.
#![allow(unsafe_code)]

use std::any::Any;
use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::Arc;

use memmap2::{Advice, MmapOptions, MmapRaw};
use rustix::io::{DupFlags, dup3};

use super::locked_file::LockedFile;
use super::unix::Directory;
use crate::disk::Process;
use crate::disk::filesystem::map_keeps_lock;

/// The length of the map of the lock file. The kernel rounds it up to a page.
const MAP_BYTES: usize = 1;

/// A lock that ends when this value is dropped.
type Held = Box<dyn Any + Send + Sync>;

/// Fields drop in order, so a writer that gets the lock file finds the directory unlocked.
struct WriterLock {
    _directory: Held,
    _file: Held,
}

/// Takes over the locks on `directory` and on its lock file, and closes their descriptors.
pub(super) fn hold(
    directory: &Arc<Directory>,
    locked_directory: LockedFile,
    lock_file: LockedFile,
) -> Held {
    let file_lock = MappedLock::new(lock_file.file());
    let file_lock = replace_descriptor(lock_file, file_lock);
    let directory_lock = DirectoryLock::new(directory, locked_directory.file());
    let directory_lock = replace_descriptor(locked_directory, directory_lock);
    Box::new(WriterLock { _directory: directory_lock, _file: file_lock })
}

/// Closes `locked` if there is another holder of its lock. Returns the one that holds it then.
fn replace_descriptor<T: Any + Send + Sync>(locked: LockedFile, holder: io::Result<T>) -> Held {
    match holder {
        Ok(holder) => {
            locked.close_without_unlock();
            Box::new(holder)
        }
        Err(_) => Box::new(locked),
    }
}

/// The lock on a directory, held by the descriptor of its [`Directory`].
struct DirectoryLock {
    directory: Arc<Directory>,
    owner: Process,
}

impl DirectoryLock {
    fn new(directory: &Arc<Directory>, locked: &File) -> io::Result<DirectoryLock> {
        let owner = Process::current()?;
        redirect(directory, locked)?;
        Ok(DirectoryLock { directory: Arc::clone(directory), owner })
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // After an error, the lock ends when the directory is closed.
        if self.owner.is_current() {
            let _ = self.directory.as_file().unlock();
        } else if let Ok(unlocked) = self.directory.open_again() {
            // An unlock would release the lock of the parent (OS-6).
            let _ = redirect(&self.directory, &unlocked);
        }
    }
}

/// Atomically makes the descriptor of `directory` a copy of `same_directory`.
fn redirect(directory: &Directory, same_directory: &File) -> io::Result<()> {
    // SAFETY: the descriptor is open while `directory` is borrowed, and `ManuallyDrop` does not
    // close it. Other threads that use it reach the same directory before and after the call.
    let descriptor = unsafe { OwnedFd::from_raw_fd(directory.as_file().as_raw_fd()) };
    let mut descriptor = ManuallyDrop::new(descriptor);
    Ok(dup3(same_directory, &mut descriptor, DupFlags::CLOEXEC)?)
}

/// The lock on a file, held by a map that is never accessed, and that no child inherits.
struct MappedLock {
    /// `None` only during the drop.
    map: Option<MmapRaw>,
    owner: Process,
}

impl MappedLock {
    fn new(locked: &File) -> io::Result<MappedLock> {
        if !map_keeps_lock(locked) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let owner = Process::current()?;
        let map = MmapOptions::new().len(MAP_BYTES).map_raw_read_only(locked)?;
        map.advise(Advice::DontFork)?;
        Ok(MappedLock { map: Some(map), owner })
    }
}

impl Drop for MappedLock {
    fn drop(&mut self) {
        // A forked child lacks the map, and may use its address for something else.
        if !self.owner.is_current() {
            std::mem::forget(self.map.take());
        }
    }
}
