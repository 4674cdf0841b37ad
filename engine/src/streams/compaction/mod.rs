//! Compaction: rewrites old segments with only their live records. It frees space in the middle
//! of the log, and erases what was deleted. Users read cli/docs/reference/storage.md.
//!
//! A checkpoint tells which records are dead, and the LSN of the one in use is the horizon. Each
//! directory has its own, so replicas need not agree on what goes. The work is done in rounds
//! (`round`), which `planning` starts. `check` verifies a checkpoint before it becomes the horizon,
//! `live` reads it, and `log::compressor::compacting` replaces the file of one segment. `surveyed`
//! remembers the segments that a round need not read. `trims` handles an erasure that cannot
//! remove a record from its bundle.
//!
//! A round is routine, or runs for a full disk, or for an erasure: an operator's request to remove
//! from the files all that was dead at some LSN. `reclaim` is the job that drops the oldest
//! segments whole, once all their records are dead (`retention::reclaim`).
//!
//! Invariants
//!  COMPACTION-1. Only what is dead in a checkpoint of committed records is removed.
//!  COMPACTION-2. A deletion can be undone for `undo_seconds`, unless the disk is nearly full, an
//!      operator has requested an erasure or a compaction, or a backup can undo it.
//!  COMPACTION-3. A consumer of the whole log misses no record.
//!
//! Bounds: the live records of one checkpoint, and a second table while that is checked. Nothing
//! grows with the length of the log but the list of its segments, and their entries in `surveyed`.
//! Threads: the scrub thread, or the caller if the log has no threads. One step runs at a time.
//! Crash: only the horizon, the erased LSN and the surveyed segments are stored. The next open
//! begins a new round.

mod backlog;
mod check;
mod consumer_listing;
mod dead_bytes;
pub(super) mod lacking;
mod later;
pub(super) mod live;
pub(super) mod live_check;
mod planning;
pub(super) mod replayed_table;
mod requests;
mod round;
mod status;
mod surveyed;
mod trims;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use self::backlog::BacklogTrend;
use self::later::LaterScope;
use self::planning::{History, ROUND_INTERVAL_MS};
pub(super) use self::requests::{ReclaimInputs, TableInputs};
use self::round::{CheckpointLimits, Purpose, Round};
pub use self::status::{CompactionStatus, CompactionWait, Erasure};
use crate::Lsn;
use crate::events::event;
use crate::format::living::LivingRecords;
use crate::jobs::Job;
use crate::log::compaction_control::{CompactionBacklog, CompactionJob};
use crate::log::shared::LogShared;
use crate::read::View;
use crate::streams::shared::Streams;
use crate::sync::plain::Mutex;
use crate::sync::{Arc, Weak};

/// The pause before compaction looks again whether what it waits for has happened.
const WAIT_PAUSE_MS: u64 = 1000;
/// The same pause for the steps that precede an erasure, which someone is waiting for.
const ERASURE_PAUSE_MS: u64 = 50;
/// The pause after a failure. The next attempt may read much before it fails too.
const FAILURE_PAUSE_MS: u64 = 10_000;
/// The pause after a checkpoint has failed its check.
const CHECK_PAUSE_MS: u64 = 3600 * 1000;

/// Compacts the segments of one open log.
#[derive(Debug)]
pub(super) struct Compactor {
    shared: Arc<LogShared>,
    view: View,
    streams: Arc<Streams>,
    inputs: Mutex<Inputs>,
    /// Held during a step.
    work: Mutex<Work>,
    status: Mutex<CompactionStatus>,
    /// The live records of the last round, until the thread that writes the index takes them.
    for_index: Mutex<Option<LivingRecords>>,
    /// When the next step is due, on the clock of `Disk::elapsed_ms`.
    due_ms: AtomicU64,
    /// The segments from this number on are sealed by this process.
    first_new_segment: u64,
}

