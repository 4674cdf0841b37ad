//! The workloads of `servers` and their goals, as data.

use cairnlog_benches::report::{Bound, Goal, Report};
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
}

impl Kind {
    pub(crate) const ALL: [Self; 7] = [
        Self::Cairnlog,
        Self::CairnlogRecycled,
        Self::NatsAlways,
        Self::NatsDefault,
        Self::Redis,
        Self::RedisWaitaof,
        Self::Postgres,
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
        }
    }

    /// Where a record is when the server acknowledges it at `Level::Quorum`.
    pub(crate) const fn guarantee(self) -> &'static str {
        match self {
            Self::Cairnlog | Self::CairnlogRecycled | Self::NatsAlways => "synced on two nodes",
            Self::NatsDefault => "written on two nodes, **not synced**",
            Self::Redis => "synced on the primary, and confirmed by a replica that syncs",
            Self::RedisWaitaof => "synced on the primary and on a replica",
            Self::Postgres => "synced on the primary and on a standby",
        }
    }

    /// Whether the server has the ack level.
    pub(crate) fn supports(self, level: Level) -> bool {
        level == Level::Quorum
            || !matches!(self, Self::NatsAlways | Self::NatsDefault | Self::RedisWaitaof)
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

const REDIS: &str = Kind::Redis.name();

const LATENCY_GOALS: &[Goal] = &[
    beside_redis("p50", 0.75, |report, row| report.ratio(row, |medians| medians.p50_ns)),
    beside_redis("p99", 1.0, |report, row| report.ratio(row, |medians| medians.p99_ns)),
    beside_redis("CPU", 1.0, CPU_RATIO),
];

const CPU_RATIO: Ratio = |report, row| report.ratio(row, |medians| medians.cpu_seconds);

type Ratio = fn(&Report, &str) -> Option<f64>;

const fn beside_redis(figure: &'static str, limit: f64, value: Ratio) -> Goal {
    Goal { figure, bound: Bound::AtMost(limit), value, ..Goal::ratio_at_least(1.0, REDIS) }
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
    &[Goal::ratio_at_least(4.0, REDIS), beside_redis("CPU", 0.35, CPU_RATIO)],
);

/// All workloads, in the order of the table.
pub(crate) const WORKLOADS: &[Workload] = &[
    LONE,
    quorum("quorum-1x1k", "quorum, 1 KiB, 1 in flight", 1024, 1, LATENCY_GOALS),
    LOADED,
    quorum(
        "quorum-128x1k",
        "quorum, 1 KiB, 128 in flight",
        1024,
        128,
        &[
            Goal::ratio_at_least(4.5, REDIS),
            beside_redis("CPU", 0.35, CPU_RATIO),
            Goal::p99_at_most(5e6, Kind::Cairnlog.name()),
        ],
    ),
    Workload {
        level: Level::Local,
        ..quorum(
            "local-128x1k",
            "local, 1 KiB, 128 in flight",
            1024,
            128,
            &[Goal::ratio_at_least(3.0, REDIS)],
        )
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
