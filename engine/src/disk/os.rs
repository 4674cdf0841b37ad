//! The real disk: one directory, accessed by system calls.
//!
//! On Linux it uses O_DIRECT if the file system supports it, chooses between io_uring and blocking
//! calls, and measures which method of durable writes is faster. The *portable driver* does none of
//! that: it writes through the page cache, and then syncs. It is the only driver on macOS and
//! Windows. `unix` and `windows` hold the calls that differ between the systems.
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
//!  OS-6. A lock ends when the process that took it drops it, even if a child has a copy of the
//!      descriptor. The exception is a child that was forked while `lock` ran: on Linux it holds
//!      the lock file until it execs or ends. A drop in a forked child releases nothing. Tests:
//!      `a_dropped_lock_ends_although_its_descriptor_has_a_copy`,
//!      `a_forked_child_changes_nothing_and_does_not_hang`.

mod descriptor;
#[cfg_attr(not(target_os = "linux"), path = "os/no_direct.rs")]
mod direct;
mod file;
mod locked_file;
mod self_test;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;
#[cfg(target_os = "linux")]
mod writer_lock;

pub(crate) use descriptor::into_reopen_error;
pub(super) use file::OsFile;
#[cfg(all(target_os = "linux", feature = "uring"))]
pub(super) use file::into_fatal_sync_error;
pub(crate) use file::{close_cached_descriptor, close_until_used};
pub use self_test::DurableWrite;
pub use system::{disk_space, free_bytes, sync_directory};
#[cfg(unix)]
use unix as system;
#[cfg(windows)]
use windows as system;

use std::any::Any;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use super::backend::{Backend, BackendChoice, BlockingQueue, choose_backend, new_uring_queue};
use super::filesystem::{choose_copy_on_write, shared_bytes};
use super::running::running_ms;
use super::{
    ALIGNMENT, Access, Aligned, Disk, DiskFile, DiskSpace, Entry, EntryKind, Sharing, WriteQueue,
};
use system::Directory;

/// A subdirectory for the application, which the engine ignores. Servers keep their coordination
/// state there.
pub const CONTROL_DIRECTORY: &str = "control";
/// A subdirectory that the engine ignores, for the directories of further logs: `logs/2` and so on.
pub const LOGS_DIRECTORY: &str = "logs";
const UNLISTED_DIRECTORIES: [&str; 4] = [".", "..", CONTROL_DIRECTORY, LOGS_DIRECTORY];
const LOCK_NAME: &str = "lock";

impl DurableWrite {
    fn from_flag(write_then_sync: &AtomicBool) -> DurableWrite {
        let then_sync = write_then_sync.load(Ordering::Relaxed);
        if then_sync { DurableWrite::WriteThenSync } else { DurableWrite::Dsync }
    }
}

/// Properties of the machine, probed when the disk is opened.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Probe {
    /// The queue in use.
    backend: Backend,
    /// Why io_uring is not in use. Empty if it is, or if blocking calls were requested.
    backend_reason: String,
}

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OpenMode {
    Read,
    Write,
    /// For reading and writing. The file must not exist.
    CreateNew,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LockMode {
    Shared,
    Exclusive,
}

/// What a name in the directory refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileKind {
    /// A regular file of this many bytes.
    File(u64),
    Directory,
    Other,
}

/// Which system calls a disk uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Driver {
    Linux(BackendChoice),
    Portable,
}

/// One directory of this machine.
#[derive(Debug)]
pub struct OsDisk {
    path: PathBuf,
    /// The path as it was given, with symbolic links unresolved. The next open will use this path,
    /// so `is_in_place` checks it.
    given_path: PathBuf,
    directory: Arc<Directory>,
    driver: Driver,
    probe: Probe,
    /// Whether the file system is known to honour `RWF_DSYNC`.
    supports_dsync: bool,
    /// The first error in creating an io_uring, although the probe found that it is available.
    ring_failure: OnceLock<String>,
    /// Whether creating the io_uring failed for the newest queue. An idle log drops its queue and
    /// later creates another, so this can change.
    lacks_ring: AtomicBool,
    /// True for `DurableWrite::WriteThenSync`. Shared with every open file.
    write_then_sync: Arc<AtomicBool>,
}

