//! One file of the index of streams. Each entry points from a stream and a sequence number to a
//! batch of the log. The entries are sorted by those two fields. Files that cover adjacent ranges
//! of the log can be merged, as in an LSM tree. Layout: FORMAT.md, "Streams".
//!
//! Bounds: [`SAMPLES_MAX`] keys for each open file, two blocks for each search, and
//! [`BLOCKS_PER_READ`] for each file that is merged.

use std::io;
use std::iter::{Peekable, from_fn};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use super::Key;
use super::entry::{BatchEntry, Entry, RunEntry, push_run};
use crate::directory::file_names::stream_index_name;
use crate::directory::files::NewFile;
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::format::COUNT_MAX;
use crate::format::bytes::{
    CHECKSUM_BYTES, block_is_valid, open_block, put_block, seal_block, to_u64, to_usize,
};
use crate::format::layout::{Decoder, put};
use crate::format::version::{MAGIC_INDEX, MAGIC_RUN_INDEX, VERSION};
use crate::wal::scan::LogPosition;
use crate::{Lsn, LsnRange, layout};

/// The length of the header. All writes are multiples of it.
const HEADER_BYTES: usize = 4096;
/// Blocks are short, because a stream may have only a few entries in a file.
const BLOCK_BYTES: usize = 1024;
/// The lengths of an [`Entry`] and of a [`RunEntry`].
const KEY_BYTES: usize = 32;
const ENTRY_BYTES: usize = 52;
/// A block ends with its number and its checksum.
const TRAILER_BYTES: usize = 8 + CHECKSUM_BYTES;
const BLOCK_ENTRIES: usize = (BLOCK_BYTES - TRAILER_BYTES) / ENTRY_BYTES;
/// The number of blocks in one write call.
const BLOCKS_PER_WRITE: usize = 256;
/// The number of blocks in one read call, if all entries are read.
const BLOCKS_PER_READ: usize = 16;
/// A file remembers the keys that the first eight steps of its bisections have read.
const SAMPLES_MAX: u64 = 256;

/// How the entries of a file are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Format {
    magic: u32,
    block_bytes: usize,
    block_entries: usize,
}

const CURRENT: Format =
    Format { magic: MAGIC_RUN_INDEX, block_bytes: BLOCK_BYTES, block_entries: BLOCK_ENTRIES };
/// Earlier versions write only an [`Entry`] for each batch of a stream.
const OUTDATED: Format = Format { magic: MAGIC_INDEX, block_bytes: 4096, block_entries: 127 };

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
        has_bundles: bool,
    }
}

/// The header fields that the caller supplies for a new file. [`IndexFile`] describes the fields.
#[derive(Clone, Copy)]
pub(super) struct Coverage {
    pub(super) start_lsn: Lsn,
    pub(super) end: LogPosition,
    pub(super) level: u32,
    pub(super) bytes: u64,
    pub(super) has_bundles: bool,
}

/// Where the entries of an index file are.
#[derive(Debug)]
enum Content {
    OnDisk(Arc<dyn DiskFile>),
    /// The file is opened for each use: see [`IndexFile::opened`].
    Closed {
        disk: Arc<dyn Disk>,
        log_id: u128,
    },
    /// The file is not written yet, or this process only reads the log.
    InMemory(Vec<RunEntry>),
}

/// An index file. It is immutable.
#[derive(Debug)]
pub(in crate::streams) struct IndexFile {
    pub(in crate::streams) name: String,
    content: Content,
    format: Format,
    /// The first keys of some blocks, as a binary tree: the children of `n` are `2n` and `2n + 1`.
    samples: Vec<OnceLock<Entry>>,
    /// The file covers the log from `start_lsn` up to `end`.
    pub(super) start_lsn: Lsn,
    pub(super) end: LogPosition,
    /// The LSM level: 0 for a file flushed from memory, and one more after each merge.
    pub(super) level: u32,
    /// The estimated size of the stream records in the covered range.
    pub(super) bytes: u64,
    /// Whether the index had seen a bundle, in the covered range or before it.
    pub(super) has_bundles: bool,
    /// The number of entries.
    pub(super) entries: u64,
}

