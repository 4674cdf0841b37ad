//! Opens the connections between nodes. `server` accepts them.
//!
//! Each pair of nodes has one connection, which the node with the lower node id opens and reopens.
//!
//! A node that has not been dialed for [`DIAL_BACK_DELAY`] dials the other node itself, because the
//! other node may not know this node, or its new address. So a new or moved node needs the
//! addresses of the others, but they do not need its address. Test: `members_are_added_and_removed`
//! in tests/quorum.rs.
//!
//! If those others have all lost their disks, they found a new log unless this node reaches them
//! first. So it dials *eagerly* while they may be about to start without knowing it.
//!
//! The dialing node replaces a connection before its maximum age, and when either node has a new
//! certificate. Otherwise the gap could look like the loss of a leader. Tests:
//! `s3_a_connection_is_replaced_before_it_ends` in tests/callers.rs, and
//! `nodes_replace_their_connections_after_a_renewal` in cli/tests/certificates/ending.rs.

use std::future::pending;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::transport::{PeerConnection, TransportError};
use cairnlog_protocol::node_id::NodeId;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::certificates::Renewals;
use crate::events::{Event, EventKind};
use crate::node::NodeContext;
use crate::node::config::ServerConfig;

/// The first pause between two attempts to connect. It doubles with each attempt.
pub(super) const RETRY_MIN: Duration = Duration::from_millis(50);
/// The longest pause between two attempts to connect.
const RETRY_MAX: Duration = Duration::from_secs(1);
/// A node that has not been dialed for this time, or for six round trips, opens the connection
/// itself. The time is longer than the other node's pause between two attempts.
const DIAL_BACK_DELAY: Duration = Duration::from_secs(2);
/// An event reports a peer after this many failed attempts in a row. Nodes start one after the
/// other, so the first failures are normal.
const FAILURES_BEFORE_REPORT: u32 = 3;
/// Eager attempts continue for this many periods when only one peer is still absent.
const EAGER_PERIODS_AFTER_RETURN: u32 = 10;
/// Eager attempts end after this many refused handshakes.
const EAGER_REFUSALS_MAX: u32 = 4;

/// An eager attempt to connect begins this often, and has this time for its handshake.
pub(in crate::node) fn eager_period(config: &ServerConfig) -> Duration {
    Duration::from_millis(200).max(4 * config.round_trip)
}

/// The maximum age of one connection: `longest` minus a random jitter of up to 25%, so that
/// connections do not all expire at once.
pub(crate) fn lifetime(longest: Duration) -> Duration {
    // A new `RandomState` is a source of randomness. Subtract up to 255/1024 of `longest`.
    let random = u32::try_from(RandomState::new().hash_one(0) % 256).expect("below 256");
    longest - longest / 1024 * random
}

/// Starts a task for the connection to each other node.
pub(in crate::node) fn spawn(context: &Arc<NodeContext>) {
    for peer in context.config.peers.keys() {
        if *peer != context.config.node {
            tokio::spawn(keep_connected(Arc::clone(context), *peer));
        }
    }
}

/// The pauses between the attempts to connect to a peer.
struct DialBackoff {
    next: Duration,
    min: Duration,
    max: Duration,
}

impl DialBackoff {
    fn for_peer(context: &NodeContext, peer: NodeId) -> DialBackoff {
        if peer < context.config.node {
            // The peer should dial this node, so this node gives it time.
            let pause = DIAL_BACK_DELAY.max(6 * context.config.round_trip);
            DialBackoff { next: pause, min: pause, max: pause }
        } else {
            DialBackoff { next: Duration::ZERO, min: RETRY_MIN, max: RETRY_MAX }
        }
    }

    /// Returns the next pause, and doubles the one after it.
    fn advance(&mut self) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).clamp(self.min, self.max);
        pause
    }

    fn reset(&mut self) {
        self.next = self.min;
    }
}

/// Keeps a connection to a peer, until the node shuts down.
async fn keep_connected(context: Arc<NodeContext>, peer: NodeId) {
    let mut failures = DialFailures::default();
    let mut backoff = DialBackoff::for_peer(&context, peer);
    // In the first round, a running peer has not had the time to dial this node.
    let mut is_first = true;
    while !context.is_shutting_down() {
        let is_eager = !std::mem::take(&mut is_first) && is_absent_stranger(&context, peer);
        let attempt = tokio::select! {
            attempt = dial_after(&context, peer, backoff.advance()) => attempt,
            dialed = dial_eagerly(&context, peer), if is_eager => Some(Ok(dialed)),
        };
        match attempt {
            Some(Ok(dialed)) => {
                failures = DialFailures::default();
                if serve_and_replace(&context, dialed).await {
                    backoff.reset();
                }
            }
            Some(Err(error)) => failures.count_and_report(&context, peer, &error),
            None => {}
        }
    }
}

/// Connects to a peer after a pause. `None` if the peer is connected by then, or if the node shuts
/// down.
async fn dial_after(
    context: &NodeContext,
    peer: NodeId,
    pause: Duration,
) -> Option<Result<Dialed, TransportError>> {
    let mut ending = context.ending.subscribe();
    // The timeout serves as a sleep that a shutdown interrupts.
    let is_ending = timeout(pause, ending.wait_for(|ending| *ending)).await.is_ok();
    if is_ending || context.peers.is_connected(peer) {
        return None;
    }
    dial(context, peer).await
}

