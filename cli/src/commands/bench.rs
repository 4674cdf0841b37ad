//! `bench`: measure how fast records become durable, in a directory or on servers. There, a latency
//! includes the network and the other nodes.
//!
//! Invariants
//!  B1. In a log with other records, bench deletes segments only if the user gives
//!      `--retain-bytes`.
//!                                                       test `bench_drops_nothing_of_others`
//!
//! Bounds: `--writers` threads or connections, times `--in-flight` appends.

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use cairnlog_engine::{
    AppendError, Config, Log, LogReader, Lsn, OpenError, RECORD_BYTES_MAX, Ticket,
};
use cairnlog_replication::{APPENDS_IN_FLIGHT_MAX, Ack, AppendOptions, Appender, Client};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use tokio::task::{AbortHandle, JoinError, JoinHandle, spawn_blocking};

use super::{connecting, place};
use crate::args::{BenchArgs, Cluster, Place, ack_of_directory, config_for};
use crate::exit::{Context, Failure};
use crate::output::{self, print_message};

const RETAIN_BYTES: u64 = 256 << 20;
const WARM_UP: Duration = Duration::from_millis(500);
/// Interval between checks whether a writer has failed.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit for filling the log before the measurement.
const FILL_MAX: Duration = Duration::from_secs(10);
const FILL_RECORD_BYTES: usize = 256 << 10;
const FILL_IN_FLIGHT: usize = 16;
const STACK_BYTES: usize = 256 << 10;
/// Marks a log that holds only records of this command. Stored in the log's durable cell, with the
/// end of the log.
const MARK: &str = "cairnlog bench up to";
/// Bytes in flight to servers for each record, besides the record itself.
const OVERHEAD_BYTES: usize = 64;
/// Maximum number of connections that are opened in parallel.
const CONNECTING_MAX: usize = 64;

pub(crate) fn run(args: &BenchArgs) -> Result<(), Failure> {
    match &args.target.place {
        Place::Directory(directory) => run_on_directory(args, directory),
        Place::Servers(cluster) => run_on_servers(args, cluster),
    }
}

/// The size of the records, if the log takes them.
fn record_bytes(args: &BenchArgs, bytes_max: usize) -> Result<usize, AppendError> {
    let bytes = usize::try_from(args.record_bytes).unwrap_or(usize::MAX);
    if bytes > bytes_max {
        Err(AppendError::RecordTooLarge { bytes, bytes_max })
    } else {
        Ok(bytes)
    }
}

fn run_on_directory(args: &BenchArgs, directory: &Path) -> Result<(), Failure> {
    let ack = ack_of_directory(args.ack);
    let mut config = config_for(args.segment_bytes);
    config.backend = args.driver.backend;
    let record_bytes = record_bytes(args, config.record_bytes_max)?;
    let fill_bytes = FILL_RECORD_BYTES.min(config.record_bytes_max);
    let is_ours = holds_only_bench_records(directory, &config)?;
    let may_drop = args.retain_bytes.is_some() || is_ours;
    if may_drop {
        config.retain_bytes = Some(args.retain_bytes.unwrap_or(RETAIN_BYTES));
    } else {
        print_message(
            "this log holds other records, or an earlier bench was interrupted: nothing is deleted, and the random records \
             of this bench stay in it",
        );
    }
    let (log, _) = place::open_log(directory, config)?;
    let backend = log.stats().backend;
    let filled = if may_drop { fill(&log, fill_bytes) } else { Ok(()) };
    let measured = filled.and_then(|()| measure(&log, args, ack, record_bytes));
    if is_ours {
        // Records that another program appends later are after this LSN.
        log.sync()?;
        log.set_cell(&mark(log.end_lsn()))?;
    }
    let closed = log.close();
    let measured = measured?;
    closed?;
    show(args, &measured, ack, backend)
}

/// How often each latency occurred. Only the first 7 binary digits of its nanoseconds count, so
/// that a percentile is at most 1/64 too high.
#[derive(Clone, Debug)]
struct Latencies {
    counts: Vec<u64>,
    max: Duration,
}

impl Latencies {
    /// Up to 2^41 ns (37 minutes). Longer latencies count there, too.
    const BUCKETS: usize = 41 * 64;
    /// The rest of the 23 binary digits of a number.
    const REST_BITS: u32 = 17;

