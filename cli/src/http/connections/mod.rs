//! Accepts HTTP connections, and limits their number. Neither slow clients nor many clients keep a
//! probe from its response (row I5 of tests/FAULTS.md).
//!
//! `connection` runs the protocols on one socket, and `exchange` carries one request on it.
//!
//! Invariants
//!  HTTPCONN-1. A new connection is served at once. If there are too many already, the oldest idle
//!      one closes, or else the oldest one without a write: after its response, or at once if it
//!      sends events. At an eighth above the limit, the old connection is aborted.
//!      Tests: `the_newest_is_answered`, `events_make_room`.
//!  HTTPCONN-2. A connection without a request is closed after a time limit, even if it keeps
//!      sending parts of a head. Test: `a_slow_head_is_not_waited_for`.
//!  HTTPCONN-3. When the server stops, the responses in flight are finished.
//!      Test: `an_answer_is_finished`.
//!  HTTPCONN-4. A slow client gets all of a long response. One that reads nothing is disconnected.
//!      Test: `a_slow_client_gets_everything`.
//!  HTTPCONN-5. A reader of events reconnects after a 503. Test: `readers_of_events_come_back`.
//!  HTTPCONN-6. A connection stays on one thread, which keeps its requests in order. A new one goes
//!      to the thread with the fewest. Test: `threads_share_the_connections`.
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
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response};
use cairnlog_replication::frontend::Caller;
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
pub(crate) use self::limits::raise_open_files;

/// The pause after an error of `accept`, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// How often a stopping server checks whether its connections have closed.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What the connections serve.
pub(super) trait Handler: Send + Sync + 'static {
    fn respond(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> impl Future<Output = Response<Body>> + Send;

    /// The current TLS settings. `None` if the server has no certificate.
    fn tls(&self) -> Option<Arc<ServerConfig>>;
}

/// The open connections of a server.
#[derive(Debug)]
pub(super) struct Connections {
    limits: Limits,
    /// Oldest first. A connection that has closed stays until the list is next cleaned.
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

    /// Serves until the process ends, on the current runtime and on `more_threads`.
    pub(super) async fn serve<H: Handler>(
        self: Arc<Self>,
        listener: TcpListener,
        handler: Arc<H>,
        more_threads: Vec<Handle>,
    ) {
        // Each connection holds a clone of its thread's `Arc`, so the strong count is the load.
        let threads: Vec<_> = once(Handle::current()).chain(more_threads).map(Arc::new).collect();
        tokio::spawn(Arc::clone(&self).sweep_idle());

        loop {
            let Ok((socket, peer)) = accept(&listener).await else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let thread = threads.iter().min_by_key(|thread| Arc::strong_count(thread));
            let thread = thread.expect("the current thread is in the list");
            let activity = Arc::new(Activity::default());
            let connection = Connection {
                handler: Arc::clone(&handler),
                peer: peer.ip(),
                activity: Arc::clone(&activity),
                limits: self.limits,
                thread: Arc::clone(thread),
            };

            self.enforce_limit();
            let task = thread.spawn(connection.serve(socket)).abort_handle();
            self.open.lock().push_back(OpenConnection { task, activity: Arc::clone(&activity) });
            // Checked after the push, so that `shut_down` cannot miss this connection.
            if self.is_shutting_down.load(Ordering::SeqCst) {
                activity.close();
            }
        }
    }

    /// Lets all connections finish their responses and close, and waits up to `time_limit` for
    /// that. New connections are still accepted, and closed in the same way.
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
        let _ = timeout(time_limit, all_closed).await;
    }

    /// Aborts the connections that have had no request for too long (HTTPCONN-2).
    async fn sweep_idle(self: Arc<Self>) {
        loop {
            sleep(self.limits.sweep_interval()).await;

            let mut open = self.open.lock();
            for OpenConnection { task, activity } in open.iter() {
                let sweeps_max = if activity.has_had_request() {
                    self.limits.idle_sweeps
                } else {
                    FIRST_HEAD_SWEEPS
                };
                if activity.note_sweep() > sweeps_max {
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
            abort_one(&mut open);
        } else if open.len() >= self.limits.connections {
            close_one(&open);
        }
    }
}

/// Accepts a socket, and detaches it from this runtime, so that another thread can serve it.
async fn accept(listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    let (socket, peer) = listener.accept().await?;
    Ok((socket.into_std()?, peer))
}

/// Aborts the oldest connection without a write in flight, or else the oldest of all.
fn abort_one(open: &mut VecDeque<OpenConnection>) {
    let index = open.iter().position(|connection| !connection.activity.has_write_in_flight());
    if let Some(connection) = open.remove(index.unwrap_or(0)) {
        connection.task.abort();
    }
}

/// Begins to close the oldest idle connection, or else the oldest without a write in flight.
fn close_one(open: &VecDeque<OpenConnection>) {
    let activities = open.iter().map(|connection| &connection.activity);
    let mut candidates = activities.filter(|activity| !activity.is_closing());

    let idle = candidates.clone().find(|activity| activity.is_idle());
    let chosen = idle.or_else(|| candidates.find(|activity| !activity.has_write_in_flight()));
    if let Some(activity) = chosen {
        activity.close();
    }
}
