//! Decides when a follower takes a checkpoint that is due. The leader may be unable to take it: its
//! state has failed, cannot be saved, or was never started.
//!
//! A follower cannot see that. So it waits for longer than a healthy leader would need to begin,
//! and for as long as another node keeps writing a checkpoint. It does no I/O and reads no clock.

use std::time::Duration;

use tokio::time::Instant;

/// The shortest wait.
const WAIT_MIN: Duration = Duration::from_secs(5);
/// Each node waits this much longer than the one before it, so that they do not all begin at once.
const WAIT_PER_RANK: Duration = Duration::from_secs(1);
/// A leader pauses after a large checkpoint, so a follower waits a second for each MiB of it.
const CHECKPOINT_BYTES_PER_SECOND: u64 = 1 << 20;

/// A follower's wait for a checkpoint.
pub(super) struct Takeover {
    wait_min: Duration,
    /// The longest pause of a leader between two checkpoints.
    spacing_max: Duration,
    stall: Option<Stall>,
}

/// A period in which a checkpoint is due, and no node has been seen to work on it.
struct Stall {
    since: Instant,
    /// The offset at which the records begin. A checkpoint raises it.
    first_sequence: u64,
    /// How many records (parts) the incomplete checkpoints had when they were last counted.
    incomplete_parts: u64,
}

impl Takeover {
    /// `rank` is the number of nodes that take over before this one.
    pub(super) fn new(rank: u32, spacing_max: Duration) -> Takeover {
        Takeover { wait_min: WAIT_MIN + WAIT_PER_RANK * rank, spacing_max, stall: None }
    }

    /// Ends the wait, because no checkpoint is due, or this node now tries to take it.
    pub(super) fn reset(&mut self) {
        self.stall = None;
    }

    /// Call this while a checkpoint is due. Starts the wait, or restarts it if the stream's first
    /// offset has changed, which shows that another node has taken a checkpoint.
    pub(super) fn handle_due(&mut self, first_sequence: u64, now: Instant) {
        if self.stall.as_ref().is_none_or(|stall| stall.first_sequence != first_sequence) {
            self.stall = Some(Stall { since: now, first_sequence, incomplete_parts: 0 });
        }
    }

    /// The incomplete checkpoints have this many parts. After a change, the wait begins again.
    pub(super) fn handle_incomplete_parts(&mut self, count: u64, now: Instant) {
        if let Some(stall) = self.stall.as_mut().filter(|stall| stall.incomplete_parts != count) {
            stall.since = now;
            stall.incomplete_parts = count;
        }
    }

    /// The rest of the wait, if the last checkpoint has this length.
    pub(super) fn time_left(&self, checkpoint_bytes: u64, now: Instant) -> Duration {
        let spacing = Duration::from_secs(checkpoint_bytes / CHECKPOINT_BYTES_PER_SECOND);
        let since = self.stall.as_ref().map_or(now, |stall| stall.since);
        (since + self.wait_min + spacing.min(self.spacing_max)).saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_waits_while_another_node_makes_progress() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let left = |takeover: &Takeover, seconds| takeover.time_left(8, at(seconds)).as_secs();
        let mut takeover = Takeover::new(1, Duration::from_secs(60));
        takeover.handle_due(0, at(0));
        takeover.handle_due(0, at(4));
        assert_eq!(left(&takeover, 4), 2);
        assert_eq!(takeover.time_left(10 << 20, at(4)).as_secs(), 12);
        assert_eq!(takeover.time_left(u64::MAX, at(4)).as_secs(), 62);

        takeover.handle_due(50, at(6));
        assert_eq!(left(&takeover, 6), 6, "the leader has taken a checkpoint");
        takeover.handle_incomplete_parts(3, at(12));
        assert_eq!(left(&takeover, 12), 6, "it is writing the next one");
        takeover.handle_incomplete_parts(3, at(18));
        assert_eq!(left(&takeover, 18), 0, "it has stopped");

        takeover.reset();
        takeover.handle_due(50, at(30));
        assert_eq!(left(&takeover, 30), 6);
    }
}
