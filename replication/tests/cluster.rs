//! Simulated clusters. Each seed is a run of 30 simulated seconds with power cuts, kills, pauses,
//! network partitions, and disks that are slow, full or wiped. Clients append at all ack levels,
//! retry idempotent appends, use streams with conditions, and commit positions.
//!
//! | variable | meaning |
//! | --- | --- |
//! | `CAIRNLOG_SEEDS` | number of seeds |
//! | `CAIRNLOG_FIRST_SEED` | first seed; default 1 |
//! | `CAIRNLOG_SEED` | run only this seed |
//! | `CAIRNLOG_TRACE=1` | print the events of that run |
//! | `CAIRNLOG_OLDER_COPIES=1` | also restore directories from older copies |
//!
//! A failure prints its seed. Each run uses one thread. Several runs work in parallel, which does
//! not change the output.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnlog_replication::sim::{AppendReport, CompactionReport, Report, World};

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

fn nodes_of(seed: u64) -> u64 {
    [3, 3, 5, 2][usize::try_from(seed % 4).expect("below 4")]
}

fn world(seed: u64) -> World {
    let world = World::new(seed, nodes_of(seed));
    if variable("CAIRNLOG_OLDER_COPIES").is_some() { world.with_older_copies() } else { world }
}

/// The statistics of one or more runs.
#[derive(Debug, Default, PartialEq)]
struct Statistics {
    cluster: Report,
    appends: AppendReport,
}

impl Statistics {
    fn add(&mut self, other: &Statistics) {
        self.cluster.add(&other.cluster);
        self.appends.add(&other.appends);
    }
}

fn run_of(seed: u64, world: World) -> Statistics {
    let run =
        world.run_with_append_report().map(|(cluster, appends)| Statistics { cluster, appends });
    run.unwrap_or_else(|broken| panic!("seed {seed}: {broken}; CAIRNLOG_SEED={seed} runs it again"))
}

fn run(seed: u64) -> Statistics {
    run_of(seed, world(seed))
}

fn run_alone(seed: u64) -> Statistics {
    let is_traced = variable("CAIRNLOG_TRACE").is_some();
    let world = world(seed);
    run_of(seed, if is_traced { world.with_listener(|line| println!("{line}")) } else { world })
}

/// Runs the seeds in parallel, one on each processor, and adds up the reports. Fails with the
/// lowest seed that failed.
fn run_all<T: Default + Send>(seeds: u64, run: fn(u64) -> T, add: fn(&mut T, &T)) -> T {
    let first = variable("CAIRNLOG_FIRST_SEED").unwrap_or(1);
    let next = AtomicU64::new(first);
    let failed = AtomicU64::new(u64::MAX);
    let all = Mutex::new(T::default());
    let work = || {
        // Seeds are taken in order, so all below a failed one are finished too.
        while failed.load(Ordering::Relaxed) == u64::MAX {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed - first >= seeds {
                return;
            }
            match catch_unwind(AssertUnwindSafe(|| run(seed))) {
                Ok(report) => add(&mut all.lock().expect("no panic while it is held"), &report),
                Err(_) => _ = failed.fetch_min(seed, Ordering::Relaxed),
            }
        }
    };
    std::thread::scope(|scope| {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        for _ in 0..threads {
            scope.spawn(work);
        }
    });
    let failed = failed.into_inner();
    assert_eq!(failed, u64::MAX, "CAIRNLOG_SEED={failed} is the lowest that failed");
    all.into_inner().expect("no panic while the lock was held")
}

