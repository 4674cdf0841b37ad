//! The state of a [`StateLog`](super::StateLog): applies records, and saves it. The invariants are
//! those of the module above.
//!
//! Threads: appenders, tasks that wait for tickets, and the one that takes checkpoints. One at a
//! time has the turn.

use std::borrow::Cow;
use std::future::Future;
use std::io::{self, Write};
use std::panic::{self, AssertUnwindSafe};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use super::{CheckpointPolicy, StateError, StateMachine, StateReport};
use crate::checkpoint::Strict;
use crate::log::shared::Signal;
use crate::log::tasks::{READY_IN_A_ROW_MAX, yield_now};
use crate::read::TaskReader;
use crate::sync::plain::{Mutex, MutexGuard, RwLock};
use crate::{
    ChangeError, CheckpointSchedule, Log, Lsn, LsnRange, RecordRef, Records, RecoveryReport, Ticket,
};

/// Time between two checks whether a checkpoint is due.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Applied<S> {
    pub(super) state: S,
    /// Why nothing more is applied or saved.
    stuck: Option<Cow<'static, str>>,
}

pub(super) struct Shared<S> {
    pub(super) log: Log,
    trims: bool,
    /// Held while records are applied or the state is saved. Taken before `applied`: a thread that
    /// waits for `applied` blocks readers.
    turn: Mutex<()>,
    /// Tasks that wait for the turn.
    tasks: Mutex<Vec<Waker>>,
    /// Where tasks continue to apply records. Locked in the turn.
    task_reader: Mutex<Option<TaskReader<Records>>>,
    /// The state machine, not the disk, is busy with a checkpoint.
    pub(super) is_at_work: AtomicBool,
    pub(super) applied: RwLock<Applied<S>>,
    /// Records below this LSN were applied. Written under `applied`, read without a lock.
    applied_lsn: AtomicU64,
    /// Bytes of the batches applied.
    applied_bytes: AtomicU64,
    /// Held while a checkpoint is taken. Taken first, so that a thread that waits for it blocks
    /// nothing else.
    schedule: Mutex<CheckpointSchedule>,
    /// Why the last background checkpoint failed.
    pub(super) failure: Mutex<Option<String>>,
    pub(super) signal: Signal,
    /// When the log began to close, by `Disk::elapsed_ms`; before that, the greatest number.
    pub(super) closes_ms: AtomicU64,
}

/// The right to apply records or to save the state.
struct Turn<'a> {
    turn: Option<MutexGuard<'a, ()>>,
    tasks: &'a Mutex<Vec<Waker>>,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.turn = None;
        let tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.into_iter().for_each(Waker::wake);
    }
}

/// Passes the saved bytes on, until closing has waited for them long enough.
struct Saving<'a, S> {
    shared: &'a Shared<S>,
    out: &'a mut dyn Write,
}

impl<S: StateMachine> Write for Saving<'_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.shared.is_given_up() {
            return Err(io::Error::other("the log is being closed"));
        }
        self.shared.is_at_work.store(false, Ordering::SeqCst);
        let written = self.out.write(bytes);
        self.shared.is_at_work.store(true, Ordering::SeqCst);
        written
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl<S> Shared<S> {
    pub(super) fn applied_lsn(&self) -> Lsn {
        Lsn::new(self.applied_lsn.load(Ordering::Acquire))
    }

    fn check(&self, applied: &Applied<S>) -> Result<(), StateError> {
        let Some(reason) = &applied.stuck else { return Ok(()) };
        Err(StateError::Apply { lsn: self.applied_lsn(), reason: reason.to_string() })
    }

    fn elapsed_ms(&self) -> u64 {
        self.log.shared().disk.elapsed_ms()
    }

    /// Whether the log has been closing for longer than it should wait for a checkpoint.
    pub(super) fn is_given_up(&self) -> bool {
        let closes_ms = self.closes_ms.load(Ordering::SeqCst);
        let waited = || Duration::from_millis(self.elapsed_ms().saturating_sub(closes_ms));
        closes_ms < u64::MAX
            && self.log.shared().stall_interval().is_some_and(|most| waited() > most)
    }
}

