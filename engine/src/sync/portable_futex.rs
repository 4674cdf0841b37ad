//! A futex for macOS and Windows, made of a mutex and a condition variable.
//!
//! Both are those of `std`; `condvar` explains why no thread sleeps in `parking_lot`.

use std::ops::Deref;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

/// An atomic `u32` that threads of this process can block on.
#[derive(Debug, Default)]
pub(crate) struct Futex {
    value: AtomicU32,
    /// A waiter holds this lock from its check of the value until it sleeps. A waker acquires the
    /// lock before it notifies, so that such a waiter gets the notification.
    lock: Mutex<()>,
    changed: Condvar,
}

impl Futex {
    /// Sleeps while the value is `expected`. Returns true if the wait timed out. Spurious wake-ups
    /// are possible, so the caller must check the value again.
    pub(crate) fn wait(&self, expected: u32, timeout: Option<Duration>) -> bool {
        let guard = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        if self.value.load(Ordering::SeqCst) != expected {
            return false;
        }
        match timeout {
            Some(timeout) => {
                let waited = self.changed.wait_timeout(guard, timeout);
                waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
            }
            None => {
                drop(self.changed.wait(guard));
                false
            }
        }
    }

    /// Wakes one sleeping thread.
    pub(crate) fn wake_one(&self) {
        drop(self.lock.lock());
        self.changed.notify_one();
    }

    /// Wakes all sleeping threads.
    pub(crate) fn wake_all(&self) {
        drop(self.lock.lock());
        self.changed.notify_all();
    }
}

impl Deref for Futex {
    type Target = AtomicU32;

    fn deref(&self) -> &AtomicU32 {
        &self.value
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn a_wait_times_out_only_while_the_value_is_unchanged() {
        let futex = Futex::default();
        assert!(futex.wait(0, Some(Duration::from_millis(1))));
        assert!(!futex.wait(1, Some(Duration::MAX)));
    }

    /// The threads take turns, so one lost wake-up would block all of them forever.
    fn take_turns(threads: u32, wake: fn(&Futex)) {
        const TURNS: u32 = 6000;
        let futex = Futex::default();
        thread::scope(|scope| {
            for own in 0..threads {
                let futex = &futex;
                scope.spawn(move || {
                    while let turn @ ..TURNS = futex.load(Ordering::SeqCst) {
                        if turn % threads == own {
                            futex.store(turn + 1, Ordering::SeqCst);
                            wake(futex);
                        } else {
                            futex.wait(turn, None);
                        }
                    }
                });
            }
        });
        assert_eq!(futex.load(Ordering::SeqCst), TURNS);
    }

    #[test]
    fn no_wake_up_is_lost() {
        take_turns(2, Futex::wake_one);
        take_turns(3, Futex::wake_all);
    }
}
