//! Requests, renews and lists claims for the workers that are connected to this node. If this node
//! leads, it serves the requests directly. Otherwise it forwards them to the leader.
//!
//! A claim reserves some records of a stream for one worker for a limited time. The workers of a
//! consumer so share its stream as a work queue.
//!
//! Invariants
//!  WORKERS-1. Waiting workers with equal options share one request to the leader of each log, and
//!      at most `WAITING_REQUESTS_MAX` such requests wait at a time: a connection between nodes
//!      has only 256 QUIC streams. Test: `many_workers_wait_at_a_follower` in
//!      tests/node_streams.rs.
//!
//! Bounds: for each log, `COPIED_CLAIMS_MAX` claims hold copies of their records at a time.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::client::claims::ClaimSource;
use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::handle::Client;
use cairnlog_client::wire::json::JsonRequest;
use cairnlog_client::wire::request::{Outcome, Reason};
use cairnlog_client::wire::streams::{Claim, ClaimOptions};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::streams::StreamInfo;
use cairnlog_engine::streams::server::StreamUse;
use tokio::time::{Instant, timeout, timeout_at};

use super::log_handle::{LogHandle, request_permit};
use super::route::{LocalRetry, Need, OPERATION_TIMEOUT, Route, route, with_time_limit};
use super::{NodeStreams, OwnedRecord, ReadCursor};
use crate::node::failure;
use crate::node::work::{CopiedRecords, Grant, RecordCopies};

/// The [text](cairnlog_client::Why::text) of the retryable error with which
/// [`NodeStreams::claim_with_records`] reports that this node lags behind the leader.
pub const NODE_LAGS: &str = "this node does not have the records yet";

/// A claim with its records.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClaimedRecords {
    /// The claim. Append [`Claim::commit`] together with the result of the work.
    pub claim: Claim,
    /// The records from [`Claim::first`] up to [`Claim::to`]: at most 1 MiB, or one longer record.
    pub records: Vec<OwnedRecord>,
}

/// A claim that a worker holds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenClaim {
    /// The claim, without [`Claim::holder`] and [`Claim::has_failed_alone`].
    pub claim: Claim,
    /// The time until the claim expires, in milliseconds.
    pub left_ms: u64,
}

/// The logs that may have records for a worker.
struct WorkLogs {
    available: Vec<WorkLog>,
    /// The error of a log that is not available, if there is such a log.
    unavailable_error: Option<ClientError>,
}

/// One log from which a worker claims records.
struct WorkLog {
    handle: Arc<LogHandle>,
    copies: RecordCopies,
}

impl NodeStreams {
    /// Claims records of one stream for a worker, and returns them. No other worker of the consumer
    /// gets them for [`ClaimOptions::seconds`]. Returns `None` if no work arrives within
    /// [`ClaimOptions::wait`]. [`Client::claim`] describes how a worker uses a claim.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if the options name a stream that does not exist. Retryable if no
    /// leader was found before the deadline, or if the records cannot be read. The claim is then
    /// released. Unknown if the leader does not respond in time: it may still grant the claim,
    /// which then expires.
    pub async fn claim_with_records(
        &self,
        wanted: &ClaimOptions,
    ) -> Result<Option<ClaimedRecords>, ClientError> {
        while let Some(grant) = self.wait_for_grant(wanted, RecordCopies::Include).await? {
            let claim = grant.claim;
            match self.read_claimed_records(&claim, grant.records).await {
                Ok(records) if records.len() as u64 == claim.record_count() => {
                    return Ok(Some(ClaimedRecords { claim, records }));
                }
                incomplete => {
                    // Release the claim (a renewal for 0 s), so that a worker gets the records
                    // immediately. If the release fails, the claim expires instead.
                    let _ = self.keep_claim(&claim, 0).await;
                    // Without an error, some records were removed since the grant. Claim again.
                    incomplete?;
                }
            }
        }
        Ok(None)
    }

    /// Claims records as [`claim_with_records`](Self::claim_with_records) does, but returns only
    /// their sequence numbers. The caller reads the records, and must leave out commands (records
    /// that fence or trim). If it then finds fewer records than [`Claim::record_count`], release
    /// the claim, and request another one.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if the options name a stream that does not exist. Retryable if no
    /// leader was found before the deadline. Unknown if the leader does not respond in time.
    pub async fn claim(&self, wanted: &ClaimOptions) -> Result<Option<Claim>, ClientError> {
        let grant = self.wait_for_grant(wanted, RecordCopies::Omit).await?;
        Ok(grant.map(|grant| grant.claim))
    }

