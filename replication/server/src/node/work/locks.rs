//! Lets workers with equal options take turns, so that only one of them polls for records at a
//! time. The others wait for a lock, and cause no load.

use std::collections::HashMap;
use std::sync::Arc;

use cairnlog_client::wire::streams::ClaimOptions;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

/// One lock for each set of options with which a worker waits.
#[derive(Debug, Default)]
pub(crate) struct WorkerLocks(Mutex<HashMap<ClaimOptions, Arc<tokio::sync::Mutex<()>>>>);

impl WorkerLocks {
    /// Waits for the lock of a worker, which it holds until the guard is dropped. `None` if the
    /// deadline comes first.
    pub(crate) async fn wait_for_lock(
        &self,
        wanted: &ClaimOptions,
        deadline: Instant,
    ) -> Option<OwnedMutexGuard<()>> {
        let lock = {
            let mut locks = self.0.lock();
            // Removes the locks that no worker holds or waits for.
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(locks.entry(wanted.clone()).or_default())
        };
        timeout_at(deadline, lock.lock_owned()).await.ok()
    }
}
