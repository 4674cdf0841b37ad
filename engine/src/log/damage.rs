//! Opens a replica whose log is damaged or has lost durable records, by discarding everything from
//! the damage on.
//!
//! This module decides when that is allowed. It changes only the superblock, where it stores two
//! things: a cut (a truncation point) at the end of the intact part, and a `Missing` marker, which
//! says that records were lost. Recovery then moves the files after the cut aside, and never
//! overwrites them (`recovery::cut`). The replication crate decides what a replica with missing
//! records may do.
//!
//! Invariants
//!  DAMAGE-1. Only a replica discards damage, because other replicas may have the records, and only
//!      if it is configured to. Test: `damage_is_not_discarded_without_permission`.
//!  DAMAGE-2. The marker is written atomically with the cut, and stays until it is explicitly
//!            cleared.
//!      Test: `a_power_cut_at_every_operation_of_discarding_damage`.
//!  DAMAGE-3. An unreadable block counts as damage only after 10 s, and only if other blocks can be
//!      read. Test: `a_short_read_failure_loses_nothing`.
//!  DAMAGE-4. After a cut before the horizon of compaction, the checkpoint there stays, as if it
//!      had been received. The records that are fetched again may not have been erased yet. Test:
//!      `damage_before_the_horizon_keeps_the_checkpoint`.
//!  DAMAGE-5. If a trimmed log has no checkpoint before the cut, its oldest one stays in the same
//!      way, provided that it covers only committed records. Test:
//!      `a_committed_checkpoint_after_the_damage_is_kept`.
//!
//! A crash leaves either the damaged log, or a recorded cut that the next open completes.

use std::time::Duration;

use super::catching_up::adjust_to_cut;
use super::open::Opening;
use crate::directory::file_names::{Name, classify};
use crate::directory::lost_blocks::OUTAGE_MS_MAX;
use crate::directory::superblock::SuperblockStore;
use crate::directory::watermark::WatermarkStore;
use crate::disk::{Entry, device_error};
use crate::format::checkpoint::Kind;
use crate::format::{Cut, CutKind, Missing, Superblock, Truncations, file_name};
use crate::recovery::{Examined, verdict_of};
use crate::sync::Arc;
use crate::{IoFailure, Lsn, OpenError};

/// Pause between two attempts.
const READ_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The open fails after this time if the disk returns a different result at each attempt.
const READ_RETRY_TIMEOUT_MS: u64 = 60_000;

impl Opening {
    /// Examines the directory, and retries while records would be discarded only because blocks
    /// cannot be read. Accepts the loss once the result has stayed the same for `OUTAGE_MS_MAX`
    /// (DAMAGE-3).
    pub(super) fn examine_with_retries(&mut self) -> Result<(Vec<Entry>, Examined), OpenError> {
        let disk = Arc::clone(&self.disk);
        let (mut entries, mut found) = self.examine_directory()?;
        let started_ms = disk.elapsed_ms();
        let mut unchanged_since_ms = started_ms;

        while found.is_in_doubt && verdict_of(&found).is_loss() {
            let verdict = verdict_of(&found);
            let now_ms = disk.elapsed_ms();
            if now_ms.saturating_sub(unchanged_since_ms) >= OUTAGE_MS_MAX {
                break;
            }
            if now_ms.saturating_sub(started_ms) >= READ_RETRY_TIMEOUT_MS {
                let name = file_name(found.end.segment);
                return Err(IoFailure::new("read", &name, device_error()).into());
            }

            disk.pause(READ_RETRY_PAUSE);
            // If the disk can read no block at all, its errors do not prove damage.
            let reads_other_blocks = SuperblockStore::read(&*disk).is_ok();
            let (new_entries, new_found) = self.examine_directory()?;
            entries = new_entries;
            found = new_found;
            if !reads_other_blocks || verdict_of(&found) != verdict {
                unchanged_since_ms = disk.elapsed_ms();
            }
        }
        Ok((entries, found))
    }

