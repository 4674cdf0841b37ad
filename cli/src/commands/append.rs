//! `append`: store lines as records, and print their LSNs.
//!
//! [`Transfer::run`] is the one loop for all places: a log or a stream, in a directory or on
//! servers. The input thread reads lines (`input`) and submits them. The main thread takes the
//! answers, in order, and drives the network meanwhile. A third one prints LSNs (`answers`). So
//! records are acknowledged while the input pauses, and stored while standard output blocks.
//!
//! Invariants
//!  P1. An LSN is published when its record and all records before it have reached the requested
//!      level.
//!  P2. After the first append that fails, nothing more is published or submitted. The command
//!      waits for the answers to the appends in flight, and reports them.
//!      test `a_failure_says_what_is_known`
//!  S2. With `--producer`, lines that the servers already hold at the requested level are skipped.
//!      With `--print-lsn` they are submitted again, to get their LSNs.
//!      test `a_named_input_gets_its_lsns_again` in tests/server.rs
//!
//! Bounds: a buffer for the longest line, and the appends in flight: [`TICKETS_MAX`] batches and
//! the log's own limit of bytes, or the client's limit. A stream gets one batch after the other.
//! Beyond that nothing is read, so that a pipe fills, and its writer waits.

mod answers;
mod buffer;
mod input;
mod terminal;

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{channel, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use cairnlog_engine::RECORD_BYTES_MAX;
use cairnlog_replication::{
    Ack, AppendOptions, Client, ClientError, ErrorKind, Outcome, ReadOptions, StreamAppend,
    StreamError, StreamInfo, StreamSettings,
};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

use super::{connecting, place};
use crate::args::{AppendArgs, Cluster, Place, ack_of_directory};
use crate::exit::{Context, Failure};
use answers::{Acks, Answer, Producer, Publisher, Stored, Tally, last_record_of};
use buffer::Buffer;
use input::{Input, Lines, Taken};
use terminal::{Outage, Terminal};

/// Maximum size of a batch of lines. A longer line is a batch of its own.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The longest line for a stream: the log needs some room beside the record, for its stream and its
/// producer.
const STREAM_LINE_BYTES_MAX: usize = RECORD_BYTES_MAX - 64;
/// Approximate size of a batch of lines for a log. It fits into the smallest segment.
const SERVER_BATCH_BYTES_MAX: usize = 32 << 10;
/// If the segments are shorter than the longest record, this is for what the log notes beside the
/// records of a stream.
const SEGMENT_ROOM: usize = 512;
/// Submitted batches that are not durable yet.
const TICKETS_MAX: usize = 1024;
/// On one node, a durable record has reached every level.
const REACHED: Ack = Ack::All;

pub(crate) fn run(args: &AppendArgs) -> Result<(), Failure> {
    // Check the arguments before the log is opened, so that a wrong one creates no directory.
    let input = Input::open(args)?;
    let terminal = Terminal::new(&input);
    let outage = Outage::new(input.source.clone(), args.timeout());
    let acks = if args.print_lsn { Some(Acks::start()?) } else { None };
    let publisher = acks.as_ref().map(|acks| Arc::clone(&acks.publisher));
    let transfer = Transfer { args, input, terminal: &terminal, outage, publisher, buffer: None };
    let ended = match (&args.place, &args.stream, &args.buffer) {
        (Place::Directory(directory), None, _) => append_to_log(transfer, directory),
        (Place::Directory(directory), Some(name), _) => {
            append_to_stream_in(transfer, directory, name)
        }
        (Place::Servers(cluster), _, None) => append_to_servers(transfer, cluster),
        (Place::Servers(cluster), _, Some(buffer)) => buffer::append(transfer, cluster, buffer),
    };
    terminal.clear();
    let printed = acks.map_or(Ok(()), Acks::finish);
    ended?;
    terminal.finish();
    printed
}

/// Lines on their way from the input to a log or a stream.
struct Transfer<'a> {
    args: &'a AppendArgs,
    input: Input,
    terminal: &'a Terminal,
    outage: Outage,
    /// Gets the LSNs of acknowledged records.
    publisher: Option<Arc<Publisher>>,
    /// Where the lines come from, if not from the input itself.
    buffer: Option<Buffer>,
}

