//! `bench`: measure how fast records become durable, in a directory (`local`) or on servers
//! (`remote`). On servers, a latency includes the network and the other nodes.
//!
//! Bounds: `--writers` threads or connections, times `--in-flight` appends.

mod latencies;
mod local;
mod phase;
mod records;
mod remote;

use std::time::Duration;

use cairnlog_engine::errors::AppendError;
use cairnlog_replication::Ack;
use serde_json::json;

use crate::args::{BenchArgs, Location};
use crate::exit::Failure;
use crate::output;
use latencies::Latencies;

pub(crate) fn run(args: &BenchArgs) -> Result<(), Failure> {
    match &args.target.location {
        Location::Directory(_) if args.stream.is_some() => {
            Err("cannot use --stream with --dir: remove --stream, or use --server".into())
        }
        Location::Directory(directory) => local::run(args, directory),
        Location::Servers(cluster) => remote::run(args, cluster),
    }
}

/// Returns the requested record size, or an error if it exceeds `bytes_max`.
fn record_bytes(args: &BenchArgs, bytes_max: usize) -> Result<usize, AppendError> {
    let bytes = usize::try_from(args.record_bytes).unwrap_or(usize::MAX);
    if bytes > bytes_max {
        Err(AppendError::RecordTooLarge { bytes, bytes_max })
    } else {
        Ok(bytes)
    }
}

struct Measurement {
    latencies: Latencies,
    /// The time for which latencies were recorded.
    elapsed: Duration,
}

/// Generates incompressible bytes, so that compression in the storage cannot improve the result.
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

fn print_results(
    args: &BenchArgs,
    measurement: &Measurement,
    ack: Ack,
    backend: &str,
) -> Result<(), Failure> {
    let Measurement { latencies, elapsed } = measurement;
    // The conversion is exact up to 2^53, which no run reaches.
    let appends_per_second = latencies.count() as f64 / elapsed.as_secs_f64();
    let mb_per_second = appends_per_second * args.record_bytes as f64 / 1e6;
    let p50 = latencies.percentile_us(500);
    let p99 = latencies.percentile_us(990);
    let p999 = latencies.percentile_us(999);
    let max = latencies.percentile_us(1000);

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
