//! A server, from its start to its end.
//!
//! Owns [`Server`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_engine::Lsn;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinHandle, JoinSet};

use super::logs::Logs;
use super::memory::ClientMemory;
use super::node_client::NodeClient;
use super::{Process, ServerError, logs, renewal, session};
use crate::driver::storage::{Storage, StorageError};
use crate::events::queue::EventSink;
use crate::events::{Event, EventKind};
use crate::lineage;
use crate::node::config::ServerConfig;
use crate::node::opening::{FailureReporter, NodeTask, Opening, open_if_there};
use crate::node::{Host, LocalNode};
use crate::status::report::{Status, VERSION};
use crate::transport::Endpoint;

/// Lanes of all clients together.
const LANES_MAX: u32 = 1 << 16;
/// `shutdown` waits at most this long for the log to close.
const CLOSE_MAX: Duration = Duration::from_secs(40);
/// `shutdown` sends answers to clients for at most this long.
const LAST_ANSWERS: Duration = Duration::from_secs(3);

/// The log of a node that has stopped, and the task of its loop.
type StoppedNode = (Option<Arc<Storage>>, Option<JoinHandle<Result<(), StorageError>>>);

/// A running server. Clones are cheap and refer to the same server.
#[derive(Clone)]
pub struct Server {
    pub(crate) process: Arc<Process>,
    local_addr: SocketAddr,
    /// Receives the reason if the server fails, once.
    failed: Arc<tokio::sync::Mutex<mpsc::Receiver<ServerError>>>,
    task: NodeTask,
}

impl Server {
    /// Starts a node. Needs a Tokio runtime with I/O and time. A node of a new cluster returns at
    /// once and waits for the others in the background; [`Status::is_forming`] is true meanwhile.
    ///
    /// # Errors
    /// See [`ServerError`].
    pub async fn start(config: ServerConfig) -> Result<Server, ServerError> {
        config.check()?;
        let event_sink = Arc::new(EventSink::new(config.events.clone()));
        let event = Event::new(EventKind::Starting).text("version", VERSION).node(config.node);
        event_sink.emit(event.text("directory", config.directory.display().to_string()));
        // Before the log is opened, so that an unusable address leaves no directory behind.
        let endpoint = bind(&config)?;
        // Opening the log may take long; no connections are accepted meanwhile.
        endpoint.let_in(false);
        lineage::restore_logs(&config.directory)?;
        let found = match config.is_witness() {
            true => None,
            false => open_if_there(&config, &event_sink, true).await?,
        };
        endpoint.let_in(true);
        Server::run(config, endpoint, event_sink, found)
    }

    /// Starts a node with an open log, or one whose log must be created first.
    fn run(
        config: ServerConfig,
        endpoint: Endpoint,
        event_sink: Arc<EventSink>,
        found: Option<Storage>,
    ) -> Result<Server, ServerError> {
        let local_addr = endpoint.local_addr();
        // Only counted here: the caller prints the warnings.
        endpoint.warnings().iter().for_each(|_| event_sink.count(EventKind::Warning));
        event_sink.count(EventKind::Serving);
        let lanes = Arc::new(Semaphore::new(usize::try_from(LANES_MAX).unwrap_or(usize::MAX)));
        let host = Host {
            request_permits: lanes,
            siblings: Box::new(|_| None),
            other_nodes: Box::new(NodeClient::default()),
        };
        let node = LocalNode::new(config, endpoint, Arc::clone(&event_sink), host);
        let logs = Arc::new(Logs::beside(&node));
        let memory = Arc::new(ClientMemory::new(&node.site.config, logs.known.clone()));
        let process = Arc::new(Process { node: Arc::new(node), memory, logs });
        let (sender, failed) = mpsc::channel(1);
        let node = Arc::clone(&process.node);
        let task = Arc::new(Mutex::new(None));
        let failing = FailureReporter { sender, event_sink: Some(event_sink) };
        Opening { node, failing, task: Arc::clone(&task), may_begin: true }.begin(found)?;
        tokio::spawn(logs::follow(Arc::downgrade(&process), process.logs.known.clone()));
        tokio::spawn(session::accept(Arc::clone(&process)));
        renewal::spawn(&process.node.site);
        Ok(Server { process, local_addr, failed: Arc::new(failed.into()), task })
    }

