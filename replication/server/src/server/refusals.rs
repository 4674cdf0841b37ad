//! Reports the clients that the server refuses at its limit of connections: as events, as metrics,
//! and in the status.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::events::queue::EventSink;
use crate::events::{Event, EventKind};

/// The status reports a refusal for this time. It is also the least time between two warnings.
const REPORT_TIME: Duration = Duration::from_secs(60);

/// The refusals of a server.
pub(super) struct Refusals {
    clients_max: usize,
    event_sink: Arc<EventSink>,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    count: u64,
    refused_at: Option<Instant>,
    warned_at: Option<Instant>,
}

impl Refusals {
    pub(super) fn new(clients_max: usize, event_sink: Arc<EventSink>) -> Refusals {
        Refusals { clients_max, event_sink, history: Mutex::default() }
    }

    pub(super) fn record(&self, address: SocketAddr, now: Instant) {
        let refused = Event::new(EventKind::ClientRefused).text("address", address.to_string());
        self.event_sink.emit(refused);

        let mut history = self.history.lock();
        history.count += 1;
        history.refused_at = Some(now);
        if !is_recent(history.warned_at, now) {
            history.warned_at = Some(now);
            self.event_sink.emit(Event::new(EventKind::Warning).text("reason", self.reason()));
        }
    }

    /// Why clients were refused, if that has happened recently.
    pub(super) fn recent_reason(&self, now: Instant) -> Option<String> {
        is_recent(self.history.lock().refused_at, now).then(|| self.reason())
    }

    fn reason(&self) -> String {
        format!(
            "clients were refused at the limit of {} connections: raise `client_memory_bytes`, or \
             run fewer clients",
            self.clients_max
        )
    }

    /// The metrics for the status, as (name, help text, value).
    #[expect(clippy::cast_precision_loss, reason = "it does not matter for metrics")]
    pub(super) fn counters(&self) -> [(&'static str, &'static str, f64); 2] {
        [
            (
                "client_connections_max",
                "Limit on the connections of Rust clients, and of commands that append or read.",
                self.clients_max as f64,
            ),
            (
                "clients_refused_total",
                "Connections that were refused at the limit for clients.",
                self.history.lock().count as f64,
            ),
        ]
    }
}

fn is_recent(time: Option<Instant>, now: Instant) -> bool {
    time.is_some_and(|time| now.duration_since(time) < REPORT_TIME)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_reported_for_a_minute() {
        let event_sink = Arc::new(EventSink::new(None));
        let refusals = Refusals::new(70, Arc::clone(&event_sink));
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(refusals.recent_reason(start), None);

        for seconds in [0, 1, 59, 61, 100] {
            refusals.record(SocketAddr::from(([127, 0, 0, 1], 9)), at(seconds));
        }
        let counts = event_sink.counts();
        assert!(counts.contains(&("client_refused", 5)) && counts.contains(&("warning", 2)));
        assert!(refusals.recent_reason(at(159)).is_some_and(|text| text.contains("limit of 70")));
        assert_eq!(refusals.recent_reason(at(160)), None);
    }
}
