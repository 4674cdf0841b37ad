//! `work`: runs the user's command on the records of streams, as one of several queue workers.
//!
//! A *run of the command* is one execution of it. A claim is a lease from the leader on some
//! records of one stream. The worker commits them after a successful run; otherwise they are
//! redelivered.
//!
//! This file connects to the servers and requests claims. The submodules do the rest:
//! - `source` finds the streams to claim from.
//! - `processing` handles one claim, up to its commit.
//! - `run` executes the command once, with `input` and `output` as its standard streams.
//! - `supervisor` is the command's parent process.
//! - `command_handle` lets the worker start, watch and terminate the command.
//! - `descendants` finds the processes that have left the command's process group.
//! - `surroundings` tells a closed or full output from a failure of the records.
//! - `once` decides how `--once` ends.
//! - `results` stores the outcome of a run, and `stop` tracks the signals to the worker.
//!
//! Invariants, with their tests in tests/work/
//!  WORKCMD-1. If the command is killed or signalled, its run is not committed, even if the exit
//!             code is 0.
//!             Test: `a_signalled_run_is_not_committed`.
//!  WORKCMD-2. No process of a command, except a daemon, outlives a worker that dies during the
//!             run. Test: `a_command_dies_with_its_worker`.
//!  WORKCMD-3. A record goes to `--failed` only after a run with just that record has failed.
//!             Test: `only_the_bad_record_is_a_dead_letter`.
//!  WORKCMD-4. A closed or full output stops the worker, and counts as no attempt.
//!             Test: `a_broken_output_is_not_charged_to_the_records`.
//!  WORKCMD-5. A run of several records commits only those that the command has read.
//!             Test: `unread_records_come_again_singly`.
//!
//! Bounds: memory holds two copies of one claim's records, and one run's output.

mod command_handle;
mod descendants;
mod input;
mod once;
mod output;
mod processing;
mod results;
mod run;
mod signal_watch;
mod source;
mod stop;
pub(crate) mod supervisor;
mod surroundings;

use std::collections::BTreeMap;
use std::time::Duration;

use cairnlog_replication::{Client, ClientError, ErrorKind};
use tokio::time::{Instant, sleep};

use super::connecting;
use super::connecting::outage::{OutageMessages, OutageReporter};
use crate::args::WorkArgs;
use crate::exit::Failure;
use once::{AfterEmptyClaim, Leftovers};
use processing::{CLAIM_SECONDS, Processed, Worker};
use source::{Source, is_input_stream};
use stop::{StopLevel, StopListener};

/// How long a claim request waits for records. This also bounds the delay before the end of an
/// outage is reported.
const CLAIM_WAIT: Duration = Duration::from_secs(5);
/// How often the worker looks whether its topic has grown, or its stream has got partitions.
const SOURCE_INTERVAL: Duration = Duration::from_secs(5);
/// Pause after a claim has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const OUTAGE_MESSAGES: OutageMessages = OutageMessages {
    on_start: "no leader has responded",
    on_end: "the servers are responding again",
};

pub(crate) fn run(args: &WorkArgs) -> Result<(), Failure> {
    let mut outputs = args.results.iter().chain(&args.failed);
    if let Some(name) = outputs.find(|name| is_input_stream(args, name)) {
        let text = format!(
            "the output stream {name:?} matches --prefix, --topic or --stream, so the worker would \
             consume its own output: choose another name for --results or --failed"
        );
        return Err(text.into());
    }
    connecting::run_with_network_thread(work(args))
}

async fn work(args: &WorkArgs) -> Result<(), Failure> {
    let stop = StopListener::listen()?;
    let mut cluster = args.cluster.clone();
    // `work` has its own `--log` argument, but the configuration takes the log from `cluster`.
    cluster.log = args.log.number;
    let mut config = connecting::client_config(&cluster);
    let outage = OutageReporter::new(OUTAGE_MESSAGES, config.deadline);
    // With `--once`, the client's deadline applies. Otherwise the worker retries indefinitely.
    if !args.once {
        let outage = outage.clone();
        // The outage reporter replaces the default warning about slow connections.
        config = config.on_slow_connect(|_| ());
        config = config.on_failed_attempt(move |error| {
            outage.record_error(error);
            // Returning `true` restarts the client's deadline, so the client keeps retrying.
            true
        });
    }
    let client = tokio::select! {
        () = stop.wait_for(StopLevel::Graceful) => return end_after_signal(args),
        client = connecting::connect_with(config) => client?,
    };
    let result = claim_until_stopped(args, &client, &stop, &outage).await;
    // Closing the connection keeps the leader from assigning more records to this worker. If a
    // stop was requested, closing gets only a short grace period.
    stop.await_with_grace(StopLevel::Graceful, client.clone().close()).await;
    result
}

