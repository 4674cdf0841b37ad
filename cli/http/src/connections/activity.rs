//! Tracks the requests in flight on a connection, so that the server can choose which connection to
//! close.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};

use axum::http::Method;
use tokio::sync::watch;

/// The state of one connection, shared by its task and the server's connection list. The state
/// only guides which connection is closed, so relaxed atomics suffice.
#[derive(Debug, Default)]
pub(super) struct Activity {
    /// The number of requests whose responses have not been sent yet.
    requests: AtomicUsize,
    /// How many of the `requests` are writes.
    writes: AtomicUsize,
    has_received_request: AtomicBool,
    /// The number of consecutive sweeps (periodic checks of all connections) that have found no
    /// request in flight.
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
        self.has_received_request.store(true, Ordering::Relaxed);
        InFlight { activity: self, is_write }
    }

    pub(super) fn has_received_request(&self) -> bool {
        self.has_received_request.load(Ordering::Relaxed)
    }

    pub(super) fn has_write_in_flight(&self) -> bool {
        self.writes.load(Ordering::Relaxed) > 0
    }

    /// Whether a sweep has found the connection idle, and no request has arrived since.
    pub(super) fn is_idle(&self) -> bool {
        self.idle_sweeps.load(Ordering::Relaxed) > 0
    }

    /// Increments the count of idle sweeps, or resets the count if a request is in flight. Returns
    /// the new count.
    pub(super) fn update_idle_sweeps(&self) -> u32 {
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
        // The wait fails only if the `Activity` was dropped, in which case the connection is gone
        // too.
        async move {
            let _ = is_closing.wait_for(|is_closing| *is_closing).await;
        }
    }
}

/// A guard that counts a request as in flight until the guard is dropped.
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
