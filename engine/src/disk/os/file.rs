//! An open file of the real disk. The invariants of the parent module apply.
//!
//! With direct I/O, reads through the page cache need a second descriptor. A file that is open for
//! writing gets it at the first such read, and an idle log closes it again.

use std::any::Any;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use super::descriptor::Descriptor;
use super::system::{self, Directory, FileLock};
use super::{DurableWrite, LockMode, OpenMode, direct};
use crate::disk::filesystem::may_read_old_copies;
use crate::disk::{ALIGNMENT, Aligned, DiskFile};
use crate::sync::plain::RwLock;

/// A positional write, which may be short.
type WriteCall = fn(&File, &[u8], u64) -> io::Result<usize>;

/// An open file of an [`OsDisk`](super::OsDisk).
#[derive(Debug)]
pub(in crate::disk) struct OsFile {
    /// The descriptor that writes, syncs and holds the lock. It has `O_DIRECT` if `direct` is set.
    pub(super) descriptor: Descriptor,
    directory: Weak<Directory>,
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
    cached: RwLock<Option<Arc<File>>>,
}

impl OsFile {
    /// Wraps the descriptors of one file. `direct` is the result of `direct::open`.
    pub(super) fn new(
        directory: &Arc<Directory>,
        cached: File,
        direct: Option<(File, usize)>,
        mode: OpenMode,
        write_then_sync: Arc<AtomicBool>,
    ) -> OsFile {
        let may_read_old_copies = may_read_old_copies(&cached);
        let (file, direct) = match direct {
            None => (cached, None),
            Some((file, block_bytes)) => {
                let cached = RwLock::new((mode == OpenMode::Read).then(|| Arc::new(cached)));
                (file, Some(Direct { block_bytes, cached }))
            }
        };
        OsFile {
            descriptor: Descriptor::new(file),
            directory: Arc::downgrade(directory),
            direct,
            mode,
            lock: FileLock::default(),
            may_read_old_copies,
            write_then_sync,
        }
    }

    /// The descriptor that writes and syncs.
    pub(in crate::disk) fn writer(&self) -> io::Result<Arc<File>> {
        self.descriptor.get()
    }

    pub(in crate::disk) fn durable_write(&self) -> DurableWrite {
        DurableWrite::from_flag(&self.write_then_sync)
    }

    /// The descriptor that reads through the page cache. `None` if it cannot be opened, for example
    /// without `/proc`.
    fn cached(&self) -> Option<Arc<File>> {
        let Some(Direct { cached, .. }) = &self.direct else { return self.writer().ok() };
        let known = cached.read().clone();
        if known.is_some() {
            return known;
        }
        // If another thread was faster, this descriptor is closed again.
        let opened = Arc::new(direct::reopen_cached(&*self.writer().ok()?).ok()?);
        Some(Arc::clone(cached.write().get_or_insert_with(|| Arc::clone(&opened))))
    }

    /// Reads any range with direct I/O, by reading the whole blocks around it.
    pub(super) fn read_unaligned_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        if bytes.is_empty() {
            return Ok(0);
        }
        let skipped = offset % u64::try_from(ALIGNMENT).expect("ALIGNMENT fits in u64");
        let start = usize::try_from(skipped).expect("it is below ALIGNMENT");
        let mut blocks = Aligned::zeroed((start + bytes.len()).next_multiple_of(ALIGNMENT));
        let filled = read_all(&*self.writer()?, &mut blocks, offset - skipped)?;

        let length = filled.saturating_sub(start).min(bytes.len());
        bytes[..length].copy_from_slice(&blocks[start..start + length]);
        Ok(length)
    }
}

impl Drop for OsFile {
    fn drop(&mut self) {
        if let Some(file) = self.descriptor.get_if_open() {
            self.lock.release_before_close(&file);
        }
    }
}

/// Closes the descriptor of a file that is open for writing and has this name. The next use opens
/// it again. The caller must have synced its writes (OS-1), and must not rename the file while it
/// still uses this handle. Does nothing for the files of other disks.
pub(crate) fn close_until_used(file: &dyn DiskFile, name: &str) {
    if let Some(file) = file.as_any().downcast_ref::<OsFile>()
        && let Some(directory) = file.directory.upgrade()
    {
        file.descriptor.close(directory, name, file.direct.is_some());
    }
}

/// Closes the second descriptor of a file, which reads through the page cache. Does nothing for the
/// files of other disks.
pub(crate) fn close_cached_descriptor(file: &dyn DiskFile) {
    if let Some(OsFile { direct: Some(direct), .. }) = file.as_any().downcast_ref::<OsFile>() {
        // The file is closed after the lock is released.
        let _closing = direct.cached.write().take();
    }
}

fn write_all(file: &File, mut bytes: &[u8], mut offset: u64, write: WriteCall) -> io::Result<()> {
    while !bytes.is_empty() {
        match write(file, bytes, offset) {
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
        Ok(self.writer()?.metadata()?.len())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        match self.cached() {
            Some(cached) => read_all(&cached, bytes, offset),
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
        self.writer().is_ok_and(|file| system::is_preallocated(&file))
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        let file = self.writer()?;
        if self.direct.is_none() {
            direct::drop_cached_pages(&file, offset)?;
        }
        read_all(&file, bytes, offset)
    }

    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        // This reference keeps the descriptor open from the write to its sync (OS-1).
        let file = self.writer()?;
        if self.durable_write() == DurableWrite::Dsync {
            match write_all(&file, bytes, offset, direct::write_dsync_at) {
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
        write_all(&*self.writer()?, bytes, offset, system::write_at)
    }

    fn sync(&self) -> io::Result<()> {
        system::sync(&*self.writer()?, self.mode)
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        let file = self.writer()?;
        let present_bytes = file.metadata()?.len();
        if bytes > present_bytes {
            system::allocate(&file, present_bytes..bytes)
        } else {
            file.set_len(bytes)
        }
    }

    fn prefetch(&self, offset: u64, bytes: u64) {
        if let Some(cached) = self.cached() {
            direct::prefetch(&cached, offset, bytes);
        }
    }

    fn lock_shared(&self) -> io::Result<()> {
        let is_locked = self.lock.try_lock(&*self.descriptor.get_for_lock()?, LockMode::Shared)?;
        if is_locked { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
    }

    fn try_lock_exclusive(&self) -> io::Result<bool> {
        if system::link_count(&*self.writer()?)? > 1 {
            // The file has another hard link, perhaps from a backup, so it must not be recycled.
            return Ok(false);
        }
        self.try_lock()
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.lock.try_lock(&*self.descriptor.get_for_lock()?, LockMode::Exclusive)
    }

    fn unlock(&self) -> io::Result<()> {
        self.lock.unlock(&*self.writer()?)?;
        self.descriptor.handle_unlocked();
        Ok(())
    }
}
