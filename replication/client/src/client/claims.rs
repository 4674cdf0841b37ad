//! Distributes the records of streams among the workers of a consumer, as in a work queue. The
//! streams may be spread over several logs, each with its own leader.
//!
//! A claim reserves a range of one stream's records for one worker, for a limited time.
//!
//! Invariants
//!  CLIENT-CLAIMS-1. A log that is down does not keep a worker from the records of the other logs.
//!      Test: `a_closed_log_does_not_stop_other_claims` in `cli/tests/work/claims.rs`.

use std::time::Duration;

use cairnlog_engine::answers::Epoch;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use super::error::ClientError;
use super::handle::Client;
use super::retry::Idempotence;
use super::stream_reader::{StreamReadOptions, StreamRecord};
use crate::wire::claims::{ClaimsPage, HeldClaim, PassClaims, RenewClaim, TakeClaim};
use crate::wire::json::JsonRequest;
use crate::wire::messages::{Request, Response};
use crate::wire::streams::{Claim, ClaimOptions};

/// With several logs: how long each leader may wait for records before the next log is polled.
const WAIT_PER_LOG_MAX: Duration = Duration::from_millis(200);
/// With several logs: the timeout of each claim request.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(2);

/// A log from which a worker can claim records. A client sends the request to the leader; a node
/// that leads serves it in its own process.
pub trait ClaimSource: Sync {
    /// The type of claim that this source grants.
    type Claim: Send;

    /// The client of the log. Its settings limit the waits.
    fn client(&self) -> &Client;

    /// Requests a claim once. The leader waits up to `wait` for records.
    fn request_claim(
        &self,
        wanted: &ClaimOptions,
        wait: Duration,
    ) -> impl Future<Output = Result<Option<Self::Claim>, ClientError>> + Send;
}

impl ClaimSource for Client {
    type Claim = Claim;

    fn client(&self) -> &Client {
        self
    }

    async fn request_claim(
        &self,
        wanted: &ClaimOptions,
        wait: Duration,
    ) -> Result<Option<Claim>, ClientError> {
        self.claim_in_this_log(wanted, wait).await
    }
}

/// A claim, and the log that granted it.
pub struct Claimed<'a, S: ClaimSource> {
    /// The claim.
    pub claim: S::Claim,
    log: &'a S,
}

impl Client {
    /// Gets records of one stream to process. No other worker of the consumer gets them for
    /// [`ClaimOptions::seconds`]. Append their result together with [`Claim::commit`]: each result
    /// is then committed exactly once, even if workers die or servers fail. Without a commit, the
    /// records are delivered again. Returns `None` if there is no work for [`ClaimOptions::wait`].
    ///
    /// ```no_run
    /// # use cairnlog_client::{AppendOptions, ClaimOptions, Client, ClientError};
    /// # use cairnlog_client::StreamAppend;
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let wait = std::time::Duration::from_secs(20);
    /// let wanted = ClaimOptions::of_folder("mailer", "orders/").with_wait(wait);
    /// while let Some((claim, orders)) = client.claim(&wanted).await? {
    ///     let mails: Vec<_> =
    ///         orders.iter().map(|order| [b"received: ".as_slice(), order].concat()).collect();
    ///     let result = StreamAppend::to("mails").creating(Default::default()).records(&mails);
    ///     client.append_to_streams(&[claim.commit(), result], AppendOptions::default()).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// No leader was found before the deadline. Retryable instead of `None` while the leader has
    /// records that it cannot commit, as in degraded mode.
    pub async fn claim(
        &self,
        wanted: &ClaimOptions,
    ) -> Result<Option<(Claim, Vec<StreamRecord>)>, ClientError> {
        wanted.check_lengths().map_err(ClientError::Stream)?;

        let logs = if self.logs.is_some() && wanted.is_stream {
            // If the lookup fails, use this client's log: the stream may not exist yet.
            vec![self.of_stream(&wanted.prefix).await.unwrap_or_else(|_| self.clone())]
        } else {
            self.clients_for_prefix(&wanted.prefix).await
        };
        let started = Instant::now();
        loop {
            let wait = wanted.wait.saturating_sub(started.elapsed());
            let Some(Claimed { claim, log }) = Client::claim_from(&logs, wanted, wait).await?
            else {
                return Ok(None);
            };
            if let Some(records) = log.read_or_release(&claim).await? {
                return Ok(Some((claim, records)));
            }
        }
    }

