//! Finds the point at which a log is cut, and makes sure that recovery can read the log up to it.
//!
//! A cut always lies between two batches. If a truncation falls inside a batch, the log is cut
//! before that batch, and the records to keep are *restored*: appended again.

use crate::disk::Access;
use crate::format::stream_runs::align_to_append_start;
use crate::format::{Cut, CutKind, Restore, Superblock, file_name};
use crate::log::shared::LogShared;
use crate::recovery::read_header;
use crate::segment::batches::{Cursor, ReadMode, ScanEnd, Window};
use crate::segment::open_segment;
use crate::wal::scan::{Chain, LogPosition};
use crate::{ChangeError, Epoch, Fault, IoFailure, Lsn, ReadError};

/// A point between two batches at which the log is cut.
pub(crate) struct CutPoint {
    pub(super) cut: Cut,
    /// The records to append again if the truncation splits the batch after the cut.
    pub(crate) restore: Restore,
}

impl CutPoint {
    /// The cut that keeps everything before `kept`, which is a batch boundary.
    pub(super) fn between_batches(
        kept: LogPosition,
        epoch: Epoch,
        superblock: &Superblock,
    ) -> CutPoint {
        let LogPosition { lsn, segment, offset, .. } = kept;
        let mut cut = Cut { lsn, segment, offset, epoch, kind: CutKind::Suffix };
        if segment < superblock.first_segment {
            // The position is before the first segment, so that segment is removed entirely,
            // including its header.
            cut.segment = superblock.first_segment;
            cut.offset = 0;
        }
        CutPoint { cut, restore: Restore::default() }
    }

    /// The end of the truncated log.
    pub(super) fn end_lsn(&self) -> Lsn {
        self.cut.lsn.max(self.restore.end_lsn)
    }
}

impl LogShared {
    /// The cut for a truncation at `lsn`: the end of the batch that contains the last kept record.
    /// If that batch also contains removed records, the cut is at its start.
    pub(crate) fn find_cut_point(&self, lsn: Lsn) -> Result<CutPoint, ReadError> {
        let epoch = self.superblock.epoch();
        // Without the `maintenance` lock, segments may be dropped meanwhile.
        let range = self.superblock.front().lsn..self.reads.progress().durable_lsn();
        let trimmed = || ReadError::OutOfRange { lsn, range: range.clone() };
        let first = self.reads.segments().first().ok_or_else(trimmed)?;
        let last_kept_lsn = lsn_of_last_kept_record(lsn, first.header.base_lsn);
        let segment = self.reads.segments().find(last_kept_lsn).ok_or_else(trimmed)?;

        let first_batch_offset = u64::from(segment.header.block_bytes);
        let number = segment.number();
        let mut cut_point = CutPoint {
            cut: Cut {
                lsn,
                segment: number,
                offset: first_batch_offset,
                epoch,
                kind: CutKind::Suffix,
            },
            restore: Restore::default(),
        };
        // No record is kept, so the cut is directly after the segment header.
        if lsn == segment.header.base_lsn {
            return Ok(cut_point);
        }

        let index =
            self.reads.segments().index(&segment, &*self.disk).map_err(|error| {
                ReadError::Io(IoFailure::new("read", &file_name(number), error))
            })?;
        let mut cursor = Cursor::near(
            &*self.disk,
            &segment,
            ReadMode::InProcess,
            index.as_deref(),
            last_kept_lsn,
        )?;
        loop {
            let batch_offset = cursor.chain.offset;
            let (header, batch) = cursor.next(&*self.disk)?;
            if header.end_lsn() == lsn {
                cut_point.cut.offset = cursor.chain.offset;
                return Ok(cut_point);
            }
            if header.end_lsn() > lsn {
                if header.is_compacted() {
                    return Err(ReadError::Removed { range: header.base_lsn..header.end_lsn() });
                }
                if header.is_lost_range() {
                    return Err(ReadError::Lost { range: header.base_lsn..header.end_lsn() });
                }
                cut_point.cut.lsn = header.base_lsn;
                cut_point.cut.offset = batch_offset;
                // An append to streams is atomic, so round down to the end of the last complete
                // append.
                let end_lsn = align_to_append_start(&header, &batch, lsn);
                if end_lsn > header.base_lsn {
                    cut_point.restore = Restore { end_lsn, epoch };
                }
                return Ok(cut_point);
            }
        }
    }

