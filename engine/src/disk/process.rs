//! Distinguishes a process from the children that it forks, without a system call.
//!
//! A `pthread_atfork` handler increments a counter in each child of `fork`. A child that is created
//! by a raw `clone` system call is not detected. Windows has no `fork`.
#![allow(unsafe_code)]

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of forks between the first process that registered the handler and this one.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// Registers the handler that counts forks, unless it is registered already.
#[cfg(unix)]
fn count_forks() -> io::Result<()> {
    use std::sync::atomic::AtomicBool;

    /// Not a `Once`: a child would wait forever if it was forked during the registration.
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);

    type Handler = Option<extern "C" fn()>;

    unsafe extern "C" {
        fn pthread_atfork(prepare: Handler, parent: Handler, child: Handler) -> std::ffi::c_int;
    }

    extern "C" fn count_fork() {
        FORKS.fetch_add(1, Ordering::Relaxed);
    }

    if !IS_REGISTERED.load(Ordering::Acquire) {
        // Two threads may both register the handler. Counting a fork twice does no harm.
        // SAFETY: the handler only changes an atomic, which is allowed in the child of a fork.
        let error = unsafe { pthread_atfork(None, None, Some(count_fork)) };
        if error != 0 {
            return Err(io::Error::from_raw_os_error(error));
        }
        IS_REGISTERED.store(true, Ordering::Release);
    }
    Ok(())
}

/// Identifies a process among its descendants.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Process {
    forks: u64,
}

impl Process {
    /// This process.
    ///
    /// # Errors
    /// Registering the fork handler failed for lack of memory.
    pub(crate) fn current() -> io::Result<Process> {
        #[cfg(unix)]
        count_forks()?;
        Ok(Process { forks: FORKS.load(Ordering::Relaxed) })
    }

    /// Whether the caller runs in this process, and not in a child that was forked from it.
    #[inline]
    pub(crate) fn is_current(self) -> bool {
        self.forks == FORKS.load(Ordering::Relaxed)
    }
}

#[cfg(all(unix, not(shuttle)))]
#[cfg(test)]
mod tests;