/// Whether this node has log 1, and `peer` is absent and may have a `peer` setting without this
/// node.
fn is_absent_stranger(context: &NodeContext, peer: NodeId) -> bool {
    let config = &context.config;
    let peers = &context.peers;
    let is_absent = config.other_replicas().any(|node| node == peer) && !peers.is_connected(peer);
    let is_known_there =
        peers.replicas_configured_on(peer).is_some_and(|nodes| nodes.contains(&config.node));
    let has_first_log = context.log_number() == 1 && peers.state.lock().log_id.is_some();
    has_first_log && is_absent && !is_known_there
}

/// Whether enough nodes are absent to found a new log among themselves.
fn are_several_absent(context: &NodeContext) -> bool {
    let absent = context.config.other_replicas().filter(|node| !context.peers.is_connected(*node));
    absent.count() > 1
}

/// Begins a short attempt in each [`eager_period`], because one long attempt repeats its first
/// packet more and more rarely. Leaves a peer that keeps refusing to the usual attempts.
async fn dial_eagerly(context: &NodeContext, peer: NodeId) -> Dialed {
    let period = eager_period(&context.config);
    // This pause limits the rate if the peer closes each connection at once.
    sleep(RETRY_MIN).await;
    let mut eager_until = Instant::now();
    let mut refusals = 0;
    while is_absent_stranger(context, peer) && refusals < EAGER_REFUSALS_MAX {
        let next_attempt = Instant::now() + period;
        if are_several_absent(context) {
            // The others may come back before this peer, and found the log with it.
            eager_until = Instant::now() + EAGER_PERIODS_AFTER_RETURN * period;
        }
        if Instant::now() < eager_until {
            match timeout(period, dial(context, peer)).await {
                Ok(Some(Ok(dialed))) => return dialed,
                // The name of a container exists only while it runs.
                Err(_) | Ok(Some(Err(TransportError::UnknownName(_)))) => {}
                Ok(Some(Err(_))) => {
                    // A node also refuses for a moment while it starts or stops.
                    refusals += 1;
                    sleep(RETRY_MIN).await;
                    continue;
                }
                Ok(None) => break,
            }
        }
        sleep_until(next_attempt).await;
    }
    pending().await
}

/// The consecutive failed attempts to connect to a peer.
#[derive(Default)]
struct DialFailures {
    count: u32,
    /// The last reported reason, without its digits: some reasons contain a time, and would
    /// otherwise count as new on every attempt.
    reported: String,
}

impl DialFailures {
    /// Counts a failure, and reports each new reason once.
    fn count_and_report(&mut self, context: &NodeContext, peer: NodeId, error: &TransportError) {
        self.count += 1;
        let reason = error.to_string();
        let without_digits: String = reason.chars().filter(|c| !c.is_ascii_digit()).collect();
        if self.count >= FAILURES_BEFORE_REPORT && without_digits != self.reported {
            let event = match error {
                TransportError::TooOld => Event::new(EventKind::PeerTooOld).node(peer),
                _ => Event::new(EventKind::PeerUnreachable).node(peer).text("reason", reason),
            };
            context.event_sink.emit(event);
            self.reported = without_digits;
        }
    }
}

/// A connection that this node has opened.
struct Dialed {
    connection: PeerConnection,
    renewals: Renewals,
}

/// Connects to a peer. `None` if the node shuts down first.
async fn dial(context: &NodeContext, peer: NodeId) -> Option<Result<Dialed, TransportError>> {
    let renewals = Renewals::from_now(context);
    let addresses = context.config.peers.get(&peer).map_or(&[][..], Vec::as_slice);
    let mut ending = context.ending.subscribe();
    tokio::select! {
        _ = ending.wait_for(|ending| *ending) => None,
        result = context.endpoint.connect_peer(context.config.node, peer, addresses) => {
            Some(result.map(|connection| Dialed { connection, renewals }))
        }
    }
}

/// Serves a connection and its replacements, until one of them ends before it is replaced. Returns
/// whether this node had admitted the peer on that last connection.
async fn serve_and_replace(context: &Arc<NodeContext>, dialed: Dialed) -> bool {
    let Dialed { connection, mut renewals } = dialed;
    let peer = connection.peer();
    let mut peer_digest = connection.chain_digest();
    let replacement_age = context.config.connection_lifetime / 2;
    let mut session = spawn_session(context, connection);
    let mut until_replacement = lifetime(replacement_age);
    let mut failures = DialFailures::default();
    loop {
        tokio::select! {
            biased;
            // A session task that panicked or was cancelled counts as not admitted.
            was_admitted = &mut session => return was_admitted.unwrap_or(false),
            () = sleep(until_replacement) => {}
            () = renewals.next(context, peer, &peer_digest) => {}
        }
        until_replacement = match dial(context, peer).await {
            Some(Ok(replacement)) => {
                renewals = replacement.renewals;
                peer_digest = replacement.connection.chain_digest();
                // The new session closes the previous connection.
                session = spawn_session(context, replacement.connection);
                failures = DialFailures::default();
                lifetime(replacement_age)
            }
            Some(Err(error)) => {
                failures.count_and_report(context, peer, &error);
                RETRY_MAX
            }
            // The node is shutting down. Keep waiting for the current session to end.
            None => RETRY_MAX,
        };
    }
}

fn spawn_session(context: &NodeContext, connection: PeerConnection) -> JoinHandle<bool> {
    let peers = Arc::clone(&context.peers);
    tokio::spawn(async move { peers.serve(connection).await })
}
