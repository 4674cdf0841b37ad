//! Replaces the older checkpoints by a second copy of the newest one, to free a full disk.
//!
//! A log keeps an older checkpoint, and the records after it, in case the newest one is damaged.
//! Releasing those records takes another checkpoint at a later LSN, but a full disk accepts no
//! record. A second file of the newest checkpoint protects against damage too, and needs no record.
//! It is named `LSN.horizon`, like the second copy that compaction makes of its checkpoint, so
//! readers fall back on it, and it is removed with its checkpoint.
//!
//! Invariant SECOND-COPY-1. The older checkpoints are removed only after the copy is durable.
//! Test: `a_power_cut_while_the_disk_is_freed`.

use super::Checkpoints;
use crate::checkpoint;
use crate::config::CHECKPOINTS_KEPT_MIN;
use crate::directory::file_names::horizon_name;
use crate::directory::files::remove_if_exists;
use crate::format::checkpoint::{Kind, file_name};
use crate::log::maintenance::Maintenance;
use crate::sync::atomic::Ordering;
use crate::{ChangeError, Lsn};

impl Checkpoints {
    /// Whether the checkpoints keep a segment before the active one from being dropped, because
    /// they are too old or too few. False if the log has failed or is closed.
    pub(crate) fn keep_segments(&self) -> bool {
        let Ok(maintenance) = self.maintenance.lock_for_change() else { return false };
        let Some(active) = self.reads.segments().last().filter(|_| self.reads.segments().len() > 1)
        else {
            return false;
        };
        let has_fallback = maintenance.checkpoints.intact().count() >= CHECKPOINTS_KEPT_MIN
            || self.has_copied_checkpoint(&maintenance);
        !has_fallback || self.first_lsn_for_restore(&maintenance) < active.header.base_lsn
    }

    /// Whether an intact checkpoint is known to have a second copy.
    pub(super) fn has_copied_checkpoint(&self, maintenance: &Maintenance) -> bool {
        let copied_lsn = Lsn::new(self.copied_lsn.load(Ordering::SeqCst));
        self.is_intact(maintenance, copied_lsn)
    }

    /// Removes the second copies of the checkpoints before the newest one, if their first files are
    /// intact. So three checkpoint files are enough to free the disk again.
    pub(crate) fn remove_outdated_copies(&self) {
        let _one_at_a_time = self.lock();
        let Ok(maintenance) = self.maintenance.lock_for_change() else { return };
        let older_lsns: Vec<Lsn> = maintenance.checkpoints.intact().skip(1).collect();
        drop(maintenance);

        // The copy at the horizon belongs to compaction.
        for lsn in older_lsns.into_iter().filter(|lsn| *lsn != self.horizon.lsn()) {
            let name = file_name(Kind::State, lsn);
            if checkpoint::check_file(&*self.disk, &name, self.log_id, &|| ()).is_ok() {
                self.copied_lsn.store(Lsn::NONE.get(), Ordering::SeqCst);
                // If this fails, the caller finds the disk still full.
                let _ = remove_if_exists(&*self.disk, &horizon_name(lsn));
            }
        }
    }

    /// Copies the checkpoint at `lsn`, which verifies it, and removes the older checkpoints.
    pub(crate) fn replace_older(&self, lsn: Lsn) -> Result<(), ChangeError> {
        let _one_at_a_time = self.lock();
        self.health.check_changes_allowed()?;
        let name = horizon_name(lsn);
        let claim = self.space.claim_next_checkpoint(self.newest_content_bytes(), true);
        self.copy_to(claim.target(), lsn, &name)
            .map_err(|error| self.handle_checkpoint_failure(&name, true, error))?;

        let mut maintenance = self.maintenance.lock_for_change()?;
        // A truncation may have removed the checkpoint meanwhile.
        if self.is_intact(&maintenance, lsn) {
            self.copied_lsn.store(lsn.get(), Ordering::SeqCst);
            self.remove_before(&mut maintenance, lsn);
            maintenance.checkpoints.damaged.retain(|damaged| *damaged > lsn);
        }
        Ok(())
    }
}
