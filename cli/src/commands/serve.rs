//! `serve`: the life of a server process, from start to exit.
//!
//! Invariants
//!  V1. The process reports that it serves only after both addresses are bound and the log is open.
//!      A new node of a cluster has no log yet: it reports this while it waits for the other nodes.
//!  V2. A signal stops the process after a flush, with exit code 0. A second signal, at least 0.5 s
//!      later, skips the flush.
//!  V3. Signals and HTTP run on this thread and on those of [`start_http_threads`], the node on
//!      another. So they respond even if the node is busy.
//!  V4. If the storage fails, the process exits with code 3 at once, without waiting for the disk.
//!  V5. HTTP answers before the log is opened, and until the process ends. Otherwise an
//!      orchestrator would kill a node that recovers.
//!      test `d19_probes_answer_while_the_log_opens` in tests/fuse

pub(crate) mod log;

use std::ffi::OsStr;
use std::io;
use std::net::SocketAddr;
use std::num::NonZero;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{self, UnixDatagram};
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use cairnlog_replication::events::EventSender;
use cairnlog_replication::{Event, EventKind, NodeId, Server, ServerConfig, ServerError};
use signal_hook::consts::SIGHUP;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;

use super::config::{check, choose_address};
use super::connecting;
use super::place::create_for_owner_of;
use crate::args::{ServeArgs, unknown_variables};
use crate::exit::{Context, Failure};
use crate::http::{Observed, Site, raise_open_files};
use crate::signals;
use log::EventLog;

/// Signals within this time count as one.
const SAME_SIGNAL_MAX: Duration = Duration::from_millis(500);
/// Also on two cores, where a third one would cost more in switches than it gains.
const HTTP_THREADS_MIN: usize = 2;
const HTTP_THREADS_MAX: usize = 8;
/// Time between two calls of [`extend_timeout`].
const EXTEND_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) fn run(args: &ServeArgs) -> Result<(), Failure> {
    if let Ok(directory) = args.directory() {
        create_for_owner_of(directory);
    }
    let failed = "cannot start a thread";
    let log = EventLog::start(args.log_format, args.log_level, args.node_id).context(failed)?;
    for text in unknown_variables().into_iter().chain(raise_open_files()) {
        log.announce(warning(text));
    }
    let mut ended = check(args).and_then(|mut config| {
        if config.engine.pack && config.engine.scrub_bytes_per_second == 0 {
            log.announce(warning("`pack` packs no segments while `scrub_bytes_per_second` is 0"));
        }
        let node = start_thread("cairnlog-node").context(failed)?;
        let http = start_http_threads().context(failed)?;
        config.events = Some(log.sender.clone());
        connecting::run(serve(config, args, (&node, http), &log))
    });
    if let Err(failure) = &mut ended
        && let Some(reason) = failure.message.take()
    {
        log.announce(Event::new(EventKind::Failed).text("reason", reason));
    }
    log.end();
    ended
}

fn warning(text: impl Into<String>) -> Event {
    Event::new(EventKind::Warning).text("reason", text)
}

/// Starts the threads that serve HTTP beside this one.
fn start_http_threads() -> io::Result<Vec<Handle>> {
    // One core is for the log.
    let cores = available_parallelism().map_or(1, NonZero::get);
    let threads = (cores - 1).clamp(HTTP_THREADS_MIN, HTTP_THREADS_MAX);
    (1..threads).map(|_| start_thread("cairnlog-http")).collect()
}

/// Starts a thread that runs tasks until the process ends. The node has one: a second one would
/// cost more in switches than it gains.
fn start_thread(name: &str) -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