impl<S: StateMachine> Shared<S> {
    /// Restores the state up to the end of the log.
    pub(super) fn restored(
        log: Log,
        recovery: RecoveryReport,
        policy: CheckpointPolicy,
        mut state: S,
    ) -> Result<(Shared<S>, StateReport), StateError> {
        let mut report = StateReport {
            recovery,
            checkpoint_lsn: None,
            passed_over: Vec::new(),
            records_replayed: 0,
        };
        let mut next = log.first_lsn();
        if let Some(mut checkpoint) = log.newest_checkpoint()? {
            next = checkpoint.lsn();
            report.checkpoint_lsn = Some(next);
            report.passed_over = checkpoint.passed_over().to_vec();
            state
                .restore(&mut checkpoint)
                .map_err(|e| StateError::Restore { lsn: next, reason: e.to_string() })?;
        } else if next > Lsn::FIRST {
            return Err(StateError::NoCheckpoint { first_lsn: next });
        }
        // Replayed bytes count as appended now: otherwise a series of short-lived processes would
        // never take a checkpoint.
        let now_ms = log.shared().now_ms();
        let age_ms = log.read(next).map_or(0, |record| now_ms.saturating_sub(record.time_ms));
        let taken_ms = log.shared().disk.elapsed_ms().wrapping_sub(age_ms);
        let every_ms = policy.every_seconds.map(|seconds| seconds.saturating_mul(1000));
        let end = log.durable_lsn();
        report.records_replayed = end.since(next);
        let shared = Shared {
            log,
            trims: policy.trims,
            turn: Mutex::new(()),
            tasks: Mutex::default(),
            task_reader: Mutex::default(),
            is_at_work: AtomicBool::new(false),
            applied: RwLock::new(Applied { state, stuck: None }),
            applied_lsn: AtomicU64::new(next.get()),
            applied_bytes: AtomicU64::new(0),
            schedule: Mutex::new(CheckpointSchedule::new(policy.every_bytes, every_ms, taken_ms)),
            failure: Mutex::default(),
            signal: Signal::default(),
            closes_ms: AtomicU64::new(u64::MAX),
        };
        shared.catch_up(end)?;
        Ok((shared, report))
    }

