//! The synchronization primitives of an open log: locks, atomics, threads, the clock for timeouts,
//! and the futex.
//!
//! A normal build uses locks from `parking_lot`, which have no lock poisoning, atomics and threads
//! from `std`, and the kernel's futex. A test build with `--cfg shuttle` uses the replacements of a
//! model checker, which runs one thread at a time and picks the next one at each of these calls
//! (see `log::interleavings`).
//!
//! The model checker does not see the locks in [`plain`]. Use such a lock only if no thread calls
//! another of these primitives while holding it. The buffer pool's lock is an example.
//!
//! Threads: any.

#[cfg(all(test, shuttle))]
#[path = "log/interleavings/model.rs"]
mod model;

/// Real locks, even in a model-checking build.
pub(crate) mod plain {
    pub(crate) use parking_lot::{Mutex, MutexGuard, RwLock};
}

#[cfg(all(test, shuttle))]
pub(crate) use model::{
    Condvar, Futex, Instant, Mutex, MutexGuard, RwLock, atomic, has_ended, pause, thread,
};
#[cfg(not(all(test, shuttle)))]
pub(crate) use platform::{
    Condvar, Futex, Instant, Mutex, MutexGuard, RwLock, atomic, has_ended, pause, thread,
};
pub(crate) use std::sync::{Arc, OnceLock, Weak};

#[cfg(not(all(test, shuttle)))]
mod platform {
    use std::ops::Deref;
    use std::time::Duration;

    use rustix::io::Errno;
    use rustix::thread::{Timespec, futex};

    pub(crate) use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
    pub(crate) use std::sync::atomic;
    pub(crate) use std::thread;
    pub(crate) use std::time::Instant;

    /// Pauses this thread.
    pub(crate) fn pause(time: Duration) {
        thread::sleep(time);
    }

    /// Whether a thread can be joined without waiting.
    pub(crate) fn has_ended(thread: &thread::JoinHandle<()>) -> bool {
        thread.is_finished()
    }

    /// An atomic `u32` that threads of this process can block on.
    #[derive(Debug, Default)]
    pub(crate) struct Futex(atomic::AtomicU32);

    impl Futex {
        /// Sleeps while the value is `expected`. Returns true if the wait timed out. Spurious
        /// wake-ups are possible, so the caller must check the value again.
        pub(crate) fn wait(&self, expected: u32, timeout: Option<Duration>) -> bool {
            // A timeout too large for a `Timespec` means waiting without a timeout.
            let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
            let flags = futex::Flags::PRIVATE;
            let waited = futex::wait(&self.0, flags, expected, timeout.as_ref());
            waited == Err(Errno::TIMEDOUT)
        }

        /// Wakes one sleeping thread.
        pub(crate) fn wake_one(&self) {
            let _ = futex::wake(&self.0, futex::Flags::PRIVATE, 1);
        }

        /// Wakes all sleeping threads.
        pub(crate) fn wake_all(&self) {
            // The kernel reads the count as a signed number.
            let all_threads = u32::MAX >> 1;
            let _ = futex::wake(&self.0, futex::Flags::PRIVATE, all_threads);
        }
    }

    impl Deref for Futex {
        type Target = atomic::AtomicU32;

        fn deref(&self) -> &atomic::AtomicU32 {
            &self.0
        }
    }
}
