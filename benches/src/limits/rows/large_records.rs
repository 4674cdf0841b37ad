//! Appends of 16 KiB at `quorum`, beside a third of a bare QUIC stream.
//!
//! A record crosses the network three times: to the leader, and to each follower. Each turn has
//! three new nodes. The log with the stream grows. The log without streams is filled beyond
//! `--retain-bytes` first.

use std::time::Duration;

use cairnlog_benches::cluster::{Cluster, ClusterConfig, Destination, Load};
use cairnlog_benches::process::Helper;
use cairnlog_benches::report::{Goal, Unit::BytesPerSecond};
use cairnlog_benches::{Result, approximate};

use crate::row::{Experiment, Figure, IN_FLIGHT, Row};
use crate::setup::{Setup, fill};

pub(super) const ROW: Row = Row {
    name: "quorum-128x16k",
    title: "quorum, 16 KiB, 128 in flight",
    cases: &[
        &[Figure { name: "to a stream", unit: BytesPerSecond }],
        &[Figure { name: RECYCLED, unit: BytesPerSecond }],
        &[Figure { name: THIRD_OF_QUIC, unit: BytesPerSecond }],
    ],
    goals: &[
        Goal::ratio_at_least(0.7, THIRD_OF_QUIC),
        Goal {
            of: THIRD_OF_QUIC,
            value: |report, row| Some(report.value(row)? / report.value(THIRD_OF_QUIC)?),
            ..Goal::ratio_at_least(0.7, RECYCLED)
        },
    ],
    has_one_round: false,
    prepare: |setup| {
        let (server, client) = setup.bare_quic()?;
        Ok(Box::new(LargeRecords { setup: setup.clone(), _server: server, client }))
    },
};

const RECYCLED: &str = "without a stream, recycled segments";
const THIRD_OF_QUIC: &str = "a third of a bare QUIC stream";
const GROWING: ClusterConfig =
    ClusterConfig { name: "quorum-128x16k", nodes: 3, retain: None, elects: false };
const RECYCLING: ClusterConfig = ClusterConfig { retain: Some("256MiB"), ..GROWING };
const STREAM: &str = "large";
const FILL_BYTES: u64 = 512 << 20;
const BULK_BYTES: u32 = 1 << 30;
const LOAD: Load = Load { ack: "quorum", record_bytes: 16 << 10, in_flight: IN_FLIGHT };

struct LargeRecords {
    setup: Setup,
    _server: Helper,
    client: Helper,
}

impl Experiment for LargeRecords {
    fn measure(&mut self, case: usize, duration: Duration) -> Result<Vec<f64>> {
        Ok(vec![match case {
            0 => {
                let cluster = self.setup.cluster(GROWING)?;
                cluster.create_stream(STREAM)?;
                bytes_per_second(&cluster, Destination::Stream(STREAM), duration)?
            }
            1 => {
                let cluster = self.setup.cluster(RECYCLING)?;
                fill(&cluster, FILL_BYTES)?;
                bytes_per_second(&cluster, Destination::Log(1), duration)?
            }
            _ => {
                let elapsed_ns: f64 = self.client.ask(&format!("bulk {BULK_BYTES}"))?.parse()?;
                f64::from(BULK_BYTES) / elapsed_ns * 1e9 / 3.0
            }
        }])
    }
}

fn bytes_per_second(
    cluster: &Cluster,
    destination: Destination,
    duration: Duration,
) -> Result<f64> {
    let appends_per_second = cluster.load_on(destination, LOAD, duration)?.figures.value;
    Ok(appends_per_second * approximate(LOAD.record_bytes.try_into()?))
}
