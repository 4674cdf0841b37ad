//! Differences between the file systems of Linux: direct access, locks, copy-on-write, and which
//! ones honour `RWF_DSYNC`.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;

use rustix::fs::{AtFlags, IFlags, StatxFlags};
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

use crate::disk::ALIGNMENT;

// Magic numbers of statfs(2).
const EXT4: u64 = 0xef53;
const XFS: u64 = 0x5846_5342;
const BTRFS: u64 = 0x9123_683e;
const ZFS: u64 = 0x2fc1_2fc1;
const F2FS: u64 = 0xf2f5_2010;
const TMPFS: u64 = 0x0102_1994;
const OVERLAY: u64 = 0x794c_7630;
/// The magic numbers of the three generations of SMB clients.
const SMB: [u64; 3] = [0x517b, 0xff53_4d42, 0xfe53_4d42];

/// File systems on which a write with `RWF_DSYNC` is durable when it returns. FUSE completes such a
/// write from io_uring without a sync (`FUSE_ASYNC_DIO`), as btrfs did before Linux 6.1. 9p and
/// virtiofs pass the flag to a server that may not support it, and overlayfs passes it to the
/// underlying file system.
const DSYNC_FILE_SYSTEMS: [u64; 2] = [EXT4, XFS];

/// File systems on which a closed file keeps its inode number. FAT and FUSE may assign a new one.
const LASTING_INODE_FILE_SYSTEMS: [u64; 7] = [EXT4, XFS, BTRFS, ZFS, F2FS, TMPFS, OVERLAY];

/// File systems on which a memory map keeps the `flock` of a closed descriptor. On overlayfs, a map
/// refers to the underlying file instead.
const MAP_KEEPS_LOCK_FILE_SYSTEMS: [u64; 6] = [EXT4, XFS, BTRFS, ZFS, F2FS, TMPFS];

/// The magic number of the file system of a file.
fn file_system_magic(file: &File) -> Option<u64> {
    rustix::fs::fstatfs(file).ok().and_then(|found| u64::try_from(found.f_type).ok())
}

/// Whether the file system of a directory is known to honour `RWF_DSYNC`.
pub(in crate::disk) fn supports_dsync(directory: &File) -> bool {
    file_system_magic(directory).is_some_and(|magic| DSYNC_FILE_SYSTEMS.contains(&magic))
}

/// Whether a file is known to keep its inode number while it is closed.
pub(in crate::disk) fn has_lasting_inode(file: &File) -> bool {
    file_system_magic(file).is_some_and(|magic| LASTING_INODE_FILE_SYSTEMS.contains(&magic))
}

/// Whether a memory map of a file is known to keep its `flock` after the descriptor is closed.
pub(in crate::disk) fn map_keeps_lock(file: &File) -> bool {
    file_system_magic(file).is_some_and(|magic| MAP_KEEPS_LOCK_FILE_SYSTEMS.contains(&magic))
}

/// Fails if the locks of a file system also block reads and writes. On SMB, a reader's lock makes
/// the next write of the log fail (flock(2), "CIFS details").
///
/// # Errors
/// [`Unsupported`](io::ErrorKind::Unsupported), with the reason.
pub fn check_locks(directory: &File) -> io::Result<()> {
    check_locks_for_magic(file_system_magic(directory))
}

fn check_locks_for_magic(magic: Option<u64>) -> io::Result<()> {
    if !magic.is_some_and(|magic| SMB.contains(&magic)) {
        return Ok(());
    }
    let reason = "SMB (cifs) is not supported for writing a log, because its locks let a reader \
                  block the writer; use a local disk or NFS";
    Err(io::Error::new(io::ErrorKind::Unsupported, reason))
}

/// The smallest direct read of a file that was opened with `O_DIRECT`. `None` if the file must be
/// accessed through the page cache: because the kernel ignores `O_DIRECT` for it, as on ext4 with
/// `data=journal` or for encrypted files, or because direct access needs a larger alignment than
/// [`ALIGNMENT`]. Kernels before 6.1 and some file systems do not report the alignment; then direct
/// access is assumed, except on ZFS, which ignored `O_DIRECT` before version 2.3.
#[must_use]
pub fn direct_block_bytes(file: &File) -> Option<usize> {
    let found = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN);
    match found {
        Ok(found) if found.stx_mask & StatxFlags::DIOALIGN.bits() != 0 => {
            usable_block_bytes(found.stx_dio_offset_align, found.stx_dio_mem_align)
        }
        _ => (file_system_magic(file) != Some(ZFS)).then_some(ALIGNMENT),
    }
}

/// Returns `offset_alignment` if the engine's [`ALIGNMENT`] satisfies both alignments that statx(2)
/// reports. That is not the case on a device with 16 KiB sectors, or on ZFS with 16 or 64 KiB
/// pages.
fn usable_block_bytes(offset_alignment: u32, memory_alignment: u32) -> Option<usize> {
    let block_bytes = usize::try_from(offset_alignment).ok()?;
    let memory_bytes = usize::try_from(memory_alignment).ok()?;
    ((1..=ALIGNMENT).contains(&block_bytes) && memory_bytes <= ALIGNMENT).then_some(block_bytes)
}

