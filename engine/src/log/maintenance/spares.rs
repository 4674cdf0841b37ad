//! Decides which files of dropped segments are kept as spares, to become segments again.
//!
//! Bounds: together, the spares are no longer than `Config::spare_segments_max` full segments.

use super::Maintenance;
use super::demand::FilePlan;
use crate::directory::file_names::spare_name;
use crate::directory::files::remove_if_exists;
use crate::format::to_u64;
use crate::log::shared::LogShared;

/// The file of a dropped segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spare {
    /// The number of that segment.
    pub(crate) number: u64,
    /// Length of the file.
    pub(crate) bytes: u64,
}

impl Maintenance {
    /// The total length of the spares.
    pub(in crate::log) fn spare_bytes(&self) -> u64 {
        self.spares.iter().map(|spare| spare.bytes).sum()
    }
}

impl LogShared {
    /// Whether a file of this length should join the spares.
    pub(in crate::log) fn wants_spare(
        &self,
        maintenance: &Maintenance,
        plan: Option<FilePlan>,
        bytes: u64,
    ) -> bool {
        let count_max = self.config.spare_segments_max;
        let is_within_count = maintenance.spares.len() < count_max;
        let Some(plan) = plan else { return is_within_count && bytes == self.config.segment_bytes };

        // One trim can drop many short segments, and the log fills as many before the next trim.
        let spare_bytes = maintenance.spare_bytes();
        let bytes_max = to_u64(count_max).saturating_mul(self.config.segment_bytes);
        plan.suits(bytes)
            && (is_within_count || spare_bytes < plan.demand_bytes)
            && spare_bytes + bytes <= bytes_max
    }

    /// Deletes the spares that the plan has no use for.
    pub(super) fn remove_needless_spares(&self, maintenance: &mut Maintenance, plan: FilePlan) {
        for spare in std::mem::take(&mut maintenance.spares) {
            if self.wants_spare(maintenance, Some(plan), spare.bytes) {
                maintenance.spares.push(spare);
            } else {
                // The next open finds a spare that could not be removed.
                let _ = remove_if_exists(&*self.disk, &spare_name(spare.number));
                self.health.reset_maintenance_stall_timer();
            }
        }
    }
}
