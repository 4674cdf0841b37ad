//! Writes the new files of a repaired log and replaces the damaged ones.
//!
//! Owns the order of a repair. A new file is written, synced and read back. The old file is copied.
//! Files that were derived from the old one are removed, and then the new one gets its name. A new
//! superblock comes last, because the log can be opened from then on.
//!
//! Crash: the old or the new file under each name, with copies and temporary files beside them.

use std::io;
use std::sync::Arc;

use super::survey::{Piece, Surveyed};
use super::{Plan, RepairError};
use crate::directory::files::{NewFile, copy, keep, remove_if_there, rename_aside};
use crate::directory::superblock::{FILE_NAME, SuperblockStore};
use crate::disk::{Disk, DiskFile};
use crate::error::if_whole;
use crate::format::checkpoint::{Kind, file_name as checkpoint_name};
use crate::format::{Missing, SegmentHeader, Superblock, Truncations, file_name, parity};
use crate::segment::batches::Window;
use crate::segment::parity::Parity;
use crate::segment::rewriter::{Rewriter, lost_range};
use crate::wal::scan::Chain;
use crate::{IoFailure, Lsn, checkpoint};

/// Carries out a plan, and returns the names of the copies.
pub(super) fn carry_out(disk: &dyn Disk, plan: &Plan) -> Result<Vec<String>, RepairError> {
    let mut kept = Vec::new();
    // First, because rewriting a segment removes the tables of segments.
    for name in &plan.damaged_files {
        let aside = rename_aside(disk, name);
        kept.push(aside.map_err(|error| IoFailure::new("put aside", name, error))?);
    }
    for segment in &plan.segments {
        let has_lost = segment.lost().next().is_some();
        if has_lost || segment.is_mended || segment.has_damaged_ends {
            let name = file_name(segment.header.segment);
            let rebuilt = rebuild(disk, plan, segment, has_lost, &mut kept);
            rebuilt.map_err(|error| IoFailure::new("repair", &name, error))?;
        }
    }
    if plan.is_rebuilt {
        let replaced =
            keep(disk, FILE_NAME, &mut kept).and_then(|()| remove_if_there(disk, FILE_NAME));
        replaced.map_err(|error| IoFailure::new("repair", FILE_NAME, error))?;
        SuperblockStore::create(disk, plan.superblock.clone())?;
    } else if plan.cut.is_some() || plan.accepts_loss && plan.superblock.missing.end_lsn > Lsn::NONE
    {
        let mut superblock = SuperblockStore::open(disk)?;
        superblock.mend(disk)?;
        superblock.change(|superblock| change_superblock(plan, superblock))?;
    }
    disk.sync_directory().map_err(|error| IoFailure::new("sync", &disk.describe(), error))?;
    Ok(kept)
}

fn change_superblock(plan: &Plan, superblock: &mut Superblock) {
    if plan.accepts_loss {
        superblock.missing = Missing::default();
    }
    if let Some((cut, end_lsn)) = plan.cut {
        // The next open finishes the cut.
        superblock.cut = cut;
        superblock.promised_epoch = cut.epoch;
        let count = superblock.truncations.count + 1;
        superblock.truncations = Truncations { count, last_lsn: cut.lsn };
        if !plan.accepts_loss {
            let end_lsn = end_lsn.max(superblock.missing.end_lsn);
            superblock.missing = Missing { end_lsn, epoch: cut.epoch };
        }
    }
}

/// Rewrites the file of a segment.
fn rebuild(
    disk: &dyn Disk,
    plan: &Plan,
    segment: &Surveyed,
    has_lost: bool,
    kept: &mut Vec<String>,
) -> io::Result<()> {
    let SegmentHeader { log_id, segment: number, segment_bytes, .. } = segment.header;
    let name = file_name(number);
    let source = segment.source.as_ref().filter(|_| segment.is_mended);
    let mut parity = None;
    if let Some(source) = source.filter(|_| !has_lost && segment.source_has_ends) {
        // If parity rebuilds the whole file, every byte is as it was, and the parity stays valid. A
        // packed segment is written as a plain one.
        let found = if_whole(Parity::open(disk, log_id, number, segment_bytes))?;
        let found = found.filter(|parity| !parity.is_inside() && parity.matches(&**source, &|| ()));
        parity = found.map(|parity| (parity, source));
    }
    let is_mended_in_part = source.is_some() && parity.is_none();
    if let Some(source) = source.filter(|_| is_mended_in_part) {
        // First all that parity can rebuild, because the parity is removed below.
        let file = NewFile::create(disk, &name, segment_bytes)?;
        copy(&**source, &**file)?;
        keep(disk, &name, kept)?;
        file.publish()?;
    }
    let file = NewFile::create(disk, &name, segment_bytes)?;
    match &parity {
        Some((parity, source)) => parity.restore(&***source, &**file, &|| ())?,
        None => write_pieces(plan, segment, &file)?,
    }
    if !is_mended_in_part {
        keep(disk, &name, kept)?;
    }
    if parity.is_none() {
        // They were derived from the old segment. Both are written again later.
        remove_if_there(disk, &parity::file_name(number))?;
        for lsn in checkpoint::list(disk, Kind::Segments)? {
            remove_if_there(disk, &checkpoint_name(Kind::Segments, lsn))?;
        }
        disk.sync_directory()?;
    }
    file.rename()?;
    disk.sync_directory()
}

/// Writes what is left of a segment, with marks for what is lost.
fn write_pieces(plan: &Plan, segment: &Surveyed, file: &Arc<dyn DiskFile>) -> io::Result<()> {
    let header = &segment.header;
    let mut rewriter = Rewriter::new(Arc::clone(file), header, plan.superblock.cut);
    for piece in &segment.pieces {
        match piece {
            Piece::Whole { to, .. } => {
                let source = segment.source.as_ref().expect("valid batches have a source");
                rewriter.copy(&mut Window::new(Arc::clone(source), true), *to, &|_| Ok(()))?;
            }
            Piece::Lost { lost, .. } => {
                let chain = &rewriter.chain;
                // Greater than the epoch of any cut, so that none voids it.
                let epoch = plan.superblock.promised_epoch.max(chain.epoch).next();
                // Between the times of the batches around it. The segment was started after all
                // earlier batches.
                let time_ms = chain.time_ms.max(header.time_ms);
                let chain = Chain { epoch, time_ms, ..chain.clone() };
                let (batch, block) = lost_range(&chain, *lost);
                rewriter.put(&batch, &block)?;
            }
        }
    }
    let end = rewriter.chain.place();
    if (end.lsn, end.offset) != (segment.end.lsn, segment.end.offset) {
        return Err(io::Error::other("the segment changed during the repair"));
    }
    rewriter.finish(header, segment.is_sealed, &|_| ())
}
