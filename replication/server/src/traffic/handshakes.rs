//! Counts the failed TLS handshakes of all listeners, and logs some of them with their addresses.
//!
//! Invariants
//!  HANDSHAKES-1. One client, or one reason, hides no other. Test: `a_flood_hides_nothing_else`.
//!
//! Bounds: [`ADDRESSES_MAX`] events for each listener and reason in one [`WINDOW`].

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_client::transport::{HandshakeFailure, HandshakeFault};
use parking_lot::Mutex;

use crate::events::queue::EventSink;
use crate::events::{Event, EventKind};

const WINDOW: Duration = Duration::from_secs(60);
const ADDRESSES_MAX: usize = 10;
const DETAIL_CHARACTERS_MAX: usize = 800;

/// A port of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ListenerKind {
    /// For nodes, commands and Rust clients.
    Quic,
    /// For HTTPS.
    Http,
    /// For Kafka's clients.
    Kafka,
}

impl ListenerKind {
    /// Every kind.
    pub const ALL: [ListenerKind; 3] = [Self::Quic, Self::Http, Self::Kafka];

    /// The name in metrics and events.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ListenerKind::Quic => "quic",
            ListenerKind::Http => "http",
            ListenerKind::Kafka => "kafka",
        }
    }
}

/// The failed handshakes of a server.
#[derive(Debug)]
pub struct FailedHandshakes {
    event_sink: Arc<EventSink>,
    by_cause: Mutex<HashMap<(ListenerKind, HandshakeFault), History>>,
}

#[derive(Debug, Default)]
struct History {
    count: u64,
    /// The addresses that have had an event within the window.
    logged: HashMap<IpAddr, Instant>,
}

impl History {
    /// Counts a failure. Returns whether it gets an event.
    fn add(&mut self, address: IpAddr, now: Instant) -> bool {
        self.count += 1;
        self.logged.retain(|_, at| now.duration_since(*at) < WINDOW);
        let is_logged = self.logged.len() < ADDRESSES_MAX && !self.logged.contains_key(&address);
        if is_logged {
            self.logged.insert(address, now);
        }
        is_logged
    }
}

impl FailedHandshakes {
    pub(super) fn new(event_sink: Arc<EventSink>) -> FailedHandshakes {
        FailedHandshakes { event_sink, by_cause: Mutex::default() }
    }

    /// Counts a failure of the client at `address`, and logs it within the rate limit.
    pub fn record(&self, listener: ListenerKind, address: IpAddr, failure: &HandshakeFailure) {
        let address = address.to_canonical();
        let cause = (listener, failure.fault);
        if !self.by_cause.lock().entry(cause).or_default().add(address, Instant::now()) {
            return;
        }
        let detail: String = failure.detail.chars().take(DETAIL_CHARACTERS_MAX).collect();
        let event = Event::new(EventKind::HandshakeFailed)
            .text("listener", listener.name())
            .text("address", address.to_string())
            .text("reason", failure.fault.name())
            .text("detail", detail);
        self.event_sink.emit(event);
    }

    /// The failures since the start of the server.
    pub fn count(&self, listener: ListenerKind, fault: HandshakeFault) -> u64 {
        self.by_cause.lock().get(&(listener, fault)).map_or(0, |history| history.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// HANDSHAKES-1.
    #[test]
    fn a_flood_hides_nothing_else() {
        let event_sink = Arc::new(EventSink::new(None));
        let handshakes = FailedHandshakes::new(Arc::clone(&event_sink));
        let fail = |host: u8, fault| {
            let failure = HandshakeFailure { fault, detail: String::new() };
            handshakes.record(ListenerKind::Http, IpAddr::from([10, 0, 0, host]), &failure);
        };
        let has_events = |count: u64| event_sink.counts().contains(&("handshake_failed", count));
        (0..100).for_each(|_| fail(1, HandshakeFault::Protocol));
        assert!(has_events(1));
        (2..102).for_each(|host| fail(host, HandshakeFault::Protocol));
        assert!(has_events(10));
        fail(1, HandshakeFault::Expired);
        assert!(has_events(11));
        assert_eq!(handshakes.count(ListenerKind::Http, HandshakeFault::Protocol), 200);
    }

    #[test]
    fn an_address_is_logged_again_after_the_window() {
        let mut history = History::default();
        let start = Instant::now();
        let times = [start, start + WINDOW / 2, start + WINDOW];
        assert_eq!(
            times.map(|now| history.add(IpAddr::from([10, 0, 0, 1]), now)),
            [true, false, true]
        );
    }
}
