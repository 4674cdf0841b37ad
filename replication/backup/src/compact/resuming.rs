//! Stores how far a round has come, so that the next one goes on from there, also on another node.
//!
//! Invariant RESUMING-1. A segment counts as done only when the manifest lists the new forms of its
//! objects. Test: `a_stopped_prune_forgets_no_object` in tests/backup_compaction/indexing.rs.
//!
//! Crash: the next round repeats up to two times `COMMIT_INTERVAL` of work.

use std::time::Instant;

use super::history::LastRound;
use super::{COMMIT_INTERVAL, Observer, Round, Work};
use crate::manifest::Object;
use crate::{BackupError, Progress};

/// What a round leaves to the next one if it does not finish.
pub(super) struct Bookmark {
    pub(super) state: LastRound,
    saved_at: Instant,
}

impl Bookmark {
    pub(super) fn new(last_round: &LastRound) -> Bookmark {
        Bookmark { state: last_round.clone(), saved_at: Instant::now() }
    }
}

impl Round<'_> {
    /// Tells the observer the progress. Saves the bookmark and the index from time to time, and if
    /// the observer ends the round.
    pub(super) fn report(
        &self,
        progress: Progress,
        observer: &mut Observer<'_>,
    ) -> Result<(), BackupError> {
        let result = observer(progress);
        let mut bookmark = self.bookmark.lock();
        if !self.is_dry_run && (result.is_err() || bookmark.saved_at.elapsed() > COMMIT_INTERVAL) {
            self.index.save();
            bookmark.state.save_if_possible(self.store.without_making_space());
            bookmark.saved_at = Instant::now();
        }
        result
    }

    /// Like [`Round::report`], after the round has dealt with an object.
    pub(super) fn report_object(
        &self,
        object: &Object,
        work: &Work,
        observer: &mut Observer<'_>,
    ) -> Result<(), BackupError> {
        let pending = work.pending.values().map(|new| new.object.end.segment);
        let postponed = work.postponed.iter().map(|one| one.object.end.segment);
        let open_segment = pending.chain(postponed).fold(object.end.segment, u64::min);
        let done_segment = open_segment.saturating_sub(1);
        self.bookmark.lock().state.note_done(&self.cut.checkpoint, done_segment);
        self.report(work.progress, observer)
    }
}
