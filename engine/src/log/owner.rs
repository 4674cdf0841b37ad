//! Shuts down an open log: makes its records durable, stops its threads, and releases the
//! directory.
//!
//! This `Owner` is only the handle that closes the log. It is not one of the owners of jobs, such
//! as `SpaceManager`.
//!
//! All clones of a [`Log`](super::Log) share one [`Owner`]. The log shuts down at the first
//! `close`, or when the last clone is dropped. Tickets, readers and appenders do not keep a log
//! open.
//!
//! Threads: any. The shutdown runs only once.

use super::health::POLL_PAUSE;
use super::shared::LogShared;
use crate::events::event;
use crate::segment::Release;
use crate::sync::atomic::Ordering;
use crate::sync::thread::{self, JoinHandle};
use crate::sync::{Arc, Mutex, has_ended, pause};
use crate::{AppendError, IoFailure};

/// Shuts a log down when it is dropped.
#[derive(Debug)]
pub(super) struct Owner {
    shared: Arc<LogShared>,
    lifecycle: Mutex<Lifecycle>,
}

#[derive(Debug)]
enum Lifecycle {
    Open,
    /// Every later `close` returns this result.
    Closed(Result<(), AppendError>),
}

impl Owner {
    pub(super) fn new(shared: Arc<LogShared>) -> Owner {
        Owner { shared, lifecycle: Mutex::new(Lifecycle::Open) }
    }

    /// Shuts the log down. Later calls return the result of the first one.
    pub(super) fn shut_down(&self) -> Result<(), AppendError> {
        self.shared.health.check_process().map_err(AppendError::Poisoned)?;

        let mut lifecycle = self.lifecycle.lock();
        if let Lifecycle::Closed(result) = &*lifecycle {
            return result.clone();
        }
        let result = self.run_shutdown();
        match &result {
            Ok(()) => event!(INFO, self.shared.disk, "closed the log"),
            // This is the only report if the log was dropped instead of closed.
            Err(error) => event!(ERROR, self.shared.disk, "closing the log failed", error = error),
        }
        *lifecycle = Lifecycle::Closed(result.clone());
        result
    }

    /// Shuts the log down in a new thread. If that thread cannot start, the log is not closed, and
    /// the next open recovers it as after a crash.
    fn shut_down_in(&self, builder: thread::Builder) {
        let shared = Arc::clone(&self.shared);
        // A failed spawn drops the closure here. An owner inside it would retry without end.
        if let Err(error) = builder.spawn(move || drop(Owner::new(shared))) {
            let failure = IoFailure::new("start", "a thread", error);
            event!(ERROR, self.shared.disk, "closing the log failed", error = failure);
        }
    }

    /// Leaves the log to the parent of this forked process: waits for nothing, and writes nothing.
    fn abandon(&self) {
        // The threads do not exist in the child, and the files are shared with the parent. Leak the
        // state, so that its destructors never run.
        std::mem::forget(Arc::clone(&self.shared));

        // The parent keeps the lock on the directory through its own descriptors. Close the child's
        // copies, which would otherwise hold the lock after the parent has died.
        if let Some(mut lock) = self.shared.directory_lock.try_lock() {
            *lock = None;
        }
    }

    /// Syncs the records, stops the threads, stores what speeds up the next open, and unlocks the
    /// directory.
    fn run_shutdown(&self) -> Result<(), AppendError> {
        let shared = &*self.shared;
        let synced = self.close_for_appends();
        let joined = self.stop_threads();
        shared.reads.progress().notify();
        shared.space.end_standing_claims();

        // Another clone may be writing a checkpoint. Wait for it, because the directory must stay
        // locked until it is done.
        let checkpoint_lock = shared.checkpoints.lock_unless_stalled();
        // After a failure, the log writes nothing more.
        let result = match (synced, joined) {
            (Err(error), _) => Err(error),
            (Ok(()), Err(failure)) => Err(AppendError::Poisoned(failure)),
            (Ok(()), Ok(())) => shared.finish_maintenance().map_err(AppendError::Poisoned),
        };
        shared.reads.segments().cache().release(Release::Forever);
        // If that wait failed, a checkpoint may still be writing, so the directory stays locked.
        if checkpoint_lock.is_ok() {
            shared.unlock_directory();
        }
        result
    }

