//! The real disk: one directory, accessed by system calls.
//!
//! It uses O_DIRECT if the file system supports it, chooses between io_uring and blocking calls,
//! and measures which method of durable writes is faster.
//!
//! Invariants
//!  O1. A file is synced only through the descriptor that wrote it, because a new descriptor does
//!      not report the error of an older write.
//!  O2. An error of a write or sync reaches the caller, except an interruption by a signal and a
//!      refused `RWF_DSYNC`: then the call is repeated. A short write is continued; a write of 0
//!      bytes is an error.
//!  O3. Symbolic links are not followed, and only regular files are opened.
//!      test `links_are_refused`
//!  O4. `RWF_DSYNC` is used only on file systems that are known to honour it.
//!                              test `d1_records_are_synced_if_the_disk_ignores_dsync` in
//!                              cli/tests/fuse
//!  O5. Names are resolved in the directory that was opened, even if it was moved since.
//!      `is_in_place` reports the move.
//!                                                      test `a_moved_directory_stays_the_same_log`

use std::any::Any;
use std::fs::{File, TryLockError};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::{AtFlags, Dir, DirEntry, FallocateFlags, FileType, Mode, OFlags, stat, statat};
use rustix::io::{Errno, ReadWriteFlags};

use super::backend::{Backend, BackendChoice, BlockingQueue, choose_backend, new_ring};
use super::filesystem::{
    check_locks, choose_copy_on_write, direct_block_bytes, is_named, keeps_dsync,
    may_read_old_copies,
};
use super::running::running_ms;
use super::{ALIGNMENT, Access, Aligned, Disk, DiskFile, Entry, EntryKind, WriteQueue};

/// A subdirectory for the application, which the engine ignores. Servers keep the state of their
/// coordination there.
pub const CONTROL_DIRECTORY: &str = "control";
/// Another one, for the directories of further logs: `logs/2` and so on.
pub const LOGS_DIRECTORY: &str = "logs";
const NOT_LISTED: [&str; 4] = [".", "..", CONTROL_DIRECTORY, LOGS_DIRECTORY];
const LOCK_NAME: &str = "lock";
/// Rounds of the self-test: enough for a median that ignores one slow flush.
const SELF_TEST_ROUNDS: usize = 5;
/// Attempts of `fallocate`. On some file systems a signal interrupts it and undoes its work.
const ALLOCATE_TRIES: u32 = 4;

/// How bytes are made durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DurableWrite {
    /// One `pwritev2` with `RWF_DSYNC`.
    Dsync,
    /// `pwrite`, then `fdatasync`.
    WriteThenSync,
}

impl DurableWrite {
    fn of(write_then_sync: &AtomicBool) -> DurableWrite {
        let then_sync = write_then_sync.load(Ordering::Relaxed);
        if then_sync { DurableWrite::WriteThenSync } else { DurableWrite::Dsync }
    }
}

/// Properties of the machine, probed when the disk is opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The queue in use.
    pub backend: Backend,
    /// Why io_uring is not in use. Empty if it is, or if blocking calls were requested.
    pub backend_reason: String,
}

/// One directory of this machine.
#[derive(Debug)]
pub struct OsDisk {
    path: PathBuf,
    /// The path as it was given, with its symbolic links: the next open uses it.
    given_path: PathBuf,
    /// The root directory of the process. After a `chroot`, paths have another meaning.
    root: Option<(u64, u64)>,
    directory: File,
    probe: Probe,
    /// Whether the file system is known to honour `RWF_DSYNC`.
    keeps_dsync: bool,
    /// Whether blocking calls replace io_uring if a ring cannot be made.
    may_block: bool,
    /// Why blocking calls are in use although the probe found io_uring.
    ring_failure: OnceLock<String>,
    /// True for `DurableWrite::WriteThenSync`. Shared with every open file.
    write_then_sync: Arc<AtomicBool>,
}

impl OsDisk {
    /// Opens a directory. With `create`, a missing directory is created durably.
    ///
    /// # Errors
    /// `Unsupported` if io_uring is required but not available, or an error of opening the
    /// directory.
    pub fn open(path: &Path, create: bool, choice: BackendChoice) -> io::Result<OsDisk> {
        if create && !path.exists() {
            create_directory(path)?;
        }
        let given_path = std::path::absolute(path)?;
        let path = path.canonicalize()?;
        let root = root_id();
        let how = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let open = || rustix::fs::open(&path, how, Mode::empty());
        let directory = File::from(rustix::io::retry_on_intr(open)?);
        let (backend, backend_reason) = choose_backend(choice)?;
        let keeps_dsync = keeps_dsync(&directory);
        Ok(OsDisk {
            path,
            given_path,
            root,
            directory,
            probe: Probe { backend, backend_reason },
            keeps_dsync,
            may_block: choice != BackendChoice::Uring,
            ring_failure: OnceLock::new(),
            write_then_sync: Arc::new(AtomicBool::new(!keeps_dsync)),
        })
    }