impl IndexFile {
    fn new(coverage: Coverage, format: Format, entries: u64, content: Content) -> IndexFile {
        let Coverage { start_lsn, end, level, bytes, has_bundles } = coverage;
        let name = stream_index_name(start_lsn, end.lsn);
        let sample_count = match content {
            Content::OnDisk(_) => 2 * entries.div_ceil(to_u64(format.block_entries)),
            Content::Closed { .. } | Content::InMemory(_) => 0,
        };
        let samples = vec![OnceLock::new(); to_usize(sample_count.min(SAMPLES_MAX))];
        IndexFile {
            name,
            content,
            format,
            samples,
            start_lsn,
            end,
            level,
            bytes,
            has_bundles,
            entries,
        }
    }

    /// Opens a file. `None` if it is damaged or belongs to another log.
    pub(super) fn open(disk: &dyn Disk, name: &str, log_id: u128) -> io::Result<Option<IndexFile>> {
        let file = disk.open(name, Access::Read)?;
        let mut block = Aligned::zeroed(HEADER_BYTES);
        let bytes_read = file.read_at(&mut block, 0)?;
        let format = if block.starts_with(&MAGIC_INDEX.to_le_bytes()) { OUTDATED } else { CURRENT };
        let Ok(header) = open_block(&block[..bytes_read], HEADER_BYTES, format.magic) else {
            return Ok(None);
        };

        let FileHeader { log_id: found_id, start_lsn, end, level, entries, bytes, .. } = header;
        let LogPosition { segment, offset, lsn, epoch, .. } = end;
        let blocks = entries.div_ceil(to_u64(format.block_entries));
        let is_valid = found_id == log_id
            && (Lsn::FIRST..lsn).contains(&start_lsn)
            && [segment, offset, lsn.get(), epoch.get()].iter().all(|&count| count < COUNT_MAX)
            && entries < COUNT_MAX / to_u64(BLOCK_BYTES)
            && file.len()? >= to_u64(HEADER_BYTES) + blocks * to_u64(format.block_bytes);
        if !is_valid {
            return Ok(None);
        }
        let coverage = Coverage { start_lsn, end, level, bytes, has_bundles: header.has_bundles };
        let file = IndexFile::new(coverage, format, entries, Content::OnDisk(file));
        Ok(Some(IndexFile { name: name.to_owned(), ..file }))
    }

    /// A file with these sorted entries, which is not written yet.
    pub(super) fn in_memory(coverage: Coverage, sorted: Vec<RunEntry>) -> IndexFile {
        IndexFile::new(coverage, CURRENT, to_u64(sorted.len()), Content::InMemory(sorted))
    }

    /// The same written file, without a descriptor.
    pub(super) fn closed(&self, disk: &Arc<dyn Disk>, log_id: u128) -> IndexFile {
        let content = Content::Closed { disk: Arc::clone(disk), log_id };
        let file = IndexFile::new(self.coverage(), self.format, self.entries, content);
        IndexFile { name: self.name.clone(), ..file }
    }

