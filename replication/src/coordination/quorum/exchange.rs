//! Sends requests to other nodes over the existing connections, and matches the responses to them.
//! The caller sets the time limit, because a node may never respond. `types` defines the messages.
//! Late responses are measured, also those that arrive after their time limit.
//!
//! # Messages of openraft
//!
//! Sends the messages of openraft to other voters, and translates the responses and errors.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use openraft::error::{
    InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::types::{Answer, Question, Types};
use super::voter_config::HEARTBEAT_MIN;
use crate::protocol::delays::Delays;
use crate::protocol::{Message, NodeId};

/// The number of unanswered requests whose late responses are recognized.
const UNANSWERED_MAX: usize = 256;

/// Sends a message to a node. False if it is not connected.
type Send = Box<dyn Fn(NodeId, Message) -> bool + std::marker::Send + Sync>;

/// Why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RequestError {
    /// The request was not sent.
    #[error("the node is not connected")]
    Disconnected,
    /// The node may have received the request.
    #[error("the node did not respond in time")]
    Late,
    /// The node has another voter, or has not opened it yet.
    #[error("the node does not have this voter at the moment")]
    NotNow,
    /// The response cannot be decoded.
    #[error("the response is malformed")]
    Malformed,
}

/// Sends requests to other nodes, and waits for the responses.
pub struct Exchange {
    send: Send,
    waiting: Mutex<Waiting>,
    /// Time 0 of `Waiting::delays`.
    started: Instant,
}

#[derive(Default)]
struct Waiting {
    last_number: u64,
    answers: BTreeMap<u64, (NodeId, oneshot::Sender<Vec<u8>>)>,
    /// When each unanswered request was sent, by its number.
    sent_ms: BTreeMap<u64, u64>,
    delays: Delays,
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange").finish_non_exhaustive()
    }
}

/// Removes the entry of a request when its future completes or is dropped.
struct PendingRequest<'a>(&'a Exchange, u64);

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        self.0.waiting.lock().answers.remove(&self.1);
    }
}

impl Exchange {
    /// Creates an exchange. `send` sends a message to a node, and returns whether the node was
    /// connected.
    #[must_use]
    pub fn new(
        send: impl Fn(NodeId, Message) -> bool + std::marker::Send + Sync + 'static,
    ) -> Exchange {
        // Random, so that a response to an earlier process of this node matches no request of this
        // one.
        let first = getrandom::u64().expect("the system has random numbers") >> 1;
        let waiting = Waiting { last_number: first, ..Waiting::default() };
        Exchange { send: Box::new(send), waiting: Mutex::new(waiting), started: Instant::now() }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// How long recent responses took, if they were late. Zero otherwise.
    pub(super) fn delay(&self) -> Duration {
        let mut waiting = self.waiting.lock();
        waiting.delays.expire(self.now_ms());
        Duration::from_millis(waiting.delays.estimate_ms())
    }

    pub(super) async fn ask(
        &self,
        node: NodeId,
        question: &Question,
        within: Duration,
    ) -> Result<Answer, RequestError> {
        let bytes = serde_json::to_vec(question).expect("questions can be written");
        let (sender, answer) = oneshot::channel();
        let number = {
            let mut waiting = self.waiting.lock();
            waiting.last_number += 1;
            let number = waiting.last_number;
            waiting.answers.insert(number, (node, sender));
            waiting.sent_ms.insert(number, self.now_ms());
            if waiting.sent_ms.len() > UNANSWERED_MAX {
                waiting.sent_ms.pop_first();
            }
            number
        };
        let _pending = PendingRequest(self, number);
        if !(self.send)(node, Message::ControlRequest { number, bytes }) {
            return Err(RequestError::Disconnected);
        }
        let answer = tokio::time::timeout(within, answer).await;
        let bytes = answer.map_err(|_| RequestError::Late)?.map_err(|_| RequestError::Late)?;
        serde_json::from_slice(&bytes).map_err(|_| RequestError::Malformed)
    }

    /// Handles a response. Ignores it if no request waits for it.
    pub(super) fn handle_answer(&self, from: NodeId, number: u64, bytes: Vec<u8>) {
        let mut waiting = self.waiting.lock();
        let now_ms = self.now_ms();
        if let Some(sent_ms) = waiting.sent_ms.remove(&number)
            && Duration::from_millis(now_ms - sent_ms) > HEARTBEAT_MIN
        {
            waiting.delays.note_late(sent_ms, now_ms);
        }
        if waiting.answers.get(&number).is_some_and(|(asked, _)| *asked == from)
            && let Some((_, sender)) = waiting.answers.remove(&number)
        {
            // The send fails only if the caller no longer waits.
            let _ = sender.send(bytes);
        }
    }

    pub(super) fn answer(&self, to: NodeId, number: u64, answer: &Answer) {
        let bytes = serde_json::to_vec(answer).expect("answers can be written");
        // If the node is no longer connected, it no longer waits for the response.
        let _ = (self.send)(to, Message::ControlResponse { number, bytes });
    }
}

/// Pause before the next attempt to reach a disconnected voter.
const UNREACHABLE: Duration = Duration::from_millis(100);

/// Creates the connections to the other voters.
pub(super) struct Voters(pub(super) Arc<Exchange>);

/// The connection to one voter.
pub(super) struct Voter {
    exchange: Arc<Exchange>,
    voter_id: u64,
    /// `None` if the stored node number is invalid.
    node: Option<NodeId>,
}

impl RaftNetworkFactory<Types> for Voters {
    type Network = Voter;

