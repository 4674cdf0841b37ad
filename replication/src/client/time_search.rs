//! Finds a record by its time, with requests that every version of the server answers.
//!
//! The times of records never decrease, so a binary search finds the first one from a time on. Each
//! step reads one record.
//!
//! Invariants
//!  T1. The result is the first readable record from that time on, among those that the server
//!      keeps.
//!                                      tests `a_record_is_found_by_its_time`,
//!                                      `lost_records_do_not_stop_a_search`
//!  T2. Only committed records count. They are the same on every server, and never change. see
//!      `Search::run`
//!
//! Bounds: about one request for each doubling of the number of records. Each has the time limit of
//! a call.

use tokio::time::Instant;

use super::cluster::Cluster;
use super::error::ClientError;
use super::retry::{self, Route};
use crate::Lsn;
use crate::wire::request::{Outcome, Reason, Request, Response, Visibility};

/// LSN and time of a record.
type Dated = (Lsn, u64);

/// See [`Client::lsn_at_time`](crate::Client::lsn_at_time).
pub(super) async fn lsn_at_time(cluster: &Cluster, time_ms: u64) -> Result<Lsn, ClientError> {
    let route = cluster.route_home();
    let deadline = cluster.deadline();
    let mut search = Search { cluster, route, deadline, skips_unreadable: false };
    // Number of searches that ended at a record that the server could not read.
    let mut unreadable = 0;
    loop {
        let error = match search.run(time_ms).await {
            Err(error) if is_unreadable(&error) || retry::may_repeat(&error, true) => error,
            done => return done,
        };
        unreadable += usize::from(is_unreadable(&error));
        // Another server may have the record.
        search.skips_unreadable = unreadable >= cluster.config.servers.len();
        let error = error.with_outcome(Outcome::Retryable);
        cluster.pause(&mut search.route, error, &mut search.deadline).await?;
    }
}

fn is_unreadable(error: &ClientError) -> bool {
    matches!(error.reason(), Some(Reason::Storage))
}

struct Search<'a> {
    cluster: &'a Cluster,
    route: Route,
    deadline: Instant,
    /// Skip records that the server cannot read, for example because a repair marked them as lost.
    skips_unreadable: bool,
}

impl Search<'_> {
    /// Searches on one server.
    async fn run(&mut self, time_ms: u64) -> Result<Lsn, ClientError> {
        // Before it answers a read of committed records, a server that lags catches up.
        let mut low = match self.read(None, Visibility::Committed).await {
            Ok(Response::End(end_lsn)) => return Ok(end_lsn),
            Err(error) if !(self.skips_unreadable && is_unreadable(&error)) => return Err(error),
            Ok(Response::Records(records)) => records.first().map_or(Lsn::FIRST, |first| first.lsn),
            _ => Lsn::FIRST,
        };
        // T2. Below this LSN, durable records are committed, and reading them never waits.
        let mut high = self.commit_lsn().await?;
        let mut found = None;
        while low < high {
            let middle = middle_of(low, high);
            match self.first_readable(middle, high).await? {
                Some((lsn, at_ms)) if at_ms < time_ms => low = lsn.next(),
                Some((lsn, _)) => (high, found) = (middle, Some(lsn)),
                None => high = middle,
            }
        }
        // If the last records are unreadable, reading from the first of them reports that.
        Ok(found.unwrap_or(low))
    }

    /// The first record of a range that the server can read.
    async fn first_readable(&mut self, from: Lsn, end: Lsn) -> Result<Option<Dated>, ClientError> {
        let mut low = from;
        let mut high = end;
        let mut found = None;
        let mut step = 0;
        while low < high {
            // Unreadable records are few: search near them first.
            let near = low.plus(step).min(middle_of(low, high));
            match self.first_kept(near).await {
                Ok(record) => (high, found) = (near, record),
                Err(error) if self.skips_unreadable && is_unreadable(&error) => {
                    low = near.next();
                    step = 2 * step + 1;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// The record at `lsn`, or the oldest one if retention has dropped it. `None` at the end of the
    /// log.
    async fn first_kept(&mut self, mut lsn: Lsn) -> Result<Option<Dated>, ClientError> {
        loop {
            match self.read(Some(lsn), Visibility::Durable).await {
                Ok(Response::Records(records)) => {
                    return Ok(records.first().map(|record| (record.lsn, record.time_ms)));
                }
                Ok(_) => return Ok(None),
                Err(error) => match error.reason() {
                    Some(Reason::OutOfRange(kept)) if kept.start > lsn => lsn = kept.start,
                    _ => return Err(error),
                },
            }
        }
    }

    /// The first response to a read of one record: [`Response::Records`] or [`Response::End`].
    async fn read(
        &mut self,
        from: Option<Lsn>,
        visibility: Visibility,
    ) -> Result<Response, ClientError> {
        let to = None;
        let count = Some(1);
        let min_lsn = None;
        let follows = false;
        match self.ask(&Request::Read { from, to, count, min_lsn, visibility, follows }).await? {
            response @ (Response::Records(_) | Response::End(_)) => Ok(response),
            _ => Err(ClientError::retryable("the answer is none to a read")),
        }
    }

    /// Records below this LSN are committed, as far as the server knows.
    async fn commit_lsn(&mut self) -> Result<Lsn, ClientError> {
        let Response::Json(status) = self.ask(&Request::Status).await? else {
            return Err(ClientError::retryable("the answer is no status"));
        };
        let status: serde_json::Value = serde_json::from_str(&status).unwrap_or_default();
        let commit_lsn = status["commit_lsn"].as_u64().map(Lsn::new);
        commit_lsn.ok_or_else(|| ClientError::retryable("the status has no `commit_lsn`"))
    }

    async fn ask(&mut self, request: &Request) -> Result<Response, ClientError> {
        let server = self.route.target();
        let answer = self.cluster.ask(server, request, self.deadline).await?;
        self.deadline = self.cluster.deadline();
        Ok(answer)
    }
}

/// An LSN of a range that is not empty.
fn middle_of(low: Lsn, high: Lsn) -> Lsn {
    low.plus(high.since(low) / 2)
}
