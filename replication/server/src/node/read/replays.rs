//! Lets replays, which are reads far behind the end of the log, take turns. That leaves processors
//! and permits to the live reads near the end.
//!
//! A read first runs without a replay permit. If it finds itself far behind the end of the log, it
//! reads nothing, gives up its other permits, and waits for a replay permit.
//!
//! Invariant REPLAYS-1. A read that waits for a replay permit holds nothing that a live read needs.
//! Test: `a_live_read_passes_waiting_replays` in tests/node_streams.
//!
//! Bounds: one permit for each processor, from [`PERMITS_MIN`] to [`PERMITS_MAX`].

use std::num::NonZero;
use std::sync::{Arc, Weak};
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use cairnlog_engine::Lsn;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// One replay can wait for the disk while another one unpacks.
const PERMITS_MIN: usize = 2;
/// Half of the reads that the front ends may have at a time.
const PERMITS_MAX: usize = 8;
/// A permit ends after this time, if another replay waits.
const PERMIT_DURATION: Duration = Duration::from_millis(20);

/// The permits of one log.
#[derive(Debug)]
pub(crate) struct ReplayPermits {
    free: Arc<Semaphore>,
    /// Each waiting replay holds a clone. Unlike a counter, this is cancel-safe.
    waiting: Arc<()>,
}

/// The right to replay.
#[derive(Debug)]
pub(crate) struct ReplayPermit {
    /// `None` is impossible, because the semaphore is never closed.
    _permit: Option<OwnedSemaphorePermit>,
    waiting: Weak<()>,
    began: Instant,
}

impl ReplayPermits {
    pub(in crate::node) fn new() -> ReplayPermits {
        let processors = available_parallelism().map_or(1, NonZero::get);
        let free = Arc::new(Semaphore::new(processors.clamp(PERMITS_MIN, PERMITS_MAX)));
        ReplayPermits { free, waiting: Arc::default() }
    }

    /// Waits for a permit, if the read `is_replay`.
    pub(crate) async fn take_if(&self, is_replay: bool) -> Option<ReplayPermit> {
        if is_replay { Some(self.take().await) } else { None }
    }

    /// Waits for a permit, if a scan of `log` from this LSN on is a replay.
    pub(crate) async fn take_for_scan(
        &self,
        log: &cairnlog_engine::Log,
        from: Lsn,
    ) -> Option<ReplayPermit> {
        self.take_if(log.is_replay(&(from..Lsn::MAX))).await
    }

    async fn take(&self) -> ReplayPermit {
        let _waiting = Arc::clone(&self.waiting);
        let permit = Arc::clone(&self.free).acquire_owned().await.ok();
        ReplayPermit {
            _permit: permit,
            waiting: Arc::downgrade(&self.waiting),
            began: Instant::now(),
        }
    }
}

impl ReplayPermit {
    /// Whether the replay should pause, to let another one read.
    pub(crate) fn is_over(&self) -> bool {
        self.waiting.strong_count() > 1 && self.began.elapsed() >= PERMIT_DURATION
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_permit_ends_only_for_a_waiting_replay() {
        let permits = ReplayPermits { free: Arc::new(Semaphore::new(1)), waiting: Arc::default() };
        let mut permit = permits.take().await;
        permit.began -= PERMIT_DURATION;
        assert!(!permit.is_over());

        let mut next = Box::pin(permits.take());
        assert!((&mut next).now_or_never().is_none());
        assert!(permit.is_over());
        drop(permit);
        assert!(!next.await.is_over());
    }
}
