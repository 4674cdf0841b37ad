//! Fetches the parts of a log as they are on disk, for a backup.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairnlog_format::version::LEVEL_MAX;
use tokio::runtime::Handle;

use super::cluster::Cluster;
use super::error::ClientError;
use super::handle::{Client, decode_sequence};
use super::retry::Route;
use crate::wire::messages::{Request, Response};
use crate::wire::request::{Ack, CopyPart};

/// A backup searches for the leader for this long, and then begins at any node.
const LEADER_SEARCH_MAX: Duration = Duration::from_secs(3);

/// Fetches parts of a cluster's log: see [`Client::log_parts`].
pub struct LogParts {
    cluster: Arc<Cluster>,
    runtime: Handle,
    /// All calls share one route, so that they stay with the server that responds.
    route: Route,
    has_searched_leader: bool,
}

/// For nodes and commands. These methods are not a part of the API.
#[doc(hidden)]
impl Client {
    /// Begins to copy the log. Any node can serve it, but the leader is tried first: others may
    /// lack the newest records. The calls of the result block, and need a running Tokio runtime:
    /// use it in a thread that may block, such as those of `spawn_blocking`.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    #[must_use]
    pub fn log_parts(&self) -> LogParts {
        let cluster = Arc::clone(&self.cluster);
        let (route, _) = cluster.route_to_leader();
        LogParts { cluster, runtime: Handle::current(), route, has_searched_leader: false }
    }
}

impl LogParts {
    /// Fetches one part. `None` if the node does not have it.
    ///
    /// # Errors
    /// No node has served the request before the deadline.
    pub fn fetch(&mut self, part: CopyPart) -> Result<Option<Bytes>, ClientError> {
        if !self.has_searched_leader {
            self.has_searched_leader = true;
            self.search_leader();
        }
        let request = Request::CopyUpTo { level_max: LEVEL_MAX, part };
        let call = self.cluster.request_from_any(&mut self.route, &request, decode_part);
        self.runtime.block_on(call)
    }

    fn search_leader(&mut self) {
        // Only a leader accepts this request, so the route ends at the leader. The producer id is
        // arbitrary.
        let probe = Request::NextSequence { producer_id: 0, ack: Ack::Local };
        let search = self.cluster.request_from_any(&mut self.route, &probe, decode_sequence);
        // Ignore the result: without a leader, any node can serve the backup.
        let _ =
            self.runtime.block_on(async { tokio::time::timeout(LEADER_SEARCH_MAX, search).await });
    }
}

fn decode_part(response: Response) -> Result<Option<Bytes>, ClientError> {
    match response {
        Response::Copied(part) => Ok(part),
        _ => {
            Err(ClientError::unknown("the server sent an unexpected response to a backup request"))
        }
    }
}