    async fn claim_in_this_log(
        &self,
        wanted: &ClaimOptions,
        wait: Duration,
    ) -> Result<Option<Claim>, ClientError> {
        let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
        let request = JsonRequest::TakeClaim(TakeClaim::new(wanted, wait_ms));
        let held: Option<HeldClaim> = self.request_about_claims(&request).await?;
        match held.map(Claim::from) {
            // A leader of 0.1.5 selects streams only by their prefix.
            Some(claim) if wanted.partitions.is_some() && !wanted.selects(&claim.stream) => {
                // If the release fails, the claim expires.
                let _ = self.keep_claim_in_this_log(&claim, 0).await;
                Err(ClientError::retryable(format!(
                    "cannot claim the records of a topic: the leader runs a version that takes the \
                     stream {:?} for a partition. Upgrade all nodes",
                    claim.stream
                )))
            }
            claim => Ok(claim),
        }
    }

    /// Reads the records of a claim, without those that are commands. Fails if the read ends before
    /// the claim does.
    async fn read_claimed(&self, claim: &Claim) -> Result<Vec<StreamRecord>, ClientError> {
        let mut options = StreamReadOptions::default().with_from(claim.first).with_to(claim.to);
        options.min_lsn = Some(claim.last_lsn.next());
        // The leader grants no records of an open transaction. A follower may not know yet that the
        // transaction has ended, and must not stop before them.
        options.stable = false;
        let mut reader = self.read_stream(&claim.stream, options).await?;
        let mut records = Vec::new();
        while let Some(record) = reader.next_record().await? {
            if record.record.envelope().command().is_none() {
                records.push(record);
            }
        }
        if reader.next_sequence() != Some(claim.to) {
            return Err(ClientError::retryable(
                "the claimed records were deleted before they could be read",
            ));
        }
        Ok(records)
    }

    /// Renews a claim for `seconds` from now on. 0 releases the records, which does not count as a
    /// failed attempt. Returns false if the records were committed, or another worker has claimed
    /// them since.
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn keep_claim(&self, claim: &Claim, seconds: u64) -> Result<bool, ClientError> {
        claim.check_lengths().map_err(ClientError::Stream)?;
        match self.logs {
            Some(_) => {
                self.of_stream(&claim.stream).await?.keep_claim_in_this_log(claim, seconds).await
            }
            None => self.keep_claim_in_this_log(claim, seconds).await,
        }
    }

    async fn request_about_claims<T: DeserializeOwned>(
        &self,
        request: &JsonRequest,
    ) -> Result<T, ClientError> {
        let idempotence = Idempotence::of_json(request);
        let request = Request::json(request.clone());
        self.cluster.request_from_leader(&request, idempotence, decode).await
    }
}

/// For nodes and commands. These methods are not a part of the API.
#[doc(hidden)]
impl Client {
    /// Reads the records of a claim. If some were removed since it was granted, releases it and
    /// returns `None`: the caller then claims again. A failed read also releases it.
    pub async fn read_or_release(
        &self,
        claim: &Claim,
    ) -> Result<Option<Vec<StreamRecord>>, ClientError> {
        match self.read_claimed(claim).await {
            Ok(records) if records.len() as u64 == claim.record_count() => Ok(Some(records)),
            incomplete => {
                // Release the claim, so that a worker gets the records at once.
                let _ = self.keep_claim_in_this_log(claim, 0).await;
                incomplete.map(|_| None)
            }
        }
    }

