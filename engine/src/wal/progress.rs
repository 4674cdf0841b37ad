//! Publishes how far the log is durable, and lets readers wait for more.
//!
//! The committer advances `durable_lsn`. Otherwise only a truncation or an installed snapshot
//! changes it; readers learn of that from [`Progress::truncated_below`].
//!
//! Threads: one publishes, any read and wait.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Waker};
use std::time::Duration;

use crate::Lsn;
use crate::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use crate::sync::{Futex, Instant, Mutex, thread};

/// Durable LSN and truncations of an open log.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    durable_lsn: AtomicU64,
    /// Changes whenever something changes that a reader may wait for.
    generation: Futex,
    waiting_threads: AtomicU32,
    /// The task of each waiting tail, by the tail's number.
    waiting_tasks: Mutex<BTreeMap<u64, Waker>>,
    tasks_are_waiting: AtomicU32,
    tails: AtomicU64,
    /// Number of truncations so far.
    truncations: AtomicU64,
    /// A truncation is in progress: data read now may belong to the old or the new log.
    is_truncating: AtomicBool,
    truncating: Mutex<Option<thread::ThreadId>>,
    /// The newest truncations: number and LSN. Both grow from front to back.
    cuts: Mutex<VecDeque<(u64, Lsn)>>,
}

/// Tasks to wake when this is dropped. Drop it without holding a lock: wakers run foreign code.
#[derive(Debug, Default)]
pub(crate) struct PendingWakers(BTreeMap<u64, Waker>);

impl PendingWakers {
    pub(crate) fn join(&mut self, mut others: PendingWakers) {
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

/// Lets readers continue when it is dropped.
pub(crate) struct Truncating<'a>(&'a Progress);

impl Drop for Truncating<'_> {
    fn drop(&mut self) {
        self.0.let_readers_go_on();
    }
}

/// Number of truncations remembered. Older ones are merged into the oldest of these, which gets the
/// lowest LSN of them.
const CUTS_MAX: usize = 64;

impl Progress {
    pub(crate) fn new(durable_lsn: Lsn) -> Progress {
        Progress { durable_lsn: AtomicU64::new(durable_lsn.get()), ..Progress::default() }
    }

    /// Number of truncations so far.
    fn truncations(&self) -> u64 {
        self.truncations.load(Ordering::Acquire)
    }

    /// Number of truncations so far, after the current one has ended. Data read between two equal
    /// answers belongs to one log.
    pub(crate) fn finished_truncations(&self) -> u64 {
        loop {
            // Load this first: a truncation that ends in between has already been counted.
            let count = self.truncations();
            if !self.is_truncating() || self.truncates_here() {
                return count;
            }
            self.wait(None, || (!self.is_truncating()).then_some(()));
        }
    }

    /// Whether readers have to wait for a truncation.
    pub(crate) fn is_truncating(&self) -> bool {
        self.is_truncating.load(Ordering::SeqCst)
    }

    /// Whether no truncation has begun since the first `seen` ones. Does not wait.
    pub(crate) fn is_untruncated_since(&self, seen: u64) -> bool {
        // In this order: a truncation that ends in between has already been counted.
        !self.is_truncating() && self.truncations() == seen
    }

    /// Whether this thread is the one that truncates. It runs wakers, which may read the log, and
    /// must not wait for itself.
    fn truncates_here(&self) -> bool {
        let truncating = self.truncating.lock();
        *truncating == Some(thread::current().id())
    }

