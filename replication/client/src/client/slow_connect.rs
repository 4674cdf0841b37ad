//! Notifies a program that its client is still trying to connect. `cluster` runs the attempts.

use std::fmt;
use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;

use super::options::{ClientConfig, Handler};

/// Connecting counts as slow after this time, or after [`SLOW_ROUND_TRIPS`] if that is longer.
const SLOW_AFTER_MIN: Duration = Duration::from_secs(1);
const SLOW_ROUND_TRIPS: u32 = 4;

/// The client has not reached a server for 1 s, and keeps trying: see
/// [`ClientConfig::on_slow_connect`](crate::ClientConfig::on_slow_connect). As text:
/// `no response from 127.0.0.1:7400 yet; retrying for up to 30 s`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlowConnect {
    /// The server that the client tried last.
    pub server: String,
    /// Why that failed. `None` if the server has not responded yet.
    pub reason: Option<String>,
    /// The time limit of the call: [`ClientConfig::deadline`](crate::ClientConfig::deadline).
    pub deadline: Duration,
}

impl fmt::Display for SlowConnect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SlowConnect { server, reason, deadline } = self;
        match reason {
            None => write!(f, "no response from {server} yet")?,
            Some(reason) => write!(f, "cannot reach {server} yet: {reason}")?,
        }
        write!(f, "; retrying for up to {} s", deadline.as_secs_f64())
    }
}

/// The server that a call tried last.
#[derive(Clone, Debug, Default)]
pub(super) struct LastAttempt {
    pub(super) server: String,
    /// `None` while the server has not responded.
    pub(super) failure: Option<String>,
}

/// Awaits the connection `attempts`, and calls the slow-connect handler once if they are slow.
pub(super) async fn watch<T>(
    config: &ClientConfig,
    last_attempt: &Mutex<LastAttempt>,
    attempts: impl Future<Output = T>,
) -> T {
    let mut attempts = pin!(attempts);
    if let Some(Handler(handler)) = &config.slow_connect_handler {
        let slow_after = SLOW_AFTER_MIN.max(config.round_trip.saturating_mul(SLOW_ROUND_TRIPS));
        if let Ok(result) = timeout(slow_after, attempts.as_mut()).await {
            return result;
        }
        let LastAttempt { server, failure } = last_attempt.lock().clone();
        handler(&SlowConnect { server, reason: failure, deadline: config.deadline });
    }
    attempts.await
}
