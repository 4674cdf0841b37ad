//! Directories, files and locks on Linux and macOS. `windows` has the same items.
//!
//! On macOS, `fsync` leaves data in the cache of the drive. `File::sync_all` and `File::sync_data`
//! use `F_FULLFSYNC` there, so every sync in this file goes through one of them.

use std::any::Any;
use std::ffi::{OsStr, OsString};
use std::fs::{File, TryLockError};
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use rustix::fs::{AtFlags, Dir, FallocateFlags, FileType, Mode, OFlags, Stat, fstat, stat, statat};
use rustix::io::{Errno, retry_on_intr};

use super::locked_file::LockedFile;
#[cfg(target_os = "linux")]
use super::writer_lock;
use super::{FileKind, LOCK_NAME, LockMode, OpenMode, require_regular_file};
use crate::disk::error_codes::NoInodes;
use crate::disk::filesystem::check_locks;
use crate::disk::{DiskSpace, Process};

/// Maximum number of `fallocate` attempts. On some file systems a signal interrupts it and undoes
/// its work.
const ALLOCATE_TRIES: u32 = 4;
/// The unit in which `stat` counts the allocated space, on every file system.
const STAT_BLOCK_BYTES: u64 = 512;
/// The most permissive mode of a new file: 640.
const FILE_MODE: Mode = Mode::RUSR.union(Mode::WUSR).union(Mode::RGRP);
/// The errors of a call that the file system does not implement. The first two differ on macOS.
const UNSUPPORTED: [Errno; 3] = [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NOSYS];

/// An open directory. Names are resolved through its descriptor (OS-5).
#[derive(Debug)]
pub(super) struct Directory {
    file: File,
    /// The root directory of the process at open, to detect a `chroot`.
    root: Option<FileId>,
}

impl Directory {
    pub(super) fn open(path: &Path) -> io::Result<Directory> {
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let file = retry_on_intr(|| rustix::fs::open(path, flags, Mode::empty()))?;
        Ok(Directory { file: file.into(), root: root_id() })
    }

    #[cfg(target_os = "linux")]
    pub(super) fn as_file(&self) -> &File {
        &self.file
    }

    /// Opens this directory once more. The result shares no lock with other descriptors.
    pub(super) fn open_again(&self) -> io::Result<File> {
        self.open_at(".", OFlags::DIRECTORY)
    }

    /// Opens a regular file (OS-3).
    pub(super) fn open_file(&self, name: &str, mode: OpenMode) -> io::Result<File> {
        self.open_regular_file(name, flags_for(mode))
    }

    /// Like `open_file`, with any flags of open(2).
    pub(super) fn open_regular_file(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let file = self.open_at(name, flags)?;
        require_regular_file(&file)?;

        // With `O_NONBLOCK`, writes from io_uring fail on devices without non-blocking writes
        // (zram, dm-crypt) before Linux 6.4.
        let flags = rustix::fs::fcntl_getfl(&file)?;
        rustix::fs::fcntl_setfl(&file, flags.difference(OFlags::NONBLOCK))?;
        Ok(file)
    }

    fn open_at(&self, name: &str, flags: OFlags) -> io::Result<File> {
        // `NONBLOCK` keeps the call from hanging if the name is a FIFO.
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let mode = if flags.contains(OFlags::CREATE) { self.mode_for(name) } else { Mode::empty() };
        match retry_on_intr(|| rustix::fs::openat(&self.file, name, flags, mode)) {
            Err(Errno::NOSPC) if self.lacks_inodes() => {
                Err(io::Error::new(io::ErrorKind::StorageFull, NoInodes))
            }
            opened => Ok(opened?.into()),
        }
    }

    /// The permissions of a new file, which may hold a copy of other files' data. Group and others
    /// get no more than on the lock file, which is as old as the log, or on a file whose name this
    /// one extends, as `x.seg.tmp` extends `x.seg`.
    fn mode_for(&self, name: &str) -> Mode {
        let originals = name.match_indices('.').map(|(end, _)| &name[..end]);
        let mut mode = FILE_MODE;
        for model in originals.chain([LOCK_NAME]) {
            if let Ok(status) = statat(&self.file, model, AtFlags::empty()) {
                mode &= Mode::from_raw_mode(status.st_mode) | Mode::RWXU;
            }
        }
        mode
    }

    /// Whether no inode is free. A file system without a limit, such as btrfs, reports a total of
    /// 0.
    fn lacks_inodes(&self) -> bool {
        rustix::fs::fstatvfs(&self.file).is_ok_and(|found| found.f_files > 0 && found.f_favail == 0)
    }

