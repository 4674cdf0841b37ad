//! Lets the replays of a log take turns, so that they leave processors and permits to live reads.
//!
//! A read first runs without a turn. If it finds itself far behind the end of the log, it reads
//! nothing, gives up its permits, and waits for a turn.
//!
//! Invariant REPLAYS-1. A read that waits for a turn holds nothing that a live read needs. Test:
//! `a_live_read_passes_waiting_replays` in tests/node_streams.
//!
//! Bounds: one turn for each processor, from [`TURNS_MIN`] to [`TURNS_MAX`].

use std::num::NonZero;
use std::sync::{Arc, Weak};
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use cairnlog_engine::Lsn;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::node::Log;

/// One replay can wait for the disk while another one unpacks.
const TURNS_MIN: usize = 2;
/// Half of the reads that the front ends may have at a time.
const TURNS_MAX: usize = 8;
/// A turn ends after this time, if another replay waits.
const TURN_DURATION: Duration = Duration::from_millis(20);

/// The turns of one log.
#[derive(Debug)]
pub(in crate::node) struct ReplayTurns {
    free: Arc<Semaphore>,
    /// Each waiting replay holds a clone. Unlike a counter, this is cancel-safe.
    waiting: Arc<()>,
}

/// The right to replay.
#[derive(Debug)]
pub(crate) struct ReplayTurn {
    /// `None` is impossible, because the semaphore is never closed.
    _permit: Option<OwnedSemaphorePermit>,
    waiting: Weak<()>,
    began: Instant,
}

impl ReplayTurns {
    pub(in crate::node) fn new() -> ReplayTurns {
        let processors = available_parallelism().map_or(1, NonZero::get);
        let free = Arc::new(Semaphore::new(processors.clamp(TURNS_MIN, TURNS_MAX)));
        ReplayTurns { free, waiting: Arc::default() }
    }

    async fn take(&self) -> ReplayTurn {
        let _waiting = Arc::clone(&self.waiting);
        let permit = Arc::clone(&self.free).acquire_owned().await.ok();
        ReplayTurn {
            _permit: permit,
            waiting: Arc::downgrade(&self.waiting),
            began: Instant::now(),
        }
    }
}

impl ReplayTurn {
    /// Whether the replay should pause, to let another one read.
    pub(crate) fn is_over(&self) -> bool {
        self.waiting.strong_count() > 1 && self.began.elapsed() >= TURN_DURATION
    }
}

impl Log {
    /// Waits for a turn, if the read `is_replay`.
    pub(crate) async fn turn_if(&self, is_replay: bool) -> Option<ReplayTurn> {
        if is_replay { Some(self.replay_turns.take().await) } else { None }
    }

    /// Waits for a turn, if a scan from this LSN on is a replay.
    pub(crate) async fn turn_for_scan(&self, from: Lsn) -> Option<ReplayTurn> {
        self.turn_if(self.engine().is_replay(&(from..Lsn::MAX))).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_turn_ends_only_for_a_waiting_replay() {
        let turns = ReplayTurns { free: Arc::new(Semaphore::new(1)), waiting: Arc::default() };
        let mut turn = turns.take().await;
        turn.began -= TURN_DURATION;
        assert!(!turn.is_over());

        let mut next = Box::pin(turns.take());
        assert!((&mut next).now_or_never().is_none());
        assert!(turn.is_over());
        drop(turn);
        assert!(!next.await.is_over());
    }
}
