//! A file of index entries, sorted by stream and sequence number. Files that follow each other can
//! be merged. Layout: FORMAT.md, "Streams".
//!
//! Bounds: one block of memory for each search, and for each file that is merged.

use std::io;
use std::iter::{Peekable, from_fn};
use std::sync::Arc;

use super::{Entry, Key};
use crate::Lsn;
use crate::directory::file_names::stream_index_name;
use crate::directory::files::NewFile;
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::format::COUNT_MAX;
use crate::format::bytes::{open_block, put_block, seal_block, to_u64, to_usize};
use crate::format::layout::{Decoder, put};
use crate::format::version::{MAGIC_INDEX, VERSION};
use crate::wal::scan::LogPosition;

const BLOCK_BYTES: usize = 4096;
const ENTRY_BYTES: usize = 32;
/// A block has its number and its checksum at the end.
const BLOCK_ENTRIES: usize = BLOCK_BYTES / ENTRY_BYTES - 1;
const CHECKSUM_AT: usize = BLOCK_BYTES - 4;
const NUMBER_AT: usize = BLOCK_BYTES - 12;
/// Blocks that are written at once.
const BLOCKS_AT_ONCE: usize = 64;

/// The first block: unused bytes, the id of the log, and the fields of [`IndexFile`].
type Fields = (u16, u128, Lsn, LogPosition, (u32, u64, u64));

/// See the module documentation.
#[derive(Debug)]
pub(in crate::streams) struct IndexFile {
    pub(in crate::streams) name: String,
    file: Arc<dyn DiskFile>,
    /// The part of the log that it covers.
    pub(super) start_lsn: Lsn,
    pub(super) end: LogPosition,
    /// How often its entries were merged.
    pub(super) level: u32,
    /// Length of the records of streams in that part, about.
    pub(super) bytes: u64,
    pub(super) entries: u64,
}

impl IndexFile {
    /// Opens a file. `None` if it is damaged or of another log.
    pub(super) fn open(disk: &dyn Disk, name: &str, log_id: u128) -> io::Result<Option<IndexFile>> {
        let file = disk.open(name, Access::Read)?;
        let mut block = Aligned::zeroed(BLOCK_BYTES);
        let filled = file.read_at(&mut block, 0)?;
        let Ok(fields) = open_block(&block[..filled], BLOCK_BYTES, MAGIC_INDEX) else {
            return Ok(None);
        };
        let (_, found_id, start_lsn, end, (level, entries, bytes)): Fields = fields;
        let LogPosition { segment, offset, lsn, epoch, .. } = end;
        let blocks = entries.div_ceil(to_u64(BLOCK_ENTRIES));
        let is_possible = found_id == log_id
            && (Lsn::FIRST..lsn).contains(&start_lsn)
            && segment.max(offset).max(lsn.get()).max(epoch.get()) < COUNT_MAX
            && entries < COUNT_MAX / to_u64(BLOCK_BYTES)
            && file.len()? >= (1 + blocks) * to_u64(BLOCK_BYTES);
        let name = name.to_owned();
        Ok(is_possible.then_some(IndexFile { name, file, start_lsn, end, level, bytes, entries }))
    }

    /// Writes sorted entries. The file gets its name at the end, and is not synced.
    pub(super) fn write(
        disk: &dyn Disk,
        log_id: u128,
        (start_lsn, end): (Lsn, LogPosition),
        (level, bytes): (u32, u64),
        entries: impl Iterator<Item = io::Result<Entry>>,
    ) -> io::Result<IndexFile> {
        let name = stream_index_name(start_lsn, end.lsn);
        let file = NewFile::create(disk, &name, to_u64(BLOCK_BYTES))?;
        let entries = write_blocks(&**file, entries.peekable())?;
        let mut block = Aligned::zeroed(BLOCK_BYTES);
        let fields: Fields = (0, log_id, start_lsn, end, (level, entries, bytes));
        put_block((MAGIC_INDEX, VERSION), &fields, &mut block, CHECKSUM_AT);
        file.write_at(&block, 0)?;
        let file = file.rename()?;
        Ok(IndexFile { name, file, start_lsn, end, level, bytes, entries })
    }

    /// All entries, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = io::Result<Entry>> + use<'_> {
        let blocks = self.entries.div_ceil(to_u64(BLOCK_ENTRIES));
        (0..blocks).flat_map(move |number| {
            let (entries, error) = match self.block(number) {
                Ok(entries) => (entries, None),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            entries.into_iter().map(Ok).chain(error)
        })
    }

