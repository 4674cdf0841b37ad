//! Repairs a segment on a disk that has no space for an uncompressed copy of it. `space` chooses
//! the method: overwrite the damaged file in place, or replace it without keeping it.
//!
//! A lost range is the batch that a repair writes in place of records that it cannot recover.
//!
//! Invariant LOWSPACE-1. A repair in place changes no byte of an intact batch. It overwrites the
//! evidence that records are lost only after the batch that marks them as lost is durable. So a
//! repair that was interrupted can run again. Test: `a_power_cut_during_a_low_space_repair`.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::plan::Plan;
use super::rebuild::{
    put_regions, remove_derived_files, remove_segment_tables, rename_durably, sufficient_parity,
};
use super::space::Method;
use super::survey::Surveyed;
use crate::directory::files::{Target, copy, remove_if_exists};
use crate::directory::superblock::SuperblockStore;
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::format::{chunks, file_name, parity};
use crate::segment::rewriter::{Rewriter, Sealing, Storage, begin_rewrite};
use crate::wal::scan::Chain;

/// The size of each write of zeros.
const ZEROS_BYTES: usize = 1 << 20;

pub(super) fn rebuild_segment(
    disk: &dyn Disk,
    plan: &Plan,
    segment: &Surveyed,
    method: Method,
) -> io::Result<()> {
    match method {
        Method::InPlace => change_in_place(disk, plan, segment),
        Method::Packed => replace(disk, plan, segment, Storage::Packed),
        Method::Plain => replace(disk, plan, segment, Storage::Plain),
    }
}

/// Repairs a segment inside its own file: writes the blocks that parity rebuilds, and then lost
/// ranges over the remaining damage.
fn change_in_place(disk: &dyn Disk, plan: &Plan, segment: &Surveyed) -> io::Result<()> {
    let header = &segment.header;
    let file = disk.open(&file_name(header.segment), Access::Write)?;
    if let Some(source) = segment.source.as_deref().filter(|_| segment.uses_parity) {
        // The blocks that parity rebuilds must be durable before the parity is removed.
        copy(source, &*file)?;
        file.sync()?;
        if sufficient_parity(disk, segment, &*file)?.is_some() {
            return Ok(());
        }
    }

    remove_derived_files(disk, header.segment)?;
    if segment.sealing == Sealing::Sealed {
        // The old footer would describe other batches. An open writes a missing one.
        write_zeros(&*file, header.data_end()..header.segment_bytes)?;
    }
    // Zero the remains of the lost records first: once a lost range covers them, neither an erasure
    // nor a second repair would find them. This destroys no evidence of the loss, because the batch
    // after them shows it too.
    for loss in segment.lost() {
        write_zeros(&*file, loss.offset + u64::from(header.block_bytes)..loss.lost.end_offset)?;
    }
    file.sync()?;

    let mut rewriter = Rewriter::new(Arc::clone(&file), header, plan.superblock.cut);
    put_regions(plan, segment, &mut rewriter)?;
    rewriter.sync()?;
    rewriter.finish(header, segment.sealing, &|_| ())
}

/// Writes a new file, and renames it over the old one.
fn replace(disk: &dyn Disk, plan: &Plan, segment: &Surveyed, storage: Storage) -> io::Result<()> {
    let header = &segment.header;
    let (file, mut rewriter) = begin_rewrite(Target::free_space(disk), header, storage, None)?;
    rewriter.chain = Chain::at_segment(header, plan.superblock.cut);
    put_regions(plan, segment, &mut rewriter)?;
    rewriter.finish(header, segment.sealing, &|_| ())?;
    if storage == Storage::Plain {
        remove_derived_files(disk, header.segment)?;
        return rename_durably(disk, file);
    }

    if !segment.is_packed() {
        let mut superblock = SuperblockStore::open(disk).map_err(io::Error::other)?;
        superblock.repair_copies(disk).map_err(io::Error::other)?;
        superblock.allow_packing().map_err(io::Error::other)?;
    }
    remove_segment_tables(disk)?;
    rename_durably(disk, file)?;
    // The parity file goes last: until the rename, it may have had the only copy of some blocks.
    remove_if_exists(disk, &parity::file_name(header.segment))
}

fn write_zeros(file: &dyn DiskFile, offsets: Range<u64>) -> io::Result<()> {
    let zeros = Aligned::zeroed(ZEROS_BYTES);
    for (offset, length) in chunks(offsets, ZEROS_BYTES) {
        file.write_at(&zeros[..length], offset)?;
    }
    Ok(())
}
