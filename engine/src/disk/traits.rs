//! The traits between the engine and a disk.
//!
//! Every implementation gives these guarantees:
//!  - Bytes are durable after `write_durable_at`, after a completion without an error, or after
//!    `sync`.
//!  - Names are durable after `sync_directory`. `rename` replaces its target or does nothing.
//!  - An error of a write or sync is final, except a write that finds the disk full. An
//!    implementation retries a call only if a signal interrupted it, or if the kernel rejected one
//!    of its flags. A short write is completed or becomes an error.
//!  - Symbolic links are not followed, and only regular files are opened.
//!
//! After a final error, the operation must not be retried.

use std::any::Any;
use std::fmt;
use std::io;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use super::{ALIGNMENT, Aligned, Shared};

/// What a directory entry is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A regular file of this many bytes.
    File(u64),
    /// A directory, link, pipe, socket or device.
    Other,
}

/// An entry of the directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The name. Names that are not UTF-8 contain replacement characters, so they never match a
    /// name of the engine.
    pub name: String,
    /// Its kind, and the length of a file.
    pub kind: EntryKind,
}

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// For reading only.
    Read,
    /// For reading and writing.
    Write,
}

/// The size and the free space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// What an unprivileged process can still write.
    pub free_bytes: u64,
    /// The size of the file system.
    pub total_bytes: u64,
}

/// What a file has in common with other files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sharing {
    /// The size of the blocks that a reflink or a snapshot also has.
    pub shared_bytes: u64,
    /// Whether the file has another hard link.
    pub has_other_name: bool,
}

/// One directory on one disk, with the clocks and the random source of its machine.
pub trait Disk: fmt::Debug + Send + Sync {
    /// Takes the lock that allows one writer per directory. It is held until the returned value is
    /// dropped. The kernel releases it when the process dies.
    ///
    /// # Errors
    /// `WouldBlock` if another process or handle holds it.
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>>;

    /// Whether a process holds the writer's lock at this moment.
    ///
    /// # Errors
    /// The lock file could not be opened or locked.
    fn is_locked(&self) -> io::Result<bool>;

    /// Every entry of the directory, in no particular order. The lock file and the directory for
    /// the application are left out.
    ///
    /// # Errors
    /// The directory could not be listed.
    fn list(&self) -> io::Result<Vec<Entry>>;

    /// The entries of [`Disk::list`] whose names are wanted, without a `stat` of the others.
    ///
    /// # Errors
    /// The directory could not be listed.
    fn list_matching(&self, is_wanted: &dyn Fn(&str) -> bool) -> io::Result<Vec<Entry>> {
        let mut entries = self.list()?;
        entries.retain(|entry| is_wanted(&entry.name));
        Ok(entries)
    }

