//! Measures appends to servers, with one connection and one task for each writer.

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Instant;

use cairnlog_client::APPENDS_IN_FLIGHT_MAX;
use cairnlog_engine::RECORD_BYTES_MAX;
use cairnlog_replication::{
    Ack, AppendOptions, Appender, Client, ClientConfig, StreamAppend, StreamSettings,
};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::task::{AbortHandle, JoinHandle, spawn_blocking};

use super::latencies::Latencies;
use super::phase::Phase;
use super::records::Records;
use super::{Measurement, print_results, record_bytes};
use crate::args::{BenchArgs, Cluster};
use crate::commands::connecting;
use crate::exit::Failure;
use crate::output::print_message;

/// The allowance for per-record overhead in the client's limit on bytes in flight.
const OVERHEAD_BYTES: usize = 128;
/// Maximum number of connections that are opened in parallel.
const CONNECTING_MAX: usize = 64;

/// The workload of one writer.
#[derive(Clone, Copy)]
struct Load {
    ack: Ack,
    record_bytes: usize,
    in_flight: usize,
}

pub(super) fn run(args: &BenchArgs, cluster: &Cluster) -> Result<(), Failure> {
    let record_bytes = record_bytes(args, RECORD_BYTES_MAX)?;
    let in_flight = usize::try_from(args.in_flight).unwrap_or(usize::MAX);
    if in_flight > APPENDS_IN_FLIGHT_MAX {
        let limit = format!("the limit of {APPENDS_IN_FLIGHT_MAX} with --server");
        return Err(format!("--in-flight {in_flight} exceeds {limit}").into());
    }
    print_message(
        "the benchmark records will stay in the log: they are not deleted from the \
                   servers afterwards",
    );

    let mut config = connecting::client_config(cluster);
    // Raise the client's byte limit, so that it does not throttle the requested concurrency.
    let name_bytes = args.stream.as_ref().map_or(0, String::len);
    let in_flight_bytes = in_flight.saturating_mul(record_bytes + name_bytes + OVERHEAD_BYTES);
    config.in_flight_bytes_max = config.in_flight_bytes_max.max(in_flight_bytes);

    let load = Load { ack: args.ack.unwrap_or_default(), record_bytes, in_flight };
    let measurement = connecting::run(measure(args, &config, load))?;
    print_results(args, &measurement, load.ack, "server")
}

async fn measure(
    args: &BenchArgs,
    config: &ClientConfig,
    load: Load,
) -> Result<Measurement, Failure> {
    // All writers connect before the first one appends.
    let writers: Vec<Writer> = stream::iter(0..args.writers)
        .map(|_| Writer::connect(config.clone(), args.stream.as_deref(), load))
        .buffer_unordered(CONNECTING_MAX)
        .try_collect()
        .await?;

    let phase = Arc::new(Phase::default());
    let mut tasks = Vec::new();
    let records = Records::for_writers(writers.len(), load.record_bytes);
    for (writer, records) in writers.into_iter().zip(records) {
        tasks.push(tokio::spawn(writer.append_until_over(records, Arc::clone(&phase))));
    }

    // The abort handles are used only to check from another thread whether a task has finished.
    let handles: Vec<AbortHandle> = tasks.iter().map(JoinHandle::abort_handle).collect();
    let has_writer_ended = move || handles.iter().any(AbortHandle::is_finished);
    let seconds = args.seconds;
    let driver = spawn_blocking(move || phase.drive(seconds, has_writer_ended));

    let mut latencies = Latencies::new();
    for task in tasks {
        latencies.add(&task.await.unwrap_or_else(|panic| resume_unwind(panic.into_panic()))?);
    }
    let elapsed = driver.await.map_err(|error| error.to_string())?;
    Ok(Measurement { latencies, elapsed })
}

struct Writer {
    appender: Appender,
    /// Keeps the connection open.
    _client: Client,
    load: Load,
}

impl Writer {
    async fn connect(
        config: ClientConfig,
        stream: Option<&str>,
        load: Load,
    ) -> Result<Writer, Failure> {
        let client = connecting::connect_with(config).await?;
        let options = AppendOptions::default().with_ack(load.ack);
        let appender = match stream {
            None => client.appender(options).await?,
            Some(stream) => {
                let create = StreamAppend::to(stream).creating(StreamSettings::default());
                client.append_to_streams(&[create], options).await?;
                client.stream_appender(stream, options).await?
            }
        };
        Ok(Writer { appender, _client: client, load })
    }

    /// Appends until the measurement is over, and then waits for the appends in flight.
    async fn append_until_over(
        mut self,
        mut records: Records,
        phase: Arc<Phase>,
    ) -> Result<Latencies, Failure> {
        let mut latencies = Latencies::new();
        let mut start_times = VecDeque::with_capacity(self.load.in_flight);
        loop {
            if start_times.len() < self.load.in_flight && !phase.is_over() {
                start_times.push_back(Instant::now());
                self.appender.submit(&[records.next_record()]).await?;
                continue;
            }
            let Some(start) = start_times.pop_front() else { return Ok(latencies) };
            let Some(response) = self.appender.next().await else {
                return Err("the connection closed before all appends were acknowledged".into());
            };
            let reached_ack = response?.ack;
            if reached_ack < self.load.ack {
                let text = "the benchmark stopped, because the cluster is degraded: it \
                            acknowledges appends only at the level";
                return Err(Failure::no(format!("{text} {reached_ack}")));
            }
            phase.record(&mut latencies, start);
        }
    }
}