    /// Renews a claim for `seconds` from now on, or releases it with 0. Returns false if its
    /// records were committed, or if another worker has claimed them since.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if the stream is gone. Retryable if no leader was found before the
    /// deadline.
    pub async fn keep_claim(&self, claim: &Claim, seconds: u64) -> Result<bool, ClientError> {
        claim.check_lengths().map_err(ClientError::Stream)?;
        let info = self.look(&claim.stream, StreamUse::Look).await?;
        with_time_limit(self.log(info.log)?.keep_claim(claim, seconds)).await
    }

    /// Requests a claim from the logs until one grants it, or until [`ClaimOptions::wait`] is over.
    async fn wait_for_grant(
        &self,
        wanted: &ClaimOptions,
        copies: RecordCopies,
    ) -> Result<Option<Grant>, ClientError> {
        wanted.check_lengths().map_err(ClientError::Stream)?;
        let deadline = Instant::now() + wanted.wait;
        // Workers with equal options take turns to wait for records. Clear the wait time, so that
        // workers which differ only in that option count as equal.
        let wanted = wanted.clone().with_wait(Duration::ZERO);
        let workers = &self.first_log().workers;

        // The first request returns immediately. Later requests wait for records at the leader, but
        // only while this worker has the lock and a permit.
        let mut guard = None;
        loop {
            let logs = self.candidate_logs(&wanted, copies).await?;
            let mut permit = None;
            if guard.is_some() {
                // If the deadline passes first, send one last request, which does not wait.
                permit = timeout_at(deadline, workers.wait_permits.acquire()).await.ok();
            }
            let wait_max = if permit.is_some() { workers.wait_max() } else { Duration::ZERO };
            let wait = deadline.saturating_duration_since(Instant::now()).min(wait_max);

            let failure = match Client::claim_from(&logs.available, &wanted, wait).await {
                Ok(Some(claimed)) => return Ok(Some(claimed.claim)),
                Ok(None) => logs.unavailable_error,
                Err(error @ ClientError::Stream(_)) => return Err(error),
                // With several logs, another log may still have work, so the loop continues.
                Err(error) if error.outcome() == Outcome::Final && logs.available.len() == 1 => {
                    return Err(error);
                }
                Err(error) => Some(error),
            };
            drop(permit);

            if guard.is_none() {
                guard = workers.locks.wait_for_lock(&wanted, deadline).await;
            }
            if Instant::now() >= deadline {
                return match failure {
                    Some(error) => Err(error),
                    None => Ok(None),
                };
            }
        }
    }

    /// The logs that may contain the requested streams. Fails if none of these logs is available.
    async fn candidate_logs(
        &self,
        wanted: &ClaimOptions,
        copies: RecordCopies,
    ) -> Result<WorkLogs, ClientError> {
        let mut numbers = if wanted.is_stream {
            vec![self.look(&wanted.prefix, StreamUse::Look).await?.log]
        } else {
            self.logs_of_prefix(&wanted.prefix).await?
        };
        // Rotate the logs by the current time, so that a busy log does not starve the others.
        let first = now_ms() % numbers.len() as u64;
        numbers.rotate_left(usize::try_from(first).unwrap_or(0));

        let mut logs = WorkLogs { available: Vec::new(), unavailable_error: None };
        for number in numbers {
            match self.running_log(number) {
                Ok(handle) => logs.available.push(WorkLog { handle, copies }),
                Err(error) => logs.unavailable_error = Some(error),
            }
        }
        match logs.unavailable_error {
            Some(error) if logs.available.is_empty() => Err(error),
            _ => Ok(logs),
        }
    }

    fn running_log(&self, number: u32) -> Result<Arc<LogHandle>, ClientError> {
        let handle = self.log(number)?;
        // Called only for its error, which reports that the node is shutting down.
        handle.node()?;
        Ok(handle)
    }