    fn new() -> Latencies {
        Latencies { counts: vec![0; Latencies::BUCKETS], max: Duration::ZERO }
    }

    fn record(&mut self, latency: Duration) {
        let ns = (latency.as_secs_f32() * 1e9).max(1.0);
        let bucket = (ns.to_bits() - 1_f32.to_bits()) >> Latencies::REST_BITS;
        self.counts[(bucket as usize).min(Latencies::BUCKETS - 1)] += 1;
        self.max = self.max.max(latency);
    }

    fn add(&mut self, other: &Latencies) {
        self.counts.iter_mut().zip(&other.counts).for_each(|(count, more)| *count += more);
        self.max = self.max.max(other.max);
    }

    fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The microseconds that `per_mille` of 1000 latencies do not exceed; 0 without any.
    fn percentile_us(&self, per_mille: u64) -> f64 {
        let rank = (self.count() * per_mille).div_ceil(1000).max(1);
        let mut seen = 0;
        let found = (1_u32..).zip(&self.counts).find(|(_, count)| {
            seen += *count;
            seen >= rank
        });
        let end = found.map_or(0.0, |(next, _)| {
            f32::from_bits(1_f32.to_bits() + (next << Latencies::REST_BITS)).into()
        });
        f64::min(end, self.max.as_nanos() as f64) / 1000.0
    }
}

/// The latencies, and how long the measurement took.
type Measured = (Latencies, Duration);

fn mark(end_lsn: Lsn) -> Vec<u8> {
    format!("{MARK} {end_lsn}").into_bytes()
}

/// Whether the directory has no log, an empty log, or one with only records of this command (see
/// [`MARK`]).
fn holds_only_bench_records(directory: &Path, config: &Config) -> Result<bool, Failure> {
    match LogReader::open(directory) {
        Err(OpenError::NotFound(_)) => return Ok(true),
        Ok(reader) if reader.range().end == Lsn::FIRST => return Ok(true),
        // After an error, the next open reports it.
        _ => {}
    }
    let opened = Log::open(directory, config.clone());
    let (log, _) = opened.map_err(|error| Failure::open(directory, &error))?;
    let ours = log.cell() == mark(log.end_lsn());
    log.close()?;
    Ok(ours)
}

/// Appends until segments are recycled, so that the measurement excludes the creation of new ones.
fn fill(log: &Log, record_bytes: usize) -> Result<(), Failure> {
    let start = Instant::now();
    let record = random_bytes(record_bytes, 0);
    let mut tickets = VecDeque::new();
    while log.stats().segments_recycled == 0 && start.elapsed() < FILL_MAX {
        tickets.push_back(log.submit(&record)?);
        if tickets.len() > FILL_IN_FLIGHT {
            tickets.pop_front().map_or(Ok(Lsn::NONE), Ticket::wait)?;
        }
    }
    tickets.into_iter().try_for_each(|ticket| ticket.wait().map(drop))?;
    Ok(())
}

/// The phase of the measurement, for all writers: they warm up, then latencies count, and then it
/// is over.
#[derive(Default)]
struct Phase {
    counts: AtomicBool,
    is_over: AtomicBool,
}

impl Phase {
    /// Leads through all phases, and returns how long latencies counted. A writer that has ended
    /// before is one that has failed.
    fn lead(&self, seconds: f64, has_ended: impl Fn() -> bool) -> Duration {
        thread::sleep(WARM_UP);
        self.counts.store(true, Ordering::SeqCst);
        let start = Instant::now();
        let wanted = Duration::from_secs_f64(seconds);
        while start.elapsed() < wanted && !has_ended() {
            thread::sleep(CHECK_INTERVAL.min(wanted.saturating_sub(start.elapsed())));
        }
        let elapsed = start.elapsed();
        self.counts.store(false, Ordering::SeqCst);
        self.is_over.store(true, Ordering::SeqCst);
        elapsed
    }

    fn note(&self, latencies: &mut Latencies, start: Instant) {
        if self.counts.load(Ordering::Relaxed) {
            latencies.record(start.elapsed());
        }
    }

