//! Directories and files on Windows. `unix` has the same items.
//!
//! Windows differs from Unix in four ways:
//!  - Names are resolved by path. The writer keeps its lock file open without `FILE_SHARE_DELETE`,
//!    so neither that file nor any directory above it can be moved or removed meanwhile (OS-5).
//!  - `FlushFileBuffers`, which `File::sync_all` calls, needs a handle with write access. That
//!    holds for directories too.
//!  - A file can be replaced or removed while it is open only with the POSIX semantics of NTFS,
//!    which the standard library uses since Windows 10.
//!  - Locks block reads and writes: see `lock`.
#![allow(unsafe_code)]

mod lock;

pub(super) use lock::FileLock;

use std::any::Any;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::windows::ffi::OsStrExt;
use std::os::windows::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::os::windows::io::{AsRawHandle, FromRawHandle};
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::time::Duration;

use windows_sys::Win32::Foundation::{
    ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION, GENERIC_WRITE, INVALID_HANDLE_VALUE,
};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, FILE_ADD_SUBDIRECTORY, FILE_ATTRIBUTE_REPARSE_POINT,
    FILE_FLAG_BACKUP_SEMANTICS, FILE_FLAG_OPEN_REPARSE_POINT, FILE_SHARE_DELETE, FILE_SHARE_READ,
    FILE_SHARE_WRITE, GetDiskFreeSpaceExW, GetFileInformationByHandle, ReOpenFile,
};

use super::locked_file::LockedFile;
use super::{FileKind, LOCK_NAME, LockMode, OpenMode, require_regular_file};
use crate::disk::DiskSpace;

/// Opens a symbolic link itself instead of its target, and allows opening a directory.
const OPEN_ANY_ENTRY: u32 = FILE_FLAG_OPEN_REPARSE_POINT | FILE_FLAG_BACKUP_SEMANTICS;
/// Virus scanners and indexers briefly open new files without sharing them. A call that collides
/// with one is retried for 2 s in total.
const SHARING_RETRIES: u32 = 200;
/// Access to a file is denied while it is being deleted. A call is retried for 50 ms in total,
/// after which it finds the file missing.
const DELETION_RETRIES: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A directory. It holds no handle, which would keep programs from removing a closed log.
#[derive(Debug)]
pub(super) struct Directory {
    /// Canonical, and therefore with the prefix `\\?\`, which lifts the limit of 260 characters.
    path: PathBuf,
    id: FileId,
}

impl Directory {
    pub(super) fn open(path: &Path) -> io::Result<Directory> {
        let directory = open_for_metadata(path, FILE_FLAG_BACKUP_SEMANTICS)?;
        if !directory.metadata()?.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        Ok(Directory { path: path.to_owned(), id: FileId::of(&directory)? })
    }

    /// Opens a regular file (OS-3).
    pub(super) fn open_file(&self, name: &str, mode: OpenMode) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(mode != OpenMode::Read).create_new(mode == OpenMode::CreateNew);
        self.open_with(name, &mut options)
    }

    fn open_with(&self, name: &str, options: &mut OpenOptions) -> io::Result<File> {
        let path = self.path.join(name);
        let file = retry_while_in_use(|| options.custom_flags(OPEN_ANY_ENTRY).open(&path))?;
        require_regular_file(&file)?;
        if file.metadata()?.file_attributes() & FILE_ATTRIBUTE_REPARSE_POINT == 0 {
            return Ok(file);
        }
        // This is no link, but a file whose content a driver provides, as after deduplication.
        retry_while_in_use(|| options.custom_flags(0).open(&path))
    }

    /// Takes the writer's lock, which is held until the returned value is dropped.
    pub(super) fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).share_mode(FILE_SHARE_READ | FILE_SHARE_WRITE);
        let file = self.open_with(LOCK_NAME, &mut options)?;
        match LockedFile::try_new(file, LockMode::Exclusive)? {
            Some(locked) => Ok(Box::new(locked)),
            None => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    pub(super) fn is_locked(&self) -> io::Result<bool> {
        let file = match self.open_file(LOCK_NAME, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            other => other?,
        };
        // A shared lock, so that two readers that check at once do not mistake each other for a
        // writer.
        Ok(LockedFile::try_new(file, LockMode::Shared)?.is_none())
    }

    pub(super) fn names(&self) -> io::Result<Vec<OsString>> {
        fs::read_dir(&self.path)?.map(|entry| Ok(entry?.file_name())).collect()
    }

    /// Asks the file itself, because a listing shows outdated lengths of open files.
    pub(super) fn kind_of(&self, name: &OsStr) -> io::Result<FileKind> {
        let metadata = retry_while_in_use(|| fs::symlink_metadata(self.path.join(name)))?;
        Ok(if metadata.is_file() {
            FileKind::File(metadata.len())
        } else if metadata.is_dir() {
            FileKind::Directory
        } else {
            FileKind::Other
        })
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        // If another program holds the target, Windows reports that access is denied.
        retry(SHARING_RETRIES, || fs::rename(self.path.join(from), self.path.join(to)))
    }

    pub(super) fn link(&self, name: &str, other: &str) -> io::Result<()> {
        retry_while_in_use(|| fs::hard_link(self.path.join(name), self.path.join(other)))
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        retry_while_in_use(|| fs::remove_file(self.path.join(name)))
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        sync_directory(&self.path)
    }

    /// Syncs the parent directory. Does nothing if this user may not write to it.
    pub(super) fn sync_parent(&self) -> io::Result<()> {
        match self.path.parent().map_or(Ok(()), sync_directory) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            other => other,
        }
    }

    /// Whether `path` refers to this directory. True if that cannot be checked.
    pub(super) fn is_at(&self, path: &Path) -> bool {
        may_match(open_for_metadata(path, FILE_FLAG_BACKUP_SEMANTICS), |found| found == self.id)
    }

    /// The serial number of the volume.
    pub(super) fn device(&self) -> Option<u64> {
        Some(self.id.volume.into())
    }

    /// Whether `name` refers to `file`. True if that cannot be checked.
    pub(super) fn has_file(&self, name: &str, file: &File) -> bool {
        let Ok(id) = FileId::of(file) else { return true };
        // Both are on the volume of this directory. Wine reports no volume for a renamed file.
        let found = open_for_metadata(&self.path.join(name), OPEN_ANY_ENTRY);
        may_match(found, |found| found.index == id.index)
    }
}