    /// Properties of the machine, probed at open.
    #[must_use]
    pub fn probe(&self) -> &Probe {
        &self.probe
    }

    /// The method of durable writes in use.
    #[must_use]
    pub fn durable_write(&self) -> DurableWrite {
        DurableWrite::of(&self.write_then_sync)
    }

    /// Sets the method of durable writes, whatever the file system supports. A later self-test can
    /// change it.
    pub fn set_durable_write(&self, durable_write: DurableWrite) {
        let write_then_sync = durable_write == DurableWrite::WriteThenSync;
        self.write_then_sync.store(write_then_sync, Ordering::Relaxed);
    }

    fn open_file(&self, name: &str, how: OFlags) -> io::Result<OsFile> {
        let cached = self.open_at(name, how)?;
        if !cached.metadata()?.is_file() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
        }
        let how = how.difference(OFlags::CREATE | OFlags::EXCL);
        let direct = match self.open_at(name, how | OFlags::DIRECT) {
            Ok(file) => Some(file),
            // The file system does not support O_DIRECT.
            Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => None,
            Err(error) => return Err(error),
        };
        // The open also succeeds on some files that are then read through the page cache, or that
        // refuse the engine's alignment.
        let direct_block_bytes = direct.as_ref().and_then(direct_block_bytes);
        let direct = direct.filter(|_| direct_block_bytes.is_some());
        let direct_block_bytes = direct_block_bytes.unwrap_or(ALIGNMENT);
        let may_read_old_copies = may_read_old_copies(&cached);
        for file in [Some(&cached), direct.as_ref()].into_iter().flatten() {
            wait_for_device(file)?;
        }
        let write_then_sync = Arc::clone(&self.write_then_sync);
        Ok(OsFile { cached, direct, direct_block_bytes, may_read_old_copies, write_then_sync })
    }

    fn open_at(&self, name: &str, how: OFlags) -> io::Result<File> {
        let how = how | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let mode = Mode::from_raw_mode(0o640);
        let open = || rustix::fs::openat(&self.directory, name, how, mode);
        Ok(File::from(rustix::io::retry_on_intr(open)?))
    }

    /// The queue of a new ring, or a blocking one if the ring could not be made.
    fn queue_of(&self, ring: io::Result<Box<dyn WriteQueue>>) -> io::Result<Box<dyn WriteQueue>> {
        match ring {
            Err(error) if self.may_block => {
                let _ = self.ring_failure.set(format!("io_uring is not available: {error}"));
                Ok(Box::new(BlockingQueue::default()))
            }
            made => made,
        }
    }

    fn open_lock_file(&self, how: OFlags) -> io::Result<File> {
        let file = self.open_at(LOCK_NAME, how)?;
        if file.metadata()?.is_file() {
            Ok(file)
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidInput, "the lock is not a regular file"))
        }
    }
}

/// Clears `O_NONBLOCK`, which `open_at` sets so that opening a pipe does not block. With it, writes
/// from io_uring fail on devices without non-blocking writes (zram, dm-crypt) before Linux 6.4.
fn wait_for_device(file: &File) -> io::Result<()> {
    let flags = rustix::fs::fcntl_getfl(file)?;
    Ok(rustix::fs::fcntl_setfl(file, flags.difference(OFlags::NONBLOCK))?)
}

/// Device and number of the root directory of this process.
fn root_id() -> Option<(u64, u64)> {
    std::fs::metadata("/").ok().map(|root| (root.dev(), root.ino()))
}

/// Creates a directory with its missing parents, and syncs the parent of each. Otherwise a power
/// cut could remove the whole log.
fn create_directory(path: &Path) -> io::Result<()> {
    let mut missing = vec![path];
    while let Some(parent) = missing[missing.len() - 1].parent() {
        if parent.as_os_str().is_empty() || parent.is_dir() {
            break;
        }
        missing.push(parent);
    }
    for path in missing.iter().rev() {
        match std::fs::create_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
            // Perhaps the disk that it leads to is not mounted.
            Err(_) if path.is_symlink() => {
                let text = format!("{} is a symbolic link that leads nowhere", path.display());
                return Err(io::Error::new(io::ErrorKind::NotFound, text));
            }
            other => other?,
        }
        let parent = path.parent().filter(|p| !p.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()?;
    }
    Ok(())
}

