//! Sends unary requests, with or without retries, and decodes the responses.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::format::version::LEVEL_MAX;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Cluster, State};
use crate::boxed::BoxFuture;
use crate::client::error::ClientError;
use crate::client::net::Lane;
use crate::client::options::Ack;
use crate::client::retry::{Idempotence, Route};
use crate::transport::{SKIPS_VERSION, STREAMS_VERSION};
use crate::wire::envelopes::RecordForm;
use crate::wire::json::UNSUPPORTED_PREFIX;
use crate::wire::messages::{Request, Response};
use crate::wire::request::{Outcome, UPGRADE_ADVICE};
use crate::wire::request_codec::required_feature;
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
        let frame = match (request, RecordForm::for_server(lane.version())) {
            (Request::Copy(part), _) if lane.version() >= SKIPS_VERSION => {
                Request::CopyUpTo { level_max: LEVEL_MAX, part: *part }.encode()
            }
            (Request::Copy(part), RecordForm::Whole) => Request::WholeCopy(*part).encode(),
            _ => request.encode(),
        };
        self.request_on_lane(&mut lane, address, frame, deadline).await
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
            self.check_version(address, &frame)?;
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

    /// Checks that a server supports this request. An older server would close the connection.
    ///
    /// # Errors
    /// Retryable if another server may support the request, else final.
    pub(in crate::client) fn check_version(
        &self,
        address: &str,
        frame: &[u8],
    ) -> Result<(), ClientError> {
        let Some(feature) = required_feature(frame) else { return Ok(()) };
        let state = self.state.lock();
        if state.links.get(address).is_none_or(|link| link.version() >= STREAMS_VERSION) {
            return Ok(());
        }

        let error = too_old_error(address, &format!("does not support {feature}"));
        let is_final =
            self.config.servers.iter().all(|server| self.is_old_or_unreachable(&state, server));
        Err(if is_final { error } else { error.with_outcome(Outcome::Retryable) })
    }

    /// Whether a server is known not to support streams, or an attempt to connect to it has failed.
    fn is_old_or_unreachable(&self, state: &State, server: &str) -> bool {
        let Some(link) = state.links.get(server) else {
            let Some(lock) = state.connect_locks.get(server) else { return false };
            return lock.try_lock().is_ok_and(|last_failure| last_failure.is_some());
        };
        // If a DNS name resolves to several nodes, treat it as old only after the client has
        // switched to a second node.
        link.version() < STREAMS_VERSION
            && (state.switched_at.contains_key(server) || !self.dial.has_several_servers(server))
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
    match unsupported {
        Some("logs" | "add_logs" | "set_log") => {
            too_old_error(address, "does not support several logs")
        }
        Some("envelopes" | "fencing_token" | "trim_hint") => {
            too_old_error(address, "does not support keys, headers, timestamps or commands")
        }
        Some("configure" | "configure_new" | "reserved") => {
            too_old_error(address, "does not support the options of streams")
        }
        Some("erase" | "start_erasure" | "log_erasure" | "node_erasure" | "branches_keeping") => {
            too_old_error(address, "does not support compaction or erasure")
        }
        Some("start_compaction" | "log_compaction" | "node_compaction") => {
            too_old_error(address, "does not compact on request")
        }
        Some("search_key") => too_old_error(address, "cannot erase a key"),
        Some("administer") => {
            too_old_error(address, "has no commands for topics, groups and clients")
        }
        Some("keys") => too_old_error(address, "does not support compaction by key"),
        Some("skip") => too_old_error(address, "cannot begin a stream above offset 0"),
        Some(part) => too_old_error(address, &format!("does not support `{part}`")),
        None => error,
    }
}

fn too_old_error(address: &str, limitation: &str) -> ClientError {
    ClientError::permanent(format!(
        "the server at {address} runs a version that {limitation}{UPGRADE_ADVICE}"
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
