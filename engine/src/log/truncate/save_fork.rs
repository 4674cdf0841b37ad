//! Copies the records that a truncation removes to a fork file, so that an operator can still read
//! them.

use std::cmp::Ordering;

use super::cut_point::CutPoint;
use crate::directory::files::DirectoryInDoubt;
use crate::disk::Access;
use crate::format::fork::ForkHeader;
use crate::format::{Cut, file_name};
use crate::log::maintenance::Maintenance;
use crate::log::shared::LogShared;
use crate::segment::fork::{self, ForkReader, Part};
use crate::segment::open_segment;
use crate::segment::parity::{Parity, rebuilt};
use crate::{ChangeError, Epoch, IoFailure, Lsn, LsnRange};

impl LogShared {
    /// Returns the first epoch, starting at `epoch`, for which no fork at `lsn` exists. A fork's
    /// file name consists of an LSN and an epoch, and a replica may be truncated more than once at
    /// the same position and in the same epoch.
    pub(super) fn unused_fork_epoch(
        &self,
        lsn: Lsn,
        mut epoch: Epoch,
    ) -> Result<Epoch, ChangeError> {
        let existing = ForkReader::list_on(&*self.disk).map_err(ChangeError::NotTruncated)?;
        while existing.contains(&(lsn, epoch)) {
            epoch = epoch.next();
        }
        Ok(epoch)
    }

    /// Copies the records after a cut to a fork, and returns its name. Returns `None` if there is
    /// nothing after the cut.
    pub(crate) fn write_fork(
        &self,
        maintenance: &Maintenance,
        cut_point: &CutPoint,
        removed: LsnRange,
    ) -> Result<Option<String>, ChangeError> {
        let parts = self.segment_parts_after(&cut_point.cut)?;
        let bytes = parts.iter().map(|part| part.bytes).sum();
        if bytes == 0 {
            return Ok(None);
        }
        let bytes_max = self.config.fork_bytes_max;
        if bytes > bytes_max {
            return Err(ChangeError::ForkTooLarge { bytes, bytes_max });
        }

        let superblock = maintenance.superblock.current();
        let epoch = if cut_point.restore.end_lsn > Lsn::NONE {
            // A batch is split, and the superblock will refer to the fork by this epoch.
            cut_point.restore.epoch
        } else {
            self.unused_fork_epoch(removed.start, cut_point.cut.epoch)?
        };
        let header = ForkHeader {
            log_id: self.log_id,
            lineage_id: superblock.lineage_id,
            incarnation: superblock.incarnation,
            lsn: removed.start,
            end_lsn: removed.end,
            epoch,
            segment: cut_point.cut.segment,
            offset: cut_point.cut.offset,
            time_ms: self.now_ms(),
            // `fork::write` fills in the length and the checksum.
            content_bytes: 0,
            content_checksum: 0,
            block_bytes: superblock.block_bytes,
        };

        let written =
            fork::write(&*self.disk, header, &parts, &|| self.reset_maintenance_stall_timer());
        let name = written.map_err(|error| {
            // After a failed directory sync it is unknown which entries are durable, so the log
            // must stop.
            let in_doubt = error.get_ref().is_some_and(|inner| inner.is::<DirectoryInDoubt>());
            let failure = IoFailure::new("write", "a fork file", error);
            if in_doubt { self.poison_with(failure) } else { ChangeError::NotTruncated(failure) }
        })?;

        if cut_point.restore.end_lsn > Lsn::NONE {
            // Recovery will read the kept records from the fork, so check that the fork is
            // readable.
            fork::first_batch(&*self.disk, self.log_id, cut_point.restore)
                .map_err(ChangeError::NotTruncated)?;
        }
        Ok(Some(name))
    }

    /// The byte ranges of the segments that lie after a cut, in log order.
    fn segment_parts_after(&self, cut: &Cut) -> Result<Vec<Part>, ChangeError> {
        let mut parts = Vec::new();
        for segment in self.segments.all() {
            let number = segment.number();
            let start = match number.cmp(&cut.segment) {
                Ordering::Less => continue,
                Ordering::Equal => cut.offset,
                Ordering::Greater => u64::from(segment.header.block_bytes),
            };

            let name = file_name(number);
            let file = open_segment(&*self.disk, number, Access::Read);
            let file = file
                .map_err(|error| ChangeError::NotTruncated(IoFailure::new("open", &name, error)))?;
            let bytes = segment.header.segment_bytes;
            // Read through the parity, so that damaged blocks are repaired in the copy. The parity
            // is deleted with the segment.
            let file = match Parity::open(&*self.disk, self.log_id, number, bytes) {
                Ok(parity) if segment.has_parity() => rebuilt(file, parity),
                _ => file,
            };
            let extent = segment.extent();
            // The segment table may not know yet that a segment is compacted.
            let may_have_gaps = segment.header.base_lsn < self.horizon_lsn();
            let progress = || self.reset_maintenance_stall_timer();
            parts.push(Part::new(file, start..extent.end_offset, may_have_gaps, &progress));
        }
        Ok(parts)
    }
}
