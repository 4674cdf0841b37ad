//! Shows the content of a log's files, damaged or not.
//!
//! [`inspect`] never writes. For anything that it cannot decode, it reports the reason (a
//! [`Fault`]), and continues at the next valid block.
//!
//! Bounds: memory for one read buffer.

use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use crate::directory::consumer_files;
use crate::directory::consumer_files::Stored;
use crate::directory::file_names::{Name, classify};
use crate::directory::files::read_blocks;
use crate::directory::{superblock, watermark};
use crate::disk::{ALIGNMENT, Access, Disk, Entry, EntryKind};
use crate::error::none_if_missing_or_damaged;
use crate::format::checkpoint::HEADER_BYTES;
use crate::format::fork::ForkHeader;
use crate::format::parity::ParityHeader;
use crate::format::{
    BatchHeader, CheckpointHeader, CompactionState, SegmentHeader, Superblock, Trailer, Watermark,
    to_usize,
};
use crate::recovery::{open_existing, read_header};
use crate::segment::batches::Window;
use crate::segment::open_segment;
use crate::{ConsumerPosition, Corruption, Fault, IoFailure, Lsn, OpenError};

/// The block size that is assumed if both copies of the superblock are damaged.
const BLOCK_BYTES_GUESS: u32 = 4096;

/// One item of a directory, in the order superblock, watermark, other files by name.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Inspected {
    /// A copy of the superblock.
    Superblock {
        /// 0 or 1.
        copy: u8,
        /// Its content, or what is wrong with it.
        content: Result<Superblock, Fault>,
    },
    /// How far the log is compacted and erased, according to the superblock. It is left out if no
    /// record was ever removed.
    Compaction(CompactionState),
    /// A block of the watermark.
    Watermark {
        /// 0 or 1.
        block: u8,
        /// Its content, or what is wrong with it.
        content: Result<Watermark, Fault>,
    },
    /// A segment file. Its batches follow.
    Segment {
        /// The number in its name.
        number: u64,
        /// Length of the file.
        bytes: u64,
        /// Its header.
        header: Result<SegmentHeader, Fault>,
        /// Its trailer. Without a valid one the segment is not sealed, or its end is damaged.
        trailer: Result<Trailer, Fault>,
    },
    /// A batch at the position that its header states.
    Batch {
        /// Its header.
        header: BatchHeader,
        /// Whether its body matches its checksum.
        body_is_whole: bool,
    },
    /// A damaged area before a valid batch. Its bytes are not a valid batch, or belong at another
    /// position.
    Damage(Corruption),
    /// A checkpoint, or the second copy of the one at the horizon of compaction.
    Checkpoint {
        /// Name of the file.
        name: String,
        /// Its header. The content is not checked.
        content: Result<CheckpointHeader, Fault>,
    },
    /// The parity of a sealed segment.
    Parity {
        /// Name of the file.
        name: String,
        /// The first copy of its header. The rest is not checked.
        content: Result<ParityHeader, Fault>,
    },
    /// Records that a truncation discarded.
    Fork {
        /// Name of the file.
        name: String,
        /// Its header. The batches are not checked.
        content: Result<ForkHeader, Fault>,
    },
    /// How far a consumer has read.
    Consumer {
        /// Name of the file.
        name: String,
        /// The position.
        content: Result<ConsumerPosition, Fault>,
    },
    /// Any other file.
    Other {
        /// Its name.
        name: String,
    },
}

/// Receives each item, and returns whether to continue.
type Visit<'a> = &'a mut dyn FnMut(Inspected) -> ControlFlow<()>;

/// Passes each item of a directory to `visit`, until that returns [`ControlFlow::Break`].
///
/// # Errors
/// If the directory holds no log, or if it or one of its files cannot be read. Damage is not an
/// error.
pub fn inspect(
    directory: &Path,
    visit: &mut dyn FnMut(Inspected) -> ControlFlow<()>,
) -> Result<(), OpenError> {
    inspect_on(&open_existing(directory)?, visit)
}

/// Passes each item on a `Disk` to `visit`; see [`inspect`].
///
/// # Errors
/// As for [`inspect`].
pub fn inspect_on(
    disk: &dyn Disk,
    visit: &mut dyn FnMut(Inspected) -> ControlFlow<()>,
) -> Result<(), OpenError> {
    let failed = |error| IoFailure::new("inspect", &disk.describe(), error);
    let mut entries = disk.list().map_err(failed)?;
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    if !entries.iter().any(|entry| classify(&entry.name) != Name::Foreign) {
        return Err(OpenError::NotFound(disk.describe()));
    }

    let mut visitor = Visitor { visit, is_done: false };
    inspect_superblock_and_watermark(disk, &mut visitor).map_err(failed)?;
    for entry in &entries {
        if visitor.is_done {
            break;
        }
        match inspect_entry(disk, entry, &mut visitor) {
            // The writer has removed the file since it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other.map_err(|error| IoFailure::new("read", &entry.name, error))?,
        }
    }
    Ok(())
}

/// Wraps the caller's callback, and stops calling it once it has returned `Break`.
struct Visitor<'a> {
    visit: Visit<'a>,
    is_done: bool,
}

impl Visitor<'_> {
    fn emit(&mut self, item: Inspected) {
        if !self.is_done {
            self.is_done = (self.visit)(item).is_break();
        }
    }
}

