//! `work`: runs the user's command on the records of streams, as one of several queue workers.
//!
//! A *claim* is a lease on a range of records, which no other worker receives while the lease
//! lasts. A *run* is one execution of the command. A *commit* advances the consumer's position past
//! the processed records.
//!
//! This file connects to the servers and requests claims. The submodules do the rest:
//! - `processing` handles one claim, up to its commit.
//! - `run` executes the command once, with `input` and `output` as its standard streams.
//! - `supervisor` is the command's parent process, and `supervised` is the worker's handle to it.
//! - `descendants` finds the processes that have left the command's process group.
//! - `results` stores the outcome of a run, and `stop` tracks the signals to the worker.
//!
//! Invariants, with their tests in tests/work/
//!  WORKCMD-1. A run that was ended or signalled is never committed, whatever its exit code.
//!             Test: `a_signalled_run_is_not_committed`.
//!  WORKCMD-2. No process of a command, except a daemon, outlives a worker that dies during the
//!             run. Test: `a_command_dies_with_its_worker`.
//!  WORKCMD-3. Only a record that has failed alone goes to `--failed`.
//!             Test: `only_the_bad_record_is_a_dead_letter`.
//!
//! Bounds: memory holds two copies of the records of one claim, and the output of one run.

mod descendants;
mod input;
mod output;
mod processing;
mod results;
mod run;
mod stop;
mod supervised;
pub(crate) mod supervisor;

use std::time::Duration;

use cairnlog_replication::{ClaimOptions, ClientError};
use tokio::time::sleep;

use super::connecting;
use super::connecting::outage::{OutageReporter, Wording};
use crate::args::WorkArgs;
use crate::exit::Failure;
use processing::{CLAIM_SECONDS, Worker};
use stop::{Stop, Stopping};

/// How long a claim request waits for records. This also bounds the delay before the end of an
/// outage is reported.
const CLAIM_WAIT: Duration = Duration::from_secs(5);
/// Pause after a claim has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const OUTAGE: Wording =
    Wording { began: "no leader has responded", ended: "the servers respond again" };

pub(crate) fn run(args: &WorkArgs) -> Result<(), Failure> {
    let mut outputs = args.results.iter().chain(&args.failed);
    if let Some(name) = outputs.find(|name| results::is_input_stream(args, name)) {
        let text = format!(
            "records of {name:?} would come back as work: choose a name outside of --prefix and \
             --stream"
        );
        return Err(text.into());
    }
    connecting::run_with_network_thread(work(args))
}

async fn work(args: &WorkArgs) -> Result<(), Failure> {
    let stopping = Stopping::listen()?;
    let mut cluster = args.cluster.clone();
    cluster.log = args.log.number;
    let mut config = connecting::config(&cluster);
    let outage = OutageReporter::new(OUTAGE, config.deadline);
    // With `--once`, the client's deadline applies. Otherwise the worker retries indefinitely.
    if !args.once {
        let outage = outage.clone();
        config = config.on_slow_connect(|_| ()).on_failed_attempt(move |error| {
            outage.record_error(error);
            true
        });
    }
    let client = tokio::select! {
        () = stopping.reached(Stop::AfterRun) => return Ok(()),
        client = connecting::connect_with(config) => client?,
    };
    let worker = Worker { args, client: &client, stopping: &stopping };
    let result = claim_until_stopped(&worker, &outage).await;
    // Closing the connection keeps the leader from assigning more records to this worker.
    stopping.await_with_grace(Stop::AfterRun, client.clone().close()).await;
    result
}

async fn claim_until_stopped(worker: &Worker<'_>, outage: &OutageReporter) -> Result<(), Failure> {
    let args = worker.args;
    let options = match &args.stream {
        Some(stream) => ClaimOptions::of_stream(&args.consumer, stream),
        None => ClaimOptions::of_folder(&args.consumer, args.prefix.as_deref().unwrap_or_default()),
    };
    let wait = if args.once { Duration::ZERO } else { CLAIM_WAIT };
    let options = options.with_limit(args.count).with_seconds(CLAIM_SECONDS).with_wait(wait);
    loop {
        let claimed = tokio::select! {
            biased;
            () = worker.stopping.reached(Stop::AfterRun) => return Ok(()),
            claimed = worker.client.claim(&options) => claimed,
        };
        match claimed {
            Ok(Some((claim, records))) => {
                outage.end();
                worker.process(&claim, &records).await?;
                outage.end();
            }
            Ok(None) if args.once => return Ok(()),
            Ok(None) => outage.end(),
            // The response was lost. If it contained a claim, that claim expires and its records
            // are redelivered.
            Err(ClientError::Unknown(_)) => sleep(RETRY_PAUSE).await,
            Err(error @ ClientError::Retryable(_)) if !args.once => {
                outage.record_error(&error);
                sleep(RETRY_PAUSE).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}