    /// A file whose entries can be read: this one, or if it is closed, the one that has its name
    /// now. That one may have been rewritten, but covers the same batches.
    pub(super) fn opened(self: &Arc<Self>) -> io::Result<Arc<IndexFile>> {
        let Content::Closed { disk, log_id } = &self.content else { return Ok(Arc::clone(self)) };
        match IndexFile::open(&**disk, &self.name, *log_id) {
            Ok(Some(file)) if file.lsns() == self.lsns() => Ok(Arc::new(file)),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "it is missing or corrupt")),
        }
    }

    pub(super) fn is_in_memory(&self) -> bool {
        matches!(self.content, Content::InMemory(_))
    }

    pub(super) fn has_descriptor(&self) -> bool {
        matches!(self.content, Content::OnDisk(_))
    }

    /// Whether an earlier version has written the file, without the places of runs.
    pub(super) fn is_outdated(&self) -> bool {
        self.format == OUTDATED
    }

    pub(in crate::streams) fn lsns(&self) -> LsnRange {
        self.start_lsn..self.end.lsn
    }

    pub(super) fn coverage(&self) -> Coverage {
        let IndexFile { start_lsn, end, level, bytes, has_bundles, .. } = *self;
        Coverage { start_lsn, end, level, bytes, has_bundles }
    }

    /// Writes a file that is in memory, and returns the written one.
    pub(in crate::streams) fn save(&self, disk: &dyn Disk, log_id: u128) -> io::Result<IndexFile> {
        IndexFile::write(disk, log_id, self.coverage(), self.iter())
    }

    /// Reads all blocks, and fails if one of them is damaged.
    pub(in crate::streams) fn verify(self: &Arc<Self>) -> io::Result<()> {
        let file = self.opened()?;
        file.iter().try_for_each(|entry| entry.map(drop))
    }

    /// Writes sorted entries. The file is renamed into place at the end. Only a merged file is
    /// synced: it replaces other files, and its rebuild would read much of the log.
    pub(super) fn write(
        disk: &dyn Disk,
        log_id: u128,
        coverage: Coverage,
        entries: impl Iterator<Item = io::Result<RunEntry>>,
    ) -> io::Result<IndexFile> {
        let Coverage { start_lsn, end, level, bytes, has_bundles } = coverage;
        let name = stream_index_name(start_lsn, end.lsn);
        let file = NewFile::create(disk, &name, to_u64(HEADER_BYTES))?;
        let entries = write_blocks(&**file, entries.peekable())?;

        let mut block = Aligned::zeroed(HEADER_BYTES);
        let header =
            FileHeader { unused: 0, log_id, start_lsn, end, level, entries, bytes, has_bundles };
        put_block(CURRENT.magic, VERSION, &header, &mut block, HEADER_BYTES - CHECKSUM_BYTES);
        file.write_at(&block, 0)?;
        let file = if level > 0 { file.publish()? } else { file.rename()? };
        Ok(IndexFile::new(coverage, CURRENT, entries, Content::OnDisk(file)))
    }

    /// The number of blocks with entries.
    pub(super) fn block_count(&self) -> u64 {
        self.entries.div_ceil(self.block_entries())
    }

    pub(super) fn block_bytes(&self) -> u64 {
        to_u64(self.format.block_bytes)
    }

    fn block_entries(&self) -> u64 {
        to_u64(self.format.block_entries)
    }

    /// All entries, in order. Blocks that cannot be read yield an error.
    pub(super) fn iter(&self) -> impl Iterator<Item = io::Result<RunEntry>> + use<'_> {
        let count = self.block_count();
        (0..count).step_by(BLOCKS_PER_READ).flat_map(move |first| {
            match self.blocks(first..count.min(first + to_u64(BLOCKS_PER_READ))) {
                Ok(entries) => entries.into_iter().map(Ok).collect(),
                Err(error) => vec![Err(error)],
            }
        })
    }

    /// Like [`IndexFile::iter`], but joins the runs that a stream has in one batch.
    pub(super) fn batches(&self) -> impl Iterator<Item = io::Result<BatchEntry>> + use<'_> {
        let mut entries = self.iter().peekable();
        from_fn(move || {
            let RunEntry { entry, run } = match entries.next()? {
                Ok(first) => first,
                Err(error) => return Some(Err(error)),
            };
            let mut runs = vec![run];
            while let Some(Ok(next)) =
                entries.next_if(|next| next.as_ref().is_ok_and(|next| next.entry == entry))
            {
                runs.push(next.run);
            }
            Some(Ok(BatchEntry { entry, runs }))
        })
    }

    /// Fills `buffer` from the start of a block on. Block 0 is the one after the header.
    fn read_from_block(&self, number: u64, buffer: &mut [u8]) -> io::Result<()> {
        let Content::OnDisk(file) = &self.content else {
            return Err(io::Error::other("the file is not open"));
        };
        let bytes_read =
            file.read_at(buffer, to_u64(HEADER_BYTES) + number * self.block_bytes())?;
        if bytes_read == buffer.len() { Ok(()) } else { Err(corrupt_block(number)) }
    }

    /// Reads and verifies the entries of some blocks.
    fn blocks(&self, numbers: Range<u64>) -> io::Result<Vec<RunEntry>> {
        let start = to_usize(numbers.start * self.block_entries());
        let count = to_usize(self.entries.min(numbers.end * self.block_entries())) - start;
        if let Content::InMemory(entries) = &self.content {
            return Ok(entries[start..][..count].to_vec());
        }

        let Format { block_bytes, block_entries, .. } = self.format;
        let mut bytes = vec![0; to_usize(numbers.end - numbers.start) * block_bytes];
        self.read_from_block(numbers.start, &mut bytes)?;
        let mut entries = Vec::with_capacity(count);
        for (number, block) in numbers.zip(bytes.chunks_exact(block_bytes)) {
            let is_intact = block_is_valid(block, block_bytes - CHECKSUM_BYTES)
                && Decoder::new(&block[block_bytes - TRAILER_BYTES..]).take() == Ok(number);
            if !is_intact {
                return Err(corrupt_block(number));
            }
            let mut decoder = Decoder::new(block);
            for _ in 0..block_entries.min(count - entries.len()) {
                let entry = if self.is_outdated() {
                    decoder.take::<Entry>().map(RunEntry::from)
                } else {
                    decoder.take::<RunEntry>()
                };
                entries.push(entry.map_err(|_| corrupt_block(number))?);
            }
        }
        Ok(entries)
    }

    /// The first key of a block, which is not verified. `node` is its position in `samples`.
    fn first_key(&self, number: u64, node: usize) -> io::Result<Entry> {
        if let Content::InMemory(entries) = &self.content {
            return Ok(entries[to_usize(number * self.block_entries())].entry);
        }
        let sample = self.samples.get(node);
        if let Some(key) = sample.and_then(OnceLock::get) {
            return Ok(*key);
        }
        let mut bytes = [0_u8; KEY_BYTES];
        self.read_from_block(number, &mut bytes)?;
        let key: Entry = Decoder::new(&bytes).take().map_err(|_| corrupt_block(number))?;
        Ok(sample.map_or(key, |sample| *sample.get_or_init(|| key)))
    }

    /// Returns the last batch of a stream at or before the record `key`, if there is one, and the
    /// following batches of the stream. Returns at most `max` batches.
    pub(super) fn find(&self, stream_id: u64, key: Key, max: usize) -> io::Result<Vec<BatchEntry>> {
        let mut reader = BlockReader { file: self, blocks: Default::default() };
        let mut start = reader.first_position(|entry| {
            entry.stream_id > stream_id || (entry.stream_id == stream_id && key.is_before(entry))
        })?;

        // Go back to the first run of the batch before that position.
        let mut batch = None;
        while start > 0 {
            let previous = reader.get(start - 1)?.entry;
            if previous.stream_id != stream_id || *batch.get_or_insert(previous) != previous {
                break;
            }
            start -= 1;
        }

        let mut matches = Vec::new();
        for position in start..self.entries {
            let next = reader.get(position)?;
            if next.entry.stream_id != stream_id || !push_run(&mut matches, next, max) {
                break;
            }
        }
        Ok(matches)
    }
}