/// P1, P6, P7, P10. The faults include C10, K9 and N4, and K8 in clusters of five.
#[test]
fn no_promise_is_broken() {
    if let Some(seed) = variable("CAIRNLOG_SEED") {
        println!("{:?}", run_alone(seed));
        return;
    }
    let seeds = variable("CAIRNLOG_SEEDS").unwrap_or(if cfg!(debug_assertions) { 12 } else { 200 });
    let Statistics { cluster, appends } = run_all(seeds, run, Statistics::add);
    println!("{seeds} seeds: {cluster:?} {appends:?}");
    assert!(cluster.acknowledged > seeds * 20 && cluster.epochs > seeds, "too little progress");
    assert!(cluster.given > seeds, "nodes campaign by themselves in half of the clusters");

    let cases = [
        ("buffered", appends.at_buffered),
        ("all", appends.at_all),
        ("degraded mode", appends.degraded),
        ("duplicates", appends.duplicates),
        ("duplicates in streams", appends.duplicates_in_streams),
        ("duplicates after a failover", appends.duplicates_after_failover),
        ("failed conditions", appends.failed_conditions),
        ("committed positions", appends.committed_positions),
        ("full disks", appends.refused_by_log),
    ];
    for (case, count) in cases {
        assert!(count >= seeds, "{seeds} clusters had only {count} responses with {case}");
    }
    // Few clusters have lulls, and their faults often keep them from becoming idle.
    assert!(appends.lanes_in_pauses >= seeds / 30, "too few appends have reached an idle log");
}

/// The number of compacting clusters in a short run. Each later seed is a harsh run.
const SHORT_COMPACTING_SEEDS: u64 = 8;

/// Runs a cluster that compacts its log. Every third one restores directories from older copies.
fn run_compacting(seed: u64) -> CompactionReport {
    let mut world = World::compacting(seed, nodes_of(seed));
    if seed.is_multiple_of(3) {
        world = world.with_older_copies();
    }
    if seed > SHORT_COMPACTING_SEEDS {
        world = world.harsh();
    }
    if variable("CAIRNLOG_TRACE").is_some() {
        world = world.with_listener(|line| println!("{line}"));
    }
    let run = world.run_with_compaction_report();
    run.unwrap_or_else(|broken| panic!("seed {seed}: {broken}; CAIRNLOG_SEED={seed} runs it again"))
}

/// The same faults and promises, while clients delete streams, and nodes compact and erase.
#[test]
fn compaction_loses_no_living_record() {
    if let Some(seed) = variable("CAIRNLOG_SEED") {
        println!("{:?}", run_compacting(seed));
        return;
    }
    let seeds = variable("CAIRNLOG_SEEDS").unwrap_or(SHORT_COMPACTING_SEEDS);
    let report = run_all(seeds, run_compacting, CompactionReport::add);
    println!("{seeds} seeds: {report:?}");
    let cases = [
        ("routine compactions", report.compacted_routinely),
        ("compactions for an erasure", report.compacted_to_erase),
        ("power cuts in a compaction", report.power_cuts),
        ("erased records", report.erased_records),
        ("catch-ups through gaps", report.received_with_gaps),
        ("forced promotions", report.forced_promotions),
        ("rollbacks", report.rollbacks),
        ("refused rollbacks", report.refused_rollbacks),
    ];
    for (case, count) in cases {
        assert!(count >= seeds / 8, "{seeds} clusters had only {count} {case}");
    }
    // Only harsh runs reach these cases reliably.
    assert!(report.repaired_with_gaps >= seeds / 50, "too few repairs of compacted segments");
    assert!(report.disasters_in_catch_up >= seeds / 50, "too few disasters during a catch-up");
}

/// WORLD-1.
#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in [3, 4, 6] {
        assert_eq!(run(seed), run(seed));
    }
}

/// Most nodes are lost, an operator continues the log with another one, and the lost nodes return.
#[test]
fn a_continued_log_stops_the_old_cluster() {
    let seeds = variable("CAIRNLOG_SEEDS").unwrap_or(if cfg!(debug_assertions) { 8 } else { 100 });
    let mut old = 0;
    for seed in variable("CAIRNLOG_SEED").map_or(0..seeds, |seed| seed..seed + 1) {
        let run = World::new(seed, 3 + 2 * (seed % 2)).run_with_new_lineage();
        old += run.unwrap_or_else(|broken| panic!("seed {seed}: {broken}")).local;
    }
    assert!(old > 0, "the old cluster acknowledges records until it learns of the new one");
}
