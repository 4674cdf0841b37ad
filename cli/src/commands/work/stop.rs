//! Tracks the stop signals that the worker receives. After the first signal the worker lets the
//! user's command finish; after the second it stops immediately.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::exit::Failure;
use crate::signals::Signals;

/// A worker that has to stop waits this long for the servers to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// How urgently the worker has to stop. Later variants are more urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StopLevel {
    NotRequested,
    /// Let the command finish if it is running, and claim no more records.
    Graceful,
    /// Terminate the command.
    Immediate,
}

/// Observes the stop level that signals have requested so far.
pub(super) struct StopListener(watch::Receiver<StopLevel>);

impl StopListener {
    pub(super) fn listen() -> Result<StopListener, Failure> {
        let mut signals = Signals::new()?;
        let (sender, receiver) = watch::channel(StopLevel::NotRequested);
        tokio::spawn(async move {
            signals.next().await;
            sender.send_replace(StopLevel::Graceful);
            signals.next_distinct().await;
            sender.send_replace(StopLevel::Immediate);
        });
        Ok(StopListener(receiver))
    }

    pub(super) fn is_requested(&self) -> bool {
        *self.0.borrow() > StopLevel::NotRequested
    }

    /// Waits until signals have requested `level` or a more urgent level.
    pub(super) async fn wait_for(&self, level: StopLevel) {
        // The sender is dropped only after it has sent the highest level, so the wait cannot fail.
        let _ = self.0.clone().wait_for(|requested| *requested >= level).await;
    }

    /// Awaits `request`. Once `level` has been requested, the request has a grace period of
    /// [`RESPONSE_TIMEOUT`]. Returns `None` if the grace period expires.
    pub(super) async fn await_with_grace<T>(
        &self,
        level: StopLevel,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let grace_expired = async {
            self.wait_for(level).await;
            sleep(RESPONSE_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            response = request => Some(response),
            () = grace_expired => None,
        }
    }
}
