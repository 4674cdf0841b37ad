//! A follower catches up 1 GiB: its speed without appends and beside a light writer, that writer's
//! latency, and the rate of a heavy writer meanwhile.
//!
//! The follower is killed, the other nodes receive the records, and the follower is started again.
//! The clock starts when the leader shows it as connected, so its start and the leader's pause
//! between attempts do not count.

use std::thread;
use std::time::{Duration, Instant};

use cairnlog_benches::cluster::{Cluster, ClusterConfig, Follower, Load};
use cairnlog_benches::load::record_of;
use cairnlog_benches::report::{
    Bound, Goal,
    Unit::{AppendsPerSecond, Bytes, BytesPerSecond, Nanoseconds},
};
use cairnlog_benches::{Result, approximate};
use cairnlog_replication::Client;
use tokio::runtime::Builder;

use crate::row::{Experiment, Figure, IN_FLIGHT, RECORD_BYTES, Row};
use crate::setup::{client_config, fill, wait_for_follower};

pub(super) const ROW: Row = Row {
    name: "catch-up",
    title: "a follower 1 GiB behind",
    cases: &[
        &[Figure { name: IDLE_SPEED, unit: BytesPerSecond }],
        &[
            Figure { name: MEANWHILE, unit: AppendsPerSecond },
            Figure { name: "still behind after this load", unit: Bytes },
        ],
        &[Figure { name: NOT_BEHIND, unit: AppendsPerSecond }],
        &[
            Figure { name: LIGHT_SPEED, unit: BytesPerSecond },
            Figure { name: LIGHT_P99, unit: Nanoseconds },
        ],
        &[Figure { name: LIGHT_P99_NOT_BEHIND, unit: Nanoseconds }],
    ],
    goals: &[
        Goal::value(Bound::AtLeast(250e6), BytesPerSecond, IDLE_SPEED),
        Goal {
            of: "the rate with no follower behind",
            value: |report, row| Some(report.value(row)? / report.value(NOT_BEHIND)?),
            ..Goal::ratio_at_least(0.7, MEANWHILE)
        },
        Goal {
            of: "the speed without appends",
            value: |report, row| Some(report.value(row)? / report.value(IDLE_SPEED)?),
            ..Goal::ratio_at_least(0.7, LIGHT_SPEED)
        },
        Goal {
            of: "the p99 with no follower behind",
            value: |report, row| Some(report.value(row)? / report.value(LIGHT_P99_NOT_BEHIND)?),
            ..Goal::ratio_at_most(2.0, LIGHT_P99)
        },
    ],
    has_one_round: false,
    prepare: |setup| Ok(Box::new(CatchUp { cluster: setup.cluster(CONFIG)? })),
};

const IDLE_SPEED: &str = "speed without appends";
const LIGHT_SPEED: &str = "speed beside a light writer";
const LIGHT_P99: &str = "p99 of that writer";
const LIGHT_P99_NOT_BEHIND: &str = "its p99 with no follower behind";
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
/// The light writer waits this long between a response and its next append.
const LIGHT_PAUSE: Duration = Duration::from_millis(2);
/// About as long as a catch-up, so that both percentiles rest on as many appends.
const LIGHT_TIME: Duration = Duration::from_secs(4);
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
        // The leader notices the kill only at a timeout, which can outlast the appends.
        wait_for_follower(&self.cluster, FOLLOWER, START_MAX, |follower| !follower.is_connected)?;
        self.cluster.start_node(FOLLOWER)?;
        wait_for_follower(&self.cluster, FOLLOWER, START_MAX, |follower| follower.is_connected)
    }

    fn catch_up(&self) -> Result<Instant> {
        let durable_lsn = self.cluster.durable_lsn()?;
        let has_all = |follower: &Follower| follower.durable_lsn >= durable_lsn;
        Ok(wait_for_follower(&self.cluster, FOLLOWER, CATCH_UP_MAX, has_all)?.1)
    }

    /// Returns the speed of a catch-up that began at `since`, when it has ended.
    fn speed(&self, behind: Follower, since: Instant) -> Result<f64> {
        let elapsed = self.catch_up()? - since;
        Ok(approximate(behind.behind_bytes) / elapsed.as_secs_f64())
    }

    /// Appends single records until `has_ended`. Returns the p99 of their latency, in nanoseconds.
    fn write_lightly(&self, has_ended: impl Fn() -> bool) -> Result<f64> {
        let record = record_of(RECORD_BYTES);
        let mut latencies = Vec::new();
        Builder::new_current_thread().enable_all().build()?.block_on(async {
            let client = Client::connect(client_config(&self.cluster)).await?;
            // The first append finds the leader.
            client.append_record(&record).await?;
            while !has_ended() {
                let started = Instant::now();
                client.append_record(&record).await?;
                latencies.push(started.elapsed());
                tokio::time::sleep(LIGHT_PAUSE).await;
            }
            client.close().await;
            Result::Ok(())
        })?;
        latencies.sort_unstable();
        let p99 = latencies.get(latencies.len() * 99 / 100).ok_or("nothing was appended")?;
        Ok(1e9 * p99.as_secs_f64())
    }
}

impl Experiment for CatchUp {
    fn measure(&mut self, case: usize, duration: Duration) -> Result<Vec<f64>> {
        let load_time = duration.min(LOAD_TIME);
        Ok(match case {
            0 => {
                let (behind, since) = self.fall_behind()?;
                vec![self.speed(behind, since)?]
            }
            1 => {
                let (_behind, since) = self.fall_behind()?;
                let rate = self.cluster.load(LOAD, load_time)?.figures.value;
                let at_end = self.cluster.follower(FOLLOWER)?;
                let until = self.catch_up()?;
                eprintln!("after the load: {at_end:?}; caught up after {:?}", until - since);
                vec![rate, approximate(at_end.behind_bytes)]
            }
            2 => vec![self.cluster.load(LOAD, load_time)?.figures.value],
            3 => {
                let (behind, since) = self.fall_behind()?;
                thread::scope(|scope| -> Result<Vec<f64>> {
                    let speed = scope.spawn(|| self.speed(behind, since));
                    let p99_ns = self.write_lightly(|| speed.is_finished())?;
                    Ok(vec![speed.join().expect("polling does not panic")?, p99_ns])
                })?
            }
            _ => {
                let started = Instant::now();
                vec![self.write_lightly(|| started.elapsed() > LIGHT_TIME)?]
            }
        })
    }
}
