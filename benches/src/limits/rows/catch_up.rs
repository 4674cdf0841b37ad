//! A follower catches up 1 GiB: its speed without appends, and the rate of appends at `quorum`
//! meanwhile.
//!
//! The follower is killed, the other nodes receive the records, and the follower is started again.
//! The clock starts when the leader shows it as connected, so its start and the leader's pause
//! between attempts do not count.

use std::time::{Duration, Instant};

use cairnlog_benches::cluster::{Cluster, ClusterConfig, Follower, Load};
use cairnlog_benches::report::{
    Bound, Goal,
    Unit::{AppendsPerSecond, Bytes, BytesPerSecond},
};
use cairnlog_benches::{Result, approximate};

use crate::row::{Experiment, Figure, IN_FLIGHT, RECORD_BYTES, Row};
use crate::setup::{fill, wait_for_follower};

pub(super) const ROW: Row = Row {
    name: "catch-up",
    title: "a follower 1 GiB behind",
    cases: &[
        &[Figure { name: "speed without appends", unit: BytesPerSecond }],
        &[
            Figure { name: MEANWHILE, unit: AppendsPerSecond },
            Figure { name: "still behind after this load", unit: Bytes },
        ],
        &[Figure { name: NOT_BEHIND, unit: AppendsPerSecond }],
    ],
    goals: &[
        Goal::value(Bound::AtLeast(250e6), BytesPerSecond, "speed without appends"),
        Goal {
            of: "the rate with no follower behind",
            value: |report, row| Some(report.value(row)? / report.value(NOT_BEHIND)?),
            ..Goal::ratio_at_least(0.7, MEANWHILE)
        },
    ],
    has_one_round: false,
    prepare: |setup| Ok(Box::new(CatchUp { cluster: setup.cluster(CONFIG)? })),
};

const MEANWHILE: &str = "quorum, 1 KiB, 128 in flight, meanwhile";
const NOT_BEHIND: &str = "the same with no follower behind";
/// Retains more than the backlog and the load, so that the leader keeps what the follower needs.
const CONFIG: ClusterConfig =
    ClusterConfig { name: "catch-up", nodes: 3, retain: Some("2GiB"), elects: false };
const FOLLOWER: usize = 3;
const BACKLOG_BYTES: u64 = 1 << 30;
const LOAD: Load = Load { ack: "quorum", record_bytes: RECORD_BYTES, in_flight: IN_FLIGHT };
/// Short enough to end before the follower has caught up.
const LOAD_TIME: Duration = Duration::from_secs(2);
const START_MAX: Duration = Duration::from_secs(20);
const CATCH_UP_MAX: Duration = Duration::from_secs(120);

struct CatchUp {
    cluster: Cluster,
}

impl CatchUp {
    /// Makes the follower 1 GiB behind. Returns its state when it is connected again, and the time.
    fn fall_behind(&mut self) -> Result<(Follower, Instant)> {
        self.cluster.kill_node(FOLLOWER)?;
        fill(&self.cluster, BACKLOG_BYTES)?;
        self.cluster.start_node(FOLLOWER)?;
        wait_for_follower(&self.cluster, FOLLOWER, START_MAX, |follower| follower.is_connected)
    }

    fn catch_up(&self) -> Result<Instant> {
        let durable_lsn = self.cluster.durable_lsn()?;
        let has_all = |follower: &Follower| follower.durable_lsn >= durable_lsn;
        Ok(wait_for_follower(&self.cluster, FOLLOWER, CATCH_UP_MAX, has_all)?.1)
    }
}

impl Experiment for CatchUp {
    fn measure(&mut self, case: usize, duration: Duration) -> Result<Vec<f64>> {
        let load_time = duration.min(LOAD_TIME);
        Ok(match case {
            0 => {
                let (behind, since) = self.fall_behind()?;
                let elapsed = self.catch_up()? - since;
                vec![approximate(behind.behind_bytes) / elapsed.as_secs_f64()]
            }
            1 => {
                let (_behind, since) = self.fall_behind()?;
                let rate = self.cluster.load(LOAD, load_time)?.figures.value;
                let at_end = self.cluster.follower(FOLLOWER)?;
                let until = self.catch_up()?;
                eprintln!("after the load: {at_end:?}; caught up after {:?}", until - since);
                vec![rate, approximate(at_end.behind_bytes)]
            }
            _ => vec![self.cluster.load(LOAD, load_time)?.figures.value],
        })
    }
}
