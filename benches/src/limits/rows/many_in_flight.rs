//! Appends at `quorum` with 128 in flight, beside three engines without a network.
//!
//! The engines run at the same time, in a process each, and write the same records to the same
//! disk. The figure is their mean rate.

use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::cluster::{Cluster, ClusterConfig, Load};
use cairnlog_benches::process::Helper;
use cairnlog_benches::report::{Goal, Unit::AppendsPerSecond};

use crate::row::{Experiment, Figure, IN_FLIGHT, RECORD_BYTES, Row};
use crate::setup::{Setup, fill};

pub(super) const ROW: Row = Row {
    name: "quorum-128x1k",
    title: "quorum, 1 KiB, 128 in flight",
    cases: &[
        &[Figure { name: "Cairnlog", unit: AppendsPerSecond }],
        &[Figure { name: ENGINE, unit: AppendsPerSecond }],
    ],
    goals: &[Goal::ratio_at_least(0.5, ENGINE)],
    has_one_round: false,
    prepare: |setup| Ok(Box::new(ManyInFlight::prepare(setup)?)),
};

const ENGINE: &str = "one of three engines";
const CONFIG: ClusterConfig =
    ClusterConfig { name: "quorum-128x1k", nodes: 3, retain: Some("256MiB"), elects: false };
const FILL_BYTES: u64 = 512 << 20;
const LOAD: Load = Load { ack: "quorum", record_bytes: RECORD_BYTES, in_flight: IN_FLIGHT };

struct ManyInFlight {
    cluster: Cluster,
    engines: Vec<Helper>,
}

impl ManyInFlight {
    fn prepare(setup: &Setup) -> Result<Self> {
        let mut engines = Vec::new();
        for number in 1..=CONFIG.nodes {
            let dir = setup.supervisor.make_dir(&format!("engine-{number}"))?;
            engines.push(setup.helper(["engine".as_ref(), dir.as_os_str()])?.0);
        }
        let cluster = setup.cluster(CONFIG)?;
        fill(&cluster, FILL_BYTES)?;
        Ok(Self { cluster, engines })
    }
}

impl Experiment for ManyInFlight {
    fn measure(&mut self, case: usize, duration: Duration) -> Result<Vec<f64>> {
        if case == 0 {
            return Ok(vec![self.cluster.load(LOAD, duration)?.figures.value]);
        }
        for engine in &mut self.engines {
            engine.send(&duration.as_secs_f64().to_string())?;
        }
        let mut rates = Vec::new();
        for engine in &mut self.engines {
            rates.push(engine.receive()?.parse::<f64>()?);
        }
        Ok(vec![rates.iter().sum::<f64>() / CONFIG.nodes as f64])
    }
}
