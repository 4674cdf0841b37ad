//! Decides when a leader stops waiting for a quorum, and acknowledges records at `local`.
//!
//! Times are milliseconds of the event loop's clock.

use cairnlog_engine::Lsn;

/// Decides when records are acknowledged without a quorum.
#[derive(Debug, Default)]
pub(super) struct Degradation {
    /// Time without a commit, while records wait for one, until the node stops waiting. `None`:
    /// never.
    pub(super) after_ms: Option<u64>,
    pub(super) commit_lsn: Lsn,
    /// Time of the last commit, or when the first waiting record was appended.
    pub(super) progress_ms: u64,
    pub(super) was_complete: bool,
    /// While degraded: records below it must be committed before the node waits for a quorum again.
    pub(super) until: Option<Lsn>,
}

impl Degradation {
    pub(super) fn note(&mut self, (commit_lsn, durable_lsn): (Lsn, Lsn), now_ms: u64) {
        let moved = commit_lsn > self.commit_lsn;
        let is_complete = commit_lsn >= durable_lsn;
        let was_complete = std::mem::replace(&mut self.was_complete, is_complete);
        self.commit_lsn = commit_lsn;
        if moved || was_complete {
            self.progress_ms = now_ms;
        }
        match self.until {
            Some(until) if commit_lsn >= until => self.until = None,
            // The quorum is catching up. Records appended meanwhile don't extend its target.
            Some(_)
                if self.after_ms.is_some_and(|after_ms| now_ms < self.progress_ms + after_ms) => {}
            Some(_) => self.until = Some(durable_lsn),
            None => {
                let waits_ms = now_ms.saturating_sub(self.progress_ms);
                if self.after_ms.is_some_and(|after_ms| !is_complete && waits_ms >= after_ms) {
                    self.until = Some(durable_lsn);
                }
            }
        }
    }

    pub(super) fn stop(&mut self, now_ms: u64) {
        self.until = None;
        self.progress_ms = now_ms;
    }
}
