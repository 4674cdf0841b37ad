//! Appends at `local`: a leader with a follower, beside a single node.
//!
//! Each has its own nodes, so that no follower has to catch up between turns. All nodes are filled
//! beyond `--retain-bytes` first.

use std::time::Duration;

use cairnlog_benches::cluster::{Cluster, ClusterConfig, Follower, Load};
use cairnlog_benches::report::{
    Goal,
    Unit::{AppendsPerSecond, Bytes, Nanoseconds},
};
use cairnlog_benches::{Result, approximate};

use crate::row::{Experiment, Figure, IN_FLIGHT, RECORD_BYTES, Row};
use crate::setup::{Setup, fill, wait_for_follower};

pub(super) const ROW: Row = Row {
    name: "local",
    title: "local, 1 KiB, 128 in flight",
    cases: &[
        &[
            Figure { name: "with one follower", unit: AppendsPerSecond },
            Figure { name: "follower behind after the load, bytes", unit: Bytes },
            Figure { name: "follower behind after the load, time", unit: Nanoseconds },
        ],
        &[Figure { name: "without a follower", unit: AppendsPerSecond }],
    ],
    goals: &[Goal::ratio_at_least(0.9, "without a follower")],
    has_one_round: false,
    prepare: |setup| Ok(Box::new(Local::prepare(setup)?)),
};

const SINGLE: ClusterConfig =
    ClusterConfig { name: "local-single", nodes: 1, retain: Some("1GiB"), elects: false };
const FOLLOWED: ClusterConfig =
    ClusterConfig { name: "local-followed", nodes: 2, retain: Some("1GiB"), elects: false };
const FILL_BYTES: u64 = 1280 << 20;
const LOAD: Load = Load { ack: "local", record_bytes: RECORD_BYTES, in_flight: IN_FLIGHT };
const CATCH_UP_MAX: Duration = Duration::from_secs(60);

struct Local {
    single: Cluster,
    followed: Cluster,
}

impl Local {
    fn prepare(setup: &Setup) -> Result<Self> {
        let local = Self { single: setup.cluster(SINGLE)?, followed: setup.cluster(FOLLOWED)? };
        fill(&local.single, FILL_BYTES)?;
        fill(&local.followed, FILL_BYTES)?;
        Ok(local)
    }
}

impl Experiment for Local {
    fn measure(&mut self, case: usize, duration: Duration) -> Result<Vec<f64>> {
        if case == 1 {
            return Ok(vec![self.single.load(LOAD, duration)?.figures.value]);
        }
        let rate = self.followed.load(LOAD, duration)?.figures.value;
        let at_end = self.followed.follower(2)?;
        eprintln!("the follower after the load: {at_end:?}");
        let has_all = |follower: &Follower| follower.behind_bytes == 0;
        wait_for_follower(&self.followed, 2, CATCH_UP_MAX, has_all)?;
        let behind_ns = 1e6 * approximate(at_end.behind_ms);
        Ok(vec![rate, approximate(at_end.behind_bytes), behind_ns])
    }
}