    /// The names of [`Disk::list`], without a `stat` of each file, which takes most of the time in
    /// a log with many segments. The result may contain names that are not files of a log.
    ///
    /// # Errors
    /// The directory could not be listed.
    fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.list()?.into_iter().map(|entry| entry.name).collect())
    }

    /// Creates a file of `bytes` zeros and opens it for writing.
    ///
    /// # Errors
    /// `AlreadyExists`, `StorageFull`, or another I/O error.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens a file.
    ///
    /// # Errors
    /// `NotFound`, `InvalidInput` if it is not a regular file, or another I/O error.
    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn DiskFile>>;

    /// Waits for writes that a dead process left in the kernel: they can continue after its lock is
    /// free. Does nothing if the disk cannot wait for them.
    fn wait_for_writes(&self, _name: &str) {}

    /// Renames a file, replacing any existing file named `to`.
    ///
    /// # Errors
    /// The file could not be renamed.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Creates the hard link `other` to a file. `other` must not exist. The default is
    /// [`Unsupported`](io::ErrorKind::Unsupported), as on some file systems; callers then copy the
    /// file.
    ///
    /// # Errors
    /// The link could not be created.
    fn link(&self, _name: &str, _other: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Unlinks a file.
    ///
    /// # Errors
    /// The file could not be removed.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all earlier creations, renames and removals durable.
    ///
    /// # Errors
    /// An error is final, as for a sync of a file.
    fn sync_directory(&self) -> io::Result<()>;

    /// Makes the directory's own entry durable, by syncing its parent. Does nothing if
    /// there is no parent directory, or if it cannot be synced by this user or on this file system.
    ///
    /// # Errors
    /// The parent directory could not be synced.
    fn sync_own_name(&self) -> io::Result<()> {
        Ok(())
    }

    /// Whether the path of the directory still refers to it. False if the directory was removed,
    /// moved or replaced, for example by a mount. Also true if the check is not possible.
    fn is_in_place(&self) -> bool {
        true
    }

    /// The size and the free space of the file system. `None` if they are unknown.
    fn space(&self) -> Option<DiskSpace> {
        None
    }

    /// What a file is known to share. Nothing if the file system does not tell.
    fn sharing(&self, _name: &str) -> Sharing {
        Sharing::default()
    }

    /// Identifies the file system on this machine. Logs with the same ID share its free space.
    fn file_system_id(&self) -> Option<u64> {
        None
    }

    /// Whether `name` still refers to `file`, which was opened through this disk under that name.
    /// Also true if the check is not possible.
    fn has_file(&self, _name: &str, _file: &dyn DiskFile) -> bool {
        true
    }

    /// A queue for durable writes, several of which can be in flight. A log with threads drops its
    /// queue while it is idle. After an error it uses [`DiskFile::write_durable_at`] instead.
    ///
    /// # Errors
    /// The queue could not be created.
    fn write_queue(&self) -> io::Result<Box<dyn WriteQueue>>;

    /// Measures on `file` which method of durable writes is faster, and uses it from then on. A
    /// disk with only one method measures nothing. Writes only zeros, and only within the first
    /// `bytes` bytes.
    ///
    /// # Errors
    /// The first failed write or sync.
    fn self_test(&self, file: &dyn DiskFile, bytes: u64) -> io::Result<()>;

    /// Milliseconds since 1970, by the wall clock, which may jump.
    fn now_ms(&self) -> u64;

    /// Milliseconds on a monotonic clock. Only differences are meaningful.
    fn elapsed_ms(&self) -> u64 {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Like [`Disk::elapsed_ms`], without most of the time for which the process was paused.
    /// Timeouts of disk operations use this clock.
    fn running_ms(&self) -> u64 {
        self.elapsed_ms()
    }

    /// Sleeps for `time`, as measured by [`Disk::elapsed_ms`]. A disk with a simulated clock
    /// overrides both methods.
    fn pause(&self, time: Duration) {
        crate::sync::pause(time);
    }

    /// A new random id.
    ///
    /// # Errors
    /// The random source failed.
    fn random_id(&self) -> io::Result<u128>;

    /// The path of the directory, for messages.
    fn describe(&self) -> String;

    /// The name of the backend in use (`io_uring`, `blocking`, `portable`, `sim`), for messages.
    /// A log on `sim` shares no cache with other logs, so that a simulation is repeatable.
    fn backend_name(&self) -> &'static str;

    /// Why the preferred backend is not in use. Empty if it is.
    fn backend_reason(&self) -> &str {
        ""
    }
}

/// One open file. The default methods suit a read-only file that no other process shares.
#[expect(clippy::len_without_is_empty, reason = "a file is not a collection")]
pub trait DiskFile: fmt::Debug + Send + Sync {
    /// The concrete type, for the write queue of the same disk.
    fn as_any(&self) -> &dyn Any;

    /// Length in bytes.
    ///
    /// # Errors
    /// `stat` failed.
    fn len(&self) -> io::Result<u64>;

    /// Reads through the page cache. Returns fewer bytes than requested only at the end of the
    /// file.
    ///
    /// # Errors
    /// The read failed.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Reads from the medium, bypassing the page cache if the file system supports that. `offset`
    /// and the length of `bytes` are whole blocks. Returns fewer bytes than requested only at the
    /// end of the file.
    ///
    /// # Errors
    /// The read failed.
    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize>;

    /// Whether [`DiskFile::read_direct_at`] always reads the medium. If not, it may return bytes
    /// that a failed write-back left in the page cache, and they look durable.
    fn reads_medium(&self) -> bool {
        true
    }

    /// The smallest direct read: the logical block size of the disk, 4096 bytes on some drives.
    fn direct_block_bytes(&self) -> usize {
        ALIGNMENT
    }

    /// Whether a read may return an old copy of the file: the file system mirrors it on several
    /// devices, without checksums that show which copy is current. Opening the log replaces such
    /// files.
    fn may_read_old_copies(&self) -> bool {
        false
    }

    /// Whether the file system has allocated space for the whole file. If not, a write may find the
    /// disk full.
    fn is_preallocated(&self) -> bool {
        true
    }

    /// Writes whole blocks and returns when they are durable.
    ///
    /// # Errors
    /// `StorageFull` or `QuotaExceeded` if there is no space for some of the blocks. Others may be
    /// stored, and the write may be retried. After any other error the bytes on the medium are
    /// unknown, and the file must not be written again. The default is `Unsupported`, for files
    /// that are only read.
    fn write_durable_at(&self, _bytes: &[u8], _offset: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Writes whole blocks, durable only after [`DiskFile::sync`]. `bytes` is aligned memory.
    ///
    /// # Errors
    /// As [`DiskFile::write_durable_at`].
    fn write_at(&self, _bytes: &[u8], _offset: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// Any error is final: the sync must not be retried.
    fn sync(&self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Shortens the file, or lengthens it and allocates the space. The next sync makes that
    /// durable.
    ///
    /// # Errors
    /// `StorageFull`, after which the file may have grown in part, or another I/O error.
    fn resize(&self, _bytes: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Starts reading a range into the page cache, ahead of its use. Errors are ignored. The
    /// default does nothing.
    fn prefetch(&self, _offset: u64, _bytes: u64) {}

    /// Takes a shared lock, which keeps the file from being recycled as a new segment. The lock is
    /// held until the file is closed or unlocked.
    ///
    /// # Errors
    /// `WouldBlock` if the file is being recycled, or another I/O error.
    fn lock_shared(&self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Takes the exclusive lock if no reader holds a shared lock and the file has no other hard
    /// link. Returns whether it was taken. Until [`DiskFile::unlock`], readers cannot lock the
    /// file.
    ///
    /// # Errors
    /// The lock call failed.
    fn try_lock_exclusive(&self) -> io::Result<bool> {
        Ok(false)
    }

    /// Takes the exclusive lock, even if the file has another hard link. Returns whether it was
    /// taken.
    ///
    /// # Errors
    /// The lock call failed.
    fn try_lock(&self) -> io::Result<bool> {
        self.try_lock_exclusive()
    }

    /// Releases the lock of this handle.
    ///
    /// # Errors
    /// The unlock call failed.
    fn unlock(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Durable writes in flight. One thread uses the queue; any thread may use its [`Waker`].
pub trait WriteQueue: Send {
    /// Starts a write. Writes complete in any order.
    ///
    /// # Errors
    /// The write was not started: no bytes were written, and no completion follows.
    fn submit(&mut self, write: Write) -> io::Result<()>;

    /// Whether [`WriteQueue::submit`] may block on the disk. If so, the caller reports earlier
    /// completions before it submits. Otherwise it submits first, which keeps the disk busy.
    fn submit_waits(&self) -> bool {
        true
    }

    /// Waits for a completion, the waker or the timeout, and appends the completed writes to
    /// `completions`.
    ///
    /// # Errors
    /// The queue itself failed: the result of every write in flight is unknown.
    fn wait(
        &mut self,
        completions: &mut Vec<Completion>,
        timeout: Option<Duration>,
    ) -> io::Result<()>;

    /// The waker that ends a [`WriteQueue::wait`] from another thread.
    fn waker(&self) -> Arc<dyn Waker>;

    /// How many writes are worth having in flight at once.
    fn depth(&self) -> usize;
}

/// Ends a wait from another thread.
pub trait Waker: Send + Sync {
    /// Interrupts the current wait. If no thread is waiting, the next wait returns immediately.
    fn wake(&self);
}

/// A write that must survive a power cut before its completion is reported.
#[derive(Clone, Debug)]
pub struct Write {
    /// Chosen by the caller and returned in the completion.
    pub id: u64,
    /// The file to write to.
    pub file: Arc<dyn DiskFile>,
    /// Offset in the file; a multiple of the block size.
    pub offset: u64,
    /// The bytes to write: whole blocks, aligned to [`super::ALIGNMENT`].
    pub bytes: Shared,
}

/// The result of a [`Write`].
#[derive(Debug)]
pub struct Completion {
    /// The id of the write.
    pub id: u64,
    /// `Ok` if every byte is durable. After an error the bytes on the medium are unknown.
    pub result: io::Result<()>,
}
