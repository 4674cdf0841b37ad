//! The problems of a tiered log, whose backup has the only copy of its cold records.
//!
//! Invariants
//!  TIERED-HEALTH-1. A tiered log whose backup works has no problem, although it keeps most of its
//!      disk full. Test: `a_tiered_disk_does_not_fill`.
//!  TIERED-HEALTH-2. No remedy is a new backup, which would lack the cold records.
//!      Test: `damage_in_a_tiered_backup_is_a_loss`.

#[cfg(test)]
mod tests;

use cairnlog_client::{BackupStatus, Restorability, Status};

use super::{Kind, Problem, format_estimate};

/// A disk that fills sooner than this puts the log at risk.
const FULL_IN_MS_MIN: u64 = 24 * 3_600_000;

const WITHOUT_BACKUP: &str = "the log is tiered, but this node has no `backup_to`, so it can \
    neither read cold records nor drop segments. Set the URL that has the cold records";
const GUEST: &str = "the backup belongs to the history before a rollback or a forced promotion. \
    Cold records are read from it, but nothing is backed up, and no segment is dropped";
const READS_FAIL: &str = "downloads of cold records fail, so their readers get errors and retry. \
    Check this node's access to the backup";

/// The problems of one replica. None unless its log is tiered.
pub(super) fn problems_of(log: u32, status: &Status) -> Vec<Problem> {
    let mut problems = Vec::new();
    // The backup of a replaced cluster belongs to the new one, whose nodes report on it.
    let tiering = status.tiering.as_ref().filter(|_| status.replaced_because.is_none());
    let Some(tiering) = tiering else { return problems };
    let mut add = |kind: Kind, text: &str| problems.push(Problem::new(log, kind, text));

    match &status.backup {
        None => add(Kind::BackupUnset, WITHOUT_BACKUP),
        Some(_) if tiering.is_guest => add(Kind::BackupGuest, GUEST),
        Some(backup) => {
            if let Some(damage) = damage_of(backup) {
                let text =
                    format!("the backup is the only copy of cold records, and is faulty: {damage}");
                add(Kind::ColdDamaged, &text);
            }
            if let Some(reason) = &tiering.stopped_because {
                add(Kind::TieringStopped, &format!("no segment is dropped: {reason}"));
            }
        }
    }
    if tiering.cold_reads.is_failing {
        add(Kind::ColdReadsFail, READS_FAIL);
    }
    if let Some(full_in_ms) = tiering.full_in_ms.filter(|ms| *ms < FULL_IN_MS_MIN) {
        add(Kind::DiskFills, &format!("tiering stands still, and {}", describe_fill(full_in_ms)));
    }
    problems
}

/// Says when a disk fills, as a clause.
pub(super) fn describe_fill(full_in_ms: u64) -> String {
    if full_in_ms == 0 {
        return "a disk is full".to_owned();
    }
    format!("a disk fills in about {}", format_estimate(full_in_ms))
}

fn damage_of(backup: &BackupStatus) -> Option<&str> {
    if backup.state == Some(Restorability::Broken) {
        return Some(backup.state_because.as_deref().unwrap_or("no reason given"));
    }
    backup.damage.as_deref()
}