/// Shows both copies of the superblock and both blocks of the watermark.
fn inspect_superblock_and_watermark(disk: &dyn Disk, visitor: &mut Visitor<'_>) -> io::Result<()> {
    for (copy, content) in (0..).zip(superblock_copies(disk)?) {
        visitor.emit(Inspected::Superblock { copy, content });
    }
    // If no copy is usable, the items above say so.
    let compaction =
        none_if_missing_or_damaged(superblock::SuperblockStore::read_compaction(disk))?;
    let has_compacted = |state: &CompactionState| {
        state.horizon_lsn.max(state.erased_lsn).max(state.way_back_lsn) > Lsn::NONE
    };
    if let Some(compaction) = compaction.filter(has_compacted) {
        visitor.emit(Inspected::Compaction(compaction));
    }
    let blocks = match none_if_missing_or_damaged(disk.open(watermark::FILE_NAME, Access::Read))? {
        Some(file) => watermark::read_blocks(&*file)?,
        None => [Err(Fault::Missing), Err(Fault::Missing)],
    };
    for (block, content) in (0..).zip(blocks) {
        visitor.emit(Inspected::Watermark { block, content });
    }
    Ok(())
}

fn superblock_copies(disk: &dyn Disk) -> io::Result<superblock::Copies> {
    match none_if_missing_or_damaged(disk.open(superblock::FILE_NAME, Access::Read))? {
        Some(file) => superblock::read_copies(&*file),
        None => Ok([Err(Fault::Missing), Err(Fault::Missing)]),
    }
}

fn inspect_entry(disk: &dyn Disk, entry: &Entry, visitor: &mut Visitor<'_>) -> io::Result<()> {
    let name = entry.name.clone();
    let EntryKind::File(bytes) = entry.kind else {
        visitor.emit(Inspected::Other { name });
        return Ok(());
    };
    // The headers of checkpoints, parity files and forks all have this length.
    let read_header_block =
        || read_blocks(&*disk.open(&entry.name, Access::Read)?, 0, HEADER_BYTES);
    let content = match classify(&name) {
        // These two files were shown first.
        Name::Superblock | Name::Watermark => return Ok(()),
        Name::Segment(number) => return inspect_segment(disk, number, bytes, visitor),
        Name::Checkpoint(..) | Name::Horizon(_) => {
            Inspected::Checkpoint { content: CheckpointHeader::decode(&read_header_block()?), name }
        }
        Name::Parity(_) => {
            Inspected::Parity { content: ParityHeader::decode(&read_header_block()?), name }
        }
        Name::Fork(..) => {
            Inspected::Fork { content: ForkHeader::decode(&read_header_block()?), name }
        }
        Name::Consumer(_) => match consumer_files::read_file(disk, &name)? {
            Stored::Position(position) => Inspected::Consumer { content: Ok(position), name },
            Stored::Damaged(fault) => Inspected::Consumer { content: Err(fault), name },
            Stored::Unfinished => Inspected::Other { name },
        },
        _ => Inspected::Other { name },
    };
    visitor.emit(content);
    Ok(())
}

/// Shows a segment file of `file_bytes` bytes, and then its batches.
fn inspect_segment(
    disk: &dyn Disk,
    number: u64,
    file_bytes: u64,
    visitor: &mut Visitor<'_>,
) -> io::Result<()> {
    let file = open_segment(disk, number, Access::Read)?;
    let plain_bytes = file.len()?;
    let mut superblocks = superblock_copies(disk)?.into_iter().flatten();
    let block_bytes = superblocks.next().map_or(BLOCK_BYTES_GUESS, |valid| valid.block_bytes);

    let header = read_header(&*file, block_bytes)?;
    let block_bytes = u64::from(block_bytes);
    let last_block_offset = (plain_bytes / block_bytes * block_bytes).saturating_sub(block_bytes);
    let trailer = Trailer::decode(&read_blocks(&*file, last_block_offset, to_usize(block_bytes))?);
    // A file without a valid header for this segment holds stale content, which is not reported as
    // damage.
    let has_own_header = header.as_ref().is_ok_and(|header| header.segment == number);
    let data_end = header.as_ref().map_or(plain_bytes, |header| header.data_end().min(plain_bytes));
    visitor.emit(Inspected::Segment { number, bytes: file_bytes, header, trailer });

    let mut window = Window::direct(file);
    let mut offset = block_bytes;
    let mut lsn = Lsn::NONE;
    let mut pending_damage = None;
    while !visitor.is_done && offset + block_bytes <= data_end {
        let accept = |header: &BatchHeader| {
            let is_at_its_address = header.segment == number && header.offset == offset;
            if is_at_its_address { Ok(()) } else { Err(Fault::Misplaced) }
        };
        match window.batch_at(offset, ALIGNMENT, accept)? {
            Ok((header, batch)) => {
                let body_is_whole = header.body_is_whole(batch);
                if let Some(pending_damage) = pending_damage.take() {
                    visitor.emit(Inspected::Damage(pending_damage));
                }
                // Advance by at least one block, whatever the header says.
                offset = header.end_offset().max(offset + block_bytes);
                lsn = header.end_lsn();
                visitor.emit(Inspected::Batch { header, body_is_whole });
            }
            Err(fault) => {
                if has_own_header && pending_damage.is_none() {
                    pending_damage = Some(Corruption { segment: number, offset, lsn, fault });
                }
                offset += block_bytes;
            }
        }
    }
    // Damage after the last batch is not shown: it looks like the unused rest of the file.
    Ok(())
}
