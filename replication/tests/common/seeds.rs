//! Runs the seeds of a simulation. The head of `cluster.rs` lists the variables.

use std::any::Any;
use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnlog_server::sim::Broken;
use parking_lot::Mutex;

pub(crate) fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

/// A long run prints its progress after this many seeds.
const PROGRESS_SEEDS: u64 = 100;

/// Runs the seeds in parallel, one on each processor, and adds up the reports. Prints each seed
/// that fails, and fails after the last one.
pub(crate) fn run_all<T: Default + Send>(
    seeds: u64,
    run: fn(u64) -> Result<T, Broken>,
    add: fn(&mut T, &T),
) -> T {
    let first = variable("CAIRNLOG_FIRST_SEED").unwrap_or(1);
    let fails_fast = variable("CAIRNLOG_FAIL_FAST").is_some();
    let next = AtomicU64::new(first);
    let failed = Mutex::new(BTreeSet::new());
    let all = Mutex::new(T::default());
    let work = || {
        // Seeds are taken in order, so all below a failed one are finished too.
        while !fails_fast || failed.lock().is_empty() {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed - first >= seeds {
                return;
            }
            match catch_unwind(|| run(seed)).unwrap_or_else(|panic| Err(broken_by(&*panic))) {
                Ok(report) => add(&mut all.lock(), &report),
                Err(Broken(reason)) => {
                    println!("seed {seed} failed: {}", reason.replace('\n', " "));
                    failed.lock().insert(seed);
                }
            }
            if seed.is_multiple_of(PROGRESS_SEEDS) {
                println!("reached seed {seed}; failures so far: {}", failed.lock().len());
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
    assert!(failed.is_empty(), "the seeds {failed:?} failed; CAIRNLOG_SEED=N runs one again");
    all.into_inner()
}

fn broken_by(panic: &(dyn Any + Send)) -> Broken {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let message = formatted.or_else(|| panic.downcast_ref::<&str>().copied());
    Broken(format!("panic: {}", message.unwrap_or("no message")))
}