    /// Returns the claimed records, and counts that as a read of the stream. A leader may already
    /// have `copies` of the records, because it read them to determine the size of the claim.
    async fn read_claimed_records(
        &self,
        claim: &Claim,
        copies: Option<CopiedRecords>,
    ) -> Result<Vec<OwnedRecord>, ClientError> {
        let info = self.look(&claim.stream, StreamUse::Read).await?;
        if let Some(copies) = copies {
            return Ok(copies.into_records());
        }

        let end = claim.to;
        let mut cursor = ReadCursor::at(claim.first);
        cursor.end_before(end);
        let read = self.read_records(&info, &mut cursor, Vec::new(), |records, record| {
            if record.envelope.command().is_some() {
                return ControlFlow::Continue(());
            }
            records.push(OwnedRecord {
                sequence: record.sequence,
                lsn: record.lsn,
                time_ms: record.time_ms,
                bytes: record.bytes.to_vec(),
                envelope: record.envelope.encoded().to_vec(),
            });
            ControlFlow::Continue(())
        });
        let (records, progress) = read.await?;
        if progress.next_sequence < end {
            return Err(ClientError::retryable(NODE_LAGS));
        }
        Ok(records)
    }
}

/// The claims that workers hold in a stream.
///
/// # Errors
/// No leader was found before the deadline.
pub async fn open_claims(
    streams: &NodeStreams,
    info: &StreamInfo,
) -> Result<Vec<OpenClaim>, ClientError> {
    let claims = with_time_limit(streams.log(info.log)?.open_claims(&info.name)).await?;
    let open = claims.into_iter().map(|(claim, left_ms)| {
        // Only the worker that owns a claim may know its holder token. A follower does not
        // receive these fields from the leader, so clear them on the leader too.
        let claim =
            Claim { holder: None, has_failed_alone: false, skipped: 0, omitted: 0, ..claim };
        OpenClaim { claim, left_ms }
    });
    Ok(open.collect())
}

impl ClaimSource for WorkLog {
    type Claim = Grant;

    fn client(&self) -> &Client {
        &self.handle.client
    }

    async fn request_claim(
        &self,
        wanted: &ClaimOptions,
        wait: Duration,
    ) -> Result<Option<Grant>, ClientError> {
        with_claim_time_limit(self.handle.claim(wanted, wait, self.copies)).await
    }
}

/// Times out a request for a claim after [`OPERATION_TIMEOUT`]. The leader may still grant the
/// claim.
async fn with_claim_time_limit(
    request: impl Future<Output = Result<Option<Grant>, ClientError>>,
) -> Result<Option<Grant>, ClientError> {
    timeout(OPERATION_TIMEOUT, request).await.unwrap_or_else(|_| {
        let text = format!("the leader did not respond within {} s", OPERATION_TIMEOUT.as_secs());
        Err(failure(Outcome::Unknown, Reason::TimedOut, text).into())
    })
}

/// Each of these methods drops its reference to the local node before it forwards a request, so
/// that a pending request does not delay a shutdown.
impl LogHandle {
    async fn claim(
        &self,
        wanted: &ClaimOptions,
        wait: Duration,
        copies: RecordCopies,
    ) -> Result<Option<Grant>, ClientError> {
        let copy_permits = match copies {
            RecordCopies::Include => Some(&self.workers.copy_permits),
            RecordCopies::Omit => None,
        };
        let node = self.node()?;
        let mut retry = LocalRetry::with_backoff();
        let client = loop {
            let log = match route(&node, Need::Leadership) {
                Route::Local(log) => log,
                Route::Remote(client) => break client.clone(),
            };
            let _permit = request_permit(&node)?;
            let attempt = log.work_queues.claim(log, wanted.clone(), wait, copy_permits).await;
            if let Some(result) = retry.finish_or_back_off(log, attempt).await {
                return result;
            }
        };
        drop(node);
        let claim = client.request_claim(wanted, wait).await?;
        Ok(claim.map(|claim| Grant { claim, records: None }))
    }

    async fn keep_claim(&self, claim: &Claim, seconds: u64) -> Result<bool, ClientError> {
        let node = self.node()?;
        let mut retry = LocalRetry::with_backoff();
        let client = loop {
            let log = match route(&node, Need::Leadership) {
                Route::Local(log) => log,
                Route::Remote(client) => break client.clone(),
            };
            let _permit = request_permit(&node)?;
            let attempt = log.work_queues.keep_claim(log, claim.clone(), seconds).await;
            if let Some(result) = retry.finish_or_back_off(log, attempt).await {
                return result;
            }
        };
        drop(node);
        client.keep_claim_in_this_log(claim, seconds).await
    }

