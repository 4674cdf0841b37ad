//! Appends at `quorum` with one in flight, beside the parts that they need.
//!
//! The parts are two network round trips (client to leader, leader to follower), and the slower of
//! two writes. Both writes start at the same time, so they share the disk as those of leader and
//! follower do.

use std::time::{Duration, Instant};

use cairnlog_benches::Result;
use cairnlog_benches::cluster::{Cluster, ClusterConfig, Load};
use cairnlog_benches::latency::{Latencies, Recorder};
use cairnlog_benches::process::Helper;
use cairnlog_benches::report::{Bound, Goal, Unit::Nanoseconds};

use crate::row::{Experiment, Figure, RECORD_BYTES, Row, WARM_UP};
use crate::setup::{Setup, fill};

pub(super) const ROW: Row = Row {
    name: "quorum-1x1k",
    title: "quorum, 1 KiB, 1 in flight",
    cases: &[
        &[Figure { name: CAIRNLOG, unit: Nanoseconds }],
        &[Figure { name: ROUND_TRIP, unit: Nanoseconds }],
        &[Figure { name: SLOWER_WRITE, unit: Nanoseconds }],
    ],
    goals: &[Goal {
        bound: Bound::AtMost(1.4),
        of: "two round trips and the slower write",
        value: |report, row| {
            let parts_ns = 2.0 * report.value(ROUND_TRIP)? + report.value(SLOWER_WRITE)?;
            Some(report.value(row)? / parts_ns)
        },
        ..Goal::ratio_at_least(1.0, CAIRNLOG)
    }],
    has_one_round: false,
    prepare: |setup| Ok(Box::new(OneInFlight::prepare(setup)?)),
};

const CAIRNLOG: &str = "Cairnlog, p50";
const ROUND_TRIP: &str = "bare QUIC round trip of 1 KiB, p50";
const SLOWER_WRITE: &str = "slower of two durable writes, p50";
const CONFIG: ClusterConfig =
    ClusterConfig { name: "quorum-1x1k", nodes: 3, retain: Some("256MiB"), elects: false };
const FILL_BYTES: u64 = 512 << 20;
const LOAD: Load = Load { ack: "quorum", record_bytes: RECORD_BYTES, in_flight: 1 };
const SAMPLES_MAX: usize = 1 << 20;

struct OneInFlight {
    cluster: Cluster,
    _server: Helper,
    client: Helper,
    disks: [Helper; 2],
}

impl OneInFlight {
    fn prepare(setup: &Setup) -> Result<Self> {
        let disk = |name: &str| -> Result<Helper> {
            let dir = setup.supervisor.make_dir(name)?;
            Ok(setup.helper(["disk".as_ref(), dir.as_os_str()])?.0)
        };
        let disks = [disk("disk-1")?, disk("disk-2")?];
        let (server, client) = setup.bare_quic()?;
        let cluster = setup.cluster(CONFIG)?;
        fill(&cluster, FILL_BYTES)?;
        Ok(Self { cluster, _server: server, client, disks })
    }
}

impl Experiment for OneInFlight {
    fn measure(&mut self, case: usize, duration: Duration) -> Result<Vec<f64>> {
        Ok(vec![match case {
            0 => {
                let figures = self.cluster.load(LOAD, duration)?.figures;
                figures.p50_ns.ok_or("no append in this time")?
            }
            1 => self.client.ask(&format!("ping {}", duration.as_secs_f64()))?.parse()?,
            _ => slower_of_two(&mut self.disks, duration)?,
        }])
    }
}

/// Starts pairs of writes. Returns the median time of the slower one.
fn slower_of_two(disks: &mut [Helper; 2], duration: Duration) -> Result<f64> {
    let mut recorder = Recorder::new(SAMPLES_MAX);
    let started = Instant::now();
    while started.elapsed() < WARM_UP + duration {
        for disk in &mut *disks {
            disk.send("write")?;
        }
        let mut slower_ns = 0;
        for disk in &mut *disks {
            slower_ns = slower_ns.max(disk.receive()?.parse()?);
        }
        if started.elapsed() > WARM_UP {
            recorder.record(slower_ns);
        }
    }
    let median = Latencies::merge(vec![recorder]).percentile_ns(50);
    Ok(median.ok_or("no write in this time")?)
}
