//! The outcome of a batch: threads and tasks wait for it at one futex word.
//!
//! Does not decide when a batch is durable (`writer`), nor which thread writes it (`committer`).
//!
//! Invariants
//!  C1. `DURABLE` and `FAILED` are final.                           asserted in `finish`
//!  C2. A waiter is woken only when its own batch ends, or to write it. It takes no lock after its
//!      batch has ended.
//!  C3. A failure is stored before the state becomes `FAILED`.

use std::task::{Context, Poll, Waker};

use super::replication_buffer::{LogEvent, ReplicationBuffer};
use crate::sync::atomic::Ordering;
use crate::sync::{Arc, Futex, Mutex, OnceLock};
use crate::wal::progress::PendingWakers;
use crate::{AppendError, IoFailure};

/// No thread waits for this batch, so `finish` skips the futex call (about 1 µs).
const PENDING: u32 = 0;
const DURABLE: u32 = 1;
const FAILED: u32 = 2;
/// Pending; one of the waiting threads is asked to write the batch.
const LEAD: u32 = 3;
/// Pending; threads may be asleep.
const WAITED: u32 = 4;

/// The outcome of one batch. Any number of threads and tasks can wait for it.
#[derive(Debug, Default)]
pub(crate) struct Commit {
    state: Futex,
    failure: OnceLock<AppendError>,
    /// The time in the header of the batch. It is set when the writer closes the batch.
    time_ms: OnceLock<u64>,
    tasks: Mutex<Vec<Waker>>,
}

/// Why a wait ended.
#[derive(Debug)]
pub(crate) enum Wake {
    /// The batch ended with this result.
    Ended(Result<(), AppendError>),
    /// The thread should write the batch; see [`Commit::accept_write`].
    BecomeWriter,
}

impl Commit {
    /// The result of the batch, or `None` while it is pending.
    pub(crate) fn ended(&self) -> Option<Result<(), AppendError>> {
        match self.state.load(Ordering::Acquire) {
            DURABLE => Some(Ok(())),
            FAILED => Some(Err(self.failure.get().expect("stored before the state").clone())),
            _ => None,
        }
    }

    /// The time in the header of the batch; `None` unless this log has closed it as a leader.
    pub(crate) fn time_ms(&self) -> Option<u64> {
        self.time_ms.get().copied()
    }

    pub(super) fn set_time_ms(&self, time_ms: u64) {
        // A batch is closed once, so the cell is empty.
        let _ = self.time_ms.set(time_ms);
    }

    /// Blocks until the batch ends or a waiting thread is asked to write it.
    pub(crate) fn wait(&self) -> Wake {
        loop {
            if let Some(ended) = self.ended() {
                return Wake::Ended(ended);
            }
            match self.state.load(Ordering::Acquire) {
                LEAD => return Wake::BecomeWriter,
                PENDING => drop(self.change(PENDING, WAITED)),
                _ => drop(self.state.wait(WAITED, None)),
            }
        }
    }

    /// Asks one waiting thread to write the batch. Has no effect after the batch has ended.
    pub(crate) fn ask_to_write(&self) {
        // In this order, because the state never goes back to `PENDING`.
        if self.change(PENDING, LEAD).is_ok() || self.change(WAITED, LEAD).is_ok() {
            self.state.wake_one();
        }
    }

    /// Withdraws the request to write. The thread that was asked calls this first, then checks
    /// whether there is still something to write. Returns false if another thread was faster or the
    /// batch has ended.
    pub(crate) fn accept_write(&self) -> bool {
        // Other threads may be asleep.
        self.change(LEAD, WAITED).is_ok()
    }

    fn change(&self, from: u32, to: u32) -> Result<u32, u32> {
        self.state.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire)
    }

    /// Ends the batch and wakes all waiting threads and tasks.
    pub(crate) fn finish(&self, result: Result<(), AppendError>) {
        let state = match result {
            Ok(()) => DURABLE,
            Err(error) => {
                // A batch ends once, so the cell is empty.
                let _ = self.failure.set(error);
                FAILED
            }
        };
        let before = self.state.swap(state, Ordering::AcqRel);
        assert!(before != DURABLE && before != FAILED, "a batch ends once");
        if before != PENDING {
            self.state.wake_all();
        }
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            task.wake();
        }
    }

    /// Checks for the end on behalf of a task, and wakes the task when it comes.
    pub(crate) fn poll(&self, context: &Context<'_>) -> Poll<Result<(), AppendError>> {
        if let Some(ended) = self.ended() {
            return Poll::Ready(ended);
        }
        let mut tasks = self.tasks.lock();
        if !tasks.iter().any(|task| task.will_wake(context.waker())) {
            tasks.push(context.waker().clone());
        }
        drop(tasks);
        // The batch may have ended before the task was added to the list.
        self.ended().map_or(Poll::Pending, Poll::Ready)
    }
}

