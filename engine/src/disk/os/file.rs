//! An open file of the real disk. It has two descriptors: one for reads through the page cache, and
//! one with `O_DIRECT` for writes and direct reads. The invariants of the parent module apply.

use std::any::Any;
use std::fs::{File, TryLockError};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::OFlags;
use rustix::io::{Errno, ReadWriteFlags};

use super::DurableWrite;
use crate::disk::filesystem::{direct_block_bytes, may_read_old_copies};
use crate::disk::{ALIGNMENT, Aligned, DiskFile};

/// The unit in which `stat` counts the allocated space, on every file system.
const STAT_BLOCK_BYTES: u64 = 512;

/// An open file of an [`OsDisk`](super::OsDisk).
#[derive(Debug)]
pub(in crate::disk) struct OsFile {
    /// The descriptor that reads through the page cache, and holds the locks.
    cached: File,
    /// The descriptor with `O_DIRECT`; `None` if the file system does not support that.
    direct: Option<File>,
    direct_block_bytes: usize,
    may_read_old_copies: bool,
    /// True for `DurableWrite::WriteThenSync`, false for `DurableWrite::Dsync`. Shared with the
    /// disk.
    write_then_sync: Arc<AtomicBool>,
}

impl OsFile {
    /// Wraps two descriptors of the same file. `direct` was opened with `O_DIRECT`.
    pub(super) fn new(
        cached: File,
        mut direct: Option<File>,
        write_then_sync: Arc<AtomicBool>,
    ) -> io::Result<OsFile> {
        let block_bytes = direct.as_ref().and_then(direct_block_bytes);
        if block_bytes.is_none() {
            // An open with `O_DIRECT` also succeeds on some files that are then read through the
            // page cache, or that need a larger alignment than the engine uses.
            direct = None;
        }
        let may_read_old_copies = may_read_old_copies(&cached);

        clear_nonblock(&cached)?;
        if let Some(direct) = &direct {
            clear_nonblock(direct)?;
        }
        Ok(OsFile {
            cached,
            direct,
            direct_block_bytes: block_bytes.unwrap_or(ALIGNMENT),
            may_read_old_copies,
            write_then_sync,
        })
    }

    pub(super) fn cached(&self) -> &File {
        &self.cached
    }

    /// The descriptor that writes and syncs.
    pub(in crate::disk) fn writer(&self) -> &File {
        self.direct.as_ref().unwrap_or(&self.cached)
    }

    pub(in crate::disk) fn durable_write(&self) -> DurableWrite {
        DurableWrite::from_flag(&self.write_then_sync)
    }

    fn write_all(
        &self,
        mut bytes: &[u8],
        mut offset: u64,
        flags: ReadWriteFlags,
    ) -> io::Result<()> {
        while !bytes.is_empty() {
            let slices = [io::IoSlice::new(bytes)];
            match rustix::io::pwritev2(self.writer(), &slices, offset, flags) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    bytes = &bytes[written..];
                    offset += u64::try_from(written).expect("a write is below 2 GiB");
                }
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// Hides the disk-full kind of a sync error, so that callers treat the error as fatal. Callers
/// retry a write that fails because the disk is full, but a failed sync must never be retried: it
/// is unknown which bytes were stored.
pub(in crate::disk) fn into_fatal_sync_error(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            io::Error::other(format!("the sync failed: {error}"))
        }
        _ => error,
    }
}

/// Fills `bytes`, unless the file ends first. Returns the number of bytes read.
fn read_all(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < bytes.len() {
        let position = offset + u64::try_from(filled).expect("a buffer fits in 64 bits");
        match file.read_at(&mut bytes[filled..], position) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

impl DiskFile for OsFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.cached.metadata()?.len())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        read_all(&self.cached, bytes, offset)
    }

    fn reads_medium(&self) -> bool {
        self.direct.is_some()
    }

    fn direct_block_bytes(&self) -> usize {
        self.direct_block_bytes
    }

    fn may_read_old_copies(&self) -> bool {
        self.may_read_old_copies
    }

    fn is_preallocated(&self) -> bool {
        self.cached.metadata().is_ok_and(|file| file.blocks() * STAT_BLOCK_BYTES >= file.len())
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        match &self.direct {
            Some(direct) => read_all(direct, bytes, offset),
            None => {
                // Without O_DIRECT, drop the clean pages from the cache and read again.
                let advice = rustix::fs::Advice::DontNeed;
                rustix::fs::fadvise(&self.cached, offset, None, advice)?;
                read_all(&self.cached, bytes, offset)
            }
        }
    }

    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.durable_write() == DurableWrite::Dsync {
            match self.write_all(bytes, offset, ReadWriteFlags::DSYNC) {
                // Some sandboxes reject the flag, without having written anything.
                Err(error) if error.raw_os_error() == Some(Errno::OPNOTSUPP.raw_os_error()) => {
                    self.write_then_sync.store(true, Ordering::Relaxed);
                }
                written => return written,
            }
        }
        self.write_all(bytes, offset, ReadWriteFlags::empty())?;
        self.sync().map_err(into_fatal_sync_error)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all(bytes, offset, ReadWriteFlags::empty())
    }

    fn sync(&self) -> io::Result<()> {
        self.writer().sync_data()
    }

    fn prefetch(&self, offset: u64, bytes: u64) {
        // This is only a hint. A real I/O error is reported when the range is read.
        let advice = rustix::fs::Advice::WillNeed;
        let _ = rustix::fs::fadvise(&self.cached, offset, NonZeroU64::new(bytes), advice);
    }

    fn lock_shared(&self) -> io::Result<()> {
        self.cached.try_lock_shared().map_err(io::Error::from)
    }

    fn try_lock_exclusive(&self) -> io::Result<bool> {
        if self.cached.metadata()?.nlink() > 1 {
            // The file has another hard link, perhaps from a backup, so it must not be recycled.
            return Ok(false);
        }
        self.try_lock()
    }

    fn try_lock(&self) -> io::Result<bool> {
        match self.cached.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn unlock(&self) -> io::Result<()> {
        self.cached.unlock()
    }
}

/// Clears `O_NONBLOCK`, which `open_at` sets so that opening a pipe does not block. With the flag
/// set, writes from io_uring fail on devices without non-blocking writes (zram, dm-crypt) before
/// Linux 6.4.
fn clear_nonblock(file: &File) -> io::Result<()> {
    let flags = rustix::fs::fcntl_getfl(file)?;
    Ok(rustix::fs::fcntl_setfl(file, flags.difference(OFlags::NONBLOCK))?)
}
