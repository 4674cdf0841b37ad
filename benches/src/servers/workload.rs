//! The workloads of `servers` and their goals, as data.

use cairnlog_benches::report::{Bound, Goal, Report};

/// When an append is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    /// Durable on two of three nodes.
    Quorum,
    /// Durable on the leader.
    Local,
}

/// The measured servers, in the order of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Cairnlog,
    Redis,
    Postgres,
}

impl Kind {
    pub(crate) const ALL: [Self; 3] = [Self::Cairnlog, Self::Redis, Self::Postgres];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Cairnlog => "Cairnlog",
            Self::Redis => "Redis",
            Self::Postgres => "PostgreSQL",
        }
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

/// Runs once on each target before all workloads, and does not count. It creates the files that
/// servers recycle.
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

/// All workloads, in the order of the table.
pub(crate) const WORKLOADS: &[Workload] = &[
    quorum("quorum-1x100", "quorum, 100 B, 1 in flight", 100, 1, LATENCY_GOALS),
    quorum("quorum-1x1k", "quorum, 1 KiB, 1 in flight", 1024, 1, LATENCY_GOALS),
    quorum(
        "quorum-128x100",
        "quorum, 100 B, 128 in flight",
        100,
        128,
        &[Goal::ratio_at_least(4.0, REDIS), beside_redis("CPU", 0.35, CPU_RATIO)],
    ),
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
