//! Model checking of group commit: which thread writes, which ones wait, and which are woken.
//!
//! The code under test is the engine's own, on the primitives of `sync::model`. A test fails at a
//! panic, a deadlock (a lost wake-up shows up as one), or a run that does not end. There are two
//! kinds of search:
//!  - `primitives`: every interleaving of the small parts, depth first;
//!  - `scenarios`: whole logs on a simulated disk. Schedules are random, or by random priorities
//!    (PCT), from a fixed seed that is printed.
//!
//! The tests cover the invariants of `committer` and `commit`, and that no thread waits for
//! ever. `CAIRNLOG_SCHEDULES` sets the number of schedules. Orders that only weak memory allows are
//! not covered, see `sync::model`.
//!
//! Run them with `RUSTFLAGS="--cfg shuttle" cargo test -p cairnlog-engine --lib
//! interleavings`. A failure prints its schedule, for `shuttle::replay`.

mod bounded;
mod primitives;
mod scenarios;

use std::time::Instant;

use bounded::{Bounded, Cost};
use shuttle::scheduler::{PctScheduler, RandomScheduler, Scheduler};
use shuttle::{Config, Runner};

/// Schedules of each scenario, unless `CAIRNLOG_SCHEDULES` is set.
const SCHEDULES: usize = 300;
/// Scenarios with large records get fewer schedules by this factor.
const SLOWER: usize = 20;
const SEED: u64 = 0x6361_6972_6e6c_6f67;
/// How often the priorities change in one run.
const PRIORITY_CHANGES: usize = 4;
/// Limit of a depth-first search. Reduce a scenario that exceeds it, because an unfinished search
/// proves little.
const EVERY_MAX: usize = 200_000;
/// The engine needs more stack than the checker's default.
const STACK_BYTES: usize = 256 << 10;

fn run(name: &str, scheduler: impl Scheduler + 'static, test: fn()) -> usize {
    let mut config = Config::new();
    config.stack_size = STACK_BYTES;
    // The checker warns that atomics are sequentially consistent here. That is intended.
    config.silence_warnings = true;
    let start = Instant::now();
    let runs = Runner::new(scheduler, config).run(test);
    println!("{name}: {runs} schedules, {} ms", start.elapsed().as_millis());
    runs
}

/// Checks every interleaving within a bound.
fn check_all(name: &str, cost: Cost, spent_max: u32, test: fn()) {
    let name = format!("{name}, {spent_max} of {cost:?}");
    let runs = run(&name, Bounded::new(cost, spent_max, EVERY_MAX), test);
    assert!(runs > 1 && runs < EVERY_MAX, "{name}: the search did not end");
}

/// Checks random interleavings from a seed: first uniformly chosen ones, then ones by priorities
/// that seldom change. With those, a thread can pause for a long time.
fn sample(name: &str, test: fn()) {
    run_random(name, schedules(), test);
}

/// Like `sample`, for a scenario with large records, which takes longer.
fn sample_slow(name: &str, test: fn()) {
    run_random(name, schedules().div_ceil(SLOWER), test);
}

fn schedules() -> usize {
    let asked = std::env::var("CAIRNLOG_SCHEDULES").ok().and_then(|text| text.parse().ok());
    asked.unwrap_or(SCHEDULES)
}

fn run_random(name: &str, schedules: usize, test: fn()) {
    println!("{name}: seed {SEED:#x}");
    run(name, RandomScheduler::new_from_seed(SEED, schedules), test);
    run(name, PctScheduler::new_from_seed(SEED, PRIORITY_CHANGES, schedules), test);
}
