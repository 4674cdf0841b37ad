//! A bare loop that writes new blocks: what the disk does for a log that grows.
//!
//! Each writer allocates files of the size of a segment, and writes each of their blocks once. It
//! writes no zeros before.
//!
//! Durability: as in [`super::direct`]. The file system also records that the blocks are written.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::ReadWriteFlags;

use super::direct::{create, write_all};
use crate::Result;
use crate::aligned::AlignedBuffer;
use crate::target::{Target, Writer};

/// The default size of the engine's segments.
const FILE_BYTES: u64 = 64 << 20;

/// The directory of the files.
#[derive(Debug)]
pub struct DirectGrowing {
    dir: PathBuf,
    files: AtomicU64,
}

impl DirectGrowing {
    /// A loop that writes in `dir`, an empty directory.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_path_buf(), files: AtomicU64::new(0) }
    }

    fn next_file(&self) -> Result<OwnedFd> {
        let number = self.files.fetch_add(1, Ordering::Relaxed);
        let file = create(&self.dir, &number.to_string())?;
        fallocate(&file, FallocateFlags::empty(), 0, FILE_BYTES)?;
        Ok(file)
    }
}

impl Target for DirectGrowing {
    fn durable(&self, _writer_index: usize) -> Result<Box<dyn Writer + '_>> {
        let file = self.next_file()?;
        Ok(Box::new(GrowingWriter { target: self, file, block: AlignedBuffer::new(1), offset: 0 }))
    }
}

struct GrowingWriter<'a> {
    target: &'a DirectGrowing,
    file: OwnedFd,
    block: AlignedBuffer,
    offset: u64,
}

impl Writer for GrowingWriter<'_> {
    fn append(&mut self, record: &[u8]) -> Result<()> {
        if self.block.len() < record.len() {
            self.block = AlignedBuffer::new(record.len());
        }
        self.block[..record.len()].copy_from_slice(record);
        let length_bytes = u64::try_from(self.block.len())?;
        if self.offset + length_bytes > FILE_BYTES {
            self.file = self.target.next_file()?;
            self.offset = 0;
        }
        write_all(&self.file, &self.block, self.offset, ReadWriteFlags::DSYNC)?;
        self.offset += length_bytes;
        Ok(())
    }
}
