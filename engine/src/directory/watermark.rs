//! Reads and writes the watermark file, which records up to which LSN the log is durable. Recovery
//! uses it to tell a torn final write from the loss of durable records.
//!
//! Its two blocks are written alternately. Layout: FORMAT.md, "Watermark".
//!
//! Crash: the block that was being written may be torn; the other one is intact.

use std::io;
use std::sync::Arc;

use crate::directory::files::NewFile;
use crate::directory::lost_blocks::Patience;
use crate::directory::superblock::{read_both, read_both_reliably};
use crate::disk::os::{close_until_used, into_reopen_error};
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::events::event;
use crate::format::Watermark;
use crate::format::watermark::BLOCK_BYTES;
use crate::{Fault, IoFailure};

pub(crate) use crate::directory::file_names::WATERMARK_FILE_NAME as FILE_NAME;

/// Number of blocks in the file.
pub(crate) const BLOCK_COUNT: u64 = 2;
const FILE_BYTES: u64 = BLOCK_COUNT * BLOCK_BYTES as u64;

/// The open watermark file.
#[derive(Debug)]
pub(crate) struct WatermarkStore {
    file: Arc<dyn DiskFile>,
    /// The sequence number of the newest block.
    sequence: u64,
    /// Whether the newest block may not be durable yet.
    is_unsynced: bool,
    /// The disk on which to reopen the file. Set from `close_until_used` until the next write.
    closed_on: Option<Arc<dyn Disk>>,
    /// The last attempt to reopen the file has failed, and that was reported.
    has_warned: bool,
}

impl WatermarkStore {
    fn new(file: Arc<dyn DiskFile>, sequence: u64) -> WatermarkStore {
        WatermarkStore { file, sequence, is_unsynced: false, closed_on: None, has_warned: false }
    }