    /// Appends until it is over, with up to `in_flight` appends that wait. Then waits for the last
    /// ones.
    fn append<T>(
        &self,
        in_flight: usize,
        submit: impl Fn() -> Result<T, AppendError>,
        wait: impl Fn(T) -> Result<(), AppendError>,
    ) -> Result<Latencies, AppendError> {
        let mut latencies = Latencies::new();
        let mut tickets = VecDeque::with_capacity(in_flight);
        loop {
            if tickets.len() < in_flight && !self.is_over.load(Ordering::Relaxed) {
                let start = Instant::now();
                tickets.push_back((start, submit()?));
                continue;
            }
            let Some((start, ticket)) = tickets.pop_front() else { return Ok(latencies) };
            wait(ticket)?;
            self.note(&mut latencies, start);
        }
    }
}

fn measure(
    log: &Log,
    args: &BenchArgs,
    ack: Ack,
    record_bytes: usize,
) -> Result<Measured, Failure> {
    let phase = &Phase::default();
    let in_flight = usize::try_from(args.in_flight).unwrap_or(1);
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for number in 0..args.writers {
            let record = random_bytes(record_bytes, u64::from(number) + 1);
            let write = move || match ack {
                Ack::Buffered => phase.append(1, || log.append_buffered(&record), |_| Ok(())),
                _ if in_flight == 1 => phase.append(1, || log.append(&record), |_| Ok(())),
                _ => phase.append(
                    in_flight,
                    || log.submit(&record),
                    |ticket| ticket.wait().map(drop),
                ),
            };
            match thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, write) {
                Ok(thread) => threads.push(thread),
                Err(error) => {
                    phase.is_over.store(true, Ordering::SeqCst);
                    return Err(error).context(format_args!("start {} threads", args.writers));
                }
            }
        }
        let has_ended = || threads.iter().any(ScopedJoinHandle::is_finished);
        let elapsed = phase.lead(args.seconds, has_ended);
        let mut latencies = Latencies::new();
        for thread in threads {
            latencies.add(&thread.join().unwrap_or_else(|panic| resume_unwind(panic))?);
        }
        Ok((latencies, elapsed))
    })
}

fn run_on_servers(args: &BenchArgs, cluster: &Cluster) -> Result<(), Failure> {
    let record_bytes = record_bytes(args, RECORD_BYTES_MAX)?;
    let in_flight = usize::try_from(args.in_flight).unwrap_or(usize::MAX);
    if in_flight > APPENDS_IN_FLIGHT_MAX {
        let limit = format!("with --server the limit is {APPENDS_IN_FLIGHT_MAX}");
        return Err(format!("--in-flight {in_flight}: {limit}").into());
    }
    print_message("the records of this bench stay in the log of the servers");
    let ack = args.ack.unwrap_or_default();
    let mut config = connecting::config(cluster);
    let wanted = in_flight.saturating_mul(record_bytes + OVERHEAD_BYTES);
    config.in_flight_bytes_max = config.in_flight_bytes_max.max(wanted);
    let connect = |_| async {
        let client = connecting::connect_with(config.clone()).await?;
        let appender = client.appender(AppendOptions::default().with_ack(ack)).await?;
        Ok::<_, Failure>((client, appender))
    };
    let ended = |ended: Result<_, JoinError>| {
        ended.unwrap_or_else(|panic| resume_unwind(panic.into_panic()))
    };
    let measured = connecting::run(async {
        // All of them before the first append.
        let connected = stream::iter(0..args.writers).map(connect).buffer_unordered(CONNECTING_MAX);
        let connected: Vec<_> = connected.try_collect().await?;
        let phase = Arc::new(Phase::default());
        let write = |(number, connection)| {
            let record = random_bytes(record_bytes, number);
            let phase = Arc::clone(&phase);
            tokio::spawn(append_to_servers(connection, ack, record, in_flight, phase))
        };
        let tasks: Vec<_> = (1..).zip(connected).map(write).collect();
        let running: Vec<_> = tasks.iter().map(JoinHandle::abort_handle).collect();
        let leading = Arc::clone(&phase);
        let seconds = args.seconds;
        let has_ended = move || running.iter().any(AbortHandle::is_finished);
        let leading = spawn_blocking(move || leading.lead(seconds, has_ended));
        let mut latencies = Latencies::new();
        for task in tasks {
            latencies.add(&ended(task.await)?);
        }
        Ok((latencies, leading.await.map_err(|error| error.to_string())?))
    })?;
    show(args, &measured, ack, "server")
}

