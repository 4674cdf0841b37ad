//! Decides when a leader stops waiting for a quorum, and acknowledges records at `local`. This
//! optional degraded mode keeps appends available while followers are down or slow.
//!
//! Times are milliseconds of the event loop's clock.

use cairnlog_engine::Lsn;

/// Decides when records are acknowledged without a quorum.
#[derive(Debug, Default)]
pub(super) struct Degradation {
    /// The node stops waiting for a quorum when records have waited for this time without a commit.
    /// `None`: never.
    after_ms: Option<u64>,
    /// The `commit_lsn` at the last update.
    commit_lsn: Lsn,
    /// Time of the last commit, or when the first waiting record was appended.
    last_progress_ms: u64,
    /// Whether all durable records were committed at the last update.
    was_all_committed: bool,
    /// Set while degraded: records below this LSN must be committed before the node waits for a
    /// quorum again.
    target_lsn: Option<Lsn>,
}

impl Degradation {
    pub(super) fn new(after_ms: Option<u64>) -> Degradation {
        Degradation { after_ms, ..Degradation::default() }
    }

    pub(super) fn is_degraded(&self) -> bool {
        self.target_lsn.is_some()
    }

    /// Enters or leaves the degraded mode, depending on the progress of commits.
    pub(super) fn update(&mut self, commit_lsn: Lsn, durable_lsn: Lsn, now_ms: u64) {
        // If nothing was waiting at the last update, the wait starts only now.
        if commit_lsn > self.commit_lsn || self.was_all_committed {
            self.last_progress_ms = now_ms;
        }
        let is_all_committed = commit_lsn >= durable_lsn;
        self.was_all_committed = is_all_committed;
        self.commit_lsn = commit_lsn;

        let Some(after_ms) = self.after_ms else { return };
        let is_stalled = now_ms.saturating_sub(self.last_progress_ms) >= after_ms;
        match self.target_lsn {
            Some(target_lsn) if commit_lsn >= target_lsn => self.target_lsn = None,
            // Commits have stalled again, so move the target to the current end of the durable log.
            Some(_) if is_stalled => self.target_lsn = Some(durable_lsn),
            None if is_stalled && !is_all_committed => self.target_lsn = Some(durable_lsn),
            // While the quorum catches up, new records do not extend its target.
            Some(_) | None => {}
        }
    }

    /// Excludes `gap_ms`, during which the process was suspended, from the time without a commit.
    pub(super) fn skip(&mut self, gap_ms: u64) {
        self.last_progress_ms += gap_ms;
    }

    /// Leaves the degraded mode. Called while the node is not the leader.
    pub(super) fn reset(&mut self, now_ms: u64) {
        self.target_lsn = None;
        self.last_progress_ms = now_ms;
    }
}
