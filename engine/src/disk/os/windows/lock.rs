//! Advisory file locks on Windows, which behave like those of flock(2).
//!
//! A lock of `LockFileEx` blocks reads and writes of its range, so a reader that locked a whole
//! segment would make the next append fail. This module locks one byte far beyond the end of any
//! file. Windows also stacks the locks of a handle instead of converting them, so each handle
//! remembers the lock that it holds.

use std::fs::File;
use std::io;
use std::os::windows::io::AsRawHandle;

use windows_sys::Win32::Foundation::ERROR_LOCK_VIOLATION;
use windows_sys::Win32::Storage::FileSystem::{
    LOCKFILE_EXCLUSIVE_LOCK, LOCKFILE_FAIL_IMMEDIATELY, LockFileEx, UnlockFile,
};
use windows_sys::Win32::System::IO::OVERLAPPED;

use super::check;
use crate::disk::os::LockMode;
use crate::sync::plain::Mutex;

/// The upper 32 bits of the offset of the locked byte, which is 2^62.
const OFFSET_HIGH: u32 = 1 << 30;

/// The advisory lock of one open file.
#[derive(Debug, Default)]
pub(in crate::disk::os) struct FileLock {
    held: Mutex<Option<LockMode>>,
}

impl FileLock {
    /// Takes the lock, or changes its mode. Returns false if another handle holds a conflicting
    /// lock. As with flock(2), a failed change releases the lock.
    pub(in crate::disk::os) fn try_lock(&self, file: &File, mode: LockMode) -> io::Result<bool> {
        let mut held = self.held.lock();
        if *held == Some(mode) {
            return Ok(true);
        }
        if held.take().is_some() {
            unlock_byte(file)?;
        }
        match lock_byte(file, mode) {
            Ok(()) => {
                *held = Some(mode);
                Ok(true)
            }
            Err(error) if error.raw_os_error() == Some(ERROR_LOCK_VIOLATION.cast_signed()) => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    pub(in crate::disk::os) fn unlock(&self, file: &File) -> io::Result<()> {
        if self.held.lock().take().is_some() { unlock_byte(file) } else { Ok(()) }
    }

    /// Prepares for closing the file. Windows may take some time to release the locks of a closed
    /// handle.
    pub(in crate::disk::os) fn release_before_close(&self, file: &File) {
        // After an error, the close releases the lock.
        let _ = self.unlock(file);
    }
}

fn lock_byte(file: &File, mode: LockMode) -> io::Result<()> {
    let flags = match mode {
        LockMode::Shared => LOCKFILE_FAIL_IMMEDIATELY,
        LockMode::Exclusive => LOCKFILE_FAIL_IMMEDIATELY | LOCKFILE_EXCLUSIVE_LOCK,
    };
    let mut position = OVERLAPPED::default();
    position.Anonymous.Anonymous.OffsetHigh = OFFSET_HIGH;
    // SAFETY: the handle is open and synchronous, so the call has finished with `position` when it
    // returns.
    check(unsafe { LockFileEx(file.as_raw_handle(), flags, 0, 1, 0, &raw mut position) })
}

fn unlock_byte(file: &File) -> io::Result<()> {
    // SAFETY: the handle is open.
    check(unsafe { UnlockFile(file.as_raw_handle(), 0, OFFSET_HIGH, 1, 0) })
}