impl Disk for OsDisk {
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        check_locks(&self.directory)?;
        let file = self.open_lock_file(OFlags::RDWR | OFlags::CREATE)?;
        file.try_lock()?;
        // If the lock file is removed while it is held, the lock on the directory still excludes a
        // second writer.
        let directory = self.open_at(".", OFlags::DIRECTORY)?;
        match directory.try_lock() {
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            // If the file system cannot lock a directory, the lock file must do.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(Box::new((file, directory))),
        }
    }

    fn is_locked(&self) -> io::Result<bool> {
        // A shared lock, so that two readers that check at once do not take each other for a
        // writer.
        let directory = self.open_at(".", OFlags::DIRECTORY)?;
        if matches!(directory.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            return Ok(true);
        }
        let file = match self.open_lock_file(OFlags::RDONLY) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            other => other?,
        };
        match file.try_lock_shared() {
            Ok(()) => Ok(false),
            Err(TryLockError::WouldBlock) => Ok(true),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn list(&self) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for entry in Dir::read_from(&self.directory)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let found = statat(&self.directory, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW);
            let found = match found {
                // Removed since it was listed.
                Err(Errno::NOENT) => continue,
                other => other?,
            };
            let kind = match FileType::from_raw_mode(found.st_mode) {
                FileType::Directory if NOT_LISTED.contains(&&*name) => continue,
                FileType::RegularFile => EntryKind::File(found.st_size.try_into().unwrap_or(0)),
                _ => EntryKind::Other,
            };
            if name != LOCK_NAME {
                entries.push(Entry { name, kind });
            }
        }
        Ok(entries)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let name = |entry: DirEntry| entry.file_name().to_string_lossy().into_owned();
        let names = Dir::read_from(&self.directory)?.map(|entry| entry.map(name));
        Ok(names.collect::<Result<_, _>>()?)
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.open_file(name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
        choose_copy_on_write(&file.cached);
        let allocate = || rustix::fs::fallocate(&file.cached, FallocateFlags::empty(), 0, bytes);
        let mut tries = (0..ALLOCATE_TRIES).map(|_| allocate());
        let sized = match tries.find(|allocated| *allocated != Err(Errno::INTR)) {
            // The file system cannot preallocate, or signals interrupted every try, as they can on
            // tmpfs.
            None | Some(Err(Errno::OPNOTSUPP | Errno::NOSYS)) => file.cached.set_len(bytes),
            Some(other) => other.map_err(io::Error::from),
        };
        // Best effort: the name is temporary, and an open ignores it.
        sized.inspect_err(|_| drop(self.remove(name)))?;
        Ok(Arc::new(file))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let how = if access == Access::Write { OFlags::RDWR } else { OFlags::RDONLY };
        Ok(Arc::new(self.open_file(name, how)?))
    }

    /// `fallocate` changes nothing in a range that is allocated, but it first waits for direct
    /// writes in flight: to the file on ext4 and XFS (`inode_dio_wait`), to the range on btrfs.
    fn wait_for_writes(&self, name: &str) {
        let Ok(file) = self.open_at(name, OFlags::RDWR) else { return };
        let Ok(metadata) = file.metadata() else { return };
        if metadata.is_file() && metadata.len() > 0 {
            let _ = rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, 0, metadata.len());
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.directory, from, &self.directory, to)?)
    }

    fn link(&self, name: &str, other: &str) -> io::Result<()> {
        let directory = &self.directory;
        let flags = AtFlags::empty();
        Ok(rustix::fs::linkat(directory, name, directory, other, flags)?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(&self.directory, name, AtFlags::empty())?)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.directory.sync_all()
    }

    fn sync_own_name(&self) -> io::Result<()> {
        let how = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let parent = rustix::fs::openat(&self.directory, "..", how, Mode::empty());
        match parent.and_then(rustix::fs::fsync) {
            // The parent is not readable for this user, is read-only, or its file system does not
            // sync directories.
            Err(Errno::ACCESS | Errno::INVAL | Errno::ROFS) => Ok(()),
            other => Ok(other?),
        }
    }

    fn is_in_place(&self) -> bool {
        self.root != root_id() || is_named(stat(&self.given_path), &self.directory)
    }

    fn has_file(&self, name: &str, file: &dyn DiskFile) -> bool {
        let found = statat(&self.directory, name, AtFlags::SYMLINK_NOFOLLOW);
        let file = file.as_any().downcast_ref::<OsFile>();
        file.is_none_or(|file| is_named(found, &file.cached))
    }

    fn write_queue(&self) -> io::Result<Box<dyn WriteQueue>> {
        if self.probe.backend == Backend::Blocking {
            return Ok(Box::new(BlockingQueue::default()));
        }
        self.queue_of(new_ring())
    }

    fn self_test(&self, file: &dyn DiskFile, bytes: u64) -> io::Result<()> {
        if !self.keeps_dsync {
            return Ok(());
        }
        let zeros = Aligned::zeroed(ALIGNMENT);
        let mut elapsed = [[0; SELF_TEST_ROUNDS]; 2];
        for round in 0..SELF_TEST_ROUNDS {
            for (method, elapsed) in elapsed.iter_mut().enumerate() {
                self.write_then_sync.store(method == 1, Ordering::Relaxed);
                let block = u64::try_from(round * 2 + method).expect("a small number");
                let offset = block * u64::try_from(zeros.len()).expect("one block") % bytes;
                let start = Instant::now();
                file.write_durable_at(&zeros, offset)?;
                elapsed[round] = start.elapsed().as_nanos();
            }
        }
        for elapsed in &mut elapsed {
            elapsed.sort_unstable();
        }
        let [dsync, then_sync] = elapsed.map(|e| e[SELF_TEST_ROUNDS / 2]);
        // Two calls must be a quarter faster: on a ring they take 15 to 30 µs more, and a few
        // writes differ by 10 %.
        self.write_then_sync.store(then_sync * 4 < dsync * 3, Ordering::Relaxed);
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    fn running_ms(&self) -> u64 {
        running_ms()
    }

    fn random_id(&self) -> io::Result<u128> {
        let mut bytes = [0; 16];
        let mut filled = 0;
        while filled < bytes.len() {
            let flags = rustix::rand::GetRandomFlags::empty();
            filled += rustix::rand::getrandom(&mut bytes[filled..], flags)?;
        }
        Ok(u128::from_le_bytes(bytes))
    }

    fn describe(&self) -> String {
        self.path.display().to_string()
    }

    fn backend_name(&self) -> &'static str {
        match self.probe.backend {
            Backend::Uring if self.ring_failure.get().is_none() => "io_uring",
            _ => "blocking",
        }
    }

    fn backend_reason(&self) -> &str {
        self.ring_failure.get().unwrap_or(&self.probe.backend_reason)
    }
}

