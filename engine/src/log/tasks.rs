//! Keeps async callers from blocking their executor: worker threads do their disk I/O, and calls
//! that complete immediately yield periodically.
//!
//! Threads: at most [`WORKERS_MAX`] for each log, and one for a close. They start on demand, and
//! exit when they are idle. A log without threads has none: the caller does the work.

use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::task::{Context, Poll};
use std::time::Duration;

use super::shared::LogShared;
use crate::sync::atomic::{AtomicU32, Ordering};
use crate::sync::{Arc, Condvar, Mutex, thread};
use crate::wal::commit::Commit;

/// A task yields after this many calls that completed immediately. Tokio has the same budget.
pub(crate) const READY_IN_A_ROW_MAX: u32 = 128;
/// Number of threads that may use the disk for the tasks of one log.
const WORKERS_MAX: usize = 4;
/// A worker exits after this time without a job.
const WORKER_IDLE_MAX: Duration = Duration::from_millis(100);

/// A job's return value, or its panic payload.
type JobResult<T> = Result<T, Box<dyn Any + Send>>;
type Job = Box<dyn FnOnce() + Send>;

/// The state of a log that serves its async callers.
#[derive(Default)]
pub(crate) struct Tasks {
    workers: Arc<Workers>,
    /// Number of async calls. The counter is per log and not per thread, so that simulations are
    /// repeatable.
    calls: AtomicU32,
    /// Set while a thread waits for capacity on behalf of tasks. The tasks wait on this `Commit`,
    /// which is used as a one-shot completion signal.
    pub(super) capacity_wait: Mutex<Option<Arc<Commit>>>,
}

#[derive(Default)]
struct Workers {
    queue: Mutex<Queue>,
    has_job: Condvar,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    workers: usize,
    idle_workers: usize,
}

impl Workers {
    /// Queues a job, and starts a worker for it if all workers are busy.
    fn add(self: &Arc<Self>, job: Job) {
        let mut queue = self.queue.lock();
        if queue.jobs.len() >= queue.idle_workers && queue.workers < WORKERS_MAX {
            let workers = Arc::clone(self);
            let builder = thread::Builder::new().name("cairnlog-task".to_owned());
            match builder.spawn(move || workers.work()) {
                Ok(_) => queue.workers += 1,
                // No new thread could be started, but an existing worker will run the job.
                Err(_) if queue.workers > 0 => {}
                Err(_) => {
                    // Blocking the executor is better than failing a read of a healthy log.
                    drop(queue);
                    return job();
                }
            }
        }

        queue.jobs.push_back(job);
        drop(queue);
        self.has_job.notify_one();
    }

    fn work(&self) {
        while let Some(job) = self.next_job() {
            // A job reports its own panic. If a waker panics, the other jobs must still run.
            let _ = catch_unwind(AssertUnwindSafe(job));
        }
    }

    /// Waits for a job. Returns `None` if the worker should exit, and removes it from the worker
    /// count.
    fn next_job(&self) -> Option<Job> {
        let mut queue = self.queue.lock();
        if queue.jobs.is_empty() {
            queue.idle_workers += 1;
            self.has_job.wait_for(&mut queue, WORKER_IDLE_MAX);
            queue.idle_workers -= 1;
        }

        let job = queue.jobs.pop_front();
        if job.is_none() {
            queue.workers -= 1;
        }
        job
    }
}

/// A handle to a job on a worker thread. The job continues if the handle is dropped.
pub(crate) struct Offloaded<T> {
    /// Used as a one-shot completion signal. It has nothing to do with a batch.
    done: Arc<Commit>,
    /// Set before `done` is signalled.
    result: Arc<Mutex<Option<JobResult<T>>>>,
}

impl<T> Offloaded<T> {
    /// Polls for the result, which can be taken only once. Every task that has polled is woken when
    /// the work is done.
    pub(crate) fn poll(&self, context: &Context<'_>) -> Poll<T> {
        self.done.poll(context).map(|_| self.take())
    }

    /// Waits until the work is done, without taking its result.
    pub(crate) async fn until_done(&self) {
        let _ = poll_fn(|context| self.done.poll(context)).await;
    }

    /// Blocks until the work is done, without taking its result.
    pub(crate) fn block_until_done(&self) {
        self.done.wait();
    }

    /// Waits until the work is done, and returns its result.
    pub(crate) async fn finish(&self) -> T {
        poll_fn(|context| self.poll(context)).await
    }

    /// Blocks until the work is done, and returns its result.
    pub(crate) fn wait(&self) -> T {
        self.block_until_done();
        self.take()
    }

    fn take(&self) -> T {
        let result = self.result.lock().take().expect("a finished job has a result");
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }
}

impl<T> fmt::Debug for Offloaded<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Offloaded").finish_non_exhaustive()
    }
}

impl<T: Send + 'static> Offloaded<T> {
    /// A handle, and the job that does `work` and completes the handle.
    fn with_job(work: impl FnOnce() -> T + Send + 'static) -> (Offloaded<T>, Job) {
        let offloaded = Offloaded { done: Arc::default(), result: Arc::default() };
        let done = Arc::clone(&offloaded.done);
        let result = Arc::clone(&offloaded.result);
        let job = move || {
            let returned = catch_unwind(AssertUnwindSafe(work));
            *result.lock() = Some(returned);
            done.finish(Ok(()));
        };
        (offloaded, Box::new(job))
    }
}

/// Starts work on a thread of its own, so that it waits for no other job.
pub(crate) fn offload_alone<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Offloaded<T> {
    let (offloaded, job) = Offloaded::with_job(work);
    Arc::new(Workers::default()).add(job);
    offloaded
}

impl LogShared {
    /// Starts work that uses the disk, on behalf of a task. If `work` owns a clone of the
    /// [`Log`](super::Log), the directory stays locked until the work is done, even if the program
    /// has dropped the log and the task.
    pub(crate) fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Offloaded<T> {
        let (offloaded, job) = Offloaded::with_job(work);
        if self.has_threads && self.process.is_current() {
            self.tasks.workers.add(job);
        } else {
            job();
        }
        offloaded
    }

    /// Runs a close for a task. It gets a thread of its own: all workers may be waiting for a
    /// stalled disk, and a close must end at the stall deadline.
    pub(crate) async fn close_in_task<T: Send + 'static>(
        &self,
        close: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if self.has_threads { offload_alone(close).finish().await } else { close() }
    }

    /// Yields once every [`READY_IN_A_ROW_MAX`] calls. Async methods that may complete immediately
    /// call this, so that a loop over them lets other tasks and timers run.
    pub(crate) async fn yield_periodically(&self) {
        let calls = self.tasks.calls.fetch_add(1, Ordering::Relaxed);
        let mut must_yield = calls % READY_IN_A_ROW_MAX == READY_IN_A_ROW_MAX - 1;
        poll_fn(|context| {
            if must_yield {
                must_yield = false;
                yield_now(context)
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }
}

/// Lets other tasks run before this one is polled again.
pub(crate) fn yield_now<T>(context: &Context<'_>) -> Poll<T> {
    context.waker().wake_by_ref();
    Poll::Pending
}
