//! The futex of Linux. `portable_futex` replaces it on other systems.

use std::ops::Deref;
use std::sync::atomic;
use std::time::Duration;

use rustix::io::Errno;
use rustix::thread::{Timespec, futex};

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
