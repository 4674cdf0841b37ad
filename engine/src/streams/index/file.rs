//! One file of the index of streams. Each entry points from a stream and a sequence number to a
//! batch of the log. The entries are sorted by those two fields. Files that cover adjacent ranges
//! of the log can be merged, as in an LSM tree. Layout: FORMAT.md, "Streams".
//!
//! Bounds: one block of memory for each search, and for each file that is merged.

use std::io;
use std::iter::{Peekable, from_fn};
use std::sync::Arc;

use super::{Entry, Key};
use crate::directory::file_names::stream_index_name;
use crate::directory::files::NewFile;
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::format::COUNT_MAX;
use crate::format::bytes::{block_is_valid, open_block, put_block, seal_block, to_u64, to_usize};
use crate::format::layout::{Decoder, put};
use crate::format::version::{MAGIC_INDEX, VERSION};
use crate::wal::scan::LogPosition;
use crate::{Lsn, layout};

pub(super) const BLOCK_BYTES: usize = 4096;
const ENTRY_BYTES: usize = 32;
/// Entries per block. The last entry-sized slot is reserved for the block's number and checksum.
pub(super) const BLOCK_ENTRIES: usize = BLOCK_BYTES / ENTRY_BYTES - 1;
const CHECKSUM_OFFSET: usize = BLOCK_BYTES - 4;
const NUMBER_OFFSET: usize = BLOCK_BYTES - 12;
/// The number of blocks in one write call.
const BLOCKS_PER_WRITE: usize = 64;

layout! {
    /// The fields in the first block of a file. [`IndexFile`] describes them.
    struct FileHeader {
        unused: u16,
        log_id: u128,
        start_lsn: Lsn,
        end: LogPosition,
        level: u32,
        entries: u64,
        bytes: u64,
    }
}

/// The header fields that the caller supplies for a new file. [`IndexFile`] describes the fields.
#[derive(Clone, Copy)]
pub(super) struct Coverage {
    pub(super) start_lsn: Lsn,
    pub(super) end: LogPosition,
    pub(super) level: u32,
    pub(super) bytes: u64,
}

/// Where the entries of an index file are.
#[derive(Debug)]
enum Content {
    OnDisk(Arc<dyn DiskFile>),
    /// The file is not written yet, or this process only reads the log.
    InMemory(Vec<Entry>),
}

/// An open index file. It is immutable.
#[derive(Debug)]
pub(in crate::streams) struct IndexFile {
    pub(in crate::streams) name: String,
    content: Content,
    /// The file covers the log from `start_lsn` up to `end`.
    pub(super) start_lsn: Lsn,
    pub(super) end: LogPosition,
    /// The LSM level: 0 for a file flushed from memory, and one more after each merge.
    pub(super) level: u32,
    /// The estimated size of the stream records in the covered range.
    pub(super) bytes: u64,
    /// The number of entries.
    pub(super) entries: u64,
}

impl IndexFile {
    /// Opens a file. `None` if it is damaged or belongs to another log.
    pub(super) fn open(disk: &dyn Disk, name: &str, log_id: u128) -> io::Result<Option<IndexFile>> {
        let file = disk.open(name, Access::Read)?;
        let mut block = Aligned::zeroed(BLOCK_BYTES);
        let bytes_read = file.read_at(&mut block, 0)?;
        let Ok(header) = open_block(&block[..bytes_read], BLOCK_BYTES, MAGIC_INDEX) else {
            return Ok(None);
        };

        let FileHeader { log_id: found_id, start_lsn, end, level, entries, bytes, .. } = header;
        let LogPosition { segment, offset, lsn, epoch, .. } = end;
        let blocks = entries.div_ceil(to_u64(BLOCK_ENTRIES));
        let is_valid = found_id == log_id
            && (Lsn::FIRST..lsn).contains(&start_lsn)
            && [segment, offset, lsn.get(), epoch.get()].iter().all(|&count| count < COUNT_MAX)
            && entries < COUNT_MAX / to_u64(BLOCK_BYTES)
            && file.len()? >= (1 + blocks) * to_u64(BLOCK_BYTES);
        if !is_valid {
            return Ok(None);
        }
        let content = Content::OnDisk(file);
        Ok(Some(IndexFile {
            name: name.to_owned(),
            content,
            start_lsn,
            end,
            level,
            bytes,
            entries,
        }))
    }

