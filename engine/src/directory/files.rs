//! File operations for a log's directory: creating and replacing files atomically, copying and
//! removing files, and reading from a failing disk.
//!
//! Invariants
//!  FILES-1. A file has its final name only after its content is durable.
//!      Test: `a_power_cut_leaves_the_old_or_the_new_file`.
//!
//! Crash: may leave a temporary file, which the next open removes.

use std::any::Any;
use std::io;
use std::ops::{Deref, Range};
use std::sync::Arc;

use crate::directory::file_names::TEMPORARY_SUFFIX;
use crate::disk::{Aligned, Disk, DiskFile};
use crate::format::{chunks, to_u64, to_usize};
use crate::is_of_the_medium;

/// The buffer size of [`copy`].
const COPY_BYTES: usize = 1 << 20;

/// A sync of the directory failed, so it is unknown which directory entries are durable.
#[derive(Debug, thiserror::Error)]
#[error("fsync of the directory failed: {0}")]
pub(crate) struct DirectoryInDoubt(pub(crate) io::Error);

/// Removes a file if it exists.
pub(crate) fn remove_if_exists(disk: &dyn Disk, name: &str) -> io::Result<()> {
    match disk.remove(name) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Reads complete blocks, bypassing the page cache. Returns fewer bytes only at the end of the
/// file.
pub(crate) fn read_blocks(file: &dyn DiskFile, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let mut buffer = Aligned::zeroed(bytes);
    let filled = file.read_direct_at(&mut buffer, offset)?;
    Ok(buffer[..filled].to_vec())
}

/// Whether all bytes are zero, as in a block that was never written or was cleared.
pub(crate) fn is_all_zeros(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Creates files that may also use reserved space, and not only the free space of the disk.
pub(crate) trait Allocator {
    /// Like [`Disk::create`], for a file that may grow.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>>;
}

/// Where a new file is written, and who provides its space.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) disk: &'a dyn Disk,
    /// `None` if the file may use only free space.
    pub(crate) allocator: Option<&'a dyn Allocator>,
}

impl<'a> Target<'a> {
    /// The free space of a disk.
    pub(crate) fn free_space(disk: &'a dyn Disk) -> Target<'a> {
        Target { disk, allocator: None }
    }

    /// Like [`NewFile::create_with_suffix`].
    pub(crate) fn create(self, name: &str, suffix: &str, bytes: u64) -> io::Result<NewFile<'a>> {
        NewFile::create_by(self.disk, name, suffix, |temporary_name| match self.allocator {
            Some(allocator) => allocator.create(temporary_name, bytes),
            None => self.disk.create(temporary_name, bytes),
        })
    }
}

/// A file that has a temporary name until it is complete; dropping it earlier removes it.
#[derive(Debug)]
pub(crate) struct NewFile<'a> {
    disk: &'a dyn Disk,
    file: Arc<dyn DiskFile>,
    name: String,
    temporary_name: String,
    is_temporary: bool,
}

impl<'a> NewFile<'a> {
    /// Creates the file that will be called `name`.
    pub(crate) fn create(disk: &'a dyn Disk, name: &str, bytes: u64) -> io::Result<NewFile<'a>> {
        NewFile::create_with_suffix(disk, name, TEMPORARY_SUFFIX, bytes)
    }

    /// Like [`NewFile::create`], with another suffix for the temporary name. Two threads that may
    /// replace the same file must use different suffixes.
    pub(crate) fn create_with_suffix(
        disk: &'a dyn Disk,
        name: &str,
        suffix: &str,
        bytes: u64,
    ) -> io::Result<NewFile<'a>> {
        Target::free_space(disk).create(name, suffix, bytes)
    }

    /// Like `create_with_suffix`, but the callback `create` makes the file. It gets the temporary
    /// name.
    pub(crate) fn create_by(
        disk: &'a dyn Disk,
        name: &str,
        suffix: &str,
        create: impl FnOnce(&str) -> io::Result<Arc<dyn DiskFile>>,
    ) -> io::Result<NewFile<'a>> {
        let temporary_name = format!("{name}{suffix}");
        remove_if_exists(disk, &temporary_name)?;
        let file = create(&temporary_name).inspect_err(|_| {
            // A full disk may leave a partial file. Remove it, but report the original error.
            let _ = remove_if_exists(disk, &temporary_name);
        })?;
        Ok(NewFile { disk, file, name: name.to_owned(), temporary_name, is_temporary: true })
    }

    /// Recycles the open file `old_name` as the new file, to reuse its disk space.
    pub(crate) fn reuse(
        disk: &'a dyn Disk,
        old_name: &str,
        file: Arc<dyn DiskFile>,
        name: &str,
    ) -> io::Result<NewFile<'a>> {
        let temporary_name = format!("{name}{TEMPORARY_SUFFIX}");
        disk.rename(old_name, &temporary_name)?;
        Ok(NewFile { disk, file, name: name.to_owned(), temporary_name, is_temporary: true })
    }

    /// Syncs the file, renames it, and syncs the directory.
    pub(crate) fn publish(self) -> io::Result<Arc<dyn DiskFile>> {
        self.file.sync()?;
        let disk = self.disk;
        let file = self.rename()?;
        disk.sync_directory()?;
        Ok(file)
    }

    /// Only renames the file. The caller has synced it, and syncs the directory afterwards.
    pub(crate) fn rename(mut self) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.rename(&self.temporary_name, &self.name)?;
        self.is_temporary = false;
        Ok(Arc::clone(&self.file))
    }
}

impl Deref for NewFile<'_> {
    type Target = Arc<dyn DiskFile>;

    fn deref(&self) -> &Arc<dyn DiskFile> {
        &self.file
    }
}

