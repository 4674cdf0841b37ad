//! Ends an open log: makes its records durable, stops its threads, and releases the directory.
//!
//! All clones of a [`Log`](super::Log) share one [`Owner`]. The first `close` ends the log, or else
//! the drop of the last clone. Tickets, readers and appenders do not keep a log open.
//!
//! Threads: any; the log ends once.

use super::shared::{LOOK_PAUSE, LogShared, WritingThread};
use crate::sync::atomic::Ordering;
use crate::sync::thread::{self, JoinHandle};
use crate::sync::{Arc, Mutex, has_ended, pause};
use crate::{AppendError, IoFailure};

/// The threads of a log, until it ends.
#[derive(Debug)]
pub(super) struct Owner {
    shared: Arc<LogShared>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// The result of the end.
    ended: Mutex<Option<Result<(), AppendError>>>,
}

impl Owner {
    pub(super) fn new(shared: Arc<LogShared>) -> Owner {
        Owner { shared, threads: Mutex::default(), ended: Mutex::default() }
    }

    /// Starts a thread of the log, which is joined when the log ends.
    pub(super) fn start(
        &self,
        name: &str,
        run: impl FnOnce(&LogShared) + Send + 'static,
    ) -> Result<(), IoFailure> {
        let shared = Arc::clone(&self.shared);
        let started = thread::Builder::new().name(name.to_owned()).spawn(move || run(&shared));
        let started = started.map_err(|error| IoFailure::new("start", "a thread", error))?;
        self.threads.lock().push(started);
        Ok(())
    }

    /// Ends the log, or returns how it has ended.
    pub(super) fn end(&self) -> Result<(), AppendError> {
        self.shared.check_process().map_err(AppendError::Poisoned)?;
        self.ended.lock().get_or_insert_with(|| self.finish()).clone()
    }

    /// Leaves the log to the parent of this forked process: waits for nothing, and writes nothing.
    fn abandon(&self) {
        // The threads do not exist here, and the write queue is shared with the parent.
        if let Some(mut threads) = self.threads.try_lock() {
            std::mem::forget(std::mem::take(&mut *threads));
        }
        std::mem::forget(Arc::clone(&self.shared));
        // The parent keeps the lock on the directory through its own descriptors. Those of this
        // process would keep it after the parent has closed the log.
        if let Some(mut lock) = self.shared.lock.try_lock() {
            *lock = None;
        }
    }

    fn finish(&self) -> Result<(), AppendError> {
        self.shared.lock_state().writer.handle_closing();
        let synced = self.shared.sync_at_close();
        self.shared.lock_state().closed = true;
        // Other threads may have appended in between, and the thread that writes for them is about
        // to end.
        let synced = synced.and(self.shared.sync_at_close());
        self.shared.threads.stop();
        self.shared.scrub.signal.raise();
        self.shared.commit_waker.wake();
        let asked_ms = self.shared.disk.running_ms();
        let mut threads = std::mem::take(&mut *self.threads.lock()).into_iter();
        let joined =
            threads.try_for_each(|thread| self.shared.join_in_time(thread, asked_ms, || false));
        self.shared.progress.notify();
        // Another clone may be taking a checkpoint.
        let checkpoint = self
            .shared
            .lock_in_time(&self.shared.checkpoints.turn, &self.shared.watch.maintained_ms);
        // A poisoned log writes nothing more.
        let finish = || joined.and_then(|()| self.shared.finish_maintenance());
        let ended = synced.and_then(|()| finish().map_err(AppendError::Poisoned));
        if checkpoint.is_ok() {
            self.shared.unlock_directory();
        }
        ended
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if !self.shared.process.is_current() {
            return self.abandon();
        }
        let here = thread::current().id();
        let is_own = self.threads.lock().iter().any(|thread| thread.thread().id() == here);
        if is_own {
            // A waker that this thread called had the last clone. The thread cannot wait for its
            // own end.
            let rest = Owner::new(Arc::clone(&self.shared));
            *rest.threads.lock() = std::mem::take(&mut *self.threads.lock());
            let ending = thread::Builder::new().name("cairnlog-end".to_owned());
            let _ = ending.spawn(move || drop(rest));
            return;
        }
        // `drop` cannot report errors; `close` does.
        let _ = self.end();
    }
}

impl LogShared {
    /// Joins a thread that was told to end. If the disk does not answer, or `is_left` returns true,
    /// the thread is left alone: it keeps what it uses, including the lock on the directory.
    pub(crate) fn join_in_time(
        &self,
        thread: JoinHandle<()>,
        asked_ms: u64,
        is_left: impl Fn() -> bool,
    ) -> Result<(), IoFailure> {
        while self.stall_interval().is_some() && !has_ended(&thread) {
            if is_left() {
                return Ok(());
            }
            if self.watch.is_stalled.load(Ordering::SeqCst) {
                return self.check_health();
            }
            let maintained_ms = self.watch.maintained_ms.load(Ordering::Relaxed);
            self.check_silence(asked_ms.max(maintained_ms))?;
            pause(LOOK_PAUSE);
        }
        // A panic was already reported, and has poisoned or closed the log.
        let _ = thread.join();
        Ok(())
    }

    /// Releases the lock on the directory. In a poisoned log, an appending thread may still be
    /// inside a write, which must not land in a log that was opened again: the lock is then
    /// released with the last user of the log. (The commit thread has ended, and its queue has
    /// waited for its writes.)
    fn unlock_directory(&self) {
        let driver = self.lock_state().driver;
        if driver == WritingThread::None && !self.watch.is_stalled.load(Ordering::SeqCst) {
            *self.lock.lock() = None;
        }
    }
}
