//! Appends lines to a log or a stream on servers.
//!
//! The lines come from the user's input or, with `--buffer`, from a local log that spools them.

use std::sync::mpsc::channel;

use cairnlog_engine::RECORD_BYTES_MAX;
use cairnlog_replication::{
    Ack, AppendOptions, Appended, Client, ClientConfig, ClientError, ErrorKind, Outcome,
    ReadOptions, StreamAppend,
};
use tokio::runtime::{Builder, Runtime};

use super::buffer::Buffer;
use super::commits::{CommitCheck, Commits};
use super::copies::CopyCheck;
use super::destination::{Catalog, Destination};
use super::input::Submitted;
use super::lines::Lines;
use super::producer::{Producer, StoredLines};
use super::tally::{Failed, Stored};
use super::transfer::Transfer;
use super::{BATCH_BYTES_MAX, STREAM_LINE_BYTES_MAX, pipeline, stream, warn_of_missing_stream};
use crate::args::Cluster;
use crate::commands::connecting;
use crate::exit::Failure;

/// Approximate size of a batch of lines for a log. It fits into the smallest segment.
const LOG_BATCH_BYTES_MAX: usize = 32 << 10;
/// Bytes reserved for a stream's metadata when small segments lower the record size limit.
const STREAM_OVERHEAD_BYTES: usize = 512;

pub(super) fn append(transfer: Transfer<'_>, cluster: &Cluster) -> Result<(), Failure> {
    let config = client_config(&transfer, cluster);
    let stream = transfer.args.first_stream();
    let mut builder = if stream.is_some() && !uses_pipeline(&transfer) {
        // The main thread blocks on a channel, so it cannot drive the network.
        Builder::new_multi_thread()
    } else {
        Builder::new_current_thread()
    };
    connecting::run_with(builder.worker_threads(1), |runtime| {
        // Connect before reading, so that a failure to connect consumes no input.
        let client = runtime.block_on(connecting::connect_with(config))?;
        let status = connecting::parse_status(&runtime.block_on(client.status())?)?;
        if let Some(buffer) = &transfer.buffer {
            buffer.check_log(status.log_id.map(|id| format!("{id:032x}")).as_deref())?;
        }

        let mut line_bytes_max =
            transfer.buffer.as_ref().map_or(RECORD_BYTES_MAX, Buffer::line_bytes_max);
        // A witness stores no records, and reports no limit.
        if let Some(reported) = status.record_bytes_max {
            line_bytes_max = line_bytes_max.min(reported);
        }

        if stream.is_none() && status.streams.is_some() && status.has_streams != Some(false) {
            warn_of_missing_stream();
        }
        let copies = CopyCheck::new(&status);
        let check = CommitCheck::new(runtime, cluster, transfer.args, transfer.buffer.clone());
        let commits = check.commits();
        let transfer = Transfer { commit_check: Some(check), ..transfer };
        match &stream {
            Some(name) => {
                append_to_stream(transfer, runtime, client, name, line_bytes_max, copies, commits)
            }
            None => append_to_log(transfer, runtime, client, line_bytes_max, copies, commits),
        }
    })
}

/// Whether an append to a stream has many batches in flight, instead of one.
fn uses_pipeline(transfer: &Transfer<'_>) -> bool {
    transfer.buffer.is_none() && transfer.args.is_plain()
}

fn client_config(transfer: &Transfer<'_>, cluster: &Cluster) -> ClientConfig {
    let outage = transfer.outage.clone();
    let source = transfer.input.source.clone();
    let mut config = connecting::client_config(cluster)
        .on_failed_attempt(move |error| outage.retry_after_error(error))
        .on_slow_connect(move |slow| {
            // While the input is open, `Outage` reports that the command waits.
            if !source.is_open() {
                connecting::print_slow_connect(slow);
            }
        });
    config.deadline = connecting::deadline_for(&config, transfer.args.timeout());
    config
}

fn append_to_log(
    mut transfer: Transfer<'_>,
    runtime: &Runtime,
    client: Client,
    line_bytes_max: usize,
    copies: CopyCheck,
    commits: Commits,
) -> Result<(), Failure> {
    let ack = transfer.args.ack.unwrap_or_default();
    let mut options = AppendOptions::default().with_ack(ack);
    if let Some(id) = transfer.args.producer {
        options = resume_producer(&mut transfer, runtime, &client, id, options, &commits)?;
    }
    let bookmark = transfer.resume_buffer(|bookmark| {
        match runtime.block_on(client.next_sequence(bookmark.id(), ack.max(Ack::Quorum))) {
            Err(error) if error.kind() == ErrorKind::UnknownProducer => Ok(0),
            result => Ok(result?),
        }
    })?;
    if let Some(bookmark) = bookmark {
        options = options.with_sequence(bookmark.id(), bookmark.number_at(bookmark.sent()));
    }

    let (mut submitter, mut receiver) = runtime.block_on(client.appender(options))?.split();
    let handle = runtime.handle().clone();
    let (next_line_sender, next_lines) = channel();
    let submit = move |lines: &[&[u8]], next_line: u64| {
        // This cannot fail, because the main thread receives until this closure is dropped.
        let _ = next_line_sender.send(next_line);
        handle.block_on(submitter.submit(lines))?;
        Ok(Submitted::Accepted)
    };

    let policy = transfer.input.producer.as_ref().map_or(StoredLines::Skip, Producer::policy);
    let outage = transfer.outage.clone();
    let responses = std::iter::from_fn(|| {
        let result = runtime.block_on(receiver.next())?;
        let next_line = next_lines.try_recv().expect("each result belongs to a submitted batch");
        let appended = match result {
            Ok(appended) => appended,
            Err(error) => return Some(Err(classify_failure(error, policy))),
        };
        outage.end();
        copies.warn_if_too_few(appended.ack, &appended.replicas);
        let stored = Stored::in_log(appended.lsns.clone(), appended.ack);
        commits.add(next_line, stored.records, appended);
        Some(Ok(stored))
    });
    let lines = Lines::new(line_bytes_max, LOG_BATCH_BYTES_MAX);
    transfer.run(lines, submit, responses, || close(runtime, client))
}

