//! Appends at `quorum` to one stream, beside the same appends to a log without streams.
//!
//! Each turn has three new nodes with default settings, so their log grows.

use std::time::{Duration, Instant};

use cairnlog_benches::cluster::{ClusterConfig, Destination, Load};
use cairnlog_benches::report::{Goal, Unit::AppendsPerSecond};
use cairnlog_benches::{Result, approximate};

use crate::row::{Experiment, Figure, IN_FLIGHT, Row};
use crate::setup::Setup;

pub(super) const COMMAND: Row = Row {
    name: "streams-command",
    title: "`cairnlog append`, 2 million lines of 100 B, three nodes",
    cases: CASES,
    goals: GOALS,
    has_one_round: false,
    prepare: |setup| {
        let input = setup.write_lines("lines", LINES, RECORD_BYTES)?;
        Ok(Box::new(FromCommand { setup: setup.clone(), input }))
    },
};

pub(super) const CLIENT: Row = Row {
    name: "streams-client",
    title: "Rust client, 100 B, 128 in flight, three nodes",
    cases: CASES,
    goals: GOALS,
    has_one_round: false,
    prepare: |setup| Ok(Box::new(FromClient { setup: setup.clone() })),
};

const CASES: &[&[Figure]] = &[
    &[Figure { name: "to a stream", unit: AppendsPerSecond }],
    &[Figure { name: WITHOUT_STREAM, unit: AppendsPerSecond }],
];
const STREAM_CASE: usize = 0;
const WITHOUT_STREAM: &str = "without a stream";
const GOALS: &[Goal] = &[Goal::ratio_at_least(0.85, WITHOUT_STREAM)];

const CONFIG: ClusterConfig =
    ClusterConfig { name: "stream-appends", nodes: 3, retain: None, elects: true };
const STREAM: &str = "orders";
const LINES: usize = 2_000_000;
const RECORD_BYTES: usize = 100;
const LOAD: Load = Load { ack: "quorum", record_bytes: RECORD_BYTES, in_flight: IN_FLIGHT };

/// Times the whole command, from its start to its end.
struct FromCommand {
    setup: Setup,
    input: String,
}

impl Experiment for FromCommand {
    fn measure(&mut self, case: usize, _duration: Duration) -> Result<Vec<f64>> {
        let cluster = self.setup.cluster(CONFIG)?;
        let mut append = vec!["append", "--input", &self.input];
        if case == STREAM_CASE {
            cluster.create_stream(STREAM)?;
            append.extend(["--stream", STREAM]);
        }

        let started = Instant::now();
        cluster.run(&append)?;
        Ok(vec![approximate(LINES.try_into()?) / started.elapsed().as_secs_f64()])
    }
}

/// Runs `cairnlog bench`, which keeps the appends of one `Appender` in flight.
struct FromClient {
    setup: Setup,
}

impl Experiment for FromClient {
    fn measure(&mut self, case: usize, duration: Duration) -> Result<Vec<f64>> {
        let cluster = self.setup.cluster(CONFIG)?;
        let destination = if case == STREAM_CASE {
            cluster.create_stream(STREAM)?;
            Destination::Stream(STREAM)
        } else {
            Destination::Log(1)
        };
        Ok(vec![cluster.load_on(destination, LOAD, duration)?.figures.value])
    }
}