async fn serve(
    config: ServerConfig,
    args: &ServeArgs,
    (on, http_threads): (&Handle, Vec<Handle>),
    log: &EventLog,
) -> Result<(), Failure> {
    let mut signals = Signals::new()?;
    // Bind first, because opening the log may take long: an address in use is then reported at
    // once.
    let listener = TcpListener::bind(&args.http).await;
    let is_taken = listener.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
    let listener = listener.context(format_args!("--http {}", args.http));
    let listener = listener.map_err(|failure| match is_taken {
        true => failure.and("if another server runs here, `cairnlog status` shows it"),
        false => failure,
    })?;
    let address = listener.local_addr().context("--http")?;
    let node = config.node;
    let started = Arc::default();
    let recent = Arc::clone(&log.recent);
    let events = move || recent.lock().iter().cloned().collect();
    let files = (args.token_file.as_deref(), args.tls_dir.clone());
    let site = Site::new(observer(node, Arc::clone(&started)), events, files);
    let site = site.context("--token-file")?;
    tokio::spawn(Arc::clone(&site).serve(listener, log.sender.clone(), http_threads));
    if let Some(folder) = args.etcd_tls_dir.clone() {
        tokio::spawn(watch_certificates(folder, log.sender.clone()));
    }
    let Some(server) = start(config, args.listen(), on, &mut signals).await? else {
        log.announce(Event::new(EventKind::Stopped));
        return Ok(());
    };
    started.get_or_init(|| Arc::downgrade(&server));
    let serving = Arc::clone(&server);
    let streams = on.spawn(async move { serving.streams() }).await;
    site.open(streams.map_err(|error| error.to_string())?);
    announce(&server, node, address, log);
    let failed = tokio::select! {
        error = server.ended() => Some(error),
        () = signals.next() => None,
    };
    notify("STOPPING=1");
    // The stop takes less than a minute.
    extend_timeout();
    if let Some(error) = failed {
        // Dropping the server would wait for the disk, which may never answer (V4).
        std::mem::forget(server);
        // The server has reported the reason as an event.
        return Err(Failure { message: None, ..error.into() });
    }
    let stopped = stop(server, on, &mut signals).await;
    site.end().await;
    stopped
}

/// Warns every day before the certificate for etcd ends. The node itself watches only the one that
/// it shows to nodes.
async fn watch_certificates(folder: PathBuf, events: EventSender) {
    loop {
        for text in connecting::certificate_warnings(&folder) {
            events.send(warning(text));
        }
        sleep(Duration::from_secs(24 * 3600)).await;
    }
}

/// What HTTP reports: the node's status, or why it has no open log.
fn observer(
    node: NodeId,
    started: Arc<OnceLock<Weak<Server>>>,
) -> impl Fn() -> Observed + Send + Sync + 'static {
    let since = Instant::now();
    let without_log = move |reason: &str| Observed::without_log(node.get(), reason);
    move || match started.get().map(Weak::upgrade) {
        Some(Some(server)) => Observed::of(&server),
        Some(None) => without_log("the server is stopping"),
        None => without_log(&format!(
            "the log is being opened, for {} s so far: after a crash, its end is checked first",
            since.elapsed().as_secs()
        )),
    }
}

/// Starts the server. Returns `None` if a signal came first.
async fn start(
    config: ServerConfig,
    listen: &str,
    on: &Handle,
    signals: &mut Signals,
) -> Result<Option<Arc<Server>>, Failure> {
    let directory = config.directory.clone();
    let listen = listen.to_owned();
    let mut starting =
        on.spawn(async move { Server::start(with_address(config, &listen).await).await });
    let started = loop {
        tokio::select! {
            started = &mut starting => break started,
            () = signals.next() => return Ok(None),
            () = sleep(EXTEND_INTERVAL) => extend_timeout(),
        }
    };
    match started.unwrap_or_else(|panic| resume_unwind(panic.into_panic())) {
        Ok(server) => Ok(Some(Arc::new(server))),
        // Nothing was acknowledged yet, so no error here is exit code 3.
        Err(ServerError::Open(error)) => Err(Failure::open(&directory, &error)),
        Err(error) => Err(error).context(directory.display()),
    }
}

