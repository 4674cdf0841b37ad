//! Several logs: what idle ones cost, how fast streams begin in a prefix with a log of its own, and
//! the size of a log that keeps its records for 30 s.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use cairnlog_benches::cluster::{Cluster, ClusterConfig, Destination, Load};
use cairnlog_benches::machine::resident_bytes_of;
use cairnlog_benches::report::{
    Bound, Goal, Report,
    Unit::{AppendsPerSecond, Bytes, Number},
};
use cairnlog_benches::{Result, approximate, cpu};
use cairnlog_replication::{Client, StreamSettings};
use tokio::runtime::Builder;
use tokio::task::JoinSet;

use crate::row::{Experiment, Figure, RECORD_BYTES, Row, WARM_UP};
use crate::setup::{client_config, fill};

pub(super) const IDLE: Row = Row {
    name: "idle-logs",
    title: "three nodes without appends",
    cases: &[
        &[
            Figure { name: "12 logs: cores in use", unit: Number },
            Figure { name: MEMORY_OF_MANY, unit: Bytes },
        ],
        &[
            Figure { name: "one log: cores in use", unit: Number },
            Figure { name: MEMORY_OF_ONE, unit: Bytes },
        ],
    ],
    goals: &[
        Goal::value(Bound::AtMost(0.05), Number, "12 logs: cores in use"),
        Goal {
            figure: "growth for each log",
            value: |report: &Report, row| {
                let growth = report.value(row)? - report.value(MEMORY_OF_ONE)?;
                Some(growth / f64::from(LOGS_MAX - 1))
            },
            ..Goal::value(Bound::AtMost(26_214_400.0), Bytes, MEMORY_OF_MANY)
        },
    ],
    has_one_round: false,
    prepare: |setup| {
        let [many, one] = IDLE_CONFIGS.map(|config| setup.cluster(config));
        let clusters = [many?, one?];
        clusters[0].make_logs(LOGS_MAX)?;
        Ok(Box::new(Idle(clusters)))
    },
};

const MEMORY_OF_MANY: &str = "12 logs: memory of a node";
const MEMORY_OF_ONE: &str = "one log: memory of a node";
const LOGS_MAX: u32 = 12;
const IDLE_CONFIGS: [ClusterConfig; 2] = [
    ClusterConfig { name: "idle-12", nodes: 3, retain: None, elects: true },
    ClusterConfig { name: "idle-1", nodes: 3, retain: None, elects: true },
];

struct Idle([Cluster; 2]);

impl Experiment for Idle {
    fn measure(&mut self, case: usize, duration: Duration) -> Result<Vec<f64>> {
        let processes = self.0[case].processes();
        let before = cpu::seconds_of(&processes)?;
        let started = Instant::now();
        thread::sleep(duration);
        let used = cpu::seconds_of(&processes)? - before;
        let cores = used / started.elapsed().as_secs_f64();
        let mut bytes = 0;
        for process in &processes {
            bytes += resident_bytes_of(*process)?;
        }
        Ok(vec![cores, approximate(bytes) / approximate(processes.len().try_into()?)])
    }
}

pub(super) const NEW_STREAMS: Row = Row {
    name: "new-streams",
    title: "new streams, 256 calls in flight, one node",
    cases: &[
        &[Figure { name: "in a prefix with its own log", unit: AppendsPerSecond }],
        &[Figure { name: "in log 1", unit: AppendsPerSecond }],
    ],
    goals: &[Goal::ratio_at_least(0.9, "in log 1")],
    has_one_round: false,
    prepare: |setup| {
        let cluster = setup.cluster(SINGLE)?;
        cluster.make_logs(2)?;
        Ok(Box::new(NewStreams { cluster, begun: Arc::default() }))
    },
};

const SINGLE: ClusterConfig =
    ClusterConfig { name: "two-logs", nodes: 1, retain: None, elects: false };
const CALLS: usize = 256;

struct NewStreams {
    cluster: Cluster,
    begun: Arc<AtomicU64>,
}

