//! [`Commit`], the completion handle of a batch. Threads and async tasks wait on it until the batch
//! *ends*, that is, until it is durable on the local disk or has failed. It is unrelated to a Raft
//! commit.
//!
//! In group commit, one of the waiting threads performs the write, so a waiter can also be woken
//! with a request to write. `writer` decides when a batch is durable, and `committer` decides which
//! thread writes it.
//!
//! Invariants
//!  COMMIT-1. `DURABLE` and `FAILED` are final. Asserted in `finish`.
//!  COMMIT-2. A waiter is woken only when its own batch ends, or to write that batch. The waiter
//!            acquires no lock after its batch has ended.
//!  COMMIT-3. A failure is stored before the state becomes `FAILED`.

use std::task::{Context, Poll, Waker};

use crate::sync::atomic::Ordering;
use crate::sync::{Futex, Mutex, OnceLock};

use crate::AppendError;

// The values of `Commit::state`. They are numbers because the state is a futex word.

/// Pending, and no thread waits, so `finish` skips the futex call (about 1 µs).
const PENDING: u32 = 0;
const DURABLE: u32 = 1;
const FAILED: u32 = 2;
/// Pending, and one of the waiting threads is asked to write the batch.
const WRITE_REQUESTED: u32 = 3;
/// Pending, and threads may be asleep.
const AWAITED: u32 = 4;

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
    /// The thread should write the batch; see [`Commit::claim_write_request`].
    BecomeWriter,
}

impl Commit {
    /// The result of the batch, or `None` while it is pending.
    pub(crate) fn try_result(&self) -> Option<Result<(), AppendError>> {
        match self.state.load(Ordering::Acquire) {
            DURABLE => Some(Ok(())),
            FAILED => Some(Err(self.failure.get().expect("COMMIT-3: failure is set").clone())),
            _ => None,
        }
    }

    /// The time in the header of the batch; `None` while the batch still accepts records, and for a
    /// batch received from another replica.
    pub(crate) fn time_ms(&self) -> Option<u64> {
        self.time_ms.get().copied()
    }

    pub(super) fn set_time_ms(&self, time_ms: u64) {
        // A batch is closed once, so the cell is empty.
        let _ = self.time_ms.set(time_ms);
    }

    /// Whether [`Commit::wait`] would block now.
    pub(crate) fn would_block(&self) -> bool {
        matches!(self.state.load(Ordering::Acquire), PENDING | AWAITED)
    }

    /// Blocks until the batch ends or a waiting thread is asked to write it.
    pub(crate) fn wait(&self) -> Wake {
        loop {
            if let Some(result) = self.try_result() {
                return Wake::Ended(result);
            }
            match self.state.load(Ordering::Acquire) {
                WRITE_REQUESTED => return Wake::BecomeWriter,
                PENDING => {
                    // If another thread changes the state first, the next iteration sees the new
                    // state.
                    self.try_transition(PENDING, AWAITED);
                }
                _ => {
                    // Returns at once if the state is no longer `AWAITED`.
                    self.state.wait(AWAITED, None);
                }
            }
        }
    }

    /// Asks one waiting thread to write the batch. Has no effect after the batch has ended.
    pub(crate) fn request_write(&self) {
        // `PENDING` is tried first: between the two attempts, a waiter may change the state from
        // `PENDING` to `AWAITED`, but never the reverse.
        if self.try_transition(PENDING, WRITE_REQUESTED)
            || self.try_transition(AWAITED, WRITE_REQUESTED)
        {
            self.state.wake_one();
        }
    }

    /// Claims the request to write, so that only one waiter acts on it. A thread that got
    /// [`Wake::BecomeWriter`] calls this first, then checks whether there is still something to
    /// write. Returns false if another thread has claimed the request, or the batch has ended.
    pub(crate) fn claim_write_request(&self) -> bool {
        // The state must not return to `PENDING`: other threads may be asleep, and `finish` would
        // not wake them.
        self.try_transition(WRITE_REQUESTED, AWAITED)
    }

    /// Sets the state to `to` if it is `from`. Returns whether the state changed.
    fn try_transition(&self, from: u32, to: u32) -> bool {
        self.state.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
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

    /// Returns the result to a task, or registers the task to be woken when the batch ends.
    pub(crate) fn poll(&self, context: &Context<'_>) -> Poll<Result<(), AppendError>> {
        if let Some(result) = self.try_result() {
            return Poll::Ready(result);
        }

        let mut tasks = self.tasks.lock();
        if !tasks.iter().any(|task| task.will_wake(context.waker())) {
            tasks.push(context.waker().clone());
        }
        drop(tasks);

        // The batch may have ended before the task was added to the list.
        self.try_result().map_or(Poll::Pending, Poll::Ready)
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
        commit.request_write();
        assert!(matches!(commit.wait(), Wake::BecomeWriter));
        assert!(commit.claim_write_request());
        assert!(!commit.claim_write_request());
        commit.finish(Ok(()));
        commit.request_write();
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
