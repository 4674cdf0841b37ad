//! Opens a replica whose log is damaged or has lost durable records, by discarding everything from
//! the damage on.
//!
//! Decides when that is allowed, and changes only the superblock: it records a cut where the intact
//! part of the log ends, and a note that records are missing. Files after the cut are set aside,
//! never overwritten (`recovery::cut`). The replication crate decides what a replica with missing
//! records may do.
//!
//! Invariants
//!  DAMAGE-1. Only a replica discards damage, because other replicas may have the records, and only
//!      if it is configured to. Test: `damage_is_not_discarded_without_permission`.
//!  DAMAGE-2. The note is written in the same change as the cut, and stays until it is cleared.
//!      Test: `a_power_cut_at_every_operation_of_discarding_damage`.
//!  DAMAGE-3. An unreadable block counts as damage only after 10 s, and only if other blocks can be
//!      read. Test: `a_short_read_failure_loses_nothing`.
//!
//! Crash: the damaged log, or the cut that the next open finishes.

use std::time::Duration;

use rustix::io::Errno;

use super::open::Opening;
use crate::directory::file_names::{Name, classify};
use crate::directory::superblock::SuperblockStore;
use crate::disk::Entry;
use crate::format::checkpoint::Kind;
use crate::format::{Cut, CutKind, Missing, Superblock, Truncations, file_name};
use crate::recovery::{Examined, verdict_of};
use crate::sync::Arc;
use crate::{IoFailure, Lsn, OpenError};

/// Unreadable blocks are retried for this long. Other replicas may use the same storage: if all of
/// them discarded records because of one short failure, no replica would have them.
const DOUBT_MS: u64 = 10_000;
/// Pause between two attempts.
const DOUBT_PAUSE: Duration = Duration::from_secs(2);
/// The open fails after this time if the disk returns another result at each attempt.
const DOUBT_MS_MAX: u64 = 60_000;

impl Opening {
    /// Examines the directory, and repeats that while records would be discarded only because
    /// blocks cannot be read.
    pub(super) fn examine_until_sure(&mut self) -> Result<(Vec<Entry>, Examined), OpenError> {
        let disk = Arc::clone(&self.disk);
        let (mut entries, mut found) = self.examine_directory()?;
        let started_ms = disk.elapsed_ms();
        let mut unchanged_since_ms = started_ms;

        while found.is_in_doubt && verdict_of(&found).is_loss() {
            let verdict = verdict_of(&found);
            let now_ms = disk.elapsed_ms();
            if now_ms.saturating_sub(unchanged_since_ms) >= DOUBT_MS {
                break;
            }
            if now_ms.saturating_sub(started_ms) >= DOUBT_MS_MAX {
                let name = file_name(found.end.segment);
                return Err(IoFailure::new("read", &name, Errno::IO.into()).into());
            }

            disk.pause(DOUBT_PAUSE);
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
        let Some(cut) = self.cut_before_damage(superblock, found, entries) else {
            return Ok(false);
        };
        self.superblock.mend(&*self.disk)?;

        // The damaged part was durable, even without other evidence.
        let end_lsn = found.facts.evidence_lsn.max(cut.lsn.next());
        self.superblock.change(|superblock| {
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
    fn cut_before_damage(
        &self,
        superblock: &Superblock,
        found: &Examined,
        entries: &[Entry],
    ) -> Option<Cut> {
        if !(self.config.is_replica && self.config.gives_up_damage) {
            return None;
        }

        let cut = cut_after_intact_part(superblock, found);
        let pending = superblock.cut;
        // A cut that is not earlier than the pending one would discard nothing more.
        let is_earlier =
            !pending.is_pending() || (cut.segment, cut.offset) < (pending.segment, pending.offset);
        let may_replace_pending =
            superblock.restore.end_lsn == Lsn::NONE && !pending.installs_snapshot();
        let is_usable = can_restore_state(superblock, entries, cut.lsn);
        (is_usable && is_earlier && may_replace_pending).then_some(cut)
    }
}

/// The cut at the end of what the examination has found intact.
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
        None => Cut {
            lsn: superblock.first_lsn,
            segment: superblock.first_segment,
            offset: 0,
            ..at_end
        },
        // Keep the footer and parity of an intact segment: they may be needed next.
        Some(last) if last.is_sealed() => Cut { segment: end.segment + 1, offset: 0, ..at_end },
        Some(_) => at_end,
    }
}

/// Whether the embedder can restore its state from a log that ends at `end_lsn`. A trimmed log
/// needs a checkpoint that covers the trimmed records.
fn can_restore_state(superblock: &Superblock, entries: &[Entry], end_lsn: Lsn) -> bool {
    if superblock.first_lsn == Lsn::FIRST {
        return true;
    }
    entries.iter().any(|entry| {
        let Name::Checkpoint(Kind::State, lsn) = classify(&entry.name) else { return false };
        // A state that came from another replica may cover records that this log does not have yet.
        (superblock.first_lsn..=end_lsn).contains(&lsn) || lsn == superblock.beginning.state_lsn
    })
}