    /// A file with these sorted entries, which is not written yet.
    pub(super) fn in_memory(coverage: Coverage, sorted: Vec<Entry>) -> IndexFile {
        let Coverage { start_lsn, end, level, bytes } = coverage;
        let name = stream_index_name(start_lsn, end.lsn);
        let entries = to_u64(sorted.len());
        IndexFile {
            name,
            content: Content::InMemory(sorted),
            start_lsn,
            end,
            level,
            bytes,
            entries,
        }
    }

    pub(super) fn is_in_memory(&self) -> bool {
        matches!(self.content, Content::InMemory(_))
    }

    /// Writes a file that is in memory, and returns the written one.
    pub(in crate::streams) fn save(&self, disk: &dyn Disk, log_id: u128) -> io::Result<IndexFile> {
        let IndexFile { start_lsn, end, level, bytes, .. } = *self;
        IndexFile::write(disk, log_id, Coverage { start_lsn, end, level, bytes }, self.iter())
    }

    /// Reads all blocks, and fails if one of them is damaged.
    pub(in crate::streams) fn verify(&self) -> io::Result<()> {
        (0..self.block_count()).try_for_each(|number| self.block(number).map(drop))
    }

    /// Writes sorted entries. The file is renamed into place at the end. Only a merged file is
    /// synced: it replaces other files, and its rebuild would read much of the log.
    pub(super) fn write(
        disk: &dyn Disk,
        log_id: u128,
        coverage: Coverage,
        entries: impl Iterator<Item = io::Result<Entry>>,
    ) -> io::Result<IndexFile> {
        let Coverage { start_lsn, end, level, bytes } = coverage;
        let name = stream_index_name(start_lsn, end.lsn);
        let file = NewFile::create(disk, &name, to_u64(BLOCK_BYTES))?;
        let entries = write_blocks(&**file, entries.peekable())?;

        let mut block = Aligned::zeroed(BLOCK_BYTES);
        let header = FileHeader { unused: 0, log_id, start_lsn, end, level, entries, bytes };
        put_block(MAGIC_INDEX, VERSION, &header, &mut block, CHECKSUM_OFFSET);
        file.write_at(&block, 0)?;
        let file = if level > 0 { file.publish()? } else { file.rename()? };
        Ok(IndexFile {
            name,
            content: Content::OnDisk(file),
            start_lsn,
            end,
            level,
            bytes,
            entries,
        })
    }

    /// The number of blocks with entries.
    pub(super) fn block_count(&self) -> u64 {
        self.entries.div_ceil(to_u64(BLOCK_ENTRIES))
    }

    /// All entries, in order. A block that cannot be read yields one error.
    pub(super) fn iter(&self) -> impl Iterator<Item = io::Result<Entry>> + use<'_> {
        (0..self.block_count()).flat_map(move |number| match self.block(number) {
            Ok(entries) => entries.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        })
    }

    /// Reads the entries of a block. Block 0 is the one after the header.
    fn block(&self, number: u64) -> io::Result<Vec<Entry>> {
        let earlier_entries = number * to_u64(BLOCK_ENTRIES);
        let count = to_usize((self.entries - earlier_entries).min(to_u64(BLOCK_ENTRIES)));
        let file = match &self.content {
            Content::OnDisk(file) => file,
            Content::InMemory(entries) => {
                return Ok(entries[to_usize(earlier_entries)..][..count].to_vec());
            }
        };

        let mut block = Aligned::zeroed(BLOCK_BYTES);
        let bytes_read = file.read_at(&mut block, (number + 1) * to_u64(BLOCK_BYTES))?;
        let is_intact = bytes_read == BLOCK_BYTES
            && block_is_valid(&block, CHECKSUM_OFFSET)
            && Decoder::new(&block[NUMBER_OFFSET..]).take() == Ok(number);
        if !is_intact {
            let text = format!("block {number} is corrupt");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }

        let mut decoder = Decoder::new(&block);
        Ok((0..count).map_while(|_| decoder.take().ok()).collect())
    }

    /// Returns the last entry of a stream at or before the record `key`, if there is one, and the
    /// following entries of the stream. Returns at most `max` entries.
    pub(super) fn find(&self, stream_id: u64, key: Key, max: usize) -> io::Result<Vec<Entry>> {
        let blocks = self.block_count();
        // Whether an entry sorts after the record that is searched for.
        let is_after = |entry: &Entry| {
            entry.stream_id > stream_id || (entry.stream_id == stream_id && key.is_before(entry))
        };
        // Binary search for the first block that begins after the record.
        let mut low = 0;
        let mut high = blocks;
        while low < high {
            let middle = low + (high - low) / 2;
            if self.block(middle)?.first().is_some_and(is_after) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }

        // The first match may be the last entry before that block.
        let mut matches = Vec::new();
        for number in low.saturating_sub(1)..blocks {
            let block = self.block(number)?;
            let first_after = block.partition_point(|entry| !is_after(entry));
            let start = if matches.is_empty() { first_after.saturating_sub(1) } else { 0 };
            let stream_entries = block[start..]
                .iter()
                .skip_while(|entry| entry.stream_id < stream_id)
                .take_while(|entry| entry.stream_id == stream_id);
            matches.extend(stream_entries.take(max - matches.len()));
            let may_continue = block.last().is_some_and(|last| last.stream_id <= stream_id);
            if matches.len() == max || !may_continue {
                break;
            }
        }
        Ok(matches)
    }
}

