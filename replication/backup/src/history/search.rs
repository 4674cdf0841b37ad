//! Finds all generations of some streams without reading the whole backup.
//!
//! A generation begins with a creation, and ends with a deletion. Where the index shows neither, a
//! replay only leads to the table that the next checkpoint has. So the search loads that checkpoint
//! instead, which is called a leap.
//!
//! Invariant LEAP-1. In an intact backup, a search has the result of a replay.
//! Test: `no_state_of_the_index_changes_a_result` in tests/backup_compaction/indexing.rs.
//!
//! Bounds: those of a replay and of the index, and at most one leap for each checkpoint.

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::StreamHistory;

use super::{LogBackup, Replayed};
use crate::fetch::{if_usable, read_checkpoint};
use crate::index::Index;
use crate::manifest::{Checkpoint, Object};
use crate::{BackupError, Progress, RestoreError, Target};

/// Consecutive objects without a creation, a deletion, or a record that a replay cannot apply.
#[derive(Clone, Copy)]
struct Quiet {
    start_lsn: Lsn,
    end_lsn: Lsn,
    bytes: u64,
}

/// A checkpoint that can replace the replay of some objects.
struct Leap<'a> {
    /// The objects that are skipped. The next one has the last record of the checkpoint, and is
    /// quiet too. It is read for the times of its batches.
    skipped: Quiet,
    checkpoint: &'a Checkpoint,
}

/// A search in progress.
struct Search<'a> {
    backup: &'a LogBackup<'a>,
    /// Where the next piece of the replay begins to read.
    next_lsn: Lsn,
    done: Progress,
    progress: &'a mut dyn FnMut(Progress),
}

impl LogBackup<'_> {
    /// Like [`LogBackup::replay`] of a new history. It reads fewer objects, so it does not report
    /// all damage.
    ///
    /// # Errors
    /// As for [`LogBackup::replay`].
    pub fn search(
        &self,
        history: StreamHistory,
        target: Target,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Replayed, RestoreError> {
        let end_lsn = match target {
            Target::End => self.end_lsn(),
            Target::Lsn(lsn) => lsn,
            // A replay may end in the millisecond before its target.
            Target::Time(time_ms) => self.end_lsn_before(time_ms.saturating_sub(1))?,
        };
        let total_bytes = self.outline.estimate_bytes(|start, _| start.lsn <= end_lsn);
        let done = Progress { done_bytes: 0, total_bytes };
        let mut search = Search { backup: self, next_lsn: Lsn::FIRST, done, progress };
        let mut replayed = Replayed { history, damaged: Vec::new(), is_whole: true };
        // The replay follows a prune that has replaced a page, and reports other errors.
        for leap in self.leaps_before(end_lsn).unwrap_or_default() {
            replayed = search.replay_and_leap(replayed, &leap)?;
        }
        search.replay(replayed, target)
    }

    /// The longest leap in each quiet part of the log, oldest first.
    fn leaps_before(&self, end_lsn: Lsn) -> Result<Vec<Leap<'_>>, BackupError> {
        let index = Index::new(&self.store);
        let mut checkpoints = self.checkpoints().filter(|one| one.lsn <= end_lsn.get()).peekable();
        let mut leaps: Vec<Leap<'_>> = Vec::new();
        let mut quiet = Quiet::at(Lsn::FIRST);
        for run in self.outline.runs(&self.store, |start, _| start.lsn < end_lsn) {
            for object in run?.iter().filter(|object| is_quiet(&index, object)) {
                if object.start.lsn != quiet.end_lsn {
                    quiet = Quiet::at(object.start.lsn);
                }
                while let Some(checkpoint) =
                    checkpoints.next_if(|one| one.lsn <= object.end.lsn.get())
                {
                    if checkpoint.lsn > quiet.end_lsn.get() && checkpoint.bytes() < quiet.bytes {
                        leaps.pop_if(|last| last.skipped.start_lsn == quiet.start_lsn);
                        leaps.push(Leap { skipped: quiet, checkpoint });
                    }
                }
                quiet.end_lsn = object.end.lsn;
                quiet.bytes = quiet.bytes.saturating_add(object.bytes);
            }
        }
        Ok(leaps)
    }
}

impl Quiet {
    fn at(lsn: Lsn) -> Quiet {
        Quiet { start_lsn: lsn, end_lsn: lsn, bytes: 0 }
    }
}

fn is_quiet(index: &Index<'_>, object: &Object) -> bool {
    !object.is_compacted()
        && index.get(object).is_some_and(|contents| {
            !contents.has_creation_or_deletion() && !contents.has_lost_range()
        })
}

impl Search<'_> {
    /// Replays up to a leap, and takes it if its checkpoint can be read.
    fn replay_and_leap(
        &mut self,
        mut replayed: Replayed,
        leap: &Leap<'_>,
    ) -> Result<Replayed, RestoreError> {
        let backup = self.backup;
        let Leap { skipped, checkpoint } = *leap;
        replayed = self.replay_to(replayed, skipped.start_lsn)?;
        // After records that it cannot apply, only the next checkpoint shows what has vanished.
        if !replayed.history.is_exact()
            && let Some(next) = backup.checkpoints().find(|one| one.lsn > skipped.start_lsn.get())
        {
            replayed = self.replay_to(replayed, Lsn::new(next.lsn))?;
        }
        if !replayed.history.is_exact() || self.next_lsn >= skipped.end_lsn {
            return Ok(replayed);
        }

        let lsn = Lsn::new(checkpoint.lsn);
        let history = &mut replayed.history;
        let read = read_checkpoint(&backup.store, checkpoint, |table| history.leap(table, lsn));
        if if_usable(read)? == Some(true) {
            self.next_lsn = skipped.end_lsn;
            self.done.done_bytes = self.done.done_bytes.saturating_add(skipped.bytes);
        }
        Ok(replayed)
    }

    fn replay_to(&mut self, replayed: Replayed, lsn: Lsn) -> Result<Replayed, RestoreError> {
        let replayed = self.replay(replayed, Target::Lsn(lsn))?;
        self.next_lsn = self.next_lsn.max(lsn);
        Ok(replayed)
    }

    fn replay(&mut self, replayed: Replayed, target: Target) -> Result<Replayed, RestoreError> {
        let Search { backup, next_lsn, done, progress } = self;
        let earlier_bytes = done.done_bytes;
        backup.continue_replay(replayed, *next_lsn, target, &mut |read: Progress| {
            done.done_bytes = earlier_bytes.saturating_add(read.done_bytes).min(done.total_bytes);
            progress(*done);
        })
    }
}
