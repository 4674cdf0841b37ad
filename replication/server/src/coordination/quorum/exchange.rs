//! Sends requests to other nodes over the existing connections, and matches the responses to them.
//! The caller sets the time limit, because a node may never respond. `types` defines the messages.
//!
//! The latency of slow responses is measured, even if they arrive after their time limit, so that
//! the voters can adapt their timeouts.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use cairnlog_protocol::delays::Delays;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::types::{VoterRequest, VoterResponse};
use super::voter_config::HEARTBEAT_MIN;

/// The maximum number of unanswered requests whose send time is remembered.
const UNANSWERED_MAX: usize = 256;

/// Sends a message to a node. Returns false if the node is not connected.
type SendMessage = Box<dyn Fn(NodeId, Message) -> bool + Send + Sync>;

/// Why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RequestError {
    /// The request was not sent.
    #[error("the node is not connected")]
    Disconnected,
    /// The node may have received the request.
    #[error("the node did not respond in time")]
    Late,
    /// The node has replaced the addressed voter, or has not opened it yet.
    #[error(
        "the node cannot take part in elections at the moment: it is still starting, or its \
         election state was reset"
    )]
    NotNow,
    /// The response cannot be decoded.
    #[error("the response is malformed")]
    Malformed,
}

/// Sends requests to other nodes, and waits for the responses.
pub struct Exchange {
    send: SendMessage,
    waiting: Mutex<OpenRequests>,
    /// The instant from which the `_ms` timestamps are measured.
    started: Instant,
}

#[derive(Default)]
struct OpenRequests {
    last_number: u64,
    /// The requests whose callers still wait, by their number.
    waiters: BTreeMap<u64, Waiter>,
    /// When each unanswered request was sent, by its number.
    sent_ms: BTreeMap<u64, u64>,
    delays: Delays,
}

struct Waiter {
    /// The node that the request was sent to. Responses from other nodes are ignored.
    node: NodeId,
    sender: oneshot::Sender<Vec<u8>>,
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange").finish_non_exhaustive()
    }
}

/// Removes the entry of a request when its future completes or is dropped.
struct PendingRequest<'a> {
    exchange: &'a Exchange,
    number: u64,
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        self.exchange.waiting.lock().waiters.remove(&self.number);
    }
}

impl Exchange {
    /// Creates an exchange. `send` sends a message to a node, and returns whether the node was
    /// connected.
    #[must_use]
    pub fn new(send: impl Fn(NodeId, Message) -> bool + Send + Sync + 'static) -> Exchange {
        // Start at a random number, so that a response to a request from before a restart matches
        // no new request. The shift leaves space to count up without overflow.
        let initial_number = getrandom::u64().expect("the system has random numbers") >> 1;
        let waiting = OpenRequests { last_number: initial_number, ..OpenRequests::default() };
        Exchange { send: Box::new(send), waiting: Mutex::new(waiting), started: Instant::now() }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// The estimated latency of recent slow responses. Zero if none was slow.
    pub(super) fn delay(&self) -> Duration {
        let mut waiting = self.waiting.lock();
        waiting.delays.expire(self.now_ms());
        Duration::from_millis(waiting.delays.estimate_ms())
    }

    /// Sends a request to a node, and waits for the response for at most `time_limit`.
    pub(super) async fn request(
        &self,
        node: NodeId,
        request: &VoterRequest,
        time_limit: Duration,
    ) -> Result<VoterResponse, RequestError> {
        let bytes = serde_json::to_vec(request).expect("requests are serializable");
        let (sender, receiver) = oneshot::channel();
        let number = self.register_request(Waiter { node, sender });
        let _pending = PendingRequest { exchange: self, number };

        if !(self.send)(node, Message::ControlRequest { number, bytes }) {
            return Err(RequestError::Disconnected);
        }
        let Ok(Ok(bytes)) = tokio::time::timeout(time_limit, receiver).await else {
            return Err(RequestError::Late);
        };
        serde_json::from_slice(&bytes).map_err(|_| RequestError::Malformed)
    }

    /// Registers the waiter of a new request, and returns the request's number.
    fn register_request(&self, waiter: Waiter) -> u64 {
        let mut waiting = self.waiting.lock();
        waiting.last_number += 1;
        let number = waiting.last_number;
        waiting.waiters.insert(number, waiter);
        waiting.sent_ms.insert(number, self.now_ms());
        if waiting.sent_ms.len() > UNANSWERED_MAX {
            waiting.sent_ms.pop_first();
        }
        number
    }

    /// Handles a response. Ignores it if no request waits for it.
    pub(super) fn handle_response(&self, from: NodeId, number: u64, bytes: Vec<u8>) {
        let mut waiting = self.waiting.lock();
        let now_ms = self.now_ms();
        if let Some(sent_ms) = waiting.sent_ms.remove(&number)
            && Duration::from_millis(now_ms - sent_ms) > HEARTBEAT_MIN
        {
            waiting.delays.record_late_message(sent_ms, now_ms);
        }

        if waiting.waiters.get(&number).is_some_and(|waiter| waiter.node == from)
            && let Some(waiter) = waiting.waiters.remove(&number)
        {
            // The send fails only if the caller no longer waits.
            let _ = waiter.sender.send(bytes);
        }
    }

    pub(super) fn respond(&self, to: NodeId, number: u64, response: &VoterResponse) {
        let bytes = serde_json::to_vec(response).expect("responses are serializable");
        // If the node is no longer connected, it no longer waits for the response.
        let _ = (self.send)(to, Message::ControlResponse { number, bytes });
    }
}
