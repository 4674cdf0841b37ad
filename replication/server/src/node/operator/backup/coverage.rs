//! Decides whether the backup covers the undo window, the time for which a rollback can bring
//! deleted records back. If it does, the log keeps them for 30 minutes instead of a day. Each node
//! decides for each log, by its own last probe. No I/O and no clock.
//!
//! Invariants
//!  COVERAGE-1. A backup covers the window only if this cluster writes it, nothing is known to be
//!      wrong with it, and it restores the last day. Otherwise a deletion could be undone nowhere.
//!      Tests: `each_doubt_keeps_the_full_window`, and cli/tests/backup/undo_window.rs.

use std::time::Duration;

use cairnlog_backup::Findings;
use cairnlog_engine::{Config, Lsn, LsnRange};

/// The undo window that the backup takes over.
const FULL_WINDOW: Duration = Duration::from_secs(Config::UNDO_SECONDS_DEFAULT);
/// A node probes at least once a minute, unless its backup thread is held up.
const PROBE_AGE_MAX: Duration = Duration::from_secs(300);

/// Why a node keeps its full undo window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    UndoSecondsIsSet,
    NotRestorable,
    Unchecked,
    AnotherWriter,
    Damaged,
    Incomplete,
    TooShort,
}

impl Doubt {
    /// The value of `undo_window` in the status.
    pub(super) fn name(self) -> &'static str {
        match self {
            Doubt::UndoSecondsIsSet => "undo_seconds",
            Doubt::NotRestorable => "not_restorable",
            Doubt::Unchecked => "unchecked",
            Doubt::AnotherWriter => "another_writer",
            Doubt::Damaged => "damaged",
            Doubt::Incomplete => "incomplete",
            Doubt::TooShort => "too_short",
        }
    }
}

/// What a node knows of its log and of the backup.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence<'a> {
    pub(super) undo_seconds: Option<u64>,
    pub(super) keep_for: Option<Duration>,
    /// Whether the backups of this log and of log 1 are restorable. Log 1 names the owner of all.
    pub(super) is_restorable: bool,
    /// The result of the last probe that has succeeded.
    pub(super) findings: Option<&'a Findings>,
    /// The time since that probe. `None` if it missed an object, or if the store has failed since.
    pub(super) probe_age: Option<Duration>,
    /// Whether a node of this cluster holds the lease. A clone has other records at the same LSNs.
    pub(super) is_own_lease: bool,
    /// Whether verification knows of an object that a restore cannot read.
    pub(super) has_unreadable_objects: bool,
    /// Whether the scrub's results predate this server's start, and no other leader renews them.
    /// A probe sees only a few objects, so damage from the downtime is not known yet.
    pub(super) awaits_listing: bool,
    /// The oldest record on this node's disk. A tiered backup may begin after the log's
    /// `oldest_lsn` and still be complete, because a prune cuts off only dead segments.
    pub(super) first_lsn: Lsn,
    pub(super) now_ms: u64,
}

/// The end LSNs to which the backup restores the log, if the node may rely on that (COVERAGE-1).
pub(super) fn covered_lsns(evidence: &Evidence<'_>) -> Result<LsnRange, Doubt> {
    if evidence.undo_seconds.is_some() {
        return Err(Doubt::UndoSecondsIsSet);
    }
    if evidence.keep_for.is_some_and(|period| period < FULL_WINDOW) {
        return Err(Doubt::TooShort);
    }
    let findings = evidence.findings.filter(|_| evidence.is_restorable);
    let Some(findings) = findings else { return Err(Doubt::NotRestorable) };
    let Some(first) = findings.first else { return Err(Doubt::NotRestorable) };
    if evidence.has_unreadable_objects {
        return Err(Doubt::Damaged);
    }
    if evidence.awaits_listing || evidence.probe_age.is_none_or(|age| age > PROBE_AGE_MAX) {
        return Err(Doubt::Unchecked);
    }
    if !evidence.is_own_lease {
        return Err(Doubt::AnotherWriter);
    }
    if !findings.gaps.is_empty() || Lsn::new(findings.start_lsn) > evidence.first_lsn {
        return Err(Doubt::Incomplete);
    }

    // This also notices an operator who prunes the backup by hand.
    let first_lsn = Lsn::new(first.lsn);
    let age_ms = first.time_ms.map_or(0, |time_ms| evidence.now_ms.saturating_sub(time_ms));
    if first_lsn > Lsn::FIRST && Duration::from_millis(age_ms) < FULL_WINDOW {
        return Err(Doubt::TooShort);
    }
    Ok(first_lsn..findings.copied.end_lsn)
}

#[cfg(test)]
mod tests {
    use cairnlog_backup::{Copied, Point};

    use super::*;

    const DAY_MS: u64 = 24 * 3600 * 1000;

    /// A backup whose first point is a day old.
    fn findings() -> Findings {
        Findings {
            copied: Copied { end_lsn: Lsn::new(90), ..Copied::default() },
            start_lsn: 5,
            first: Some(Point { lsn: 10, time_ms: Some(DAY_MS) }),
            ..Findings::default()
        }
    }

    fn good(findings: &Findings) -> Evidence<'_> {
        Evidence {
            undo_seconds: None,
            keep_for: Some(FULL_WINDOW),
            is_restorable: true,
            findings: Some(findings),
            probe_age: Some(Duration::from_secs(60)),
            is_own_lease: true,
            has_unreadable_objects: false,
            awaits_listing: false,
            first_lsn: Lsn::new(5),
            now_ms: 2 * DAY_MS,
        }
    }

    #[test]
    fn a_good_backup_covers_what_the_probe_has_seen() {
        assert_eq!(covered_lsns(&good(&findings())), Ok(Lsn::new(10)..Lsn::new(90)));

        let whole_log = Findings { first: Some(Point { lsn: 1, time_ms: None }), ..findings() };
        let evidence = Evidence { keep_for: None, ..good(&whole_log) };
        assert_eq!(covered_lsns(&evidence), Ok(Lsn::FIRST..Lsn::new(90)));
    }

    #[test]
    fn each_doubt_keeps_the_full_window() {
        let with_gaps = Findings { gaps: vec![1..2, 3..5], ..findings() };
        let findings = findings();
        let good = good(&findings);
        for (evidence, doubt) in [
            (Evidence { undo_seconds: Some(86_400), ..good }, Doubt::UndoSecondsIsSet),
            (Evidence { keep_for: Some(FULL_WINDOW / 2), ..good }, Doubt::TooShort),
            (Evidence { is_restorable: false, ..good }, Doubt::NotRestorable),
            (Evidence { findings: None, ..good }, Doubt::NotRestorable),
            (Evidence { has_unreadable_objects: true, ..good }, Doubt::Damaged),
            (Evidence { awaits_listing: true, ..good }, Doubt::Unchecked),
            (Evidence { probe_age: None, ..good }, Doubt::Unchecked),
            (Evidence { probe_age: Some(2 * PROBE_AGE_MAX), ..good }, Doubt::Unchecked),
            (Evidence { is_own_lease: false, ..good }, Doubt::AnotherWriter),
            (Evidence { findings: Some(&with_gaps), ..good }, Doubt::Incomplete),
            (Evidence { first_lsn: Lsn::new(4), ..good }, Doubt::Incomplete),
            (Evidence { now_ms: 2 * DAY_MS - 1, ..good }, Doubt::TooShort),
        ] {
            assert_eq!(covered_lsns(&evidence), Err(doubt), "{evidence:?}");
        }
    }
}
