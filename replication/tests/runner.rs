//! Which failures the runner in `common/clocked.rs` repeats.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::RwLock;
use std::time::Duration;

use crate::common::clocked::{REPEATS_MAX, assert_in_time, run_on};

const LIMIT: Duration = Duration::from_secs(1);

/// How one run of a test ends.
#[derive(Clone, Copy)]
enum Run {
    Right,
    Late,
    Wrong,
}

struct Verdict {
    has_passed: bool,
    runs: usize,
    notices: String,
}

/// Gives the runner a test whose runs end as in `script`. Further runs are right.
fn verdict_on(script: &[Run]) -> Verdict {
    let runs = Cell::new(0);
    let test = async || {
        let index = runs.replace(runs.get() + 1);
        match script.get(index).unwrap_or(&Run::Right) {
            Run::Right => assert_in_time("the append", LIMIT / 2, LIMIT),
            Run::Late => assert_in_time("the append", 2 * LIMIT, LIMIT),
            Run::Wrong => panic!("a record is stored twice"),
        }
    };
    let mut notices = Vec::new();
    let outcome = catch_unwind(AssertUnwindSafe(|| run_on(&RwLock::new(()), &mut notices, test)));
    let notices = String::from_utf8(notices).unwrap();
    Verdict { has_passed: outcome.is_ok(), runs: runs.get(), notices }
}

#[test]
fn a_right_test_runs_once() {
    let verdict = verdict_on(&[Run::Right]);
    assert!(verdict.has_passed);
    assert_eq!(verdict.runs, 1);
    assert_eq!(verdict.notices, "");
}

#[test]
fn a_wrong_result_fails_at_once() {
    for script in [&[Run::Wrong][..], &[Run::Late, Run::Wrong]] {
        let verdict = verdict_on(script);
        assert!(!verdict.has_passed);
        assert_eq!(verdict.runs, script.len());
    }
}

#[test]
fn a_missed_deadline_is_repeated_and_reported() {
    let Verdict { has_passed, runs, notices } = verdict_on(&[Run::Late]);
    assert!(has_passed);
    assert_eq!(runs, 2);
    assert!(notices.contains("runs again: the append took 2s, and the limit is 1s"), "{notices}");
    assert!(notices.contains("runner.rs"), "{notices}");
}

#[test]
fn a_deadline_that_is_always_missed_fails() {
    let verdict = verdict_on(&[Run::Late; 1 + REPEATS_MAX]);
    assert!(!verdict.has_passed);
    assert_eq!(verdict.runs, 1 + REPEATS_MAX);
}