impl Experiment for NewStreams {
    fn measure(&mut self, case: usize, duration: Duration) -> Result<Vec<f64>> {
        let (log, folder) = if case == 0 { (2, "log-2/") } else { (1, "") };
        let config = client_config(&self.cluster).with_log(log);
        let rate = Builder::new_current_thread().enable_all().build()?.block_on(async {
            let client = Client::connect(config).await?;
            begin_streams(&client, folder, &self.begun, WARM_UP).await?;
            let before = self.begun.load(Ordering::Relaxed);
            let started = Instant::now();
            begin_streams(&client, folder, &self.begun, duration).await?;
            let begun = self.begun.load(Ordering::Relaxed) - before;
            client.close().await;
            Ok::<_, cairnlog_benches::Error>(approximate(begun) / started.elapsed().as_secs_f64())
        })?;
        Ok(vec![rate])
    }
}

/// Begins streams for so long. `begun` counts them, and makes their names unique.
async fn begin_streams(
    client: &Client,
    folder: &'static str,
    begun: &Arc<AtomicU64>,
    duration: Duration,
) -> Result<()> {
    let mut calls = JoinSet::new();
    let ends = Instant::now() + duration;
    for _ in 0..CALLS {
        let client = client.clone();
        let begun = Arc::clone(begun);
        calls.spawn(async move {
            while Instant::now() < ends {
                let name = format!("{folder}{}", begun.fetch_add(1, Ordering::Relaxed));
                client.create_stream(&name, StreamSettings::default()).await?;
            }
            Ok::<_, cairnlog_replication::ClientError>(())
        });
    }
    while let Some(ended) = calls.join_next().await {
        ended??;
    }
    Ok(())
}

/// The size is level if the second half of the load adds nothing. Use `--seconds 600`.
pub(super) const RETENTION: Row = Row {
    name: "retention",
    title: "a log that keeps 30 s, beside log 1",
    cases: &[&[
        Figure { name: "largest size in the second half", unit: Bytes },
        Figure { name: FIRST_HALF, unit: Bytes },
        Figure { name: LOST, unit: Number },
    ]],
    goals: &[
        Goal {
            of: FIRST_HALF,
            value: |report, row| Some(report.value(row)? / report.value(FIRST_HALF)?),
            bound: Bound::AtMost(1.1),
            ..Goal::ratio_at_least(1.0, "largest size in the second half")
        },
        Goal::value(Bound::AtMost(0.0), Number, LOST),
    ],
    has_one_round: true,
    prepare: |setup| {
        let cluster = setup.cluster(ClusterConfig { name: "retention", ..SINGLE })?;
        cluster.make_logs(2)?;
        cluster.run(&["log", "set", "2", "--retain-seconds", "30", "--confirm"])?;
        fill(&cluster, FILL_BYTES)?;
        Ok(Box::new(Retention(cluster)))
    },
};

const FIRST_HALF: &str = "largest size in the first half";
const LOST: &str = "records that log 1 lost";
const FILL_BYTES: u64 = 256 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// About 10 MB/s.
const STEADY: Load = Load { ack: "quorum", record_bytes: 8 * RECORD_BYTES, in_flight: 1 };

struct Retention(Cluster);

impl Experiment for Retention {
    fn measure(&mut self, _case: usize, duration: Duration) -> Result<Vec<f64>> {
        let cluster = &self.0;
        let started = Instant::now();
        let (ended, loading) = channel();
        let mut largest = [0, 0];
        thread::scope(|scope| -> Result<()> {
            let load = scope.spawn(move || {
                let loaded = cluster.load_on(Destination::Log(2), STEADY, duration);
                // The other thread may have failed.
                let _ = ended.send(());
                loaded
            });
            while loading.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let half = usize::from(started.elapsed() > duration / 2);
                let bytes = cluster.status_of(1)?["logs"][0]["log_bytes"].as_u64();
                largest[half] = largest[half].max(bytes.ok_or("log 2 has no size")?);
            }
            load.join().expect("the load does not panic").map(drop)
        })?;
        let first_lsn = cluster.status_of(1)?["first_lsn"].as_u64().ok_or("no first LSN")?;
        Ok(vec![approximate(largest[1]), approximate(largest[0]), approximate(first_lsn - 1)])
    }
}
