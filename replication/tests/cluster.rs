//! Simulated clusters. Each seed is a run of 30 simulated seconds with power cuts, kills, pauses,
//! network partitions, and disks that are slow, full or wiped. Clients append at all ack levels,
//! retry idempotent appends, use streams with conditions, and commit positions.
//!
//! These variables apply to the slow tests, which `-- --ignored` runs:
//!
//! | variable | meaning |
//! | --- | --- |
//! | `CAIRNLOG_SEEDS` | number of seeds |
//! | `CAIRNLOG_FIRST_SEED` | first seed; default 1 |
//! | `CAIRNLOG_FAIL_FAST=1` | start no further seed after a failure |
//! | `CAIRNLOG_SEED` | run only this seed |
//! | `CAIRNLOG_TRACE=1` | print the events of that run |
//! | `CAIRNLOG_DISK_KIB` | size of the smallest disk in the runs with fixed disks |
//! | `CAIRNLOG_NODES` | number of nodes in these runs |
//! | `CAIRNLOG_OLDER_COPIES=1` | also restore directories from older copies |
//!
//! A failure prints its seed and its reason in one line. Each run uses one thread. Several runs
//! work in parallel, which does not change the results.

#[path = "common/seeds.rs"]
mod seeds;

use cairnlog_server::sim::{
    AppendReport, Broken, CompactionReport, KeysReport, LossReport, Recovery, Report,
    RetentionReport, SpaceReport, TieringReport, TransactionsReport, World,
};
use seeds::{run_all, variable};

fn nodes_of(seed: u64) -> u64 {
    [3, 3, 5, 2][usize::try_from(seed % 4).expect("below 4")]
}

/// Half of the clusters of each size have level 10 and bundles.
fn with_bundles_by_seed(world: World, seed: u64) -> World {
    if seed % 8 >= 4 { world.with_bundles() } else { world }
}

