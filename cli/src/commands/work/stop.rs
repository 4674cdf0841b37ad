//! Counts the signals to the worker: the first one ends it after its run, the second one at once.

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
        // The sender ends only after `Stop::Now`.
        let _ = self.0.clone().wait_for(|requested| *requested >= stop).await;
    }

    /// The result of a request, or `None` if it takes [`RESPONSE_TIMEOUT`] after `stop` was
    /// reached.
    pub(super) async fn unless_late<T>(
        &self,
        stop: Stop,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let late = async {
            self.reached(stop).await;
            sleep(RESPONSE_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            done = request => Some(done),
            () = late => None,
        }
    }
}
