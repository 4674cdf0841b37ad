//! The real disk: one directory, accessed by system calls.
//!
//! It uses O_DIRECT if the file system supports it, chooses between io_uring and blocking calls,
//! and measures which method of durable writes is faster.
//!
//! Invariants
//!  OS-1. A file is synced only through the descriptor that wrote it, because a new descriptor does
//!      not report the error of an older write.
//!  OS-2. An error of a write or sync reaches the caller, except an interruption by a signal and an
//!      unsupported `RWF_DSYNC`: then the call is retried. A short write is continued; a write of 0
//!      bytes is an error.
//!  OS-3. Symbolic links are not followed, and only regular files are opened. Test:
//!      `links_are_refused`.
//!  OS-4. `RWF_DSYNC` is used only on file systems that are known to honour it. Test:
//!      `d1_records_are_synced_if_the_disk_ignores_dsync`.
//!  OS-5. Names are resolved in the directory that was opened, even if it was moved since.
//!      `is_in_place` reports the move. Test: `a_moved_directory_stays_the_same_log`.

mod file;

pub(super) use file::OsFile;
#[cfg(all(target_os = "linux", feature = "uring"))]
pub(super) use file::into_fatal_sync_error;

use std::any::Any;
use std::fs::{File, TryLockError};
use std::io;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::{AtFlags, Dir, FallocateFlags, FileType, Mode, OFlags, stat, statat};
use rustix::io::Errno;

use super::backend::{Backend, BackendChoice, BlockingQueue, choose_backend, new_uring_queue};
use super::filesystem::{check_locks, choose_copy_on_write, is_same_file, supports_dsync};
use super::running::running_ms;
use super::{ALIGNMENT, Access, Aligned, Disk, DiskFile, Entry, EntryKind, WriteQueue};

/// A subdirectory for the application, which the engine ignores. Servers keep their coordination
/// state there.
pub const CONTROL_DIRECTORY: &str = "control";
/// A subdirectory that the engine ignores, for the directories of further logs: `logs/2` and so on.
pub const LOGS_DIRECTORY: &str = "logs";
const UNLISTED_DIRECTORIES: [&str; 4] = [".", "..", CONTROL_DIRECTORY, LOGS_DIRECTORY];
const LOCK_NAME: &str = "lock";
/// Rounds of the self-test: enough for a median that ignores one slow flush.
const SELF_TEST_ROUNDS: usize = 5;
/// Maximum number of `fallocate` attempts. On some file systems a signal interrupts it and undoes
/// its work.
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
    fn from_flag(write_then_sync: &AtomicBool) -> DurableWrite {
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
    /// The path as it was given, with symbolic links unresolved. The next open will use this path,
    /// so `is_in_place` checks it.
    given_path: PathBuf,
    /// The root directory of the process at open, to detect a `chroot`. After a `chroot`,
    /// `given_path` no longer refers to the same directory.
    root: Option<FileId>,
    directory: File,
    probe: Probe,
    /// Whether the file system is known to honour `RWF_DSYNC`.
    supports_dsync: bool,
    /// Whether to fall back to blocking calls if a ring cannot be created.
    may_fall_back: bool,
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
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let open = || rustix::fs::open(&path, flags, Mode::empty());
        let directory = File::from(rustix::io::retry_on_intr(open)?);

        let (backend, backend_reason) = choose_backend(choice)?;
        let supports_dsync = supports_dsync(&directory);
        Ok(OsDisk {
            path,
            given_path,
            root,
            directory,
            probe: Probe { backend, backend_reason },
            supports_dsync,
            may_fall_back: choice != BackendChoice::Uring,
            ring_failure: OnceLock::new(),
            write_then_sync: Arc::new(AtomicBool::new(!supports_dsync)),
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
        DurableWrite::from_flag(&self.write_then_sync)
    }

    /// Sets the method of durable writes, whatever the file system supports. A later self-test can
    /// change it.
    pub fn set_durable_write(&self, durable_write: DurableWrite) {
        let write_then_sync = durable_write == DurableWrite::WriteThenSync;
        self.write_then_sync.store(write_then_sync, Ordering::Relaxed);
    }

    fn open_file(&self, name: &str, flags: OFlags) -> io::Result<OsFile> {
        let cached = self.open_at(name, flags)?;
        if !cached.metadata()?.is_file() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
        }

        // The file exists now. Open a second descriptor for direct I/O.
        let flags = flags.difference(OFlags::CREATE | OFlags::EXCL);
        let direct = match self.open_at(name, flags | OFlags::DIRECT) {
            Ok(file) => Some(file),
            // The file system does not support O_DIRECT.
            Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => None,
            Err(error) => return Err(error),
        };
        OsFile::new(cached, direct, Arc::clone(&self.write_then_sync))
    }

    fn open_at(&self, name: &str, flags: OFlags) -> io::Result<File> {
        // `NONBLOCK` keeps the call from hanging if the name is a FIFO.
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let mode = Mode::from_raw_mode(0o640);
        let open = || rustix::fs::openat(&self.directory, name, flags, mode);
        Ok(File::from(rustix::io::retry_on_intr(open)?))
    }

    /// Returns `ring`, or a blocking queue if the ring could not be created and falling back is
    /// allowed.
    fn ring_or_fallback_queue(
        &self,
        ring: io::Result<Box<dyn WriteQueue>>,
    ) -> io::Result<Box<dyn WriteQueue>> {
        match ring {
            Err(error) if self.may_fall_back => {
                let _ = self.ring_failure.set(format!("io_uring is not available: {error}"));
                Ok(Box::new(BlockingQueue::default()))
            }
            ring => ring,
        }
    }

    fn open_lock_file(&self, flags: OFlags) -> io::Result<File> {
        let file = self.open_at(LOCK_NAME, flags)?;
        if file.metadata()?.is_file() {
            Ok(file)
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidInput, "the lock is not a regular file"))
        }
    }
}