/// Makes the input skip the lines that `--producer` has already stored. Returns `options` with the
/// sequence number of the first line to submit.
fn resume_producer(
    transfer: &mut Transfer<'_>,
    runtime: &Runtime,
    client: &Client,
    id: u128,
    options: AppendOptions,
    commits: &Commits,
) -> Result<AppendOptions, Failure> {
    let ack = transfer.args.ack.unwrap_or_default();
    let stored_lines = runtime.block_on(client.next_sequence(id, ack))?;
    let needs_lsns = transfer.publisher.is_some() && stored_lines > 0;
    let policy = if needs_lsns { StoredLines::Resubmit } else { StoredLines::Skip };

    let last_line_options = options.with_sequence(id, stored_lines.saturating_sub(1));
    let handle = runtime.handle().clone();
    let client = client.clone();
    let fetch_last = Box::new(move |line: &[u8]| {
        handle.block_on(fetch_stored_record(&client, line, last_line_options))
    });
    transfer.input.producer = Some(Producer::new(id, stored_lines, policy, fetch_last));

    let first_sequence = if needs_lsns { 0 } else { stored_lines };
    if ack < Ack::Quorum && first_sequence > 0 {
        commits.add_earlier_run(id, first_sequence);
    } else {
        commits.skip_to(first_sequence);
    }
    Ok(options.with_sequence(id, first_sequence))
}

/// Fetches the record that the servers hold under the sequence in `options`, by appending a
/// duplicate: the servers store nothing, and respond with the LSN of the original.
async fn fetch_stored_record(
    client: &Client,
    line: &[u8],
    options: AppendOptions,
) -> Option<Vec<u8>> {
    let lsns = client.append(&[line], options).await.ok()?.lsns;
    let range = ReadOptions::default().with_from(lsns.start).with_to(lsns.end);
    let mut reader = client.read(range.with_min_lsn(lsns.end)).await.ok()?;
    let record = reader.next_record().await.ok()??;
    (record.lsn == lsns.start).then(|| record.bytes().to_vec())
}

fn classify_failure(error: ClientError, policy: StoredLines) -> Failed {
    let may_be_stored = error.outcome() == Outcome::Unknown;
    let are_lsns_forgotten =
        policy == StoredLines::Resubmit && error.kind() == ErrorKind::UnknownProducer;
    let mut failure = Failure::from(error);
    if are_lsns_forgotten {
        failure = failure.with_note(
            "some lines were stored earlier, and the servers no longer know their LSNs: run the \
             command again without --print-lsn",
        );
    }
    Failed { failure, may_be_stored }
}

fn append_to_stream(
    mut transfer: Transfer<'_>,
    runtime: &Runtime,
    client: Client,
    name: &str,
    record_bytes_max: usize,
    copies: CopyCheck,
    commits: Commits,
) -> Result<(), Failure> {
    let line_bytes_max = if record_bytes_max == RECORD_BYTES_MAX {
        STREAM_LINE_BYTES_MAX
    } else {
        record_bytes_max.saturating_sub(STREAM_OVERHEAD_BYTES)
    };
    let lines = Lines::new(line_bytes_max, BATCH_BYTES_MAX.min(line_bytes_max));

    let options = AppendOptions::default().with_ack(transfer.args.ack.unwrap_or_default());
    let catalog = Catalog::Servers { runtime, client: &client };
    let close = || close(runtime, client.clone());
    if uses_pipeline(&transfer) {
        let create = |parts: &[StreamAppend<'_>]| {
            runtime.block_on(client.append_to_streams(parts, options)).map(drop)
        };
        let destination = Destination::prepare(&mut transfer, name, catalog, create)?;
        let client = client.clone();
        return pipeline::append(transfer, runtime, client, destination, lines, copies, close);
    }

    let handle = runtime.handle().clone();
    let input_thread_client = client.clone();
    let append = move |parts: &[StreamAppend<'_>], ack: Ack| {
        let send = || input_thread_client.append_to_streams(parts, options.with_ack(ack));
        let appended = match handle.block_on(send()) {
            Err(error) if handle.block_on(commits.allows_new_producer(&error)) => {
                handle.block_on(send())?
            }
            result => result?,
        };
        copies.warn_if_too_few(appended.ack, &appended.replicas);
        Ok(Some(Appended::from(appended)))
    };
    stream::append(transfer, name, lines, append, catalog, close)
}

fn close(runtime: &Runtime, client: Client) -> Result<(), Failure> {
    runtime.block_on(client.close());
    Ok(())
}
