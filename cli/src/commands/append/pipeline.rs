//! Appends lines to a stream on servers, with many batches in flight.
//!
//! The input thread queues copies of its batches. The main thread submits them to an appender of
//! the client, and keeps each batch until it has its response. The first refusal ends an appender,
//! and nothing after the refused batch is stored. If the refusal can be resolved, for example by
//! skipping lines that are not valid JSON, a new appender continues with the refused batch.
//!
//! With `--input-format json`, a batch is parsed each time it is submitted.
//!
//! Invariants
//!  PIPELINE-1. Batches are submitted again only after a refusal that proves that none of them is
//!              stored. Test: `a_late_bad_line_keeps_the_order` in tests/commands/streams.rs.
//!  PIPELINE-2. Skipped lines are reported once, and in the order of the input.
//!              Test: `json_lines_keep_their_order_with_many_batches_in_flight` in
//!              tests/commands/whole_records.rs.
//!
//! Bounds: the batches that the client allows in flight, up to [`IN_FLIGHT_BYTES_MAX`] of lines,
//! and [`QUEUED_BATCHES_MAX`] more.

use std::collections::VecDeque;

use cairnlog_replication::{
    AppendOptions, Appended, Appender, Client, ClientError, Outcome, StreamError,
};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot};

use super::commits::Commits;
use super::copies::CopyCheck;
use super::destination::Destination;
use super::input::{Submitted, reject_invalid_json};
use super::json::{self, ParsedRecord, Requirements};
use super::lines::Lines;
use super::outage::Outage;
use super::source::Source;
use super::tally::{Failed, Response, Stored};
use super::transfer::Transfer;
use crate::args::InputFormat;
use crate::exit::Failure;

/// Capacity of the queue from the input thread to the main thread.
const QUEUED_BATCHES_MAX: usize = 2;
/// The client limits only the records in flight, and a line of JSON can be much longer than its
/// record.
const IN_FLIGHT_BYTES_MAX: usize = 64 << 20;

/// Appends the lines to a stream that exists. `close` is called if no append has failed.
pub(super) fn append(
    mut transfer: Transfer<'_>,
    runtime: &Runtime,
    client: Client,
    destination: Destination,
    mut lines: Lines,
    copies: CopyCheck,
    close: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let options = AppendOptions::default().with_ack(transfer.args.ack.unwrap_or_default());
    let input_format = transfer.args.input_format;
    let record_bytes_max = lines.line_bytes_max();
    if input_format == InputFormat::Json {
        lines = lines.with_line_bytes_max(json::line_bytes_max(record_bytes_max));
    }

    let name = destination.first_stream().to_owned();
    let requirements = Requirements { record_bytes_max, requires_json: false };
    let (sender, messages) = mpsc::channel(QUEUED_BATCHES_MAX);
    let mut pipeline = Pipeline {
        appender: runtime.block_on(client.stream_appender(&name, options))?,
        client,
        name: &name,
        options,
        copies,
        commits: transfer.commits().expect("an append to servers checks its commits"),
        source: transfer.input.source.clone(),
        outage: transfer.outage.clone(),
        messages,
        unsent: VecDeque::new(),
        in_flight: VecDeque::new(),
        drain_waiter: None,
        input_format,
        requirements,
        has_appender_stored: false,
        has_failed: false,
    };

    // The sender is weak, because the responses must end when `submit` is dropped.
    let weak_sender = sender.downgrade();
    transfer.input.wait_for_responses = Some(Box::new(move || wait_until_drained(&weak_sender)));
    let submit = move |lines: &[&[u8]], next_line: u64| {
        if input_format == InputFormat::Json && !destination.takes_keys() {
            destination.check_keys_of(&json::parse_batch(lines, requirements).records)?;
        }
        let batch = Batch::new(lines, next_line - lines.len() as u64);
        match sender.blocking_send(Message::Batch(batch)) {
            Ok(()) => Ok(Submitted::Accepted),
            Err(_) => Ok(Submitted::Stopped),
        }
    };
    let responses = std::iter::from_fn(|| runtime.block_on(pipeline.next_response()));
    transfer.run(lines, submit, responses, close)
}