/// Identifies a file or directory on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

/// The root directory of this process.
fn root_id() -> Option<FileId> {
    let root = std::fs::metadata("/").ok()?;
    Some(FileId { device: root.dev(), inode: root.ino() })
}

/// Sets the length of a new file, and preallocates its space if the file system supports that.
fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    for _ in 0..ALLOCATE_TRIES {
        match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes) {
            Err(Errno::INTR) => {}
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => break,
            result => return Ok(result?),
        }
    }
    // The file system cannot preallocate, or signals interrupted every try, as they can on tmpfs.
    file.set_len(bytes)
}

fn median(mut nanos: [u128; SELF_TEST_ROUNDS]) -> u128 {
    nanos.sort_unstable();
    nanos[SELF_TEST_ROUNDS / 2]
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
            // Perhaps the disk that the link points to is not mounted.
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
            // If the file system cannot lock a directory, the lock file has to suffice.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(Box::new((file, directory))),
        }
    }

    fn is_locked(&self) -> io::Result<bool> {
        // A shared lock, so that two readers that check at once do not mistake each other for a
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
            let status = match statat(&self.directory, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)
            {
                // Removed since it was listed.
                Err(Errno::NOENT) => continue,
                other => other?,
            };
            let kind = match FileType::from_raw_mode(status.st_mode) {
                FileType::Directory if UNLISTED_DIRECTORIES.contains(&&*name) => continue,
                FileType::RegularFile => EntryKind::File(status.st_size.try_into().unwrap_or(0)),
                _ => EntryKind::Other,
            };
            if name != LOCK_NAME {
                entries.push(Entry { name, kind });
            }
        }
        Ok(entries)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in Dir::read_from(&self.directory)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        Ok(names)
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.open_file(name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
        choose_copy_on_write(file.cached());
        if let Err(error) = allocate(file.cached(), bytes) {
            // Best effort: the file has a temporary name, so opening the log ignores it.
            let _ = self.remove(name);
            return Err(error);
        }
        Ok(Arc::new(file))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let flags = if access == Access::Write { OFlags::RDWR } else { OFlags::RDONLY };
        Ok(Arc::new(self.open_file(name, flags)?))
    }

    /// `fallocate` changes nothing in a range that is allocated, but it first waits for direct
    /// writes in flight. On ext4 and XFS it waits for all writes to the file (`inode_dio_wait`),
    /// and on btrfs for those to the range.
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
        Ok(rustix::fs::linkat(&self.directory, name, &self.directory, other, AtFlags::empty())?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(&self.directory, name, AtFlags::empty())?)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.directory.sync_all()
    }

    fn sync_own_name(&self) -> io::Result<()> {
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let parent = rustix::fs::openat(&self.directory, "..", flags, Mode::empty());
        match parent.and_then(rustix::fs::fsync) {
            // The parent is not readable for this user, is read-only, or its file system does not
            // sync directories.
            Err(Errno::ACCESS | Errno::INVAL | Errno::ROFS) => Ok(()),
            other => Ok(other?),
        }
    }

    fn is_in_place(&self) -> bool {
        // After a `chroot`, the path cannot be checked.
        self.root != root_id() || is_same_file(stat(&self.given_path), &self.directory)
    }

    fn has_file(&self, name: &str, file: &dyn DiskFile) -> bool {
        let found = statat(&self.directory, name, AtFlags::SYMLINK_NOFOLLOW);
        let file = file.as_any().downcast_ref::<OsFile>();
        // A file from another kind of disk cannot be checked, so it counts as present.
        file.is_none_or(|file| is_same_file(found, file.cached()))
    }

    fn write_queue(&self) -> io::Result<Box<dyn WriteQueue>> {
        if self.probe.backend == Backend::Blocking {
            return Ok(Box::new(BlockingQueue::default()));
        }
        self.ring_or_fallback_queue(new_uring_queue())
    }

    fn self_test(&self, file: &dyn DiskFile, bytes: u64) -> io::Result<()> {
        if !self.supports_dsync {
            return Ok(());
        }

        // The two methods alternate, and each write goes to the next block.
        let zeros = Aligned::zeroed(ALIGNMENT);
        let block_bytes = u64::try_from(ALIGNMENT).expect("ALIGNMENT fits in u64");
        let mut offset = 0;
        let mut measure = |method| -> io::Result<u128> {
            self.set_durable_write(method);
            let start = Instant::now();
            file.write_durable_at(&zeros, offset % bytes)?;
            offset += block_bytes;
            Ok(start.elapsed().as_nanos())
        };
        let mut dsync_nanos = [0; SELF_TEST_ROUNDS];
        let mut then_sync_nanos = [0; SELF_TEST_ROUNDS];
        for round in 0..SELF_TEST_ROUNDS {
            dsync_nanos[round] = measure(DurableWrite::Dsync)?;
            then_sync_nanos[round] = measure(DurableWrite::WriteThenSync)?;
        }

        // Write-then-sync must be at least 25% faster to be chosen. With io_uring its second
        // request costs another 15 to 30 µs, and a measurement of so few writes varies by about
        // 10%.
        let is_write_then_sync_faster = median(then_sync_nanos) * 4 < median(dsync_nanos) * 3;
        self.write_then_sync.store(is_write_then_sync_faster, Ordering::Relaxed);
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

#[cfg(test)]
mod tests;
