//! Derives a superblock from the other files, for a directory that has lost both copies.
//!
//! Only reads. `repair::rebuild` writes the result.

use std::io;
use std::sync::Arc;

use super::{RepairError, Source};
use crate::directory::file_names::{Name, classify};
use crate::directory::files::{LenientFile, read_blocks};
use crate::directory::watermark::WatermarkStore;
use crate::disk::{Access, Disk, Entry};
use crate::format::{Cut, SegmentHeader, Superblock, Trailer, file_name};
use crate::log::first_superblock;
use crate::recovery::{read_trailer, segment_files};
use crate::segment::batches::Window;
use crate::segment::parity::open_segment;
use crate::wal::scan::Chain;
use crate::{CheckpointReader, Config, Epoch, IoFailure, Lsn};

/// Size of each read if part of a file is unreadable.
const KEEP_BLOCK_BYTES: usize = 4096;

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
