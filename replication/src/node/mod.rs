//! One replicated log, as this node has it: its storage and event loop, the connections to the
//! other nodes, and the tables of producers and streams.
//!
//! [`Log`] has four doors. They are the only way to a replicated log, for clients, HTTP and
//! programs in this process alike:
//!
//! | door | does |
//! | --- | --- |
//! | `append` | gives records their place, and answers when they have reached their ack level |
//! | `read` | reads records, and says which of them a reader may see on this node |
//! | `look` | answers questions about streams, from committed records only |
//! | `watch` | wakes the readers of a stream |
//!
//! `working` shares the records of streams among workers, above `look` and `append`.
//!
//! `server` has what exists once for each process: the endpoint, the clients, and their memory.
//!
//! Crash: as for the log of the engine. After a restart the node leads only in a new epoch.
//! Threads: those of the log and of `driver`. Everything else runs as tasks of the caller's
//! runtime. A runtime with one thread is fastest, because most tasks only pass data on.

pub(crate) mod append;
pub(crate) mod config;
pub(crate) mod leader;
pub(crate) mod opening;
mod operator;
pub(crate) mod peers;
pub(crate) mod read;
pub(crate) mod streams;
mod tables;
pub(crate) mod work;

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use cairnlog_engine::streams::{LogList, ReplicaStreams};
use cairnlog_engine::{AppendError, Epoch, OpenError};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch as channel};
use tokio::task::{JoinHandle, JoinSet};

use crate::backup::directories;
use crate::client::handle::Client;
use crate::coordination::quorum::QuorumStore;
use crate::driver::handle::Handle;
use crate::driver::storage::{Storage, StorageError};
use crate::events::queue::EventSink;
use crate::events::{Event, EventKind};
use crate::protocol::node_id::NodeId;
use crate::transport::{Endpoint, TransportError};
use crate::wire::request::{Failure, Outcome, Reason};
use append::Appends;
use config::ServerConfig;
use peers::{PeerHandler, Peers};

/// Why a server did not start or had to stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// A setting is invalid or contradicts another one.
    #[error("{0}")]
    Config(String),
    /// The log cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The address cannot be used, or the certificates are invalid.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The storage failed. Check the disk, then start the server again.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The system has no threads or no random numbers left.
    #[error("the system does not give what is needed: {0}")]
    System(#[from] std::io::Error),
}

impl ServerError {
    /// Whether the storage failed: records in flight may be stored or not.
    #[must_use]
    pub fn is_storage(&self) -> bool {
        matches!(self, ServerError::Storage(_))
    }
}

const UNLED: &str = "this node does not lead, and knows no leader";

/// A node, whose log may not be open yet. A witness never has one.
pub(crate) struct Node {
    pub(crate) site: Arc<Site>,
    log: OnceLock<Arc<Log>>,
    /// Why the log is not open yet.
    waits_for: Mutex<String>,
    /// Why the log cannot be opened.
    closed: Mutex<Option<String>>,
    /// Length of the segments of a closed log. 1: not known.
    pub(crate) left_bytes: AtomicU64,
    /// See [`Node::client`]. The task ends with this.
    client: OnceLock<(Client, JoinSet<()>)>,
}

/// Finds the node of another log in this process.
pub(crate) type Siblings = Box<dyn Fn(u32) -> Option<Arc<Node>> + Send + Sync>;

/// The committed list of logs, and whether that is the newest one that the log had.
pub(crate) type KnownLogs = (Arc<LogList>, bool);

/// What surrounds the log of a node.
pub(crate) struct Site {
    pub(crate) config: ServerConfig,
    pub(crate) endpoint: Endpoint,
    pub(crate) peers: Arc<Peers>,
    /// This node's part of the register, with
    /// [`Coordination::Quorum`](config::Coordination::Quorum).
    pub(crate) control: OnceLock<Arc<QuorumStore>>,
    /// Receives events.
    pub(crate) event_sink: Arc<EventSink>,
    /// One permit for each request that is served, of all logs of the process.
    pub(crate) lanes: Arc<Semaphore>,
    pub(crate) siblings: Siblings,
    /// What the log says about all logs, as soon as its streams are known.
    pub(crate) logs: channel::Sender<KnownLogs>,
    /// `true` during shutdown.
    pub(crate) ending: channel::Sender<bool>,
}

/// See the module.
pub(crate) struct Log {
    pub(crate) site: Arc<Site>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) handle: Handle,
    appends: Appends,
    /// The streams of the log; empty as long as it has none.
    streams: OnceLock<ReplicaStreams>,
    /// Notified when the log gets its first stream.
    streams_on: Notify,
    /// What the workers of consumers have, while this node leads.
    working: Mutex<work::Working>,
    turns: work::Turns,
    /// What this node knows of the backup.
    backup: Mutex<operator::backup::Known>,
    /// Number of membership changes that were requested.
    changes: AtomicU64,
    /// The last epoch that an operator gave this node.
    promoted: AtomicU64,
}

