//! Reads the records that are left of one stream in a damaged log, without changing it.
//!
//! A first pass builds the table of streams from the newest checkpoint and all intact batches after
//! it. A second one returns the records. Neither needs the index.
//!
//! Bounds: those of `salvage`, and one table of streams.

use std::collections::VecDeque;
use std::iter;
use std::ops::Range;
use std::path::Path;

use super::plan::Plan;
use super::salvage::{Piece, Salvage};
use super::{RepairError, check_not_locked};
use crate::checkpoint;
use crate::directory::lost_blocks::{Patience, read_reliably};
use crate::disk::Disk;
use crate::format::checkpoint::Kind;
use crate::recovery::open_existing;
use crate::streams::{SalvagedStream, SalvagedTable, StreamError, StreamRecord};
use crate::{IoFailure, Lsn, LsnRange, ReadError};

/// The next item of a stream in a damaged log.
#[derive(Clone, Debug)]
pub enum SalvagedFromStream {
    /// A valid record.
    Record(StreamRecord),
    /// The records with these sequence numbers cannot be read.
    Lost(Range<u64>),
    /// Records of the log that cannot be read, and that follow the last known record of the stream.
    /// Some of them may have belonged to it.
    Unknown(LsnRange),
}

/// Reads all valid records of one stream, including those after damage. No other process may have
/// the log open.
///
/// # Errors
/// The outer error, and those of the items, are as for [`salvage`](super::salvage()). The inner one
/// says that the intact records do not describe this stream.
pub fn salvage_stream(
    directory: &Path,
    name: &str,
) -> Result<Result<impl Iterator<Item = Found> + use<>, StreamError>, RepairError> {
    salvage_stream_on(&open_existing(directory)?, name)
}

/// Like [`salvage_stream`], on any disk.
///
/// # Errors
/// As for [`salvage_stream`].
pub fn salvage_stream_on(
    disk: &dyn Disk,
    name: &str,
) -> Result<Result<impl Iterator<Item = Found> + use<>, StreamError>, RepairError> {
    check_not_locked(disk)?;
    let open = |disk: &dyn Disk| -> Result<_, RepairError> {
        Ok(StreamSalvage::of(disk, &Plan::make(disk)?, name))
    };
    let opened = read_reliably(disk, Patience::Brief, &|| (), open)?.value;
    Ok(opened.map(|mut salvage| iter::from_fn(move || salvage.next_found().transpose())))
}

type Found = Result<SalvagedFromStream, ReadError>;

/// The position of a salvage in one stream.
#[derive(Debug)]
struct StreamSalvage {
    stream: SalvagedStream,
    pieces: Salvage,
    found: VecDeque<SalvagedFromStream>,
    next_sequence: u64,
    /// Whether records of the log were unreadable since the last record of the stream. Otherwise a
    /// gap in its numbers is due to the retention of the log.
    has_passed_loss: bool,
    /// From the first to the last unreadable record that no checkpoint or later record explains.
    unknown: Option<LsnRange>,
}

impl StreamSalvage {
    /// The first pass: builds the table of streams, and looks up the stream `name` in it.
    fn of(disk: &dyn Disk, plan: &Plan, name: &str) -> Result<StreamSalvage, StreamError> {
        let mut table = newest_table(disk, plan)?;
        let mut pieces = Salvage::of(plan, table.end_lsn());
        let mut losses = Vec::new();
        while let Some(piece) = pieces.next_piece()? {
            match piece {
                Piece::Batch(header, bytes) => table.add(&header, &bytes)?,
                Piece::Lost(lsns) if lsns.end > table.end_lsn() => {
                    losses.push(lsns.start.max(table.end_lsn())..lsns.end);
                    table.add_loss(&lsns);
                }
                Piece::Lost(_) => {}
            }
        }

        let stream = table.stream(name)?;
        losses.retain(|lsns| lsns.end > stream.lsns().end && !stream.is_closed());
        let unknown = losses.first().zip(losses.last()).map(|(first, last)| first.start..last.end);
        Ok(StreamSalvage {
            pieces: Salvage::of(plan, stream.lsns().start),
            found: VecDeque::new(),
            next_sequence: stream.sequences().start,
            has_passed_loss: false,
            unknown,
            stream,
        })
    }

    /// The next item; `None` at the end.
    fn next_found(&mut self) -> Result<Option<SalvagedFromStream>, ReadError> {
        while self.found.is_empty() && self.next_sequence < self.stream.sequences().end {
            match self.pieces.next_piece()? {
                Some(Piece::Batch(header, bytes)) => {
                    for record in self.stream.records_in(&header, &bytes)? {
                        self.skip_to(record.sequence);
                        self.next_sequence = record.sequence + 1;
                        self.found.push_back(SalvagedFromStream::Record(record));
                    }
                }
                Some(Piece::Lost(lsns)) => {
                    self.has_passed_loss |= lsns.end > self.stream.lsns().start;
                }
                None => self.skip_to(self.stream.sequences().end),
            }
        }
        Ok(self.found.pop_front().or_else(|| self.unknown.take().map(SalvagedFromStream::Unknown)))
    }

    /// Advances to `sequence`. Reports the skipped records as lost, if unreadable records of the
    /// log were passed on the way.
    fn skip_to(&mut self, sequence: u64) {
        let first_missing = self.stream.next_kept(self.next_sequence);
        if std::mem::take(&mut self.has_passed_loss) && first_missing < sequence {
            self.found.push_back(SalvagedFromStream::Lost(first_missing..sequence));
        }
        self.next_sequence = sequence;
    }
}

/// The table of the newest intact checkpoint, or an empty one if the log has all its records.
fn newest_table(disk: &dyn Disk, plan: &Plan) -> Result<SalvagedTable, StreamError> {
    let first_lsn = plan.superblock.first_lsn.max(plan.horizon_lsn);
    let end_lsn = plan.segments.last().map_or(first_lsn, |last| last.end.lsn.max(first_lsn));
    let mut lsns = checkpoint::list(disk, Kind::State)
        .map_err(|error| IoFailure::new("list", "the checkpoints", error))?;
    lsns.retain(|lsn| (first_lsn..=end_lsn).contains(lsn));
    let (newest, _) = checkpoint::newest(disk, Kind::State, &lsns, plan.superblock.log_id, &|| ());
    if newest.is_none() && first_lsn > Lsn::FIRST {
        return Err(StreamError::NoTable { first_lsn });
    }
    SalvagedTable::begin(newest)
}
