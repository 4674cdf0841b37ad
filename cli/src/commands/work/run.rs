//! Executes the user's command once, and decides whether the run succeeded.
//!
//! The exit code is not enough: signals, the timeout and unread input also count. The worker can
//! lose its claim, the lease on its records, during the run. A helper process (`supervisor`) starts
//! the command, and reports its exit status and the signals that it received.

use std::os::fd::AsFd;
use std::time::Duration;

use cairnlog_replication::{Claim, StreamRecord};
use signal_hook::low_level::signal_name;
use tokio::time::sleep;

use super::command_handle::CommandHandle;
use super::input::Input;
use super::output::Output;
use super::stop::{StopLevel, StopListener};
use super::supervisor::{Ended, Report};
use crate::args::WorkArgs;
use crate::exit::{Context, Failure};
use crate::output::print_message;

const SUPERVISOR_KILLED: &str = "the `cairnlog work` helper process that supervises it was killed";

/// How a run has ended.
pub(super) enum Verdict {
    /// The command has exited with 0.
    Succeeded {
        /// The output that was collected for `--results`.
        printed: Vec<u8>,
        /// How many records it has processed, from the first one on.
        read: usize,
    },
    /// The run is a failed attempt, for this reason.
    Failed(String),
    /// The run was cut short because the worker is stopping. This does not count as a failure of
    /// the records.
    Interrupted,
    /// Another worker has claimed the records.
    ClaimLost,
}

/// One run of the command.
pub(super) struct Run<'a> {
    pub(super) args: &'a WorkArgs,
    pub(super) stop: &'a StopListener,
    /// The part of the claim that covers exactly `records`.
    pub(super) claim: &'a Claim,
    pub(super) records: &'a [StreamRecord],
}

impl Run<'_> {
    /// Runs the command until it exits or `claim_lost` completes.
    ///
    /// # Errors
    /// The command cannot be started.
    pub(super) async fn execute(
        &self,
        claim_lost: impl Future<Output = ()>,
    ) -> Result<Verdict, Failure> {
        let mut input = Input::new(self.records, self.args.format)?;
        let output = match self.args.results {
            Some(_) => Output::collected(),
            None => Output::inherited(),
        };
        let (mut output, stdout) =
            output.context("cannot set up the standard output of the command")?;
        let attempt = self.claim.attempt.to_string();
        let variables = [("WORK_STREAM", &*self.claim.stream), ("WORK_ATTEMPT", &*attempt)];
        let command =
            CommandHandle::start(&self.args.command, &variables, [input.as_fd(), stdout.as_fd()]);
        let mut command = command.context("cannot start a process")?;
        // Close this process's copy of the write end, or the pipe would never reach end of file.
        drop(stdout);
        match command.next_report().await {
            Some(Report::Started { .. }) => {}
            Some(Report::NotStarted { error }) => return Err(error).context(&self.args.command[0]),
            _ => {
                return Ok(self.verdict_after_signal(SUPERVISOR_KILLED));
            }
        }

        let verdict = tokio::select! {
            biased;
            report = command.next_report() => match report {
                Some(Report::Ended(ended)) => match self.detect_failure(&ended, &input) {
                    Some(verdict) => verdict,
                    None => return Ok(self.finish_successful_run(output, &input).await),
                },
                Some(Report::NeedsTerminal) => failed(
                    "it tried to use the terminal, which is not available to it. Pass passwords \
                     and other input in files or environment variables",
                ),
                _ => self.verdict_after_signal(SUPERVISOR_KILLED),
            },
            () = self.wait_for_second_signal() => Verdict::Interrupted,
            () = claim_lost => Verdict::ClaimLost,
            () = sleep(Duration::from_secs(self.args.timeout)) => {
                print_message(format_args!(
                    "the command exceeded the --timeout of {} s, and is being terminated",
                    self.args.timeout
                ));
                failed("it exceeded --timeout")
            }
            reason = output.collect() => failed(&reason),
            error = input.feed() => failed(&format!("cannot write its standard input: {error}")),
        };
        // The records will be redelivered, so no process may still be working on them.
        tokio::select! {
            () = command.terminate() => {}
            () = output.discard() => {}
        }
        Ok(verdict)
    }

    async fn wait_for_second_signal(&self) {
        self.stop.wait_for(StopLevel::Graceful).await;
        print_message(
            "the worker will exit after the current batch; send another signal to abort the \
             command now",
        );
        self.stop.wait_for(StopLevel::Immediate).await;
    }

    /// Returns the verdict for a command that has exited, or `None` if the command succeeded.
    fn detect_failure(&self, ended: &Ended, input: &Input) -> Option<Verdict> {
        // Many programs exit with 0 on SIGTERM, even if they have not finished their input.
        if let Some(signal) = ended.signal_from_outside {
            return Some(
                self.verdict_after_signal(&format!("it received {}", describe_signal(signal))),
            );
        }
        if let Some(signal) = ended.killed_by {
            return Some(
                self.verdict_after_signal(&format!("it was killed by {}", describe_signal(signal))),
            );
        }
        if let Some(code) = ended.code.filter(|code| *code != 0) {
            return Some(failed(&format!("exit code {code}")));
        }
        // The supervisor cannot see a signal that is sent to the command's process rather than to
        // its group. The only evidence is that the command has not read all of its input.
        let may_be_signalled = self.stop.is_requested() || ended.signal_from_inside.is_some();
        let has_read_only_some_records = (1..self.records.len()).contains(&input.records_begun());
        if may_be_signalled && has_read_only_some_records {
            return Some(self.verdict_after_signal(
                "it exited before reading all input records, probably because of a signal",
            ));
        }
        None
    }

    /// The verdict for a signalled command. A service manager may signal worker and command
    /// together, which is not a failed attempt.
    fn verdict_after_signal(&self, reason: &str) -> Verdict {
        if self.stop.is_requested() { Verdict::Interrupted } else { failed(reason) }
    }

    /// Collects the remaining output of a successful command.
    async fn finish_successful_run(&self, output: Output, input: &Input) -> Verdict {
        let printed = match output.finish().await {
            Ok(printed) => printed,
            Err(reason) => return failed(&reason),
        };
        // After exit code 0, a single record counts as processed even if the command never read it.
        let read = if self.records.len() == 1 { 1 } else { input.records_read() };
        Verdict::Succeeded { printed, read }
    }
}

fn failed(reason: &str) -> Verdict {
    Verdict::Failed(format!("the command failed: {reason}"))
}

fn describe_signal(signal: i32) -> String {
    signal_name(signal).map_or_else(|| format!("signal {signal}"), str::to_owned)
}
