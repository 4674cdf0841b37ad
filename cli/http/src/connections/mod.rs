//! Accepts HTTP connections, and limits their number, so that health probes get a response even if
//! clients are slow or numerous (row I5 of tests/FAULTS.md).
//!
//! A *write request* is one whose method may change something, such as POST. A *sweep* is the
//! periodic check of all connections for idleness.
//!
//! When a new connection would exceed the limit, an old connection is closed:
//!
//! 1. The oldest idle connection is chosen.
//! 2. If none is idle, the oldest connection with no write in flight is chosen. It closes after its
//!    current response, or immediately if that is a resumable stream of server-sent events.
//! 3. At 112.5% of the limit, a connection is aborted without waiting for its response.
//!
//! The module `connection` serves one socket, and `exchange` handles one request.
//!
//! Invariants
//!  HTTPCONN-1. A new connection is served immediately, even at the limit: an old connection is
//!      closed instead. Tests: `the_newest_gets_a_response`, `events_make_room`.
//!  HTTPCONN-2. A connection without a request is closed after a timeout, even if it keeps sending
//!      fragments of headers. Test: `a_slow_head_is_not_waited_for`.
//!  HTTPCONN-3. When the server stops, the responses in flight are finished.
//!      Test: `a_response_is_finished`.
//!  HTTPCONN-4. A slow client receives all of a long response. A client that reads nothing is
//!      disconnected. Test: `a_slow_client_gets_everything`.
//!  HTTPCONN-5. A client of server-sent events reconnects after a 503. Test:
//!      `readers_of_events_come_back`.
//!  HTTPCONN-6. A connection stays on one single-threaded runtime, which keeps its requests in
//!      order. A new connection goes to the runtime with the fewest connections. Test:
//!      `threads_share_the_connections`.
//!
//! Bounds: [`Limits`].

mod activity;
mod connection;
mod drain;
mod exchange;
mod limits;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::iter::once;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response};
use cairnlog_server::frontend::{Caller, HandshakeFailure};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls::ServerConfig;

use self::activity::Activity;
use self::connection::Connection;
use self::limits::FIRST_HEAD_SWEEPS;
pub(super) use self::limits::Limits;
pub use self::limits::raise_open_files;
use crate::metering::Meter;

/// The delay after `accept` fails, for example because too many files are open.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often a stopping server checks whether its connections have closed.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The application that responds to the requests of all connections.
pub(super) trait Handler: Send + Sync + 'static {
    /// Creates the `Meter` that counts the requests and bytes of a new connection.
    fn meter(&self, peer: IpAddr) -> Meter;

    fn respond(
        self: Arc<Self>,
        caller: Caller,
        meter: Arc<Meter>,
        request: Request<Body>,
    ) -> impl Future<Output = Response<Body>> + Send;

    /// Returns the current TLS settings. `None` if the server has no certificate.
    fn tls(&self) -> Option<Arc<ServerConfig>>;

    /// Called after a TLS handshake, so that a renewed certificate keeps the host that clients use.
    /// `server_name` is the host that the client has asked for.
    fn record_host(&self, server_name: Option<&str>, own_address: IpAddr);

    fn report_failed_handshake(&self, peer: IpAddr, failure: &HandshakeFailure);
}

/// The open connections of a server.
#[derive(Debug)]
pub(super) struct Connections {
    limits: Limits,
    /// Oldest first. A closed connection stays in the list until the next sweep, or until the list
    /// reaches the limit.
    open: Mutex<VecDeque<OpenConnection>>,
    is_shutting_down: AtomicBool,
}

#[derive(Debug)]
struct OpenConnection {
    task: AbortHandle,
    activity: Arc<Activity>,
}

impl Connections {
    pub(super) fn new(limits: Limits) -> Connections {
        Connections { limits, open: Mutex::default(), is_shutting_down: AtomicBool::new(false) }
    }

