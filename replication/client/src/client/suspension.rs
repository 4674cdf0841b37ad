//! Detects when the process was suspended: the machine slept, or a virtual machine or the process
//! was stopped.
//!
//! A task checks the time every [`INTERVAL`]. If the last check is older than [`GAP_MAX`], the
//! process did not run. Its connections have ended by then, and a call that waited needs time for
//! another attempt.
//!
//! Invariants
//!  SUSPENSION-1. After a suspension, the time limit of a call starts over.
//!      Tests: `a_suspension_counts_for_no_deadline`, `a_request_follows_each_suspension`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_millis(200);
const GAP_MAX: Duration = Duration::from_secs(1);

/// Detects suspensions of the process, until this value is dropped.
#[derive(Debug)]
pub(super) struct Suspensions {
    checks: Arc<Mutex<Checks>>,
    /// Dropping the set aborts the task that checks the time.
    _task: JoinSet<()>,
}

#[derive(Debug)]
struct Checks {
    last: Instant,
    resumed: Option<Instant>,
}

impl Checks {
    /// Records that the process is running now, and returns when it last resumed.
    fn check(&mut self) -> Option<Instant> {
        let now = Instant::now();
        if now.duration_since(self.last) > GAP_MAX {
            self.resumed = Some(now);
        }
        self.last = now;
        self.resumed
    }
}

impl Suspensions {
    /// Spawns the task that checks the time.
    pub(super) fn watch() -> Suspensions {
        let checks = Arc::new(Mutex::new(Checks { last: Instant::now(), resumed: None }));
        let task = check_regularly(Arc::downgrade(&checks));
        Suspensions { checks, _task: [task].into_iter().collect() }
    }

    /// When the process last resumed; `None` if it was never suspended.
    pub(super) fn resumed_at(&self) -> Option<Instant> {
        self.checks.lock().check()
    }
}

async fn check_regularly(checks: Weak<Mutex<Checks>>) {
    while let Some(checks) = checks.upgrade() {
        checks.lock().check();
        // Do not keep the state alive while sleeping.
        drop(checks);
        sleep(INTERVAL).await;
    }
}
