//! Requests to one server, and their answers.

use std::sync::Arc;

use tokio::time::{Instant, sleep};

use super::Cluster;
use crate::Epoch;
use crate::client::error::ClientError;
use crate::client::net::Lane;
use crate::client::options::Ack;
use crate::client::retry::{self, Route};
use crate::transport::STREAMS_VERSION;
use crate::wire::frame::LENGTH_BYTES;
use crate::wire::request::{Outcome, Request, Response};
use crate::wire::request_codec::{decode_response, encode_request, newer_feature};
use crate::wire::streams::StreamRefusal;
use crate::wire::timed::{TIMED_VERSION, requests_time, take_time_request};

impl Cluster {
    /// Sends one request on its own lane and returns the answer.
    ///
    /// # Errors
    /// The error of the node. Otherwise retryable if nothing was sent, and unknown if something
    /// was.
    pub(in crate::client) async fn ask(
        &self,
        address: &str,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response, ClientError> {
        let lane = self.lane(address, deadline).await?;
        self.ask_on(lane, address, encode_request(request), deadline).await
    }

    /// As [`Cluster::ask`], within the deadline of a new call. Asks again if the process was
    /// suspended meanwhile, so only for requests that can be repeated.
    pub(in crate::client) async fn ask_once(
        &self,
        address: &str,
        request: &Request,
    ) -> Result<Response, ClientError> {
        loop {
            let asked = Instant::now();
            let answer = self.ask(address, request, self.deadline()).await;
            let may_repeat = answer.as_ref().is_err_and(|error| retry::may_repeat(error, true));
            if !may_repeat || self.suspensions.resumed_at().is_none_or(|at| at <= asked) {
                return answer;
            }
            sleep(self.config.backoff_min).await;
        }
    }

    /// Sends one request on a new lane and returns the answer.
    ///
    /// # Errors
    /// The error of the node. Otherwise unknown.
    pub(in crate::client) async fn ask_on(
        &self,
        mut lane: Lane,
        address: &str,
        mut frame: Vec<u8>,
        deadline: Instant,
    ) -> Result<Response, ClientError> {
        if requests_time(&frame) && !self.supports(address, TIMED_VERSION) {
            take_time_request(&mut frame[LENGTH_BYTES..]);
        }
        self.check_version(address, &frame)?;
        // A broken lane is noticed when the answer is read.
        let _ = lane.frames.send(frame);
        let late = || {
            ClientError::late(format!("{address} did not answer in time"))
                .with_outcome(Outcome::Unknown)
        };
        let answer = self.within(deadline, lane.answer()).await.ok_or_else(late)?;
        let broke = |text| ClientError::unknown(format!("the lane to {address} broke: {text}"));
        decode_answer(answer.map_err(broke)?).map_err(|error| name_old(address, error))
    }

    /// Asks the leader something until it answers. `may_repeat`: as for [`Cluster::ask_until`].
    pub(in crate::client) async fn ask_leader<T>(
        self: &Arc<Self>,
        request: (&Request, bool),
        convert: impl Fn(Response) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        self.watch_leaders();
        let (mut route, followed) = self.route_to_leader();
        self.ask_until(&mut route, Some(followed), request, convert).await
    }

    /// Asks the servers of a route something until one answers. `may_repeat`: also after a lost
    /// answer, because the request changes nothing. `followed`: only a leader can answer, and the
    /// changes up to this epoch are known.
    pub(in crate::client) async fn ask_until<T>(
        &self,
        route: &mut Route,
        mut followed: Option<Epoch>,
        (request, may_repeat): (&Request, bool),
        convert: impl Fn(Response) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let mut deadline = self.deadline();
        loop {
            let target = route.target().to_owned();
            let known = followed.unwrap_or_default();
            let answer = tokio::select! {
                answer = self.ask(&target, request, deadline) => answer,
                news = self.another_leads(&target, known), if followed.is_some() => {
                    followed = Some(news.epoch);
                    Err(news.into_error())
                }
            };
            let error = match answer.and_then(&convert) {
                Err(error) if retry::may_repeat(&error, may_repeat) => error.into_undone(),
                done => return done,
            };
            let paused = self.pause(route, error, &mut deadline).await;
            if followed.is_some() {
                self.led_no_more(&target, route);
            }
            paused?;
        }
    }

    /// Whether the server at this address is connected, and has at least this protocol version.
    fn supports(&self, address: &str, version: u8) -> bool {
        self.known.lock().links.get(address).is_some_and(|link| link.version() >= version)
    }

    /// Checks that a server knows this request. An older one would close the connection.
    ///
    /// # Errors
    /// Retryable if another server may know it, else final.
    pub(in crate::client) fn check_version(
        &self,
        address: &str,
        frame: &[u8],
    ) -> Result<(), ClientError> {
        let Some(feature) = newer_feature(frame) else { return Ok(()) };
        let known = self.known.lock();
        let is_old =
            |address: &str| known.links.get(address).map(|link| link.version() < STREAMS_VERSION);
        if is_old(address) != Some(true) {
            return Ok(());
        }
        // A server that could not be reached does not help either. An address with several nodes
        // has had its turn if two of them are old.
        let cannot_help = |server: &String| match is_old(server) {
            Some(is_old) => {
                is_old && (known.left.contains_key(server) || !self.dial.has_others(server))
            }
            None => known
                .turns
                .get(server)
                .is_some_and(|turn| turn.try_lock().is_ok_and(|last| last.is_some())),
        };
        let error = too_old(address, &format!("has no {feature}"));
        let is_final = self.config.servers.iter().all(cannot_help);
        Err(if is_final { error } else { error.with_outcome(Outcome::Retryable) })
    }

    /// Must succeed before the first append of a producer is repeated. The servers remember a
    /// limited number of producers, and would store the records of a forgotten one again.
    ///
    /// # Errors
    /// [`Reason::UnknownProducer`](crate::wire::request::Reason) if the records are stored, but
    /// were forgotten. Other errors are retryable.
    pub(in crate::client) async fn check_first(
        &self,
        address: &str,
        producer_id: u128,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        // The records need not have reached a level: a leader without a quorum remembers the
        // producer, too.
        let request = Request::NextSequence { producer_id, ack: Ack::Local.into() };
        let answer = self.ask(address, &request, deadline).await;
        answer.map(drop).map_err(ClientError::into_undone)
    }
}

/// The error for a server that does not know a part of a request, if that is why it refuses.
pub(in crate::client) fn name_old(address: &str, error: ClientError) -> ClientError {
    let ClientError::Final(why) = &error else { return error };
    // A server puts this in front if it cannot parse a request about streams.
    let text = why.text.trim_start_matches("this version does not know the request: ");
    // So `serde_json` begins.
    let fronts = ["unknown field `", "unknown variant `"];
    let unknown = fronts.iter().find_map(|front| text.strip_prefix(front)?.split('`').next());
    match unknown {
        Some("logs" | "add_logs" | "set_log") => too_old(address, "does not support several logs"),
        Some(part) => too_old(address, &format!("does not know `{part}`")),
        None => error,
    }
}

fn too_old(address: &str, lack: &str) -> ClientError {
    ClientError::over(format!("the version of {address} {lack}: upgrade it"))
}

/// The response, unless it is a failure or a refusal.
pub(in crate::client) fn checked(response: Response) -> Result<Response, ClientError> {
    match response {
        Response::Failed(failure) => Err(failure.into()),
        Response::StreamRefused(refusal) => Err(serde_json::from_str::<StreamRefusal>(&refusal)
            .map_or_else(|_| ClientError::unknown("the refusal cannot be understood"), Into::into)),
        response => Ok(response),
    }
}

/// Decodes an answer. After a malformed one, the outcome is unknown.
///
/// # Errors
/// Also the failure or refusal in the answer.
pub(in crate::client) fn decode_answer(frame: Vec<u8>) -> Result<Response, ClientError> {
    let malformed =
        |fault| ClientError::unknown(format!("the answer cannot be understood: {fault}"));
    checked(decode_response(&frame.into()).map_err(malformed)?)
}