impl OsDisk {
    /// Opens a directory. With `create`, a missing directory is created durably. On macOS and
    /// Windows, the disk uses the portable driver.
    ///
    /// # Errors
    /// `Unsupported` if io_uring is required but not available, or an error of opening the
    /// directory.
    pub fn open(path: &Path, create: bool, choice: BackendChoice) -> io::Result<OsDisk> {
        if direct::IS_AVAILABLE {
            OsDisk::open_with(path, create, Driver::Linux(choice))
        } else if choice == BackendChoice::Uring {
            Err(io::Error::new(io::ErrorKind::Unsupported, "io_uring is available only on Linux"))
        } else {
            OsDisk::open_portable(path, create)
        }
    }

    /// Like [`OsDisk::open`], with the portable driver also on Linux: blocking writes through the
    /// page cache, each followed by a sync.
    ///
    /// # Errors
    /// The directory could not be created or opened.
    pub fn open_portable(path: &Path, create: bool) -> io::Result<OsDisk> {
        OsDisk::open_with(path, create, Driver::Portable)
    }

    fn open_with(path: &Path, create: bool, driver: Driver) -> io::Result<OsDisk> {
        if create && !path.exists() {
            create_directory(path)?;
        }

        let given_path = std::path::absolute(path)?;
        let path = path.canonicalize()?;
        let directory = Arc::new(Directory::open(&path)?);

        let (backend, backend_reason) = match driver {
            Driver::Linux(choice) => choose_backend(choice)?,
            Driver::Portable => (Backend::Blocking, String::new()),
        };
        let supports_dsync = driver != Driver::Portable && direct::supports_dsync(&directory);
        Ok(OsDisk {
            path,
            given_path,
            directory,
            driver,
            probe: Probe { backend, backend_reason },
            supports_dsync,
            ring_failure: OnceLock::new(),
            lacks_ring: AtomicBool::new(false),
            write_then_sync: Arc::new(AtomicBool::new(!supports_dsync)),
        })
    }

    /// The method of durable writes in use.
    #[must_use]
    pub fn durable_write(&self) -> DurableWrite {
        DurableWrite::from_flag(&self.write_then_sync)
    }

    /// Sets the method of durable writes, whatever the file system supports. A later self-test can
    /// change it. The portable driver always writes and then syncs.
    pub(crate) fn set_durable_write(&self, durable_write: DurableWrite) {
        let write_then_sync =
            durable_write == DurableWrite::WriteThenSync || self.driver == Driver::Portable;
        self.write_then_sync.store(write_then_sync, Ordering::Relaxed);
    }

    fn open_file(&self, name: &str, mode: OpenMode) -> io::Result<OsFile> {
        let cached = self.directory.open_file(name, mode)?;
        let direct = match self.driver {
            Driver::Linux(_) => direct::open(&self.directory, name, mode)?,
            Driver::Portable => None,
        };
        Ok(OsFile::new(&self.directory, cached, direct, mode, Arc::clone(&self.write_then_sync)))
    }

    /// Returns `ring`, or a blocking queue if the ring could not be created and falling back is
    /// allowed.
    fn ring_or_fallback_queue(
        &self,
        ring: io::Result<Box<dyn WriteQueue>>,
    ) -> io::Result<Box<dyn WriteQueue>> {
        self.lacks_ring.store(ring.is_err(), Ordering::Relaxed);
        if let Err(error) = &ring {
            let _ = self.ring_failure.set(format!("io_uring is not available: {error}"));
        }
        match ring {
            Err(_) if self.driver != Driver::Linux(BackendChoice::Uring) => {
                Ok(Box::new(BlockingQueue::default()))
            }
            ring => ring,
        }
    }

    /// Why the newest queue has no ring although the probe found io_uring.
    fn current_ring_failure(&self) -> Option<&String> {
        self.ring_failure.get().filter(|_| self.lacks_ring.load(Ordering::Relaxed))
    }
}

/// Fails unless the file is a regular one (OS-3).
fn require_regular_file(file: &File) -> io::Result<()> {
    if file.metadata()?.is_file() {
        Ok(())
    } else {
        Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"))
    }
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
                let text =
                    format!("{} is a symbolic link whose target does not exist", path.display());
                return Err(io::Error::new(io::ErrorKind::NotFound, text));
            }
            other => other?,
        }
        let parent = path.parent().filter(|p| !p.as_os_str().is_empty());
        sync_directory(parent.unwrap_or(Path::new(".")))?;
    }
    Ok(())
}

