//! An open file of the real disk. The invariants of the parent module apply.
//!
//! With direct I/O, reads through the page cache need a second descriptor. A file that is open for
//! writing gets it at the first such read, so the files that an idle log keeps open have only one.

use std::any::Any;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use super::system::{self, FileLock};
use super::{DurableWrite, LockMode, OpenMode, direct};
use crate::disk::filesystem::may_read_old_copies;
use crate::disk::{ALIGNMENT, Aligned, DiskFile};

/// A positional write, which may be short.
type WriteCall = fn(&File, &[u8], u64) -> io::Result<usize>;

/// An open file of an [`OsDisk`](super::OsDisk).
#[derive(Debug)]
pub(in crate::disk) struct OsFile {
    /// The descriptor that writes, syncs and holds the lock. It has `O_DIRECT` if `direct` is set.
    file: File,
    direct: Option<Direct>,
    mode: OpenMode,
    lock: FileLock,
    may_read_old_copies: bool,
    /// True for `DurableWrite::WriteThenSync`, false for `DurableWrite::Dsync`. Shared with the
    /// disk.
    write_then_sync: Arc<AtomicBool>,
}

/// The state of a file with direct I/O.
#[derive(Debug)]
struct Direct {
    /// The smallest direct read.
    block_bytes: usize,
    /// The descriptor that reads through the page cache.
    cached: OnceLock<File>,
}

impl OsFile {
    /// Wraps the descriptors of one file. `direct` is the result of `direct::open`.
    pub(super) fn new(
        cached: File,
        direct: Option<(File, usize)>,
        mode: OpenMode,
        write_then_sync: Arc<AtomicBool>,
    ) -> OsFile {
        let may_read_old_copies = may_read_old_copies(&cached);
        let (file, direct) = match direct {
            None => (cached, None),
            Some((file, block_bytes)) => {
                let cached = if mode == OpenMode::Read { cached.into() } else { OnceLock::new() };
                (file, Some(Direct { block_bytes, cached }))
            }
        };
        let lock = FileLock::default();
        OsFile { file, direct, mode, lock, may_read_old_copies, write_then_sync }
    }

    /// The descriptor that writes and syncs.
    pub(in crate::disk) fn writer(&self) -> &File {
        &self.file
    }

    pub(in crate::disk) fn durable_write(&self) -> DurableWrite {
        DurableWrite::from_flag(&self.write_then_sync)
    }

    /// The descriptor that reads through the page cache. `None` if it cannot be opened, for example
    /// without `/proc`.
    fn cached(&self) -> Option<&File> {
        let Some(Direct { cached, .. }) = &self.direct else { return Some(&self.file) };
        if cached.get().is_none() {
            // If another thread was faster, this descriptor is closed again.
            let _ = cached.set(direct::reopen_cached(&self.file).ok()?);
        }
        cached.get()
    }

    /// Reads any range with direct I/O, by reading the whole blocks around it.
    pub(super) fn read_unaligned_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        if bytes.is_empty() {
            return Ok(0);
        }
        let skipped = offset % u64::try_from(ALIGNMENT).expect("ALIGNMENT fits in u64");
        let start = usize::try_from(skipped).expect("it is below ALIGNMENT");
        let mut blocks = Aligned::zeroed((start + bytes.len()).next_multiple_of(ALIGNMENT));
        let filled = read_all(&self.file, &mut blocks, offset - skipped)?;

        let length = filled.saturating_sub(start).min(bytes.len());
        bytes[..length].copy_from_slice(&blocks[start..start + length]);
        Ok(length)
    }

    fn write_all(&self, mut bytes: &[u8], mut offset: u64, write: WriteCall) -> io::Result<()> {
        while !bytes.is_empty() {
            match write(&self.file, bytes, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    bytes = &bytes[written..];
                    offset += u64::try_from(written).expect("a write is below 2 GiB");
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Drop for OsFile {
    fn drop(&mut self) {
        self.lock.release_before_close(&self.file);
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
        match system::read_at(file, &mut bytes[filled..], position) {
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
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        match self.cached() {
            Some(cached) => read_all(cached, bytes, offset),
            None => self.read_unaligned_at(bytes, offset),
        }
    }

    fn reads_medium(&self) -> bool {
        self.direct.is_some()
    }

    fn direct_block_bytes(&self) -> usize {
        self.direct.as_ref().map_or(ALIGNMENT, |direct| direct.block_bytes)
    }

    fn may_read_old_copies(&self) -> bool {
        self.may_read_old_copies
    }

    fn is_preallocated(&self) -> bool {
        system::is_preallocated(&self.file)
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        if self.direct.is_none() {
            direct::drop_cached_pages(&self.file, offset)?;
        }
        read_all(&self.file, bytes, offset)
    }

    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.durable_write() == DurableWrite::Dsync {
            match self.write_all(bytes, offset, direct::write_dsync_at) {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    self.write_then_sync.store(true, Ordering::Relaxed);
                }
                written => return written,
            }
        }
        self.write_at(bytes, offset)?;
        self.sync().map_err(into_fatal_sync_error)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all(bytes, offset, system::write_at)
    }

    fn sync(&self) -> io::Result<()> {
        system::sync(&self.file, self.mode)
    }

    fn prefetch(&self, offset: u64, bytes: u64) {
        if let Some(cached) = self.cached() {
            direct::prefetch(cached, offset, bytes);
        }
    }

    fn lock_shared(&self) -> io::Result<()> {
        let is_locked = self.lock.try_lock(&self.file, LockMode::Shared)?;
        if is_locked { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
    }

    fn try_lock_exclusive(&self) -> io::Result<bool> {
        if system::link_count(&self.file)? > 1 {
            // The file has another hard link, perhaps from a backup, so it must not be recycled.
            return Ok(false);
        }
        self.try_lock()
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.lock.try_lock(&self.file, LockMode::Exclusive)
    }

    fn unlock(&self) -> io::Result<()> {
        self.lock.unlock(&self.file)
    }
}