    async fn new_client(&mut self, target: u64, node: &u64) -> Voter {
        Voter { exchange: Arc::clone(&self.0), voter_id: target, node: NodeId::new(*node) }
    }
}

type Failed<E = openraft::error::Infallible> = RPCError<u64, u64, RaftError<u64, E>>;

impl Voter {
    async fn ask<E: std::error::Error>(
        &self,
        question: Question,
        option: &RPCOption,
    ) -> Result<Answer, Failed<E>> {
        let unreachable = |error| RPCError::Unreachable(Unreachable::new(&error));
        let node = self.node.ok_or_else(|| unreachable(RequestError::Disconnected))?;
        let answer = match self.exchange.ask(node, &question, option.hard_ttl()).await {
            Ok(Answer::NotNow) => Err(RequestError::NotNow),
            answer => answer,
        };
        answer.map_err(|error| match error {
            RequestError::Disconnected | RequestError::NotNow => unreachable(error),
            RequestError::Late | RequestError::Malformed => {
                RPCError::Network(NetworkError::new(&error))
            }
        })
    }

    fn remote<E: std::error::Error>(&self, error: RaftError<u64, E>) -> Failed<E> {
        RPCError::RemoteError(RemoteError::new(self.voter_id, error))
    }
}

/// The error if the type of the response does not match the request.
fn malformed<E: std::error::Error>() -> Failed<E> {
    RPCError::Network(NetworkError::new(&RequestError::Malformed))
}

impl RaftNetwork<Types> for Voter {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, Failed> {
        match self.ask(Question::Append(self.voter_id, rpc), &option).await? {
            Answer::Append(answer) => answer.map_err(|error| self.remote(error)),
            _ => Err(malformed()),
        }
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, Failed<InstallSnapshotError>> {
        match self.ask(Question::Snapshot(self.voter_id, rpc), &option).await? {
            Answer::Snapshot(answer) => answer.map_err(|error| self.remote(error)),
            _ => Err(malformed()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, Failed> {
        match self.ask(Question::Vote(self.voter_id, rpc), &option).await? {
            Answer::Vote(answer) => answer.map_err(|error| self.remote(error)),
            _ => Err(malformed()),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(UNREACHABLE))
    }
}