/// What compaction is told about the streams.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Inputs {
    /// The greatest `end_lsn` of a committed erasure. `None` while compaction is off.
    erase_lsn: Option<Lsn>,
    /// The newest checkpoint whose deletions can no longer be undone; 0 if there is none.
    undo_checkpoint_lsn: Lsn,
    is_disk_full: bool,
    is_nearly_full: bool,
    /// The oldest segments are dead, and `reclaim` has not got through them yet. It reads each
    /// at most once, whereas a routine round would read it three times.
    yields_to_reclaim: bool,
    /// The length of the segments that `reclaim` has dropped, without the compacted ones.
    dropped_bytes: u64,
    /// An operator wants the space of what was dead at this LSN now; 0 if none does.
    requested_lsn: Lsn,
    /// The request for this LSN does not wait for the backup; 0 if none is exempt.
    skips_backup_lsn: Lsn,
    /// Whether a repair has discarded records, and no operator has accepted that loss.
    has_loss: bool,
    /// The name and the position of the slowest consumer of the whole log.
    slowest_consumer: Option<(String, Lsn)>,
    /// What a follower with a full disk may compact by a checkpoint from beyond its log (`later`).
    later_scope: Option<LaterScope>,
}

#[derive(Debug, Default)]
struct Work {
    round: Option<Round>,
    history: History,
    trend: BacklogTrend,
    /// What the rounds by a later checkpoint have finished.
    later_done: LaterScope,
    /// The segments that those rounds have surveyed. A full disk cannot store them.
    later_surveyed: surveyed::SurveyedSegments,
    /// Why the erasure that is due cannot go on.
    erasure_wait: Option<CompactionWait>,
    /// Why the last round has failed, if it was an erasure. Another kind of round is then next,
    /// because it may free the space that the erasure lacks.
    erasure_failure: Option<CompactionWait>,
    /// The erasure and the fullness of the disk that were known when `round` was planned.
    planned_for: (Option<Lsn>, bool),
}

fn failure(error: impl fmt::Display) -> CompactionWait {
    CompactionWait::Failure(error.to_string())
}

impl Compactor {
    pub(super) fn new(shared: &Arc<LogShared>, streams: &Arc<Streams>) -> Arc<Compactor> {
        let compactor = Arc::new(Compactor {
            shared: Arc::clone(shared),
            view: View::Live(Arc::clone(shared)),
            streams: Arc::clone(streams),
            inputs: Mutex::default(),
            work: Mutex::default(),
            status: Mutex::default(),
            for_index: Mutex::default(),
            due_ms: AtomicU64::new(u64::MAX),
            first_new_segment: shared.reads.segments().last().map_or(0, |last| last.number()) + 1,
        });
        let job: Weak<Compactor> = Arc::downgrade(&compactor);
        shared.compaction.set_job(job);
        shared.horizon.set_live_reader(round::live_at_horizon);
        compactor
    }

    /// Changes the inputs, and makes a step due if that may allow a round.
    fn change_inputs(&self, change: impl FnOnce(&mut Inputs)) {
        let mut inputs = self.inputs.lock();
        let triggers = |inputs: &Inputs| {
            (
                inputs.erase_lsn,
                inputs.undo_checkpoint_lsn,
                inputs.is_disk_full,
                inputs.yields_to_reclaim,
                inputs.requested_lsn,
            )
        };
        let before = triggers(&inputs);
        change(&mut inputs);
        let is_changed = before != triggers(&inputs);
        if is_changed && inputs.erase_lsn.is_some() {
            self.due_ms.store(0, Ordering::SeqCst);
            self.shared.threads.background.wake();
        }
    }

    /// The live records of a round that has ended since the last call.
    pub(super) fn take_live_records(&self) -> Option<LivingRecords> {
        self.for_index.lock().take()
    }

    fn committed_lsn(&self) -> Lsn {
        self.shared.reads.commit_lsn().min(self.view.end_lsn())
    }

