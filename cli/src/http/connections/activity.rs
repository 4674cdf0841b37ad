//! What a connection is doing, shared between its task and the list of all connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};

use axum::http::Method;
use tokio::sync::watch;

/// The state of one connection. It only guides which connection is closed, so the counters need no
/// ordering among each other.
#[derive(Debug, Default)]
pub(super) struct Activity {
    /// The requests whose responses are not sent yet.
    requests: AtomicUsize,
    /// Those of the `requests` that may change something.
    writes: AtomicUsize,
    has_had_request: AtomicBool,
    /// The consecutive sweeps that have found no request in flight.
    idle_sweeps: AtomicU32,
    is_closing: watch::Sender<bool>,
}

impl Activity {
    /// Counts a request until the returned guard is dropped.
    pub(super) fn begin_request(self: Arc<Self>, method: &Method) -> InFlight {
        let is_write = !method.is_safe();
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.writes.fetch_add(usize::from(is_write), Ordering::Relaxed);
        self.idle_sweeps.store(0, Ordering::Relaxed);
        self.has_had_request.store(true, Ordering::Relaxed);
        InFlight { activity: self, is_write }
    }

    pub(super) fn has_had_request(&self) -> bool {
        self.has_had_request.load(Ordering::Relaxed)
    }

    pub(super) fn has_write_in_flight(&self) -> bool {
        self.writes.load(Ordering::Relaxed) > 0
    }

    /// Whether a sweep has found the connection idle, and no request has arrived since.
    pub(super) fn is_idle(&self) -> bool {
        self.idle_sweeps.load(Ordering::Relaxed) > 0
    }

    /// Notes a sweep. Returns how many consecutive sweeps, including this one, have found the
    /// connection idle.
    pub(super) fn note_sweep(&self) -> u32 {
        if self.requests.load(Ordering::Relaxed) > 0 {
            self.idle_sweeps.store(0, Ordering::Relaxed);
            return 0;
        }
        self.idle_sweeps.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Makes the connection finish the responses in flight, and then close.
    pub(super) fn close(&self) {
        self.is_closing.send_replace(true);
    }

    pub(super) fn is_closing(&self) -> bool {
        *self.is_closing.borrow()
    }

    /// Resolves when the connection has to close.
    pub(super) fn closing(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut is_closing = self.is_closing.subscribe();
        async move { drop(is_closing.wait_for(|is_closing| *is_closing).await) }
    }
}

/// Counts a request as in flight until it is dropped.
#[derive(Debug)]
pub(super) struct InFlight {
    activity: Arc<Activity>,
    is_write: bool,
}

impl InFlight {
    pub(super) fn activity(&self) -> &Activity {
        &self.activity
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.activity.requests.fetch_sub(1, Ordering::Relaxed);
        self.activity.writes.fetch_sub(usize::from(self.is_write), Ordering::Relaxed);
    }
}