impl Disk for OsDisk {
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.directory.lock()
    }

    fn is_locked(&self) -> io::Result<bool> {
        self.directory.is_locked()
    }

    fn list(&self) -> io::Result<Vec<Entry>> {
        self.list_matching(&|_| true)
    }

    fn list_matching(&self, is_wanted: &dyn Fn(&str) -> bool) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for raw_name in self.directory.names()? {
            let name = raw_name.to_string_lossy().into_owned();
            if !is_wanted(&name) {
                continue;
            }
            let kind = match self.directory.kind_of(&raw_name) {
                Ok(FileKind::File(bytes)) => EntryKind::File(bytes),
                Ok(FileKind::Directory) if UNLISTED_DIRECTORIES.contains(&&*name) => continue,
                Ok(FileKind::Directory | FileKind::Other) => EntryKind::Other,
                // Removed since it was listed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            if name != LOCK_NAME {
                entries.push(Entry { name, kind });
            }
        }
        Ok(entries)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let names = self.directory.names()?;
        Ok(names.iter().map(|name| name.to_string_lossy().into_owned()).collect())
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.open_file(name, OpenMode::CreateNew)?;
        let writer = file.writer()?;
        choose_copy_on_write(&writer);
        if bytes > 0
            && let Err(error) = system::allocate(&writer, 0..bytes)
        {
            // Best effort: the file has a temporary name, so opening the log ignores it.
            let _ = self.remove(name);
            return Err(error);
        }
        Ok(Arc::new(file))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let mode = if access == Access::Write { OpenMode::Write } else { OpenMode::Read };
        Ok(Arc::new(self.open_file(name, mode)?))
    }

    /// Waits even if this disk has the portable driver: the dead process may have used direct I/O.
    fn wait_for_writes(&self, name: &str) {
        direct::wait_for_writes(&self.directory, name);
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.directory.rename(from, to)
    }

    fn link(&self, name: &str, other: &str) -> io::Result<()> {
        self.directory.link(name, other)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.directory.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.directory.sync()
    }

    fn sync_own_name(&self) -> io::Result<()> {
        self.directory.sync_parent()
    }

    fn space(&self) -> Option<DiskSpace> {
        // Some FUSE file systems report only zeros.
        disk_space(&self.path).ok().filter(|space| space.total_bytes > 0)
    }

    fn sharing(&self, name: &str) -> Sharing {
        let Ok(file) = self.directory.open_file(name, OpenMode::Read) else {
            return Sharing::default();
        };
        Sharing {
            shared_bytes: shared_bytes(&file).unwrap_or(0),
            has_other_name: system::link_count(&file).is_ok_and(|count| count > 1),
        }
    }

    fn file_system_id(&self) -> Option<u64> {
        self.directory.device()
    }

    fn is_in_place(&self) -> bool {
        self.directory.is_at(&self.given_path)
    }

    fn has_file(&self, name: &str, file: &dyn DiskFile) -> bool {
        let file = file.as_any().downcast_ref::<OsFile>();
        // A file from another kind of disk cannot be checked, so it counts as present.
        file.is_none_or(|file| file.descriptor.has_name(&self.directory, name))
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

        // Each write goes to the next block.
        let zeros = Aligned::zeroed(ALIGNMENT);
        let block_bytes = u64::try_from(ALIGNMENT).expect("ALIGNMENT fits in u64");
        let mut offset = 0;
        let method = self_test::choose(|method| {
            self.set_durable_write(method);
            let start = Instant::now();
            file.write_durable_at(&zeros, offset % bytes)?;
            offset += block_bytes;
            Ok(start.elapsed())
        })?;
        self.set_durable_write(method);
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
        getrandom::fill(&mut bytes)?;
        Ok(u128::from_le_bytes(bytes))
    }

    fn describe(&self) -> String {
        self.path.display().to_string()
    }

    fn backend_name(&self) -> &'static str {
        match self.probe.backend {
            Backend::Uring if self.current_ring_failure().is_none() => "io_uring",
            _ if self.driver == Driver::Portable => "portable",
            _ => "blocking",
        }
    }

    fn backend_reason(&self) -> &str {
        self.current_ring_failure().unwrap_or(&self.probe.backend_reason)
    }
}

#[cfg(test)]
mod tests;