fn world(seed: u64) -> World {
    let mut world = with_bundles_by_seed(World::new(seed, nodes_of(seed)), seed);
    // These clusters have two nodes. By chance alone, a short run may never reach this mode.
    if matches!(seed, 3 | 11) {
        world = world.with_degraded_mode();
    }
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

fn run_of(world: World) -> Result<Statistics, Broken> {
    world.run_with_append_report().map(|(cluster, appends)| Statistics { cluster, appends })
}

fn run(seed: u64) -> Result<Statistics, Broken> {
    run_of(world(seed))
}

fn traced_if_requested(world: World) -> World {
    let is_traced = variable("CAIRNLOG_TRACE").is_some();
    if is_traced { world.with_listener(|line| println!("{line}")) } else { world }
}

/// P1, P6, P7, P10. The faults include C10, K9 and N4, and K8 in clusters of five.
#[test]
#[ignore = "slow"]
fn no_promise_is_broken() {
    if let Some(seed) = variable("CAIRNLOG_SEED") {
        println!("{:?}", run_of(traced_if_requested(world(seed))).unwrap());
        return;
    }
    // Only about one cluster in nine refuses an append for a full disk.
    let seeds = variable("CAIRNLOG_SEEDS").unwrap_or(if cfg!(debug_assertions) { 25 } else { 200 });
    let Statistics { cluster, appends } = run_all(seeds, run, Statistics::add);
    println!("{seeds} seeds: {cluster:?} {appends:?}");
    assert!(cluster.acknowledged > seeds * 20 && cluster.epochs > seeds, "too little progress");
    assert!(cluster.given > seeds, "nodes campaign by themselves in half of the clusters");
    assert!(cluster.bundled_batches >= seeds, "too few bundles were stored");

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
    assert!(appends.lanes_after_reuse >= seeds, "too few appends have met reused files");
}

/// The number of compacting clusters in a short run.
const SHORT_COMPACTING_SEEDS: u64 = 31;
/// The seeds after this one are harsh runs.
const LAST_MILD_SEED: u64 = 8;

/// Runs a cluster that compacts its log. Every third one restores directories from older copies.
/// Three of five have a backup and a disaster, and one of five has a standby.
fn run_compacting(seed: u64) -> Result<CompactionReport, Broken> {
    let world = with_bundles_by_seed(World::compacting(seed, nodes_of(seed)), seed);
    let mut world = match seed % 5 {
        0 => world,
        1 => world.with_backup().with_disaster(Recovery::ForcedPromotion),
        2 => world.with_backup().with_disaster(Recovery::Restore),
        3 => world.with_backup().with_disaster(Recovery::Rollback),
        _ => world.with_standby(),
    };
    if seed.is_multiple_of(3) {
        world = world.with_older_copies();
    }
    if seed > LAST_MILD_SEED {
        world = world.harsh();
    }
    traced_if_requested(world).run_with_compaction_report()
}

/// The same faults and promises, while clients delete streams, and nodes compact and erase.
#[test]
#[ignore = "slow"]
fn compaction_loses_no_live_record() {
    if let Some(seed) = variable("CAIRNLOG_SEED") {
        println!("{:?}", run_compacting(seed).unwrap());
        return;
    }
    let seeds = variable("CAIRNLOG_SEEDS").unwrap_or(SHORT_COMPACTING_SEEDS);
    let report = run_all(seeds, run_compacting, CompactionReport::add);
    println!("{seeds} seeds: {report:?}");
    let cases = [
        ("batches with bundles", report.cluster.bundled_batches),
        ("routine compactions", report.compacted_routinely),
        ("compactions for an erasure", report.compacted_to_erase),
        ("power cuts in a compaction", report.power_cuts),
        ("erased records", report.erased_records),
        ("catch-ups through gaps", report.received_with_gaps),
        ("forced promotions", report.forced_promotions),
        ("rollbacks", report.rollbacks),
        ("refused rollbacks", report.refused_rollbacks),
        ("backups through gaps", report.copied_with_gaps),
        ("interrupted backups", report.interrupted_backups),
        ("objects that a prune compacted", report.compacted_by_prunes),
        ("records that a backup erased", report.erased_in_backups),
        ("restores of a compacted log", report.restores),
        ("new clusters after a forced promotion", report.continued_after_promotion),
        ("new clusters after a rollback", report.continued_after_rollback),
        ("new clusters after a restore", report.continued_after_restore),
    ];
    for (case, count) in cases {
        assert!(count >= seeds / 8, "{seeds} clusters had only {count} {case}");
    }
    let rare_cases = [
        ("catch-ups of a standby through gaps", report.received_by_standbys),
        ("horizons that moved during a catch-up", report.horizons_moved_in_catch_up),
        ("repairs of compacted segments", report.repaired_with_gaps),
        ("disasters during a catch-up", report.disasters_in_catch_up),
        ("epochs of a new cluster with a late node", report.epochs_with_late_nodes),
    ];
    for (case, count) in rare_cases {
        assert!(count >= seeds.div_ceil(50), "{seeds} clusters had only {count} {case}");
    }
}

fn run_with_tiering(seed: u64) -> Result<TieringReport, Broken> {
    traced_if_requested(World::compacting(seed, nodes_of(seed))).run_with_tiering()
}

/// The same faults and promises, while the nodes drop what the backup has, and its store fails.
#[test]
#[ignore = "slow"]
fn tiering_keeps_every_live_record_readable() {
    if let Some(seed) = variable("CAIRNLOG_SEED") {
        println!("{:?}", run_with_tiering(seed).unwrap());
        return;
    }
    let seeds = variable("CAIRNLOG_SEEDS").unwrap_or(8);
    let report = run_all(seeds, run_with_tiering, TieringReport::add);
    println!("{seeds} seeds: {report:?}");
    let cases = [
        ("dropped segments", report.dropped_segments),
        ("cold reads", report.cold_reads),
        ("cold reads in an outage", report.reads_in_outages),
        ("short snapshots", report.short_snapshots),
        ("objects that a prune compacted", report.compaction.compacted_by_prunes),
        ("records that a backup erased", report.compaction.erased_in_backups),
        ("restores of a compacted log", report.compaction.restores),
        ("forced promotions", report.compaction.forced_promotions),
    ];
    for (case, count) in cases {
        assert!(count >= seeds.div_ceil(8), "{seeds} clusters had only {count} {case}");
    }
}

/// Runs a cluster whose streams have limits. Every third one compacts its log.
fn run_with_retention(seed: u64) -> Result<RetentionReport, Broken> {
    let new = if seed.is_multiple_of(3) { World::compacting } else { World::new };
    traced_if_requested(new(seed, nodes_of(seed))).run_with_retention()
}

/// The same faults and promises, while leaders trim and delete streams by their limits.
#[test]
#[ignore = "slow"]
fn retention_removes_only_what_is_due() {
    if let Some(seed) = variable("CAIRNLOG_SEED") {
        println!("{:?}", run_with_retention(seed).unwrap());
        return;
    }
    let seeds = variable("CAIRNLOG_SEEDS").unwrap_or(12);
    let report = run_all(seeds, run_with_retention, RetentionReport::add);
    println!("{seeds} seeds: {report:?}");
    let cases = [
        ("records trimmed by age", report.trimmed_by_age),
        ("records trimmed by size", report.trimmed_by_size),
        ("expired streams", report.expired_streams),
        ("failovers after a scan", report.scans_before_failover),
    ];
    for (case, count) in cases {
        assert!(count >= seeds / 4, "{seeds} clusters had only {count} {case}");
    }
}

/// Six of seven such clusters compact their log and have a backup. Three of these have a disaster.
fn varied_world(seed: u64) -> World {
    let compacting = || World::compacting(seed, nodes_of(seed)).with_backup();
    let world = match seed % 7 {
        0 => World::new(seed, nodes_of(seed)),
        3 => compacting().with_disaster(Recovery::Restore),
        4 => compacting().with_disaster(Recovery::Rollback),
        5 => compacting().with_disaster(Recovery::ForcedPromotion),
        _ => compacting(),
    };
    traced_if_requested(world)
}

/// Runs a cluster whose streams keep the last record of each key.
fn run_with_keys(seed: u64) -> Result<KeysReport, Broken> {
    varied_world(seed).run_with_keys()
}

/// The same faults and promises, while leaders remove superseded records and old tombstones.
#[test]
#[ignore = "slow"]
fn cleaning_keeps_the_last_value_of_each_key() {
    if let Some(seed) = variable("CAIRNLOG_SEED") {
        println!("{:?}", run_with_keys(seed).unwrap());
        return;
    }
    let seeds = variable("CAIRNLOG_SEEDS").unwrap_or(16);
    let report = run_all(seeds, run_with_keys, KeysReport::add);
    println!("{seeds} seeds: {report:?}");
    let cases = [
        ("removed records", report.removed_records),
        ("cancelled passes", report.cancelled_passes),
        ("erased keys", report.erased_keys),
        ("erasures during a pass", report.erasures_in_passes),
        ("replays across holes", report.replays_across_holes),
        ("replays without tombstones", report.replays_without_tombstones),
        ("readers that changed nodes", report.moved_readers),
        ("restores with holes", report.restores_with_holes),
        ("disasters with holes", report.recoveries_with_holes - report.restores_with_holes),
    ];
    for (case, count) in cases {
        assert!(count >= seeds / 2, "{seeds} clusters had only {count} {case}");
    }
    assert!(report.leaders_after_absence >= seeds / 16, "too few leaders had missed a tombstone");
}

fn run_with_transactions(seed: u64) -> Result<TransactionsReport, Broken> {
    varied_world(seed).run_with_transactions()
}

/// The same faults and promises, while producers commit, abort, time out and are replaced.
#[test]
#[ignore = "slow"]
fn each_transaction_is_whole_or_absent() {
    if let Some(seed) = variable("CAIRNLOG_SEED") {
        println!("{:?}", run_with_transactions(seed).unwrap());
        return;
    }
    let seeds = variable("CAIRNLOG_SEEDS").unwrap_or(4);
    let report = run_all(seeds, run_with_transactions, TransactionsReport::add);
    println!("{seeds} seeds: {report:?}");
    let cases = [
        ("commits", report.commits),
        ("aborts", report.aborts),
        ("ends after a failover", report.ends_after_failover),
        ("requests after a timeout", report.fenced_by_timeouts),
        ("requests of replaced instances", report.fenced_by_instances),
        ("requests from before a disaster", report.fenced_by_disasters),
        ("reads beside open transactions", report.reads_while_open),
        ("recoveries with open transactions", report.recoveries_while_open),
    ];
    for (case, count) in cases {
        assert!(count >= seeds / 4, "{seeds} clusters had only {count} {case}");
    }
    assert!(report.late_ends >= seeds / 16, "too few requests to end a transaction were late");
}

/// Every second cluster of two nodes has a degraded mode.
fn run_with_losses(seed: u64) -> Result<LossReport, Broken> {
    let world = World::new(seed, nodes_of(seed));
    let world = if seed % 8 == 3 { world.with_degraded_mode() } else { world };
    traced_if_requested(world).run_with_losses()
}

/// The same faults and promises, while writers below `quorum` wait for their commits, and readers
/// follow the log at each visibility.
#[test]
#[ignore = "slow"]
fn writers_and_readers_learn_what_is_lost() {
    if let Some(seed) = variable("CAIRNLOG_SEED") {
        println!("{:?}", run_with_losses(seed).unwrap());
        return;
    }
    let seeds = variable("CAIRNLOG_SEEDS").unwrap_or(8);
    let report = run_all(seeds, run_with_losses, LossReport::add);
    println!("{seeds} seeds: {report:?}");
    let cases = [
        ("appends that were committed later", report.kept_appends),
        ("losses at local", report.lost_at_local),
        ("losses at buffered", report.lost_at_buffered),
        ("waits without a loss", report.waits_without_losses),
        ("losses that an append reported", report.losses_reported_by_appends),
        ("losses that a wait reported", report.losses_reported_by_waits),
        ("changed histories", report.changed_histories),
        ("records that readers dropped", report.withdrawn_records),
        ("linearizable reads", report.linearizable_reads),
        ("linearizable reads in degraded mode", report.linearizable_reads_while_degraded),
    ];
    for (case, count) in cases {
        assert!(count >= seeds / 2, "{seeds} clusters had only {count} {case}");
    }
}

/// The short form of that test.
#[test]
fn a_few_clusters_report_their_losses() {
    let mut report = LossReport::default();
    // In the last run, both nodes of a pair lead the same epoch.
    for seed in [3, 4, 31] {
        report.add(&run_with_losses(seed).unwrap_or_else(|broken| panic!("seed {seed}: {broken}")));
    }
    assert!(report.lost_at_local > 0 && report.lost_at_buffered > 0, "{report:?}");
    assert!(report.changed_histories > 0, "{report:?}");
}

fn run_fillings(seed: u64) -> Result<SpaceReport, Broken> {
    let usual_nodes = [3, 3, 5, 3, 1][usize::try_from(seed % 5).expect("below 5")];
    let nodes = variable("CAIRNLOG_NODES").unwrap_or(usual_nodes);
    let disk_bytes = variable("CAIRNLOG_DISK_KIB").map(|kib| kib << 10);
    traced_if_requested(World::with_fixed_disks(seed, nodes, disk_bytes)).run_fillings()
}

/// Disks that never grow again are filled and freed, while nodes crash and change the leader.
#[test]
#[ignore = "slow"]
fn a_deletion_always_leads_to_free_space() {
    if let Some(seed) = variable("CAIRNLOG_SEED") {
        println!("{:?}", run_fillings(seed).unwrap_or_else(|broken| panic!("{broken}")));
        return;
    }
    let seeds = variable("CAIRNLOG_SEEDS").unwrap_or(5);
    let report = run_all(seeds, run_fillings, SpaceReport::add);
    println!("{seeds} seeds: {report:?}");
    let cases = [
        ("fillings with packed segments", report.fillings_with_packing),
        ("followers that lagged on a full disk", report.lagging_followers),
        ("deletions without a node", report.deletions_without_a_node),
        ("elections", report.epochs.saturating_sub(seeds)),
        ("compacted segments", report.compacted_segments),
        ("records that retention removed", report.trimmed_records),
        ("segments that were compared", report.checked_segments),
    ];
    for (case, count) in cases {
        assert!(count >= seeds / 20, "{seeds} clusters had only {count} {case}");
    }
}

/// The short form of the tests above: too few runs to reach their rare cases.
#[test]
fn a_few_clusters_of_each_kind_keep_their_promises() {
    for seed in 1..=3 {
        let statistics = run(seed).unwrap_or_else(|broken| panic!("seed {seed}: {broken}"));
        assert!(statistics.cluster.acknowledged > 0, "seed {seed} made no progress");
    }
    run_compacting(1).unwrap();
    run_with_retention(1).unwrap();
    run_with_keys(1).unwrap();
}

/// This cluster has a backup and a disaster.
#[test]
fn a_compacting_cluster_stores_bundles() {
    let report = run_compacting(7).unwrap();
    assert!(report.cluster.bundled_batches > 0, "{report:?}");
}

/// WORLD-1.
#[test]
#[ignore = "slow"]
fn the_same_seed_gives_the_same_run() {
    for seed in [3, 4, 6] {
        assert_eq!(run(seed).unwrap(), run(seed).unwrap());
    }
    // This run has a backup, whose code also uses threads and the real clock.
    assert_eq!(run_compacting(7).unwrap(), run_compacting(7).unwrap());
    assert_eq!(run_with_keys(7).unwrap(), run_with_keys(7).unwrap());
}

/// Most nodes are lost, an operator continues the log with another one, and the lost nodes return.
#[test]
#[ignore = "slow"]
fn a_continued_log_stops_the_old_cluster() {
    let seeds = variable("CAIRNLOG_SEEDS").unwrap_or(if cfg!(debug_assertions) { 8 } else { 100 });
    let mut old = 0;
    for seed in variable("CAIRNLOG_SEED").map_or(0..seeds, |seed| seed..seed + 1) {
        let run = World::new(seed, 3 + 2 * (seed % 2)).run_with_new_lineage();
        old += run.unwrap_or_else(|broken| panic!("seed {seed}: {broken}")).local;
    }
    assert!(old > 0, "the old cluster acknowledges records until it learns of the new one");
}
