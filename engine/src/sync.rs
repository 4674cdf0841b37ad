//! The synchronization primitives of an open log: locks, atomics, threads, the clock for timeouts,
//! and the futex.
//!
//! A normal build uses locks from `parking_lot`, which have no lock poisoning, atomics and threads
//! from `std`, a condition variable that survives a fork, and the futex of Linux or a portable
//! replacement. A test build with `--cfg shuttle` uses the replacements of a model checker, which
//! runs one thread at a time and picks the next one at each of these calls (see
//! `log::interleavings`).
//!
//! The model checker does not see the locks in [`plain`]. Use such a lock only if no thread calls
//! another of these primitives while holding it. The buffer pool's lock is an example.
//!
//! Threads: any.

#[cfg(not(all(test, shuttle)))]
mod condvar;
#[cfg(not(all(test, shuttle)))]
#[cfg_attr(not(target_os = "linux"), path = "sync/portable_futex.rs")]
mod futex;
#[cfg(all(test, shuttle))]
#[path = "log/interleavings/model.rs"]
mod model;
// Linux does not use this replacement, but runs its tests.
#[cfg(all(test, not(shuttle), target_os = "linux"))]
mod portable_futex;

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
    use std::time::Duration;

    pub(crate) use super::condvar::Condvar;
    pub(crate) use super::futex::Futex;
    pub(crate) use parking_lot::{Mutex, MutexGuard, RwLock};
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
}