    /// Makes readers wait until the returned value is dropped or the log has failed. One truncation
    /// at a time.
    pub(crate) fn begin_truncation(&self) -> Truncating<'_> {
        let mut truncating = self.truncating.lock();
        *truncating = Some(thread::current().id());
        self.is_truncating.store(true, Ordering::SeqCst);
        Truncating(self)
    }

    /// Ends the truncation, also one that failed.
    pub(crate) fn let_readers_go_on(&self) {
        if self.is_truncating.swap(false, Ordering::SeqCst) {
            self.notify();
        }
    }

    /// Publishes a truncation to `lsn`; readers past it must start again. `durable_lsn` may be
    /// lower for a moment: kept records of a split batch are appended again.
    pub(crate) fn truncate(&self, lsn: Lsn, durable_lsn: Lsn) {
        let mut cuts = self.cuts.lock();
        let number = self.truncations() + 1;
        while cuts.back().is_some_and(|(_, earlier)| *earlier >= lsn) {
            cuts.pop_back();
        }
        cuts.push_back((number, lsn));
        if cuts.len() > CUTS_MAX {
            // Merge the oldest entry into the next one, which keeps the lower LSN.
            let (_, lowest) = cuts.pop_front().expect("there are many");
            cuts[0].1 = lowest;
        }
        self.durable_lsn.store(durable_lsn.get(), Ordering::Release);
        self.truncations.store(number, Ordering::Release);
        drop(cuts);
        self.notify();
    }

    /// The lowest LSN of all truncations after the first `seen` ones.
    pub(crate) fn truncated_below(&self, seen: u64) -> Option<Lsn> {
        let cuts = self.cuts.lock();
        cuts.iter().find(|(number, _)| *number > seen).map(|(_, lsn)| *lsn)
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
        if self.tasks_are_waiting.swap(0, Ordering::SeqCst) == 0 {
            return PendingWakers::default();
        }
        PendingWakers(std::mem::take(&mut *self.waiting_tasks.lock()))
    }

    /// Returns a number for a new tail.
    pub(crate) fn new_tail(&self) -> u64 {
        self.tails.fetch_add(1, Ordering::Relaxed)
    }

    /// Blocks until `ready` returns a value, or returns `None` at the deadline.
    pub(crate) fn wait<T>(
        &self,
        deadline: Option<Instant>,
        mut ready: impl FnMut() -> Option<T>,
    ) -> Option<T> {
        self.waiting_threads.fetch_add(1, Ordering::SeqCst);
        let answer = loop {
            let generation = self.generation.load(Ordering::SeqCst);
            if let Some(answer) = ready() {
                break Some(answer);
            }
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if left == Some(Duration::ZERO) {
                break None;
            }
            // Woken by a change, a signal or the deadline: check again.
            let _ = self.generation.wait(generation, left);
        };
        self.waiting_threads.fetch_sub(1, Ordering::SeqCst);
        answer
    }

    /// Registers the task of a tail for the next change. The caller must check for changes after
    /// this call.
    pub(crate) fn register(&self, tail: u64, context: &Context<'_>) {
        let waker = context.waker().clone();
        let _before = self.waiting_tasks.lock().insert(tail, waker);
        self.tasks_are_waiting.store(1, Ordering::SeqCst);
    }

    /// Removes the task of a tail.
    pub(crate) fn forget(&self, tail: u64) {
        let _before = self.waiting_tasks.lock().remove(&tail);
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
        let truncations = CUTS_MAX as u64 * 2;
        for number in 0..truncations {
            let lsn = Lsn::new(100 + number);
            progress.truncate(lsn, lsn);
        }
        assert_eq!(progress.cuts.lock().len(), CUTS_MAX);
        for seen in 0..truncations {
            let lowest = progress.truncated_below(seen).expect("there was one since").get();
            // Never above what it is, and exact for those that are not among the oldest.
            assert!(lowest <= 100 + seen, "{seen}: {lowest}");
            assert!(lowest == 100 + seen || seen <= truncations - CUTS_MAX as u64, "{seen}");
        }
        assert_eq!(progress.truncated_below(truncations), None);
        progress.truncate(Lsn::new(50), Lsn::new(50));
        assert_eq!(progress.truncated_below(truncations), Some(Lsn::new(50)));
        assert_eq!(progress.truncated_below(0), Some(Lsn::new(50)));
    }
}