/// Blocks until all queued batches have their responses, or the pipeline has ended.
fn wait_until_drained(sender: &mpsc::WeakSender<Message>) {
    let Some(sender) = sender.upgrade() else { return };
    let (waiter, drained) = oneshot::channel();
    // If the pipeline has ended, the message is dropped, which ends the wait too.
    let _ = sender.blocking_send(Message::Drain(waiter));
    drop(sender);
    let _ = drained.blocking_recv();
}

/// What the input thread queues for the main thread.
enum Message {
    Batch(Batch),
    /// The main thread drops this sender when all earlier batches have their responses.
    Drain(oneshot::Sender<()>),
}

/// A copy of a batch of lines.
struct Batch {
    /// The lines, without newlines.
    bytes: Vec<u8>,
    line_lengths: Vec<usize>,
    /// The number of the first line in the input, counted from 0.
    first_line: u64,
    /// The number of the line after the batch. It stays the same when invalid lines are removed.
    next_line: u64,
    /// For raw input: whether the lines that are not valid JSON were removed.
    is_checked: bool,
    /// For JSON input: whether the last submission has left out lines, which are not reported yet.
    has_invalid_lines: bool,
}

impl Batch {
    fn new(lines: &[&[u8]], first_line: u64) -> Batch {
        Batch {
            bytes: lines.concat(),
            line_lengths: lines.iter().map(|line| line.len()).collect(),
            first_line,
            next_line: first_line + lines.len() as u64,
            is_checked: false,
            has_invalid_lines: false,
        }
    }

    fn lines(&self) -> Vec<&[u8]> {
        let mut lines = Vec::with_capacity(self.line_lengths.len());
        let mut start = 0;
        for length in &self.line_lengths {
            lines.push(&self.bytes[start..start + length]);
            start += length;
        }
        lines
    }

    /// Removes and reports the lines that are not valid JSON, unless that was already done.
    fn keep_valid_json(&mut self, source: &Source) {
        if self.is_checked {
            return;
        }
        let mut lines = self.lines();
        reject_invalid_json(source, self.first_line, &mut lines);
        let next_line = self.next_line;
        *self = Batch { is_checked: true, next_line, ..Batch::new(&lines, self.first_line) };
    }
}

/// The state of the main thread.
struct Pipeline<'a> {
    client: Client,
    name: &'a str,
    options: AppendOptions,
    copies: CopyCheck,
    commits: Commits,
    appender: Appender,
    source: Source,
    outage: Outage,
    messages: mpsc::Receiver<Message>,
    /// The batches to submit next, oldest first. They follow those in `in_flight`.
    unsent: VecDeque<Batch>,
    /// The batches that `appender` has accepted and not responded to, oldest first.
    in_flight: VecDeque<Batch>,
    drain_waiter: Option<oneshot::Sender<()>>,
    input_format: InputFormat,
    /// Once the stream has rejected a record as invalid JSON, later ones are validated locally.
    requirements: Requirements,
    /// Whether the current appender has stored a batch.
    has_appender_stored: bool,
    has_failed: bool,
}

