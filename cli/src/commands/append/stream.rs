//! Appends lines to a stream or a topic, one batch at a time: in a directory, or to servers with
//! `--buffer`, `--key` or `--topic`. Other appends to a stream on servers use `pipeline`.

use std::sync::mpsc::channel;

use cairnlog_replication::{Ack, ClientError, StreamAppend, StreamError};

use super::buffer::Bookmark;
use super::destination::{Catalog, Destination};
use super::input::Submitted;
use super::json::{self, ParsedRecord, Requirements};
use super::lines::Lines;
use super::tally::Stored;
use super::transfer::Transfer;
use crate::args::InputFormat;
use crate::exit::Failure;

/// The most bytes that a record needs for its envelope and for a part of its own, without its key.
const PART_BYTES_MAX: usize = 64;

/// A function that stores an atomic append, and returns the acknowledgement level it has reached.
pub(super) trait Append:
    Fn(&[StreamAppend<'_>]) -> Result<Ack, ClientError> + Send + 'static
{
}

impl<F: Fn(&[StreamAppend<'_>]) -> Result<Ack, ClientError> + Send + 'static> Append for F {}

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
    let destination = Destination::prepare(&mut transfer, name, catalog, &append)?;
    if transfer.args.input_format == InputFormat::Json {
        return append_json(transfer, destination, lines, append, close);
    }
    if !transfer.args.is_plain() {
        return append_with_key(transfer, destination, lines, append, close);
    }

    let buffer = transfer.buffer.clone();
    let mut producer = None;
    if let Some(buffer) = &buffer {
        let bookmark = buffer
            .resume(&mut transfer.input, |bookmark| fetch_stored_epoch(&append, name, bookmark))?;
        producer = Some(BufferProducer { name: bookmark.producer(), bookmark });
    }

    let (response_sender, responses) = channel();
    let outage = transfer.outage.clone();
    let name = name.to_owned();
    let submit = move |lines: &[&[u8]], next_line: u64| {
        let mut batch = StreamAppend::to(&name).records(lines);
        if let Some(producer) = &producer {
            // The epoch counts the lines. Each batch starts a new epoch, so its sequence is 0.
            batch = batch.by_producer(&producer.name, producer.bookmark.number_at(next_line), 0);
        }
        let ack = match append(&[batch]) {
            Ok(ack) => ack,
            Err(error @ ClientError::Stream(StreamError::NotJson { .. })) => {
                return Ok(Submitted::NotJson(error.into()));
            }
            // A clone of this buffer, for example from a machine image, has fenced the producer.
            // End this pass; the next one reconciles the bookmark with the stream.
            Err(ClientError::Stream(StreamError::Fenced { .. })) if buffer.is_some() => {
                return Ok(Submitted::Stopped);
            }
            Err(error) => return Err(error.into()),
        };

        // This cannot fail, because the main thread receives until this closure is dropped.
        let _ = response_sender.send(Ok(Stored { records: lines.len() as u64, lsns: None, ack }));
        outage.end();
        if let Some(buffer) = &buffer {
            buffer.record_sent(next_line);
        }
        Ok(Submitted::Accepted)
    };
    transfer.run(lines, submit, responses.into_iter(), close)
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

    let (response_sender, responses) = channel();
    let source = transfer.input.source.clone();
    let outage = transfer.outage.clone();
    let submit = move |lines: &[&[u8]], next_line: u64| {
        // The loop runs a second time only when the stream turns out to require JSON.
        let parsed = loop {
            let parsed = json::parse_batch(lines, requirements);
            let records = &parsed.records;
            if records.is_empty() {
                break parsed;
            }
            let appended = append(&destination.parts(records));
            match appended {
                Ok(ack) => {
                    let stored = Stored { records: records.len() as u64, lsns: None, ack };
                    // The main thread receives until this closure is dropped.
                    let _ = response_sender.send(Ok(stored));
                    outage.end();
                    break parsed;
                }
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
    transfer.run(lines, submit, responses.into_iter(), close)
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
    let (response_sender, responses) = channel();
    let outage = transfer.outage.clone();
    let submit = move |lines: &[&[u8]], _: u64| {
        let records: Vec<_> =
            lines.iter().map(|line| ParsedRecord::of_line(line, key.as_deref())).collect();
        match append(&destination.parts(&records)) {
            Ok(ack) => {
                let stored = Stored { records: records.len() as u64, lsns: None, ack };
                // The main thread receives until this closure is dropped.
                let _ = response_sender.send(Ok(stored));
                outage.end();
                Ok(Submitted::Accepted)
            }
            Err(error @ ClientError::Stream(StreamError::NotJson { .. })) => {
                Ok(Submitted::NotJson(error.into()))
            }
            Err(error) => Err(error.into()),
        }
    };
    transfer.run(lines, submit, responses.into_iter(), close)
}

/// The producer that makes the appends from a buffer idempotent. Its epoch counts the lines.
struct BufferProducer {
    name: String,
    bookmark: Bookmark,
}

/// Returns the stream's current epoch for the bookmark's producer. The probe is an empty append
/// with epoch 0: a stream with a higher epoch refuses it, and reports that epoch.
fn fetch_stored_epoch(
    append: &impl Append,
    stream: &str,
    bookmark: &Bookmark,
) -> Result<u64, Failure> {
    match append(&[StreamAppend::to(stream).by_producer(&bookmark.producer(), 0, 0)]) {
        Ok(_) => Ok(0),
        Err(ClientError::Stream(StreamError::Fenced { epoch, .. })) => Ok(epoch),
        Err(error) => Err(error.into()),
    }
}
