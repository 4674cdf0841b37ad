//! The counters of one front end, from which its metrics come. Their number is fixed.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The upper bounds of the buckets for latencies. One more bucket has the rest.
pub const LATENCY_BOUNDS: [Duration; 11] = [
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_micros(2500),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(25),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_secs(1),
    Duration::from_secs(5),
    Duration::from_secs(30),
];
const BUCKETS: usize = LATENCY_BOUNDS.len() + 1;

/// The way in which a request reaches a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Frontend {
    /// Cairnlog's own protocol.
    Native,
    /// The S2 API.
    S2,
    /// Durable Streams.
    Durable,
    /// Kafka's protocol.
    Kafka,
    /// HTTP outside the two APIs for streams.
    Http,
    /// Cairnlog's own protocol, from a node. It forwards the requests of its front ends.
    Peer,
}

impl Frontend {
    /// Every front end.
    pub const ALL: [Frontend; 6] =
        [Self::Native, Self::S2, Self::Durable, Self::Kafka, Self::Http, Self::Peer];

    /// The name in metrics and lists.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Frontend::Native => "native",
            Frontend::S2 => "s2",
            Frontend::Durable => "durable",
            Frontend::Kafka => "kafka",
            Frontend::Http => "http",
            Frontend::Peer => "peer",
        }
    }
}

/// What a request does. Reads may wait for records, so their latency is kept apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// Appends records.
    Append,
    /// Reads or claims records.
    Read,
    /// Anything else.
    Other,
}

impl RequestKind {
    const ALL: [RequestKind; 3] = [Self::Append, Self::Read, Self::Other];

    /// The name in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RequestKind::Append => "append",
            RequestKind::Read => "read",
            RequestKind::Other => "other",
        }
    }
}

/// What a front end has counted.
#[derive(Debug)]
pub struct FrontendCounts {
    /// The open connections.
    pub connections: u64,
    /// The bytes of requests.
    pub received_bytes: u64,
    /// The bytes of responses.
    pub sent_bytes: u64,
    /// One entry for each kind.
    pub requests: [RequestCounts; 3],
}

/// What a front end has counted for one kind of request.
#[derive(Debug)]
pub struct RequestCounts {
    /// The kind.
    pub kind: RequestKind,
    /// The requests that have arrived.
    pub started: u64,
    /// The requests that were refused or have failed.
    pub errors: u64,
    /// The responses in each bucket of [`LATENCY_BOUNDS`], without those in earlier buckets.
    pub latencies: [u64; BUCKETS],
    /// The sum of their latencies.
    pub latency_sum: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) connections: AtomicU64,
    pub(super) received_bytes: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
    requests: [RequestCounters; RequestKind::ALL.len()],
}

#[derive(Debug, Default)]
pub(super) struct RequestCounters {
    pub(super) started: AtomicU64,
    pub(super) errors: AtomicU64,
    latencies: [AtomicU64; BUCKETS],
    latency_sum_us: AtomicU64,
}

impl Counters {
    pub(super) fn of(&self, kind: RequestKind) -> &RequestCounters {
        &self.requests[kind as usize]
    }

    pub(super) fn read(&self) -> FrontendCounts {
        FrontendCounts {
            connections: self.connections.load(Relaxed),
            received_bytes: self.received_bytes.load(Relaxed),
            sent_bytes: self.sent_bytes.load(Relaxed),
            requests: RequestKind::ALL.map(|kind| self.of(kind).read(kind)),
        }
    }
}

impl RequestCounters {
    pub(super) fn add_latency(&self, latency: Duration, count: u64) {
        let bucket = LATENCY_BOUNDS.partition_point(|bound| *bound < latency);
        self.latencies[bucket].fetch_add(count, Relaxed);
        let latency_us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.latency_sum_us.fetch_add(latency_us.saturating_mul(count), Relaxed);
    }

    fn read(&self, kind: RequestKind) -> RequestCounts {
        RequestCounts {
            kind,
            started: self.started.load(Relaxed),
            errors: self.errors.load(Relaxed),
            latencies: self.latencies.each_ref().map(|count| count.load(Relaxed)),
            latency_sum: Duration::from_micros(self.latency_sum_us.load(Relaxed)),
        }
    }
}
