//! Drops the oldest segments of a tiered log when it needs their space. Their records stay in the
//! backup.

use super::{DropReason, Retention};
use crate::IoFailure;
use crate::log::maintenance::Maintenance;
use crate::log::shared::LogShared;

impl Retention {
    /// Drops archived segments until the disk, and `Config::retain_disk_bytes`, leave ample space.
    pub(super) fn drop_archived(
        &self,
        log: &LogShared,
        maintenance: &mut Maintenance,
    ) -> Result<(), IoFailure> {
        // This measures the files that count for the limit.
        self.disk_excess(log, maintenance);
        while let Some(segment) = log.reads.segments().first() {
            let end_lsn = segment.extent().end_lsn;
            let cold = log.reads.cold();
            if !cold.archived().may_drop || end_lsn > cold.drop_limit() || !segment.is_sealed() {
                break;
            }
            // Followers do not hold a segment back: a snapshot costs them little, and the backup
            // has it.
            if log.space.missing_bytes() == 0 {
                break;
            }
            if end_lsn > log.checkpoints.trim_limit(maintenance) {
                log.checkpoints.record_undroppable_segment(end_lsn);
                break;
            }
            log.pool.handle_trim(maintenance, end_lsn);
            self.drop_oldest_segment(log, maintenance, &segment, DropReason::Archived)?;
            log.pool.prepare_segment_if_missing(maintenance);
        }
        Ok(())
    }
}