/// An open file of an [`OsDisk`].
#[derive(Debug)]
pub(super) struct OsFile {
    cached: File,
    direct: Option<File>,
    direct_block_bytes: usize,
    may_read_old_copies: bool,
    write_then_sync: Arc<AtomicBool>,
}

impl OsFile {
    /// The descriptor that writes and syncs.
    pub(super) fn writer(&self) -> &File {
        self.direct.as_ref().unwrap_or(&self.cached)
    }

    pub(super) fn durable_write(&self) -> DurableWrite {
        DurableWrite::of(&self.write_then_sync)
    }

    fn write_all(&self, mut bytes: &[u8], mut offset: u64, dsync: bool) -> io::Result<()> {
        let flags = if dsync { ReadWriteFlags::DSYNC } else { ReadWriteFlags::empty() };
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

/// After a failed sync any part of the bytes may be stored, even if the disk was full. Only a write
/// that finds no room may be repeated, so the errors must differ.
pub(super) fn final_sync_error(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            io::Error::other(format!("the sync failed: {error}"))
        }
        _ => error,
    }
}

fn read_all(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < bytes.len() {
        let at = offset + u64::try_from(filled).expect("a buffer fits in 64 bits");
        match file.read_at(&mut bytes[filled..], at) {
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
            match self.write_all(bytes, offset, true) {
                // Some sandboxes reject the flag, without having written anything.
                Err(error) if error.raw_os_error() == Some(Errno::OPNOTSUPP.raw_os_error()) => {
                    self.write_then_sync.store(true, Ordering::Relaxed);
                }
                written => return written,
            }
        }
        self.write_all(bytes, offset, false)?;
        self.sync().map_err(final_sync_error)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all(bytes, offset, false)
    }

    fn sync(&self) -> io::Result<()> {
        self.writer().sync_data()
    }

    fn prefetch(&self, offset: u64, bytes: u64) {
        // An error shows up when the range is read.
        let advice = rustix::fs::Advice::WillNeed;
        let _ = rustix::fs::fadvise(&self.cached, offset, NonZeroU64::new(bytes), advice);
    }

    fn lock_shared(&self) -> io::Result<()> {
        self.cached.try_lock_shared().map_err(io::Error::from)
    }

    fn try_lock_exclusive(&self) -> io::Result<bool> {
        if self.cached.metadata()?.nlink() > 1 {
            // The file has a second name, perhaps as a backup, so it must not be recycled.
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

#[cfg(test)]
mod tests;
