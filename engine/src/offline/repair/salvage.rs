//! Reads the records that are left in a damaged log, without changing it.
//!
//! `repair::survey` decides what is damaged, so a repair gives up exactly the records that are
//! reported as lost here.
//!
//! Bounds: one window, one batch, and the survey.

use std::path::Path;

use super::survey::{Piece, Surveyed};
use super::{Plan, RepairError, Source};
use crate::disk::Disk;
use crate::format::{BatchHeader, file_name};
use crate::record::{BatchBytes, BatchRecords};
use crate::recovery::open_existing;
use crate::segment::batches::Window;
use crate::{Corruption, IoFailure, Lsn, LsnRange, OpenError, ReadError, Record};

/// The next item of a damaged log.
#[derive(Clone, Debug)]
pub enum Salvaged {
    /// A valid record.
    Record(Record),
    /// Records that cannot be read.
    Lost(LsnRange),
}

/// All valid records of a log in LSN order, including those after damage that ends the log for
/// other readers.
#[derive(Debug)]
pub struct Salvage {
    parts: std::vec::IntoIter<Part>,
    from: Lsn,
    reading: Option<Reading>,
    batch: Option<BatchRecords>,
}

/// A part of a segment, with the number and the file of the segment.
type Part = (u64, Option<Source>, Piece);

/// Valid batches, from `offset` up to `to`.
#[derive(Debug)]
struct Reading {
    segment: u64,
    window: Window,
    offset: u64,
    to: u64,
}

impl Salvage {
    /// Starts to read at `from`. No other process may have the log open.
    ///
    /// # Errors
    /// As for [`repair`](super::repair).
    pub fn open(directory: &Path, from: Lsn) -> Result<Salvage, RepairError> {
        Salvage::open_on(&open_existing(directory)?, from)
    }

    /// The same on any disk.
    ///
    /// # Errors
    /// As for [`repair`](super::repair).
    pub fn open_on(disk: &dyn Disk, from: Lsn) -> Result<Salvage, RepairError> {
        let failed = |error| IoFailure::new("read", &disk.describe(), error);
        if disk.is_locked().map_err(failed)? {
            return Err(OpenError::Locked(disk.describe()).into());
        }
        let mut parts = Vec::new();
        for Surveyed { header, source, pieces, end, .. } in Plan::make(disk)?.segments {
            if end.lsn > from {
                parts.extend(pieces.into_iter().map(|p| (header.segment, source.clone(), p)));
            }
        }
        Ok(Salvage { parts: parts.into_iter(), from, reading: None, batch: None })
    }

    /// The next item; `None` at the end.
    ///
    /// # Errors
    /// If data has become unreadable since the survey, or a batch is malformed. The next call
    /// continues after it.
    pub fn next_found(&mut self) -> Result<Option<Salvaged>, ReadError> {
        loop {
            if let Some(record) = self.next_in_batch()? {
                return Ok(Some(Salvaged::Record(record)));
            }
            let lost = match self.reading.as_mut().filter(|reading| reading.offset < reading.to) {
                Some(reading) => {
                    // Without the batch, the place of the next one is unknown.
                    let (header, bytes) = reading.next().inspect_err(|_| self.reading = None)?;
                    match header.lost {
                        Some(lost) => header.base_lsn..lost.end_lsn,
                        None if header.record_count == 0 => continue,
                        None => {
                            self.batch = Some(BatchRecords::new(header, bytes));
                            continue;
                        }
                    }
                }
                None => match self.parts.next() {
                    Some((_, _, Piece::Lost { base_lsn, lost, .. })) => base_lsn..lost.end_lsn,
                    Some((segment, source, Piece::Whole { from: offset, to })) => {
                        let window = source.map(|source| Window::new(source, true));
                        self.reading = window.map(|window| Reading { segment, window, offset, to });
                        continue;
                    }
                    None => return Ok(None),
                },
            };
            let lost = lost.start.max(self.from)..lost.end;
            if !lost.is_empty() {
                return Ok(Some(Salvaged::Lost(lost)));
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

impl Reading {
    fn next(&mut self) -> Result<(BatchHeader, BatchBytes), ReadError> {
        let segment = self.segment;
        let offset = self.offset;
        let failed = |error| ReadError::Io(IoFailure::new("read", &file_name(segment), error));
        let damaged = |fault| Corruption { segment, offset, lsn: Lsn::NONE, fault };
        let batch = self.window.whole_at(offset, |_| Ok(())).map_err(failed)?.map_err(damaged)?;
        self.offset = batch.0.end_offset();
        Ok(batch)
    }
}