/// Sets the address of a server that other machines reach.
async fn with_address(mut config: ServerConfig, listen: &str) -> ServerConfig {
    if config.tls_folder.is_some() {
        let (address, problem) = choose_address(listen).await;
        config.listen = address;
        if let (Some(events), Some(problem)) = (&config.events, problem) {
            events.send(warning(problem));
        }
    }
    config
}

/// Reports that the server serves clients: on standard error, which scripts may read, and to
/// systemd.
fn announce(server: &Server, node: NodeId, http: SocketAddr, log: &EventLog) {
    server.warnings().into_iter().for_each(|text| log.announce(warning(text)));
    let quic = server.local_addr().to_string();
    let event = Event::new(EventKind::Serving).node(node).text("quic", quic);
    log.announce(event.text("http", http.to_string()));
    notify("READY=1");
}

/// Flushes and closes the log.
async fn stop(server: Arc<Server>, on: &Handle, signals: &mut Signals) -> Result<(), Failure> {
    // A task of its own must own the server. If this function kept a reference, the log could not
    // close; if it dropped the last one at the second signal, it would wait for the disk.
    let last = Server::clone(&server);
    drop(server);
    let stopping = on.spawn(last.shutdown());
    let stopped = tokio::select! {
        stopped = stopping => stopped,
        () = signals.next_separate() => {
            return Err("stopped by a second signal, before everything was flushed".into());
        }
    };
    Ok(stopped.unwrap_or_else(|panic| resume_unwind(panic.into_panic()))?)
}

/// SIGTERM, SIGINT, and SIGHUP, which a closed terminal sends.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// `None` if the caller ignores SIGHUP, as `nohup` does.
    hangup: Option<Signal>,
}

impl Signals {
    pub(super) fn new() -> Result<Signals, Failure> {
        let listen = |kind| signal(kind).context("cannot listen for signals");
        let hangup =
            (!signals::is_ignored(SIGHUP)).then(|| listen(SignalKind::hangup())).transpose()?;
        let terminate = listen(SignalKind::terminate())?;
        Ok(Signals { terminate, interrupt: listen(SignalKind::interrupt())?, hangup })
    }

    /// Waits for a signal that is not a copy of the last one: `timeout` and terminals signal the
    /// process and its group.
    pub(super) async fn next_separate(&mut self) {
        let until = Instant::now() + SAME_SIGNAL_MAX;
        loop {
            self.next().await;
            if Instant::now() > until {
                break;
            }
        }
    }

    pub(super) async fn next(&mut self) {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            _ = hangup => {}
        }
    }
}

/// Extends the time limit for a start or a stop by a minute. Otherwise systemd kills a server that
/// recovers a log for longer than `TimeoutStartSec`.
fn extend_timeout() {
    notify("EXTEND_TIMEOUT_USEC=60000000");
}

/// Notifies systemd (`Type=notify`) with a datagram to the socket in `NOTIFY_SOCKET`.
fn notify(message: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET") else { return };
    // The server works without systemd.
    let _ = send(&name, message);
}

fn send(name: &OsStr, message: &str) -> io::Result<usize> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to_addr(message.as_bytes(), &address_of(name)?)
}

/// The address of a path, or with a leading `@` of an abstract name (Linux only).
fn address_of(name: &OsStr) -> io::Result<net::SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(abstract_name) = name.as_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return net::SocketAddr::from_abstract_name(abstract_name);
    }
    net::SocketAddr::from_pathname(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_of_names_are_heard() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let mut names = vec![path.into_os_string()];
        if cfg!(target_os = "linux") {
            names.push(format!("@cairnlog-test-{}", std::process::id()).into());
        }
        for name in names {
            let heard = UnixDatagram::bind_addr(&address_of(&name).unwrap()).unwrap();
            send(&name, "READY=1").unwrap();
            let mut buffer = [0; 64];
            let length = heard.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], b"READY=1");
        }
        assert!(send(OsStr::new("/nonexistent/socket"), "READY=1").is_err());
    }
}