    /// The claims of a stream, each with the milliseconds until it expires.
    async fn open_claims(&self, stream: &str) -> Result<Vec<(Claim, u64)>, ClientError> {
        let node = self.node()?;
        let mut retry = LocalRetry::with_backoff();
        let client = loop {
            let log = match route(&node, Need::Leadership) {
                Route::Local(log) => log,
                Route::Remote(client) => break client.clone(),
            };
            let _permit = request_permit(&node)?;
            let attempt = log.work_queues.open_claims(log, stream.to_owned()).await;
            if let Some(result) = retry.finish_or_back_off(log, attempt).await {
                return result;
            }
        };
        drop(node);
        client.request_about_streams(&JsonRequest::OpenClaims(stream.to_owned())).await
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_client::{
        Ack, ClientConfig, KeyOptions, NewRecord, OptionsChange, StreamAppend, StreamSettings,
    };

    use super::*;
    use crate::{Server, ServerConfig};

    async fn start_with_stream(folder: &std::path::Path) -> (Server, Client) {
        let mut config = ServerConfig::new(folder.join("log"));
        config.listen = "127.0.0.1:0".parse().expect("a valid address");
        let server = Server::start(config).await.expect("the server works");
        let client = Client::connect(ClientConfig::new([server.local_addr()]))
            .await
            .expect("the server works");
        client.create_stream("a", StreamSettings::default()).await.expect("the server works");
        (server, client)
    }

    async fn append_updates(server: &Server) {
        let mut part = StreamAppend::to("a").record("kept");
        for _ in 0..1200 {
            part = part.whole(NewRecord::new("value").key("k"));
        }
        server.streams().append(&[part], Ack::Quorum).await.expect("the server works");
    }

    async fn remove_superseded(server: &Server, client: &Client) {
        let keys = OptionsChange::default().keys(KeyOptions::default().lag_seconds(0));
        server
            .streams()
            .append(&[StreamAppend::to("a").configuring(keys)], Ack::Quorum)
            .await
            .expect("the server works");
        let deadline = Instant::now() + Duration::from_secs(60);
        while client.stream_info("a").await.expect("the server works").removed_records == 0 {
            assert!(Instant::now() < deadline, "no pass has run");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_claim_that_gains_a_hole_is_released() {
        let folder = tempfile::tempdir().unwrap();
        let (server, client) = start_with_stream(folder.path()).await;
        let streams = server.streams();
        append_updates(&server).await;
        let wanted = ClaimOptions::of_stream("c", "a").with_limit(2).with_seconds(3600);
        let (claim, _) = client.claim(&wanted).await.unwrap().unwrap();

        remove_superseded(&server, &client).await;

        // The record after the hole must not take the place of the second one.
        assert_eq!(streams.read_claimed_records(&claim, None).await.unwrap().len(), 1);
        assert!(client.read_or_release(&claim).await.unwrap().is_none());
        let (claim, records) = client.claim(&wanted).await.unwrap().unwrap();
        assert_eq!((claim.first..claim.to, claim.attempt, records.len()), (0..1, 1, 1));
        client.close().await;
        server.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_claim_that_gains_a_hole_is_taken_again() {
        let folder = tempfile::tempdir().unwrap();
        let (server, client) = start_with_stream(folder.path()).await;
        let wanted = ClaimOptions::of_stream("c", "a").with_wait(Duration::from_secs(60));
        // The request waits at the leader. Its response is not read until the pass is over.
        let mut claiming = Box::pin(client.claim(&wanted));
        assert!(timeout(Duration::from_millis(300), &mut claiming).await.is_err());
        append_updates(&server).await;
        remove_superseded(&server, &client).await;

        let (claim, records) = claiming.await.unwrap().unwrap();
        assert_eq!((claim.first..claim.to, records.len()), (0..1, 1));
        client.close().await;
        server.shutdown().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_claim_may_still_be_granted() {
        let result = with_claim_time_limit(std::future::pending()).await;
        assert_eq!(result.expect_err("no response comes").outcome(), Outcome::Unknown);
    }
}