/// Batches that ended while the lock was held. They are finished after its release, at the latest
/// when this value is dropped: if the writing thread panics, no thread waits forever.
pub(crate) struct FinishedCommits<'a> {
    feed: &'a ReplicationBuffer,
    commits: Vec<(Arc<Commit>, Result<(), AppendError>)>,
    /// The event for readers of the replication buffer, sent after the commits are finished.
    news: Option<LogEvent>,
    woken: PendingWakers,
}

impl<'a> FinishedCommits<'a> {
    pub(crate) fn new(feed: &'a ReplicationBuffer) -> FinishedCommits<'a> {
        FinishedCommits { feed, commits: Vec::new(), news: None, woken: PendingWakers::default() }
    }

    pub(crate) fn add(&mut self, commit: Arc<Commit>, result: Result<(), AppendError>) {
        self.commits.push((commit, result));
        self.tell(LogEvent::Settled);
    }

    /// Sets the event that follows the commits. A failure replaces any other event.
    pub(crate) fn tell(&mut self, news: LogEvent) {
        if self.news != Some(LogEvent::Failed) {
            self.news = Some(news);
        }
    }

    /// Adds tasks to wake after the commits.
    pub(crate) fn wake(&mut self, woken: PendingWakers) {
        self.woken.join(woken);
    }

    pub(crate) fn has(&self, commit: &Arc<Commit>) -> bool {
        self.commits.iter().any(|(ended, _)| Arc::ptr_eq(ended, commit))
    }

    /// Finishes the commits, then sends the event and wakes the tasks. Called before the next disk
    /// operation, which may never return: waiting threads must not depend on it.
    pub(crate) fn finish(&mut self) {
        for (commit, result) in self.commits.drain(..) {
            commit.finish(result);
        }
        if let Some(news) = self.news.take() {
            self.feed.tell(news);
        }
        drop(std::mem::take(&mut self.woken));
    }
}

impl Drop for FinishedCommits<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The batch may not have been written: replace the result that was about to be
            // reported.
            let error = std::io::Error::other("a thread of the log panicked");
            let failure = IoFailure::new("end", "a batch", error);
            for (_, result) in &mut self.commits {
                *result = Err(AppendError::Poisoned(failure.clone()));
            }
        }
        self.finish();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;
    use std::task::Wake as TaskWake;

    #[test]
    fn everybody_hears_the_end() {
        let commit = Arc::new(Commit::default());
        let waiters: Vec<_> = (0..4)
            .map(|_| {
                let commit = Arc::clone(&commit);
                std::thread::spawn(move || commit.wait())
            })
            .collect();
        commit.finish(Err(AppendError::Closed));
        for waiter in waiters {
            let wake = waiter.join().unwrap();
            assert!(matches!(wake, Wake::Ended(Err(AppendError::Closed))));
        }
    }

    #[test]
    fn one_is_asked_to_lead() {
        let commit = Arc::new(Commit::default());
        commit.ask_to_write();
        assert!(matches!(commit.wait(), Wake::BecomeWriter));
        assert!(commit.accept_write());
        assert!(!commit.accept_write());
        commit.finish(Ok(()));
        commit.ask_to_write();
        assert!(matches!(commit.wait(), Wake::Ended(Ok(()))));
    }

    struct Flag(AtomicBool);

    impl TaskWake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    #[test]
    fn a_task_is_woken() {
        let commit = Commit::default();
        let flag = Arc::new(Flag(AtomicBool::new(false)));
        let waker = Waker::from(Arc::clone(&flag));
        let context = Context::from_waker(&waker);
        assert!(commit.poll(&context).is_pending());
        commit.finish(Ok(()));
        assert!(flag.0.load(Ordering::SeqCst));
        assert!(commit.poll(&context).is_ready());
    }
}
