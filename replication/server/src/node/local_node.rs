//! [`LocalNode`]: the state that this node keeps for one replicated log, from before the log is
//! open until the server shuts down.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use cairnlog_client::transport::Endpoint;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::config::ServerConfig;
use super::context::Siblings;
use super::other_nodes::OtherNodes;
use super::{Log, NodeContext};
use crate::events::queue::EventSink;
use crate::events::{Event, EventKind};

/// The placeholder size in a status for a replica that may exist, but is not open and has not been
/// measured. It is not 0, because other nodes would conclude from 0 that the replica does not
/// exist, and might declare the log lost.
pub(crate) const UNKNOWN_BYTES: u64 = 1;

/// A node, whose log may not be open yet. A witness never has a log.
pub(crate) struct LocalNode {
    pub(crate) context: Arc<NodeContext>,
    log: OnceLock<Arc<Log>>,
    /// Why the log is not open yet.
    waiting_reason: Mutex<String>,
    /// Whether the directory is empty, and the node knows of no log that it can found or join.
    pub(super) is_empty: AtomicBool,
    /// Why the log cannot be opened.
    closed_reason: Mutex<Option<String>>,
    /// The size of the segments while the log is not open, or [`UNKNOWN_BYTES`].
    closed_bytes: AtomicU64,
    other_nodes: Box<dyn OtherNodes>,
}

/// What a node gets from the process in which it runs.
pub(crate) struct Host {
    /// One permit for each request in flight. The nodes of all logs share them.
    pub(crate) request_permits: Arc<Semaphore>,
    /// Looks up the `LocalNode` of another log in this process.
    pub(crate) siblings: Siblings,
    /// Sends requests to the other nodes of the cluster.
    pub(crate) other_nodes: Box<dyn OtherNodes>,
}

impl LocalNode {
    pub(crate) fn new(
        config: ServerConfig,
        endpoint: Endpoint,
        event_sink: Arc<EventSink>,
        host: Host,
    ) -> LocalNode {
        let context =
            NodeContext::new(config, endpoint, event_sink, host.request_permits, host.siblings);
        // For a log other than log 1, assume that a replica exists until its disk has been checked.
        let may_have_replica = context.log_number() > 1 && !context.config.is_witness();
        LocalNode {
            context: Arc::new(context),
            log: OnceLock::new(),
            waiting_reason: Mutex::new("the log is being opened".to_owned()),
            is_empty: AtomicBool::new(false),
            closed_reason: Mutex::default(),
            closed_bytes: AtomicU64::new(if may_have_replica { UNKNOWN_BYTES } else { 0 }),
            other_nodes: host.other_nodes,
        }
    }

    /// The log, once it is open.
    pub(crate) fn log(&self) -> Option<&Arc<Log>> {
        self.log.get()
    }

    pub(super) fn set_log(&self, log: Arc<Log>) {
        let is_first = self.log.set(log).is_ok();
        assert!(is_first, "the log is opened once");
    }

    pub(crate) fn other_nodes(&self) -> &dyn OtherNodes {
        &*self.other_nodes
    }

    /// Reports what the node is waiting for before it can open its log.
    pub(super) fn report_waiting_for(&self, text: &str) {
        let event = Event::new(EventKind::WaitsForOthers).text("reason", text.to_owned());
        self.context.event_sink.emit(event);
        self.set_waiting_for(text);
    }

    /// Like [`LocalNode::report_waiting_for`], but without an event.
    pub(super) fn set_waiting_for(&self, text: &str) {
        *self.waiting_reason.lock() = format!("waiting for {text}");
    }

    /// Reports why the node cannot create its log until an operator acts. Warns once per reason.
    pub(super) fn report_obstacle(&self, reason: String) {
        let previous = std::mem::replace(&mut *self.waiting_reason.lock(), reason.clone());
        // Some reasons contain a time, and would otherwise be new on every attempt.
        let words = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        if words(&previous) != words(&reason) {
            self.context.event_sink.emit(Event::new(EventKind::Warning).text("reason", reason));
        }
    }

    pub(super) fn waiting_reason(&self) -> String {
        self.waiting_reason.lock().clone()
    }

    /// Marks the log as impossible to open. Emits an event with the reason, unless it is the same
    /// as last time.
    pub(crate) fn close(&self, reason: String) {
        let previous = self.closed_reason.lock().replace(reason.clone());
        if previous.as_ref() != Some(&reason) {
            self.context.event_sink.emit(Event::new(EventKind::LogClosed).text("reason", reason));
        }
    }

    /// Whether opening the log has failed, and no later attempt has succeeded.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed_reason.lock().is_some() && self.log().is_none()
    }

    pub(super) fn closed_reason(&self) -> Option<String> {
        self.closed_reason.lock().clone()
    }

    /// Sets the size that the status reports while the log is not open.
    pub(crate) fn set_closed_bytes(&self, bytes: u64) {
        self.closed_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn closed_bytes(&self) -> u64 {
        self.closed_bytes.load(Ordering::Relaxed)
    }

    /// Shuts down a node whose log has failed, without waiting for its disk.
    pub(crate) fn abandon(self: &Arc<Self>) {
        self.context.ending.send_replace(true);
        self.context.peers.refuse_all();
        if self.log().is_some() {
            // Leak the node on purpose. Dropping it would close the log, which could block forever
            // on a failed disk.
            std::mem::forget(Arc::clone(self));
        }
    }
}
