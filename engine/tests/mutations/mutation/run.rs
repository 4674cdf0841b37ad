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

pub(super) enum Outcome {
    /// All tests have passed in this time.
    Passed(Duration),
    /// The name of the test that has failed, or what else ended the run.
    Failed(String),
}

impl TestRun<'_> {
    pub(super) fn execute(&self, time_limit: Duration) -> Outcome {
        let started = Instant::now();
        let mut child = Command::new(self.binary)
            .args(self.filter)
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
                    assert_ne!(line, "running 0 tests", "no test is named {:?}", self.filter);
                    if let Some(name) = failed_test(&line) {
                        break Some(name.to_owned());
                    }
                }
                Err(RecvTimeoutError::Timeout) => break Some("a timeout".to_owned()),
                Err(RecvTimeoutError::Disconnected) => break None,
            }
        };
        if failure.is_some() {
            child.kill().expect("the test binary can be killed");
        }
        let status = child.wait().expect("the test binary ends");
        match failure {
            Some(reason) => Outcome::Failed(reason),
            None if status.success() => Outcome::Passed(started.elapsed()),
            None => Outcome::Failed(status.to_string()),
        }
    }
}

/// The name of the test, if this line of output reports its failure.
fn failed_test(line: &str) -> Option<&str> {
    line.strip_prefix("test ")?.strip_suffix(" ... FAILED")
}