    /// The `end_lsn` of the erasure that this directory has not finished, if there is one.
    fn pending_erasure(&self) -> Option<Lsn> {
        self.inputs
            .lock()
            .erase_lsn
            .filter(|end_lsn| *end_lsn > self.shared.compaction.erased_lsn())
    }

    pub(super) fn status(&self) -> CompactionStatus {
        let erase_lsn = self.inputs.lock().erase_lsn;
        CompactionStatus {
            is_on: erase_lsn.is_some(),
            horizon_lsn: self.shared.horizon.lsn(),
            erase_lsn: erase_lsn.unwrap_or(Lsn::NONE),
            erased_lsn: self.shared.compaction.erased_lsn(),
            ..self.status.lock().clone()
        }
    }

    /// Plans a round, or does a step of the current one. Returns false if nothing can be done now.
    fn step(&self) -> bool {
        let _guard = self.shared.health.poison_on_panic();
        let mut work = self.work.lock();
        let inputs = self.inputs.lock().clone();
        self.shared.jobs.set_pause(Job::Compaction, self.shared.rate_limiter.scrub_cycle_ms_max());
        let urgency = (inputs.erase_lsn, inputs.is_disk_full);
        let is_own = work.round.as_ref().is_some_and(|round| round.later.is_none());
        let is_routine = work.round.as_ref().is_some_and(|round| round.purpose == Purpose::Routine);
        // Drop a routine round if an erasure or the fullness of the disk has changed, and a round
        // by one of this log's own checkpoints while the replica catches up.
        if (is_routine && work.planned_for != urgency)
            || (is_own && self.shared.horizon.is_catching_up())
        {
            work.round = None;
        }
        let result = match work.round.take() {
            Some(round) if matches!(round.purpose, Purpose::Erasure(_)) => {
                work.erasure_failure = self.advance(&mut work, round).err();
                Ok(true)
            }
            Some(round) => self.advance(&mut work, round),
            None => {
                work.planned_for = urgency;
                self.plan(&mut work, &inputs)
            }
        };
        self.publish_progress(&mut work);
        if result == Ok(true) {
            self.status.lock().waits_for.clone_from(&work.erasure_wait);
            self.due_ms.store(0, Ordering::SeqCst);
            return true;
        }
        self.publish_backlog(CompactionBacklog::default(), &mut work.trend);
        self.shared.horizon.pin_checkpoint(Lsn::NONE);
        self.pause(work.erasure_wait.clone(), result.err());
        // Inputs that have changed during the step may have made the next one due.
        if *self.inputs.lock() != inputs {
            self.due_ms.fetch_min(self.shared.disk.elapsed_ms() + WAIT_PAUSE_MS, Ordering::SeqCst);
        }
        false
    }

    /// Starts the round that is due. Returns false if there is none.
    fn plan(&self, work: &mut Work, inputs: &Inputs) -> Result<bool, CompactionWait> {
        work.erasure_wait = work.erasure_failure.take();
        if self.plan_later(work)? {
            return Ok(true);
        }
        if inputs.erase_lsn.is_none() || self.shared.health.check_changes_allowed().is_err() {
            return Ok(false);
        }
        if self.shared.config.compact == Some(false) {
            return Err(CompactionWait::Paused);
        }
        if self.committed_lsn() < self.shared.horizon.lsn() || self.shared.horizon.is_catching_up()
        {
            return Err(CompactionWait::CatchUp);
        }
        // The checkpoint at the horizon is stored twice, but a full disk may have prevented the
        // copy. If writing it fails, the next round tries again.
        let _ = self.shared.horizon.ensure_both_files(&self.shared);
        let before = self.checkpoint_limits(inputs);
        if let Some(end_lsn) = self.pending_erasure()
            && work.erasure_wait.is_none()
        {
            match self.plan_erasure(&work.history, end_lsn) {
                Ok(round) => work.round = Some(round),
                // A routine round may still free space.
                Err(wait) => work.erasure_wait = Some(wait),
            }
        }
        // An erasure that is about to begin must not queue behind a routine round.
        let is_erasure_near = !inputs.is_disk_full
            && matches!(
                work.erasure_wait,
                Some(CompactionWait::Checkpoint | CompactionWait::ActiveSegment)
            );
        if work.round.is_none() && !is_erasure_near {
            work.round = self.plan_routine(&mut work.history, inputs.undo_checkpoint_lsn)?;
        }
        if let Some(round) = &mut work.round {
            // Another thread may have raised or lowered the limits during the planning.
            let after = self.checkpoint_limits(inputs);
            round.assert_within(CheckpointLimits {
                committed_lsn: before.committed_lsn.max(after.committed_lsn),
                undo_lsn: before.undo_lsn.max(after.undo_lsn),
            });
            round.load_surveyed(&self.shared);
        }
        self.status.lock().segments_total = work.round.as_ref().map_or(0, Round::segments_left);
        Ok(work.round.is_some())
    }

