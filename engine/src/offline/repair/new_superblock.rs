//! Derives a superblock from the other files, for a directory that has lost both copies.
//!
//! This module only reads. `repair::rebuild` writes the result.

use std::io;
use std::sync::Arc;

use super::RepairError;
use super::survey::Surveyed;
use crate::directory::file_names::{Name, classify};
use crate::directory::files::{LenientFile, read_blocks};
use crate::directory::watermark::WatermarkStore;
use crate::disk::DiskFile;
use crate::disk::{Access, Disk, Entry};
use crate::format::BLOCK_BYTES_MAX;
use crate::format::to_usize;
use crate::format::version::FormatLevel;
use crate::format::{Cut, SegmentHeader, Superblock, Trailer, file_name};
use crate::log::first_superblock;
use crate::recovery::{read_trailer, segment_files};
use crate::segment::batches::Window;
use crate::segment::open_segment;
use crate::wal::scan::Chain;
use crate::{CheckpointReader, Config, Epoch, IoFailure, Lsn};

/// Size of each read if part of a file is unreadable.
const LENIENT_BLOCK_BYTES: usize = 4096;

/// Builds a superblock from the segments, for a directory that has lost both copies.
pub(super) fn derive(disk: &dyn Disk) -> Result<Superblock, RepairError> {
    let failed = |error| IoFailure::new("read", &disk.describe(), error);
    let entries = disk.list().map_err(failed)?;
    let mut headers = Vec::new();
    for number in segment_files(&entries).into_keys() {
        let header = read_valid_header(disk, number);
        headers.extend(header.map_err(|error| IoFailure::new("read", &file_name(number), error))?);
    }
    let Some(first) = headers.first().cloned() else {
        let reason = "no segment has a readable header".to_owned();
        return Err(RepairError::Impossible(reason));
    };
    if headers.iter().any(|header| header.log_id != first.log_id) {
        let reason = "the segments belong to different logs".to_owned();
        return Err(RepairError::Impossible(reason));
    }

    let (first_segment, first_lsn) = log_start(disk, &entries, &first)?;
    let mut epoch = Epoch::new(1);
    for header in &headers {
        let newest = newest_epoch(disk, header);
        let name = file_name(header.segment);
        epoch = epoch.max(newest.map_err(|error| IoFailure::new("read", &name, error))?);
    }
    epoch = epoch.max(newest_epoch_outside_segments(disk, first.log_id)?);

    let config =
        Config { log_id: Some(first.log_id), block_bytes: first.block_bytes, ..Config::default() };
    // The earlier leaders are unknown. The superblock gets a new lineage, so that other replicas do
    // not assume that this log has the same history as theirs.
    let fresh = first_superblock(disk, &config)?;
    // The promised epoch (like Raft's current term) was lost with the superblock. Choose an epoch
    // above every epoch that was found.
    let promised_epoch = epoch.next();
    Ok(Superblock { start_counter: 1, promised_epoch, first_lsn, first_segment, ..fresh })
}

/// Derives two values of the superblock from the files: the format level, which says which features
/// the log uses, and the horizon, the LSN before which compaction may have removed records. Without
/// the level, older versions would misread the batches. Without the horizon, a rollback could
/// revive a stream whose records are gone.
pub(super) fn level_and_horizon(segments: &[Surveyed], entries: &[Entry]) -> (FormatLevel, Lsn) {
    let level =
        segments.iter().map(|segment| segment.level).fold(FormatLevel::PLAIN, FormatLevel::join);
    let of_batches = segments.iter().map(|segment| segment.horizon_lsn);
    // The second copy of a checkpoint marks the horizon, but only in a log with streams. Other logs
    // are never compacted, and make such a copy to free a full disk.
    let of_copies = entries.iter().filter_map(|entry| match classify(&entry.name) {
        Name::Horizon(lsn) if level.has_streams() => Some(lsn),
        _ => None,
    });
    let horizon_lsn = of_batches.chain(of_copies).max().unwrap_or(Lsn::NONE);
    (level.to_write(), horizon_lsn)
}

/// The newest epoch in the checkpoints and the watermark.
pub(super) fn newest_epoch_outside_segments(
    disk: &dyn Disk,
    log_id: u128,
) -> Result<Epoch, RepairError> {
    let failed = |error| IoFailure::new("read", &disk.describe(), error);
    let watermark = WatermarkStore::read(disk).map_err(failed)?;
    let watermark = watermark.filter(|watermark| watermark.log_id == log_id);
    let mut epoch = watermark.map_or(Epoch::NONE, |watermark| watermark.epoch);
    for entry in disk.list().map_err(failed)? {
        if let Name::Checkpoint(kind, lsn) = classify(&entry.name)
            && let Ok(reader) = CheckpointReader::open(disk, kind, lsn, log_id)
        {
            epoch = epoch.max(reader.header.epoch);
        }
    }
    Ok(epoch)
}

/// The first segment of the log, and its first LSN. `first` is the oldest readable segment header.
/// Older segments, whose headers are damaged, are identified by their trailers.
fn log_start(
    disk: &dyn Disk,
    entries: &[Entry],
    first: &SegmentHeader,
) -> Result<(u64, Lsn), RepairError> {
    let mut start = (first.segment, first.base_lsn);
    for number in segment_files(entries).range(..first.segment).rev().map(|(number, _)| number) {
        let trailer = open_segment(disk, *number, Access::Read)
            .and_then(|file| read_trailer(&*file, file.len()?, first.block_bytes))
            .map_err(|error| IoFailure::new("read", &file_name(*number), error))?;
        let belongs_here = |t: &Trailer| t.log_id == first.log_id && t.segment == *number;
        let Some(trailer) = trailer.filter(belongs_here) else {
            let reason = format!(
                "segment {number}: its header and trailer are corrupt, so the start of the log is \
                 unknown"
            );
            return Err(RepairError::Impossible(reason));
        };
        start = (*number, trailer.base_lsn);
    }
    Ok(start)
}

/// The header of a segment file, if it is valid and belongs to this segment.
fn read_valid_header(disk: &dyn Disk, number: u64) -> io::Result<Option<SegmentHeader>> {
    let file = LenientFile::new(open_segment(disk, number, Access::Read)?, LENIENT_BLOCK_BYTES);
    // The block size is unknown until the header is decoded.
    let block = read_blocks(&file, 0, to_usize(BLOCK_BYTES_MAX.into()))?;
    let header = SegmentHeader::decode(&block).ok();
    Ok(header.filter(|header| header.segment == number))
}

/// The newest epoch that is found in a segment.
fn newest_epoch(disk: &dyn Disk, header: &SegmentHeader) -> io::Result<Epoch> {
    let file = open_segment(disk, header.segment, Access::Read)?;
    let trailer = read_trailer(&*file, header.segment_bytes, header.block_bytes)?;
    if let Some(trailer) = trailer.filter(|trailer| trailer.segment == header.segment) {
        return Ok(trailer.last_epoch);
    }

    let file: Arc<dyn DiskFile> = Arc::new(LenientFile::new(file, LENIENT_BLOCK_BYTES));
    let chain = Chain::at_segment(header, Cut::default());
    // Without a trailer, search all batch headers, including those after damage.
    let mut window = Window::direct(file);
    let mut newest = header.epoch;
    let mut offset = u64::from(header.block_bytes);
    while let Some(batch) = window.recognize(&chain, offset, chain.data_end)? {
        newest = newest.max(batch.epoch);
        offset = batch.offset + u64::from(header.block_bytes);
    }
    Ok(newest)
}
