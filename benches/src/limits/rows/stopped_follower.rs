//! A follower is stopped with SIGSTOP under load: memory of the leader, appends at `quorum`, and
//! the time to catch up.
//!
//! The leader may need more memory only for the window of the follower and one slice of the log.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use cairnlog_benches::cluster::{Cluster, ClusterConfig, Load, LoadResult};
use cairnlog_benches::machine::resident_bytes_of;
use cairnlog_benches::report::{
    Bound, Goal, Report,
    Unit::{AppendsPerSecond, Bytes, Nanoseconds},
};
use cairnlog_benches::{Result, approximate};
use rustix::process::Signal;

use crate::row::{Experiment, Figure, IN_FLIGHT, RECORD_BYTES, Row, WARM_UP};
use crate::setup::{fill, wait_for_follower};

/// `ServerConfig::window_bytes` and one slice of the log.
const GROWTH_BYTES_MAX: f64 = 20_971_520.0;

pub(super) const ROW: Row = Row {
    name: "stopped",
    title: "a follower stopped under load",
    cases: &[&[
        Figure { name: MEMORY_BEFORE, unit: Bytes },
        Figure { name: "peak memory of the leader while it is stopped", unit: Bytes },
        Figure { name: "peak memory of the leader while it catches up", unit: Bytes },
        Figure { name: "quorum, 1 KiB, 128 in flight, before", unit: AppendsPerSecond },
        Figure { name: "the same while it is stopped", unit: AppendsPerSecond },
        Figure { name: LONGEST_APPEND, unit: Nanoseconds },
        Figure { name: "time to catch up", unit: Nanoseconds },
    ]],
    goals: &[
        memory_growth("peak memory of the leader while it is stopped"),
        memory_growth("peak memory of the leader while it catches up"),
        Goal::value(Bound::AtMost(1e9), Nanoseconds, LONGEST_APPEND),
    ],
    has_one_round: true,
    prepare: |setup| {
        let cluster = setup.cluster(CONFIG)?;
        fill(&cluster, FILL_BYTES)?;
        Ok(Box::new(Stopped { cluster, stopped: setup.stopped }))
    },
};

const MEMORY_BEFORE: &str = "peak memory of the leader before";
const LONGEST_APPEND: &str = "longest append while it is stopped";

const fn memory_growth(row: &'static str) -> Goal {
    let value =
        |report: &Report, row: &str| Some(report.value(row)? - report.value(MEMORY_BEFORE)?);
    Goal { figure: "growth", value, ..Goal::value(Bound::AtMost(GROWTH_BYTES_MAX), Bytes, row) }
}

/// Keeps all records, so that the leader can send them to the follower.
const CONFIG: ClusterConfig =
    ClusterConfig { name: "stopped", nodes: 3, retain: None, elects: false };
const FOLLOWER: usize = 3;
const FILL_BYTES: u64 = 128 << 20;
const LOAD: Load = Load { ack: "quorum", record_bytes: RECORD_BYTES, in_flight: IN_FLIGHT };
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PRINT_INTERVAL: Duration = Duration::from_secs(2);
const CATCH_UP_MAX: Duration = Duration::from_secs(300);

struct Stopped {
    cluster: Cluster,
    stopped: Duration,
}

impl Experiment for Stopped {
    fn measure(&mut self, _case: usize, duration: Duration) -> Result<Vec<f64>> {
        let cluster = &self.cluster;
        let (before, memory_before) =
            peak_memory(cluster, "before", || cluster.load(LOAD, duration))?;
        let (meanwhile, memory) = peak_memory(cluster, "meanwhile", || self.load_and_stop())?;
        let (elapsed, memory_after) = peak_memory(cluster, "catching up", || {
            cluster.signal_node(FOLLOWER, Signal::CONT)?;
            let started = Instant::now();
            let durable_lsn = cluster.durable_lsn()?;
            let (_, until) = wait_for_follower(cluster, FOLLOWER, CATCH_UP_MAX, |follower| {
                follower.durable_lsn >= durable_lsn
            })?;
            Ok(until - started)
        })?;
        Ok(vec![
            approximate(memory_before),
            approximate(memory),
            approximate(memory_after),
            before.figures.value,
            meanwhile.figures.value,
            meanwhile.max_ns,
            1e9 * elapsed.as_secs_f64(),
        ])
    }
}

impl Stopped {
    /// Stops the follower half a second after the warm-up of the load.
    fn load_and_stop(&self) -> Result<LoadResult> {
        thread::scope(|scope| {
            let stopping = scope.spawn(|| {
                thread::sleep(2 * WARM_UP);
                self.cluster.signal_node(FOLLOWER, Signal::STOP)
            });
            let loaded = self.cluster.load(LOAD, self.stopped);
            stopping.join().expect("sending a signal does not panic")?;
            loaded
        })
    }
}

/// Runs `work`. Returns its result, and the highest resident memory of the leader meanwhile.
fn peak_memory<T>(
    cluster: &Cluster,
    phase: &str,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, u64)> {
    let leader = cluster.process_of(1)?;
    let has_ended = AtomicBool::new(false);
    let sample = || {
        let mut peak_bytes = 0;
        let mut printed = None::<Instant>;
        while !has_ended.load(Ordering::Relaxed) {
            let bytes = resident_bytes_of(leader)?;
            peak_bytes = bytes.max(peak_bytes);
            if printed.is_none_or(|printed| printed.elapsed() > PRINT_INTERVAL) {
                eprintln!("{phase}: the leader uses {} KiB", bytes >> 10);
                printed = Some(Instant::now());
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(peak_bytes)
    };
    thread::scope(|scope| {
        let samples = scope.spawn(sample);
        let result = work();
        has_ended.store(true, Ordering::Relaxed);
        let peak_bytes: Result<u64> = samples.join().expect("sampling does not panic");
        Ok((result?, peak_bytes?))
    })
}
