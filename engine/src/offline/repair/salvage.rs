//! Reads the records that are left in a damaged log, without changing it.
//!
//! `repair::survey` decides what is damaged, so a repair marks as lost exactly the records that are
//! reported as lost here.
//!
//! Bounds: one read buffer, one batch, and the result of the survey.

use std::iter;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::plan::Plan;
use super::survey::{Region, Surveyed};
use super::{RepairError, check_not_locked};
use crate::directory::lost_blocks::{Patience, read_reliably};
use crate::disk::{Disk, DiskFile};
use crate::format::{BatchHeader, file_name};
use crate::record::{BatchBytes, BatchRecords};
use crate::recovery::open_existing;
use crate::segment::batches::Window;
use crate::{Corruption, IoFailure, Lsn, LsnRange, ReadError, Record};

/// The next item of a damaged log.
#[derive(Clone, Debug)]
pub enum Salvaged {
    /// A valid record.
    Record(Record),
    /// Records that cannot be read.
    Lost(LsnRange),
}

/// Reads all valid records of a log from `from` on in LSN order, including records after the damage
/// at which ordinary readers stop. No other process may have the log open.
///
/// # Errors
/// As for [`repair`](super::repair). An item is an error if data has become unreadable since this
/// call, or if a batch is malformed. The next item continues after it.
pub fn salvage(
    directory: &Path,
    from: Lsn,
) -> Result<impl Iterator<Item = Result<Salvaged, ReadError>> + use<>, RepairError> {
    salvage_on(&open_existing(directory)?, from)
}

/// Like [`salvage()`], on any disk.
///
/// # Errors
/// As for [`salvage()`].
pub fn salvage_on(
    disk: &dyn Disk,
    from: Lsn,
) -> Result<impl Iterator<Item = Result<Salvaged, ReadError>> + use<>, RepairError> {
    check_not_locked(disk)?;
    let plan = read_reliably(disk, Patience::Brief, &|| (), Plan::make)?.value;
    let mut salvage = Salvage::of(&plan, from);
    Ok(iter::from_fn(move || salvage.next_found().transpose()))
}

/// The position of a salvage in the log.
#[derive(Debug)]
pub(super) struct Salvage {
    /// The parts that remain to be read.
    parts: std::vec::IntoIter<Part>,
    /// Records below this LSN are skipped.
    from: Lsn,
    /// The remaining batches of the current part.
    current_range: Option<IntactRange>,
    /// The remaining records of the current batch.
    batch: Option<BatchRecords>,
}

/// An intact batch, or records that cannot be read.
pub(super) enum Piece {
    Batch(BatchHeader, BatchBytes),
    Lost(LsnRange),
}

/// A region of a segment, with the file to read it from.
#[derive(Debug)]
struct Part {
    segment: u64,
    source: Option<Arc<dyn DiskFile>>,
    region: Region,
}

/// A range of intact batches that is being read.
#[derive(Debug)]
struct IntactRange {
    segment: u64,
    window: Window,
    /// The offsets of the batches that were not read yet.
    offsets: Range<u64>,
}

impl Salvage {
    pub(super) fn of(plan: &Plan, from: Lsn) -> Salvage {
        let mut parts = Vec::new();
        for Surveyed { header, source, regions, end, .. } in &plan.segments {
            if end.lsn > from {
                for region in regions.iter().cloned() {
                    parts.push(Part { segment: header.segment, source: source.clone(), region });
                }
            }
        }
        Salvage { parts: parts.into_iter(), from, current_range: None, batch: None }
    }

    /// The next item; `None` at the end.
    fn next_found(&mut self) -> Result<Option<Salvaged>, ReadError> {
        loop {
            if let Some(record) = self.next_in_batch()? {
                return Ok(Some(Salvaged::Record(record)));
            }
            match self.next_piece()? {
                Some(Piece::Batch(header, bytes)) if header.record_count > 0 => {
                    self.batch = Some(BatchRecords::new(header, bytes));
                }
                Some(Piece::Batch(..)) => {}
                Some(Piece::Lost(lsns)) => return Ok(Some(Salvaged::Lost(lsns))),
                None => return Ok(None),
            }
        }
    }

    /// The next batch or loss; `None` at the end. The first batches may precede `from`.
    pub(super) fn next_piece(&mut self) -> Result<Option<Piece>, ReadError> {
        loop {
            let lost_lsns = if let Some((header, bytes)) = self.next_batch()? {
                if !header.is_lost_range() {
                    return Ok(Some(Piece::Batch(header, bytes)));
                }
                Some(header.base_lsn..header.end_lsn())
            } else if let Some(part) = self.parts.next() {
                self.start_part(part)
            } else {
                return Ok(None);
            };
            if let Some(lsns) = lost_lsns {
                let lsns = lsns.start.max(self.from)..lsns.end;
                if !lsns.is_empty() {
                    return Ok(Some(Piece::Lost(lsns)));
                }
            }
        }
    }

    /// The next batch of the current part; `None` if it has no more.
    fn next_batch(&mut self) -> Result<Option<(BatchHeader, BatchBytes)>, ReadError> {
        let Some(current_range) = &mut self.current_range else { return Ok(None) };
        if current_range.offsets.is_empty() {
            return Ok(None);
        }
        let batch = current_range.read_batch();
        if batch.is_err() {
            // Without this batch, the position of the next one is unknown.
            self.current_range = None;
        }
        batch.map(Some)
    }

    /// Starts reading a part. If the part is lost, returns the lost LSNs.
    fn start_part(&mut self, part: Part) -> Option<LsnRange> {
        let Part { segment, source, region } = part;
        match region {
            Region::Lost(loss) => Some(loss.lsns()),
            Region::Intact(offsets) => {
                self.current_range = source.map(|file| IntactRange {
                    segment,
                    window: Window::direct(file),
                    offsets,
                });
                None
            }
        }
    }

    fn next_in_batch(&mut self) -> Result<Option<Record>, ReadError> {
        let Some(batch) = &mut self.batch else { return Ok(None) };
        let next = batch.next_from(self.from);
        if !matches!(next, Ok(Some(_))) {
            self.batch = None;
        }
        Ok(next?)
    }
}

impl IntactRange {
    fn read_batch(&mut self) -> Result<(BatchHeader, BatchBytes), ReadError> {
        let segment = self.segment;
        let offset = self.offsets.start;
        let failed = |error| ReadError::Io(IoFailure::new("read", &file_name(segment), error));
        let damaged = |fault| Corruption { segment, offset, lsn: Lsn::NONE, fault };
        let batch = self.window.intact_batch_at(offset, |_| Ok(())).map_err(failed)?;
        let (header, bytes) = batch.map_err(damaged)?;
        self.offsets.start = header.end_offset();
        Ok((header, bytes))
    }
}
