//! The workloads of `servers` and their goals, as data.

use cairnlog_benches::report::Goal;
use clap::ValueEnum;

/// When an append is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    /// Durable on two of three nodes.
    Quorum,
    /// Durable on the leader.
    Local,
}

/// The measured servers, in the order of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// One stream, and default settings.
    Cairnlog,
    /// No streams, and recycled segments.
    CairnlogRecycled,
    NatsAlways,
    NatsDefault,
    /// With `WAIT`.
    Redis,
    RedisWaitaof,
    Postgres,
    /// Only QUIC and durable writes.
    Probe,
}

impl Kind {
    pub(crate) const ALL: [Self; 8] = [
        Self::Cairnlog,
        Self::CairnlogRecycled,
        Self::NatsAlways,
        Self::NatsDefault,
        Self::Redis,
        Self::RedisWaitaof,
        Self::Postgres,
        Self::Probe,
    ];

    /// The servers in the first table of `README.md`.
    pub(crate) const HEADLINE: [Self; 5] =
        [Self::Cairnlog, Self::NatsAlways, Self::NatsDefault, Self::Redis, Self::Postgres];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Cairnlog => "Cairnlog",
            Self::CairnlogRecycled => "Cairnlog without streams, recycled segments",
            Self::NatsAlways => "NATS, `sync_interval: always`",
            Self::NatsDefault => "NATS, default settings",
            Self::Redis => "Redis",
            Self::RedisWaitaof => "Redis, `WAITAOF`",
            Self::Postgres => "PostgreSQL",
            Self::Probe => "bare probe",
        }
    }

    /// Where a record is when the server acknowledges it at `Level::Quorum`.
    pub(crate) const fn guarantee(self) -> &'static str {
        match self {
            Self::Cairnlog | Self::CairnlogRecycled | Self::NatsAlways | Self::Probe => {
                "synced on two nodes"
            }
            Self::NatsDefault => "written on two nodes, **not synced**",
            Self::Redis => "synced on the primary, and confirmed by a replica that syncs",
            Self::RedisWaitaof => "synced on the primary and on a replica",
            Self::Postgres => "synced on the primary and on a standby",
        }
    }

    /// Whether the server has the ack level.
    pub(crate) fn supports(self, level: Level) -> bool {
        level == Level::Quorum
            || !matches!(
                self,
                Self::NatsAlways | Self::NatsDefault | Self::RedisWaitaof | Self::Probe
            )
    }

    /// Whether the server overwrites its old files, and so is faster when they exist.
    pub(crate) fn recycles_files(self) -> bool {
        matches!(self, Self::CairnlogRecycled | Self::Postgres)
    }
}

/// One workload: a group of rows in the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(crate) level: Level,
    pub(crate) record_bytes: usize,
    pub(crate) in_flight: usize,
    pub(crate) goals: &'static [Goal],
}

/// Runs once before all workloads, and does not count. It creates the files that servers recycle.
pub(crate) const FILL: Workload = quorum("fill", "fill", 4096, 128, &[]);

const CAIRNLOG: &str = Kind::Cairnlog.name();
const REDIS: &[&str] = &[Kind::Redis.name(), Kind::RedisWaitaof.name()];
/// The peers that sync each record.
const PEERS: &[&str] = &[
    Kind::NatsAlways.name(),
    Kind::Redis.name(),
    Kind::RedisWaitaof.name(),
    Kind::Postgres.name(),
];

const LATENCY_GOALS: &[Goal] = &[
    Goal {
        figure: "p50",
        of: "the best peer that syncs",
        value: |report, _| report.ratio_to_lowest(PEERS, |medians| medians.p50_ns),
        ..Goal::ratio_at_most(0.9, CAIRNLOG)
    },
    Goal {
        figure: "p99",
        of: "the best peer that syncs",
        value: |report, _| report.ratio_to_lowest(PEERS, |medians| medians.p99_ns),
        ..Goal::ratio_at_most(1.2, CAIRNLOG)
    },
    Goal {
        figure: "CPU",
        of: "Redis",
        value: |report, _| report.ratio_to_lowest(REDIS, |medians| medians.cpu_seconds),
        ..Goal::ratio_at_most(1.2, CAIRNLOG)
    },
];

/// The goal for the throughput, beside the faster of `WAIT` and `WAITAOF`.
const fn times_redis(limit: f64) -> Goal {
    Goal {
        of: "Redis",
        value: |report, _| report.ratio_to_highest(REDIS),
        ..Goal::ratio_at_least(limit, CAIRNLOG)
    }
}

/// The workload for the latencies in the first table of `README.md`.
pub(crate) const LONE: Workload =
    quorum("quorum-1x100", "quorum, 100 B, 1 in flight", 100, 1, LATENCY_GOALS);

/// The workload for the throughput in the first table of `README.md`.
pub(crate) const LOADED: Workload = quorum(
    "quorum-128x100",
    "quorum, 100 B, 128 in flight",
    100,
    128,
    &[
        times_redis(5.0),
        Goal::ratio_at_least(4.0, Kind::NatsAlways.name()),
        Goal::ratio_at_least(1.1, Kind::NatsDefault.name()),
    ],
);

/// All workloads, in the order of the table.
pub(crate) const WORKLOADS: &[Workload] = &[
    LONE,
    quorum("quorum-1x1k", "quorum, 1 KiB, 1 in flight", 1024, 1, LATENCY_GOALS),
    LOADED,
    quorum("quorum-128x1k", "quorum, 1 KiB, 128 in flight", 1024, 128, &[times_redis(5.0)]),
    Workload {
        level: Level::Local,
        ..quorum("local-128x1k", "local, 1 KiB, 128 in flight", 1024, 128, &[times_redis(3.0)])
    },
];

const fn quorum(
    name: &'static str,
    title: &'static str,
    record_bytes: usize,
    in_flight: usize,
    goals: &'static [Goal],
) -> Workload {
    Workload { name, title, level: Level::Quorum, record_bytes, in_flight, goals }
}
