//! Publishes how far the log is durable, and lets readers wait for more.
//!
//! `durable_lsn` advances when a write completes. The only other changes come from truncating the
//! log or installing a snapshot, and readers detect both with
//! [`Progress::lowest_truncation_since`].
//!
//! A *tail reader* follows the end of the log, and waits when it has read all durable records.
//!
//! Threads: one thread publishes; any number of threads and tasks read and wait.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Waker};
use std::time::Duration;

use crate::Lsn;
use crate::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use crate::sync::{Futex, Instant, Mutex, thread};

/// Number of truncations that are tracked individually. Beyond that, the oldest is merged into its
/// successor.
const RECENT_TRUNCATIONS_MAX: usize = 64;

/// Durable LSN and truncations of an open log.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    durable_lsn: AtomicU64,
    /// Incremented with each change that a reader may wait for.
    generation: Futex,
    waiting_threads: AtomicU32,
    /// The task of each waiting tail reader, keyed by the ID from `new_tail_id`.
    waiting_tasks: Mutex<BTreeMap<u64, Waker>>,
    /// False if `waiting_tasks` is empty, so that `notify` need not lock it.
    has_waiting_tasks: AtomicBool,
    next_tail_id: AtomicU64,
    /// Number of truncations so far.
    truncations: AtomicU64,
    /// A truncation is in progress: data read now may belong to the old or the new log.
    is_truncating: AtomicBool,
    /// The thread that began the last truncation.
    truncating_thread: Mutex<Option<thread::ThreadId>>,
    /// Sorted in ascending order of both `number` and `lsn`.
    recent_truncations: Mutex<VecDeque<Truncation>>,
}

#[derive(Debug)]
struct Truncation {
    /// 1 for the first truncation since the log was opened.
    number: u64,
    /// The first LSN that was removed.
    lsn: Lsn,
}

/// Tasks to wake when this value is dropped. Drop it without holding a lock: a waker runs arbitrary
/// executor code.
#[derive(Debug, Default)]
pub(crate) struct PendingWakers(BTreeMap<u64, Waker>);

impl PendingWakers {
    pub(crate) fn append(&mut self, mut others: PendingWakers) {
        self.0.append(&mut others.0);
    }
}

impl Drop for PendingWakers {
    fn drop(&mut self) {
        for task in std::mem::take(&mut self.0).into_values() {
            task.wake();
        }
    }
}

/// A truncation in progress. Readers continue when this guard is dropped.
pub(crate) struct Truncating<'a>(&'a Progress);

impl Drop for Truncating<'_> {
    fn drop(&mut self) {
        self.0.end_truncation();
    }
}

impl Progress {
    pub(crate) fn new(durable_lsn: Lsn) -> Progress {
        Progress { durable_lsn: AtomicU64::new(durable_lsn.get()), ..Progress::default() }
    }

    /// Number of truncations so far.
    fn truncations(&self) -> u64 {
        self.truncations.load(Ordering::Acquire)
    }

    /// Waits until no truncation is in progress, and returns the number of truncations. If two
    /// calls return the same number, no truncation has affected the data read between them.
    pub(crate) fn finished_truncations(&self) -> u64 {
        loop {
            // The count is loaded before the flag. If a truncation ends between the two loads, the
            // returned count is stale, and the caller's next call detects the change.
            let count = self.truncations();
            if !self.is_truncating() || self.is_truncating_thread() {
                return count;
            }
            self.wait(None, || (!self.is_truncating()).then_some(()));
        }
    }

    /// Whether readers have to wait for a truncation.
    pub(crate) fn is_truncating(&self) -> bool {
        self.is_truncating.load(Ordering::SeqCst)
    }

    /// Whether the truncation count is still `known_count`, and no truncation is in progress. Does
    /// not wait.
    pub(crate) fn is_untruncated_since(&self, known_count: u64) -> bool {
        // The flag is loaded before the count. A truncation increments the count before it clears
        // the flag, so a finished truncation is never missed.
        !self.is_truncating() && self.truncations() == known_count
    }

    /// Whether this thread is the one that truncates. That thread runs wakers, which may read the
    /// log, so it must not wait for its own truncation.
    fn is_truncating_thread(&self) -> bool {
        *self.truncating_thread.lock() == Some(thread::current().id())
    }

