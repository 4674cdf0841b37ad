//! The metrics of client traffic: connections, bytes and requests for each front end, and failed
//! TLS handshakes. No label has a value that a client can choose, so clients cannot add series.

use cairnlog_server::frontend::{Frontend, HandshakeFault, LATENCY_BOUNDS, ListenerKind, Traffic};

use crate::monitoring::exposition::{Exposition, Histogram, Label};

pub(super) fn add(exposition: &mut Exposition, traffic: &Traffic) {
    for frontend in Frontend::ALL {
        let counts = traffic.counts(frontend);
        let frontend = Label::new("frontend", frontend.name());
        for (name, help, value) in [
            ("connections", "Open connections of clients.", counts.connections),
            ("client_received_bytes_total", "Bytes of requests.", counts.received_bytes),
            ("client_sent_bytes_total", "Bytes of responses.", counts.sent_bytes),
        ] {
            exposition.add(name, help, &[frontend], value);
        }

        for requests in &counts.requests {
            let labels = [frontend, Label::new("kind", requests.kind.name())];
            let help = "Requests that have arrived.";
            exposition.add("requests_total", help, &labels, requests.started);
            let help = "Requests that were refused or have failed.";
            exposition.add("request_errors_total", help, &labels, requests.errors);

            let histogram = Histogram {
                bounds: &LATENCY_BOUNDS,
                counts: &requests.latencies,
                sum: requests.latency_sum,
            };
            let help = "Time from the arrival of a request to its response.";
            exposition.add_histogram("request_duration_seconds", help, &labels, &histogram);
        }
    }

    for listener in ListenerKind::ALL {
        for fault in HandshakeFault::ALL {
            let labels =
                [Label::new("listener", listener.name()), Label::new("reason", fault.name())];
            let count = traffic.failed_handshakes.count(listener, fault);
            exposition.add(
                "tls_handshake_failures_total",
                "Failed TLS handshakes.",
                &labels,
                count,
            );
        }
    }
}