    /// Records a cut after the intact part of the log, so that the rest is discarded. Returns
    /// false, and changes nothing, if that is not allowed or would not help.
    pub(super) fn discard_damage(
        &mut self,
        found: &Examined,
        entries: &[Entry],
    ) -> Result<bool, OpenError> {
        let superblock = self.superblock.current();
        let Some(cut) = self.cut_before_damage(superblock, found) else {
            return Ok(false);
        };
        let horizon_lsn = self.horizon_lsn();
        let has_state = can_restore_state(superblock, horizon_lsn, entries, cut.lsn);
        let later_state_lsn =
            if has_state { None } else { self.oldest_committed_checkpoint(entries) };
        if !has_state && later_state_lsn.is_none() {
            return Ok(false);
        }
        self.superblock.repair_copies(&*self.disk)?;

        // At least one record after the cut counts as missing, even if nothing else shows how far
        // the log was durable.
        let end_lsn = found.facts.evidence_lsn.max(cut.lsn.next());
        self.superblock.change_with_compaction(|superblock, state| {
            if cut.lsn < horizon_lsn {
                // DAMAGE-4.
                superblock.beginning.state_lsn = horizon_lsn;
                state.erased_lsn = Lsn::NONE;
            }
            if let Some(lsn) = later_state_lsn {
                // DAMAGE-5.
                superblock.beginning.state_lsn = lsn;
                state.uncompacted_lsn = Lsn::NONE;
            }
            adjust_to_cut(state, superblock, cut.lsn);
            superblock.cut = cut;
            superblock.missing = Missing {
                end_lsn: end_lsn.max(superblock.missing.end_lsn),
                epoch: superblock.promised_epoch,
            };
            let count = superblock.truncations.count + 1;
            superblock.truncations = Truncations { count, last_lsn: cut.lsn };
        })?;
        Ok(true)
    }

    /// The cut after which damage is discarded, or `None` if that is not allowed or would not
    /// help.
    fn cut_before_damage(&self, superblock: &Superblock, found: &Examined) -> Option<Cut> {
        if !(self.config.is_replica && self.config.gives_up_damage) {
            return None;
        }

        let cut = cut_after_intact_part(superblock, found);
        let pending = superblock.cut;
        // A cut that is not earlier than the pending one would discard nothing more.
        let is_earlier =
            !pending.is_pending() || (cut.segment, cut.offset) < (pending.segment, pending.offset);
        // A pending cut must be finished if it still has records to restore or a snapshot to
        // install.
        let may_replace_pending =
            superblock.restore.end_lsn == Lsn::NONE && !pending.installs_snapshot();
        (is_earlier && may_replace_pending).then_some(cut)
    }

    /// The oldest checkpoint that covers the trimmed and compacted records, and only committed
    /// ones. Other replicas have the same records before it.
    fn oldest_committed_checkpoint(&self, entries: &[Entry]) -> Option<Lsn> {
        let superblock = self.superblock.current();
        let watermark = WatermarkStore::read(&*self.disk).ok()??;
        if watermark.log_id != superblock.log_id {
            return None;
        }
        let usable = superblock.first_lsn.max(self.horizon_lsn())..=watermark.commit_lsn;
        let lsns = entries.iter().filter_map(|entry| match classify(&entry.name) {
            Name::Checkpoint(Kind::State, lsn) if usable.contains(&lsn) => Some(lsn),
            _ => None,
        });
        lsns.min()
    }

    /// The LSN before which records may have been removed by compaction; 0 if none can have been.
    fn horizon_lsn(&self) -> Lsn {
        if !self.superblock.has_streams() {
            return Lsn::NONE;
        }
        self.superblock.compaction().effective_horizon_lsn(self.superblock.current())
    }
}

/// The cut at the end of the intact part of the log.
fn cut_after_intact_part(superblock: &Superblock, found: &Examined) -> Cut {
    let end = &found.end;
    let at_end = Cut {
        lsn: end.lsn,
        segment: end.segment,
        offset: end.offset,
        epoch: superblock.promised_epoch.max(end.epoch),
        kind: CutKind::Damage,
    };
    match found.segments.last() {
        // No segment is intact, so everything is discarded.
        None => Cut {
            lsn: superblock.first_lsn,
            segment: superblock.first_segment,
            offset: 0,
            ..at_end
        },
        // Cut after a sealed segment, so that its footer and parity (repair data) are kept.
        Some(last) if last.is_sealed() => Cut { segment: end.segment + 1, offset: 0, ..at_end },
        Some(_) => at_end,
    }
}

/// Whether the application can restore its state from a log that ends at `end_lsn`. A trimmed or
/// compacted log needs a checkpoint that covers the removed records.
fn can_restore_state(
    superblock: &Superblock,
    horizon_lsn: Lsn,
    entries: &[Entry],
    end_lsn: Lsn,
) -> bool {
    let start_lsn = superblock.first_lsn.max(horizon_lsn);
    if start_lsn == Lsn::FIRST {
        return true;
    }
    // A cut does not remove the checkpoint of a received snapshot, or the one at the horizon of
    // compaction. So that checkpoint counts even if it is after `end_lsn`.
    let kept_lsn = superblock.beginning.state_lsn.max(horizon_lsn);
    entries.iter().any(|entry| match classify(&entry.name) {
        Name::Checkpoint(Kind::State, lsn) | Name::Horizon(lsn) => {
            (start_lsn..=end_lsn).contains(&lsn) || lsn == kept_lsn
        }
        // A checkpoint that was received from another replica, and whose installation a crash has
        // interrupted.
        Name::Transfer(lsn) => lsn == superblock.beginning.state_lsn,
        _ => false,
    })
}