    /// Serves until the process ends, on the current runtime and on `extra_runtimes`.
    pub(super) async fn serve<H: Handler>(
        self: Arc<Self>,
        listener: TcpListener,
        handler: Arc<H>,
        extra_runtimes: Vec<Handle>,
    ) {
        // Each connection holds a clone of its runtime's `Arc`, so the strong count measures the
        // load.
        let runtimes: Vec<_> =
            once(Handle::current()).chain(extra_runtimes).map(Arc::new).collect();
        tokio::spawn(Arc::clone(&self).sweep_idle());

        loop {
            let Ok((socket, peer)) = accept(&listener).await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let least_loaded = runtimes.iter().min_by_key(|runtime| Arc::strong_count(runtime));
            let runtime = least_loaded.expect("the current runtime is in the list");
            let activity = Arc::new(Activity::default());
            let connection = Connection {
                handler: Arc::clone(&handler),
                peer: peer.ip(),
                meter: Arc::new(handler.meter(peer.ip())),
                activity: Arc::clone(&activity),
                limits: self.limits,
                runtime: Arc::clone(runtime),
            };

            self.enforce_limit();
            let task = runtime.spawn(connection.serve(socket)).abort_handle();
            self.open.lock().push_back(OpenConnection { task, activity: Arc::clone(&activity) });
            // Checked after the push, so that `shut_down` cannot miss this connection.
            if self.is_shutting_down.load(Ordering::SeqCst) {
                activity.close();
            }
        }
    }

    /// Tells all connections to finish their responses and close, and waits up to `time_limit`
    /// until they have closed. New connections are still accepted, and closed in the same way.
    pub(super) async fn shut_down(&self, time_limit: Duration) {
        self.is_shutting_down.store(true, Ordering::SeqCst);
        for connection in self.open.lock().iter() {
            connection.activity.close();
        }

        let all_closed = async {
            while self.open.lock().iter().any(|connection| !connection.task.is_finished()) {
                sleep(CLOSE_POLL_INTERVAL).await;
            }
        };
        // If the time limit expires, the shutdown proceeds without the remaining connections.
        let _ = timeout(time_limit, all_closed).await;
    }

    /// Aborts the connections that have had no request for too long (HTTPCONN-2).
    async fn sweep_idle(self: Arc<Self>) {
        loop {
            sleep(self.limits.sweep_interval()).await;

            let mut open = self.open.lock();
            for OpenConnection { task, activity } in open.iter() {
                let sweeps_max = if activity.has_received_request() {
                    self.limits.idle_sweeps
                } else {
                    FIRST_HEAD_SWEEPS
                };
                let idle_sweeps = activity.update_idle_sweeps();
                if idle_sweeps > sweeps_max {
                    task.abort();
                }
            }
            open.retain(|connection| !connection.task.is_finished());
        }
    }

    /// Closes an old connection if a new one would exceed the limit (HTTPCONN-1).
    fn enforce_limit(&self) {
        let mut open = self.open.lock();
        if open.len() < self.limits.connections {
            return;
        }

        open.retain(|connection| !connection.task.is_finished());
        if open.len() >= self.limits.connections_hard_max() {
            abort_oldest(&mut open);
        } else if open.len() >= self.limits.connections {
            close_oldest(&open);
        }
    }
}

/// Accepts a socket, and detaches it from this runtime, so that another thread can serve it.
async fn accept(listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    let (socket, peer) = listener.accept().await?;
    Ok((socket.into_std()?, peer))
}

/// Aborts the oldest connection without a write in flight, or else the oldest connection.
fn abort_oldest(open: &mut VecDeque<OpenConnection>) {
    let index = open.iter().position(|connection| !connection.activity.has_write_in_flight());
    if let Some(connection) = open.remove(index.unwrap_or(0)) {
        connection.task.abort();
    }
}

/// Begins to close the oldest idle connection, or else the oldest without a write in flight.
fn close_oldest(open: &VecDeque<OpenConnection>) {
    let activities = open.iter().map(|connection| &connection.activity);
    let mut candidates = activities.filter(|activity| !activity.is_closing());

    let idle = candidates.clone().find(|activity| activity.is_idle());
    let chosen = idle.or_else(|| candidates.find(|activity| !activity.has_write_in_flight()));
    if let Some(activity) = chosen {
        activity.close();
    }
}