    /// Requests a claim from the leaders of `logs` in turn, until one has work or `wait` has
    /// passed. A last round then tries each of them without waiting.
    ///
    /// # Errors
    /// All logs have refused the request, or a log that may have work has failed in the last round.
    pub async fn claim_from<'a, S: ClaimSource>(
        logs: &'a [S],
        wanted: &ClaimOptions,
        wait: Duration,
    ) -> Result<Option<Claimed<'a, S>>, ClientError> {
        let started = Instant::now();
        loop {
            let wait_left = wait.saturating_sub(started.elapsed());
            let mut failure = None;
            let mut refusal_count = 0;
            for log in logs {
                let config = &log.client().cluster.config;
                let result = if logs.len() == 1 {
                    // Wait at most half of the client's deadline, so that the response arrives in
                    // time.
                    let wait = wait_left.min(config.deadline / 2);
                    Ok(log.request_claim(wanted, wait).await)
                } else {
                    let wait = wait_left.min(WAIT_PER_LOG_MAX);
                    timeout(RESPONSE_WAIT_MAX, log.request_claim(wanted, wait)).await
                };
                let error = match result {
                    Ok(Ok(Some(claim))) => return Ok(Some(Claimed { claim, log })),
                    Ok(Ok(None)) => continue,
                    // The response was lost, perhaps with the leader. The claim will expire.
                    Ok(Err(error @ ClientError::Unknown(_))) => error,
                    Ok(Err(error)) => {
                        refusal_count += 1;
                        error
                    }
                    Err(_elapsed) => {
                        let number = config.log;
                        let text = format!(
                            "cannot check whether log {number} has records to claim: it did not \
                             respond in time"
                        );
                        ClientError::retryable(text)
                    }
                };
                failure = Some(error);
                sleep(config.backoff_min).await;
            }

            if wait_left.is_zero() || refusal_count == logs.len() {
                return match failure {
                    Some(error) => Err(error),
                    None => Ok(None),
                };
            }
        }
    }

    /// Renews or releases a claim in the log of this client.
    pub async fn keep_claim_in_this_log(
        &self,
        claim: &Claim,
        seconds: u64,
    ) -> Result<bool, ClientError> {
        let request = JsonRequest::RenewClaim(RenewClaim { held: claim.clone().into(), seconds });
        self.request_about_claims(&request).await
    }

    /// For the new leader of `epoch`: fetches the claims that the node at `address` has granted, to
    /// take them over. Returns one page, after the first `skip` claims.
    pub async fn fetch_claims(
        &self,
        address: &str,
        epoch: Epoch,
        skip: usize,
    ) -> Result<ClaimsPage, ClientError> {
        let request =
            Request::json(JsonRequest::PassClaims(PassClaims { epoch: epoch.get(), skip }));
        self.cluster.request_from_server(address, &request).await.and_then(decode)
    }
}

fn decode<T: DeserializeOwned>(response: Response) -> Result<T, ClientError> {
    let Response::Json(text) = response else {
        return Err(ClientError::unknown(
            "the server sent an unexpected response to a claim request",
        ));
    };
    serde_json::from_str(&text)
        .map_err(|error| ClientError::unknown(format!("the response is malformed: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::options::ClientConfig;
    use crate::client::test_cluster::{Fake, Fault};

    /// A worker ends if `claim` fails. The records of a lost response come back by themselves.
    #[tokio::test(start_paused = true)]
    async fn a_worker_outlives_a_lost_response() {
        let fake = Fake::new();
        fake.with(|world| {
            world.takes = Duration::from_secs(2);
            world.faults = [Fault::BreakAfter, Fault::None, Fault::None].into();
        });
        let config = ClientConfig::new(["a", "b", "c"]);
        let client = Client::connect_with_dialer(config, Box::new(fake.clone())).await.unwrap();
        let wanted = ClaimOptions::of_folder("mailer", "orders/").with_wait(Duration::from_secs(1));
        assert_eq!(client.claim(&wanted).await, Ok(None));
        assert!(
            fake.with(|world| world.faults.is_empty()),
            "it asks again, and once more at the end"
        );
        // Without a wait, the program decides.
        fake.with(|world| world.faults.push_back(Fault::BreakAfter));
        let lost = client.claim(&wanted.with_wait(Duration::ZERO)).await;
        assert!(matches!(lost, Err(ClientError::Unknown(_))), "{lost:?}");
    }
}
