//! The time limits of calls. Time during which the process was suspended does not count.
//!
//! Invariants
//!  DEADLINE-1. Pauses stop growing at a quarter of the limit, so retries continue for most of it.
//!      Test: `no_pause_uses_up_a_short_limit`.
//!  DEADLINE-2. No retry starts just before the deadline. It would be cut short, which hides why
//!      the call has failed, and leaves an append in doubt that every server has refused. Test:
//!      `a_late_retry_leaves_no_refused_append_in_doubt`.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::Cluster;
use crate::client::error::ClientError;
use crate::client::options::Handler;
use crate::client::retry::Backoff;

/// About 34 years. Used instead of a time limit that would overflow `Instant`.
const NO_LIMIT: Duration = Duration::from_secs(1 << 30);
/// The time that a retry needs on an open connection: one round trip, and as much for the server.
const RETRY_ROUND_TRIPS: u32 = 2;

impl Cluster {
    /// The deadline of a call that starts now.
    pub(in crate::client) fn deadline(&self) -> Instant {
        let now = Instant::now();
        now.checked_add(self.config.deadline).unwrap_or(now + NO_LIMIT)
    }

    /// DEADLINE-1. The configured pauses, shortened to a quarter of the time limit, but not below
    /// `backoff_min`.
    pub(in crate::client) fn backoff(&self) -> Backoff {
        let min = self.config.backoff_min;
        let fitting = (self.config.deadline / 4).max(min);
        Backoff { min, max: self.config.backoff_max.min(fitting) }
    }

    /// DEADLINE-2. Whether a retry that starts at `start` has the time to get a response. At most
    /// a quarter of the limit is reserved for that.
    pub(in crate::client) fn has_time_for_retry(&self, start: Instant, deadline: Instant) -> bool {
        let needed = self.config.round_trip.saturating_mul(RETRY_ROUND_TRIPS);
        deadline.saturating_duration_since(start) > needed.min(self.config.deadline / 4)
    }

    /// The deadline of a call that started earlier. Its time limit starts again when the process
    /// resumes after a suspension.
    pub(in crate::client) fn deadline_after_suspension(&self, deadline: Instant) -> Instant {
        let Some(resumed_at) = self.suspensions.resumed_at() else { return deadline };
        match resumed_at.checked_add(self.config.deadline) {
            Some(restarted) => restarted.max(deadline),
            None => deadline,
        }
    }

    /// Passes a failure to the application's failed-attempt handler. If the handler wants to keep
    /// waiting, returns the new deadline of a call that is retried after `pause`.
    pub(in crate::client) fn extended_deadline(
        &self,
        error: &ClientError,
        pause: Duration,
    ) -> Option<Instant> {
        let Handler(keeps_waiting) = self.config.failed_attempt_handler.as_ref()?;
        keeps_waiting(error).then(|| self.deadline() + pause)
    }

    /// Sleeps until the deadline, which is extended after each suspension of the process.
    pub(in crate::client) async fn wait_for_expiry(&self, mut deadline: Instant) {
        loop {
            sleep_until(deadline).await;
            let renewed = self.deadline_after_suspension(deadline);
            if renewed == deadline {
                return;
            }
            deadline = renewed;
        }
    }

    /// The result of `work`, or `None` if the deadline comes first.
    pub(in crate::client) async fn run_until<T>(
        &self,
        deadline: Instant,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            result = work => Some(result),
            () = self.wait_for_expiry(deadline) => None,
        }
    }
}
