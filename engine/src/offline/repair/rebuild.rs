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
use super::{Plan, RepairError, Source};
use crate::directory::file_names::{Name, classify};
use crate::directory::files::{
    LenientFile, NewFile, copy, keep, read_blocks, remove_if_there, rename_aside,
};
use crate::directory::superblock::{FILE_NAME, SuperblockStore};
use crate::directory::watermark::WatermarkStore;
use crate::disk::{Access, Disk, DiskFile, Entry};
use crate::error::if_whole;
use crate::format::checkpoint::{Kind, file_name as checkpoint_name};
use crate::format::{
    Cut, Missing, SegmentHeader, Superblock, Trailer, Truncations, file_name, parity,
};
use crate::log::first_superblock;
use crate::recovery::{read_trailer, segment_files};
use crate::segment::batches::Window;
use crate::segment::parity::{Parity, open_segment};
use crate::segment::rewriter::{Rewriter, lost_range};
use crate::wal::scan::Chain;
use crate::{CheckpointReader, Config, Epoch, IoFailure, Lsn, checkpoint};

/// Size of each read if part of a file is unreadable.
const KEEP_BLOCK_BYTES: usize = 4096;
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

/// Makes a superblock from the segments, for a directory that has lost both copies.
pub(super) fn superblock(disk: &dyn Disk) -> Result<Superblock, RepairError> {
    let failed = |error| IoFailure::new("read", &disk.describe(), error);
    let entries = disk.list().map_err(failed)?;
    let mut headers = Vec::new();
    for number in segment_files(&entries).into_keys() {
        let found = header_of(disk, number);
        headers.extend(found.map_err(|error| IoFailure::new("read", &file_name(number), error))?);
    }
    let Some(first) = headers.first().cloned() else {
        let reason = "no segment has a readable header".to_owned();
        return Err(RepairError::Impossible(reason));
    };
    if headers.iter().any(|header| header.log_id != first.log_id) {
        let reason = "the segments belong to different logs".to_owned();
        return Err(RepairError::Impossible(reason));
    }
    let (first_segment, first_lsn) = first_place(disk, &entries, &first)?;
    let mut epoch = Epoch::new(1);
    for header in &headers {
        let newest = newest_epoch(disk, header);
        let name = file_name(header.segment);
        epoch = epoch.max(newest.map_err(|error| IoFailure::new("read", &name, error))?);
    }
    epoch = epoch.max(epoch_beside_segments(disk, first.log_id)?);
    let log_id = Some(first.log_id);
    let block_bytes = first.block_bytes;
    let config = Config { log_id, block_bytes, ..Config::default() };
    // The earlier leaders are unknown. With a new lineage, other replicas do not take this for the
    // same log.
    let fresh = first_superblock(disk, &config)?;
    let promised_epoch = epoch.next();
    Ok(Superblock { start_counter: 1, promised_epoch, first_lsn, first_segment, ..fresh })
}

/// The newest epoch in checkpoints and watermark.
pub(super) fn epoch_beside_segments(disk: &dyn Disk, log_id: u128) -> Result<Epoch, RepairError> {
    let failed = |error| IoFailure::new("read", &disk.describe(), error);
    let watermark = WatermarkStore::read(disk).map_err(failed)?;
    let watermark = watermark.filter(|watermark| watermark.log_id == log_id);
    let mut epoch = watermark.map_or(Epoch::NONE, |watermark| watermark.epoch);
    for entry in disk.list().map_err(failed)? {
        if let Name::Checkpoint(kind, lsn) = classify(&entry.name)
            && let Ok(found) = CheckpointReader::open(disk, kind, lsn, log_id)
        {
            epoch = epoch.max(found.header.epoch);
        }
    }
    Ok(epoch)
}

/// The first segment of the log and its LSN. Segments before the first readable header are known by
/// their trailers.
fn first_place(
    disk: &dyn Disk,
    entries: &[Entry],
    first: &SegmentHeader,
) -> Result<(u64, Lsn), RepairError> {
    let mut place = (first.segment, first.base_lsn);
    for number in segment_files(entries).range(..first.segment).rev().map(|(number, _)| number) {
        let trailer = open_segment(disk, *number, Access::Read)
            .and_then(|file| read_trailer(&*file, file.len()?, first.block_bytes))
            .map_err(|error| IoFailure::new("read", &file_name(*number), error))?;
        let is_of_log = |t: &Trailer| (t.log_id, t.segment) == (first.log_id, *number);
        let Some(trailer) = trailer.filter(is_of_log) else {
            let reason = format!(
                "segment {number}: header and trailer are damaged, so the start of the log is unknown"
            );
            return Err(RepairError::Impossible(reason));
        };
        place = (*number, trailer.base_lsn);
    }
    Ok(place)
}

/// The header of a segment file, if it is valid and belongs to this segment.
fn header_of(disk: &dyn Disk, number: u64) -> io::Result<Option<SegmentHeader>> {
    let file = LenientFile::new(open_segment(disk, number, Access::Read)?, KEEP_BLOCK_BYTES);
    // The longest possible block.
    let header = SegmentHeader::decode(&read_blocks(&file, 0, 64 << 10)?).ok();
    Ok(header.filter(|header| header.segment == number))
}

/// The newest epoch that is found in a segment.
fn newest_epoch(disk: &dyn Disk, header: &SegmentHeader) -> io::Result<Epoch> {
    let file = open_segment(disk, header.segment, Access::Read)?;
    let trailer = read_trailer(&*file, header.segment_bytes, header.block_bytes)?;
    if let Some(trailer) = trailer.filter(|trailer| trailer.segment == header.segment) {
        return Ok(trailer.last_epoch);
    }
    let file: Source = Arc::new(LenientFile::new(file, KEEP_BLOCK_BYTES));
    let chain = Chain::at_segment(header, Cut::default());
    let mut window = Window::new(file, true);
    let mut newest = header.epoch;
    let mut offset = u64::from(header.block_bytes);
    while let Some(batch) = window.recognize(&chain, offset, chain.data_end)? {
        newest = newest.max(batch.epoch);
        offset = batch.offset + u64::from(header.block_bytes);
    }
    Ok(newest)
}