/// Sets or clears the no-copy-on-write attribute (`chattr +C`) of a new, empty file. Only btrfs
/// supports it.
///
/// With copy-on-write, each write needs new space, which is slow, and can fail on a full disk even
/// in a preallocated segment. So the files are written in place, without the checksums of btrfs.
/// The exception is a file system on several devices, where copy-on-write stays enabled: only the
/// checksums distinguish the current copy from a stale one after a power cut or when a device was
/// missing.
pub(in crate::disk) fn choose_copy_on_write(file: &File) {
    if let Ok(flags) = rustix::fs::ioctl_getflags(file) {
        let flags = flags.difference(IFlags::NOCOW);
        let flags = if has_copies(file) { flags } else { flags | IFlags::NOCOW };
        // Other file systems refuse the attribute, which does no harm.
        let _ = rustix::fs::ioctl_setflags(file, flags);
    }
}

/// Whether reads of a file may return stale data from a mirror; see [`choose_copy_on_write`].
pub(in crate::disk) fn may_read_old_copies(file: &File) -> bool {
    let flags = rustix::fs::ioctl_getflags(file);
    flags.is_ok_and(|flags| flags.contains(IFlags::NOCOW)) && has_copies(file)
}

/// Whether a file system may keep copies of its data on several devices, and needs its checksums to
/// identify the current copy.
#[must_use]
pub fn has_copies(file: &File) -> bool {
    file_system_magic(file) == Some(BTRFS)
        && btrfs_device_count(file).is_none_or(|devices| devices > 1)
}

/// `btrfs_ioctl_fs_info_args` of linux/btrfs.h.
#[repr(C)]
struct FsInfo {
    max_id: u64,
    num_devices: u64,
    rest: [u64; 126],
}

/// `BTRFS_IOC_FS_INFO` of linux/btrfs.h.
const FS_INFO: Opcode = opcode::read::<FsInfo>(0x94, 31);

/// The number of devices in the btrfs file system that contains `file`.
fn btrfs_device_count(file: &File) -> Option<u64> {
    let mut info = FsInfo { max_id: 0, num_devices: 0, rest: [0; 126] };
    // SAFETY: the kernel reads and writes a struct of this length.
    let result = unsafe { ioctl(file, Updater::<FS_INFO, FsInfo>::new(&mut info)) };
    result.ok().map(|()| info.num_devices)
}

/// `fiemap` of linux/fiemap.h, without its extents.
#[repr(C)]
#[derive(Default)]
struct ExtentQuery {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
}

/// `fiemap_extent` of linux/fiemap.h.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

#[repr(C)]
#[derive(Default)]
struct ExtentMap {
    query: ExtentQuery,
    extents: [Extent; EXTENTS_PER_CALL as usize],
}

const EXTENTS_PER_CALL: u32 = 32;
/// `FS_IOC_FIEMAP` of linux/fs.h.
const FIEMAP: Opcode = opcode::read_write::<ExtentQuery>(b'f', 11);
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;

/// The size of the blocks of a file that a reflink or a snapshot also has. `None` if the file
/// system does not map extents, as ZFS and NFS.
pub(in crate::disk) fn shared_bytes(file: &File) -> Option<u64> {
    let file_bytes = file.metadata().ok()?.len();
    let mut shared_bytes = 0;
    let mut start = 0;
    while start < file_bytes {
        let length = file_bytes - start;
        let query =
            ExtentQuery { start, length, extent_count: EXTENTS_PER_CALL, ..ExtentQuery::default() };
        let mut map = ExtentMap { query, ..ExtentMap::default() };
        // SAFETY: the kernel reads the query, and writes it and at most `extent_count` extents
        // directly after it.
        unsafe { ioctl(file, Updater::<FIEMAP, ExtentMap>::new(&mut map)) }.ok()?;

        let mut end = start;
        for extent in map.extents.iter().take(map.query.mapped_extents as usize) {
            // An extent can reach beyond both ends of the query.
            let extent_start = extent.logical.max(end);
            end = extent.logical.saturating_add(extent.length).clamp(end, file_bytes);
            if extent.flags & FIEMAP_EXTENT_SHARED != 0 {
                shared_bytes += end.saturating_sub(extent_start);
            }
        }
        if end == start {
            // The rest is a hole.
            break;
        }
        start = end;
    }
    Some(shared_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_alignment_rules_out_direct_access() {
        assert_eq!(usable_block_bytes(512, 4), Some(512));
        assert_eq!(usable_block_bytes(4096, 4096), Some(4096));
        for (offsets, memory) in [(0, 0), (16 << 10, 512), (512, 64 << 10), (128 << 10, 16 << 10)] {
            assert_eq!(usable_block_bytes(offsets, memory), None, "{offsets}, {memory}");
        }
    }

    #[test]
    fn smb_is_refused() {
        for magic in SMB {
            let error = check_locks_for_magic(Some(magic)).unwrap_err();
            assert!(error.to_string().contains("SMB"), "{error}");
        }
        for magic in [None, Some(EXT4), Some(BTRFS)] {
            check_locks_for_magic(magic).unwrap();
        }
    }
}