/// Writes entries into the blocks after the header, and returns the number of entries.
fn write_blocks(
    file: &dyn DiskFile,
    mut entries: Peekable<impl Iterator<Item = io::Result<Entry>>>,
) -> io::Result<u64> {
    let mut buffer = Aligned::zeroed(BLOCKS_PER_WRITE * BLOCK_BYTES);
    let mut block_count = 0;
    let mut entry_count = 0;
    while entries.peek().is_some() {
        let first_block = block_count;
        buffer.fill(0);
        for block in buffer.chunks_exact_mut(BLOCK_BYTES) {
            if entries.peek().is_none() {
                break;
            }
            let slots = block.chunks_exact_mut(ENTRY_BYTES);
            for (entry, mut slot) in entries.by_ref().take(BLOCK_ENTRIES).zip(slots) {
                put(&entry?, &mut slot);
                entry_count += 1;
            }
            put(&block_count, &mut &mut block[NUMBER_OFFSET..]);
            seal_block(block, CHECKSUM_OFFSET);
            block_count += 1;
        }

        let bytes = (block_count - first_block) * to_u64(BLOCK_BYTES);
        file.write_at(&buffer[..to_usize(bytes)], (first_block + 1) * to_u64(BLOCK_BYTES))?;
    }
    Ok(entry_count)
}

/// Merges adjacent files into one file of the next level. Omits entries for batches below
/// `first_lsn`, which the log has dropped.
pub(in crate::streams) fn merge(
    disk: &dyn Disk,
    log_id: u128,
    files: &[Arc<IndexFile>],
    first_lsn: Lsn,
) -> io::Result<IndexFile> {
    let first = &files[0];
    let last = &files[files.len() - 1];
    let coverage = Coverage {
        start_lsn: first.start_lsn,
        end: last.end,
        level: first.level + 1,
        bytes: files.iter().map(|file| file.bytes).sum(),
    };

    let mut sources: Vec<_> = files.iter().map(|file| file.iter().peekable()).collect();
    let entries = from_fn(|| pop_smallest(&mut sources)).filter(|entry| match entry {
        // The log drops whole segments, so a batch is either kept or dropped as a whole.
        Ok(entry) => entry.lsn >= first_lsn.get(),
        // Pass the error on, so that the write fails.
        Err(_) => true,
    });
    IndexFile::write(disk, log_id, coverage, entries)
}

/// Removes and returns the smallest of the next entries of all sources, or the first error.
fn pop_smallest<I: Iterator<Item = io::Result<Entry>>>(
    sources: &mut [Peekable<I>],
) -> Option<io::Result<Entry>> {
    let mut smallest: Option<(usize, Entry)> = None;
    for (index, source) in sources.iter_mut().enumerate() {
        match source.peek() {
            Some(Ok(entry))
                if smallest.is_none_or(|(_, smallest_entry)| *entry < smallest_entry) =>
            {
                smallest = Some((index, *entry));
            }
            Some(Err(_)) => return source.next(),
            _ => {}
        }
    }
    let (index, _) = smallest?;
    sources[index].next()
}