impl Transfer<'_> {
    /// Stores all lines. `submit` gets them in the input thread, with the number of the next line.
    /// `answers` says what became of them, and ends when all are answered and `submit` was dropped.
    /// `close` follows if all went well.
    fn run(
        self,
        lines: Lines,
        mut submit: impl FnMut(&[&[u8]], u64) -> Result<Taken, Failure> + Send + 'static,
        answers: impl Iterator<Item = Answer>,
        close: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let Transfer { args, input, terminal, publisher, buffer, .. } = self;
        let first = buffer.is_none().then_some((terminal, 2 * args.timeout()));
        let is_log = args.stream.is_none();
        let submit = move |lines: &[&[u8]], next| match &buffer {
            _ if !lines.is_empty() => submit(lines, next),
            Some(buffer) => Ok(buffer.skip(next, is_log)),
            None => Ok(Taken::All),
        };
        let (feeding, stop) = start(input, lines, submit, first)?;
        let mut tally = Tally::default();
        tally.ack = args.ack.unwrap_or_default();
        tally.publisher = publisher;
        for answer in answers {
            match answer {
                Ok(stored) => {
                    tally.note(&stored);
                    terminal.add(&stored);
                }
                Err(error) => {
                    tally.fail(error);
                    // The input thread may be submitting, and then needs this one.
                    std::thread::spawn(stop.clone());
                }
            }
        }
        if tally.failure.is_some() {
            return tally.result(Ok(()));
        }
        let fed = join(feeding, terminal);
        // If both fail, report the log: it may be poisoned.
        tally.result(close().and(fed))
    }
}

type Feeding = JoinHandle<Result<(), Failure>>;

/// Starts the input thread, which passes all lines to `submit`, until the function is called that
/// this returns. `first`: the input is that of the user, who has this time to end it after a
/// signal.
fn start(
    input: Input,
    lines: Lines,
    submit: impl FnMut(&[&[u8]], u64) -> Result<Taken, Failure> + Send + 'static,
    first: Option<(&Terminal, Duration)>,
) -> Result<(Feeding, impl Fn() + Clone + Send + 'static), Failure> {
    let submit = Arc::new(Mutex::new(Some(submit)));
    let submitted = Arc::clone(&submit);
    // The answers end when everything is stored.
    let stop = move || drop(submitted.lock().take());
    if let Some((terminal, input_max)) = first {
        terminal.begin(&input.source, input_max, stop.clone())?;
    }
    let ended = stop.clone();
    let thread = std::thread::Builder::new().name("input".to_owned());
    let feeding = thread.spawn(move || {
        let fed = input.feed(lines, |lines, next| {
            submit.lock().as_mut().map_or(Ok(Taken::Over), |submit| submit(lines, next))
        });
        ended();
        fed
    });
    Ok((feeding.context("start a thread")?, stop))
}

