//! Finds a record by its time.
//!
//! The times of records never decrease, so a binary search finds the first record at or after a
//! given time. Each step reads one record.
//!
//! Invariants
//!  TIME-SEARCH-1. The result is the first readable record at or after that time, among those that
//!      the server keeps. Tests: `a_record_is_found_by_its_time`,
//!      `lost_records_do_not_stop_a_search`.
//!  TIME-SEARCH-2. Only committed records count. They are the same on every server, and never
//!      change. `Search::run` ensures this.
//!  TIME-SEARCH-3. If compaction has removed the records before that one, the result is the start
//!      of their gap, because a client cannot learn their times. Test:
//!      `a_search_by_time_does_not_skip_a_gap` in cli/tests/gaps/reading.rs.
//!
//! Bounds: O(log n) requests for n records. Each request has the time limit of a call.

use cairnlog_engine::{Lsn, LsnRange};
use tokio::time::Instant;

use super::cluster::Cluster;
use super::error::ClientError;
use super::retry::{Idempotence, Route};
use super::status::parse_status;
use crate::status::report::Status;
use crate::wire::messages::{LogRead, Request, Response};
use crate::wire::request::{Outcome, Reason, Visibility};

struct RecordTime {
    lsn: Lsn,
    time_ms: u64,
}

/// Implements [`Client::lsn_at_time`](crate::Client::lsn_at_time).
pub(super) async fn lsn_at_time(cluster: &Cluster, time_ms: u64) -> Result<Lsn, ClientError> {
    let route = cluster.route_from_last_server();
    let deadline = cluster.deadline();
    let mut search = Search { cluster, route, deadline, skips_unreadable: false };
    // Number of searches that ended at a record that the server could not read.
    let mut failed_reads = 0;
    loop {
        let error = match search.run(time_ms).await {
            Ok(lsn) => return Ok(lsn),
            Err(error) => error,
        };
        if is_unreadable(&error) {
            failed_reads += 1;
        } else if !Idempotence::Idempotent.allows_retry(&error) {
            return Err(error);
        }

        // Unreadable records are skipped only after all servers were tried, because another server
        // may have an intact replica.
        search.skips_unreadable = failed_reads >= cluster.config.servers.len();
        let error = error.with_outcome(Outcome::Retryable);
        cluster.back_off(&mut search.route, error, &mut search.deadline).await?;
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
        let skipped = self.bisect(time_ms).await?;
        if skipped.is_empty() {
            return Ok(skipped.end);
        }
        // TIME-SEARCH-3. Find out whether compaction has removed the skipped records. The server
        // refuses a read of such a gap as out of range, although it lies after the log's first LSN.
        let first_lsn = Lsn::new(self.status().await?.first_lsn);
        let start = skipped.start.max(first_lsn);
        if start >= skipped.end {
            return Ok(skipped.end);
        }
        match self.read(Some(start), Visibility::Durable).await {
            Err(error) if matches!(error.reason(), Some(Reason::OutOfRange(_))) => Ok(start),
            Err(error) if !is_unreadable(&error) => Err(error),
            _ => Ok(skipped.end),
        }
    }

    /// The binary search. The result starts after the last record that is older than `time_ms`, and
    /// ends at the first one that is not. It is empty unless records between the two are trimmed,
    /// compacted or unreadable.
    async fn bisect(&mut self, time_ms: u64) -> Result<LsnRange, ClientError> {
        // A server that lags catches up before it serves a read of committed records.
        let mut low = match self.read(None, Visibility::Committed).await {
            Ok(Response::End(end_lsn)) => return Ok(Lsn::FIRST..end_lsn),
            Ok(Response::Records(records)) => records.first().map_or(Lsn::FIRST, |first| first.lsn),
            Ok(_) => Lsn::FIRST,
            Err(error) if self.skips_unreadable && is_unreadable(&error) => Lsn::FIRST,
            Err(error) => return Err(error),
        };

        // TIME-SEARCH-2. Below this LSN, durable records are committed, and reads never wait.
        let mut high = self.commit_lsn().await?;
        let mut old_end = Lsn::FIRST;
        let mut found = None;
        while low < high {
            let middle = middle_of(low, high);
            match self.first_readable(middle, high).await? {
                Some(record) if record.time_ms < time_ms => {
                    low = record.lsn.next();
                    old_end = low;
                }
                Some(record) => {
                    high = middle;
                    found = Some(record.lsn);
                }
                None => high = middle,
            }
        }
        // No readable record is new enough. `low` is then the end of the log, or the first of its
        // trailing unreadable records, so that a read from there reports the error.
        Ok(old_end..found.unwrap_or(low))
    }

    /// The first record of a range that the server can read.
    async fn first_readable(
        &mut self,
        from: Lsn,
        end: Lsn,
    ) -> Result<Option<RecordTime>, ClientError> {
        let mut low = from;
        let mut high = end;
        let mut found = None;
        let mut step = 0;
        while low < high {
            // Unreadable ranges are usually short, so gallop: probe at growing distances from
            // `low`, but never beyond the midpoint.
            let probe = low.plus(step).min(middle_of(low, high));
            match self.read_at_or_after(probe).await {
                Ok(record) => {
                    high = probe;
                    found = record;
                }
                Err(error) if self.skips_unreadable && is_unreadable(&error) => {
                    low = probe.next();
                    step = 2 * step + 1;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// The record at `lsn`, or the oldest one if retention has dropped it. `None` at the end of the
    /// log.
    async fn read_at_or_after(&mut self, mut lsn: Lsn) -> Result<Option<RecordTime>, ClientError> {
        loop {
            match self.read(Some(lsn), Visibility::Durable).await {
                Ok(Response::Records(records)) => {
                    let first = records.first();
                    return Ok(
                        first.map(|first| RecordTime { lsn: first.lsn, time_ms: first.time_ms })
                    );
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
        let request = Request::Read(LogRead {
            from,
            to: None,
            count: Some(1),
            min_lsn: None,
            visibility,
            follows: false,
        });
        match self.request(&request).await? {
            response @ (Response::Records(_) | Response::End(_)) => Ok(response),
            _ => Err(ClientError::retryable("the server sent an unexpected response to a read")),
        }
    }

    async fn status(&mut self) -> Result<Status, ClientError> {
        let Response::Json(status) = self.request(&Request::Status).await? else {
            return Err(ClientError::retryable(
                "the server sent an unexpected response to a status request",
            ));
        };
        parse_status(&status)
    }

    /// Records below this LSN are committed, as far as the server knows.
    async fn commit_lsn(&mut self) -> Result<Lsn, ClientError> {
        Ok(Lsn::new(self.status().await?.commit_lsn))
    }

    /// Sends a request to the current server. Each response restarts the time limit.
    async fn request(&mut self, request: &Request) -> Result<Response, ClientError> {
        let response = self.cluster.request(self.route.target(), request, self.deadline).await?;
        self.deadline = self.cluster.deadline();
        Ok(response)
    }
}

/// The middle of the range `low..high`, which is not empty.
fn middle_of(low: Lsn, high: Lsn) -> Lsn {
    low.plus(high.since(low) / 2)
}