impl Drop for NewFile<'_> {
    fn drop(&mut self) {
        if self.is_temporary {
            // Best effort: if this fails, the next open of the log removes the file.
            let _ = remove_if_exists(self.disk, &self.temporary_name);
        }
    }
}

/// Copies the content of a file. The length of a truncated file may not be a whole number of
/// blocks; the copy is then padded with zeros.
pub(crate) fn copy(source: &dyn DiskFile, target: &dyn DiskFile) -> io::Result<()> {
    let bytes = source.len()?;
    let mut offset = 0;
    let mut buffer = Aligned::zeroed(COPY_BYTES);
    while offset < bytes {
        buffer.fill(0);
        // `max(1)` makes the loop advance by a block even if the read returns nothing.
        let filled = source.read_direct_at(&mut buffer, offset)?.max(1);
        let filled = filled.next_multiple_of(target.direct_block_bytes());
        target.write_at(&buffer[..filled], offset)?;
        offset += to_u64(filled);
    }
    Ok(())
}

/// A view of a file in which `read_direct_at` returns zeros for the blocks that the device cannot
/// read. Other errors are returned, and so are all errors of `read_at`. Zeros are never mistaken
/// for data, because no valid on-disk structure is all zeros.
///
/// The zeros look like damage, though, even if the read failed only for a moment. So open the file
/// on the disk that `read_reliably` provides, which repeats such reads, unless the caller has
/// another source for the blocks.
#[derive(Debug)]
pub(crate) struct LenientFile {
    file: Arc<dyn DiskFile>,
    block_bytes: usize,
}

impl LenientFile {
    pub(crate) fn new(file: Arc<dyn DiskFile>, block_bytes: usize) -> LenientFile {
        LenientFile { file, block_bytes }
    }

    /// Reads a range and discards the bytes, so that `read_reliably` learns which of its blocks are
    /// unreadable. The range begins at a block boundary. Calls `progress` before each chunk.
    pub(crate) fn read_through(&self, offsets: Range<u64>, progress: &dyn Fn()) -> io::Result<()> {
        for (offset, length) in chunks(offsets, COPY_BYTES) {
            progress();
            read_blocks(self, offset, length.next_multiple_of(self.block_bytes))?;
        }
        Ok(())
    }
}

impl DiskFile for LenientFile {
    fn as_any(&self) -> &dyn Any {
        self.file.as_any()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(bytes, offset)
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        match self.file.read_direct_at(bytes, offset) {
            Err(error) if is_of_the_medium(&error) => {}
            read => return read,
        }

        // Retry block by block, so that one bad block does not lose the others.
        bytes.fill(0);
        let starts = (0..).step_by(self.block_bytes);
        for (start, target) in starts.zip(bytes.chunks_mut(self.block_bytes)) {
            // A log with small blocks also has reads that are shorter than `block_bytes`.
            let mut block = Aligned::zeroed(target.len());
            match self.file.read_direct_at(&mut block, offset + to_u64(start)) {
                Ok(filled) => target[..filled].copy_from_slice(&block[..filled]),
                Err(error) if is_of_the_medium(&error) => {}
                Err(error) => return Err(error),
            }
        }
        // The length comes last, so that a test which fails two calls in a row reaches the retry.
        let end = self.file.len()?.min(offset + to_u64(bytes.len()));
        Ok(to_usize(end.saturating_sub(offset)))
    }

    fn direct_block_bytes(&self) -> usize {
        self.file.direct_block_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::disk::{Access, Aligned};

    const NAME: &str = "superblock";
    const BYTES: usize = 8192;

    fn write(disk: &SimDisk, byte: u8) -> io::Result<()> {
        let file = NewFile::create(disk, NAME, BYTES as u64)?;
        let mut content = Aligned::zeroed(BYTES);
        content.fill(byte);
        file.write_at(&content, 0)?;
        file.publish().map(drop)
    }

    #[test]
    fn a_power_cut_leaves_the_old_or_the_new_file() {
        let whole = SimDisk::new(1);
        write(&whole, 1).unwrap();
        let before = whole.operations();
        write(&whole, 2).unwrap();
        let after = whole.operations();
        let mut found = [0, 0];
        for cut in before + 1..=after + 1 {
            for seed in 0..32 {
                let disk = SimDisk::new(1);
                write(&disk, 1).unwrap();
                disk.cut_at(cut);
                let written = write(&disk, 2);
                disk.restart(seed);
                let content = disk.read_file(NAME);
                let is_new = content == [2; BYTES];
                assert!(is_new || written.is_err() && content == [1; BYTES], "cut {cut}: {seed}");
                found[usize::from(is_new)] += 1;
            }
        }
        assert!(found.iter().all(|count| *count > 0), "both outcomes occur: {found:?}");
    }

    #[test]
    fn an_unfinished_file_is_removed() {
        let disk = SimDisk::new(1);
        drop(NewFile::create(&disk, NAME, BYTES as u64).unwrap());
        disk.set_free_bytes(Some(0));
        write(&disk, 1).expect_err("the disk is full");
        assert_eq!(disk.files(), Vec::<String>::new());
    }

    #[test]
    fn a_failed_read_of_less_than_a_block_is_retried() {
        let disk = SimDisk::new(1);
        write(&disk, 7).unwrap();
        let file = LenientFile::new(disk.open(NAME, Access::Read).unwrap(), BYTES);
        let mut bytes = Aligned::zeroed(BYTES / 2);
        disk.fail_calls(disk.calls() + 1..disk.calls() + 2);
        assert_eq!(file.read_direct_at(&mut bytes, 0).unwrap(), BYTES / 2);
        assert!(bytes.iter().all(|byte| *byte == 7));
    }
}
