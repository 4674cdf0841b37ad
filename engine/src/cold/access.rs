//! What a read of cold records may do in the current thread (COLD-2).
//!
//! Appends, readers and background jobs share their searches. Each driver knows whether its thread
//! may wait for the backup, so this is a property of the thread, and no parameter of each search.

use std::cell::Cell;

/// What happens if cold records are not in the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColdAccess {
    /// The read fails with [`ColdError::NotLoaded`](super::ColdError::NotLoaded). Each thread
    /// begins like this.
    Cached,
    /// The same, but the download begins.
    Load,
    /// The thread waits for the download.
    Wait,
}

thread_local! {
    static ACCESS: Cell<ColdAccess> = const { Cell::new(ColdAccess::Cached) };
}

impl ColdAccess {
    /// That of the calling thread.
    #[must_use]
    pub fn current() -> ColdAccess {
        ACCESS.get()
    }
}

/// Restores the earlier access, also after a panic.
struct Restore(ColdAccess);

impl Drop for Restore {
    fn drop(&mut self) {
        ACCESS.set(self.0);
    }
}

/// Runs `work` with this access to cold records.
pub fn with_cold_access<T>(access: ColdAccess, work: impl FnOnce() -> T) -> T {
    let _restore = Restore(ACCESS.replace(access));
    work()
}