    fn open_lock_file(&self, flags: OFlags) -> io::Result<File> {
        let file = self.open_at(LOCK_NAME, flags)?;
        if file.metadata()?.is_file() {
            Ok(file)
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidInput, "the lock file is not a regular file"))
        }
    }

    /// Takes the writer's lock, which is held until the returned value is dropped.
    pub(super) fn lock(self: &Arc<Self>) -> io::Result<Box<dyn Any + Send + Sync>> {
        check_locks(&self.file)?;
        let file = self.open_lock_file(OFlags::RDWR | OFlags::CREATE)?;
        let file =
            LockedFile::try_new(file, LockMode::Exclusive)?.ok_or(io::ErrorKind::WouldBlock)?;

        // If the lock file is removed while it is held, the lock on the directory still excludes a
        // second writer.
        match LockedFile::try_new(self.open_again()?, LockMode::Exclusive) {
            #[cfg(target_os = "linux")]
            Ok(Some(directory)) => Ok(writer_lock::hold(self, directory, file)),
            #[cfg(not(target_os = "linux"))]
            Ok(Some(directory)) => Ok(Box::new((directory, file))),
            Ok(None) => Err(io::ErrorKind::WouldBlock.into()),
            // If the file system cannot lock a directory, the lock file has to suffice.
            Err(_) => Ok(Box::new(file)),
        }
    }

    pub(super) fn is_locked(&self) -> io::Result<bool> {
        // A shared lock, so that two readers that check at once do not mistake each other for a
        // writer.
        if matches!(LockedFile::try_new(self.open_again()?, LockMode::Shared), Ok(None)) {
            return Ok(true);
        }

        let file = match self.open_lock_file(OFlags::RDONLY) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            other => other?,
        };
        Ok(LockedFile::try_new(file, LockMode::Shared)?.is_none())
    }

    /// The names of all entries, which may include `.` and `..`.
    pub(super) fn names(&self) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        for entry in Dir::read_from(&self.file)? {
            names.push(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned());
        }
        Ok(names)
    }

    pub(super) fn kind_of(&self, name: &OsStr) -> io::Result<FileKind> {
        let status = statat(&self.file, name, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(match FileType::from_raw_mode(status.st_mode) {
            FileType::RegularFile => FileKind::File(status.st_size.try_into().unwrap_or(0)),
            FileType::Directory => FileKind::Directory,
            _ => FileKind::Other,
        })
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.file, from, &self.file, to)?)
    }

    pub(super) fn link(&self, name: &str, other: &str) -> io::Result<()> {
        Ok(rustix::fs::linkat(&self.file, name, &self.file, other, AtFlags::empty())?)
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(&self.file, name, AtFlags::empty())?)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// Syncs the parent directory. Does nothing if the parent is not readable for this user, is
    /// read-only, or if its file system does not sync directories.
    pub(super) fn sync_parent(&self) -> io::Result<()> {
        let synced = self.open_at("..", OFlags::DIRECTORY).and_then(|parent| parent.sync_all());
        let is_impossible = |errno| {
            [Errno::ACCESS, Errno::PERM, Errno::INVAL, Errno::ROFS].contains(&errno)
                || UNSUPPORTED.contains(&errno)
        };
        match synced {
            Err(error) if Errno::from_io_error(&error).is_some_and(is_impossible) => Ok(()),
            other => other,
        }
    }

    /// Whether `path` refers to this directory. True if that cannot be checked.
    pub(super) fn is_at(&self, path: &Path) -> bool {
        // After a `chroot`, the same path means another directory.
        self.root != root_id() || is_same_file(stat(path), &self.file)
    }

    /// The device of the file system.
    pub(super) fn device(&self) -> Option<u64> {
        self.file.metadata().ok().map(|metadata| metadata.dev())
    }

    /// Whether `name` refers to `file`. True if that cannot be checked.
    pub(super) fn has_file(&self, name: &str, file: &File) -> bool {
        is_same_file(statat(&self.file, name, AtFlags::SYMLINK_NOFOLLOW), file)
    }
}