    /// How new the checkpoint of a round may be at this moment (COMPACTION-1, COMPACTION-2).
    fn checkpoint_limits(&self, inputs: &Inputs) -> CheckpointLimits {
        CheckpointLimits {
            committed_lsn: self.committed_lsn(),
            undo_lsn: inputs.undo_checkpoint_lsn.max(self.shared.horizon.lsn()),
        }
    }

    /// Does one step of a round, and puts it back unless it is over.
    fn advance(&self, work: &mut Work, mut round: Round) -> Result<bool, CompactionWait> {
        if round.step(self)? {
            work.round = Some(round);
            return Ok(true);
        }
        assert_eq!(round.segments_left(), 0, "ROUND-3");
        if let Some(later) = &round.later {
            work.later_surveyed = std::mem::take(&mut round.surveyed);
            return later.finish(&round, work);
        }
        work.history.handle_finished(&round);
        let compacted_lsn = self.compacted_lsn(&work.history, &round);
        let mut status = self.status.lock();
        status.compacted_lsn = status.compacted_lsn.max(compacted_lsn);
        drop(status);
        if matches!(round.purpose, Purpose::Erasure(_)) && round.obstacle.is_none() {
            self.streams.erase_from_index(&round.live.records).map_err(failure)?;
        }
        let checkpoint_lsn = round.checkpoint_lsn();
        // Until the horizon has reached the checkpoint, a rollback can revive its dead records.
        if round.needs_purge() && round.checkpoint_lsn() <= self.shared.horizon.lsn() {
            *self.for_index.lock() = Some(round.live.records);
        }
        if let Some(obstacle) = round.obstacle {
            return Err(obstacle.wait);
        }
        if let Purpose::Erasure(end_lsn) = round.purpose {
            if !round.unremoved.is_empty() {
                // This removes the copies outside the batches, and leaves the erased LSN as it is.
                self.shared.finish_erasure(Lsn::NONE).map_err(failure)?;
                let trims = self.trims_at(checkpoint_lsn, &round.unremoved).map_err(failure)?;
                if trims.is_empty() && round.is_resumed {
                    // Those bundles have died meanwhile. The next round begins anew.
                    return Ok(true);
                }
                let wait = CompactionWait::Trims { erase_lsn: end_lsn, trims };
                work.history.needed_trims = Some(wait.clone());
                return Err(wait);
            }
            self.shared.finish_erasure(end_lsn).map_err(failure)?;
            event!(INFO, self.shared.disk, "erased the dead records", end_lsn = end_lsn);
        }
        self.shared.jobs.finish_round(Job::Compaction);
        // Another round may have become due meanwhile.
        Ok(true)
    }