    /// Makes all appended records durable, and rejects further appends.
    fn close_for_appends(&self) -> Result<(), AppendError> {
        self.shared.state.lock().writer.handle_closing();
        let first_sync = self.shared.sync_at_close();
        self.shared.state.lock().closed = true;
        // Sync again: other threads may have appended before `closed` was set, and the commit
        // thread, which would write their records, is about to exit.
        let second_sync = self.shared.sync_at_close();
        first_sync.and(second_sync)
    }

    /// Asks all threads to exit, and waits for them unless the disk stalls.
    fn stop_threads(&self) -> Result<(), IoFailure> {
        self.shared.threads.stop();
        self.shared.background_jobs.wake();

        let requested_ms = self.shared.disk.running_ms();
        self.shared.stop_workers(requested_ms)?;
        // Maintenance has ended, so no further scrub thread starts.
        let scrub_thread = self.shared.background_jobs.take_thread();
        scrub_thread.map_or(Ok(()), |thread| {
            self.shared.join_with_stall_timeout(thread, requested_ms, || false)
        })
    }

    /// Whether the caller is one of the threads that the shutdown waits for.
    fn is_on_log_thread(&self) -> bool {
        self.shared.workers().iter().any(|worker| worker.is_running_here())
            || self.shared.background_jobs.is_current_thread()
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if !self.shared.process.is_current() {
            return self.abandon();
        }

        if self.is_on_log_thread() {
            // The last clone was dropped by a waker that runs on one of the log's own threads. A
            // thread cannot join itself, so a new thread performs the shutdown.
            return self.shut_down_in(thread::Builder::new().name("cairnlog-end".to_owned()));
        }

        // `drop` cannot report errors; `close` does.
        let _ = self.shut_down();
    }
}

impl LogShared {
    /// Joins a thread that was asked to exit at `requested_ms`. If the disk does not respond, or
    /// `should_detach` returns true, the thread is detached: it keeps the shared state alive,
    /// including the lock on the directory.
    pub(crate) fn join_with_stall_timeout(
        &self,
        thread: JoinHandle<()>,
        requested_ms: u64,
        should_detach: impl Fn() -> bool,
    ) -> Result<(), IoFailure> {
        while self.health.stall_check_interval().is_some() && !has_ended(&thread) {
            if should_detach() {
                return Ok(());
            }
            self.check_wait_for_thread(requested_ms)?;
            pause(POLL_PAUSE);
        }

        // A panic was already reported, and has poisoned or closed the log.
        let _ = thread.join();
        Ok(())
    }

    /// Fails if the disk has stalled, so that a thread that was asked to exit at `requested_ms` may
    /// never do so.
    pub(super) fn check_wait_for_thread(&self, requested_ms: u64) -> Result<(), IoFailure> {
        if self.health.is_stalled() {
            return self.health.check();
        }
        let maintenance_response_ms = self.health.maintenance_response_ms().load(Ordering::Relaxed);
        self.health.check_stall_deadline(requested_ms.max(maintenance_response_ms))?;
        Ok(())
    }

    /// Releases the lock on the directory. In a poisoned log, an appending thread may still be
    /// inside a write, which must not reach a log that has been reopened. In that case the lock is
    /// kept until the last reference to the shared state is dropped. (The commit thread has ended,
    /// and its queue has waited for its writes.)
    fn unlock_directory(&self) {
        let has_driver = self.state.lock().has_driver();
        if !has_driver && !self.health.is_stalled() {
            // Another log may be taking space from the reserve for an election.
            drop(self.space.lock_reserve());
            *self.directory_lock.lock() = None;
        }
    }
}

#[cfg(all(test, not(shuttle), target_os = "linux", target_pointer_width = "64"))]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::{Config, Log};

    #[test]
    fn a_failed_spawn_drops_no_owner_in_the_calling_thread() {
        let config = Config::with_segment_bytes(64 << 10);
        let (log, _) = Log::open_on(Arc::new(SimDisk::new(1)), config).unwrap();
        // No address space is large enough for this stack.
        log.owner.shut_down_in(thread::Builder::new().stack_size(1 << 60));
        log.append(b"still open").unwrap();
    }
}
