//! Appends of 100 B over HTTP, through each of the three routes of one node.
//!
//! The load is `wrk -t1 -c128` with `http.lua`. wrk keeps a core busy, which limits the rate. So
//! the main figure is the CPU time of the server for an append, of all its threads.

use std::time::Duration;

use cairnlog_benches::cluster::{Cluster, ClusterConfig};
use cairnlog_benches::report::{
    Goal,
    Unit::{AppendsPerSecond, Nanoseconds},
};
use cairnlog_benches::{Result, cpu, http};

use crate::row::{Experiment, Figure, Row};
use crate::setup::Setup;
use crate::wrk::{self, WrkResult};

pub(super) const ROW: Row = Row {
    name: "streams-http",
    title: "HTTP, 100 B, 128 connections, one node",
    cases: &[
        &[
            Figure { name: "`/v1/streams/NAME/records`: CPU for an append", unit: Nanoseconds },
            Figure { name: "`/v1/streams/NAME/records`: appends", unit: AppendsPerSecond },
        ],
        &[
            Figure { name: LOG_APPEND_CPU, unit: Nanoseconds },
            Figure { name: "`/v1/log/append`: appends", unit: AppendsPerSecond },
        ],
        &[
            Figure { name: PLAIN_CPU, unit: Nanoseconds },
            Figure { name: "`/v1/stream/NAME`: appends", unit: AppendsPerSecond },
        ],
    ],
    goals: &[
        Goal::ratio_at_most(1.15, PLAIN_CPU),
        Goal {
            of: "that of `/v1/stream/NAME`",
            value: |report, row| Some(report.value(row)? / report.value(PLAIN_CPU)?),
            ..Goal::ratio_at_most(1.15, LOG_APPEND_CPU)
        },
    ],
    has_one_round: false,
    prepare: |setup| Ok(Box::new(HttpAppends::prepare(setup)?)),
};

const LOG_APPEND_CPU: &str = "`/v1/log/append`: CPU for an append";
const PLAIN_CPU: &str = "`/v1/stream/NAME`: CPU for an append";
const CONFIG: ClusterConfig = ClusterConfig { name: "http", nodes: 1, retain: None, elects: false };

/// A way to append over HTTP.
struct Route {
    /// The path that creates the stream.
    stream_path: &'static str,
    append_path: &'static str,
    /// The form of the body, as `http.lua` calls it.
    body_form: &'static str,
}

/// In the order of the cases.
const ROUTES: [Route; 3] = [
    Route {
        stream_path: "/v1/streams/json",
        append_path: "/v1/streams/json/records",
        body_form: "records",
    },
    Route { stream_path: "/v1/streams/log", append_path: "/v1/log/append", body_form: "log" },
    Route { stream_path: "/v1/stream/plain", append_path: "/v1/stream/plain", body_form: "plain" },
];

struct HttpAppends {
    setup: Setup,
    cluster: Cluster,
}

impl HttpAppends {
    fn prepare(setup: &Setup) -> Result<Self> {
        let experiment = Self { setup: setup.clone(), cluster: setup.cluster(CONFIG)? };
        for route in &ROUTES {
            http::create(experiment.cluster.http_port_of(1), route.stream_path)?;
            experiment.run_wrk(route, wrk::WARM_UP)?;
        }
        Ok(experiment)
    }

    fn run_wrk(&self, route: &Route, duration: Duration) -> Result<WrkResult> {
        let arguments = [route.append_path, route.body_form];
        wrk::run(&self.setup.supervisor, self.cluster.http_port_of(1), &arguments, duration)
    }
}

impl Experiment for HttpAppends {
    fn measure(&mut self, case: usize, duration: Duration) -> Result<Vec<f64>> {
        let processes = self.cluster.processes();
        let cpu_seconds_before = cpu::seconds_of(&processes)?;
        let result = self.run_wrk(&ROUTES[case], duration)?;
        let cpu_seconds = cpu::seconds_of(&processes)? - cpu_seconds_before;
        Ok(vec![cpu_seconds * 1e9 / result.appends, result.appends_per_second])
    }
}
