//! Opens or creates the log of a node, and starts the node.
//!
//! | file | does |
//! | --- | --- |
//! | `storage` | opens the log in a directory, or creates it there |
//! | `joining` | agrees with the other nodes on the log that this node must have |
//! | `founding` | decides when a new log 1 may be created |
//! | `store_reads` | reads the backup's store before the node starts |
//! | `starting` | starts the event loop and the tasks of an open log |
//!
//! Crash: a crash while the log is being created leaves an empty directory, or an empty log of a
//! cluster that is not formed yet. The next start continues from either state.

pub(crate) mod founding;
mod joining;
mod starting;
mod storage;
mod store_reads;

use std::sync::Arc;

use cairnlog_datadir::storage_error::StorageError;
use cairnlog_protocol::lineages::Lineages;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::peers::{clocks, dial};
use super::{LocalNode, ServerError};
use crate::driver::storage::Storage;
use crate::events::queue::EventSink;
use crate::events::{Event, EventKind};

pub(crate) use storage::{free_bytes, open_or_create_if_alone};
pub(crate) use store_reads::replacement_of;

/// The task that runs the event loop of a node. The first caller that wants to await the task takes
/// it out of the `Option`.
pub(crate) type NodeTask = Arc<Mutex<Option<JoinHandle<Result<(), StorageError>>>>>;

/// A node that is about to start.
pub(crate) struct Opening {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) failing: FailureReporter,
    /// Receives the task of the event loop once the loop has started.
    pub(crate) task: NodeTask,
    /// Whether the nodes may create the log together. If false, the log must already exist on one
    /// of the nodes.
    pub(crate) may_begin: bool,
    /// For log 1: what the backup knows, if it lists the lineage of the directory as replaced.
    pub(crate) replacement: Option<Lineages>,
}

/// Reports that the node has failed.
#[derive(Clone)]
pub(crate) struct FailureReporter {
    pub(crate) sender: mpsc::Sender<ServerError>,
    /// Where to emit the `Failed` event. `None` if the receiver of the error emits that event
    /// itself.
    pub(crate) event_sink: Option<Arc<EventSink>>,
}

impl FailureReporter {
    async fn report(&self, error: ServerError) {
        if let Some(event_sink) = &self.event_sink {
            event_sink.emit(Event::new(EventKind::Failed).text("reason", error.to_string()));
        }
        // There is no receiver if the server was dropped.
        let _ = self.sender.send(error).await;
    }
}

impl Opening {
    /// Starts the node. `existing` is the log in its directory, if there is one. A node that needs
    /// the other nodes to get its log continues in the background.
    pub(crate) fn begin(self, existing: Option<Storage>) -> Result<(), ServerError> {
        let node = Arc::clone(&self.node);
        let config = &node.context.config;
        let may_adopt = config.adopts && config.has_other_replicas();
        match existing {
            Some(storage) if !may_adopt => self.start_replica(storage)?,
            None if config.is_witness() => self.start_witness()?,
            existing => {
                tokio::spawn(self.join_and_start(existing));
            }
        }
        dial::spawn(&node.context);
        clocks::spawn(&node);
        Ok(())
    }

    /// Starts the node when it has learned from the other nodes which log it must have.
    async fn join_and_start(self, existing: Option<Storage>) {
        let joined = match existing {
            Some(storage) => self.adopt(storage).await,
            None => self.bootstrap().await,
        };
        if let Err(error) = joined.and_then(|storage| self.start_replica(storage)) {
            self.failing.report(error).await;
        }
    }
}
