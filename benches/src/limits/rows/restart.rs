//! Restart of a single node after SIGKILL, until its first acknowledged append.
//!
//! The clock starts before the new process. The client waits until the server responds to HTTP
//! requests, because a failed connection attempt would add its own timeout. Connecting, retries and
//! the append count.
//!
//! Before each turn the log grows by a part of a segment. So recovery, which reads the last
//! segment, sees different lengths.

use std::thread;
use std::time::{Duration, Instant};

use cairnlog_benches::Result;
use cairnlog_benches::cluster::{Cluster, ClusterConfig};
use cairnlog_benches::load::record_of;
use cairnlog_benches::report::{Bound, Goal, Unit::Nanoseconds};
use cairnlog_replication::{AppendOptions, Client};
use tokio::runtime::Builder;

use crate::row::{Experiment, Figure, RECORD_BYTES, Row};
use crate::setup::{Setup, client_config, fill};

pub(super) const ROW: Row = Row {
    name: "restart",
    title: "restart of a single node after kill -9",
    cases: &[
        &[Figure { name: "with 1 GB of log", unit: Nanoseconds }],
        &[Figure { name: "with 4 GB of log", unit: Nanoseconds }],
    ],
    goals: &[
        Goal::value(Bound::AtMost(1e8), Nanoseconds, "with 1 GB of log"),
        Goal::value(Bound::AtMost(1e8), Nanoseconds, "with 4 GB of log"),
    ],
    has_one_round: false,
    prepare: |setup| Ok(Box::new(Restart::prepare(setup)?)),
};

const CONFIGS: [ClusterConfig; 2] = [
    ClusterConfig { name: "restart-1", nodes: 1, retain: None, elects: false },
    ClusterConfig { name: "restart-4", nodes: 1, retain: None, elects: false },
];
const LOG_BYTES: [u64; 2] = [1_000_000_000, 4_000_000_000];
const GROWTH_BYTES: u64 = 18 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const READY_MAX: Duration = Duration::from_secs(30);

struct Restart {
    nodes: [Cluster; 2],
}

impl Restart {
    fn prepare(setup: &Setup) -> Result<Self> {
        let nodes = [setup.cluster(CONFIGS[0])?, setup.cluster(CONFIGS[1])?];
        for (node, bytes) in nodes.iter().zip(LOG_BYTES) {
            fill(node, bytes)?;
        }
        Ok(Self { nodes })
    }
}

impl Experiment for Restart {
    fn measure(&mut self, case: usize, _duration: Duration) -> Result<Vec<f64>> {
        let node = &mut self.nodes[case];
        fill(node, GROWTH_BYTES)?;
        node.kill_node(1)?;
        let started = Instant::now();
        node.start_node(1)?;
        // Connections are refused until the server listens.
        while node.status_of(1).is_err() {
            if started.elapsed() > READY_MAX {
                return Err("the node does not answer after its restart".into());
            }
            thread::sleep(POLL_INTERVAL);
        }
        let responses = started.elapsed();
        append_one(node)?;
        let elapsed = started.elapsed();
        eprintln!("HTTP answers after {responses:?}, the append is acknowledged after {elapsed:?}");
        Ok(vec![1e9 * elapsed.as_secs_f64()])
    }
}

fn append_one(node: &Cluster) -> Result<()> {
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut config = client_config(node);
        config.backoff_min = POLL_INTERVAL;
        config.backoff_max = POLL_INTERVAL;
        let client = Client::connect(config).await?;
        client.append(&[record_of(RECORD_BYTES)], AppendOptions::default()).await?;
        Ok(())
    })
}
