//! A condition variable for the mutexes of `parking_lot` that keeps no state outside of itself.
//!
//! `parking_lot` links all sleeping threads into one table of the process, and the threads of an
//! idle log sleep all the time. The child of a fork would inherit their entries, and its new
//! threads would reuse the memory of those entries. That corrupts the table, so a log that the
//! child opens would lose wake-ups.

use std::sync::PoisonError;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::MutexGuard;

/// A wait may end without a notification, so the caller must check its condition again.
#[derive(Debug, Default)]
pub(crate) struct Condvar {
    /// Without waiters, a notification needs no system call.
    waiters: AtomicUsize,
    /// A waiter takes this lock before it releases the caller's, and holds it until it sleeps.
    falling_asleep: std::sync::Mutex<()>,
    inner: std::sync::Condvar,
}

impl Condvar {
    pub(crate) fn new() -> Condvar {
        Condvar::default()
    }

    pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.sleep(guard, None);
    }

    pub(crate) fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) {
        self.sleep(guard, Some(timeout));
    }

    #[cfg(feature = "sim")]
    pub(crate) fn wait_while<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        mut condition: impl FnMut(&mut T) -> bool,
    ) {
        while condition(guard) {
            self.wait(guard);
        }
    }

    #[cfg(feature = "sim")]
    pub(crate) fn wait_while_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        mut condition: impl FnMut(&mut T) -> bool,
        timeout: Duration,
    ) {
        let start = std::time::Instant::now();
        while condition(guard)
            && let Some(rest) = timeout.checked_sub(start.elapsed())
        {
            self.wait_for(guard, rest);
        }
    }

    pub(crate) fn notify_one(&self) {
        if self.has_sleepers() {
            self.inner.notify_one();
        }
    }

    pub(crate) fn notify_all(&self) {
        if self.has_sleepers() {
            self.inner.notify_all();
        }
    }

    fn sleep<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Option<Duration>) {
        self.waiters.fetch_add(1, Ordering::SeqCst);
        let falling_asleep = self.falling_asleep.lock().unwrap_or_else(PoisonError::into_inner);
        MutexGuard::unlocked(guard, || {
            match timeout {
                None => drop(self.inner.wait(falling_asleep)),
                Some(timeout) => drop(self.inner.wait_timeout(falling_asleep, timeout)),
            }
            self.waiters.fetch_sub(1, Ordering::SeqCst);
        });
    }

    /// Whether any thread waits. If one is about to sleep, returns only when it can be woken.
    fn has_sleepers(&self) -> bool {
        let has_waiters = self.waiters.load(Ordering::SeqCst) > 0;
        if has_waiters {
            drop(self.falling_asleep.lock());
        }
        has_waiters
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    /// The threads take turns, so one lost wake-up would block all of them forever.
    #[test]
    fn no_notification_is_lost() {
        const TURNS: u32 = 2000;
        for (threads, notify) in [(2, Condvar::notify_one as fn(&_)), (3, Condvar::notify_all)] {
            let turn = Mutex::new(0);
            let changed = Condvar::new();
            let take_turns = |first: u32| {
                for own in (0..TURNS).filter(|number| number % threads == first) {
                    let mut current = turn.lock();
                    while *current != own {
                        changed.wait(&mut current);
                    }
                    *current += 1;
                    drop(current);
                    notify(&changed);
                }
            };
            std::thread::scope(|scope| {
                for first in 0..threads {
                    scope.spawn(move || take_turns(first));
                }
            });
            assert_eq!(*turn.lock(), TURNS);
        }
    }
}
