//! Sends unary requests, with or without retries, and decodes the responses.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::Cluster;
use crate::boxed::BoxFuture;
use crate::client::error::ClientError;
use crate::client::net::Lane;
use crate::client::options::Ack;
use crate::client::retry::{Idempotence, Route};
use crate::wire::json::UNSUPPORTED_PREFIX;
use crate::wire::messages::{Request, Response};
use crate::wire::request::{Outcome, UPGRADE_ADVICE};
use crate::wire::streams::StreamRefusal;

/// The minimum time that [`Cluster::is_refused_on`] waits. A follower refuses at once, but a lost
/// leader never responds.
const LATE_REFUSAL_WAIT_MIN: Duration = Duration::from_secs(1);

impl Cluster {
    /// Sends one request on its own lane and returns the response.
    ///
    /// # Errors
    /// The error that the node returned. Any other failure is retryable if nothing was sent, and
    /// has an unknown outcome if something was sent.
    pub(in crate::client) async fn request(
        &self,
        address: &str,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response, ClientError> {
        let mut lane = self.open_lane(address, deadline).await?;
        self.request_on_lane(&mut lane, address, request.encode(), deadline).await
    }

    /// Sends a request to one server, within the deadline of a new call. The request must be
    /// idempotent: it is retried if the process was suspended meanwhile.
    pub(in crate::client) async fn request_from_server(
        &self,
        address: &str,
        request: &Request,
    ) -> Result<Response, ClientError> {
        loop {
            let started = Instant::now();
            let result = self.request(address, request, self.deadline()).await;
            let may_retry =
                result.as_ref().is_err_and(|error| Idempotence::Idempotent.allows_retry(error));
            if !may_retry || self.suspensions.resumed_at().is_none_or(|at| at <= started) {
                return result;
            }
            sleep(self.config.backoff_min).await;
        }
    }

    /// Sends one request on a lane that was just opened, and returns the response.
    ///
    /// # Errors
    /// The error that the node returned, or the server is too old for the request. A failure after
    /// the request was sent has an unknown outcome.
    #[inline(never)]
    pub(in crate::client) fn request_on_lane<'a>(
        &'a self,
        lane: &'a mut Lane,
        address: &'a str,
        frame: Vec<u8>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Response, ClientError>> {
        Box::pin(async move {
            lane.send(frame);

            match self.run_until(deadline, lane.receive()).await {
                Some(Ok(frame)) => {
                    decode_and_check(frame).map_err(|error| explain_old_version(address, error))
                }
                Some(Err(text)) => Err(ClientError::unknown(format!(
                    "the connection to {address} was lost: {text}"
                ))),
                None => {
                    let error = ClientError::timed_out(format!("{address} did not answer in time"));
                    Err(error.with_outcome(Outcome::Unknown))
                }
            }
        })
    }

    /// Whether the next response on a lane proves that its request had no effect. The caller has
    /// left the lane without that response, because another leader was announced.
    pub(in crate::client) async fn is_refused_on(&self, mut lane: Lane, deadline: Instant) -> bool {
        let wait = LATE_REFUSAL_WAIT_MIN.max(3 * self.config.round_trip);
        let deadline = deadline.min(Instant::now() + wait);
        let Ok(Ok(frame)) = timeout_at(deadline, lane.receive()).await else { return false };
        decode_and_check(frame).is_err_and(|error| error.outcome() != Outcome::Unknown)
    }

    /// Sends a request to the leader, follows leader changes, and retries until the deadline.
    pub(in crate::client) async fn request_from_leader<T>(
        self: &Arc<Self>,
        request: &Request,
        idempotence: Idempotence,
        decode: impl Fn(Response) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        self.watch_leaders();
        let (mut route, mut known_epoch) = self.route_to_leader();
        let mut deadline = self.deadline();
        loop {
            let target = route.target().to_owned();
            let response = tokio::select! {
                response = self.request(&target, request, deadline) => response,
                change = self.wait_for_other_leader(&target, known_epoch) => {
                    known_epoch = change.epoch;
                    Err(change.into_error())
                }
            };
            let error = match response.and_then(&decode) {
                Err(error) if idempotence.allows_retry(&error) => error.into_not_done(),
                result => return result.map_err(|error| route.last_error(error)),
            };

            let backoff_result = self.back_off(&mut route, error, &mut deadline).await;
            self.handle_leader_failure(&target, &route);
            backoff_result?;
        }
    }

    /// Sends an idempotent request to the servers of a route in turn, until one responds or the
    /// deadline passes.
    pub(in crate::client) async fn request_from_any<T>(
        &self,
        route: &mut Route,
        request: &Request,
        decode: impl Fn(Response) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let mut deadline = self.deadline();
        loop {
            let response = self.request(route.target(), request, deadline).await;
            let error = match response.and_then(&decode) {
                Err(error) if Idempotence::Idempotent.allows_retry(&error) => error.into_not_done(),
                result => return result,
            };
            self.back_off(route, error, &mut deadline).await?;
        }
    }

    /// Checks that the servers have not evicted a producer. This must succeed before the first
    /// append of that producer is retried. The servers remember a limited number of producers, and
    /// would store the records of an evicted producer a second time.
    ///
    /// # Errors
    /// [`Reason::UnknownProducer`](crate::wire::request::Reason) if the records are stored, but
    /// their producer was evicted. Other errors are retryable.
    pub(in crate::client) async fn check_producer_not_forgotten(
        &self,
        address: &str,
        producer_id: u128,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        // `Ack::Local` avoids waiting for replication: even a leader without a quorum knows whether
        // it remembers the producer.
        let request = Request::NextSequence { producer_id, ack: Ack::Local.into() };
        let response = self.request(address, &request, deadline).await;
        response.map(drop).map_err(ClientError::into_not_done)
    }
}

/// If a server refuses a request because it does not support a part of it, replaces the server's
/// parse error with advice to upgrade.
pub(in crate::client) fn explain_old_version(address: &str, error: ClientError) -> ClientError {
    let ClientError::Final(why) = &error else { return error };
    let text = why.text.trim_start_matches(UNSUPPORTED_PREFIX);
    let serde_prefixes = ["unknown field `", "unknown variant `"];
    let unsupported =
        serde_prefixes.iter().find_map(|prefix| text.strip_prefix(prefix)?.split('`').next());
    let Some(part) = unsupported else { return error };
    ClientError::permanent(format!(
        "the server at {address} runs a version that does not support `{part}`{UPGRADE_ADVICE}"
    ))
}

/// Returns the response, or its error if it is a failure or a refusal.
pub(in crate::client) fn check_response(response: Response) -> Result<Response, ClientError> {
    match response {
        Response::Failed(failure) => Err(failure.into()),
        Response::StreamRefused(json) => match serde_json::from_str::<StreamRefusal>(&json) {
            Ok(refusal) => Err(refusal.into()),
            Err(_) => Err(ClientError::unknown(
                "the server rejected the request with an error that this client cannot decode",
            )),
        },
        response => Ok(response),
    }
}

/// Decodes a response.
///
/// # Errors
/// The failure or refusal in the response. If the response is malformed, the outcome is unknown.
pub(in crate::client) fn decode_and_check(frame: Vec<u8>) -> Result<Response, ClientError> {
    match Response::decode(&frame.into()) {
        Ok(response) => check_response(response),
        Err(fault) => {
            Err(ClientError::unknown(format!("cannot decode the server's response: {fault}")))
        }
    }
}