/// Like [`Phase::append`]. The client keeps the connection open.
async fn append_to_servers(
    (_client, mut appender): (Client, Appender),
    ack: Ack,
    record: Vec<u8>,
    in_flight: usize,
    phase: Arc<Phase>,
) -> Result<Latencies, Failure> {
    let mut latencies = Latencies::new();
    let mut starts = VecDeque::with_capacity(in_flight);
    loop {
        if starts.len() < in_flight && !phase.is_over.load(Ordering::Relaxed) {
            starts.push_back(Instant::now());
            appender.submit(&[&record]).await?;
            continue;
        }
        let Some(start) = starts.pop_front() else { return Ok(latencies) };
        let appended = appender.next().await.transpose()?;
        let reached = appended.ok_or("the connection closed before all appends were answered")?.ack;
        if reached < ack {
            let text = "the servers are degraded: they acknowledge records only at level";
            return Err(Failure::no(format!("{text} {reached}")));
        }
        phase.note(&mut latencies, start);
    }
}

/// Random bytes. They do not compress, so no layer below can write less.
fn random_bytes(length: usize, seed: u64) -> Vec<u8> {
    let mut state = seed;
    let mut next = || {
        // SplitMix64.
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    };
    let mut bytes = Vec::with_capacity(length + 8);
    while bytes.len() < length {
        bytes.extend_from_slice(&next().to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}

fn show(
    args: &BenchArgs,
    (latencies, elapsed): &Measured,
    ack: Ack,
    backend: &str,
) -> Result<(), Failure> {
    // Exact up to 2^53, which no run reaches.
    let appends_per_second = latencies.count() as f64 / elapsed.as_secs_f64();
    let mb_per_second = appends_per_second * args.record_bytes as f64 / 1e6;
    let [p50, p99, p999, max] = [500, 990, 999, 1000].map(|rank| latencies.percentile_us(rank));
    let writers = args.writers;
    let in_flight = args.in_flight;
    let bytes = args.record_bytes;
    let rounded = |value: f64| (value * 100.0).round() / 100.0;
    let json = json!({
        "appends_per_second": rounded(appends_per_second),
        "mb_per_second": rounded(mb_per_second),
        "p50_us": p50,
        "p99_us": p99,
        "p999_us": p999,
        "max_us": max,
        "writers": writers,
        "in_flight": in_flight,
        "record_bytes": bytes,
        "ack": ack.to_string(),
        "backend": backend,
    });
    let text = format!(
        "{writers} writers, {in_flight} in flight each, records of {bytes} bytes, ack {ack}, {backend}\n\
         appends/s  {appends_per_second:>12.0}\n\
         MB/s       {mb_per_second:>12.1}\n\
         p50 µs     {p50:>12.1}\n\
         p99 µs     {p99:>12.1}\n\
         p99.9 µs   {p999:>12.1}\n\
         max µs     {max:>12.1}\n"
    );
    output::print_as(args.target.format, &text, &json)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_ranks() {
        let mut latencies = Latencies::new();
        assert_eq!(latencies.percentile_us(500), 0.0);
        for ns in 1..=100_000 {
            latencies.record(Duration::from_nanos(ns));
        }
        let mut twice = latencies.clone();
        twice.add(&latencies);
        assert_eq!((latencies.count(), twice.count()), (100_000, 200_000));
        for latencies in [latencies, twice] {
            for (per_mille, expected) in [(1, 0.1), (500, 50.0), (990, 99.0), (1000, 100.0)] {
                let found = latencies.percentile_us(per_mille);
                assert!(found >= expected && found <= expected * 1.016, "{found}");
            }
        }
    }

    #[test]
    fn all_latencies_have_a_bucket() {
        let mut latencies = Latencies::new();
        for latency in [Duration::ZERO, Duration::from_secs(2000), Duration::MAX] {
            latencies.record(latency);
        }
        assert_eq!(latencies.count(), 3);
        assert!(latencies.percentile_us(1) < 0.0011);
    }
}