/// What a worker remembers between its claims.
#[derive(Default)]
struct Progress {
    leftovers: Leftovers,
    /// For each stream, the end of the records that the command has left unread. Until the worker
    /// has passed all these ends, or finds no records, it claims one record at a time.
    unread_ends: BTreeMap<String, u64>,
}

/// What follows a request for a claim.
#[derive(PartialEq, Eq)]
enum Next {
    Claim,
    Exit,
}

async fn claim_until_stopped(
    args: &WorkArgs,
    client: &Client,
    stop: &StopListener,
    outage: &OutageReporter,
) -> Result<(), Failure> {
    let mut progress = Progress::default();
    loop {
        let found = tokio::select! {
            biased;
            () = stop.wait_for(StopLevel::Graceful) => return end_after_signal(args),
            found = Source::find(client, args) => found,
        };
        let source = match found {
            Err(failure) if failure.is_temporary && !args.once => {
                sleep(RETRY_PAUSE).await;
                continue;
            }
            found => found?,
        };
        let worker = Worker { args, source: &source, client, stop };
        let found_at = Instant::now();
        while found_at.elapsed() < SOURCE_INTERVAL {
            if claim_and_process(&worker, &mut progress, outage).await? == Next::Exit {
                return Ok(());
            }
        }
    }
}

async fn claim_and_process(
    worker: &Worker<'_>,
    progress: &mut Progress,
    outage: &OutageReporter,
) -> Result<Next, Failure> {
    let Worker { args, source, client, stop } = *worker;
    let limit = if progress.unread_ends.is_empty() { args.count } else { 1 };
    let wait = if args.once { Duration::ZERO } else { CLAIM_WAIT };
    let options = source.wanted.clone().with_limit(limit).with_seconds(CLAIM_SECONDS);
    let options = options.with_wait(wait).with_spans_holes(true);
    let claimed = tokio::select! {
        biased;
        () = stop.wait_for(StopLevel::Graceful) => {
            return end_after_signal(args).map(|()| Next::Exit);
        }
        claimed = client.claim(&options) => claimed,
    };
    match claimed {
        Ok(Some((claim, records))) => {
            outage.end();
            let processed = worker.process(&claim, &records).await?;
            if let Processed::Unread { end_offset } = processed {
                progress.unread_ends.insert(claim.stream.clone(), end_offset);
            } else if progress.unread_ends.get(&claim.stream).is_some_and(|end| *end <= claim.to) {
                progress.unread_ends.remove(&claim.stream);
            }
            if args.once {
                progress.leftovers.note_claim(&claim, processed);
            }
            // The requests made during processing may have recorded a new outage.
            outage.end();
        }
        Ok(None) if !args.once => {
            outage.end();
            progress.unread_ends.clear();
            // An idle worker also exits if its output is closed, so that a shell pipeline can end.
            surroundings::check_before_run(args)?;
        }
        Ok(None) => {
            progress.unread_ends.clear();
            let leftovers = &mut progress.leftovers;
            let step = tokio::select! {
                step = leftovers.handle_empty_claim(client, source, &args.consumer) => step?,
                () = stop.wait_for(StopLevel::Graceful) => AfterEmptyClaim::ClaimAgain,
            };
            if step == AfterEmptyClaim::Exit {
                return Ok(Next::Exit);
            }
            sleep(RETRY_PAUSE).await;
        }
        Err(error) if args.once && error.kind() == ErrorKind::TimedOut => return Err(error.into()),
        // The response was lost. If it contained a claim, that claim expires and its records are
        // redelivered. Even `--once` retries, because it has not learned whether there is work.
        Err(ClientError::Unknown(_)) => sleep(RETRY_PAUSE).await,
        Err(error @ ClientError::Retryable(_)) if !args.once => {
            outage.record_error(&error);
            sleep(RETRY_PAUSE).await;
        }
        Err(error) => return Err(error.into()),
    }
    Ok(Next::Claim)
}

/// The result of a worker that a signal has stopped: success for a service, but a failure with
/// `--once`, where exit code 0 means that no records are left.
fn end_after_signal(args: &WorkArgs) -> Result<(), Failure> {
    if args.once {
        return Err(Failure::no("a signal has stopped the worker, so records may be left"));
    }
    Ok(())
}
