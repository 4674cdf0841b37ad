//! Opens the connections between nodes. `server` accepts them.
//!
//! Each pair of nodes has one connection, which the node with the lower number opens and reopens.
//!
//! A node that was not called for [`UNCALLED_MAX`] calls itself. The other node may not know it, or
//! not know its new address. So a new or moved node needs the addresses of the others, but they do
//! not need its own (test `members_are_added_and_removed` in tests/quorum.rs).
//!
//! The caller replaces a connection before its maximum age. Otherwise the gap could look like the
//! loss of a leader (test `s3_a_connection_is_replaced_before_it_ends` in tests/callers.rs).

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use crate::events::{Event, EventKind};
use crate::node::Site;
use crate::protocol::node_id::NodeId;
use crate::transport::{PeerConnection, TransportError};

/// Pause between two calls to a peer: the first, and the longest.
pub(in crate::node) const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// A node that was not called for this time, or six round trips, calls itself. It is longer than
/// the other node's pause between two calls.
const UNCALLED_MAX: Duration = Duration::from_secs(2);
/// Failed calls in a row before an event reports the peer.
const FAILED_CALLS_REPORTED: u32 = 3;

/// The maximum age of one connection: up to a quarter less than `longest`, so that not all end at
/// once.
pub(crate) fn lifetime(longest: Duration) -> Duration {
    let part = u32::try_from(RandomState::new().hash_one(0) % 256).expect("below 256");
    longest - longest / 1024 * part
}

/// Starts a task for the connection to each other node.
pub(in crate::node) fn spawn(site: &Arc<Site>) {
    let own = site.config.node;
    for peer in site.config.peers.keys().copied().filter(|peer| *peer != own) {
        tokio::spawn(keep_connected(Arc::clone(site), peer));
    }
}

/// Keeps a connection to a peer. A peer with a lower number usually calls this node.
async fn keep_connected(site: Arc<Site>, peer: NodeId) {
    let mut ending = site.ending.subscribe();
    let mut failed_calls = FailedCalls::default();
    let uncalled_max = UNCALLED_MAX.max(6 * site.config.round_trip);
    let (mut pause, pause_min, pause_max) = match peer < site.config.node {
        true => (uncalled_max, uncalled_max, uncalled_max),
        false => (Duration::ZERO, RETRY_MIN, RETRY_MAX),
    };
    loop {
        let ended = ending.wait_for(|ending| *ending);
        if tokio::time::timeout(pause, ended).await.is_ok() {
            return;
        }
        pause = (pause * 2).clamp(pause_min, pause_max);
        if site.peers.is_connected(peer) {
            continue;
        }
        match call(&site, peer).await {
            Some(Ok(connection)) => {
                failed_calls = FailedCalls::default();
                if serve_and_replace(&site, connection).await {
                    pause = pause_min;
                }
            }
            Some(Err(error)) => failed_calls.note(&site, peer, error.to_string()),
            None => {}
        }
    }
}

/// Failed calls to a peer.
#[derive(Default)]
struct FailedCalls {
    calls: u32,
    /// The last reported reason, without digits.
    reported: String,
}

impl FailedCalls {
    /// Reports each reason once, and not the first failures: nodes start one after the other.
    fn note(&mut self, site: &Site, peer: NodeId, reason: String) {
        self.calls += 1;
        // Digits are ignored, because some reasons contain a time.
        let kind: String = reason.chars().filter(|c| !c.is_ascii_digit()).collect();
        if self.calls >= FAILED_CALLS_REPORTED && kind != self.reported {
            let event = Event::new(EventKind::PeerUnreachable).node(peer);
            site.event_sink.emit(event.text("reason", reason));
            self.reported = kind;
        }
    }
}

/// `None` if the server shuts down.
async fn call(site: &Site, peer: NodeId) -> Option<Result<PeerConnection, TransportError>> {
    let addresses = site.config.peers.get(&peer).map_or(&[][..], Vec::as_slice);
    let mut ending = site.ending.subscribe();
    tokio::select! {
        _ = ending.wait_for(|ending| *ending) => None,
        called = site.endpoint.connect_peer(site.config.node, peer, addresses) => Some(called),
    }
}

/// Serves a connection and its replacements until one ends early. Returns whether this node had
/// accepted the last one.
async fn serve_and_replace(site: &Arc<Site>, connection: PeerConnection) -> bool {
    let peer = connection.peer();
    let serve = |connection| {
        let peers = Arc::clone(&site.peers);
        tokio::spawn(async move { peers.serve(connection).await })
    };
    let age = || lifetime(site.config.connection_lifetime / 2);
    let mut serving = serve(connection);
    let mut until_next = age();
    let mut failed_calls = FailedCalls::default();
    loop {
        if let Ok(served) = tokio::time::timeout(until_next, &mut serving).await {
            return served.unwrap_or(false);
        }
        until_next = match call(site, peer).await {
            Some(Ok(next)) => {
                // This closes the previous connection.
                serving = serve(next);
                failed_calls = FailedCalls::default();
                age()
            }
            Some(Err(error)) => {
                failed_calls.note(site, peer, error.to_string());
                RETRY_MAX
            }
            None => RETRY_MAX,
        };
    }
}
