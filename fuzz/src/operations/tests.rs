//! Cases in which failing calls are dense. Random bytes rarely aim them at the operations that read
//! in order to decide.

use arbitrary::Unstructured;

use super::{Case, Operation, check};
use crate::corpus::{random_input, run_seeds};

/// The number of operations that meet failing calls.
const ROUNDS: usize = 8;

/// In each round, the log grows, and then calls fail in a restart or in a truncation.
fn dense_case(u: &mut Unstructured<'_>) -> arbitrary::Result<Case> {
    let mut operations = vec![Operation::Fill { records: 5 }];
    for _ in 0..ROUNDS {
        operations.push(Operation::Append { bytes: u.int_in_range(0..=2000)? });
        let mut calls: super::FailingCalls = u.arbitrary()?;
        if u.ratio(1, 3)? {
            // A truncation makes fewer calls than an open.
            calls.after /= 4;
            operations.push(Operation::FailCalls(calls));
            operations.push(Operation::Truncate { record: u.arbitrary()? });
        } else {
            calls.after /= 2;
            operations.push(Operation::Restart {
                stop: u.arbitrary()?,
                tool: u.arbitrary()?,
                calls,
            });
        }
    }
    Ok(Case { seed: u.arbitrary()?, queue_depth: u.arbitrary()?, operations })
}

#[test]
fn random_failing_calls() {
    let failed = run_seeds(|seed| {
        let input = random_input(seed);
        check(&dense_case(&mut Unstructured::new(&input)).expect("the input is long enough"));
    });
    assert!(failed.is_empty(), "the seeds {failed:?} have failed");
}