/// Reads the entries of a file by their positions.
struct BlockReader<'a> {
    file: &'a IndexFile,
    /// The last even and the last odd block. A search can step back and forth between neighbors.
    blocks: [Block; 2],
}

#[derive(Default)]
struct Block {
    number: Option<u64>,
    entries: Vec<RunEntry>,
}

impl BlockReader<'_> {
    fn get(&mut self, position: u64) -> io::Result<RunEntry> {
        let number = position / self.file.block_entries();
        let block = &mut self.blocks[to_usize(number % 2)];
        if block.number != Some(number) {
            block.entries = self.file.blocks(number..number + 1)?;
            block.number = Some(number);
        }
        Ok(block.entries[to_usize(position % self.file.block_entries())])
    }

    /// The position of the first entry for which `is_after` holds, or else the end of the file.
    fn first_position(&mut self, is_after: impl Fn(&Entry) -> bool) -> io::Result<u64> {
        let mut low = 0;
        let mut high = self.file.block_count();
        let mut node = 1;
        while low < high {
            let middle = low + (high - low) / 2;
            if is_after(&self.file.first_key(middle, node)?) {
                high = middle;
                node *= 2;
            } else {
                low = middle + 1;
                node = 2 * node + 1;
            }
        }

        // If a damaged key has misled the bisection, it has ended beside that key's block. The
        // entries on both sides of the result are verified here, which finds that damage.
        let number = low.saturating_sub(1);
        let first = number * self.file.block_entries();
        let mut position = first;
        while position < self.file.entries && !is_after(&self.get(position)?.entry) {
            position += 1;
        }
        if position == first && first > 0 { Err(corrupt_block(number)) } else { Ok(position) }
    }
}

