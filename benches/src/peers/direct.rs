//! A bare write loop: what the disk does without a log.
//!
//! One thread overwrites the aligned blocks of a pre-written file, again and again. There is no
//! framing, checksum or recovery.
//!
//! Durability: `pwritev2` with `O_DIRECT` and `RWF_DSYNC` returns when the record is on disk: the
//! kernel writes with FUA, or sends a FLUSH after the write. No metadata changes, because the
//! blocks are allocated.

use std::io::IoSlice;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags, fsync, open};
use rustix::io::{ReadWriteFlags, pwritev2};

use crate::Result;
use crate::aligned::AlignedBuffer;
use crate::load::record_of;
use crate::target::{Target, Writer};
use crate::workload::RECYCLE_BYTES;

/// The name of the pre-written file.
pub const FILE_NAME: &str = "direct";

const FILL_BYTES: usize = 1 << 20;

/// The pre-written file.
#[derive(Debug)]
pub struct Direct {
    file: OwnedFd,
}

impl Direct {
    /// Creates the file in `dir` and writes every block once.
    pub fn open(dir: &Path) -> Result<Self> {
        let file = create(dir, FILE_NAME)?;
        let mut fill = AlignedBuffer::new(FILL_BYTES);
        fill.copy_from_slice(&record_of(FILL_BYTES));
        for offset in (0..RECYCLE_BYTES).step_by(FILL_BYTES) {
            write_all(&file, &fill, offset, ReadWriteFlags::empty())?;
        }
        fsync(&file)?;
        Ok(Self { file })
    }
}

pub(super) fn create(dir: &Path, name: &str) -> Result<OwnedFd> {
    let flags = OFlags::CREATE | OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
    open(dir.join(name), flags, Mode::RUSR | Mode::WUSR).map_err(|error| {
        format!("cannot create a file with O_DIRECT in {}: {error}", dir.display()).into()
    })
}

pub(super) fn write_all(
    file: &OwnedFd,
    bytes: &[u8],
    offset: u64,
    flags: ReadWriteFlags,
) -> Result<()> {
    let written = pwritev2(file, &[IoSlice::new(bytes)], offset, flags)?;
    if written == bytes.len() { Ok(()) } else { Err("short write".into()) }
}

impl Target for Direct {
    fn durable(&self, writer_index: usize) -> Result<Box<dyn Writer + '_>> {
        if writer_index > 0 {
            return Err("the bare loop has one writer".into());
        }
        Ok(Box::new(DirectWriter { file: &self.file, block: AlignedBuffer::new(1), offset: 0 }))
    }
}

struct DirectWriter<'a> {
    file: &'a OwnedFd,
    block: AlignedBuffer,
    offset: u64,
}

impl Writer for DirectWriter<'_> {
    fn append(&mut self, record: &[u8]) -> Result<()> {
        if self.block.len() < record.len() {
            self.block = AlignedBuffer::new(record.len());
        }
        self.block[..record.len()].copy_from_slice(record);
        let length_bytes = u64::try_from(self.block.len())?;
        if self.offset + length_bytes > RECYCLE_BYTES {
            self.offset = 0;
        }
        write_all(self.file, &self.block, self.offset, ReadWriteFlags::DSYNC)?;
        self.offset += length_bytes;
        Ok(())
    }
}
