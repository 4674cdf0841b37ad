//! The totals and rates of one client. Counting allocates nothing, and needs no timer.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use parking_lot::Mutex;

use super::Identity;
use super::counters::{Counters, RequestKind};
use super::report::ClientReport;

/// Rates cover the current window and the one before, so 10 to 20 s.
const WINDOW_SECONDS: u64 = 10;

/// Counts the requests of one client, for itself and for its front end.
#[derive(Debug)]
pub struct ClientAccount {
    pub(super) counters: Arc<Counters>,
    usage: Mutex<Usage>,
}

/// Requests that have arrived together, and have no response yet.
#[derive(Clone, Copy, Debug)]
pub struct StartedRequests {
    kind: RequestKind,
    count: u64,
    arrived: Instant,
}

#[derive(Debug)]
struct Usage {
    connections: u64,
    first_seen: Instant,
    last_seen: Instant,
    total: Amounts,
    slow_responses: u64,
    /// The number of the current window, counted from `first_seen`.
    window: u64,
    /// The total at the start of the current window.
    before_current: Amounts,
    /// The total at the start of the window before.
    before_previous: Amounts,
}

#[derive(Clone, Copy, Debug, Default)]
struct Amounts {
    requests: u64,
    errors: u64,
    received_bytes: u64,
    sent_bytes: u64,
}

impl ClientAccount {
    pub(super) fn new(counters: Arc<Counters>) -> Arc<ClientAccount> {
        let now = Instant::now();
        let usage = Usage {
            connections: 0,
            first_seen: now,
            last_seen: now,
            total: Amounts::default(),
            slow_responses: 0,
            window: 0,
            before_current: Amounts::default(),
            before_previous: Amounts::default(),
        };
        Arc::new(ClientAccount { counters, usage: Mutex::new(usage) })
    }

    /// Counts `count` requests, which `arrived` together with `bytes`.
    #[must_use]
    pub fn start(
        &self,
        kind: RequestKind,
        count: usize,
        bytes: usize,
        arrived: Instant,
    ) -> StartedRequests {
        let count = count as u64;
        self.counters.of(kind).started.fetch_add(count, Relaxed);
        self.counters.received_bytes.fetch_add(bytes as u64, Relaxed);
        let mut usage = self.usage.lock();
        let total = usage.total_at(arrived);
        total.requests += count;
        total.received_bytes += bytes as u64;
        StartedRequests { kind, count, arrived }
    }

    /// Counts the responses to `requests`, which have `bytes` together. `errors` of them report a
    /// failure.
    pub fn finish(&self, requests: StartedRequests, errors: usize, bytes: usize) {
        let now = Instant::now();
        let counters = self.counters.of(requests.kind);
        counters.add_latency(now.duration_since(requests.arrived), requests.count);
        if errors > 0 {
            counters.errors.fetch_add(errors as u64, Relaxed);
        }
        self.counters.sent_bytes.fetch_add(bytes as u64, Relaxed);
        let mut usage = self.usage.lock();
        let total = usage.total_at(now);
        total.errors += errors as u64;
        total.sent_bytes += bytes as u64;
    }

    /// Counts a further part of a long request.
    pub fn add_received(&self, bytes: usize) {
        self.counters.received_bytes.fetch_add(bytes as u64, Relaxed);
        self.usage.lock().total_at(Instant::now()).received_bytes += bytes as u64;
    }

    /// Counts a part of a long response.
    pub fn add_sent(&self, bytes: usize) {
        self.counters.sent_bytes.fetch_add(bytes as u64, Relaxed);
        self.usage.lock().total_at(Instant::now()).sent_bytes += bytes as u64;
    }

    /// Counts a response that has held memory for long, because the client took it slowly.
    pub fn add_slow_response(&self) {
        self.usage.lock().slow_responses += 1;
    }

    pub(super) fn connect(&self) {
        self.counters.connections.fetch_add(1, Relaxed);
        self.usage.lock().connections += 1;
    }

    pub(super) fn disconnect(&self) {
        self.counters.connections.fetch_sub(1, Relaxed);
        self.usage.lock().connections -= 1;
    }

    /// The caller fills in the node.
    pub(super) fn report(&self, identity: &Identity, now: Instant) -> ClientReport {
        let mut usage = self.usage.lock();
        usage.advance_to(now);
        let Usage { total, before_previous: before, .. } = *usage;
        let earlier_seconds = usage.window.saturating_sub(1) * WINDOW_SECONDS;
        let seconds = now.duration_since(usage.first_seen).as_secs_f64() - earlier_seconds as f64;
        // The first request of a new client must not look like thousands in a second.
        let rate = |amount: u64| amount as f64 / seconds.max(1.0);
        let idle = now.duration_since(usage.last_seen);
        ClientReport {
            node_id: 0,
            frontend: identity.frontend.name().to_owned(),
            token: identity.token.clone(),
            client_id: identity.client_id.clone(),
            address: identity.address,
            connections: usage.connections,
            requests_per_second: rate(total.requests - before.requests),
            errors_per_second: rate(total.errors - before.errors),
            received_bytes_per_second: rate(total.received_bytes - before.received_bytes),
            sent_bytes_per_second: rate(total.sent_bytes - before.sent_bytes),
            requests: total.requests,
            errors: total.errors,
            received_bytes: total.received_bytes,
            sent_bytes: total.sent_bytes,
            slow_responses: usage.slow_responses,
            idle_ms: u64::try_from(idle.as_millis()).unwrap_or(u64::MAX),
        }
    }
}

impl Usage {
    /// The total, to which the caller adds what has happened `now`.
    fn total_at(&mut self, now: Instant) -> &mut Amounts {
        self.advance_to(now);
        self.last_seen = self.last_seen.max(now);
        &mut self.total
    }

    fn advance_to(&mut self, now: Instant) {
        let window = now.duration_since(self.first_seen).as_secs() / WINDOW_SECONDS;
        if window > self.window {
            let is_next = window == self.window + 1;
            self.before_previous = if is_next { self.before_current } else { self.total };
            self.before_current = self.total;
            self.window = window;
        }
    }
}