pub(super) fn flags_for(mode: OpenMode) -> OFlags {
    match mode {
        OpenMode::Read => OFlags::RDONLY,
        OpenMode::Write => OFlags::RDWR,
        OpenMode::CreateNew => OFlags::RDWR | OFlags::CREATE | OFlags::EXCL,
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

/// Whether `found`, the result of a `stat` of a path, is the same file or directory as `file`.
/// Returns true if `stat` failed for another reason than a missing path or a stale handle, because
/// such an error proves nothing.
fn is_same_file(found: rustix::io::Result<Stat>, file: &File) -> bool {
    match (found, fstat(file)) {
        // A removed directory stays reachable through a bind mount, but its link count is 0.
        (Ok(named), Ok(opened)) => {
            opened.st_nlink > 0 && named.st_dev == opened.st_dev && named.st_ino == opened.st_ino
        }
        (Err(Errno::NOENT | Errno::NOTDIR), _) | (_, Err(Errno::STALE)) => false,
        _ => true,
    }
}

/// Makes all earlier creations, renames and removals in a directory durable.
///
/// # Errors
/// The directory could not be opened or synced.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// The bytes that an unprivileged process can still write to the file system of a directory.
///
/// # Errors
/// The directory does not exist, or its file system does not report its size.
pub fn free_bytes(directory: &Path) -> io::Result<u64> {
    Ok(disk_space(directory)?.free_bytes)
}

/// The size and the free space of the file system of a directory.
///
/// # Errors
/// As for [`free_bytes`].
pub fn disk_space(directory: &Path) -> io::Result<DiskSpace> {
    let file_system = rustix::fs::statvfs(directory)?;
    Ok(DiskSpace {
        free_bytes: file_system.f_bavail.saturating_mul(file_system.f_frsize),
        total_bytes: file_system.f_blocks.saturating_mul(file_system.f_frsize),
    })
}

/// Extends a file by this range, and preallocates its space if the file system supports that. On
/// macOS, rustix implements `fallocate` with `F_PREALLOCATE`.
///
/// XFS demands free space for the whole range of the call, also for blocks that the file has.
pub(super) fn allocate(file: &File, added: Range<u64>) -> io::Result<()> {
    for _ in 0..ALLOCATE_TRIES {
        let added_bytes = added.end - added.start;
        match rustix::fs::fallocate(file, FallocateFlags::empty(), added.start, added_bytes) {
            Err(Errno::INTR) => {}
            Err(errno) if UNSUPPORTED.contains(&errno) => break,
            // Some versions of APFS refuse to preallocate a file that was just created.
            Err(Errno::INVAL) if cfg!(target_os = "macos") => break,
            result => return Ok(result?),
        }
    }
    // The file system cannot preallocate, or signals interrupted every try, as they can on tmpfs.
    file.set_len(added.end)
}

pub(super) fn is_preallocated(file: &File) -> bool {
    file.metadata().is_ok_and(|file| file.blocks() * STAT_BLOCK_BYTES >= file.len())
}

/// The number of names (hard links) of a file.
pub(super) fn link_count(file: &File) -> io::Result<u64> {
    Ok(file.metadata()?.nlink())
}

/// One read, which may be short.
pub(super) fn read_at(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    file.read_at(bytes, offset)
}

/// One write, which may be short.
pub(super) fn write_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<usize> {
    file.write_at(bytes, offset)
}

/// Makes the content of a file durable. The file may be open for reading only.
pub(super) fn sync(file: &File, _mode: OpenMode) -> io::Result<()> {
    file.sync_data()
}

/// The advisory lock of one open file. The kernel keeps the mode of flock(2).
#[derive(Debug, Default)]
pub(super) struct FileLock {
    /// The process that first asked for the lock.
    owner: OnceLock<Process>,
}

impl FileLock {
    /// Takes the lock, or changes its mode. Returns false if another handle holds a conflicting
    /// lock.
    pub(super) fn try_lock(&self, file: &File, mode: LockMode) -> io::Result<bool> {
        let process = Process::current()?;
        self.owner.get_or_init(|| process);
        let locked = match mode {
            LockMode::Shared => file.try_lock_shared(),
            LockMode::Exclusive => file.try_lock(),
        };
        match locked {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    pub(super) fn unlock(&self, file: &File) -> io::Result<()> {
        file.unlock()
    }

    /// Prepares for closing the file (OS-6). The close alone releases the lock only with the last
    /// copy of the descriptor, and a child that any thread starts has a copy until its `exec`.
    pub(super) fn release_before_close(&self, file: &File) {
        // An unlock in a forked child would release the lock of the parent.
        if self.owner.get().is_some_and(|owner| owner.is_current()) {
            // After an error, the close releases the lock.
            let _ = self.unlock(file);
        }
    }
}