    fn take_turn(&self) -> Turn<'_> {
        Turn { turn: Some(self.turn.lock()), tasks: &self.tasks }
    }

    /// Applies durable records, at least up to `end`.
    pub(super) fn catch_up(&self, end: Lsn) -> Result<(), StateError> {
        self.catch_up_in(&self.take_turn(), end)
    }

    /// Like `catch_up`, for a task, which is woken if another thread has the turn, or if a
    /// worker has to read the records.
    pub(super) fn poll_applied(
        &self,
        end: Lsn,
        context: &Context<'_>,
    ) -> Poll<Result<(), StateError>> {
        let attempt = || {
            let turn =
                self.turn.try_lock().map(|turn| Turn { turn: Some(turn), tasks: &self.tasks });
            turn.map(|turn| self.poll_applied_in(&turn, end, context))
        };
        let applied = attempt().or_else(|| {
            let mut tasks = self.tasks.lock();
            if !tasks.iter().any(|task| task.will_wake(context.waker())) {
                tasks.push(context.waker().clone());
            }
            drop(tasks);
            // The turn may have ended before the task was in the list.
            attempt()
        });
        applied.unwrap_or(Poll::Pending)
    }

    /// Applies up to [`READY_IN_A_ROW_MAX`] records that are in memory.
    fn poll_applied_in(
        &self,
        _turn: &Turn<'_>,
        end: Lsn,
        context: &Context<'_>,
    ) -> Poll<Result<(), StateError>> {
        let mut applied = self.applied.write();
        self.check(&applied)?;
        if self.applied_lsn() >= end {
            return Poll::Ready(Ok(()));
        }
        let mut kept = self.task_reader.lock();
        let mut records = match kept.take() {
            Some(records) if records.position() == self.applied_lsn().get() => records,
            // A thread may have applied records since.
            _ => TaskReader::new(self.log.iter(self.applied_lsn()..)?),
        };
        let mut waits_for_disk = false;
        for _ in 0..READY_IN_A_ROW_MAX {
            let Poll::Ready(has_next) = records.poll_next(self.log.shared(), context)? else {
                waits_for_disk = true;
                break;
            };
            if !has_next {
                assert!(self.applied_lsn() >= end, "what was acknowledged can be read");
                return Poll::Ready(Ok(()));
            }
            let reader = records.reader();
            if reader.batch_bytes > 0 {
                let bytes = std::mem::take(&mut reader.batch_bytes);
                self.applied_bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            let record = reader.next_record()?.expect("the record is in memory");
            self.apply(&mut applied, &record)?;
        }
        *kept = Some(records);
        drop(kept);
        drop(applied);
        if self.applied_lsn() >= end {
            Poll::Ready(Ok(()))
        } else if waits_for_disk {
            Poll::Pending
        } else {
            yield_now(context)
        }
    }

    fn apply(&self, applied: &mut Applied<S>, record: &RecordRef<'_>) -> Result<(), StateError> {
        assert_eq!(record.lsn, self.applied_lsn(), "records come in LSN order, each once");
        // Set first, and cleared after `apply`. If `apply` panics, it is unknown how much of the
        // record the state has.
        applied.stuck = Some("the state machine panicked".into());
        if let Err(error) = applied.state.apply(record) {
            applied.stuck = Some(error.to_string().into());
            return self.check(applied);
        }
        applied.stuck = None;
        self.applied_lsn.store(record.lsn.next().get(), Ordering::Release);
        Ok(())
    }

    fn catch_up_in(&self, _turn: &Turn<'_>, end: Lsn) -> Result<(), StateError> {
        let mut applied = self.applied.write();
        self.check(&applied)?;
        if self.applied_lsn() >= end {
            return Ok(());
        }
        *self.task_reader.lock() = None;
        let mut records = self.log.iter(self.applied_lsn()..)?;
        while let Some(record) = records.next_record()? {
            self.apply(&mut applied, &record)?;
        }
        assert!(self.applied_lsn() >= end, "what was acknowledged can be read");
        self.applied_bytes.fetch_add(records.batch_bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Takes a checkpoint if it is due, in the thread for that if there is one.
    pub(super) fn checkpoint_if_due(&self) {
        match self.is_due() {
            true if self.log.shared().has_threads => self.signal.raise(),
            true => self.checkpoint_in_background(),
            false => {}
        }
    }

    fn is_due(&self) -> bool {
        let bytes = self.applied_bytes.load(Ordering::Relaxed);
        // None is due while one is taken.
        let schedule = self.schedule.try_lock();
        schedule.is_some_and(|schedule| schedule.due_in_ms(bytes, self.elapsed_ms()) == Some(0))
    }

    /// Takes a checkpoint whose failure no caller hears.
    fn checkpoint_in_background(&self) {
        let failure = self.checkpoint().err().map(|error| error.to_string());
        if failure.is_some() {
            let now_ms = self.elapsed_ms();
            self.schedule.lock().note(0, now_ms, now_ms, false);
        }
        *self.failure.lock() = failure;
    }

    /// Takes a checkpoint of everything applied. If the policy trims, also drops the segments that
    /// are no longer needed.
    pub(super) fn checkpoint(&self) -> Result<Lsn, StateError> {
        self.log.shared().check_process().map_err(ChangeError::Poisoned)?;
        let mut schedule = self.schedule.lock();
        let turn = self.take_turn();
        let applied = self.applied.read();
        self.check(&applied)?;
        let lsn = self.applied_lsn();
        let bytes = self.applied_bytes.load(Ordering::Relaxed);
        let mut held = Some((turn, applied));
        // The state follows from the records, so a checkpoint at this LSN is the same one.
        self.log.checkpoint_unless_taken(lsn, |out| {
            // Release the locks as soon as the state is saved, before the sync.
            let (_turn, applied) = held.take().expect("a checkpoint is saved once");
            self.is_at_work.store(true, Ordering::SeqCst);
            let save = || {
                let mut out = Strict::new(Saving { shared: self, out });
                let saved = applied.state.save(&mut out);
                out.end(saved)
            };
            // The checkpoint thread must survive a panic, and the next checkpoint may succeed.
            let saved = panic::catch_unwind(AssertUnwindSafe(save));
            self.is_at_work.store(false, Ordering::SeqCst);
            saved.unwrap_or_else(|_| Err(io::Error::other("the state machine panicked")))
        })?;
        drop(held);
        let now_ms = self.elapsed_ms();
        schedule.note(bytes, now_ms, now_ms, true);
        // The oldest checkpoint kept limits this. The checkpoint is taken even if this fails: the
        // next one trims again, and a failed disk refuses the next append.
        if self.trims {
            let _trimmed = self.log.trim(lsn);
        }
        Ok(lsn)
    }

    /// The checkpoint thread. It checks once more when the log is closed.
    pub(super) fn run(&self) {
        loop {
            let closes = self.closes_ms.load(Ordering::SeqCst) < u64::MAX;
            if self.is_due() {
                self.checkpoint_in_background();
            }
            if closes {
                return;
            }
            self.signal.wait_timeout(LOOK_INTERVAL);
            self.signal.take();
        }
    }
}

/// Records on their way to the disk and into the state of a [`StateLog`](crate::StateLog).
///
/// Wait with [`StateTicket::wait`], or `.await` it in any runtime. The records are durable and
/// applied afterwards. The ticket keeps the log open.
#[must_use = "the records are durable and applied only when the ticket says so"]
pub struct StateTicket<S> {
    shared: Arc<Shared<S>>,
    lsns: LsnRange,
    /// `None` once the records are durable.
    ticket: Option<Ticket>,
}

impl<S: StateMachine> StateTicket<S> {
    pub(super) fn new(shared: Arc<Shared<S>>, ticket: Ticket) -> StateTicket<S> {
        StateTicket { shared, lsns: ticket.lsns_if_durable(), ticket: Some(ticket) }
    }

    /// The LSNs of the records if they become durable.
    #[must_use]
    pub fn lsns_if_durable(&self) -> LsnRange {
        self.lsns.clone()
    }

    /// Waits until the records are durable and applied, and returns the LSN of the first one.
    ///
    /// # Errors
    /// As for [`StateLog::append`](crate::StateLog::append).
    pub fn wait(self) -> Result<Lsn, StateError> {
        if let Some(ticket) = self.ticket {
            ticket.wait()?;
        }
        self.shared.catch_up(self.lsns.end)?;
        self.shared.checkpoint_if_due();
        Ok(self.lsns.start)
    }
}

impl<S: StateMachine> Future for StateTicket<S> {
    type Output = Result<Lsn, StateError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(ticket) = &mut self.ticket {
            ready!(Pin::new(ticket).poll(context))?;
            self.ticket = None;
        }
        ready!(self.shared.poll_applied(self.lsns.end, context))?;
        self.shared.checkpoint_if_due();
        Poll::Ready(Ok(self.lsns.start))
    }
}

impl<S> std::fmt::Debug for StateTicket<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateTicket").field("lsns", &self.lsns).finish_non_exhaustive()
    }
}
