//! The permits and tasks that the appends and the workers of one log share. A worker is a client
//! that claims records of a stream, as from a work queue (see `claims`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::client::error::ClientError;
use parking_lot::Mutex;
use tokio::runtime::{self, Handle};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::node::Log;
use crate::node::append::Responder;
use crate::node::work::locks::WorkerLocks;

/// The most bytes of appends in flight to one of several logs. It is half of the memory that the
/// HTTP server has for requests, so a log whose disk hangs leaves memory for the other logs.
const IN_FLIGHT_BYTES_MAX: usize = 64 << 20;
/// The maximum number of requests that wait for records at the same time. Further workers take
/// turns.
const WAITING_REQUESTS_MAX: usize = 64;
/// The maximum number of claims per log for which the leader holds copied records in memory. For
/// additional claims, the records are read from the log again, as on a follower.
const COPIED_CLAIMS_MAX: usize = 16;
/// The longest time for which one request waits for records.
const REQUEST_WAIT: Duration = Duration::from_secs(1);
/// Replaces [`REQUEST_WAIT`] while other workers may be waiting for their turn.
const BUSY_REQUEST_WAIT: Duration = Duration::from_millis(100);

/// What the appends to one log share.
#[derive(Debug)]
pub(super) struct AppendState {
    /// One permit for each byte in flight.
    in_flight_bytes: Semaphore,
    /// The tasks that deliver the responses: one for each runtime that appends, so that one wake-up
    /// of its thread completes many appends.
    responders: Mutex<HashMap<runtime::Id, Responder>>,
}

impl AppendState {
    pub(super) fn new() -> AppendState {
        AppendState {
            in_flight_bytes: Semaphore::new(IN_FLIGHT_BYTES_MAX),
            responders: Mutex::default(),
        }
    }

    /// Counts the bytes of an append to log `number` as in flight, until the permit is dropped.
    pub(super) fn reserve(
        &self,
        number: u32,
        bytes: usize,
    ) -> Result<SemaphorePermit<'_>, ClientError> {
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.in_flight_bytes.try_acquire_many(permits).map_err(|_| {
            ClientError::retryable(format!(
                "the appends in flight to log {number} have reached the limit of {} MiB: try again",
                IN_FLIGHT_BYTES_MAX >> 20
            ))
        })
    }

    /// The task that responds to the appends of the current runtime. Starts it if there is none.
    pub(super) fn responder(&self, log: &Arc<Log>) -> Responder {
        let runtime = Handle::current().id();
        let mut responders = self.responders.lock();
        if let Some(responder) = responders.get(&runtime)
            && !responder.has_ended()
        {
            return responder.clone();
        }
        responders.retain(|_, responder| !responder.has_ended());
        responders.entry(runtime).or_insert_with(|| Responder::spawn(log)).clone()
    }
}

/// Limits the requests of the workers that wait for records.
#[derive(Debug)]
pub(super) struct WaitingWorkers {
    /// Lets workers with equal options take turns, so that only one of them waits at the leader.
    pub(super) locks: WorkerLocks,
    /// One permit for each request that waits.
    pub(super) wait_permits: Semaphore,
    /// One permit for each claim that holds copies of its records.
    pub(super) copy_permits: Arc<Semaphore>,
}

impl WaitingWorkers {
    pub(super) fn new() -> WaitingWorkers {
        WaitingWorkers {
            locks: WorkerLocks::default(),
            wait_permits: Semaphore::new(WAITING_REQUESTS_MAX),
            copy_permits: Arc::new(Semaphore::new(COPIED_CLAIMS_MAX)),
        }
    }

    /// How long a request with a permit may wait for records.
    pub(super) fn wait_max(&self) -> Duration {
        if self.wait_permits.available_permits() == 0 { BUSY_REQUEST_WAIT } else { REQUEST_WAIT }
    }
}
