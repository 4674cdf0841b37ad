//! `streams`: measures a log with many streams beside the same log without streams, and beside as
//! many groups of raft-engine. Prints one Markdown table.

mod costs;
mod targets;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use cairnlog_benches::load::{Load, SAMPLES_MAX, drive, record_of};
use cairnlog_benches::options::seconds;
use cairnlog_benches::report::Figures;
use cairnlog_benches::target::Target;
use cairnlog_benches::{Result, rounds};
use clap::Parser;

use crate::targets::{NAMES, open};

/// Measure a log with many streams.
///
/// Each record has 100 B and goes to another stream than the one before it. Every target has one
/// turn in each round, in a new directory, after a warm-up of 0.3 s. raft-engine needs a build with
/// `--features peers`. It has no asynchronous append: it gets a thread for each append in flight.
#[derive(Parser)]
#[command(name = "streams")]
struct Arguments {
    /// Number of streams.
    #[arg(long, default_value = "10000", value_parser = clap::value_parser!(u32).range(256..=1_000_000))]
    streams: u32,

    /// Duration of each turn in seconds, after the warm-up.
    #[arg(long, default_value = "2", value_parser = seconds)]
    seconds: Duration,

    /// Number of turns of each target.
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,

    /// A directory on the disk to measure. Files are written to a new subdirectory, which is
    /// removed at the end.
    #[arg(long, default_value = ".")]
    dir: PathBuf,

    /// Set when this program starts itself to be killed: what it fills.
    #[arg(long, hide = true, value_name = "TARGET", id = costs::CHILD_OPTION)]
    fill: Option<String>,
}

const WARM_UP: Duration = Duration::from_millis(300);
const RECORD_BYTES: usize = 100;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let outcome = match &arguments.fill {
        Some(target) => costs::run_child(target, &arguments.dir, arguments.streams),
        None => measure(&arguments),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("streams: {error}");
            ExitCode::FAILURE
        }
    }
}

fn measure(arguments: &Arguments) -> Result<()> {
    let dir = arguments.dir.join(format!("streams-{}", std::process::id()));
    fs::create_dir(&dir)?;
    let outcome = measure_in(&dir, arguments);
    fs::remove_dir_all(&dir)?;
    outcome
}

fn measure_in(dir: &Path, arguments: &Arguments) -> Result<()> {
    let streams = arguments.streams;
    let turns = usize::from(arguments.rounds);
    println!("| {streams} streams | target | median | p50 | p99 | streams ÷ target |");
    println!("| --- | --- | ---: | ---: | ---: | ---: |");
    // First, so that the process has no free memory that others have used.
    in_new_folder(dir, |folder| costs::create_and_read(folder, streams))?;
    for (title, load) in [
        ("64 writers", Load::Durable { writers: 64 }),
        ("256 in flight", Load::InFlight { depth: 256 }),
    ] {
        let medians = rounds::run(title, &NAMES, turns, |target| {
            in_new_folder(dir, |folder| {
                let log = open(NAMES[target], folder, streams)?;
                let figures = append(&*log, load, arguments.seconds);
                log.close()?;
                figures
            })
        });
        let own = medians[0].as_ref().map_err(Clone::clone)?.median;
        for (name, summary) in NAMES.iter().zip(&medians) {
            let figures = match summary {
                Ok(summary) => summary.median,
                Err(error) => {
                    println!("| {title} | {name} | {error} | | | |");
                    continue;
                }
            };
            let latency = |ns: Option<f64>| ns.map_or(0.0, |ns| ns / 1e6);
            let p50 = latency(figures.p50_ns);
            let p99 = latency(figures.p99_ns);
            let rate = figures.value;
            let ratio = own.value / figures.value;
            println!(
                "| {title} | {name} | {rate:.0}/s | {p50:.2} ms | {p99:.2} ms | {ratio:.2}× |"
            );
        }
    }
    costs::open(dir, streams, turns)
}

/// raft-engine gets a thread for each append in flight.
fn append(target: &dyn Target, load: Load, duration: Duration) -> Result<Figures> {
    let load = match load {
        Load::InFlight { depth } if target.pipeline().is_err() => Load::Durable { writers: depth },
        load => load,
    };
    let record = record_of(RECORD_BYTES);
    drive(target, load, &record, WARM_UP, 0, &mut || ())?;
    Ok(drive(target, load, &record, duration, SAMPLES_MAX, &mut || ())?.figures())
}

fn in_new_folder<T>(dir: &Path, run: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
    let folder = dir.join("log");
    fs::create_dir(&folder)?;
    let outcome = run(&folder);
    fs::remove_dir_all(&folder)?;
    outcome
}
