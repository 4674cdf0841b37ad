//! Finds the records directly before an LSN that a repair has marked as lost.
//!
//! Their times are lost with them. Whatever depends on age counts them as being as young as the
//! record after them, so that nothing expires early.
//!
//! Bounds: reads the batches after one entry of a segment's index, and again for each lost range.

use super::batches::{Cursor, ReadMode, segment_open_error};
use super::{Segment, Segments};
use crate::disk::Disk;
use crate::{Lsn, ReadError};

impl Segments {
    /// The first of the lost records that reach up to `lsn`, or `lsn` if there are none. Damaged
    /// records that no repair has marked do not count as lost, because their segment still knows
    /// the time of its last batch.
    pub(crate) fn start_of_loss_before(
        &self,
        disk: &dyn Disk,
        mode: ReadMode,
        mut lsn: Lsn,
    ) -> Result<Lsn, ReadError> {
        while lsn > Lsn::FIRST {
            let previous = Lsn::new(lsn.get() - 1);
            let Some(segment) = self.find(previous) else { break };
            match self.start_of_lost_range(disk, mode, &segment, previous) {
                Ok(Some(start)) if start < lsn => lsn = start,
                Err(error) if !error.is_segment_damage() && self.has(&segment) => {
                    return Err(error);
                }
                _ => break,
            }
        }
        Ok(lsn)
    }

    /// The start of the lost range that has `lsn`. `None` if that record is not lost.
    fn start_of_lost_range(
        &self,
        disk: &dyn Disk,
        mode: ReadMode,
        segment: &Segment,
        lsn: Lsn,
    ) -> Result<Option<Lsn>, ReadError> {
        let index =
            self.index(segment, disk).map_err(|error| segment_open_error(segment, error))?;
        let mut cursor = Cursor::near(disk, segment, mode, index.as_deref(), lsn)?;
        let end_offset = segment.extent().end_offset;
        while cursor.chain.offset < end_offset {
            let (header, _) = cursor.next(disk)?;
            if header.end_lsn() > lsn {
                return Ok(header.is_lost_range().then_some(header.base_lsn));
            }
        }
        Ok(None)
    }
}