/// Retries a call that fails because the file is in use, or is being deleted.
fn retry_while_in_use<T>(call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    retry(DELETION_RETRIES, call)
}

/// Retries a call after a sharing violation, and up to `denied_retries` times after access was
/// denied. Such a call has changed nothing.
fn retry<T>(denied_retries: u32, mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut retries = 0;
    loop {
        let result = call();
        let code = result.as_ref().err().and_then(io::Error::raw_os_error);
        let retries_max = match code.map(i32::cast_unsigned) {
            Some(ERROR_SHARING_VIOLATION) => SHARING_RETRIES,
            Some(ERROR_ACCESS_DENIED) => denied_retries,
            _ => 0,
        };
        if retries >= retries_max {
            return result;
        }
        retries += 1;
        std::thread::sleep(RETRY_PAUSE);
    }
}

/// Opens an entry without access to its content, which no other handle can prevent.
fn open_for_metadata(path: &Path, flags: u32) -> io::Result<File> {
    OpenOptions::new().access_mode(0).custom_flags(flags).open(path)
}

/// Identifies a file or directory on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileId {
    volume: u32,
    index: u64,
}

impl FileId {
    fn of(file: &File) -> io::Result<FileId> {
        let information = information(file)?;
        let index =
            u64::from(information.nFileIndexHigh) << 32 | u64::from(information.nFileIndexLow);
        Ok(FileId { volume: information.dwVolumeSerialNumber, index })
    }
}

/// Whether `found`, the result of opening a path, has the expected id. Returns true if the open
/// failed for another reason than a missing path, because such an error proves nothing.
fn may_match(found: io::Result<File>, is_expected: impl Fn(FileId) -> bool) -> bool {
    match found.and_then(|file| FileId::of(&file)) {
        Ok(id) => is_expected(id),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

fn information(file: &File) -> io::Result<BY_HANDLE_FILE_INFORMATION> {
    let mut information = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the handle is open, and the call writes one struct of this type.
    check(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &raw mut information) })?;
    Ok(information)
}

/// Converts the `BOOL` that a call has just returned.
fn check(has_succeeded: i32) -> io::Result<()> {
    if has_succeeded == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Makes all earlier creations, renames and removals in a directory durable.
///
/// # Errors
/// The directory could not be opened for writing, or not be synced.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    // The least right that allows a flush. Ordinary users have no other in the root of a drive.
    options.access_mode(FILE_ADD_SUBDIRECTORY).custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
    retry_while_in_use(|| options.open(path))?.sync_all()
}

/// The bytes that this user can still write to the volume of a directory.
///
/// # Errors
/// The directory does not exist, or its volume does not report its size.
pub fn free_bytes(directory: &Path) -> io::Result<u64> {
    Ok(disk_space(directory)?.free_bytes)
}

/// The size and the free space of the file system of a directory.
///
/// # Errors
/// As for [`free_bytes`].
pub fn disk_space(directory: &Path) -> io::Result<DiskSpace> {
    let path: Vec<u16> = directory.canonicalize()?.as_os_str().encode_wide().chain([0]).collect();
    let mut free_bytes = 0;
    let mut total_bytes = 0;
    // SAFETY: the path ends with a zero, and the call writes two `u64`. The last may be null.
    check(unsafe {
        GetDiskFreeSpaceExW(path.as_ptr(), &raw mut free_bytes, &raw mut total_bytes, null_mut())
    })?;
    Ok(DiskSpace { free_bytes, total_bytes })
}

/// Extends a file by this range. NTFS allocates the space, and reads it as zeros.
pub(super) fn allocate(file: &File, added: Range<u64>) -> io::Result<()> {
    file.set_len(added.end)
}

/// True, because the engine creates no sparse files.
pub(super) fn is_preallocated(_file: &File) -> bool {
    true
}

/// The number of names (hard links) of a file.
pub(super) fn link_count(file: &File) -> io::Result<u64> {
    Ok(information(file)?.nNumberOfLinks.into())
}

/// One read, which may be short. It moves the position of the handle, which nothing uses.
pub(super) fn read_at(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    file.seek_read(bytes, offset)
}

/// One write, which may be short.
pub(super) fn write_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<usize> {
    file.seek_write(bytes, offset)
}

/// Makes the content of a file durable. A file that is open for reading only is reopened with write
/// access, which therefore the user needs.
pub(super) fn sync(file: &File, mode: OpenMode) -> io::Result<()> {
    if mode != OpenMode::Read {
        return file.sync_all();
    }
    retry_while_in_use(|| reopen_for_writing(file))?.sync_all()
}

fn reopen_for_writing(file: &File) -> io::Result<File> {
    let sharing = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    // SAFETY: the handle is open.
    let handle = unsafe { ReOpenFile(file.as_raw_handle(), GENERIC_WRITE, sharing, 0) };
    if handle == INVALID_HANDLE_VALUE {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the handle is new, so nothing else owns it.
    Ok(unsafe { File::from_raw_handle(handle) })
}
