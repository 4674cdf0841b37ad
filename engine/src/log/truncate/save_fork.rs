//! Copies the records that a truncation removes to a fork file, so that an operator can still read
//! them.
//!
//! The cut is the point between two batches where the truncation ends the log. If the truncation
//! falls inside a batch, the cut lies before that batch, and `CutPoint::restore` names the records
//! of it that are appended again from the fork.

use std::cmp::Ordering;
use std::io;

use super::Truncated;
use super::cut_point::CutPoint;
use crate::directory::files::{DirectoryInDoubt, remove_if_exists};
use crate::directory::lost_blocks::{Patience, Reliable, UnreadableRange, read_reliably};
use crate::disk::{Access, Disk};
use crate::events::event;
use crate::format::fork::ForkHeader;
use crate::format::{Cut, file_name};
use crate::log::maintenance::Maintenance;
use crate::log::shared::LogShared;
use crate::segment::fork::{self, ForkReader, Part};
use crate::segment::open_segment;
use crate::segment::parity::{Parity, rebuilt};
use crate::{ChangeError, Epoch, IoFailure, Lsn, LsnRange};

/// What a truncation does if some of the records to remove are on unreadable sectors, and so cannot
/// be copied to the fork.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LostSectors {
    /// It fails, because the incomplete fork could not undo it.
    Refuse,
    /// It saves the other records, because the replica cannot go on without this truncation.
    Accept,
}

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

    /// Copies the records after a cut to a fork, and reads the fork back (FORK-3). Writes none if
    /// there is nothing after the cut.
    pub(crate) fn write_fork(
        &self,
        maintenance: &Maintenance,
        cut_point: &CutPoint,
        removed: LsnRange,
        lost_sectors: LostSectors,
    ) -> Result<Truncated, ChangeError> {
        let progress = || self.health.reset_maintenance_stall_timer();
        let block_bytes = maintenance.superblock.current().block_bytes;
        let read = read_reliably(&*self.disk, Patience::Full, &progress, |disk| {
            self.read_parts_after(disk, &cut_point.cut, block_bytes)
        });
        let Reliable { value: parts, lost, disk } = read.map_err(ChangeError::NotTruncated)?;
        let bytes = total_bytes(&parts);
        if bytes == 0 {
            return Ok(Truncated { given_up: removed, fork: None, unsaved: Vec::new() });
        }
        let bytes_max = self.config.fork_bytes_max;
        if bytes > bytes_max {
            return Err(ChangeError::ForkTooLarge { bytes, bytes_max });
        }

        let header = self.fork_header(maintenance, cut_point, &removed)?;
        let epoch = header.epoch;
        let reserve = self.space.lock_reserve();
        let written = fork::write(&disk, header, &parts, &progress);
        drop(reserve);
        let name = written.map_err(|error| {
            // After a failed directory sync it is unknown which entries are durable, so the log
            // must stop.
            let in_doubt = error.get_ref().is_some_and(|inner| inner.is::<DirectoryInDoubt>());
            let failure = IoFailure::new("write", "a fork file", error);
            if in_doubt {
                self.health.poison_with(failure)
            } else {
                ChangeError::NotTruncated(failure)
            }
        })?;

        let refused_loss = lost.first().filter(|_| lost_sectors == LostSectors::Refuse);
        let unsaved = match (self.read_fork_back(cut_point, removed.start, epoch), refused_loss) {
            (Ok(unsaved), Some(lost)) if !unsaved.is_empty() => Err(lost_sectors_failure(lost)),
            (unsaved, _) => unsaved,
        };
        let unsaved = unsaved.map_err(|failure| {
            // The log keeps its records, so a fork that stays behind only takes space.
            let _ = remove_if_exists(&*self.disk, &name);
            ChangeError::NotTruncated(failure)
        })?;
        for LsnRange { start, end } in &unsaved {
            event!(WARN, self.disk, "a fork lacks damaged records", lsn = start, end_lsn = end);
        }
        Ok(Truncated { given_up: removed, fork: Some(name), unsaved })
    }

    /// Checks that a new fork has the bytes that were written, and returns the records that were
    /// damaged already.
    fn read_fork_back(
        &self,
        cut_point: &CutPoint,
        lsn: Lsn,
        epoch: Epoch,
    ) -> Result<Vec<LsnRange>, IoFailure> {
        let disk = &*self.disk;
        let progress = || self.health.reset_maintenance_stall_timer();
        let failed = |error| IoFailure::new("read back", "a fork file", error);
        fork::check(disk, self.log_id, lsn, epoch, &progress).map_err(failed)?;
        if cut_point.restore.end_lsn > Lsn::NONE {
            // Recovery will read the kept records from the fork.
            fork::first_batch(disk, self.log_id, cut_point.restore)?;
        }
        let reader = ForkReader::open_on(disk, lsn, epoch);
        let unsaved = reader.and_then(|reader| reader.find_damage(&progress));
        unsaved.map_err(|error| failed(io::Error::other(error)))
    }

    fn fork_header(
        &self,
        maintenance: &Maintenance,
        cut_point: &CutPoint,
        removed: &LsnRange,
    ) -> Result<ForkHeader, ChangeError> {
        let superblock = maintenance.superblock.current();
        let epoch = if cut_point.restore.end_lsn > Lsn::NONE {
            // A batch is split, and the superblock will refer to the fork by this epoch.
            cut_point.restore.epoch
        } else {
            self.unused_fork_epoch(removed.start, cut_point.cut.epoch)?
        };
        Ok(ForkHeader {
            log_id: self.log_id,
            lineage_id: superblock.lineage_id,
            incarnation: superblock.incarnation,
            lsn: removed.start,
            end_lsn: removed.end,
            epoch,
            segment: cut_point.cut.segment,
            offset: cut_point.cut.offset,
            time_ms: self.clock.now_ms(),
            // `fork::write` fills in the length and the checksum.
            content_bytes: 0,
            content_checksum: 0,
            block_bytes: superblock.block_bytes,
        })
    }

    /// The byte ranges of the segments that lie after a cut, in log order. Reads them, unless they
    /// are too long for a fork.
    fn read_parts_after(
        &self,
        disk: &dyn Disk,
        cut: &Cut,
        block_bytes: u32,
    ) -> Result<Vec<Part>, IoFailure> {
        let progress = || self.health.reset_maintenance_stall_timer();
        let mut parts = Vec::new();
        for segment in self.reads.segments().all() {
            let number = segment.number();
            let start = match number.cmp(&cut.segment) {
                Ordering::Less => continue,
                Ordering::Equal => cut.offset,
                Ordering::Greater => u64::from(segment.header.block_bytes),
            };

            let name = file_name(number);
            let file = open_segment(disk, number, Access::Read)
                .map_err(|error| IoFailure::new("open", &name, error))?;
            let bytes = segment.header.segment_bytes;
            // Read through the parity, so that damaged blocks are repaired in the copy. The parity
            // is deleted with the segment.
            let file = match Parity::open(disk, self.log_id, number, bytes) {
                Ok(parity) if segment.has_parity() => rebuilt(file, parity),
                _ => file,
            };
            let extent = segment.extent();
            // The segment table may not know yet that a segment is compacted.
            let may_have_gaps = segment.header.base_lsn < self.horizon.lsn();
            parts.push(Part::new(file, start..extent.end_offset, may_have_gaps, &progress));
        }

        if total_bytes(&parts) <= self.config.fork_bytes_max {
            for part in &parts {
                part.read_through(block_bytes, &progress)
                    .map_err(|error| IoFailure::new("read", "the records to remove", error))?;
            }
        }
        Ok(parts)
    }
}

fn total_bytes(parts: &[Part]) -> u64 {
    parts.iter().map(|part| part.bytes).sum()
}

fn lost_sectors_failure(UnreadableRange { name, offsets }: &UnreadableRange) -> IoFailure {
    let error = io::Error::other(format!(
        "the disk cannot read the bytes {}..{}. Check the disk. If they are lost for good, repair \
         the log first",
        offsets.start, offsets.end
    ));
    IoFailure::new("copy", name, error)
}
