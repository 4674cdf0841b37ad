//! `work`: runs the user's command on the records of streams, as one of several queue workers.
//!
//! A *run of the command* is one execution of it.
//!
//! This file connects to the servers and requests claims. The submodules do the rest:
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
mod stop;
pub(crate) mod supervisor;
mod surroundings;

use std::time::Duration;

use cairnlog_replication::{ClaimOptions, ClientError, ErrorKind};
use tokio::time::sleep;

use super::connecting;
use super::connecting::outage::{OutageMessages, OutageReporter};
use crate::args::WorkArgs;
use crate::exit::Failure;
use once::Leftovers;
use processing::{CLAIM_SECONDS, Worker};
use stop::{StopLevel, StopListener};

/// How long a claim request waits for records. This also bounds the delay before the end of an
/// outage is reported.
const CLAIM_WAIT: Duration = Duration::from_secs(5);
/// Pause after a claim has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const OUTAGE_MESSAGES: OutageMessages = OutageMessages {
    on_start: "no leader has responded",
    on_end: "the servers are responding again",
};

pub(crate) fn run(args: &WorkArgs) -> Result<(), Failure> {
    let mut outputs = args.results.iter().chain(&args.failed);
    if let Some(name) = outputs.find(|name| results::is_input_stream(args, name)) {
        let text = format!(
            "the output stream {name:?} matches --prefix or --stream, so the worker would consume \
             its own output: choose another name for --results or --failed"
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
        () = stop.wait_for(StopLevel::Graceful) => return Ok(()),
        client = connecting::connect_with(config) => client?,
    };
    let worker = Worker { args, client: &client, stop: &stop };
    let result = claim_until_stopped(&worker, &outage).await;
    // Closing the connection keeps the leader from assigning more records to this worker. If a
    // stop was requested, closing gets only a short grace period.
    stop.await_with_grace(StopLevel::Graceful, client.clone().close()).await;
    result
}

async fn claim_until_stopped(worker: &Worker<'_>, outage: &OutageReporter) -> Result<(), Failure> {
    let args = worker.args;
    let options = match &args.stream {
        Some(stream) => ClaimOptions::of_stream(&args.consumer, stream),
        // A folder is the set of streams that share a name prefix.
        None => ClaimOptions::of_folder(&args.consumer, args.prefix.as_deref().unwrap_or_default()),
    };
    let wait = if args.once { Duration::ZERO } else { CLAIM_WAIT };
    let options = options.with_limit(args.count).with_seconds(CLAIM_SECONDS).with_wait(wait);
    let options = options.with_spans_holes(true);
    let mut leftovers = Leftovers::default();
    loop {
        let claimed = tokio::select! {
            biased;
            () = worker.stop.wait_for(StopLevel::Graceful) => return Ok(()),
            claimed = worker.client.claim(&options) => claimed,
        };
        match claimed {
            Ok(Some((claim, records))) => {
                outage.end();
                let failed = worker.process(&claim, &records).await?;
                if let Some(failed) = failed.filter(|_| args.once) {
                    leftovers.note_failure(&claim, failed);
                }
                // The requests made during processing may have recorded a new outage.
                outage.end();
            }
            Ok(None) if !args.once => {
                outage.end();
                // An idle worker must also let its pipeline end.
                surroundings::check_before_run(args)?;
            }
            Ok(None) if leftovers.may_have_lost_claim() => sleep(RETRY_PAUSE).await,
            Ok(None) => return leftovers.check(worker).await,
            Err(error) if args.once && error.kind() == ErrorKind::TimedOut => {
                return Err(error.into());
            }
            // The response was lost. If it contained a claim, that claim expires and its records
            // are redelivered. Even `--once` retries, because it has not learned whether there is
            // work.
            Err(ClientError::Unknown(_)) => {
                leftovers.note_lost_response();
                sleep(RETRY_PAUSE).await;
            }
            Err(error @ ClientError::Retryable(_)) if !args.once => {
                outage.record_error(&error);
                sleep(RETRY_PAUSE).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}
