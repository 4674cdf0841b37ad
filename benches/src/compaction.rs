//! `compaction`: measures what compaction costs appends, beside packing. Prints one Markdown table.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use cairnlog_benches::Result;
use cairnlog_benches::latency::{Latencies, Recorder};
use cairnlog_benches::options::seconds;
use cairnlog_benches::rounds::turns;
use cairnlog_benches::scratch::ScratchDir;
use cairnlog_engine::Config;
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamSettings};
use clap::Parser;

/// Measure the latency of appends while old segments are packed, and while they are compacted.
///
/// Each turn fills a new log with JSON records of 1,000 streams, and deletes 99 % of the streams.
/// It then opens the log with `pack` or `compact`, and one thread appends durably.
#[derive(Parser)]
#[command(name = "compaction")]
struct Arguments {
    /// Duration of each turn in seconds.
    #[arg(long, default_value = "5", value_parser = seconds)]
    seconds: Duration,

    /// Number of turns of each target.
    #[arg(long, default_value = "5", value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,

    /// A directory on the disk to measure.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
}

const TARGETS: [&str; 2] = ["packing", "compaction"];
const STREAMS: usize = 1000;
/// One in this many streams stays.
const LIVE_INTERVAL: usize = 100;
/// Short enough that a turn covers all phases of the work on several segments.
const SEGMENT_BYTES: u64 = 1 << 20;
/// Long enough that the work lasts for the whole turn.
const OLD_SEGMENTS: u64 = 64;
const SAMPLES_MAX: usize = 1 << 20;

/// The result of one turn.
#[derive(Clone, Copy)]
struct Measured {
    p50_ms: f64,
    p99_ms: f64,
    /// The segments that were rewritten during the turn.
    segments: u64,
}

fn main() -> ExitCode {
    match compare(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("compaction: {error}");
            ExitCode::FAILURE
        }
    }
}

fn compare(arguments: &Arguments) -> Result<()> {
    let mut results = [Vec::new(), Vec::new()];
    for turn in turns(TARGETS.len(), arguments.rounds.into()) {
        let dir = ScratchDir::new(&arguments.dir, TARGETS[turn.target])?;
        fill(dir.path())?;
        results[turn.target].push(measure(dir.path(), turn.target == 1, arguments.seconds)?);
    }
    println!("| during | p50 | p99 | range of p99 | segments rewritten |");
    println!("| --- | ---: | ---: | ---: | ---: |");
    for (name, turns) in TARGETS.iter().zip(&mut results) {
        turns.sort_by(|a, b| a.p99_ms.total_cmp(&b.p99_ms));
        let Measured { p50_ms, p99_ms, segments } = turns[turns.len() / 2];
        let range = format!("{:.3} to {:.3} ms", turns[0].p99_ms, turns[turns.len() - 1].p99_ms);
        println!("| {name} | {p50_ms:.3} ms | {p99_ms:.3} ms | {range} | {segments} |");
    }
    Ok(())
}

fn record(number: u64) -> String {
    let amount = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    format!(r#"{{"order":{number},"customer":"{amount:x}","state":"paid","note":"{:<40}"}}"#, "")
}

fn fill(dir: &Path) -> Result<()> {
    let log = StreamLog::open(dir, Config::with_segment_bytes(SEGMENT_BYTES))?;
    let names: Vec<String> = (0..STREAMS).map(|number| format!("orders/{number}")).collect();
    let mut number = 0;
    while log.log().stats().segments <= OLD_SEGMENTS {
        let records: Vec<String> = (number..).take(STREAMS).map(record).collect();
        number += STREAMS as u64;
        let parts = names.iter().zip(&records).map(|(name, record)| {
            StreamAppend::to(name).creating(StreamSettings::default()).record(record)
        });
        log.append_all(&parts.collect::<Vec<_>>())?;
    }
    let dead = names.iter().enumerate().filter(|(index, _)| index % LIVE_INTERVAL != 0);
    log.append_all(&dead.map(|(_, name)| StreamAppend::to(name).deleting()).collect::<Vec<_>>())?;
    log.log().scrub()?;
    Ok(log.close()?)
}

fn measure(dir: &Path, compacts: bool, duration: Duration) -> Result<Measured> {
    // New records go into long segments, so that the only background work is on the old ones.
    let mut config = Config::default();
    config.pack = !compacts;
    config.compact = Some(compacts);
    config.undo_seconds = compacts.then_some(0);
    let log = StreamLog::open(dir, config)?;
    let append = |number| log.append("orders/0", &[record(number)]);
    let rewritten = || log.log().archive().packed;
    // Compaction first checks a checkpoint, for which an idle log is quicker.
    while rewritten() == 0 {
        std::thread::sleep(Duration::from_millis(1));
    }

    let rewritten_before = rewritten();
    let mut recorder = Recorder::new(SAMPLES_MAX);
    let started = Instant::now();
    for number in (0..).take_while(|_| started.elapsed() < duration) {
        let sent = Instant::now();
        append(number)?;
        recorder.record(sent.elapsed().as_nanos());
    }
    let segments = rewritten() - rewritten_before;
    log.close()?;
    let latencies = Latencies::merge(vec![recorder]);
    let percentile_ms = |percent| latencies.percentile_ns(percent).unwrap_or(0.0) / 1e6;
    Ok(Measured { p50_ms: percentile_ms(50), p99_ms: percentile_ms(99), segments })
}