fn stopped() -> ServerError {
    ServerError::Storage(StorageError::Append(AppendError::Closed))
}

pub(crate) fn failure(outcome: Outcome, reason: Reason, text: impl Into<String>) -> Failure {
    Failure { outcome, reason, text: text.into() }
}

impl Node {
    pub(crate) fn new(
        config: ServerConfig,
        endpoint: Endpoint,
        event_sink: Arc<EventSink>,
        (lanes, siblings): (Arc<Semaphore>, Siblings),
    ) -> Node {
        let peers = Peers::new(&config, &event_sink);
        let control = OnceLock::new();
        let ending = channel::channel(false).0;
        let logs = channel::channel((Arc::default(), true)).0;
        let site =
            Site { config, endpoint, peers, control, event_sink, lanes, siblings, logs, ending };
        let log = OnceLock::new();
        let client = OnceLock::new();
        let waits_for = Mutex::new("it is being opened".to_owned());
        // Until the disk has answered, it may have a copy.
        let may_have = site.endpoint.log() > 1 && !site.config.is_witness();
        let left_bytes = AtomicU64::new(may_have.into());
        Node { site: Arc::new(site), log, waits_for, closed: Mutex::default(), left_bytes, client }
    }

    pub(crate) fn log(&self) -> Option<&Arc<Log>> {
        self.log.get()
    }

    /// The log cannot be opened, for this reason.
    pub(crate) fn close(&self, reason: String) {
        let before = self.closed.lock().replace(reason.clone());
        if before.as_ref() != Some(&reason) {
            self.site.event_sink.emit(Event::new(EventKind::LogClosed).text("reason", reason));
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.lock().is_some() && self.log().is_none()
    }

    /// Ends a node whose log has failed, without waiting for its disk.
    pub(crate) fn abandon(self: &Arc<Self>) {
        self.site.ending.send_replace(true);
        self.site.peers.set_handler(PeerHandler::None, None);
        if self.log().is_some() {
            // Closing the log could take for ever.
            std::mem::forget(Arc::clone(self));
        }
    }
}

impl Site {
    /// The address of a node for clients.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        if node == self.config.node && self.config.peers.is_empty() {
            return Some(self.endpoint.local_addr().to_string());
        }
        let told = || self.config.peers.get(&node)?.first().cloned();
        self.peers.address_of(node).or_else(told)
    }

    /// The numbers of the further logs below the directory of log 1.
    pub(crate) fn directories(&self) -> Vec<u32> {
        directories(&self.config.directory).into_iter().skip(1).map(|(log, _)| log).collect()
    }

    /// The failure of a node that does not lead. `why`: for people, if no other node does.
    fn led_by(&self, leader: Option<NodeId>, why: impl FnOnce() -> String) -> Failure {
        let others = leader.filter(|leader| *leader != self.config.node);
        let others = others.and_then(|leader| Some((leader, self.address_of(leader)?)));
        let text = match &others {
            Some((node, address)) => format!("node {node} leads, at {address}"),
            None => why(),
        };
        failure(Outcome::Retryable, Reason::NotLeading(others), text)
    }
}

impl Log {
    /// Returns also the task that answers appends.
    fn new(site: &Arc<Site>, storage: Arc<Storage>, handle: Handle) -> (Arc<Log>, JoinHandle<()>) {
        let (appends, responder_task) = Appends::new(&site.config.engine);
        let log = Arc::new(Log {
            site: Arc::clone(site),
            storage,
            handle,
            appends,
            streams: OnceLock::new(),
            streams_on: Notify::new(),
            working: Mutex::default(),
            turns: work::Turns::default(),
            backup: Mutex::default(),
            changes: AtomicU64::new(0),
            promoted: AtomicU64::new(0),
        });
        let answering = tokio::spawn(responder_task.run(Arc::downgrade(&log)));
        (log, answering)
    }

    /// The epoch that this node leads, if it does.
    pub(crate) fn led(&self) -> Option<Epoch> {
        self.handle.led()
    }

    /// The failure of a node that does not lead.
    pub(crate) fn not_leading(&self) -> Failure {
        let seen = self.handle.status();
        if let Some(conflict) = seen.conflict {
            // Another server may belong to the right cluster.
            return failure(Outcome::Retryable, Reason::NotLeading(None), conflict.to_string());
        }
        // A client should not wait for a dead leader.
        let is_alive =
            |node: &NodeId| *node == self.site.config.node || self.site.hears_leader(&seen);
        let leader = seen.leader.filter(is_alive);
        self.site.led_by(leader, || match leader {
            Some(_) => UNLED.to_owned(),
            None => self.leaderless(&seen),
        })
    }

    /// Runs something that may wait for the disk in another thread, so that heartbeats continue.
    pub(crate) async fn in_thread<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Log) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let log = Arc::clone(self);
        let worked = tokio::task::spawn_blocking(move || work(&log));
        worked.await.map_err(|panic| failure(Outcome::Unknown, Reason::Storage, panic.to_string()))
    }
}
