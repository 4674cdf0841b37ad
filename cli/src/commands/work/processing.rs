//! Takes one claim from its records to its commit, and renews it meanwhile.
//!
//! A claim is usually one run. `input` decides when it takes several.

use std::time::Duration;

use cairnlog_replication::{Claim, Client, ClientError, Outcome, StreamError, StreamRecord};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::input::{first_run, has_several_lines};
use super::output::lines;
use super::results::{self, DeadLetter};
use super::run::{Run, Verdict};
use super::stop::{Stop, Stopping};
use crate::args::WorkArgs;
use crate::exit::Failure;
use crate::output::print_message;

/// Other workers get the records of a dead one after this time.
pub(super) const CLAIM_SECONDS: u64 = 30;
/// Longest pause before failed records are tried again.
const PAUSE_SECONDS_MAX: u64 = 60;
/// From this attempt on, a record has had a run of its own: only a first attempt has several.
const ATTEMPT_AFTER_RUN_ALONE: u32 = 3;

pub(super) struct Worker<'a> {
    pub(super) args: &'a WorkArgs,
    pub(super) client: &'a Client,
    pub(super) stopping: &'a Stopping,
}

/// Why the rest of a claim is not processed.
enum Halt {
    /// The records come back after a pause, and this was a failed attempt.
    Failed(String),
    /// The worker stops. The records come back at once.
    Stopped,
    /// The records are no longer those of this worker. The reason has been reported.
    Abandoned,
    /// The worker cannot continue. The records come back at once.
    Fatal(Failure),
    /// The worker cannot continue, because no server responds.
    Unreachable(Failure),
}

impl Worker<'_> {
    pub(super) async fn process(
        &self,
        claim: &Claim,
        records: &[StreamRecord],
    ) -> Result<(), Failure> {
        let Claim { stream, from, first, .. } = claim;
        if first > from {
            let last = first - 1;
            print_message(format_args!(
                "records {from} to {last} of {stream:?} were removed before"
            ));
        }
        let renewal = Renewal::start(self.client, claim);
        let mut part = claim.clone();
        let mut rest = records;
        while !rest.is_empty() {
            let records = first_run(rest, self.args.format);
            rest = &rest[records.len()..];
            part.to = part.first + records.len() as u64;
            if let Err(halt) = self.process_part(&part, records, &renewal).await {
                drop(renewal);
                return self.give_back(claim, &part, halt).await;
            }

            // The next part begins after the committed one, and has not failed yet.
            part.from = part.to;
            part.first = part.to;
            part.attempt = 1;
            part.has_failed_alone = false;
        }
        Ok(())
    }

    /// Commits `part`, which has exactly these records.
    async fn process_part(
        &self,
        part: &Claim,
        records: &[StreamRecord],
        renewal: &Renewal,
    ) -> Result<(), Halt> {
        // Older servers do not report whether a record has failed alone.
        let has_failed_alone = part.has_failed_alone || part.attempt >= ATTEMPT_AFTER_RUN_ALONE;
        let dead_letter = match (&self.args.failed, records) {
            (Some(failed), [record]) => {
                Some(DeadLetter { claim: part, record, failed, reason: None })
            }
            _ => None,
        };
        if let Some(letter) = &dead_letter
            && has_failed_alone
            && part.attempt > self.args.attempts
        {
            return self.store_dead_letter(letter).await;
        }
        match (self.attempt(part, records, renewal).await, dead_letter) {
            (Err(Halt::Failed(reason)), Some(letter)) if part.attempt >= self.args.attempts => {
                self.store_dead_letter(&DeadLetter { reason: Some(&reason), ..letter }).await
            }
            (attempted, _) => attempted,
        }
    }

    /// Runs the command, and commits its result.
    async fn attempt(
        &self,
        part: &Claim,
        records: &[StreamRecord],
        renewal: &Renewal,
    ) -> Result<(), Halt> {
        let Claim { stream, first, .. } = part;
        if let Some(results) = &self.args.results {
            tokio::select! {
                checked = results::check_same_log(self.client, part, results) => {
                    checked.map_err(refused_result)?;
                }
                () = self.stopping.reached(Stop::AfterRun) => {}
            }
        }
        if self.stopping.is_requested() {
            return Err(Halt::Stopped);
        }
        if records.iter().any(|record| has_several_lines(record, self.args.format)) {
            print_message(format_args!(
                "warning: record {first} of {stream:?} has a newline, so the command gets it \
                 alone, as several lines. With --format json, each record is one line"
            ));
        }
        let run = Run { args: self.args, stopping: self.stopping, claim: part, records };
        match run.execute(renewal.lost()).await.map_err(Halt::Fatal)? {
            Verdict::Succeeded(printed) => {
                let name = self.args.results.as_deref().unwrap_or_default();
                let lines = lines(&printed);
                self.store(results::commit(self.client, part, name, &lines), refused_result).await
            }
            Verdict::Failed(reason) => Err(Halt::Failed(reason)),
            Verdict::Interrupted => Err(Halt::Stopped),
            Verdict::ClaimLost => {
                print_message(format_args!(
                    "the command was ended: another worker has claimed record {first} of {stream:?}"
                ));
                Err(Halt::Abandoned)
            }
        }
    }

    async fn store_dead_letter(&self, letter: &DeadLetter<'_>) -> Result<(), Halt> {
        let refused = |error| match error {
            ClientError::Stream(StreamError::SeveralLogs(_)) => in_another_log("--failed", &error),
            _ => Halt::Failed(format!("--failed cannot store the record: {error}")),
        };
        self.store(letter.store(self.client, self.args), refused).await
    }

    /// Waits for an append with a commit. Only a second signal discards a result.
    async fn store(
        &self,
        append: impl Future<Output = Result<(), ClientError>>,
        refused: impl FnOnce(ClientError) -> Halt,
    ) -> Result<(), Halt> {
        let Some(appended) = self.stopping.unless_late(Stop::Now, append).await else {
            print_message("the servers have not confirmed the last run: it may be repeated");
            return Err(Halt::Abandoned);
        };
        match appended {
            Ok(()) => Ok(()),
            Err(ClientError::Stream(
                error @ (StreamError::Position { .. } | StreamError::Claim { .. }),
            )) => {
                print_message(format_args!("the result was dropped: {error}"));
                Err(Halt::Abandoned)
            }
            Err(error) if error.outcome() == Outcome::Final => Err(refused(error)),
            Err(error) if self.args.once => Err(Halt::Unreachable(error.into())),
            Err(error) => {
                print_message(format_args!("the last run may be repeated: {error}"));
                Err(Halt::Abandoned)
            }
        }
    }

    /// Gives the rest of a claim back, from `part` on.
    async fn give_back(&self, claim: &Claim, part: &Claim, halt: Halt) -> Result<(), Failure> {
        let (pause, reason) = match halt {
            Halt::Failed(reason) => (backoff_seconds(part.attempt), reason),
            Halt::Stopped => (0, "the worker stops".to_owned()),
            Halt::Abandoned => return Ok(()),
            Halt::Unreachable(failure) => return Err(failure),
            Halt::Fatal(failure) => {
                self.keep_for(claim, 0).await;
                return Err(failure);
            }
        };
        self.keep_for(claim, pause).await;
        let records = format!("records {} to {} of {:?}", part.first, claim.to - 1, claim.stream);
        print_message(format_args!("{records} come back in {pause} s: {reason}"));
        Ok(())
    }

    /// Changes the time left of a claim, so that other runs get its records after `seconds`.
    async fn keep_for(&self, claim: &Claim, seconds: u64) {
        // If the request is lost, the claim expires by itself.
        let kept = self.client.keep_claim(claim, seconds);
        let _ = self.stopping.unless_late(Stop::AfterRun, kept).await;
    }
}