    fn publish_backlog(&self, backlog: CompactionBacklog, trend: &mut BacklogTrend) {
        let segments = backlog.segments;
        self.shared.compaction.set_backlog(backlog);
        if segments == 0 || self.pending_request().is_some() || self.pending_erasure().is_some() {
            // What an operator asks for is no sign of too much load.
            *trend = BacklogTrend::default();
        }
        let now_ms = self.shared.disk.elapsed_ms();
        let mut status = self.status.lock();
        status.backlog_segments = segments;
        status.falls_behind = segments > 0 && trend.handle_backlog(segments, now_ms);
    }

    fn publish_progress(&self, work: &mut Work) {
        let round = work.round.as_ref();
        let left = round.map_or(0, Round::segments_left);
        // Between two rounds, the backlog stays until the next step has planned or paused.
        if let Some(round) = round {
            self.publish_backlog(self.backlog(round), &mut work.trend);
        }
        let mut status = self.status.lock();
        if round.is_none() {
            status.segments_total = 0;
        }
        status.segments_done = status.segments_total.saturating_sub(left);
    }

    /// Reports why compaction pauses, and for how long.
    fn report_pause(&self, wait: Option<&CompactionWait>, pause_ms: u64) {
        let jobs = &self.shared.jobs;
        if self.inputs.lock().erase_lsn.is_none() || wait == Some(&CompactionWait::Paused) {
            jobs.turn_off(Job::Compaction);
            return;
        }
        jobs.set_pause(Job::Compaction, pause_ms + self.shared.rate_limiter.scrub_cycle_ms_max());
        match wait {
            None | Some(CompactionWait::UndoWindow) => jobs.finish_round(Job::Compaction),
            Some(
                error @ (CompactionWait::TableDiffers(_)
                | CompactionWait::Trims { .. }
                | CompactionWait::Space(_)
                | CompactionWait::Failure(_)),
            ) => {
                jobs.record_error(Job::Compaction, error);
                jobs.finish_round(Job::Compaction);
            }
            Some(_) => jobs.record_wait(Job::Compaction),
        }
    }

    /// Publishes what compaction waits for, and schedules the next attempt.
    fn pause(&self, erasure_wait: Option<CompactionWait>, wait: Option<CompactionWait>) {
        let pause_ms = pause_ms_for(erasure_wait.as_ref()).min(pause_ms_for(wait.as_ref()));
        self.due_ms.store(self.shared.disk.elapsed_ms() + pause_ms, Ordering::SeqCst);
        let wait = erasure_wait.or(wait);
        self.report_pause(wait.as_ref(), pause_ms);
        let mut status = self.status.lock();
        if let Some(differs @ CompactionWait::TableDiffers(_)) = &wait
            && status.waits_for != wait
        {
            event!(ERROR, self.shared.disk, "cannot compact", error = differs);
        }
        status.waits_for = wait;
    }
}

fn pause_ms_for(wait: Option<&CompactionWait>) -> u64 {
    match wait {
        // A new checkpoint changes the inputs.
        None | Some(CompactionWait::Paused | CompactionWait::UndoWindow) => ROUND_INTERVAL_MS,
        Some(CompactionWait::Checkpoint | CompactionWait::ActiveSegment) => ERASURE_PAUSE_MS,
        Some(CompactionWait::TableDiffers(_)) => CHECK_PAUSE_MS,
        Some(
            CompactionWait::Failure(_)
            | CompactionWait::Space(_)
            | CompactionWait::LostRecords
            | CompactionWait::Trims { .. },
        ) => FAILURE_PAUSE_MS,
        Some(_) => WAIT_PAUSE_MS,
    }
}

impl CompactionJob for Compactor {
    fn is_due(&self) -> bool {
        self.shared.disk.elapsed_ms() >= self.due_ms.load(Ordering::SeqCst)
    }

    fn is_urgent(&self) -> bool {
        let inputs = self.inputs.lock();
        let lacks_space = inputs.is_disk_full || inputs.is_nearly_full;
        drop(inputs);
        lacks_space || self.pending_request().is_some() || self.pending_erasure().is_some()
    }

    fn run_step(&self) -> bool {
        self.step()
    }
}