    /// Makes readers wait until the returned value is dropped or the log has failed. Only one
    /// truncation may be in progress.
    pub(crate) fn begin_truncation(&self) -> Truncating<'_> {
        let mut truncating_thread = self.truncating_thread.lock();
        *truncating_thread = Some(thread::current().id());
        self.is_truncating.store(true, Ordering::SeqCst);
        Truncating(self)
    }

    /// Lets readers continue, whether the truncation succeeded or failed.
    pub(crate) fn end_truncation(&self) {
        if self.is_truncating.swap(false, Ordering::SeqCst) {
            self.notify();
        }
    }

    /// Publishes a truncation to `lsn`; readers past it must start again. `durable_lsn` is below
    /// `lsn` if `lsn` is inside a batch: that batch is removed as a whole, and its first records
    /// are then appended again.
    pub(crate) fn truncate(&self, lsn: Lsn, durable_lsn: Lsn) {
        let mut recent = self.recent_truncations.lock();
        let number = self.truncations() + 1;

        // Earlier truncations at or above `lsn` are subsumed by this one.
        while recent.back().is_some_and(|earlier| earlier.lsn >= lsn) {
            recent.pop_back();
        }
        recent.push_back(Truncation { number, lsn });
        if recent.len() > RECENT_TRUNCATIONS_MAX {
            // Merge the oldest entry into the next one, which gets the lower LSN.
            let oldest = recent.pop_front().expect("the list is not empty");
            recent[0].lsn = oldest.lsn;
        }

        self.durable_lsn.store(durable_lsn.get(), Ordering::Release);
        self.truncations.store(number, Ordering::Release);
        drop(recent);
        self.notify();
    }

    /// The lowest LSN to which the log was truncated since the truncation count was `known_count`.
    /// `None` if there was no truncation since then.
    pub(crate) fn lowest_truncation_since(&self, known_count: u64) -> Option<Lsn> {
        let recent = self.recent_truncations.lock();
        // The entries are sorted by LSN, so the first match has the lowest one.
        let first_unknown = recent.iter().find(|truncation| truncation.number > known_count)?;
        Some(first_unknown.lsn)
    }

    pub(crate) fn durable_lsn(&self) -> Lsn {
        Lsn::new(self.durable_lsn.load(Ordering::Acquire))
    }

    /// Publishes that every record below `durable_lsn` is durable.
    pub(crate) fn advance(&self, durable_lsn: Lsn) -> PendingWakers {
        let before = self.durable_lsn.swap(durable_lsn.get(), Ordering::AcqRel);
        assert!(before <= durable_lsn.get(), "durable_lsn never goes back");
        self.notify()
    }

    /// Wakes waiting threads at once, and tasks when the returned value is dropped.
    pub(crate) fn notify(&self) -> PendingWakers {
        self.generation.fetch_add(1, Ordering::SeqCst);
        if self.waiting_threads.load(Ordering::SeqCst) > 0 {
            self.generation.wake_all();
        }
        if !self.has_waiting_tasks.swap(false, Ordering::SeqCst) {
            return PendingWakers::default();
        }
        PendingWakers(std::mem::take(&mut *self.waiting_tasks.lock()))
    }

    /// Allocates an ID for a new tail reader.
    pub(crate) fn new_tail_id(&self) -> u64 {
        self.next_tail_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Blocks until `ready` returns a value, or returns `None` at the deadline.
    pub(crate) fn wait<T>(
        &self,
        deadline: Option<Instant>,
        mut ready: impl FnMut() -> Option<T>,
    ) -> Option<T> {
        self.waiting_threads.fetch_add(1, Ordering::SeqCst);
        let value = loop {
            let generation = self.generation.load(Ordering::SeqCst);
            if let Some(value) = ready() {
                break Some(value);
            }
            let timeout =
                deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if timeout == Some(Duration::ZERO) {
                break None;
            }
            // Woken by a change, a signal or the deadline: check again.
            let _ = self.generation.wait(generation, timeout);
        };
        self.waiting_threads.fetch_sub(1, Ordering::SeqCst);
        value
    }

    /// Registers the task of a tail reader for the next change. The caller must check for changes
    /// after this call.
    pub(crate) fn register(&self, tail_id: u64, context: &Context<'_>) {
        let waker = context.waker().clone();
        // Bound to a name so that it is dropped after the lock is released: dropping a waker runs
        // arbitrary executor code.
        let _old_waker = self.waiting_tasks.lock().insert(tail_id, waker);
        self.has_waiting_tasks.store(true, Ordering::SeqCst);
    }

    /// Removes the task of a tail reader.
    pub(crate) fn forget(&self, tail_id: u64) {
        // As in `register`, the waker is dropped after the lock is released.
        let _old_waker = self.waiting_tasks.lock().remove(&tail_id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn waiters_are_woken_and_time_out() {
        let progress = Arc::new(Progress::new(Lsn::new(5)));
        let waiter = {
            let progress = Arc::clone(&progress);
            thread::spawn(move || {
                let reached = || (progress.durable_lsn() >= Lsn::new(7)).then_some(());
                progress.wait(None, reached)
            })
        };
        progress.advance(Lsn::new(6));
        progress.advance(Lsn::new(7));
        assert_eq!(waiter.join().unwrap(), Some(()));
        let soon = Instant::now() + Duration::from_millis(5);
        assert_eq!(progress.wait(Some(soon), || None::<()>), None);
    }

    #[test]
    fn of_many_truncations_the_oldest_are_remembered_as_one() {
        let progress = Progress::new(Lsn::new(1000));
        let truncations = RECENT_TRUNCATIONS_MAX as u64 * 2;
        for number in 0..truncations {
            let lsn = Lsn::new(100 + number);
            progress.truncate(lsn, lsn);
        }
        assert_eq!(progress.recent_truncations.lock().len(), RECENT_TRUNCATIONS_MAX);
        for known_count in 0..truncations {
            let lowest =
                progress.lowest_truncation_since(known_count).expect("there was one since").get();
            // Never above what it is, and exact for those that are not among the oldest.
            assert!(lowest <= 100 + known_count, "{known_count}: {lowest}");
            assert!(
                lowest == 100 + known_count
                    || known_count <= truncations - RECENT_TRUNCATIONS_MAX as u64,
                "{known_count}"
            );
        }
        assert_eq!(progress.lowest_truncation_since(truncations), None);
        progress.truncate(Lsn::new(50), Lsn::new(50));
        assert_eq!(progress.lowest_truncation_since(truncations), Some(Lsn::new(50)));
        assert_eq!(progress.lowest_truncation_since(0), Some(Lsn::new(50)));
    }
}
