//! Runs tests of servers, which depend on real time.
//!
//! A wrong result fails the test at once, and so does a condition that never comes true. Only a
//! time limit that the test checks with [`assert_in_time`] may be missed because the machine is
//! busy. The test then runs again without the others, and a line on standard error reports it.

use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, Location, catch_unwind, resume_unwind};
use std::sync::{PoisonError, RwLock};
use std::thread;
use std::time::Duration;

/// How often a test runs again after a missed deadline.
pub(crate) const REPEATS_MAX: usize = 2;
/// A test that runs for longer hangs, and fails.
const RUN_TIME_MAX: Duration = Duration::from_secs(600);

/// Locked for writing by a test that runs without the others.
static MACHINE: RwLock<()> = RwLock::new(());

/// Defines a test for each of these asynchronous functions, with the attributes before its name.
macro_rules! clocked_tests {
    ($($(#[$attribute:meta])* $test:ident),+ $(,)?) => {
        mod clocked {
            $(#[test]
            $(#[$attribute])*
            fn $test() {
                crate::common::clocked::run(super::$test);
            })+
        }
    };
}
pub(crate) use clocked_tests;

/// The only failure after which a test runs again.
struct MissedDeadline {
    message: String,
}

/// Ends this run of the test with a missed deadline, unless `elapsed` is below `limit`. Check the
/// results first, and call it in the test's own task: in a spawned task it is an ordinary failure.
#[track_caller]
pub(crate) fn assert_in_time(what: &str, elapsed: Duration, limit: Duration) {
    if elapsed >= limit {
        let place = Location::caller();
        let message = format!("{what} took {elapsed:?}, and the limit is {limit:?} ({place})");
        resume_unwind(Box::new(MissedDeadline { message }));
    }
}

pub(crate) fn run(test: impl AsyncFn()) {
    // Cargo captures `eprintln!`, but not what is written to the stream itself.
    run_on(&MACHINE, &mut io::stderr(), test);
}

/// Runs a test beside the others that share `machine`. Writes a line to `notices` for each repeat.
pub(crate) fn run_on(machine: &RwLock<()>, notices: &mut impl Write, test: impl AsyncFn()) {
    let shared = machine.read().unwrap_or_else(PoisonError::into_inner);
    let Err(mut missed) = run_once(&test) else { return };
    drop(shared);

    let _alone = machine.write().unwrap_or_else(PoisonError::into_inner);
    let thread = thread::current();
    let name = thread.name().unwrap_or("a test");
    for _ in 0..REPEATS_MAX {
        let line = format!("\n{name} missed a deadline, and runs again: {}\n", missed.message);
        notices.write_all(line.as_bytes()).unwrap();
        match run_once(&test) {
            Ok(()) => return,
            Err(again) => missed = again,
        }
    }
    panic!("the test missed a deadline in every run: {}", missed.message);
}

/// Runs the test in a runtime of its own. Every panic but a missed deadline continues.
fn run_once(test: &impl AsyncFn()) -> Result<(), MissedDeadline> {
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
        let limited = async { tokio::time::timeout(RUN_TIME_MAX, Box::pin(test())).await };
        runtime.block_on(limited).expect("the test hangs");
    }));
    outcome.map_err(|panic| match panic.downcast::<MissedDeadline>() {
        Ok(missed) => *missed,
        Err(panic) => resume_unwind(panic),
    })
}