    /// Opens the file, or recreates it.
    ///
    /// The file is replaced if it is missing or too short, if reads may return stale content, or if
    /// it has an unreadable block, which may not accept writes either.
    pub(crate) fn open(disk: &dyn Disk) -> io::Result<WatermarkStore> {
        let mut last_known = None;
        match disk.open(FILE_NAME, Access::Write) {
            Ok(file) if file.len()? >= FILE_BYTES => {
                let blocks = read_blocks(&*file)?;
                let is_readable = !blocks.contains(&Err(Fault::Unreadable));
                last_known = newest(blocks);
                if is_readable && !file.may_read_old_copies() {
                    let sequence = last_known.map_or(0, |watermark| watermark.sequence);
                    return Ok(WatermarkStore::new(file, sequence));
                }
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // The file is missing or too short.
            _ => {}
        }
        WatermarkStore::create(disk, last_known)
    }

    /// Creates the file with the last known content.
    fn create(disk: &dyn Disk, last_known: Option<Watermark>) -> io::Result<WatermarkStore> {
        let file = NewFile::create(disk, FILE_NAME, FILE_BYTES)?;
        file.write_at(&Aligned::zeroed(2 * BLOCK_BYTES), 0)?;
        let mut store = WatermarkStore::new(Arc::clone(&file), 0);
        if let Some(last_known) = last_known {
            store.write_lazily(last_known)?;
        }
        file.publish()?;
        Ok(store)
    }

    /// Reads the newest valid block; `None` if there is none.
    pub(crate) fn read(disk: &dyn Disk) -> io::Result<Option<Watermark>> {
        WatermarkStore::read_with(disk, Patience::Brief)
    }

    /// Like [`WatermarkStore::read`]. Passes over a block only if it stays unreadable for this
    /// long: without the watermark, damage could pass for a torn tail.
    pub(crate) fn read_with(disk: &dyn Disk, patience: Patience) -> io::Result<Option<Watermark>> {
        let file = match disk.open(FILE_NAME, Access::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        read_both_reliably(disk, FILE_NAME, &*file, BLOCK_BYTES, patience, Watermark::decode)
            .map(newest)
            .map_err(IoFailure::into_source)
    }

    /// Writes the next block, and waits until it is durable.
    pub(crate) fn write_durably(&mut self, watermark: Watermark) -> io::Result<()> {
        self.reopen()?;
        let (block, offset) = self.next_block(watermark);
        self.file.write_durable_at(&block, offset)?;
        self.is_unsynced = false;
        self.sequence += 1;
        Ok(())
    }

    /// Writes the next block without waiting for durability, which a later sync provides.
    pub(crate) fn write_lazily(&mut self, watermark: Watermark) -> io::Result<()> {
        self.reopen()?;
        let (block, offset) = self.next_block(watermark);
        self.file.write_at(&block, offset)?;
        self.is_unsynced = true;
        self.sequence += 1;
        Ok(())
    }

    /// Closes the descriptor until the next write, if the newest block is durable.
    pub(crate) fn close_until_used(&mut self, disk: &Arc<dyn Disk>) {
        if !self.is_unsynced {
            close_until_used(&*self.file, FILE_NAME);
            self.closed_on = Some(Arc::clone(disk));
        }
    }

    /// Opens a closed descriptor again. If the file was removed or replaced meanwhile, opens or
    /// creates the one with its name, so that the log can continue.
    fn reopen(&mut self) -> io::Result<()> {
        let Some(disk) = self.closed_on.clone() else { return Ok(()) };
        let reopened = if disk.has_file(FILE_NAME, &*self.file) {
            // Any use opens the descriptor.
            self.file.len().map(|_| WatermarkStore::new(Arc::clone(&self.file), self.sequence))
        } else {
            WatermarkStore::open(&*disk).map_err(into_reopen_error)
        };
        if let Err(error) = &reopened
            && !std::mem::replace(&mut self.has_warned, true)
        {
            event!(WARN, disk, "cannot reopen the watermark", error = error);
        }
        *self = reopened?;
        Ok(())
    }

    /// The encoded next block and its offset. The sequence number advances only after a successful
    /// write: a failed write may have torn this block, so the next write must go to the same block
    /// and leave the intact one alone.
    fn next_block(&self, mut watermark: Watermark) -> (Aligned, u64) {
        watermark.sequence = self.sequence + 1;
        let mut block = Aligned::zeroed(BLOCK_BYTES);
        watermark.encode(&mut block);
        (block, watermark.sequence % BLOCK_COUNT * BLOCK_BYTES as u64)
    }
}

/// The result of decoding each of the two blocks.
pub(crate) type Blocks = [Result<Watermark, Fault>; 2];

fn newest(blocks: Blocks) -> Option<Watermark> {
    blocks.into_iter().flatten().max_by_key(|watermark| watermark.sequence)
}

pub(crate) fn read_blocks(file: &dyn DiskFile) -> io::Result<Blocks> {
    read_both(file, BLOCK_BYTES, Watermark::decode)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::{Epoch, Lsn};

    fn at(durable: u64) -> Watermark {
        let lsn = Lsn::new(durable);
        let epoch = Epoch::new(1);
        Watermark { sequence: 0, log_id: 1, epoch, durable_lsn: lsn, commit_lsn: lsn, checksum: 0 }
    }

    #[test]
    fn one_damaged_block_leaves_the_other() {
        let disk = SimDisk::new(1);
        let mut store = WatermarkStore::open(&disk).unwrap();
        assert_eq!(WatermarkStore::read(&disk).unwrap(), None);
        for durable in 1..=3 {
            store.write_durably(at(durable)).unwrap();
        }
        let newest = WatermarkStore::read(&disk).unwrap().unwrap();
        assert_eq!((newest.durable_lsn, newest.sequence), (Lsn::new(3), 3));
        disk.flip_bit(FILE_NAME, 8 * (4096 + 50));
        assert_eq!(WatermarkStore::read(&disk).unwrap().unwrap().durable_lsn, Lsn::new(2));
        drop(store);
        WatermarkStore::open(&disk).unwrap().write_durably(at(9)).unwrap();
        assert_eq!(WatermarkStore::read(&disk).unwrap().unwrap().durable_lsn, Lsn::new(9));
    }
}
