//! A file that is open only to hold a lock.

use std::fs::File;
use std::io;

use super::LockMode;
use super::system::FileLock;

/// A file that holds its lock until it is dropped.
pub(super) struct LockedFile {
    file: File,
    lock: FileLock,
}

impl LockedFile {
    /// Returns `None` if another handle holds a conflicting lock.
    pub(super) fn try_new(file: File, mode: LockMode) -> io::Result<Option<LockedFile>> {
        let lock = FileLock::default();
        Ok(lock.try_lock(&file, mode)?.then(|| LockedFile { file, lock }))
    }

    #[cfg(target_os = "linux")]
    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// Closes the descriptor. The lock stays while a copy of it or a map of the file exists.
    #[cfg(target_os = "linux")]
    pub(super) fn close_without_unlock(mut self) {
        self.lock = FileLock::default();
    }
}

impl Drop for LockedFile {
    fn drop(&mut self) {
        self.lock.release_before_close(&self.file);
    }
}
