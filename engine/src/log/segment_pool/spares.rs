//! Decides which files of dropped segments are kept as spares: files that are reused for new
//! segments.
//!
//! Bounds: together, the spares are no longer than `Config::spare_segments_max` full segments.

use std::io;

use super::SegmentPool;
use super::working_set::FilePlan;
use crate::directory::file_names::spare_name;
use crate::directory::files::remove_if_exists;
use crate::disk::Access;
use crate::format::to_u64;
use crate::log::maintenance::Maintenance;
use crate::segment::Segment;

/// The file of a dropped segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spare {
    /// The number of that segment.
    pub(crate) number: u64,
    /// Length of the file.
    pub(crate) bytes: u64,
}

impl SegmentPool {
    /// The total length of the spares.
    pub(in crate::log) fn spare_bytes(&self, maintenance: &Maintenance) -> u64 {
        maintenance.pool.spares.iter().map(|spare| spare.bytes).sum()
    }

    /// Whether a file of this length should join the spares. `plan` has the lengths that suit a
    /// trimmed log without replicas (`working_set`). Any other log has no plan, and keeps only
    /// files of the full length.
    fn wants_spare(&self, maintenance: &Maintenance, plan: Option<FilePlan>, bytes: u64) -> bool {
        let count_max = self.config.spare_segments_max;
        let is_within_count = maintenance.pool.spares.len() < count_max;
        let Some(plan) = plan else { return is_within_count && bytes == self.config.segment_bytes };

        // One trim can drop many short segments, and the log fills as many before the next trim.
        let spare_bytes = self.spare_bytes(maintenance);
        let bytes_max = to_u64(count_max).saturating_mul(self.config.segment_bytes);
        plan.keeps_spares
            && plan.suits(bytes)
            && (is_within_count || spare_bytes < plan.working_set_bytes)
            && spare_bytes + bytes <= bytes_max
    }

    /// Deletes the spares that the plan has no use for.
    pub(super) fn remove_needless_spares(&self, maintenance: &mut Maintenance, plan: FilePlan) {
        for spare in std::mem::take(&mut maintenance.pool.spares) {
            if self.wants_spare(maintenance, Some(plan), spare.bytes) {
                maintenance.pool.spares.push(spare);
            } else {
                // The next open finds a spare that could not be removed.
                let _ = remove_if_exists(&*self.disk, &spare_name(spare.number));
                self.health.reset_maintenance_stall_timer();
            }
        }
    }

    /// Keeps the file of a dropped segment as a spare if possible, and deletes it otherwise.
    pub(in crate::log) fn recycle_or_remove(
        &self,
        maintenance: &mut Maintenance,
        segment: &Segment,
        name: &str,
    ) -> io::Result<()> {
        let bytes = segment.header.segment_bytes;
        let is_wanted = self.wants_spare(maintenance, self.file_plan(maintenance), bytes)
            && segment.packed_bytes().is_none()
            && !self.compaction.is_erasure_pending();
        let has_no_readers = segment.retire();
        // If the rename fails, the file is removed: a full disk may have no space for a new
        // directory entry, and dropping a segment must free space.
        if is_wanted
            && has_no_readers
            && self.try_make_spare(name, segment.number()).unwrap_or(false)
        {
            maintenance.pool.spares.push(Spare { number: segment.number(), bytes });
            return Ok(());
        }
        self.disk.remove(name)
    }

    /// Renames the file of a segment to a spare. Returns false if a reader in another process has
    /// locked the file (PREPARE-2).
    fn try_make_spare(&self, name: &str, number: u64) -> io::Result<bool> {
        let file = self.disk.open(name, Access::Write)?;
        // The lock is held until `file` is dropped, after the rename.
        if !file.try_lock_exclusive()? {
            return Ok(false);
        }
        self.disk.rename(name, &spare_name(number))?;
        Ok(true)
    }

    /// Deletes the spare files.
    pub(in crate::log) fn remove_spares(&self, maintenance: &mut Maintenance) -> io::Result<()> {
        while let Some(spare) = maintenance.pool.spares.pop() {
            remove_if_exists(&*self.disk, &spare_name(spare.number))?;
        }
        Ok(())
    }
}