/// The result of the input thread. After Ctrl-C it may be waiting for input, and ends with the
/// process.
fn join(feeding: Feeding, terminal: &Terminal) -> Result<(), Failure> {
    if terminal.is_stopped() {
        return Ok(());
    }
    feeding.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Appends the lines to a stream, one batch after the other. `append` and `info` ask the log, and
/// `close` closes it.
fn append_to_stream(
    mut transfer: Transfer<'_>,
    (name, lines): (&str, Lines),
    append: impl Fn(StreamAppend<'_>) -> Result<Ack, ClientError> + Send + 'static,
    info: impl FnOnce() -> Result<StreamInfo, ClientError>,
    close: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    // Before anything is read, so that no line is consumed in vain.
    if transfer.args.create {
        append(StreamAppend::to(name).creating(StreamSettings::default()))?;
    } else if let StreamInfo { name, sequences, is_closed: true, .. } = info()? {
        return Err(StreamError::Closed { name, next_sequence: sequences.end }.into());
    }
    let outage = transfer.outage.clone();
    let buffer = transfer.buffer.clone();
    let mut producer = None;
    if let Some(buffer) = &buffer {
        // The epoch of the producer counts the lines. The stream refuses an earlier epoch, and
        // reports its own.
        let mark = buffer.resume(&mut transfer.input, |mark| {
            match append(StreamAppend::to(name).by_producer(&mark.producer(), 0, 0)) {
                Err(ClientError::Stream(StreamError::Fenced { epoch, .. })) => Ok(epoch),
                probed => Ok(probed.map(|_| 0)?),
            }
        })?;
        producer = Some((mark.producer(), mark));
    }
    let (done, answers) = channel();
    let name = name.to_owned();
    let submit = move |lines: &[&[u8]], next| {
        let mut batch = StreamAppend::to(&name).records(lines);
        if let Some((producer, mark)) = &producer {
            batch = batch.by_producer(producer, mark.number_at(next), 0);
        }
        let ack = match append(batch) {
            Err(error @ ClientError::Stream(StreamError::NotJson { .. })) => {
                return Ok(Taken::NotJson(error.into()));
            }
            // A copy of the buffer uses the producer too. The next pass finds out how to continue.
            Err(ClientError::Stream(StreamError::Fenced { .. })) if buffer.is_some() => {
                return Ok(Taken::Over);
            }
            appended => appended?,
        };
        // The main thread waits for it.
        let _ = done.send(Ok(Stored { records: lines.len() as u64, lsns: None, ack }));
        outage.end();
        buffer.iter().for_each(|buffer| buffer.note_sent(next));
        Ok(Taken::All)
    };
    transfer.run(lines, submit, answers.into_iter(), close)
}

/// Appends to a log in a directory.
fn append_to_log(mut transfer: Transfer<'_>, directory: &Path) -> Result<(), Failure> {
    let config = transfer.args.limits.config();
    let line_bytes_max = config.record_bytes_max.min(RECORD_BYTES_MAX);
    let lines = Lines::new(line_bytes_max, BATCH_BYTES_MAX.min(config.batch_bytes_max));
    let (log, opened) = place::open_log(directory, config)?;
    if opened.created {
        transfer.terminal.tell_new_log(directory);
    }
    let producer = transfer.args.producer;
    if let Some(id) = producer {
        let stored_lines = log.next_sequence(id)?.unwrap_or(0);
        let searched = log.clone();
        let last_stored = Box::new(move |_: &[u8]| last_record_of(&searched, id));
        let mut producer = Producer::new(id, stored_lines, false, last_stored);
        if let Some(publisher) = &transfer.publisher {
            producer.look_up_lsns(&log, publisher)?;
        }
        transfer.input.producer = Some(producer);
    }
    let is_early = ack_of_directory(transfer.args.ack) == Ack::Buffered;
    let early = if is_early { transfer.publisher.take() } else { None };
    let (tickets, submitted) = sync_channel(TICKETS_MAX);
    let in_order = log.in_order();
    let submit = move |lines: &[&[u8]], next: u64| {
        let ticket = match producer {
            Some(id) => in_order.submit_batch_as(id, next - lines.len() as u64, lines),
            None => in_order.submit_batch(lines),
        }?;
        if let Some(early) = &early {
            early.publish(&ticket.lsns_if_durable());
        }
        Ok(if tickets.send(ticket).is_ok() { Taken::All } else { Taken::Over })
    };
    let answers = submitted.into_iter().map(|ticket| {
        let lsns = ticket.lsns_if_durable();
        ticket.wait().map_err(|error| (error.into(), false))?;
        Ok(Stored::in_log(lsns, REACHED))
    });
    transfer.run(lines, submit, answers, || Ok(log.close()?))
}

/// Appends to a stream in a directory.
fn append_to_stream_in(
    transfer: Transfer<'_>,
    directory: &Path,
    name: &str,
) -> Result<(), Failure> {
    let mut config = transfer.args.limits.config();
    config.create = transfer.args.create;
    let line_bytes_max = config.record_bytes_max.min(STREAM_LINE_BYTES_MAX);
    let lines = Lines::new(line_bytes_max, BATCH_BYTES_MAX.min(config.batch_bytes_max));
    let log = place::open(directory, config)?;
    let appending = log.clone();
    let append = move |append: StreamAppend<'_>| {
        appending.append_all(&[append]).map(|_| REACHED).map_err(ClientError::Stream)
    };
    let info = || log.info(name).map_err(ClientError::Stream);
    append_to_stream(transfer, (name, lines), append, info, || Ok(log.clone().close()?))
}

fn append_to_servers(transfer: Transfer<'_>, cluster: &Cluster) -> Result<(), Failure> {
    let waiting = transfer.outage.clone();
    let source = transfer.input.source.clone();
    let mut config = connecting::config(cluster)
        .on_failed_attempt(move |error| waiting.note_error(error))
        // Without a time limit, `outage` tells of it.
        .on_slow_connect(move |slow| {
            if !source.is_open() {
                connecting::print_slow_connect(slow);
            }
        });
    config.deadline = transfer.args.timeout().max(10 * config.round_trip);
    let mut runtime = match transfer.args.stream {
        // This thread waits for answers in another way.
        Some(_) => Builder::new_multi_thread(),
        None => Builder::new_current_thread(),
    };
    connecting::run_with(runtime.worker_threads(1), |runtime| {
        // Nothing is read before there is a connection, so that no line is consumed in vain.
        let client = runtime.block_on(connecting::connect_with(config))?;
        let status = connecting::parse(&runtime.block_on(client.status())?)?;
        if let Some(buffer) = &transfer.buffer {
            buffer.check_log(status["log_id"].as_str())?;
        }
        // Older servers and a witness do not tell it.
        let known = transfer.buffer.as_ref().map_or(RECORD_BYTES_MAX, Buffer::line_bytes_max);
        let line_bytes_max = serde_json::from_value(status["record_bytes_max"].clone());
        let line_bytes_max = line_bytes_max.unwrap_or(known).min(known);
        match &transfer.args.stream {
            Some(name) => append_to_remote_stream(transfer, runtime, client, name, line_bytes_max),
            None => append_to_remote_log(transfer, runtime, client, line_bytes_max),
        }
    })
}

fn append_to_remote_log(
    mut transfer: Transfer<'_>,
    runtime: &Runtime,
    client: Client,
    line_bytes_max: usize,
) -> Result<(), Failure> {
    let ack = transfer.args.ack.unwrap_or_default();
    let mut options = AppendOptions::default().with_ack(ack);
    let mut sends_again = false;
    let mut next = 0;
    if let Some(id) = transfer.args.producer {
        let stored_lines = runtime.block_on(client.next_sequence(id, ack))?;
        sends_again = transfer.publisher.is_some() && stored_lines > 0;
        options = options.with_sequence(id, if sends_again { 0 } else { stored_lines });
        let last = options.with_sequence(id, stored_lines.saturating_sub(1));
        let handle = runtime.handle().clone();
        let asking = client.clone();
        let last_stored =
            Box::new(move |line: &[u8]| handle.block_on(stored_record(&asking, line, last)));
        transfer.input.producer = Some(Producer::new(id, stored_lines, sends_again, last_stored));
    }
    if let Some(buffer) = &transfer.buffer {
        let mark = buffer.resume(&mut transfer.input, |mark| {
            match runtime.block_on(client.next_sequence(mark.id, ack)) {
                Err(error) if error.kind() == ErrorKind::UnknownProducer => Ok(0),
                stored => Ok(stored?),
            }
        })?;
        options = options.with_sequence(mark.id, mark.number_at(mark.sent));
        next = mark.sent;
    }
    let (mut submitter, mut answers) = runtime.block_on(client.appender(options))?.split();
    let handle = runtime.handle().clone();
    let submit = move |lines: &[&[u8]], _| {
        handle.block_on(submitter.submit(lines))?;
        Ok(Taken::All)
    };
    let outage = transfer.outage.clone();
    let buffer = transfer.buffer.clone();
    let answers = std::iter::from_fn(|| runtime.block_on(answers.next())).map(|answer| {
        let appended = answer.map_err(|error| refused(error, sends_again))?;
        outage.end();
        let stored = Stored::in_log(appended.lsns, appended.ack);
        next += stored.records;
        buffer.iter().for_each(|buffer| buffer.note_sent(next));
        Ok(stored)
    });
    let lines = Lines::new(line_bytes_max, SERVER_BATCH_BYTES_MAX);
    transfer.run(lines, submit, answers, || close(runtime, client))
}

/// The record that the servers hold under the sequence in `options`. They respond to a duplicate
/// with the LSN of the original, and store nothing.
async fn stored_record(client: &Client, line: &[u8], options: AppendOptions) -> Option<Vec<u8>> {
    let lsns = client.append(&[line], options).await.ok()?.lsns;
    let range = ReadOptions::default().with_from(lsns.start).with_to(lsns.end);
    let mut reader = client.read(range.with_min_lsn(lsns.end)).await.ok()?;
    let record = reader.next_record().await.ok()??;
    (record.lsn == lsns.start).then(|| record.bytes().to_vec())
}

fn refused(error: ClientError, sends_again: bool) -> (Failure, bool) {
    let is_unknown = error.outcome() == Outcome::Unknown;
    let is_forgotten = sends_again && error.kind() == ErrorKind::UnknownProducer;
    let failure = Failure::from(error);
    let hint = "the servers have forgotten the LSNs of some lines: try again without --print-lsn";
    (if is_forgotten { failure.and(hint) } else { failure }, is_unknown)
}

fn append_to_remote_stream(
    transfer: Transfer<'_>,
    runtime: &Runtime,
    client: Client,
    name: &str,
    line_bytes_max: usize,
) -> Result<(), Failure> {
    let options = AppendOptions::default().with_ack(transfer.args.ack.unwrap_or_default());
    let handle = runtime.handle().clone();
    let appending = client.clone();
    let append = move |append: StreamAppend<'_>| {
        Ok(handle.block_on(appending.append_to_streams(&[append], options))?.ack)
    };
    let info = || runtime.block_on(client.stream_info(name));
    let line_bytes_max = match line_bytes_max {
        RECORD_BYTES_MAX => STREAM_LINE_BYTES_MAX,
        short => short.saturating_sub(SEGMENT_ROOM),
    };
    let lines = Lines::new(line_bytes_max, BATCH_BYTES_MAX.min(line_bytes_max));
    let close = || close(runtime, client.clone());
    append_to_stream(transfer, (name, lines), append, info, close)
}

fn close(runtime: &Runtime, client: Client) -> Result<(), Failure> {
    runtime.block_on(client.close());
    Ok(())
}
