//! Opens a replica whose log is damaged or has lost durable records, without the part behind the
//! damage.
//!
//! Decides when that is allowed. It changes only the superblock: a cut where the whole part of the
//! log ends, and a note that records are missing. Files behind the cut are set aside, never
//! overwritten (`recovery::cut`). The replication crate decides what a replica with missing records
//! may do.
//!
//! Invariants
//!  G1. Only a replica is opened like this, and only if asked to: others may have the records.
//!                       test `damage_is_not_discarded_without_permission` in
//!                       tests/replica/damaged.rs
//!  G2. The note is written in the same change as the cut, and stays until it is cleared.
//!                                            test
//!                                            `a_power_cut_at_every_operation_of_discarding_damage`
//!                                            in the same file
//!  G3. An unreadable block counts as damage only after 10 s, and only if other blocks can be read.
//!                                                             test
//!                                                             `a_short_read_failure_loses_nothing`
//!                                                             in the same file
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
/// Longest time for a disk that returns something else at each attempt.
const DOUBT_MS_MAX: u64 = 60_000;

impl Opening {
    /// Examines the directory, and repeats that while records would be discarded only because
    /// blocks cannot be read.
    pub(super) fn examine_until_sure(&mut self) -> Result<(Vec<Entry>, Examined), OpenError> {
        let disk = Arc::clone(&self.disk);
        let mut look = self.examine_directory()?;
        let begun_ms = disk.elapsed_ms();
        let mut since_ms = begun_ms;
        while look.1.is_in_doubt && verdict_of(&look.1).is_loss() {
            let verdict = verdict_of(&look.1);
            let now_ms = disk.elapsed_ms();
            if now_ms.saturating_sub(since_ms) >= DOUBT_MS {
                break;
            }
            if now_ms.saturating_sub(begun_ms) >= DOUBT_MS_MAX {
                let name = file_name(look.1.end.segment);
                return Err(IoFailure::new("read", &name, Errno::IO.into()).into());
            }
            disk.pause(DOUBT_PAUSE);
            // If no block can be read, that says nothing about this one.
            let gives_others = SuperblockStore::read(&*disk).is_ok();
            look = self.examine_directory()?;
            if !gives_others || verdict_of(&look.1) != verdict {
                since_ms = disk.elapsed_ms();
            }
        }
        Ok(look)
    }

    /// Records a cut behind the whole part of the log, so that the rest is discarded. Returns
    /// false, and changes nothing, if that is not allowed or would not help.
    pub(super) fn give_up_damage(
        &mut self,
        found: &Examined,
        entries: &[Entry],
    ) -> Result<bool, OpenError> {
        let superblock = self.superblock.current();
        let Some(cut) = self.place_of_damage(superblock, found, entries) else { return Ok(false) };
        self.superblock.mend(&*self.disk)?;
        // The damaged part was durable, even without other evidence.
        let end_lsn = found.facts.evidence_lsn.max(cut.lsn.next());
        self.superblock.change(|superblock| {
            superblock.cut = cut;
            let Missing { end_lsn: before, .. } = superblock.missing;
            let epoch = superblock.promised_epoch;
            superblock.missing = Missing { end_lsn: end_lsn.max(before), epoch };
            let count = superblock.truncations.count + 1;
            superblock.truncations = Truncations { count, last_lsn: cut.lsn };
        })?;
        Ok(true)
    }

    /// The cut behind which damage is discarded, or `None` if that is not allowed or would not
    /// help.
    fn place_of_damage(
        &self,
        superblock: &Superblock,
        found: &Examined,
        entries: &[Entry],
    ) -> Option<Cut> {
        if !(self.config.is_replica && self.config.gives_up_damage) {
            return None;
        }
        let end = &found.end;
        let (segment, offset, lsn) = match found.segments.last() {
            None => (superblock.first_segment, 0, superblock.first_lsn),
            // Keep the footer and parity of a whole segment: they may be needed next.
            Some(last) if last.is_sealed() => (end.segment + 1, 0, end.lsn),
            Some(_) => (end.segment, end.offset, end.lsn),
        };
        // Without a state that covers the trimmed records, the rest of the log is useless to its
        // embedder. A state that came from another replica may cover records that this log does not
        // have yet.
        let is_useful =
            |at| (superblock.first_lsn..=lsn).contains(&at) || at == superblock.beginning.state_lsn;
        let has_state = entries.iter().any(
            |entry| matches!(classify(&entry.name), Name::Checkpoint(Kind::State, at) if is_useful(at)),
        );
        let begins_here = superblock.first_lsn == Lsn::FIRST || has_state;
        let before = superblock.cut;
        let is_nearer = !before.is_pending() || (segment, offset) < (before.segment, before.offset);
        let is_free = superblock.restore.end_lsn == Lsn::NONE && !before.installs_snapshot();
        let epoch = superblock.promised_epoch.max(end.epoch);
        (begins_here && is_nearer && is_free).then_some(Cut {
            lsn,
            segment,
            offset,
            epoch,
            kind: CutKind::Damage,
        })
    }
}
