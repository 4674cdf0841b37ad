//! Repeats an operation, and lets each of its I/O calls fail: once, twice in a row, and from then
//! on.
//!
//! The rule: either the outcome is that of an undisturbed run, or the operation returns an error,
//! and a second try without faults has that outcome.
//!
//! By default a sample of the calls fails. With `CAIRNLOG_CALL_STRIDE=1`, each one does.

use std::fmt::Debug;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use cairnlog_engine::sim::SimDisk;

/// About this many calls fail in a sampled sweep, for each number of failures.
const SAMPLES: u64 = 24;
/// How many calls fail in a row.
const FAILURES: [u64; 3] = [1, 2, u64::MAX];
/// A longer description of a violation is cut.
const TEXT_CHARS_MAX: usize = 400;

/// What an operation works on.
pub(crate) trait Faults {
    /// The number of I/O calls so far.
    fn calls(&self) -> u64;

    /// Makes the calls with these numbers fail, and no others. The first call is 1.
    fn fail_calls(&self, numbers: Range<u64>);
}

impl Faults for SimDisk {
    fn calls(&self) -> u64 {
        SimDisk::calls(self)
    }

    fn fail_calls(&self, numbers: Range<u64>) {
        SimDisk::fail_calls(self, numbers);
    }
}

/// How a run that kept the rule has ended.
enum Ending {
    Undisturbed,
    Refused,
}

/// Checks the rule for `operation`, and prints the counts.
///
/// `prepare` returns the same state at each call. `outcome` runs without faults after a successful
/// operation, and describes what it has returned and left behind.
pub(crate) fn sweep<S: Faults, R, E: Debug, O: Debug + PartialEq>(
    name: &str,
    prepare: impl Fn() -> S,
    operation: impl Fn(&S) -> Result<R, E>,
    outcome: impl Fn(&S, R) -> O,
) {
    let subject = prepare();
    let calls_before = subject.calls();
    let returned = operation(&subject).expect("an undisturbed run succeeds");
    let calls = subject.calls() - calls_before;
    assert!(calls > 0, "{name}: the operation makes no call");
    let expected = outcome(&subject, returned);

    let run = |nth: u64, failures: u64| -> Result<Ending, String> {
        let subject = prepare();
        let first = subject.calls() + nth;
        subject.fail_calls(first..first.saturating_add(failures));
        let result = operation(&subject);
        subject.fail_calls(0..0);

        let (returned, ending, history) = match result {
            Ok(returned) => (returned, Ending::Undisturbed, "no error".to_owned()),
            Err(error) => match operation(&subject) {
                Ok(returned) => (returned, Ending::Refused, format!("after {error:?}")),
                Err(again) => return Err(format!("the second try: {again:?}, after {error:?}")),
            },
        };
        let found = outcome(&subject, returned);
        if found == expected { Ok(ending) } else { Err(format!("{found:?}, {history}")) }
    };

    let mut undisturbed = 0;
    let mut refused = 0;
    let mut violations = Vec::new();
    let stride = stride_for(calls);
    for (shift, failures) in (0..).zip(FAILURES) {
        for nth in (1..=calls).filter(|nth| (nth + shift) % stride == 0) {
            let ended = catch_unwind(AssertUnwindSafe(|| run(nth, failures)));
            match ended.unwrap_or_else(|_| Err("a panic".to_owned())) {
                Ok(Ending::Undisturbed) => undisturbed += 1,
                Ok(Ending::Refused) => refused += 1,
                Err(text) => {
                    let text: String = text.chars().take(TEXT_CHARS_MAX).collect();
                    violations.push(format!("{failures} calls fail from call {nth} on: {text}"));
                }
            }
        }
    }

    let wrong = violations.len();
    println!(
        "sweep {name}: {calls} calls, {undisturbed} undisturbed, {refused} refused, {wrong} wrong"
    );
    assert!(wrong == 0, "{name}: expected {expected:?}\n{}", violations.join("\n"));
}

fn stride_for(calls: u64) -> u64 {
    match std::env::var("CAIRNLOG_CALL_STRIDE") {
        Ok(text) => text.parse().expect("CAIRNLOG_CALL_STRIDE is a number"),
        Err(_) => calls.div_ceil(SAMPLES),
    }
}
