//! The state that compaction and erasure share with the rest of an open log: whether they are on,
//! and what they wait for. `streams::compaction` does the work, and `horizon` keeps its checkpoint.
//!
//! A record is dead once it is deleted, expired or trimmed in its stream. Compaction removes dead
//! records after the *undo window*, in which a rollback can bring them back. An erasure removes
//! them from all files without that wait.
//!
//! Threads: any.

use std::ops::Range;

use crate::directory::superblock::SuperblockStore;
use crate::jobs::{Job, Jobs};
use crate::segment::Segment;
use crate::stats::JobBacklog;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::sync::{Arc, Mutex, Weak};
use crate::{Config, Log, Lsn, LsnRange};

/// What the replication of a log still needs, so that compaction has to wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactionHolds {
    /// The first segment that the backup has not copied. A full disk and an erasure do not wait.
    pub backup_segment: Option<u64>,
    /// The first segment that a connected replica is still receiving. A full disk and an erasure do
    /// not wait.
    pub replica_segment: Option<u64>,
    /// The segments whose digests differ from those of another replica.
    pub disputed_segments: Vec<u64>,
}

/// The work of compaction, which the scrub thread does between its own steps.
pub(crate) trait CompactionJob: std::fmt::Debug + Send + Sync {
    /// Whether a step should run now. Does not wait for the disk.
    fn is_due(&self) -> bool;
    /// Whether an operator waits for the job, or the disk is about to fill up.
    fn is_urgent(&self) -> bool;
    /// Does about one segment's worth of work. Returns false if there was nothing to do.
    fn run_step(&self) -> bool;
}

/// The work that compaction can do now. A round removes what is dead in one checkpoint.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompactionBacklog {
    /// How many segments wait, in the current round or behind it.
    pub(crate) segments: u64,
    /// Their numbers lie in this range.
    pub(crate) numbers: Range<u64>,
    /// Whether the segments of the next round wait already.
    pub(crate) is_behind: bool,
    /// See [`Backlogs::compaction`](crate::stats::Backlogs::compaction).
    pub(crate) for_backpressure: Option<JobBacklog>,
}

/// The state that compaction shares with the rest of an open log.
pub(crate) struct CompactionControl {
    /// Whether the streams of the log have turned compaction on.
    pub(crate) is_on: AtomicBool,
    /// See [`Log::use_default_undo_window`].
    uses_default_undo_window: AtomicBool,
    /// See [`Log::rely_on_backup`].
    restorable_lsns: Mutex<Option<LsnRange>>,
    /// The greatest `end_lsn` of a committed erasure.
    pub(crate) erase_lsn: AtomicU64,
    /// How far erasures are finished, whereas `erase_lsn` is how far they are requested. A copy of
    /// the value in the superblock.
    erased_lsn: AtomicU64,
    /// `None` until the application has said what its replicas need.
    pub(crate) holds: Mutex<Option<CompactionHolds>>,
    job: Mutex<Option<Weak<dyn CompactionJob>>>,
    backlog: Mutex<CompactionBacklog>,
    jobs: Arc<Jobs>,
}

/// # For servers
///
/// These methods may change in any release.
impl Log {
    /// Until the log is closed, an unset [`Config::undo_seconds`] stands for a day.
    pub fn use_default_undo_window(&self) {
        self.shared.compaction.uses_default_undo_window.store(true, Ordering::Release);
    }

    /// Reports the end LSNs to which a backup can restore this log, including the end of the range.
    /// For these points, the undo window is at most 30 minutes. With `None`, the log gives up no
    /// further point early. Does not wait for the disk.
    pub fn rely_on_backup(&self, restorable_lsns: Option<LsnRange>) {
        *self.shared.compaction.restorable_lsns.lock() = restorable_lsns;
    }
}

impl CompactionControl {
    pub(super) fn new(
        store: &SuperblockStore,
        awaits_holds: bool,
        jobs: Arc<Jobs>,
    ) -> CompactionControl {
        CompactionControl {
            is_on: AtomicBool::new(false),
            uses_default_undo_window: AtomicBool::new(false),
            restorable_lsns: Mutex::new(None),
            erase_lsn: AtomicU64::new(0),
            erased_lsn: AtomicU64::new(store.compaction().erased_lsn.get()),
            holds: Mutex::new((!awaits_holds).then(CompactionHolds::default)),
            job: Mutex::new(None),
            backlog: Mutex::default(),
            jobs,
        }
    }

    /// Copies the erased LSN from the superblock.
    pub(super) fn refresh(&self, store: &SuperblockStore) {
        self.erased_lsn.store(store.compaction().erased_lsn.get(), Ordering::SeqCst);
    }

    /// No file of the directory has a record that was dead at this LSN.
    pub(crate) fn erased_lsn(&self) -> Lsn {
        Lsn::new(self.erased_lsn.load(Ordering::SeqCst))
    }

    /// What was dead at this LSN is erased in this directory, or has to be.
    pub(crate) fn requested_erase_lsn(&self) -> Lsn {
        Lsn::new(self.erase_lsn.load(Ordering::SeqCst)).max(self.erased_lsn())
    }

    /// Whether an erasure is committed, but not finished in this directory.
    pub(super) fn is_erasure_pending(&self) -> bool {
        self.erase_lsn.load(Ordering::SeqCst) > self.erased_lsn().get()
    }

    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// How long deletions can be undone. `None` if dead records are never removed.
    pub(crate) fn undo_seconds(&self, config: &Config) -> Option<u64> {
        // A program that pauses compaction may not know the undo window of the log's owner.
        let compacts = self.is_on() && config.compact != Some(false);
        let has_default = compacts || self.uses_default_undo_window.load(Ordering::Acquire);
        config.undo_seconds.or(has_default.then_some(Config::UNDO_SECONDS_DEFAULT))
    }

    /// The restore points of a backup on which the log may rely.
    pub(crate) fn restorable_lsns(&self) -> Option<LsnRange> {
        self.restorable_lsns.lock().clone()
    }

    pub(crate) fn set_job(&self, job: Weak<dyn CompactionJob>) {
        *self.job.lock() = Some(job);
    }

    /// The job, if a step should run now.
    pub(super) fn due_job(&self) -> Option<Arc<dyn CompactionJob>> {
        let job = self.job.lock().as_ref()?.upgrade()?;
        (job.is_due() && !self.jobs.is_paused(Job::Compaction)).then_some(job)
    }

    pub(crate) fn set_backlog(&self, backlog: CompactionBacklog) {
        *self.backlog.lock() = backlog;
    }

    pub(super) fn backlog(&self) -> CompactionBacklog {
        self.backlog.lock().clone()
    }

    /// Whether compaction is about to look at a segment. Its new file would be packed and have
    /// parity, so that work would be wasted on the old one.
    pub(super) fn is_about_to_visit(&self, segment: &Segment) -> bool {
        self.backlog.lock().numbers.contains(&segment.number())
    }

    /// The segment numbers below `end` that compaction is not about to look at.
    pub(super) fn numbers_beside_backlog(&self, end: u64) -> [Range<u64>; 2] {
        let numbers = self.backlog.lock().numbers.clone();
        [0..numbers.start.min(end), numbers.end.max(numbers.start)..end]
    }
}
