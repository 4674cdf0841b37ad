//! Appends lines to a stream, one batch at a time: in a directory, or from a buffer to servers.
//! Other appends to a stream on servers use `pipeline`.

use std::sync::mpsc::channel;

use cairnlog_replication::{
    Ack, ClientError, StreamAppend, StreamError, StreamInfo, StreamSettings,
};

use super::buffer::Bookmark;
use super::input::Submitted;
use super::json::{self, Requirements};
use super::lines::Lines;
use super::tally::Stored;
use super::transfer::Transfer;
use crate::args::{AppendArgs, InputFormat};
use crate::exit::Failure;

/// Appends the lines to the stream `name`. `append`, `info` and `close` abstract over a local or
/// remote log. `append` returns the acknowledgement level that the batch has reached.
pub(super) fn append(
    mut transfer: Transfer<'_>,
    name: &str,
    lines: Lines,
    append: impl Fn(StreamAppend<'_>) -> Result<Ack, ClientError> + Send + 'static,
    info: impl FnOnce() -> Result<StreamInfo, ClientError>,
    close: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    create_or_check(transfer.args, name, &append, info)?;
    if transfer.args.input_format == InputFormat::Json {
        return append_json(transfer, name, lines, append, close);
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
        let ack = match append(batch) {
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
    name: &str,
    lines: Lines,
    append: impl Fn(StreamAppend<'_>) -> Result<Ack, ClientError> + Send + 'static,
    close: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let record_bytes_max = lines.line_bytes_max();
    let lines = lines.with_line_bytes_max(json::line_bytes_max(record_bytes_max));
    let mut requirements = Requirements { record_bytes_max, requires_json: false };

    let (response_sender, responses) = channel();
    let source = transfer.input.source.clone();
    let outage = transfer.outage.clone();
    let name = name.to_owned();
    let submit = move |lines: &[&[u8]], next_line: u64| {
        // The loop runs a second time only when the stream turns out to require JSON.
        let parsed = loop {
            let parsed = json::parse_batch(lines, requirements);
            let records = &parsed.records;
            if records.is_empty() {
                break parsed;
            }
            let mut batch = StreamAppend::to(&name);
            for record in records {
                batch = batch.whole(record.to_new_record());
            }
            match append(batch) {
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

/// Creates the stream with `--create`, and else checks that it is open. Call this before reading,
/// so that a missing or closed stream consumes no input.
pub(super) fn create_or_check(
    args: &AppendArgs,
    name: &str,
    append: impl FnOnce(StreamAppend<'_>) -> Result<Ack, ClientError>,
    info: impl FnOnce() -> Result<StreamInfo, ClientError>,
) -> Result<(), Failure> {
    if args.create {
        append(StreamAppend::to(name).creating(StreamSettings::default()))?;
    } else if let StreamInfo { name, sequences, is_closed: true, .. } = info()? {
        return Err(StreamError::Closed { name, next_sequence: sequences.end }.into());
    }
    Ok(())
}

/// The producer that makes the appends from a buffer idempotent. Its epoch counts the lines.
struct BufferProducer {
    name: String,
    bookmark: Bookmark,
}

/// Returns the stream's current epoch for the bookmark's producer. The probe is an empty append
/// with epoch 0: a stream with a higher epoch refuses it, and reports that epoch.
fn fetch_stored_epoch(
    append: impl Fn(StreamAppend<'_>) -> Result<Ack, ClientError>,
    stream: &str,
    bookmark: &Bookmark,
) -> Result<u64, Failure> {
    match append(StreamAppend::to(stream).by_producer(&bookmark.producer(), 0, 0)) {
        Ok(_) => Ok(0),
        Err(ClientError::Stream(StreamError::Fenced { epoch, .. })) => Ok(epoch),
        Err(error) => Err(error.into()),
    }
}