    /// Makes the segment that a truncation at `lsn` falls into readable and writable. If the part
    /// to keep is damaged, it is repaired now, because the truncation deletes the parity. A failed
    /// repair is not reported here: `check_kept_part_readable` detects it later.
    pub(super) fn repair_and_unpack_cut_segment(&self, lsn: Lsn) -> Result<(), ChangeError> {
        // After a snapshot was installed, the log has no segment.
        let Some(first) = self.reads.segments().first() else { return Ok(()) };
        let first_lsn = first.header.base_lsn;
        let last_kept_lsn = lsn_of_last_kept_record(lsn, first_lsn);

        if (first_lsn..=self.reads.progress().durable_lsn()).contains(&lsn)
            && let Some(segment) = self.reads.segments().find(last_kept_lsn)
            && segment.is_sealed()
            && !self
                .find_cut_point(lsn)
                .is_ok_and(|cut_point| self.check_kept_part_readable(&cut_point).is_ok())
        {
            self.scrubber.scrub_segment(&segment);
        }

        // The log will continue in this segment, so it must not be packed. Unpack it before the
        // truncation begins, so that a full disk leaves the log unchanged.
        let packed = self
            .reads
            .segments()
            .find(last_kept_lsn)
            .filter(|segment| segment.packed_bytes().is_some());
        let Some(segment) = packed else { return Ok(()) };
        let Err(failure) = self.compressor.unpack(&segment) else { return Ok(()) };
        if !failure.is_full() {
            self.scrubber.scrub_segment(&segment);
            if self.damage.fault_of(segment.number()).is_some() {
                // The damage may be in the part that is removed. In that case
                // `check_kept_part_readable` succeeds, and recovery writes only the kept part to an
                // uncompressed file.
                return Ok(());
            }
        }
        Err(ChangeError::NotTruncated(failure))
    }

    /// Checks that recovery will be able to read the kept part of the segment: everything up to the
    /// cut, plus the split batch if there is one.
    pub(super) fn check_kept_part_readable(&self, cut_point: &CutPoint) -> Result<(), ReadError> {
        let number = cut_point.cut.segment;
        // Offset 0 means that the whole segment is removed.
        if cut_point.cut.offset == 0 {
            return Ok(());
        }

        let missing = ReadError::Missing { segment: number, lsn: cut_point.cut.lsn };
        let segment = self.reads.segments().get(number).ok_or(missing)?;
        let failed = |error| ReadError::Io(IoFailure::new("read", &file_name(number), error));
        let file = open_segment(&*self.disk, number, Access::Read).map_err(failed)?;
        let mut chain = Chain::at_segment(&segment.header, Cut::default());
        let header = read_header(&*file, chain.block_bytes).map_err(failed)?;
        let mut window = Window::direct(file);
        if let Err(fault) = header {
            return Err(chain.damage(fault).into());
        }

        while chain.offset < cut_point.cut.offset || chain.lsn < cut_point.end_lsn() {
            match window.next_batch(&chain).map_err(failed)? {
                Ok((header, _)) => chain.advance(&header),
                Err(ScanEnd::Fault(fault)) => return Err(chain.damage(fault).into()),
                Err(ScanEnd::Full) => return Err(chain.damage(Fault::Short).into()),
            }
        }
        Ok(())
    }
}

/// The LSN of the last record that a truncation at `lsn` keeps, or `first_lsn` if it keeps none.
fn lsn_of_last_kept_record(lsn: Lsn, first_lsn: Lsn) -> Lsn {
    Lsn::new(lsn.get().saturating_sub(1)).max(first_lsn)
}