    /// The address on which the server listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Problems of the system that slow the server down, in sentences for an operator.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.process.node.site.endpoint.warnings()
    }

    /// The status of this node.
    #[must_use]
    pub fn status(&self) -> Status {
        self.process.status()
    }

    /// Waits until the server cannot go on, and returns the reason once.
    pub async fn ended(&self) -> ServerError {
        match self.failed.lock().await.recv().await {
            Some(error) => error,
            // The reason was returned before, or the server can only end by a shutdown.
            None => std::future::pending().await,
        }
    }

    /// The nodes of all logs, that of log 1 first.
    fn nodes(&self) -> Vec<(Arc<LocalNode>, NodeTask)> {
        let first = (Arc::clone(&self.process.node), Arc::clone(&self.task));
        [first].into_iter().chain(self.process.logs.nodes()).collect()
    }

    /// Hands leadership over if this node leads and the other nodes can go on without it, and
    /// passes the claims of workers to the next leader. Then answers the requests in
    /// flight, which takes 3 s at most, syncs the log and closes it. Drop all clones before: the
    /// directory can be opened again when the last one is gone.
    ///
    /// # Errors
    /// [`ServerError::Storage`] if the last records could not be made durable.
    pub async fn shutdown(self) -> Result<(), ServerError> {
        let site = Arc::clone(&self.process.node.site);
        let event_sink = Arc::clone(&site.event_sink);
        event_sink.emit(Event::new(EventKind::Stopping));
        let hand_over = |(node, _): &(Arc<LocalNode>, NodeTask)| Some(node.log()?.begin_handover());
        let handed_over: Vec<_> = self.nodes().iter().filter_map(hand_over).collect();
        for answered in handed_over {
            // Clients are served meanwhile. The response is the end of the channel.
            let _ = answered.await;
        }
        let logs = self.nodes().into_iter().filter_map(|(node, _)| node.log().cloned());
        let passing: JoinSet<()> =
            logs.map(|log| async move { log.wait_until_claims_are_passed().await }).collect();
        passing.join_all().await;
        // From now on, no further log is opened.
        site.ending.send_replace(true);
        let nodes = self.nodes();
        nodes.iter().for_each(|(node, _)| _ = node.site.ending.send_replace(true));
        // Readers that follow the log, and appends without a quorum, would not end.
        drop(
            tokio::time::timeout(LAST_ANSWERS, site.request_permits.acquire_many(LANES_MAX)).await,
        );
        let stop = |(node, task): &(Arc<LocalNode>, NodeTask)| {
            let storage = node.log().map(|log| {
                // Before the connections close: otherwise one of two replicas would try to continue
                // alone.
                log.stop();
                Arc::clone(log.storage())
            });
            (storage, task.lock().take())
        };
        let stopped: Vec<_> = nodes.iter().map(stop).collect();
        site.endpoint.close().await;
        let stores = nodes.iter().filter_map(|(node, _)| node.site.quorum_store().cloned());
        let closing: JoinSet<()> = stores.map(|store| async move { store.close().await }).collect();
        // Limited, because the disk may not answer.
        drop(tokio::time::timeout(LAST_ANSWERS, closing.join_all()).await);
        self.process.logs.forget();
        drop((nodes, site, self));
        let mut ending = stopped.into_iter().map(|node| tokio::spawn(end(node)));
        let first = ending.next().expect("log 1 is always there");
        let others: Vec<_> = ending.collect();
        // Limited, because the disk may not answer.
        let late = |_| std::io::Error::from(std::io::ErrorKind::TimedOut);
        let ended = tokio::time::timeout(CLOSE_MAX, first).await.map_err(late)?;
        let end_lsn = ended.map_err(std::io::Error::other)??;
        let deadline = tokio::time::Instant::now() + CLOSE_MAX / 8;
        for other in others {
            // The disk of another log may hang for longer. Its next start then reads more.
            if let Ok(ended) = tokio::time::timeout_at(deadline, other).await {
                ended.map_err(std::io::Error::other)??;
            }
        }
        let event = Event::new(EventKind::Stopped);
        event_sink.emit(match end_lsn {
            Some(end_lsn) => event.number("end_lsn", end_lsn.get()),
            None => event,
        });
        Ok(())
    }
}

impl ServerConfig {
    /// Checks the settings against each other, and the certificates.
    ///
    /// # Errors
    /// [`ServerError::Config`] or [`ServerError::Transport`] names what is wrong. A server does not
    /// start with it.
    pub fn check(&self) -> Result<(), ServerError> {
        let record_bytes_max = self.engine.record_bytes_max;
        let memory_min = ClientMemory::bytes_min(record_bytes_max);
        if self.client_memory_bytes < memory_min {
            return Err(ServerError::Config(format!(
                "the memory for clients is {} bytes; records of {record_bytes_max} bytes need at least {memory_min}",
                self.client_memory_bytes
            )));
        }
        self.check_node()
    }
}

fn bind(config: &ServerConfig) -> Result<Endpoint, ServerError> {
    let security = config.security()?;
    let endpoint = Endpoint::bind(config.listen, &security, &config.limits())?;
    endpoint.answer_as(config.node);
    Ok(endpoint)
}

/// Waits for the loop of a node, and closes its log. Returns its end.
async fn end((storage, task): StoppedNode) -> Result<Option<Lsn>, ServerError> {
    if let Some(task) = task {
        task.await.map_err(std::io::Error::other)??;
    }
    let closed = tokio::task::spawn_blocking(move || storage.map(close).transpose());
    Ok(closed.await.map_err(std::io::Error::other)??)
}

/// Closes the log when no task uses it any more. Returns its end.
fn close(mut storage: Arc<Storage>) -> Result<Lsn, StorageError> {
    storage.replica().follow();
    storage.replica().log().sync()?;
    let end_lsn = storage.replica().log().end_lsn();
    let deadline = Instant::now() + LAST_ANSWERS;
    loop {
        match Arc::try_unwrap(storage) {
            Ok(storage) => {
                storage.close()?;
                return Ok(end_lsn);
            }
            // The last task that uses the log closes it.
            Err(_) if Instant::now() > deadline => return Ok(end_lsn),
            Err(shared) => storage = shared,
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[cfg(test)]
pub(crate) mod tests;
