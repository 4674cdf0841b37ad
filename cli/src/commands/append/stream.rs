//! Appends lines to a stream or a topic, one batch at a time: in a directory, or to servers with
//! `--buffer`, `--key` or `--topic`. Other appends to a stream on servers use `pipeline`.
//!
//! A batch is stored before the next one is read. `--buffer` depends on that, because it counts a
//! skipped line as sent without waiting for a response. A topic cannot use `pipeline`, whose
//! appender reaches only one stream.

use std::sync::mpsc::{self, channel};

use cairnlog_replication::{Ack, Appended, ClientError, Outcome, StreamAppend, StreamError};

use super::buffer::Bookmark;
use super::commits::Commits;
use super::destination::{Catalog, Destination};
use super::input::Submitted;
use super::json::{self, ParsedRecord, Requirements};
use super::lines::Lines;
use super::outage::Outage;
use super::tally::{DURABLE_ACK, Failed, Response, Stored};
use super::transfer::Transfer;
use crate::args::InputFormat;
use crate::exit::Failure;

/// The most bytes that a record adds to an append besides its body and key: its envelope, and the
/// header for its stream if it is the only record for that partition.
const PART_BYTES_MAX: usize = 64;

/// A function that stores an atomic append at an acknowledgement level. Returns the response of the
/// servers, or `None` for a directory.
pub(super) trait Append:
    Fn(&[StreamAppend<'_>], Ack) -> Result<Option<Appended>, ClientError> + Send + 'static
{
}

impl<F> Append for F where
    F: Fn(&[StreamAppend<'_>], Ack) -> Result<Option<Appended>, ClientError> + Send + 'static
{
}

/// Stores batches on the input thread, and passes the responses to the main thread.
struct Sender<A> {
    append: A,
    ack: Ack,
    commits: Option<Commits>,
    outage: Outage,
    responses: mpsc::Sender<Response>,
}

impl<A: Append> Sender<A> {
    fn new(transfer: &Transfer<'_>, append: A) -> (Sender<A>, mpsc::IntoIter<Response>) {
        let (responses, receiver) = channel();
        let sender = Sender {
            append,
            ack: transfer.args.ack.unwrap_or_default(),
            commits: transfer.commits(),
            outage: transfer.outage.clone(),
            responses,
        };
        (sender, receiver.into_iter())
    }

    /// Stores the `records` records of a batch that ends before `next_line`.
    fn send(
        &self,
        parts: &[StreamAppend<'_>],
        records: usize,
        next_line: u64,
    ) -> Result<(), ClientError> {
        let appended =
            (self.append)(parts, self.ack).inspect_err(|error| self.report_if_unknown(error))?;
        let records = records as u64;
        let ack = appended.as_ref().map_or(DURABLE_ACK, |appended| appended.ack);
        // This cannot fail, because the main thread receives until this sender is dropped.
        let _ = self.responses.send(Ok(Stored { records, lsns: None, ack }));
        self.outage.end();
        if let (Some(commits), Some(appended)) = (&self.commits, appended) {
            commits.add(next_line, records, appended);
        }
        Ok(())
    }

    /// Tells the main thread that the batch may be stored. The result of the input thread does not
    /// suffice: after Ctrl-C, nobody waits for it.
    fn report_if_unknown(&self, error: &ClientError) {
        if error.outcome() == Outcome::Unknown {
            let failed = Failed { failure: error.clone().into(), may_be_stored: true };
            let _ = self.responses.send(Err(failed));
        }
    }
}

/// Appends the lines to the stream `name`, or to the topic whose partition 0 it is. `append`,
/// `catalog` and `close` abstract over a local or remote log.
pub(super) fn append(
    mut transfer: Transfer<'_>,
    name: &str,
    lines: Lines,
    append: impl Append,
    catalog: Catalog<'_>,
    close: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let ack = transfer.args.ack.unwrap_or_default();
    let create = |parts: &[StreamAppend<'_>]| append(parts, ack).map(drop);
    let destination = Destination::prepare(&mut transfer, name, catalog, create)?;
    if transfer.args.input_format == InputFormat::Json {
        return append_json(transfer, destination, lines, append, close);
    }
    if !transfer.args.is_plain() {
        return append_with_key(transfer, destination, lines, append, close);
    }

    let name = destination.first_stream();
    let buffer = transfer.buffer.clone();
    let producer = transfer
        .resume_buffer(|bookmark| fetch_stored_epoch(&append, name, bookmark))?
        .map(|bookmark| BufferProducer { name: bookmark.producer(), bookmark });

    let (sender, responses) = Sender::new(&transfer, append);
    let name = name.to_owned();
    let submit = move |lines: &[&[u8]], next_line: u64| {
        let mut batch = StreamAppend::to(&name).records(lines);
        if let Some(producer) = &producer {
            // The epoch counts the lines. Each batch starts a new epoch, so its sequence is 0.
            batch = batch.by_producer(&producer.name, producer.bookmark.number_at(next_line), 0);
        }
        match sender.send(&[batch], lines.len(), next_line) {
            Ok(()) => Ok(Submitted::Accepted),
            Err(error @ ClientError::Stream(StreamError::NotJson { .. })) => {
                Ok(Submitted::NotJson(error.into()))
            }
            // A clone of this buffer, for example from a machine image, has fenced the producer.
            // End this pass; the next one reconciles the bookmark with the stream.
            Err(ClientError::Stream(StreamError::Fenced { .. })) if buffer.is_some() => {
                Ok(Submitted::Stopped)
            }
            Err(error) => Err(error.into()),
        }
    };
    transfer.run(lines, submit, responses, close)
}

/// Appends the records that lines of JSON describe. The limit of `lines` applies to each record.
fn append_json(
    transfer: Transfer<'_>,
    mut destination: Destination,
    lines: Lines,
    append: impl Append,
    close: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let record_bytes_max = lines.line_bytes_max();
    let lines = lines
        .with_line_bytes_max(json::line_bytes_max(record_bytes_max))
        .with_overhead_bytes(PART_BYTES_MAX);
    let mut requirements = Requirements { record_bytes_max, requires_json: false };

    let (sender, responses) = Sender::new(&transfer, append);
    let source = transfer.input.source.clone();
    let submit = move |lines: &[&[u8]], next_line: u64| {
        // The loop runs a second time only when the stream turns out to require JSON.
        let parsed = loop {
            let parsed = json::parse_batch(lines, requirements);
            let records = &parsed.records;
            if records.is_empty() {
                break parsed;
            }
            destination.check_keys_of(records)?;
            match sender.send(&destination.parts(records), records.len(), next_line) {
                Ok(()) => break parsed,
                Err(ClientError::Stream(StreamError::NotJson { .. }))
                    if !requirements.requires_json =>
                {
                    requirements.requires_json = true;
                }
                Err(error) => return Err(error.into()),
            }
        };

        if parsed.has_invalid_lines {
            json::reject_invalid(&source, next_line - lines.len() as u64, lines, requirements);
        }
        Ok(Submitted::Accepted)
    };
    transfer.run(lines, submit, responses, close)
}

/// Appends plain lines with `--key` or `--topic`.
fn append_with_key(
    transfer: Transfer<'_>,
    mut destination: Destination,
    lines: Lines,
    append: impl Append,
    close: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let key = transfer.args.key.clone();
    let overhead_bytes = PART_BYTES_MAX + key.as_ref().map_or(0, String::len);
    let line_bytes_max = lines.line_bytes_max().saturating_sub(overhead_bytes);
    let lines = lines.with_line_bytes_max(line_bytes_max).with_overhead_bytes(overhead_bytes);
    let (sender, responses) = Sender::new(&transfer, append);
    let submit = move |lines: &[&[u8]], next_line: u64| {
        let records: Vec<_> =
            lines.iter().map(|line| ParsedRecord::of_line(line, key.as_deref())).collect();
        match sender.send(&destination.parts(&records), records.len(), next_line) {
            Ok(()) => Ok(Submitted::Accepted),
            Err(error @ ClientError::Stream(StreamError::NotJson { .. })) => {
                Ok(Submitted::NotJson(error.into()))
            }
            Err(error) => Err(error.into()),
        }
    };
    transfer.run(lines, submit, responses, close)
}

/// The producer that makes the appends from a buffer idempotent. Its epoch counts the lines.
struct BufferProducer {
    name: String,
    bookmark: Bookmark,
}

/// Returns the stream's committed epoch for the bookmark's producer. The probe is an empty append
/// with epoch 0: a stream with a higher epoch refuses it, and reports that epoch.
fn fetch_stored_epoch(
    append: &impl Append,
    stream: &str,
    bookmark: &Bookmark,
) -> Result<u64, Failure> {
    let ack = Ack::Quorum;
    // A refusal does not report its level, and a degraded leader refuses without a quorum. So first
    // an append without effect shows that the lines of earlier passes are committed.
    let barrier = append(&[StreamAppend::to(stream)], ack)?;
    if barrier.is_some_and(|barrier| barrier.ack < ack) {
        let text = "the cluster is degraded, and has not committed the lines that were sent before";
        return Err(Failure { is_temporary: true, ..Failure::no(text) });
    }
    match append(&[StreamAppend::to(stream).by_producer(&bookmark.producer(), 0, 0)], ack) {
        Ok(_) => Ok(0),
        Err(ClientError::Stream(StreamError::Fenced { epoch, .. })) => Ok(epoch),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Args, Command};
    use crate::commands::append::source::Source;

    /// What the main thread receives if the append of a batch fails with `error`.
    fn responses_after(error: ClientError) -> Vec<Response> {
        let words = ["cairnlog", "append", "--dir", "unused", "--input", "/dev/null"];
        let Command::Append(args) = Args::try_parse_from(words).unwrap().command else {
            panic!("the command is `append`")
        };
        let append = move |_: &[StreamAppend<'_>],
                           _: Ack|
              -> Result<Option<Appended>, ClientError> { Err(error.clone()) };
        let outage = Outage::new(Source::open(&args).unwrap(), args.timeout());
        let (responses, received) = channel();
        let sender = Sender { append, ack: Ack::Quorum, commits: None, outage, responses };
        assert!(sender.send(&[StreamAppend::to("a").record("x")], 1, 1).is_err());
        received.try_iter().collect()
    }

    #[test]
    fn the_main_thread_learns_of_an_unknown_outcome() {
        let responses = responses_after(ClientError::unknown("no response"));
        assert!(matches!(responses[..], [Err(Failed { may_be_stored: true, .. })]));
        // The input thread may still resolve a refusal.
        assert!(responses_after(ClientError::permanent("refused")).is_empty());
    }
}
