//! The commit thread: writes the batches of non-blocking appends, for which no caller waits. It
//! keeps several writes in flight.
//!
//! The thread loops: it submits batches to a [`WriteQueue`] and collects the completions. If
//! background threads are disabled, the caller that waits for a ticket runs this loop instead. The
//! module `committer` chooses the driver, the one thread that hands writes to the disk. The
//! invariants listed there also apply here.
//!
//! The thread and its queue exist only while the log needs them (see `worker`). The kernel cancels
//! the io_uring requests of a thread that exits, so the thread drops its queue first, which waits
//! for the writes in flight.
//!
//! Threads: one thread at a time runs the loop.

use std::io;

use super::committer::DISK_FULL_PAUSE;
use super::shared::LogShared;
use super::state::{Driver, State, StateGuard};
use super::worker::{Host, Worker};
use crate::disk::{BlockingQueue, Completion, Write, WriteQueue};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Arc, Instant};
use crate::wal::commit::Commit;
use crate::wal::finished_commits::FinishedCommits;
use crate::wal::steps::Poll;
use crate::{AppendError, IoFailure};

/// A second write starts while the first is in flight if this many bytes are pending. Each further
/// write needs twice as many, because a busy disk gains more from fewer syncs than from more
/// writes.
pub(super) const PIPELINE_BYTES: usize = 64 << 10;
/// `PIPELINE_BYTES` doubles at most this often: to 1 MiB, the default size of a batch.
const DOUBLINGS_MAX: usize = 4;

/// Wakes the commit thread from its wait for completions, or starts it.
pub(crate) struct CommitWaker {
    pub(super) worker: Arc<Worker>,
    /// Set under `LogShared::state` before the thread waits or exits, so that no wake-up is lost.
    is_sleeping: AtomicBool,
}

impl Default for CommitWaker {
    fn default() -> CommitWaker {
        CommitWaker { worker: Arc::default(), is_sleeping: AtomicBool::new(true) }
    }
}

impl CommitWaker {
    /// Wakes the thread if it sleeps. The plain load comes first because an unconditional swap
    /// would make appending threads contend for the cache line.
    pub(crate) fn wake_if_sleeping(&self) {
        if self.is_sleeping.load(Ordering::SeqCst) && self.is_sleeping.swap(false, Ordering::SeqCst)
        {
            self.worker.wake();
        }
    }
}

/// How a wait of the commit thread has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Waited {
    /// A write has completed, or the thread was woken, so it runs `run_round` again.
    RoundDue,
    /// Nothing is in flight, and the thread was not needed for a while.
    InVain,
}

/// Whether the commit thread must be woken to write the pending batches.
pub(crate) fn should_wake_commit_thread(state: &State) -> bool {
    match state.driver {
        Driver::None => state.writer.has_pending(),
        Driver::CommitThread => state.writer.pending_bytes() >= state.next_write_bytes,
        // That appender checks for more batches after its write.
        Driver::Appender => false,
    }
}

impl LogShared {
    /// Writes pending batches: in a loop if the worker has its own thread, and otherwise only one,
    /// so that the thread which all logs share is not held up.
    pub(super) fn serve_commits(&self, host: Host) {
        match host {
            Host::OwnThread => self.run_commit_thread(),
            Host::SharedThread => self.write_one_batch(),
        }
    }

    /// Stands in for a commit thread that could not be started. If more batches are pending, the
    /// end of the write wakes the worker again (COMMITTER-2).
    fn write_one_batch(&self) {
        let state = self.state.lock();
        self.commit_waker.is_sleeping.store(true, Ordering::SeqCst);
        if !state.has_driver() && state.writer.has_pending() && !state.writer.is_poisoned() {
            self.drive_once(state);
        }
    }

    /// The commit thread. Runs until nothing is pending, and the log stops or stays quiet.
    fn run_commit_thread(&self) {
        // Blocking calls give the same guarantees, and need no descriptors.
        let mut queue =
            self.disk.write_queue().unwrap_or_else(|_| Box::new(BlockingQueue::default()));
        // A panic must poison the log before the drop of the queue waits for the disk.
        let _guard = self.health.poison_on_panic();
        self.commit_waker.worker.set_waker(queue.waker());
        let mut completions = Vec::new();
        loop {
            self.commit_waker.worker.take();
            // Read before the round, so that a last round runs after the request to stop.
            let is_stopping = self.threads.is_stopping();
            let is_driving = self.run_round(&mut *queue, &mut completions);
            if is_stopping && !is_driving {
                return;
            }

            let waited = if is_driving {
                queue.wait(&mut completions, None).map(|()| Waited::RoundDue)
            } else {
                self.wait_for_batches(&mut *queue, &mut completions)
            };
            if !completions.is_empty() {
                self.health.reset_append_stall_timer();
            }
            match waited {
                Ok(Waited::RoundDue) => {
                    self.commit_waker.is_sleeping.store(false, Ordering::SeqCst)
                }
                Ok(Waited::InVain) => return,
                Err(error) => {
                    return self.health.fail(IoFailure::new("wait for", "the write queue", error));
                }
            }
        }
    }

