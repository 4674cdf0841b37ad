//! Runs a test binary until its first failure.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::source::NUMBER_VARIABLE;

/// One run of the tests in a binary.
pub(super) struct TestRun<'a> {
    pub(super) binary: &'a Path,
    /// Selects the tests with this text in their names.
    pub(super) filter: Option<&'a str>,
    pub(super) env: &'a [(&'a str, &'a str)],
    /// The mutation to switch on; 0 for none.
    pub(super) mutation_number: usize,
}

#[derive(Debug)]
pub(super) enum Outcome {
    /// All tests have passed in this time.
    Passed(Duration),
    /// The name of the test that has failed, or what else ended the run.
    Failed(String),
    TimedOut,
}

impl TestRun<'_> {
    pub(super) fn execute(&self, time_limit: Duration) -> Outcome {
        let started = Instant::now();
        let mut child = Command::new(self.binary)
            .args(["--include-ignored", "--exact"])
            .args(self.selected_tests())
            .envs(self.env.iter().copied())
            .env(NUMBER_VARIABLE, self.mutation_number.to_string())
            .env("RUST_BACKTRACE", "0")
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("the test binary starts");

        let output = BufReader::new(child.stdout.take().expect("the output is piped"));
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });

        let failure = loop {
            match lines.recv_timeout(time_limit.saturating_sub(started.elapsed())) {
                Ok(line) => {
                    if let Some(name) = failed_test(&line) {
                        break Some(Outcome::Failed(name.to_owned()));
                    }
                }
                Err(RecvTimeoutError::Timeout) => break Some(Outcome::TimedOut),
                Err(RecvTimeoutError::Disconnected) => break None,
            }
        };
        if failure.is_some() {
            child.kill().expect("the test binary can be killed");
        }
        let status = child.wait().expect("the test binary ends");
        match failure {
            Some(outcome) => outcome,
            None if status.success() => Outcome::Passed(started.elapsed()),
            None => Outcome::Failed(status.to_string()),
        }
    }

    fn selected_tests(&self) -> Vec<String> {
        // With `--bench`, a binary runs no test, and lists each with the reason of its `#[ignore]`.
        let listing = Command::new(self.binary).arg("--bench").args(self.filter).output();
        let listing = String::from_utf8(listing.expect("the test binary starts").stdout);
        let listing = listing.expect("the names are text");
        let tests: Vec<_> = listing.lines().filter_map(test_of_a_tier).map(str::to_owned).collect();
        assert!(!tests.is_empty(), "no test is named {:?}", self.filter);
        tests
    }
}

/// The name of the test in this line of a listing, if it belongs to one of the two tiers.
/// A test that is `deep` only because it needs an earlier release counts too: it is short, and
/// `.ci/deep mutations` builds the releases.
pub(super) fn test_of_a_tier(line: &str) -> Option<&str> {
    let (name, reason) = line.strip_prefix("test ")?.split_once(" ... ignored")?;
    let is_long = reason.starts_with(", deep: ") && !reason.starts_with(", deep: needs release ");
    if is_long || reason.starts_with(", tool: ") {
        return None;
    }
    name.split_whitespace().next()
}

/// The name of the test, if this line of output reports its failure.
fn failed_test(line: &str) -> Option<&str> {
    line.strip_prefix("test ")?.strip_suffix(" ... FAILED")
}
