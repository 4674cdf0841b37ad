//! Connection handling shared by log readers and stream readers. A reader receives its records on a
//! lane to one server. After a failure, it opens a new lane to the next server.

use std::sync::Arc;

use cairnlog_protocol::epoch_list::EpochList;
use cairnlog_protocol::history::History;
use tokio::time::Instant;

use super::cluster::{Cluster, decode_and_check};
use super::error::ClientError;
use super::net::Lane;
use super::retry::Route;
use crate::wire::messages::{Request, Response};
use crate::wire::request::Outcome;

/// What a reader does once it has read all available records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AtEnd {
    Stop,
    Wait,
}

/// The lane of one reader, if it is open, and the order in which the reader tries the servers.
#[derive(Debug)]
pub(super) struct ReadLane {
    cluster: Arc<Cluster>,
    route: Route,
    open: Option<OpenLane>,
}

#[derive(Debug)]
struct OpenLane {
    lane: Lane,
    opened_at: Instant,
}

impl ReadLane {
    /// Connects to a random server. No lane is open yet.
    ///
    /// # Errors
    /// No server can be reached.
    pub(super) async fn start(cluster: Arc<Cluster>) -> Result<ReadLane, ClientError> {
        let mut route = cluster.route_from_random_server();
        cluster.connect_to_any(&mut route, cluster.deadline()).await?;
        Ok(ReadLane { cluster, route, open: None })
    }

    pub(super) fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// The server that the open lane leads to, or that the next lane will be opened to.
    pub(super) fn server(&self) -> &str {
        self.route.target()
    }

    pub(super) fn server_count(&self) -> usize {
        self.cluster.config.servers.len()
    }

    pub(super) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Opens a lane. The caller then sends its request.
    pub(super) async fn open(&mut self, deadline: Instant) -> Result<(), ClientError> {
        let lane = self.cluster.open_lane(self.route.target(), deadline).await?;
        self.open = Some(OpenLane { lane, opened_at: Instant::now() });
        Ok(())
    }

    /// Like [`ReadLane::open`], and returns the history of the log on the server.
    pub(super) async fn open_with_history(
        &mut self,
        deadline: Instant,
    ) -> Result<History, ClientError> {
        // The lane is opened first. If another process takes over the address and reports its
        // history, the lane breaks, so no records are read from a server whose history was not
        // checked.
        let lane = self.cluster.open_lane(self.route.target(), deadline).await?;
        let history = self.cluster.history_of(self.route.target(), deadline).await?;
        self.open = Some(OpenLane { lane, opened_at: Instant::now() });
        Ok(history)
    }

    /// The epochs of the log on the server of the open lane, on which no request was sent yet.
    pub(super) async fn epochs_before_read(
        &mut self,
        deadline: Instant,
    ) -> Result<EpochList, ClientError> {
        // If this future is dropped, the next call must not wait for a response on the lane.
        let open = self.open.take();
        let epochs = self.cluster.epochs_of(self.route.target(), deadline).await?;
        self.open = open;
        Ok(epochs)
    }

    /// Sends the request for the records on the open lane.
    pub(super) fn send(&self, request: &Request) {
        if let Some(open) = &self.open {
            open.lane.send(request.encode());
        }
    }

    /// The next response. Without a deadline, waits as long as it takes.
    pub(super) async fn response(
        &mut self,
        deadline: Option<Instant>,
    ) -> Result<Response, ClientError> {
        let lane = &mut self.open.as_mut().expect("the lane is open").lane;
        let frame = match deadline {
            Some(deadline) => match self.cluster.run_until(deadline, lane.receive()).await {
                Some(frame) => frame,
                None => {
                    return Err(ClientError::timed_out("no record arrived before the deadline"));
                }
            },
            None => lane.receive().await,
        };
        match frame {
            // A read changes nothing, so its outcome is never unknown.
            Ok(frame) => decode_and_check(frame).map_err(ClientError::into_not_done),
            Err(text) => Err(ClientError::retryable(format!(
                "the connection to the server was lost: {text}"
            ))),
        }
    }

    /// Resets the backoff after a record was read.
    pub(super) fn reset_backoff(&mut self) {
        self.route.reset_backoff();
    }

    /// Closes the lane after a failure, and backs off before the caller reconnects.
    ///
    /// # Errors
    /// Returns `error` if it is final, or if no time is left for a retry.
    pub(super) async fn handle_failure(
        &mut self,
        error: ClientError,
        at_end: AtEnd,
        deadline: &mut Instant,
    ) -> Result<(), ClientError> {
        let opened_at = self.open.take().map(|open| open.opened_at);
        if error.outcome() == Outcome::Final {
            return Err(error);
        }

        // A reader that waits for new records may be idle far beyond its deadline. If its lane has
        // been up for a while, start over with a new deadline and backoff.
        let backoff_max = self.cluster.backoff().max;
        if at_end == AtEnd::Wait && opened_at.is_some_and(|at| at.elapsed() > backoff_max) {
            *deadline = self.cluster.deadline();
            self.route.reset_backoff();
        }
        self.cluster.back_off(&mut self.route, error, deadline).await
    }

    pub(super) fn close(&mut self) {
        self.open = None;
    }
}
