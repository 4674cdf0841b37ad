//! Runs tests that depend on time again if the machine had too little time for them: such a failure
//! says nothing about the code.
//!
//! A test that fails beside others runs again without them. Then every failure counts, unless the
//! machine itself hung meanwhile.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock};
use std::thread;
use std::time::{Duration, Instant};

/// Far longer than usual scheduling delays, and far shorter than the shortest lease.
const STOOD_STILL: Duration = Duration::from_millis(50);
const TRIES: usize = 3;

/// Locked for writing by a test that runs without the others.
static MACHINE: RwLock<()> = RwLock::new(());

/// Defines a test for each of these asynchronous functions.
macro_rules! clocked_tests {
    ($($test:ident),+ $(,)?) => {
        mod clocked {
            $(#[test]
            fn $test() {
                crate::common::clocked::run(super::$test);
            })+
        }
    };
}
pub(crate) use clocked_tests;

pub(crate) fn run(test: impl AsyncFn()) {
    let beside_others = {
        let _shared = MACHINE.read().unwrap_or_else(PoisonError::into_inner);
        attempt(&test).0
    };
    if beside_others.is_ok() {
        return;
    }
    println!("the test runs again, without others");
    let _alone = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    for left in (0..TRIES).rev() {
        let (outcome, stood_still) = attempt(&test);
        match outcome {
            Ok(()) => return,
            Err(panic) if left == 0 || stood_still < STOOD_STILL => resume_unwind(panic),
            Err(_) => println!("the machine hung for {stood_still:?}: the test runs again"),
        }
    }
}

/// Runs the test. Returns its outcome, and for how long the machine hung.
fn attempt(test: &impl AsyncFn()) -> (thread::Result<()>, Duration) {
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let watching = scope.spawn(|| watch(&ended));
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let mut runtime = tokio::runtime::Builder::new_multi_thread();
            let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
            runtime.block_on(test());
        }));
        ended.store(true, Ordering::Relaxed);
        (outcome, watching.join().unwrap())
    })
}

/// The longest time for which a thread that sleeps 5 ms was not scheduled.
fn watch(ended: &AtomicBool) -> Duration {
    let mut longest = Duration::ZERO;
    while !ended.load(Ordering::Relaxed) {
        let began = Instant::now();
        thread::sleep(Duration::from_millis(5));
        longest = longest.max(began.elapsed());
    }
    longest
}