    /// The entries of a block.
    fn block(&self, number: u64) -> io::Result<Vec<Entry>> {
        let mut block = Aligned::zeroed(BLOCK_BYTES);
        let filled = self.file.read_at(&mut block, (number + 1) * to_u64(BLOCK_BYTES))?;
        let is_whole = filled == BLOCK_BYTES
            && crate::format::bytes::block_is_valid(&block, CHECKSUM_AT)
            && Decoder::new(&block[NUMBER_AT..]).take() == Ok(number);
        if !is_whole {
            let text = format!("{}: block {number} is damaged", self.name);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        let before = number * to_u64(BLOCK_ENTRIES);
        let count = to_usize((self.entries - before).min(to_u64(BLOCK_ENTRIES)));
        let mut from = Decoder::new(&block);
        Ok((0..count).map_while(|_| from.take().ok()).collect())
    }

    /// The last entry of a stream at or before a record, if there is one, and those after it, at
    /// most `max`.
    pub(super) fn find(&self, stream_id: u64, key: Key, max: usize) -> io::Result<Vec<Entry>> {
        let blocks = self.entries.div_ceil(to_u64(BLOCK_ENTRIES));
        let is_after = |entry: &Entry| {
            entry.stream_id > stream_id || entry.stream_id == stream_id && key.is_before(entry)
        };
        // The first block that begins after the record.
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
        let mut found = Vec::new();
        for number in low.saturating_sub(1)..blocks {
            let block = self.block(number)?;
            let after = block.partition_point(|entry| !is_after(entry));
            let start = if found.is_empty() { after.saturating_sub(1) } else { 0 };
            let rest = block[start..].iter().skip_while(|entry| entry.stream_id < stream_id);
            let of_stream = rest.take_while(|entry| entry.stream_id == stream_id);
            found.extend(of_stream.take(max - found.len()));
            let goes_on = block.last().is_some_and(|last| last.stream_id <= stream_id);
            if found.len() == max || !goes_on {
                break;
            }
        }
        Ok(found)
    }
}

/// Writes entries in blocks behind the first one, and returns their number.
fn write_blocks(
    file: &dyn DiskFile,
    mut entries: Peekable<impl Iterator<Item = io::Result<Entry>>>,
) -> io::Result<u64> {
    let mut blocks = Aligned::zeroed(BLOCKS_AT_ONCE * BLOCK_BYTES);
    let mut written = 0;
    let mut count = 0;
    while entries.peek().is_some() {
        let first = written;
        blocks.fill(0);
        for block in blocks.chunks_exact_mut(BLOCK_BYTES) {
            if entries.peek().is_none() {
                break;
            }
            for (entry, place) in
                entries.by_ref().zip(block.chunks_exact_mut(ENTRY_BYTES)).take(BLOCK_ENTRIES)
            {
                put(&entry?, &mut &mut *place);
                count += 1;
            }
            put(&written, &mut &mut block[NUMBER_AT..]);
            seal_block(block, CHECKSUM_AT);
            written += 1;
        }
        let bytes = (written - first) * to_u64(BLOCK_BYTES);
        file.write_at(&blocks[..to_usize(bytes)], (first + 1) * to_u64(BLOCK_BYTES))?;
    }
    Ok(count)
}

/// Writes the entries of several files to one, without those of batches that were trimmed.
pub(in crate::streams) fn merge(
    disk: &dyn Disk,
    log_id: u128,
    files: &[Arc<IndexFile>],
    first_lsn: Lsn,
) -> io::Result<IndexFile> {
    let first = &files[0];
    let last = &files[files.len() - 1];
    let mut sources: Vec<_> = files.iter().map(|file| file.iter().peekable()).collect();
    // Whole segments are trimmed, so no batch has only some of its records.
    let is_kept = |entry: &io::Result<Entry>| {
        entry.as_ref().map_or(true, |entry| entry.lsn >= first_lsn.get())
    };
    let entries = from_fn(|| next(&mut sources)).filter(is_kept);
    let bytes = files.iter().map(|file| file.bytes).sum();
    IndexFile::write(disk, log_id, (first.start_lsn, last.end), (first.level + 1, bytes), entries)
}

/// The least of the next entries, or the first error.
fn next<I: Iterator<Item = io::Result<Entry>>>(
    sources: &mut [Peekable<I>],
) -> Option<io::Result<Entry>> {
    let mut least: Option<(usize, Entry)> = None;
    for (at, source) in sources.iter_mut().enumerate() {
        match source.peek() {
            Some(Ok(entry)) if least.is_none_or(|(_, least)| *entry < least) => {
                least = Some((at, *entry));
            }
            Some(Err(_)) => return source.next(),
            _ => {}
        }
    }
    sources[least?.0].next()
}