impl Pipeline<'_> {
    /// Submits batches until the oldest one has its response. `None` when the input thread has
    /// dropped its sender or an append has failed, and nothing is in flight.
    async fn next_response(&mut self) -> Option<Response> {
        loop {
            // An appender that has ended refuses further batches. The responses to the batches in
            // flight then report the cause.
            if let Err(error) = self.submit_unsent().await
                && self.in_flight.is_empty()
            {
                return Some(Err(self.fail(error)));
            }
            if self.in_flight.is_empty() {
                self.drain_waiter = None;
            }

            let bytes: usize = self.in_flight.iter().map(|batch| batch.bytes.len()).sum();
            let accepts_input =
                self.unsent.is_empty() && bytes < IN_FLIGHT_BYTES_MAX && !self.has_failed;
            tokio::select! {
                biased;
                result = self.appender.next(), if !self.in_flight.is_empty() => {
                    let result = result.expect("each batch in flight gets a result");
                    if let Some(response) = self.handle_result(result).await {
                        return Some(response);
                    }
                }
                Some(message) = self.messages.recv(), if accepts_input => match message {
                    Message::Batch(batch) => self.unsent.push_back(batch),
                    Message::Drain(waiter) => self.drain_waiter = Some(waiter),
                },
                else => return None,
            }
        }
    }

    /// Submits the batches in `unsent`, and moves them to `in_flight`. A batch without records only
    /// has its invalid lines reported.
    async fn submit_unsent(&mut self) -> Result<(), ClientError> {
        while let Some(mut batch) = self.unsent.pop_front() {
            match self.submit(&mut batch).await {
                Ok(true) => self.in_flight.push_back(batch),
                // PIPELINE-2: the batches in flight report their lines first.
                Ok(false) if batch.has_invalid_lines && !self.in_flight.is_empty() => {
                    self.unsent.push_front(batch);
                    break;
                }
                Ok(false) => self.reject_invalid_lines(&batch),
                Err(error) => {
                    self.unsent.push_front(batch);
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Submits the records of a batch. Returns `false` if it has none.
    async fn submit(&mut self, batch: &mut Batch) -> Result<bool, ClientError> {
        match self.input_format {
            InputFormat::Raw => {
                if self.requirements.requires_json {
                    batch.keep_valid_json(&self.source);
                }
                if batch.line_lengths.is_empty() {
                    return Ok(false);
                }
                self.appender.submit(&batch.lines()).await?;
            }
            InputFormat::Json => {
                let parsed = json::parse_batch(&batch.lines(), self.requirements);
                batch.has_invalid_lines = parsed.has_invalid_lines;
                if parsed.records.is_empty() {
                    return Ok(false);
                }
                let records: Vec<_> =
                    parsed.records.iter().map(ParsedRecord::to_new_record).collect();
                self.appender.submit_whole(&records).await?;
            }
        }
        Ok(true)
    }

    fn reject_invalid_lines(&self, batch: &Batch) {
        if batch.has_invalid_lines {
            json::reject_invalid(&self.source, batch.first_line, &batch.lines(), self.requirements);
        }
    }

    /// Handles the result of the oldest batch in flight. Returns `None` if that batch will be
    /// submitted again.
    async fn handle_result(&mut self, result: Result<Appended, ClientError>) -> Option<Response> {
        match result {
            Ok(appended) => {
                self.copies.warn_if_too_few(appended.ack, &appended.replicas);
                let records = appended.lsns.end.since(appended.lsns.start);
                let stored = Stored { records, lsns: None, ack: appended.ack };
                if let Some(batch) = self.in_flight.pop_front() {
                    self.reject_invalid_lines(&batch);
                    self.commits.add(batch.next_line, records, appended);
                }
                self.has_appender_stored = true;
                self.outage.end();
                Some(Ok(stored))
            }
            Err(error) if self.can_resolve(&error).await => {
                self.requirements.requires_json |= is_not_json(&error);
                let error = self.replace_appender().await.err()?;
                Some(Err(self.fail(error)))
            }
            Err(error) => {
                self.in_flight.pop_front();
                Some(Err(self.fail(error)))
            }
        }
    }

    /// Whether a new appender can continue with a batch that has failed with `error`.
    async fn can_resolve(&self, error: &ClientError) -> bool {
        // PIPELINE-1.
        if self.has_failed || error.outcome() != Outcome::Final {
            return false;
        }
        if is_not_json(error) {
            return !self.requirements.requires_json;
        }
        // The stream was deleted, and another log now has a stream of that name.
        let is_in_other_log = matches!(error, ClientError::Stream(StreamError::InLog { .. }));
        // Requiring progress keeps the command from replacing appenders forever.
        self.has_appender_stored
            && (is_in_other_log || self.commits.allows_new_producer(error).await)
    }

    /// Starts a new appender, to which the batches in flight are submitted again.
    async fn replace_appender(&mut self) -> Result<(), ClientError> {
        while let Some(batch) = self.in_flight.pop_back() {
            self.unsent.push_front(batch);
        }
        self.appender = self.client.stream_appender(self.name, self.options).await?;
        self.has_appender_stored = false;
        Ok(())
    }

    /// Stops submitting, and describes the failure.
    fn fail(&mut self, error: ClientError) -> Failed {
        self.has_failed = true;
        self.unsent.clear();
        self.messages.close();
        Failed { may_be_stored: error.outcome() == Outcome::Unknown, failure: error.into() }
    }
}

fn is_not_json(error: &ClientError) -> bool {
    matches!(error, ClientError::Stream(StreamError::NotJson { .. }))
}
