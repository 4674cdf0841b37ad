//! Tracks the stop signals that the worker receives. After the first signal the worker lets the
//! user's command finish; after the second it stops immediately.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::exit::Failure;
use crate::signals::Signals;

/// A worker that has to stop waits this long for a response of the servers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// When the worker has to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stop {
    Never,
    AfterRun,
    Now,
}

/// Observes the stop that signals have requested so far.
pub(super) struct Stopping(watch::Receiver<Stop>);

impl Stopping {
    pub(super) fn listen() -> Result<Stopping, Failure> {
        let mut signals = Signals::new()?;
        let (sender, receiver) = watch::channel(Stop::Never);
        tokio::spawn(async move {
            signals.next().await;
            sender.send_replace(Stop::AfterRun);
            signals.next_separate().await;
            sender.send_replace(Stop::Now);
        });
        Ok(Stopping(receiver))
    }

    pub(super) fn is_requested(&self) -> bool {
        *self.0.borrow() > Stop::Never
    }

    /// Returns when signals have requested `stop`, or a more urgent one.
    pub(super) async fn reached(&self, stop: Stop) {
        // The sender is dropped only after it has sent `Stop::Now`, so the wait cannot fail.
        let _ = self.0.clone().wait_for(|requested| *requested >= stop).await;
    }

    /// Awaits `request`. Once `stop` has been requested, the request has a grace period of
    /// [`RESPONSE_TIMEOUT`]. Returns `None` if the grace period expires.
    pub(super) async fn await_with_grace<T>(
        &self,
        stop: Stop,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let grace_expired = async {
            self.reached(stop).await;
            sleep(RESPONSE_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            response = request => Some(response),
            () = grace_expired => None,
        }
    }
}