fn corrupt_block(number: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("block {number} is corrupt"))
}

/// The reverse of [`IndexFile::batches`].
pub(super) fn run_entries(
    batches: impl Iterator<Item = io::Result<BatchEntry>>,
) -> impl Iterator<Item = io::Result<RunEntry>> {
    batches.flat_map(|batch| match batch {
        Ok(batch) => batch.run_entries().map(Ok).collect(),
        Err(error) => vec![Err(error)],
    })
}

/// Writes entries into the blocks after the header, and returns the number of entries.
fn write_blocks(
    file: &dyn DiskFile,
    mut entries: Peekable<impl Iterator<Item = io::Result<RunEntry>>>,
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
            put(&block_count, &mut &mut block[BLOCK_BYTES - TRAILER_BYTES..]);
            seal_block(block, BLOCK_BYTES - CHECKSUM_BYTES);
            block_count += 1;
        }

        let bytes = (block_count - first_block) * to_u64(BLOCK_BYTES);
        let offset = to_u64(HEADER_BYTES) + first_block * to_u64(BLOCK_BYTES);
        file.write_at(&buffer[..to_usize(bytes).next_multiple_of(HEADER_BYTES)], offset)?;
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
    merge_to_level(disk, log_id, files, first_lsn, files[0].level + 1)
}

/// Like [`merge`], for a file of any level.
pub(super) fn merge_to_level(
    disk: &dyn Disk,
    log_id: u128,
    files: &[Arc<IndexFile>],
    first_lsn: Lsn,
    level: u32,
) -> io::Result<IndexFile> {
    let files = files.iter().map(IndexFile::opened).collect::<io::Result<Vec<_>>>()?;
    let first = &files[0];
    let last = &files[files.len() - 1];
    let coverage = Coverage {
        start_lsn: first.start_lsn,
        end: last.end,
        level,
        bytes: files.iter().map(|file| file.bytes).sum(),
        has_bundles: files.iter().any(|file| file.has_bundles),
    };

    let mut sources: Vec<_> = files.iter().map(|file| file.iter().peekable()).collect();
    let entries = from_fn(|| pop_smallest(&mut sources)).filter(|entry| match entry {
        // The log drops whole segments, so a batch is either kept or dropped as a whole.
        Ok(next) => next.entry.lsn >= first_lsn.get(),
        // Pass the error on, so that the write fails.
        Err(_) => true,
    });
    IndexFile::write(disk, log_id, coverage, entries)
}

/// Removes and returns the smallest of the next entries of all sources, or the first error.
fn pop_smallest<I: Iterator<Item = io::Result<RunEntry>>>(
    sources: &mut [Peekable<I>],
) -> Option<io::Result<RunEntry>> {
    let mut smallest: Option<(usize, RunEntry)> = None;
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
