//! Measures appends to a log in a directory, with one thread for each writer.
//!
//! Invariants
//!  BENCH-1. In a log with other records, segments are deleted only if the user gives
//!           `--retain-bytes`. Test: `bench_drops_nothing_of_others`.

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::path::Path;
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use cairnlog_engine::errors::{AppendError, OpenError};
use cairnlog_engine::{Config, Log, LogReader, Lsn};
use cairnlog_replication::Ack;

use super::latencies::Latencies;
use super::phase::Phase;
use super::{Measurement, print_results, random_bytes, record_bytes};
use crate::args::{BenchArgs, ack_of_directory, config_for};
use crate::commands::open;
use crate::exit::{Context, Failure};
use crate::output::print_message;

const RETAIN_BYTES: u64 = 256 << 20;
/// Time limit for filling the log before the measurement.
const FILL_TIMEOUT: Duration = Duration::from_secs(10);
const FILL_RECORD_BYTES: usize = 256 << 10;
const FILL_IN_FLIGHT: usize = 16;
const STACK_BYTES: usize = 256 << 10;
/// Marks a log that holds only benchmark records, which are safe to delete. The marker and the
/// log's end LSN are stored in the *cell*, a small value that a log persists for its application.
const MARKER_PREFIX: &str = "cairnlog bench up to";

pub(super) fn run(args: &BenchArgs, directory: &Path) -> Result<(), Failure> {
    let ack = ack_of_directory(args.ack);
    let mut config = config_for(args.segment_bytes);
    args.driver.apply_to(&mut config);
    let record_bytes = record_bytes(args, config.record_bytes_max)?;
    let fill_bytes = FILL_RECORD_BYTES.min(config.record_bytes_max);

    let is_bench_log = holds_only_bench_records(directory, &config)?;
    let may_delete = args.retain_bytes.is_some() || is_bench_log;
    if may_delete {
        config.retain_bytes = Some(args.retain_bytes.unwrap_or(RETAIN_BYTES));
    } else {
        print_message(
            "the benchmark records will stay in the log: it already contains records that may be \
             real data, so the benchmark deletes nothing",
        );
    }

    let (log, _) = open::log(directory, config)?;
    let backend = log.stats().backend;
    let filled = if may_delete { fill_until_recycling(&log, fill_bytes) } else { Ok(()) };
    let measured = filled.and_then(|()| measure(&log, args, ack, record_bytes));
    if is_bench_log {
        // The marker contains the end LSN, so any later append by another program invalidates it.
        log.sync()?;
        log.set_cell(&marker_for(log.end_lsn()))?;
    }
    // Report a measurement error first, because it may be the reason why closing failed.
    let closed = log.close();
    let measured = measured?;
    closed?;
    print_results(args, &measured, ack, backend)
}

fn marker_for(end_lsn: Lsn) -> Vec<u8> {
    format!("{MARKER_PREFIX} {end_lsn}").into_bytes()
}

/// Whether the directory has no log, an empty log, or one with only records of this command (see
/// [`MARKER_PREFIX`]).
fn holds_only_bench_records(directory: &Path, config: &Config) -> Result<bool, Failure> {
    match LogReader::open(directory) {
        Err(OpenError::NotFound(_)) => return Ok(true),
        Ok(reader) if reader.range().end == Lsn::FIRST => return Ok(true),
        // If opening has failed, `Log::open` below reports the error.
        _ => {}
    }
    let opened = Log::open(directory, config.clone());
    let (log, _) = opened.map_err(|error| Failure::open(directory, &error))?;
    let has_marker = log.cell() == marker_for(log.end_lsn());
    log.close()?;
    Ok(has_marker)
}

/// Appends until segments are recycled, so that the measurement excludes the creation of new ones.
fn fill_until_recycling(log: &Log, record_bytes: usize) -> Result<(), Failure> {
    let start = Instant::now();
    let record = random_bytes(record_bytes, 0);
    let mut tickets = VecDeque::new();
    while log.stats().segments_recycled == 0 && start.elapsed() < FILL_TIMEOUT {
        tickets.push_back(log.submit(&record)?);
        if tickets.len() > FILL_IN_FLIGHT
            && let Some(oldest) = tickets.pop_front()
        {
            oldest.wait()?;
        }
    }
    for ticket in tickets {
        ticket.wait()?;
    }
    Ok(())
}

fn measure(
    log: &Log,
    args: &BenchArgs,
    ack: Ack,
    record_bytes: usize,
) -> Result<Measurement, Failure> {
    let phase = &Phase::default();
    // The conversion cannot fail, because the flag is limited to 65536.
    let in_flight = usize::try_from(args.in_flight).unwrap_or(1);
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for number in 0..args.writers {
            // Each writer has its own seed. Seed 0 is used to fill the log.
            let record = random_bytes(record_bytes, u64::from(number) + 1);
            let write = move || match ack {
                Ack::Buffered => {
                    append_until_over(phase, 1, || log.append_buffered(&record), |_| Ok(()))
                }
                _ if in_flight == 1 => {
                    append_until_over(phase, 1, || log.append(&record), |_| Ok(()))
                }
                _ => append_until_over(
                    phase,
                    in_flight,
                    || log.submit(&record),
                    |ticket| ticket.wait().map(drop),
                ),
            };
            match thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, write) {
                Ok(thread) => threads.push(thread),
                Err(error) => {
                    phase.stop();
                    return Err(error)
                        .context(format_args!("cannot start {} threads", args.writers));
                }
            }
        }

        let has_writer_ended = || threads.iter().any(ScopedJoinHandle::is_finished);
        let elapsed = phase.drive(args.seconds, has_writer_ended);
        let mut latencies = Latencies::new();
        for thread in threads {
            latencies.add(&thread.join().unwrap_or_else(|panic| resume_unwind(panic))?);
        }
        Ok(Measurement { latencies, elapsed })
    })
}

/// Appends until the measurement is over, with up to `in_flight` appends at a time. Then waits for
/// the appends still in flight.
fn append_until_over<T>(
    phase: &Phase,
    in_flight: usize,
    submit: impl Fn() -> Result<T, AppendError>,
    wait: impl Fn(T) -> Result<(), AppendError>,
) -> Result<Latencies, AppendError> {
    let mut latencies = Latencies::new();
    let mut tickets = VecDeque::with_capacity(in_flight);
    loop {
        if tickets.len() < in_flight && !phase.is_over() {
            let start = Instant::now();
            tickets.push_back((start, submit()?));
            continue;
        }
        let Some((start, ticket)) = tickets.pop_front() else { return Ok(latencies) };
        wait(ticket)?;
        phase.record(&mut latencies, start);
    }
}
