//! `keys`: measures the replay of a stream that keeps the last record of each key, after few and
//! after many updates. Prints one Markdown table.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use cairnlog_benches::Result;
use cairnlog_benches::rounds::turns;
use cairnlog_benches::scratch::ScratchDir;
use cairnlog_engine::Config;
use cairnlog_engine::streams::{
    KeyOptions, NewRecord, OptionsChange, StreamAppend, StreamLog, StreamSettings,
};
use clap::Parser;

/// Measure the replay of cleaned keys.
///
/// Each log gets one key that never changes, and then all other keys again and again. Each turn
/// opens a log, and reads the stream from offset 0.
#[derive(Parser)]
#[command(name = "keys")]
struct Arguments {
    /// Number of keys.
    #[arg(long, default_value = "100000")]
    keys: u64,

    /// How often each key is written, for each log.
    #[arg(long, default_value = "10,1000", value_delimiter = ',')]
    updates: Vec<u64>,

    /// Number of turns of each log.
    #[arg(long, default_value = "7", value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,

    /// A directory on the disk to measure.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
}

const STREAM: &str = "prices";
const BATCH_RECORDS: usize = 1000;

/// The result of one turn.
#[derive(Clone, Copy)]
struct Replay {
    duration: Duration,
    read_bytes: u64,
}

fn main() -> ExitCode {
    match compare(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("keys: {error}");
            ExitCode::FAILURE
        }
    }
}

fn compare(arguments: &Arguments) -> Result<()> {
    let mut dirs = Vec::new();
    for &updates in &arguments.updates {
        let dir = ScratchDir::new(&arguments.dir, &format!("updates-{updates}"))?;
        fill(dir.path(), arguments.keys, updates)?;
        dirs.push(dir);
    }
    let mut results = vec![Vec::new(); dirs.len()];
    for turn in turns(dirs.len(), arguments.rounds.into()) {
        results[turn.target].push(replay(dirs[turn.target].path(), arguments.keys)?);
    }

    println!("| updates of each key | replay | bytes read |");
    println!("| ---: | ---: | ---: |");
    for (updates, replays) in arguments.updates.iter().zip(&mut results) {
        replays.sort_by_key(|replay| replay.duration);
        let Replay { duration, read_bytes } = replays[replays.len() / 2];
        println!("| {updates} | {duration:.1?} | {} KiB |", read_bytes >> 10);
    }
    Ok(())
}

fn fill(dir: &Path, key_count: u64, updates: u64) -> Result<()> {
    let log = StreamLog::open(dir, Config::default())?;
    let option = OptionsChange::default().keys(KeyOptions::default().lag_seconds(0));
    let creation = StreamAppend::to(STREAM).creating(StreamSettings::default()).configuring(option);
    log.append_all(&[creation.whole(NewRecord::new("0").key("constant"))])?;

    let keys: Vec<String> = (1..key_count).map(|number| number.to_string()).collect();
    for update in 0..updates {
        let value = update.to_le_bytes();
        for batch in keys.chunks(BATCH_RECORDS) {
            let mut append = StreamAppend::to(STREAM);
            for key in batch {
                append = append.whole(NewRecord::new(&value).key(key));
            }
            log.append_all(&[append])?;
        }
    }
    log.clean(STREAM)?;
    // Otherwise the scrub would read old segments during the replay, to write their parity.
    log.log().scrub()?;
    Ok(log.close()?)
}

fn replay(dir: &Path, key_count: u64) -> Result<Replay> {
    let log = StreamLog::open(dir, Config::default())?;
    let bytes_before = read_bytes()?;
    let started = Instant::now();
    let mut records = 0;
    for record in log.read(STREAM, 0)? {
        record?;
        records += 1;
    }
    let replay = Replay { duration: started.elapsed(), read_bytes: read_bytes()? - bytes_before };
    log.close()?;
    if records != key_count {
        return Err(format!("the replay has {records} records for {key_count} keys").into());
    }
    Ok(replay)
}

/// The bytes that this thread has read, from the disk or from the page cache.
fn read_bytes() -> Result<u64> {
    let counters = fs::read_to_string("/proc/thread-self/io")?;
    let bytes = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
    Ok(bytes.ok_or("the kernel does not count read bytes")?.parse()?)
}