    /// Waits while this thread is not the driver. Only a poisoned log has completions then.
    fn wait_for_batches(
        &self,
        queue: &mut dyn WriteQueue,
        completions: &mut Vec<Completion>,
    ) -> io::Result<Waited> {
        let linger = *self.threads.linger.lock();
        let started_at = Instant::now();
        loop {
            let timeout = linger.map(|linger| linger.saturating_sub(started_at.elapsed()));
            if timeout.is_some_and(|timeout| timeout.is_zero()) {
                return Ok(Waited::InVain);
            }
            queue.wait(completions, timeout)?;
            if self.commit_waker.worker.is_woken() || !completions.is_empty() {
                return Ok(Waited::RoundDue);
            }
        }
    }

    /// Runs the loop in the thread that waits for a ticket, for a log without threads. Returns when
    /// nothing is pending, so that the next appending thread can become the driver.
    pub(super) fn drive_inline(&self, commit: &Commit) -> Result<(), AppendError> {
        let mut inline = self.inline_queue.lock();
        let queue = inline.as_mut().expect("a log without threads has an inline queue");

        let mut completions = Vec::new();
        while self.run_round(&mut **queue, &mut completions) {
            if let Err(error) = queue.wait(&mut completions, None) {
                // No early return: `fail` poisons the log, so the next round gives up the driver
                // role and ends the loop.
                self.health.fail(IoFailure::new("wait for", "the write queue", error));
            }
        }

        self.run_maintenance();
        commit.try_result().expect("no write is pending, so the commit has a result")
    }

    /// Handles completed writes, and submits new ones. Returns whether this thread is still the
    /// driver, which means that writes are in flight. The caller waits for completions next.
    fn run_round(&self, queue: &mut dyn WriteQueue, completions: &mut Vec<Completion>) -> bool {
        let mut finished = FinishedCommits::new(&self.replication_buffer, &*self.disk);
        let mut state = self.state.lock();
        for completion in completions.drain(..) {
            self.complete(&mut state, completion, &mut finished);
        }

        state = self.drive_queue(state, queue, &mut finished);

        let is_driving = state.driver == Driver::CommitThread;
        // Only the commit thread clears this flag after its wait. `drive_inline` leaves it set,
        // which is harmless because there is no commit thread to wake.
        self.commit_waker.is_sleeping.store(true, Ordering::SeqCst);
        drop(state);
        finished.notify_waiters();
        is_driving
    }

    /// Submits pending batches until the queue is full, unless another thread is the driver.
    fn drive_queue<'a>(
        &'a self,
        mut state: StateGuard<'a>,
        queue: &mut dyn WriteQueue,
        finished: &mut FinishedCommits<'_>,
    ) -> StateGuard<'a> {
        if !state.has_driver() && state.writer.has_pending() {
            self.start_driving(&mut state, Driver::CommitThread);
        }

        while state.driver == Driver::CommitThread {
            let in_flight = state.writer.writes_in_flight();
            if in_flight >= queue.depth() {
                state.next_write_bytes = usize::MAX;
                break;
            }
            state.next_write_bytes =
                PIPELINE_BYTES << in_flight.saturating_sub(1).min(DOUBLINGS_MAX);
            // A small open batch keeps filling while the disk is busy.
            let is_write_due = in_flight == 0
                || state.writer.has_ready()
                || state.writer.pending_bytes() >= state.next_write_bytes;
            if !is_write_due {
                break;
            }

            state = match state.writer.poll_write(self.clock.now_ms()) {
                Poll::Write(write) => self.submit_write(state, queue, write, finished),
                // Preparing a segment, or waiting for the zeros that maintenance writes ahead of
                // the appends, blocks this thread. So acknowledge the writes in flight first.
                Poll::NeedSegment | Poll::AwaitZeros if state.writer.writes_in_flight() > 0 => {
                    break;
                }
                Poll::AwaitZeros => self.wait_for_zeros(state, finished),
                Poll::NeedSegment => self.prepare_segment_or_fail_appends(state, finished),
                Poll::Nothing => break,
            };
        }

        let is_idle = state.writer.writes_in_flight() == 0 && !state.writer.has_pending();
        if state.driver == Driver::CommitThread && (is_idle || state.writer.is_poisoned()) {
            state.driver = Driver::None;
        }
        state
    }

    /// Submits a write to the queue. The lock is released meanwhile.
    fn submit_write<'a>(
        &'a self,
        state: StateGuard<'a>,
        queue: &mut dyn WriteQueue,
        write: Write,
        finished: &mut FinishedCommits<'_>,
    ) -> StateGuard<'a> {
        let is_retry = state.writer.is_blocked_by_full_disk();
        self.unlock_and_notify_replication(state);
        // Notify the waiters of completed batches before blocking on the disk (COMMITTER-3).
        if queue.submit_waits() || is_retry {
            finished.notify_waiters();
        }
        if is_retry {
            self.disk.pause(DISK_FULL_PAUSE);
        }

        let id = write.id;
        self.health.reset_append_stall_timer();
        let submitted = queue.submit(write);

        let mut state = self.state.lock();
        if let Err(error) = submitted {
            self.complete(&mut state, Completion { id, result: Err(error) }, finished);
        }
        state
    }
}
