//! The list of clients, as nodes exchange it and operators see it.

use std::cmp::Ordering;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Clients are sorted by their traffic, the noisiest first. There a request counts as this many
/// bytes.
const REQUEST_WEIGHT_BYTES: f64 = 1024.0;

/// The clients of one or more nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClientList {
    /// The noisiest first.
    pub clients: Vec<ClientReport>,
    /// The number of quieter clients that are left out.
    pub omitted: usize,
    /// For each node that has not reported, the reason.
    pub missing: Vec<String>,
}

/// One client of one node. Rates cover the last 10 to 20 s, and totals the time for which the node
/// has remembered the client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientReport {
    /// The node.
    pub node_id: u64,
    /// The name of the front end.
    pub frontend: String,
    /// The name of the client's token, if it has a valid one, or `cert:` and the name in its
    /// certificate.
    pub token: Option<String>,
    /// Kafka's `client.id`, or HTTP's `User-Agent`. The client chooses it.
    pub client_id: String,
    /// Where its connections come from.
    pub address: IpAddr,
    /// Its open connections.
    pub connections: u64,
    /// The rate of `requests`.
    pub requests_per_second: f64,
    /// The rate of `errors`.
    pub errors_per_second: f64,
    /// The rate of `received_bytes`.
    pub received_bytes_per_second: f64,
    /// The rate of `sent_bytes`.
    pub sent_bytes_per_second: f64,
    /// Its requests.
    pub requests: u64,
    /// Those that were refused or have failed.
    pub errors: u64,
    /// What the node has received from it.
    pub received_bytes: u64,
    /// What the node has sent to it.
    pub sent_bytes: u64,
    /// The responses, or parts of a long one, that it took more than a second to receive. Those to
    /// the Rust client are not counted.
    #[serde(default)]
    pub slow_responses: u64,
    /// The time since its last request or response.
    pub idle_ms: u64,
}

impl ClientList {
    /// The most clients in a list.
    pub const LEN_MAX: usize = 1000;

    /// Adds the list of another node, and keeps the `max` noisiest clients.
    pub fn merge(&mut self, other: ClientList, max: usize) {
        self.clients.extend(other.clients);
        self.omitted = self.omitted.saturating_add(other.omitted);
        self.missing.extend(other.missing);
        self.keep_noisiest(max);
    }

    pub(super) fn keep_noisiest(&mut self, max: usize) {
        let max = max.min(ClientList::LEN_MAX);
        self.clients.sort_by(ClientReport::noisier_first);
        self.omitted = self.omitted.saturating_add(self.clients.len().saturating_sub(max));
        self.clients.truncate(max);
    }
}

impl ClientReport {
    /// Orders by rates, and silent clients by their totals.
    pub(super) fn noisier_first(&self, other: &ClientReport) -> Ordering {
        let by_rates = other.noise_per_second().total_cmp(&self.noise_per_second());
        by_rates.then_with(|| other.noise().total_cmp(&self.noise()))
    }

    fn noise_per_second(&self) -> f64 {
        let bytes = self.received_bytes_per_second + self.sent_bytes_per_second;
        bytes + self.requests_per_second * REQUEST_WEIGHT_BYTES
    }

    fn noise(&self) -> f64 {
        let bytes = self.received_bytes as f64 + self.sent_bytes as f64;
        bytes + self.requests as f64 * REQUEST_WEIGHT_BYTES
    }
}
