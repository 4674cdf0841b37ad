//! `levelling`: shows whether compaction keeps the disk level at a given rate of appends.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use cairnlog_benches::Result;
use cairnlog_benches::options::seconds;
use cairnlog_benches::scratch::ScratchDir;
use cairnlog_engine::Config;
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamSettings};
use clap::Parser;

/// Append records that die at once, and measure the directory. Exits with 1 unless it levels off.
///
/// Each segment also gets live records, so only compaction can free it. The undo window is 2 s,
/// and all other settings have their defaults.
#[derive(Parser)]
#[command(name = "levelling")]
struct Arguments {
    /// The rate of appends.
    #[arg(long, default_value = "100", value_parser = clap::value_parser!(u32).range(1..))]
    mib_per_second: u32,

    /// Duration in seconds.
    #[arg(long, default_value = "120", value_parser = seconds)]
    seconds: Duration,

    /// A directory on the disk to measure.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
}

const PERIODS: u32 = 6;
/// One append has this many records of this many bytes, which is 1 MiB.
const RECORDS: u64 = 1024;
/// The disk is level if it keeps less than one in this many bytes of the second half.
const KEPT_DIVISOR: u64 = 20;

fn main() -> ExitCode {
    match measure(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("levelling: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns whether the disk has levelled off.
fn measure(arguments: &Arguments) -> Result<bool> {
    let dir = ScratchDir::new(&arguments.dir, "levelling")?;
    let mut config = Config::default();
    config.compact = Some(true);
    config.undo_seconds = Some(2);
    let log = StreamLog::open(dir.path(), config)?;
    log.create("kept", StreamSettings::default())?;
    log.create("events", StreamSettings::default())?;
    let records: Vec<String> = (0..RECORDS).map(|number| format!("{number:01024}")).collect();

    println!("| seconds | appended | largest size | backlog |");
    println!("| ---: | ---: | ---: | ---: |");
    let started = Instant::now();
    let mut appended_mib: u64 = 0;
    let mut peaks_mib = Vec::new();
    for period in 1..=PERIODS {
        let mut peak_mib = 0;
        while started.elapsed() < arguments.seconds / PERIODS * period {
            let events = records.iter().fold(StreamAppend::to("events"), |to, one| to.record(one));
            log.append_all(&[events, StreamAppend::to("kept").record("living")])?;
            appended_mib += 1;
            if appended_mib & 15 == 0 {
                log.trim("events", appended_mib * RECORDS)?;
                peak_mib = directory_mib(dir.path())?.max(peak_mib);
            }
            let due = Duration::from_secs(appended_mib) / arguments.mib_per_second;
            std::thread::sleep(due.saturating_sub(started.elapsed()));
        }
        let elapsed = started.elapsed().as_secs();
        let backlog = log.compaction().backlog_segments;
        println!("| {elapsed} | {appended_mib} MiB | {peak_mib} MiB | {backlog} segments |");
        peaks_mib.push(peak_mib);
    }
    let rate = appended_mib / started.elapsed().as_secs().max(1);
    log.close()?;

    let (first_half, second_half) = peaks_mib.split_at(peaks_mib.len() / 2);
    let peak = |half: &[u64]| half.iter().copied().max().unwrap_or(0);
    let is_level = peak(second_half) <= peak(first_half) + appended_mib / 2 / KEPT_DIVISOR;
    println!("\nAt {rate} MiB/s, the disk {}.", if is_level { "levels off" } else { "grows" });
    Ok(is_level)
}

fn directory_mib(dir: &Path) -> Result<u64> {
    // A file may be removed meanwhile.
    let files = std::fs::read_dir(dir)?.flatten().filter_map(|entry| entry.metadata().ok());
    Ok(files.map(|file| file.len()).sum::<u64>() >> 20)
}