/// The pause after a failed attempt: 2 s, 4 s, 8 s and so on, up to [`PAUSE_SECONDS_MAX`].
fn backoff_seconds(attempt: u32) -> u64 {
    2_u64.saturating_pow(attempt).min(PAUSE_SECONDS_MAX)
}

/// What follows if the log refuses a result.
fn refused_result(error: ClientError) -> Halt {
    match error {
        ClientError::Stream(StreamError::SeveralLogs(_)) => in_another_log("--results", &error),
        _ => Halt::Failed(error.to_string()),
    }
}

/// No retry helps if the stream of this flag is in another log than the claimed one.
fn in_another_log(flag: &str, error: &ClientError) -> Halt {
    let failure = Failure::from(format!("the worker stops, because {flag} cannot store: {error}"));
    let advice = format!("choose {flag} in the log of the claimed streams (`cairnlog log list`)");
    Halt::Fatal(failure.with_note(&advice))
}

/// A task that renews a claim. Dropping the `Renewal` aborts the task.
struct Renewal {
    is_lost: watch::Receiver<bool>,
    _task: JoinSet<()>,
}

impl Renewal {
    fn start(client: &Client, claim: &Claim) -> Renewal {
        let client = client.clone();
        let claim = claim.clone();
        let (sender, is_lost) = watch::channel(false);
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                sleep(Duration::from_secs(CLAIM_SECONDS / 3)).await;
                // After an error the run continues: the claim may still hold, and the commit
                // decides.
                if client.keep_claim(&claim, CLAIM_SECONDS).await == Ok(false) {
                    sender.send_replace(true);
                    return;
                }
            }
        });
        Renewal { is_lost, _task: task }
    }

    /// Returns when the leader has refused a renewal.
    async fn lost(&self) {
        // The sender ends only after it has sent `true`.
        let _ = self.is_lost.clone().wait_for(|is_lost| *is_lost).await;
    }
}
