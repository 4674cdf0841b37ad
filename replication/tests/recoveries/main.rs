//! Simulates the life of one backup through disasters: clusters with two logs are lost, recovered,
//! and return. Recoveries race, prunes and erasures hang and continue, requests fail or arrive
//! late, and clocks differ. The engine, the protocol and the backup library are the product's.
//!
//! Invariants
//!  RECOVERIES-1. Every listed point restores its own history.
//!  RECOVERIES-2. Only the owner changes a head.
//!  RECOVERIES-3. A cluster that knows of its replacement acknowledges nothing, in any log.
//!  RECOVERIES-4. A cluster that is not replaced never stops, even as a guest.
//!  RECOVERIES-5. After an erasure, no object has an erased or an undone record.
//!  RECOVERIES-6. A recovery calls a backup silent only if no head has changed for a lease.
//!  RECOVERIES-7. What the backup had of a history stays, until its fork expires or is erased.
//!  RECOVERIES-8. Once the faults have ended, a recovery and an erasure succeed.
//!
//! The slow test takes the variables for seeds that `cluster.rs` in the folder above lists, and
//! `CAIRNLOG_TRACE=1`.
#![expect(clippy::unwrap_used, reason = "a test that fails may panic")]

mod bucket;
mod check;
mod cluster;
mod history;
mod jobs;
mod log;
mod recovery;
mod report;
#[path = "../common/seeds.rs"]
mod seeds;
mod steps;
mod work;
mod world;

use cairnlog_server::sim::Broken;

use report::Report;
use seeds::{run_all, variable};
use world::World;

/// A violation is a panic, because it is often found on the thread of a job.
fn run(seed: u64) -> Result<Report, Broken> {
    Ok(World::new(seed, false).run())
}

#[test]
fn a_few_backups_keep_one_owner() {
    let report = run_all(4, run, Report::add);
    assert!(report.recoveries > 0 && report.restored_forks > 0, "{report:?}");
}

#[test]
fn a_seed_always_gives_the_same_run() {
    assert_eq!(run(7).unwrap(), run(7).unwrap());
}

/// K16.
#[test]
#[ignore = "slow"]
fn a_backup_keeps_one_owner_and_all_its_histories() {
    if let Some(seed) = variable("CAIRNLOG_SEED") {
        println!("{:?}", World::new(seed, variable("CAIRNLOG_TRACE").is_some()).run());
        return;
    }
    let report = run_all(variable("CAIRNLOG_SEEDS").unwrap_or(100), run, Report::add);
    println!("{report:?}");
    assert!(report.least() > 0, "the runs have missed a case: {report:?}");
}
