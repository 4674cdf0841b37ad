//! Appends lines to a log or a stream in a local directory.
//!
//! Bounds: [`TICKETS_MAX`] batches in flight, within the log's own limit on bytes in flight.

use std::path::Path;
use std::sync::mpsc::sync_channel;

use cairnlog_engine::{RECORD_BYTES_MAX, Ticket};
use cairnlog_replication::{Ack, ClientError, StreamAppend};

use super::destination::Catalog;
use super::input::Submitted;
use super::lines::Lines;
use super::producer::{Producer, StoredLines, last_record_of};
use super::tally::{DURABLE_ACK, Failed, Response, Stored};
use super::transfer::Transfer;
use super::{BATCH_BYTES_MAX, STREAM_LINE_BYTES_MAX, stream, warn_of_missing_stream};
use crate::args::ack_of_directory;
use crate::commands::open;
use crate::exit::Failure;

/// The maximum number of batches that are submitted but not yet durable.
const TICKETS_MAX: usize = 1024;

pub(super) fn append_to_log(mut transfer: Transfer<'_>, directory: &Path) -> Result<(), Failure> {
    let config = transfer.args.limits.config();
    let line_bytes_max = config.record_bytes_max.min(RECORD_BYTES_MAX);
    let lines = Lines::new(line_bytes_max, BATCH_BYTES_MAX.min(config.batch_bytes_max));
    let (log, report) = open::log(directory, config)?;
    if report.created {
        transfer.terminal.report_new_log(directory);
    }
    if log.has_streams() {
        warn_of_missing_stream();
    }

    let producer_id = transfer.args.producer;
    if let Some(id) = producer_id {
        let stored_lines = log.next_sequence(id)?.unwrap_or(0);
        let log_to_search = log.clone();
        let fetch_last = Box::new(move |_: &[u8]| last_record_of(&log_to_search, id));
        let mut producer = Producer::new(id, stored_lines, StoredLines::Skip, fetch_last);
        if let Some(publisher) = &transfer.publisher {
            producer.look_up_lsns(&log, publisher)?;
        }
        transfer.input.producer = Some(producer);
    }

    // With `--ack buffered`, LSNs are published when they are assigned, before they are durable.
    let is_buffered = ack_of_directory(transfer.args.ack) == Ack::Buffered;
    let early_publisher = if is_buffered { transfer.publisher.take() } else { None };
    let (ticket_sender, tickets) = sync_channel(TICKETS_MAX);
    let appender = log.in_order();
    let submit = move |lines: &[&[u8]], next_line: u64| {
        let ticket = match producer_id {
            Some(id) => appender.submit_batch_as(id, next_line - lines.len() as u64, lines)?,
            None => appender.submit_batch(lines)?,
        };
        if let Some(publisher) = &early_publisher {
            publisher.publish(&ticket.lsns_if_durable());
        }
        match ticket_sender.send(ticket) {
            Ok(()) => Ok(Submitted::Accepted),
            Err(_) => Ok(Submitted::Stopped),
        }
    };
    transfer.run(lines, submit, tickets.into_iter().map(wait_until_durable), || Ok(log.close()?))
}

fn wait_until_durable(ticket: Ticket) -> Response {
    let lsns = ticket.lsns_if_durable();
    match ticket.wait() {
        Ok(_) => Ok(Stored::in_log(lsns, DURABLE_ACK)),
        Err(error) => Err(Failed { failure: error.into(), may_be_stored: false }),
    }
}

pub(super) fn append_to_stream(
    transfer: Transfer<'_>,
    directory: &Path,
    name: &str,
) -> Result<(), Failure> {
    let mut config = transfer.args.limits.config();
    config.create = transfer.args.create;
    let line_bytes_max = config.record_bytes_max.min(STREAM_LINE_BYTES_MAX);
    let lines = Lines::new(line_bytes_max, BATCH_BYTES_MAX.min(config.batch_bytes_max));
    let log = open::stream_log(directory, config)?;

    let input_thread_log = log.clone();
    let append = move |parts: &[StreamAppend<'_>], _: Ack| {
        input_thread_log.append_all(parts).map_err(ClientError::Stream)?;
        Ok(None)
    };
    let close = || Ok(log.clone().close()?);
    stream::append(transfer, name, lines, append, Catalog::Log(&log), close)
}
